//! The implicit import of the JetStream API, which other servers serve in the system account.
//!
//! A request to `$JS.API.>` is republished in the system account with a generated reply subject.
//! Pull requests, consumer resets and direct gets stay in their account, where the servers that
//! host the stream subscribe.
//!
//! A request that arrives before the interest of its stream or consumer is retried a few times.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use auth::account::imports::ResponsePolicy;
use auth::permissions::Principal;
use base::api::{self, JsOp};
use base::ids::{AccountId, ConnSlot};
use base::subject::SubjectBuf;
use conn::Timer;
use conn::leaf::is_imported_by_peer;
use proto::headers;
use ring::{Time, Token};
use routing::router::{Delivery, Message, Origin};

use super::request_info::Disclosure;
use super::responses::ImportedRequest;
use crate::Engine;

/// Requests of one account that may wait for a retry.
const DEFERRED_MAX: usize = 1024;
/// The retry interval, and the maximum number of attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const ATTEMPTS_MAX: u32 = 6;
const PREFIX: &[u8] = b"$JS.API.";

/// A request to a stream or consumer whose interest has not arrived yet.
struct Deferred {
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
pub(crate) struct Imports {
    /// Ordered by retry time.
    deferred: VecDeque<(Time, Deferred)>,
    /// Deferred requests per account.
    counts: BTreeMap<AccountId, usize>,
}

/// Whether a subject is forwarded to the JetStream API in the system account.
///
/// Administrative requests are not: forwarding them would lend a tenant the system account's
/// rights.
pub(crate) fn is_imported(subject: &[u8]) -> bool {
    tenant_operation(subject).is_some_and(|op| !op.is_served_by_asset())
}

fn tenant_operation(subject: &[u8]) -> Option<JsOp> {
    api::resolve(AccountId::GLOBAL, subject)?.jetstream()
}

impl Engine {
    /// Whether a remote JetStream server handles this subject for the account.
    pub(crate) fn is_for_jetstream(&self, account: AccountId, subject: &[u8]) -> bool {
        account != AccountId::SYSTEM
            && self.options.accounts.get(account).jetstream
            && !self.jetstream_host.serves_api()
            && is_imported(subject)
    }

    /// Forwards a message to the JetStream API or to the services that its account imports.
    pub(crate) fn import(
        &mut self,
        slot: ConnSlot,
        wants_responders: bool,
        message: &Message<'_>,
    ) -> Delivery {
        if message.subject.first() != Some(&b'$') && !self.options.accounts.has_rules() {
            return Delivery::default();
        }
        if self.is_for_jetstream(message.account, message.subject) {
            return self.forward_to_jetstream(slot, message);
        }
        let leaf = self.sessions.get(slot).and_then(|session| session.state.leaf());
        if leaf.is_some_and(|it| is_imported_by_peer(it, message.account, message.subject)) {
            return Delivery::default();
        }
        self.request_services(Some(slot), wants_responders, message)
    }

    fn forward_to_jetstream(&mut self, slot: ConnSlot, message: &Message<'_>) -> Delivery {
        if let Some(publisher) = self.sessions.publisher_mut(slot) {
            // The repeated-publish fast path would skip the import.
            publisher.invalidate_publish_cache();
        }
        let subject = message.subject;
        self.record_trace_step(message.traced, |it| {
            it.service_event(AccountId::SYSTEM, subject, subject)
        });
        if message.traced.is_some_and(|it| it.is_trace_only) {
            return Delivery::default();
        }
        let reply = message.reply.map(|reply| {
            // No 503 on eviction: JetStream may have responded in the account itself.
            let forwarded = ImportedRequest { client: None, ..ImportedRequest::of(message, reply) };
            self.expect_response(AccountId::SYSTEM, ResponsePolicy::default(), forwarded)
        });
        let (header_len, body) =
            self.export_request(Some(slot), message, Disclosure::Client, headers::TRACE_DISABLED);
        let imported = Message {
            account: AccountId::SYSTEM,
            reply: reply.as_deref(),
            header_len: Some(header_len),
            body: &body,
            block: None,
            origin: Origin::Client { slot, echo: true },
            traced: None,
            ..*message
        };
        let delivery = self.deliver(self.links.token(slot), false, &imported);
        if let Some(reply) = reply.filter(|_| delivery.has_no_recipient()) {
            self.cancel_request(&reply);
        }
        self.backpressure.note_shards(delivery.shards);
        delivery
    }

    /// Handles a client's API request that is outside the scope of its account, and so has no
    /// subscriber. Returns whether it is one.
    ///
    /// As in nats-server, the system account gets an error and a tenant no response. A subscription
    /// in the system account would also receive the requests that servers forward for tenants.
    pub(crate) fn reject_out_of_scope(&mut self, message: &Message<'_>) -> bool {
        if !message.subject.starts_with(PREFIX) || !self.jetstream_host.serves_api() {
            return false;
        }
        if message.account != AccountId::SYSTEM {
            return api::resolve(AccountId::SYSTEM, message.subject).is_some();
        }
        let Some(op) = tenant_operation(message.subject) else { return false };
        if let Some(reply) = message.reply.filter(|_| message.traced.is_none()) {
            jetstream::reject_system_account(op, reply, self);
        }
        true
    }

    /// Schedules a retry for a request without responders. Returns whether it did.
    ///
    /// The response to a consumer creation and the consumer's interest travel on different routes,
    /// so a client's first pull can overtake the interest.
    pub(crate) fn defer(&mut self, slot: ConnSlot, message: &Message<'_>) -> bool {
        let jetstream = message.subject.starts_with(PREFIX)
            && self.options.accounts.get(message.account).jetstream
            && !self.options.has_standalone_jetstream()
            && (self.options.routes.enabled || self.options.jetstream.is_some());
        let Some(reply) = message.reply.filter(|_| jetstream) else { return false };
        if !tenant_operation(message.subject).is_some_and(JsOp::is_served_by_asset)
            || message.traced.is_some()
            || self.imports.counts.get(&message.account).is_some_and(|it| *it >= DEFERRED_MAX)
        {
            return false;
        }
        let deferred = Deferred {
            client: self.links.token(slot),
            account: message.account,
            subject: message.subject.into(),
            reply: reply.into(),
            header_len: message.header_len,
            body: message.body.into(),
            attempts: 1,
        };
        self.enqueue_deferred(deferred);
        true
    }

    fn enqueue_deferred(&mut self, deferred: Deferred) {
        let (due, client) = (self.now + RETRY_INTERVAL, deferred.client);
        *self.imports.counts.entry(deferred.account).or_default() += 1;
        self.imports.deferred.push_back((due, deferred));
        self.timers.schedule(due, client, Timer::Deferred);
    }

    /// Retries the deferred requests that are due.
    pub(crate) fn try_deferred(&mut self) {
        while let Some((due, _)) = self.imports.deferred.front()
            && *due <= self.now
            && let Some((_, mut deferred)) = self.imports.deferred.pop_front()
        {
            let Deferred { client, account, subject, reply, header_len, body, .. } = &deferred;
            self.imports.counts.entry(*account).and_modify(|count| *count -= 1);
            let slot = ConnSlot::of(*client);
            if !self.links.is_live(*client) {
                continue;
            }
            let message = Message {
                account: *account,
                subject,
                reply: Some(reply),
                header_len: *header_len,
                body,
                block: None,
                origin: Origin::Client { slot, echo: true },
                principal: Principal::User,
                traced: None,
            };
            let delivery = self.deliver(*client, false, &message);
            if !delivery.has_no_recipient() {
                continue;
            }
            if deferred.attempts < ATTEMPTS_MAX {
                deferred.attempts += 1;
                self.enqueue_deferred(deferred);
            } else {
                self.counters.unrouted_msgs += 1;
                self.send_no_responders(slot, *account, reply, subject);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        check("$JS.API.STREAM.DELETE.S.x", false);
        check("orders", false);
    }
}
