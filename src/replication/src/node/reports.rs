//! Repeats a shard's reports to the controller until the catalog shows their effect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ring::Time;

use super::shard::Shard;
use crate::group::{Address, GroupId};
use crate::protocol::{BATCH_MAX, Control, Kind, Report};

#[derive(Debug, Default)]
pub(super) struct Reports {
    pending: BTreeMap<GroupId, Report>,
    unsent: BTreeSet<GroupId>,
    retry_at: Option<Time>,
}

impl Reports {
    /// Records a group's report. One that is not urgent waits for the next retry, to share a commit
    /// with others.
    pub(super) fn set(&mut self, group: GroupId, report: Report, is_urgent: bool) {
        if self.pending.insert(group, report.clone()) != Some(report) && is_urgent {
            self.unsent.insert(group);
        }
    }

    pub(super) fn clear(&mut self, group: GroupId) {
        self.pending.remove(&group);
    }

    pub(super) fn resend(&mut self) {
        self.unsent.extend(self.pending.keys());
        self.retry_at = None;
    }

    pub(super) fn poll(&mut self, shard: &mut Shard) {
        let Some(leader) = shard.view.leader.filter(|_| !self.pending.is_empty()) else {
            self.unsent.clear();
            self.retry_at = None;
            return;
        };
        if self.retry_at.is_some_and(|due| due <= shard.now) {
            self.resend();
        }
        self.retry_at.get_or_insert(shard.now + RETRY_INTERVAL);
        let groups = std::iter::from_fn(|| self.unsent.pop_first()).take(BATCH_MAX);
        let batch: Vec<_> =
            groups.filter_map(|group| Some((group, self.pending.get(&group)?.clone()))).collect();
        if !batch.is_empty() {
            shard.send(Address { node: leader, shard: 0 }, Kind::Control, &Control::Reports(batch));
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        if self.unsent.is_empty() { self.retry_at } else { Some(Time::ZERO) }
    }
}

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
