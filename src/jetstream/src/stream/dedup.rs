//! Message deduplication: the `Nats-Msg-Id` values that a stream saw within its duplicate window.
//!
//! Only a keyed 128-bit digest of each id is kept, so an id takes the same memory whatever its
//! length. The number of ids is charged to the account.
//!
//! The digests are also persisted in the stream's table, so that a new leader recognises a retried
//! publish. They are grouped into *pages* of 1,024, each of which is one value in the table. A page
//! is deleted when its newest id has expired.
//!
//! A window of a day can hold many millions of ids, so no call moves or frees more than a few
//! thousand of them.

use std::collections::VecDeque;
use std::time::Duration;

use ringmesh_base::slot_index::{Builder, SlotIndex};
use ringmesh_ring::WallTime;
use ringmesh_storage::Partition;
use serde::{Deserialize, Serialize};
use siphasher::sip128::SipHasher13;

use super::released::ReleasedRanges;
use super::table::Key;
use crate::codec::{self, InvalidState};
use crate::quotas::{Permit, Resource};
use crate::time::unix_nanos;

/// The most ids that one call of [`DedupWindow::expire`] frees.
const EXPIRED_PER_CALL: usize = 1024;
/// The cost of freeing an id, in subject visits.
const ID_VISITS: usize = 3;
/// The cost of deleting a page, in subject visits.
const PAGE_VISITS: usize = 20;
/// Entries per chunk of the [`Log`].
const CHUNK_LEN: usize = 1024;
/// Capacity that is not worth giving back.
const CAPACITY_KEPT: usize = 64;
/// Ids per page of the table.
const PAGE_LEN: usize = 1024;

/// The message ids within a stream's duplicate window.
#[derive(Debug)]
pub(crate) struct DedupWindow {
    /// The secret SipHash key from which the digests are computed.
    keys: [u64; 2],
    log: Log,
    /// For each digest, the offset of its latest entry in `log`.
    index: SlotIndex<u32>,
    indexing: Indexing,
    /// Entries up to this timestamp have expired, even if they are not removed yet.
    expired_until: Option<WallTime>,
    newest: WallTime,
    /// For each page, oldest first: the sequence of its first message, and its newest timestamp.
    pages: VecDeque<(u64, WallTime)>,
    /// Ids that still fit into the last page.
    page_capacity: usize,
    scratch: Vec<u8>,
    /// The MQTT QoS 2 messages that the stream has stored. They count as duplicates even after the
    /// window, because a publisher may repeat its PUBREL days later.
    pub(super) released: ReleasedRanges,
    /// Charges the entries of `log` to the account's quota of message ids.
    pub(crate) permit: Permit,
}

/// How far a new leader has indexed the ids that it has loaded.
#[derive(Debug)]
enum Indexing {
    NotStarted,
    /// The builder has the entries of the log before the offset `next`.
    Building {
        builder: Box<Builder<u32>>,
        next: u32,
    },
    Complete,
}

/// Entries in insertion order, addressed by wrapping offsets that survive removal from the front.
#[derive(Debug, Default)]
struct Log {
    /// No chunk is empty, and all but the first and the last are full. A single queue would copy
    /// all its entries when it grows or shrinks.
    chunks: VecDeque<Chunk>,
    start: u32,
    end: u32,
}

#[derive(Debug)]
struct Chunk {
    entries: VecDeque<Entry>,
    /// After the clock has stepped back, later timestamps in this chunk count as this one.
    time_max: Option<WallTime>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Entry {
    digest: Digest,
    #[serde(with = "unix_nanos")]
    time: WallTime,
    seq: u64,
}

/// Stored as bytes, because `postcard`'s variable-length encoding would make random integers
/// longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Digest([[u8; 8]; 2]);

impl Digest {
    const fn hash(self) -> u32 {
        let [a, b, c, d, ..] = self.0[0];
        u32::from_le_bytes([a, b, c, d])
    }
}

impl Log {
    const fn len(&self) -> usize {
        self.end.wrapping_sub(self.start) as usize
    }

    fn at(&self, offset: u32) -> Entry {
        let index = offset.wrapping_sub(self.start) as usize;
        let (chunk, index) = match index.checked_sub(self.chunks[0].entries.len()) {
            None => (&self.chunks[0], index),
            Some(index) => (&self.chunks[1 + index / CHUNK_LEN], index % CHUNK_LEN),
        };
        let entry = chunk.entries[index];
        Entry { time: chunk.time_max.map_or(entry.time, |max| max.min(entry.time)), ..entry }
    }

    fn front(&self) -> Option<Entry> {
        (self.len() > 0).then(|| self.at(self.start))
    }

    fn push_back(&mut self, entry: Entry) {
        if self.chunks.back().is_none_or(|last| last.entries.len() == CHUNK_LEN) {
            // Most streams have few ids, so only a chunk that follows a full chunk starts large.
            let entries = VecDeque::with_capacity(self.len().min(CHUNK_LEN));
            self.chunks.push_back(Chunk { entries, time_max: None });
        }
        self.chunks.back_mut().expect("a chunk was just added").entries.push_back(entry);
        self.end = self.end.wrapping_add(1);
    }

    fn pop_front(&mut self) {
        let entries = &mut self.chunks[0].entries;
        entries.pop_front();
        self.start = self.start.wrapping_add(1);
        if entries.is_empty() {
            self.chunks.pop_front();
        } else if entries.capacity() > 4 * entries.len().max(CAPACITY_KEPT) {
            entries.shrink_to(2 * entries.len());
        }
    }

    /// Lowers the timestamps after `date` to `date`.
    fn backdate(&mut self, date: WallTime) {
        let mut chunks = self.chunks.iter_mut();
        // The last chunk gets further entries, which must keep their timestamps.
        for entry in chunks.next_back().into_iter().flat_map(|last| &mut last.entries) {
            entry.time = date.min(entry.time);
        }
        for chunk in chunks {
            chunk.time_max = Some(chunk.time_max.map_or(date, |max| max.min(date)));
        }
    }
}

impl DedupWindow {
    pub(crate) fn new(permit: Permit, keys: [u64; 2]) -> Self {
        let (log, index) = (Log::default(), SlotIndex::default());
        let (pages, scratch) = (VecDeque::new(), Vec::new());
        Self {
            keys,
            log,
            index,
            indexing: Indexing::Complete,
            expired_until: None,
            newest: WallTime::UNIX_EPOCH,
            pages,
            page_capacity: 0,
            scratch,
            released: ReleasedRanges::new(permit.sibling(Resource::MessageIds)),
            permit,
        }
    }

    fn digest(&self, id: &[u8]) -> Digest {
        // SipHash, not the usual table hash: a collision would discard a message as a duplicate.
        let hash = SipHasher13::new_with_keys(self.keys[0], self.keys[1]).hash(id);
        Digest([hash.h1, hash.h2].map(u64::to_le_bytes))
    }

    pub(super) fn has_expired(&self, time: WallTime) -> bool {
        self.expired_until.is_some_and(|until| time <= until)
    }

    /// The sequence of the message with this id, as of the last call to [`expire`](Self::expire).
    pub(crate) fn find(&self, id: &[u8]) -> Option<u64> {
        let entry = self.log.at(self.offset_of(self.digest(id))?);
        (!self.has_expired(entry.time)).then_some(entry.seq)
    }

    fn offset_of(&self, digest: Digest) -> Option<u32> {
        debug_assert!(matches!(self.indexing, Indexing::Complete), "a loading stream is busy");
        self.index.find(digest.hash(), |offset| self.log.at(offset).digest == digest)
    }

    /// Records the id of the message `seq`, and persists it in `table`. `table` is `None` if
    /// nothing would ever read the id back, as for a memory stream on a standalone server.
    pub(crate) fn insert(
        &mut self,
        table: Option<&Partition>,
        time: WallTime,
        id: &[u8],
        seq: u64,
    ) {
        let entry = Entry { digest: self.digest(id), time, seq };
        if let Some(earlier) = self.offset_of(entry.digest) {
            self.index.remove(entry.digest.hash(), earlier);
        }
        self.index.insert(entry.digest.hash(), self.log.end);
        self.append(&[entry]);
        let Some(table) = table else { return };
        // Start a page if the last page is full, or if it has expired with room left and is
        // deleted.
        if self.page_capacity == 0 || self.pages.is_empty() {
            self.pages.push_back((seq, time));
            self.page_capacity = PAGE_LEN;
        }
        self.page_capacity -= 1;
        let (page, newest) = self.pages.back_mut().expect("a page was just added");
        *newest = time.max(*newest);
        self.scratch.clear();
        codec::append(&mut self.scratch, &entry);
        table.extend(&Key::Ids(*page).encode(), &self.scratch);
    }

    /// Loads the next page from the table. After the last page, call
    /// [`index_some`](Self::index_some) until it returns 0, and nothing else meanwhile.
    pub(crate) fn load_page(&mut self, page: u64, value: &[u8]) -> Result<(), InvalidState> {
        let entries = codec::series(value).collect::<Result<Vec<Entry>, _>>()?;
        let newest = entries.iter().map(|entry| entry.time).max();
        self.pages.push_back((page, newest.unwrap_or(WallTime::UNIX_EPOCH)));
        self.append(&entries);
        self.indexing = Indexing::NotStarted;
        Ok(())
    }

    /// Indexes some of the loaded ids. Returns the cost in subject visits, which is 0 if all were
    /// indexed already.
    pub(super) fn index_some(&mut self) -> usize {
        let log = &self.log;
        match &mut self.indexing {
            Indexing::NotStarted => {
                let builder = Box::new(Builder::new(log.len()));
                self.indexing = Indexing::Building { builder, next: log.start };
            }
            Indexing::Building { builder, next } if *next != log.end => {
                for _ in 0..CHUNK_LEN.min(log.end.wrapping_sub(*next) as usize) {
                    builder.push(log.at(*next).digest.hash(), *next);
                    *next = next.wrapping_add(1);
                }
            }
            Indexing::Building { builder, .. } => {
                let is_same_id = |one, other| log.at(one).digest == log.at(other).digest;
                if let Some(index) = builder.fill_some(is_same_id) {
                    self.index = index;
                    self.indexing = Indexing::Complete;
                }
            }
            Indexing::Complete => return 0,
        }
        1 + 2 * log.len().min(CHUNK_LEN)
    }

    fn append(&mut self, entries: &[Entry]) {
        for entry in entries {
            self.log.push_back(*entry);
            self.newest = self.newest.max(entry.time);
        }
        self.permit.resize(self.log.len());
    }

    /// Expires the ids older than `window`, and frees a bounded number of them. Returns the cost in
    /// subject visits, which is 0 if there was nothing to free.
    pub(crate) fn expire(
        &mut self,
        table: Option<&Partition>,
        date: WallTime,
        window: Duration,
    ) -> usize {
        if self.newest > date + window {
            self.backdate(date);
        }
        self.expired_until = Some(date.saturating_sub(window));
        let mut visits = 0;
        if let Some((page, newest)) = self.pages.front().copied()
            && self.has_expired(newest)
        {
            table.inspect(|table| table.delete(&Key::Ids(page).encode()));
            self.pages.pop_front();
            visits += PAGE_VISITS;
        }
        for _ in 0..EXPIRED_PER_CALL {
            let front = self.log.front().filter(|entry| self.has_expired(entry.time));
            let Some(front) = front else { break };
            // If the id was used again, the index points to the later entry, which stays.
            self.index.remove(front.digest.hash(), self.log.start);
            self.log.pop_front();
            visits += ID_VISITS;
        }
        self.permit.resize(self.log.len());
        visits
    }

    /// After the clock has stepped back, gives the ids that are now in the future the timestamp
    /// `date`. Ids are freed in order, so those ids would otherwise keep all later ids in memory,
    /// until the account reaches its limit.
    fn backdate(&mut self, date: WallTime) {
        self.log.backdate(date);
        self.pages.iter_mut().for_each(|(_, newest)| *newest = date.min(*newest));
        self.newest = date;
    }

    /// The timestamp of the id or the page that is freed next.
    pub(crate) fn oldest(&self) -> Option<WallTime> {
        let page = self.pages.front().map(|(_, newest)| *newest);
        self.log.front().map(|entry| entry.time).into_iter().chain(page).min()
    }

    /// Returns the ids to the account's quota, and lets `partition` free them in steps.
    pub(super) fn discard(self, partition: &Partition) {
        partition.discard(self.log.chunks);
        self.released.discard(partition);
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_base::ids::AccountId;

    use super::*;
    use crate::quotas::Quotas;

    const fn date(nanos: u64) -> WallTime {
        WallTime::from_unix_nanos(nanos)
    }

    fn empty() -> DedupWindow {
        DedupWindow::new(
            Quotas::default().charge(AccountId::GLOBAL, Resource::MessageIds, 0),
            [1, 2],
        )
    }

    #[test]
    fn ids_expire_after_the_window() {
        let mut ids = empty();
        ids.insert(None, date(10), b"a", 1);
        ids.insert(None, date(20), b"b", 2);
        ids.expire(None, date(19), Duration::from_nanos(10));
        assert_eq!(
            (ids.find(b"a"), ids.find(b"b"), ids.oldest()),
            (Some(1), Some(2), Some(date(10)))
        );
        ids.expire(None, date(20), Duration::from_nanos(10));
        assert_eq!((ids.find(b"a"), ids.find(b"b"), ids.oldest()), (None, Some(2), Some(date(20))));
        assert_eq!(ids.permit.amount(), 1);
    }

    #[test]
    fn an_id_from_the_future_is_kept_for_one_window() {
        let mut ids = empty();
        ids.insert(None, date(1_000), b"a", 1);
        ids.expire(None, date(20), Duration::from_nanos(10));
        ids.insert(None, date(20), b"b", 2);
        assert_eq!((ids.find(b"a"), ids.find(b"b")), (Some(1), Some(2)));
        ids.expire(None, date(30), Duration::from_nanos(10));
        assert_eq!(ids.permit.amount(), 0);
    }

    #[test]
    fn a_step_back_of_the_clock_reaches_every_chunk_and_spares_later_ids() {
        let (mut ids, window) = (empty(), Duration::from_nanos(10));
        (1..=3000_u64).for_each(|seq| ids.insert(None, date(1_000), &seq.to_le_bytes(), seq));
        ids.expire(None, date(20), window);
        ids.insert(None, date(25), b"later", 3001);
        assert_eq!(ids.find(&1500_u64.to_le_bytes()), Some(1500));
        while ids.expire(None, date(30), window) > 0 {}
        assert_eq!((ids.permit.amount(), ids.find(b"later")), (1, Some(3001)));
    }

    #[test]
    fn the_table_holds_the_ids_within_the_window() {
        let (mut ids, table) = (empty(), Partition::volatile(ringmesh_storage::PartitionId(1)));
        (1..=3000_u64).for_each(|seq| ids.insert(Some(&table), date(seq), &seq.to_le_bytes(), seq));
        ids.insert(Some(&table), date(3001), &2000_u64.to_le_bytes(), 3001);
        ids.expire(Some(&table), date(3001), Duration::from_nanos(1500));
        let mut loaded = empty();
        table.for_each(b"", &mut |key, value| {
            let Some(Key::Ids(page)) = Key::decode(key) else { panic!("{key:?}") };
            loaded.load_page(page, value).unwrap();
        });
        while loaded.index_some() > 0 {}
        let found = [1024_u64, 1502, 2000].map(|id| loaded.find(&id.to_le_bytes()));
        assert_eq!(found, [None, Some(1502), Some(3001)]);
    }

    #[test]
    fn every_loaded_id_is_found_with_its_latest_sequence() {
        let mut ids = empty();
        (ids.log.start, ids.log.end) = (u32::MAX - 5, u32::MAX - 5);
        let id = |seq: u64| (seq % 12_000).to_le_bytes();
        let entry = |seq| Entry { digest: ids.digest(&id(seq)), time: date(1), seq };
        let page: Vec<u8> = (0..15_000).flat_map(|seq| codec::encode(&entry(seq))).collect();
        ids.load_page(0, &page).unwrap();
        while ids.index_some() > 0 {}
        assert_eq!(ids.index.len(), 12_000);
        assert!((3000..15_000).all(|seq| ids.find(&id(seq)) == Some(seq)));
    }

    #[test]
    fn memory_is_freed_in_bounded_steps() {
        let mut ids = empty();
        (ids.log.start, ids.log.end) = (u32::MAX - 5, u32::MAX - 5);
        (1..=5000_u64).for_each(|seq| ids.insert(None, date(seq), &seq.to_le_bytes(), seq));
        for left in (1..5).map(|calls| 5000 - calls * EXPIRED_PER_CALL).chain([1]) {
            ids.expire(None, date(5000), Duration::from_nanos(1));
            assert_eq!((ids.permit.amount(), ids.index.len()), (left, left));
            assert_eq!([4999_u64, 5000].map(|id| ids.find(&id.to_le_bytes())), [None, Some(5000)]);
        }
    }
}
