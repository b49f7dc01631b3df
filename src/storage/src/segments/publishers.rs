//! Decides whether a shard has publishers that background I/O could delay.
//!
//! While it has, the shard holds a [`Claim`], which bounds the background I/O of the whole store.
//! A partition has publishers for a second after each message that it stores.
//!
//! A partition that stores data in *bulk* does not count. It has more than a megabyte waiting for
//! the disk, so its publishers wait for their own data, and the bound would only lower their rate.
//! An upload that has the server to itself thus runs at the speed of the disk. Once a second stream
//! stores a message, the upload's writes go in bounded steps.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_ring::Time;

use crate::PartitionId;
use crate::io::{Claim, IN_FLIGHT_BYTES_MAX, Throttle};

/// How long a message or a backlog is remembered.
const PERIOD: Duration = Duration::from_secs(1);
/// The backlog from which a partition stores in bulk.
const BULK_BYTES: u64 = 2 * IN_FLIGHT_BYTES_MAX as u64;

#[derive(Default)]
pub(super) struct Publishers {
    /// The partitions that have stored a message in this turn, each with its latest backlog.
    appended: Vec<(PartitionId, u64)>,
    /// Until when each partition has publishers.
    publishing: BTreeMap<PartitionId, Time>,
    /// Until when each partition stores in bulk.
    bulk: BTreeMap<PartitionId, Time>,
    claim: Option<Claim>,
}

impl Publishers {
    /// Notes a message. `backlog_bytes` of its partition wait to be written to segment files.
    pub(super) fn on_append(&mut self, id: PartitionId, backlog_bytes: u64) {
        self.appended.pop_if(|(last, _)| *last == id);
        self.appended.push((id, backlog_bytes));
    }

    pub(super) fn end_turn(&mut self, now: Time, throttle: &Throttle) {
        for (id, backlog_bytes) in self.appended.drain(..) {
            if backlog_bytes > BULK_BYTES {
                self.bulk.insert(id, now + PERIOD);
                self.publishing.remove(&id);
            } else if self.bulk.get(&id).is_none_or(|until| *until <= now) {
                self.publishing.insert(id, now + PERIOD);
            }
        }
        // One entry that is still valid decides, so expired entries behind it can stay for now.
        for partitions in [&mut self.publishing, &mut self.bulk] {
            while let Some(first) = partitions.first_entry()
                && *first.get() <= now
            {
                first.remove();
            }
        }
        if self.publishing.is_empty() {
            self.claim = None;
        } else if self.claim.is_none() {
            self.claim = Some(throttle.claim());
        }
    }

    /// When [`end_turn`](Self::end_turn) may have to give up the claim.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.publishing.first_key_value().map(|(_, until)| *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_publishers_without_a_backlog_bound_background_work() {
        let throttle = Throttle::default();
        let mut publishers = Publishers::default();
        let mut is_bounded_after = |millis, appends: &[(u64, u64)]| {
            for (id, backlog_bytes) in appends {
                publishers.on_append(PartitionId(*id), *backlog_bytes);
            }
            publishers.end_turn(Time::ZERO + Duration::from_millis(millis), &throttle);
            throttle.is_claimed()
        };
        assert!(is_bounded_after(0, &[(1, 0)]));
        assert!(!is_bounded_after(10, &[(1, 2 * BULK_BYTES)]), "an upload that is alone");
        assert!(!is_bounded_after(20, &[(1, 0)]), "the upload's next batch");
        assert!(is_bounded_after(30, &[(2, 0), (1, 2 * BULK_BYTES)]), "a second stream");
        assert!(is_bounded_after(1029, &[]));
        assert!(!is_bounded_after(1030, &[]));
        assert!(is_bounded_after(1040, &[(1, 0)]), "the upload has ended");
    }
}
