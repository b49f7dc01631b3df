//! The part of a `Store` that needs a disk. A store whose partitions are all in memory does not
//! have it.
//!
//! `Durable` owns what the shard's durable partitions share: the WAL, the caches of their segments,
//! the database of their subject indexes, and the checkpointer. This file opens these parts, drives
//! them once per turn, and sums up their state as the store's `Health`. The modules `schedule`,
//! `erasure` and `rotation` add the methods for checkpoints, secure erasure and key rotation.

use std::collections::BTreeSet;
use std::time::Duration;

use ringmesh_ring::Time;

use super::checkpointer::Checkpointer;
use super::erasure::Erasures;
use super::read_only::WalRoom;
use super::rotation::Rotation;
use super::schedule::Schedule;
use super::space::{Limit, Space, Writes};
use super::watchdog::Watchdog;
use super::{Health, Member, Members};
use crate::error::{Error, Result};
use crate::io::{Fs, Io, Waiver};
use crate::manifest::Manifest;
use crate::partition::Signals;
use crate::segments::SegmentStore;
use crate::subjects::SubjectStore;
use crate::wal::{Log, Recovered, Wal};
use crate::{Directory, Options, Partition, PartitionId};

/// Once a WAL write has been in flight this long, the disk counts as slow, and all reads move to
/// worker threads. Even starting a read on a hung disk can block the shard.
const SLOW_WRITE: Duration = Duration::from_millis(50);

pub(super) struct Durable {
    pub(super) io: Io,
    pub(super) options: Options,
    pub(super) wal: Wal,
    /// [`Options::wal_queue_bytes`], or less while the server is short of memory.
    pub(super) wal_queue_bytes: u64,
    pub(super) segments: SegmentStore,
    pub(super) subjects: SubjectStore,
    pub(super) checkpointer: Checkpointer,
    pub(super) schedule: Schedule,
    pub(super) erasures: Erasures,
    pub(super) rotation: Rotation,
    pub(super) space: Space,
    pub(super) wal_room: WalRoom,
    /// See [`Store::set_unapplied_bytes`](crate::Store::set_unapplied_bytes).
    pub(super) unapplied_bytes: u64,
    pub(super) watchdog: Watchdog,
    /// The durable partitions, each with its Raft log.
    pub(super) members: Members,
    /// Partitions that `Store::take_ready` must report to its caller, although they have no
    /// background work to poll.
    pub(super) ready: BTreeSet<PartitionId>,
    /// The corruption that recovery has found and survived.
    pub(super) damage: Vec<Error>,
    /// The error after which nothing becomes durable any more, until a restart.
    pub(super) failure: Option<Error>,
    /// See [`Self::hurry_late_checkpoint`].
    waiver: Option<Waiver>,
}

impl Durable {
    pub(super) fn open(
        directory: &Directory,
        shard: usize,
        now: Time,
        signals: &Signals,
    ) -> Result<Self> {
        let io = Io::with_io_bound(directory.disk.clone(), directory.io_bound.clone());
        let path = directory.shard_directory(shard);
        io.set_now(now);
        let codec = &directory.codec;
        let options = &directory.options;
        let (mut manifest, mut recovered, damage) = recover(directory, shard)?;
        let space = Space::open(&io, directory, &path, manifest.state_bytes())?;
        if let Some(bytes) = space.missing_wal_bytes() {
            match manifest.release_space(io.fs(), bytes) {
                // A copy-on-write file system can lack the space even to truncate a file.
                Err(error) if error.is_disk_full() => io.report(error),
                result => result?,
            }
        }
        // A scrub destroys erased data and data under an old key. A removed partition needs a scrub
        // too: its entries are never applied, so we cannot see whether they include an erasure.
        let needs_scrub = manifest.shard().needs_scrub
            || manifest.was_outdated()
            || recovered.is_outdated
            || !recovered.removed.is_empty();
        let wal = Wal::resume(&io, codec, options, &mut recovered)?;
        let subjects =
            SubjectStore::open(&io, codec, options, &path, &manifest.shard().subjects_root);
        let mut store = Self {
            segments: SegmentStore::new(&io, codec.clone(), options)?,
            checkpointer: Checkpointer::new(&io, &wal, &subjects, manifest),
            schedule: Schedule::default(),
            erasures: Erasures::default(),
            rotation: Rotation::Done,
            space,
            wal_room: WalRoom::Available,
            wal_queue_bytes: options.wal_queue_bytes,
            unapplied_bytes: 0,
            watchdog: Watchdog::new(directory.stalled_stores.clone()),
            options: options.clone(),
            members: Members::new(),
            ready: BTreeSet::new(),
            failure: None,
            waiver: None,
            io,
            wal,
            subjects,
            damage,
        };
        store.open_partitions(recovered, signals)?;
        let shards = directory.shards();
        store.segments.remove_orphans(move |id: PartitionId| id.shard(shards) == shard);
        if directory.accepts_missing_data {
            store.segments.salvage_missing()?;
            // Until a checkpoint has recorded the losses, the next start would ask again.
            store.wal.set_checkpoint_requested(true);
        }
        if needs_scrub {
            store.resume_scrub();
        }
        if options.encryption.is_some() && store.has_outdated_files() {
            store.rotation = Rotation::Rewriting(now);
        }
        Ok(store)
    }

    fn open_partitions(&mut self, recovered: Recovered, signals: &Signals) -> Result<()> {
        // The WAL says that these partitions were removed, but the manifest still lists them. Open
        // them only so that the next checkpoint can destroy their data.
        for log in recovered.removed {
            let log = Log::resume(&self.wal, log);
            log.forget();
            let member = self.open_member(log, signals)?;
            self.checkpointer.remove(member);
        }
        for (id, log) in recovered.logs {
            let member = self.open_member(Log::resume(&self.wal, log), signals)?;
            self.members.insert(id, member);
            // The partition's subject index may have to be rebuilt.
            signals.mark_ready(id);
        }
        Ok(())
    }

    pub(super) fn open_member(&mut self, log: Log, signals: &Signals) -> Result<Member> {
        let partition = log.with_image(|image| {
            Partition::durable(log.clone(), &mut self.segments, &self.subjects, signals, image)
        })?;
        Ok(Member { partition, log })
    }

    pub(super) fn end_turn(&mut self) {
        self.handle_errors();
        self.subjects.poll();
        if self.failure.is_none() {
            self.space.set_index_bytes(self.subjects.margin_bytes());
            self.space.poll(self.writes());
            let (free_bytes, kept_bytes) = self.space.for_index();
            self.subjects.set_free_space(free_bytes, kept_bytes);
            self.wal.limit_file_size(self.wal_file_bytes_limit());
            // A direct write puts messages straight into a segment, and later log entries wait for
            // it. If it were stuck on a full disk, it would hold up the removals that free space.
            // `Space::checkpoint_bytes` shrinks with the free space, so the disk counts as nearly
            // full once that value is below a quarter of the configured value.
            let has_space = self.space.checkpoint_bytes() >= self.options.checkpoint_bytes / 4;
            // An entry with a direct write always waits for an fsync, which would defeat the sync
            // interval.
            let always_syncs = self.options.sync_interval.is_none();
            self.segments.allow_direct_writes(has_space && always_syncs && !self.is_full());
            self.segments.set_free_bytes(self.space.free_for_compaction());
            self.segments.set_disk_full(self.is_full());
            self.wal.poll_files();
            self.track_wal_room();
            // The watchdog probes for a stalled disk by writing an empty block to the WAL.
            let may_probe = !self.is_full() && !self.schedule.is_closing;
            self.watchdog.poll(&self.io, &self.wal, may_probe);
            let pending_since = self.wal.stats().pending_since;
            let is_late = pending_since.is_some_and(|at| at + SLOW_WRITE <= self.io.now());
            let is_slow = is_late || self.watchdog.is_stalled();
            self.segments.set_disk_slow(is_slow);
            self.subjects.set_disk_slow(is_slow);
            self.maintain();
            self.advance_rotation();
            self.segments.end_turn();
        }
        self.subjects.set_outlook(self.outlook());
        self.serve_awaited_probe();
        self.hurry_late_checkpoint();
    }

    /// See [`Partition::await_probe`]. Nobody waits for a disk that has failed or is stalled.
    fn serve_awaited_probe(&mut self) {
        let is_hopeless = self.failure.is_some() || self.watchdog.is_stalled();
        self.segments.set_measured_at(if is_hopeless {
            self.io.now()
        } else {
            self.space.measured_at
        });
        if self.segments.awaits_probe() {
            self.space.probe_now(self.writes());
        }
    }

    /// Lifts the bound on background I/O while a checkpoint runs, and the shard is halfway from
    /// starting a checkpoint to pausing its writers. Within the bound, 100 MB take 2 s on a disk
    /// that responds in 10 ms. A pause for the rest of that time
    /// would hurt publishers more than a full queue at the disk does.
    fn hurry_late_checkpoint(&mut self) {
        let is_late = self.failure.is_none()
            && self.checkpointer.is_running()
            && (self.backlog_bytes() >= 2 * self.space.checkpoint_bytes()
                || self.subjects.is_nearly_congested());
        if is_late != self.waiver.is_some() {
            self.waiver = is_late.then(|| self.io.fs().io_bound().waive());
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        if self.io.has_output() || self.wal.can_write() {
            return Some(Time::ZERO);
        }
        if self.failure.is_some() {
            return self.subjects.next_deadline();
        }
        let retry = self.wal.retry_at().filter(|at| *at > self.io.now());
        let retry = retry.into_iter().chain(self.subjects.next_deadline()).min();
        let maintenance = self.next_maintenance().into_iter().chain(self.rotation_deadline()).min();
        let sample = self.watchdog.next_deadline(&self.io);
        let wal = self.wal.next_deadline();
        [maintenance, wal, self.space.next_deadline(), self.segments.next_deadline(), retry, sample]
            .into_iter()
            .flatten()
            .min()
    }

    pub(super) fn health(&self) -> Health {
        if let Some(error) = &self.failure {
            return Health::Failed(error.clone());
        }
        if self.is_full() {
            return Health::Full;
        }
        let is_congested = self.is_backlogged()
            || self.available_bytes() == 0
            || self.subjects.is_congested()
            || self.wal.queued_bytes() >= self.space.checkpoint_bytes().min(self.wal_queue_bytes)
            || self.segments.unflushed_bytes() >= 2 * self.segments.cache_bytes();
        if is_congested { Health::Congested } else { Health::Ok }
    }

    /// Whether the disk is out of space. The store also counts as full while the WAL waits to retry
    /// a write or the creation of a file, even if the cause is another, such as a lack of memory.
    pub(super) fn is_full(&self) -> bool {
        self.space.is_full || self.wal.retry_at().is_some()
    }

    pub(super) fn available_bytes(&self) -> u64 {
        self.space.available(self.writes())
    }

    pub(super) fn room_for_entries(&self) -> u64 {
        let limit = if self.is_full() { Limit::Tight } else { Limit::Full };
        self.space.room_for_entries(self.writes(), limit)
    }

    pub(super) fn writes(&self) -> Writes {
        Writes {
            appended: self.wal.appended_bytes() + self.segments.unlogged_bytes(),
            unflushed: self.wal.queued_bytes() + self.segments.unflushed_bytes(),
            unapplied: self.unapplied_bytes,
        }
    }

    pub(super) fn handle_errors(&mut self) {
        for error in self.io.take_errors() {
            if error.is_disk_full() {
                if !self.space.is_full {
                    tracing::warn!("Storage rejects writes: {error}");
                }
                self.space.on_disk_full();
            } else if self.failure.is_none() {
                tracing::error!("Storage has failed, and needs a restart: {error}");
                self.wal.fail();
                self.watchdog.clear();
                self.failure = Some(error);
            }
        }
    }
}

/// Recovers a shard. If the WAL is damaged, the entries that could be saved are moved to a new WAL.
/// The same happens if the WAL is unencrypted and the store now has a key.
fn recover(directory: &Directory, shard: usize) -> Result<(Manifest, Recovered, Vec<Error>)> {
    let fs = Fs::with_io_bound(directory.disk.clone(), directory.io_bound.clone());
    let path = directory.shard_directory(shard);
    let (mut manifest, mut recovered) = directory.recover(&fs, &path)?;
    let mut damage = directory.damage.clone();
    if !recovered.damage.is_empty() || manifest.predates_key() {
        damage.append(&mut recovered.damage);
        directory.rebuild(&path, Some(&manifest), &recovered.logs.values().collect::<Vec<_>>())?;
        drop(recovered);
        (manifest, recovered) = directory.recover(&fs, &path)?;
    }
    // Any damage that is left is in the WAL that was just rebuilt, so give up.
    match recovered.damage.pop() {
        Some(error) => Err(error),
        None => Ok((manifest, recovered, damage)),
    }
}
