//! Segment prefetch for recovery: the next segment is read and checksummed during replay.
//!
//! Two segments are in memory at a time, unless their block ranges overlap.

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, Sender, channel, sync_channel};
use std::thread;

use ring::file::{Disk, PAGE, Pages};
use ring::{Errno, File, FileOp, FileOutcome};

use super::block::{self, BlockHeader};

/// A segment's bytes, and the offset, header and checksum of each valid block.
pub(super) struct Content {
    pub(super) bytes: Pages,
    pub(super) blocks: Vec<(usize, BlockHeader, u32)>,
}

/// Yields segments in the requested order.
pub(super) enum Prefetcher<'a> {
    /// Reads on demand.
    Inline { disk: &'a dyn Disk, wanted: VecDeque<(File, u64)>, spare: Vec<Pages> },
    /// Reads on a background thread, which reuses returned buffers.
    Background { contents: Receiver<Result<Content, Errno>>, spare: Sender<Pages> },
}

impl<'a> Prefetcher<'a> {
    /// Starts reading the given files, each with its size.
    pub(super) fn new(disk: &'a dyn Disk, wanted: VecDeque<(File, u64)>) -> Self {
        if wanted.len() > 1
            && let Some(beside) = disk.beside()
            && let Some(reader) = start(beside, wanted.clone())
        {
            return reader;
        }
        Self::Inline { disk, wanted, spare: Vec::new() }
    }

    /// Returns the next segment. Call it once per requested file.
    pub(super) fn take(&mut self) -> Result<Content, Errno> {
        match self {
            Self::Inline { disk, wanted, spare } => {
                let next = wanted.pop_front().ok_or(Errno::IO)?;
                read(*disk, next, spare.pop().unwrap_or_default())
            }
            Self::Background { contents, .. } => contents.recv().unwrap_or(Err(Errno::IO)),
        }
    }

    /// Returns a buffer for reuse.
    pub(super) fn recycle(&mut self, bytes: Pages) {
        match self {
            Self::Inline { spare, .. } => spare.push(bytes),
            // The thread may have finished.
            Self::Background { spare, .. } => drop(spare.send(bytes)),
        }
    }
}

fn start<'a>(disk: Box<dyn Disk + Send>, wanted: VecDeque<(File, u64)>) -> Option<Prefetcher<'a>> {
    let (spare, recycled) = channel::<Pages>();
    // A rendezvous channel keeps a third segment out of memory.
    let (finish, contents) = sync_channel(0);
    let work = move || {
        for next in wanted {
            let bytes = recycled.try_recv().unwrap_or_default();
            if finish.send(read(&*disk, next, bytes)).is_err() {
                return;
            }
        }
    };
    thread::Builder::new().name("journal".to_owned()).spawn(work).ok()?;
    Some(Prefetcher::Background { contents, spare })
}

/// Reads a whole segment into `bytes` and finds its blocks.
fn read(disk: &dyn Disk, (file, size): (File, u64), mut bytes: Pages) -> Result<Content, Errno> {
    // A partly created file may end within a page.
    bytes.grow(usize::try_from(size).unwrap_or(usize::MAX).next_multiple_of(PAGE));
    match disk.run(FileOp::Read { file, at: 0, bytes }) {
        FileOutcome::Read { bytes, result: Ok(()) } => {
            let blocks = blocks(&bytes).collect();
            Ok(Content { bytes, blocks })
        }
        other => Err(other.error().unwrap_or(Errno::IO)),
    }
}

/// The offset, header and checksum of each valid block.
pub(super) fn blocks(bytes: &[u8]) -> impl Iterator<Item = (usize, BlockHeader, u32)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        while at < bytes.len() {
            let here = at;
            if let Some((header, checksum, _)) = block::parse(&bytes[here..]) {
                at += (header.length as usize).next_multiple_of(PAGE);
                return Some((here, header, checksum));
            }
            at += PAGE;
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write as _;
    use std::os::fd::OwnedFd;

    use ring::file::{LocalDisk, OwnedFile};

    use super::super::{Position, RecordKind};
    use super::*;

    /// A page with one block.
    fn page(number: u64) -> Vec<u8> {
        let mut block = vec![0; block::HEADER];
        block::append(&mut block, RecordKind(1), number, |into| into.extend_from_slice(b"body"));
        let (first, length) = (Position(number), u32::try_from(block.len()).unwrap());
        let (journal, durable, before, records, epoch, cipher) = (1, 0, 0, 1, 1, 0);
        block::seal(
            &mut block,
            &BlockHeader {
                journal,
                number,
                first,
                durable,
                length,
                before,
                records,
                epoch,
                cipher,
            },
        );
        block.resize(PAGE, 0);
        block
    }

    #[test]
    fn background_and_inline_reads_agree_including_errors() {
        let home = tempfile::tempdir().unwrap();
        let open = |number: u64| {
            let path = home.path().join(number.to_string());
            fs::File::create(&path).unwrap().write_all(&page(number).repeat(3)).unwrap();
            OwnedFile::from(OwnedFd::from(fs::File::open(path).unwrap()))
        };
        let files: Vec<OwnedFile> = (1..6).map(open).collect();
        let size = 3 * PAGE as u64;
        let mut wanted: VecDeque<_> = files.iter().map(|file| (file.id(), size)).collect();
        // A directory cannot be read.
        let directory = OwnedFile::from(OwnedFd::from(fs::File::open(home.path()).unwrap()));
        wanted.push_back((directory.id(), size));
        let mut ahead = Prefetcher::new(&LocalDisk, wanted.clone());
        assert!(matches!(ahead, Prefetcher::Background { .. }));
        let mut here = Prefetcher::Inline { disk: &LocalDisk, wanted, spare: Vec::new() };
        for number in 1..6 {
            let (one, other) = (ahead.take().unwrap(), here.take().unwrap());
            assert!(one.bytes[..] == other.bytes[..] && one.blocks == other.blocks);
            let found: Vec<_> =
                one.blocks.iter().map(|(at, header, _)| (*at, header.number)).collect();
            assert_eq!(found, [(0, number), (PAGE, number), (2 * PAGE, number)]);
            ahead.recycle(one.bytes);
            here.recycle(other.bytes);
        }
        assert!(ahead.take().is_err() && here.take().is_err());
    }
}
