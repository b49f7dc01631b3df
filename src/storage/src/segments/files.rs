//! The names of segment files, which hold the messages of streams, and a cache of their open
//! descriptors. Most methods block.
//!
//! The segment files of each partition are numbered. A store can have far more segments than the
//! process may have descriptors, so the least recently used files are closed. The shard shares the
//! cache with its jobs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use hashlink::LruCache;

use super::reader::Reader;
use crate::directory::readme_path;
use crate::error::Result;
use crate::frame::{Codec, Sealer};
use crate::io::{Access, File, Fs};
use crate::{Options, PartitionId};

/// A shard's access to the segment directory, shared with its jobs.
#[derive(Debug)]
pub(super) struct Files {
    pub(super) fs: Fs,
    /// Verifies and decrypts what is read from the files.
    pub(super) codec: Codec,
    /// Encrypts what is written to the files, if there is a key, and adds its checksum.
    pub(super) sealer: Sealer,
    directory: PathBuf,
    open: Mutex<LruCache<Key, File>>,
}

/// A descriptor that is kept open only so that the shard can close it when it needs a free
/// descriptor for a blocking read.
///
/// When client connections have used up all descriptors, a worker thread simply waits. The shard
/// cannot wait, because it is the thread that would close those connections.
pub(super) struct Spare {
    /// A separate `Fs`, which closes a file as soon as the file is dropped. The store's `Fs` leaves
    /// that to a worker thread, so the descriptor would not be free in time for the read.
    fs: Fs,
    /// The file to keep open. Any file that always exists would do, so it is the store's README.
    path: PathBuf,
    file: RefCell<Option<File>>,
}

/// A partition and a file number.
type Key = (PartitionId, u64);

impl Files {
    pub(super) fn new(fs: Fs, codec: Codec, options: &Options) -> Self {
        let open = Mutex::new(LruCache::new(options.open_files_max));
        Self { fs, sealer: codec.sealer(), codec, directory: options.directory.join(NAME), open }
    }

    pub(super) fn path(&self, partition: PartitionId, file: u64) -> PathBuf {
        self.directory.join(format!("{:016x}-{file:010}.seg", partition.0))
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Opens a segment file through the descriptor cache. Returns `None` if the file does not
    /// exist.
    pub(super) fn open(&self, partition: PartitionId, file: u64) -> Result<Option<File>> {
        // We hold the lock while we open the file. Otherwise a concurrent removal could miss the
        // new descriptor, which would then keep the deleted file's space in use.
        let mut open = self.lock();
        if let Some(handle) = open.get(&(partition, file)) {
            return Ok(Some(handle.clone()));
        }
        let handle = self.open_uncached(partition, file)?.map(|(handle, _)| handle);
        if let Some(handle) = &handle {
            open.insert((partition, file), handle.clone());
        }
        Ok(handle)
    }

    /// The descriptor of a file, if it is in the cache. This never blocks.
    pub(super) fn cached(&self, partition: PartitionId, file: u64) -> Option<File> {
        // A job may hold the lock while it waits for the disk.
        self.open.try_lock().ok()?.get(&(partition, file)).cloned()
    }

    pub(super) fn open_or_create(&self, partition: PartitionId, file: u64) -> Result<File> {
        if let Some(handle) = self.open(partition, file)? {
            return Ok(handle);
        }
        let handle = self.fs.create(&self.path(partition, file), Access::Random)?;
        self.lock().insert((partition, file), handle.clone());
        Ok(handle)
    }

    /// The size of a file; 0 if it does not exist.
    pub(super) fn size(&self, partition: PartitionId, file: u64) -> Result<u64> {
        Ok(self.open_uncached(partition, file)?.map_or(0, |(_, size)| size))
    }

    pub(super) fn remove(&self, partition: PartitionId, file: u64) -> Result<()> {
        let result = self.fs.remove(&self.path(partition, file));
        self.lock().remove(&(partition, file));
        result
    }

    /// Durably overwrites ranges of a file with zeros, up to its end.
    pub(super) fn wipe(
        &self,
        partition: PartitionId,
        file: u64,
        ranges: &[Range<u64>],
    ) -> Result<()> {
        let (handle, size) =
            match self.fs.for_worker().open(&self.path(partition, file), Access::Random) {
                Err(error) if error.is_not_found() => return Ok(()),
                result => result?,
            };
        let zeros = vec![0; to_usize(size).min(1 << 20)];
        for range in ranges {
            let end = range.end.min(size);
            for offset in (range.start..end).step_by(1 << 20) {
                handle.write(offset, &zeros[..zeros.len().min(to_usize(end - offset))])?;
            }
        }
        handle.sync()
    }

    /// Makes the files in the segment directory durable as directory entries. It also syncs the
    /// parent, because the directory itself is created with its first file.
    pub(super) fn sync_directory(&self) -> Result<()> {
        let fs = self.fs.for_worker();
        fs.sync_directory(&self.directory)?;
        self.directory.parent().map_or(Ok(()), |parent| fs.sync_directory(parent))
    }

    fn open_uncached(&self, partition: PartitionId, file: u64) -> Result<Option<(File, u64)>> {
        match self.fs.open(&self.path(partition, file), Access::Random) {
            Err(error) if error.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }

    fn lock(&self) -> MutexGuard<'_, LruCache<Key, File>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Spare {
    pub(super) fn new(fs: &Fs, options: &Options) -> Self {
        let fs = Fs::new(fs.disk().clone());
        let path = readme_path(&options.directory);
        let spare = Self { fs, path, file: RefCell::default() };
        spare.acquire();
        spare
    }

    /// Opens the reader's file and runs `read`. If the process is out of descriptors, the spare
    /// descriptor is closed to make room, and reopened afterwards.
    pub(super) fn with_open<T>(&self, reader: &Reader, read: impl FnOnce() -> T) -> T {
        let Reader { files, partition, file, .. } = reader;
        let is_lent =
            files.open(*partition, *file).is_err_and(|error| error.is_out_of_descriptors());
        let key = (*partition, *file);
        if is_lent {
            self.file.take();
            if let Ok((handle, _)) = self.fs.open(&files.path(*partition, *file), Access::Random) {
                files.lock().insert(key, handle);
            }
        }
        // `read` finds the segment's descriptor in the cache. If that descriptor has taken the
        // place of the spare, it is removed again afterwards, so that the spare can be reopened.
        let result = read();
        if is_lent {
            files.lock().remove(&key);
        }
        self.acquire();
        result
    }

    fn acquire(&self) {
        let mut file = self.file.borrow_mut();
        if file.is_none() {
            *file = self.fs.open(&self.path, Access::Cached).ok().map(|(file, _)| file);
        }
    }
}

/// The file numbers of the partitions of all shards in the store at `root`.
pub(crate) fn list(fs: &Fs, root: &Path) -> Result<BTreeMap<PartitionId, Vec<u64>>> {
    let mut files = BTreeMap::<_, Vec<_>>::new();
    for (partition, file) in fs.list(&root.join(NAME))?.iter().filter_map(|name| parse(name)) {
        files.entry(partition).or_default().push(file);
    }
    Ok(files)
}

pub(super) fn to_usize(len: u64) -> usize {
    usize::try_from(len).unwrap_or(usize::MAX)
}

fn parse(name: &str) -> Option<(PartitionId, u64)> {
    let (partition, file) = name.strip_suffix(".seg")?.split_once('-')?;
    Some((PartitionId(u64::from_str_radix(partition, 16).ok()?), file.parse().ok()?))
}

/// The directory of all segments, below the store's.
pub(crate) const NAME: &str = "segments";
