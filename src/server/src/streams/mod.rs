//! Opens the JetStream store at startup, or when a reload enables JetStream.
//!
//! `StoreDir::open` imports a nats-server store if it finds one, and locks the directory, because
//! two servers that write to one store would corrupt it. Each shard then recovers its own part with
//! `StoreDir::open_shard`, before the server accepts clients.
//!
//! The submodules `commands` and `abandoned_replicas` work on the store of a stopped server, and
//! `import` converts the store of a nats-server.

mod abandoned_replicas;
mod commands;
#[cfg_attr(not(feature = "migrate"), path = "import/absent.rs")]
mod import;

use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ringmesh_base::ids::ShardId;
use ringmesh_base::jetstream::JetStreamOptions;
use ringmesh_base::memory::MemoryShare;
use ringmesh_base::secrets::Secrets;
use ringmesh_base::store_dir::{PRIVATE, STORE, create_private, has_store, home, refuse_misplaced};
use ringmesh_jetstream::{JetStream, SealedStore, SharedState};
use ringmesh_ring::Clocks;
use ringmesh_ring::file::{Disk, LocalDisk};
use ringmesh_storage::Directory;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

pub use self::commands::run_store_command;
pub(super) use self::import::rehearse_import;
use super::descriptors::Shares;

/// The prefix of stores that were set aside because they cannot be opened.
const DAMAGED: &str = "damaged-";
/// The lock file. It contains the JetStream domain of the server that holds the lock.
const LOCK: &str = "lock";
/// The parent of per-domain subdirectories.
const DOMAINS: &str = "domains";

/// Formats a startup error for `path`.
fn startup_error(path: &Path, error: &dyn std::fmt::Display) -> String {
    format!("JetStream cannot start: {}: {error}", path.display())
}

/// The locked lock file of a store directory.
#[derive(Debug)]
struct StoreLock(File);

impl Drop for StoreLock {
    fn drop(&mut self) {
        self.release();
    }
}

impl StoreLock {
    fn release(&self) {
        // Closing the file is not enough. If a program that embeds the server starts a process, the
        // child shares the lock until its `exec`.
        #[expect(clippy::let_underscore_must_use, reason = "closing unlocks it later")]
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// The result of trying to lock a store directory.
enum Lock {
    /// This server now holds the lock.
    Acquired(StoreLock),
    /// Another server holds the lock.
    Busy { domain: String },
}

/// Creates `directory` and tries to lock it, without blocking.
fn lock(directory: &Path, domain: &str) -> Result<Lock, String> {
    let path = directory.join(LOCK);
    let io_error = |error: std::io::Error| startup_error(&path, &error);
    create_private(directory).map_err(|error| {
        format!("could not create storage directory - {}: {error}", directory.display())
    })?;
    let mut options = File::options();
    let mut file = options
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .mode(0o600)
        .open(&path)
        .map_err(io_error)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {
            // Rewriting the same domain would free the file's block, and a full disk may not give
            // the block back.
            if std::fs::read(&path).map_err(io_error)? != domain.as_bytes() {
                file.write_all(domain.as_bytes()).map_err(io_error)?;
                file.set_len(domain.len() as u64).map_err(io_error)?;
            }
            Ok(Lock::Acquired(StoreLock(file)))
        }
        Err(Errno::WOULDBLOCK) => {
            Ok(Lock::Busy { domain: std::io::read_to_string(file).map_err(io_error)? })
        }
        Err(error) => Err(io_error(error.into())),
    }
}

/// Closes `home` and the directories of its store to other users. An operator's `mkdir`, a copy or
/// an earlier release may have left them open.
fn make_private(home: &Path) -> std::io::Result<()> {
    let mut directories = vec![home.to_owned()];
    while let Some(directory) = directories.pop() {
        let metadata = directory.metadata()?;
        // A directory of another user, such as the root of a volume, is that user's to configure.
        let is_own = metadata.uid() == rustix::process::geteuid().as_raw();
        if is_own && metadata.mode() & 0o077 != 0 {
            std::fs::set_permissions(&directory, Permissions::from_mode(PRIVATE))?;
        }
        for entry in directory.read_dir()? {
            let entry = entry?;
            if entry.file_type()?.is_dir() && (directory != home || entry.file_name() == STORE) {
                directories.push(entry.path());
            }
        }
    }
    Ok(())
}

/// Selects and locks this server's directory.
///
/// As with nats-server, servers of different domains may share a `store_dir`. The first uses the
/// directory itself. Each other one gets a subdirectory for its domain, which it keeps across
/// restarts.
fn acquire(store_dir: &Path, domain: &str) -> Result<(PathBuf, StoreLock), String> {
    // Only a domain that is one plain path component can name a subdirectory. An empty domain
    // cannot, for example.
    let is_name = Path::new(domain).components().eq([Component::Normal(domain.as_ref())]);
    let subdir = is_name.then(|| store_dir.join(DOMAINS).join(domain));
    // `other` is the domain of the server that holds `store_dir` itself. A server that already has
    // a subdirectory does not try `store_dir`, because its data is in the subdirectory.
    let other = match subdir.as_ref().filter(|subdir| subdir.exists()) {
        Some(_) => None,
        None => match lock(store_dir, domain)? {
            Lock::Acquired(held) => return Ok((store_dir.to_owned(), held)),
            Lock::Busy { domain } => Some(domain),
        },
    };
    // A second server of the same domain gets no subdirectory, and fails below.
    if let Some(subdir) = subdir
        && other.as_deref() != Some(domain)
        && let Lock::Acquired(held) = lock(&subdir, domain)?
    {
        return Ok((subdir, held));
    }
    let text =
        "another server stores there: wait until it has stopped, or give each its own store_dir";
    Err(startup_error(store_dir, &text))
}

/// Keeps servers out of `directory` while the result lives. Fails if a server is running there.
/// Returns `None` if the lock file cannot be opened, as when no server has ever run there.
fn lock_stopped(directory: &Path) -> Result<Option<File>, String> {
    let Ok(file) = File::open(directory.join(LOCK)) else { return Ok(None) };
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Err(Errno::WOULDBLOCK) => Err(format!("{}: stop its server first", directory.display())),
        Ok(()) | Err(_) => Ok(Some(file)),
    }
}

/// Sets aside a store that cannot be opened, so that the cluster rebuilds this server's replicas.
/// Nothing is deleted: it may have the only replica of some streams.
#[expect(clippy::disallowed_methods, reason = "the name must differ from run to run")]
fn quarantine_if_lost(path: &Path, settings: &ringmesh_storage::Options) -> Result<(), String> {
    let lost = Directory::find_fatal_damage(Arc::new(LocalDisk), settings);
    let Some(damage) = lost.map_err(cannot_start)? else { return Ok(()) };
    let target = path.join(format!("{DAMAGED}{:08x}", fastrand::u32(..)));
    std::fs::rename(&settings.directory, &target)
        .and_then(|()| File::open(path)?.sync_all())
        .map_err(|error| startup_error(&settings.directory, &error))?;
    tracing::error!(
        "JetStream storage is damaged: {damage}. This server rejoins its cluster empty. Its old \
         store is now in {}, with the only copy of its unreplicated streams. If you can repair it, \
         stop the server, move {} aside, and give the old store that name. Otherwise remove it once \
         the server is healthy",
        target.display(),
        settings.directory.display()
    );
    Ok(())
}

/// Whether `quarantine_if_lost` has set a store aside, at this start or an earlier start. The
/// server has then had data, so it must wait for its cluster instead of founding a new cluster.
fn has_quarantined_store(path: &Path) -> bool {
    let mut entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().to_string_lossy().starts_with(DAMAGED))
}

/// The newest version of the disk and wire formats that this server supports. Tests make a debug
/// build pose as another version.
fn format_level() -> u32 {
    if cfg!(debug_assertions)
        && let Ok(posed) = std::env::var("RINGMESH_TEST_FORMAT_LEVEL")
        && let Ok(level) = posed.parse()
    {
        return level;
    }
    ringmesh_jetstream::FORMAT_LEVEL
}

/// The locked store directory of a server.
pub(super) struct StoreDir {
    options: Arc<JetStreamOptions>,
    directory: Directory,
    shards: u16,
    shared: Arc<SharedState>,
    lock: StoreLock,
}

impl StoreDir {
    /// Locks the directory and lays it out for `shards` shards; `None` if JetStream is disabled. If
    /// the disk is too full to change the layout, the store keeps its present
    /// [count](Self::shards).
    ///
    /// # Errors
    /// The store is locked, incompatible or inaccessible, or is nats-server's and cannot be
    /// converted.
    pub(super) fn open(
        options: Option<Arc<JetStreamOptions>>,
        encryption: Option<&ringmesh_storage::Encryption>,
        sync_interval: Option<Duration>,
        shards: u16,
    ) -> Result<Option<Self>, String> {
        let Some(options) = options else { return Ok(None) };
        tracing::info!("Starting JetStream");
        if options.store_dir == std::env::temp_dir().join("nats/jetstream") {
            tracing::warn!("Temporary storage directory used, data could be lost on system reboot");
        }
        refuse_misplaced(&options.store_dir).map_err(cannot_start)?;
        import::at_startup(&options, encryption).map_err(cannot_start)?;
        let (path, lock) = acquire(&home(&options.store_dir), &options.domain)?;
        tracing::info!("  Store Directory: \"{}\"", path.display());
        // Some file systems have no modes, and the store works there too.
        if let Err(error) = make_private(&path) {
            tracing::warn!("Other users may be able to list \"{}\": {error}", path.display());
        }
        // `options.store_dir` is the `jetstream` subdirectory of the configured directory. Warn if
        // the configured directory itself also holds a store.
        if let Some(other) = options.store_dir.parent().map(home).filter(|other| has_store(other)) {
            tracing::warn!(
                "There is another store in \"{}\", which is not used. To use it instead, stop the \
                 server and move \"{}\" away",
                other.display(),
                path.display()
            );
        }
        if let Some(encryption) = encryption {
            tracing::info!("  Encryption:      {}", encryption.algorithm);
        }
        if let Some(interval) = sync_interval {
            tracing::info!("  Sync Interval:   {interval:?}");
        }
        let mut secrets = Secrets::from_os().map_err(cannot_start)?;
        let defaults = ringmesh_storage::Options::new(path.join(STORE), secrets.number());
        let settings = ringmesh_storage::Options {
            encryption: encryption.cloned(),
            sync_interval,
            ..defaults
        };
        if options.is_replicated {
            quarantine_if_lost(&path, &settings)?;
        }
        let settings = ringmesh_storage::Options {
            refuses_missing_data: true,
            // A member of a cluster fetches what it lacks from the other replicas, if any exist.
            is_only_copy: options.is_replicated.then_some(ringmesh_jetstream::is_only_copy),
            ..settings
        };
        let disk: Arc<dyn Disk> = Arc::new(LocalDisk);
        let directory = open_directory(&disk, &settings, options.memory_budget, shards.into())
            .map_err(cannot_start)?;
        let memory = MemoryShare::of(options.memory_budget, directory.shards());
        let mebibytes = (memory.bytes() * directory.shards() as u64) >> 20;
        tracing::info!("  Cache Memory:    up to {mebibytes} MiB");
        let shards = u16::try_from(directory.shards()).map_err(cannot_start)?;
        let shared = SharedState::with_format_level(shards, secrets.number(), format_level());
        if has_quarantined_store(&path) {
            shared.inhibit_founding();
        }
        Ok(Some(Self { options, directory, shards, shared, lock }))
    }

    /// Lets another server have the directory. Every shard must have closed its store.
    pub(super) fn unlock(&self) {
        self.lock.release();
    }

    /// The number of shards that the store is laid out for.
    pub(super) const fn shards(&self) -> u16 {
        self.shards
    }

    /// Recovers every shard's store and discards the result. A reload that enables JetStream can
    /// then be rejected before any shard has started JetStream.
    ///
    /// # Errors
    /// A store is unreadable, or there are not `shards` of them.
    pub(super) fn check(&self, shards: u16, clocks: Clocks) -> Result<(), String> {
        if self.shards != shards {
            return Err(cannot_start("the disk is too full to change the store's shard count"));
        }
        ShardId::first(shards).try_for_each(|shard| self.open_shard(shard, "", clocks).map(drop))
    }

    /// Recovers one shard's store, on that shard's thread.
    ///
    /// # Errors
    /// The store is unreadable.
    pub(super) fn open_shard(
        &self,
        shard: ShardId,
        cluster: &str,
        clocks: Clocks,
    ) -> Result<JetStream, String> {
        let store =
            SealedStore::open(&self.directory, shard.index(), clocks.now).map_err(cannot_start)?;
        for damage in store.damage() {
            tracing::error!("JetStream storage is damaged: {damage}");
        }
        let options = Arc::clone(&self.options);
        let shared = Arc::clone(&self.shared);
        let secrets = Secrets::from_os().map_err(cannot_start)?;
        JetStream::open(options, (shared, shard), store, cluster, (secrets, clocks))
            .map_err(|error| startup_error(&self.options.store_dir, &error))
    }
}

/// Opens the store with `shards` shards, or with its present count if the disk is too full for a
/// change. Operators free space by purging streams, which needs a running server.
fn open_directory(
    disk: &Arc<dyn Disk>,
    settings: &ringmesh_storage::Options,
    memory_budget: Option<u64>,
    shards: usize,
) -> Result<Directory, ringmesh_storage::Error> {
    let open = |shards| {
        let open_files_max = Shares::current().segments_per_shard(shards);
        let settings = ringmesh_storage::Options { open_files_max, ..settings.clone() };
        let memory = MemoryShare::of(memory_budget, shards);
        let settings = settings.with_memory(|full| memory.scale(full));
        Directory::open(Arc::clone(disk), settings, shards)
    };
    let error = match open(shards) {
        Err(error @ ringmesh_storage::Error::DiskFull { .. }) => error,
        result => return result,
    };
    let Some(present) = Directory::shard_count(Arc::clone(disk), &settings.directory)? else {
        return Err(error);
    };
    if present != shards {
        tracing::warn!(
            "The store keeps {present} shards instead of {shards} until it is opened with more \
             free space: {error}"
        );
    }
    open(present)
}

fn cannot_start(error: impl std::fmt::Display) -> String {
    format!("JetStream cannot start: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_directory_is_exclusive() {
        let home = tempfile::tempdir().unwrap();
        for domain in ["", "hub", "a/b"] {
            let first = acquire(home.path(), domain).unwrap();
            let error = acquire(home.path(), domain).unwrap_err();
            assert!(error.contains("another server stores there"), "{error}");
            drop(first);
        }
        assert_eq!(acquire(home.path(), "hub").unwrap().0, home.path());
    }

    #[test]
    fn lock_file_is_written_only_for_a_new_domain() {
        let home = tempfile::tempdir().unwrap();
        for (domain, is_new) in [("edge", true), ("edge", false), ("hub", true), ("", true)] {
            let (_, held) = acquire(home.path(), domain).unwrap();
            assert_eq!(std::fs::read_to_string(home.path().join(LOCK)).unwrap(), domain);
            let modified = held.0.metadata().unwrap().modified().unwrap();
            assert_eq!(modified != std::time::UNIX_EPOCH, is_new, "{domain}");
            held.0.set_modified(std::time::UNIX_EPOCH).unwrap();
        }
    }

    #[test]
    fn lock_is_released_while_a_child_process_has_its_descriptor() {
        let home = tempfile::tempdir().unwrap();
        let (_, held) = acquire(home.path(), "").unwrap();
        let _inherited = held.0.try_clone().unwrap();
        drop(held);
        acquire(home.path(), "").unwrap();
    }

    #[test]
    fn store_is_quarantined_only_if_both_manifests_are_lost() {
        let home = tempfile::tempdir().unwrap();
        let settings = ringmesh_storage::Options::new(home.path().join(STORE), 1);
        let open = || {
            quarantine_if_lost(home.path(), &settings).unwrap();
            let directory = Directory::open(Arc::new(LocalDisk), settings.clone(), 2).unwrap();
            SealedStore::open(&directory, 1, ringmesh_ring::Time::ZERO).unwrap();
            has_quarantined_store(home.path())
        };
        let damage = |copy: &str| {
            let path = settings.directory.join("shards/1-1").join(copy);
            let mut bytes = std::fs::read(&path).unwrap();
            *bytes.last_mut().unwrap() ^= 1;
            std::fs::write(path, bytes).unwrap();
        };
        assert!(!open());
        damage("manifest-a");
        assert!(!open());
        ["manifest-a", "manifest-b"].into_iter().for_each(damage);
        assert!(open());
    }

    #[test]
    fn full_disk_keeps_the_shard_count_until_there_is_space() {
        let drive = ringmesh_ring::sim::SimDisk::new(1);
        let disk: Arc<dyn Disk> = Arc::new(drive.clone());
        let settings = ringmesh_storage::Options::new("/store".into(), 1);
        open_directory(&disk, &settings, None, 2).unwrap();
        // The second size is enough for a part of the new layout.
        for free in [0, settings.wal_file_bytes_min * 3 / 2] {
            drive.set_free_space(Some(free));
            let directory = open_directory(&disk, &settings, None, 3).unwrap();
            assert_eq!(directory.shards(), 2);
            SealedStore::open(&directory, 1, ringmesh_ring::Time::ZERO).unwrap();
        }
        drive.set_free_space(None);
        assert_eq!(open_directory(&disk, &settings, None, 3).unwrap().shards(), 3);
    }

    #[test]
    fn domains_share_a_store_directory() {
        let home = tempfile::tempdir().unwrap();
        let hub = acquire(home.path(), "hub").unwrap();
        let leaf = acquire(home.path(), "leaf").unwrap();
        assert_eq!((hub.0.as_path(), &leaf.0), (home.path(), &home.path().join("domains/leaf")));
        acquire(home.path(), "leaf").unwrap_err();
        acquire(home.path(), "").unwrap_err();
        // Each finds its own again, whichever starts first.
        let paths = [hub.0.clone(), leaf.0.clone()];
        drop((hub, leaf));
        let leaf = acquire(home.path(), "leaf").unwrap();
        let hub = acquire(home.path(), "hub").unwrap();
        assert_eq!([hub.0, leaf.0], paths);
    }
}
