//! Service imports.
//!
//! A message that matches an import is republished in the exporting account, where it may match
//! another import. Each import applies at most once per message, which prevents cycles.

use std::borrow::Cow;
use std::sync::Arc;

use auth::account::imports::{ResponsePolicy, ServiceImport};
use auth::permissions::{Principal, namespace};
use base::ids::{AccountId, ConnSlot};
use base::subject::{self, Name, Subject, SubjectBuf};
use proto::encode::Violation;
use proto::headers;
use routing::router::{Delivery, Message, Origin, Provenance, Traced};

use super::request_info::Disclosure;
use super::responses::ImportedRequest;
use crate::Engine;
use crate::pipeline::NO_PUBLISHER;

/// The prefix of JetStream advisories and metrics.
const ADVISORIES: &[u8] = b"$JS.EVENT.";

/// A request that is being forwarded to services.
struct Request<'a> {
    /// The requester; `None` for an advisory.
    slot: Option<ConnSlot>,
    message: &'a Message<'a>,
    /// Its subject in the importing account, which earlier imports of a chain may have changed.
    subject: &'a Subject,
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
        slot: Option<ConnSlot>,
        wants_responders: bool,
        message: &Message<'_>,
    ) -> Delivery {
        let mut all = Delivery::default();
        if self.options.accounts.get(message.account).services.is_empty() {
            return all;
        }
        let accounts = Arc::clone(&self.options.accounts);
        let mut used: Vec<&Arc<ServiceImport>> = Vec::new();
        let subject = self.subject_for_imports(message);
        let mut next = vec![(message.account, subject, message.traced)];
        while let Some((account, subject, traced)) = next.pop() {
            let request = Request { slot, message, subject: &subject, wants_responders, traced };
            for service in &accounts.get(account).services {
                if used.iter().any(|other| Arc::ptr_eq(other, service)) {
                    continue;
                }
                let Some(wanted) = service.request(&subject) else { continue };
                let Some(exporter) = accounts.find(service.exporter.as_bytes()) else { continue };
                // An account that imports its own service has this request already.
                if exporter == account && account != message.account && wanted == subject {
                    continue;
                }
                used.push(service);
                if !self.stays_within_imports(
                    account,
                    &service.exporter,
                    &wanted,
                    message.headers(),
                ) {
                    // A leaf node would disconnect on the error.
                    if let Some(slot) = slot
                        && !self.sessions.get(slot).is_some_and(|it| it.kind.is_leaf())
                    {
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
            && let Some(publisher) = slot.and_then(|slot| self.sessions.publisher_mut(slot))
        {
            // The repeated-publish fast path would skip the imports.
            publisher.invalidate_publish_cache();
        }
        if slot.is_some() {
            self.backpressure.note_shards(all.shards);
        }
        all
    }

    /// The subject that is matched against the imports of a message's account. The prefix of this
    /// server's JetStream domain is removed, unless an import names it.
    fn subject_for_imports(&self, message: &Message<'_>) -> SubjectBuf {
        let Message { account, subject, .. } = *message;
        let local = self.in_own_domain(subject).filter(|local| {
            !self.is_for_jetstream(account, local) && !self.imports_service(account, subject)
        });
        local.and_then(|local| SubjectBuf::new(&*local).ok()).unwrap_or_else(|| subject.into())
    }

    /// Forwards an advisory of JetStream to the services that its account imports. Deliveries and
    /// republished messages, whose subjects tenants choose, have a reply subject or headers.
    #[cold]
    pub(crate) fn export_advisory(&mut self, message: &Message<'_>) -> Delivery {
        let is_advisory = message.principal == Principal::Delivery
            && message.header_len.is_none()
            && message.reply.is_none();
        if is_advisory { self.request_services(None, false, message) } else { Delivery::default() }
    }

    /// Whether an account forwards advisories on this subject to a service of another account.
    #[inline]
    pub(crate) fn is_imported_advisory(&self, account: AccountId, subject: &[u8]) -> bool {
        subject.starts_with(ADVISORIES) && self.imports_service(account, subject)
    }

    /// Whether a subject matches one of an account's service imports.
    pub(super) fn imports_service(&self, account: AccountId, subject: &[u8]) -> bool {
        let mut services = self.options.accounts.get(account).services.iter();
        services.any(|it| subject::matches(it.local().as_bytes(), subject))
    }

    /// The subject that `$JS.<own domain>.API.…` stands for; `None` for other subjects.
    pub(crate) fn in_own_domain<'a>(&self, subject: &'a [u8]) -> Option<Cow<'a, [u8]>> {
        let (domain, local) = namespace::split_domain(subject)?;
        (self.options.jetstream.as_ref()?.domain.as_bytes() == domain).then_some(local)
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
        let Request { slot, message, subject: from, wants_responders, traced } = *request;
        self.record_trace_step(traced, |it| it.service_event(exporter, from, subject));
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
        let mut reply = message.reply.map(|reply| {
            let request = ImportedRequest::of(message, reply);
            self.expect_service_response((exporter, subject), service.responses, request)
        });
        if let Some(slot) = slot.filter(|_| service.latency.is_some()) {
            reply = self.measure_request((slot, message), (exporter, service), reply);
        }
        // A subscriber in the client's own account also counts as a responder.
        let needs_responder =
            wants_responders && !self.router.has_interest(message.account, message.subject);
        let hub = slot.and_then(|slot| self.links.at(slot)?.kind.leaf()?.hub_cluster.clone());
        let origin =
            slot.map_or(Origin::Internal, |it| origin_in_exporter(it, message, hub.as_deref()));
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
        let publisher = slot.map_or(NO_PUBLISHER, |slot| self.links.token(slot));
        let delivery = self.deliver(publisher, needs_responder, &forwarded);
        conn::mqtt::store_imported(self, &forwarded);
        if let Some(reply) = reply.filter(|_| delivery.has_no_recipient()) {
            self.cancel_request(&reply);
        }
        delivery
    }
}

/// The origin of a request in the exporting account. A hub sends its request to every member of
/// this cluster, so it must not cross routes there either.
fn origin_in_exporter<'a>(
    slot: ConnSlot,
    request: &Message<'_>,
    hub: Option<&'a Name>,
) -> Origin<'a> {
    if request.origin.provenance() == Provenance::Hub {
        Origin::HubRequest { slot, hub }
    } else {
        Origin::Client { slot, echo: true }
    }
}
