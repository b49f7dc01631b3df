//! Sends a shard's reports to the controller, which runs on the metadata leader.
//!
//! A report carries a fact that should change the catalog, such as "replica 7 is lost". Reports are
//! not acknowledged, and may be dropped on the way or by a deposed leader. So each stays pending,
//! and is sent again every second and after each change of leader. The caller withdraws it when the
//! catalog shows its effect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmesh_ring::Time;

use super::shard::Shard;
use crate::group::{Address, GroupId};
use crate::protocol::{BATCH_MAX, Control, Kind, Report};

/// What a report is about. Each topic has one pending report at most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    /// The replica that the shard runs for a group.
    Replica(GroupId),
    /// What an abandoned replica holds. The number is the id of the replica's partition.
    Abandoned(u64),
    /// An operator's decision about the replica with this partition id.
    Decision(u64),
}

#[derive(Debug, Default)]
pub(super) struct Reports {
    pending: BTreeMap<Topic, (GroupId, Report)>,
    /// The topics that the next `poll` sends.
    unsent: BTreeSet<Topic>,
    /// When all pending reports are sent again; `None` while there is no report or no leader.
    retry_at: Option<Time>,
}

impl Reports {
    /// Records a group's report. A report that is not urgent waits for the next retry, so that it
    /// shares a catalog commit with other reports.
    pub(super) fn set(&mut self, group: GroupId, report: Report, is_urgent: bool) {
        self.insert(Topic::Replica(group), (group, report), is_urgent);
    }

    /// Records an urgent report, or with `None` withdraws it.
    pub(super) fn update(&mut self, topic: Topic, group: GroupId, report: Option<Report>) {
        match report {
            Some(report) => self.insert(topic, (group, report), true),
            None => drop(self.pending.remove(&topic)),
        }
    }

    fn insert(&mut self, topic: Topic, report: (GroupId, Report), is_urgent: bool) {
        // A report that is already pending unchanged waits for the next retry.
        if self.pending.insert(topic, report.clone()) != Some(report) && is_urgent {
            self.unsent.insert(topic);
        }
    }

    pub(super) fn clear(&mut self, group: GroupId) {
        self.pending.remove(&Topic::Replica(group));
    }

    pub(super) fn resend(&mut self) {
        self.unsent.extend(self.pending.keys());
        self.retry_at = None;
    }

    pub(super) fn poll(&mut self, shard: &mut Shard) {
        let leader = match shard.view.leader {
            Some(leader) if !self.pending.is_empty() => leader,
            _ => {
                self.unsent.clear();
                self.retry_at = None;
                return;
            }
        };
        if self.retry_at.is_some_and(|due| due <= shard.now) {
            self.resend();
        }
        self.retry_at.get_or_insert(shard.now + RETRY_INTERVAL);
        let topics = std::iter::from_fn(|| self.unsent.pop_first()).take(BATCH_MAX);
        let batch: Vec<_> = topics.filter_map(|topic| self.pending.get(&topic).cloned()).collect();
        if !batch.is_empty() {
            // The controller runs on the first shard of its server.
            shard.send(Address { node: leader, shard: 0 }, Kind::Control, &Control::Reports(batch));
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        if self.unsent.is_empty() { self.retry_at } else { Some(Time::ZERO) }
    }
}

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
