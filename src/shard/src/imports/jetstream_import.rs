//! The implicit import of the JetStream API, for a server that does not serve that API itself.
//!
//! Such a server republishes a request to `$JS.API.>` in the system account, with a generated reply
//! subject, and a server with JetStream answers it there. Pull requests, consumer resets and direct
//! gets are the exception. They stay in their own account, where the servers that host the stream
//! subscribe.
//!
//! These three kinds of request can overtake the interest that they need. For example, a client
//! creates a consumer and pulls at once, before this server has heard of the consumer's
//! subscription. Answering "no responders" would be wrong, so the request is *deferred*: it is
//! tried again every 20 ms, up to six times.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ringmesh_auth::permissions::Principal;
use ringmesh_base::api::{self, JsOp};
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::SubjectBuf;
use ringmesh_ring::{Time, Token};
use ringmesh_routing::router::{Message, Origin};

/// Requests of one account that may wait for a retry. A further request is handled as if its
/// retries had failed.
const DEFERRED_MAX: usize = 1024;
/// The wait before a deferred request is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How often a request is tried again before it fails.
const RETRIES_MAX: u32 = 6;
pub(super) const PREFIX: &[u8] = b"$JS.API.";

/// A request to a stream or consumer whose interest has not arrived yet.
pub(super) struct Deferred {
    client: Token,
    account: AccountId,
    subject: SubjectBuf,
    reply: SubjectBuf,
    header_len: Option<u32>,
    body: Box<[u8]>,
    attempts: u32,
}

/// Deferred JetStream requests.
#[derive(Default)]
pub(super) struct DeferredRequests {
    /// Ordered by retry time.
    queue: VecDeque<(Time, Deferred)>,
    /// Deferred requests per account.
    counts: BTreeMap<AccountId, usize>,
}

/// Whether a subject is forwarded to the JetStream API in the system account.
///
/// Administrative requests are not: forwarding them would lend an ordinary account the system
/// account's rights. Nor are the three kinds of request that the stream or consumer answers itself.
pub(crate) fn is_imported(subject: &[u8]) -> bool {
    tenant_operation(subject).is_some_and(|op| !op.is_served_by_asset())
}

/// The JetStream API endpoint that `subject` names, if that endpoint is for *tenants*: the accounts
/// other than the system account.
fn tenant_operation(subject: &[u8]) -> Option<JsOp> {
    // The global account stands for any tenant here.
    let call = api::resolve(AccountId::GLOBAL, subject)?;
    if call.endpoint.scope == api::Scope::Tenant { call.jetstream() } else { None }
}

/// An API request that is outside the scope of its account, and so has no subscriber.
///
/// As in nats-server, the system account gets an error and a tenant no response. The error cannot
/// come from a subscription in the system account, because that subscription would also receive the
/// requests that servers forward for tenants.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OutOfScope {
    /// A tenant has requested an operation of the system account.
    SystemOperation,
    /// The system account has requested an operation of tenants.
    TenantOperation(JsOp),
}

impl OutOfScope {
    pub(super) fn of(account: AccountId, subject: &[u8]) -> Option<Self> {
        if !subject.starts_with(PREFIX) {
            None
        } else if account == AccountId::SYSTEM {
            tenant_operation(subject).map(Self::TenantOperation)
        } else {
            api::resolve(AccountId::SYSTEM, subject).map(|_| Self::SystemOperation)
        }
    }
}

impl Deferred {
    /// The connection that sent the request.
    pub(super) const fn client(&self) -> Token {
        self.client
    }

    /// The request, to be published again.
    pub(super) fn message(&self) -> Message<'_> {
        Message {
            account: self.account,
            subject: &self.subject,
            reply: Some(&self.reply),
            header_len: self.header_len,
            body: &self.body,
            block: None,
            origin: Origin::Client { slot: ConnSlot::of(self.client), echo: true },
            principal: Principal::User,
            traced: None,
        }
    }
}

impl DeferredRequests {
    /// Keeps a request without responders, if it is addressed to a stream or consumer and its
    /// account is below the limit. Returns the time of the retry.
    pub(super) fn defer(
        &mut self,
        client: Token,
        message: &Message<'_>,
        now: Time,
    ) -> Option<Time> {
        let reply = message.reply?;
        if !tenant_operation(message.subject).is_some_and(JsOp::is_served_by_asset)
            || message.traced.is_some()
            || self.counts.get(&message.account).is_some_and(|count| *count >= DEFERRED_MAX)
        {
            return None;
        }
        let request = Deferred {
            client,
            account: message.account,
            subject: message.subject.into(),
            reply: reply.into(),
            header_len: message.header_len,
            body: message.body.into(),
            attempts: 1,
        };
        Some(self.enqueue(request, now))
    }

    /// Removes the next request whose retry is due.
    pub(super) fn pop_due(&mut self, now: Time) -> Option<Deferred> {
        self.queue.front().filter(|(due, _)| *due <= now)?;
        let (_, request) = self.queue.pop_front()?;
        self.counts.entry(request.account).and_modify(|count| *count -= 1);
        Some(request)
    }

    /// Takes back a request whose retry has found no responder either.
    pub(super) fn retry(&mut self, mut request: Deferred, now: Time) -> Retry {
        if request.attempts >= RETRIES_MAX {
            return Retry::GiveUp(request);
        }
        request.attempts += 1;
        Retry::At(self.enqueue(request, now))
    }

    fn enqueue(&mut self, request: Deferred, now: Time) -> Time {
        let due = now + RETRY_INTERVAL;
        *self.counts.entry(request.account).or_default() += 1;
        self.queue.push_back((due, request));
        due
    }
}

/// What happens to a deferred request that still has no responder.
pub(super) enum Retry {
    At(Time),
    /// The client gets status 503.
    GiveUp(Deferred),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::imports::test_request;

    #[test]
    fn requests_to_consumers_and_direct_reads_stay_in_their_account() {
        let check = |subject: &str, expected: bool| {
            assert_eq!(is_imported(subject.as_bytes()), expected, "{subject}");
        };
        check("$JS.API.INFO", true);
        check("$JS.API.STREAM.CREATE.S", true);
        check("$JS.API.CONSUMER.MSG.NEXT.S.C", false);
        check("$JS.API.CONSUMER.RESET.S.C", false);
        check("$JS.API.DIRECT.GET.S", false);
        check("$JS.ACK.S.C.1.1.1.1.1", false);
        check("$JS.API.SERVER.REMOVE", false);
        check("$JS.API.META.UPGRADE.FINALIZE", false);
        check("$JS.API.STREAM.DELETE.S.x", false);
        check("orders", false);
    }

    const CLIENT: Token = Token::new(1, 1);
    const PULL: &str = "$JS.API.CONSUMER.MSG.NEXT.S.C";

    #[test]
    fn a_pull_is_retried_until_its_attempts_are_used() {
        let mut requests = DeferredRequests::default();
        assert_eq!(requests.defer(CLIENT, &test_request("$JS.API.INFO"), Time::ZERO), None);
        let mut due = requests.defer(CLIENT, &test_request(PULL), Time::ZERO).unwrap();
        assert!(requests.pop_due(Time::ZERO).is_none());
        let mut retries = 1;
        while let Some(request) = requests.pop_due(due)
            && let Retry::At(next) = requests.retry(request, due)
        {
            due = next;
            retries += 1;
        }
        assert_eq!(retries, RETRIES_MAX);
        assert!(requests.queue.is_empty());
    }

    #[test]
    fn deferred_requests_are_limited_per_account() {
        let mut requests = DeferredRequests::default();
        let pull = test_request(PULL);
        let kept = (0..=DEFERRED_MAX).filter_map(|_| requests.defer(CLIENT, &pull, Time::ZERO));
        assert_eq!(kept.count(), DEFERRED_MAX);
        let other = Message { account: AccountId(7), ..pull };
        let due = requests.defer(CLIENT, &other, Time::ZERO).unwrap();
        assert!(requests.pop_due(due).is_some());
        assert!(requests.defer(CLIENT, &pull, due).is_some());
    }

    #[test]
    fn system_account_and_tenants_have_separate_operations() {
        let of = OutOfScope::of;
        assert_eq!(
            of(AccountId::GLOBAL, b"$JS.API.SERVER.REMOVE"),
            Some(OutOfScope::SystemOperation)
        );
        assert_eq!(of(AccountId::SYSTEM, b"$JS.API.SERVER.REMOVE"), None);
        let create = of(AccountId::SYSTEM, b"$JS.API.STREAM.CREATE.S");
        assert!(matches!(create, Some(OutOfScope::TenantOperation(_))));
    }
}
