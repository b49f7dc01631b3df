//! Compaction: a worker thread copies the live messages of adjacent segments to one new file.
//!
//! A removal only marks a message as dead, so compaction is how its space is reclaimed. A segment
//! is compacted if less than half of it is live, if it and its successor are both small, or if its
//! file must be replaced: because it has an old encryption key, corrupt bytes, or a message whose
//! secure erasure was requested.
//!
//! The partition keeps changing while the worker's job runs. If the job copies messages 1 to 100
//! and message 7 is removed meanwhile, the new file has a dead message. That needs no special care,
//! because the new segment takes its set of live sequences from the inputs when the job has ended.
//! Only a repair, which inserts messages that were lost to corruption, makes the result useless.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ringmesh_ring::Time;
use roaring::RoaringTreemap;

use super::batch::{Batch, Usage};
use super::directory::Directory;
use super::format::{Appender, Extent};
use super::load::Miss;
use super::reader::{Pace, Reader};
use super::segment::{Erasure, Part, Phase, Segment, Summary};
use super::state::SegmentList;
use super::writer::Removal;
use crate::error::Result;
use crate::io::{File, Queue, Task};

/// The compaction state of a partition.
#[derive(Default)]
pub(super) struct Compaction {
    running: Option<Running>,
    retry_at: Option<Time>,
}

struct Running {
    /// The keys of the inputs.
    inputs: Vec<u64>,
    output: Segment,
    task: Task<(Summary, Extent)>,
    /// The output is complete, and waits for the inputs' sets of live sequences to load from disk.
    is_written: bool,
    /// A repair has inserted messages since the job began, so the output may lack them.
    is_stale: bool,
    /// While this clone exists, no other partition of the shard starts a compaction.
    _permit: Rc<()>,
}

/// The new file, as the job writes it.
struct Output {
    reader: Reader,
    file: File,
    summary: Summary,
    directory: Directory,
    batch: Batch,
    buffer: Vec<u8>,
    compress: bool,
}

impl Compaction {
    pub(super) const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Notes an erasure in the segment `key`. If that segment is an input, the job may already have
    /// copied the message, so the output's file must be overwritten before it is unlinked, too.
    pub(super) fn on_erase(&mut self, key: u64, erasure: Erasure) {
        if let Some(running) = self.running.as_mut().filter(|running| running.inputs.contains(&key))
        {
            running.output.on_erase(erasure);
        }
    }

    /// Discards the job in progress, because messages were inserted.
    pub(super) fn invalidate(&mut self) {
        self.running.iter_mut().for_each(|running| running.is_stale = true);
    }

    /// The serial number of the first secure erasure that cannot complete, because the output may
    /// hold its message.
    pub(super) fn blocked_erasure(&self) -> Option<u64> {
        self.running.as_ref()?.output.blocked_erasure()
    }
}

impl SegmentList {
    /// Starts a job if one is worthwhile. It holds `permit` until it ends.
    pub(super) fn start_compaction(&mut self, permit: &Rc<()>) {
        self.resume_excision();
        if self.compaction.is_running()
            || self.compaction.retry_at.is_some()
            // An excision erases a message by changing its segment's file in place. It and a
            // compaction never run at the same time.
            || self.excision.is_busy()
        {
            return;
        }
        let Some(range) = self.plan() else { return };
        let segments: Vec<_> = self.segments.range(range).cloned().collect();
        let inputs = segments.iter().map(|segment| segment.key).collect();
        let output = self.new_segment(segments[0].summary.first, Phase::Sealed);
        let sources: Vec<_> = segments
            .into_iter()
            .map(|segment| {
                (self.writer.reader(&segment.summary).with_pace(Pace::Background), segment)
            })
            .collect();
        let reader = self.writer.reader(&output.summary);
        let summary = output.summary;
        let compress = self.settings.compress;
        let limit = self.batch_limit();
        let task = self.io.spawn(Queue::Long, move |_| {
            let mut output = Output::create(reader, summary, compress)?;
            sources.iter().try_for_each(|(reader, segment)| output.copy(reader, segment, limit))?;
            output.finish()
        });
        self.compaction.running = Some(Running {
            inputs,
            output,
            task,
            is_written: false,
            is_stale: false,
            _permit: permit.clone(),
        });
        self.shared.schedule(self.id);
    }

    /// Advances the compaction in progress, or its retry. Returns whether work remains.
    pub(super) fn poll_compaction(&mut self) -> bool {
        let Some(mut running) = self.compaction.running.take() else {
            if self.compaction.retry_at.is_some()
                && self.shared.is_due(&mut self.compaction.retry_at)
            {
                self.shared.request_compaction(self.id);
            }
            return self.compaction.retry_at.is_some() && !self.is_destroyed;
        };
        match running.task.take() {
            Some(Ok((summary, footer))) => {
                // The job's summary is a copy from its start. Keep the flags that were set since,
                // for example by an erasure.
                let Summary { needs_rewrite, needs_wipe, .. } = running.output.summary;
                running.output.summary = Summary { needs_rewrite, needs_wipe, ..summary };
                running.output.directory = Part::Stored(footer);
                running.is_written = true;
            }
            Some(Err(error)) => {
                self.on_compaction_error(&running, &error);
                return true;
            }
            None => {}
        }
        match running.is_written.then(|| self.install(&running)) {
            Some(Ok(())) => {
                self.shared.request_compaction(self.id);
                return false;
            }
            Some(Err(miss)) => _ = self.request(miss),
            None => {}
        }
        self.compaction.running = Some(running);
        true
    }

    /// Whether less than half of a segment is live, and rewriting it is worth the I/O.
    pub(super) fn is_sparse(&self, index: usize) -> bool {
        let segment = &self.segments[index];
        let live = segment.summary.live_bytes();
        let len = segment.summary.len;
        // A first segment without gaps is being consumed from the front, and will soon be dropped
        // as a whole. It is copied only when less than a sixteenth remains.
        let factor = if index == 0 && segment.bitmap.is_none() { 16 } else { 2 };
        live * factor < len && len - live > self.small_bytes() / 4
    }

    /// The segments to compact next.
    fn plan(&self) -> Option<Range<usize>> {
        let count = self.segments.len();
        let small = self.small_bytes();
        let summary = |index: usize| &self.segments[index].summary;
        let is_eligible = |index: usize| {
            self.segments
                .get(index)
                .is_some_and(|segment| segment.phase != Phase::Active && !segment.is_damaged)
        };
        let is_small = |index: usize| is_eligible(index) && summary(index).len < small / 2;
        let is_due = |index: usize| {
            summary(index).needs_rewrite
                || summary(index).needs_wipe && !self.needs_excision(&self.segments[index])
                || summary(index).fingerprint != self.shared.files.codec.fingerprint()
                || self.is_sparse(index)
                || is_small(index) && is_small(index + 1)
        };
        // The copy needs disk space before its inputs are deleted, and should use at most half of
        // what is free. So the `seed`, the segment that we start from, is a segment that fits, or
        // else exceeds `space` least. Compacting it makes space for the larger segments. Among
        // those that fit, the segment that holds up the oldest secure erasure goes first.
        let space = (self.shared.free_bytes.get() / 2).max(small);
        let due = (0..count).filter(|index| is_eligible(*index) && is_due(*index));
        let seed = due.min_by_key(|index| {
            let erasure = self.segments[*index].blocked_erasure().unwrap_or(u64::MAX);
            (summary(*index).live_bytes().saturating_sub(space), erasure)
        })?;
        let mut range = seed..seed + 1;
        let mut bytes = summary(seed).live_bytes();
        let target = self.segment_target().clamp(small, space);
        // Add neighbours while the output stays within `target`. A neighbour that is not due itself
        // is added only if that is cheap: its live bytes are few, or no more than we already
        // have to copy.
        let absorbs = |index: usize, bytes: u64| {
            let live = is_eligible(index).then(|| summary(index).live_bytes())?;
            ((is_due(index) || live <= bytes.max(small)) && bytes + live <= target).then_some(live)
        };
        while range.len() < INPUTS_MAX {
            if let Some(live) = absorbs(range.end, bytes) {
                range.end += 1;
                bytes += live;
            } else if let Some(live) = absorbs(range.start.wrapping_sub(1), bytes) {
                range.start -= 1;
                bytes += live;
            } else {
                break;
            }
        }
        Some(range)
    }

    /// The size below which a file, or a gain in space, counts as small.
    pub(super) fn small_bytes(&self) -> u64 {
        (self.shared.options.segment_bytes / 128).max(self.shared.options.batch_bytes as u64 * 4)
    }

    /// Replaces the input segments with the output. Inputs may have been dropped meanwhile.
    ///
    /// A `Miss` means that an input's set of live sequences is not in memory. The caller loads it,
    /// and tries again.
    fn install(&mut self, running: &Running) -> Result<(), Miss> {
        let indexes = self.inputs(running);
        // The output is useless if it lacks repaired messages, or if all its inputs are gone.
        let (false, Some(&start)) = (running.is_stale, indexes.first()) else {
            self.discard(running);
            return Ok(());
        };
        let mut output = running.output.clone();
        let mut bitmap = RoaringTreemap::new();
        let mut usage = Usage::default();
        for index in &indexes {
            bitmap |= self.live_set(*index)?.to_bitmap();
            usage += self.segments[*index].summary.usage;
        }
        output.summary.usage = usage;
        output.set_live(bitmap);
        indexes.iter().for_each(|_| self.drop_segment(start));
        self.segments.insert(start, output);
        self.needs_checkpoint = true;
        self.io.wake();
        Ok(())
    }

    fn on_compaction_error(&mut self, running: &Running, error: &crate::Error) {
        self.discard(running);
        self.compaction.retry_at = Some(self.io.now() + RETRY_DELAY);
        if !error.is_disk_full() && !error.is_out_of_descriptors() {
            // An input may be corrupt. Marking them all as damaged starts a salvage, which checks
            // each file and keeps what is intact.
            self.inputs(running).into_iter().for_each(|index| self.mark_damaged(index));
        }
    }

    /// The indexes of the inputs that still exist.
    fn inputs(&self, running: &Running) -> Vec<usize> {
        let is_input = |index: &usize| running.inputs.contains(&self.segments[*index].key);
        (0..self.segments.len()).filter(is_input).collect()
    }

    fn discard(&mut self, running: &Running) {
        let Summary { file, needs_wipe, .. } = running.output.summary;
        let blocked_erasure = running.output.blocked_erasure();
        self.writer.remove(Removal { file, needs_wipe, blocked_erasure });
    }
}

impl Output {
    fn create(reader: Reader, summary: Summary, compress: bool) -> Result<Self> {
        let file = reader.files.open_or_create(reader.partition, reader.file)?;
        Ok(Self {
            reader,
            file,
            summary,
            directory: Directory::new(),
            batch: Batch::default(),
            buffer: Vec::new(),
            compress,
        })
    }

    fn copy(&mut self, reader: &Reader, segment: &Segment, limit: usize) -> Result<()> {
        let live = reader.live_set(segment)?;
        let mut entries = reader.directory(segment)?.to_vec();
        entries.retain(|entry| live.next(entry.first).is_some_and(|seq| seq <= entry.last));
        reader.batches(&entries, true, |batch| {
            for message in batch.messages().filter(|message| live.contains(message.seq)) {
                if !self.batch.has_capacity(&message, limit) {
                    self.close_batch();
                }
                self.batch.push(&message);
                self.summary.last = message.seq;
                self.summary.last_time = message.time;
            }
            if self.buffer.len() >= WRITE_BYTES { self.write() } else { Ok(()) }
        })
    }

    fn finish(mut self) -> Result<(Summary, Extent)> {
        if !self.batch.is_empty() {
            self.close_batch();
        }
        let directory = std::mem::take(&mut self.directory);
        let footer = self.appender().footer(&directory);
        self.write()?;
        // Trim the file, for the reason that `Writer::append_to_sealed` gives.
        self.file.truncate(self.summary.len)?;
        self.file.sync()?;
        self.reader.files.sync_directory()?;
        Ok((self.summary, footer))
    }

    fn close_batch(&mut self) {
        let mut batch = std::mem::take(&mut self.batch);
        let compress = self.compress;
        let entry = self.appender().batch(&batch, compress);
        self.directory.push(entry);
        batch.clear();
        self.batch = batch;
    }

    fn write(&mut self) -> Result<()> {
        self.file.write(self.summary.len - self.buffer.len() as u64, &self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    fn appender(&mut self) -> Appender<'_> {
        let sealer = &self.reader.files.sealer;
        let partition = self.reader.partition;
        Appender { sealer, partition, summary: &mut self.summary, out: &mut self.buffer }
    }
}

const INPUTS_MAX: usize = 64;
const WRITE_BYTES: usize = 1 << 20;
const RETRY_DELAY: Duration = Duration::from_secs(2);
