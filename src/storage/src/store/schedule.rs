//! Decides when to start a checkpoint, and tidies up the WAL afterwards.
//!
//! Checkpoints bound the size of the WAL, and the time that recovery takes. With the default
//! options, a checkpoint starts:
//!
//! - under load, after 64 MiB of WAL growth, or earlier if the WAL's blocks are small;
//! - when a change is a minute old, or 15 s if small blocks have filled a few files by then;
//! - when a burst of 8 MiB has ended, or nothing has been written for a minute, so that the WAL can
//!   shrink and its memory be freed;
//! - in a pause, if the checkpoint frees 8 MiB of segments, as after a purge, or if the subject
//!   index has a merge to continue or a run to save;
//! - on request, for example for a snapshot, an erasure or a shutdown;
//! - for a removed partition: at once on a full disk or in a shutdown, and otherwise at most five
//!   times a second;
//! - on a full disk, after 256 KiB of WAL growth, or at once if the checkpoint can free space;
//! - in a pause on a full disk, if the last checkpoint left 256 KiB of entries uncovered, and the
//!   partition with the oldest entry has changed since.
//!
//! Any other pause starts no checkpoint. A checkpoint writes about 100 kB, so a sensor that
//! publishes every two seconds would wear out its flash memory.
//!
//! After a checkpoint, the WAL files before the oldest entry that recovery still needs are
//! released. A partition without a quorum has entries that no checkpoint can cover, and 1 KiB of
//! those could keep gigabytes of later files alive. Relocation then appends those entries to the
//! WAL again, and the next checkpoint releases the old files.
//!
//! A secure erasure must destroy a message's copies in the WAL too. It needs a checkpoint, and then
//! a scrub.

use std::collections::VecDeque;
use std::time::Duration;

use ringmesh_ring::Time;

use super::checkpointer::{Conditions, Report};
use super::durable::Durable;
use crate::subjects::Outlook;
use crate::wal::Log;
use crate::{PartitionId, Pending};

/// The pause after a checkpoint that failed, left out a partition's changes, or did not relieve a
/// full disk or an overlong WAL. Repeating it at once would only spin.
const BACKOFF: Duration = Duration::from_millis(100);
/// After this many incomplete checkpoints in a row, the cause is more than a slow sync or a reserve
/// that has yet to be released.
const INCOMPLETE_MAX: u32 = 10;
/// How many checkpoints for erasures or removals may run in the pause between two scrubs of the
/// WAL. One erasure takes several checkpoints, so they must be more frequent than scrubs.
const CHECKPOINTS_PER_PAUSE: u32 = 5;
/// An early checkpoint that only recycles files waits for this fraction of the checkpoint interval.
const EARLY_INTERVAL_FRACTION: u32 = 4;
/// On a full disk, the WAL may grow by the reserved space divided by this between two checkpoints.
const MARGIN_FRACTION: u64 = 4;
/// The most relocation steps in one iteration of the shard's event loop.
const RELOCATIONS_PER_TURN: usize = 64;
/// Relocation pauses while this many bytes wait to be written to the WAL.
const RELOCATION_QUEUE_BYTES: u64 = 1 << 20;

#[derive(Default)]
pub(super) struct Schedule {
    /// The WAL's counters when the last checkpoint began.
    began: Counters,
    /// When we first saw a change that no checkpoint covers.
    changed_at: Option<Time>,
    /// No checkpoint starts before this time, because the last checkpoint left work undone.
    not_before: Option<Time>,
    /// When the last checkpoint ended.
    ended_at: Option<Time>,
    /// When the last checkpoint ended that removed a partition.
    removed_at: Option<Time>,
    /// How many bytes the partitions had appended to the WAL when we last looked.
    appended_bytes: u64,
    /// When we last saw `appended_bytes` grow.
    appended_at: Option<Time>,
    idleness: Idleness,
    /// The value of `appended_bytes` when the last burst ended. What was appended since counts as
    /// one burst, or a hiccup near the end of a load would keep its memory from being freed.
    burst_ended_bytes: u64,
    /// A burst of writes has ended, and its memory is to be freed after the next checkpoint.
    has_burst_ended: bool,
    /// The running checkpoint was not caused by write load, so it keeps no WAL files for lagging
    /// followers.
    is_quiet: bool,
    /// The last checkpoint began on a full disk, so it kept no WAL files for lagging followers.
    began_full: bool,
    /// How many of the last checkpoints in a row have failed, or have left out changes.
    incomplete: u32,
    /// The bytes of the entries that the last checkpoint did not cover.
    needed_bytes: u64,
    /// The partition with the oldest of those entries. No checkpoint can release a WAL file until
    /// that entry is applied, overwritten or relocated.
    oldest_needed: Option<PartitionId>,
    relocation: Option<Relocation>,
    /// The WAL is moving to small files. That may need one relocation of the entries in the large
    /// files.
    is_shrinking: bool,
    pub(super) is_closing: bool,
    pub(super) checkpoints: u64,
}

#[derive(Clone, Copy, Default)]
struct Counters {
    /// The total size of the blocks written so far.
    sealed_bytes: u64,
    /// The changes so far that a checkpoint would save.
    changes: u64,
    /// The number of the next WAL record.
    record: u64,
    partitions: u64,
}

/// How long ago a partition last wrote to the WAL: less than the idle timeout, less than the
/// checkpoint interval, or longer.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Idleness {
    #[default]
    Busy,
    Short,
    Long,
}

struct Relocation {
    /// Logs, and the index at which each continues.
    logs: VecDeque<(Log, u64)>,
    /// Entries whose WAL records have a lower number are appended again.
    before: u64,
    /// The first log waits for a read.
    is_blocked: bool,
    /// The relocation is complete when this WAL record is durable.
    last_record: u64,
    /// A checkpoint must follow as soon as the relocation is durable.
    is_urgent: bool,
}

impl Durable {
    /// Advances checkpoints and the work around them.
    pub(super) fn maintain(&mut self) {
        self.track_idleness();
        self.relocate();
        if !self.checkpointer.is_running() && self.is_checkpoint_due() {
            self.begin_checkpoint();
        }
        let conditions = Conditions {
            is_full: self.is_full(),
            needs_scrub: self.erasures.is_pending(),
            is_closing: self.schedule.is_closing,
        };
        if let Some(report) = self.checkpointer.poll(&self.members, conditions) {
            self.on_checkpoint(report);
            // A scrub of the WAL can start only when the records written so far are durable.
            self.wal.request_sync();
        }
        // A checkpoint that is copying the partitions' state waits for their entries to become
        // durable, and a relocation waits for its copies. Nobody else may ask for that sync.
        if self.checkpointer.is_collecting() || self.schedule.relocation.is_some() {
            self.wal.request_sync();
        }
        self.advance_erasures();
    }

    pub(super) fn next_maintenance(&self) -> Option<Time> {
        let schedule = &self.schedule;
        let idle = match schedule.idleness {
            Idleness::Busy => Some(self.options.idle_timeout),
            Idleness::Short => Some(self.options.checkpoint_interval),
            Idleness::Long => None,
        };
        let idle = idle.map(|timeout| schedule.appended_at.map_or(Time::ZERO, |at| at + timeout));
        let checkpoint = if self.checkpointer.is_running() {
            self.checkpointer.next_deadline()
        } else {
            self.checkpoint_due_at()
        };
        let can_relocate = |relocation: &Relocation| {
            !relocation.logs.is_empty()
                && !relocation.is_blocked
                && self.wal.queued_bytes() < RELOCATION_QUEUE_BYTES
        };
        let relocation =
            schedule.relocation.as_ref().is_some_and(can_relocate).then_some(Time::ZERO);
        [idle, checkpoint, relocation, self.scrub_due_at()].into_iter().flatten().min()
    }

    /// Whether recovery would have too much to replay, so that writers must pause. Entries that
    /// wait for a quorum do not count, because pausing other partitions would not get rid of them.
    pub(super) fn is_backlogged(&self) -> bool {
        self.backlog_bytes() >= 3 * self.space.checkpoint_bytes()
    }

    /// The bytes that wait for a checkpoint.
    pub(super) fn backlog_bytes(&self) -> u64 {
        let replayed = self
            .wal
            .bytes_since(self.checkpointer.shard.start)
            .saturating_sub(self.schedule.needed_bytes);
        // Two other things wait for a checkpoint, and count like WAL growth (`checkpoint_debt`):
        // messages that were written straight to segment files, which recovery would replay too,
        // and the changed bitmaps that say which messages are removed, which stay in memory.
        replayed + self.segments.checkpoint_debt()
    }

    /// Whether the disk is full, and the WAL must not grow further until a checkpoint has started.
    ///
    /// A checkpoint needs space for the entries up to the moment at which it copies the state. If
    /// the WAL used that space up, no checkpoint could ever finish, and the WAL could never be
    /// recycled.
    pub(super) fn is_using_up_margin(&self) -> bool {
        self.is_full() && self.bytes_until_pause() == 0
    }

    /// Whether a checkpoint is running that is likely to release WAL files, as the last one did.
    pub(super) const fn may_release_files(&self) -> bool {
        self.checkpointer.is_running() && self.schedule.incomplete == 0
    }

    /// What removals can expect of the next checkpoints.
    pub(super) fn outlook(&self) -> Outlook {
        if self.failure.is_some() || self.is_read_only() {
            Outlook::Hopeless
        } else if self.is_starved() {
            Outlook::Starved
        } else {
            Outlook::Normal
        }
    }

    /// See [`Outlook::Starved`].
    fn is_starved(&self) -> bool {
        self.space.missing_wal_bytes().is_some() && self.schedule.incomplete >= INCOMPLETE_MAX
    }

    /// How much the WAL may still grow on a full disk before the next checkpoint starts.
    pub(super) fn bytes_until_pause(&self) -> u64 {
        let growth = self.wal.sealed_bytes() - self.schedule.began.sealed_bytes;
        (self.options.reserve_bytes / MARGIN_FRACTION).saturating_sub(growth)
    }

    /// Requests a checkpoint. If the WAL's files are large, it first moves to small files, so that
    /// the checkpoint releases the large files.
    pub(super) fn shrink(&mut self) {
        let is_large = self.wal.footprint() > 4 * self.options.wal_file_bytes_min;
        if is_large && !self.erasures.is_scrubbing() && !self.is_full() {
            self.wal.renew();
            self.schedule.is_shrinking = true;
        }
        self.wal.set_checkpoint_requested(true);
    }

    pub(super) fn close(&mut self) {
        self.schedule.is_closing = true;
        self.schedule.not_before = None;
        self.shrink();
    }

    /// Whether a partition has written to the WAL within the idle timeout.
    pub(super) fn is_busy(&self) -> bool {
        self.schedule.idleness == Idleness::Busy
    }

    /// The bytes that must have been appended or removed for a pause to be worth a checkpoint.
    const fn burst_bytes_min(&self) -> u64 {
        self.options.wal_file_bytes_max / 2
    }

    fn track_idleness(&mut self) {
        let now = self.io.now();
        let schedule = &mut self.schedule;
        if self.wal.changes() != schedule.began.changes {
            schedule.changed_at.get_or_insert(now);
        }
        if self.wal.appended_bytes() != schedule.appended_bytes {
            schedule.appended_bytes = self.wal.appended_bytes();
            schedule.appended_at = None;
            schedule.idleness = Idleness::Busy;
        }
        let idle = now.since(*schedule.appended_at.get_or_insert(now));
        if schedule.idleness == Idleness::Busy && idle >= self.options.idle_timeout {
            schedule.idleness = Idleness::Short;
            if schedule.appended_bytes - schedule.burst_ended_bytes > self.burst_bytes_min() {
                self.schedule.burst_ended_bytes = self.schedule.appended_bytes;
                self.schedule.has_burst_ended = true;
                self.shrink();
            }
        } else if schedule.idleness == Idleness::Short && idle >= self.options.checkpoint_interval {
            schedule.idleness = Idleness::Long;
            // A slow burst fills the cache without growing the WAL's files.
            schedule.has_burst_ended |= self.wal.has_large_cache();
            self.wal.free_memory();
            self.shrink();
        }
        if self.schedule.is_closing {
            self.wal.request_sync();
        }
        if self.schedule.idleness != Idleness::Busy || self.schedule.is_closing {
            // Write an empty block which says that the last records are durable. Recovery can then
            // tell their corruption from a torn write.
            self.wal.confirm();
        }
    }

    pub(super) fn is_checkpoint_due(&self) -> bool {
        self.checkpoint_due_at().is_some_and(|at| at <= self.io.now())
    }

    fn checkpoint_due_at(&self) -> Option<Time> {
        if self.is_using_up_margin() {
            return Some(Time::ZERO);
        }
        let schedule = &self.schedule;
        let is_urgent = self.wal.is_checkpoint_requested()
            || self.is_loaded()
            || (!self.is_busy() && self.segments.obsolete_bytes() > self.burst_bytes_min())
            || (!self.is_busy() && !schedule.is_closing && self.subjects.can_catch_up())
            || (schedule.changed_at.is_some() && self.is_full() && self.can_free_space());
        let due = if is_urgent {
            Some(Time::ZERO)
        } else if self.wal.is_erasure_waiting() {
            let pause = self.erasure_pause() / CHECKPOINTS_PER_PAUSE;
            Some(schedule.ended_at.map_or(Time::ZERO, |at| at + pause))
        } else {
            schedule.changed_at.map(|at| at + self.checkpoint_interval())
        };
        let due = due.into_iter().chain(self.removal_due_at()).min()?;
        Some(due.max(schedule.not_before.unwrap_or(Time::ZERO)))
    }

    /// When the removed partitions get their checkpoint, if there are any.
    ///
    /// A lone removal frees its space at once, and those that follow it share checkpoints.
    /// Otherwise a client that deletes 500 streams would keep every shard checkpointing.
    fn removal_due_at(&self) -> Option<Time> {
        self.checkpointer.has_removals().then(|| match self.schedule.removed_at {
            Some(at) if !self.schedule.is_closing && !self.is_full() => {
                at + self.options.erasure_pause / CHECKPOINTS_PER_PAUSE
            }
            Some(_) | None => Time::ZERO,
        })
    }

    /// Whether a checkpoint on a full disk may release a file. One that only saves the progress of
    /// consumers takes space instead.
    fn can_free_space(&self) -> bool {
        self.segments.can_free_space()
            || self.wal.retry_at().is_some()
            || !self.schedule.began_full
            || self.schedule.incomplete > 0
            || self.may_cover_needed_files()
    }

    /// Whether the entries for which the last checkpoint kept WAL files may be applied by now.
    ///
    /// On a full disk, 256 KiB of growth starts a checkpoint. So an entry of 1 MB starts a
    /// checkpoint before the entry commits, and the entry's four files stay. While writes go on,
    /// their growth soon starts the next checkpoint. In a pause, the files would keep the disk
    /// full, or tight, for the rest of the checkpoint interval. Entries that fill less than a file
    /// do not justify another checkpoint.
    fn may_cover_needed_files(&self) -> bool {
        // The partition may have been removed since, which starts a checkpoint anyway.
        let oldest = self.schedule.oldest_needed.and_then(|id| self.members.get(&id));
        !self.is_busy()
            && self.schedule.needed_bytes >= self.options.wal_file_bytes_min
            && oldest.is_some_and(|member| member.log.wants_capture())
    }

    /// The WAL growth that starts a checkpoint.
    ///
    /// A lone publisher that waits for each PubAck gets an earlier checkpoint. Each of its messages
    /// is a block of its own, which is padded to a whole page, so it uses up WAL files quickly. A
    /// new file must first be filled with zeros, and a publish can get stuck behind those writes. A
    /// recycled file needs no zeros, but only a checkpoint frees files for recycling.
    ///
    /// Such a checkpoint is cheap, because most of the growth is padding. But it may cost an fsync
    /// for each changed partition, so the threshold is `early_checkpoint_bytes` per partition.
    fn checkpoint_growth(&self) -> u64 {
        let usual = self.space.checkpoint_bytes();
        if !self.wal.has_small_blocks() {
            return usual;
        }
        let partitions = self.wal.active_count().max(self.schedule.began.partitions).max(1);
        usual.min(self.options.early_checkpoint_bytes * partitions)
    }

    /// How long a change waits for a checkpoint.
    ///
    /// Five lone publishes a second never reach [`checkpoint_growth`](Self::checkpoint_growth), but
    /// would have ten files zero-filled in their first minute. So they too get an early checkpoint,
    /// if it can release more files than it has partitions to save.
    fn checkpoint_interval(&self) -> Duration {
        let growth = self.wal.sealed_bytes() - self.schedule.began.sealed_bytes;
        let is_early = self.wal.has_small_blocks()
            && growth / self.options.wal_file_bytes_min > self.wal.active_count();
        self.options.checkpoint_interval / if is_early { EARLY_INTERVAL_FRACTION } else { 1 }
    }

    /// The largest WAL file to prepare: a quarter of the growth between checkpoints, so that one
    /// checkpoint frees several files.
    ///
    /// If checkpoints fall behind, the WAL keeps growing. We then make the files larger, because
    /// each additional file would take two descriptors.
    pub(super) fn wal_file_bytes_limit(&self) -> u64 {
        let replayed = self.wal.bytes_since(self.checkpointer.shard.start);
        self.checkpoint_growth().max(replayed / 2).min(self.space.checkpoint_bytes()) / 4
    }

    /// Whether the volume of writes calls for a checkpoint.
    fn is_loaded(&self) -> bool {
        let growth = self.wal.sealed_bytes() - self.schedule.began.sealed_bytes
            + self.segments.checkpoint_debt();
        growth >= self.checkpoint_growth()
            || self.subjects.wants_checkpoint()
            || self.is_backlogged()
    }

    fn begin_checkpoint(&mut self) {
        let is_periodic = !self.is_loaded()
            && !self.wal.is_checkpoint_requested()
            && !self.wal.is_erasure_waiting()
            && !self.checkpointer.has_removals();
        self.schedule.began_full = self.is_full();
        self.segments.on_checkpoint_begun();
        let schedule = &mut self.schedule;
        schedule.is_quiet =
            is_periodic || schedule.idleness != Idleness::Busy || schedule.is_closing;
        schedule.began = Counters {
            sealed_bytes: self.wal.sealed_bytes(),
            changes: self.wal.changes(),
            record: self.wal.next_record(),
            partitions: self.wal.active_count(),
        };
        schedule.changed_at = None;
        schedule.not_before = None;
        self.wal.set_checkpoint_requested(false);
        self.wal.set_erasure_waiting(false);
        self.checkpointer.begin();
    }

    fn on_checkpoint(&mut self, report: Report) {
        let now = self.io.now();
        let start = self.checkpointer.shard.start;
        let limit =
            if self.is_full() { self.space.checkpoint_bytes() } else { self.checkpoint_growth() };
        self.schedule.ended_at = Some(now);
        if report.has_removals {
            self.schedule.removed_at = Some(now);
        }
        let is_incomplete = report.is_partial || !report.is_published;
        self.schedule.incomplete =
            if is_incomplete { self.schedule.incomplete.saturating_add(1) } else { 0 };
        self.space.set_state_bytes(self.checkpointer.state_bytes);
        if report.is_published {
            self.schedule.checkpoints += 1;
            self.schedule.needed_bytes = report.needed_bytes;
            self.schedule.oldest_needed = report.oldest_needed;
        }
        // Of the files that recovery no longer needs, `retained` bytes stay readable for lagging
        // followers, and up to `recycled` bytes are written again.
        let retained = if self.schedule.is_quiet || self.is_full() { 0 } else { limit / 2 };
        let recycled = if self.is_full() { limit } else { 3 * limit / 2 };
        self.wal.release(start, retained, recycled);
        let logs: Vec<_> = self
            .wal
            .active()
            .iter()
            .filter_map(|id| Some(self.members.get(id)?.log.clone()))
            .collect();
        // Not `any`: every log must be trimmed.
        let has_changes = logs.iter().fold(false, |has_changes, log| log.trim() | has_changes);
        if has_changes || !report.is_published || self.subjects.has_garbage() {
            self.schedule.changed_at.get_or_insert(now);
        }
        if !self.schedule.is_closing {
            self.repeat_requests(&logs);
        }
        let is_stuck =
            is_incomplete || self.is_full() || self.is_backlogged() || self.subjects.has_unsaved();
        // The last checkpoint of a shutdown does not pause.
        let is_final_due = self.schedule.is_closing && self.wal.is_checkpoint_requested();
        if is_stuck && !is_final_due {
            self.schedule.not_before = Some(now + BACKOFF);
        }
        self.plan_relocation(logs);
        self.erasures.on_published(report.erased, report.has_removals, self.wal.next_record() - 1);
        self.free_burst_memory();
    }

    /// Clears the entry cache after a burst. Even a few cached entries would keep much of the heap
    /// resident, and a follower that missed the burst needs a snapshot anyway.
    fn free_burst_memory(&mut self) {
        let schedule = &mut self.schedule;
        if schedule.is_quiet
            && std::mem::take(&mut schedule.has_burst_ended)
            && schedule.idleness != Idleness::Busy
        {
            self.wal.clear_cache();
            self.wal.free_memory();
        }
    }

    /// Requests another checkpoint for the work that the last checkpoint has left undone.
    fn repeat_requests(&self, logs: &[Log]) {
        if logs.iter().any(Log::is_urgent) || self.checkpointer.is_rewriting() {
            self.wal.set_checkpoint_requested(true);
        }
        if logs.iter().any(Log::has_unpublished_erasure) {
            self.wal.set_erasure_waiting(true);
        }
    }

    /// Starts a relocation if old entries keep much more of the WAL alive than their own size, or
    /// if they keep a scrub or paused writers waiting.
    fn plan_relocation(&mut self, logs: Vec<Log>) {
        let start = self.checkpointer.shard.start;
        // The WAL has moved to new files, to shrink or for a scrub, but recovery still needs an old
        // file.
        let is_renewing = self.wal.is_before_renewal(start);
        let is_shrinking = std::mem::take(&mut self.schedule.is_shrinking) && is_renewing;
        let is_forced = (is_renewing && self.erasures.is_scrubbing()) || self.is_backlogged();
        let slack = if is_shrinking {
            self.options.wal_file_bytes_min
        } else {
            self.space.checkpoint_bytes() / 2
        };
        let is_wasteful = self.wal.pinned_bytes(start) > 2 * self.schedule.needed_bytes + slack;
        if let Some(running) = &mut self.schedule.relocation {
            running.is_urgent |= is_forced || is_shrinking;
        } else if (is_forced || is_wasteful) && !self.schedule.is_closing {
            self.schedule.relocation = Some(Relocation {
                logs: logs.into_iter().map(|log| (log, 0)).collect(),
                // To get rid of all old files, every entry so far must move. Otherwise only those
                // move that were already there when the last checkpoint began.
                before: if is_renewing {
                    self.wal.next_record()
                } else {
                    self.schedule.began.record
                },
                is_blocked: false,
                last_record: 0,
                is_urgent: is_forced || is_shrinking,
            });
        }
    }

    fn relocate(&mut self) {
        let Some(relocation) = &mut self.schedule.relocation else { return };
        relocation.is_blocked = false;
        for _ in 0..RELOCATIONS_PER_TURN {
            let Some((log, from)) = relocation.logs.front_mut() else { break };
            if relocation.is_blocked || self.wal.queued_bytes() >= RELOCATION_QUEUE_BYTES {
                return;
            }
            match log.relocate(*from, relocation.before) {
                Ok(Some(next)) => *from = next,
                Ok(None) => drop(relocation.logs.pop_front()),
                Err(Pending { .. }) => relocation.is_blocked = true,
            }
            relocation.last_record = self.wal.next_record() - 1;
        }
        if relocation.logs.is_empty() && self.wal.durable_record() >= relocation.last_record {
            if relocation.is_urgent {
                self.wal.set_checkpoint_requested(true);
            }
            self.schedule.relocation = None;
        }
    }
}
