//! Salvage: after a read of a segment has failed, a worker thread checks the whole file and keeps
//! what is intact.
//!
//! The segment is first marked as *damaged*, which makes its reads and removals wait. Its messages
//! therefore cannot change, and the worker's job can recount them exactly. The job verifies each
//! part:
//!
//! - A corrupt batch is dropped, and its live sequences are recorded as lost, so that a repair can
//!   fetch them from another replica.
//! - A corrupt footer loses nothing. The job finds the batches by trying every offset of the file.
//! - If both copies of the bitmap are corrupt, the whole segment is lost. Nothing else says which
//!   messages were removed, and those must not reappear.
//!
//! If everything can be read after all, the error was transient, and the segment is used again as
//! it is. Salvage needs no space for a copy: the file stays, and only gets a new footer.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_ring::{Errno, Time};
use roaring::RoaringTreemap;

use super::batch::{Usage, to_u32};
use super::directory::{Directory, Entry};
use super::files::to_usize;
use super::format::{COMPRESSED, Kind};
use super::live::{self, LiveSet};
use super::reader::{Loaded, Pace, Reader};
use super::segment::{Part, Segment};
use super::state::SegmentList;
use crate::Lost;
use crate::error::{Error, Result};
use crate::frame::frame_len;
use crate::io::{Queue, Task};

/// The salvage state of one `SegmentList`. Its damaged segments are salvaged one at a time.
#[derive(Default)]
pub(super) struct Salvage {
    /// The job in progress, with the `Segment::key` that identifies its segment.
    running: Option<(u64, Task<Salvaged>)>,
    /// A segment may be damaged.
    is_needed: bool,
    retry_at: Option<Time>,
    /// The losses that the last checkpoint may lack, each with the `SegmentList::epoch` of its
    /// discovery. They stay here after a repair, which a rollback would undo. After a crash, a read
    /// or the scrubber has to find them again.
    unrecorded: Vec<(u64, Lost)>,
}

impl Salvage {
    /// Notes that a finished checkpoint has all losses that were found before `epoch`.
    pub(super) fn on_checkpoint(&mut self, epoch: u64) {
        self.unrecorded.retain(|(found_in, _)| *found_in >= epoch);
    }
}

/// The intact part of a segment.
#[derive(Debug, Default)]
pub(super) struct Salvaged {
    /// The batches that have live messages.
    directory: Directory,
    live: RoaringTreemap,
    usage: Usage,
    /// The approximate uncompressed size of the batches in `directory`, removed messages included.
    stored_weight: u64,
    pub(super) lost: Vec<Lost>,
    /// The first corruption found, if any.
    pub(super) error: Option<Error>,
}

/// A salvage in progress.
struct Inspection<'a> {
    reader: &'a Reader,
    segment: &'a Segment,
    found: Salvaged,
}

impl SegmentList {
    pub(super) fn mark_damaged(&mut self, index: usize) {
        self.seal(index);
        self.segments[index].is_damaged = true;
        self.salvage.is_needed = true;
        self.shared.schedule(self.id);
    }

    /// Salvages a segment with blocking reads, for a caller that cannot wait for the job.
    pub(super) fn salvage_now(&mut self, index: usize) -> Result<()> {
        self.mark_damaged(index);
        let segment = &self.segments[index];
        let reader = self.writer.reader(&segment.summary);
        let salvaged = self.shared.spare.with_open(&reader, || inspect(&reader, segment))?;
        // A job that is already running would deliver an outdated result, so we drop it.
        self.salvage.running = None;
        self.on_salvaged(index, salvaged);
        Ok(())
    }

    /// Finds again the losses that a rollback has made us forget. `lost` is the lost ranges that
    /// were known before the rollback.
    ///
    /// A rollback resets the list of segments, and `self.lost`, to a saved state (a checkpoint). If
    /// 100 to 150 were lost after that state was saved, they now count as intact, and no repair
    /// would fetch them. So we salvage the segments that overlap 100 to 150 once more.
    /// That also applies if a repair has fetched them meanwhile: the saved state points to the
    /// corrupt batches, and a scale-down would remove the intact replicas without waiting.
    pub(super) fn salvage_again(&mut self, mut lost: Vec<Lost>) {
        lost.extend(self.salvage.unrecorded.drain(..).map(|(_, range)| range));
        // Skip the ranges that the restored `self.lost` already covers.
        lost.retain(|range| {
            let known = self.lost.get(self.lost.partition_point(|known| known.last < range.last));
            known.is_none_or(|known| known.first > range.first)
        });
        // In reverse, because a salvage may drop its segment and shift the later indexes.
        for index in (0..self.segments.len()).rev() {
            let summary = &self.segments[index].summary;
            if lost.iter().any(|range| range.first <= summary.last && summary.first <= range.last)
                && let Err(error) = self.salvage_now(index)
            {
                self.on_salvage_error(error);
            }
        }
    }

    /// Takes the result of a salvage, and starts the next. Returns whether work remains.
    pub(super) fn poll_salvage(&mut self) -> bool {
        if let Some((key, task)) = &self.salvage.running {
            let Some(result) = task.take() else { return true };
            let index = self.position_of(*key);
            self.salvage.running = None;
            match (index, result) {
                (Some(index), Ok(salvaged)) => self.on_salvaged(index, salvaged),
                (Some(_), Err(error)) => self.on_salvage_error(error),
                // The segment was dropped meanwhile, and readers may be waiting for its salvage.
                (None, _) => self.io.wake(),
            }
        }
        if self.salvage.is_needed && self.shared.is_due(&mut self.salvage.retry_at) {
            let damaged = self.segments.iter().find(|segment| segment.is_damaged).cloned();
            self.salvage.is_needed = damaged.is_some();
            self.salvage.running = damaged.map(|segment| {
                let reader = self.writer.reader(&segment.summary).with_pace(Pace::Background);
                (segment.key, self.io.spawn(Queue::Long, move |_| inspect(&reader, &segment)))
            });
            if !self.salvage.is_needed {
                self.io.wake();
            }
        }
        self.salvage.is_needed
    }

    fn on_salvage_error(&mut self, error: Error) {
        self.salvage.retry_at = Some(self.io.now() + RETRY_DELAY);
        if matches!(error, Error::WrongKey { .. }) {
            self.io.report(error);
        } else {
            tracing::warn!("{error}");
        }
    }

    fn on_salvaged(&mut self, index: usize, salvaged: Salvaged) {
        let Salvaged { directory, live, usage, stored_weight, lost, error } = salvaged;
        self.io.wake();
        let segment = &mut self.segments[index];
        segment.is_damaged = false;
        // No corruption was found, so the failed read was transient.
        let Some(error) = error else { return };
        let count = segment.summary.usage.messages - usage.messages;
        tracing::error!("{error}; {count} messages are lost");
        self.usage -= segment.summary.usage;
        self.usage += usage;
        // New WAL entries must not point to messages in this file any more.
        self.retired_seq = self.retired_seq.max(segment.summary.last);
        if usage.messages == 0 {
            self.drop_segment(index);
        } else {
            let summary = &mut segment.summary;
            summary.usage = usage;
            summary.stored_weight = stored_weight;
            summary.stored_bytes = directory.iter().map(|entry| entry.len(true)).sum();
            // The corrupt bytes should not stay on the disk for ever.
            summary.needs_rewrite = true;
            segment.directory = Part::Resident(Arc::new(directory));
            segment.set_live(live);
            self.write_footer(index);
        }
        lost.iter().for_each(|lost| self.mark_lost(*lost));
        self.salvage.unrecorded.extend(lost.iter().map(|range| (self.epoch, *range)));
        self.new_losses.extend(lost);
        self.needs_checkpoint = true;
    }
}

/// Reads a whole segment. An error means that the disk cannot be read, or that the encryption key
/// is wrong.
pub(super) fn inspect(reader: &Reader, segment: &Segment) -> Result<Salvaged> {
    let mut inspection = Inspection { reader, segment, found: Salvaged::default() };
    inspection.attempt(|| reader.header())?;
    let Some(live) = inspection.attempt(|| reader.live_set(segment))? else {
        // Without the bitmap we cannot tell which messages were removed. They must not reappear, so
        // the whole segment is lost.
        let summary = &segment.summary;
        let lost = Lost { first: summary.first, last: summary.last, bytes: summary.usage.bytes };
        return Ok(Salvaged { lost: vec![lost], ..inspection.found });
    };
    // One good copy of the bitmap was enough above. Check both, so that a corrupt copy is noticed.
    inspection.attempt(|| reader.bitmap_copies(segment))?;
    let directory = match inspection.attempt(|| reader.directory(segment))? {
        Some(directory) => directory,
        None => Arc::new(inspection.rebuild_directory()?),
    };
    for entry in directory.iter() {
        inspection.check_batch(entry, &live)?;
    }
    Ok(inspection.finish(&live))
}

impl Inspection<'_> {
    /// Runs `read`, and returns `None` if the data is corrupt. An I/O error counts as corruption
    /// only if it repeats while other parts of the file can be read, so that an outage of the disk
    /// drops nothing.
    fn attempt<T>(&mut self, read: impl Fn() -> Result<T>) -> Result<Option<T>> {
        for attempt in 1.. {
            let error = match read() {
                Ok(value) => return Ok(Some(value)),
                Err(error) => error,
            };
            if matches!(error, Error::Io { errno: Errno::IO, .. }) {
                let last = self.segment.summary.len.saturating_sub(1);
                // If neither the first nor the last byte can be read, the disk is at fault.
                self.reader.read(0, 1).or_else(|_| self.reader.read(last, 1))?;
                if attempt < READ_ATTEMPTS {
                    continue;
                }
            } else if !matches!(error, Error::Corruption { .. }) {
                return Err(error);
            }
            self.found.error.get_or_insert(error);
            break;
        }
        Ok(None)
    }

    fn check_batch(&mut self, entry: &Entry, live: &LiveSet) -> Result<()> {
        let reader = self.reader;
        let read = || reader.batch(entry, true, &mut reader.read(entry.offset, entry.len(true))?);
        let Some(batch) = self.attempt(read)? else { return Ok(()) };
        let before = self.found.usage.messages;
        let found = &mut self.found;
        for record in batch.records.all().iter().filter(|record| live.contains(record.seq)) {
            found.live.insert(record.seq);
            found.usage += record.usage();
        }
        if self.found.usage.messages > before {
            self.found.directory.push(*entry);
            self.found.stored_weight += batch.records.usage().weight();
        }
        Ok(())
    }

    /// Finds the batches of a segment whose footer is corrupt, by trying every offset of the file.
    fn rebuild_directory(&mut self) -> Result<Directory> {
        let reader = self.reader;
        let len = self.segment.summary.len;
        let mut bytes = Vec::new();
        for offset in (0..len).step_by(SCAN_BYTES) {
            let len = (len - offset).min(SCAN_BYTES as u64);
            let piece = self.attempt(|| reader.read(offset, len))?;
            bytes.extend(piece.unwrap_or_else(|| vec![0; to_usize(len)]));
        }
        let mut directory = Directory::new();
        let mut at = 0;
        while at < bytes.len() {
            let Some((entry, _)) = find_batch(reader, at as u64, &mut bytes[at..])? else {
                at += 1;
                continue;
            };
            // A repair appends new versions of batches, so a later batch replaces the earlier
            // batches that it overlaps.
            let start = directory.partition_point(|other| other.last < entry.first);
            let end = directory.partition_point(|other| other.first <= entry.last);
            directory.splice(start..end, [entry]);
            at += to_usize(entry.len(true));
        }
        Ok(directory)
    }

    /// Groups the live sequences that were not found into lost ranges.
    ///
    /// A range leaves out messages that were removed on purpose. If 10 to 20 are gone and a client
    /// had deleted 15, the ranges are 10 to 14 and 16 to 20. Otherwise a repair from a replica that
    /// has missed the deletion would bring 15 back. After [`EXACT_RANGES_MAX`] ranges we give that
    /// up, and end a range only at a message that has survived.
    fn finish(mut self, live: &LiveSet) -> Salvaged {
        let missing = live.to_bitmap() - &self.found.live;
        let mut bytes = self.segment.summary.usage.bytes.saturating_sub(self.found.usage.bytes);
        let mut count = missing.len();
        let mut next = missing.min();
        while let Some(first) = next {
            let end = live::next(&self.found.live, first).unwrap_or(u64::MAX);
            let mut last = live::previous(&missing, end).expect("`first` is missing");
            if self.found.lost.len() < EXACT_RANGES_MAX {
                last = (first..last).find(|seq| !missing.contains(seq + 1)).unwrap_or(last);
            }
            let messages = missing.range_cardinality(first..=last);
            // Only the total size of the lost messages is known, so divide it by message count.
            let share = bytes * messages / count;
            self.found.lost.push(Lost { first, last, bytes: share });
            bytes -= share;
            count -= messages;
            next = live::next(&missing, last + 1);
            // Missing messages are corruption even if every read has succeeded. Without an error,
            // `on_salvaged` would take the segment for intact.
            self.found.error.get_or_insert_with(|| self.reader.malformed(0));
        }
        self.found
    }
}

/// The intact batch at the start of `bytes`, if there is one. Fails only if the encryption key is
/// wrong.
pub(super) fn find_batch(
    reader: &Reader,
    offset: u64,
    bytes: &mut [u8],
) -> Result<Option<(Entry, Loaded)>> {
    let Some(mut entry) = plausible_batch(offset, bytes) else { return Ok(None) };
    let batch = match reader.batch(&entry, true, bytes) {
        Err(Error::Corruption { .. }) => return Ok(None),
        result => result?,
    };
    let Some((first, last)) = batch.records.all().first().zip(batch.records.all().last()) else {
        return Ok(None);
    };
    entry.first = first.seq;
    entry.last = last.seq;
    entry.last_time = last.time;
    Ok(Some((entry, batch)))
}

/// A cheap test, without checksums, of whether `bytes` begins like a batch: a frame of records and
/// then a frame of bodies. The caller fills in the entry's sequences and time.
fn plausible_batch(offset: u64, bytes: &[u8]) -> Option<Entry> {
    let records_len = frame_len(bytes).filter(|len| *len <= RECORDS_BYTES_MAX)?;
    let bodies = bytes.get(records_len..)?;
    if bytes[4] & !COMPRESSED != Kind::Records as u8 {
        return None;
    }
    let records_len = to_u32(records_len);
    let bodies_len = to_u32(frame_len(bodies)?);
    Some(Entry { first: 0, last: 0, last_time: 0, offset, records_len, bodies_len })
}

/// The most lost ranges per segment that leave out removed messages. The manifest must store every
/// range, so their number needs a bound.
const EXACT_RANGES_MAX: usize = 1024;
const READ_ATTEMPTS: u32 = 8;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const SCAN_BYTES: usize = 16 << 10;
/// No frame of records is longer than this. The limit bounds the cost of checking bytes that only
/// look like a frame.
const RECORDS_BYTES_MAX: usize = 1 << 20;
