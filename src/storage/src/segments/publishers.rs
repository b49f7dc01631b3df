//! Decides whether a shard has publishers or consumers that background I/O could delay.
//!
//! While it has, the shard holds a [`Claim`], which bounds the background I/O of the whole store.
//! A partition has publishers for 10 s after each message that it stores. The claim must
//! outlast the pauses of a slow publisher, because a claim that begins with a publish finds the
//! disk's queue already full. A partition's consumers count in the same way whenever they wait for
//! the WAL to record a delivery or an acknowledgement.
//!
//! Clients that wait for their own background I/O do not count, because the bound would only lower
//! their rate. That is so for all clients of a partition during an *upload*, and for its consumers
//! during a *replay*. Either runs at the speed of the disk if it has the server to itself. Once a
//! second stream stores a message, it goes in bounded steps.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_ring::Time;

use crate::PartitionId;
use crate::io::{Claim, IN_FLIGHT_BYTES_MAX, IoBound};

/// How long a publisher or a consumer is remembered.
const CLIENT_PERIOD: Duration = Duration::from_secs(10);
/// How long an upload or a replay is remembered.
const BULK_PERIOD: Duration = Duration::from_secs(1);
/// The backlog above which a partition has an upload.
const UPLOAD_BYTES: u64 = 2 * IN_FLIGHT_BYTES_MAX as u64;

/// What a partition's clients have done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    /// A message was stored.
    Publish,
    /// A consumer waits for the WAL.
    Consume,
    /// A message was stored, and more than a megabyte waits to be written to segment files.
    Upload,
    /// A reader has caught up with its read-ahead, so the disk limits its rate.
    Replay,
}

#[derive(Default)]
pub(super) struct Publishers {
    /// What has happened in this turn.
    noted: Vec<(PartitionId, Activity)>,
    /// Until when each [`Activity::Publish`] and [`Activity::Consume`] counts.
    clients: BTreeMap<(PartitionId, Activity), Time>,
    /// Until when each [`Activity::Upload`] and [`Activity::Replay`] counts.
    bulk: BTreeMap<(PartitionId, Activity), Time>,
    claim: Option<Claim>,
}

impl Activity {
    /// The activity of a message, when `backlog_bytes` of its partition wait for segment files.
    pub(super) const fn of_append(backlog_bytes: u64) -> Self {
        if backlog_bytes > UPLOAD_BYTES { Self::Upload } else { Self::Publish }
    }
}

impl Publishers {
    pub(super) fn note(&mut self, id: PartitionId, activity: Activity) {
        if self.noted.last() != Some(&(id, activity)) {
            self.noted.push((id, activity));
        }
    }

    /// Drops what is known about a partition that has been destroyed.
    pub(super) fn forget(&mut self, id: PartitionId) {
        self.noted.retain(|(other, _)| *other != id);
        for activity in [Activity::Publish, Activity::Consume, Activity::Upload, Activity::Replay] {
            self.clients.remove(&(id, activity));
            self.bulk.remove(&(id, activity));
        }
    }

    pub(super) fn end_turn(&mut self, now: Time, io_bound: &IoBound) {
        for (id, activity) in self.noted.drain(..) {
            let has = |bulk| self.bulk.get(&(id, bulk)).is_some_and(|until| *until > now);
            match activity {
                Activity::Publish | Activity::Consume if has(Activity::Upload) => {}
                Activity::Consume if has(Activity::Replay) => {}
                Activity::Publish | Activity::Consume => {
                    self.clients.insert((id, activity), now + CLIENT_PERIOD);
                }
                Activity::Upload | Activity::Replay => {
                    self.bulk.insert((id, activity), now + BULK_PERIOD);
                    self.clients.remove(&(id, Activity::Consume));
                    if activity == Activity::Upload {
                        self.clients.remove(&(id, Activity::Publish));
                    }
                }
            }
        }
        // One entry that is still valid decides, so expired entries behind it can stay for now.
        for activities in [&mut self.clients, &mut self.bulk] {
            while let Some(first) = activities.first_entry()
                && *first.get() <= now
            {
                first.remove();
            }
        }
        if self.clients.is_empty() {
            self.claim = None;
        } else if self.claim.is_none() {
            self.claim = Some(io_bound.claim());
        }
    }

    /// The partitions that have lately had publishers or waiting consumers.
    pub(super) fn partitions(&self, now: Time) -> impl Iterator<Item = PartitionId> {
        self.clients.iter().filter(move |(_, until)| **until > now).map(|((id, _), _)| *id)
    }

    /// When [`end_turn`](Self::end_turn) may have to give up the claim.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.clients.first_key_value().map(|(_, until)| *until)
    }
}

#[cfg(test)]
mod tests {
    use super::Activity::{Consume, Publish, Replay, Upload};
    use super::*;

    #[test]
    fn only_recent_clients_that_do_not_wait_for_their_own_data_bound_background_work() {
        let io_bound = IoBound::default();
        let mut publishers = Publishers::default();
        let mut is_bounded_after = |millis, noted: &[(u64, Activity)]| {
            for (id, activity) in noted {
                publishers.note(PartitionId(*id), *activity);
            }
            publishers.end_turn(Time::ZERO + Duration::from_millis(millis), &io_bound);
            io_bound.is_in_force()
        };
        assert!(is_bounded_after(0, &[(1, Publish), (1, Consume)]));
        assert!(!is_bounded_after(10, &[(1, Upload)]), "an upload that is alone");
        assert!(!is_bounded_after(20, &[(1, Publish), (1, Consume)]), "the upload's next batch");
        assert!(is_bounded_after(30, &[(2, Publish), (1, Upload)]), "a second stream");
        assert!(is_bounded_after(10_029, &[]));
        assert!(!is_bounded_after(10_030, &[]));
        assert!(is_bounded_after(70_000, &[(1, Consume)]), "the upload has ended");
        assert!(!is_bounded_after(70_010, &[(1, Replay), (1, Consume)]), "a replay that is alone");
        assert!(is_bounded_after(70_020, &[(1, Publish), (1, Replay)]), "its stream's publisher");
    }
}
