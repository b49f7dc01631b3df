//! Catch-up and snapshot transfer, for replicas that the in-memory Raft log cannot serve.
//!
//! A lagging replica receives the journal suffix that it lacks, if the leader still has it.
//! Otherwise it receives a fuzzy snapshot: the state of all streams and consumers, then the
//! messages, interleaved with concurrent changes. It is consistent only once complete.
//!
//! Chunks in flight and their acknowledgement time are bounded.

use std::collections::BTreeMap;

use super::protocol::{self, End, PeerMessage};
use super::{Group, Member, Phase};
use crate::base::fields::{Fields, Reader};
use crate::jetstream::JetStream;
use crate::jetstream::bus::MessageBus;
use crate::jetstream::core::Core;
use crate::jetstream::store::format::Kind;
use crate::jetstream::stream::Stream;
use crate::jetstream::time::SECOND;
use crate::raft::Vote;
use crate::storage::{Journal, Position, RecordKind, Span};

/// Bytes of messages in a piece, and pieces on their way.
const PIECE_BYTES: usize = 256 << 10;
const PIECES_MAX: u64 = 16;
/// A server that is silent for this time is given nothing more.
const TRANSFER_TIMEOUT: u64 = 10 * SECOND;
/// Servers that are given everything at the same time.
const TRANSFERS_MAX: usize = 2;

/// An outgoing snapshot or catch-up transfer.
pub(super) struct OutgoingTransfer {
    to: u64,
    number: u64,
    /// The journal was read up to here, and will be up to there.
    done: Position,
    stop: Position,
    /// Records for the next piece.
    records: Vec<u8>,
    sent: u64,
    taken: u64,
    began_at: u64,
    heard_at: u64,
    /// The last entry that is part of it, where the server goes on with what it has.
    last: Option<(u64, u64)>,
    /// The same, once all was read.
    end: Option<(u64, u64)>,
}

impl OutgoingTransfer {
    /// Whether the server has nothing yet, or nothing that can be continued.
    const fn is_all(&self) -> bool {
        self.last.is_none()
    }

    /// Changes have been decided meanwhile.
    pub(super) fn forward(&mut self, records: &[u8]) {
        if self.is_all() && self.end.is_none() {
            self.records.extend_from_slice(records);
        }
    }

    pub(super) fn note_taken(&mut self, from: u64, number: u64, piece: u64, now: u64) {
        if (from, number) == (self.to, self.number) {
            (self.taken, self.heard_at) = (self.taken.max(piece).min(self.sent), now);
        }
    }

    /// Adds messages from the journal to the next piece. Says whether all of it was read.
    fn read(
        &mut self,
        journal: &mut Journal,
        streams: &slab::Slab<Stream>,
        places: &BTreeMap<u32, usize>,
    ) -> bool {
        while self.records.len() < PIECE_BYTES && self.done < self.stop {
            // Without a next one, the rest of the journal was forgotten.
            let Some(next) = journal.next_block(self.done) else { return true };
            self.done = next;
            let Some(block) = journal.read_block(next) else { return false };
            for (at, kind, body) in block.records(0) {
                let is_sent = if self.is_all() {
                    kind == RecordKind(Kind::Message as u8) && is_needed(streams, places, at, body)
                } else {
                    at <= self.stop && !matches!(Kind::of(kind), Some(Kind::Entry | Kind::Vote))
                };
                if is_sent {
                    Fields(&mut self.records).number(kind.0.into()).bytes(body);
                }
            }
            self.done = block.last;
        }
        self.done >= self.stop
    }
}

/// Whether this record is that of a message which is still there.
fn is_needed(
    streams: &slab::Slab<Stream>,
    places: &BTreeMap<u32, usize>,
    at: Position,
    body: &[u8],
) -> bool {
    let mut fields = Reader(body);
    let stream = fields.small().ok().and_then(|id| places.get(&id));
    let stream = stream.and_then(|place| streams.get(*place));
    let stored = stream.zip(fields.number().ok()).and_then(|(it, seq)| it.messages.get(seq));
    stored.is_some_and(|stored| stored.location.at == at)
}

/// An incoming snapshot or catch-up transfer.
pub(super) struct IncomingTransfer {
    /// The leader, and its number for this.
    from: (u64, u64),
    pieces: u64,
    /// The server has forgotten what it had.
    is_all: bool,
    heard_at: u64,
    /// All came, and is on disk once the journal is up to here.
    pub(super) whole_at: Option<Position>,
}

impl IncomingTransfer {
    fn expects(&self, from: (u64, u64)) -> bool {
        self.from == from && self.whole_at.is_none()
    }

    pub(super) const fn is_over(&self, now: u64) -> bool {
        self.whole_at.is_none() && now > self.heard_at + TRANSFER_TIMEOUT
    }
}

impl Group {
    /// The way in which this server is being given what it lacks.
    pub(super) const fn receiving(&mut self) -> Option<&mut IncomingTransfer> {
        match &mut self.phase {
            Phase::Receiving(receiving) => Some(receiving),
            Phase::Asking { .. } | Phase::Member(_) | Phase::Reading(_) => {
                self.catching_up.as_mut()
            }
        }
    }

    /// Whether the server has everything, and takes part with that as soon as it is on disk.
    pub(super) fn is_replaced(&mut self) -> bool {
        self.receiving().is_some_and(|receiving| receiving.whole_at.is_some())
    }

    /// A piece is missing: a member goes on with what it had, another server asks again.
    fn begin_anew(&mut self, now: u64) {
        if self.catching_up.take().is_none() {
            self.phase = Phase::asking(now);
        }
    }

    /// Whether most votes are there without that of a server which loses its copy for a while.
    fn can_spare(&self, id: u64) -> bool {
        let is_there = |other: u64| {
            other == self.id || self.member().and_then(|it| it.lag(other)).is_some_and(|(_, it)| it)
        };
        let voters = self.peers.iter().filter(|(_, peer)| peer.votes).map(|(id, _)| *id);
        let count = voters.clone().count();
        voters.filter(|other| *other != id && is_there(*other)).count() > count / 2
    }

    /// Compaction would relocate records that an outgoing transfer has yet to read, commit records
    /// that await a rollback or the end of a catch-up, or drop the evidence of corruption.
    pub(in super::super) fn allows_compaction(&self) -> bool {
        self.transfers.is_empty()
            && self.void_after.is_none()
            && self.catching_up.is_none()
            && self.member().is_some()
    }

    /// Whether a server may ask for what it lacks. If it was being given that, it has missed a
    /// piece, or its letter was on its way when that began.
    pub(super) fn may_ask_again(&mut self, id: u64, now: u64) -> bool {
        let place = self.transfers.iter().position(|transfer| transfer.to == id);
        let Some(place) = place else { return true };
        if now < self.transfers[place].began_at + SECOND {
            return false;
        }
        self.transfers.remove(place);
        true
    }

    /// Sends what is there for servers that are given everything.
    pub(super) fn send_transfers(&mut self, core: &Core, bus: &mut dyn MessageBus) {
        let mut transfers = std::mem::take(&mut self.transfers);
        for transfer in transfers.iter_mut().filter(|transfer| !transfer.records.is_empty()) {
            let text = PeerMessage::Chunk(transfer.number, transfer.sent, &transfer.records);
            self.send(core, bus, &protocol::subject(transfer.to), text);
            transfer.records.clear();
            transfer.sent += 1;
        }
        self.transfers = transfers;
    }
}

impl JetStream {
    /// Begins to give a server what it lacks.
    pub(super) fn begin_transfer(&mut self, group: &mut Group, to: u64, bus: &mut dyn MessageBus) {
        let is_known = group.transfers.iter().any(|transfer| transfer.to == to);
        if is_known || group.transfers.len() >= TRANSFERS_MAX {
            return;
        }
        group.close_entry(&mut self.core, bus);
        let committed = group.marks.0.front().copied();
        let Some(last) = group.asking.get(&to).map(|asking| asking.last) else { return };
        if group.member().is_some_and(|member| member.has_uncommitted(last)) {
            // It may be committed only since that server has it, which must not forget that.
            return;
        }
        let Some(journal) = &self.core.journal else { return };
        let since = group.milestones.before(last).filter(|mark| journal.has_all_since(mark.at));
        if since.is_none() && last.0 > 0 && !group.can_spare(to) {
            return;
        }
        group.asking.remove(&to);
        let (done, stop, end) = match since.zip(committed) {
            Some((since, committed)) => {
                (since.at, committed.at, Some((committed.index, committed.term)))
            }
            None => (Position(0), journal.appended(), None),
        };
        let (now, number, is_all) = (self.core.now, self.core.random.u64(..), end.is_none());
        let term = group.member().map_or(0, Member::term);
        group.transfers.push(OutgoingTransfer {
            to,
            number,
            done,
            stop,
            records: Vec::new(),
            sent: 0,
            taken: 0,
            began_at: now,
            heard_at: now,
            last: end,
            end: None,
        });
        group.send(
            &self.core,
            bus,
            &protocol::subject(to),
            PeerMessage::CatchUpStart(number, term, is_all),
        );
        if is_all {
            self.log_all_states(group, stop, bus);
        }
    }

    /// Writes down once more what all streams and consumers are, so that the newcomer hears of it.
    fn log_all_states(&mut self, group: &mut Group, last: Position, bus: &mut dyn MessageBus) {
        let span = Span { after: Position(0), last };
        let places: Vec<usize> = self.streams.iter().map(|(place, _)| place).collect();
        for place in places {
            self.streams[place].log_states_in(&mut self.core, span);
            if self.core.journal.as_ref().is_some_and(|it| it.captured_bytes() > super::ENTRY_BYTES)
            {
                group.close_entry(&mut self.core, bus);
            }
        }
        group.close_entry(&mut self.core, bus);
    }

    /// Goes on with giving servers everything.
    pub(super) fn run_transfers(&mut self, group: &mut Group, bus: &mut dyn MessageBus) {
        if let Some(id) = group.member_mut().and_then(|member| member.take_snapshot_request()) {
            group.send(&self.core, bus, &protocol::subject(id), PeerMessage::Behind);
        }
        if group.transfers.is_empty() {
            return;
        }
        let Some(journal) = &mut self.core.journal else { return };
        let places = self.streams.iter().map(|(place, stream)| (stream.id, place)).collect();
        let now = self.core.now;
        group.transfers.retain(|transfer| now < transfer.heard_at + TRANSFER_TIMEOUT);
        let last = group.member().map(|member| member.last());
        for transfer in &mut group.transfers {
            let has_room = transfer.sent < transfer.taken + PIECES_MAX;
            // Records that are not on disk yet are read when they are.
            let is_written = journal.durable() >= transfer.stop;
            if transfer.end.is_none()
                && has_room
                && is_written
                && transfer.read(journal, &self.streams, &places)
            {
                transfer.end = transfer.last.or(last);
            }
        }
        group.send_transfers(&self.core, bus);
        self.end_transfers(group, bus);
    }

    /// Tells servers that they have everything, once all of it is sure to stay.
    fn end_transfers(&mut self, group: &mut Group, bus: &mut dyn MessageBus) {
        let Some(member) = group.member() else { return };
        let (committed, term) = (member.committed(), member.term());
        let is_complete = |transfer: &mut OutgoingTransfer| {
            transfer.end.is_some_and(|(index, _)| index <= committed)
        };
        let whole: Vec<_> = group.transfers.extract_if(.., is_complete).collect();
        for transfer in whole {
            let Some((index, in_term)) = transfer.end else { continue };
            let vote = Vote { term, member: group.id };
            let peers = group.peers.clone();
            let end = End { pieces: transfer.sent, index, term: in_term, vote, peers };
            group.send(
                &self.core,
                bus,
                &protocol::subject(transfer.to),
                PeerMessage::End(transfer.number, end),
            );
            if let Some(member) = group.member_mut() {
                member.on_snapshot_sent(transfer.to, (index, in_term));
            }
        }
    }

    /// The leader gives this server everything: the streams that it has go.
    pub(super) fn begin_receiving(
        &mut self,
        group: &mut Group,
        number: u64,
        from: (u64, u64),
        is_all: bool,
        bus: &mut dyn MessageBus,
    ) {
        let has_own_streams = group.number == 0 && !self.streams.is_empty();
        if has_own_streams || group.is_replaced() || !(is_all || group.has_log()) {
            return;
        }
        if self.replay.is_none() {
            self.follow(bus);
        }
        let heard_at = self.core.now;
        let receiving = IncomingTransfer { from, pieces: 0, is_all, heard_at, whole_at: None };
        if !is_all && group.member().is_some() {
            // It goes on to vote and to know its leader.
            group.catching_up = Some(receiving);
            return;
        }
        group.phase = Phase::Receiving(receiving);
        group.catching_up = None;
        group.writing.clear();
        if !is_all {
            return;
        }
        (group.number, group.peers) = (number, super::Peers::new());
        let Some(journal) = &mut self.core.journal else { return };
        journal.join_group(journal.appended());
        // The snapshot replaces everything but the vote, so old corruption is not found again.
        journal.discard_all();
        self.compaction = None;
        group.write_vote(journal, group.vote);
        group.reset_log(journal);
        let ids: Vec<u32> = self.streams.iter().map(|(_, stream)| stream.id).collect();
        let mut changes = Vec::new();
        for id in ids {
            let mut body = Vec::new();
            Fields(&mut body).number(id.into()).number(0).number(0);
            Fields(&mut changes).number(Kind::StreamDeleted as u64).bytes(&body);
        }
        if let Err(error) = self.apply(&changes) {
            tracing::error!("Streams cannot be removed: {error}");
        }
    }

    pub(super) fn on_piece_of_all(
        &mut self,
        group: &mut Group,
        from: (u64, u64),
        piece: u64,
        records: &[u8],
        bus: &mut dyn MessageBus,
    ) {
        let now = self.core.now;
        let Some(receiving) = group.receiving().filter(|it| it.expects(from)) else {
            return;
        };
        if receiving.pieces != piece {
            // One was lost on the way.
            return group.begin_anew(now);
        }
        (receiving.pieces, receiving.heard_at) = (piece + 1, now);
        let is_all = receiving.is_all;
        if let Err(error) = self.apply(records) {
            return self.quarantine(group, &format!("cannot apply a snapshot: {error}"), bus);
        }
        if let Some(journal) = self.core.journal.as_mut().filter(|_| is_all) {
            // After a crash the server begins anew. One that goes on must find what it had.
            journal.commit_to(journal.appended());
        }
        group.send(
            &self.core,
            bus,
            &protocol::subject(from.0),
            PeerMessage::ChunkAck(from.1, piece + 1),
        );
    }

    pub(super) fn end_receiving(&mut self, group: &mut Group, from: (u64, u64), end: End) {
        let now = self.core.now;
        let Some(receiving) = group.receiving().filter(|it| it.expects(from)) else {
            return;
        };
        if receiving.pieces != end.pieces {
            return group.begin_anew(now);
        }
        let Some(journal) = &mut self.core.journal else { return };
        group.is_quarantined = false;
        group.peers = end.peers;
        group.marks.0.clear();
        if end.vote.term > group.vote.term {
            group.write_vote(journal, end.vote);
        }
        group.mark(journal, (end.index, end.term), super::Bytes::new());
        journal.commit_to(journal.appended());
        if let Some(receiving) = group.receiving() {
            receiving.whole_at = Some(journal.appended());
        }
    }
}
