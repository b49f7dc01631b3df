//! Service imports.
//!
//! A message that matches an import is republished in the exporting account, where it may match
//! another import. Each import applies at most once per message, which prevents cycles.

use std::sync::Arc;

use super::request_info::Disclosure;
use super::responses::ImportedRequest;
use crate::auth::account::imports::{ResponsePolicy, ServiceImport};
use crate::auth::permissions::Principal;
use crate::base::ids::{AccountId, ConnSlot};
use crate::base::subject::{self, Subject, SubjectBuf};
use crate::proto::encode::Violation;
use crate::proto::headers;
use crate::routing::router::{Delivery, Message, Origin, Traced};
use crate::shard::Engine;

/// A request that is being forwarded to services.
struct Request<'a> {
    slot: ConnSlot,
    message: &'a Message<'a>,
    /// The client has enabled `no_responders`.
    wants_responders: bool,
    /// The trace, unless an earlier import in the chain does not allow tracing.
    traced: Option<Traced>,
}

impl Engine {
    /// Forwards a message to every imported service that matches its subject.
    #[cold]
    pub(crate) fn request_services(
        &mut self,
        slot: ConnSlot,
        wants_responders: bool,
        message: &Message<'_>,
    ) -> Delivery {
        let mut all = Delivery::default();
        if self.options.accounts.get(message.account).services.is_empty() {
            return all;
        }
        let accounts = Arc::clone(&self.options.accounts);
        let mut used: Vec<&Arc<ServiceImport>> = Vec::new();
        let mut next = vec![(message.account, SubjectBuf::from(message.subject), message.traced)];
        while let Some((account, subject, traced)) = next.pop() {
            let request = Request { slot, message, wants_responders, traced };
            for service in &accounts.get(account).services {
                if used.iter().any(|other| Arc::ptr_eq(other, service)) {
                    continue;
                }
                let Some(wanted) = service.request(&subject) else { continue };
                let Some(exporter) = accounts.find(service.exporter.as_bytes()) else { continue };
                used.push(service);
                if !self.stays_within_imports(
                    account,
                    &service.exporter,
                    &wanted,
                    message.headers(),
                ) {
                    // A leaf node would disconnect on the error.
                    if !self.sessions.get(slot).is_some_and(|it| it.kind.is_leaf()) {
                        self.deny(slot, Violation::Publish(message.subject), b"");
                    }
                    continue;
                }
                let wanted = self.map_in(exporter, &wanted).unwrap_or(wanted);
                all.add(&self.publish_request(&request, account, service, exporter, &wanted));
                next.push((exporter, wanted, traced.filter(|_| service.allow_trace)));
            }
        }
        if !used.is_empty()
            && let Some(publisher) = self.sessions.publisher_mut(slot)
        {
            // The repeated-publish fast path would skip the imports.
            publisher.invalidate_publish_cache();
        }
        self.backpressure.note_shards(all.shards);
        all
    }

    /// A subject in the exporting account that forwards trace events to the requester's
    /// destination.
    fn trace_dest_in(
        &mut self,
        exporter: AccountId,
        message: &Message<'_>,
        traced: Option<Traced>,
    ) -> Option<SubjectBuf> {
        let dest = traced.and_then(|_| headers::trace_dest(message.headers()));
        let dest = Subject::parse(dest.filter(|dest| subject::is_valid_literal(dest))?).ok()?;
        let responses = ResponsePolicy { is_streamed: true, ..ResponsePolicy::default() };
        Some(self.expect_response(
            exporter,
            responses,
            ImportedRequest { client: None, ..ImportedRequest::of(message, dest) },
        ))
    }

    /// Publishes a request in the exporting account.
    fn publish_request(
        &mut self,
        request: &Request<'_>,
        importer: AccountId,
        service: &ServiceImport,
        exporter: AccountId,
        subject: &Subject,
    ) -> Delivery {
        let Request { slot, message, wants_responders, traced } = *request;
        self.record_trace_step(traced, |it| it.service_event(exporter, message.subject, subject));
        let traced = traced.filter(|_| service.allow_trace);
        if traced.is_none() && message.traced.is_some_and(|it| it.is_trace_only) {
            return Delivery::default();
        }
        let disclosure = if service.shares_client_info {
            Disclosure::Client
        } else {
            Disclosure::Account { by: importer }
        };
        let dest = self.trace_dest_in(exporter, message, traced);
        let dest = dest.as_deref().map_or(headers::TRACE_DISABLED, Subject::as_bytes);
        let (header_len, body) = self.export_request(slot, message, disclosure, dest);
        let reply = message.reply.map(|reply| {
            self.expect_response(exporter, service.responses, ImportedRequest::of(message, reply))
        });
        // A subscriber in the client's own account also counts as a responder.
        let needs_responder =
            wants_responders && !self.router.has_interest(message.account, message.subject);
        let forwarded = Message {
            account: exporter,
            subject,
            reply: reply.as_deref(),
            header_len: Some(header_len),
            body: &body,
            block: None,
            origin: Origin::Client { slot, echo: true },
            principal: Principal::User,
            traced,
        };
        let delivery = self.deliver(self.links.token(slot), needs_responder, &forwarded);
        if let Some(reply) = reply.filter(|_| delivery.has_no_recipient()) {
            self.responses.cancel(&reply);
        }
        delivery
    }
}
