//! Responses from imported services.
//!
//! A request that leaves its account gets a generated reply subject, `_R_.<shard>.<request>`, which
//! maps the response back to the requester.
//!
//! One wildcard subscription per shard receives the responses. Pull requests are the exception; see
//! [`pulls`](super::pulls).
//!
//! Bounds: pending requests are limited per importer and exporter. At the limit the oldest request
//! of that pair fails with status 503; other accounts are not affected.

use std::collections::{BTreeMap, VecDeque};

use auth::account::imports::ResponsePolicy;
use auth::permissions::Principal;
use auth::permissions::namespace::Namespace;
use base::ids::{AccountId, ConnSlot};
use base::subject::{Subject, SubjectBuf};
use foldhash::quality::FixedState;
use hashbrown::HashMap;
use ring::{Time, Token};
use routing::router::{Delivered, InterestKey, Message, Origin, WITH_CRLF};

use super::latency::is_tracked;
use super::latency_metric::Status;
use super::pulls::{self, ImportedPulls};
use crate::Engine;

/// Pending requests from one account to another, per shard.
const PENDING_MAX: usize = 16_384;
/// Bytes of their subjects and reply subjects.
const PENDING_BYTES_MAX: usize = 8 << 20;
/// Nested forwards of one response. A request can name a pending request's reply subject as its own,
/// and each link of such a chain is a level of recursion.
const DEPTH_MAX: u8 = 16;
/// The internal subscription id for responses.
pub(crate) const RESPONSES: u32 = WITH_CRLF - 1;

/// The reserved prefix of generated reply subjects.
const PREFIX: &[u8] = b"_R_.";
const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// A random token that identifies a request or a shard.
pub(super) type Name = [u8; 6];

/// Requests that await a response.
#[derive(Default)]
pub(crate) struct PendingResponses {
    /// This shard's token in reply subjects, generated on first use.
    shard: Option<Name>,
    /// Accounts in which this shard subscribes to responses.
    subscribed_in: Vec<AccountId>,
    waiting: HashMap<Name, Pending, FixedState>,
    /// Usage by requesting and responding account.
    quotas: BTreeMap<(AccountId, AccountId), Quota>,
    /// Calls of [`Engine::forward_response`] on the stack.
    depth: u8,
    /// The pull requests among them.
    pub(super) pulls: ImportedPulls,
}

/// The pending requests from one account to another.
#[derive(Default)]
struct Quota {
    /// Oldest first. Some may already have their response.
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
    /// The connection of this shard that sent it.
    pub(crate) client: Option<ConnSlot>,
}

impl ImportedRequest {
    /// Describes a request whose responses go to `reply`.
    pub(crate) fn of(message: &Message<'_>, reply: &Subject) -> Self {
        let (account, subject) = (message.account, message.subject.into());
        Self { account, subject, reply: reply.into(), client: message.origin.client() }
    }
}

impl PendingResponses {
    /// Adds a request. Returns the unexpired requests of the same accounts that it evicts.
    fn insert(&mut self, name: Name, request: Pending, now: Time) -> Vec<Pending> {
        self.remove(name);
        let quota = self.quotas.entry(request.accounts()).or_default();
        let is_ours = |it: &&Pending| it.accounts() == request.accounts();
        let mut evicted = Vec::new();
        while let Some(oldest) = quota.order.front() {
            if let Some(waiting) = self.waiting.get(oldest).filter(is_ours) {
                let is_full = quota.count >= PENDING_MAX || quota.bytes >= PENDING_BYTES_MAX;
                if waiting.due > now && !is_full {
                    break;
                }
                quota.count -= 1;
                quota.bytes -= waiting.bytes();
                self.pulls.remove(&waiting.request, *oldest);
                evicted.extend(self.waiting.remove(oldest).filter(|it| it.due > now));
            }
            quota.order.pop_front();
        }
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
    /// the tokens of this shard and of that request.
    fn renew_pull(
        &mut self,
        from: AccountId,
        responses: ResponsePolicy,
        request: &ImportedRequest,
        now: Time,
    ) -> Option<(Name, Name)> {
        let shard = self.shard.filter(|_| responses.is_streamed)?;
        let is_same = |it: &Pending| {
            it.from == from && it.responses == responses && it.request.subject == request.subject
        };
        let mut names = self.pulls.with_reply_of(request);
        let name = names.find(|name| self.waiting.get(name).is_some_and(is_same))?;
        self.waiting.get_mut(&name)?.due = now + responses.threshold;
        Some((shard, name))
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

impl Engine {
    /// Registers a request for `subject` of a service. Returns its reply subject in that account.
    pub(super) fn expect_service_response(
        &mut self,
        (exporter, subject): (AccountId, &Subject),
        responses: ResponsePolicy,
        request: ImportedRequest,
    ) -> SubjectBuf {
        if pulls::is_pull(exporter, subject) {
            return self.expect_pulled_messages(exporter, responses, request);
        }
        let Some(batch) = jetstream::fast_batch_tokens(&request.reply).map(<[u8]>::to_vec) else {
            return self.expect_response(exporter, responses, request);
        };
        // Most messages of a fast batch get no response, so their eviction is not a failure.
        let request = ImportedRequest { client: None, ..request };
        let reply = self.expect_response(exporter, responses, request);
        SubjectBuf::new([reply.as_bytes(), &batch].concat()).unwrap_or(reply)
    }

    /// Registers a pull request. Clients repeat pulls on one inbox, and those share an entry, so
    /// that each does not add interest to the exporter's cluster.
    fn expect_pulled_messages(
        &mut self,
        exporter: AccountId,
        responses: ResponsePolicy,
        request: ImportedRequest,
    ) -> SubjectBuf {
        // The extra letter keeps the wildcard subscription from matching.
        let reply_of = |(shard, name): (Name, Name)| {
            SubjectBuf::new([PREFIX, &shard, b"p.", &name].concat())
                .expect("names are alphanumeric")
        };
        if let Some(names) = self.responses.renew_pull(exporter, responses, &request, self.now) {
            return reply_of(names);
        }
        let requester = (request.account, request.reply.clone());
        let (shard, name) = self.register_request(exporter, responses, request);
        let reply = reply_of((shard, name));
        self.watch_pull(requester, name, (exporter, &reply));
        reply
    }

    /// Registers a request and returns its reply subject in the responding account.
    pub(crate) fn expect_response(
        &mut self,
        from: AccountId,
        responses: ResponsePolicy,
        request: ImportedRequest,
    ) -> SubjectBuf {
        let (shard, name) = self.register_request(from, responses, request);
        SubjectBuf::new([PREFIX, &shard, b".", &name].concat()).expect("names are alphanumeric")
    }

    /// Removes a request without responders, identified by its generated reply subject.
    pub(crate) fn cancel_request(&mut self, reply: &[u8]) -> Option<ImportedRequest> {
        let name = name_of(reply)?;
        let exporter = self.responses.waiting.get(&name)?.from;
        self.finish_measurement((exporter, name), Status::NoResponders);
        self.end_request(name)
    }

    /// Removes a request.
    pub(super) fn end_request(&mut self, name: Name) -> Option<ImportedRequest> {
        let waiting = self.responses.remove(name)?;
        self.unsubscribe_ended_pulls();
        Some(waiting.request)
    }

    /// Returns the tokens of this shard and of the request.
    fn register_request(
        &mut self,
        from: AccountId,
        responses: ResponsePolicy,
        request: ImportedRequest,
    ) -> (Name, Name) {
        let shard = match self.responses.shard {
            Some(shard) => shard,
            None => self.random_name(),
        };
        self.responses.shard = Some(shard);
        if !self.responses.subscribed_in.contains(&from) {
            self.responses.subscribed_in.push(from);
            let subject = [PREFIX, &shard, b".>"].concat();
            let key = InterestKey::plain(from, &subject).expect("names are alphanumeric");
            self.announce(key, 1);
            self.subscribe_internal(RESPONSES, key);
        }
        let name = self.random_name();
        let due = self.now + responses.threshold;
        let requester = request.client.filter(|slot| self.wants_no_responders(*slot));
        let requester = requester.map(|slot| self.links.token(slot));
        let waiting = Pending { from, request, responses, due, requester };
        for Pending { request, requester, .. } in self.responses.insert(name, waiting, self.now) {
            if let Some(slot) = requester.filter(|it| self.links.is_live(*it)).map(ConnSlot::of) {
                self.send_no_responders(slot, request.account, &request.reply, &request.subject);
            }
        }
        self.unsubscribe_ended_pulls();
        (shard, name)
    }

    /// Forwards a response to the requester's account.
    pub(crate) fn forward_response(&mut self, response: &Delivered) {
        if self.responses.depth < DEPTH_MAX {
            self.responses.depth += 1;
            self.publish_response(response);
            self.responses.depth -= 1;
        }
    }

    fn publish_response(&mut self, response: &Delivered) {
        let Some(name) = name_of(&response.subject) else { return };
        let waiting = self.responses.waiting.get(&name);
        let Some(waiting) = waiting.filter(|it| it.from == response.account) else { return };
        // Each response extends the deadline, so a response stream could outlive its import.
        let is_revoked = waiting.responses.is_streamed && !self.is_still_imported(&waiting.request);
        let Some(waiting) = self.responses.waiting.get_mut(&name) else { return };
        // A consumer delivers for as long as it sees interest, so a pull lasts until that ends.
        // Nor does an empty message end it.
        let is_pull = self.responses.pulls.contains(&waiting.request, name);
        let is_late = (waiting.due <= self.now && !is_pull) || is_revoked;
        waiting.requester = None;
        waiting.due = self.now + waiting.responses.threshold;
        let ImportedRequest { account, reply, .. } = waiting.request.clone();
        if is_late || (response.body.is_empty() && !is_pull) || !waiting.responses.is_streamed {
            self.end_request(name);
        }
        if is_late {
            return;
        }
        // Only servers generate such a reply subject. Following it could chain through every
        // pending request.
        let next_reply =
            response.reply.as_deref().filter(|next_reply| !next_reply.starts_with(PREFIX));
        let next_reply = next_reply
            .and_then(|next_reply| self.reply_subject_for_response(response, account, next_reply));
        let body = [&response.body[..], b"\r\n"].concat();
        self.publish_internal(&Message {
            account,
            subject: &reply,
            reply: next_reply.as_deref(),
            header_len: Some(response.header_len).filter(|len| *len > 0),
            body: &body,
            block: None,
            origin: Origin::Internal,
            principal: if response.principal.may_be_stored()
                && !Namespace::of(account, &reply).is_mqtt()
            {
                Principal::Delivery
            } else {
                Principal::Response
            },
            traced: None,
        });
        if is_tracked(&response.subject) {
            self.measure_response((response.account, name));
        }
    }

    fn is_still_imported(&self, request: &ImportedRequest) -> bool {
        let is_imported = |subject: &[u8]| self.imports_service(request.account, subject);
        is_imported(&request.subject)
            || self.in_own_domain(&request.subject).is_some_and(|local| is_imported(&local))
    }

    /// Maps the reply subject of a response, so that the requester can reply to it.
    fn reply_subject_for_response(
        &mut self,
        response: &Delivered,
        requester: AccountId,
        next_reply: &[u8],
    ) -> Option<SubjectBuf> {
        let next_reply = Subject::new(next_reply).ok()?;
        // JetStream acknowledgement subjects pass unchanged.
        if next_reply.starts_with(b"$JS.ACK.") {
            return Some(next_reply.into());
        }
        let (account, subject) = (response.account, SubjectBuf::new(&*response.subject).ok()?);
        let request = ImportedRequest { account, subject, reply: next_reply.into(), client: None };
        Some(self.expect_response(requester, ResponsePolicy::default(), request))
    }

    fn random_name(&mut self) -> Name {
        std::array::from_fn(|_| DIGITS[self.random.usize(..DIGITS.len())])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: usize) -> Name {
        let digits = format!("{number:06}");
        *digits.as_bytes().first_chunk().unwrap()
    }

    fn insert_request(responses: &mut PendingResponses, number: usize, now: Time) {
        let (account, reply) = (AccountId::GLOBAL, Subject::from_static("a").into());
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
}
