//! A shard's store: its durable partitions, and the WAL and checkpoints that they share.
//!
//! This file is the interface for the host. The store does not perform its I/O itself. It queues
//! file operations, which the host submits to the ring, and the host hands back their completions.
//! For example, a publish appends to a partition, and `take_dirty` names that partition. The host
//! appends the changes to the partition's Raft log, which is stored in the WAL, and `take_ops`
//! yields the WAL write. When the write has completed, `take_ready` names the partition, whose
//! entry is now durable.

mod checkpointer;
mod durable;
mod erasure;
mod read_only;
mod rotation;
mod schedule;
mod space;
#[cfg(test)]
mod tests;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use ringmesh_ring::{FileOp, FileOutcome, Op, RegisteredPool, Time, Token};

use self::durable::Durable;
pub(crate) use self::space::SharedSpace;
pub(crate) use self::watchdog::StalledStores;
use crate::checkpoint::Participant;
use crate::error::{Error, Result};
use crate::io::Queue;
use crate::partition::{Signals, take_all};
use crate::wal::{Log, WriteStats};
use crate::{Directory, Partition, PartitionId};

/// The storage of one shard. It is sans-io.
///
/// In each turn of the event loop, pass completions to [`complete`](Self::complete), serve
/// [`take_ready`](Self::take_ready) and [`take_dirty`](Self::take_dirty), call
/// [`end_turn`](Self::end_turn), and submit [`take_ops`](Self::take_ops).
pub struct Store {
    /// The queues through which partitions report that they have changes, or work to do.
    signals: Signals,
    /// What `take_ready` returns next.
    ready: BTreeSet<PartitionId>,
    /// `None` in a store without a disk.
    durable: Option<Box<Durable>>,
}

/// Whether a store should be given more data. Removals are always accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// The store accepts more data.
    Ok,
    /// Writers must pause until the disk catches up.
    Congested,
    /// New data must be rejected until space is freed.
    Full,
    /// Nothing becomes durable any more, until a restart.
    Failed(Error),
}

/// The counters of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Durable partitions.
    pub partitions: usize,
    /// WAL writes.
    pub wal_writes: WriteStats,
    /// The bytes of the WAL's files.
    pub wal_file_bytes: u64,
    /// The WAL bytes that a recovery would replay.
    pub wal_replay_bytes: u64,
    /// Completed checkpoints.
    pub checkpoints: u64,
    /// Reads for which the shard's thread had to block on the disk.
    pub blocking_reads: u64,
    /// Searches for a single subject in the subject index.
    pub subject_lookups: u64,
    /// The memory of the segment caches and the subject index.
    pub cache_bytes: u64,
    /// The part of that memory which holds changes to the subject index until a checkpoint.
    pub overlay_bytes: u64,
    /// How often the subject index was unreadable and had to be rebuilt.
    pub index_failures: u64,
    /// The free bytes of the file system, as last measured.
    pub free_bytes: u64,
    /// The memory of the caches of segment data.
    pub segment_cache_bytes: u64,
    /// The bytes that the background check for corruption has verified.
    pub scrubbed_bytes: u64,
}

/// A durable partition and its Raft log.
#[derive(Clone)]
struct Member {
    partition: Partition,
    log: Log,
}

type Members = BTreeMap<PartitionId, Member>;

impl Store {
    /// Recovers a shard's partitions, and blocks meanwhile. Each is at its last checkpoint, and its
    /// log has the later entries.
    ///
    /// # Errors
    /// If the files have another format or key, both copies of the manifest are lost, or the disk
    /// fails. A damaged WAL is no error, unless the options refuse missing data; see
    /// [`damage`](Self::damage).
    pub fn open(directory: &Directory, shard: usize, now: Time) -> Result<Self> {
        let signals = Signals::default();
        let durable = Durable::open(directory, shard, now, &signals)?;
        Ok(Self { signals, ready: BTreeSet::new(), durable: Some(Box::new(durable)) })
    }

    /// A store for volatile partitions only.
    #[must_use]
    pub fn without_disk() -> Self {
        Self { signals: Signals::default(), ready: BTreeSet::new(), durable: None }
    }

    /// The durable partitions, by id.
    #[must_use]
    pub fn partitions(&self) -> Vec<Partition> {
        self.durable
            .iter()
            .flat_map(|durable| durable.members.values())
            .map(|member| member.partition.clone())
            .collect()
    }

    /// A durable partition.
    #[must_use]
    pub fn partition(&self, id: PartitionId) -> Option<Partition> {
        Some(self.durable.as_ref()?.members.get(&id)?.partition.clone())
    }

    /// Creates an empty durable partition. It survives a crash once the WAL is durable up to its
    /// `log_mark`.
    ///
    /// # Panics
    /// If it exists, or the store has no disk.
    pub fn create(&mut self, id: PartitionId) -> Partition {
        let durable = self.durable.as_mut().expect("a durable partition needs a disk");
        assert!(!durable.members.contains_key(&id), "{id:?} exists");
        let member = durable.open_member(Log::create(&durable.wal, id), &self.signals);
        let member = member.expect("an empty image is valid");
        durable.members.entry(id).or_insert(member).partition.clone()
    }

    /// Removes a durable partition, if it exists. That survives a crash once the store
    /// [is durable](Self::is_durable), which can wait for the checkpoint that frees its space. Soon
    /// afterwards no file holds its data.
    pub fn remove(&mut self, id: PartitionId) {
        if let Some(durable) = &mut self.durable
            && let Some(member) = durable.members.remove(&id)
        {
            member.log.remove();
            durable.checkpointer.remove(member);
        }
    }

    /// Lets `take_dirty` and `take_ready` name a volatile partition too.
    pub fn attach(&self, partition: &Partition) {
        partition.attach(&self.signals);
    }

    /// The partitions with new changes, which the host must append to their logs.
    pub fn take_dirty(&mut self) -> Vec<PartitionId> {
        self.signals.take_dirty()
    }

    /// The partitions whose pending reads may now succeed, or more of whose log has become durable.
    pub fn take_ready(&mut self) -> Vec<PartitionId> {
        self.poll_partitions();
        take_all(&mut self.ready)
    }

    /// Does a bounded amount of background work. Call it after taking the partitions' changes.
    pub fn end_turn(&mut self, now: Time) {
        self.signals.free_some();
        if let Some(durable) = &self.durable {
            durable.io.set_now(now);
        }
        self.poll_partitions();
        if let Some(durable) = &mut self.durable {
            durable.end_turn();
        }
    }

    /// Appends the file operations to submit. Their tokens have the index
    /// [`TOKEN_INDEX`](crate::TOKEN_INDEX).
    pub fn take_ops(&mut self, now: Time, ops: &mut Vec<(Token, Op)>) {
        if let Some(durable) = &mut self.durable {
            durable.io.set_now(now);
            durable.wal.flush();
            durable.handle_errors();
            durable.io.take_ops(ops);
        }
    }

    /// Handles the completion of an operation from [`take_ops`](Self::take_ops).
    pub fn complete(&mut self, token: Token, outcome: FileOutcome) {
        if let Some(durable) = &mut self.durable {
            durable.io.complete(token, outcome);
            durable.wal.poll(|id| self.ready.extend([id]));
            durable.handle_errors();
        }
    }

    /// When the next turn is due at the latest. If there is work now, the time has already passed.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let has_ready = !self.ready.is_empty()
            || self.durable.as_ref().is_some_and(|durable| !durable.ready.is_empty());
        if has_ready { Some(Time::ZERO) } else { self.next_work() }
    }

    /// Whether no operation is in flight and none is due. After [`shut_down`](Self::shut_down) it
    /// means that the store may be dropped.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.durable.as_ref().is_none_or(|durable| {
            let is_up_to_date = !durable.checkpointer.is_running()
                && durable.wal.is_durable()
                && !durable.is_checkpoint_due();
            // A failed store never becomes up to date, and a full store may not, so do not wait for
            // that.
            durable.io.is_idle()
                && (is_up_to_date
                    || durable.failure.is_some()
                    || (durable.is_full() && !durable.is_checkpoint_due()))
        })
    }

    /// Whether all creations, removals and log writes so far are durable.
    ///
    /// It ignores log writes that wait for a snapshot, or for a direct write.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.durable.as_ref().is_none_or(|durable| durable.wal.is_durable())
    }

    /// Whether the store should be given more data.
    #[must_use]
    pub fn health(&self) -> Health {
        self.durable.as_ref().map_or(Health::Ok, |durable| durable.health())
    }

    /// Whether the disk is stalled: some store of the directory has waited 3 s for a write, and its
    /// writes have not become fast again since. A stalled store still accepts what its
    /// [`health`](Self::health) allows. Only the store that has noticed the stall schedules a turn
    /// when this value changes.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.durable.as_ref().is_some_and(|durable| durable.watchdog.is_stalled())
    }

    /// Whether the disk is so full that not even the WAL can be written, as when another program
    /// takes all space that becomes free. Nothing commits until there is room again. The log writes
    /// so far stay queued until then.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.durable.as_ref().is_some_and(|durable| durable.is_read_only())
    }

    /// The unreplicated partitions whose removals have run out of memory while no checkpoint fits
    /// on the disk. Their reads would wait behind those removals, so the caller should serve them
    /// as if the store were [read-only](Self::is_read_only). Other partitions are not affected.
    #[must_use]
    pub fn exhausted_partitions(&self) -> BTreeSet<PartitionId> {
        self.durable.as_ref().map(|durable| durable.subjects.exhausted()).unwrap_or_default()
    }

    /// Whether even removals must pause, because the disk is full and a checkpoint is overdue.
    ///
    /// Removals are written to the WAL too, and would use up the space that the checkpoint needs.
    #[must_use]
    pub fn must_pause(&self) -> bool {
        self.durable
            .as_ref()
            .is_some_and(|durable| durable.failure.is_none() && durable.is_using_up_margin())
    }

    /// The bytes of entries that a full disk takes before it [must pause](Self::must_pause).
    #[must_use]
    pub fn bytes_until_pause(&self) -> u64 {
        self.durable.as_ref().map_or(u64::MAX, |durable| durable.bytes_until_pause())
    }

    /// Whether the disk is so full that the partitions' tables must not grow much more. They may
    /// still change. A checkpoint would otherwise lack the space for the removals that empty the
    /// disk.
    #[must_use]
    pub fn is_tight(&self) -> bool {
        self.durable.as_ref().is_some_and(|durable| durable.space.is_tight())
    }

    /// The size of the largest message that fits on the disk. The caller must reject a larger one,
    /// which would stall the WAL.
    ///
    /// This is half of the estimated free space, because a message may be written both to the WAL
    /// and to its partition's own files.
    #[must_use]
    pub fn message_bytes_max(&self) -> u64 {
        self.durable
            .as_ref()
            .map_or(u64::MAX, |durable| durable.space.message_bytes_max(durable.writes()))
    }

    /// Asks the store to measure the free space again, in the first turn that ends a second or more
    /// after the last measurement. The store schedules no turn for this.
    ///
    /// A store that is not full measures only after writes. A caller that rejects every message
    /// because of [`message_bytes_max`](Self::message_bytes_max) writes nothing, and would never
    /// learn that an operator has freed space.
    pub const fn request_probe(&mut self) {
        if let Some(durable) = &mut self.durable {
            durable.space.request_probe();
        }
    }

    /// An estimate of the bytes that may still be appended before the disk is full.
    #[must_use]
    pub fn available_bytes(&self) -> u64 {
        self.durable.as_ref().map_or(u64::MAX, |durable| durable.available_bytes())
    }

    /// Reports the bytes of entries that are in the WAL, and have yet to take their space in
    /// segments. Call this before [`end_turn`](Self::end_turn), which may measure the disk.
    pub const fn set_unapplied_bytes(&mut self, bytes: u64) {
        if let Some(durable) = &mut self.durable {
            durable.unapplied_bytes = bytes;
        }
    }

    /// An estimate of the bytes of entries that this shard's followers may still accept before the
    /// disk is full, or, on a full disk, before it is [tight](Self::is_tight). It allows for the
    /// [unapplied](Self::set_unapplied_bytes) entries of all shards.
    #[must_use]
    pub fn room_for_entries(&self) -> u64 {
        self.durable.as_ref().map_or(u64::MAX, |durable| durable.room_for_entries())
    }

    /// Makes the store report [`Health::Full`] until `bytes` are
    /// [available](Self::available_bytes), but for that reason no longer than 10 s. The caller has
    /// turned down a write that did not fit, and needs the writer to learn why.
    pub fn await_room(&mut self, bytes: u64) {
        if let Some(durable) = &mut self.durable {
            durable.space.await_room(bytes);
        }
    }

    /// The damage that recovery found in the WAL. Each partition that it may affect reports
    /// [`Partition::is_damaged`], even after further restarts.
    #[must_use]
    pub fn damage(&self) -> &[Error] {
        self.durable.as_ref().map_or(&[], |durable| &durable.damage)
    }

    /// Sets the budgets of the caches and write buffers to the `scale` of those in the options.
    pub fn resize_caches(&mut self, scale: impl Fn(u64) -> u64) {
        if let Some(durable) = &mut self.durable {
            durable.wal_queue_bytes = scale(durable.options.wal_queue_bytes);
            durable.segments.set_cache_bytes(scale(durable.options.cache_bytes));
            durable.subjects.set_cache_bytes(scale(durable.options.cache_bytes));
        }
    }

    /// Sets whether the following calls may read files on the caller's thread.
    pub fn set_file_reads(&self, reads: crate::FileReads) {
        if let Some(durable) = &self.durable {
            durable.io.set_file_reads(reads);
        }
    }

    /// The store's counters.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.durable.as_ref().map_or_else(Stats::default, |durable| Stats {
            partitions: durable.members.len(),
            wal_writes: durable.wal.stats(),
            wal_file_bytes: durable.wal.footprint(),
            wal_replay_bytes: durable.wal.bytes_since(durable.checkpointer.shard.start),
            checkpoints: durable.schedule.checkpoints,
            index_failures: durable.subjects.failures(),
            cache_bytes: durable.segments.cached_bytes() + durable.subjects.memory_bytes(),
            overlay_bytes: durable.subjects.overlay_bytes(),
            blocking_reads: durable.io.blocking_reads(),
            subject_lookups: durable.subjects.lookups(),
            free_bytes: durable.space.free,
            segment_cache_bytes: durable.segments.cached_bytes(),
            scrubbed_bytes: durable.segments.scrubbed_bytes(),
        })
    }

    /// Visits the latencies of the WAL writes that have completed since the last call, fsync
    /// included. Call it after every [`take_ops`](Self::take_ops); only a few are kept.
    pub fn take_fsync_latencies(&mut self, visit: impl FnMut(Duration)) {
        if let Some(durable) = &self.durable {
            durable.wal.take_latencies(visit);
        }
    }

    /// Lets large WAL blocks be written from the ring's registered memory.
    pub fn set_registered_pool(&mut self, pool: RegisteredPool) {
        if let Some(durable) = &self.durable {
            durable.wal.set_registered_pool(pool);
        }
    }

    /// Whether all stored data is encrypted with the current key, so that the previous key is no
    /// longer needed to open the store.
    #[must_use]
    pub fn has_current_key(&self) -> bool {
        self.durable.as_ref().is_none_or(|durable| durable.rotation == rotation::Rotation::Done)
    }

    /// Starts a checkpoint as soon as possible.
    pub fn request_checkpoint(&mut self) {
        if let Some(durable) = &self.durable {
            durable.wal.set_checkpoint_requested(true);
        }
    }

    /// Starts a last checkpoint, so that the next start replays nothing. Keep driving the store
    /// until it [is idle](Self::is_idle).
    pub fn shut_down(&mut self) {
        if let Some(durable) = &mut self.durable {
            durable.close();
        }
    }

    /// Takes a checkpoint with blocking file operations, unless the disk is full or has failed.
    /// Afterwards, damage to the WAL can no longer destroy what has been written so far.
    ///
    /// The files that the store allocates ahead of their use are left to the next turn, because a
    /// server's first start waits for this call.
    pub fn checkpoint_blocking(&mut self, now: Time) {
        let is_awaited = |durable: &Durable, op: &Op| {
            !matches!(op, Op::File(FileOp::Job { queue: Queue::Allocation, .. }))
                || durable.wal.queued_bytes() > 0
        };
        let mut postponed = Vec::new();
        // A checkpoint includes only the partitions and Raft hard states that are already durable
        // in the WAL, so finish the WAL's writes first.
        self.run_selected(now, &mut postponed, is_awaited);
        self.request_checkpoint();
        self.run_selected(now, &mut postponed, is_awaited);
        if let Some(durable) = &self.durable {
            durable.io.return_ops(postponed);
        }
    }

    /// Runs turns at the time `now`, with blocking file operations, until nothing is left to do.
    pub fn run_blocking(&mut self, now: Time) {
        self.run_selected(now, &mut Vec::new(), |_, _| true);
    }

    /// Like [`run_blocking`](Self::run_blocking), but leaves operations in `queued` for as long as
    /// `selects` rejects them.
    fn run_selected(
        &mut self,
        now: Time,
        queued: &mut Vec<(Token, Op)>,
        selects: impl Fn(&Durable, &Op) -> bool,
    ) {
        loop {
            self.end_turn(now);
            self.take_ops(now, queued);
            let is_selected = |(_, op): &mut (Token, Op)| {
                self.durable.as_deref().is_some_and(|durable| selects(durable, op))
            };
            let ops: Vec<_> = queued.extract_if(.., is_selected).collect();
            if ops.is_empty() && self.next_work().is_none_or(|at| at > now) {
                return;
            }
            let Some(disk) = self.durable.as_ref().map(|durable| durable.io.fs().disk().clone())
            else {
                continue;
            };
            for (token, op) in ops {
                let Op::File(op) = op else { unreachable!("only file operations are queued") };
                self.complete(token, disk.run(op));
            }
        }
    }

    fn next_work(&self) -> Option<Time> {
        if self.signals.has_ready() || self.signals.has_garbage() {
            return Some(Time::ZERO);
        }
        self.durable.as_ref()?.next_deadline()
    }

    /// Lets the partitions that were signalled do their background work.
    fn poll_partitions(&mut self) {
        let mut signalled = self.signals.take_ready();
        if let Some(durable) = &mut self.durable {
            durable.segments.poll();
            signalled.extend(durable.io.take_ready());
            signalled.sort_unstable();
            signalled.dedup();
            for member in signalled.iter().filter_map(|id| durable.members.get(id)) {
                member.partition.poll();
            }
            self.ready.append(&mut durable.ready);
        }
        self.ready.extend(signalled);
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Store").field(&self.stats()).finish()
    }
}
