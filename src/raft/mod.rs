//! A member of the group that has copies of the same changes: who leads, and which changes are safe.
//!
//! Raft as the library `raft` does it, for one log. Sans-io like the engine: messages of others go in by
//! [`step`](Member::step), time by [`tick`](Member::tick), and [`take`](Member::take) gives out what follows. The caller
//! writes entries to disk, says so by [`persisted`](Member::persisted), and carries letters to their members.
//!
//! A member may have *applied* entries that are not committed, and must take them back when another leader's take their
//! place. So all entries that it gives out must be applied at once, and [`committed`](Member::committed) tells which
//! of them stay.
//!
//! Invariants: the library panics where a message contradicts what was committed, so such messages are refused
//! before. Time between elections comes from a seed, and runs repeat.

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

/// Time goes on by ticks of this length.
pub const TICK: std::time::Duration = std::time::Duration::from_millis(100);
/// Without word of a leader for one to two times as many ticks, others stand for election.
const ELECTION_TICKS: usize = 10;
const HEARTBEAT_TICKS: usize = 3;
/// Bytes of entries in a message, but for one entry.
const MESSAGE_BYTES: u64 = 1 << 20;
/// Messages that may be on their way to a member.
const MESSAGES_MAX: usize = 64;

/// The highest valid term or log index. It keeps arithmetic on untrusted values from overflowing.
pub const INDEX_MAX: u64 = 1 << 62;

/// A server of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its name.
    pub name: Box<str>,
    /// It counts when changes are committed and a leader is elected.
    pub votes: bool,
}

/// The servers of the group, by their numbers.
pub type Peers = BTreeMap<u64, Peer>;

/// A promise that must be on disk before a member acts on it: whom it has elected in which term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    /// The newest term that it knows.
    pub term: u64,
    /// The member that got its vote there; 0 for none.
    pub member: u64,
}

/// One entry of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogEntry {
    /// Its number, from 1 on.
    pub index: u64,
    /// The term of the leader that made it.
    pub term: u64,
    /// The change of the group that it stands for; empty for none.
    pub change: Bytes,
    /// Everything else.
    pub data: Bytes,
}

/// A member's state as it was written down.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// Its number.
    pub id: u64,
    /// Its last promise.
    pub vote: Vote,
    /// All entries up to this one are committed.
    pub commit: u64,
    /// Index and term of the entry before the first of `entries`.
    pub before: (u64, u64),
    /// The newest entries: all that may not be committed.
    pub entries: Vec<LogEntry>,
    /// The group.
    pub peers: Peers,
}

/// A message to another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Letter {
    /// The member's number.
    pub to: u64,
    /// Its text.
    pub body: Vec<u8>,
}

/// Everything that follows from messages and time.
#[derive(Debug, Default)]
pub struct Work {
    /// Its number, for [`Member::persisted`].
    pub number: u64,
    /// Entries to apply and to write down. They take the place of those with the same indexes.
    pub entries: Vec<LogEntry>,
    /// A promise to write down.
    pub vote: Option<Vote>,
    /// Letters that leave at once.
    pub letters: Vec<Letter>,
    /// Letters that leave when all of this is on disk.
    pub later: Vec<Letter>,
}

impl Work {
    /// Whether something must be on disk before the rest may go on.
    #[must_use]
    pub const fn is_written(&self) -> bool {
        !self.entries.is_empty() || self.vote.is_some()
    }
}

/// See the module's documentation.
pub struct Member {
    node: RawNode<Log>,
    peers: Peers,
    /// A change of the group that becomes an entry when the next work is taken. Before, the caller would not know of it, and
    /// take the next entry that it proposes for another one.
    change: Option<(Vec<u8>, ConfChange)>,
    luck: fastrand::Rng,
    /// The newest work that is not on disk yet; 0 for none.
    written: u64,
    /// The state for which the time until an election was drawn.
    drawn_for: (u64, StateRole),
}

/// Why a message of another member is not taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refused {
    /// It makes no sense.
    Damaged(String),
    /// This member lacks entries that the letter takes for granted, and must ask for them.
    Behind,
    /// It has less than it once had, and may not vote before it has that again.
    Lost,
}

impl Member {
    /// A member as it was written down.
    ///
    /// # Errors
    /// When the parts contradict each other.
    pub fn new(written: Written, seed: u64) -> Result<Self, String> {
        let last_term = validate::stored_state(&written)?;
        let Written { id, mut vote, commit, before, entries, peers } = written;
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
            max_inflight_msgs: MESSAGES_MAX,
            check_quorum: true,
            pre_vote: true,
            skip_bcast_commit: true,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, log, &logger).map_err(|error| error.to_string())?;
        let luck = fastrand::Rng::with_seed(seed);
        let drawn_for = (u64::MAX, StateRole::Follower);
        let mut member = Self { node, peers, change: None, luck, written: 0, drawn_for };
        member.draw_timeout();
        if member.is_sole_voter() {
            // No other member has to be waited for.
            let _ = member.node.campaign();
        }
        Ok(member)
    }

    /// Time has gone on by a [`TICK`].
    pub fn tick(&mut self) {
        if !self.is_leader() && self.is_sole_voter() && !self.is_persisted() {
            return;
        }
        self.node.tick();
        self.draw_timeout();
    }

    /// Takes a letter of another member.
    ///
    /// # Errors
    /// Why it was not taken.
    pub fn step(&mut self, letter: &[u8]) -> Result<(), Refused> {
        let message = wire::decode(letter).map_err(Refused::Damaged)?;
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
        // An error tells of a message that came too late.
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
        self.written == 0 && log.persisted == log.last_index()
    }

    /// Appends an entry, where this member leads. Returns its index and term.
    pub fn propose(&mut self, data: Vec<u8>) -> Option<(u64, u64)> {
        self.node.propose(Vec::new(), data).ok()?;
        Some(self.last())
    }

    /// Has a server join the group, or vote from now on. One change at a time is possible.
    pub fn add(&mut self, id: u64, peer: &Peer) -> bool {
        let kind =
            if peer.votes { ConfChangeType::AddNode } else { ConfChangeType::AddLearnerNode };
        self.change(kind, id, &peer.name)
    }

    /// Has a server leave the group for good.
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

    /// Hands the lead to another member, which has to catch up before.
    pub fn hand_over(&mut self, to: u64) {
        if self.is_leader() {
            self.node.transfer_leader(to);
        }
    }

    /// The work that follows from everything since the last call, if there is any.
    pub fn take(&mut self) -> Option<Work> {
        if let Some((text, change)) = self.change.take() {
            // If another member leads meanwhile, the change comes to nothing like any other one.
            let _ = self.node.propose_conf_change(text, change);
        }
        if !self.node.has_ready() {
            return None;
        }
        let mut ready = self.node.ready();
        let entries = ready.take_entries();
        let mut work = Work { number: ready.number(), ..Work::default() };
        let log = self.node.mut_store();
        log.append(&entries);
        if let Some(state) = ready.hs() {
            let promise = |it: &HardState| Vote { term: it.term, member: it.vote };
            work.vote = Some(promise(state)).filter(|vote| *vote != promise(&log.state));
            log.state = state.clone();
        }
        work.entries = entries.into_iter().map(from_raft).collect();
        for message in ready.take_messages() {
            self.post(&message, &mut work.letters);
        }
        for message in ready.take_persisted_messages() {
            self.post(&message, &mut work.later);
        }
        let committed = ready.take_committed_entries();
        self.node.advance_append_async(ready);
        for entry in committed {
            self.apply_change(&entry);
        }
        self.node.advance_apply();
        let applied = self.node.raft.raft_log.applied;
        self.node.mut_store().set_applied(applied);
        if work.is_written() {
            self.written = work.number;
        } else if self.written == 0 {
            // The library would take everything before for written, too.
            self.node.on_persist_ready(work.number);
        }
        Some(work)
    }

    fn post(&mut self, message: &raft::eraftpb::Message, to: &mut Vec<Letter>) {
        if message.get_msg_type() == MessageType::MsgSnapshot {
            // It tells only that everything is there. If it gets lost, the next heartbeat leads to another one.
            self.node.report_snapshot(message.to, SnapshotStatus::Finish);
        }
        to.extend(wire::encode(message).map(|body| Letter { to: message.to, body }));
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

    /// Everything up to the work of this number is on disk.
    pub fn persisted(&mut self, number: u64) {
        if number == self.written {
            self.written = 0;
        }
        self.node.on_persist_ready(number);
    }

    /// A member that lacks entries which are not here any more, if there is one: it must be given everything that the
    /// entries led to.
    pub fn take_behind(&mut self) -> Option<u64> {
        self.node.store().behind.take()
    }

    /// A member was given everything up to this entry.
    pub fn note_supplied(&mut self, id: u64, entry: (u64, u64)) {
        self.node.mut_store().supplied = Some((id, entry));
    }

    /// Whether this member leads.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Whether it may decide something now: it leads, and does not hand the lead over.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.is_leader() && self.node.raft.lead_transferee.is_none()
    }

    /// The number of the member that leads; 0 for none.
    #[must_use]
    pub const fn leader(&self) -> u64 {
        self.node.raft.r.leader_id
    }

    /// The newest term.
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

    /// Whether the log has an entry of this index and term that may not be committed yet.
    #[must_use]
    pub fn has_early(&self, (index, term): (u64, u64)) -> bool {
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

    /// The group.
    #[must_use]
    pub const fn peers(&self) -> &Peers {
        &self.peers
    }

    /// How many entries a member lacks, and whether it was heard of lately, where this one leads.
    #[must_use]
    pub fn lag(&self, id: u64) -> Option<(u64, bool)> {
        let progress = self.node.raft.prs().get(id).filter(|_| self.is_leader())?;
        Some((self.last().0.saturating_sub(progress.matched), progress.recent_active))
    }

    fn draw_timeout(&mut self) {
        let now = (self.node.raft.term, self.node.raft.state);
        if std::mem::replace(&mut self.drawn_for, now) != now {
            let ticks = self.luck.usize(ELECTION_TICKS..2 * ELECTION_TICKS);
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
