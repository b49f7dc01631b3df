//! Detects that a request has no responder when its possible responders are on other shards.
//!
//! Interest on another shard does not prove that a responder gets the request: the subscriber may
//! just have left, or its permissions may deny the subject. Such a shard reports back to the
//! requester's shard. If a request went to shards 1 and 2, the client gets status 503 ("no
//! responders") only when both have reported. A shard that delivers the request reports nothing, so
//! the request's entry never completes, and newer entries push it out.

use std::collections::VecDeque;
use std::num::NonZeroU32;

use ringmesh_routing::mailbox::RequestId;

/// The most requests that are tracked. An older request is forgotten, and its client gets a timeout
/// instead of status 503. That needs a burst to responders on several other shards, of which none
/// takes the request.
const REQUESTS_MAX: usize = 1024;

/// Requests that were posted to several shards.
#[derive(Default)]
pub(crate) struct Requests {
    /// For each request, oldest first, the number of shards that have not reported.
    open: VecDeque<u32>,
    /// The id of the latest request.
    last: u32,
}

impl Requests {
    /// Registers a request that is posted to this many shards.
    pub(crate) fn register(&mut self, shards: u32) -> RequestId {
        // The first report is also the last, so there is nothing to count.
        if shards == 1 {
            return RequestId::SingleShard;
        }
        if self.open.len() == REQUESTS_MAX {
            self.open.pop_front();
        }
        // When the ids wrap around, forget all requests, because `open` must hold consecutive ids.
        self.last = self.last.checked_add(1).unwrap_or_else(|| {
            self.open.clear();
            1
        });
        self.open.push_back(shards);
        RequestId::Tracked(NonZeroU32::new(self.last).expect("ids start at 1"))
    }

    /// Records that a shard has no responder. Returns whether it was the last to report.
    pub(crate) fn count_report(&mut self, id: RequestId) -> bool {
        let RequestId::Tracked(id) = id else { return true };
        // The last entry of `open` belongs to request `last`. If `last` is 10, request 8 is two
        // entries before it. A request that would be before the first entry has been forgotten.
        let since = self.last.wrapping_sub(id.get()) as usize;
        let at = self.open.len().checked_sub(since + 1);
        let Some(open) = at.and_then(|at| self.open.get_mut(at)) else { return false };
        let was_last = *open == 1;
        *open = open.saturating_sub(1);
        was_last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_unanswered_once_every_shard_has_reported() {
        let mut requests = Requests::default();
        assert_eq!(requests.register(1), RequestId::SingleShard);
        assert!(requests.count_report(RequestId::SingleShard));
        let [two, three] = [2, 3].map(|shards| requests.register(shards));
        let unknown = RequestId::Tracked(NonZeroU32::new(99).unwrap());
        let was_last = [three, two, three, two, two, three, three, unknown]
            .map(|id| requests.count_report(id));
        assert_eq!(was_last, [false, false, false, true, false, true, false, false]);
        (0..REQUESTS_MAX).for_each(|_| assert_ne!(requests.register(2), RequestId::SingleShard));
        assert_eq!(requests.open.len(), REQUESTS_MAX);
        assert!(!requests.count_report(two), "it is forgotten");
    }

    #[test]
    fn a_report_from_before_the_ids_wrapped_counts_for_no_other_request() {
        let mut requests = Requests { last: u32::MAX - 2, ..Requests::default() };
        let ids = [2; 4].map(|shards| requests.register(shards));
        let reports = ids.map(|id| [requests.count_report(id), requests.count_report(id)]);
        assert_eq!(reports, [[false, false], [false, false], [false, true], [false, true]]);
    }
}
