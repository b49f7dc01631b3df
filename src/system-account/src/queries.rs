//! Limits how many queries run for system requests at a time.
//!
//! A query, such as for the `/connz` report, can be expensive. At most 8 run at once. The others
//! wait, in one queue for each account that they are about, and the queues take turns. A tenant
//! with 10,000 requests therefore delays another account's request by one query. The server's own
//! queries, such as for its heartbeat, never wait.
//!
//! Each query is stored with its `Purpose`, which says what to do when the result arrives.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ringmesh_base::ids::AccountId;
use ringmesh_routing::router::Delivered;
use serde_json::Value;

use super::encoding::Encoding;
use super::event::{Action, ClaimsRequest, Query};
use super::shares::Shares;

/// Maximum concurrent queries for requests.
const RUNNING_MAX: usize = 8;
/// The estimated size of a waiting query, excluding its options and strings.
const WAITING_BYTES: usize = 512;
/// The estimated size of a JSON value, excluding its contents.
const VALUE_BYTES: usize = 64;
/// What a JSON object allocates for its first entry.
const OBJECT_BYTES: usize = 640;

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
    /// Respond to a STATSZ request.
    Statistics(ReplyTo),
    /// Respond with the result as `data`.
    Data(EncodedReply),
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
    /// Send the digest of this server's account JWTs over the resolver link with this number.
    ResolverSync(u64),
    /// Store the next account JWTs of a pack.
    ResolverMerge,
    /// Respond with the number of matching subscriptions.
    Subscribers(ReplyTo),
}

impl Purpose {
    /// The reply subject of the request, if there is one.
    pub(super) fn reply(&self) -> Option<&[u8]> {
        match self {
            Self::Heartbeat
            | Self::Counts { .. }
            | Self::ResolverSync(_)
            | Self::ResolverMerge
            | Self::Done(None)
            | Self::Claims(None) => None,
            Self::Statistics(reply)
            | Self::Count { reply, .. }
            | Self::Claims(Some(reply))
            | Self::Subscribers(reply) => Some(reply),
            Self::Data(reply)
            | Self::Done(Some(reply))
            | Self::AccountStats(reply)
            | Self::AccountDetail(reply)
            | Self::AccountJetStream { reply, .. } => Some(&reply.subject),
        }
    }
}

#[derive(Debug)]
pub(super) struct Queries {
    running: BTreeMap<u64, Purpose>,
    /// The queues by account name. A tenant of another server may have no account id here.
    waiting: BTreeMap<String, VecDeque<Waiting>>,
    /// The keys of `waiting`, in the order in which they are served.
    order: VecDeque<String>,
    shares: Shares<String>,
    last: u64,
}

#[derive(Debug)]
struct Waiting {
    query: Query,
    purpose: Purpose,
    bytes: usize,
}

impl Queries {
    /// Queries of which `bytes_max` may wait.
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self {
            running: BTreeMap::new(),
            waiting: BTreeMap::new(),
            order: VecDeque::new(),
            shares: Shares::new(bytes_max),
            last: 0,
        }
    }

    /// Starts or queues a query for a request about `account`, which is empty for a request about
    /// the server. Hands the purpose back if the account's queue is full.
    pub(super) fn submit(
        &mut self,
        account: &str,
        query: Query,
        purpose: Purpose,
        out: &mut Vec<Action>,
    ) -> Result<(), Purpose> {
        if self.running.len() < RUNNING_MAX {
            self.start(query, purpose, out);
            return Ok(());
        }
        let account = account.to_owned();
        let bytes = WAITING_BYTES + query_bytes(&query) + purpose.reply().map_or(0, <[u8]>::len);
        if !self.shares.charge(&account, bytes) {
            return Err(purpose);
        }
        if !self.waiting.contains_key(&account) {
            self.order.push_back(account.clone());
        }
        self.waiting.entry(account).or_default().push_back(Waiting { query, purpose, bytes });
        Ok(())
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
            && let Some(account) = self.order.pop_front()
        {
            let queue = self.waiting.get_mut(&account).expect("`order` lists the queues");
            let Waiting { query, purpose, bytes } = queue.pop_front().expect("no queue is empty");
            self.shares.release(&account, bytes);
            if queue.is_empty() {
                self.waiting.remove(&account);
            } else {
                self.order.push_back(account);
            }
            self.start(query, purpose, out);
        }
        Some(purpose)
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

/// The estimated size of what a query has taken from its request.
fn query_bytes(query: &Query) -> usize {
    match query {
        Query::Statistics | Query::Accounts | Query::Reload | Query::Client { .. } => 0,
        Query::Body { options, .. } => value_bytes(options),
        Query::Claims(request) => match request {
            ClaimsRequest::List | ClaimsRequest::Digest => 0,
            ClaimsRequest::Lookup { account } => account.len(),
            ClaimsRequest::Update { jwt, .. } | ClaimsRequest::Delete { jwt } => jwt.len(),
            ClaimsRequest::Pack { digest } => digest.len(),
            ClaimsRequest::Merge { accounts } => accounts.iter().map(String::len).sum(),
        },
    }
}

/// The estimated size of parsed JSON, which for `[{"":0},{"":0},…]` is a hundred times the size of
/// the text. The parser has limited the depth.
fn value_bytes(value: &Value) -> usize {
    let contents = match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(value_bytes).sum(),
        Value::Object(entries) => {
            let entries = entries.iter().map(|(key, value)| key.len() + value_bytes(value));
            OBJECT_BYTES + entries.sum::<usize>()
        }
    };
    VALUE_BYTES + contents
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_neither_displaces_nor_delays_the_query_of_another_account() {
        let mut queries = Queries::new(2000 * (WAITING_BYTES + 1));
        let mut out = Vec::new();
        let mut submit = |account: &str| {
            let purpose = Purpose::Subscribers(account.as_bytes().into());
            queries.submit(account, Query::Accounts, purpose, &mut out).is_ok()
        };
        assert_eq!((0..5000).filter(|_| submit("A")).count(), RUNNING_MAX + 1000);
        assert!(submit("B"));
        assert_eq!(out.len(), RUNNING_MAX);
        let served: Vec<_> = (1..5000).map_while(|id| queries.complete(id, &mut out)).collect();
        assert_eq!(served.len(), RUNNING_MAX + 1001);
        assert_eq!(served[RUNNING_MAX + 1].reply(), Some(&b"B"[..]));
    }
}
