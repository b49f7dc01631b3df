//! Crash recovery: replays the journal in order and reports lost records.
//!
//! The journal ends where its checksum chain ends. Up to two unacknowledged blocks may be torn
//! there. Each block records which predecessors were durable, so a break before one of those is
//! corruption rather than a torn tail: the gap is reported and replay continues after it.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::iter::Peekable;

use ring::file::{Access, Disk, PAGE, Pages, Preallocation};
use ring::{Errno, FileOp, FileOutcome, OwnedFile, Time};

use super::block::{self, BlockHeader};
use super::cache::Cache;
use super::cipher::Cipher;
use super::error::JournalError;
use super::freed::Freed;
use super::prefetch::{Content, Prefetcher, blocks};
use super::read::ReadQueue;
use super::segments::{self, RecordSize, Segment, Segments, Written};
use super::{
    FREED, Freeing, Journal, JournalOptions, Position, RecordKind, RecordLocation, WRITES_MAX,
};

/// A range of once durable records that can no longer be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lost {
    /// The exclusive start.
    pub after: Position,
    /// The inclusive end.
    pub up_to: Position,
}

/// The summary of a recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The number of records replayed.
    pub records: u64,
    /// The gaps, in order.
    pub lost: Vec<Lost>,
    /// The I/O mode in effect.
    pub access: Access,
}

/// Receives records and gaps in journal order.
pub trait Visitor {
    /// Replays a record, which may be obsolete.
    ///
    /// # Errors
    /// A description of why the record is invalid. It aborts recovery.
    fn record(
        &mut self,
        location: RecordLocation,
        kind: RecordKind,
        body: &[u8],
    ) -> Result<(), String>;

    /// Reports a gap, before the records that follow it.
    fn lost(&mut self, lost: Lost);
}

/// Opens or creates a journal and replays all records that were not freed.
///
/// # Errors
/// If I/O fails, the format or key is wrong, or `visit` rejects a record. Checksum failures are
/// reported as [`Lost`] instead.
pub fn recover(
    disk: &dyn Disk,
    options: &JournalOptions,
    visit: &mut dyn Visitor,
) -> Result<(Journal, Recovered), JournalError> {
    let mut files = Files { disk, options, access: options.access, next: 0 };
    let freed = read_freed(disk, options)?;
    let mut found = files.open_all(&freed)?;
    found.sort_by_key(|it| it.first.map(|header| header.number));
    let journal = found.iter().find_map(|it| it.journal);
    let cipher = Cipher::new(options.encryption.as_ref()).map_err(JournalError::KeyDerivation)?;
    let mut chain = Chain::new(&freed, visit, cipher);
    chain.replay(disk, &found, journal)?;
    let Chain { tail, highest, epoch, written, already_freed, lost, records, cipher, .. } = chain;
    for (number, block) in written {
        found[number].segment.add(&block);
    }
    let last = tail.as_ref().map_or(Position(0), |tail| tail.last).max(freed.end());
    // Start a new segment if later records were freed or the key has changed.
    let is_outdated = |tail: &&Tail| found[tail.segment].segment.is_outdated;
    let resume_at = tail.as_ref().filter(|tail| tail.last == last && !is_outdated(tail));
    // Segments are preallocated, so a short one was truncated. No later block reveals that loss.
    let is_truncated =
        tail.as_ref().is_some_and(|it| found[it.segment].size < options.segment_bytes);
    let corrupt = if is_truncated { Some(last) } else { lost.last().map(|gap| gap.up_to) };
    let mut segments = files.arrange(found, resume_at, &freed)?;
    for at in already_freed {
        segments.mark_obsolete(at);
    }
    let recovered = Recovered { records, lost, access: segments.access };
    let journal = Journal {
        id: journal.unwrap_or(options.seed),
        epoch: epoch + 1,
        durability: options.durable,
        segments,
        buffered: VecDeque::new(),
        buffered_bytes: 0,
        atomic_after: None,
        in_flight: VecDeque::new(),
        appended: last,
        durable: last,
        durable_block: tail.as_ref().map_or(0, |tail| tail.number),
        // Skip the numbers of torn blocks that may follow the tail.
        next_block: highest + 3,
        checksum: tail.as_ref().map_or(0, |tail| tail.checksum),
        failures: 0,
        fatal_error: None,
        may_be_sparse: true,
        has_compaction_backlog: false,
        corrupt,
        discarded: None,
        obsolete_unsynced: Vec::new(),
        group: None,
        freed,
        freeing: Freeing::Due,
        free_retry_at: Time::ZERO,
        reads: ReadQueue::default(),
        cache: Cache::default(),
        cipher,
        now: Time::ZERO,
        registered: ring::RegisteredPool::default(),
        spare: Vec::new(),
        spare_buffers: Vec::new(),
    };
    Ok((journal, recovered))
}

/// Loads the freed set. A missing file means an empty set.
pub(super) fn read_freed(disk: &dyn Disk, options: &JournalOptions) -> Result<Freed, JournalError> {
    let path = options.directory.join(FREED);
    let open = FileOp::Open { path: path.clone(), access: Access::Cached };
    let (file, size) = match disk.run(open) {
        FileOutcome::Opened { result: Ok(opened) } => opened,
        outcome if outcome.error() == Some(Errno::NO_FILE) => return Ok(Freed::default()),
        outcome => {
            let error = outcome.error().unwrap_or(Errno::IO);
            return Err(JournalError::io(&path, "open", error));
        }
    };
    let length = usize::try_from(size).unwrap_or(usize::MAX);
    let bytes = Pages::zeroed(length);
    let read = disk.run(FileOp::Read { file: file.id(), at: 0, bytes });
    disk.run(FileOp::Close { file });
    let bytes = match read {
        FileOutcome::Read { bytes, result: Ok(()) } => bytes,
        other => {
            let error = other.error().unwrap_or(Errno::IO);
            return Err(JournalError::io(&path, "read", error));
        }
    };
    let set = Freed::decode(&bytes).map(|(_, set)| set);
    set.ok_or(JournalError::CorruptFreedSet(path))
}

/// A segment file found during recovery.
struct SegmentFile {
    /// Lists only the blocks that belong to the chain.
    segment: Segment,
    size: u64,
    /// The first block that was not freed.
    first: Option<BlockHeader>,
    /// The journal id in its blocks.
    journal: Option<u64>,
}

/// A block with a valid checksum, and its location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Candidate {
    header: BlockHeader,
    checksum: u32,
    /// The index of its segment.
    segment: usize,
    at: usize,
}

/// Reversed, so that `BinaryHeap` yields the lowest block number first.
impl Ord for Candidate {
    fn cmp(&self, other: &Self) -> Ordering {
        let key = |it: &Self| (it.header.number, it.segment, it.at);
        key(other).cmp(&key(self))
    }
}

impl PartialOrd for Candidate {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Merges the blocks of all segments by number. Segments overlap after a retried write, so each is
/// loaded as soon as its first block could be next.
struct Blocks<'a> {
    contents: Prefetcher<'a>,
    segments: Peekable<std::iter::Enumerate<std::slice::Iter<'a, SegmentFile>>>,
    heap: BinaryHeap<Candidate>,
    /// The segment of the previous block.
    segment: usize,
    /// The loaded segments, each with its number of remaining blocks.
    bytes: BTreeMap<usize, (Pages, usize)>,
}

impl<'a> Blocks<'a> {
    fn new(disk: &'a dyn Disk, found: &'a [SegmentFile]) -> Self {
        let wanted = found.iter().filter(|it| it.first.is_some());
        let wanted = wanted.map(|it| (it.segment.file.id(), it.size)).collect();
        Self {
            contents: Prefetcher::new(disk, wanted),
            segments: found.iter().enumerate().peekable(),
            heap: BinaryHeap::new(),
            segment: 0,
            bytes: BTreeMap::new(),
        }
    }

    fn next(&mut self) -> Result<Option<(Candidate, &[u8])>, JournalError> {
        let done = |(_, (_, left)): &(&usize, &(Pages, usize))| *left == 0;
        while let Some(segment) = self.bytes.iter().find(done).map(|(segment, _)| *segment) {
            if let Some((bytes, _)) = self.bytes.remove(&segment) {
                self.contents.recycle(bytes);
            }
        }
        while let Some((segment, it)) = self.segments.peek().copied()
            && self
                .heap
                .peek()
                .is_none_or(|next| it.first.is_none_or(|first| first.number <= next.header.number))
        {
            self.segments.next();
            if it.first.is_some() {
                self.read(segment, it)?;
            }
        }
        let Some(mut next) = self.heap.pop() else { return Ok(None) };
        self.consume_block(next.segment);
        // Among duplicates, prefer the previous block's segment, which keeps spans contiguous.
        // Otherwise take the last copy, whose write succeeded.
        let before = self.segment;
        let rank = |it: &Candidate| (it.segment == before, it.segment, it.at);
        while let Some(copy) = self.heap.peek().copied()
            && copy.header.number == next.header.number
        {
            self.heap.pop();
            self.consume_block(copy.segment);
            if rank(&copy) > rank(&next) {
                next = copy;
            }
        }
        self.segment = next.segment;
        let Some((bytes, _)) = self.bytes.get(&next.segment) else { return Ok(None) };
        Ok(Some((next, &bytes[next.at..next.at + next.header.length as usize])))
    }

    fn consume_block(&mut self, segment: usize) {
        if let Some((_, left)) = self.bytes.get_mut(&segment) {
            *left -= 1;
        }
    }

    fn read(&mut self, segment: usize, it: &SegmentFile) -> Result<(), JournalError> {
        let content = self.contents.take();
        let content = content.map_err(|error| JournalError::io(&it.segment.path, "read", error))?;
        let Content { bytes, blocks } = content;
        self.bytes.insert(segment, (bytes, blocks.len()));
        let candidate = |(at, header, checksum)| Candidate { header, checksum, segment, at };
        self.heap.extend(blocks.into_iter().map(candidate));
        Ok(())
    }
}

/// The files of a journal's directory.
struct Files<'a> {
    disk: &'a dyn Disk,
    options: &'a JournalOptions,
    access: Access,
    /// The next unused file number.
    next: u64,
}

impl Files<'_> {
    fn open_all(&mut self, freed: &Freed) -> Result<Vec<SegmentFile>, JournalError> {
        let directory = &self.options.directory;
        let names = self.disk.list(directory);
        let names = names.map_err(|error| JournalError::Directory(directory.clone(), error))?;
        let (mut found, mut bytes) = (Vec::new(), Pages::default());
        for name in names {
            let Some(number) = segments::number_of(&name) else { continue };
            self.next = self.next.max(number + 1);
            let path = directory.join(name);
            let (file, size) =
                self.opened(|access| FileOp::Open { path: path.clone(), access }, &path)?;
            let segment = Segment::new(path, file);
            let mut it = SegmentFile { segment, size, first: None, journal: None };
            self.find_first_block(&mut it, freed, &mut bytes)?;
            found.push(it);
        }
        Ok(found)
    }

    /// Opens or creates a file, falling back from direct to buffered I/O.
    fn opened(
        &mut self,
        op: impl Fn(Access) -> FileOp,
        path: &std::path::Path,
    ) -> Result<(OwnedFile, u64), JournalError> {
        let mut outcome = self.disk.run(op(self.access));
        if outcome.error() == Some(Errno::INVALID) && self.access == Access::Direct {
            self.access = Access::Cached;
            outcome = self.disk.run(op(self.access));
        }
        match outcome {
            FileOutcome::Opened { result: Ok(opened) } => Ok(opened),
            other => {
                let error = other.error().unwrap_or(Errno::IO);
                Err(JournalError::io(path, "open", error))
            }
        }
    }

    /// Reads the first bytes of a segment.
    fn read(&self, it: &SegmentFile, length: usize, into: &mut Pages) -> Result<(), JournalError> {
        let mut bytes = std::mem::take(into);
        // A partly created file may end within a page.
        bytes.grow(length.next_multiple_of(PAGE));
        match self.disk.run(FileOp::Read { file: it.segment.file.id(), at: 0, bytes }) {
            FileOutcome::Read { bytes, result: Ok(()) } => {
                *into = bytes;
                Ok(())
            }
            other => {
                let error = other.error().unwrap_or(Errno::IO);
                Err(JournalError::io(&it.segment.path, "read", error))
            }
        }
    }

    /// Finds the first block that was not freed. After a failed write, stale or duplicate blocks
    /// may precede it. `bytes` is a scratch buffer.
    fn find_first_block(
        &self,
        it: &mut SegmentFile,
        freed: &Freed,
        bytes: &mut Pages,
    ) -> Result<(), JournalError> {
        self.read(it, PAGE, bytes)?;
        if block::is_other_version(bytes) {
            return Err(JournalError::UnsupportedVersion(it.segment.path.clone()));
        }
        let whole = usize::try_from(it.size).unwrap_or(usize::MAX);
        let cipher = self.options.encryption.as_ref().map_or(0, |it| it.algorithm as u32);
        // The first block usually suffices.
        for length in [block::length(bytes).min(whole), whole] {
            self.read(it, length, bytes)?;
            let is_freed = |header: &BlockHeader| freed.covers(header.first, header.last());
            let starts_valid = block::parse(bytes).is_some();
            for (before, (_, header, _)) in blocks(bytes).enumerate() {
                it.journal = Some(header.journal);
                // Freed data must not remain readable either.
                it.segment.is_outdated |= cipher != 0 && header.cipher != cipher;
                if !is_freed(&header) {
                    it.first = Some(header);
                    return Ok(());
                }
                if starts_valid && before == WRITES_MAX {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Sorts the segments into current, full and spare. Writing resumes after `tail`.
    fn arrange(
        mut self,
        found: Vec<SegmentFile>,
        tail: Option<&Tail>,
        freed: &Freed,
    ) -> Result<Segments, JournalError> {
        let (mut full, mut ready, mut current) = (VecDeque::new(), Vec::new(), None);
        for (number, it) in found.into_iter().enumerate() {
            // Partly created, or created with another segment size.
            let is_bad = it.size != self.options.segment_bytes;
            let is_current = tail.is_some_and(|tail| tail.segment == number);
            let is_needed = !freed.covers(it.segment.after, it.segment.last);
            let mut segment = it.segment;
            segment.is_bad = is_bad;
            if is_needed || is_current {
                // The records may only be in the page cache. Fsync them before they are served.
                let flushed = self.disk.run(FileOp::Flush { file: segment.file.id() });
                if let Some(error) = flushed.error() {
                    return Err(JournalError::io(&segment.path, "fsync", error));
                }
            }
            if is_current && !is_bad {
                current = Some(segment);
            } else if is_needed || is_current {
                full.push_back(segment);
            } else if is_bad || segment.is_outdated {
                self.disk.run(FileOp::Close { file: segment.file });
                self.disk.run(FileOp::Remove { path: segment.path });
            } else {
                ready.push(Segment::new(segment.path, segment.file));
            }
        }
        // After a retried write the tail need not have the highest offset.
        let ends = current.iter().flat_map(|segment| segment.blocks.iter().map(|block| block.end));
        let at = ends.max().unwrap_or(0);
        let current = current.or_else(|| ready.pop()).map_or_else(|| self.create(), Ok)?;
        Ok(Segments {
            directory: self.options.directory.clone(),
            bytes: self.options.segment_bytes,
            access: self.access,
            current,
            at,
            full,
            ready,
            next: self.next,
            creating: None,
            has_rotated: false,
            outdated_removals: 0,
            rotated_at: Time::default(),
            is_fast: false,
            failed: None,
        })
    }

    fn create(&mut self) -> Result<Segment, JournalError> {
        let path = self.options.directory.join(segments::name(self.next));
        self.next += 1;
        let size = self.options.segment_bytes;
        let create = |access| FileOp::Create {
            path: path.clone(),
            size,
            preallocation: Preallocation::Written,
            access,
        };
        let (file, _) = self.opened(create, &path)?;
        Ok(Segment::new(path, file))
    }
}

/// The last block of the chain.
struct Tail {
    number: u64,
    checksum: u32,
    last: Position,
    segment: usize,
}

/// Verifies the checksum chain and replays the blocks that belong to it.
struct Chain<'a> {
    freed: &'a Freed,
    visit: &'a mut dyn Visitor,
    tail: Option<Tail>,
    /// Blocks after a gap, which may be part of a torn tail.
    unconfirmed: Vec<(Candidate, Vec<u8>)>,
    highest: u64,
    epoch: u32,
    /// The accepted blocks, with their segment indexes.
    written: Vec<(usize, Written)>,
    /// Their records that are in the freed set.
    already_freed: Vec<Position>,
    lost: Vec<Lost>,
    records: u64,
    cipher: Cipher,
}

impl<'a> Chain<'a> {
    const fn new(freed: &'a Freed, visit: &'a mut dyn Visitor, cipher: Cipher) -> Self {
        Self {
            freed,
            visit,
            tail: None,
            unconfirmed: Vec::new(),
            highest: 0,
            epoch: 0,
            written: Vec::new(),
            already_freed: Vec::new(),
            lost: Vec::new(),
            records: 0,
            cipher,
        }
    }

    /// Replays the blocks of `files` that belong to the journal with this id.
    fn replay(
        &mut self,
        disk: &dyn Disk,
        files: &[SegmentFile],
        journal: Option<u64>,
    ) -> Result<(), JournalError> {
        let mut blocks = Blocks::new(disk, files);
        while let Some((candidate, block)) = blocks.next()? {
            if Some(candidate.header.journal) == journal {
                self.offer(&candidate, block).map_err(|reason| JournalError::Replay {
                    path: files[candidate.segment].segment.path.clone(),
                    reason,
                })?;
            }
        }
        Ok(())
    }

    /// Replays a valid block, unless it is stale or may belong to a torn tail.
    fn offer(&mut self, candidate: &Candidate, block: &[u8]) -> Result<(), String> {
        let header = candidate.header;
        self.highest = self.highest.max(header.number);
        self.epoch = self.epoch.max(header.epoch);
        // The very first block has a predecessor checksum of 0.
        let (number, before) = self.tail.as_ref().map_or((0, 0), |it| (it.number, it.checksum));
        if header.number <= number || self.freed.covers(header.first, header.last()) {
            return Ok(());
        }
        // Records that were freed had been durable.
        let last = self.tail.as_ref().map_or(Position(0), |it| it.last);
        let follows_freed = header.first > last && self.freed.covers(last, header.first);
        if header.before == before || follows_freed {
            self.unconfirmed.clear();
        } else if header.durable <= number {
            self.unconfirmed.push((*candidate, block.to_vec()));
            return Ok(());
        }
        // The gap had been durable, so it is not a torn tail. Replay the held blocks of this epoch.
        for (it, block) in std::mem::take(&mut self.unconfirmed) {
            if it.header.epoch == header.epoch && it.header.number < header.number {
                self.take(&it, &block)?;
            }
        }
        self.take(candidate, block)
    }

    fn take(&mut self, candidate: &Candidate, block: &[u8]) -> Result<(), String> {
        let Candidate { header, checksum, segment, at: begin } = *candidate;
        let before = self.tail.as_ref().map_or(Position(0), |tail| tail.last);
        if !self.freed.covers(before, header.first) {
            let lost = Lost { after: before, up_to: header.first };
            self.lost.push(lost);
            self.visit.lost(lost);
        }
        let mut at = header.first;
        let may_be_freed = self.freed.touches(header.first, header.last());
        let mut has_tombstones = false;
        let mut sizes = Vec::new();
        let opened = self.cipher.open(&header, block)?;
        for record in block::records(&opened.bytes) {
            let (offset, kind, body) = record.ok_or("a record is longer than its block")?;
            at.0 += 1;
            sizes.push(RecordSize::of(body));
            has_tombstones |= kind.is_tombstone();
            if may_be_freed && self.freed.contains(at) {
                self.already_freed.push(at);
            } else {
                self.visit.record(RecordLocation { at, offset }, kind, body)?;
                self.records += 1;
            }
        }
        if at != header.last() {
            return Err("a block's record count does not match its header".into());
        }
        let (after, last, bytes) = (header.first, header.last(), u64::from(header.length));
        let is_outdated = opened.is_outdated;
        let written =
            Written { after, last, at: begin as u64, bytes, sizes, has_tombstones, is_outdated };
        self.tail = Some(Tail { number: header.number, checksum, last, segment });
        self.written.push((segment, written));
        Ok(())
    }
}
