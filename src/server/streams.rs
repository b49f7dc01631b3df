//! Locks the JetStream store directory and recovers it before clients are accepted.

use std::fs::File;
use std::io::Write;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use ring::file::{Disk, FileOp, FileOutcome, LocalDisk};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::conn::EngineOptions;
use crate::jetstream::{JetStream, StoreDir};
use crate::server::mesh::BootstrapServer;
use crate::storage::JournalOptions;

/// The directory of the journal.
pub(super) const JOURNAL: &str = "journal";
/// The file that records the bootstrap server's name.
const MEMBER: &str = "member";

/// The lock file, which contains the owner's domain.
const LOCK: &str = "lock";
/// The parent of per-domain subdirectories.
const DOMAINS: &str = "domains";

/// Formats a startup error for `path`.
fn startup_error(path: &Path, error: &dyn std::fmt::Display) -> String {
    format!("JetStream cannot start: {}: {error}", path.display())
}

/// The result of trying to lock a store directory.
enum Lock {
    /// The lock is held while the file stays open.
    Acquired(File),
    /// Another server holds the lock.
    Busy { domain: String },
}

/// Creates `directory` and tries to lock it, without blocking.
fn lock(directory: &Path, domain: &str) -> Result<Lock, String> {
    let path = directory.join(LOCK);
    let io_error = |error: std::io::Error| startup_error(&path, &error);
    std::fs::create_dir_all(directory)
        .map_err(|error| format!("could not create storage directory - {error}"))?;
    let mut options = File::options();
    let mut file = options
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(&path)
        .map_err(io_error)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {
            file.set_len(0).and_then(|()| file.write_all(domain.as_bytes())).map_err(io_error)?;
            Ok(Lock::Acquired(file))
        }
        Err(Errno::WOULDBLOCK) => {
            Ok(Lock::Busy { domain: std::io::read_to_string(file).map_err(io_error)? })
        }
        Err(error) => Err(io_error(error.into())),
    }
}

/// Selects and locks this server's directory.
///
/// As with nats-server, servers of different domains may share a `store_dir`. The first uses the
/// directory itself. Each other one gets a subdirectory for its domain, which it keeps across
/// restarts.
fn acquire(store_dir: &Path, domain: &str) -> Result<(PathBuf, File), String> {
    let is_name = Path::new(domain).components().eq([Component::Normal(domain.as_ref())]);
    let subdir = is_name.then(|| store_dir.join(DOMAINS).join(domain));
    let other = match subdir.as_ref().filter(|subdir| subdir.exists()) {
        Some(_) => None,
        None => match lock(store_dir, domain)? {
            Lock::Acquired(file) => return Ok((store_dir.to_owned(), file)),
            Lock::Busy { domain } => Some(domain),
        },
    };
    let subdir = subdir.filter(|_| other.as_deref() != Some(domain));
    if let Some(subdir) = subdir
        && let Lock::Acquired(file) = lock(&subdir, domain)?
    {
        return Ok((subdir, file));
    }
    Err(startup_error(store_dir, &"another server stores there: give each its own store_dir"))
}

/// Servers of different domains may share a `store_dir`, so each domain has its own file.
fn member_file(store_dir: &Path, domain: &str) -> PathBuf {
    store_dir.join(MEMBER).with_extension(domain.replace('/', "%2F"))
}

/// Fails if nats-server keeps streams (`<account>/streams`) or Raft groups (`<account>/_js_`) here.
/// Runs before anything is written, so that nats-server can still use the directory.
fn reject_nats_server_store(store_dir: &Path) -> Result<(), String> {
    let entries = std::fs::read_dir(store_dir).into_iter().flatten().flatten();
    for account in entries.filter(|entry| entry.file_name() != "lost+found") {
        for path in ["streams", "_js_"].map(|name| account.path().join(name)) {
            let has_data = match std::fs::read_dir(&path) {
                // A domain may have such a name, too.
                Ok(mut entries) => entries.next().is_some() && !path.join(LOCK).is_file(),
                Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                    return Err(startup_error(&path, &error));
                }
                Err(_) => false,
            };
            if has_data {
                let remedy = "this is a nats-server store, which Ringmesh cannot read. Back up each \
                    stream from nats-server (`nats backup stream`), start Ringmesh with an empty \
                    store_dir, and restore there (`nats backup restore stream`)";
                return Err(startup_error(&path, &remedy));
            }
        }
    }
    Ok(())
}

/// The persisted bootstrap server name, or empty. A formerly standalone server with a journal is
/// its own bootstrap server.
pub(super) fn load_bootstrap_server(store_dir: &Path, domain: &str, own: &str) -> String {
    match std::fs::read_to_string(member_file(store_dir, domain)) {
        Ok(name) if !name.trim().is_empty() => name.trim().to_owned(),
        _ if store_dir.join(JOURNAL).exists() => own.to_owned(),
        _ => String::new(),
    }
}

/// Persists the bootstrap server name, and warns if JetStream is disabled here as a result.
pub(super) fn persist_bootstrap_server(
    store_dir: &Path,
    domain: &str,
    bootstrap: &BootstrapServer,
    own: &str,
) {
    let name = match bootstrap {
        BootstrapServer::Unknown => return,
        BootstrapServer::Here => own,
        BootstrapServer::Member(name) => name,
        BootstrapServer::NatsServer(name) => {
            tracing::warn!(
                "JetStream is off here: \"{name}\" stores the streams of the cluster. To store others here, give this server a \
                 different domain"
            );
            name
        }
    };
    let path = member_file(store_dir, domain);
    let replace = FileOp::Replace { path: path.clone(), bytes: name.into() };
    if let FileOutcome::Done { result: Err(error) } = LocalDisk.run(replace) {
        tracing::error!("open {}: {error}", path.display());
    }
}

/// Recovers JetStream; `None` if it is disabled.
///
/// # Errors
/// The store is locked, incompatible or inaccessible.
pub(super) fn open(options: &EngineOptions) -> Result<Option<JetStream>, String> {
    let Some(jetstream) = &options.jetstream else { return Ok(None) };
    tracing::info!("Starting JetStream");
    reject_nats_server_store(&jetstream.store_dir)?;
    let (directory, lock) = acquire(&jetstream.store_dir, &jetstream.domain)?;
    tracing::info!("  Store Directory: \"{}\"", directory.display());
    if let Some(encryption) = &jetstream.encryption {
        tracing::info!("  Encryption:      {}", encryption.algorithm);
    }
    let seed = fastrand::u64(..);
    let accounts = Arc::clone(&options.accounts);
    let now = super::control::wall_clock();
    let home = StoreDir {
        disk: Box::new(LocalDisk),
        journal: JournalOptions {
            encryption: jetstream.encryption.clone(),
            ..JournalOptions::new(directory.join(JOURNAL), seed)
        },
        lock: Some(lock),
    };
    let (jetstream, found) = JetStream::open(Arc::clone(jetstream), accounts, Rc::new(home), now)
        .map_err(|error| format!("JetStream cannot start: {error}"))?;
    tracing::info!("  Records replayed: {}", found.records);
    Ok(Some(jetstream))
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

    #[test]
    fn empty_member_file_is_ignored() {
        let home = tempfile::tempdir().unwrap();
        let store_dir = home.path().join("new");
        assert_eq!(load_bootstrap_server(&store_dir, "", "A"), "");
        persist_bootstrap_server(&store_dir, "", &BootstrapServer::Member("B".into()), "A");
        assert_eq!(load_bootstrap_server(&store_dir, "", "A"), "B");
        std::fs::create_dir(store_dir.join(JOURNAL)).unwrap();
        std::fs::write(store_dir.join(MEMBER), "").unwrap();
        assert_eq!(
            load_bootstrap_server(&store_dir, "", "A"),
            "A",
            "its journal is the one of the cluster"
        );
    }
}
