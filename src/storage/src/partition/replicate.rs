//! The methods with which Raft drives a partition.
//!
//! - A leader has already changed its partition. `take_changes` turns those changes into a log
//!   entry, and `commit` reports that a quorum has stored the entry. Each mutation has a change id,
//!   by which its caller can tell whether it has committed.
//! - A follower passes each committed entry to `apply`, and so does recovery. One entry can remove
//!   thousands of messages, so `apply` stops when its budget is spent or it needs the disk or a
//!   checkpoint, and the caller repeats the call later.
//! - A deposed leader calls `rollback`, which discards the changes that have not committed.

use bytes::Bytes;

use super::codec::Reader;
use super::direct::DIRECT;
use super::effect::{Effect, Previous, VERSION};
use super::messages::Messages;
use super::state::PartitionData;
use super::{Annotation, Applied, ChangeId, InvalidEntry, Partition};
use crate::types::Pending;

/// What each effect and each removed message costs from the budget of `apply`, in addition to the
/// effect's bytes.
pub(super) const EFFECT_COST: u64 = 128;

/// How far an entry is applied.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor {
    pub(super) index: u64,
    offset: usize,
    previous: Previous,
}

impl Partition {
    /// A change id that covers every mutation so far.
    pub fn change_id(&self) -> ChangeId {
        self.state().change_id
    }

    /// Mutations up to this change id are committed. Discard all change ids before a rollback.
    pub fn committed_change_id(&self) -> ChangeId {
        self.state().committed().change_id
    }

    /// Messages up to this sequence are committed.
    pub fn committed_seq(&self) -> u64 {
        self.state().committed().last_seq
    }

    /// The encoded size of the mutations that are not committed.
    pub fn uncommitted_bytes(&self) -> u64 {
        let state = self.state();
        state.history.proposed_bytes + state.changes.len() as u64
    }

    /// Whether [`take_changes`](Self::take_changes) would return an entry.
    pub fn has_changes(&self) -> bool {
        !self.state().changes.is_empty()
    }

    /// Returns the changes since the last call as the data of log entry `index`, or `None` if there
    /// are none. `index` must be above [`applied`](Self::applied), and becomes the applied index.
    pub fn take_changes(&self, index: u64) -> Option<Bytes> {
        let state = &mut *self.state_mut();
        if state.changes.is_empty() {
            return None;
        }
        let entry = state.changes.take();
        state.history.propose(state.mark(index), entry.len() as u64);
        state.messages.mark_changed();
        // No other replica will read the entry. So it may point to its messages in the partition's
        // own files, which saves writing them a second time to the WAL.
        if !state.is_replicated
            && let Some(durable) = state.messages.as_durable()
            && let Some(direct) = durable.write_directly(index, &entry)
        {
            return Some(direct);
        }
        Some(entry.into_bytes())
    }

    /// Says whether the partition has other replicas.
    ///
    /// The default is false, which allows two shortcuts. A volatile partition commits every change
    /// at once and builds no entries. The entries of a durable partition may refer to its own
    /// files. A member that is added later therefore needs a snapshot.
    pub fn set_replicated(&self, is_replicated: bool) {
        let state = &mut *self.state_mut();
        let was_recording = state.is_recording();
        state.is_replicated = is_replicated;
        // A volatile partition starts or stops building entries. Either way, its current state
        // becomes the committed state. When it stops, the new `generation` cancels the transfers of
        // its state to other replicas.
        if state.is_recording() != was_recording && state.cursor.is_none() {
            state.generation += u64::from(was_recording);
            state.commit_all(state.history.applied);
        }
    }

    /// Applies a committed entry, charging one unit per byte and 128 per effect to `budget`. Every
    /// call makes progress. An index up to [`applied`](Self::applied) is ignored.
    ///
    /// Empty `data` (a no-op or a membership change) only advances the index, and commits the
    /// entries before it. It is allowed on a leader too.
    ///
    /// # Errors
    /// If the entry is malformed or does not fit the state, which it may have changed in part; or
    /// if the partition has uncommitted changes or a partly installed snapshot.
    pub fn apply(
        &self,
        index: u64,
        data: &Bytes,
        budget: &mut u64,
    ) -> Result<Applied, InvalidEntry> {
        self.state_mut().apply(index, data, budget)
    }

    /// Whether the data of a replicated entry appends a message. False if it is malformed, which
    /// [`apply`](Self::apply) reports.
    pub fn has_messages(data: &[u8]) -> bool {
        effects(data).any(|effect| matches!(effect, Effect::Append(_)))
    }

    /// Whether the state is between two indexes: an entry is partly applied, or a rollback waits
    /// for a checkpoint that is being written.
    pub fn is_applying(&self) -> bool {
        let state = self.state();
        state.cursor.is_some() || state.is_reopening()
    }

    /// Commits the leader's own changes up to `index`, which is clamped to
    /// [`applied`](Self::applied).
    pub fn commit(&self, index: u64) {
        let state = &mut *self.state_mut();
        state.history.commit(index);
        state.trim_undo();
    }

    /// The index of the last entry applied or taken.
    pub fn applied(&self) -> u64 {
        self.state().history.applied
    }

    /// The index up to which the state is committed, at most [`applied`](Self::applied).
    pub fn committed(&self) -> u64 {
        self.state().history.committed.index
    }

    /// Whether [`rollback`](Self::rollback) would change anything.
    pub fn has_uncommitted(&self) -> bool {
        self.state().has_uncommitted()
    }

    /// Discards uncommitted changes, and returns the index that the state now has. A durable
    /// partition returns to its last checkpoint, which may be below the commit index. The caller
    /// must then apply the entries after that index again.
    ///
    /// If that checkpoint is still being written, `apply` is pending until the write ends. If the
    /// write fails, [`applied`](Self::applied) drops to the previous checkpoint.
    pub fn rollback(&self) -> u64 {
        let state = &mut *self.state_mut();
        state.roll_back();
        state.history.applied
    }

    /// Sets the *annotation*, which is the term and the membership (`data`), from `index` on. Index
    /// 0 sets the initial membership.
    ///
    /// Call it in the iteration of the event loop that commits `index`, at least whenever the term
    /// or the membership changes.
    pub fn set_annotation(&self, index: u64, term: u64, data: Bytes) {
        let state = &mut *self.state_mut();
        state.history.annotate(Annotation { index, term, data });
        state.messages.mark_changed();
    }

    /// The annotation in force at [`committed`](Self::committed).
    pub fn annotation(&self) -> Annotation {
        self.state().history.annotation()
    }
}

impl PartitionData {
    pub(super) fn has_uncommitted(&self) -> bool {
        !self.changes.is_empty() || self.history.has_proposals()
    }

    pub(super) fn roll_back(&mut self) {
        if self.has_uncommitted() {
            self.return_to_committed();
        }
    }

    pub(super) fn return_to_committed(&mut self) {
        let committed = self.history.committed;
        self.generation += 1;
        self.table.roll_back();
        self.settings = committed.settings;
        self.erasures = committed.erasures;
        match &mut self.messages {
            Messages::Volatile(volatile) => {
                volatile.roll_back(committed.last_seq, committed.last_time, &self.signals);
                self.commit_all(committed.index);
            }
            Messages::Durable(_) => self.roll_back_durable(),
        }
    }

    fn apply(
        &mut self,
        index: u64,
        data: &Bytes,
        budget: &mut u64,
    ) -> Result<Applied, InvalidEntry> {
        // Wait while a rollback waits for its checkpoint, or while a read that spans several
        // iterations of the event loop has pinned the state.
        if self.is_reopening() || self.pins > 0 {
            return Ok(Applied::Pending);
        }
        if index <= self.history.applied {
            return Ok(Applied::Done);
        }
        if self.partial_snapshot.is_some()
            || self.cursor.is_some_and(|cursor| cursor.index != index)
        {
            return Err(InvalidEntry("a snapshot or another entry is incomplete"));
        }
        if self.messages.is_durable() && index != self.history.applied + 1 {
            return Err(InvalidEntry("an entry is missing"));
        }
        match data.first() {
            None => {
                self.history.applied = index;
                self.history.commit(index);
                self.messages.mark_changed();
                self.trim_undo();
                return Ok(Applied::Done);
            }
            Some(&(VERSION | DIRECT)) if self.has_uncommitted() => {
                return Err(InvalidEntry("the partition has uncommitted changes"));
            }
            Some(&VERSION) => {}
            Some(&DIRECT) => return self.apply_direct(index, data, budget),
            Some(_) => return Err(InvalidEntry("unknown version")),
        }
        // The leader's turn bounds the removals of one entry. An entry without them goes ahead,
        // because its leader pauses publishers for a congested follower.
        if self.awaits_checkpoint()
            && effects(data).any(|effect| matches!(effect, Effect::Remove(..)))
        {
            return Ok(Applied::Pending);
        }
        let applied = self.apply_effects(index, data, budget)?;
        if applied == Applied::Done {
            self.commit_all(index);
        }
        Ok(applied)
    }

    /// Whether [removals must wait](Partition::may_remove). They never do in the middle of an
    /// entry, where no checkpoint could capture the partition.
    fn awaits_checkpoint(&self) -> bool {
        self.cursor.is_none() && self.may_remove().is_err()
    }

    /// See [`Partition::may_remove`].
    pub(super) fn may_remove(&self) -> Result<bool, Pending> {
        let Some(durable) = self.messages.as_durable() else { return Ok(true) };
        durable.subject_store.may_remove(&durable.subjects, self.is_replicated)
    }

    /// Applies a `DIRECT` entry, which only says where its messages are in the partition's files.
    /// It is first *expanded* to an ordinary entry, by reading those messages.
    fn apply_direct(
        &mut self,
        index: u64,
        data: &Bytes,
        budget: &mut u64,
    ) -> Result<Applied, InvalidEntry> {
        let durable = self.messages.as_durable().ok_or(InvalidEntry("there are no segments"))?;
        let resumed = self
            .expanded
            .take()
            .filter(|expanded| expanded.index == index && self.cursor.is_some());
        let Some(expanded) =
            resumed.map_or_else(|| durable.expand(index, data), |expanded| Ok(Some(expanded)))?
        else {
            return Ok(Applied::Pending);
        };
        let applied = self.apply(index, &expanded.data, budget)?;
        if applied != Applied::Done {
            self.expanded = Some(expanded);
            return Ok(applied);
        }
        for lost in expanded.lost {
            tracing::error!("Messages {} to {} are corrupt, and lost", lost.first, lost.last);
            self.messages.mark_lost(lost);
        }
        Ok(applied)
    }

    fn apply_effects(
        &mut self,
        index: u64,
        data: &Bytes,
        budget: &mut u64,
    ) -> Result<Applied, InvalidEntry> {
        // The effects follow the version byte.
        let start = Cursor { index, offset: 1, previous: Previous::default() };
        let mut cursor = *self.cursor.get_or_insert(start);
        let mut input = Reader(data.get(cursor.offset..).ok_or(InvalidEntry("the entry changed"))?);
        while !input.0.is_empty() {
            let effect = Effect::parse(&mut input, &mut cursor.previous)?;
            match self.apply_effect(effect, data, budget)? {
                Applied::Done => {}
                unfinished => return Ok(unfinished),
            }
            let end = data.len() - input.0.len();
            *budget = budget.saturating_sub(EFFECT_COST + (end - cursor.offset) as u64);
            cursor.offset = end;
            self.cursor = Some(cursor);
            if *budget == 0 && !input.0.is_empty() {
                return Ok(Applied::More);
            }
        }
        Ok(Applied::Done)
    }

    /// Applies one effect of `entry`. Only a removal can be left unfinished, and repeating it is
    /// harmless.
    fn apply_effect(
        &mut self,
        effect: Effect<'_>,
        entry: &Bytes,
        budget: &mut u64,
    ) -> Result<Applied, InvalidEntry> {
        let last_seq = self.messages.totals().last_seq;
        match effect {
            Effect::Append(message) if message.seq <= last_seq => {
                return Err(InvalidEntry("sequences do not ascend"));
            }
            Effect::Remove(_, last) | Effect::RemoveKnown(last, ..) | Effect::Erase(last)
                if last > last_seq =>
            {
                return Err(InvalidEntry("removal beyond the last sequence"));
            }
            Effect::Remove(first, last) => return Ok(self.remove_range(first, last, false, budget)),
            Effect::RemoveKnown(seq, subject, footprint) => {
                if let Some(durable) = self.messages.as_durable() {
                    // Called only to load the segment's bitmap in the background. Otherwise
                    // `remove_known` would block the shard on that read.
                    if durable.segments.contains(seq).is_err() {
                        return Ok(Applied::Pending);
                    }
                    if durable.remove_known(seq, subject, footprint) {
                        self.messages.clear_lost(seq, seq);
                        return Ok(Applied::Done);
                    }
                }
                return Ok(self.remove_range(seq, seq, false, budget));
            }
            Effect::Erase(seq) => {
                let applied = self.remove_range(seq, seq, true, budget);
                self.erasures += u64::from(applied == Applied::Done);
                return Ok(applied);
            }
            // These effects change the partition's key-value table. A snapshot that is taken while
            // the entry is half applied must not include them. So each gets a change id and an undo
            // record, like a leader's uncommitted change, and snapshots see the old value until the
            // entry is done.
            Effect::Put(key, _) | Effect::Extend(key, _) | Effect::Delete(key) => {
                self.table.report(key);
                self.change_id.0 += 1;
                self.perform(effect, Some(self.change_id));
            }
            Effect::Append(message) => self.messages.append(&message, Some(entry)),
            Effect::Clear | Effect::Skip(_) | Effect::Configure(_) => self.perform(effect, None),
        }
        Ok(Applied::Done)
    }

    /// Removes the messages of an inclusive range, which is known to be committed.
    pub(super) fn remove_range(
        &mut self,
        first: u64,
        last: u64,
        is_erasure: bool,
        budget: &mut u64,
    ) -> Applied {
        let mut from = first;
        while from <= last {
            let seq = match self.messages.next_seq(from) {
                Ok(Some(seq)) if seq <= last => seq,
                Ok(_) => break,
                Err(Pending { .. }) => return Applied::Pending,
            };
            // Remove at least one message per call, so that the entry makes progress.
            if *budget == 0 && from > first {
                return Applied::More;
            }
            // A single gap of a snapshot can cover a whole purge.
            if self.awaits_checkpoint() {
                return Applied::Pending;
            }
            // `remove` reads the message, and would block if it is not cached. `get` starts that
            // read in the background instead.
            if self.messages.is_durable() && self.messages.get(seq).is_err() {
                return Applied::Pending;
            }
            self.messages.remove(seq, is_erasure, None);
            *budget = budget.saturating_sub(EFFECT_COST);
            from = seq + 1;
        }
        if let (true, Some(durable)) = (is_erasure, self.messages.as_durable()) {
            // Even if the segments never had the message, the log entry that appended it may still
            // be in the WAL.
            durable.log.erase();
            durable.segments.erase_lost(first, last);
        }
        // Messages of the range may be recorded as lost, to be fetched again from another replica.
        // Clear that record, or such a repair could bring removed messages back.
        self.messages.clear_lost(first, last);
        Applied::Done
    }
}

/// The effects of a replicated entry, up to the first that is malformed.
fn effects(data: &[u8]) -> impl Iterator<Item = Effect<'_>> {
    let mut input = Reader(data.strip_prefix(&[VERSION]).unwrap_or_default());
    let mut previous = Previous::default();
    std::iter::from_fn(move || Effect::parse(&mut input, &mut previous).ok())
}
