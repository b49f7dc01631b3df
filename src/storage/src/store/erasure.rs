//! Destroys erased messages and removed partitions in the files that a shard's partitions share.
//!
//! A secure erasure must leave no copy of the message on disk. Besides the partition's own files,
//! the message may be in the WAL and in an old transaction of the manifest. Once a checkpoint has
//! published the erasure, a *scrub* rewrites the manifest, moves the WAL to new files and deletes
//! the old files. The erasure is then complete.
//!
//! The WAL normally reuses large files. A scrub deletes those files, which slows all partitions of
//! the shard, so scrubs are rate-limited, and erasures share them. For example, erasure 1 starts a
//! scrub, and erasures 2 to 50 are published while it runs. After a pause, which is one second on a
//! busy shard, a second scrub completes all 49.
//!
//! The removal of a partition causes a scrub too. That scrub also has the subject index copied to a
//! new file, without the partition's subjects.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_ring::Time;

use super::durable::Durable;
use crate::PartitionId;
use crate::wal::Log;

/// A WAL is quiet while it grows by less than this fraction of its smallest file.
const QUIET_FRACTION: u64 = 4;
/// A quiet WAL has no large files to lose, so its pauses between scrubs are shorter by at least this
/// factor.
const QUIET_SPEEDUP: u32 = 40;
/// A busy WAL pauses this many times longer before a scrub that only removed partitions need. No
/// response waits for such a scrub.
const REMOVAL_SLOWDOWN: u32 = 5;

/// For each partition, its handle to the WAL and the number of its last published erasure.
type Published = BTreeMap<PartitionId, (Log, u64)>;

#[derive(Default)]
pub(super) struct Erasures {
    /// The erasures that the running scrub will complete; `None` if no scrub is running.
    scrubbing: Option<Published>,
    /// The erasures that need the next scrub.
    waiting: Published,
    /// The removal of a partition was published after the last scrub began.
    has_removals: bool,
    /// The next scrub waits until this WAL record is durable.
    ///
    /// To free an old WAL file, the store appends that file's entries again, so the records up to
    /// this record may include a copy of an erased message. If the scrub began before they were
    /// written, that copy would end up in the new files and survive.
    last_record: u64,
    /// The total size of the WAL's blocks when the last scrub began.
    sealed_bytes: u64,
    /// When the last scrub ended.
    ended_at: Option<Time>,
    /// A partition without an erasure in the last scrub had clients when it ended.
    has_bystanders: bool,
}

impl Erasures {
    pub(super) const fn is_scrubbing(&self) -> bool {
        self.scrubbing.is_some()
    }

    pub(super) fn is_pending(&self) -> bool {
        self.is_scrubbing() || self.has_removals || !self.waiting.is_empty()
    }

    pub(super) fn on_published(
        &mut self,
        erased: Vec<(Log, u64)>,
        has_removals: bool,
        last_record: u64,
    ) {
        if has_removals {
            self.has_removals = true;
            self.last_record = last_record;
        }
        for (log, number) in erased {
            self.waiting.insert(log.id(), (log, number));
            self.last_record = last_record;
        }
    }
}

impl Durable {
    /// Starts a scrub again that a restart has interrupted. Until the scrub ends, any partition may
    /// have a pending erasure.
    pub(super) fn resume_scrub(&mut self) {
        let logs =
            self.members.values().map(|member| (member.log.clone(), member.log.on_scrub_resumed()));
        // The manifest does not say whether the scrub was for a removal, so assume that it was.
        self.erasures.on_published(logs.collect(), true, 0);
        self.begin_scrub();
    }

    /// Ends a scrub that is complete, and starts one that is due.
    pub(super) fn advance_erasures(&mut self) {
        let is_done = self.wal.is_renewed() && !self.checkpointer.is_rewriting();
        if is_done && let Some(scrubbed) = self.erasures.scrubbing.take() {
            self.erasures.ended_at = Some(self.io.now());
            self.erasures.has_bystanders =
                self.segments.has_clients(|id| !scrubbed.contains_key(&id));
            for (id, (log, number)) in scrubbed {
                log.on_scrubbed(number);
                self.ready.insert(id);
            }
        }
        if self.scrub_due_at().is_some_and(|at| at <= self.io.now()) {
            self.begin_scrub();
        }
    }

    /// When the next scrub may start. `None` if no scrub is needed, or if it must first wait for
    /// the running scrub or for a WAL write.
    pub(super) fn scrub_due_at(&self) -> Option<Time> {
        let Erasures { scrubbing, waiting, last_record, ended_at, .. } = &self.erasures;
        let is_ready = scrubbing.is_none()
            && self.erasures.is_pending()
            && self.wal.durable_record() >= *last_record;
        let pause = || {
            // Without a waiting erasure, only removals need the scrub. They can wait longer, unless
            // the store is shutting down.
            if !waiting.is_empty() || self.schedule.is_closing {
                self.erasure_pause()
            } else {
                self.options.erasure_pause * if self.is_busy() { REMOVAL_SLOWDOWN } else { 1 }
            }
        };
        is_ready.then(|| ended_at.map_or(Time::ZERO, |at| at + pause()))
    }

    /// The pause after a scrub. It depends on how much the WAL has grown since the scrub began, and
    /// on whether other partitions have clients.
    pub(super) fn erasure_pause(&self) -> Duration {
        let growth = self.wal.sealed_bytes() - self.erasures.sealed_bytes;
        let quiet_bytes = self.options.wal_file_bytes_min / QUIET_FRACTION;
        let quiet_pause = self.options.erasure_pause / QUIET_SPEEDUP;
        if self.schedule.is_closing {
            Duration::ZERO
        } else if growth >= quiet_bytes {
            self.options.erasure_pause
        } else if self.erasures.has_bystanders {
            // However little they write, they would wait for the fsyncs of one scrub after another.
            quiet_pause
        } else {
            // Only the erasing partitions' own writers need the pause, so it grows with what they
            // write. One that would end the quiet within the longest pause moves the pause's end
            // faster than time passes.
            quiet_pause.mul_f64(growth as f64 / quiet_bytes as f64)
        }
    }

    fn begin_scrub(&mut self) {
        self.erasures.scrubbing = Some(std::mem::take(&mut self.erasures.waiting));
        self.erasures.sealed_bytes = self.wal.sealed_bytes();
        if std::mem::take(&mut self.erasures.has_removals) {
            self.subjects.request_copy();
        }
        self.checkpointer.request_rewrite();
        self.wal.renew();
        self.wal.set_checkpoint_requested(true);
    }
}
