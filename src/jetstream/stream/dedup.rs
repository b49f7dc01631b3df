//! Message deduplication: the `Nats-Msg-Id` values that a stream saw within its duplicate window.
//!
//! Only a keyed 128-bit digest of each id is kept, so an id takes about 40 bytes whatever its
//! length. Their number is charged to the account.

use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use hashbrown::HashTable;

use crate::jetstream::quotas::Permit;

/// Entries that one call to [`DedupWindow::expire`] removes one by one.
const EXPIRED_PER_CALL: usize = 4096;
/// Capacity that is not worth giving back.
const CAPACITY_KEPT: usize = 64;

/// The message ids within a stream's duplicate window.
#[derive(Debug)]
pub(crate) struct DedupWindow {
    /// One random key for each half of a digest.
    keys: [u64; 2],
    log: Log,
    /// For each digest, the offset of its latest entry in `log`.
    index: HashTable<u32>,
    /// Entries up to this timestamp have expired, even if they are not removed yet.
    expired_until: Option<u64>,
    newest: u64,
    pub(crate) permit: Permit,
}

/// Entries in insertion order, addressed by wrapping offsets that survive removal from the front.
#[derive(Debug, Default)]
struct Log {
    entries: VecDeque<Entry>,
    start: u32,
    end: u32,
}

#[derive(Debug)]
struct Entry {
    digest: [u64; 2],
    time: u64,
    seq: u64,
}

impl Log {
    fn at(&self, offset: u32) -> &Entry {
        &self.entries[offset.wrapping_sub(self.start) as usize]
    }
}

impl DedupWindow {
    pub(crate) fn new(permit: Permit, random: &mut fastrand::Rng) -> Self {
        let keys = [random.u64(..), random.u64(..)];
        let (log, index) = (Log::default(), HashTable::new());
        Self { keys, log, index, expired_until: None, newest: 0, permit }
    }

    fn digest(&self, id: &[u8]) -> [u64; 2] {
        // SipHash, not the usual table hash: a collision would discard a message as a duplicate.
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        self.keys.map(|key| hasher.hash_one((key, id)))
    }

    fn has_expired(&self, time: u64) -> bool {
        self.expired_until.is_some_and(|until| time <= until)
    }

    /// The sequence of the message with this id, as of the last call to [`expire`](Self::expire).
    pub(crate) fn find(&self, id: &[u8]) -> Option<u64> {
        let digest = self.digest(id);
        let offset = self.index.find(digest[0], |it| self.log.at(*it).digest == digest)?;
        let entry = self.log.at(*offset);
        (!self.has_expired(entry.time)).then_some(entry.seq)
    }

    /// Records an id. The highest sequence wins, since compaction reorders the journal.
    pub(crate) fn insert(&mut self, time: u64, id: &[u8], seq: u64) {
        let digest = self.digest(id);
        let Self { log, index, .. } = self;
        match index.find_mut(digest[0], |it| log.at(*it).digest == digest) {
            Some(offset) if log.at(*offset).seq >= seq => return,
            Some(offset) => *offset = log.end,
            None => {
                index.insert_unique(digest[0], log.end, |it| log.at(*it).digest[0]);
            }
        }
        log.entries.push_back(Entry { digest, time, seq });
        log.end = log.end.wrapping_add(1);
        self.newest = self.newest.max(time);
        self.permit.resize(self.log.entries.len());
    }

    /// Expires the ids older than `window` nanoseconds, and frees a bounded number of them.
    pub(crate) fn expire(&mut self, now: u64, window: u64) {
        self.expired_until = now.checked_sub(window);
        if self.has_expired(self.newest) && self.log.entries.len() > CAPACITY_KEPT {
            (self.log, self.index) = (Log::default(), HashTable::new());
        }
        for _ in 0..EXPIRED_PER_CALL {
            let front = self.log.entries.front().filter(|it| self.has_expired(it.time));
            let Some(front) = front else { break };
            // If the id was used again, the index points to the later entry, which stays.
            if let Ok(found) = self.index.find_entry(front.digest[0], |it| *it == self.log.start) {
                found.remove();
            }
            self.log.entries.pop_front();
            self.log.start = self.log.start.wrapping_add(1);
        }
        let len = self.log.entries.len();
        if self.log.entries.capacity() > 4 * len.max(CAPACITY_KEPT) {
            self.log.entries.shrink_to(2 * len);
            self.index.shrink_to(2 * len, |it| self.log.at(*it).digest[0]);
        }
        self.permit.resize(len);
    }

    /// The timestamp of the entry that is removed next.
    pub(crate) fn oldest(&self) -> Option<u64> {
        self.log.entries.front().map(|entry| entry.time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::AccountId;
    use crate::jetstream::quotas::{Quotas, Resource};

    fn empty() -> DedupWindow {
        DedupWindow::new(
            Quotas::default().charge(AccountId::GLOBAL, Resource::MessageIds, 0),
            &mut fastrand::Rng::with_seed(1),
        )
    }

    #[test]
    fn ids_expire_after_the_window() {
        let mut ids = empty();
        ids.insert(10, b"a", 1);
        ids.insert(20, b"b", 2);
        ids.expire(19, 10);
        assert_eq!((ids.find(b"a"), ids.find(b"b"), ids.oldest()), (Some(1), Some(2), Some(10)));
        ids.expire(20, 10);
        assert_eq!((ids.find(b"a"), ids.find(b"b"), ids.oldest()), (None, Some(2), Some(20)));
        assert_eq!(ids.permit.amount(), 1);
    }

    #[test]
    fn a_reused_id_outlives_its_first_use_in_any_replay_order() {
        for uses in [[(10, 1), (30, 3)], [(30, 3), (10, 1)]] {
            let mut ids = empty();
            for (time, seq) in uses {
                ids.insert(time, b"reused", seq);
            }
            ids.insert(11, b"compacted", 2);
            ids.expire(35, 10);
            assert_eq!((ids.find(b"reused"), ids.find(b"compacted")), (Some(3), None));
        }
    }

    #[test]
    fn memory_is_freed_in_bounded_steps() {
        let mut ids = empty();
        (ids.log.start, ids.log.end) = (u32::MAX - 5, u32::MAX - 5);
        (1..=5000_u64).for_each(|seq| ids.insert(seq, &seq.to_le_bytes(), seq));
        for left in [5000 - EXPIRED_PER_CALL, 1] {
            ids.expire(5000, 1);
            assert_eq!((ids.permit.amount(), ids.index.len()), (left, left));
            assert_eq!([4999_u64, 5000].map(|it| ids.find(&it.to_le_bytes())), [None, Some(5000)]);
        }
    }
}
