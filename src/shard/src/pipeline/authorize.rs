//! The authorization point for everything that clients, MQTT sessions and leaf nodes publish.
//!
//! A message can name several subjects: its own, a reply subject, and targets in headers. By
//! default, permissions apply only to the message's own subject, as in nats-server. With
//! [`Enforcement::Strict`] they apply to the other subjects too. The keys that a get returns, and
//! those that a write to a bucket affects, are checked in any case.
//!
//! Comparing the subject with the permission lists is not enough, for two reasons:
//!
//! - One subject can have several spellings. In the domain `hub`, `$JS.hub.API.STREAM.DELETE.A`
//!   does the same as `$JS.API.STREAM.DELETE.A`, so a deny rule for the short form must also stop
//!   the long form. Gateway and `$MQTT` prefixes are similar.
//! - A responder publishes to the reply subject with its own rights. A user who may not delete a
//!   stream could send a request with the reply subject `$JS.API.STREAM.DELETE.A`, and have the
//!   responder do it. So a reply subject must never lead to an API.
//!
//! The requester's server cannot always enforce that. If a hub imports `$JS.API.>` as `far.>`, its
//! leaf nodes take `far.STREAM.PURGE.A` for an inbox. So the server that has such an *alias*, a
//! mapping or service import that leads to an API, keeps out whatever may be a response.
//!
//! A subject's `Namespace` says whether it is an ordinary application subject or belongs to one of
//! the server's APIs. A sender's `Trust` says whether it is a client, a leaf node, a hub, or a peer
//! (a route or gateway).
//!
//! A consumer removes a message once another stream confirms its dead letter, so the subjects of
//! those confirmations are protected too.

use ringmesh_auth::account::mapping;
use ringmesh_auth::permissions::gets::{self, Verdict};
use ringmesh_auth::permissions::namespace::{self, Namespace};
use ringmesh_auth::permissions::stream_access::StreamAccess;
use ringmesh_auth::permissions::{Enforcement, Permissions, Rule};
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::jetstream::AckFormat;
use ringmesh_base::subject::{self, Subject};
use ringmesh_conn::leaf::{is_local_only, is_offered_request};
use ringmesh_conn::{Sender, Trust};
use ringmesh_proto::encode::{CRLF, Violation};
use ringmesh_proto::headers;
use ringmesh_proto::route::ack_scope;
use ringmesh_routing::router::Message;

use super::ACK_PREFIX;
use super::Stages;
use crate::drivers::Authorizer;
use crate::imports::rules::ImportRules;
use crate::owners::Context;

/// Why a message is not authorized.
#[derive(Clone, Copy)]
pub(crate) enum Denial<'a> {
    /// The subject, as written, violates the sender's permissions.
    Permission(Violation<'a>),
    /// The subject is closed to this kind of connection, as it is in nats-server.
    Reserved(Violation<'a>),
    /// A rule of this server forbids the message. Even a well-behaved leaf node cannot know the
    /// rule, so it is not disconnected for breaking it.
    Rule(Violation<'a>, Rule),
}

impl Authorizer<'_> {
    /// Authorizes the subject of a message. `named` is the subject before account mappings.
    #[inline(never)]
    pub(crate) fn authorize_subject<'a>(
        &mut self,
        sender: Sender,
        named: &[u8],
        subject: &'a [u8],
    ) -> Result<(), Denial<'a>> {
        let violation = Violation::Publish(subject);
        // Only a subject that starts with `$` or `_G` can be reserved.
        if namespace::may_have_prefix(subject) {
            self.check_reserved(sender, subject)?;
            self.check_crossing(sender, named, subject)
                .map_err(|rule| Denial::Rule(violation, rule))?;
        }
        if self.permissions_of(sender).is_none() {
            return Ok(());
        }
        // A client's permissions apply to the mapped subject. A leaf node checks its permissions
        // before it sends and does not know our mappings, so it is judged by the subject that it
        // sent.
        let checked = if sender.policy.trust == Trust::Client { subject } else { named };
        if self.is_permitted(sender, checked) {
            let is_mapped = sender.policy.trust == Trust::Leaf && named != subject;
            if is_mapped && self.is_mapped_to_denied(sender, named, subject) {
                return Err(Denial::Rule(violation, Rule::DeniedMapping));
            }
            Ok(())
        } else if self
            .permissions_of(sender)
            .is_some_and(|permissions| permissions.may_publish(checked))
        {
            // The subject is permitted as written, so a check beyond the plain lists has refused
            // it, for example on another spelling.
            Err(Denial::Rule(violation, Rule::Alias))
        } else if sender.policy.trust != Trust::Client && namespace::has_mqtt_prefix(checked) {
            // A nats-server before 2.15.2 sends these subjects without an allow entry, so it cannot
            // foresee this refusal. Report a broken rule, which does not disconnect it.
            Err(Denial::Rule(violation, Rule::LeafMqtt))
        } else if sender.policy.trust == Trust::Hub {
            Err(Denial::Rule(violation, Rule::HubPermission))
        } else {
            Err(Denial::Permission(violation))
        }
    }

    /// Whether a mapping would let a leaf node evade its publish deny list.
    ///
    /// The mapped subject may be an API request that reads wildcards as a filter, so any overlap
    /// with the list counts. For example, `$JS.API.DIRECT.GET.S.*` overlaps a deny entry for
    /// `$JS.API.DIRECT.GET.S.secret`.
    #[cold]
    fn is_mapped_to_denied(&self, sender: Sender, named: &[u8], mapped: &[u8]) -> bool {
        let Some(permissions) = self.strict_permissions_of(sender) else { return false };
        let targets = [mapped.into(), namespace::normalize(mapped)];
        let is_denied = |entry: &String| {
            targets.iter().any(|target| subject::overlap(entry.as_bytes(), target))
        };
        permissions.rules().publish.deny.iter().any(is_denied)
            || (subject::has_wildcard(named) && !permissions.may_publish_to_all(named))
    }

    /// Translates an acknowledgement subject into the format that this server issues; `None` if the
    /// subject already has that format, or is not an acknowledgement. Consumers accept both
    /// formats, so a client could otherwise evade a deny rule by rewriting the subject.
    fn as_issued_ack(&self, account: AccountId, subject: &[u8]) -> Option<Vec<u8>> {
        /// The tokens of an acknowledgement subject from the stream's name on.
        const FIELDS: usize = 7;
        let rest = subject.strip_prefix(ACK_PREFIX)?;
        let tokens = AckFormat::V1.fields(subject).count();
        let jetstream = self.cx.options.jetstream.as_ref();
        if let Some(jetstream) = jetstream.filter(|options| options.ack_format == AckFormat::V2) {
            (tokens == FIELDS).then(|| {
                let scope = ack_scope(&jetstream.domain, self.cx.options.accounts.name(account));
                [ACK_PREFIX, scope.as_bytes(), b".", rest].concat()
            })
        } else {
            (tokens > FIELDS).then(|| {
                let fields: Vec<_> = AckFormat::V2.fields(subject).take(FIELDS).collect();
                [ACK_PREFIX, &fields.join(&b'.')].concat()
            })
        }
    }

    /// Authorizes the reply subject. Responders publish to it with their own authority, so it must
    /// not lead to an API.
    #[inline]
    pub(super) fn authorize_reply<'a>(
        &mut self,
        stages: &Stages,
        message: &Message<'_>,
        reply: &'a Subject,
    ) -> Result<(), Denial<'a>> {
        let sender = stages.sender;
        // A server relays deliveries, whose reply subjects are for acknowledgements, flow control
        // and the like. So a server may use some reply subjects that a client may not.
        let is_server = sender.policy.trust != Trust::Client;
        if !is_server && subject::is_reserved_reply(reply) {
            return Err(Denial::Reserved(Violation::Reply(reply)));
        }
        let broken_rule = match Namespace::of(sender.account, reply) {
            // Advisories and the deliveries to mirrors have such subjects.
            Namespace::Application if !is_server && namespace::is_jetstream_reply(reply) => {
                Some(Rule::ApiReply)
            }
            Namespace::Application => {
                // `maps` and `imports` say that the account has mappings or service imports, and
                // `is_restricted` that the user has permissions.
                if (stages.maps || stages.imports) && self.is_api_alias(sender, reply) {
                    Some(Rule::ApiReply)
                } else {
                    (stages.is_restricted && self.is_reply_denied(sender, message.subject, reply))
                        .then_some(Rule::UnrelatedReply)
                }
            }
            Namespace::Ack if is_server => {
                self.is_delivered_as_denied(sender, reply).then_some(Rule::DeniedDelivery)
            }
            Namespace::FlowControl | Namespace::Snapshot if is_server => None,
            // A stream that stores this message sends its PubAck to the reply subject, and so would
            // confirm a dead letter on the sender's behalf.
            Namespace::DeadLetterAck if is_server => {
                (!self.may_confirm_dead_letters(sender)).then_some(Rule::DeadLetter)
            }
            Namespace::MqttResponse | Namespace::MqttInbox if is_server => {
                // A leaf node requests an acknowledgement of each QoS message that it may store.
                let is_qos = namespace::mqtt_topic(message.subject).is_some()
                    && reply.starts_with(b"$MQTT.JSA.");
                (!is_qos && !self.may_use_mqtt_internals(sender)).then_some(Rule::MqttStorage)
            }
            Namespace::JetStreamApi(_)
            | Namespace::Ack
            | Namespace::FlowControl
            | Namespace::Snapshot
            | Namespace::DeadLetterAck
            | Namespace::System
            | Namespace::Replication
            | Namespace::MqttStore
            | Namespace::MqttResponse
            | Namespace::MqttInbox => Some(Rule::ApiReply),
        };
        broken_rule.map_or(Ok(()), |rule| Err(Denial::Rule(Violation::Reply(reply), rule)))
    }

    /// Authorizes a mapping of the subject `named` to the subject of `message`.
    #[inline(never)]
    pub(super) fn authorize_mapping<'a>(
        &self,
        sender: Sender,
        named: &Subject,
        message: &Message<'a>,
    ) -> Result<(), Denial<'a>> {
        // A client needs permission for the mapped subject, which `allow_responses` does not give.
        // Acknowledgements have no reply subject, so a mapping to `$JS.ACK` must take any message.
        if sender.policy.trust != Trust::Client
            && matches!(
                Namespace::of(sender.account, message.subject),
                Namespace::JetStreamApi(_) | Namespace::System
            )
            && !self.may_use_api_alias(sender.slot, &Message { subject: named, ..*message })
        {
            return Err(Denial::Rule(Violation::Publish(message.subject), Rule::AliasedResponse));
        }
        Ok(())
    }

    /// Whether a mapping or service import may lead a message to an API. It must not if someone
    /// other than the sender may have chosen the subject, as a reply or deliver subject.
    pub(crate) fn may_use_api_alias(&self, slot: ConnSlot, message: &Message<'_>) -> bool {
        // Every server recognizes such a subject, and refuses it as a reply subject.
        if Namespace::of(message.account, message.subject).is_api() {
            return true;
        }
        // Only a route has no session, and its server has applied the aliases.
        let Some(session) = self.conns.sessions.get(slot) else { return true };
        if session.kind.is_leaf() {
            // A server's responses and deliveries have no reply subject, or have JetStream's. If a
            // client responds with an inbox, we cannot tell that from a request.
            return message.reply.is_some_and(|reply| !namespace::is_jetstream_reply(reply));
        }
        session.permissions.as_ref().is_none_or(|permissions| {
            permissions.rules().responses.is_none() || permissions.may_publish(message.subject)
        })
    }

    /// Authorizes the headers that make a stream write, read or purge other subjects.
    #[cold]
    pub(super) fn authorize_stream_headers<'a>(
        &self,
        sender: Sender,
        message: &Message<'a>,
    ) -> Result<(), Denial<'a>> {
        let Some(permissions) = self.permissions_of(sender) else { return Ok(()) };
        let refuse = |rule| Err(Denial::Rule(Violation::Publish(message.subject), rule));
        let subject = namespace::normalize(message.subject);
        let is_allowed = || {
            StreamAccess::authorize(&subject, message.headers(), |access| {
                access.is_permitted(permissions, |filter| Some(filter.into()))
            })
        };
        // No key-value or object store client reaches beyond the key that it writes, so buckets are
        // protected by default.
        if (namespace::bucket_filter(&subject).is_some() && !is_allowed())
            || self.exceeds_imported_key(sender, permissions, message)
        {
            return refuse(Rule::BucketHeader);
        }
        // A stored message keeps these headers, so they reappear when a consumer on another server
        // delivers the message to an inbox or a `$JS.` subject here. Let such a delivery pass.
        let is_delivery = sender.policy.trust != Trust::Client
            && (subject.starts_with(b"_INBOX.") || subject.starts_with(b"$JS."));
        if self.cx.is_strict() && !is_delivery && !is_allowed() {
            return refuse(Rule::StreamHeader);
        }
        Ok(())
    }

    /// Whether a service import leads a message into a bucket, where its headers would affect keys
    /// that the sender may not access.
    ///
    /// The permissions name the imported subjects. If `far.ann` stands for `$KV.B.ann`, a roll-up
    /// of `$KV.B.>` needs permission for `far.>`.
    fn exceeds_imported_key(
        &self,
        sender: Sender,
        permissions: &Permissions,
        message: &Message<'_>,
    ) -> bool {
        let services = &self.cx.options.accounts.get(sender.account).services;
        let mut requests =
            services.iter().filter_map(|service| service.request(message.subject)?.ok());
        requests.any(|request| {
            let exported = namespace::normalize(&request);
            let Some(all_keys) = namespace::bucket_filter(&exported) else { return false };
            let (bucket, key) = exported.split_at(all_keys.len() - 1);
            let as_imported = |filter: &[u8]| {
                Some([message.subject.strip_suffix(key)?, filter.strip_prefix(bucket)?].concat())
            };
            !StreamAccess::authorize(&exported, message.headers(), |access| {
                access.is_permitted(permissions, as_imported)
            })
        })
    }

    /// Authorizes the keys that a message could return, if it is a get. Returns a new header length
    /// and body if only the stream can tell whether the key is denied.
    #[inline(never)]
    pub(super) fn authorize_get<'a>(
        &self,
        stages: &Stages,
        message: &Message<'a>,
    ) -> Result<Option<(u32, Vec<u8>)>, Denial<'a>> {
        let may_be_get = stages.imports
            || matches!(
                Namespace::of(message.account, message.subject),
                Namespace::JetStreamApi(_)
            );
        let permissions = self.permissions_of(stages.sender).filter(|_| may_be_get);
        let Some(permissions) = permissions else { return Ok(None) };
        let header_len = message.header_len.unwrap_or(0);
        let content = message.body.strip_suffix(CRLF).unwrap_or_default();
        match gets::authorize(permissions, message.subject, headers::strip(content, header_len)) {
            Verdict::Allowed => Ok(None),
            Verdict::Withholding(keys) => {
                Ok(Some(headers::with(message.body, header_len, gets::WITHHOLD_HEADER, &keys)))
            }
            Verdict::Refused => {
                Err(Denial::Rule(Violation::Publish(message.subject), Rule::DeniedKey))
            }
        }
    }

    /// Returns the reply subject without its gateway prefix, if the sender is a leaf node with
    /// permissions. Returns `None` if the reply subject can stay as it is.
    ///
    /// After a request with the reply subject `_GR_.<cluster>.<server>.x`, everything that local
    /// clients publish to `x` is diverted to that server for a while. A restricted leaf node must
    /// not have that power. Responses to it are routed by interest instead.
    #[inline]
    pub(super) fn without_untrusted_prefix<'a>(
        &self,
        sender: Sender,
        reply: Option<&'a Subject>,
    ) -> Option<&'a Subject> {
        let reply = reply
            .filter(|reply| sender.policy.trust == Trust::Leaf && reply.starts_with(b"_GR_."))?;
        self.permissions_of(sender)?;
        Subject::new(namespace::strip_gateway_prefix(reply)).ok()
    }

    /// Whether servers may publish trace events to `dest` on behalf of the sender.
    pub(crate) fn may_trace_to(&mut self, sender: Sender, dest: &[u8]) -> bool {
        if sender.policy.trust == Trust::Peer {
            // A route's `import` permission normally works by limiting the interest that the peer
            // sees. A trace destination needs no interest, so the permission must be checked on the
            // message.
            return !self.conns.sessions.is_route(sender.slot)
                || self.cx.options.routes.import.permits(dest);
        }
        if Namespace::of(sender.account, dest) != Namespace::Application {
            self.recorder().log_rule(sender.slot, dest, Rule::ApiDelivery);
            return false;
        }
        !subject::is_reserved(dest) && self.is_authorized(sender, dest)
    }

    /// Authorizes a subject outside the pipeline, and logs the rule that it breaks, if any.
    pub(crate) fn is_authorized(&mut self, sender: Sender, subject: &[u8]) -> bool {
        let verdict = self.authorize_subject(sender, subject, subject);
        if let Err(Denial::Rule(_, rule)) = verdict {
            self.recorder().log_rule(sender.slot, subject, rule);
        }
        verdict.is_ok()
    }

    fn permissions_of(&self, sender: Sender) -> Option<&Permissions> {
        // A route has no permissions of this kind.
        self.conns.sessions.get(sender.slot)?.permissions.as_deref()
    }

    /// The sender's permissions, for a check that only strict enforcement makes.
    fn strict_permissions_of(&self, sender: Sender) -> Option<&Permissions> {
        if self.cx.is_strict() { self.permissions_of(sender) } else { None }
    }

    /// Refuses a subject that is closed to this kind of connection.
    fn check_reserved<'a>(&self, sender: Sender, subject: &'a [u8]) -> Result<(), Denial<'a>> {
        let Sender { slot, account, policy } = sender;
        let violation = Violation::Publish(subject);
        let addressed = Namespace::of(account, subject);
        let is_mqtt = addressed.is_mqtt();
        if !policy.principal.may_address(account, subject) {
            let rule = if is_mqtt { Rule::MqttState } else { Rule::ServerOnly };
            return Err(Denial::Rule(violation, rule));
        }
        // `is_closed_storage` means that the subject leads to MQTT's streams, and that this sender
        // must not use it. A leaf node may still store messages on MQTT topics there, but session
        // state needs `may_use_mqtt_internals`.
        let is_leaf = self.conns.sessions.get(slot).is_some_and(|session| session.kind.is_leaf());
        let (is_reserved, is_closed_storage) = if is_leaf {
            let subject = namespace::strip_gateway_prefix(subject);
            let is_state = is_mqtt && namespace::mqtt_topic(subject).is_none();
            (subject::is_reserved(subject), is_state && !self.may_use_mqtt_internals(sender))
        } else {
            // As in nats-server, system users may address its Raft groups.
            let is_raft = account == AccountId::SYSTEM && subject::is_raft_subject(subject);
            (subject::is_reserved(subject) && !is_raft, is_mqtt && self.cx.is_strict())
        };
        if is_reserved && is_leaf {
            Err(Denial::Rule(violation, Rule::ServerOnly))
        } else if is_reserved {
            Err(Denial::Reserved(violation))
        } else if is_closed_storage {
            Err(Denial::Rule(violation, Rule::MqttStorage))
        } else if addressed == Namespace::DeadLetterAck && !self.may_confirm_dead_letters(sender) {
            Err(Denial::Rule(violation, Rule::DeadLetter))
        } else {
            Ok(())
        }
    }

    /// Refuses a subject of JetStream or MQTT that must not cross a leaf node connection.
    ///
    /// What has crossed is `named`. If this server maps `sensor.>` to `$KV.state.>`, its operator
    /// has opened that bucket to the peer. But a mapping of `site.>` to `>` opens nothing, although
    /// the peer can make it yield `$JS.API.STREAM.DELETE.A`.
    fn check_crossing(&self, sender: Sender, named: &[u8], mapped: &[u8]) -> Result<(), Rule> {
        let session = self.conns.sessions.get(sender.slot);
        let Some((session, leaf)) = session.zip(session.and_then(|session| session.state.leaf()))
        else {
            return Ok(());
        };
        let is_barred = |subject| {
            is_local_only(leaf, sender.account, namespace::strip_gateway_prefix(subject))
                && !is_offered_request(session, subject)
        };
        if !is_barred(mapped) {
            return Ok(());
        }
        if is_barred(named) {
            return Err(Rule::LocalSubject);
        }
        let mapping = mapping::find(&self.cx.options.accounts.get(sender.account).mappings, named);
        if mapping.is_some_and(|mapping| mapping.names_first_token_of(mapped)) {
            Ok(())
        } else {
            Err(Rule::UnnamedApi)
        }
    }

    /// Whether we believe another server that says it has stored a dead letter. The consumer then
    /// removes the original message, so a false confirmation loses data.
    ///
    /// Any client of a nats-server can send such a confirmation, whereas a Ringmesh server passes
    /// on only the confirmations of its streams. A leaf node can falsely claim to be Ringmesh. So
    /// we accept that claim only from a leaf node without publish restrictions, which could as well
    /// acknowledge the original message itself. Any other leaf node needs `$JS.DEAD.` in its allow
    /// list.
    fn may_confirm_dead_letters(&self, sender: Sender) -> bool {
        if sender.policy.trust != Trust::Leaf {
            return true;
        }
        let Some(session) = self.conns.sessions.known(sender.slot) else { return false };
        let is_ringmesh = session.state.leaf().is_some_and(|leaf| leaf.connect.is_ringmesh);
        session.permissions.as_deref().map_or(is_ringmesh, |permissions| {
            (is_ringmesh && !permissions.restricts_publishing())
                || permissions.has_publish_allow_entry_below("$JS.DEAD.")
        })
    }

    /// Whether the sender may use the subjects of MQTT's session state. That state can carry a
    /// message on any topic, so under strict enforcement a leaf node with publish restrictions
    /// needs `$MQTT.` in its allow list.
    fn may_use_mqtt_internals(&self, sender: Sender) -> bool {
        self.strict_permissions_of(sender).is_none_or(|permissions| {
            !permissions.restricts_publishing()
                || permissions.has_publish_allow_entry_below("$MQTT.")
        })
    }

    /// Checks the sender's publish permissions against a subject and its other spellings.
    #[inline]
    fn is_permitted(&mut self, sender: Sender, subject: &[u8]) -> bool {
        let Sender { slot, account, .. } = sender;
        if !namespace::may_have_prefix(subject) {
            return self.may_publish(slot, account, subject);
        }
        let subject = namespace::strip_gateway_prefix(subject);
        let Some(permissions) = self.permissions_of(sender) else { return true };
        let is_strict = self.cx.is_strict();
        let is_client = sender.policy.trust == Trust::Client;
        // `$MQTT.msgs.a.b` and `$MQTT.rmsgs.a.b` store a message for the subscribers of `a.b`, so
        // the permissions for `a.b` apply too. By default that excludes a leaf node with an allow
        // entry for `$MQTT.`, which may keep the messages of its local topics in its hub's streams.
        let is_topic_denied = |topic: &[u8]| {
            if is_strict {
                !permissions.may_publish(topic)
            } else {
                permissions.denies_publish(topic)
                    && (is_client || !permissions.rules().publish.allows_mqtt_by_name())
            }
        };
        if namespace::mqtt_topic(subject).is_some_and(is_topic_denied) {
            return false;
        }
        if is_client
            && !permissions.rules().publish.deny.is_empty()
            && self
                .as_issued_ack(account, subject)
                .is_some_and(|ack| permissions.denies_publish(&ack))
        {
            return false;
        }
        // The API reads the last tokens of a direct get or consumer request as a filter. If they
        // have wildcards, the sender must be permitted every subject that they match.
        let has_filter = is_strict
            && matches!(Namespace::of(account, subject), Namespace::JetStreamApi(_))
            && subject::has_wildcard(&namespace::normalize(subject));
        let is_too_wide = |subject: &[u8]| {
            has_filter
                && permissions.may_publish(subject)
                && !permissions.may_publish_to_all(subject)
        };
        if is_too_wide(subject) {
            return false;
        }
        if let Some((domain, local)) = namespace::split_domain(subject) {
            // nats-server removes its own domain from a client's subject before it checks it, but
            // checks a leaf node's as it was sent.
            // A leaf node is often denied all of `$JS.API.>` or `$KV.>`, just so that it must name
            // the domain. A narrower rule would have no effect unless it covered that form.
            let is_blanket = |entry: &String| matches!(&**entry, "$JS.API.>" | "$KV.>" | "$OBJ.>");
            let is_narrowly_denied = || {
                let mut narrow =
                    permissions.rules().publish.deny.iter().filter(|it| !is_blanket(it));
                narrow.any(|entry| subject::matches(entry.as_bytes(), &local))
            };
            let checks_local = is_client || is_strict || is_narrowly_denied();
            let checks_prefixed = !is_client || is_strict;
            let own =
                self.cx.options.jetstream.as_ref().map(|jetstream| jetstream.domain.as_bytes());
            let is_own = own == Some(domain);
            // A rule on the short form (`local`) applies if the domain is this server's own. A
            // server without JetStream has no domain, so it goes by the domains of the other
            // cluster members.
            if checks_local
                && (permissions.denies_publish(&local) || is_too_wide(&local))
                && (is_own || (own.is_none() && self.cx.shared.cluster_domains.contains(domain)))
            {
                return false;
            }
            // An allow entry for the short form covers the long form too.
            if is_own && permissions.may_publish(&local) {
                return !(checks_prefixed && permissions.denies_publish(subject));
            }
        }
        self.may_publish(slot, account, subject)
    }

    /// Whether a reply subject would let the sender write where it may not publish. The publish
    /// allow list alone cannot decide that, because it rarely includes the requester's own inbox.
    fn is_reply_denied(&self, sender: Sender, subject: &[u8], reply: &[u8]) -> bool {
        let reply = namespace::strip_gateway_prefix(reply);
        // These are the inboxes of clients, of service imports, and of mirrors and sources.
        if [&b"_INBOX"[..], b"_R_.", b"$JSC.R."].iter().any(|prefix| reply.starts_with(prefix)) {
            return false;
        }
        let Some(permissions) = self.strict_permissions_of(sender) else { return false };
        let local = namespace::normalize(reply);
        // A response to a subject of a key-value or object store bucket would write to that bucket.
        if namespace::bucket_filter(&local).is_some() {
            return !permissions.may_publish(&local);
        }
        // Normally another user responds, and that user's own permissions restrict where the
        // response can go. The sender is *unassisted* if no other user is needed: the request goes
        // to an API of the server, or the sender has `allow_responses` and can answer its own
        // request. Then the reply subject must not be in the sender's publish deny list, and the
        // sender must be allowed to publish or subscribe to it.
        let is_unassisted = Namespace::of(sender.account, subject) != Namespace::Application
            || permissions.rules().responses.is_some();
        is_unassisted
            && (permissions.denies_publish(reply)
                || !(permissions.may_publish(reply) || permissions.may_receive(reply, None)))
    }

    /// Whether a leaf node's `$JS.ACK...@subject` reply would show subscribers a subject in its
    /// publish deny list. The allow list need not name the subjects that its streams store.
    fn is_delivered_as_denied(&self, sender: Sender, reply: &[u8]) -> bool {
        let Some(permissions) = self.strict_permissions_of(sender) else { return false };
        let (shown, _) = subject::delivered_as(b"", Some(namespace::strip_gateway_prefix(reply)));
        sender.policy.trust == Trust::Leaf
            && !shown.is_empty()
            && (permissions.denies_publish(shown)
                || permissions.denies_publish(&namespace::normalize(shown)))
    }

    /// Whether a mapping or a service import turns `subject` into a subject of one of the server's
    /// APIs.
    #[cold]
    fn is_api_alias(&mut self, sender: Sender, subject: &[u8]) -> bool {
        let subject = namespace::strip_gateway_prefix(subject);
        let mapped = self.cx.map_in(sender.account, subject);
        let subject = mapped.as_deref().map_or(subject, Subject::as_bytes);
        let is_api =
            |subject: &[u8]| Namespace::of(sender.account, subject) != Namespace::Application;
        let services = &self.cx.options.accounts.get(sender.account).services;
        let imports_api = |subject: &[u8]| {
            services
                .iter()
                .filter_map(|service| service.request(subject)?.ok())
                .any(|wanted| is_api(&wanted))
        };
        is_api(subject)
            || imports_api(subject)
            || ImportRules::of(&self.cx.options)
                .in_own_domain(subject)
                .is_some_and(|local| imports_api(&local))
    }
}

impl Context {
    /// Whether a consumer may deliver to a subject. If not, the consumer waits as if nobody had
    /// subscribed, so only the log can say why.
    #[cfg(feature = "jetstream")]
    pub(crate) fn may_deliver_to(&self, account: AccountId, subject: &[u8]) -> bool {
        let is_allowed =
            ringmesh_auth::permissions::Principal::Delivery.may_address(account, subject);
        if !is_allowed {
            self.log_withheld(account, subject, Rule::ApiDelivery);
        }
        is_allowed
    }

    pub(super) fn is_strict(&self) -> bool {
        self.options.enforcement == Enforcement::Strict
    }
}
