//! The messages and the subject index of a volatile partition.
//!
//! A Raft leader appends and removes messages before the change has committed, and may have to roll
//! back. So an uncommitted removal moves the message to an undo log, where it stays until the
//! removal commits.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use super::ChangeId;
use super::chunks::{Chunks, Slot, split};
use super::signals::{Garbage, Signals};
use crate::subjects::VolatileIndex;
use crate::types::{Message, Meta, Scan, Totals, search_cost};

#[derive(Debug, Default)]
pub(super) struct Volatile {
    pub(super) live: Contents,
    /// Uncommitted removals. Appends need no record: a rollback truncates them.
    undo: VecDeque<(ChangeId, Undo)>,
}

#[derive(Debug)]
enum Undo {
    Removed { seq: u64, expires: u64, slot: Slot },
    Cleared(Box<Contents>),
}

#[derive(Debug, Default)]
pub(super) struct Contents {
    /// The messages, in groups of up to 256 consecutive sequences. Each message is a `Slot`, which
    /// stores only the `low` byte of its sequence.
    pub(super) chunks: Chunks,
    pub(super) subjects: VolatileIndex,
    pub(super) totals: Totals,
    /// The `expires` value of each message that has one, by sequence.
    expiries: BTreeMap<u64, u64>,
}

impl Volatile {
    #[inline]
    pub(super) fn append(&mut self, message: &Message<'_>) {
        let Message { seq, time, subject, header_len, expires, flags, body } = *message;
        let subject = self.live.subjects.insert(subject, seq);
        let (_, low) = split(seq);
        let has_expiry = expires != 0;
        let slot = Slot { time, subject, body: body.into(), header_len, flags, has_expiry, low };
        self.live.insert(seq, expires, slot);
        self.live.totals.last_seq = seq;
        self.live.totals.last_time = time;
    }

    /// Removes a message. With an `undo` change id, the removal can be rolled back until it
    /// commits.
    pub(super) fn remove(&mut self, seq: u64, undo: Option<ChangeId>) -> Option<Meta> {
        let (meta, slot) = self.live.remove(seq)?;
        if let Some(change_id) = undo {
            self.undo.push_back((change_id, Undo::Removed { seq, expires: meta.expires, slot }));
        }
        Some(meta)
    }

    /// Removes all messages. Freeing them at once would stall the event loop, so `signals` frees
    /// them piece by piece.
    pub(super) fn clear(&mut self, undo: Option<ChangeId>, signals: &Signals) {
        let Totals { last_seq, last_time, .. } = self.live.totals;
        let totals = Totals { last_seq, last_time, ..Totals::default() };
        let old = std::mem::replace(&mut self.live, Contents { totals, ..Contents::default() });
        match undo {
            Some(change_id) => self.undo.push_back((change_id, Undo::Cleared(Box::new(old)))),
            None => signals.discard(old),
        }
    }

    /// Drops the undo records of the changes up to `change_id`, which have committed.
    pub(super) fn commit(&mut self, change_id: ChangeId, signals: &Signals) {
        for (_, undo) in
            self.undo.drain(..self.undo.partition_point(|(other, _)| *other <= change_id))
        {
            if let Undo::Cleared(old) = undo {
                signals.discard(*old);
            }
        }
    }

    /// Undoes all uncommitted changes, given the last committed append.
    pub(super) fn roll_back(&mut self, last_seq: u64, last_time: u64, signals: &Signals) {
        while let Some((_, undo)) = self.undo.pop_back() {
            match undo {
                Undo::Removed { seq, expires, mut slot } => {
                    slot.subject = self.live.subjects.insert(&slot.subject, seq);
                    self.live.insert(seq, expires, slot);
                }
                Undo::Cleared(old) => signals.discard(std::mem::replace(&mut self.live, *old)),
            }
        }
        while let Some((seq, _)) =
            self.live.chunks.prev(u64::MAX).filter(|&(seq, _)| seq > last_seq)
        {
            self.live.remove(seq);
        }
        self.live.totals.last_seq = last_seq;
        self.live.totals.last_time = last_time;
    }
}

impl Contents {
    #[inline]
    fn insert(&mut self, seq: u64, expires: u64, slot: Slot) {
        let totals = &mut self.totals;
        totals.first_seq = if totals.messages == 0 { seq } else { totals.first_seq.min(seq) };
        totals.messages += 1;
        totals.bytes += (slot.subject.len() + slot.body.len()) as u64;
        totals.with_headers += u64::from(slot.header_len > 0);
        if slot.has_expiry {
            self.expiries.insert(seq, expires);
        }
        self.chunks.insert(seq, slot);
    }

    fn remove(&mut self, seq: u64) -> Option<(Meta, Slot)> {
        let slot = self.chunks.remove(seq)?;
        let meta = self.meta((seq, &slot));
        if slot.has_expiry {
            self.expiries.remove(&seq);
        }
        self.subjects.remove(&slot.subject, seq);
        let totals = &mut self.totals;
        totals.messages -= 1;
        totals.bytes -= (slot.subject.len() + slot.body.len()) as u64;
        totals.with_headers -= u64::from(slot.header_len > 0);
        if seq == totals.first_seq {
            totals.first_seq = self.chunks.next(seq + 1).map_or(0, |(seq, _)| seq);
        }
        Some((meta, slot))
    }

    pub(super) fn meta(&self, (seq, slot): (u64, &Slot)) -> Meta {
        Meta {
            seq,
            time: slot.time,
            subject: Rc::clone(&slot.subject),
            header_len: slot.header_len,
            body_len: u32::try_from(slot.body.len()).expect("bodies are bounded"),
            expires: if slot.has_expiry { self.expiries[&seq] } else { 0 },
            flags: slot.flags,
        }
    }

    /// The number of messages at or after `seq`. It counts from whichever end of the log is nearer.
    pub(super) fn count_from(&self, seq: u64) -> u64 {
        let Totals { messages, first_seq, last_seq, .. } = self.totals;
        if seq <= first_seq {
            messages
        } else if seq > first_seq.midpoint(last_seq) {
            self.chunks.count(seq, u64::MAX)
        } else {
            messages - self.chunks.count(0, seq - 1)
        }
    }

    /// The sequence of the first message at or after `time`, or `last_seq + 1` if there is none.
    pub(super) fn first_at(&self, time: u64) -> u64 {
        let end = self.totals.last_seq + 1;
        let mut low = self.totals.first_seq;
        let mut high = end;
        while low < high {
            let middle = low.midpoint(high);
            match self.chunks.next(middle) {
                Some((seq, slot)) if slot.time < time => low = seq + 1,
                Some(_) | None => high = middle,
            }
        }
        self.chunks.next(low).map_or(end, |(seq, _)| seq)
    }

    /// Finds the first message at or after sequence `from` that `matches` accepts. After `limit`
    /// messages it pauses, and returns the sequence at which to continue.
    pub(super) fn scan(
        &self,
        from: u64,
        limit: usize,
        matches: &mut dyn FnMut(u64, &[u8]) -> bool,
    ) -> Scan {
        for (visited, (seq, slot)) in self.chunks.from(from).enumerate() {
            if visited == limit {
                return Scan::Paused(seq);
            }
            if matches(seq, &slot.subject) {
                return Scan::Found(self.meta((seq, slot)));
            }
        }
        Scan::End
    }

    /// See [`Partition::find_back`](super::Partition::find_back).
    pub(super) fn find_back(
        &self,
        from: u64,
        limit: usize,
        matches: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Option<u64> {
        let mut cost = 0;
        for (seq, slot) in self.chunks.back_from(from) {
            if cost >= limit {
                break;
            }
            if matches(&slot.subject) {
                return Some(seq);
            }
            cost += search_cost(&slot.subject);
        }
        None
    }
}

impl Garbage for Contents {
    fn free_some(&mut self) -> bool {
        std::iter::from_fn(|| self.expiries.pop_first()).take(4096).for_each(drop);
        let has_chunks = (0..16).all(|_| self.chunks.free_one());
        self.subjects.free_some() || has_chunks || !self.expiries.is_empty()
    }
}
