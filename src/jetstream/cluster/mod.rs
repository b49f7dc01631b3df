//! Replication of all streams through one Raft group.
//!
//! Only the leader serves clients. The journal records of each turn form one [Raft](crate::raft)
//! entry, and responses are held until a quorum has persisted it. Failover takes one to two seconds
//! and preserves everything that was acknowledged.
//!
//! Followers apply entries before they commit. If a new leader overwrites one, the follower rolls
//! its journal back and rebuilds its streams from it.
//!
//! A new replica joins as a learner and is promoted once it has caught up.
//!
//! The group size, the snapshot bytes in flight and the idle time of a transfer are bounded.

mod protocol;
mod records;
mod roles;
#[cfg(test)]
mod tests;
mod transfer;
mod view;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use ring::Time;
use sha2::{Digest, Sha256};

use self::protocol::{Envelope, PeerMessage};
use self::records::{EntryRecord, Mark, Marks, Milestones};
use self::roles::Rollback;
use self::transfer::{IncomingTransfer, OutgoingTransfer};
use super::JetStream;
use super::bus::{GROUP_ID, MessageBus, subscribe};
use super::core::Core;
use super::store::format::Kind;
use super::time::SECOND;
use crate::base::fields::Reader;
use crate::base::ids::{AccountId, SubscriptionId};
use crate::raft::{self, Member, Peer, Peers, PersistentState, Ready, StepError, Vote};
use crate::routing::router::Delivered;
use crate::storage::{Journal, Position, RecordKind, Span};

pub(super) use records::GroupRecords;
pub use roles::StoreDir;
pub(super) use view::ClusterInfo;

/// Servers that have copies.
const SERVERS_MAX: usize = 5;
/// Pending snapshot requests. Servers beyond that repeat theirs.
const ASKING_MAX: usize = 64;
/// Bytes of a member name, which every entry record repeats.
const NAME_MAX: usize = 1024;
/// How often a server without a copy asks for one.
const ASK_EVERY: u64 = SECOND / 4;
/// How long a server that may begin a group asks whether there is one.
const ASK_BEFORE_FOUNDING: u64 = SECOND / 2;
/// Changes that become an entry before the turn ends, in bytes.
pub(super) const ENTRY_BYTES: usize = 1 << 20;
/// Entries that a server may lack which gets a vote.
const LAG_MAX: u64 = 100;

/// How a server takes part in replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Participation {
    /// Not at all, because the cluster's streams are stored by servers that are not Ringmesh.
    Disabled,
    /// It joins an existing group.
    Join,
    /// It joins an existing group, or bootstraps one.
    Bootstrap,
}

/// The part of a server in the group.
enum Phase {
    /// It has no copy, and asks for one: since when, and when again.
    Asking { since: u64, again: u64 },
    /// It is being given one, and has none meanwhile.
    Receiving(IncomingTransfer),
    /// It has one.
    Member(Box<Member>),
    /// It reads its own again, without changes that came to nothing.
    Reading(Box<Rollback>),
}

impl Phase {
    /// Asks from now on.
    const fn asking(now: u64) -> Self {
        Self::Asking { since: now, again: now }
    }
}

/// Work that goes on when records are on disk.
struct PendingWrite {
    number: u64,
    until: Position,
    persisted_messages: Vec<raft::Outgoing>,
}

/// A server that lacks something.
struct Asking {
    name: Box<str>,
    /// Index and term of the last entry that it has.
    last: (u64, u64),
}

/// This server's state in the Raft group: membership, log position and snapshot transfers.
pub(super) struct Group {
    id: u64,
    name: Box<str>,
    seed: u64,
    /// The number of the group; 0 while the server belongs to none.
    number: u64,
    part: Option<Participation>,
    /// Others store the streams of the cluster, and this server has some of its own that are out of
    /// reach.
    is_left_out: bool,
    /// The replica is corrupt or incomplete, and waits for a full snapshot.
    is_quarantined: bool,
    phase: Phase,
    /// A member is being given what it lacks.
    catching_up: Option<IncomingTransfer>,
    peers: Peers,
    marks: Marks,
    milestones: Milestones,
    writing: VecDeque<PendingWrite>,
    vote: Vote,
    entry_at: Position,
    vote_at: Position,
    /// Records behind this one come to nothing.
    void_after: Option<Position>,
    /// Letters that came in this turn.
    messages: VecDeque<Box<[u8]>>,
    subscriptions: Vec<SubscriptionId>,
    /// Servers that have asked for a copy, and were given none yet.
    asking: BTreeMap<u64, Asking>,
    /// How many servers have a copy or want one.
    known: usize,
    /// When others were heard last.
    heard: BTreeMap<u64, u64>,
    /// The server that is to lead from now on.
    transferee: Option<u64>,
    transfers: Vec<OutgoingTransfer>,
    tick_at: u64,
    /// When others were told last that there is a group.
    told_at: u64,
    /// The operator knows that this server has no part, and why.
    has_warned: bool,
}

/// The number of a server, by its name.
fn number_of(name: &str) -> u64 {
    let digest = Sha256::digest(name.as_bytes());
    digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte)).max(1)
}

impl Group {
    fn new(core: &mut Core, records: GroupRecords) -> Self {
        let name: Box<str> = core.options.server_name.as_str().into();
        let (id, seed, now) = (number_of(&name), core.random.u64(..), core.now);
        let void_after = records.torn_after();
        let GroupRecords { last, last_at, marks, milestones, entries, vote, vote_at, .. } = records;
        let mut group = Self {
            id,
            name,
            seed,
            number: last.group,
            part: None,
            is_left_out: false,
            is_quarantined: last.index == 0 && !last.peers.is_empty(),
            phase: Phase::asking(now),
            catching_up: None,
            peers: last.peers,
            marks,
            milestones,
            writing: VecDeque::new(),
            vote,
            entry_at: last_at,
            vote_at,
            void_after,
            messages: VecDeque::new(),
            subscriptions: Vec::new(),
            asking: BTreeMap::new(),
            known: 0,
            heard: BTreeMap::new(),
            transferee: None,
            transfers: Vec::new(),
            tick_at: now,
            told_at: 0,
            has_warned: false,
        };
        if last.index > 0 {
            group.become_member(entries.into());
        }
        group
    }

    /// Begins to take part in the log, which is on disk up to here.
    fn become_member(&mut self, entries: Vec<raft::LogEntry>) {
        let Some(first) = self.marks.0.front() else { return };
        let written = PersistentState {
            id: self.id,
            vote: self.vote,
            commit: first.index,
            before: (first.index, first.term),
            entries,
            peers: self.peers.clone(),
        };
        self.seed = self.seed.wrapping_add(1);
        match Member::new(written, self.seed) {
            Ok(member) => self.phase = Phase::Member(Box::new(member)),
            Err(error) => {
                tracing::error!("JetStream cannot restore its Raft state: {error}");
                (self.phase, self.is_quarantined) = (Phase::asking(self.tick_at), true);
            }
        }
    }

    fn member(&self) -> Option<&Member> {
        match &self.phase {
            Phase::Member(member) => Some(member),
            Phase::Asking { .. } | Phase::Receiving(_) | Phase::Reading(_) => None,
        }
    }

    fn member_mut(&mut self) -> Option<&mut Member> {
        match &mut self.phase {
            Phase::Member(member) => Some(member),
            Phase::Asking { .. } | Phase::Receiving(_) | Phase::Reading(_) => None,
        }
    }

    fn is_leader(&self) -> bool {
        self.member().is_some_and(Member::is_leader)
    }

    fn send(&self, core: &Core, bus: &mut dyn MessageBus, subject: &str, text: PeerMessage<'_>) {
        let body = Envelope { group: self.number, from: self.id, text }.encode();
        core.replicate(bus, subject.as_bytes(), &body);
    }

    fn ask(&self, core: &Core, name: &str, bus: &mut dyn MessageBus) {
        if core.journal.as_ref().is_none_or(Journal::has_failed) {
            return;
        }
        let (index, term) = self.marks.last().map_or((0, 0), |last| (last.index, last.term));
        self.send(
            core,
            bus,
            &protocol::broadcast(&core.options.domain),
            PeerMessage::CatchUpRequest(name, index, term),
        );
    }

    fn post(&self, core: &Core, bus: &mut dyn MessageBus, messages: Vec<raft::Outgoing>) {
        for message in messages {
            let body = Envelope::encode_log(self.number, self.id, |out| message.encode(out));
            core.replicate(bus, protocol::subject(message.to).as_bytes(), &body);
        }
    }

    /// Writes down that an entry ends here.
    fn mark(&mut self, journal: &mut Journal, (index, term): (u64, u64), change: Bytes) {
        let commit = self.member().map_or(index, Member::committed);
        let peers = self.peers.clone();
        let record = EntryRecord { group: self.number, index, term, commit, change, peers };
        let location = journal.end_entry(RecordKind(Kind::Entry as u8), |out| record.write(out));
        let mark = Mark { index, term, at: location.at };
        self.marks.0.push_back(mark);
        self.milestones.note(mark);
        forget(journal, std::mem::replace(&mut self.entry_at, location.at));
    }

    fn write_vote(&mut self, journal: &mut Journal, vote: Vote) {
        self.vote = vote;
        let kind = RecordKind(Kind::Vote as u8);
        let at = journal.append(kind, |out| records::write_vote(out, vote)).at;
        forget(journal, std::mem::replace(&mut self.vote_at, at));
    }

    /// Writes down again what stands in a span of the journal that goes.
    pub(super) fn log_states_in(&mut self, journal: &mut Journal, span: Span) {
        if span.contains(self.vote_at) {
            self.write_vote(journal, self.vote);
        }
        if span.contains(self.entry_at) {
            self.rewrite_last_mark(journal);
        }
    }

    /// Persists the current commit index and membership, and extends the last entry over the
    /// local records behind it, so that a rollback to that entry keeps them.
    pub(super) fn rewrite_last_mark(&mut self, journal: &mut Journal) {
        if let Some(Mark { index, term, .. }) = self.marks.0.pop_back() {
            self.mark(journal, (index, term), Bytes::new());
        }
    }

    /// Whether this server claims a position in the log.
    fn has_log(&self) -> bool {
        self.marks.last().is_some_and(|last| last.index > 0)
    }

    /// Persists that this server has no log, and therefore no vote, until it gets a snapshot.
    fn reset_log(&mut self, journal: &mut Journal) {
        self.marks.0.clear();
        self.milestones.clear();
        self.mark(journal, (0, 0), Bytes::new());
        journal.commit_to(journal.appended());
    }

    /// Makes an entry of the changes that this server has decided since the last one.
    fn close_entry(&mut self, core: &mut Core, bus: &mut dyn MessageBus) {
        let Some(journal) = core.journal.as_mut().filter(|journal| journal.captured_bytes() > 0)
        else {
            return;
        };
        let records = journal.take_captured();
        for transfer in &mut self.transfers {
            transfer.forward(&records);
        }
        let entry = self.member_mut().and_then(|member| member.propose(records));
        match entry {
            Some(entry) => self.mark(journal, entry, Bytes::new()),
            None => self.void_after = self.marks.last().map(|mark| mark.at),
        }
        self.send_transfers(core, bus);
    }

    /// `has_others` tells that the server has streams which belong to no group.
    fn pass_time(&mut self, core: &mut Core, has_others: bool, bus: &mut dyn MessageBus) {
        if core.now < self.tick_at {
            return;
        }
        self.tick_at = core.now + u64::try_from(raft::TICK.as_nanos()).unwrap_or(SECOND);
        let now = core.now;
        self.catching_up.take_if(|receiving| receiving.is_over(now));
        match &mut self.phase {
            Phase::Member(member) => member.tick(),
            Phase::Reading(_) => {}
            Phase::Receiving(receiving) => {
                if receiving.is_over(now) {
                    self.phase = Phase::asking(now);
                }
            }
            Phase::Asking { again, .. } => {
                if now >= *again {
                    *again = now + ASK_EVERY;
                    self.ask(core, if has_others { "" } else { &self.name }, bus);
                }
            }
        }
        self.promote_learners();
        self.show(core);
    }

    /// Has a server join that has asked for a copy. Returns one that has joined and lacks its copy.
    fn admit(&mut self) -> Option<u64> {
        if self.asking.is_empty() || !self.is_leader() {
            return None;
        }
        let is_new = |id: &&u64| !self.peers.contains_key(id);
        let new = self.asking.keys().find(is_new).copied();
        self.known = self.peers.len() + self.asking.keys().filter(is_new).count();
        let has_room = self.peers.len() < SERVERS_MAX;
        if let (Some(id), true, Phase::Member(member)) = (new, has_room, &mut self.phase)
            && let Some(asking) = self.asking.get(&id)
        {
            member.add(id, &Peer { name: asking.name.clone(), votes: false });
        }
        self.asking.keys().find(|id| self.peers.contains_key(id)).copied()
    }

    /// Has a server vote that has its copy. An even number of votes is no better than one less, so
    /// that two get theirs one after the other.
    fn promote_learners(&mut self) {
        let Some(member) = self.member_mut().filter(|member| member.is_leader()) else { return };
        let peers = member.peers();
        let is_ready = |id: &u64| matches!(member.lag(*id), Some((..=LAG_MAX, true)));
        let ready = peers.iter().filter(|(id, peer)| !peer.votes && is_ready(id));
        let ready: Vec<_> = ready.map(|(id, peer)| (*id, peer.clone())).collect();
        let voters = peers.values().filter(|peer| peer.votes).count();
        if let Some((id, peer)) = ready.first().filter(|_| voters % 2 == 0 || ready.len() > 1) {
            member.add(*id, &Peer { votes: true, ..peer.clone() });
        }
    }

    /// Records are on disk: work goes on that waited for them.
    fn confirm(&mut self, core: &Core, bus: &mut dyn MessageBus) {
        let Some(durable) = core.journal.as_ref().map(Journal::durable) else { return };
        while self.writing.front().is_some_and(|writing| writing.until <= durable)
            && let Some(PendingWrite { number, persisted_messages, .. }) = self.writing.pop_front()
        {
            if let Some(member) = self.member_mut() {
                member.persisted(number);
            }
            self.post(core, bus, persisted_messages);
        }
        if self.receiving().is_some_and(|it| it.whole_at.is_some_and(|at| at <= durable)) {
            self.catching_up = None;
            self.writing.clear();
            self.become_member(Vec::new());
        }
    }
}

fn forget(journal: &mut Journal, at: Position) {
    if at > Position(0) {
        journal.mark_obsolete(at);
    }
}

impl JetStream {
    /// Begins to have a part in the streams of the cluster, as the journal tells of it.
    pub(super) fn join_group(&mut self, records: GroupRecords) {
        self.group = Some(Box::new(Group::new(&mut self.core, records)));
    }

    /// Learns which part the server may have in the streams of its cluster.
    pub fn set_participation(&mut self, part: Participation, bus: &mut dyn MessageBus) {
        let Some(group) = &mut self.group else { return };
        group.part = Some(part);
        if let Phase::Asking { since, .. } = &mut group.phase {
            // It was alone before, and no other server could have answered.
            *since = self.core.now;
        }
        if part == Participation::Disabled {
            group.subscriptions.drain(..).for_each(|id| bus.unsubscribe(id));
            if self.replay.is_none() {
                self.follow(bus);
            }
        } else if group.subscriptions.is_empty() {
            for subject in
                [protocol::broadcast(&self.core.options.domain), protocol::subject(group.id)]
            {
                let account = AccountId::SYSTEM;
                group.subscriptions.extend(subscribe(bus, account, &subject, None, GROUP_ID));
            }
        }
    }

    /// While the cluster has JetStream members of another domain, the unprefixed API is ambiguous
    /// and this server serves only `$JS.<domain>.API`.
    pub fn require_domain_prefix(&mut self, is_required: bool, bus: &mut dyn MessageBus) {
        if self.core.options.requires_domain_prefix != is_required {
            let was_serving = self.is_serving;
            self.serve(false, bus);
            std::sync::Arc::make_mut(&mut self.core.options).requires_domain_prefix = is_required;
            self.serve(was_serving, bus);
        }
    }

    /// Takes a letter of another server, for the end of the turn.
    pub(super) fn on_peer_message(&mut self, letter: Delivered) {
        if let Some(group) = &mut self.group
            && !matches!(group.phase, Phase::Reading(_))
        {
            group.messages.push_back(letter.body);
        }
    }

    /// When the group has something to do next.
    pub(super) fn group_deadline(&self) -> Option<Time> {
        let group = self.group.as_ref()?;
        let works = !group.subscriptions.is_empty() || matches!(group.phase, Phase::Reading(_));
        works.then(|| Time::from_nanos(group.tick_at))
    }

    /// Makes an entry of changes if they have at least this many bytes.
    pub(super) fn close_entry(&mut self, bytes: usize, bus: &mut dyn MessageBus) {
        if self.core.journal.as_ref().is_none_or(|journal| journal.captured_bytes() < bytes) {
            return;
        }
        self.log_first_seqs();
        if let Some(group) = &mut self.group {
            group.close_entry(&mut self.core, bus);
        }
    }

    /// At the end of a turn: changes leave for the other servers, and theirs are taken over.
    pub(super) fn run_group(&mut self, bus: &mut dyn MessageBus) {
        let Some(mut group) = self.group.take() else { return };
        if matches!(group.phase, Phase::Reading(_)) {
            return self.read_on(group, bus);
        }
        self.check_storage(&mut group, bus);
        if !group.subscriptions.is_empty() {
            group.close_entry(&mut self.core, bus);
            if let Some(after) = group.void_after {
                return self.roll_back(group, after, bus);
            }
            let has_others = group.number == 0 && !self.streams.is_empty();
            group.pass_time(&mut self.core, has_others, bus);
            if group.is_leader() && self.core.now >= group.told_at + SECOND {
                group.told_at = self.core.now;
                let subject = protocol::broadcast(&self.core.options.domain);
                group.send(&self.core, bus, &subject, PeerMessage::Exists(self.weight(&group)));
            }
            for letter in std::mem::take(&mut group.messages) {
                match Envelope::decode(&letter) {
                    Ok(letter) => self.on_envelope(&mut group, letter, bus),
                    Err(error) => tracing::warn!("Cannot decode replication message: {error}"),
                }
            }
            group.confirm(&self.core, bus);
            if let (Some(to), Phase::Member(member)) = (group.transferee.take(), &mut group.phase) {
                member.transfer_leadership(to);
            }
            self.do_work(&mut group, bus);
            if let Some(id) = group.admit() {
                self.begin_transfer(&mut group, id, bus);
            }
            self.run_transfers(&mut group, bus);
            group.close_entry(&mut self.core, bus);
        }
        self.group = Some(group);
    }

    fn on_envelope(&mut self, group: &mut Group, letter: Envelope<'_>, bus: &mut dyn MessageBus) {
        let Envelope { group: number, from, text } = letter;
        if from == group.id {
            return;
        }
        if number != group.number && number != 0 && group.number != 0 {
            if let PeerMessage::Exists(weight) = text {
                self.meet_other_group(group, (weight, number), bus);
            }
            return;
        }
        if group.peers.contains_key(&from) {
            group.heard.insert(from, self.core.now);
        }
        let is_replaced = group.is_replaced();
        match text {
            PeerMessage::CatchUpRequest(name, index, term) => {
                self.on_ask(group, from, (name, (index, term)), bus)
            }
            PeerMessage::Exists(_) => self.note_existence(group),
            PeerMessage::Log(body) => {
                let Some(member) = group.member_mut().filter(|_| !is_replaced) else { return };
                match member.step(body) {
                    Ok(()) => {}
                    Err(StepError::Invalid(error)) => {
                        tracing::warn!("Rejected Raft message from server {from:016x}: {error}");
                    }
                    Err(StepError::MissingSnapshot) => group.ask(&self.core, &group.name, bus),
                    Err(StepError::LogLost) => {
                        group.phase = Phase::asking(self.core.now);
                    }
                }
            }
            PeerMessage::Behind => {
                if group.member().is_some() {
                    group.ask(&self.core, &group.name, bus);
                }
            }
            PeerMessage::CatchUpStart(transfer, term, is_all) => {
                let known = group.member().map_or(group.vote.term, Member::term);
                // A server that led before may not know yet that it does no more.
                if term >= known && !group.is_leader() {
                    self.begin_receiving(group, number, (from, transfer), is_all, bus);
                }
            }
            PeerMessage::Chunk(transfer, piece, records) => {
                self.on_piece_of_all(group, (from, transfer), piece, records, bus);
            }
            PeerMessage::End(transfer, end) => self.end_receiving(group, (from, transfer), end),
            PeerMessage::ChunkAck(transfer, piece) => {
                let now = self.core.now;
                group.transfers.iter_mut().for_each(|it| it.note_taken(from, transfer, piece, now));
            }
        }
    }

    /// A server lacks something, or asks whether there is a group.
    fn on_ask(
        &self,
        group: &mut Group,
        from: u64,
        (name, last): (&str, (u64, u64)),
        bus: &mut dyn MessageBus,
    ) {
        if group.number == 0 {
            return;
        }
        let weight = self.weight(group);
        group.send(&self.core, bus, &protocol::subject(from), PeerMessage::Exists(weight));
        let has_capacity = group.asking.len() < ASKING_MAX || group.peers.contains_key(&from);
        let is_acceptable = has_capacity && (1..=NAME_MAX).contains(&name.len());
        if group.is_leader() && is_acceptable && group.may_ask_again(from, self.core.now) {
            group.asking.insert(from, Asking { name: name.into(), last });
        }
    }

    /// There is a group: this server begins no other one.
    fn note_existence(&self, group: &mut Group) {
        if let Phase::Asking { since, .. } = &mut group.phase {
            // So long as it is there, no other one begins.
            *since = self.core.now;
            if group.number == 0 && !self.streams.is_empty() && !group.has_warned {
                group.has_warned = true;
                tracing::error!(
                    "JetStream is off here: the cluster has streams, and this server has others. Back these up, remove \
                     its store directory, and restore them in the cluster"
                );
            }
        }
    }

    /// How much a group has to lose: one with streams more than any without.
    fn weight(&self, group: &Group) -> u64 {
        let servers = group.peers.len() as u64;
        if self.streams.is_empty() { servers } else { servers + (1 << 32) }
    }

    /// Two parts of a cluster have each begun a group before they met: the one that has less to
    /// lose gives way.
    fn meet_other_group(&mut self, group: &mut Group, other: (u64, u64), bus: &mut dyn MessageBus) {
        if other < (self.weight(group), group.number) {
            return;
        }
        if self.replay.is_none() {
            self.follow(bus);
        }
        group.phase = Phase::asking(self.core.now);
        group.writing.clear();
        if self.streams.is_empty() {
            tracing::info!("JetStream: this server leaves its empty Raft group to join another");
            (group.number, group.peers) = (0, Peers::new());
            group.catching_up = None;
            if let Some(journal) = &mut self.core.journal {
                group.reset_log(journal);
            }
            return;
        }
        tracing::error!(
            "JetStream is off here: another part of the cluster has begun to store streams, too. This server's own are kept in its \
             store directory. To use them, start it alone, and back them up"
        );
        (group.part, group.is_left_out) = (Some(Participation::Disabled), true);
        group.subscriptions.drain(..).for_each(|id| bus.unsubscribe(id));
    }

    /// Does what follows from letters and time, and changes roles if it must.
    fn do_work(&mut self, group: &mut Group, bus: &mut dyn MessageBus) {
        self.bootstrap_if_alone(group);
        if group.is_replaced() {
            return;
        }
        let mut membership_changed = false;
        loop {
            if !group.is_leader() && self.replay.is_none() {
                self.follow(bus);
                group.transfers.clear();
                group.asking.clear();
            }
            let Phase::Member(member) = &mut group.phase else { break };
            let Some(work) = member.take() else { break };
            // Entry records pair the commit index with the membership at that index.
            if group.peers != *member.peers() {
                group.peers.clone_from(member.peers());
                membership_changed = true;
            }
            if let Err(void) = self.take_work(group, work, bus) {
                group.void_after = Some(void);
                return;
            }
        }
        let Some(member) = group.member() else { return };
        let (committed, leads) = (member.committed(), member.leads());
        if membership_changed && let Some(journal) = &mut self.core.journal {
            group.rewrite_last_mark(journal);
        }
        if let (Some(mark), Some(journal)) = (group.marks.commit(committed), &mut self.core.journal)
        {
            journal.commit_to(mark.at);
        }
        if leads && self.replay.is_some() {
            self.lead(bus);
        } else if self.replay.is_none() && self.is_serving != leads {
            self.serve(leads, bus);
        }
    }

    /// Writes down and takes over what others have decided. An error is the place behind which
    /// records come to nothing.
    fn take_work(
        &mut self,
        group: &mut Group,
        work: Ready,
        bus: &mut dyn MessageBus,
    ) -> Result<(), Position> {
        let is_written = work.must_persist();
        let Ready { number, entries, vote, messages, persisted_messages } = work;
        group.post(&self.core, bus, messages);
        if let (Some(vote), Some(journal)) = (vote, &mut self.core.journal) {
            group.write_vote(journal, vote);
        }
        if !entries.is_empty() {
            // The log goes on by itself, and brings the rest.
            group.catching_up = None;
        }
        for entry in entries {
            let id = (entry.index, entry.term);
            if group.marks.last().is_some_and(|last| entry.index <= last.index) {
                if group.marks.find(entry.index).is_some_and(|mark| mark.term == entry.term) {
                    // It is this server's own.
                    continue;
                }
                let before = group.marks.find(entry.index - 1);
                return Err(before.map_or(Position(0), |mark| mark.at));
            }
            if let Some(journal) = &mut self.core.journal {
                journal.begin_entry();
            }
            if let Err(error) = self.apply(&entry.data) {
                self.quarantine(group, &format!("cannot apply entry {}: {error}", id.0), bus);
                return Ok(());
            }
            if let Some(journal) = &mut self.core.journal {
                group.mark(journal, id, entry.change);
            }
        }
        if is_written {
            let until = self.core.journal.as_ref().map_or(Position(0), Journal::appended);
            group.writing.push_back(PendingWrite { number, until, persisted_messages });
        } else if let Some(before) = group.writing.back_mut() {
            // Letters keep their order.
            before.persisted_messages.extend(persisted_messages);
        } else {
            group.post(&self.core, bus, persisted_messages);
        }
        Ok(())
    }

    /// Begins the group, if this server is to and there is none.
    fn bootstrap_if_alone(&mut self, group: &mut Group) {
        let now = self.core.now;
        let Phase::Asking { since, .. } = group.phase else { return };
        let is_time = now >= since + ASK_BEFORE_FOUNDING;
        if group.part != Some(Participation::Bootstrap) || group.number != 0 || !is_time {
            return;
        }
        let Some(journal) = &mut self.core.journal else { return };
        group.number = self.core.random.u64(1..);
        let peer = Peer { name: group.name.clone(), votes: true };
        group.peers = Peers::from([(group.id, peer)]);
        journal.join_group(journal.appended());
        group.marks.0.clear();
        group.is_quarantined = false;
        group.mark(journal, (1, 1), Bytes::new());
        group.vote = Vote { term: 1, member: group.id };
        group.write_vote(journal, group.vote);
        group.become_member(Vec::new());
        tracing::info!("JetStream: this server bootstrapped the Raft group");
    }

    /// Takes over changes that another server has decided.
    fn apply(&mut self, changes: &[u8]) -> Result<(), String> {
        let Some(mut replay) = self.replay.take() else { return Ok(()) };
        let mut fields = Reader(changes);
        let mut result = Ok(());
        while !fields.0.is_empty() && result.is_ok() {
            result = fields.number().and_then(|kind| {
                let kind = u8::try_from(kind).ok().map(RecordKind).and_then(Kind::of);
                let kind = kind.ok_or("the kind of a record is not known")?;
                replay.repeat(self, kind, fields.bytes()?)
            });
        }
        self.replay = Some(replay);
        result
    }

    /// Begins to read the streams again, without the changes that have come to nothing.
    fn roll_back(&mut self, mut group: Box<Group>, after: Position, bus: &mut dyn MessageBus) {
        if self.replay.is_none() {
            self.follow(bus);
        }
        if self.core.journal.as_ref().is_some_and(Journal::is_idle)
            && let Some(reading) = self.roll_back_and_replay(after, group.vote_at)
        {
            tracing::info!(
                "JetStream is rolling back uncommitted entries and replaying its journal"
            );
            group.phase = Phase::Reading(Box::new(reading));
            group.messages.clear();
            group.tick_at = self.core.now;
        }
        self.group = Some(group);
    }
}
