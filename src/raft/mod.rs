//! Leader election and log replication for one Raft group, built on the `raft` library.
//!
//! The module is sans-I/O. Messages enter through [`step`](Member::step) and time through
//! [`tick`](Member::tick). The caller collects output with [`take`](Member::take), sends the
//! messages, persists the entries and then calls [`persisted`](Member::persisted).
//!
//! Unlike in textbook Raft, the caller applies entries *before* they commit, and rolls them back if
//! a new leader overwrites them. [`committed`](Member::committed) gives the final prefix.
//!
//! Messages that would make the library panic are rejected first. Election timeouts are drawn from
//! a seed, so simulations are deterministic.

mod log;
#[cfg(test)]
mod tests;
mod validate;
mod wire;

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::eraftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState, MessageType,
};
use raft::{Config, RawNode, SnapshotStatus, StateRole};

use crate::base::fields::{Fields, Reader};
use log::Log;

/// The interval between calls to [`Member::tick`].
pub const TICK: std::time::Duration = std::time::Duration::from_millis(100);
/// The election timeout is random, between one and two times this many ticks.
const ELECTION_TICKS: usize = 10;
const HEARTBEAT_TICKS: usize = 3;
/// The limit on entry bytes per message. A single entry may exceed it.
const MESSAGE_BYTES: u64 = 1 << 20;
/// The limit on append messages in flight per follower.
const IN_FLIGHT_MAX: usize = 64;

/// The highest valid term or log index. It keeps arithmetic on untrusted values from overflowing.
pub const INDEX_MAX: u64 = 1 << 62;

/// A member of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The server name.
    pub name: Box<str>,
    /// Whether it is a voter rather than a learner.
    pub votes: bool,
}

/// The membership, by member id.
pub type Peers = BTreeMap<u64, Peer>;

/// Raft's `currentTerm` and `votedFor`, which must be durable before the member acts on them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    /// The current term.
    pub term: u64,
    /// The candidate voted for in that term; 0 for none.
    pub member: u64,
}

/// One entry of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogEntry {
    /// The log index, starting at 1.
    pub index: u64,
    /// The term in which it was proposed.
    pub term: u64,
    /// An encoded membership change; empty for a normal entry.
    pub change: Bytes,
    /// The payload of a normal entry.
    pub data: Bytes,
}

/// The persisted state that a member starts from.
#[derive(Clone, Debug, Default)]
pub struct PersistentState {
    /// The member id.
    pub id: u64,
    /// The term and vote.
    pub vote: Vote,
    /// The commit index.
    pub commit: u64,
    /// Index and term of the entry before the first of `entries`.
    pub before: (u64, u64),
    /// The log tail, including all uncommitted entries.
    pub entries: Vec<LogEntry>,
    /// The membership.
    pub peers: Peers,
}

/// A message to another member.
#[derive(Clone, Debug, PartialEq)]
pub struct Outgoing {
    /// The recipient's id.
    pub to: u64,
    /// Its entries share their data with the log and with the messages to other members.
    message: raft::eraftpb::Message,
}

impl Outgoing {
    /// Appends the bytes that the recipient passes to [`Member::step`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        wire::encode_into(&self.message, out);
    }
}

/// A batch of state to persist and messages to send.
#[derive(Debug, Default)]
pub struct Ready {
    /// Its number, for [`Member::persisted`].
    pub number: u64,
    /// Entries to apply and persist. They overwrite existing ones with the same indexes.
    pub entries: Vec<LogEntry>,
    /// A changed term or vote to persist.
    pub vote: Option<Vote>,
    /// Messages to send immediately.
    pub messages: Vec<Outgoing>,
    /// Messages to send once this batch is durable.
    pub persisted_messages: Vec<Outgoing>,
}

impl Ready {
    /// Whether the batch has anything to persist.
    #[must_use]
    pub const fn must_persist(&self) -> bool {
        !self.entries.is_empty() || self.vote.is_some()
    }
}

/// The local Raft node.
pub struct Member {
    node: RawNode<Log>,
    peers: Peers,
    /// A membership change, proposed only when the next batch is taken. Proposing it earlier would
    /// shift the index that the caller expects for its own next entry.
    change: Option<(Vec<u8>, ConfChange)>,
    rng: fastrand::Rng,
    /// The number of the latest batch that is not durable yet.
    unpersisted: Option<u64>,
    /// The term and role for which the election timeout was drawn.
    drawn_for: (u64, StateRole),
}

/// Why a Raft message was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepError {
    /// It is malformed or violates the protocol.
    Invalid(String),
    /// It refers to a snapshot that this member has not received.
    MissingSnapshot,
    /// This member has lost acknowledged entries, and must not vote until it has caught up.
    LogLost,
}

impl Member {
    /// Restores a member from its persisted state.
    ///
    /// # Errors
    /// If the state is inconsistent.
    pub fn new(written: PersistentState, seed: u64) -> Result<Self, String> {
        let last_term = validate::stored_state(&written)?;
        let PersistentState { id, mut vote, commit, before, entries, peers } = written;
        if vote.term < last_term {
            // The vote of that term is unknown, so no other candidate may get it.
            vote = Vote { term: last_term, member: id };
        }
        let state =
            HardState { term: vote.term, vote: vote.member, commit, ..HardState::default() };
        let mut log = Log::new(state, conf_state(&peers), before);
        log.append(&entries.iter().map(to_raft).collect::<Vec<_>>());
        // A leader proposes a membership change only after the previous one has committed. Without
        // this a member could campaign two changes behind, where quorums no longer overlap.
        if let [.., committed, _] = log.pending_changes[..] {
            log.state.commit = commit.max(committed);
        }
        let config = Config {
            id,
            applied: commit,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: IN_FLIGHT_MAX,
            check_quorum: true,
            pre_vote: true,
            skip_bcast_commit: true,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, log, &logger).map_err(|error| error.to_string())?;
        let rng = fastrand::Rng::with_seed(seed);
        let drawn_for = (u64::MAX, StateRole::Follower);
        let mut member = Self { node, peers, change: None, rng, unpersisted: None, drawn_for };
        member.draw_timeout();
        if member.is_sole_voter() {
            // A sole voter need not wait for the election timeout.
            let _ = member.node.campaign();
        }
        Ok(member)
    }

    /// Advances time by one [`TICK`].
    pub fn tick(&mut self) {
        if !self.is_leader() && self.is_sole_voter() && !self.is_persisted() {
            return;
        }
        self.node.tick();
        self.draw_timeout();
    }

    /// Processes a message from another member.
    ///
    /// # Errors
    /// If the message is invalid, or shows that this member needs a snapshot.
    pub fn step(&mut self, bytes: &[u8]) -> Result<(), StepError> {
        let message = wire::decode(bytes).map_err(StepError::Invalid)?;
        validate::message(&self.node.raft, &message)?;
        let may_win_election = match message.get_msg_type() {
            MessageType::MsgRequestVoteResponse => message.term == self.term(),
            MessageType::MsgRequestPreVoteResponse | MessageType::MsgTimeoutNow => {
                self.is_sole_voter()
            }
            _ => false,
        };
        if may_win_election && !self.is_persisted() {
            return Ok(());
        }
        // An error only means that the message is stale.
        let _ = self.node.step(message);
        self.draw_timeout();
        Ok(())
    }

    fn is_sole_voter(&self) -> bool {
        self.node.store().members.get_voters() == [self.node.raft.id]
    }

    /// Whether the log and the vote are durable, which the library asserts of a new leader.
    fn is_persisted(&self) -> bool {
        let log = &self.node.raft.raft_log;
        self.unpersisted.is_none() && log.persisted == log.last_index()
    }

    /// Proposes an entry on the leader. Returns its index and term.
    pub fn propose(&mut self, data: Vec<u8>) -> Option<(u64, u64)> {
        self.node.propose(Vec::new(), data).ok()?;
        Some(self.last())
    }

    /// Proposes adding a member or promoting a learner. Returns false on a follower, or while
    /// another change is pending.
    pub fn add(&mut self, id: u64, peer: &Peer) -> bool {
        let kind =
            if peer.votes { ConfChangeType::AddNode } else { ConfChangeType::AddLearnerNode };
        self.change(kind, id, &peer.name)
    }

    /// Proposes removing a member, under the same conditions as [`add`](Self::add).
    pub fn remove(&mut self, id: u64) -> bool {
        self.change(ConfChangeType::RemoveNode, id, "")
    }

    fn change(&mut self, kind: ConfChangeType, id: u64, name: &str) -> bool {
        if !self.is_leader() || self.change.is_some() || self.node.raft.has_pending_conf() {
            return false;
        }
        let mut text = Vec::new();
        Fields(&mut text).number(kind as u64).number(id).bytes(name.as_bytes());
        let change = ConfChange { change_type: kind, node_id: id, ..ConfChange::default() };
        self.change = Some((text, change));
        true
    }

    /// Transfers leadership to `to` once it has caught up.
    pub fn transfer_leadership(&mut self, to: u64) {
        if self.is_leader() {
            self.node.transfer_leader(to);
        }
    }

    /// Takes the output produced since the last call, if any.
    pub fn take(&mut self) -> Option<Ready> {
        if let Some((text, change)) = self.change.take() {
            // If leadership was lost meanwhile, the proposal is dropped.
            let _ = self.node.propose_conf_change(text, change);
        }
        if !self.node.has_ready() {
            return None;
        }
        let mut ready = self.node.ready();
        let entries = ready.take_entries();
        let mut work = Ready { number: ready.number(), ..Ready::default() };
        let log = self.node.mut_store();
        log.append(&entries);
        if let Some(state) = ready.hs() {
            let vote_of = |it: &HardState| Vote { term: it.term, member: it.vote };
            work.vote = Some(vote_of(state)).filter(|vote| *vote != vote_of(&log.state));
            log.state = state.clone();
        }
        work.entries = entries.into_iter().map(from_raft).collect();
        for message in ready.take_messages() {
            self.enqueue(message, &mut work.messages);
        }
        for message in ready.take_persisted_messages() {
            self.enqueue(message, &mut work.persisted_messages);
        }
        let committed = ready.take_committed_entries();
        self.node.advance_append_async(ready);
        for entry in committed {
            self.apply_change(&entry);
        }
        self.node.advance_apply();
        let applied = self.node.raft.raft_log.applied;
        self.node.mut_store().set_applied(applied);
        if work.must_persist() {
            self.unpersisted = Some(work.number);
        } else if self.unpersisted.is_none() {
            // Only with no write pending, since this also marks all earlier batches as persisted.
            self.node.on_persist_ready(work.number);
        }
        Some(work)
    }

    fn enqueue(&mut self, message: raft::eraftpb::Message, to: &mut Vec<Outgoing>) {
        if message.get_msg_type() == MessageType::MsgSnapshot {
            // The data was transferred out of band. If this message is lost, the next heartbeat
            // triggers another.
            self.node.report_snapshot(message.to, SnapshotStatus::Finish);
        }
        if wire::is_remote(&message) {
            to.push(Outgoing { to: message.to, message });
        }
    }

    fn apply_change(&mut self, entry: &Entry) {
        if entry.get_entry_type() == EntryType::EntryNormal {
            return;
        }
        let mut fields = Reader(&entry.context);
        let (Ok(kind), Ok(id @ 1..), Ok(name)) = (fields.number(), fields.number(), fields.text())
        else {
            return;
        };
        let change_type = match kind {
            0 => ConfChangeType::AddNode,
            1 => ConfChangeType::RemoveNode,
            _ => ConfChangeType::AddLearnerNode,
        };
        let change = ConfChange { change_type, node_id: id, ..ConfChange::default() };
        let Ok(members) = self.node.apply_conf_change(&change) else { return };
        self.node.mut_store().members = members;
        if !self.node.raft.promotable() && self.node.raft.state != StateRole::Follower {
            // The library lets a removed leader continue, and panics at its next commit.
            let term = self.term();
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
        let votes = change_type == ConfChangeType::AddNode;
        if change_type == ConfChangeType::RemoveNode {
            self.peers.remove(&id);
        } else {
            self.peers.insert(id, Peer { name: name.into(), votes });
        }
    }

    /// Reports that all batches up to `number` are durable.
    pub fn persisted(&mut self, number: u64) {
        if self.unpersisted == Some(number) {
            self.unpersisted = None;
        }
        self.node.on_persist_ready(number);
    }

    /// Takes the id of a follower that needs a snapshot.
    pub fn take_snapshot_request(&mut self) -> Option<u64> {
        self.node.store().needs_snapshot.take()
    }

    /// Reports that a follower has received a snapshot up to this index and term.
    pub fn on_snapshot_sent(&mut self, id: u64, entry: (u64, u64)) {
        self.node.mut_store().last_snapshot = Some((id, entry));
    }

    /// Whether this member is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Whether it accepts proposals: it is the leader and is not transferring leadership.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.is_leader() && self.node.raft.lead_transferee.is_none()
    }

    /// The leader's id; 0 if it is unknown.
    #[must_use]
    pub const fn leader(&self) -> u64 {
        self.node.raft.r.leader_id
    }

    /// The current term.
    #[must_use]
    pub const fn term(&self) -> u64 {
        self.node.raft.r.term
    }

    /// Index and term of the last entry.
    #[must_use]
    pub fn last(&self) -> (u64, u64) {
        let log = &self.node.raft.raft_log;
        (log.last_index(), log.last_term())
    }

    /// Whether the log has an uncommitted entry with this index and term.
    #[must_use]
    pub fn has_uncommitted(&self, (index, term): (u64, u64)) -> bool {
        index > self.committed() && self.node.raft.raft_log.match_term(index, term)
    }

    /// The highest committed index whose membership is reflected in [`peers`](Self::peers), so
    /// that the two can be persisted together.
    #[must_use]
    pub fn committed(&self) -> u64 {
        let log = self.node.store();
        let commit = log.state.commit;
        log.pending_changes.first().map_or(commit, |change| commit.min(change - 1))
    }

    /// The current membership.
    #[must_use]
    pub const fn peers(&self) -> &Peers {
        &self.peers
    }

    /// On the leader: a follower's lag in entries, and whether it was recently active.
    #[must_use]
    pub fn lag(&self, id: u64) -> Option<(u64, bool)> {
        let progress = self.node.raft.prs().get(id).filter(|_| self.is_leader())?;
        Some((self.last().0.saturating_sub(progress.matched), progress.recent_active))
    }

    fn draw_timeout(&mut self) {
        let now = (self.node.raft.term, self.node.raft.state);
        if std::mem::replace(&mut self.drawn_for, now) != now {
            let ticks = self.rng.usize(ELECTION_TICKS..2 * ELECTION_TICKS);
            self.node.raft.set_randomized_election_timeout(ticks);
        }
    }
}

fn conf_state(peers: &Peers) -> ConfState {
    let of = |votes| peers.iter().filter(move |(_, it)| it.votes == votes).map(|(id, _)| *id);
    ConfState::from((of(true).collect::<Vec<_>>(), of(false).collect::<Vec<_>>()))
}

fn to_raft(entry: &LogEntry) -> Entry {
    let mut out = Entry { index: entry.index, term: entry.term, ..Entry::default() };
    if !entry.change.is_empty() {
        out.set_entry_type(EntryType::EntryConfChange);
    }
    out.context = entry.change.clone();
    out.data = entry.data.clone();
    out
}

fn from_raft(entry: Entry) -> LogEntry {
    let is_change = entry.get_entry_type() != EntryType::EntryNormal;
    LogEntry {
        index: entry.index,
        term: entry.term,
        change: if is_change { entry.context } else { Bytes::new() },
        data: if is_change { Bytes::new() } else { entry.data },
    }
}
