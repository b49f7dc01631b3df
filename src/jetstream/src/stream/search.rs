//! Finds the messages that match a list of filters, in the order of their sequences.
//!
//! There are two ways. Scanning the messages costs the distance to each match. The subject index
//! costs a visit to each subject that may match, once, and then a lookup per match. Neither cost is
//! known in advance. So a search scans, and after each stretch without a match it spends half as
//! much on *listing* the matching subjects. It thus takes only a constant factor longer than the
//! cheaper way.
//!
//! The list is a heap of the subjects by their next sequence. Once it is complete, the search merges
//! their posting lists, and reads only the batches that have a match. If the list outgrows its
//! memory, it keeps the subjects whose messages come first, and is made again after those.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use ringmesh_base::subject;
use ringmesh_storage::{Meta, Pending, Scan};

use super::matching::SubjectPage;
use super::messages::{MATCHING_VISITS_MAX, Messages};
use crate::quotas::{Permit, Resource};

/// A search that keeps its place between matches. It must be [reset](Self::reset) if its filters
/// change.
#[derive(Debug, Default)]
pub(crate) struct Search {
    list: Option<Box<List>>,
    /// The caller reads no bodies, so none are read ahead for it.
    skips_bodies: bool,
}

#[derive(Debug)]
struct List {
    /// The list has the subject of each match from `from` up to `until`, exclusive. Messages that
    /// are stored later have higher sequences, and those that are removed are skipped.
    from: u64,
    until: u64,
    heads: BinaryHeap<Reverse<Head>>,
    /// The memory that `heads` has taken, and its charge beyond [`FREE_BYTES`].
    bytes: usize,
    permit: Option<Permit>,
    /// `None` once the list is complete.
    listing: Option<Listing>,
    /// How many matches in a row were near the match before them.
    near_matches: usize,
}

/// A matching subject.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    /// The subject has no message between the list's `from` and this sequence.
    seq: u64,
    last: u64,
    /// Empty if `seq` is the subject's last sequence, as is usual for a subject with an id.
    subject: Box<[u8]>,
}

#[derive(Debug, Default)]
struct Listing {
    /// The index of the current filter, and of the next subject in `page`.
    filter: usize,
    next: usize,
    page: SubjectPage,
}

/// The length of a stretch of messages.
const STRETCH: usize = 128;
/// A scan over up to this many messages costs less than a lookup in the index.
const NEAR: u64 = 32;
/// The memory of a list that needs no quota: a few hundred subjects.
const FREE_BYTES: usize = 16 << 10;
/// The most memory of a list, which bounds the time to halve or free it.
const BYTES_MAX: usize = 4 << 20;

impl Search {
    pub(crate) const fn without_bodies() -> Self {
        Self { list: None, skips_bodies: true }
    }

    pub(crate) fn reset(&mut self) {
        self.list = None;
    }

    /// The first message at or after `seq` that matches the sorted `filters`. An empty list matches
    /// everything. It pauses after about `effort_max` visits.
    pub(crate) fn next(
        &mut self,
        messages: &Messages,
        mut seq: u64,
        filters: &[Box<[u8]>],
        effort_max: usize,
    ) -> Scan {
        match filters {
            [] => return scan_result(seq, messages.next_from(seq)),
            [filter] if !subject::has_wildcard(filter) => {
                return next_literal(messages, seq, filter);
            }
            _ => {}
        }
        let (visited, work) = (messages.visited.get(), Cell::new(0));
        loop {
            self.list.take_if(|list| !(list.from..list.until).contains(&seq));
            let step = match &mut self.list {
                // A rebuild makes the index wait, but the messages can be scanned meanwhile.
                Some(list) if list.is_faster() && !messages.is_rebuilding_index() => {
                    list.step(messages, seq, self.skips_bodies)
                }
                Some(_) | None => self.scan(messages, seq, filters, &work),
            };
            if let (Scan::Found(meta), Some(list)) = (&step, &mut self.list) {
                list.near_matches = if meta.seq - seq <= NEAR { list.near_matches + 1 } else { 0 };
            }
            let Scan::Paused(next) = step else { return step };
            if let Some(list) = self.list.as_mut().filter(|_| next - seq > NEAR) {
                list.near_matches = 0;
            }
            seq = next;
            if messages.visited.get() - visited >= effort_max as u64
                || work.get() > MATCHING_VISITS_MAX
            {
                return step;
            }
        }
    }

    /// Scans one stretch. If that has no match, the listing advances.
    fn scan(
        &mut self,
        messages: &Messages,
        seq: u64,
        filters: &[Box<[u8]>],
        work: &Cell<usize>,
    ) -> Scan {
        let visited = messages.visited.get();
        let is_match = |subject: &[u8]| messages.any_matches(filters, subject, work);
        let scanned = messages.scan_matching(seq, STRETCH, work, is_match);
        let (Scan::Paused(next) | Scan::Pending(next)) = scanned else { return scanned };
        // A repair brings lost messages back at their old sequences, which a list would lack.
        if self.list.is_none() && (messages.is_rebuilding_index() || !messages.lost().is_empty()) {
            return scanned;
        }
        let list = self.list.get_or_insert_with(|| Box::new(List::new(messages)));
        list.from = next;
        let visits = (messages.visited.get() - visited).max(STRETCH as u64) / 2;
        match list.advance_listing(messages, filters, visits) {
            // The scan's read is no longer needed.
            Ok(true) => Scan::Paused(next),
            // The scan can go on while the index reads from the disk.
            Ok(false) | Err(Pending { .. }) => scanned,
        }
    }
}

impl List {
    fn new(messages: &Messages) -> Self {
        Self {
            from: 0,
            until: messages.last_seq() + 1,
            heads: BinaryHeap::new(),
            bytes: 0,
            permit: messages.search_quota.as_ref().map(|it| it.sibling(Resource::SearchBytes)),
            listing: Some(Listing::default()),
            near_matches: 0,
        }
    }

    /// Whether to use the list instead of scanning. After a scan, each subject may need a lookup to
    /// catch up, so matches must have been near each other for long enough to pay for that.
    fn is_faster(&self) -> bool {
        self.listing.is_none() && self.near_matches <= self.heads.len() + STRETCH
    }

    /// Returns the first subject's message, or moves that subject forward to `seq`.
    fn step(&mut self, messages: &Messages, seq: u64, skips_bodies: bool) -> Scan {
        messages.spend_work(1);
        self.from = seq;
        let Some(mut first) = self.heads.peek_mut().filter(|first| first.0.seq < self.until) else {
            return if self.until > messages.last_seq() {
                Scan::End
            } else {
                Scan::Paused(self.until)
            };
        };
        let Head { seq: next, last, subject } = &first.0;
        if *next >= seq {
            return read(messages, *next, skips_bodies);
        }
        match if seq > *last { Ok(None) } else { messages.subject_next(subject, seq) } {
            Ok(Some(next)) => first.0.seq = next,
            Ok(None) => drop(PeekMut::pop(first)),
            Err(Pending { .. }) => return Scan::Pending(seq),
        }
        Scan::Paused(seq)
    }

    /// Lists subjects for about `visits`. Returns whether this call has completed the list.
    fn advance_listing(
        &mut self,
        messages: &Messages,
        filters: &[Box<[u8]>],
        visits: u64,
    ) -> Result<bool, Pending> {
        let visited_max = messages.visited.get() + visits;
        while let Some(listing) = &mut self.listing {
            let Some(filter) = filters.get(listing.filter) else {
                self.listing = None;
                return Ok(true);
            };
            let Some(left @ 1..) = visited_max.checked_sub(messages.visited.get()) else { break };
            if let Some((subject, state)) = listing.page.get(listing.next) {
                messages.spend_work(1);
                let next = messages.next_of(subject, state, self.from)?;
                listing.next += 1;
                if let Some(seq) = next.filter(|seq| *seq < self.until) {
                    let subject = if seq < state.last { subject.into() } else { Box::default() };
                    self.push(messages, Head { seq, last: state.last, subject });
                }
            } else if listing.page.is_last() {
                *listing = Listing { filter: listing.filter + 1, ..Listing::default() };
            } else {
                listing.next = 0;
                listing.page.load_next(messages, filter, left)?;
            }
        }
        Ok(false)
    }

    /// Adds a subject. Without the memory for it, the later half of the list is dropped.
    fn push(&mut self, messages: &Messages, head: Head) {
        self.bytes += head.bytes();
        self.heads.push(Reverse(head));
        let charge = self.bytes.saturating_sub(FREE_BYTES);
        let is_granted = |permit: &mut Permit| permit.try_resize(charge);
        if charge == 0 || (self.bytes <= BYTES_MAX && self.permit.as_mut().is_some_and(is_granted))
        {
            return;
        }
        let mut heads = std::mem::take(&mut self.heads).into_vec();
        messages.spend_work(heads.len() / 8);
        let half = heads.len() / 2;
        let (_, Reverse(dropped), _) = heads.select_nth_unstable_by_key(half, |head| head.0.seq);
        self.until = self.until.min(dropped.seq);
        heads.truncate(half);
        self.bytes = heads.iter().map(|head| head.0.bytes()).sum();
        self.heads = heads.into();
    }
}

impl Head {
    /// Its memory, in a heap that grows by doubling.
    fn bytes(&self) -> usize {
        2 * size_of::<Self>() + self.subject.len()
    }
}

/// The index finds a literal subject with one lookup, so only one message is scanned first.
fn next_literal(messages: &Messages, seq: u64, filter: &[u8]) -> Scan {
    let scanned = messages.scan_matching(seq, 1, &Cell::new(0), |subject| subject == filter);
    let (Scan::Paused(seq) | Scan::Pending(seq)) = scanned else { return scanned };
    match messages.subject_next(filter, seq) {
        Ok(Some(next)) => scan_result(next, messages.get(next)),
        Ok(None) => Scan::End,
        Err(Pending { .. }) => Scan::Pending(seq),
    }
}

/// The message `seq`, which may have been removed since it was listed.
fn read(messages: &Messages, seq: u64, skips_bodies: bool) -> Scan {
    let found = match messages.contains(seq) {
        // Unlike a lookup, a scan loads no bodies.
        Ok(true) if skips_bodies => {
            return match messages.scan(seq, 1, &mut |other, _| other == seq) {
                Scan::Paused(_) | Scan::End => Scan::Paused(seq + 1),
                Scan::Pending(_) => Scan::Pending(seq),
                found @ Scan::Found(_) => found,
            };
        }
        Ok(true) => messages.get(seq),
        Ok(false) => Ok(None),
        Err(pending) => Err(pending),
    };
    if found == Ok(None) { Scan::Paused(seq + 1) } else { scan_result(seq, found) }
}

/// Converts a lookup into a `Scan`. After a cache miss, the search resumes at `seq`.
fn scan_result(seq: u64, found: Result<Option<Meta>, Pending>) -> Scan {
    match found {
        Ok(Some(meta)) => Scan::Found(meta),
        Ok(None) => Scan::End,
        Err(Pending { .. }) => Scan::Pending(seq),
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_storage::Message;

    use super::super::messages::tests::messages;
    use super::*;

    fn sorted(filters: &[&str]) -> Vec<Box<[u8]>> {
        let mut filters: Vec<Box<[u8]>> = filters.iter().map(|it| it.as_bytes().into()).collect();
        filters.sort_unstable();
        filters
    }

    fn next(
        search: &mut Search,
        all: &Messages,
        mut seq: u64,
        filters: &[Box<[u8]>],
    ) -> Option<u64> {
        loop {
            match search.next(all, seq, filters, 500) {
                Scan::Found(meta) => return Some(meta.seq),
                Scan::Paused(next) => seq = next,
                Scan::Pending(_) => unreachable!("the stream is in memory"),
                Scan::End => return None,
            }
        }
    }

    #[test]
    fn a_pass_costs_what_it_matches() {
        let subject = |number: usize| format!("s.{}.{}", number % 500, number / 500 % 20);
        let all = messages(&Vec::from_iter((0..50_000).map(subject)));
        for (filters, matches) in [(&["s.7.*"][..], 100), (&["s.7.*", "s.90.*", "s.91.3"], 205)] {
            let (filters, mut search) = (sorted(filters), Search::default());
            let step = |seq: &u64| next(&mut search, &all, seq + 1, &filters);
            assert_eq!(std::iter::successors(Some(0), step).count() - 1, matches);
            let visited = all.visited.take();
            assert!(visited < 600 + 3 * matches as u64, "{visited} visits for {matches} matches");
        }
    }

    #[test]
    fn a_search_agrees_with_a_scan_while_messages_come_and_go() {
        for seed in 0..12 {
            let mut random = fastrand::Rng::with_seed(seed);
            // The lists of the larger numbers of ids outgrow their memory.
            let ids = [3, 100, 100_000][usize::try_from(seed % 3).unwrap()];
            let mut model = Vec::new();
            while model.len() < 9000 {
                let (kind, len) =
                    (random.choice(["a", "b", "c", "c"]).unwrap(), random.usize(..700));
                let len = if kind == "c" || random.u8(..8) == 0 { len } else { len % 4 };
                model.extend((0..len).map(|_| format!("{kind}.{}", random.u32(..ids))));
            }
            let all = messages(&model);
            let filters = sorted([&["a.*"][..], &["a.>", "b.*", "b.1"]][usize::from(seed > 5)]);
            let mut search = Search { list: None, skips_bodies: random.bool() };
            let mut seq = 1;
            loop {
                let is_match = |seq: &u64| {
                    let meta = all.get(*seq).unwrap();
                    meta.is_some_and(|meta| all.any_matches(&filters, &meta.subject, &Cell::new(0)))
                };
                let expected = (seq..=all.last_seq()).find(is_match);
                assert_eq!(next(&mut search, &all, seq, &filters), expected, "seed {seed}");
                let Some(found) = expected else { break };
                seq = found + 1;
                match random.u8(..40) {
                    0..8 => drop(all.remove(seq + random.u64(..600))),
                    8 => seq = seq.saturating_sub(random.u64(..10)),
                    9 => {
                        let (seq, subject, body) = (all.last_seq() + 1, b"a.1", b"\r\n");
                        let (time, header_len, expires, flags) = (seq * 10, 0, 0, 0);
                        all.append(Message {
                            seq,
                            time,
                            subject,
                            header_len,
                            expires,
                            flags,
                            body,
                        });
                    }
                    _ => {}
                }
            }
        }
    }
}
