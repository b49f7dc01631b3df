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
    lists: LinkedHashMap<u64, List, FixedState>,
    /// The size of `lists`.
    bytes: usize,
}

/// The subscriptions of a closed connection.
enum List {
    /// The teardown is still adding subscriptions. If a report shared the list now, the next
    /// addition would have to copy the whole list.
    Growing(Vec<SubscriptionReport>),
    Complete(Arc<Vec<SubscriptionReport>>),
}

impl ClosedConnections {
    pub(super) fn len(&self) -> usize {
        self.reports.len()
    }

    /// A connection with its subscriptions, if their list is complete. The oldest has index 0.
    pub(crate) fn report(&self, index: usize) -> Option<ConnectionReport> {
        let report = self.reports.get(index)?;
        let closed_subscriptions = match self.lists.get(&report.cid) {
            Some(List::Complete(list)) => Some(Arc::clone(list)),
            Some(List::Growing(_)) | None => None,
        };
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
            self.lists.insert(connection.cid, List::Growing(Vec::new()));
        }
        self.reports.push_back(connection);
    }

    /// Whether a connection has a list that is neither complete nor forgotten.
    pub(crate) fn is_list_growing(&self, cid: u64) -> bool {
        matches!(self.lists.get(&cid), Some(List::Growing(_)))
    }

    /// Adds a subscription to its connection's list, which must be growing. Returns false if there
    /// is no room even without the lists of all older connections.
    pub(crate) fn add_subscription(
        &mut self,
        subscription: SubscriptionReport,
        bytes_max: usize,
    ) -> bool {
        let (cid, bytes) = (subscription.cid, bytes_of(&subscription));
        while self.bytes + bytes > bytes_max.min(BYTES_MAX) {
            match self.lists.front() {
                Some((&oldest, _)) if oldest != cid => self.forget_list(oldest),
                _ => return false,
            }
        }
        self.bytes += bytes;
        let List::Growing(list) = &mut self.lists[&cid] else { unreachable!("it is growing") };
        list.push(subscription);
        true
    }

    /// Lets reports share the list of a connection whose teardown has ended, if it has a list.
    pub(crate) fn complete_list(&mut self, cid: u64) {
        if let Some(list) = self.lists.get_mut(&cid)
            && let List::Growing(subscriptions) = list
        {
            *list = List::Complete(Arc::new(std::mem::take(subscriptions)));
        }
    }

    fn forget_list(&mut self, cid: u64) {
        if let Some(list) = self.lists.remove(&cid) {
            let list = match &list {
                List::Growing(list) => list.as_slice(),
                List::Complete(list) => list.as_slice(),
            };
            self.bytes -= list.iter().map(bytes_of).sum::<usize>();
        }
    }
}

const fn bytes_of(subscription: &SubscriptionReport) -> usize {
    let SubscriptionReport { account, subject, queue, sid, .. } = subscription;
    SUBSCRIPTION_BYTES + account.len() + subject.len() + queue.len() + sid.len()
}
