//! Runs the shard's checkpoints, one at a time, by the protocol in [`crate::checkpoint`].
//!
//! A checkpoint saves the state of all changed partitions in the manifest, so that the WAL before
//! it can be released. A shard can have thousands of partitions, so the work is split into phases,
//! and each turn of the event loop handles at most 128 partitions:
//!
//! 1. *Collecting*: each changed partition takes a capture. A capture is ready when its last entry
//!    has committed and is durable in the WAL, and the partition's segments are synced.
//! 2. *Assembling*: the captures that are ready become one transaction.
//! 3. *Writing*: a worker thread writes the subject index, and then appends the transaction to the
//!    manifest. That publishes the captures. A transaction that removes a partition first waits
//!    until the WAL has synced the removal.
//! 4. *Finishing*: each partition is told the outcome.
//!
//! A partition without a quorum must not hold up the others. If A and B are captured and only A's
//! entry commits within 100 ms, the checkpoint publishes A alone, and is reported as *partial*. B
//! keeps its capture for the next checkpoint.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ringmesh_ring::Time;

use super::{Member, Members};
use crate::PartitionId;
use crate::checkpoint::{Capture, CaptureStatus, Participant};
use crate::cow_map::CowMap;
use crate::error::Result;
use crate::io::{Fs, Io, Queue, Task};
use crate::manifest::{Manifest, ShardState, SharedImage, Update};
use crate::subjects::{Frozen, SubjectStore, Writer, Written};
use crate::wal::{Log, LogState, Wal};

/// The partitions that each phase handles in one turn.
const PARTITIONS_PER_TURN: usize = 128;
/// How long a checkpoint waits for a capture's entry to commit. After that, the capture is left for
/// the next checkpoint.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct Checkpointer {
    io: Io,
    wal: Wal,
    subjects: SubjectStore,
    /// The manifest, which only the worker thread of the writing phase locks.
    manifest: Arc<Mutex<Manifest>>,
    /// The shard's state as the manifest has it.
    pub(super) shard: ShardState,
    /// The [size of the manifest's state](Manifest::state_bytes).
    pub(super) state_bytes: u64,
    phase: Phase,
    captures: BTreeMap<PartitionId, Capture>,
    /// Partitions whose removal the manifest does not have yet.
    removed: Vec<Member>,
    /// The next checkpoint must rewrite the manifest, which may hold an erased body.
    needs_rewrite: bool,
}

/// The state of the store, as far as it affects a checkpoint.
#[derive(Clone, Copy)]
pub(super) struct Conditions {
    /// The disk is full.
    pub(super) is_full: bool,
    /// The WAL may still hold a message whose secure erasure an earlier checkpoint has published. A
    /// scrub must then replace the WAL's files and rewrite the manifest.
    pub(super) needs_scrub: bool,
    /// The store is shutting down, so no more entries will commit.
    pub(super) is_closing: bool,
}

/// The result of a checkpoint.
pub(super) struct Report {
    /// The transaction has reached the manifest, or there was nothing to write.
    pub(super) is_published: bool,
    /// The logs whose erasures the checkpoint has published, each with the number of its last
    /// erasure.
    pub(super) erased: Vec<(Log, u64)>,
    /// The checkpoint published the removal of a partition, whose entries the WAL still holds.
    pub(super) has_removals: bool,
    /// The bytes of entries that the checkpoint does not cover.
    pub(super) needed_bytes: u64,
    /// The partition with the oldest of those entries.
    pub(super) oldest_needed: Option<PartitionId>,
    /// The checkpoint has left out changes that some partition had when the checkpoint began.
    pub(super) is_partial: bool,
}

enum Phase {
    Idle,
    Collecting(Collection),
    Assembling(Box<Assembly>),
    /// The transaction waits for this WAL record; see [`Checkpointer::may_write`].
    Syncing(u64, Box<(Transaction, Writer)>, Box<Publication>),
    Writing(Task<Outcome>, Box<Publication>),
    Finishing(Box<Publication>),
}

struct Collection {
    /// The partitions that are yet to be captured.
    uncaptured: VecDeque<PartitionId>,
    /// The partitions that could not be captured at an earlier attempt, for example because an
    /// entry was partly applied. They are tried again until the deadline.
    refused: Vec<PartitionId>,
    /// Captures to wait for.
    awaited: VecDeque<PartitionId>,
    deadline: Time,
    is_partial: bool,
}

/// A transaction that is being put together.
struct Assembly {
    remaining: Vec<PartitionId>,
    /// The first WAL record that recovery needs after this transaction.
    first_needed: u64,
    /// The WAL record and the partition of the oldest entry that the transaction does not cover.
    /// The record may not be durable yet.
    oldest_needed: Option<(u64, PartitionId)>,
    updates: Vec<Update>,
    images: BTreeMap<PartitionId, SharedImage>,
    tables: BTreeMap<PartitionId, CowMap>,
    /// The captured changes to the partitions' subject indexes.
    frozen: Vec<Frozen>,
    publication: Publication,
}

/// What the shard remembers of a transaction, to tell the partitions its outcome afterwards.
struct Publication {
    shard: ShardState,
    /// The partitions in the transaction. The flag says whether the transaction has the partition's
    /// capture, or only the state of its log.
    members: Vec<(Member, LogState, bool)>,
    removed: Vec<Member>,
    is_rewrite: bool,
    report: Report,
}

/// The part of a checkpoint that runs off the shard.
struct Transaction {
    shard: ShardState,
    updates: Vec<Update>,
    images: BTreeMap<PartitionId, SharedImage>,
    tables: BTreeMap<PartitionId, CowMap>,
    needs_rewrite: bool,
}

/// The result of a transaction that was published.
struct Outcome {
    subjects: Written,
    /// False if the manifest was due for a rewrite, and the disk was too full for it.
    is_compacted: bool,
    state_bytes: u64,
}

impl Checkpointer {
    pub(super) fn new(io: &Io, wal: &Wal, subjects: &SubjectStore, manifest: Manifest) -> Self {
        Self {
            io: io.clone(),
            wal: wal.clone(),
            subjects: subjects.clone(),
            shard: manifest.shard().clone(),
            state_bytes: manifest.state_bytes(),
            needs_rewrite: false,
            manifest: Arc::new(Mutex::new(manifest)),
            phase: Phase::Idle,
            captures: BTreeMap::new(),
            removed: Vec::new(),
        }
    }

    pub(super) const fn is_running(&self) -> bool {
        !matches!(self.phase, Phase::Idle)
    }

    /// Whether the checkpoint waits for its captures, whose entries must become durable.
    pub(super) const fn is_collecting(&self) -> bool {
        matches!(self.phase, Phase::Collecting(_))
    }

    pub(super) fn begin(&mut self) {
        self.phase = Phase::Collecting(Collection {
            uncaptured: self.wal.active().into(),
            refused: Vec::new(),
            awaited: VecDeque::new(),
            deadline: self.io.now() + COMMIT_TIMEOUT,
            is_partial: false,
        });
    }

    /// The next checkpoint removes the partition from the manifest, and then destroys its data.
    pub(super) fn remove(&mut self, member: Member) {
        if self.captures.remove(&member.log.id()).is_some() && member.log.holds_capture() {
            member.abandon_capture();
        }
        self.removed.push(member);
    }

    /// Advances the checkpoint, and returns its report at the end.
    pub(super) fn poll(&mut self, members: &Members, conditions: Conditions) -> Option<Report> {
        loop {
            self.phase = match std::mem::replace(&mut self.phase, Phase::Idle) {
                Phase::Idle => return None,
                Phase::Collecting(mut collection) => {
                    if !self.collect(&mut collection, members, conditions) {
                        self.phase = Phase::Collecting(collection);
                        return None;
                    }
                    Phase::Assembling(Box::new(Assembly::new(
                        &self.wal,
                        &self.shard,
                        collection.is_partial,
                    )))
                }
                Phase::Assembling(mut assembly) => {
                    if !self.assemble(&mut assembly, members, conditions.is_full) {
                        self.phase = Phase::Assembling(assembly);
                        return None;
                    }
                    self.write(*assembly, members, conditions.needs_scrub)
                }
                Phase::Syncing(record, work, publication) => {
                    if !self.may_write(record) {
                        self.phase = Phase::Syncing(record, work, publication);
                        return None;
                    }
                    let (transaction, writer) = *work;
                    Phase::Writing(self.spawn(transaction, writer), publication)
                }
                Phase::Writing(task, mut publication) => {
                    let Some(result) = task.take() else {
                        self.phase = Phase::Writing(task, publication);
                        return None;
                    };
                    self.on_written(&mut publication, result);
                    Phase::Finishing(publication)
                }
                Phase::Finishing(mut publication) => {
                    if !publication.finish() {
                        self.phase = Phase::Finishing(publication);
                        return None;
                    }
                    return Some(publication.report);
                }
            };
        }
    }

    /// When `poll` must run next. `Time::ZERO` means at once, and `None` that only an event, such
    /// as a commit or a completed write, can advance the checkpoint.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        match &self.phase {
            Phase::Collecting(collection) if !collection.uncaptured.is_empty() => Some(Time::ZERO),
            Phase::Collecting(collection) => {
                Some(collection.deadline).filter(|at| *at > self.io.now())
            }
            Phase::Syncing(record, ..) => self.may_write(*record).then_some(Time::ZERO),
            Phase::Writing(task, _) => task.is_done().then_some(Time::ZERO),
            Phase::Assembling(_) | Phase::Finishing(_) => Some(Time::ZERO),
            Phase::Idle => None,
        }
    }

    /// Captures some more partitions, and checks the captures taken so far. Returns whether the
    /// checkpoint can move on.
    fn collect(
        &mut self,
        collection: &mut Collection,
        members: &Members,
        conditions: Conditions,
    ) -> bool {
        let is_late = conditions.is_closing || self.io.now() >= collection.deadline;
        let mut attempts = std::mem::take(&mut collection.refused);
        attempts.extend(
            collection.uncaptured.drain(..collection.uncaptured.len().min(PARTITIONS_PER_TURN)),
        );
        for id in attempts {
            let Some(member) = members.get(&id) else { continue };
            // A capture that is left from an earlier checkpoint lacks the partition's later
            // changes.
            collection.is_partial |= member.log.holds_capture();
            if !member.log.wants_capture() {
                continue;
            }
            if let Some(capture) = member.partition.capture() {
                member.log.on_captured();
                self.captures.insert(id, capture);
                collection.awaited.push_back(id);
            } else {
                collection.refused.push(id);
            }
        }
        // Wait for the captures one after the other, so that a turn need not check thousands of
        // them.
        while let Some(id) = collection.awaited.front() {
            let is_awaited = members.get(id).is_some_and(|member| match self.status(member) {
                None | Some(CaptureStatus::Ready) => false,
                // Wait until the deadline. A shutdown counts as late, but waits for the WAL's last
                // sync, which may still commit the entry. On a full disk that sync may never come.
                Some(CaptureStatus::Uncommitted) => {
                    !is_late
                        || (conditions.is_closing && !conditions.is_full && !self.wal.is_durable())
                }
                // Syncing segments needs no quorum, so the deadline applies only on a full disk,
                // where the sync may never finish.
                Some(CaptureStatus::Syncing) => !(is_late && conditions.is_full),
            });
            if is_awaited {
                return false;
            }
            collection.awaited.pop_front();
        }
        let is_complete = collection.uncaptured.is_empty()
            && (is_late || collection.refused.is_empty())
            // A renewing WAL is switching to a new file, so that this checkpoint can release all
            // old files. Wait for the switch, unless the disk is too full for a new file.
            && (conditions.is_full || !self.wal.is_renewing());
        collection.is_partial |= is_complete && !collection.refused.is_empty();
        is_complete
    }

    /// What a partition's capture is waiting for. `None` if there is no capture, or if a rollback
    /// or a snapshot has made it obsolete.
    fn status(&self, member: &Member) -> Option<CaptureStatus> {
        let index = self.captures.get(&member.log.id())?.index;
        if !member.log.holds_capture() || member.log.is_superseded(index) {
            return None;
        }
        let status = member.partition.capture_status();
        Some(if member.log.can_publish(index) { status } else { CaptureStatus::Uncommitted })
    }

    /// Takes a partition's capture if it is ready, and drops it if it never will be.
    fn take_ready(&mut self, member: &Member, is_full: bool) -> Option<Capture> {
        let id = member.log.id();
        match self.status(member) {
            Some(CaptureStatus::Ready) => return self.captures.remove(&id),
            Some(CaptureStatus::Uncommitted) => {}
            Some(CaptureStatus::Syncing) if !is_full => {}
            // On a full disk, the segments may never finish syncing. We drop the capture, because a
            // later capture may have less to write.
            Some(CaptureStatus::Syncing) | None => {
                if self.captures.remove(&id).is_some() && member.log.holds_capture() {
                    member.abandon_capture();
                }
            }
        }
        None
    }

    /// Adds some partitions to the transaction. Returns whether it has all of them.
    fn assemble(&mut self, assembly: &mut Assembly, members: &Members, is_full: bool) -> bool {
        let rest = assembly.remaining.len().saturating_sub(PARTITIONS_PER_TURN);
        for member in assembly.remaining.split_off(rest).iter().filter_map(|id| members.get(id)) {
            assembly.add(member, self.take_ready(member, is_full));
        }
        assembly.remaining.is_empty()
    }

    /// Completes the transaction for a worker thread, unless there is nothing to write.
    fn write(&mut self, assembly: Assembly, members: &Members, needs_scrub: bool) -> Phase {
        let Assembly { first_needed, mut updates, images, tables, frozen, mut publication, .. } =
            assembly;
        publication.report.oldest_needed = assembly.oldest_needed.map(|(_, id)| id);
        publication.removed = std::mem::take(&mut self.removed);
        for id in publication.removed.iter().map(|member| member.log.id()) {
            // If the transaction updates a new partition that has reused the id, the removal must
            // come first, or it would remove the new partition. But assembling can take several
            // turns, so the update may belong to the removed partition even if the id is in use
            // again. The removal then comes last, or the update would bring that partition back.
            let updates_successor = members.get(&id).is_some_and(|member| {
                images.get(&id).is_some_and(|image| image.ptr_eq(&member.log.image()))
            });
            let position = if updates_successor { 0 } else { updates.len() };
            updates.insert(position, Update::Remove(id));
        }
        for Member { log, .. } in
            publication.removed.iter().filter(|member| member.log.has_unpublished_erasure())
        {
            // The WAL still holds the erased message. Later items of the list take precedence, so
            // this goes to the front in case a new partition has the same id.
            publication.report.erased.insert(0, (log.clone(), log.erasures().requested));
        }
        publication.report.has_removals = !publication.removed.is_empty();
        let awaited = if publication.report.has_removals {
            self.wal.request_sync();
            self.wal.next_record() - 1
        } else {
            0
        };
        publication.is_rewrite = std::mem::take(&mut self.needs_rewrite);
        let shard = &mut publication.shard;
        let needs_rewrite = publication.is_rewrite;
        shard.start = self.wal.cursor_of(first_needed);
        shard.last_file = self.wal.last_file();
        // The WAL still holds the messages of removed partitions, and erased messages. The manifest
        // records that, so that the scrub also happens after a restart.
        shard.needs_scrub =
            needs_scrub || publication.report.has_removals || !publication.report.erased.is_empty();
        if updates.is_empty()
            && *shard == self.shard
            && !needs_rewrite
            // The subject index can have work although no partition has changed, such as dropping
            // the sections of a removed partition.
            && !self.subjects.has_garbage()
        {
            return Phase::Finishing(Box::new(publication));
        }
        let transaction =
            Transaction { shard: shard.clone(), updates, images, tables, needs_rewrite };
        let writer = self.subjects.begin_checkpoint(frozen);
        Phase::Syncing(awaited, Box::new((transaction, writer)), Box::new(publication))
    }

    /// Whether a transaction may be written whose removals the WAL has up to `record`.
    ///
    /// Another partition can keep the WAL from before a removed partition's creation. A replay that
    /// found the creation without the removal would bring the partition back, without its files.
    /// But a WAL that is out of space may need the room of those very files.
    fn may_write(&self, record: u64) -> bool {
        record <= self.wal.durable_record() || self.wal.is_out_of_space()
    }

    fn spawn(&self, transaction: Transaction, writer: Writer) -> Task<Outcome> {
        let manifest = self.manifest.clone();
        self.io.spawn(Queue::Long, move |fs| {
            transaction.run(
                fs,
                writer,
                &mut manifest.lock().unwrap_or_else(PoisonError::into_inner),
            )
        })
    }

    fn on_written(&mut self, publication: &mut Publication, result: Result<Outcome>) {
        match result {
            Ok(Outcome { subjects: written, is_compacted, state_bytes }) => {
                self.state_bytes = state_bytes;
                self.shard =
                    ShardState { subjects_root: written.root().to_vec(), ..publication.shard };
                self.needs_rewrite |= publication.is_rewrite && !is_compacted;
                self.subjects.finish_checkpoint(written);
            }
            Err(error) => {
                self.io.report(error);
                self.needs_rewrite |= publication.is_rewrite;
                self.removed.append(&mut publication.removed);
                publication.report.is_published = false;
                publication.report.erased.clear();
                publication.report.has_removals = false;
            }
        }
    }

    /// Makes the next checkpoint rewrite the manifest from scratch, which destroys any erased data
    /// in its earlier transactions.
    pub(super) const fn request_rewrite(&mut self) {
        self.needs_rewrite = true;
    }

    /// Whether a requested rewrite has not been completed.
    pub(super) const fn is_rewriting(&self) -> bool {
        self.needs_rewrite
            || matches!(
                &self.phase,
                Phase::Syncing(.., publication) | Phase::Writing(_, publication)
                    if publication.is_rewrite
            )
    }

    /// Whether a removal waits for a checkpoint.
    pub(super) const fn has_removals(&self) -> bool {
        !self.removed.is_empty()
    }
}

impl Assembly {
    fn new(wal: &Wal, shard: &ShardState, is_partial: bool) -> Self {
        let report = Report {
            is_published: true,
            erased: Vec::new(),
            has_removals: false,
            needed_bytes: 0,
            oldest_needed: None,
            is_partial,
        };
        Self {
            remaining: wal.active(),
            first_needed: wal.durable_record() + 1,
            oldest_needed: None,
            updates: Vec::new(),
            images: BTreeMap::new(),
            tables: BTreeMap::new(),
            frozen: Vec::new(),
            publication: Publication {
                shard: shard.clone(),
                members: Vec::new(),
                removed: Vec::new(),
                is_rewrite: false,
                report,
            },
        }
    }

    fn add(&mut self, member: &Member, capture: Option<Capture>) {
        let id = member.log.id();
        let has_capture = capture.is_some();
        let report = &mut self.publication.report;
        report.is_partial |= !has_capture && member.log.holds_capture();
        if has_capture && let Some(number) = member.log.captured_erasure() {
            report.erased.push((member.log.clone(), number));
        }
        let log = member.log.begin_publication(capture.as_ref().map(|capture| capture.index));
        report.needed_bytes += log.needed_bytes;
        self.first_needed = self.first_needed.min(log.first_needed);
        if log.needed_bytes > 0 {
            let oldest = (log.first_needed, id);
            self.oldest_needed = Some(self.oldest_needed.map_or(oldest, |other| other.min(oldest)));
        }
        // `None` means that the manifest is up to date for this partition.
        let Some(state) = log.state else { return };
        let Capture { mut edits, subjects, .. } = capture.unwrap_or_default();
        if has_capture {
            // The Raft term and membership at the captured entry are known only now that the entry
            // has committed.
            edits.extend(member.partition.late_edits());
            self.tables.insert(id, member.partition.captured_table());
        }
        self.frozen.extend(subjects);
        self.updates.push(Update::Partition(id, state.clone(), edits));
        self.images.insert(id, member.log.image());
        self.publication.members.push((member.clone(), state, has_capture));
    }
}

impl Publication {
    /// Reports the outcome to some more partitions. Returns whether all partitions have been told.
    fn finish(&mut self) -> bool {
        let is_published = self.report.is_published;
        for _ in 0..PARTITIONS_PER_TURN {
            if let Some((member, state, has_capture)) = self.members.pop() {
                member.log.end_publication(is_published.then_some(&state));
                if has_capture {
                    member.partition.end_checkpoint(is_published);
                }
            } else if let Some(member) = self.removed.pop() {
                member.partition.destroy();
            } else {
                return true;
            }
        }
        false
    }
}

impl Transaction {
    /// Writes the subject index, and then the manifest.
    fn run(mut self, fs: &Fs, subjects: Writer, manifest: &mut Manifest) -> Result<Outcome> {
        let subjects = subjects.run(fs)?;
        self.shard.subjects_root = subjects.root().to_vec();
        manifest.commit(fs, self.shard, self.updates, &self.images, self.tables)?;
        let is_compacted = manifest.compact(fs, self.needs_rewrite)?;
        Ok(Outcome { subjects, is_compacted, state_bytes: manifest.state_bytes() })
    }
}

impl Member {
    fn abandon_capture(&self) {
        self.log.abandon_capture();
        self.partition.end_checkpoint(false);
    }
}
