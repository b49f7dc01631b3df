//! Leaf nodes: servers that are to this one what clients are, and speak a dialect of routes.
//!
//! ```text
//!  CONNECT ─▶ on_leaf_connect ─▶ log_in ─▶ join_leaf ─▶ INFO, LS+ of everything that is wanted here
//!  LS+, LS- ─▶ on_leaf_interest, in `leaf_interest`
//!  LMSG ─▶ publish_of_leaf ─▶ ingest ─▶ all subscribers but those of the cluster that it came from
//! ```
//!
//! All of them are served by the first shard, so that what one of them must not hear of another is decided
//! in one place.

use std::sync::Arc;

use crate::auth::Identity;
use crate::auth::permissions::{Lists, Permissions};
use crate::base::close::{CloseReason, ErrorText};
use crate::base::ids::{AccountId, ConnSlot, ShardSet};
use crate::base::subject::{Name, SharedName};
use crate::base::work;
use crate::conn::leaf::Leaf;
use crate::conn::{Disconnect, Ingested, Phase, Policy};
use crate::proto::client::ParseError;
use crate::proto::connect::Connect;
use crate::proto::encode::{self, CRLF, Violation};
use crate::proto::leaf_handshake::{LeafConnect, LeafInfo, LeafJoined, Version};
use crate::proto::route::{RouteOp, Routed, Step, next_of_leaf};
use crate::proto::route_info::{MESSAGE_TRACES, SubjectRules};
use crate::routing::outbound::LeafLink;
use crate::routing::router::{
    Message, Origin, SESSIONS, is_of_sessions, is_of_streams, subjects_of_streams,
};
use crate::transport::Mode;

use super::Engine;
use super::leaf_interest::UNNAMED;

impl Engine {
    /// Whether the connection in a slot is a leaf node's.
    pub(super) fn is_leaf(&self, slot: ConnSlot) -> bool {
        self.sessions.client(slot).is_some_and(|client| client.kind.is_leaf())
    }

    /// Carries out one operation of a leaf node. Returns how many bytes it had; 0 when it is not whole.
    pub(super) fn read_leaf_op(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        let phase = self.sessions.client(slot).map(|client| client.phase);
        if self.hubs.has(slot) && !matches!(phase, Some(Phase::Open(_))) {
            return self.read_new_hub(slot, bytes);
        }
        let is_greeted = phase == Some(Phase::Greeted);
        match next_of_leaf(bytes) {
            Step::Incomplete => Ok(0),
            Step::Op { op: RouteOp::Connect(json), line_len } if is_greeted => {
                self.on_leaf_connect(slot, json)?;
                Ok(line_len)
            }
            Step::Op { op: RouteOp::Info(json), line_len } if is_greeted => {
                self.agree_with_leaf(slot, json)?;
                Ok(line_len)
            }
            Step::Op { .. } | Step::Failed(_) if is_greeted => {
                Err(CloseReason::AuthenticationFailure.into())
            }
            Step::Failed(error) => {
                self.log_error(slot, error);
                Err(error.into())
            }
            Step::Op { op: RouteOp::Message(message), line_len } => {
                self.publish_of_leaf(slot, &message, line_len, bytes)
            }
            Step::Op { op, line_len } => {
                self.trace_line(slot, &bytes[..line_len]);
                self.on_leaf_op(slot, &op)?;
                Ok(line_len)
            }
        }
    }

    fn on_leaf_op(&mut self, slot: ConnSlot, op: &RouteOp<'_>) -> Result<(), Disconnect> {
        self.budget.spend(work::OPERATION);
        match *op {
            RouteOp::Interest(interest) => {
                self.budget.spend_change();
                return self.on_leaf_interest(slot, &interest);
            }
            RouteOp::Ping => self.on_ping(slot),
            RouteOp::Pong => {
                self.on_pong(slot);
                self.choose_leaf_level(slot);
            }
            RouteOp::Err(text) => {
                let text = String::from_utf8_lossy(text);
                self.log_error(slot, format_args!("Leafnode Error {text}"));
                return self.note_hub_error(slot, &text);
            }
            RouteOp::Connect(_) => return Err(CloseReason::ProtocolViolation.into()),
            RouteOp::Info(json) => return self.on_hub_info(slot, json),
            RouteOp::Ok
            | RouteOp::Ignored
            | RouteOp::Same { .. }
            | RouteOp::Differs { .. }
            | RouteOp::Message(_) => {}
        }
        Ok(())
    }

    /// Sends the first INFO to a leaf node.
    pub(super) fn greet_leaf(&mut self, slot: ConnSlot) {
        let Some(client) = self.sessions.client(slot) else { return };
        let nonce = client.nonce.as_deref().map(ToOwned::to_owned);
        let mode = self.options.leafnodes.as_ref().map(|rules| rules.compression.mode);
        let mode = if self.is_framed(slot) { Some(Mode::Off) } else { mode };
        let mode = mode.filter(|mode| *mode != Mode::NotSupported).map(Mode::as_str);
        self.write_leaf_info(slot, |info| (info.nonce, info.compression) = (nonce, mode));
    }

    /// Sends INFO once more to a leaf node that is connected. Hubs, which this server has dialled, need none.
    pub(super) fn remind_leaf(&mut self, slot: ConnSlot) {
        if !self.hubs.has(slot) {
            self.write_leaf_info(slot, |_| {});
        }
    }

    fn write_leaf_info(&mut self, slot: ConnSlot, complete: impl FnOnce(&mut LeafInfo)) {
        let Some(rules) = &self.options.leafnodes else { return };
        let Some(client) = self.sessions.client(slot) else { return };
        let mut info = LeafInfo { client_id: client.cid, ..rules.info.clone() };
        if let Some(limit) = client.limits.payload {
            // The leaf node can then drop an oversized message instead of losing its connection.
            info.max_payload = info.max_payload.min(limit);
        }
        complete(&mut info);
        self.write(slot, |out| info.encode(out));
    }

    /// A leaf node introduces itself.
    fn on_leaf_connect(&mut self, slot: ConnSlot, json: &[u8]) -> Result<(), Disconnect> {
        let read = (LeafConnect::parse(json), Connect::parse(json));
        let (Some(mut introduction), Ok(mut connect)) = read else {
            self.log_error(slot, "CONNECT cannot be read");
            return Err(ParseError::BadArguments.into());
        };
        introduction.isolate |= self.options.leafnodes.as_ref().is_some_and(|it| it.are_isolated);
        (connect.verbose, connect.pedantic, connect.echo) = (false, false, false);
        (connect.no_responders, connect.protocol) = (false, 0);
        let headers = connect.headers && self.options.headers;
        let Some(client) = self.sessions.client_mut(slot) else { return Ok(()) };
        client.state.init_leaf().connect = introduction;
        client.describe(&mut connect);
        client.connect(&connect, headers, self.now);
        if let Some(link) = self.links.at_mut(slot) {
            link.headers = headers;
        }
        self.check_login(slot, connect)
    }

    /// Leaf nodes that are no user in particular may have an account of their own.
    pub(super) fn settle_leaf_account(&self, identity: Identity) -> Identity {
        let account = self.options.leafnodes.as_ref().and_then(|rules| rules.account);
        match account {
            Some(account) => Identity { account, ..identity },
            None => identity,
        }
    }

    /// A leaf node has logged in: it is told where it is, and what is wanted here.
    pub(super) fn join_leaf(&mut self, slot: ConnSlot) {
        if let Err((reason, text)) = self.check_leaf(slot) {
            self.log_error(slot, text);
            return self.close_leaf(slot, reason, text);
        }
        self.replace_leaf(slot);
        let Some(client) = self.sessions.client_mut(slot) else { return };
        let (account, permissions) = (client.account, client.permissions.clone());
        let most = self.options.accounts.get(account).leafs_max;
        if most.is_some_and(|most| self.tallies.of(account).leafs >= u64::from(most)) {
            return self.close(slot, CloseReason::MaxAccountConnectionsExceeded.into());
        }
        let Some(leaf) = client.state.leaf_mut() else { return };
        let cluster = &*leaf.connect.cluster;
        leaf.cluster = if leaf.connect.is_hub {
            self.leafs.enter_hub()
        } else {
            self.leafs.enter_cluster(Name::parse(cluster.as_bytes()).unwrap_or(UNNAMED))
        };
        leaf.has_joined = true;
        leaf.keeps_sessions = self.options.jetstream.is_some() && leaf.connect.jetstream;
        let name = self.leafs.cluster_name(leaf.cluster);
        let rules = Some(Box::new(link_rules(leaf, account, name)));
        let supports_trace_only = leaf.connect.protocol >= MESSAGE_TRACES;
        if let Some(link) = self.links.at_mut(slot) {
            (link.leaf, link.supports_trace_only) = (rules, supports_trace_only);
        }
        self.trust_leaf(slot);
        let joined = self.outcome(account, permissions.as_deref());
        self.write_leaf_info(slot, |info| info.joined = Some(joined));
        if let Some(least) = self.missed_version(slot) {
            let text = format!("connection rejected since minimum version required is \"{least}\"");
            self.log_error(slot, &text);
            return self.close_leaf(slot, CloseReason::MinimumVersionRequired, &text);
        }
        self.announce_to_leaf(slot, account);
    }

    /// The version that a leaf node must have, if it has an older one.
    fn missed_version(&self, slot: ConnSlot) -> Option<Version> {
        let least = self.options.leafnodes.as_ref()?.min_version?;
        let leaf = self.sessions.client(slot)?.state.leaf()?;
        (Version::parse(&leaf.connect.version) < Some(least)).then_some(least)
    }

    /// The fields that tell a leaf node what its log-in has led to.
    fn outcome(&self, account: AccountId, permissions: Option<&Permissions>) -> LeafJoined {
        let name = self.options.accounts.name(account);
        let mut joined = LeafJoined::to(name, account == AccountId::SYSTEM);
        if let Some(rules) = permissions.map(Permissions::rules) {
            (joined.import, joined.export) = (lists(&rules.subscribe), lists(&rules.publish));
        }
        joined
    }

    /// Tells a leaf node why its connection ends.
    fn close_leaf(&mut self, slot: ConnSlot, reason: CloseReason, text: &str) {
        self.write(slot, |out| encode::error_text(out, text));
        self.close(slot, Disconnect { reason, error: None });
    }

    /// Whether a server that has logged in may be a leaf node; if not, why, and what it is told.
    fn check_leaf(&self, slot: ConnSlot) -> Result<(), (CloseReason, &'static str)> {
        let Some(client) = self.sessions.client(slot) else { return Ok(()) };
        let Some(Leaf { connect, .. }) = client.state.leaf() else { return Ok(()) };
        if !self.options.accounts.get(client.account).streams.is_empty() {
            let text = "leaf nodes in an account that imports streams are not supported yet";
            return Err((CloseReason::AuthenticationFailure, text));
        }
        if !connect.lang.is_empty() {
            return Err((CloseReason::IncorrectPort, ErrorText::LeafNodePort.as_str()));
        }
        // Other servers are told the name in lines of their own.
        if connect.cluster.contains(|c: char| c.is_whitespace() || c.is_control()) {
            return Err((CloseReason::ProtocolViolation, "cluster name cannot contain spaces"));
        }
        if !connect.cluster.is_empty() && Name::parse(connect.cluster.as_bytes()).is_err() {
            return Err((CloseReason::ProtocolViolation, "cluster name is too long"));
        }
        if !connect.cluster.is_empty() && *connect.cluster == *self.options.cluster_name {
            let text = "remote leafnode has same cluster name";
            return Err((CloseReason::ClusterNamesIdentical, text));
        }
        if !connect.gateway.is_empty() {
            let text = "Rejecting connection from gateway on the leafnode port";
            return Err((CloseReason::WrongGateway, text));
        }
        Ok(())
    }

    /// A server that comes again replaces its earlier connection.
    fn replace_leaf(&mut self, slot: ConnSlot) {
        let who = |slot: ConnSlot| {
            let client = self.sessions.client(slot)?;
            let connect = &client.state.leaf()?.connect;
            let names = (&connect.name, &connect.cluster, &connect.remote_account);
            Some((client.account, names))
        };
        let now = who(slot);
        let earlier = self.leafs.joined().find(|other| who(*other) == now);
        let Some(earlier) = earlier else { return };
        if let Some(client) = self.sessions.client(slot) {
            tracing::warn!("{} - Replacing connection from same server", self.label(client));
        }
        let reason = CloseReason::DuplicateRemoteLeafNodeConnection;
        self.close_leaf(earlier, reason, reason.as_str());
    }

    /// A leaf node that breaks its permissions was configured otherwise than this server: it has to end.
    pub(super) fn end_for_violation(
        &mut self,
        slot: ConnSlot,
        violation: Violation<'_>,
    ) -> Result<(), Disconnect> {
        self.deny(slot, violation, b"");
        Err(Disconnect { reason: CloseReason::ProtocolViolation, error: None })
    }

    /// Publishes the message of a leaf node that `bytes` begin with, whose control line is `line_len` long.
    /// Returns how many bytes it had; 0 when its payload is not whole.
    fn publish_of_leaf(
        &mut self,
        slot: ConnSlot,
        message: &Routed<'_>,
        line_len: usize,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        if message.size > self.publish_limits(slot).max_payload {
            return Err(CloseReason::MaxPayloadExceeded.into());
        }
        let (line, rest) = bytes.split_at(line_len);
        let len = message.size as usize + CRLF.len();
        let Some(body) = rest.get(..len) else {
            return self.await_payload(slot, line, rest, len);
        };
        self.trace_line(slot, line);
        self.check_end(slot, line_len + len - CRLF.len(), &rest[len - CRLF.len()..])?;
        self.deliver_of_leaf(slot, message, body, None)?;
        Ok(line_len + len)
    }

    /// Delivers a leaf node's message that is all there; `body` holds its headers, payload and line end.
    pub(super) fn deliver_of_leaf(
        &mut self,
        slot: ConnSlot,
        routed: &Routed<'_>,
        body: &[u8],
        block: Option<&Arc<Vec<u8>>>,
    ) -> Result<(), Disconnect> {
        self.count_in(slot, 1, routed.size.into());
        let Some((subject, reply)) = routed.subjects() else {
            self.refuse(slot, ErrorText::InvalidPublishSubject);
            return Ok(());
        };
        let Some(client) = self.sessions.client(slot) else { return Ok(()) };
        let account = client.account;
        if !subject.is_literal() {
            return Ok(());
        }
        let policy = if self.hubs.has(slot) { Policy::HUB } else { Policy::LEAF };
        let message = Message {
            account,
            subject,
            reply,
            header_len: routed.header_len.filter(|len| *len > 0),
            body,
            block,
            origin: Origin::Leaf { slot, groups: routed.queues.raw() },
            principal: policy.principal,
            traced: None,
        };
        match self.ingest(slot, policy, &message) {
            Ingested::Published { .. } | Ingested::Dropped => Ok(()),
            Ingested::Fatal => {
                Err(Disconnect { reason: CloseReason::ProtocolViolation, error: None })
            }
        }
    }

    /// The next PONG to a leaf node waits until these shards have done what it said.
    pub(super) fn touch_shards(&mut self, slot: ConnSlot, shards: ShardSet) {
        if let Some(publisher) = self.sessions.publisher_mut(slot) {
            publisher.touched_shards |= shards;
        }
    }
}

/// Whether a subject, or all that a filter matches, stays on its side of the connection to a leaf node.
pub(super) fn keeps_apart(leaf: &Leaf, account: AccountId, subject: &[u8]) -> bool {
    is_of_streams(account, subject) || (leaf.keeps_sessions && is_of_sessions(subject))
}

/// The messages that a leaf node does not get, whatever it subscribes to.
pub(super) fn link_rules(
    leaf: &Leaf,
    account: AccountId,
    cluster_name: Option<SharedName>,
) -> LeafLink {
    let sessions = SESSIONS.iter().filter(|_| leaf.keeps_sessions);
    let denied = subjects_of_streams(account).chain(sessions.copied()).map(str::to_owned);
    LeafLink {
        cluster: leaf.cluster,
        cluster_name,
        is_hub: leaf.connect.is_hub,
        denied: denied.chain(leaf.connect.deny_pub.iter().cloned()).collect(),
        max_payload: None,
    }
}

fn lists(lists: &Lists) -> SubjectRules {
    let Lists { mut allow, deny } = lists.clone();
    if !allow.is_empty() {
        allow.push("$LDS.>".to_owned());
    }
    SubjectRules { allow, deny }
}
