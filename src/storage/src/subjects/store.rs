//! What the subject indexes of a shard share: one database, one cache, and one memory budget.
//!
//! An index collects its changes in memory, in an overlay, until the shard's next checkpoint writes
//! them to the database.
//!
//! All indexes take part in the shard's checkpoint together:
//!
//! 1. Each changed partition freezes its index.
//! 2. `begin_checkpoint` collects the frozen changes into a `Writer`, which a worker thread runs.
//! 3. The checkpoint stores the database's new root in the manifest.
//! 4. `finish_checkpoint` switches reads to the new state of the database, and drops the frozen
//!    changes from memory.
//!
//! The database has one record per partition, with a stamp that the partition's own checkpoint
//! stores too. If the stamps differ and [`recovery`](super::recovery) cannot mend that, or if the
//! database is unreadable, the index is rebuilt from the partition's messages.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ringmesh_ring::Time;

use super::database::{Record, Snapshot};
use super::durable::{DurableIndex, Frozen};
use super::flush::Update;
use super::loader::Loader;
use super::merge::Merge;
use super::run::{Output, remove_files};
use super::state::{Layers, STAMP_EMPTY};
use super::writer::{Counters, Writer, Written, with_slack};
use crate::crc;
use crate::frame::Codec;
use crate::io::{Io, Queue};
use crate::options::Options;
use crate::types::{PartitionId, Pending, is_blocking};

/// A handle to the shared state. Its work on other threads completes through [`Io`], and then wakes
/// the partitions that wait for it.
#[derive(Clone)]
pub(crate) struct SubjectStore(Rc<Shared>);

struct Shared {
    loader: Rc<Loader>,
    directory: PathBuf,
    codec: Codec,
    random: RefCell<fastrand::Rng>,
    overlay_bytes: Rc<Cell<usize>>,
    overlay_bytes_max: usize,
    counters: Arc<Counters>,
    /// The merges that the next checkpoint continues.
    merges: RefCell<Vec<Merge>>,
    /// The free bytes of the disk, and how many of them the database must leave.
    free_bytes: Cell<u64>,
    kept_bytes: Cell<u64>,
    /// The partitions that have a record which no index uses, for example because they were
    /// removed. The next checkpoint drops their sections.
    unclaimed: RefCell<BTreeSet<u64>>,
    in_flight: RefCell<Option<InFlight>>,
    /// See [`SubjectStore::request_copy`].
    is_copy_requested: Cell<bool>,
    /// The database could not be opened at startup.
    was_unreadable: bool,
    /// The partitions whose rebuild or removals have paused, and when to wake them.
    paused: RefCell<BTreeSet<PartitionId>>,
    wake_at: Cell<Option<Time>>,
    outlook: Cell<Outlook>,
    /// See [`Store::exhausted_partitions`](crate::Store::exhausted_partitions). A rollback frees
    /// the memory only until the same removals are replayed, so a partition stays here until the
    /// outlook is normal again.
    exhausted: RefCell<BTreeSet<PartitionId>>,
}

/// Whether a checkpoint will relieve the overlays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outlook {
    Normal,
    /// The disk has no room for a checkpoint, even without the reserve. Further removals may make
    /// that room, by dropping segments that have yet to be written, so they get more memory.
    Starved,
    /// The store has failed or is read-only, or the partition has used up that memory too. The
    /// replay of an only replica must end all the same, so that its partition can be read.
    Hopeless,
}

/// A [starved](Outlook::Starved) shard's overlays may take this many times their budget. That is at
/// most a sixth of the server's memory.
const STARVED_FACTOR: usize = 4;
/// How often a partition is woken while it pauses.
const PAUSED_WAKE_INTERVAL: Duration = Duration::from_millis(500);

/// The checkpoint that was begun last.
struct InFlight {
    /// How often the database had been discarded as unreadable when the checkpoint began.
    epoch: u64,
    frozen: Vec<Frozen>,
    unclaimed: BTreeSet<u64>,
    is_copy_requested: bool,
}

impl SubjectStore {
    /// Opens the database in `directory`, which must exist, at the `root` of the last checkpoint.
    /// It blocks, and reads a footer of each run. If that fails, all indexes are rebuilt.
    pub(crate) fn open(
        io: &Io,
        codec: &Codec,
        options: &Options,
        directory: &Path,
        root: &[u8],
    ) -> Self {
        let opened = Snapshot::open(io.fs(), directory, codec, root)
            .inspect_err(|error| tracing::warn!("Rebuilding the subject index: {error}"));
        let was_unreadable = opened.is_err();
        let snapshot = opened.unwrap_or_default();
        if let Err(error) = remove_files(io.fs(), directory, |number| !snapshot.has_run(number)) {
            tracing::warn!("An unused file stays: {error}");
        }
        let unclaimed = snapshot.chains.keys().copied().collect();
        let last_run = snapshot.runs.iter().map(|run| run.name.number).max().unwrap_or(0);
        let counters = Counters { next_run: AtomicU64::new(last_run + 1), ..Counters::default() };
        // A seed may repeat across shards and restarts, but stamps and file ids should not.
        let salt = crc::extend_crc(crc::of(root), directory.as_os_str().as_encoded_bytes());
        let bytes = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
        Self(Rc::new(Shared {
            was_unreadable,
            loader: Loader::new(io.clone(), bytes(options.cache_bytes), snapshot),
            directory: directory.to_owned(),
            codec: codec.clone(),
            random: RefCell::new(fastrand::Rng::with_seed(options.seed ^ u64::from(salt) << 32)),
            overlay_bytes: Rc::default(),
            overlay_bytes_max: bytes(options.subject_overlay_bytes),
            counters: Arc::new(counters),
            merges: RefCell::default(),
            free_bytes: Cell::new(0),
            kept_bytes: Cell::new(0),
            exhausted: RefCell::default(),
            unclaimed: RefCell::new(unclaimed),
            in_flight: RefCell::default(),
            is_copy_requested: Cell::new(false),
            paused: RefCell::default(),
            wake_at: Cell::new(None),
            outlook: Cell::new(Outlook::Normal),
        }))
    }

    /// The index of a partition whose last checkpoint has `stamp`. A new partition has the stamp 0.
    /// If the database does not have that state, the index is rebuilt.
    ///
    /// The first checkpoint drops the sections of all partitions that have no index by then.
    pub(crate) fn index(&self, partition: PartitionId, stamp: u64) -> DurableIndex {
        let record = self.record(partition, stamp);
        // Keep the partition's sections only if the index builds on them. An index that is empty or
        // must be rebuilt leaves any old sections to be dropped.
        if record.is_some() && stamp != STAMP_EMPTY {
            self.0.unclaimed.borrow_mut().remove(&partition.0);
        }
        let state =
            Layers::new(&self.0.loader, &self.0.overlay_bytes, partition, self.random(), record);
        DurableIndex { store: self.clone(), state: Rc::new(RefCell::new(state)) }
    }

    /// Retries a read that could not be started, and wakes the partitions that have paused.
    pub(crate) fn poll(&self) {
        let loader = &self.0.loader;
        loader.poll();
        if self.0.wake_at.get().is_some_and(|at| at <= loader.io.now()) {
            self.wake_paused();
        }
    }

    fn wake_paused(&self) {
        self.0.wake_at.set(None);
        self.0.paused.take().into_iter().for_each(|partition| self.0.loader.wake(partition));
    }

    /// See [`Partition::may_remove`](crate::Partition::may_remove).
    ///
    /// A partition's overlay may be twice as large as the unused budget. That is the dynamic
    /// threshold of Choudhury and Hahne for shared buffers: a purge alone stops at two thirds, so
    /// the publishers and the smaller removals of other partitions go on. A partition that pauses
    /// has changes, and over half of the budget is used, so a checkpoint is due that relieves it.
    pub(crate) fn may_remove(
        &self,
        index: &DurableIndex,
        is_replicated: bool,
    ) -> Result<bool, Pending> {
        let state = index.state.borrow();
        let is_exhausted =
            || !is_replicated && self.0.exhausted.borrow().contains(&state.partition);
        let outlook = match self.0.outlook.get() {
            Outlook::Hopeless if is_replicated => Outlook::Starved,
            Outlook::Starved if is_exhausted() => Outlook::Hopeless,
            outlook @ (Outlook::Normal | Outlook::Starved | Outlook::Hopeless) => outlook,
        };
        let factor = if outlook == Outlook::Starved { STARVED_FACTOR } else { 1 };
        let budget = self.0.overlay_bytes_max.saturating_mul(factor);
        let unused = budget.saturating_sub(self.0.overlay_bytes.get());
        if !self.wants_checkpoint() || state.own_overlay_bytes() / 2 <= unused {
            Ok(true)
        } else if outlook == Outlook::Hopeless || is_blocking() {
            Ok(false)
        } else {
            if outlook == Outlook::Starved && !is_replicated {
                tracing::warn!(
                    "A stream serves only reads until its disk has room for a checkpoint"
                );
                self.0.exhausted.borrow_mut().insert(state.partition);
            }
            self.on_paused(state.partition);
            Err(Pending::UNSPECIFIED)
        }
    }

    pub(crate) fn exhausted(&self) -> BTreeSet<PartitionId> {
        self.0.exhausted.borrow().clone()
    }

    pub(crate) fn set_outlook(&self, outlook: Outlook) {
        self.0.outlook.set(outlook);
        if outlook == Outlook::Normal {
            self.0.exhausted.borrow_mut().clear();
        }
    }

    /// Wakes a partition after the next checkpoint, or soon in any case. On a full disk a rebuild
    /// pauses until there is room, and a reader that limits its wait can give up only if the
    /// partition is woken meanwhile.
    pub(crate) fn on_paused(&self, partition: PartitionId) {
        self.0.paused.borrow_mut().insert(partition);
        let at = self.0.loader.io.now() + PAUSED_WAKE_INTERVAL;
        self.0.wake_at.update(|earlier| earlier.or(Some(at)));
    }

    /// When [`poll`](Self::poll) has work.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.0.loader.retry_at.get().into_iter().chain(self.0.wake_at.get()).min()
    }

    /// Whether the overlays take half their budget.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.0.overlay_bytes.get() >= self.0.overlay_bytes_max / 2
    }

    /// Whether the overlays are halfway from wanting a checkpoint to pausing the writers.
    pub(crate) fn is_nearly_congested(&self) -> bool {
        self.0.overlay_bytes.get() >= self.0.overlay_bytes_max / 4 * 3
    }

    /// Whether a checkpoint has work even if no partition has changed: the database holds a removed
    /// partition or an erased subject, is encrypted with an old key, or has a run to save or to
    /// finish. None of this is urgent.
    pub(crate) fn has_garbage(&self) -> bool {
        let snapshot = self.0.loader.snapshot.borrow();
        self.0.unclaimed.borrow().iter().any(|partition| snapshot.chains.contains_key(partition))
            || snapshot.erasure_age > 0
            || snapshot.sizes.unsaved > 0
            || snapshot.is_outdated(&self.0.codec)
            || !self.0.merges.borrow().is_empty()
    }

    /// Whether a checkpoint could save the unsaved runs, or continue a merge. That frees memory or
    /// space, so a pause should be used for it.
    pub(crate) fn can_catch_up(&self) -> bool {
        let unsaved = self.0.loader.snapshot.borrow().sizes.unsaved;
        let room = self.0.free_bytes.get().saturating_sub(self.0.kept_bytes.get());
        (unsaved > 0 && room >= 2 * with_slack(unsaved)) || !self.0.merges.borrow().is_empty()
    }

    /// Whether the last checkpoint has found no room for some changes.
    pub(crate) fn has_unsaved(&self) -> bool {
        self.0.loader.snapshot.borrow().sizes.unsaved > 0
    }

    /// The free space that the database needs beyond its files, so that all messages can be removed.
    ///
    /// Removals add tombstones, and only a merge of all runs frees space. The more tombstones there
    /// are, the less that merge writes, so both together take about the size of the live entries.
    /// What a merge has written so far is no longer free, and must not count twice.
    pub(crate) fn margin_bytes(&self) -> u64 {
        let sizes = self.0.loader.snapshot.borrow().sizes;
        // An entry takes about a sixth of its memory in a run, and as much again in the margin.
        let unwritten = sizes.unsaved + self.0.overlay_bytes.get() as u64 / 3;
        let merging = self.0.counters.merging_bytes.load(Ordering::Relaxed);
        (sizes.merged + sizes.merged / 8 + unwritten).saturating_sub(merging)
    }

    /// Reports the free bytes of the disk, and how many of them the WAL and the manifest need.
    pub(crate) fn set_free_space(&self, free_bytes: u64, kept_bytes: u64) {
        self.0.free_bytes.set(free_bytes);
        self.0.kept_bytes.set(kept_bytes);
    }

    /// While the disk is slow, all reads are left to worker threads.
    pub(crate) fn set_disk_slow(&self, is_slow: bool) {
        self.0.loader.is_disk_slow.set(is_slow);
    }

    /// Asks for all runs to be merged. After a partition is removed, its subjects are still
    /// readable in its dead sections. The larger the database, the more checkpoints may pass before
    /// the merge.
    pub(crate) fn request_copy(&self) {
        self.0.is_copy_requested.set(true);
    }

    /// Whether the database was written with a different encryption key than the current key.
    pub(crate) fn is_outdated(&self) -> bool {
        self.0.loader.snapshot.borrow().is_outdated(&self.0.codec)
    }

    /// Whether the overlays or the unsaved runs exceed their budget, so that writers and rebuilds
    /// must pause. The end of the next checkpoint then wakes all partitions.
    pub(crate) fn is_congested(&self) -> bool {
        self.0.overlay_bytes.get() >= self.0.overlay_bytes_max
            || self.0.loader.snapshot.borrow().sizes.unsaved >= self.0.overlay_bytes_max as u64
    }

    /// How often the database was given up as unreadable, which rebuilds all indexes.
    pub(crate) fn failures(&self) -> u64 {
        u64::from(self.0.was_unreadable) + self.0.loader.epoch.get()
    }

    /// How often an index has been searched for a single subject.
    pub(crate) fn lookups(&self) -> u64 {
        self.0.loader.lookups.get()
    }

    pub(crate) fn set_cache_bytes(&self, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.0.loader.cache.borrow_mut().set_bytes_max(bytes);
    }

    /// The estimated memory of the overlays.
    pub(crate) fn overlay_bytes(&self) -> u64 {
        self.0.overlay_bytes.get() as u64
    }

    /// The estimated memory of the overlays, the unsaved runs and the cache.
    pub(crate) fn memory_bytes(&self) -> u64 {
        (self.0.overlay_bytes.get() + self.0.loader.cache.borrow().bytes()) as u64
            + self.0.loader.snapshot.borrow().sizes.unsaved
    }

    /// Prepares the `Writer` of a checkpoint. The previous checkpoint must have ended, finished or
    /// not.
    pub(crate) fn begin_checkpoint(&self, mut frozen: Vec<Frozen>) -> Writer {
        let unclaimed = self.0.unclaimed.borrow().clone();
        // If the previous checkpoint never finished, it has failed, and this checkpoint takes over
        // its request for a copy.
        let is_copy_requested = self.0.is_copy_requested.take()
            || self.0.in_flight.borrow().as_ref().is_some_and(|failed| failed.is_copy_requested);
        let mut writer = Writer {
            directory: self.0.directory.clone(),
            codec: self.0.codec.clone(),
            snapshot: self.0.loader.snapshot.borrow().clone(),
            merges: self.0.merges.take(),
            counters: self.0.counters.clone(),
            random: fastrand::Rng::with_seed(self.random()),
            overlay_bytes_max: self.0.overlay_bytes_max as u64,
            kept_bytes: self.0.kept_bytes.get(),
            dropped: unclaimed.clone(),
            updates: Vec::new(),
            drops_erased: is_copy_requested,
        };
        frozen.retain(|frozen| add_update(&mut writer, frozen));
        let epoch = self.0.loader.epoch.get();
        self.0.in_flight.replace(Some(InFlight { epoch, frozen, unclaimed, is_copy_requested }));
        writer
    }

    /// Completes the checkpoint that was begun last. The manifest must durably have its root.
    pub(crate) fn finish_checkpoint(&self, written: Written) {
        let InFlight { epoch, frozen, unclaimed, .. } =
            self.0.in_flight.take().expect("a checkpoint was begun");
        let loader = &self.0.loader;
        if self.is_congested() {
            loader.wake_all();
        }
        self.wake_paused();
        let is_over =
            |snapshot: &Snapshot| snapshot.sizes.unsaved >= self.0.overlay_bytes_max as u64;
        if is_over(&written.snapshot) && !is_over(&loader.snapshot.borrow()) {
            tracing::warn!(
                "The disk has no room for the subject index. If a stream's index is being rebuilt, \
                 its reads by subject wait until you free some space"
            );
        }
        if let Some(error) = &written.failure
            && epoch == loader.epoch.get()
        {
            loader.discard(error);
        }
        // If the database was discarded meanwhile, this checkpoint has built on it, and so its
        // result is closed instead of being used.
        if epoch == loader.epoch.get() {
            self.0.merges.replace(written.merges);
            self.retire(loader.replace_snapshot(written.snapshot));
        } else {
            self.0.counters.merging_bytes.store(0, Ordering::Relaxed);
            self.retire((written.snapshot, written.merges));
        }
        self.0.unclaimed.borrow_mut().retain(|partition| !unclaimed.contains(partition));
        for Frozen { state, freezes, stamp } in frozen {
            let mut state = state.borrow_mut();
            state.refresh();
            let record = self.record(state.partition, stamp);
            // A rollback or another freeze changes `freezes`. The checkpoint has then written
            // outdated changes, and `None` makes the index rebuild.
            let is_intact = state.freezes == freezes;
            if !is_intact {
                self.release(state.partition, stamp);
            }
            state.set_base(if is_intact { record } else { None });
        }
    }

    /// Adds an unsaved run outside of a checkpoint, and returns the partition's new record. `None`
    /// if the saved runs are unreadable, or if no checkpoint would have left so much unsaved.
    pub(super) fn add_unsaved(&self, update: &Update) -> Option<Record> {
        let mut snapshot = Snapshot::clone(&self.0.loader.snapshot.borrow());
        let mut out = Output::in_memory(self.0.counters.next_run.fetch_add(1, Ordering::Relaxed));
        let written = update.write(snapshot.chains.get(&update.partition), &mut out);
        let run = written.and_then(|()| out.finish());
        snapshot.runs.push(run.inspect_err(|error| self.0.loader.discard(error)).ok()?);
        let mut stamps = snapshot.stamps();
        stamps.insert(update.partition, update.stamp);
        snapshot.link(stamps);
        let fits = snapshot.sizes.unsaved < 2 * self.0.overlay_bytes_max as u64;
        self.0.loader.replace_snapshot(snapshot);
        self.record(PartitionId(update.partition), update.stamp).filter(|_| fits)
    }

    pub(super) fn loader(&self) -> &Loader {
        &self.0.loader
    }

    pub(super) fn random(&self) -> u64 {
        self.0.random.borrow_mut().u64(..)
    }

    /// Called when a partition's index is no longer used, so that the next checkpoint drops its
    /// sections. If they do not have the index's `stamp`, they belong to a successor with its id.
    pub(super) fn release(&self, partition: PartitionId, stamp: u64) {
        if stamp != STAMP_EMPTY && self.record(partition, stamp).is_some() {
            self.0.unclaimed.borrow_mut().insert(partition.0);
        }
    }

    fn record(&self, partition: PartitionId, stamp: u64) -> Option<Record> {
        if stamp == STAMP_EMPTY {
            return Some(Record::default());
        }
        let snapshot = self.0.loader.snapshot.borrow();
        Some(snapshot.chains.get(&partition.0)?.record()).filter(|record| record.stamp == stamp)
    }

    /// Drops `old` on a worker thread, and removes the files that are no longer in use.
    fn retire(&self, old: impl Send + 'static) {
        let snapshot = self.0.loader.snapshot.borrow();
        let runs = snapshot.runs.iter().map(|run| run.name.number);
        let merges = self.0.merges.borrow();
        let used: Vec<_> = runs.chain(merges.iter().map(|it| it.output.name.number)).collect();
        let next = self.0.counters.next_run.load(Ordering::Relaxed);
        // The database has never had a run.
        if next == 1 {
            return;
        }
        let directory = self.0.directory.clone();
        self.0.loader.io.spawn(Queue::Long, move |fs| {
            drop(old);
            remove_files(fs, &directory, |number| number < next && !used.contains(&number))
        });
    }
}

/// Adds a frozen index to the checkpoint's `writer`. Returns whether the checkpoint changes the
/// index.
fn add_update(writer: &mut Writer, frozen: &Frozen) -> bool {
    let mut state = frozen.state.borrow_mut();
    state.refresh();
    // False if the index has been rolled back or frozen again since `frozen` was taken.
    let is_intact = state.freezes == frozen.freezes;
    if is_intact && frozen.stamp == state.base.stamp && state.frozen.is_empty() {
        return false;
    }
    let update = state.update(frozen.stamp);
    if is_intact && frozen.stamp != STAMP_EMPTY {
        writer.updates.push(update);
    } else {
        // The index is empty or `frozen` is outdated, so drop the partition's sections instead of
        // adding one. If they may name a securely erased subject, all runs must also be merged,
        // because dead sections stay readable.
        writer.drops_erased |= !update.erased.is_empty() && state.base.stamp != STAMP_EMPTY;
        writer.dropped.insert(update.partition);
    }
    true
}
