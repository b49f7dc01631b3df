//! The connections that have closed most recently, for `/connz`.
//!
//! `max_closed_clients` limits their number, and their subscriptions have a limit in bytes. At that
//! limit the oldest connections lose their lists of subscriptions, but stay listed themselves.

use std::collections::VecDeque;
use std::sync::Arc;

use foldhash::quality::FixedState;
use hashlink::LinkedHashMap;
use ringmesh_base::report::{ConnectionReport, SubscriptionReport};

/// The estimated size of a subscription, excluding its strings.
const SUBSCRIPTION_BYTES: usize = 200;
/// The most bytes of subscriptions on a shard, however much memory there is: about 150,000. A list
/// is freed all at once, so a longer list would stall the shard.
const BYTES_MAX: usize = 32 << 20;

/// The closed connections of a shard.
#[derive(Default)]
pub(crate) struct ClosedConnections {
    /// Oldest first, and without their subscriptions.
    reports: VecDeque<ConnectionReport>,
    /// The subscriptions by connection id, in the same order.
    lists: LinkedHashMap<u64, Arc<Vec<SubscriptionReport>>, FixedState>,
    /// The size of `lists`.
    bytes: usize,
}

impl ClosedConnections {
    pub(super) fn len(&self) -> usize {
        self.reports.len()
    }

    /// A connection with its subscriptions. The oldest has index 0.
    pub(super) fn report(&self, index: usize) -> Option<ConnectionReport> {
        let report = self.reports.get(index)?;
        let closed_subscriptions = self.lists.get(&report.cid).cloned();
        Some(ConnectionReport { closed_subscriptions, ..report.clone() })
    }

    /// Remembers a connection, and forgets the oldest if `max_closed` are remembered.
    pub(crate) fn push(&mut self, connection: ConnectionReport, max_closed: usize) {
        if self.reports.len() >= max_closed
            && let Some(oldest) = self.reports.pop_front()
        {
            self.forget_list(oldest.cid);
        }
        if connection.subscriptions > 0 {
            self.lists.insert(connection.cid, Arc::default());
        }
        self.reports.push_back(connection);
    }

    /// Adds a subscription to its connection's list, unless that list is forgotten already. Returns
    /// false if there is no room even without the lists of all older connections.
    pub(crate) fn add_subscription(
        &mut self,
        subscription: SubscriptionReport,
        bytes_max: usize,
    ) -> bool {
        let (cid, bytes) = (subscription.cid, bytes_of(&subscription));
        if !self.lists.contains_key(&cid) {
            return true;
        }
        while self.bytes + bytes > bytes_max.min(BYTES_MAX) {
            match self.lists.front() {
                Some((&oldest, _)) if oldest != cid => self.forget_list(oldest),
                _ => return false,
            }
        }
        self.bytes += bytes;
        Arc::make_mut(&mut self.lists[&cid]).push(subscription);
        true
    }

    fn forget_list(&mut self, cid: u64) {
        if let Some(list) = self.lists.remove(&cid) {
            self.bytes -= list.iter().map(bytes_of).sum::<usize>();
        }
    }
}

const fn bytes_of(subscription: &SubscriptionReport) -> usize {
    let SubscriptionReport { account, subject, queue, sid, .. } = subscription;
    SUBSCRIPTION_BYTES + account.len() + subject.len() + queue.len() + sid.len()
}
