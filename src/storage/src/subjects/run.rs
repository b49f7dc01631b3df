//! Runs: the immutable files of the subject database. Everything here blocks.
//!
//! ```text
//! run = file header | block... | footer
//! ```
//!
//! Each block is a frame, checksummed and encrypted like any other. The footer lists the run's
//! [sections](Section), one for each partition that the run changes. The manifest has the place of
//! the footer, so a run takes effect together with its checkpoint, or not at all.
//!
//! A run for which the disk has no room is *unsaved*: the same bytes stay in memory, where reads
//! find them. The manifest does not name it, so a restart rebuilds the indexes that it has changed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::block::Block;
use super::database::{Section, encode};
use super::table::Blocks;
use crate::error::{Error, Result};
use crate::frame::{Codec, FILE_HEADER, FileKind, Place, Sealer};
use crate::io::{Access, File, Fs};

#[derive(Debug)]
pub(super) struct Run {
    pub(super) name: RunName,
    pub(super) sections: Vec<Section>,
    storage: Storage,
    codec: Codec,
}

/// What the manifest stores in order to open a run.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct RunName {
    /// The number in the name of the file. An unsaved run has a number too.
    pub(super) number: u64,
    /// A random number that the checksums cover.
    pub(super) id: u64,
    /// The [`Codec::fingerprint`] of the file.
    pub(super) fingerprint: u64,
    pub(super) footer: Extent,
}

/// The place of a frame in its run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Extent {
    pub(super) offset: u64,
    pub(super) len: usize,
}

#[derive(Debug)]
enum Storage {
    File(File),
    Memory(Vec<u8>),
}

/// A run that is being written.
#[derive(Debug)]
pub(super) struct Output {
    pub(super) name: RunName,
    pub(super) sections: Vec<Section>,
    /// `None` for an unsaved run.
    target: Option<Target>,
    codec: Codec,
    sealer: Sealer,
    /// The bytes that are in the file, and those that follow them.
    written: u64,
    buffer: Vec<u8>,
}

#[derive(Debug)]
struct Target {
    fs: Fs,
    directory: PathBuf,
    file: File,
    /// The free space that the run must leave.
    kept_bytes: u64,
}

/// Reads blocks for a worker that goes through keys in order.
#[derive(Debug, Default)]
pub(super) struct Reader {
    /// The last block of each run and height, with its offset.
    recent: BTreeMap<(u64, usize), (u64, Arc<Block>)>,
    /// For each run, the bytes that were read ahead, with their offset. `None` if the worker skips
    /// most leaves.
    windows: Option<BTreeMap<u64, (u64, Vec<u8>)>>,
}

/// The kind of all frames, the footer included.
const KIND_BLOCK: u8 = 1;
/// How often a read is tried. A read error causes a rebuild of the index, which is too expensive
/// for a transient fault.
const READ_ATTEMPTS: usize = 3;
const WRITE_BYTES: usize = 128 << 10;
const WINDOW_BYTES: usize = 64 << 10;

impl Run {
    pub(super) fn open(fs: &Fs, directory: &Path, codec: &Codec, name: RunName) -> Result<Self> {
        let path = file_path(directory, name.number);
        let (file, _) = fs.open(&path, Access::Random)?;
        FileKind::Subjects.parse_header(&path, &file.read(0, FILE_HEADER)?)?;
        let codec = codec.for_file(name.fingerprint).clone();
        let mut run = Self { name, sections: Vec::new(), storage: Storage::File(file), codec };
        let mut bytes = run.read_bytes(name.footer)?;
        let payload = run.open_frame(name.footer, &mut bytes)?;
        run.sections = postcard::from_bytes(&bytes[payload])
            .map_err(|error| run.corruption(name.footer, error))?;
        Ok(run)
    }

    /// `None` if the run is unsaved.
    pub(super) const fn file(&self) -> Option<&File> {
        match &self.storage {
            Storage::File(file) => Some(file),
            Storage::Memory(_) => None,
        }
    }

    pub(super) const fn size(&self) -> u64 {
        self.name.footer.offset + self.name.footer.len as u64
    }

    /// Reads and verifies a block. Every failure is reported as corruption, because the remedy for
    /// an unreadable block is the same: a rebuild.
    pub(super) fn read(&self, extent: Extent) -> Result<Arc<Block>> {
        self.parse(extent, self.read_bytes(extent)?)
    }

    /// Reads a block if that needs no wait for the disk.
    pub(super) fn read_cached(&self, extent: Extent) -> Option<Arc<Block>> {
        let Some(file) = self.file() else { return self.read(extent).ok() };
        let mut bytes = vec![0; extent.len];
        file.read_cached(extent.offset, &mut bytes).then(|| self.parse(extent, bytes).ok())?
    }

    fn read_bytes(&self, extent: Extent) -> Result<Vec<u8>> {
        match &self.storage {
            Storage::File(file) => {
                let mut result = file.read(extent.offset, extent.len);
                for _ in 1..READ_ATTEMPTS {
                    result = result.or_else(|_| file.read(extent.offset, extent.len));
                }
                result.map_err(|error| self.corruption(extent, error))
            }
            Storage::Memory(bytes) => Ok(slice(bytes, 0, extent).unwrap_or_default().to_vec()),
        }
    }

    fn parse(&self, extent: Extent, mut bytes: Vec<u8>) -> Result<Arc<Block>> {
        let payload = self.open_frame(extent, &mut bytes)?;
        Ok(Arc::new(Block::new(bytes, payload)))
    }

    fn open_frame(&self, extent: Extent, bytes: &mut [u8]) -> Result<std::ops::Range<usize>> {
        let frame = self.codec.open(Place { file: self.name.id, offset: extent.offset }, bytes);
        let frame = frame.ok().filter(|frame| frame.kind == KIND_BLOCK);
        frame.map(|frame| frame.payload).ok_or_else(|| self.corruption(extent, "checksum mismatch"))
    }

    fn corruption(&self, extent: Extent, reason: impl ToString) -> Error {
        let path = self.file().map_or_else(|| Path::new("memory"), File::path);
        Error::corruption(path, extent.offset, reason.to_string())
    }
}

impl Output {
    /// Starts an unsaved run.
    pub(super) fn in_memory(number: u64) -> Self {
        let codec = Codec::default();
        Self {
            name: RunName { number, ..RunName::default() },
            sections: Vec::new(),
            target: None,
            sealer: codec.sealer(),
            codec,
            written: 0,
            buffer: Vec::new(),
        }
    }

    /// Starts a file. A write that would leave less than `kept_bytes` free fails with `DiskFull`.
    pub(super) fn create(
        fs: &Fs,
        directory: &Path,
        codec: &Codec,
        (number, id): (u64, u64),
        kept_bytes: u64,
    ) -> Result<Self> {
        let file = fs.create(&file_path(directory, number), Access::Random)?;
        Ok(Self {
            name: RunName { number, id, fingerprint: codec.fingerprint(), ..RunName::default() },
            sections: Vec::new(),
            target: Some(Target { fs: fs.clone(), directory: directory.into(), file, kept_bytes }),
            codec: codec.clone(),
            sealer: codec.sealer(),
            written: 0,
            buffer: FileKind::Subjects.header(id).to_vec(),
        })
    }

    pub(super) const fn size(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    pub(super) fn append(&mut self, payload: &[u8]) -> Result<Extent> {
        if self.buffer.len() >= WRITE_BYTES {
            self.write_buffer()?;
        }
        let offset = self.size();
        let start = self.buffer.len();
        let place = Place { file: self.name.id, offset };
        self.sealer.append(&mut self.buffer, KIND_BLOCK, place, payload);
        Ok(Extent { offset, len: self.buffer.len() - start })
    }

    /// Writes the footer. The caller must sync the file.
    pub(super) fn finish(mut self) -> Result<Arc<Run>> {
        self.name.footer = self.append(&encode(&self.sections))?;
        self.write_buffer()?;
        let Self { name, sections, target, codec, mut buffer, .. } = self;
        buffer.shrink_to_fit();
        let storage = target.map_or(Storage::Memory(buffer), |target| Storage::File(target.file));
        Ok(Arc::new(Run { name, sections, storage, codec }))
    }

    fn write_buffer(&mut self) -> Result<()> {
        let Some(Target { fs, directory, file, kept_bytes }) = &self.target else { return Ok(()) };
        let result = if fs.free_space(directory)? < kept_bytes + self.buffer.len() as u64 {
            Err(Error::DiskFull { path: file.path().into() })
        } else {
            file.write(self.written, &self.buffer)
        };
        if result.as_ref().is_err_and(Error::is_disk_full) {
            // The shard closes the file later, and the manifest may need its space now.
            file.truncate(0)?;
        }
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        result
    }
}

impl Reader {
    /// A reader for a worker that visits every leaf.
    pub(super) fn sequential() -> Self {
        Self { windows: Some(BTreeMap::new()), ..Self::default() }
    }

    /// Reads a leaf together with those that follow it. `None` leaves any error to a plain read.
    fn read_ahead(&mut self, run: &Run, extent: Extent) -> Option<Arc<Block>> {
        let file = run.file()?;
        let (start, bytes) = self.windows.as_mut()?.entry(run.name.number).or_default();
        if slice(bytes, *start, extent).is_none() {
            let left = usize::try_from(run.size() - extent.offset).unwrap_or(usize::MAX);
            *start = extent.offset;
            bytes.resize(left.min(WINDOW_BYTES), 0);
            let count = file.read_bounded(extent.offset, bytes).unwrap_or(0);
            bytes.truncate(count);
        }
        run.parse(extent, slice(bytes, *start, extent)?.to_vec()).ok()
    }
}

impl Blocks for Reader {
    type Error = Error;

    fn block(&mut self, run: &Run, extent: Extent, height: usize) -> Result<Arc<Block>> {
        let key = (run.name.number, height);
        if let Some((_, block)) = self.recent.get(&key).filter(|(at, _)| *at == extent.offset) {
            return Ok(block.clone());
        }
        let ahead = if height == 0 { self.read_ahead(run, extent) } else { None };
        let block = ahead.map_or_else(|| run.read(extent), Ok)?;
        self.recent.insert(key, (extent.offset, block.clone()));
        Ok(block)
    }
}

/// Removes the files in `directory` whose numbers are obsolete.
pub(super) fn remove_files(
    fs: &Fs,
    directory: &Path,
    is_obsolete: impl Fn(u64) -> bool,
) -> Result<()> {
    let number = |name: &str| name.strip_prefix("subjects-")?.strip_suffix(".idx")?.parse().ok();
    let names = fs.list(directory)?;
    let mut obsolete = names.iter().filter(|name| number(name).is_some_and(&is_obsolete));
    obsolete.try_for_each(|name| fs.remove(&directory.join(name)))
}

fn file_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("subjects-{number}.idx"))
}

/// The bytes of `extent`, if they are among `bytes`, which begin at the offset `start`.
fn slice(bytes: &[u8], start: u64, extent: Extent) -> Option<&[u8]> {
    bytes.get(usize::try_from(extent.offset.checked_sub(start)?).ok()?..)?.get(..extent.len)
}
