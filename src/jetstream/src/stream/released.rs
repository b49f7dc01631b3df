//! The QoS 2 messages of MQTT that a stream has stored, so that it stores none of them again.
//!
//! A publisher sends such a message in two steps. At its PUBLISH, MQTT only stages the message, in
//! a stream for that purpose. At its PUBREL, MQTT releases it: it copies the message to the stream
//! that subscribers read, and then deletes the staged message. If the connection breaks between the
//! copy and the deletion, the publisher repeats PUBREL when it returns, and the message is copied
//! again. The copy has a `Nats-Msg-Id`, but the publisher may return days later, when that id has
//! long left the duplicate window.
//!
//! Keeping every id for ever would take unbounded memory. But the id is a [`StagedId`], which has
//! the message's sequence in the staging stream, and nearly all staged messages are released. A
//! million of them are therefore one range, such as 1 to 1,000,000, which need not expire. Only a
//! message that is staged and not released leaves a hole, and so begins a new range.
//!
//! If the staging stream is deleted or restarts empty, its sequences begin at 1 again, and new
//! messages would be taken for released messages. So an id also has the staged message's timestamp,
//! and a range covers only the ids between the timestamps of its first and last message.

use std::collections::BTreeMap;

use ringmesh_proto::mqtt::record::StagedId;
use ringmesh_storage::Partition;

use super::table::Key;
use crate::codec::{self, InvalidState};
use crate::quotas::Permit;

/// The most ranges that a stream keeps. Beyond this, it forgets the oldest range.
const RANGES_MAX: usize = 1 << 18;

/// Ranges of released messages, by their first sequence in the staging stream.
#[derive(Debug)]
pub(crate) struct ReleasedRanges {
    ranges: BTreeMap<u64, Range>,
    /// Charges the number of ranges to the account's quota.
    permit: Permit,
}

#[derive(Clone, Copy, Debug)]
struct Range {
    first: StagedId,
    last: StagedId,
}

impl Range {
    /// Whether `next` follows this range in the same staging stream.
    fn precedes(&self, next: &Self) -> bool {
        self.last.seq.checked_add(1) == Some(next.first.seq) && self.last.time <= next.first.time
    }
}

impl ReleasedRanges {
    pub(super) const fn new(permit: Permit) -> Self {
        Self { ranges: BTreeMap::new(), permit }
    }

    pub(super) fn contains(&self, id: StagedId) -> bool {
        self.at_or_before(id.seq).is_some_and(|Range { first, last }| {
            id.seq <= last.seq && (first.time..=last.time).contains(&id.time)
        })
    }

    /// Records that a message has been released, and persists its range in `table`, if there is
    /// one.
    pub(super) fn insert(&mut self, table: Option<&Partition>, id: StagedId) {
        if self.contains(id) {
            return;
        }
        // The sequence is covered but the timestamp is not, so the staging stream has started
        // again. The old range refers to messages that no longer exist.
        if let Some(stale) = self.at_or_before(id.seq).filter(|range| id.seq <= range.last.seq) {
            self.remove(table, stale);
        }
        let mut range = Range { first: id, last: id };
        if let Some(before) = self.at_or_before(id.seq).filter(|before| before.precedes(&range)) {
            range.first = before.first;
        }
        let after = self.ranges.range(id.seq..).next().map(|(_, after)| *after);
        if let Some(after) = after.filter(|after| range.precedes(after)) {
            range.last = after.last;
            self.remove(table, after);
        }
        self.ranges.insert(range.first.seq, range);
        if let Some(table) = table {
            let Range { first, last } = range;
            let value = codec::encode(&(first.time, last.seq, last.time));
            table.put(&Key::Released(first.seq).encode(), &value);
        }
        if self.ranges.len() > RANGES_MAX
            && let Some(oldest) = self.ranges.values().next()
        {
            self.remove(table, *oldest);
        }
        self.permit.resize(self.ranges.len());
    }

    /// Loads the range that begins at `seq` from the table.
    pub(super) fn load(&mut self, seq: u64, value: &[u8]) -> Result<(), InvalidState> {
        let (time, last_seq, last_time) = codec::decode(value)?;
        let first = StagedId { seq, time };
        let last = StagedId { seq: last_seq, time: last_time };
        self.ranges.insert(seq, Range { first, last });
        self.permit.resize(self.ranges.len());
        Ok(())
    }

    pub(super) fn discard(self, partition: &Partition) {
        partition.discard(self.ranges);
    }

    fn at_or_before(&self, seq: u64) -> Option<Range> {
        self.ranges.range(..=seq).next_back().map(|(_, range)| *range)
    }

    fn remove(&mut self, table: Option<&Partition>, range: Range) {
        self.ranges.remove(&range.first.seq);
        table.inspect(|table| table.delete(&Key::Released(range.first.seq).encode()));
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_base::ids::AccountId;

    use super::*;
    use crate::quotas::{Quotas, Resource};

    fn empty() -> ReleasedRanges {
        ReleasedRanges::new(Quotas::default().charge(AccountId::GLOBAL, Resource::MessageIds, 0))
    }

    const fn id(seq: u64, time: u64) -> StagedId {
        StagedId { seq, time }
    }

    #[test]
    fn ranges_merge_in_any_order_and_are_in_the_table() {
        let (mut released, table) =
            (empty(), Partition::volatile(ringmesh_storage::PartitionId(1)));
        let mut seqs: Vec<u64> = (1..=100).filter(|seq| *seq != 40).collect();
        fastrand::Rng::with_seed(1).shuffle(&mut seqs);
        seqs.iter().for_each(|seq| released.insert(Some(&table), id(*seq, 10 * seq)));
        let mut loaded = empty();
        table.for_each(b"", &mut |key, value| {
            let Some(Key::Released(seq)) = Key::decode(key) else { panic!("{key:?}") };
            loaded.load(seq, value).unwrap();
        });
        for released in [released, loaded] {
            assert_eq!(released.permit.amount(), 2);
            (0..=101).for_each(|seq| {
                assert_eq!(released.contains(id(seq, 10 * seq)), seqs.contains(&seq))
            });
        }
    }

    #[test]
    fn the_sequences_of_a_restarted_staging_stream_are_new() {
        let mut released = empty();
        [1, 2, 3, 5, 6].into_iter().for_each(|seq| released.insert(None, id(seq, seq)));
        for seq in [2, 4, 6] {
            released.insert(None, id(seq, 100 + seq));
        }
        (1..=7).for_each(|seq| assert_eq!(released.contains(id(seq, 100 + seq)), seq % 2 == 0));
    }

    #[test]
    #[ignore = "slow"]
    fn the_number_of_ranges_is_bounded() {
        let mut released = empty();
        (0..RANGES_MAX as u64 + 5).for_each(|seq| released.insert(None, id(2 * seq, seq)));
        assert_eq!(released.permit.amount(), RANGES_MAX);
    }
}
