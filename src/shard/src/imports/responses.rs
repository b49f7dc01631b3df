//! Responses from imported services.
//!
//! A service cannot publish to the requester's inbox, which is in another account. So a request
//! that leaves its account gets a generated reply subject, `_R_.<shard>.<request>`. Both tokens are
//! random *names* of six characters. `PendingResponses` maps the request's name back to the
//! requester's account and inbox.
//!
//! Each shard receives the responses through one wildcard subscription per responding account,
//! `_R_.<shard>.>`. JetStream pull requests (*pulls*) are the exception; see
//! [`pulls`](super::pulls). A request ends with its first response, unless the export allows a
//! stream of responses. Such a stream ends with an empty message, or when the export's response
//! threshold passes without a response.
//!
//! Bounds: each pair of importer and exporter may have 16,384 pending requests per shard. At that
//! limit, the pair's oldest request is *evicted*, and its client gets status 503. Other accounts
//! are not affected.

use std::collections::{BTreeMap, VecDeque};

use foldhash::quality::FixedState;
use hashbrown::HashMap;
use ringmesh_auth::account::imports::ResponsePolicy;
use ringmesh_auth::permissions::Principal;
use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_base::ids::{AccountId, ConnSlot, SubscriptionId};
use ringmesh_base::secrets::Secrets;
use ringmesh_base::subject::{Subject, SubjectBuf};
use ringmesh_ring::{Time, Token};
use ringmesh_routing::router::{Delivered, Message};

use super::pulls::ImportedPulls;

/// Pending requests from one account to another, per shard.
const PENDING_MAX: usize = 16_384;
/// Bytes of the subjects and reply subjects of those requests.
const PENDING_BYTES_MAX: usize = 8 << 20;
/// How deeply the forwarding of a response may nest. A request can use the generated reply subject
/// of another pending request as its own reply subject. Forwarding the response then triggers
/// another forwarding, and a long chain would overflow the stack.
const DEPTH_MAX: u8 = 16;

/// The reserved prefix of generated reply subjects.
const PREFIX: &[u8] = b"_R_.";

/// A random token that identifies a request or a shard.
pub(super) type Name = [u8; 6];

/// Requests that await a response.
#[derive(Default)]
pub(super) struct PendingResponses {
    /// This shard's token in reply subjects, generated on first use.
    shard: Option<Name>,
    /// This shard's wildcard subscription in each responding account.
    pub(super) subscriptions: BTreeMap<AccountId, SubscriptionId>,
    waiting: HashMap<Name, Pending, FixedState>,
    /// Usage by requesting and responding account.
    quotas: BTreeMap<(AccountId, AccountId), Quota>,
    /// How many calls that forward a response are currently nested.
    depth: u8,
    /// The pending requests that are pulls.
    pub(super) pulls: ImportedPulls,
}

/// The pending requests from one account to another.
#[derive(Default)]
struct Quota {
    /// The requests, oldest first. It may still list requests that have ended, which `count` and
    /// `bytes` do not include.
    order: VecDeque<Name>,
    count: usize,
    bytes: usize,
}

struct Pending {
    /// The responding account.
    from: AccountId,
    request: ImportedRequest,
    responses: ResponsePolicy,
    due: Time,
    /// The client to notify if the request is evicted.
    requester: Option<Token>,
}

impl Pending {
    const fn accounts(&self) -> (AccountId, AccountId) {
        (self.request.account, self.from)
    }

    fn bytes(&self) -> usize {
        self.request.subject.len() + self.request.reply.len()
    }
}

/// A request as the client sent it.
#[derive(Clone)]
pub(crate) struct ImportedRequest {
    pub(crate) account: AccountId,
    pub(crate) subject: SubjectBuf,
    pub(crate) reply: SubjectBuf,
    /// The connection of this shard that sent the request.
    pub(crate) client: Option<ConnSlot>,
}

impl ImportedRequest {
    /// Describes a request whose responses go to `reply`.
    pub(crate) fn of(message: &Message<'_>, reply: &Subject) -> Self {
        let account = message.account;
        let subject = message.subject.into();
        Self { account, subject, reply: reply.into(), client: message.origin.client() }
    }
}

/// Where a response goes.
#[derive(Debug)]
pub(super) struct Destination {
    pub(super) name: Name,
    pub(super) account: AccountId,
    pub(super) reply: SubjectBuf,
}

impl PendingResponses {
    /// The wildcard subject on which this shard must subscribe to responses from an account;
    /// `None` if [`subscriptions`](Self::subscriptions) has it.
    pub(super) fn first_subscription(
        &mut self,
        from: AccountId,
        secrets: &mut Secrets,
    ) -> Option<Vec<u8>> {
        let shard = *self.shard.get_or_insert_with(|| random_name(secrets));
        (!self.subscriptions.contains_key(&from)).then(|| [PREFIX, &shard, b".>"].concat())
    }

    /// Drops the requests from and to the accounts that were removed from the server, and returns
    /// the wildcard subscriptions in those accounts, which the caller must remove.
    ///
    /// A request that has timed out is removed only when a later request between the same accounts
    /// is registered. Without this, the last requests of a removed account would stay for ever.
    pub(super) fn remove_accounts(
        &mut self,
        has_left: impl Fn(AccountId) -> bool,
    ) -> Vec<SubscriptionId> {
        let is_kept = |(requester, responder)| !has_left(requester) && !has_left(responder);
        let pairs = self.quotas.len();
        self.quotas.retain(|accounts, _| is_kept(*accounts));
        if self.quotas.len() < pairs {
            for (name, ended) in self.waiting.extract_if(|_, waiting| !is_kept(waiting.accounts()))
            {
                self.pulls.remove(&ended.request, name);
            }
        }
        let left: Vec<_> = self.subscriptions.keys().copied().filter(|id| has_left(*id)).collect();
        left.iter().filter_map(|account| self.subscriptions.remove(account)).collect()
    }

    /// Adds a request that expects responses from an account. Returns its name, and the evicted
    /// requests whose `requester` must get status 503.
    pub(super) fn register(
        &mut self,
        (from, responses): (AccountId, ResponsePolicy),
        request: ImportedRequest,
        requester: Option<Token>,
        now: Time,
        secrets: &mut Secrets,
    ) -> (Name, Vec<(Token, ImportedRequest)>) {
        let name = random_name(secrets);
        let pending =
            Pending { from, request, responses, due: now + responses.threshold, requester };
        let evicted = self.insert(name, pending, now).into_iter();
        (name, evicted.filter_map(|old| Some((old.requester?, old.request))).collect())
    }

    /// The reply subject of a registered request, in the responding account.
    pub(super) fn reply_subject(&self, name: Name) -> SubjectBuf {
        self.subject(b".", name)
    }

    /// The reply subject of a registered pull, `_R_.<shard>p.<request>`. The extra `p` keeps the
    /// wildcard subscription from matching.
    pub(super) fn pull_reply_subject(&self, name: Name) -> SubjectBuf {
        self.subject(b"p.", name)
    }

    fn subject(&self, separator: &[u8], name: Name) -> SubjectBuf {
        let shard = self.shard.expect("the shard subscribes before it registers a request");
        SubjectBuf::new([PREFIX, &shard, separator, &name].concat())
            .expect("names are alphanumeric")
    }

    /// Matches a response from an account with its request, and ends the request unless more
    /// responses may follow. Returns `None` if the response is unexpected or late.
    pub(super) fn on_response(
        &mut self,
        (from, subject): (AccountId, &[u8]),
        is_empty: bool,
        now: Time,
        is_still_imported: impl FnOnce(&ImportedRequest) -> bool,
    ) -> Option<Destination> {
        let name = name_of(subject)?;
        let waiting = self.waiting.get_mut(&name).filter(|waiting| waiting.from == from)?;
        // Each response extends the deadline, so a stream of responses could go on after a reload
        // has removed its import. Check the import again each time.
        let is_revoked = waiting.responses.is_streamed && !is_still_imported(&waiting.request);
        // A consumer delivers for as long as the reply subject has interest, so a pull must last
        // that long too. Neither its deadline nor an empty message, such as a heartbeat, ends it
        // here.
        let is_pull = self.pulls.contains(&waiting.request, name);
        let is_late = (waiting.due <= now && !is_pull) || is_revoked;
        // The client has had a response, so a later eviction must not send it status 503.
        waiting.requester = None;
        waiting.due = now + waiting.responses.threshold;
        let ImportedRequest { account, ref reply, .. } = waiting.request;
        let destination = (!is_late).then(|| Destination { name, account, reply: reply.clone() });
        if is_late || (is_empty && !is_pull) || !waiting.responses.is_streamed {
            self.remove(name);
        }
        destination
    }

    /// Starts to forward a response. Returns false if too many are nested; otherwise
    /// [`end_forwarding`](Self::end_forwarding) must follow.
    pub(super) fn begin_forwarding(&mut self) -> bool {
        let has_room = self.depth < DEPTH_MAX;
        self.depth += u8::from(has_room);
        has_room
    }

    pub(super) const fn end_forwarding(&mut self) {
        self.depth -= 1;
    }

    /// The account from which a request expects its response.
    pub(super) fn responder_of(&self, name: Name) -> Option<AccountId> {
        self.waiting.get(&name).map(|waiting| waiting.from)
    }

    /// Removes a request.
    pub(super) fn end(&mut self, name: Name) -> Option<ImportedRequest> {
        self.remove(name).map(|waiting| waiting.request)
    }

    /// Adds a request. Returns the unexpired requests of the same accounts that it evicts.
    fn insert(&mut self, name: Name, request: Pending, now: Time) -> Vec<Pending> {
        self.remove(name);
        let quota = self.quotas.entry(request.accounts()).or_default();
        let is_ours = |other: &&Pending| other.accounts() == request.accounts();
        let mut evicted = Vec::new();
        // From the oldest request on, drop the requests that have ended or timed out. Drop live
        // requests too while the pair is at its limit.
        while let Some(oldest) = quota.order.front() {
            if let Some(waiting) = self.waiting.get(oldest).filter(is_ours) {
                let is_full = quota.count >= PENDING_MAX || quota.bytes >= PENDING_BYTES_MAX;
                if waiting.due > now && !is_full {
                    break;
                }
                quota.count -= 1;
                quota.bytes -= waiting.bytes();
                self.pulls.remove(&waiting.request, *oldest);
                evicted.extend(self.waiting.remove(oldest).filter(|oldest| oldest.due > now));
            }
            quota.order.pop_front();
        }
        // The loop stops at the first live request, so the names of ended requests can pile up
        // behind that request.
        if quota.order.len() >= 2 * PENDING_MAX {
            quota.order.retain(|name| self.waiting.contains_key(name));
        }
        quota.order.push_back(name);
        quota.count += 1;
        quota.bytes += request.bytes();
        self.waiting.insert(name, request);
        evicted
    }

    fn remove(&mut self, name: Name) -> Option<Pending> {
        let waiting = self.waiting.remove(&name)?;
        self.pulls.remove(&waiting.request, name);
        let quota = self.quotas.get_mut(&waiting.accounts())?;
        quota.count -= 1;
        quota.bytes -= waiting.bytes();
        Some(waiting)
    }

    /// Extends the timeout of an identical pull with streamed responses, if there is one. Returns
    /// the name of that request.
    pub(super) fn renew_pull(
        &mut self,
        from: AccountId,
        responses: ResponsePolicy,
        request: &ImportedRequest,
        now: Time,
    ) -> Option<Name> {
        if !responses.is_streamed {
            return None;
        }
        let is_same = |other: &Pending| {
            other.from == from
                && other.responses == responses
                && other.request.subject == request.subject
        };
        let mut names = self.pulls.with_reply_of(request);
        let name = names.find(|name| self.waiting.get(name).is_some_and(is_same))?;
        self.waiting.get_mut(&name)?.due = now + responses.threshold;
        Some(name)
    }

    /// Whether a request has not timed out.
    pub(super) fn is_pending(&self, name: Name, now: Time) -> bool {
        self.waiting.get(&name).is_some_and(|waiting| waiting.due > now)
    }
}

/// The request that a generated reply subject identifies.
pub(super) fn name_of(reply: &[u8]) -> Option<Name> {
    reply.strip_prefix(PREFIX)?.split(|byte| *byte == b'.').nth(1)?.try_into().ok()
}

/// The principal (the authority) with which a response is published on the requester's reply
/// subject.
///
/// Streams may store a message from `Principal::Delivery`, but not from `Principal::Response`. A
/// stream may store the forwarded response only if a stream could have stored the original
/// response, and never as MQTT state.
pub(super) fn principal_of(responder: Principal, account: AccountId, reply: &[u8]) -> Principal {
    if responder.may_be_stored() && !Namespace::of(account, reply).is_mqtt() {
        Principal::Delivery
    } else {
        Principal::Response
    }
}

/// The reply subject of a response, if the requester may reply to it.
pub(super) fn next_reply(response: &Delivered) -> Option<&Subject> {
    // Only servers generate `_R_.` subjects. If a responder could name one as its reply subject, it
    // could chain its response through all the pending requests.
    Subject::new(response.reply.as_deref().filter(|reply| !reply.starts_with(PREFIX))?).ok()
}

fn random_name(secrets: &mut Secrets) -> Name {
    std::array::from_fn(|_| secrets.alphanumeric())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: usize) -> Name {
        let digits = format!("{number:06}");
        *digits.as_bytes().first_chunk().unwrap()
    }

    fn insert_request(responses: &mut PendingResponses, number: usize, now: Time) {
        let account = AccountId::GLOBAL;
        let reply = Subject::from_static("a").into();
        let request = ImportedRequest {
            account,
            subject: Subject::from_static("a").into(),
            reply,
            client: None,
        };
        let due = now + ResponsePolicy::default().threshold;
        let waiting = Pending {
            from: account,
            request,
            responses: ResponsePolicy::default(),
            due,
            requester: None,
        };
        responses.insert(name(number), waiting, now);
    }

    fn queued(responses: &PendingResponses) -> usize {
        responses.quotas.values().map(|quota| quota.order.len()).sum()
    }

    #[test]
    fn oldest_requests_are_evicted_at_the_limit() {
        let mut responses = PendingResponses::default();
        (0..PENDING_MAX + 10).for_each(|number| insert_request(&mut responses, number, Time::ZERO));
        assert_eq!(responses.waiting.len(), PENDING_MAX);
        assert!(
            !responses.waiting.contains_key(&name(9)) && responses.waiting.contains_key(&name(10))
        );
        insert_request(&mut responses, 0, Time::ZERO + ResponsePolicy::default().threshold);
        assert_eq!((responses.waiting.len(), queued(&responses)), (1, 1), "all others are late");
    }

    #[test]
    fn completed_requests_do_not_accumulate_behind_a_pending_one() {
        let mut responses = PendingResponses::default();
        insert_request(&mut responses, 0, Time::ZERO);
        for number in 1..5 * PENDING_MAX {
            insert_request(&mut responses, number, Time::ZERO);
            let reply = [PREFIX, b"shard0.", &name(number)].concat();
            assert!(responses.remove(name_of(&reply).unwrap()).is_some());
            assert!(queued(&responses) <= 2 * PENDING_MAX);
        }
        assert!(responses.waiting.contains_key(&name(0)));
    }

    #[test]
    fn requests_and_the_subscription_end_with_their_account() {
        let mut responses = PendingResponses::default();
        let subscription = SubscriptionId::at(7);
        responses.subscriptions.insert(AccountId::GLOBAL, subscription);
        (0..10).for_each(|number| insert_request(&mut responses, number, Time::ZERO));
        assert!(responses.remove_accounts(|account| account != AccountId::GLOBAL).is_empty());
        assert_eq!((responses.waiting.len(), queued(&responses)), (10, 10));
        assert_eq!(responses.remove_accounts(|_| true), [subscription]);
        assert_eq!((responses.waiting.len(), responses.quotas.len()), (0, 0));
    }

    #[test]
    fn a_response_is_forwarded_only_while_its_request_is_pending() {
        const EXPORTER: AccountId = AccountId(5);
        let single = ResponsePolicy::default();
        let streamed = ResponsePolicy { is_streamed: true, ..single };
        let early = Time::ZERO;
        let late = early + single.threshold;
        // The expectation is whether the response is forwarded, and whether the request stays
        // pending.
        for (case, policy, from, is_empty, at, is_imported, expected) in [
            ("single", single, EXPORTER, false, early, true, (true, false)),
            ("streamed", streamed, EXPORTER, false, early, true, (true, true)),
            ("end of stream", streamed, EXPORTER, true, early, true, (true, false)),
            ("late", streamed, EXPORTER, false, late, true, (false, false)),
            ("revoked", streamed, EXPORTER, false, early, false, (false, false)),
            ("wrong account", single, AccountId(6), false, early, true, (false, true)),
        ] {
            let mut responses = PendingResponses::default();
            let secrets = &mut Secrets::simulated(1);
            assert!(responses.first_subscription(EXPORTER, secrets).is_some());
            responses.subscriptions.insert(EXPORTER, SubscriptionId::at(0));
            assert!(responses.first_subscription(EXPORTER, secrets).is_none());
            let message = crate::imports::test_request("a");
            let request = ImportedRequest::of(&message, message.reply.unwrap());
            let (name, _) = responses.register((EXPORTER, policy), request, None, early, secrets);
            let subject = responses.reply_subject(name);
            let sent = responses.on_response((from, &subject), is_empty, at, |_| is_imported);
            assert_eq!(
                (sent.is_some(), responses.responder_of(name).is_some()),
                expected,
                "{case}"
            );
        }
    }
}
