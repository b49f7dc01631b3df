//! The in-memory index of a stream, by sequence and by subject, at about 40 bytes per message.
//!
//! Bodies are in the journal, or here for memory streams. Gaps take no space. Each subject has a
//! sorted list of sequences, so per-subject queries do not scan messages.
//!
//! Invariant: a subject's list holds exactly the sequences of its messages, and is never empty.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::rc::Rc;

use slab::Slab;

use super::chunks::{Chunk, Chunks, Entry};
use super::config::Storage;
use super::filters::any_matches;
use super::matching::Matching;
use super::sequences::Sequences;
use crate::base::subject;
use crate::storage::{Position, RecordLocation};

/// The expiry time of a message with `Nats-TTL: never`.
pub(crate) const NEVER: u64 = u64::MAX;

/// The metadata of a stored message.
#[derive(Clone, Debug)]
pub(crate) struct Stored {
    /// Nanoseconds since the Unix epoch.
    pub(crate) time: u64,
    pub(crate) subject: Rc<[u8]>,
    /// The length of the header block within the body.
    pub(crate) header_len: u32,
    /// It is a subject delete marker.
    pub(crate) is_marker: bool,
    /// The length of headers, payload and CR LF.
    pub(crate) body_len: u32,
    /// When its TTL expires: 0 without a TTL, [`NEVER`] for `Nats-TTL: never`.
    pub(crate) expires: u64,
    /// Its journal record; position 0 if it has none.
    pub(crate) location: RecordLocation,
}

impl Stored {
    /// The size counted against limits; see [`message_size`].
    pub(crate) fn size(&self, storage: Storage) -> u64 {
        let body_len = self.body_len as usize - 2;
        message_size(storage, self.subject.len(), self.header_len as usize, body_len)
    }
}

/// A message to store.
#[derive(Debug)]
pub(crate) struct Incoming<'a> {
    pub(crate) time: u64,
    pub(crate) subject: &'a [u8],
    pub(crate) header_len: u32,
    pub(crate) expires: u64,
    /// It is a subject delete marker.
    pub(crate) is_marker: bool,
    /// Headers, payload and CR LF.
    pub(crate) body: Body<'a>,
    pub(crate) location: RecordLocation,
}

/// A body that a memory stream can take over if it is owned.
#[derive(Debug)]
pub(crate) enum Body<'a> {
    Owned(Box<[u8]>),
    Borrowed(&'a [u8]),
}

impl std::ops::Deref for Body<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Owned(bytes) => bytes,
            Self::Borrowed(bytes) => bytes,
        }
    }
}

/// The size counted against limits, including nats-server's per-message overhead.
pub(crate) fn message_size(
    storage: Storage,
    subject_len: usize,
    header_len: usize,
    body_len: usize,
) -> u64 {
    let frame = match storage {
        Storage::Memory => 16,
        Storage::File if header_len > 0 => 34,
        Storage::File => 30,
    };
    (subject_len + body_len + frame) as u64
}

/// The message index of one stream.
#[derive(Debug, Default)]
pub(crate) struct MessageIndex {
    chunks: Chunks,
    len: u64,
    subjects: BTreeMap<Rc<[u8]>, Subject>,
    /// Interned subjects.
    names: Slab<Rc<[u8]>>,
    /// TTL deadlines by sequence.
    expiries: BTreeMap<u64, u64>,
    /// Every message below this sequence has `Nats-TTL: never`.
    aging_from: u64,
    /// Superseded records that an interrupted compaction left behind. Recovery still replays them.
    pub(crate) superseded: BTreeMap<u64, Position>,
    /// The last sequence assigned.
    pub(crate) last_seq: u64,
    /// The sum of [`message_size`] over all messages.
    pub(crate) bytes: u64,
    /// When the last message was stored.
    pub(crate) last_time: u64,
    storage: Storage,
    /// The turn's work counter, shared by all streams.
    pub(crate) visited: Rc<Cell<u64>>,
}

/// The index entry of a subject.
#[derive(Debug)]
pub(crate) struct Subject {
    number: u32,
    pub(crate) seqs: Sequences,
}

/// The result of a bounded search for the next matching message.
#[derive(Debug)]
pub(crate) enum Search {
    Found(u64, Stored),
    /// No message below this sequence matches.
    Paused(u64),
    End,
}

/// Chunks and subjects freed per turn after a purge.
const CHUNKS_PER_TURN: usize = 16;
const SUBJECTS_PER_TURN: usize = 1024;
/// Messages scanned linearly before falling back to the subject index.
const SCANNED_MAX: usize = 32;

/// Binary search within a chunk, with fast paths for appends and for chunks without gaps.
fn search(entries: &VecDeque<Entry>, low: u8) -> Result<usize, usize> {
    match entries.back() {
        Some(last) if last.low >= low => {}
        Some(_) | None => return Err(entries.len()),
    }
    let first = entries.front().map_or(0, |first| first.low);
    let likely = usize::from(low.wrapping_sub(first));
    if entries.get(likely).is_some_and(|entry| entry.low == low) {
        return Ok(likely);
    }
    entries.binary_search_by_key(&low, |entry| entry.low)
}

const fn split(seq: u64) -> (u64, u8) {
    (seq >> 8, seq.to_le_bytes()[0])
}

impl MessageIndex {
    /// An empty index whose first sequence will be `first`.
    pub(crate) fn new(storage: Storage, first: u64) -> Self {
        let last_seq = first.saturating_sub(1).min(SKIPPED_MAX);
        Self { storage, last_seq, ..Self::default() }
    }

    /// Sets the storage type, which replay may learn only after the messages, and recounts bytes.
    pub(crate) fn set_storage(&mut self, storage: Storage) {
        if std::mem::replace(&mut self.storage, storage) != storage {
            self.bytes = self.from(0).map(|(_, stored)| stored.size(storage)).sum();
        }
    }

    pub(crate) const fn len(&self) -> u64 {
        self.len
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The first sequence: `last_seq + 1` if the stream is empty, 0 if it was never written.
    pub(crate) fn first_seq(&self) -> u64 {
        match self.seqs_from(0).next() {
            Some(seq) => seq,
            None if self.last_seq == 0 => 0,
            None => self.last_seq + 1,
        }
    }

    pub(crate) fn first(&self) -> Option<(u64, Stored)> {
        self.from(0).next()
    }

    fn find(&self, seq: u64) -> Option<(&Chunk, usize)> {
        let (high, low) = split(seq);
        let chunk = self.chunks.get(high)?;
        let index = search(&chunk.entries, low).ok()?;
        Some((chunk, index))
    }

    pub(crate) fn contains(&self, seq: u64) -> bool {
        self.find(seq).is_some()
    }

    pub(crate) fn get(&self, seq: u64) -> Option<Stored> {
        let (chunk, index) = self.find(seq)?;
        Some(self.stored(seq, &chunk.entries[index]))
    }

    fn stored(&self, seq: u64, entry: &Entry) -> Stored {
        Stored {
            time: entry.time,
            subject: Rc::clone(&self.names[entry.subject as usize]),
            header_len: entry.header_len.into(),
            is_marker: entry.is_marker,
            body_len: entry.body_len,
            expires: self.expiries.get(&seq).copied().unwrap_or(0),
            location: RecordLocation { at: entry.at, offset: entry.offset },
        }
    }

    /// The body of a message that is not in the journal.
    pub(crate) fn body(&self, seq: u64) -> Option<&[u8]> {
        let (chunk, index) = self.find(seq)?;
        chunk.bodies.get(index).map(|body| &**body)
    }

    /// Inserts a message. Sequences may have gaps, and arrive out of order during replay.
    pub(crate) fn push(&mut self, seq: u64, message: Incoming<'_>) {
        let Incoming { time, subject, header_len, expires, is_marker, body, location } = message;
        debug_assert!(!self.contains(seq), "sequence {seq} is already indexed");
        let body_len = u32::try_from(body.len()).unwrap_or(u32::MAX);
        self.bytes +=
            message_size(self.storage, subject.len(), header_len as usize, body.len() - 2);
        let subject = self.intern_subject(subject, seq);
        let (high, low) = split(seq);
        let entry = Entry {
            time,
            at: location.at,
            offset: location.offset,
            body_len,
            subject,
            header_len: u16::try_from(header_len).unwrap_or(u16::MAX),
            low,
            is_marker,
        };
        let chunk = self.chunks.get_or_insert(high);
        let (Ok(index) | Err(index)) = search(&chunk.entries, low);
        if index == chunk.entries.len() {
            chunk.entries.push_back(entry);
        } else {
            chunk.entries.insert(index, entry);
        }
        if location.at == Position(0) {
            let body = match body {
                Body::Owned(body) => body,
                Body::Borrowed(body) => body.into(),
            };
            chunk.bodies.insert(index, body);
        }
        if expires != 0 {
            self.expiries.insert(seq, expires);
        }
        self.aging_from = self.aging_from.min(seq);
        self.len += 1;
        if seq > self.last_seq {
            (self.last_seq, self.last_time) = (seq, time);
        }
    }

    /// Adds `seq` to the subject's list and returns the interned subject's number.
    fn intern_subject(&mut self, subject: &[u8], seq: u64) -> u32 {
        if let Some(known) = self.subjects.get_mut(subject) {
            known.seqs.insert(seq);
            return known.number;
        }
        let subject: Rc<[u8]> = subject.into();
        let number = u32::try_from(self.names.insert(Rc::clone(&subject)));
        let number = number.expect("a stream has fewer than four billion subjects");
        self.subjects.insert(subject, Subject { number, seqs: Sequences::new(seq) });
        number
    }

    /// Updates a message's location after compaction. Returns its previous position.
    pub(crate) fn move_to(&mut self, seq: u64, location: RecordLocation) -> Option<Position> {
        if seq > self.last_seq {
            return None;
        }
        let (high, low) = split(seq);
        let entries = &mut self.chunks.get_mut(high)?.entries;
        let found = search(entries, low).ok()?;
        let entry = &mut entries[found];
        entry.offset = location.offset;
        Some(std::mem::replace(&mut entry.at, location.at))
    }

    /// Removes a message.
    pub(crate) fn remove(&mut self, seq: u64) -> Option<Stored> {
        let stored = self.get(seq)?;
        let (high, low) = split(seq);
        let chunk = self.chunks.get_mut(high)?;
        let index = search(&chunk.entries, low).ok()?;
        let entry = chunk.entries.remove(index)?;
        chunk.bodies.remove(index);
        if chunk.entries.is_empty() {
            self.chunks.remove(high);
        }
        self.len -= 1;
        self.bytes -= stored.size(self.storage);
        if stored.expires != 0 {
            self.expiries.remove(&seq);
        }
        if self.subjects.get_mut(&stored.subject).is_some_and(|known| known.seqs.remove(seq)) {
            self.subjects.remove(&stored.subject);
            self.names.remove(entry.subject as usize);
        }
        Some(stored)
    }

    /// Frees a bounded number of messages, passing their positions to the callback. Returns whether
    /// any remain.
    pub(crate) fn free_some(&mut self, mut release: impl FnMut(Position)) -> bool {
        for chunk in std::iter::from_fn(|| self.chunks.pop_first()).take(CHUNKS_PER_TURN) {
            chunk.entries.iter().for_each(|entry| release(entry.at));
        }
        for (_, known) in std::iter::from_fn(|| self.subjects.pop_first()).take(SUBJECTS_PER_TURN) {
            self.names.remove(known.number as usize);
        }
        !self.chunks.is_empty() || !self.subjects.is_empty()
    }

    /// The messages at or after `seq`.
    pub(crate) fn from(&self, seq: u64) -> impl DoubleEndedIterator<Item = (u64, Stored)> {
        self.entries_from(seq).map(|(seq, entry)| (seq, self.stored(seq, entry)))
    }

    /// The messages that `max_age` applies to, oldest first. Exempt messages accumulate at the
    /// front of a stream, so they are skipped once rather than on every publish.
    pub(crate) fn aging(&mut self) -> impl Iterator<Item = (u64, Stored)> {
        let first =
            self.seqs_from(self.aging_from).find(|seq| self.expiries.get(seq) != Some(&NEVER));
        self.aging_from = first.unwrap_or(self.last_seq);
        Self::from(self, self.aging_from).filter(|(_, stored)| stored.expires != NEVER)
    }

    /// Charges work to the current turn, like
    /// [`Core::charge`](crate::jetstream::core::Core::charge).
    pub(crate) fn charge(&self, visits: usize) {
        self.visited.set(self.visited.get() + visits as u64);
    }

    /// The sequences at or after `seq`.
    pub(crate) fn seqs_from(&self, seq: u64) -> impl DoubleEndedIterator<Item = u64> {
        self.entries_from(seq).map(|(seq, _)| seq)
    }

    fn entries_from(&self, seq: u64) -> impl DoubleEndedIterator<Item = (u64, &Entry)> {
        let (first, low) = split(seq);
        self.chunks.from(first).flat_map(move |(high, chunk)| {
            let from = if high == first { search(&chunk.entries, low) } else { Ok(0) };
            let (Ok(from) | Err(from)) = from;
            let seq = move |entry: &Entry| high << 8 | u64::from(entry.low);
            chunk.entries.range(from..).map(move |entry| (seq(entry), entry))
        })
    }

    /// The sequences of one subject.
    pub(crate) fn of_subject(&self, subject: &[u8]) -> Option<&Sequences> {
        self.subjects.get(subject).map(|known| &known.seqs)
    }

    /// The subjects that a filter matches, with their sequences.
    pub(crate) fn matching<'a>(
        &'a self,
        filter: &'a [u8],
    ) -> impl Iterator<Item = (&'a Rc<[u8]>, &'a Sequences)> {
        self.charge(1);
        let all = Matching::new(&self.subjects, filter, &self.visited);
        all.map(|(subject, known)| (subject, &known.seqs))
    }

    /// Like [`matching`](Self::matching), but bounded and resumable; see [`Matching::resume`].
    pub(crate) fn scan<'a>(
        &'a self,
        filter: &'a [u8],
        after: Option<&[u8]>,
        visits: u64,
    ) -> Matching<'a, Subject> {
        self.charge(1);
        Matching::new(&self.subjects, filter, &self.visited).resume(after, visits)
    }

    /// The sequence of the `n`-th newest message, counting from 1.
    pub(crate) fn nth_newest(&self, n: u64) -> Option<u64> {
        let mut left = usize::try_from(n).ok().filter(|_| (1..=self.len).contains(&n))?;
        for (high, chunk) in self.chunks.from(0).rev() {
            self.charge(1);
            match chunk.entries.len().checked_sub(left) {
                Some(index) => return Some(high << 8 | u64::from(chunk.entries[index].low)),
                None => left -= chunk.entries.len(),
            }
        }
        None
    }

    pub(crate) fn subject_count(&self) -> usize {
        self.subjects.len()
    }

    /// The last message that a filter matches.
    pub(crate) fn last_matching(&self, filter: &[u8]) -> Option<u64> {
        if !subject::has_wildcard(filter) {
            return self.of_subject(filter).map(Sequences::last);
        }
        self.recent_matching(filter)
            .or_else(|| self.matching(filter).map(|(_, it)| it.last()).max())
    }

    /// The last message that a filter matches, if it is among the newest few.
    pub(crate) fn recent_matching(&self, filter: &[u8]) -> Option<u64> {
        let mut newest = self.entries_from(0).rev().take(SCANNED_MAX);
        let matches = |entry: &Entry| subject::matches(filter, &self.names[entry.subject as usize]);
        newest.find(|(_, entry)| matches(entry)).map(|(seq, _)| seq)
    }

    /// The first message at or after `seq` that matches the sorted `filters`. No filters match all.
    pub(crate) fn next_matching(&self, seq: u64, filters: &[Box<[u8]>]) -> Option<(u64, Stored)> {
        match self.search(seq, filters, usize::MAX) {
            Search::Found(seq, stored) => Some((seq, stored)),
            Search::Paused(_) | Search::End => None,
        }
    }

    /// Like [`next_matching`](Self::next_matching), but pauses after a few times `effort_max`
    /// visits.
    ///
    /// Scanning messages costs the distance to the match, and the subject index costs the number of
    /// matching subjects. Neither is known, so the two alternate with doubling effort. That costs a
    /// constant factor more than the cheaper one, which keeps a pass over a stream linear.
    pub(crate) fn search(&self, mut seq: u64, filters: &[Box<[u8]>], effort_max: usize) -> Search {
        let found = |seq: Option<u64>| {
            seq.and_then(|seq| Some(Search::Found(seq, self.get(seq)?))).unwrap_or(Search::End)
        };
        match filters {
            [] => {
                let next =
                    self.get(seq).map(|stored| (seq, stored)).or_else(|| self.from(seq).next());
                return next.map_or(Search::End, |(seq, stored)| Search::Found(seq, stored));
            }
            [filter] if !subject::has_wildcard(filter) => {
                return found(self.of_subject(filter).and_then(|seqs| seqs.next_from(seq)));
            }
            _ => {}
        }
        let mut entries = self.entries_from(seq);
        let mut effort = SCANNED_MAX;
        loop {
            for _ in 0..effort {
                let Some((next, entry)) = entries.next() else { return Search::End };
                self.charge(1);
                if any_matches(filters, &self.names[entry.subject as usize]) {
                    return Search::Found(next, self.stored(next, entry));
                }
                seq = next + 1;
            }
            if let ControlFlow::Break(next) = self.search_subjects(seq, filters, effort as u64 / 2)
            {
                return found(next);
            }
            if effort >= effort_max {
                return Search::Paused(seq);
            }
            effort *= 2;
        }
    }

    /// Breaks with the first match at or after `seq`, unless that takes more than `visits`.
    fn search_subjects(
        &self,
        seq: u64,
        filters: &[Box<[u8]>],
        visits: u64,
    ) -> ControlFlow<Option<u64>> {
        let visited_max = self.visited.get() + visits;
        let mut next = None;
        for filter in filters {
            let Some(left) = visited_max.checked_sub(self.visited.get()) else {
                return ControlFlow::Continue(());
            };
            let mut subjects = self.scan(filter, None, left);
            next = subjects.by_ref().filter_map(|(_, it)| it.seqs.next_from(seq)).chain(next).min();
            if subjects.paused_after().is_some() {
                return ControlFlow::Continue(());
            }
        }
        ControlFlow::Break(next)
    }

    /// Counts the messages at or after `seq` that match the sorted `filters`.
    pub(crate) fn count_from(&self, seq: u64, filters: &[Box<[u8]>]) -> u64 {
        if filters.is_empty() {
            return self.count_all_from(seq);
        }
        let lists = filters.iter().enumerate().flat_map(|(index, filter)| {
            self.matching(filter)
                .filter(move |(subject, _)| !any_matches(&filters[..index], subject))
        });
        lists.map(|(_, seqs)| (seqs.len() - seqs.count_below(seq)) as u64).sum()
    }

    /// Counts all messages at or after `seq`, by whole chunks from the nearer end.
    pub(crate) fn count_all_from(&self, seq: u64) -> u64 {
        let (high, low) = split(seq);
        let below = self
            .chunks
            .get(high)
            .map_or(0, |chunk| chunk.entries.partition_point(|entry| entry.low < low) as u64);
        let count = |chunk: &Chunk| chunk.entries.len() as u64;
        if seq > self.last_seq.midpoint(self.first_seq()) {
            self.chunks.from(high).map(|(_, chunk)| count(chunk)).sum::<u64>() - below
        } else {
            self.len - self.chunks.below(high).map(count).sum::<u64>() - below
        }
    }

    /// The first message at or after a time. Times ascend with the sequences.
    pub(crate) fn first_at(&self, time: u64) -> u64 {
        let (mut low, mut high) = (self.first_seq(), self.last_seq + 1);
        while low < high {
            let middle = low.midpoint(high);
            match self.entries_from(middle).next() {
                Some((seq, entry)) if entry.time < time => low = seq + 1,
                Some(_) | None => high = middle,
            }
        }
        self.seqs_from(low).next().unwrap_or(low)
    }

    /// Empties the index, keeping the last sequence, and returns its former contents.
    pub(crate) fn take_all(&mut self) -> Self {
        let (last_seq, last_time, storage) = (self.last_seq, self.last_time, self.storage);
        let visited = Rc::clone(&self.visited);
        std::mem::replace(self, Self { last_seq, last_time, storage, visited, ..Self::default() })
    }

    /// Advances the last sequence without storing messages.
    pub(crate) fn skip_to(&mut self, last_seq: u64) {
        self.last_seq = self.last_seq.max(last_seq.min(SKIPPED_MAX));
    }
}

/// The highest sequence that can be skipped to, so that sequences never overflow.
const SKIPPED_MAX: u64 = u64::MAX / 2;

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(subjects: &[&str]) -> MessageIndex {
        let mut messages = MessageIndex::new(Storage::Memory, 0);
        for (seq, subject) in (1..).zip(subjects) {
            let message = Incoming {
                time: seq * 10,
                subject: subject.as_bytes(),
                header_len: 0,
                expires: 0,
                is_marker: false,
                body: Body::Borrowed(b"x\r\n"),
                location: RecordLocation::default(),
            };
            messages.push(seq, message);
        }
        messages
    }

    fn filters(list: &[&str]) -> Vec<Box<[u8]>> {
        list.iter().map(|filter| filter.as_bytes().into()).collect()
    }

    #[test]
    fn messages_are_found_by_filters() {
        let mut all = messages(&["a.1", "b", "a.2", "a.1", "c"]);
        let next = |all: &MessageIndex, seq, list: &[&str]| {
            all.next_matching(seq, &filters(list)).map(|(seq, _)| seq)
        };
        assert_eq!(next(&all, 2, &["a.*"]), Some(3));
        assert_eq!(next(&all, 2, &["a.1"]), Some(4));
        assert_eq!(next(&all, 2, &["c", "b"]), Some(2));
        assert_eq!(next(&all, 5, &["a.*"]), None);
        assert_eq!(all.last_matching(b"a.*"), Some(4));
        assert_eq!(all.count_from(2, &filters(&["a.*", "c"])), 3);
        assert_eq!((all.count_from(1, &[]), all.count_from(4, &[])), (5, 2));
        assert!(all.remove(4).is_some() && all.remove(4).is_none());
        assert_eq!(all.last_matching(b"a.1"), Some(1));
        assert_eq!((all.first_seq(), all.len(), all.bytes), (1, 4, 16 * 4 + 4 + 3 + 1 + 3 + 1));
    }

    #[test]
    fn a_selective_filter_falls_back_to_the_subject_index() {
        let mut subjects = vec!["x"; 600];
        subjects.push("a.b");
        let all = messages(&subjects);
        assert_eq!(all.next_matching(1, &filters(&["a.*"])).map(|(seq, _)| seq), Some(601));
        assert_eq!(all.last_matching(b"a.*"), Some(601));
        for from in [0, 1, 255, 256, 257, 511, 512, 601, 602] {
            let expected = 601_u64.saturating_sub(from.max(1) - 1);
            assert_eq!(all.count_from(from, &[]), expected, "from {from}");
            assert_eq!(all.seqs_from(from).count() as u64, expected, "from {from}");
        }
    }

    #[test]
    fn messages_are_found_by_timestamp() {
        let mut all = messages(&["a"; 9]);
        assert_eq!((all.first_at(0), all.first_at(40), all.first_at(41)), (1, 4, 5));
        (2..8).for_each(|seq| drop(all.remove(seq)));
        assert_eq!((all.first_at(25), all.first_at(91)), (8, 10));
    }

    #[test]
    fn messages_that_never_expire_are_skipped_once() {
        let mut all = messages(&["a"; 6]);
        all.expiries.extend([1, 2, 3, 5].map(|seq| (seq, NEVER)));
        assert_eq!(all.aging().map(|(seq, _)| seq).collect::<Vec<_>>(), [4, 6]);
        assert_eq!(all.aging_from, 4);
        all.remove(4);
        assert_eq!(all.aging().count(), 1);
        assert_eq!(all.aging_from, 6);
    }

    #[test]
    fn an_index_entry_is_small() {
        assert!(size_of::<Entry>() <= 32);
    }
}
