//! Raft state in the journal: entry boundaries and votes.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::base::fields::{Fields, Reader};
use crate::jetstream::store::format::Kind;
use crate::raft::{INDEX_MAX, LogEntry, Peer, Peers, Vote};
use crate::storage::{ENTRY_BYTES_MAX, Journal, Position, RecordKind};

/// The end of an entry, and the state of the group there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct EntryRecord {
    /// The number of the group.
    pub(super) group: u64,
    /// 0 while the server is being given everything: it has no part in the group then.
    pub(super) index: u64,
    pub(super) term: u64,
    /// All entries up to this one were known to be committed.
    pub(super) commit: u64,
    /// The change of the group that the entry is; empty for none.
    pub(super) change: Bytes,
    pub(super) peers: Peers,
}

impl EntryRecord {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        let mut fields = Fields(out);
        // Records of streams begin with their numbers, and none has this one.
        fields.number(0).number(self.group);
        fields.number(self.index).number(self.term).number(self.commit).bytes(&self.change);
        write_peers(&mut fields, &self.peers);
    }

    fn read(body: &[u8]) -> Result<Self, String> {
        let mut fields = Reader(body);
        let _stream = fields.number()?;
        Ok(Self {
            group: fields.number()?,
            index: read_index(&mut fields)?,
            term: fields.number()?,
            commit: fields.number()?,
            change: fields.bytes()?.to_vec().into(),
            peers: read_peers(&mut fields)?,
        })
    }
}

/// Reads a log index or a term.
pub(super) fn read_index(fields: &mut Reader<'_>) -> Result<u64, String> {
    let index = fields.number()?;
    if index <= INDEX_MAX { Ok(index) } else { Err("a term or index is out of range".into()) }
}

pub(super) fn write_peers(fields: &mut Fields<'_>, peers: &Peers) {
    fields.number(peers.len() as u64);
    for (id, peer) in peers {
        fields.number(*id).number(peer.votes.into()).bytes(peer.name.as_bytes());
    }
}

pub(super) fn read_peers(fields: &mut Reader<'_>) -> Result<Peers, String> {
    let mut peers = Peers::new();
    for _ in 0..fields.number()? {
        let (id, votes) = (fields.number()?, fields.number()? != 0);
        peers.insert(id, Peer { votes, name: fields.text()?.into() });
    }
    Ok(peers)
}

/// The place where an entry ends in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) at: Position,
}

/// The ends of the newest entries: the last one that is committed, and all behind it.
#[derive(Clone, Debug, Default)]
pub(super) struct Marks(pub(super) VecDeque<Mark>);

impl Marks {
    pub(super) fn last(&self) -> Option<Mark> {
        self.0.back().copied()
    }

    pub(super) fn find(&self, index: u64) -> Option<Mark> {
        let place = self.0.partition_point(|mark| mark.index < index);
        self.0.get(place).copied().filter(|mark| mark.index == index)
    }

    /// Forgets those before the last committed one, and returns that.
    pub(super) fn commit(&mut self, index: u64) -> Option<Mark> {
        while self.0.get(1).is_some_and(|next| next.index <= index) {
            self.0.pop_front();
        }
        self.0.front().copied()
    }
}

/// The ends of some older entries: enough to find what a server lacks that was away.
///
/// Bound: their number. When there are more, every other one goes.
#[derive(Clone, Debug)]
pub(super) struct Milestones {
    marks: Vec<Mark>,
    /// The last entry of all.
    last: Option<Mark>,
    /// Entries from one to the next.
    every: u64,
}

/// Milestones that are kept.
const MILESTONES_MAX: usize = 4096;

impl Default for Milestones {
    fn default() -> Self {
        Self { marks: Vec::new(), last: None, every: 16 }
    }
}

impl Milestones {
    pub(super) fn note(&mut self, mark: Mark) {
        if mark.index == 0 {
            // It stands for a server without a copy, and for no entry.
            return;
        }
        let before = self.last.replace(mark);
        let newest = self.marks.last().copied();
        if let Some(ended) = before.filter(|before| before.term != mark.term) {
            // Both ends of a term tell which entries belong to it.
            self.marks.extend(Some(ended).filter(|ended| Some(*ended) != newest));
            self.marks.push(mark);
        } else if newest.is_none_or(|newest| mark.index >= newest.index + self.every) {
            self.marks.push(mark);
        }
        if self.marks.len() > MILESTONES_MAX {
            let before = std::mem::take(&mut self.marks);
            let term = |place: usize| before.get(place).map(|mark| mark.term);
            let is_end = |place: usize| {
                term(place) != term(place + 1) || place == 0 || term(place) != term(place - 1)
            };
            let kept = (0..before.len()).filter(|place| place % 2 == 0 || is_end(*place));
            self.marks = kept.map(|place| before[place]).collect();
            self.every = (self.every * 2).min(INDEX_MAX);
        }
    }

    pub(super) fn clear(&mut self) {
        self.marks.clear();
        self.last = None;
    }

    /// The last one before an entry of a server that was away, if that entry is one of this log,
    /// too.
    pub(super) fn before(&self, (index, term): (u64, u64)) -> Option<Mark> {
        let next = self.marks.partition_point(|mark| mark.index <= index);
        let before = *self.marks.get(next.checked_sub(1)?)?;
        // Between two entries of one term there is none of another.
        let same =
            self.marks.get(next).is_some_and(|next| next.term == term) || before.index == index;
        (before.term == term && same).then_some(before)
    }
}

/// The part of a journal that tells of a group, as a start finds it.
#[derive(Debug, Default)]
pub(in super::super) struct GroupRecords {
    /// Records since the last entry, where they may be those of one.
    records: Option<Vec<u8>>,
    pub(super) last: EntryRecord,
    pub(super) last_at: Position,
    pub(super) marks: Marks,
    pub(super) milestones: Milestones,
    /// Entries that may not be committed: those of all marks but the first.
    pub(super) entries: VecDeque<LogEntry>,
    pub(super) vote: Vote,
    pub(super) vote_at: Position,
}

impl GroupRecords {
    pub(in super::super) fn new(is_replicated: bool) -> Self {
        Self { records: is_replicated.then(Vec::new), ..Self::default() }
    }

    /// The place up to which records stay; none where the server was never in a group.
    pub(in super::super) fn committed(&self) -> Option<Position> {
        self.marks.0.front().map(|mark| mark.at)
    }

    /// Turns a replica into a standalone store, for disaster recovery. Its writes bypass the log
    /// from now on, so it must never pass for a member of its former group again.
    pub(in super::super) fn detach(&self, journal: &mut Journal) {
        if self.last.group != 0 {
            tracing::warn!(
                "JetStream: this store was a cluster replica and is now standalone. It may lack \
                 acknowledged messages, and cannot rejoin the cluster with its streams"
            );
            journal.append(RecordKind(Kind::Entry as u8), |out| EntryRecord::default().write(out));
        }
    }

    /// The place behind which records are those of an entry that is not whole, if there are any.
    /// The first of its blocks has more than others would.
    pub(super) fn torn_after(&self) -> Option<Position> {
        let rest = self.records.as_ref().map_or(0, Vec::len);
        (rest >= ENTRY_BYTES_MAX / 2).then_some(self.last_at)
    }

    /// Takes a record of a stream.
    pub(in super::super) fn note(&mut self, kind: RecordKind, body: &[u8]) {
        // Before the first entry there is none to which it could belong.
        if let Some(records) = self.records.as_mut().filter(|_| self.last.index > 0) {
            Fields(records).number(kind.0.into()).bytes(body);
        }
    }

    /// Takes a record of the group.
    pub(in super::super) fn take(
        &mut self,
        at: Position,
        kind: Kind,
        body: &[u8],
        obsolete: &mut Vec<Position>,
    ) -> Result<(), String> {
        if kind == Kind::Vote {
            self.vote = read_vote(body)?;
            obsolete.push(std::mem::replace(&mut self.vote_at, at));
            return Ok(());
        }
        let entry = EntryRecord::read(body)?;
        obsolete.push(std::mem::replace(&mut self.last_at, at));
        let data = self.records.as_mut().map(std::mem::take).unwrap_or_default();
        let EntryRecord { index, term, commit, .. } = entry;
        // The end of an entry is forgotten once the next one is committed: so that one behind a gap
        // is.
        let follows = self.last.index > 0 && index == self.last.index + 1;
        match self.marks.0.back_mut() {
            // It was written once more, since its segment moved.
            Some(last) if last.index == index => last.at = at,
            _ => {
                if !follows {
                    self.marks.0.clear();
                    self.entries.clear();
                }
                let mark = Mark { index, term, at };
                self.marks.0.push_back(mark);
                self.milestones.note(mark);
                if follows {
                    let change = entry.change.clone();
                    self.entries.push_back(LogEntry { index, term, change, data: data.into() });
                }
            }
        }
        if let Some(before) = self.marks.commit(commit) {
            self.entries.retain(|entry| entry.index > before.index);
        }
        self.last = entry;
        Ok(())
    }
}

pub(super) fn write_vote(out: &mut Vec<u8>, vote: Vote) {
    Fields(out).number(0).number(vote.term).number(vote.member);
}

fn read_vote(body: &[u8]) -> Result<Vote, String> {
    let mut fields = Reader(body);
    let _stream = fields.number()?;
    Ok(Vote { term: fields.number()?, member: fields.number()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_milestone_is_found_for_entries_that_both_logs_have() {
        let mut milestones = Milestones::default();
        let mark = |index, term| Mark { index, term, at: Position(index * 10) };
        for index in 1..=100_000 {
            milestones.note(mark(index, if index < 60_000 { 1 } else { 3 }));
        }
        assert!(milestones.marks.len() <= MILESTONES_MAX);
        let before = |index, term| milestones.before((index, term)).map(|mark| mark.index);
        let found = before(50_000, 1).unwrap();
        assert!(found <= 50_000 && found > 50_000 - 2 * milestones.every, "{found}");
        assert!(before(59_999, 1).is_some() && before(60_000, 3).is_some());
        milestones.note(mark(0, 0));
        assert_eq!(milestones.before((0, 0)), None, "a server that has nothing");
        let before = |index, term| milestones.before((index, term)).map(|mark| mark.index);
        assert_eq!(before(50_000, 2), None, "it is another leader's");
        assert_eq!(before(60_001, 1), None);
        assert_eq!(before(200_000, 3), None, "this log has no such entry");
    }
}
