//! The storage directory of a server: its layout, and changes of the shard count.
//!
//! ```text
//! layout-<generation>-<shards>      which shard directories are current
//! shards/<generation>-<shard>/      manifest, WAL, subject index, reserve, label
//! segments/                         the segments of all shards
//! ```
//!
//! A partition's messages are in segment files, its last checkpoint is in a shard's manifest, and
//! its later log entries are in that shard's WAL.
//!
//! Each partition belongs to one shard, chosen by its id and the number of shards. If a server
//! restarts with another number, the partitions' logs are redistributed to a new *generation* of
//! shard directories. Segments are shared, and stay where they are. For example, going from 2
//! shards to 4 writes `shards/2-0` to `shards/2-3`, then creates `layout-2-4`, and only then
//! removes `layout-1-2`, `shards/1-0` and `shards/1-1`. The newest layout file counts, so a crash
//! leaves one complete generation.
//!
//! Opening a store deletes whatever its layout does not account for. A wrong layout could therefore
//! destroy data, and much of this file checks that the layout and the directories agree.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ringmesh_ring::file::Disk;
use ringmesh_ring::{Errno, Op};

use crate::crc;
use crate::error::{Error, Result};
use crate::frame::{Codec, FILE_HEADER, FileKind};
use crate::io::{Access, Fs, Io, IoBound};
use crate::manifest::{Manifest, ShardState};
use crate::wal::{self, Location, Log, Recovered, RecoveredLog, Wal};
use crate::{Options, PartitionId, completeness, conversion, segments};

const SHARDS: &str = "shards";
const LAYOUT: &str = "layout-";
const MISMATCH: &str = "the name does not match the directories in shards/";

/// An open storage directory, from which each shard opens its [`Store`](crate::Store).
///
/// The caller makes sure that no other process uses the directory.
#[derive(Clone, Debug)]
pub struct Directory {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) options: Options,
    pub(crate) codec: Codec,
    layout: Layout,
    /// An operator has accepted the loss of whatever the store lacks.
    pub(crate) accepts_missing_data: bool,
    /// What recovery found while it moved partitions between shards.
    pub(crate) damage: Vec<Error>,
    pub(crate) stalled_stores: crate::store::StalledStores,
    /// The bound on the background I/O of all shards.
    pub(crate) io_bound: IoBound,
    pub(crate) space: Arc<crate::store::SharedSpace>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Layout {
    generation: u64,
    shards: usize,
}

/// The name of a file in a shard's directory that says which shard it is, and of how many. Without
/// it, a store that has lost its last shard directory would look like a complete store with fewer
/// shards. And if a directory were renamed to another shard's name, that shard's segments would be
/// removed as orphans.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Label {
    shard: usize,
    shards: usize,
}

impl PartitionId {
    /// The shard that a durable partition belongs to: its low 16 bits, modulo the shard count.
    #[must_use]
    pub const fn shard(self, shards: usize) -> usize {
        (self.0 & 0xffff) as usize % shards
    }
}

impl Directory {
    /// Opens or creates the directory for `shards` shards, and blocks meanwhile. If it had another
    /// count, every partition moves to its [shard](PartitionId::shard), atomically across a crash.
    ///
    /// # Errors
    /// If the directory has another format or key, a manifest is lost, the layout file is missing
    /// or does not match the shard directories, or the disk fails.
    pub fn open(disk: Arc<dyn Disk>, options: Options, shards: usize) -> Result<Self> {
        let fs = Fs::new(disk.clone());
        let found = read_layout(&fs, &options.directory)?;
        let mut directory = Self::new(disk, options, found);
        directory.accepts_missing_data =
            completeness::has_consent(&fs, &directory.options.directory)?;
        if found.is_none() {
            directory.check_unused(&fs)?;
            directory.create(&fs)?;
        } else {
            directory.adopt_layout(&fs)?;
        }
        // After a process crash the layout may not be durable yet.
        fs.sync_directory(&directory.options.directory)?;
        directory.remove_other_generations(&fs)?;
        // A new store has 0 shards so far, so it gets its first generation here.
        if directory.layout.shards != shards {
            directory.reshard(&fs, shards)?;
            directory.remove_other_generations(&fs)?;
        }
        if directory.accepts_missing_data {
            completeness::consume_consent(&fs, &directory.options.directory)?;
        }
        Ok(directory)
    }

    fn new(disk: Arc<dyn Disk>, options: Options, layout: Option<Layout>) -> Self {
        let layout = layout.unwrap_or(Layout { generation: 0, shards: 0 });
        let codec = Codec::new(options.encryption.as_ref());
        Self {
            disk,
            options,
            codec,
            layout,
            accepts_missing_data: false,
            damage: Vec::new(),
            stalled_stores: Arc::default(),
            io_bound: IoBound::default(),
            space: Arc::default(),
        }
    }

    /// The shard count of an existing directory, for tools that must not change it.
    ///
    /// # Errors
    /// If the directory has another format, or cannot be read.
    pub fn shard_count(disk: Arc<dyn Disk>, path: &Path) -> Result<Option<usize>> {
        Ok(read_layout(&Fs::new(disk), path)?.map(|layout| layout.shards))
    }

    /// Finds corruption that keeps the directory from opening: a missing layout file, or a shard
    /// that has lost both copies of its manifest. Without a layout file it recovers the shards'
    /// WALs, as opening does, to learn whether they have data.
    ///
    /// # Errors
    /// If the directory has another format or key, or cannot be read.
    pub fn find_fatal_damage(disk: Arc<dyn Disk>, options: &Options) -> Result<Option<Error>> {
        let fs = Fs::new(disk.clone());
        let layout = read_layout(&fs, &options.directory)?;
        let directory = Self::new(disk, options.clone(), layout);
        if layout.is_none() {
            return match directory.check_unused(&fs) {
                Err(error @ Error::Corruption { .. }) => Ok(Some(error)),
                result => result.map(|()| None),
            };
        }
        for path in shard_directories(&fs, &options.directory)? {
            let mut found = crate::Verification::default();
            if Manifest::inspect(&fs, &directory.codec, &path, &mut found)?.is_none() {
                let reason = "both copies of the manifest are lost";
                return Ok(Some(Error::corruption(&path, 0, reason)));
            }
        }
        Ok(None)
    }

    /// The number of shards.
    #[must_use]
    pub const fn shards(&self) -> usize {
        self.layout.shards
    }

    pub(crate) fn shard_directory(&self, shard: usize) -> PathBuf {
        self.options.directory.join(SHARDS).join(self.layout.name_of(shard))
    }

    /// Loads a shard's manifest and replays its WAL.
    pub(crate) fn recover(&self, fs: &Fs, path: &Path) -> Result<(Manifest, Recovered)> {
        let manifest = Manifest::open(fs, &self.codec, path, self.options.manifest_bytes_min)?;
        let current = Location::new(path, manifest.shard().wal_id).directory;
        // Any other WAL is left over from a `rebuild`: either the replaced WAL, or a new WAL whose
        // manifest was never written.
        for name in fs.list_directories(path)? {
            if name.starts_with("wal-") && path.join(&name) != current {
                fs.remove_directory(&path.join(name))?;
            }
        }
        let mut recovered = wal::recover(fs, &self.options, &manifest)?;
        if self.options.refuses_missing_data && !self.accepts_missing_data {
            completeness::check(fs, &self.options, &recovered)?;
        }
        // The shard is still unencrypted, although the store now has a key. Prepare its logs for
        // the encrypted WAL that the caller will write.
        if manifest.predates_key() {
            conversion::prepare(fs, &self.options, &manifest, &mut recovered)?;
        }
        Ok((manifest, recovered))
    }

    /// Writes `logs` to a new WAL in `path`, and then a manifest that refers to that WAL. The new
    /// manifest replaces `previous`, if there is a previous manifest.
    pub(crate) fn rebuild(
        &self,
        path: &Path,
        previous: Option<&Manifest>,
        logs: &[&RecoveredLog],
    ) -> Result<()> {
        let io = Io::new(self.disk.clone());
        // The new WAL gets a pseudo-random id. The salt makes it differ between shards, and between
        // rebuilds of one shard, although `options.seed` is the same.
        let salt = previous.map_or_else(
            || u64::from(crc::of(path.as_os_str().as_encoded_bytes())),
            |previous| previous.shard().wal_id,
        );
        let mut wal_id = fastrand::Rng::with_seed(self.options.seed ^ salt).u64(..);
        // The id seeds the checksums and names the directory, so it must differ from the old WAL's.
        wal_id += u64::from(wal_id == salt);
        let wal = Wal::create(&io, &self.codec, &self.options, path, wal_id, 1)?;
        let start = wal.cursor_of(1);
        let partitions: BTreeMap<_, _> = logs
            .iter()
            .map(|log| (log.id, (Log::transplant(&wal, log), log.image.clone())))
            .collect();
        drain(&io, &wal)?;
        let shard = ShardState {
            wal_id,
            start,
            last_file: wal.last_file(),
            subjects_root: previous
                .map(|previous| previous.shard().subjects_root.clone())
                .unwrap_or_default(),
            needs_scrub: false,
        };
        io.fs().sync_directory(path)?;
        let sequence = previous.map_or(0, |previous| previous.sequence() + 1);
        Manifest::create(io.fs(), &self.codec, path, sequence, shard, partitions)
    }

    fn create(&self, fs: &Fs) -> Result<()> {
        let root = &self.options.directory;
        // Until there is a layout file, each start writes this again, so it need not be atomic. Its
        // directory is synced with those of the shards.
        let readme = fs.create(&readme_path(root), Access::Cached)?;
        readme.write(0, README.as_bytes())?;
        readme.sync()?;
        // The caller may just have created the parent directories, so they must become durable too.
        for ancestor in root.ancestors().skip(1) {
            // Other errors concern a directory that has existed before, such as a directory that we
            // may not open.
            let synced = fs.sync_directory(ancestor);
            if let Err(Error::Io { errno: Errno::IO | Errno::NO_SPACE, .. }) = synced {
                return synced;
            }
        }
        Ok(())
    }

    /// Writes a new generation of `shards` shard directories from the current logs, and then makes
    /// it current. For a new store, this creates the first generation.
    fn reshard(&mut self, fs: &Fs, shards: usize) -> Result<()> {
        let mut logs = Vec::new();
        for shard in 0..self.layout.shards {
            let (_, recovered) = self.recover(fs, &self.shard_directory(shard))?;
            self.damage.extend(recovered.damage);
            logs.extend(recovered.logs.into_values());
        }
        self.layout = Layout { generation: self.layout.generation + 1, shards };
        let root = &self.options.directory;
        for shard in 0..shards {
            // Only the label's name counts, and `rebuild` syncs its directory.
            fs.create(&self.label_path(shard), Access::Cached)?.write(0, &self.layout.header())?;
            let own: Vec<_> = logs.iter().filter(|log| log.id.shard(shards) == shard).collect();
            self.rebuild(&self.shard_directory(shard), None, &own)?;
        }
        fs.sync_directory(&root.join(SHARDS))?;
        self.write_layout(fs)
    }

    /// Removes what an earlier or an interrupted change of the shard count left.
    fn remove_other_generations(&self, fs: &Fs) -> Result<()> {
        let root = &self.options.directory;
        let current: Vec<_> =
            (0..self.layout.shards).map(|shard| self.layout.name_of(shard)).collect();
        let mut layouts = fs.list(root)?;
        layouts.retain(|name| name.starts_with(LAYOUT) && *name != self.layout.file_name());
        let mut directories = fs.list_directories(&root.join(SHARDS))?;
        let found = Layout::of_generation(self.layout.generation, &directories);
        directories.retain(|name| !current.contains(name));
        if layouts.is_empty() && directories.is_empty() {
            return Ok(());
        }
        // The layout file may be an old copy from a backup. Say it is `layout-1-2`, but only
        // `shards/2-*` exist: removing "other" generations would destroy the current data. So
        // remove nothing unless the layout's own directories are all there.
        if found != Some(self.layout) {
            let path = root.join(self.layout.file_name());
            return Err(Error::corruption(&path, 0, MISMATCH));
        }
        layouts.iter().try_for_each(|name| fs.remove(&root.join(name)))?;
        directories
            .iter()
            .try_for_each(|name| fs.remove_directory(&root.join(SHARDS).join(name)))?;
        fs.sync_directory(&root.join(SHARDS))
    }

    /// Checks that a directory without a layout file holds no data. It may only have the empty
    /// shard directories that an interrupted first start leaves behind.
    fn check_unused(&self, fs: &Fs) -> Result<()> {
        let root = &self.options.directory;
        let directories = fs.list_directories(&root.join(SHARDS))?;
        let mut is_used = !fs.list(&root.join(segments::DIRECTORY))?.is_empty();
        for name in &directories {
            is_used = is_used
                || match self.recover(fs, &root.join(SHARDS).join(name)) {
                    Ok((_, recovered)) => !recovered.logs.is_empty(),
                    Err(error) if error.is_not_found() => false,
                    Err(error) => return Err(error),
                };
        }
        if !is_used {
            return Ok(());
        }
        let missing = "the layout file is missing";
        let Some(layout) = Layout::infer(&directories) else {
            let reason = format!("{missing}, and shards/ is not one complete generation");
            return Err(Error::corruption(root, 0, reason));
        };
        Err(match self.find_contradiction(fs, layout)? {
            Some(found) => Error::corruption(root, 0, format!("{missing}, and {found}")),
            None => Error::corruption(
                &root.join(layout.file_name()),
                0,
                format!("{missing} (an empty file replaces it)"),
            ),
        })
    }

    /// Accepts a layout file that an operator has made, renamed or copied, if the rest of the store
    /// agrees with it.
    ///
    /// Opening a store removes the shard directories and segments that its layout does not account
    /// for. That is safe only with a layout that the server wrote or has verified.
    fn adopt_layout(&self, fs: &Fs) -> Result<()> {
        let path = self.options.directory.join(self.layout.file_name());
        // A layout file that the server wrote has a header, and an operator's file is empty. Even
        // if the header is corrupt, the server has chosen the name, so we can trust it.
        if fs.read(&path)?.len() >= FILE_HEADER {
            return find_misplaced_shard(fs, &self.options.directory)?.map_or(Ok(()), Err);
        }
        if let Some(contradiction) = self.find_contradiction(fs, self.layout)? {
            return Err(Error::corruption(&path, 0, contradiction));
        }
        let label = |shard| fs.replace(&self.label_path(shard), self.layout.header());
        match (0..self.layout.shards).try_for_each(label).and_then(|()| self.write_layout(fs)) {
            // The next start verifies the file again.
            Err(error) if error.is_disk_full() => Ok(()),
            result => result,
        }
    }

    /// Describes the first evidence that `layout` does not belong to this store, or that a shard
    /// directory is lost.
    fn find_contradiction(&self, fs: &Fs, layout: Layout) -> Result<Option<String>> {
        let root = &self.options.directory;
        if Layout::infer(&fs.list_directories(&root.join(SHARDS))?) != Some(layout) {
            return Ok(Some(format!("{MISMATCH}, which must all be of one generation")));
        }
        if let Some(reason) = find_wrong_label(fs, root, layout)? {
            return Ok(Some(reason));
        }
        // Start with all partitions that have segments, and strike off those that a shard knows.
        // Any that remain would lose their segments when the store opens.
        let mut unowned = segments::list(fs, root)?;
        for shard in 0..layout.shards {
            let name = layout.name_of(shard);
            let recovered = match self.recover(fs, &root.join(SHARDS).join(&name)) {
                Ok((_, recovered)) => recovered,
                Err(error) if error.is_not_found() => {
                    return Ok(Some(format!("shards/{name} has lost its manifest")));
                }
                Err(error) => return Err(error),
            };
            for log in recovered.logs.values().chain(&recovered.removed) {
                if log.id.shard(layout.shards) != shard {
                    return Ok(Some(format!(
                        "shards/{name} belongs to a layout with more shards, so a directory in \
                         shards/ is lost; restore it"
                    )));
                }
                unowned.remove(&log.id);
            }
        }
        let patterns: Vec<_> = unowned.keys().map(|id| format!("{:016x}-*", id.0)).collect();
        Ok((!patterns.is_empty()).then(|| {
            format!(
                "no shard owns the segments {}, which are those of a deleted stream or of a lost \
                 directory in shards/; restore that directory, or move the segments away to give \
                 them up",
                patterns.join(" ")
            )
        }))
    }

    fn label_path(&self, shard: usize) -> PathBuf {
        self.shard_directory(shard).join(Label { shard, shards: self.layout.shards }.file_name())
    }

    /// Makes the layout's shard directories current. They must be durable, with their labels.
    fn write_layout(&self, fs: &Fs) -> Result<()> {
        fs.replace(&self.options.directory.join(self.layout.file_name()), self.layout.header())
    }
}

impl Label {
    fn parse(name: &str) -> Option<Self> {
        let (shard, shards) = name.strip_prefix("shard-")?.split_once("-of-")?;
        Some(Self { shard: shard.parse().ok()?, shards: shards.parse().ok()? })
    }

    fn file_name(self) -> String {
        format!("shard-{}-of-{}", self.shard, self.shards)
    }
}

impl Layout {
    fn parse(name: &str) -> Option<Self> {
        let (generation, shards) = name.strip_prefix(LAYOUT)?.split_once('-')?;
        let shards = shards.parse().ok().filter(|shards| *shards > 0)?;
        Some(Self { generation: generation.parse().ok()?, shards })
    }

    /// The layout of `generation`, if that generation's directories in `directories` are numbered
    /// from 0 without a gap.
    fn of_generation(generation: u64, directories: &[String]) -> Option<Self> {
        let prefix = format!("{generation}-");
        let shards = directories.iter().filter(|name| name.starts_with(&prefix)).count();
        let layout = Self { generation, shards };
        (0..shards).all(|shard| directories.contains(&layout.name_of(shard))).then_some(layout)
    }

    /// The layout that has all of `directories`, and no others.
    fn infer(directories: &[String]) -> Option<Self> {
        let generation = directories.first()?.split_once('-')?.0.parse().ok()?;
        Self::of_generation(generation, directories)
            .filter(|layout| layout.shards == directories.len())
    }

    fn file_name(self) -> String {
        format!("{LAYOUT}{}-{}", self.generation, self.shards)
    }

    /// The contents of the layout file, and of the labels.
    fn header(self) -> [u8; FILE_HEADER] {
        FileKind::Layout.header(self.generation)
    }

    fn name_of(self, shard: usize) -> String {
        format!("{}-{shard}", self.generation)
    }
}

/// Describes the first shard directory whose [`Label`] contradicts its place in `layout`. A missing
/// label is not an error.
fn find_wrong_label(fs: &Fs, root: &Path, layout: Layout) -> Result<Option<String>> {
    for shard in 0..layout.shards {
        let name = layout.name_of(shard);
        let files = fs.list(&root.join(SHARDS).join(&name))?;
        let mut labels = files.iter().filter_map(|file| Label::parse(file));
        let expected = Label { shard, shards: layout.shards };
        if let Some(Label { shard, shards }) = labels.find(|label| *label != expected) {
            return Ok(Some(format!(
                "shards/{name} is shard {shard} of {shards}, so a directory in shards/ is lost or \
                 something was renamed; restore it"
            )));
        }
    }
    Ok(None)
}

/// The error for a [`Label`] that contradicts the store's layout file, if there is one.
pub(crate) fn find_misplaced_shard(fs: &Fs, root: &Path) -> Result<Option<Error>> {
    let Some(layout) = read_layout(fs, root)? else { return Ok(None) };
    let reason = find_wrong_label(fs, root, layout)?;
    Ok(reason.map(|reason| Error::corruption(&root.join(layout.file_name()), 0, reason)))
}

/// A file that every store has, and that is never replaced. Each shard keeps it open to reserve a
/// file descriptor.
pub(crate) fn readme_path(root: &Path) -> PathBuf {
    root.join(SHARDS).join("README")
}

/// The current shard directories of an existing store.
pub(crate) fn shard_directories(fs: &Fs, root: &Path) -> Result<Vec<PathBuf>> {
    let layout = read_layout(fs, root)?;
    let layout = layout.ok_or_else(|| Error::io(root, "find a store", Errno::NO_FILE))?;
    Ok((0..layout.shards).map(|shard| root.join(SHARDS).join(layout.name_of(shard))).collect())
}

/// Finds the current layout. The file's name has all the information, so corrupt contents do no
/// harm.
fn read_layout(fs: &Fs, root: &Path) -> Result<Option<Layout>> {
    let Some(layout) = fs.list(root)?.iter().filter_map(|name| Layout::parse(name)).max() else {
        return Ok(None);
    };
    let path = root.join(layout.file_name());
    match FileKind::Layout.parse_header(&path, &fs.read(&path)?) {
        Err(error @ Error::UnsupportedVersion { .. }) => Err(error),
        Ok(_) | Err(_) => Ok(Some(layout)),
    }
}

/// Waits until all records are durable, and the WAL also holds a later write that says so.
///
/// Without that proof, recovery would take corruption of the last records for a write that a crash
/// had interrupted, and drop them silently.
fn drain(io: &Io, wal: &Wal) -> Result<()> {
    let mut ops = Vec::new();
    loop {
        wal.flush();
        wal.confirm();
        io.take_ops(&mut ops);
        if let Some(error) = io.take_errors().into_iter().next() {
            return Err(error);
        }
        if ops.is_empty() {
            return Ok(());
        }
        for (token, op) in ops.drain(..) {
            let Op::File(op) = op else { unreachable!("only file operations are queued") };
            io.complete(token, io.fs().disk().run(op));
        }
        wal.poll(|_| {});
    }
}

const README: &str =
    "Ringmesh's write-ahead logs and manifests. Removing a file here loses data.\n";
