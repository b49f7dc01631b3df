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
//! stores too. If the stamps differ, or the database is unreadable, the index is rebuilt from the
//! partition's messages.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use ringmesh_ring::Time;

use super::database::{Record, Snapshot, parse_file_name};
use super::durable::{DurableIndex, Frozen};
use super::loader::Loader;
use super::state::{Layers, STAMP_EMPTY};
use super::writer::{Writer, Written};
use crate::error::{Error, Result};
use crate::frame::Codec;
use crate::io::{Fs, Io, Queue};
use crate::options::Options;
use crate::types::PartitionId;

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
    /// The number of the next new file.
    next_file: Cell<u64>,
    /// The partitions that have a record which no index uses, for example because they were
    /// removed. The next checkpoint drops their rows.
    unclaimed: RefCell<BTreeSet<u64>>,
    in_flight: RefCell<Option<InFlight>>,
    /// See [`SubjectStore::request_copy`].
    is_copy_requested: Cell<bool>,
    /// The database could not be opened at startup.
    was_unreadable: bool,
}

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
    /// It blocks, and reads a few pages. If that fails, all indexes are rebuilt.
    pub(crate) fn open(
        io: &Io,
        codec: &Codec,
        options: &Options,
        directory: &Path,
        root: &[u8],
    ) -> Self {
        let opened = (!root.is_empty()).then(|| Snapshot::open(io.fs(), directory, codec, root));
        let snapshot = opened.and_then(|opened| {
            opened.inspect_err(|error| tracing::warn!("Rebuilding the subject index: {error}")).ok()
        });
        let current = snapshot.as_ref().map(|snapshot| snapshot.root.file_number);
        if let Err(error) = remove_files(io.fs(), directory, |number| Some(number) != current) {
            tracing::warn!("An unused file stays: {error}");
        }
        let unclaimed =
            snapshot.iter().flat_map(|snapshot| snapshot.records.keys().copied()).collect();
        // A seed may repeat across shards and restarts, but stamps and file ids should not.
        let salt =
            crc32c::crc32c_append(crc32c::crc32c(root), directory.as_os_str().as_encoded_bytes());
        let bytes = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
        Self(Rc::new(Shared {
            was_unreadable: !root.is_empty() && snapshot.is_none(),
            loader: Loader::new(io.clone(), bytes(options.cache_bytes), snapshot.map(Arc::new)),
            directory: directory.to_owned(),
            codec: codec.clone(),
            random: RefCell::new(fastrand::Rng::with_seed(options.seed ^ u64::from(salt) << 32)),
            overlay_bytes: Rc::default(),
            overlay_bytes_max: bytes(options.subject_overlay_bytes),
            next_file: Cell::new(current.map_or(1, |number| number + 1)),
            unclaimed: RefCell::new(unclaimed),
            in_flight: RefCell::default(),
            is_copy_requested: Cell::new(false),
        }))
    }

    /// The index of a partition whose last checkpoint has `stamp`. A new partition has the stamp 0.
    /// If the database does not have that state, the index is rebuilt.
    ///
    /// The first checkpoint drops the rows of all partitions that have no index by then.
    pub(crate) fn index(&self, partition: PartitionId, stamp: u64) -> DurableIndex {
        let record = self.record(partition, stamp);
        // Keep the partition's rows only if the index builds on them. An index that is empty or
        // must be rebuilt leaves any old rows to be dropped.
        if record.is_some() && stamp != STAMP_EMPTY {
            self.0.unclaimed.borrow_mut().remove(&partition.0);
        }
        let state =
            Layers::new(&self.0.loader, &self.0.overlay_bytes, partition, self.random(), record);
        DurableIndex { store: self.clone(), state: Rc::new(RefCell::new(state)) }
    }

    /// Retries a read that could not be started.
    pub(crate) fn poll(&self) {
        self.0.loader.poll();
    }

    /// When [`poll`](Self::poll) has work.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.0.loader.retry_at.get()
    }

    /// Whether the overlays take half their budget.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.0.overlay_bytes.get() >= self.0.overlay_bytes_max / 2
    }

    /// Whether the overlays are halfway from wanting a checkpoint to pausing the writers.
    pub(crate) fn is_nearly_congested(&self) -> bool {
        self.0.overlay_bytes.get() >= self.0.overlay_bytes_max / 4 * 3
    }

    /// Whether a checkpoint has work even if no partition has changed: the database holds the rows
    /// of a removed partition or an erased subject, or is encrypted with an old key. None of this
    /// is urgent.
    pub(crate) fn has_garbage(&self) -> bool {
        self.0.loader.snapshot.borrow().as_ref().is_some_and(|snapshot| {
            self.0
                .unclaimed
                .borrow()
                .iter()
                .any(|partition| snapshot.records.contains_key(partition))
                || snapshot.root.erasure_age > 0
                || snapshot.root.fingerprint != self.0.codec.fingerprint()
        })
    }

    /// Asks for the live rows to be copied to a new file. After a partition is removed, its
    /// subjects are still readable in dead rows and free pages. The larger the database, the more
    /// checkpoints may pass before the copy.
    pub(crate) fn request_copy(&self) {
        self.0.is_copy_requested.set(true);
    }

    /// Whether the database was written with a different encryption key than the current key.
    pub(crate) fn is_outdated(&self) -> bool {
        let snapshot = self.0.loader.snapshot.borrow();
        snapshot
            .as_ref()
            .is_some_and(|snapshot| snapshot.root.fingerprint != self.0.codec.fingerprint())
    }

    /// Whether the overlays exceed their budget, so that writers and rebuilds must pause. The end
    /// of the next checkpoint then wakes all partitions.
    pub(crate) fn is_congested(&self) -> bool {
        self.0.overlay_bytes.get() >= self.0.overlay_bytes_max
    }

    /// How often the database was given up as unreadable, which rebuilds all indexes.
    pub(crate) fn failures(&self) -> u64 {
        u64::from(self.0.was_unreadable) + self.0.loader.epoch.get()
    }

    /// How often an index has been searched for a single subject.
    pub(crate) fn lookups(&self) -> u64 {
        self.0.loader.lookups.get()
    }

    /// The estimated memory of the overlays and the cache.
    pub(crate) fn memory_bytes(&self) -> u64 {
        (self.0.overlay_bytes.get() + self.0.loader.cache.borrow().bytes()) as u64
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
            new_file_number: self.0.next_file.get(),
            new_file_id: self.random(),
            dropped: unclaimed.clone(),
            updates: Vec::new(),
            drops_erased: is_copy_requested,
        };
        frozen.retain(|frozen| add_update(&mut writer, frozen));
        let records = writer.snapshot.as_ref().map(|snapshot| &snapshot.records);
        writer
            .dropped
            .retain(|partition| records.is_some_and(|records| records.contains_key(partition)));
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
        if let Some(error) = &written.corruption
            && epoch == loader.epoch.get()
        {
            loader.discard(error);
        }
        let new = written.snapshot.as_ref().map(|snapshot| snapshot.root.file_number);
        // A writer that met corruption may have left a half-written new file. Its number counts as
        // used too, so that `retire` removes that file.
        let has_new_file = new == Some(self.0.next_file.get()) || written.corruption.is_some();
        self.0.next_file.update(|number| number + u64::from(has_new_file));
        // If the database was discarded as unreadable meanwhile, this checkpoint has built on it,
        // and so its result is closed instead of being used.
        let old = if epoch == loader.epoch.get() {
            loader.snapshot.replace(written.snapshot)
        } else {
            written.snapshot
        };
        self.retire(old, has_new_file);
        self.0.unclaimed.borrow_mut().retain(|partition| !unclaimed.contains(partition));
        for Frozen { state, freezes, stamp } in frozen {
            let mut state = state.borrow_mut();
            state.refresh();
            let record = self.record(state.source.partition, stamp);
            // A rollback or another freeze changes `freezes`. The checkpoint has then written
            // outdated changes, and `None` makes the index rebuild.
            let is_intact = state.freezes == freezes;
            state.set_base(if is_intact { record } else { None });
        }
    }

    #[cfg(test)]
    pub(super) fn loader(&self) -> &Loader {
        &self.0.loader
    }

    pub(super) fn random(&self) -> u64 {
        self.0.random.borrow_mut().u64(..)
    }

    /// Called when a partition's index is no longer used, so that the next checkpoint drops its
    /// rows.
    pub(super) fn release(&self, partition: PartitionId) {
        self.0.unclaimed.borrow_mut().insert(partition.0);
    }

    fn record(&self, partition: PartitionId, stamp: u64) -> Option<Record> {
        if stamp == STAMP_EMPTY {
            return Some(Record::default());
        }
        let snapshot = self.0.loader.snapshot.borrow();
        snapshot.as_ref()?.records.get(&partition.0).copied().filter(|record| record.stamp == stamp)
    }

    /// Closes `old`, a replaced read-only view of the database, on a worker thread. Also removes
    /// the files that are no longer in use.
    fn retire(&self, old: Option<Arc<Snapshot>>, has_new_file: bool) {
        let number = |snapshot: &Option<Arc<Snapshot>>| {
            snapshot.as_ref().map(|snapshot| snapshot.root.file_number)
        };
        let current = number(&self.0.loader.snapshot.borrow());
        let is_replaced = has_new_file || number(&old) != current;
        let next = self.0.next_file.get();
        // No file is obsolete, and dropping `old` here closes nothing, because it is absent or has
        // other references. So no worker is needed.
        if !is_replaced && old.as_ref().is_none_or(|old| Arc::strong_count(old) > 1) {
            return;
        }
        let directory = self.0.directory.clone();
        self.0.loader.io.spawn(Queue::Long, move |fs| {
            drop(old);
            if is_replaced {
                remove_files(fs, &directory, |number| number < next && Some(number) != current)?;
            }
            Ok(())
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
        // The index is empty or `frozen` is outdated, so drop the partition's rows instead of
        // updating them. If those rows may name a securely erased subject, the file must also be
        // copied, because dropped rows stay readable in it.
        writer.drops_erased |= !update.erased.is_empty() && state.base.stamp != STAMP_EMPTY;
        writer.dropped.insert(update.partition);
    }
    true
}

fn remove_files(fs: &Fs, directory: &Path, is_obsolete: impl Fn(u64) -> bool) -> Result<(), Error> {
    let names = fs.list(directory)?;
    let mut obsolete = names.iter().filter(|name| parse_file_name(name).is_some_and(&is_obsolete));
    obsolete.try_for_each(|name| fs.remove(&directory.join(name)))
}
