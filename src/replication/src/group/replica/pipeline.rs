//! The path of an entry: persist, send, apply, evict.

use raft::eraftpb::{ConfChangeV2, Message, MessageType};
use storage::{Applied, Entry, LogMark};

use super::Replica;
use crate::group::frame::Priority;
use crate::group::log::{self, KIND_CHANGES, KIND_MEMBERSHIP};
use crate::group::membership::Membership;
use crate::group::shard::Shard;
use crate::group::wire::{Body, RaftBody};
use crate::group::{Event, Failure, Member};

/// A `Ready` that waits for the WAL.
pub(super) struct Write {
    number: u64,
    mark: LogMark,
    /// The messages to send once the write is durable.
    messages: Vec<Message>,
    /// Ticks for which this has been the oldest outstanding write, with committed entries missing
    /// from the local disk.
    outpaced_ticks: u32,
}

impl Replica {
    /// Completes durable writes, and starts new ones.
    pub(super) fn persist(&mut self, shard: &mut Shard) {
        self.complete_writes(shard);
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            assert!(ready.snapshot().is_empty(), "snapshots are installed by `receive_snapshot`");
            self.reads.on_confirmed(ready.take_read_states());
            let entries: Vec<Entry> =
                ready.take_entries().into_iter().map(log::from_raft).collect();
            self.write(&entries);
            let mut held = Vec::new();
            // A leader replicates in parallel with its own write. Only a sole voter can lead before
            // its term is durable, and it must not, after a crash, reuse a term that others saw.
            let may_send = self.is_durable(self.marks.0);
            // A heartbeat response says nothing about entries, so it need not wait for them.
            let may_respond = self.is_durable(self.marks.1);
            let immediate = ready.take_messages().into_iter().map(|message| (may_send, message));
            let persisted = ready.take_persisted_messages().into_iter().map(|message| {
                (may_respond && message.msg_type == MessageType::MsgHeartbeatResponse, message)
            });
            for (is_immediate, message) in immediate.chain(persisted) {
                if is_immediate { self.send_raft(message, shard) } else { held.push(message) }
            }
            let number = ready.number();
            self.node.advance_append_async(ready);
            self.hold(number, held);
            self.complete_writes(shard);
        }
    }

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
        while self.writes.front().is_some_and(|write| self.is_durable(write.mark)) {
            let write = self.writes.pop_front().expect("it was just inspected");
            self.node.on_persist_ready(write.number);
            for message in write.messages {
                self.send_raft(message, shard);
            }
        }
    }

    pub(super) fn tick_writes(&mut self) {
        // Writes behind a snapshot wait for a whole checkpoint.
        let is_installing = self.is_installing();
        let is_committed = self.committed() > self.node.raft.raft_log.persisted;
        if let Some(write) = self.writes.front_mut().filter(|_| !is_installing) {
            write.outpaced_ticks = write.outpaced_ticks.saturating_add(is_committed.into());
        }
    }

    /// Whether the followers have long committed entries that the leader's disk still has to write.
    /// A disk that is slow for all replicas does not count: another leader would not help.
    pub(super) fn is_outpaced(&self) -> bool {
        self.writes.front().is_some_and(|write| write.outpaced_ticks >= OUTPACED_TICKS)
    }

    /// Writes the term and vote, the entries and the commit index, in an order of which every
    /// prefix is a valid state after a crash.
    fn write(&mut self, entries: &[Entry]) {
        let raft = &self.node.raft;
        if (raft.term, raft.vote) != (self.hard.term, self.hard.vote) {
            self.hard.term = raft.term;
            self.hard.vote = raft.vote;
            self.save_vote();
        }
        for run in entries.chunk_by(|_, next| next.kind != KIND_MEMBERSHIP) {
            if run[0].kind == KIND_MEMBERSHIP {
                // A leader proposes a change only after the previous one has committed. A replica
                // that forgot this could campaign two changes behind, where quorums do not overlap.
                self.save_commit(self.committed().min(run[0].index - 1));
                self.membership_index_max = self.membership_index_max.max(run[0].index);
            }
            self.node.mut_store().append(run);
        }
        // For other groups and entries the commit index is not worth a write, because a leader
        // announces it again.
        if (self.is_watched && !self.is_alone()) || self.membership_index_max > self.hard.commit {
            self.save_commit(self.committed());
        }
    }

    fn save_commit(&mut self, commit: u64) {
        if commit > self.hard.commit && !self.needs_snapshot() {
            self.hard.commit = commit;
            self.save();
        }
    }

    pub(super) fn save(&mut self) {
        if self.partition.is_durable() {
            self.partition.set_hard_state(self.hard.encode());
            self.marks.1 = self.partition.log_mark();
        }
    }

    pub(super) fn save_vote(&mut self) {
        self.save();
        self.marks.0 = self.marks.1;
    }

    pub(super) fn log_mark(&self) -> LogMark {
        if self.partition.is_durable() { self.partition.log_mark() } else { LogMark(0) }
    }

    pub(super) fn is_durable(&self, mark: LogMark) -> bool {
        mark == LogMark(0) || mark <= self.partition.durable_mark()
    }

    fn send_raft(&mut self, mut message: Message, shard: &mut Shard) {
        let Some(to) = self.locate(message.to) else { return };
        let priority = match message.msg_type {
            MessageType::MsgAppend if !self.admit_append(&to, &message, shard) => return,
            MessageType::MsgAppend => Priority::Entries,
            MessageType::MsgHeartbeat => {
                // A heartbeat's `commit` is capped at what the follower has, so `index` carries the
                // real commit index, from which the follower learns how far it lags.
                message.index = self.committed();
                Priority::Control
            }
            _ => Priority::Control,
        };
        let Some(body) = RaftBody::new(&message) else { return };
        let head = self.envelope(&to, message.term, Body::Raft(body));
        let data = message.entries.into_iter().map(|entry| entry.data);
        shard.links.send_to(&to, priority, [head].into_iter().chain(data));
    }

    /// Applies committed entries within the shard's budget.
    pub(super) fn apply(&mut self, shard: &mut Shard) {
        if !self.settle_speculation(shard) || self.needs_snapshot() {
            return;
        }
        if self.is_serving() && self.is_read_only(shard) && self.speculative.is_none() {
            return;
        }
        let before = self.applied;
        let outcome = self.apply_entries(shard);
        if self.applied > before {
            let applied = self.node.store().applied();
            self.node.advance_apply_to(applied);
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
            // A rollback has waited for a checkpoint that could not be written.
            self.applied = self.partition.applied();
            self.replay.clear();
        }
        while self.applied < self.committed().min(self.node.raft.raft_log.persisted) {
            let index = self.applied + 1;
            let is_own = self.speculative.is_some();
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
            if entry.kind == KIND_MEMBERSHIP || entry.term != self.partition.annotation().term {
                self.partition.set_annotation(index, entry.term, self.membership.encode());
            }
            self.replay.pop_front();
            self.node.mut_store().on_applied(index);
            self.applied = index;
        }
        Ok(())
    }

    /// The committed entry at `index`, or `None` while it is being read from the WAL.
    fn committed_entry(&mut self, index: u64, shard: &Shard) -> Result<Option<Entry>, Failure> {
        let log = self.node.store();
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
        next.shared_after = if was_alone { entry.index } else { self.membership.shared_after };
        self.node.mut_store().shared_after = next.shared_after;
        // An offer to a new member names the applied index, which must include this entry.
        self.node.mut_store().on_applied(entry.index);
        let change = self.membership.change_to(&next).ok_or(Failure::InvalidEntry)?;
        if !next.is_voter(self.id()) && self.membership.is_voter(self.id()) {
            // The library leaves it to us to step down, and panics if a removed replica leads.
            self.resign(shard);
        }
        let steps = if next.is_joint() || self.membership.is_joint() {
            vec![change]
        } else {
            let single = |step| ConfChangeV2 { changes: vec![step].into(), ..Default::default() };
            change.changes.into_iter().map(single).collect()
        };
        for step in steps {
            self.node.raft.apply_conf_change(&step).map_err(|_| Failure::InvalidEntry)?;
        }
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
        let cached = self.node.store().cache_bytes();
        if cached == 0 {
            return;
        }
        // Dropping the entries that follow a snapshot would only start the next one. They are sent
        // after the transfer, so the higher limit stays until the cache has drained.
        let total = shard.cache.total();
        let limit = shard.limits.cache_bytes;
        let is_raised = self.outgoing.iter().any(|transfer| !transfer.is_repair)
            || (self.leadership.is_cache_raised && total > limit);
        self.leadership.is_cache_raised = is_raised;
        let limit = if is_raised { limit * SNAPSHOT_CACHE_FACTOR } else { limit };
        let is_tight = total > limit / 2;
        let mut bytes_max = cached.saturating_sub(total.saturating_sub(limit));
        let index = if self.is_leader() {
            let needy =
                self.others().filter(|member| !is_tight || !shard.links.peer(member).is_down);
            needy.map(|member| self.needed_after(member)).min().unwrap_or(u64::MAX)
        } else {
            // A follower keeps a small cache: as the next leader, it could then spare a replica
            // that is slightly behind a snapshot.
            bytes_max = bytes_max.min(if is_tight { 0 } else { FOLLOWER_CACHE_BYTES });
            0
        };
        self.node.mut_store().evict(index, bytes_max);
    }

    /// The index after which a follower needs entries.
    fn needed_after(&self, member: &Member) -> u64 {
        let progress = self.node.raft.prs().get(member.replica.0);
        progress.map_or(u64::MAX, |progress| progress.matched.max(progress.pending_snapshot))
    }
}

/// A leader hands over when its disk is 1.5 s behind those of a quorum.
const OUTPACED_TICKS: u32 = 30;
/// Further responses to a stalled write are dropped. Raft recovers from lost messages.
const HELD_MESSAGES_MAX: usize = 256;
const FOLLOWER_CACHE_BYTES: u64 = 256 << 10;
const SNAPSHOT_CACHE_FACTOR: u64 = 4;
