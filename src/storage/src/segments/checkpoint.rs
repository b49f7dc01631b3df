//! Saves a partition's list of segments in a checkpoint, restores the list from there, and deletes
//! the files that are no longer needed.
//!
//! Recovery starts from the last checkpoint, and then applies the later entries of the write-ahead
//! log (WAL).
//!
//! A segment that leaves the list, for example after a compaction, cannot be deleted at once: a
//! crash would return to the last checkpoint, which still names its file. The file becomes
//! *obsolete*, and is labelled with the current *epoch*, which is the number of checkpoints begun
//! so far. A file that becomes obsolete in epoch 4 is deleted when checkpoint 5 has finished, since
//! that is the first checkpoint without it.
//!
//! Invariant: a file is unlinked only when nothing can refer to it: not the last finished
//! checkpoint, not a checkpoint in progress, and not a log entry that recovery would apply.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::batch::{Batch, Records, encode};
use super::directory::{encode_directory, parse_directory};
use super::format::Extent;
use super::live::{encode_bitmap, parse_bitmap};
use super::segment::{Erasure, Part, Phase, Segment, Summary};
use super::state::SegmentList;
use super::writer::{Removal, SyncMark};
use crate::{Lost, Settings};

/// The segments of a partition at one moment. Dropping it abandons the checkpoint.
#[derive(Debug)]
pub(crate) struct Checkpoint {
    state: Vec<u8>,
    mark: SyncMark,
    /// Files that became obsolete before this epoch can be deleted once the checkpoint has
    /// finished. `None` if log entries that are not applied yet may refer to such files.
    releases_before: Option<u64>,
}

/// A file that has left the segment list, and waits for a checkpoint before it is deleted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Obsolete {
    pub(super) removal: Removal,
    /// The file's valid length, or 0 if it is unknown.
    pub(super) len: u64,
    pub(super) epoch: u64,
}

/// A decoded checkpoint.
#[derive(Debug, Default)]
pub(super) struct Image {
    header: Header,
    pub(super) segments: Vec<Segment>,
    tail: Batch,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Header {
    last_seq: u64,
    last_time: u64,
    /// See [`Settings::flags`].
    flags: u8,
    retained_bytes_hint: Option<u64>,
    lost: Vec<Lost>,
    /// A file may still hold a message that was securely erased.
    is_erasing: bool,
    /// Obsolete files that must be overwritten before they are deleted.
    wipes: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
struct StoredImage {
    header: Header,
    segments: Vec<StoredSegment>,
    /// The metadata and bodies of the newest messages, if they are too few to be worth a write to
    /// the segment file; see `take_tail`.
    tail: (Vec<u8>, Vec<u8>),
}

#[derive(Serialize, Deserialize)]
/// A segment in the manifest. Its bitmap is `None` if all its sequences are live.
struct StoredSegment {
    summary: Summary,
    directory: StoredPart,
    bitmap: Option<StoredPart>,
}

#[derive(Serialize, Deserialize)]
enum StoredPart {
    Inline(Vec<u8>),
    InFile(Extent),
}

impl Checkpoint {
    /// What the manifest must store.
    pub(crate) fn state(&self) -> &[u8] {
        &self.state
    }

    /// Whether everything that the state refers to is durable.
    pub(crate) fn is_durable(&self) -> bool {
        self.mark.is_durable()
    }
}

impl SegmentList {
    /// Begins a checkpoint, and starts to sync the files that it names. With `keep_references`, it
    /// releases no files, because unapplied log entries may point to messages in them.
    pub(super) fn checkpoint(&mut self, keep_references: bool) -> Checkpoint {
        let tail = self.take_tail();
        (0..self.segments.len()).for_each(|index| self.write_bitmap(index));
        let segments: Vec<_> =
            self.segments.iter_mut().filter_map(|segment| store(segment, &tail)).collect();
        let mark = self.writer.sync(segments.iter().map(|segment| segment.summary.file));
        let tail = (tail.records.encode(), tail.bodies);
        let state = encode(&StoredImage { header: self.header(), segments, tail }, Vec::new());
        self.epoch += 1;
        // `debt` is the bytes by which this partition has brought the shard's next checkpoint
        // forward, as if the WAL had grown by them. That checkpoint has now begun.
        self.needs_checkpoint = false;
        self.shared.checkpoint_debt.update(|debt| debt - self.debt);
        self.debt = 0;
        Checkpoint { state, mark, releases_before: (!keep_references).then_some(self.epoch) }
    }

    pub(super) fn finish_checkpoint(&mut self, checkpoint: &Checkpoint) {
        debug_assert!(checkpoint.is_durable());
        self.shared.request_compaction(self.id);
        self.shared.schedule(self.id);
        // Log entries that are not applied yet may refer to the obsolete files. Applying those
        // entries causes another checkpoint, which then releases the files.
        let Some(before) = checkpoint.releases_before else { return };
        self.salvage.on_checkpoint(before);
        for obsolete in self.obsolete.extract_if(.., |obsolete| obsolete.epoch < before) {
            debug_assert!(
                self.segments.iter().all(|segment| segment.summary.file != obsolete.removal.file),
                "the next checkpoint would name a file that is unlinked"
            );
            self.writer.remove(obsolete.removal);
        }
        self.needs_checkpoint |= !self.obsolete.is_empty();
        // Secure erasures may have waited for this checkpoint before they overwrite their messages.
        self.release_excised(before);
        for index in 0..self.segments.len() {
            let segment = &mut self.segments[index];
            // This segment was still being written in the checkpoint that the partition was opened
            // from, so log entries may refer to bytes beyond its known length. Only after a newer
            // checkpoint can the file be cut to that length and sealed.
            let Phase::Recovered { epoch } = segment.phase else { continue };
            self.needs_checkpoint = true;
            if epoch < before {
                segment.phase = Phase::Sealed;
                self.writer.truncate(segment.summary.file, segment.summary.len);
                self.write_footer(index);
            }
        }
    }

    /// Replaces the segment list with a checkpoint's. At startup, `files` lists the partition's
    /// files on disk, and those that the checkpoint does not name become obsolete.
    pub(super) fn restore(&mut self, image: Image, files: &[u64]) {
        let Image { header, segments, tail } = image;
        self.clear();
        // A secure erasure was unfinished at the checkpoint. Count it as pending again. Any
        // leftover file may hold the erased message, so each blocks all erasures from completing
        // until the file is deleted (`blocked_erasure`).
        self.erasures += u64::from(header.is_erasing);
        let mut obsolete: BTreeMap<_, _> =
            self.obsolete.drain(..).map(|old| (old.removal.file, old)).collect();
        for file in files {
            let needs_wipe = header.wipes.contains(file);
            let blocked_erasure = header.is_erasing.then_some(0);
            let removal = Removal { file: *file, needs_wipe, blocked_erasure };
            obsolete.insert(*file, Obsolete { removal, len: 0, epoch: self.epoch });
        }
        for segment in segments {
            let known_len = obsolete.remove(&segment.summary.file).map_or(0, |old| old.len);
            self.adopt(segment, known_len);
        }
        self.obsolete.extend(obsolete.into_values());
        // The tail's sequences are not above the checkpoint's last sequence, so append the tail
        // before restoring that number.
        self.last_seq = 0;
        tail.messages().for_each(|message| self.append(&message, None));
        self.settings = Settings::from_stored(header.flags, header.retained_bytes_hint);
        self.last_seq = header.last_seq;
        self.last_time = header.last_time;
        self.lost = header.lost;
        // New log entries may point into segment files only for messages above this sequence.
        self.retired_seq = self.last_seq;
        self.new_losses.clear();
        self.needs_checkpoint = !self.obsolete.is_empty()
            || self.segments.iter().any(|segment| matches!(segment.phase, Phase::Recovered { .. }));
        self.shared.request_compaction(self.id);
        self.shared.schedule(self.id);
    }

    /// Removes all files. Neither the manifest nor the WAL may refer to them any more.
    pub(super) fn destroy(&mut self) {
        self.clear();
        self.writer.cancel_all();
        self.obsolete.drain(..).for_each(|obsolete| self.writer.remove(obsolete.removal));
        self.shared.checkpoint_debt.update(|debt| debt - self.debt);
        self.debt = 0;
        self.is_destroyed = true;
        self.shared.publishers.borrow_mut().forget(self.id);
        self.shared.schedule(self.id);
    }

    /// Adds a segment from a checkpoint to the list. `known_len` is the length that its file had
    /// before a rollback, or 0 at startup.
    fn adopt(&mut self, mut segment: Segment, known_len: u64) {
        self.shared.reserve_number(segment.summary.file);
        segment.key = self.shared.next_number();
        if segment.phase == Phase::Sealed {
            // After a rollback, the file may be longer than the checkpoint says. A later checkpoint
            // that is being written may refer to those bytes, so we must not append over them.
            segment.summary.len = segment.summary.len.max(known_len);
        } else {
            segment.phase = Phase::Recovered { epoch: self.epoch };
        }
        self.usage += segment.summary.usage;
        self.segments.push_back(segment);
    }

    fn header(&self) -> Header {
        let removals =
            self.obsolete.iter().map(|obsolete| &obsolete.removal).chain(self.writer.removals());
        Header {
            last_seq: self.last_seq,
            last_time: self.last_time,
            flags: self.settings.flags(),
            retained_bytes_hint: self.settings.retained_bytes_hint,
            lost: self.lost.clone(),
            is_erasing: self.is_erasing(),
            wipes: removals
                .filter(|removal| removal.needs_wipe)
                .map(|removal| removal.file)
                .collect(),
        }
    }

    /// Decides what a checkpoint does with the open batch, the newest messages that are in no file
    /// yet. If its live messages are few, they are returned, to be stored in the manifest, so that
    /// a quiet partition costs no fsync of its own. Otherwise the batch is written to the segment,
    /// and the result is empty.
    fn take_tail(&mut self) -> Batch {
        let mut tail = Batch::default();
        if !self.has_active() {
            return tail;
        }
        let index = self.segments.len() - 1;
        let live = self.live_set(index).expect("the live set of the active segment is resident");
        for message in self.open.messages().filter(|message| live.contains(message.seq)) {
            tail.push(&message);
        }
        // A segment that is mostly removed messages is sealed, so that it can be compacted. Both
        // branches write the open batch to the file, which leaves no tail.
        if self.is_sparse(index) {
            self.seal(index);
        } else if tail.len() > self.shared.options.batch_bytes / 4 {
            self.close_batch(Batch::default());
        }
        if self.open.is_empty() { Batch::default() } else { tail }
    }

    /// Moves a sealed segment's changed bitmap to its file, unless it is tiny or the disk is full.
    ///
    /// Each version of a bitmap stays in the file until the segment is compacted. Acknowledgements
    /// in random order would so use up a full disk's margin, whereas the manifest drops old
    /// versions when it is rewritten.
    fn write_bitmap(&mut self, index: usize) {
        let segment = &mut self.segments[index];
        let Some(Part::Resident(bitmap)) = &mut segment.bitmap else { return };
        let compact = Arc::make_mut(bitmap);
        compact.remove_range(..segment.summary.first);
        compact.optimize();
        if segment.phase == Phase::Sealed
            && bitmap.serialized_size() > INLINE_BITMAP_BYTES_MAX
            && !self.shared.is_disk_full.get()
        {
            let extent = self
                .writer
                .append_to_sealed(&mut segment.summary, |appender| appender.bitmap(bitmap));
            let mut caches = self.shared.caches.borrow_mut();
            caches.bitmaps.offer((segment.key, extent.offset), bitmap.clone());
            segment.bitmap = Some(Part::Stored(extent));
        }
    }
}

impl Image {
    /// Decodes and validates the state of a checkpoint. Empty `bytes` stand for a new partition.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::default());
        }
        let StoredImage { header, segments, tail: (records, bodies) } =
            postcard::from_bytes(bytes).ok()?;
        let segments: Vec<_> = segments.into_iter().map(load).collect::<Option<_>>()?;
        let records = Arc::new(Records::parse(&records)?);
        let ranges = segments.iter().map(|segment| (segment.summary.first, segment.summary.last));
        let mut ranges = ranges.chain(records.all().iter().map(|record| (record.seq, record.seq)));
        let end =
            ranges.try_fold(0, |end, (first, last)| (end < first && first <= last).then_some(last));
        let is_valid = records.bodies_len() == bodies.len()
            && end.is_some_and(|end| end <= header.last_seq)
            && segments.iter().all(has_valid_count);
        is_valid.then_some(Self { header, segments, tail: Batch { records, bodies } })
    }

    pub(super) fn lost(&self) -> &[Lost] {
        &self.header.lost
    }
}

/// Describes what a segment has in its file, or returns `None` if nothing there is live.
fn store(segment: &mut Segment, tail: &Batch) -> Option<StoredSegment> {
    let mut stored = segment.clone();
    // The summary of the segment that is being appended to also counts `tail`, which is not in the
    // file. Cut the summary back to the last batch in the `directory`, the index of the file's
    // batches.
    if let (Phase::Active, Part::Resident(directory)) = (segment.phase, &segment.directory) {
        stored.summary.usage -= tail.records.usage();
        if stored.summary.usage.messages == 0 {
            return None;
        }
        let last = directory.last()?;
        stored.summary.last = last.last;
        stored.summary.last_time = last.last_time;
        if let Some(Part::Resident(bitmap)) = stored.bitmap.take() {
            stored.set_live(stored.live_set(Some(bitmap)).to_bitmap());
        }
    }
    segment.is_referenced = true;
    Some(StoredSegment {
        summary: stored.summary,
        directory: StoredPart::new(&stored.directory, |directory| encode_directory(directory)),
        bitmap: stored.bitmap.map(|bitmap| StoredPart::new(&bitmap, encode_bitmap)),
    })
}

/// Whether a segment's message count agrees with its bitmap, as far as that can be checked without
/// a read.
fn has_valid_count(segment: &Segment) -> bool {
    let Summary { first, usage, .. } = segment.summary;
    match &segment.bitmap {
        None => segment.summary.is_dense(),
        Some(Part::Resident(bitmap)) => {
            let live = segment.live_set(Some(bitmap.clone()));
            live.contains(first) && live.to_bitmap().len() == usage.messages
        }
        Some(Part::Stored(_)) => usage.messages > 0,
    }
}

fn load(StoredSegment { summary, directory, bitmap }: StoredSegment) -> Option<Segment> {
    // Sealing a segment writes its directory (the index of its batches) to its file. An inline
    // directory thus means that the segment was not sealed yet. `adopt` sets the real epoch.
    let phase = match directory {
        StoredPart::Inline(_) => Phase::Recovered { epoch: 0 },
        StoredPart::InFile(_) => Phase::Sealed,
    };
    let directory = directory.load(parse_directory)?;
    let bitmap = bitmap.map_or(Some(None), |bitmap| bitmap.load(parse_bitmap).map(Some))?;
    Some(Segment {
        key: 0,
        summary,
        phase,
        directory,
        bitmap,
        is_referenced: true,
        is_damaged: false,
        erasures: summary.needs_wipe.then(Erasure::default).into_iter().collect(),
        wiped: Vec::new(),
    })
}

impl StoredPart {
    fn new<T>(part: &Part<T>, encode: fn(&T) -> Vec<u8>) -> Self {
        match part {
            Part::Resident(value) => Self::Inline(encode(value)),
            Part::Stored(extent) => Self::InFile(*extent),
        }
    }

    fn load<T>(self, parse: fn(&[u8]) -> Option<T>) -> Option<Part<T>> {
        Some(match self {
            Self::Inline(bytes) => Part::Resident(Arc::new(parse(&bytes)?)),
            Self::InFile(extent) => Part::Stored(extent),
        })
    }
}

/// A bitmap up to this size stays in the segment list, where it costs no fsync.
const INLINE_BITMAP_BYTES_MAX: usize = if cfg!(test) { 40 } else { 128 };
