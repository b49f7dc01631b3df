//! Limits how many queries run for system requests at a time.
//!
//! A *query* asks the rest of the server for data, such as the `/connz` report, and can be
//! expensive. At most 8 run at once, 256 more wait, and further requests are dropped. A flood of
//! requests therefore cannot take unbounded CPU time or memory. The server's own queries, such as
//! for its heartbeat, bypass the limit.
//!
//! Each query is stored with its `Purpose`, which says what to do when the result arrives.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ringmesh_base::ids::AccountId;
use ringmesh_routing::router::Delivered;

use super::encoding::Encoding;
use super::event::{Action, Query};

/// Maximum concurrent queries for requests.
const RUNNING_MAX: usize = 8;
/// Maximum queued queries; enough for several tools that request everything at once.
const WAITING_MAX: usize = 256;
/// Maximum requests coalesced into one query.
const SHARED_MAX: usize = 256;

/// A reply subject in the system account.
pub(super) type ReplyTo = Box<[u8]>;

/// The reply subject of a request whose response may be compressed.
#[derive(Debug)]
pub(super) struct EncodedReply {
    pub(super) subject: ReplyTo,
    pub(super) encoding: Encoding,
}

impl EncodedReply {
    /// `None` if the request has no reply subject.
    pub(super) fn of(request: &Delivered) -> Option<Self> {
        let headers = request.body.get(..request.header_len as usize).unwrap_or_default();
        Some(Self { subject: request.reply.clone()?, encoding: Encoding::negotiate(headers) })
    }
}

/// What to do with a query's result.
#[derive(Debug)]
pub(super) enum Purpose {
    /// Publish a STATSZ heartbeat.
    Heartbeat,
    /// Respond to STATSZ requests.
    Statistics(Vec<ReplyTo>),
    /// Respond with the result as `data`.
    Data(EncodedReply),
    /// Respond to HEALTHZ, with `code` if unhealthy.
    Health { reply: EncodedReply, code: u16 },
    /// Acknowledge a command, if it has a reply subject.
    Done(Option<EncodedReply>),
    /// Publish the connection counts of `accounts`. With `all`, also publish every other count that
    /// is not zero.
    Counts { accounts: BTreeSet<AccountId>, all: bool },
    /// Respond with one account's connection count.
    Count { reply: ReplyTo, account: AccountId },
    /// Respond with account statistics, unless there are none.
    AccountStats(EncodedReply),
    /// Respond with the `account_detail` field.
    AccountDetail(EncodedReply),
    /// Respond with the JetStream statistics of one account.
    AccountJetStream { reply: EncodedReply, name: Box<str> },
    /// Respond to a resolver request, if it has a reply subject.
    Claims(Option<ReplyTo>),
    /// Publish the digest of this server's account JWTs on `$SYS.REQ.CLAIMS.PACK`, to synchronize
    /// the account resolver with other servers.
    ResolverSync,
    /// Respond with the number of matching subscriptions.
    Subscribers(ReplyTo),
}

#[derive(Debug, Default)]
pub(super) struct Queries {
    running: BTreeMap<u64, Purpose>,
    waiting: VecDeque<(Query, Purpose)>,
    last: u64,
}

impl Queries {
    /// Starts or queues a query for a request. Drops it if the queue is full.
    pub(super) fn submit(&mut self, query: Query, purpose: Purpose, out: &mut Vec<Action>) {
        if self.running.len() < RUNNING_MAX {
            self.start(query, purpose, out);
        } else if self.waiting.len() < WAITING_MAX {
            self.waiting.push_back((query, purpose));
        }
    }

    /// Starts a query, bypassing the concurrency limit.
    pub(super) fn start(&mut self, query: Query, purpose: Purpose, out: &mut Vec<Action>) {
        self.last += 1;
        self.running.insert(self.last, purpose);
        out.push(Action::Query { query_id: self.last, query });
    }

    /// Completes a query and starts queued ones. Returns its purpose.
    pub(super) fn complete(&mut self, query_id: u64, out: &mut Vec<Action>) -> Option<Purpose> {
        let purpose = self.running.remove(&query_id)?;
        while self.running.len() < RUNNING_MAX
            && let Some((query, purpose)) = self.waiting.pop_front()
        {
            self.start(query, purpose, out);
        }
        Some(purpose)
    }

    /// Adds a STATSZ request to a query that is already running or waiting, so that both share its
    /// result. Returns whether there was such a query. Beyond `SHARED_MAX`, the request is dropped.
    pub(super) fn share_statistics(&mut self, reply: &[u8]) -> bool {
        let waiting = self.waiting.iter_mut().map(|(_, purpose)| purpose);
        for purpose in self.running.values_mut().chain(waiting) {
            if let Purpose::Statistics(replies) = purpose {
                if replies.len() < SHARED_MAX {
                    replies.push(reply.into());
                }
                return true;
            }
        }
        false
    }

    /// Whether a heartbeat query is running.
    pub(super) fn is_measuring(&self) -> bool {
        self.running.values().any(|purpose| matches!(purpose, Purpose::Heartbeat))
    }

    /// Whether a connection count query is running.
    pub(super) fn is_counting(&self) -> bool {
        self.running.values().any(|purpose| matches!(purpose, Purpose::Counts { .. }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_and_queued_queries_are_bounded() {
        let mut queries = Queries::default();
        let mut out = Vec::new();
        for _ in 0..2 * WAITING_MAX {
            let purpose = Purpose::Subscribers(b"R".as_slice().into());
            queries.submit(Query::Accounts, purpose, &mut out);
        }
        assert_eq!(out.len(), RUNNING_MAX);
        for query_id in 1..=RUNNING_MAX + WAITING_MAX {
            assert!(queries.complete(query_id as u64, &mut out).is_some());
        }
        assert_eq!(out.len(), RUNNING_MAX + WAITING_MAX);
        assert!(queries.complete(1, &mut out).is_none());
    }

    #[test]
    fn statsz_requests_are_coalesced() {
        let mut queries = Queries::default();
        let mut out = Vec::new();
        assert!(!queries.share_statistics(b"A"));
        let purpose = Purpose::Statistics(vec![b"A".as_slice().into()]);
        queries.submit(Query::Statistics, purpose, &mut out);
        for _ in 0..2 * SHARED_MAX {
            assert!(queries.share_statistics(b"B"));
        }
        let Some(Purpose::Statistics(replies)) = queries.complete(1, &mut out) else {
            panic!("a purpose")
        };
        assert_eq!((replies.len(), out.len()), (SHARED_MAX, 1));
    }
}
