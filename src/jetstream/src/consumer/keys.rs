//! Ordering by key: the option `ringmesh.order_by`.
//!
//! Several workers share the consumer, but messages with the same *key* (the subject, or its first
//! tokens) must be processed one at a time and in order. A key is *busy* while one of its messages
//! is unacknowledged. The cursor *skips* the messages of a busy key, so that they do not block
//! other keys. Skipped messages are not queued: the key's *backlog* stores only the sequence of the
//! first skipped message. Once that message is delivered, a search of the stream's index finds the
//! next.
//!
//! For example, messages 1, 2 and 3 have key A, and message 4 has key B. The consumer delivers 1,
//! notes that A's backlog begins at 2, skips 3 and delivers 4. When 1 is acknowledged, it delivers
//! 2, searches for A from 3 on, and notes that the backlog now begins at 3.
//!
//! Invariants:
//!
//! - A matching message below the cursor is undelivered if, and only if, its key has a backlog that
//!   begins at or before that message.
//! - The cursor moves only while every key with a backlog is busy. `max_ack_pending` therefore
//!   bounds the number of keys, however many messages they have.
//! - Every delivery waits until all earlier changes have committed (see [`held`](super::held)). In
//!   the example, 2 is sent only when a crash can no longer undo the acknowledgement of 1.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};
use std::rc::Rc;

use ringmesh_storage::{Partition, Pending, Scan};

use super::options::OrderBy;
use super::state::{Change, Progress};
use super::{Consumer, Pick};
use crate::core::{Core, MESSAGE_VISITS};
use crate::quotas::{Permit, Resource, STORED_COPIES};
use crate::stream::bodies::Wait;
use crate::stream::filters::any_matches;
use crate::stream::log::MessageLog;
use crate::stream::messages::Messages;
use crate::stream::scan::SEARCH_EFFORT_MAX;

/// The messages that the cursor skips in one step.
const SKIPPED_PER_STEP: usize = 256;
/// The most memory, by [`key_size`], of the busy keys in a page, and likewise of its backlogs. That
/// is 64 keys of 36 bytes.
const PAGE_BYTES_MAX: usize = 32 << 10;

/// A stream sequence and a key.
pub(crate) type KeyAt = (u64, Rc<[u8]>);

/// Estimates the memory of a key, in bytes. A busy key with a backlog is stored twice.
pub(crate) const fn key_size(key: &[u8]) -> usize {
    const FIXED: usize = 256;
    FIXED + (1 + 2 * STORED_COPIES) * key.len()
}

impl OrderBy {
    fn key_of(self, subject: &[u8]) -> &[u8] {
        let Self::Prefix(tokens) = self else { return subject };
        let end = memchr::memchr_iter(b'.', subject).nth(usize::from(tokens) - 1);
        &subject[..end.unwrap_or(subject.len())]
    }

    /// Sorted filters that match all subjects of a key, and possibly others.
    fn filters_of(self, key: &[u8]) -> Vec<Box<[u8]>> {
        // A stored subject may have the token `>`, which is invalid within a filter.
        let tokens = key.split(|byte| *byte == b'.');
        let tokens: Vec<&[u8]> =
            tokens.map(|token| if token == b">" { &b"*"[..] } else { token }).collect();
        let exact = tokens.join(&b'.');
        // With a prefix of two tokens, the key `a.b` also covers `a.b.>`. The key `a` is shorter
        // than the prefix, so it can only come from the subject `a`.
        let has_longer = matches!(self, Self::Prefix(count) if tokens.len() == usize::from(count));
        let longer = has_longer.then(|| [&exact[..], b".>"].concat());
        std::iter::once(exact).chain(longer).map(Into::into).collect()
    }
}

/// The skipped messages of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Backlog {
    /// No message of the key has been delivered from this sequence on. The ack floor depends on it,
    /// so only a [`Change`] moves it.
    from: u64,
    /// Where to continue searching for the first skipped message. `None` if it is known to be
    /// `from`.
    search_from: Option<u64>,
}

impl Backlog {
    /// A backlog whose first message, if it has one, is at `from` or later.
    const fn unsearched(from: u64) -> Self {
        Self { from, search_from: Some(from) }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct KeyState {
    /// How many of the key's messages are unacknowledged. That is 0 or 1, unless the state was
    /// imported from nats-server.
    unacked: usize,
    backlog: Option<Backlog>,
}

/// The keys of one consumer that are busy or have a backlog.
#[derive(Debug)]
pub(super) struct Keys {
    order_by: OrderBy,
    states: BTreeMap<Rc<[u8]>, KeyState>,
    /// The key of each unacknowledged message, by stream sequence.
    held: BTreeMap<u64, Rc<[u8]>>,
    /// The consumer and stream sequence of each unacknowledged message. Skipping makes the two
    /// orders differ, so `held` cannot tell which consumer sequence is the lowest.
    consumer_seqs: BTreeSet<(u64, u64)>,
    /// The keys that have a backlog, ordered by the sequence at which it begins.
    backlogs: BTreeSet<KeyAt>,
    /// The backlogs whose key is free and whose first message is known.
    deliverable: BTreeSet<KeyAt>,
    /// The keys whose first skipped message is not known yet, and where to continue searching for
    /// it.
    searches: BTreeMap<Rc<[u8]>, u64>,
    /// After a purge or a change of filters, every backlog needs a new search. The backlogs from
    /// this bound on have yet to be added to `searches`.
    outdated: Option<Bound<KeyAt>>,
    permit: Permit,
}

impl Keys {
    pub(super) fn new(order_by: OrderBy, account: &Permit) -> Self {
        Self {
            order_by,
            states: BTreeMap::new(),
            held: BTreeMap::new(),
            consumer_seqs: BTreeSet::new(),
            backlogs: BTreeSet::new(),
            deliverable: BTreeSet::new(),
            searches: BTreeMap::new(),
            outdated: None,
            permit: account.sibling(Resource::KeyBytes),
        }
    }

    pub(super) fn key_of<'a>(&self, subject: &'a [u8]) -> &'a [u8] {
        self.order_by.key_of(subject)
    }

    /// Changes the state of a key, and keeps the indexes and the quota in step. Returns the key.
    fn update(&mut self, key: &[u8], change: impl FnOnce(&mut KeyState)) -> Rc<[u8]> {
        let size = key_size(key);
        let mut bytes = self.permit.amount();
        let (key, mut state) = match self.states.remove_entry(key) {
            Some(entry) => {
                bytes -= size;
                entry
            }
            None => (key.into(), KeyState::default()),
        };
        if let Some(backlog) = state.backlog {
            let entry = (backlog.from, Rc::clone(&key));
            self.backlogs.remove(&entry);
            self.deliverable.remove(&entry);
            self.searches.remove(&key);
        }
        change(&mut state);
        if let Some(Backlog { from, search_from }) = state.backlog {
            self.backlogs.insert((from, Rc::clone(&key)));
            if let Some(search_from) = search_from {
                self.searches.insert(Rc::clone(&key), search_from);
            } else if state.unacked == 0 {
                self.deliverable.insert((from, Rc::clone(&key)));
            }
        }
        if state != KeyState::default() {
            self.states.insert(Rc::clone(&key), state);
            bytes += size;
        }
        self.permit.resize(bytes);
        key
    }

    /// Makes a key busy until the message `seq` is [released](Self::release).
    pub(super) fn acquire(&mut self, key: &[u8], seq: u64, consumer_seq: u64) {
        if self.is_held_by(seq) {
            return;
        }
        let key = self.update(key, |state| {
            state.unacked += 1;
            // The backlog now begins after this message. A message that `CONSUMER.REDRIVE` delivers
            // again is older than the backlog, and does not move it.
            if let Some(backlog) = state.backlog.as_mut().filter(|backlog| backlog.from <= seq) {
                *backlog = Backlog::unsearched(seq + 1);
            }
        });
        self.held.insert(seq, key);
        self.consumer_seqs.insert((consumer_seq, seq));
    }

    /// Whether message `seq` is unacknowledged, and so keeps its key busy.
    pub(super) fn is_held_by(&self, seq: u64) -> bool {
        self.held.contains_key(&seq)
    }

    pub(super) fn release(&mut self, seq: u64, consumer_seq: u64) {
        self.consumer_seqs.remove(&(consumer_seq, seq));
        if let Some(key) = self.held.remove(&seq) {
            self.update(&key, |state| state.unacked -= 1);
        }
    }

    /// Sets the first skipped message of a key, or ends its backlog.
    pub(super) fn set_backlog(&mut self, key: &[u8], first: Option<u64>) {
        let backlog = first.map(|from| Backlog { from, search_from: None });
        self.update(key, |state| state.backlog = backlog);
    }

    fn search_from(&mut self, key: &[u8], seq: u64) {
        self.update(key, |state| {
            if let Some(backlog) = &mut state.backlog {
                backlog.search_from = Some(seq);
            }
        });
    }

    /// Handles a purge of the messages below `first`.
    pub(super) fn on_purged(&mut self, first: u64) {
        if self.first_skipped().is_some_and(|from| from < first) {
            self.outdated = Some(Bound::Unbounded);
        }
    }

    /// Handles an update of the consumer's filters, which changes the messages of each backlog.
    pub(super) fn on_new_filters(&mut self) {
        self.outdated = Some(Bound::Unbounded);
    }

    /// Schedules the search of one outdated backlog. Returns false if none was left.
    fn schedule_outdated(&mut self) -> bool {
        let Some(bound) = self.outdated.take() else { return false };
        let next = self.backlogs.range((bound, Bound::Unbounded)).next().cloned();
        let Some((from, key)) = next else { return false };
        self.search_from(&key, from);
        self.outdated = Some(Bound::Excluded((from, key)));
        true
    }

    /// Handles the removal of a matching message below the cursor. Returns whether the cursor had
    /// skipped that message, so that it was still undelivered.
    pub(super) fn on_removed(&mut self, seq: u64, subject: &[u8]) -> bool {
        let Some(backlog) = self.backlog_of(subject) else { return false };
        // If the backlog was to continue with this very message, look for the message after it.
        if backlog.search_from.unwrap_or(backlog.from) == seq {
            self.search_from(self.key_of(subject), seq + 1);
        }
        backlog.from <= seq
    }

    fn backlog_of(&self, subject: &[u8]) -> Option<Backlog> {
        self.states.get(self.key_of(subject))?.backlog
    }

    /// Where the backlog of a subject's key begins, if it has one.
    pub(super) fn backlog_from(&self, subject: &[u8]) -> Option<u64> {
        self.backlog_of(subject).map(|backlog| backlog.from)
    }

    /// The lowest consumer sequence of an unacknowledged message.
    pub(super) fn first_consumer_seq(&self) -> Option<u64> {
        self.consumer_seqs.first().map(|(seq, _)| *seq)
    }

    /// The lowest sequence that may have been skipped.
    pub(super) fn first_skipped(&self) -> Option<u64> {
        self.backlogs.first().map(|(from, _)| *from)
    }

    /// Whether a message on `subject` could take its key now.
    pub(super) fn is_available(&self, subject: &[u8]) -> bool {
        let key = self.key_of(subject);
        match self.states.get(key) {
            Some(state) => state.unacked == 0,
            // The key is new and needs quota. A consumer without busy keys may exceed the quota by
            // one key, because no acknowledgement would come to wake it.
            None => {
                self.held.is_empty() || self.permit.allows(self.permit.amount() + key_size(key))
            }
        }
    }

    pub(super) fn has_searches(&self) -> bool {
        !self.searches.is_empty() || self.outdated.is_some()
    }

    /// The number of entries that [`save`](Self::save) writes. A long key counts as several.
    pub(super) fn state_len(&self) -> usize {
        (self.held.len() + self.backlogs.len()).max(self.permit.amount() / 1024)
    }

    /// Adds the keys of the messages in `seqs`, and the backlogs that begin there, to a checkpoint.
    pub(super) fn save(&self, seqs: RangeInclusive<u64>, progress: &mut Progress) {
        let backlogs = self.backlogs_from(*seqs.start());
        progress.backlogs = backlogs.take_while(|(from, _)| from <= seqs.end()).cloned().collect();
        progress.held_keys =
            self.held.range(seqs).map(|(seq, key)| (*seq, Rc::clone(key))).collect();
    }

    /// The first sequence after `start` for whose key a page that begins at `start` has no room.
    pub(super) fn page_end(&self, start: u64) -> Option<u64> {
        let overflow = || {
            let mut bytes = 0;
            move |(seq, key): (&u64, &Rc<[u8]>)| {
                bytes += key_size(key);
                (bytes > PAGE_BYTES_MAX && *seq > start).then_some(*seq)
            }
        };
        let held = self.held.range(start..).find_map(overflow());
        let mut backlogs = self.backlogs_from(start).map(|(from, key)| (from, key));
        held.into_iter().chain(backlogs.find_map(overflow())).min()
    }

    fn backlogs_from(&self, seq: u64) -> impl Iterator<Item = &KeyAt> {
        self.backlogs.range((seq, Rc::default())..)
    }

    /// Forgets all keys. The shard of `partition` frees their memory over the next turns.
    pub(super) fn discard(&mut self, partition: &Partition) {
        let old = std::mem::replace(self, Self::new(self.order_by, &self.permit));
        partition.discard(old.states);
        partition.discard(old.held);
        partition.discard(old.consumer_seqs);
        partition.discard(old.backlogs);
        partition.discard(old.deliverable);
        partition.discard(old.searches);
    }

    /// Adds the keys in a checkpoint.
    pub(super) fn extend(&mut self, progress: &Progress) {
        let pending = progress.pending.iter();
        self.consumer_seqs.extend(pending.map(|(seq, consumer_seq, _)| (*consumer_seq, *seq)));
        for (seq, key) in &progress.held_keys {
            let key = self.update(key, |state| state.unacked += 1);
            self.held.insert(*seq, key);
        }
        for (from, key) in &progress.backlogs {
            self.update(key, |state| state.backlog = Some(Backlog::unsearched(*from)));
        }
    }
}

impl Consumer {
    /// Whether a message may have been skipped, and so not delivered yet. If finding out takes a
    /// disk read, the answer is yes until the read completes.
    pub(super) fn may_be_skipped(&self, messages: &Messages, seq: u64) -> bool {
        let is_delivered = self.state.first_skipped().is_none_or(|first| seq < first)
            || self.state.is_unacked(seq);
        !is_delivered
            && messages.get(seq).map_or(true, |found| {
                found.is_some_and(|meta| seq >= self.state.undelivered_from(&meta.subject))
            })
    }

    /// Whether the consumer's filters match a subject.
    pub(super) fn matches(&self, core: &Core, subject: &[u8]) -> bool {
        self.filters.is_empty()
            || any_matches(&self.filters, subject, |visits| core.spend_work(visits))
    }

    /// Selects the lowest undelivered message whose key is free. `Pick::Skipped` means that the
    /// search has made progress, and the caller must call again. An `Err` means that a disk read
    /// must complete first.
    pub(super) fn pick_by_key(
        &mut self,
        core: &mut Core,
        messages: &Messages,
    ) -> Result<Pick, Pending> {
        if self.search_backlog(core, messages)? {
            return Ok(Pick::Skipped);
        }
        let keys = self.state.keys.as_mut().expect("the consumer orders by key");
        if let Some((seq, key)) = keys.deliverable.first().cloned() {
            // If the backlog's first message has been removed, search for the next.
            let Some(stored) = messages.get(seq)? else {
                keys.search_from(&key, seq + 1);
                return Ok(Pick::Skipped);
            };
            return Ok(Pick::Message { seq, deliveries: 1, stored });
        }
        // No backlog can be delivered, so look at the next message from the cursor on.
        let stored = match self.search.next(
            messages,
            self.state.cursor.next,
            &self.filters,
            SEARCH_EFFORT_MAX,
        ) {
            Scan::Found(stored) => stored,
            Scan::Paused(next) => {
                self.state.cursor.next = next;
                return Ok(Pick::Skipped);
            }
            Scan::Pending(next) => {
                self.state.cursor.next = next;
                return Err(Pending::UNSPECIFIED);
            }
            Scan::End => {
                self.state.cursor.next = self.state.cursor.next.max(messages.last_seq() + 1);
                return Ok(Pick::Blocked);
            }
        };
        let seq = stored.seq;
        self.state.cursor.next = seq;
        if keys.is_available(&stored.subject) {
            return Ok(Pick::Message { seq, deliveries: 1, stored });
        }
        let key = keys.key_of(&stored.subject);
        match keys.states.get(key).map(|state| state.backlog) {
            // The account's quota has no room for another key.
            None => return Ok(Pick::Blocked),
            // The key is busy, and this message begins its backlog.
            Some(None) => self.record(core, Change::Blocked { seq, key }),
            // The key is busy, and this message belongs to the backlog that it already has.
            Some(Some(_)) => self.skip_backlogs(messages),
        }
        Ok(Pick::Skipped)
    }

    /// Moves the cursor past the current message, and past the following messages as long as their
    /// keys have a backlog. Nothing is recorded: a new leader with an older cursor skips them
    /// again.
    fn skip_backlogs(&mut self, messages: &Messages) {
        let (from, work) = (self.state.cursor.next + 1, Cell::new(0));
        let scanned = messages.scan_matching(from, SKIPPED_PER_STEP, &work, |subject| {
            let backlog = self.state.keys.as_ref().and_then(|keys| keys.backlog_of(subject));
            backlog.is_none()
                && (self.filters.is_empty() || messages.any_matches(&self.filters, subject, &work))
        });
        self.state.cursor.next = match scanned {
            Scan::Found(stored) => stored.seq,
            Scan::Paused(next) | Scan::Pending(next) => next.max(self.state.cursor.next + 1),
            Scan::End => messages.last_seq() + 1,
        };
    }

    /// Takes one step in the search for the first message of a backlog. Returns false if no backlog
    /// needs a search.
    fn search_backlog(&mut self, core: &mut Core, messages: &Messages) -> Result<bool, Pending> {
        if self.state.keys.as_mut().is_some_and(|keys| keys.schedule_outdated()) {
            core.spend_work(8 * MESSAGE_VISITS);
            return Ok(true);
        }
        let Some(keys) = &self.state.keys else { return Ok(false) };
        let Some((key, from)) = keys.searches.first_key_value() else { return Ok(false) };
        let key = Rc::clone(key);
        core.spend_work(8 * MESSAGE_VISITS);
        // Skipped messages are below the cursor, and count in `num_pending` (the undelivered
        // messages). Otherwise there is nothing to find.
        let scanned = if *from < self.state.cursor.next && self.state.cursor.num_pending > 0 {
            messages.search(*from, &keys.order_by.filters_of(&key), SEARCH_EFFORT_MAX)
        } else {
            Scan::End
        };
        let (resume_at, result) = match scanned {
            Scan::Found(stored) if stored.seq < self.state.cursor.next => {
                // The search may also find other keys, and ignores the consumer's own filters.
                if *keys.key_of(&stored.subject) == *key && self.matches(core, &stored.subject) {
                    self.on_backlog_found(core, &key, stored.seq);
                    return Ok(true);
                }
                (stored.seq + 1, Ok(true))
            }
            Scan::Paused(next) => (next, Ok(true)),
            Scan::Pending(next) if next < self.state.cursor.next => {
                (next, Err(Pending::UNSPECIFIED))
            }
            // The search has reached the cursor without a match, so the backlog is empty.
            Scan::Found(_) | Scan::Pending(_) | Scan::End => {
                self.record(core, Change::Unblocked { key: &key });
                return Ok(true);
            }
        };
        if let Some(keys) = &mut self.state.keys {
            keys.search_from(&key, resume_at);
        }
        result
    }

    fn on_backlog_found(&mut self, core: &mut Core, key: &Rc<[u8]>, seq: u64) {
        let Some(keys) = &mut self.state.keys else { return };
        if keys.backlogs.contains(&(seq, Rc::clone(key))) {
            // The recorded backlog already begins at this message, so there is nothing to persist.
            keys.set_backlog(key, Some(seq));
        } else {
            self.record(core, Change::Blocked { seq, key });
        }
    }

    /// Finds the first message of each backlog, as far as the budget of this event loop iteration
    /// allows.
    ///
    /// This runs even if no worker is waiting, so that the ack floor stays exact and the next
    /// delivery need not wait for the search.
    pub(crate) fn search_backlogs(&mut self, core: &mut Core, log: &mut MessageLog) {
        let pending = loop {
            match self.search_backlog(core, &log.messages) {
                Ok(true) if core.is_budget_spent() => return self.wake(core, log.slot),
                Ok(true) => {}
                Ok(false) => return,
                Err(pending) => break pending,
            }
        };
        self.park(core, log, Wait::Disk(pending));
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_base::ids::AccountId;

    use super::*;
    use crate::quotas::Quotas;

    #[test]
    fn a_key_is_a_subject_or_its_leading_tokens() {
        assert_eq!(OrderBy::Subject.key_of(b"a.b.c"), b"a.b.c");
        for (subject, key) in [("a.b.c.d", "a.b"), ("a.b", "a.b"), ("a", "a")] {
            assert_eq!(OrderBy::Prefix(2).key_of(subject.as_bytes()), key.as_bytes());
        }
    }

    #[test]
    fn the_filters_of_a_key_are_valid_and_match_its_subjects() {
        for subject in ["a", "a.b", "a.b.c.d", "a.>", "a.>.c", "*.b.c"].map(str::as_bytes) {
            for order_by in [OrderBy::Subject, OrderBy::Prefix(1), OrderBy::Prefix(2)] {
                let filters = order_by.filters_of(order_by.key_of(subject));
                assert!(filters.is_sorted() && any_matches(&filters, subject, drop));
                assert!(
                    filters.iter().all(|filter| ringmesh_base::subject::is_valid_filter(filter))
                );
            }
        }
    }

    #[test]
    fn a_full_quota_allows_one_key_at_a_time() {
        let (mut quotas, resource) = (Quotas::default(), Resource::KeyBytes);
        let others =
            quotas.charge(AccountId::GLOBAL, resource, quotas.limit(AccountId::GLOBAL, resource));
        let mut keys = Keys::new(OrderBy::Subject, &others);
        assert!(keys.is_available(b"a"));
        keys.acquire(b"a", 1, 1);
        assert!(!keys.is_available(b"b"));
        drop(others);
        assert!(keys.is_available(b"b") && !keys.is_available(b"a"));
        keys.set_backlog(b"a", Some(2));
        keys.release(1, 1);
        assert_eq!(quotas.used(AccountId::GLOBAL, resource), key_size(b"a"));
        keys.set_backlog(b"a", None);
        assert_eq!(quotas.used(AccountId::GLOBAL, resource), 0);
    }
}
