//! The path of a log entry through a replica: persist, send, apply, evict.
//!
//! 1. **Persist.** The `raft` library hands out its output in batches. Their entries, and any new
//!    term or vote, are written to the WAL.
//! 2. **Send.** A leader sends entries at once, in parallel with its own write. A follower's
//!    acknowledgement and any vote are *held* until the write is durable, because they promise that
//!    the replica will not forget. `deferral` has the exception, for stores with a sync interval.
//! 3. **Apply.** An entry is applied when it has committed and is durable here. A follower applies
//!    its changes to the partition. The leader's partition has them already, and only marks them as
//!    committed.
//! 4. **Evict.** Applied entries stay in memory for followers that lag, within the shard's limit.
//!
//! For example, a follower receives entry 12, and writes it with log mark 30. Its acknowledgement
//! waits in `writes` until the WAL reports mark 30 as durable. The leader's next message says that
//! 12 has committed, and the follower applies it.
//!
//! A group is *watched* if the server also reads the state of its followers, as in the metadata
//! group.

use std::mem;

use ringmesh_storage::{Applied, Entry, LogMark};

use super::Replica;
use crate::group::consensus::{KIND_CHANGES, KIND_MEMBERSHIP, Kind, Message};
use crate::group::frame::Priority;
use crate::group::history::Lineage;
use crate::group::membership::Membership;
use crate::group::shard::Shard;
use crate::group::wire::{Body, RaftBody};
use crate::group::{DiskHealth, Event, Failure, Member};

/// A batch of Raft output that waits until the WAL is durable up to `mark`.
pub(super) struct Write {
    /// Identifies the batch to the `raft` library.
    number: u64,
    mark: LogMark,
    /// The messages to send once the write is durable.
    messages: Vec<Message>,
    /// The Raft timer ticks for which this has been the oldest outstanding write, while the group
    /// had committed entries that are not on the local disk yet.
    outpaced_ticks: u32,
}

impl Replica {
    /// Completes durable writes, and starts new ones.
    pub(super) fn persist(&mut self, shard: &mut Shard) {
        self.complete_writes(shard);
        loop {
            self.update_sureness();
            self.update_deferral(shard);
            let Some(mut ready) = self.consensus.take_ready() else { break };
            self.reads.on_confirmed(ready.confirmed_read);
            self.write(&ready.entries);
            let mut held = Vec::new();
            // A leader sends entries in parallel with its own write, but not before its term is
            // durable. A sole voter can lead that early, and after a crash it would reuse a term
            // that its learners have already seen.
            let may_send = self.is_persisted(self.vote_mark);
            // A heartbeat response says nothing about entries, so it need not wait for them. It
            // waits only for the hard state.
            let may_respond = self.is_persisted(self.hard_state_mark);
            for message in mem::take(&mut ready.messages) {
                // A follower saves the index of an offered snapshot, so we must not forget it.
                let is_early = message.kind == Kind::Snapshot && !self.has_synced_log();
                if may_send && !is_early {
                    self.send_raft(message, shard)
                } else {
                    held.push(message)
                }
            }
            for message in mem::take(&mut ready.persisted_messages) {
                if message.kind == Kind::HeartbeatResponse && may_respond {
                    self.send_raft(message, shard);
                    continue;
                }
                if message.kind == Kind::HeartbeatResponse && may_send {
                    // Only the commit index in this response has to wait for the disk, so we send a
                    // copy without it now. A leader that heard nothing until then would think that
                    // it had lost its quorum.
                    self.send_raft(Message { commit: 0, ..message.clone() }, shard);
                }
                held.push(message);
            }
            let number = self.consensus.finish_ready(ready);
            self.hold(number, held);
            self.complete_writes(shard);
        }
    }

    /// Keeps `messages` until all writes so far are durable, and then reports the batch `number` as
    /// persisted.
    fn hold(&mut self, number: u64, mut messages: Vec<Message>) {
        let mark = self.log_mark();
        match self.writes.back_mut() {
            Some(last) if last.mark == mark => {
                last.number = number;
                messages.truncate(HELD_MESSAGES_MAX.saturating_sub(last.messages.len()));
                last.messages.append(&mut messages);
            }
            _ => self.writes.push_back(Write { number, mark, messages, outpaced_ticks: 0 }),
        }
    }

    fn complete_writes(&mut self, shard: &mut Shard) {
        while self.writes.front().is_some_and(|write| self.is_persisted(write.mark)) {
            let write = self.writes.pop_front().expect("it was just inspected");
            self.consensus.on_persisted(write.number);
            for message in write.messages {
                self.send_raft(message, shard);
            }
        }
    }

    /// Counts the ticks for `is_outpaced`.
    pub(super) fn tick_writes(&mut self) {
        // Writes that follow a snapshot wait for a whole checkpoint, so their delay says nothing
        // about the disk.
        let is_installing = self.is_installing();
        let is_committed = self.committed() > self.consensus.persisted();
        if !is_installing && let Some(write) = self.writes.front_mut() {
            write.outpaced_ticks = write.outpaced_ticks.saturating_add(is_committed.into());
        }
    }

    /// Whether this leader's disk has been behind its followers' disks for too long: they have
    /// committed entries that it is still writing. If all disks are equally slow, this is false,
    /// because another leader would not help.
    pub(super) fn is_outpaced(&self, shard: &Shard) -> bool {
        let ticks_max = shard.timeouts.outpaced_ticks();
        self.writes.front().is_some_and(|write| write.outpaced_ticks >= ticks_max)
    }

    /// Writes the term and vote, the entries and the commit index. They are written in such an
    /// order that a crash after any of them leaves a valid state.
    fn write(&mut self, entries: &[Entry]) {
        let consensus = &self.consensus;
        if (consensus.term(), consensus.vote()) != (self.hard.term, self.hard.vote) {
            self.hard.term = consensus.term();
            self.hard.vote = consensus.vote();
            self.save_vote();
        }
        for run in entries.chunk_by(|_, next| next.kind != KIND_MEMBERSHIP) {
            if run[0].kind == KIND_MEMBERSHIP {
                // Before a membership entry, we save that the previous membership has committed. A
                // replica that forgot this in a restart could campaign with a membership that is
                // two changes old, whose quorums need not overlap with the current quorums.
                self.save_commit(self.committed().min(run[0].index - 1));
                self.membership_index_max = self.membership_index_max.max(run[0].index);
            }
            let durability = self.durability_of(run);
            self.consensus.store(run, durability);
        }
        // Save the commit index at once if the group is watched, or if the saved index does not yet
        // cover the latest membership entry. In both cases the server acts on what has committed,
        // and must still know it after a restart.
        if (self.is_watched && !self.is_alone()) || self.membership_index_max > self.hard.commit {
            self.save_commit(self.committed());
        } else if !entries.is_empty() && self.has_unsaved_commit() && !self.hard.syncs.is_deferring
        {
            // The commit index shares the entries' write, and no message waits for it.
            self.hard.commit = self.committed();
            self.partition.set_hard_state(self.hard.encode());
        }
    }

    /// Whether the replica would forget in a restart that some of its entries are committed.
    ///
    /// Raft does not need that knowledge, because a leader announces it again. But if other servers
    /// were restored from backups, they may elect a leader that lacks those entries. That leader
    /// would overwrite them here, and they may be the only copy of acknowledged writes. A replica
    /// that knows them to be committed stops instead, and reports that its log has diverged.
    fn has_unsaved_commit(&self) -> bool {
        self.committed() > self.hard.commit
            && self.partition.is_durable()
            && !self.is_alone()
            && !self.needs_snapshot()
    }

    /// Saves the commit index in a write of its own, once a tick has passed without a new entry
    /// whose write it could share.
    ///
    /// A replica that defers its syncs saves the index at every tick instead, and with no entry. A
    /// hard state with each small publish would add half to the bytes that the disk takes.
    pub(super) fn tick_commit(&mut self, shard: &Shard) {
        let last_index = self.last_index();
        let is_quiet = mem::replace(&mut self.last_index_at_tick, last_index) == last_index;
        // The commit index must not be written before its entries, which may still be in a batch
        // that we have not taken.
        let may_save = self.has_unsaved_commit()
            && !self.consensus.has_ready()
            && self.health(shard) == DiskHealth::Ok;
        if may_save && self.hard.syncs.is_deferring {
            self.hard.commit = self.committed();
            self.partition.set_hard_state_unsynced(self.hard.encode());
        } else if may_save && is_quiet {
            self.save_commit(self.committed());
        }
    }

    fn save_commit(&mut self, commit: u64) {
        if commit > self.hard.commit && !self.needs_snapshot() {
            self.hard.commit = commit;
            self.save();
        }
    }

    /// Writes the hard state to the WAL, unless the stream is kept only in memory.
    pub(super) fn save(&mut self) {
        if self.partition.is_durable() {
            self.partition.set_hard_state(self.hard.encode());
            self.hard_state_mark = self.partition.log_mark();
        }
    }

    pub(super) fn save_vote(&mut self) {
        self.save();
        self.vote_mark = self.hard_state_mark;
    }

    pub(super) fn log_mark(&self) -> LogMark {
        if self.partition.is_durable() { self.partition.log_mark() } else { LogMark(0) }
    }

    /// Whether the writes up to `mark` are durable, or are written and
    /// [need no fsync](Self::durability_of) yet.
    pub(super) fn is_persisted(&self, mark: LogMark) -> bool {
        mark == LogMark(0) || mark <= self.partition.persisted_mark()
    }

    fn send_raft(&mut self, message: Message, shard: &mut Shard) {
        let Some(to) = self.locate(message.to) else { return };
        if message.kind == Kind::Append && !self.admit_append(&to, &message, shard) {
            return;
        }
        let priority =
            if message.kind == Kind::Append { Priority::Entries } else { Priority::Control };
        let body = RaftBody::new(&message);
        let head = self.envelope(&to, message.term, Body::Raft(body));
        let data = message.entries.into_iter().map(|entry| entry.data);
        shard.links.send_to(&to, self.group(), priority, [head].into_iter().chain(data));
    }

    /// Applies committed entries, up to the bytes that `shard.budget` has left for this poll.
    pub(super) fn apply(&mut self, shard: &mut Shard) {
        // Applying must wait while a former leader has yet to stop writing to the partition, and
        // while the replica needs a snapshot.
        if !self.roll_back_lost_changes(shard) || self.needs_snapshot() {
            return;
        }
        // The group's only member can log no more, and goes on serving reads. It has no uncommitted
        // entry of its own (`speculative`), so leave the partition as it is.
        if self.is_serving() && self.is_read_only(shard) && self.speculative.is_none() {
            return;
        }
        if self.is_leader() && self.lacks_room(shard) {
            self.consensus.commit_persisted();
        }
        let before = self.applied;
        let outcome = self.apply_entries(shard);
        if self.applied > before {
            self.consensus.finish_applying();
            if self.is_serving() {
                shard.events.push_back(Event::Committed(self.group()));
            } else if self.is_watched {
                shard.events.push_back(Event::Applied(self.group()));
            }
        }
        if let Err(failure) = outcome {
            self.fail(failure, shard);
        }
    }

    fn apply_entries(&mut self, shard: &mut Shard) -> Result<(), Failure> {
        if self.partition.is_durable() && self.partition.applied() < self.applied {
            // A rollback was waiting for a checkpoint, and that checkpoint has failed. The
            // partition has gone back to the previous checkpoint, so we apply from there.
            self.applied = self.partition.applied();
            self.replay.clear();
        }
        while self.applied < self.committed().min(self.consensus.persisted()) {
            let index = self.applied + 1;
            // `speculative` names the last entry that this replica proposed as leader, until that
            // entry commits.
            let is_own = self.speculative.is_some();
            // The leader's own entries only have to be marked as committed, which needs no budget.
            if shard.budget == 0 && !is_own {
                break;
            }
            let Some(entry) = self.committed_entry(index, shard)? else { break };
            // The leader's partition already has the changes of its own entries.
            if is_own {
                self.partition.commit(index);
                self.speculative.take_if(|(last, _)| *last == index);
            } else if !self.apply_changes(&entry, shard)? {
                break;
            }
            if entry.kind == KIND_MEMBERSHIP && index > self.membership.index {
                self.apply_membership(&entry, shard)?;
            }
            // The annotation also has the `Lineage`, which records the leaderships that wrote the
            // log. So a new term changes the annotation too.
            if entry.kind == KIND_MEMBERSHIP || entry.term != self.partition.annotation().term {
                let mut lineage = Lineage::of_annotation(&self.partition.annotation().data);
                lineage.record(&entry);
                let data = lineage.encode_annotation(&self.membership);
                self.partition.set_annotation(index, entry.term, data);
            }
            self.replay.pop_front();
            self.consensus.on_applied(index);
            self.applied = index;
        }
        Ok(())
    }

    /// The committed entry at `index`, or `None` while it is being read from the WAL.
    fn committed_entry(&mut self, index: u64, shard: &Shard) -> Result<Option<Entry>, Failure> {
        let log = self.consensus.log();
        if self.replay.is_empty() {
            if let Some(entry) = log.cached(index) {
                return Ok(Some(entry.clone()));
            }
            let bytes_max = shard.limits.frame_bytes as u64;
            let Ok(entries) = log.read(index, self.committed() + 1, bytes_max) else {
                return Ok(None);
            };
            self.replay = entries.into();
        }
        let entry = self.replay.front().filter(|entry| entry.index == index);
        entry.cloned().map(Some).ok_or(Failure::LogLost)
    }

    /// Returns whether the entry is applied completely.
    fn apply_changes(&self, entry: &Entry, shard: &mut Shard) -> Result<bool, Failure> {
        let data = match entry.kind {
            KIND_CHANGES => &entry.data,
            KIND_MEMBERSHIP => &bytes::Bytes::new(),
            _ => return Err(Failure::InvalidEntry),
        };
        let applied = self.partition.apply(entry.index, data, &mut shard.budget);
        let applied = applied.map_err(|error| {
            tracing::error!(
                "Raft group {:016x} cannot apply entry {}: {error}",
                self.group().0,
                entry.index
            );
            Failure::InvalidEntry
        });
        match applied? {
            Applied::Done => return Ok(true),
            Applied::More => shard.budget = 0,
            Applied::Pending => {}
        }
        Ok(false)
    }

    fn apply_membership(&mut self, entry: &Entry, shard: &mut Shard) -> Result<(), Failure> {
        let mut next = Membership::parse(&entry.data).ok_or(Failure::InvalidEntry)?;
        next.index = entry.index;
        let was_alone = self.membership.members().count() == 1;
        // The entries of a group with one member may refer to that member's own files. So no entry
        // up to `shared_after`, where the group last grew from one member, is sent to another
        // replica.
        next.shared_after = if was_alone { entry.index } else { self.membership.shared_after };
        // The change may make the library offer a snapshot to a new member. The offer has the
        // applied index, which must include this entry.
        self.consensus.on_applied(entry.index);
        if !next.is_voter(self.id()) && self.membership.is_voter(self.id()) {
            self.resign(shard);
        }
        self.consensus.apply_membership(&self.membership, &next)?;
        self.membership = next;
        self.leadership.has_reached_target = false;
        self.outgoing.retain(|transfer| self.membership.member(transfer.to.replica.0).is_some());
        if !self.is_alone() {
            self.partition.set_replicated(true);
        }
        Ok(())
    }

    /// Drops cached entries that no follower needs, or that exceed the shard's limit.
    pub(super) fn evict(&mut self, shard: &Shard) {
        let cached = self.consensus.log().cache_bytes();
        if cached == 0 {
            return;
        }
        // While a snapshot is being sent, the cache may grow. If we dropped the entries that follow
        // the snapshot, the receiver would need another snapshot at once. Those entries are sent
        // after the transfer, so the higher limit stays until the cache has drained.
        let total = shard.cache.total();
        let limit = shard.limits.cache_bytes;
        let is_raised = self.outgoing.iter().any(super::Outgoing::is_whole_snapshot)
            || (self.leadership.is_cache_raised && total > limit);
        self.leadership.is_cache_raised = is_raised;
        let limit = if is_raised { limit * SNAPSHOT_CACHE_FACTOR } else { limit };
        // When the shard's cache is over half full, keep nothing for followers that are down.
        let is_tight = total > limit / 2;
        let mut bytes_max = cached.saturating_sub(total.saturating_sub(limit));
        // Applied entries up to `index` are dropped in any case, and later applied entries only to
        // get down to `bytes_max`.
        let index = if self.is_leader() {
            let needy =
                self.others().filter(|member| !is_tight || !shard.links.peer(member).is_down);
            needy.map(|member| self.needed_after(member)).min().unwrap_or(u64::MAX)
        } else {
            // A follower keeps a few entries too. If it becomes leader, it can then catch up a
            // replica that is slightly behind without a snapshot.
            bytes_max = bytes_max.min(if is_tight { 0 } else { FOLLOWER_CACHE_BYTES });
            0
        };
        self.consensus.evict(index, bytes_max);
    }

    /// The index after which a follower needs entries.
    fn needed_after(&self, member: &Member) -> u64 {
        let progress = self.consensus.progress(member.replica.0);
        progress.map_or(u64::MAX, |progress| progress.matched.max(progress.pending_snapshot))
    }
}

/// The most messages that wait for one write. Further messages are dropped, and Raft recovers from
/// that as from any loss.
const HELD_MESSAGES_MAX: usize = 256;
const FOLLOWER_CACHE_BYTES: u64 = 256 << 10;
const SNAPSHOT_CACHE_FACTOR: u64 = 4;
