//! Writes a checkpoint's changes to the subject database. This runs on a worker thread.
//!
//! The changes become a new run. The writer then merges the newest runs if they have grown to three
//! times the run before them, so that a lookup has few runs to search. It merges all runs in order
//! to:
//!
//! - return space, once there is more garbage than live entries;
//! - encrypt them with the current key, after a key rotation;
//! - destroy the name of an erased subject.
//!
//! That is expensive, so after an erasure it waits one checkpoint for every 16 MiB of live entries.
//! With 40 MiB, it begins at the third checkpoint, counting the checkpoint that has the erasure.
//!
//! A full disk never fails the writer, because only a checkpoint can free space. A merge waits for
//! room, and a run that does not fit stays in memory, unsaved. The store's margin makes that rare.
//! If unsaved runs outgrow their budget, the writer gives up the whole database. That frees its
//! files, and the indexes are rebuilt without their garbage.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::database::{Kind, Sizes, Snapshot};
use super::flush::Update;
use super::merge::Merge;
use super::run::{Output, Reader, Run, remove_files};
use super::table;
use crate::error::{Error, Result};
use crate::frame::Codec;
use crate::io::Fs;

/// Everything that the worker thread needs to write one checkpoint's changes.
pub(crate) struct Writer {
    pub(super) directory: PathBuf,
    pub(super) codec: Codec,
    pub(super) snapshot: Arc<Snapshot>,
    /// The unfinished merges. Each has newer inputs than the merge before it.
    pub(super) merges: Vec<Merge>,
    pub(super) counters: Arc<Counters>,
    /// The source of file ids.
    pub(super) random: fastrand::Rng,
    /// The budget of the overlays. It also limits the unsaved runs, and scales the work on merges.
    pub(super) overlay_bytes_max: u64,
    /// The free space that the database must leave to the WAL and the manifest.
    pub(super) kept_bytes: u64,
    /// The partitions whose sections are to be dropped, before the updates.
    pub(super) dropped: BTreeSet<u64>,
    pub(super) updates: Vec<Update>,
    /// Dead sections hold subjects that must be destroyed: a partition was removed, or a message
    /// was erased from a partition that is now empty.
    pub(super) drops_erased: bool,
}

/// What the shard learns from a writer even if its checkpoint has not ended, or has failed.
#[derive(Default)]
pub(super) struct Counters {
    /// The number of the next new run.
    pub(super) next_run: AtomicU64,
    /// The size of the outputs of the unfinished merges.
    pub(super) merging_bytes: AtomicU64,
}

/// The new state of the database. It is durable, but has no effect until its root is in the
/// manifest.
pub(crate) struct Written {
    root: Vec<u8>,
    pub(super) snapshot: Snapshot,
    pub(super) merges: Vec<Merge>,
    /// Why the database must be discarded. The checkpoint is valid without it.
    pub(super) failure: Option<Error>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Medium {
    Disk,
    Memory,
}

/// A run is merged with all newer runs once they are this many times as large. Four runs of one
/// size thus become one, and ten times the subjects cost each subject less than two more writes.
const GROWTH: u64 = 3;
/// Runs and garbage are small if they take less than the overlays' budget divided by this: 64 KiB.
/// Small runs are merged at once, and a little garbage is no reason to merge.
const SMALL_FRACTION: u64 = 1024;
/// For each byte that it adds or has to save, a checkpoint may merge this many, so that merges keep up.
const MERGED_PER_ADDED: u64 = 16;
/// A merge reports its size after this many bytes of entries.
const STEP_BYTES: u64 = 256 << 10;
/// After an erasure, the merge waits one checkpoint for each this many bytes of live entries. That
/// bounds the average amount of merging per checkpoint.
const ERASURE_BYTES: u64 = 16 << 20;

impl Writer {
    /// Writes and syncs the changes. After an error the previous root is still valid.
    pub(crate) fn run(mut self, fs: &Fs) -> Result<Written> {
        let mut result = self.write(fs, Medium::Disk);
        if result.as_ref().is_err_and(Error::is_disk_full) {
            self.merges.clear();
            result = self.write(fs, Medium::Memory);
        }
        self.report_merges();
        match result {
            Ok(snapshot) => {
                Ok(Written { root: snapshot.root(), snapshot, merges: self.merges, failure: None })
            }
            // The index can be rebuilt from the messages, so it must not fail the checkpoint.
            Err(error @ (Error::Corruption { .. } | Error::DiskFull { .. })) => Ok(Written {
                root: Vec::new(),
                snapshot: Snapshot::default(),
                merges: Vec::new(),
                failure: Some(error),
            }),
            Err(error) => Err(error),
        }
    }

    fn write(&mut self, fs: &Fs, medium: Medium) -> Result<Snapshot> {
        let mut snapshot = Snapshot::clone(&self.snapshot);
        // The runs that the merges were reading are gone if the database has been discarded.
        self.merges.retain(|merge| snapshot.has_run(merge.inputs[0]));
        // A failed attempt leaves files, whose space this attempt may need.
        self.remove_unused_files(fs)?;
        let added_bytes = self.add_run(fs, &mut snapshot, medium)?;
        self.drop_dead_runs(&mut snapshot);
        self.note_erasures(&mut snapshot)?;
        let new_bytes = added_bytes + snapshot.sizes.unsaved;
        let mut budget = self.overlay_bytes_max / 2 + MERGED_PER_ADDED * new_bytes;
        if self.must_destroy(&snapshot) {
            // The erasure from a small index is complete with its checkpoint.
            budget += 4 * ERASURE_BYTES;
        }
        self.merge(fs, &mut snapshot, medium, budget)?;
        let Sizes { unsaved, garbage, .. } = snapshot.sizes;
        // Without garbage, a rebuild would need the same space again. The unsaved runs then come
        // from a rebuild or from publishes, both of which pause.
        if unsaved >= self.overlay_bytes_max && garbage >= self.overlay_bytes_max / 4 {
            return Err(Error::DiskFull { path: self.directory.clone() });
        }
        let new = snapshot.runs.iter().filter(|run| !self.snapshot.has_run(run.name.number));
        let files: Vec<_> = new.filter_map(|run| run.file()).collect();
        files.iter().try_for_each(|file| file.sync())?;
        if !files.is_empty() {
            fs.sync_directory(&self.directory)?;
        }
        Ok(snapshot)
    }

    /// Removes the files that neither the last checkpoint nor a merge has.
    fn remove_unused_files(&self, fs: &Fs) -> Result<()> {
        remove_files(fs, &self.directory, |number| {
            !self.snapshot.has_run(number)
                && self.merges.iter().all(|merge| merge.output.name.number != number)
        })
    }

    /// Applies the changes, and returns the size of their entries.
    fn add_run(&mut self, fs: &Fs, snapshot: &mut Snapshot, medium: Medium) -> Result<u64> {
        snapshot.chains.retain(|partition, _| !self.dropped.contains(partition));
        let mut stamps = snapshot.stamps();
        let mut added_bytes = 0;
        if !self.updates.is_empty() {
            // A file would be of no use after a restart if it builds on an unsaved run. A merge
            // saves both together.
            let medium = if snapshot.sizes.unsaved > 0 { Medium::Memory } else { medium };
            let mut out = self.create(fs, medium)?;
            for update in &self.updates {
                update.write(snapshot.chains.get(&update.partition), &mut out)?;
                stamps.insert(update.partition, update.stamp);
            }
            added_bytes = out.sections.iter().map(|section| section.entry_bytes).sum();
            snapshot.runs.push(out.finish()?);
        }
        snapshot.link(stamps);
        Ok(added_bytes)
    }

    /// Drops the runs without live sections. That takes no space, unlike a merge.
    fn drop_dead_runs(&mut self, snapshot: &mut Snapshot) {
        let live = snapshot.live_file_bytes();
        self.merges.retain(|merge| merge.inputs.iter().any(|input| live.contains_key(input)));
        let is_input = |number| self.merges.iter().any(|merge| merge.inputs.contains(&number));
        let count = snapshot.runs.len();
        snapshot
            .runs
            .retain(|run| live.contains_key(&run.name.number) || is_input(run.name.number));
        if snapshot.runs.len() < count {
            snapshot.link(snapshot.stamps());
        }
    }

    /// Counts the checkpoints since the name of an erased subject was left in a run.
    fn note_erasures(&mut self, snapshot: &mut Snapshot) -> Result<()> {
        let mut has_erased = self.drops_erased && snapshot.sizes.dead > 0;
        let mut reader = Reader::default();
        for update in &self.updates {
            let chain = &snapshot.chains[&update.partition];
            // A subject that still has other messages stays in the index, so its name need not be
            // destroyed.
            for subject in &update.erased {
                has_erased = has_erased
                    || table::find(&mut reader, chain.tables(Kind::Subjects), subject)?.is_none();
            }
        }
        if has_erased {
            // A merge that is under way may have copied the name already.
            self.merges.iter_mut().for_each(|merge| merge.destroys_erased = false);
        }
        let is_lingering = (has_erased || snapshot.erasure_age > 0) && snapshot.sizes.garbage > 0;
        snapshot.erasure_age = if is_lingering { snapshot.erasure_age + 1 } else { 0 };
        Ok(())
    }

    /// Whether the runs hold an erased subject or use an old key, and it is time to replace them.
    fn must_destroy(&self, snapshot: &Snapshot) -> bool {
        snapshot.erasure_age * ERASURE_BYTES > snapshot.sizes.live
            || snapshot.is_outdated(&self.codec)
    }

    /// Advances merges by `budget` bytes of entries. The newest goes first, so that small runs do
    /// not pile up behind a large merge.
    fn merge(
        &mut self,
        fs: &Fs,
        snapshot: &mut Snapshot,
        medium: Medium,
        mut budget: u64,
    ) -> Result<()> {
        while budget > 0 {
            if let Some((start, medium)) = self.plan(fs, snapshot, medium)? {
                let output = self.create(fs, medium)?;
                self.merges.push(Merge::new(snapshot, start, output));
            }
            let Some(mut merge) = self.merges.pop() else { break };
            let result = match self.advance(&mut merge, &mut budget) {
                Ok(false) => {
                    self.merges.push(merge);
                    break;
                }
                Ok(true) => merge.finish(snapshot),
                Err(error) => Err(error),
            };
            match result {
                // Something else has taken the room. A later checkpoint tries again.
                Err(error) if error.is_disk_full() => break,
                result => result?,
            }
            budget = budget.saturating_sub(1);
        }
        Ok(())
    }

    fn advance(&self, merge: &mut Merge, budget: &mut u64) -> Result<bool> {
        while *budget > 0 {
            let mut step = STEP_BYTES.min(*budget);
            *budget -= step;
            let size_before = merge.output.size();
            let is_done = merge.advance(&mut step)?;
            *budget += step;
            let growth = merge.output.size() - size_before;
            self.counters.merging_bytes.fetch_add(growth, Ordering::Relaxed);
            if is_done {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The next merge that is due and fits: the index of its oldest run, and where its output goes.
    fn plan(
        &self,
        fs: &Fs,
        snapshot: &Snapshot,
        medium: Medium,
    ) -> Result<Option<(usize, Medium)>> {
        let runs = &snapshot.runs;
        let last_input = self.merges.last().and_then(|merge| merge.inputs.last());
        let first = runs.iter().position(|run| Some(&run.name.number) == last_input);
        let first = first.map_or(0, |index| index + 1);
        let live = snapshot.live_file_bytes();
        let size = |run: &Arc<Run>| live.get(&run.name.number).copied().unwrap_or(0);
        let size_from = |start: usize| runs[start..].iter().map(size).sum::<u64>();
        let small = self.overlay_bytes_max / SMALL_FRACTION;
        let is_outgrown = |start: &usize| {
            start + 1 < runs.len()
                && (GROWTH * size(&runs[*start]) <= size_from(start + 1)
                    || size_from(*start) <= small)
        };
        let sizes = snapshot.sizes;
        let is_all_due = self.must_destroy(snapshot) || sizes.garbage > sizes.live + small;
        let all = (is_all_due && first == 0 && !runs.is_empty()).then_some(0);
        let unsaved = (first..runs.len()).find(|index| runs[*index].file().is_none());
        let outgrown = (first..runs.len()).filter(is_outgrown);
        let mut due = all.into_iter().chain(unsaved).chain(outgrown.clone()).peekable();
        if medium == Medium::Disk && due.peek().is_some() {
            let room = fs.free_space(&self.directory)?.saturating_sub(self.kept_bytes);
            let output = |start| if start == 0 { sizes.merged } else { size_from(start) };
            if let Some(start) = due.find(|start| with_slack(output(*start)) <= room) {
                return Ok(Some((start, Medium::Disk)));
            }
        }
        // Unsaved runs must not pile up either.
        let is_unsaved = |start: &usize| runs[*start..].iter().all(|run| run.file().is_none());
        Ok(all.into_iter().chain(outgrown).find(is_unsaved).map(|start| (start, Medium::Memory)))
    }

    fn create(&mut self, fs: &Fs, medium: Medium) -> Result<Output> {
        let number = self.counters.next_run.fetch_add(1, Ordering::Relaxed);
        match medium {
            Medium::Disk => {
                let name = (number, self.random.u64(..));
                Output::create(fs, &self.directory, &self.codec, name, self.kept_bytes)
            }
            Medium::Memory => Ok(Output::in_memory(number)),
        }
    }

    fn report_merges(&self) {
        let bytes = self.merges.iter().map(|merge| merge.output.size()).sum();
        self.counters.merging_bytes.store(bytes, Ordering::Relaxed);
    }
}

impl Written {
    /// What the manifest must store for `SubjectStore::open`; empty without a database.
    pub(crate) fn root(&self) -> &[u8] {
        &self.root
    }
}

/// The space to allow for a run of about `bytes`: the estimate may be low, and a file takes whole
/// pages.
pub(super) const fn with_slack(bytes: u64) -> u64 {
    bytes + bytes / 8 + 4096
}
