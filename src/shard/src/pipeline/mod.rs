//! The publish pipeline: the stages that a message passes between its parser and the router.
//!
//! ```text
//!  connection ─▶ ingest: headers ─▶ map ─▶ authorize ─▶ import ─┐
//!                                                               ├─▶ deliver: principal ─▶ match
//!  the server ─▶ publish_internal: headers ─────────────────────┘
//! ```
//!
//! | stage | what it does |
//! |---|---|
//! | headers | handles directives, such as `Nats-Trace-Dest` |
//! | map | applies the account's subject mappings |
//! | authorize | checks permissions, and refuses reserved subjects |
//! | import | sends a copy to each service of another account that is imported on the subject |
//! | principal | checks that the authority behind the message may reach its subject |
//! | match | lets the router find the subscribers and queue the message for them |
//!
//! Each protocol parses and validates its own framing, and then calls [`Pipeline::ingest`] with its
//! [`Policy`], which says how far the sender is trusted. A message from a route or gateway skips
//! mapping, authorization and imports, because the publisher's server has done those. As in
//! nats-server, a client's permissions apply to the mapped subject, and a leaf node's permissions
//! to the subject that it sent.
//!
//! Every message takes this path, unless a client repeats the `PUB` line of its previous message,
//! which has passed these stages already (see [`deliver`]). Most stages are skipped for most
//! messages. A stage runs only if the connection's [`Stages`] say that it is needed, or if the
//! subject may be *reserved* for the server's own use, as `$JS.API.>` and `_GR_.>` are.
//! `may_have_prefix` is the quick test for that: does the subject start with `$` or `_G`?

mod authorize;
pub(super) mod deliver;
pub(super) mod mappings;
pub(super) mod message_trace;
pub(super) mod no_responders;
mod stages;

use ringmesh_auth::account::crossing::Disclosure;
use ringmesh_auth::permissions::namespace::{Namespace, may_have_prefix};
use ringmesh_base::close::ErrorText;
use ringmesh_base::ids::{AccountId, ConnSlot, ShardSet};
use ringmesh_base::subject;
use ringmesh_conn::{Ingested, Policy, Sender, Trust};
use ringmesh_proto::encode::{CRLF, Violation};
use ringmesh_proto::headers;
use ringmesh_ring::Token;
use ringmesh_routing::router::{Delivery, Message, Origin, names};

use self::authorize::Denial;
pub(crate) use self::stages::Stages;
use super::imports::latency::is_tracked;
use super::imports::request_info::{RequestInfo, with_account};
use crate::drivers::Pipeline;
use message_trace::{TraceDecision, TraceRequest};

const ACK_PREFIX: &[u8] = b"$JS.ACK.";

/// The publisher of the server's own messages: a token that names no link.
pub(super) const NO_PUBLISHER: Token = Token::new(u32::MAX, 2);

impl Pipeline<'_> {
    /// Publishes a message from a connection.
    pub(super) fn ingest(
        &mut self,
        slot: ConnSlot,
        policy: Policy,
        message: &Message<'_>,
    ) -> Ingested {
        let sender = Sender { slot, account: message.account, policy };
        // A reply with a gateway prefix (`_GR_.`) is addressed to the server that sent the request,
        // so it goes to that server instead of being matched here.
        if policy.trust == Trust::Peer
            && self.cx.options.has_gateways()
            && crate::protocols::gateway::route_reply(self, slot, message)
        {
            return Ingested::Published { mapped: None, is_plain: false };
        }
        self.ingest_with(&Stages::of(self.cx, self.conns, sender), message)
    }

    /// Like `ingest`, with `stages` that the caller has computed once for several consecutive
    /// messages.
    ///
    /// This function and the steps that every message takes are inlined into the client's read
    /// loop, where the sender's policy is a constant. The stages that only some messages need are
    /// not inlined.
    #[inline(always)]
    pub(super) fn ingest_with(&mut self, stages: &Stages, message: &Message<'_>) -> Ingested {
        debug_assert_eq!(message.principal, stages.sender.policy.principal);
        if message.header_len.is_some() && stages.has_directives(message.headers()) {
            return self.ingest_with_directives(stages, message);
        }
        self.map_and_authorize(stages, message, false)
    }

    /// Normalizes the headers that servers act on, and traces the message if they request it.
    #[cold]
    fn ingest_with_directives(&mut self, stages: &Stages, message: &Message<'_>) -> Ingested {
        let sender = stages.sender;
        let identified = self.replace_request_info(sender, message);
        let message = &message.with_body(identified.as_ref());
        let request = TraceRequest {
            subject: message.subject,
            headers: message.headers(),
            size: u32::try_from(message.body.len() - CRLF.len()).unwrap_or(u32::MAX),
        };
        match self.start_trace(sender, &request) {
            TraceDecision::Publish(traced) => {
                let outcome = self.map_and_authorize(stages, &Message { traced, ..*message }, true);
                self.trace_recorder().close_trace(traced);
                outcome
            }
            TraceDecision::Denied(dest) if sender.policy.trust == Trust::Client => {
                self.reject(sender, message, Denial::Reserved(Violation::Publish(&dest)))
            }
            TraceDecision::Denied(dest) if sender.policy.trust == Trust::Peer => {
                self.conns.log(self.cx).route_violation(sender.slot, &dest);
                Ingested::Dropped
            }
            TraceDecision::Denied(dest) => {
                // The sender is a leaf node or a hub. Refuse only the trace, not the message.
                self.conns.log(self.cx).violation(sender.slot, Violation::Publish(&dest), b"");
                self.ingest_untraced(stages, message)
            }
            TraceDecision::Disabled => self.ingest_untraced(stages, message),
        }
    }

    /// Publishes a message with its trace disabled, unless it is only meant to be traced.
    fn ingest_untraced(&mut self, stages: &Stages, message: &Message<'_>) -> Ingested {
        if headers::is_trace_only(message.headers()) {
            return Ingested::Dropped;
        }
        let body = message.untraced_body();
        self.map_and_authorize(stages, &message.with_body(Some(&body)), true)
    }

    /// Returns a new header length and body if the message has a `Nats-Request-Info` header that
    /// its sender may not set.
    ///
    /// Services trust that header to identify the requester, so a client's header is removed. A
    /// leaf node's header names an account on the leaf node, and is replaced with the identity that
    /// the leaf node has on this server. A hub may describe the requester, but speaks only for the
    /// account of its connection, unless that is the system account.
    fn replace_request_info(
        &self,
        sender: Sender,
        message: &Message<'_>,
    ) -> Option<(u32, Vec<u8>)> {
        if !headers::contains(message.headers(), headers::REQUEST_INFO) {
            return None;
        }
        match sender.policy.trust {
            Trust::Client => {
                Some(headers::without(message.body, message.header_len?, headers::REQUEST_INFO))
            }
            Trust::Leaf => {
                let disclosure = Disclosure::Account { by: sender.account };
                let info =
                    RequestInfo::new(&self.conns.sessions, &self.cx.options, self.cx.clocks());
                Some(info.identify(Some(sender.slot), message, disclosure))
            }
            Trust::Hub if message.reply.is_some() && sender.account != AccountId::SYSTEM => {
                Some(with_account(message, self.cx.options.accounts.name(sender.account)))
            }
            Trust::Hub | Trust::Peer => None,
        }
    }

    /// The stages after the headers: maps the subject, authorizes the message, and delivers it.
    /// `has_directives` says that the message has headers that may need authorization too.
    #[inline(always)]
    fn map_and_authorize(
        &mut self,
        stages: &Stages,
        message: &Message<'_>,
        has_directives: bool,
    ) -> Ingested {
        let sender = stages.sender;
        if sender.policy.trust == Trust::Peer {
            self.forward(stages, message);
            return Ingested::Published { mapped: None, is_plain: false };
        }
        let slot = sender.slot;
        let original_subject = message.subject;
        // The shard tracks which JetStream deliveries a client has yet to acknowledge, to report
        // them if the client disconnects. `note_ack` and `note_pull` keep that record.
        if original_subject.starts_with(ACK_PREFIX) {
            self.conns.note_ack(slot, message, self.cx.now);
        }
        let goes_back =
            stages.maps && self.routing.router.must_send_back(&self.conns.links, message);
        let (mapped, has_mapping) = if stages.maps && !goes_back {
            self.map_subject(sender, original_subject)
        } else {
            (None, false)
        };
        let renamed;
        let message = if let Some(subject) = &mapped {
            self.trace_recorder().record_trace_step(message.traced, |cx| cx.mapped(subject));
            let is_same = subject.as_bytes() == original_subject.as_bytes();
            let origin = if is_same { message.origin } else { message.origin.after_mapping() };
            renamed = Message { subject, origin, ..*message };
            &renamed
        } else {
            message
        };
        // A pedantic client gets `-ERR`, but its message is still published.
        if stages.is_pedantic && !subject::is_valid_literal(original_subject) {
            self.responder().refuse(slot, ErrorText::InvalidPublishSubject);
        }
        let mut verdict = Ok(());
        if stages.is_restricted || may_have_prefix(message.subject) {
            verdict =
                self.authorizer().authorize_subject(sender, original_subject, message.subject);
        }
        if mapped.is_some() {
            verdict = verdict.and_then(|()| {
                self.authorizer().authorize_mapping(sender, original_subject, message)
            });
        }
        if let Some(reply) = message.reply {
            verdict =
                verdict.and_then(|()| self.authorizer().authorize_reply(stages, message, reply));
        }
        if has_directives {
            verdict =
                verdict.and_then(|()| self.authorizer().authorize_stream_headers(sender, message));
        }
        if let Err(denial) = verdict {
            return self.reject(sender, message, denial);
        }
        if goes_back {
            self.routing.router.send_back(&mut self.conns.links, message);
            self.finish_ingest(sender, ShardSet::NONE);
            return Ingested::Dropped;
        }
        let (rewritten, restricted);
        let mut message = message;
        if stages.is_restricted && (stages.imports || may_have_prefix(message.subject)) {
            rewritten = match self.authorizer().authorize_get(stages, message) {
                Ok(rewritten) => rewritten,
                Err(denial) => return self.reject(sender, message, denial),
            };
            restricted = message.with_body(rewritten.as_ref());
            message = &restricted;
        }
        self.conns.note_pull(slot, message.subject, message);
        let may_be_imported = self.import_and_deliver(stages, message);
        let is_plain = !has_mapping
            && !may_be_imported
            && message.header_len.is_none()
            && !may_have_prefix(message.subject)
            && !stages.responds();
        Ingested::Published { mapped, is_plain }
    }

    #[cold]
    fn reject(&mut self, sender: Sender, message: &Message<'_>, denial: Denial<'_>) -> Ingested {
        let (Denial::Permission(violation)
        | Denial::Reserved(violation)
        | Denial::Rule(violation, _)) = denial;
        if let Denial::Rule(Violation::Publish(subject) | Violation::Reply(subject), rule) = denial
        {
            self.recorder().log_rule(sender.slot, subject, rule);
        }
        self.trace_recorder().record_trace_violation(message.traced, violation);
        // A client gets `-ERR`. A leaf node has been sent its permissions, so it is disconnected if
        // it violates them. Any other denial drops the message without `-ERR`.
        let outcome = match (sender.policy.trust, denial) {
            (Trust::Client, _) => Ingested::Dropped,
            (Trust::Leaf, Denial::Permission(_)) => {
                let session = self.conns.sessions.get(sender.slot);
                let leaf = session.and_then(|session| session.state.leaf());
                if leaf.is_some_and(|leaf| leaf.has_new_permissions) {
                    self.conns.log(self.cx).violation(sender.slot, violation, b"");
                    return Ingested::Dropped;
                }
                Ingested::Fatal
            }
            (Trust::Leaf, Denial::Reserved(_) | Denial::Rule(..))
            | (Trust::Hub | Trust::Peer, _) => {
                return Ingested::Dropped;
            }
        };
        self.responder().deny(sender.slot, violation, b"");
        outcome
    }

    /// Delivers an authorized message to imported services and in its own account. Returns whether
    /// an import may apply to its subject.
    #[inline(always)]
    fn import_and_deliver(&mut self, stages: &Stages, message: &Message<'_>) -> bool {
        let sender = stages.sender;
        let slot = sender.slot;
        let is_client = sender.policy.trust == Trust::Client;
        if is_client && stages.is_verbose {
            // `+OK` precedes the deliveries, which may include one to the publisher.
            self.responder().acknowledge(slot);
        }
        // The message answers a service request whose latency is being measured.
        if is_tracked(message.subject) {
            self.report_tracked_response(slot, message);
        }
        // This may be the response to a request from another cluster. The client never saw the
        // gateway prefix of the reply subject, so put the prefix back.
        let (prefixed, rewritten);
        let mut message = message;
        if is_client && !self.routing.router.replies.is_empty() {
            prefixed = self.routing.router.replies.prefixed_subject(
                message.account,
                message.subject,
                self.cx.now,
            );
            if let Some(subject) = prefixed.as_deref() {
                rewritten = Message { subject, ..*message };
                message = &rewritten;
            }
        } else if let Some(reply) =
            self.authorizer().without_untrusted_prefix(sender, message.reply)
        {
            rewritten = Message { reply: Some(reply), ..*message };
            message = &rewritten;
        }
        let wants_responders = stages.wants_no_responders && message.reply.is_some();
        let imported = if stages.imports || may_have_prefix(message.subject) {
            self.import(slot, wants_responders, message)
        } else {
            None
        };
        let is_imported = imported.is_some_and(|imported| !imported.has_no_recipient());
        let shards = imported.map_or(ShardSet::NONE, |imported| imported.shards);
        let delivery = self.deliver(stages.token, wants_responders && !is_imported, message);
        if is_client && !is_imported && delivery.has_no_recipient() {
            self.on_no_subscriber(slot, wants_responders, message);
        }
        self.finish_ingest(sender, shards | delivery.shards);
        imported.is_some()
    }

    /// Delivers a message from a route or gateway.
    #[inline(never)]
    fn forward(&mut self, stages: &Stages, message: &Message<'_>) {
        if message.account == AccountId::SYSTEM
            && Namespace::of(message.account, message.subject) == Namespace::Replication
            && let Some(publisher) = self.conns.sessions.publisher_mut(stages.sender.slot)
        {
            publisher.has_replicated = true;
        }
        let outcome = self.fan_out(stages.token, false, message);
        let mut shards = outcome.delivery.shards;
        // A gateway's first copy goes on only if it is stranded, which `fan_out` has seen to.
        if let Origin::Route { groups, .. } | Origin::Gateway { groups, is_redirected: true } =
            message.origin
        {
            let unserved = names(groups)
                .filter(|name| !outcome.is_served(name) && outcome.stranded_in(name).is_none());
            shards |= self.redirect_routed(stages.token, message, unserved);
        }
        self.routing.router.recycle(outcome);
        self.finish_ingest(stages.sender, shards);
    }

    /// Records the `shards` that a message was posted to, and pauses its publisher if a recipient
    /// or a mailbox cannot keep up.
    #[inline(always)]
    fn finish_ingest(&mut self, sender: Sender, shards: ShardSet) {
        self.telemetry.counters.routed_msgs += 1;
        if let Some(publisher) = self.conns.sessions.publisher_mut(sender.slot) {
            publisher.active_at = self.cx.now;
            publisher.touched_shards |= shards;
        }
        self.flow.backpressure.note_shards(shards);
        if sender.policy.has_backpressure {
            self.flow_control().pause_if_slow(sender.slot);
            self.flow_control().pause_if_expensive(sender.slot);
        } else if !self.routing.router.load.congested.is_empty() {
            self.flow_control().pause_if_slow(sender.slot);
        } else if !shards.is_empty() {
            self.flow_control().pause_if_mailbox_full(sender.slot);
        }
    }

    /// Publishes a message that originates in this server.
    pub(super) fn publish_internal(&mut self, message: &Message<'_>) -> Delivery {
        if message.header_len.is_some() && headers::requests_trace(message.headers()) {
            // The trace header was copied from a stored message or from another account. Nobody has
            // authorized its destination in this account, but the next server would trust it. So
            // disable the trace.
            let body = message.untraced_body();
            return self.deliver(NO_PUBLISHER, false, &message.with_body(Some(&body)));
        }
        self.deliver(NO_PUBLISHER, false, message)
    }
}
