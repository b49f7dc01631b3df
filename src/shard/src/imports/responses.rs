//! Responses from imported services.
//!
//! A service cannot publish to the requester's inbox, which is in another account. So a request
//! that leaves its account gets a generated reply subject, `_R_.<shard>.<request>`. Both tokens are
//! random *names* of six characters. `PendingResponses` maps the request's name back to the
//! requester's account and inbox.
//!
//! Each shard receives the responses through one wildcard subscription per responding account,
//! `_R_.<shard>.>`. JetStream pull requests are the exception; see [`pulls`](super::pulls). A
//! request ends with its first response, unless the export allows a stream of responses. Such a
//! stream ends with an empty message, or when the export's response threshold passes without a
//! response.
//!
//! Bounds: an importer's pending requests have a limit in bytes. At that limit, the oldest request
//! to the exporter that holds the most is *evicted*, and its client gets status 503. A service that
//! never responds therefore affects neither other importers nor requests to other exporters.

use std::collections::BTreeMap;

use ringmesh_auth::account::imports::ResponsePolicy;
use ringmesh_auth::permissions::Principal;
use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_base::ids::{AccountId, ConnSlot, SubscriptionId};
use ringmesh_base::pool::Holding;
use ringmesh_base::secrets::Secrets;
use ringmesh_base::subject::{Subject, SubjectBuf};
use ringmesh_ring::{Time, Token};
use ringmesh_routing::router::{Delivered, Message};

use super::pulls::{ImportedPulls, consumer_of};

/// The estimated size of a pending request, excluding its subject and reply subject.
const PENDING_BYTES: usize = 256;
/// How many old requests a new request removes. Removing a million at once would stall the shard.
const REMOVAL_STEP: usize = 64;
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
    /// A tree, because a hash table with millions of entries would stall the shard when it grows.
    waiting: BTreeMap<Name, Pending>,
    /// Usage by requesting account.
    importers: BTreeMap<AccountId, Usage>,
    /// The number of the latest request.
    last: u64,
    /// How many calls that forward a response are currently nested.
    depth: u8,
    /// The pending requests that are pulls.
    pub(super) pulls: ImportedPulls,
}

/// The pending requests of one importer.
struct Usage {
    memory: Holding,
    exporters: BTreeMap<AccountId, Backlog>,
}

/// The pending requests from one account to another.
#[derive(Default)]
struct Backlog {
    /// The requests by number, so the oldest is first.
    order: BTreeMap<u64, Name>,
    bytes: usize,
    /// When all of the requests will have timed out.
    due: Time,
}

struct Pending {
    number: u64,
    /// The responding account.
    from: AccountId,
    request: ImportedRequest,
    responses: ResponsePolicy,
    due: Time,
    /// The client to notify if the request is evicted.
    requester: Option<Token>,
}

impl Pending {
    fn bytes(&self) -> usize {
        PENDING_BYTES + self.request.subject.len() + self.request.reply.len()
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
        let mut ended = Vec::new();
        for (importer, usage) in &self.importers {
            for (exporter, backlog) in &usage.exporters {
                if has_left(*importer) || has_left(*exporter) {
                    ended.extend(backlog.order.values().copied());
                }
            }
        }
        for name in ended {
            self.remove(name);
        }
        self.importers.retain(|_, usage| {
            usage.exporters.retain(|_, backlog| !backlog.order.is_empty());
            !usage.exporters.is_empty()
        });
        let left: Vec<_> = self.subscriptions.keys().copied().filter(|id| has_left(*id)).collect();
        left.iter().filter_map(|account| self.subscriptions.remove(account)).collect()
    }

    /// Removes requests while an importer's memory is full. Returns the requests that had
    /// not timed out, each with the client that must get status 503, if any.
    pub(super) fn make_room(
        &mut self,
        importer: AccountId,
        now: Time,
    ) -> Vec<(Option<Token>, ImportedRequest)> {
        let mut evicted = Vec::new();
        for _ in 0..REMOVAL_STEP {
            let full = self.importers.get(&importer).filter(|usage| usage.memory.is_full());
            let Some(usage) = full else { break };
            // A backlog that has timed out goes first, because nothing else removes it while its
            // exporter gets no new request.
            let backlogs = usage.exporters.values().filter(|backlog| backlog.bytes > 0);
            let chosen = backlogs.max_by_key(|backlog| (backlog.due <= now, backlog.bytes));
            let name = chosen.and_then(|backlog| backlog.order.values().next());
            let name = *name.expect("a full importer has a request");
            let oldest = self.remove(name).expect("a backlog lists pending requests");
            if oldest.due > now {
                evicted.push((oldest.requester, oldest.request));
            }
        }
        evicted
    }

    /// Adds a request that expects responses from an account, and returns its name. Call
    /// [`make_room`](Self::make_room) first. `memory` gives the holding for a new importer.
    pub(super) fn register(
        &mut self,
        (from, responses): (AccountId, ResponsePolicy),
        request: ImportedRequest,
        requester: Option<Token>,
        now: Time,
        secrets: &mut Secrets,
        memory: impl FnOnce() -> Holding,
    ) -> Name {
        self.expire(request.account, from, now);
        // Among a million pending requests, one name in 57,000 is taken.
        let mut name = random_name(secrets);
        while self.waiting.contains_key(&name) {
            name = random_name(secrets);
        }
        self.last += 1;
        let due = now + responses.threshold;
        let pending = Pending { number: self.last, from, request, responses, due, requester };
        let usage = self
            .importers
            .entry(pending.request.account)
            .or_insert_with(|| Usage { memory: memory(), exporters: BTreeMap::new() });
        let backlog = usage.exporters.entry(from).or_default();
        backlog.order.insert(pending.number, name);
        backlog.due = backlog.due.max(due);
        backlog.bytes += pending.bytes();
        usage.memory.add(pending.bytes());
        self.waiting.insert(name, pending);
        name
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
        let ImportedRequest { account, ref reply, .. } = waiting.request;
        let destination = (!is_late).then(|| Destination { name, account, reply: reply.clone() });
        if is_late || (is_empty && !is_pull) || !waiting.responses.is_streamed {
            self.remove(name);
        } else {
            self.extend_timeout(name, now);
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

    /// Removes the oldest requests between two accounts, if they have timed out.
    fn expire(&mut self, importer: AccountId, exporter: AccountId, now: Time) {
        for _ in 0..REMOVAL_STEP {
            let backlog =
                self.importers.get(&importer).and_then(|usage| usage.exporters.get(&exporter));
            let oldest = backlog.and_then(|backlog| backlog.order.values().next().copied());
            let Some(name) = oldest.filter(|name| !self.is_pending(*name, now)) else { break };
            self.remove(name);
        }
    }

    /// Restarts a request's timeout, and makes the request the newest of its backlog. A pull that
    /// is renewed for days would otherwise keep `expire` from reaching the requests behind it.
    fn extend_timeout(&mut self, name: Name, now: Time) {
        let waiting = self.waiting.get_mut(&name).expect("the request is pending");
        let usage = self.importers.get_mut(&waiting.request.account).expect("it was charged");
        let backlog = usage.exporters.get_mut(&waiting.from).expect("it was charged");
        backlog.order.remove(&waiting.number);
        self.last += 1;
        waiting.number = self.last;
        waiting.due = now + waiting.responses.threshold;
        backlog.order.insert(waiting.number, name);
        backlog.due = backlog.due.max(waiting.due);
    }

    fn remove(&mut self, name: Name) -> Option<Pending> {
        let waiting = self.waiting.remove(&name)?;
        self.pulls.remove(&waiting.request, name);
        let usage = self.importers.get_mut(&waiting.request.account).expect("it was charged");
        let backlog = usage.exporters.get_mut(&waiting.from).expect("it was charged");
        backlog.order.remove(&waiting.number);
        backlog.bytes -= waiting.bytes();
        usage.memory.release(waiting.bytes());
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
                && consumer_of(&other.request) == consumer_of(request)
        };
        let name = self
            .pulls
            .with_reply_of(request)
            .find(|name| self.waiting.get(name).is_some_and(is_same))?;
        self.extend_timeout(name, now);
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

    /// Registers requests to an exporter, with room for 100. Returns their names, and how many
    /// requests they have evicted.
    fn send(
        responses: &mut PendingResponses,
        exporter: u16,
        count: usize,
        now: Time,
    ) -> (Vec<Name>, usize) {
        let secrets = &mut Secrets::simulated(responses.last);
        let subject = || Subject::from_static("a").into();
        let account = AccountId::GLOBAL;
        let mut names = Vec::new();
        let mut evicted = 0;
        for _ in 0..count {
            let request =
                ImportedRequest { account, subject: subject(), reply: subject(), client: None };
            evicted += responses.make_room(account, now).len();
            let memory = || Holding::alone(100 * (PENDING_BYTES + 2));
            let from = (AccountId(exporter), ResponsePolicy::default());
            names.push(responses.register(from, request, None, now, secrets, memory));
        }
        (names, evicted)
    }

    #[test]
    fn the_oldest_requests_of_the_largest_backlog_are_evicted() {
        let mut responses = PendingResponses::default();
        let (few, _) = send(&mut responses, 5, 10, Time::ZERO);
        let (many, evicted) = send(&mut responses, 6, 100, Time::ZERO);
        assert_eq!((evicted, responses.waiting.len()), (10, 100));
        assert!(responses.make_room(AccountId(9), Time::ZERO).is_empty(), "another importer");
        assert!(few.iter().chain(&many[10..]).all(|name| responses.is_pending(*name, Time::ZERO)));
    }

    #[test]
    fn requests_that_have_timed_out_make_room_first() {
        let mut responses = PendingResponses::default();
        let threshold = ResponsePolicy::default().threshold;
        send(&mut responses, 5, 10, Time::ZERO);
        assert_eq!(send(&mut responses, 6, 100, Time::ZERO + threshold).1, 0);
        send(&mut responses, 6, 2, Time::ZERO + 2 * threshold);
        assert_eq!(responses.waiting.len(), 2);
    }

    #[test]
    fn requests_time_out_behind_a_request_that_is_renewed() {
        let mut responses = PendingResponses::default();
        let later = Time::ZERO + ResponsePolicy::default().threshold;
        let (names, _) = send(&mut responses, 5, 10, Time::ZERO);
        responses.extend_timeout(names[0], later);
        send(&mut responses, 5, 1, later);
        assert!(responses.waiting.len() == 2 && responses.is_pending(names[0], later));
    }

    #[test]
    fn requests_and_the_subscription_end_with_their_account() {
        let mut responses = PendingResponses::default();
        let subscription = SubscriptionId::at(7);
        responses.subscriptions.insert(AccountId::GLOBAL, subscription);
        send(&mut responses, AccountId::GLOBAL.0, 10, Time::ZERO);
        assert!(responses.remove_accounts(|account| account != AccountId::GLOBAL).is_empty());
        assert_eq!(responses.waiting.len(), 10);
        assert_eq!(responses.remove_accounts(|_| true), [subscription]);
        assert_eq!((responses.waiting.len(), responses.importers.len()), (0, 0));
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
            let name = responses.register(
                (EXPORTER, policy),
                request,
                None,
                early,
                secrets,
                Holding::default,
            );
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
