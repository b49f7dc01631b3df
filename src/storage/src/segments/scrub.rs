//! Finds corruption in segments that nobody reads: in the background, or offline.
//!
//! A message that is rarely read could rot unnoticed on one replica after another, until no good
//! copy is left. The *scrubber* therefore reads and verifies every segment once per *pass*, by
//! default once a week. It takes steps of about 1 MiB, and pauses between them to keep to its rate.
//! It only marks a bad segment as damaged. That starts a salvage.
//!
//! A pass goes through the shard's partitions. The `Verifier` runs the same checks on a store that
//! is not running.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_ring::Time;

use super::checkpoint::Image;
use super::directory::position;
use super::files::Files;
use super::reader::{Pace, Reader};
use super::salvage::inspect;
use super::segment::Segment;
use super::store::Shared;
use super::{Reference, Referenced, Segments};
use crate::error::{Error, Result};
use crate::frame::Codec;
use crate::io::{Fs, Queue, Task};
use crate::{Lost, Options, PartitionId};

/// A shard's scrubber. It verifies a small piece at a time, at a steady rate.
#[derive(Default)]
pub(super) struct Scrubber {
    /// When the next step is due; `None` before the first `poll`.
    due: Option<Time>,
    pass: Option<Pass>,
    /// The step that a worker thread is running, and the `Segment::key` of its segment.
    running: Option<(u64, Task<Step>)>,
    /// Whether a pass has begun since the store was opened.
    has_started: bool,
    pub(super) verified_bytes: u64,
}

struct Pass {
    /// The earliest start of the pass after this pass.
    next_pass: Time,
    bytes_per_second: u64,
    /// The partition in which the next step starts, at `seq`.
    partition: PartitionId,
    seq: u64,
}

struct Step {
    next_seq: u64,
    bytes: u64,
}

/// Checks the segments of a store that is not running.
pub(crate) struct Verifier(Arc<Files>);

/// The result of checking the segments of one partition.
#[derive(Debug, Default)]
pub(crate) struct Verified {
    /// The first corruption in each damaged file.
    pub(crate) errors: Vec<Error>,
    /// The messages that cannot be read, including messages that were found to be lost earlier.
    pub(crate) lost: Vec<Lost>,
}

type Partitions = BTreeMap<PartitionId, Segments>;

impl Scrubber {
    pub(super) fn deadline(&self) -> Option<Time> {
        if self.running.is_none() { self.due } else { None }
    }

    pub(super) fn poll(&mut self, shared: &Shared, partitions: &Partitions) {
        let now = shared.io.now();
        if let (Some((key, task)), Some(pass)) = (&self.running, &mut self.pass) {
            let Some(result) = task.take() else { return };
            let bytes = pass.on_step(partitions, *key, result);
            self.verified_bytes += bytes;
            let pause = Duration::from_micros(bytes * 1_000_000 / pass.bytes_per_second);
            self.running = None;
            self.due = Some(now + pause.max(PAUSE_MIN));
        }
        if *self.due.get_or_insert_with(|| now + shared.options.scrub_delay) > now {
            return;
        }
        let mut pass = self.pass.take().unwrap_or_else(|| self.begin_pass(shared, partitions));
        self.running = pass.start_step(shared, partitions);
        if self.running.is_some() {
            self.pass = Some(pass);
        } else {
            self.due = Some(pass.next_pass.max(now + PAUSE_MIN));
        }
    }

    /// Plans a pass. The first pass after a start begins at a random segment, and a full pass
    /// follows at once. If every pass began at the first segment, a server that restarts often
    /// would never get to the last.
    fn begin_pass(&mut self, shared: &Shared, partitions: &Partitions) -> Pass {
        let options = &shared.options;
        let now = shared.io.now();
        let mut bytes = 0;
        let mut starts = Vec::new();
        for (id, segments) in partitions {
            for segment in &segments.0.borrow().segments {
                bytes += segment.summary.len;
                starts.push((*id, segment.summary.first));
            }
        }
        // Read faster than configured if the pass would otherwise outlast the interval.
        let needed = bytes / options.scrub_interval.as_secs().max(1);
        let bytes_per_second = needed.max(options.scrub_bytes_per_second).max(1);
        let is_first = !std::mem::replace(&mut self.has_started, true);
        let start =
            if is_first { fastrand::Rng::with_seed(options.seed).choice(starts) } else { None };
        let next_pass = if start.is_some() { now } else { now + options.scrub_interval };
        let (partition, seq) = start.unwrap_or((PartitionId(0), 0));
        Pass { next_pass, bytes_per_second, partition, seq }
    }
}

impl Pass {
    /// Starts the next step on a worker thread, and returns the key of its segment and its task.
    /// Returns `None` at the end of the pass.
    fn start_step(
        &mut self,
        shared: &Shared,
        partitions: &Partitions,
    ) -> Option<(u64, Task<Step>)> {
        for (id, segments) in partitions.range(self.partition..) {
            if *id != self.partition {
                self.partition = *id;
                self.seq = 0;
            }
            let mut state = segments.0.borrow_mut();
            let segment = state.segments.get(state.position(self.seq));
            let Some(segment) = segment.filter(|segment| segment.summary.len > 0).cloned() else {
                continue;
            };
            let key = segment.key;
            let seq = self.seq;
            let reader = state.writer.reader(&segment.summary).with_pace(Pace::Background);
            // If the step fails, the pass continues with the next segment, because the salvage
            // checks the rest of this segment. A successful step overwrites this position.
            self.seq = segment.summary.last + 1;
            return Some((
                key,
                shared.io.spawn(Queue::Long, move |_| verify(&reader, &segment, seq)),
            ));
        }
        None
    }

    /// Handles the result of a step, and returns the bytes that were verified.
    fn on_step(&mut self, partitions: &Partitions, key: u64, result: Result<Step>) -> u64 {
        match result {
            Ok(step) => {
                self.seq = step.next_seq;
                return step.bytes;
            }
            // A lack of file descriptors is not damage, so the segment is just skipped in this
            // pass. Otherwise the pass would mark one healthy segment after another as damaged, and
            // each would be unreadable until its salvage.
            Err(error) if error.is_out_of_descriptors() => return 0,
            Err(_) => {}
        }
        if let Some(segments) = partitions.get(&self.partition) {
            let mut state = segments.0.borrow_mut();
            state.position_of(key).into_iter().for_each(|index| state.mark_damaged(index));
        }
        0
    }
}

impl Verifier {
    pub(crate) fn new(fs: Fs, codec: Codec, options: &Options) -> Self {
        Self(Arc::new(Files::new(fs, codec, options)))
    }

    /// The bytes that [`verify`](Self::verify) will report for a checkpoint's state.
    pub(crate) fn bytes(state: &[u8]) -> u64 {
        let segments = Image::parse(state).unwrap_or_default().segments;
        segments.iter().map(|segment| segment.summary.len).sum()
    }

    /// Reads everything that a checkpoint's state refers to, and changes nothing.
    pub(crate) fn verify(
        &self,
        partition: PartitionId,
        state: &[u8],
        on_progress: &mut dyn FnMut(u64),
    ) -> Result<Verified> {
        let image = Image::parse(state).ok_or_else(|| super::invalid_state(&self.0))?;
        let mut verified = Verified { errors: Vec::new(), lost: image.lost().to_vec() };
        for segment in &image.segments {
            let reader = self.reader(partition, segment.summary.file, segment.summary.fingerprint);
            if verify_all(&reader, segment).is_err() {
                let salvaged = inspect(&reader, segment)?;
                verified.errors.extend(salvaged.error);
                verified.lost.extend(salvaged.lost);
            }
            on_progress(segment.summary.len);
        }
        verified.lost.sort_by_key(|lost| lost.first);
        Ok(verified)
    }

    /// The first file that is missing, or too short for a checkpoint's `state` or for `references`.
    pub(crate) fn find_missing(
        &self,
        partition: PartitionId,
        state: &[u8],
        references: impl Iterator<Item = Reference>,
    ) -> Result<Option<Error>> {
        let image = Image::parse(state).ok_or_else(|| super::invalid_state(&self.0))?;
        for segment in &image.segments {
            let reader = self.reader(partition, segment.summary.file, segment.summary.fingerprint);
            if let Some(error) = reader.find_missing(segment)? {
                return Ok(Some(error));
            }
        }
        // The references to a file ascend, so the map keeps the last end of each.
        for (file, end) in references.flat_map(Reference::ends).collect::<BTreeMap<_, _>>() {
            let reader = self.reader(partition, file, 0);
            let size = reader.size()?;
            if size < end {
                return Ok(Some(reader.too_short(size, end)));
            }
        }
        Ok(None)
    }

    pub(crate) fn read_reference(
        &self,
        id: PartitionId,
        reference: &Reference,
    ) -> Result<Referenced> {
        reference.read(|file| self.reader(id, file, self.0.codec.fingerprint()))
    }

    fn reader(&self, partition: PartitionId, file: u64, fingerprint: u64) -> Reader {
        let files = self.0.clone();
        let queued = Vec::new();
        Reader { files, partition, file, fingerprint, queued, pace: Pace::Immediate }
    }
}

fn verify_all(reader: &Reader, segment: &Segment) -> Result<()> {
    let mut seq = 0;
    while seq <= segment.summary.last {
        seq = verify(reader, segment, seq)?.next_seq;
    }
    Ok(())
}

/// Verifies about `STEP_BYTES` of message batches from `seq` on. The first step of a segment also
/// verifies its header and both copies of its bitmap of live sequences.
fn verify(reader: &Reader, segment: &Segment, seq: u64) -> Result<Step> {
    if seq <= segment.summary.first {
        reader.header()?;
        reader.bitmap_copies(segment)?;
    }
    // The directory lists the segment's batches. `true` below includes the messages' bodies.
    let directory = reader.directory(segment)?;
    let rest = &directory[position(&directory, seq.max(segment.summary.first))..];
    let mut count = 0;
    let mut bytes = 0;
    while count < rest.len() && bytes < STEP_BYTES {
        bytes += rest[count].len(true);
        count += 1;
    }
    reader.batches(&rest[..count], true, |_| Ok(()))?;
    let next_seq = rest.get(count).map_or(segment.summary.last + 1, |entry| entry.first);
    Ok(Step { next_seq, bytes })
}

const STEP_BYTES: u64 = 1 << 20;
/// Bounds the rate of steps over tiny segments.
const PAUSE_MIN: Duration = Duration::from_millis(10);
