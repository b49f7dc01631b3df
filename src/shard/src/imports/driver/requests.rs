//! Republishes requests in the accounts that serve them.
//!
//! Say account B imports the service `price` from account A, and a client of B sends a request with
//! the reply subject `_INBOX.1`. We publish a copy of the request in A. The copy's reply subject is
//! a new subject that begins with `_R_.`, and we remember that it stands for `_INBOX.1` in B. A
//! header tells the service who is asking. `responses` handles the way back.
//!
//! A may import the service from a third account in turn, so a request follows a *chain* of
//! imports, one hop per account. A JetStream API request may be forwarded to the system account in
//! a similar way.

use std::sync::Arc;

use ringmesh_auth::account::crossing::{Crossing, Disclosure, Refusal};
use ringmesh_auth::account::imports::{ResponsePolicy, ServiceImport};
use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_auth::permissions::{Principal, Rule};
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::{self, Subject};
use ringmesh_conn::Timer;
use ringmesh_conn::leaf::is_imported_by_peer;
use ringmesh_proto::encode::Violation;
use ringmesh_proto::headers;
use ringmesh_routing::router::{Delivery, Message, Origin};

use crate::drivers::Pipeline;
use crate::imports::jetstream_import::{OutOfScope, Retry};
use crate::imports::request_info::RequestInfo;
use crate::imports::responses::ImportedRequest;
use crate::imports::rules::ImportRules;
use crate::imports::service_import::{Hop, ServiceChain, origin_in_exporter};
use crate::pipeline::NO_PUBLISHER;

/// A request that is being forwarded to services.
struct Request<'a> {
    /// The requester; `None` for an advisory or a republished message.
    slot: Option<ConnSlot>,
    message: &'a Message<'a>,
    /// The client has enabled `no_responders`.
    wants_responders: bool,
}

impl Pipeline<'_> {
    /// Forwards a message to the JetStream API or to the services that its account imports.
    /// Returns `None` only if neither can apply to its subject.
    #[inline(never)]
    pub(crate) fn import(
        &mut self,
        slot: ConnSlot,
        wants_responders: bool,
        message: &Message<'_>,
    ) -> Option<Delivery> {
        // JetStream's subjects begin with `$`, and need no configured import.
        let may_match = message.subject.starts_with(b"$")
            || ImportRules::of(&self.cx.options).imports_service(message.account, message.subject);
        may_match.then(|| self.import_matching(slot, wants_responders, message))
    }

    fn import_matching(
        &mut self,
        slot: ConnSlot,
        wants_responders: bool,
        message: &Message<'_>,
    ) -> Delivery {
        // A redirected message is a second copy, meant only for a queue group. The service has
        // already got the first copy.
        if message.origin.is_redirected() {
            return Delivery::default();
        }
        let serves_api = self.services.jetstream_host.serves_api();
        if ImportRules::of(&self.cx.options).is_for_jetstream(
            message.account,
            message.subject,
            serves_api,
        ) {
            // Ringmesh servers take the request in its own account. A copy in the system account
            // would make the nats-servers behind a gateway execute it as well.
            let Message { account, subject, .. } = *message;
            if self.cx.options.has_gateways()
                && self.routing.router.has_interest_in(
                    account,
                    subject,
                    Some(subject::API_QUEUE.as_bytes()),
                )
            {
                return Delivery::default();
            }
            return self.forward_to_jetstream(slot, message);
        }
        let leaf = self.conns.sessions.get(slot).and_then(|session| session.state.leaf());
        // A leaf node that shares our JetStream has already applied the imports to its JetStream
        // requests. Applying them again would execute such a request twice.
        if leaf.is_some_and(|leaf| is_imported_by_peer(leaf, message.account, message.subject)) {
            return Delivery::default();
        }
        self.request_services(Some(slot), wants_responders, message)
    }

    fn forward_to_jetstream(&mut self, slot: ConnSlot, message: &Message<'_>) -> Delivery {
        let subject = message.subject;
        self.trace_recorder().record_trace_step(message.traced, |cx| {
            cx.service_event(AccountId::SYSTEM, subject, subject)
        });
        if message.traced.is_some_and(|traced| traced.is_trace_only) {
            return Delivery::default();
        }
        let reply = message.reply.map(|reply| {
            // We remember the reply subject until the response arrives. Do not remember the client
            // with it, or the client would get "no responders" if the entry is evicted. JetStream
            // may already have responded directly in the client's account.
            let forwarded = ImportedRequest { client: None, ..ImportedRequest::of(message, reply) };
            self.expect_response(AccountId::SYSTEM, ResponsePolicy::default(), forwarded)
        });
        let (header_len, body) = RequestInfo::new(
            &self.conns.sessions,
            &self.cx.options,
            self.cx.clocks(),
        )
        .export(Some(slot), message, Disclosure::Client, headers::TRACE_DISABLED);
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
        let delivery = self.deliver(self.conns.links.token(slot), false, &imported);
        if let Some(reply) = reply
            && delivery.has_no_recipient()
        {
            self.cancel_request(&reply);
        }
        self.flow.backpressure.note_shards(delivery.shards);
        delivery
    }

    /// Handles an API request that the client's account may not make, because the operation is only
    /// for tenants or only for the system account. Returns whether the message is such a request.
    pub(crate) fn reject_out_of_scope(&mut self, message: &Message<'_>) -> bool {
        let Some(request) = OutOfScope::of(message.account, message.subject) else { return false };
        if !self.services.jetstream_host.serves_api() {
            return false;
        }
        if let OutOfScope::TenantOperation(op) = request
            && let Some(reply) = message.reply
            && message.traced.is_none()
        {
            self.publish_internal(&Message {
                account: AccountId::SYSTEM,
                subject: reply,
                reply: None,
                header_len: None,
                body: &crate::jetstream::system_account_rejection(op),
                block: None,
                origin: Origin::Internal,
                principal: Principal::Response,
                traced: None,
            });
        }
        true
    }

    /// Schedules a retry for a JetStream request without responders. Returns whether it did.
    ///
    /// The interest of a new consumer travels on another route than the response to its creation,
    /// so a client's first pull can arrive before that interest.
    pub(crate) fn defer(&mut self, slot: ConnSlot, message: &Message<'_>) -> bool {
        if !ImportRules::of(&self.cx.options)
            .may_overtake_interest(message.account, message.subject)
        {
            return false;
        }
        let client = self.conns.links.token(slot);
        let Some(due) = self.routing.imports.deferred.defer(client, message, self.cx.now) else {
            return false;
        };
        self.conns.timers.schedule(due, client, Timer::Deferred);
        true
    }

    /// Retries the deferred requests that are due.
    pub(crate) fn try_deferred(&mut self) {
        while let Some(request) = self.routing.imports.deferred.pop_due(self.cx.now) {
            let client = request.client();
            let message = request.message();
            // The request is finished if its client has closed, or if it reaches a recipient now.
            if !self.conns.links.is_live(client)
                || !self.deliver(client, false, &message).has_no_recipient()
            {
                continue;
            }
            match self.routing.imports.deferred.retry(request, self.cx.now) {
                Retry::At(due) => self.conns.timers.schedule(due, client, Timer::Deferred),
                Retry::GiveUp(request) => {
                    self.telemetry.counters.unrouted_msgs += 1;
                    let Message { account, subject, reply, .. } = request.message();
                    if let Some(reply) = reply {
                        self.responder().send_no_responders(
                            ConnSlot::of(client),
                            account,
                            reply,
                            subject,
                        );
                    }
                }
            }
        }
    }

    /// Forwards a message to every imported service that matches its subject.
    #[cold]
    fn request_services(
        &mut self,
        slot: Option<ConnSlot>,
        wants_responders: bool,
        message: &Message<'_>,
    ) -> Delivery {
        let mut all = Delivery::default();
        if self.cx.options.accounts.get(message.account).services.is_empty() {
            return all;
        }
        let accounts = Arc::clone(&self.cx.options.accounts);
        let serves_api = self.services.jetstream_host.serves_api();
        let subject = ImportRules::of(&self.cx.options).subject_for_imports(message, serves_api);
        let first = Hop { account: message.account, subject, traced: message.traced };
        let mut chain = ServiceChain::new(&accounts, first);
        let request = Request { slot, message, wants_responders };
        while let Some(hop) = chain.next_hop() {
            for service in &accounts.get(hop.account).services {
                let crossing = match chain.apply(&hop, service, message.headers()) {
                    Ok(crossing) => crossing,
                    Err(Refusal::NotImported) => continue,
                    Err(Refusal::OutOfBounds) => {
                        self.cx.log_withheld(hop.account, &hop.subject, Rule::SubjectBounds);
                        continue;
                    }
                    Err(Refusal::ExceedsImports) => {
                        if let Some(slot) = slot {
                            self.recorder().log_rule(slot, message.subject, Rule::BeyondImport);
                        } else {
                            self.recorder().log_stream_rule(
                                message.account,
                                message.subject,
                                Rule::BeyondImport,
                            );
                        }
                        // Tell a client, but not a leaf node, which would disconnect on the error.
                        if let Some(slot) = slot
                            && !self
                                .conns
                                .sessions
                                .get(slot)
                                .is_some_and(|session| session.kind.is_leaf())
                        {
                            self.responder().deny(slot, Violation::Publish(message.subject), b"");
                        }
                        continue;
                    }
                };
                let exporter = crossing.exporter();
                let mapped = self.cx.map_in(exporter, crossing.subject());
                let wanted = mapped.unwrap_or_else(|| crossing.subject().into());
                if let Some(slot) = slot {
                    if Namespace::of(exporter, &wanted).is_api()
                        && !self.authorizer().may_use_api_alias(slot, message)
                    {
                        self.recorder().log_rule(slot, message.subject, Rule::AliasedResponse);
                        continue;
                    }
                    self.conns.note_pull(slot, &wanted, message);
                } else if Namespace::of(exporter, &wanted) != Namespace::Application {
                    // A tenant chooses where its stream republishes to, and no user's permissions
                    // apply. The import must not turn that into a call of the exporter's APIs.
                    self.recorder().log_stream_rule(
                        message.account,
                        message.subject,
                        Rule::ApiRepublish,
                    );
                    continue;
                }
                all.add(&self.publish_request(&request, &hop, service, &crossing, &wanted));
                let traced = if service.allow_trace { hop.traced } else { None };
                chain.follow(Hop { account: exporter, subject: wanted, traced });
            }
        }
        if slot.is_some() {
            self.flow.backpressure.note_shards(all.shards);
        }
        all
    }

    /// Forwards an advisory or a republished message to the services that its account imports.
    ///
    /// Push deliveries and dead letters have the same principal, but are not forwarded. They differ
    /// by having a reply subject, through which the service's response would acknowledge them.
    #[inline]
    pub(crate) fn export_from_jetstream(&mut self, message: &Message<'_>) -> Delivery {
        let Message { account, subject, principal, reply, .. } = *message;
        if principal == Principal::Delivery
            && reply.is_none()
            && ImportRules::of(&self.cx.options).imports_service(account, subject)
            && principal.may_address(account, subject)
        {
            self.request_services(None, false, message)
        } else {
            Delivery::default()
        }
    }

    /// Publishes a request in the exporting account, whose mappings have chosen `subject`.
    fn publish_request(
        &mut self,
        request: &Request<'_>,
        hop: &Hop,
        service: &ServiceImport,
        crossing: &Crossing,
        subject: &Subject,
    ) -> Delivery {
        let Request { slot, message, wants_responders } = *request;
        let exporter = crossing.exporter();
        self.trace_recorder()
            .record_trace_step(hop.traced, |cx| cx.service_event(exporter, &hop.subject, subject));
        let traced = if service.allow_trace { hop.traced } else { None };
        // A trace-only message must reach no subscriber. If the trace may not continue in the
        // exporter's account, the copy would be an ordinary message there, so we publish none.
        if traced.is_none() && message.traced.is_some_and(|traced| traced.is_trace_only) {
            return Delivery::default();
        }
        // The exporter's trace events must reach the requester's `Nats-Trace-Dest`, which is in
        // another account. So we treat that subject like a reply subject with many responses, and
        // give the exporter an `_R_.` subject for it.
        let dest = traced.and_then(|_| headers::trace_dest(message.headers()));
        let dest = dest.filter(|dest| subject::is_valid_literal(dest));
        let dest = dest.and_then(|dest| Subject::parse(dest).ok()).map(|dest| {
            let responses = ResponsePolicy { is_streamed: true, ..ResponsePolicy::default() };
            let request = ImportedRequest { client: None, ..ImportedRequest::of(message, dest) };
            self.expect_response(exporter, responses, request)
        });
        let dest = dest.as_deref().map_or(headers::TRACE_DISABLED, Subject::as_bytes);
        let (header_len, body) = RequestInfo::new(
            &self.conns.sessions,
            &self.cx.options,
            self.cx.clocks(),
        )
        .export(slot, message, crossing.disclosure(), dest);
        let mut reply = message.reply.map(|reply| {
            let request = ImportedRequest::of(message, reply);
            let payload = &message.body[message.headers().len()..];
            self.expect_service_response((exporter, subject), payload, service.responses, request)
        });
        if let Some(slot) = slot
            && service.latency.is_some()
        {
            reply = self.measure_request((slot, message), (exporter, service), reply);
        }
        // A subscriber in the client's own account also counts as a responder.
        let needs_responder =
            wants_responders && !self.routing.router.has_interest(message.account, message.subject);
        let hub = slot.and_then(|slot| self.conns.links.at(slot)?.kind.leaf()?.hub_cluster.clone());
        let origin =
            slot.map_or(Origin::Internal, |slot| origin_in_exporter(slot, message, hub.as_deref()));
        let forwarded = Message {
            account: exporter,
            subject,
            reply: reply.as_deref(),
            header_len: Some(header_len),
            body: &body,
            block: None,
            origin,
            principal: if slot.is_some() { Principal::User } else { message.principal },
            traced,
        };
        let publisher = slot.map_or(NO_PUBLISHER, |slot| self.conns.links.token(slot));
        let delivery = self.deliver(publisher, needs_responder, &forwarded);
        // If this is an MQTT message with QoS 1 or 2, the exporter's MQTT stream needs it too.
        // A republished message may only have inherited the header that states the QoS.
        if slot.is_some() {
            crate::protocols::mqtt::store_imported(self, &forwarded);
        }
        if let Some(reply) = reply
            && delivery.has_no_recipient()
        {
            self.cancel_request(&reply);
        }
        delivery
    }
}
