//! Dispatch by connection kind: the calls from the event loop into the drivers of
//! [`protocols`].
//!
//! The functions follow the life of a connection. Matches have no wildcard arm, so the compiler
//! lists the decisions that a new kind needs. Differences that are only data are in
//! [`ConnectionKind::profile`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use memchr::memchr;
use ringmesh_auth::Identity;
use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::{ConnId, ConnSlot, SubscriptionId};
use ringmesh_base::report::{ConnectionKind as ReportedKind, Peer};
use ringmesh_conn::peer::Dialect;
use ringmesh_conn::route::RoutePhase;
use ringmesh_conn::{
    ConnectionKind, Disconnect, INLINE_MESSAGE_MAX, Phase, Protocol, ProtocolState, Session, Timer,
};
use ringmesh_proto::client::{self, ClientOp};
use ringmesh_proto::encode::{self, CRLF, Violation};
use ringmesh_proto::route::{self, RouteOp};
use ringmesh_ring::{Block, OwnedSocket, Token};
use ringmesh_routing::mailbox::{ListenerKind, ShardMessage};
use ringmesh_routing::outbound::Link;
use ringmesh_routing::sublist::{Owner, Subscription};

use super::Engine;
use crate::protocols::{self, peer};

/// The limit on a shard's gateway connections, which do not count towards `max_connections`.
const GATEWAYS_MAX: usize = 1024;
/// The limit on a server's leaf node connections, unless `max_connections` is higher. As in
/// nats-server, they are not counted with the clients.
const LEAF_NODES_MAX: usize = 65_536;

impl Engine {
    /// The protocol of a connection; `None` for a route or a closed connection.
    fn protocol(&self, slot: ConnSlot) -> Option<Protocol> {
        self.sessions.get(slot).map(|client| client.kind.protocol())
    }

    /// The server-wide id of a connection of this shard.
    pub(crate) fn conn_id(&self, slot: ConnSlot) -> ConnId {
        ConnId { shard: self.mail.shard, token: self.links.token(slot) }
    }

    /// Starts serving an accepted connection.
    pub(crate) fn adopt(&mut self, socket: OwnedSocket, peer: SocketAddr, kind: ListenerKind) {
        match kind {
            ListenerKind::Clients => self.adopt_client(socket, peer, ConnectionKind::Client),
            ListenerKind::WebSockets => self.adopt_client(socket, peer, ConnectionKind::WebSocket),
            ListenerKind::Leafnodes => self.adopt_client(socket, peer, ConnectionKind::InboundLeaf),
            ListenerKind::Gateways => {
                self.adopt_client(socket, peer, ConnectionKind::InboundGateway)
            }
            ListenerKind::Mqtt => self.adopt_client(socket, peer, ConnectionKind::Mqtt),
            ListenerKind::Routes => protocols::route::on_connected(self, socket, peer, None),
        }
    }

    /// Counts an accepted connection. Returns whether it exceeds the limit of its kind.
    pub(super) fn count_accepted(&mut self, kind: ConnectionKind) -> bool {
        match kind.protocol() {
            Protocol::Gateway => !protocols::gateway::make_room(self, GATEWAYS_MAX),
            Protocol::Client | Protocol::Mqtt | Protocol::Leaf => {
                debug_assert!(kind.profile().is_counted, "closing must release the count");
                self.counters.total_connections += 1;
                let open = self.shared.open_connections(kind).fetch_add(1, Ordering::Relaxed);
                let max = self.options.limits.max_connections;
                open >= if kind.is_leaf() { max.max(LEAF_NODES_MAX) } else { max }
            }
        }
    }

    pub(super) fn log_accepted(&self, slot: ConnSlot) {
        let Some(session) = self.sessions.get(slot) else { return };
        let Session { peer, cid, .. } = session;
        match session.kind.protocol() {
            Protocol::Leaf => tracing::info!("{peer} - lid:{cid} - Leafnode connection created"),
            Protocol::Gateway => {
                tracing::info!("{peer} - gid:{cid} - Processing inbound gateway connection");
            }
            Protocol::Client | Protocol::Mqtt => self.log_debug(slot, "Client connection created"),
        }
    }

    /// Starts the protocol of an accepted connection, after its TLS handshake if it has one.
    pub(super) fn on_transport_ready(&mut self, token: Token, needs_info: bool) {
        let slot = ConnSlot::of(token);
        let Some(session) = self.sessions.get(slot) else { return };
        if session.kind == ConnectionKind::WebSocket {
            // The upgrade request selects the protocol.
            return self.await_upgrade(token);
        }
        if needs_info {
            self.send_info(slot);
        }
        self.begin_session(token);
    }

    /// Sends INFO in the connection's protocol.
    pub(super) fn send_info(&mut self, slot: ConnSlot) {
        match self.protocol(slot) {
            Some(Protocol::Leaf) => protocols::leaf::send_info(self, slot),
            Some(Protocol::Gateway) => protocols::gateway::send_info(self, slot),
            Some(Protocol::Client | Protocol::Mqtt) => {
                protocols::client::send_server_info(self, slot)
            }
            None => {}
        }
    }

    /// Handles one operation. Returns its length, or 0 if it is incomplete or has to wait.
    #[inline]
    pub(super) fn read_operation(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        if self.sessions.is_route(slot) {
            return protocols::route::read_operation(self, slot, bytes);
        }
        let Some(client) = self.sessions.get(slot) else { return Ok(0) };
        let kind = client.kind;
        let is_limited = client.rate_limiter.is_some();
        if !client.is_open() && !self.screen_input(slot, bytes)? {
            return Ok(0);
        }
        if is_limited && self.pause_if_over_rate(slot) {
            return Ok(0);
        }
        match kind.protocol() {
            Protocol::Client => protocols::client::read_operation(self, slot, bytes),
            Protocol::Leaf => protocols::leaf::read_operation(self, slot, bytes),
            Protocol::Gateway => protocols::gateway::read_operation(self, slot, bytes),
            Protocol::Mqtt => protocols::mqtt::read_packet(self, slot, bytes),
        }
    }

    /// How many bytes of `next` the incomplete operation in `waiting` needs, as far as is known.
    pub(super) fn missing(&self, slot: ConnSlot, waiting: &[u8], next: &[u8]) -> usize {
        let dialect =
            match self.sessions.get(slot).map(|session| (session.kind.protocol(), session)) {
                Some((Protocol::Mqtt, client)) => {
                    return protocols::mqtt::missing(self, client, waiting);
                }
                Some((Protocol::Client, _)) => None,
                Some((Protocol::Leaf | Protocol::Gateway, _)) | None => {
                    Dialect::of(&self.sessions, slot)
                }
            };
        let message_len = match dialect.map(|dialect| dialect.parse(waiting)) {
            Some(step) => match step {
                route::Step::Incomplete => None,
                route::Step::Op { op: RouteOp::Message(routed), line_len } => {
                    Some(line_len + routed.size as usize + CRLF.len())
                }
                route::Step::Op { .. } | route::Step::Failed(_) => return 0,
            },
            None => match client::next(waiting, self.options.limits.max_control_line) {
                client::Step::Incomplete => None,
                client::Step::Op { op: ClientOp::Publish(publish), line_len } => {
                    Some(line_len + publish.size as usize + CRLF.len())
                }
                client::Step::Op { .. } | client::Step::Failed(_) => return 0,
            },
        };
        match message_len {
            // To the end of the line.
            None => memchr(b'\n', next).map_or(next.len(), |at| at + 1),
            // A large payload is assembled in its own block instead.
            Some(len) if len > INLINE_MESSAGE_MAX => 0,
            Some(len) => len.saturating_sub(waiting.len()),
        }
    }

    /// Publishes a large message whose payload was assembled from several reads.
    pub(super) fn publish_assembled(
        &mut self,
        slot: ConnSlot,
        line: &[u8],
        body: &Arc<Block>,
    ) -> Result<(), Disconnect> {
        if let Some(dialect) = Dialect::of(&self.sessions, slot) {
            return peer::read_assembled(self, slot, dialect, line, body, |engine, frame| {
                match dialect {
                    Dialect::Route { .. } => protocols::route::on_message(engine, slot, frame),
                    Dialect::Gateway => protocols::gateway::on_message(engine, slot, frame),
                    Dialect::Leaf => protocols::leaf::on_message(engine, slot, frame)?,
                }
                Ok(())
            });
        }
        self.trace_line(slot, line);
        protocols::client::publish_large(self, slot, line, body)
    }

    pub(super) fn send_error(&mut self, slot: ConnSlot, text: ErrorText) {
        match self.protocol(slot) {
            Some(Protocol::Mqtt) => protocols::mqtt::reject_connect(self, slot, text),
            Some(Protocol::Client | Protocol::Leaf | Protocol::Gateway) | None => {
                self.send(slot, |out| encode::error(out, text));
            }
        }
    }

    pub(super) fn send_violation(&mut self, slot: ConnSlot, violation: Violation<'_>) {
        match self.protocol(slot) {
            // MQTT 3.1.1 has no error packet.
            Some(Protocol::Mqtt) => {}
            Some(Protocol::Client | Protocol::Leaf | Protocol::Gateway) | None => {
                self.send(slot, |out| encode::violation(out, violation));
            }
        }
    }

    pub(super) fn on_auth_timeout(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        match self.protocol(slot) {
            Some(Protocol::Leaf) if self.leafs.is_outbound(slot) => {
                return protocols::leaf::on_handshake_timeout(self, slot);
            }
            Some(Protocol::Gateway) => return protocols::gateway::on_handshake_timeout(self, slot),
            Some(Protocol::Client | Protocol::Mqtt | Protocol::Leaf) | None => {}
        }
        let waits = |phase| phase == Phase::Unauthenticated || phase == Phase::Verifying;
        let client = self.sessions.get(slot);
        let route = self.sessions.route(slot);
        if client.is_some_and(|client| waits(client.phase))
            || route.is_some_and(|route| route.phase == RoutePhase::Greeted)
        {
            self.close(slot, CloseReason::AuthenticationTimeout.into());
        }
    }

    /// Applies the listener's account binding to an authenticated identity.
    pub(super) fn bind_identity(&self, slot: ConnSlot, identity: Identity) -> Identity {
        match self.protocol(slot) {
            Some(Protocol::Leaf) => protocols::leaf::bind_account(self, identity),
            Some(Protocol::Client | Protocol::Mqtt | Protocol::Gateway) | None => identity,
        }
    }

    /// Completes the handshake of an authenticated connection.
    pub(super) fn on_authenticated(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        match self.protocol(slot) {
            Some(Protocol::Leaf) => {
                protocols::leaf::on_authenticated(self, slot);
                self.note_leaf_connected(slot);
            }
            Some(Protocol::Gateway) => protocols::gateway::on_authenticated(self, slot)?,
            Some(Protocol::Client | Protocol::Mqtt) | None => {
                if !self.note_connected(slot) {
                    return Err(CloseReason::MaxAccountConnectionsExceeded.into());
                }
                if self.protocol(slot) == Some(Protocol::Mqtt) {
                    protocols::mqtt::establish_session(self, slot);
                }
                if self.sessions.get(slot).is_some_and(Session::has_connected) {
                    self.acknowledge(slot);
                }
            }
        }
        Ok(())
    }

    /// Whether a reload checks the credentials of a session again.
    pub(super) fn is_reauthenticated(&self, slot: ConnSlot) -> bool {
        match self.protocol(slot) {
            Some(Protocol::Client | Protocol::Mqtt) => true,
            Some(Protocol::Leaf) => !self.leafs.is_outbound(slot),
            Some(Protocol::Gateway) | None => false,
        }
    }

    /// Applies the permissions and limits that a reload has given a session.
    pub(super) fn on_identity_changed(&mut self, slot: ConnSlot, identity: Identity) {
        let changes_only_rate = self.sessions.get(slot).is_some_and(|session| {
            session.has_rights_of(&identity)
                && session.identity_limits.differs_only_in_rate(identity.limits)
        });
        match self.protocol(slot) {
            Some(Protocol::Leaf) if changes_only_rate => self.open_session(slot, identity),
            // A leaf node learns its permissions in the handshake, so it has to reconnect.
            Some(Protocol::Leaf) => self.close(slot, CloseReason::ClientClosed.into()),
            Some(Protocol::Client | Protocol::Mqtt | Protocol::Gateway) | None => {
                self.open_session(slot, identity);
                self.recheck_subscriptions(slot);
                self.recheck_limits(slot);
            }
        }
    }

    /// Runs the handler of a timer.
    pub(super) fn on_timer(&mut self, token: Token, timer: Timer) {
        let slot = ConnSlot::of(token);
        match timer {
            Timer::Dial => self.on_dial_timeout(token),
            Timer::Deferred => self.try_deferred(),
            Timer::ImportedPulls => self.sweep_pulls(),
            Timer::ServiceLatency => self.sweep_measurements(),
            Timer::Throttled => self.log_throttled(),
            Timer::Barrier => self.on_barrier_timeout(token),
            // The remaining timers belong to a connection, which may have closed.
            _ if !self.links.is_live(token) => {}
            Timer::Login => self.on_auth_timeout(token),
            Timer::Ping => self.on_ping_timer(token, false),
            Timer::FirstPing => self.on_ping_timer(token, true),
            Timer::Write => self.on_write_deadline(token),
            Timer::Linger => self.on_linger_timeout(token),
            Timer::Cooldown => self.on_cooldown_end(slot),
            Timer::RateLimit => self.on_rate_pause_end(slot),
            Timer::Expiry => self.on_expiry_timer(token),
            Timer::Mqtt(timer) => protocols::mqtt::on_timer(self, token, timer),
            Timer::RoutePing => protocols::route::on_ping_timer(self, token),
            Timer::Handshake if self.handshakes.has(slot) => {
                self.on_tls_timeout(token);
            }
            Timer::Handshake => protocols::route::on_tls_timeout(self, token),
            Timer::TlsFirstFallback => self.on_tls_first_timeout(token),
            Timer::Upgrade => self.on_upgrade_timeout(token),
        }
    }

    /// Continues the incremental transfer of interest to other servers.
    pub(super) fn sync_interest(&mut self) {
        protocols::route::continue_sync(self);
        protocols::leaf::continue_sync(self);
        protocols::gateway::continue_sync(self);
    }

    pub(super) fn count_slow_consumer(&mut self, slot: ConnSlot) {
        match self.protocol(slot) {
            Some(Protocol::Client | Protocol::Mqtt) => self.counters.slow_consumers_clients += 1,
            Some(Protocol::Leaf) => self.counters.slow_consumers_leafs += 1,
            Some(Protocol::Gateway) => self.counters.slow_consumers_gateways += 1,
            None => self.counters.slow_consumers_routes += 1,
        }
        if let Some(session) = self.sessions.get(slot)
            && !session.kind.profile().is_multiplexed
        {
            self.account_counters.of(session.account).slow_consumers += 1;
        }
    }

    /// Counts a session that has missed too many PINGs. Routes have their own PING timer.
    pub(super) fn count_stale(&mut self, slot: ConnSlot) {
        match self.protocol(slot) {
            Some(Protocol::Client | Protocol::Mqtt) => self.counters.stale_clients += 1,
            Some(Protocol::Leaf) => self.counters.stale_leafs += 1,
            Some(Protocol::Gateway) => self.counters.stale_gateways += 1,
            None => {}
        }
    }

    pub(super) fn log_closed(&self, session: &Session, reason: CloseReason) {
        let label = self.label(session);
        let (kind, name) = match (session.kind.protocol(), session.state.leaf()) {
            (Protocol::Leaf, Some(leaf)) => ("Leafnode", &*leaf.connect.name),
            (Protocol::Gateway, _) => {
                ("Gateway", session.metadata.as_ref().map_or("", |metadata| &metadata.name))
            }
            (Protocol::Client | Protocol::Mqtt, _) | (Protocol::Leaf, None) => {
                return tracing::debug!("{label} - Client connection closed: {reason}");
            }
        };
        let remote = if name.is_empty() { "" } else { " - Remote: " };
        tracing::info!("{label} - {kind} connection closed: {reason}{remote}{name}");
    }

    /// Closes a connection of any shard that a newer one has replaced.
    pub(crate) fn evict(&mut self, conn: ConnId) {
        if conn.shard == self.mail.shard {
            self.on_evicted(conn.token);
        } else {
            self.mail.post(conn.shard, ShardMessage::Evict(conn.token));
        }
    }

    /// Closes a connection that a newer one of the same leaf node or MQTT client has replaced.
    pub(super) fn on_evicted(&mut self, token: Token) {
        if !self.links.is_live(token) {
            return;
        }
        let slot = ConnSlot::of(token);
        match self.protocol(slot) {
            Some(Protocol::Leaf) => protocols::leaf::close_duplicate(self, slot),
            Some(Protocol::Mqtt) => protocols::mqtt::replace_session(self, slot),
            Some(Protocol::Client | Protocol::Gateway) | None => {}
        }
    }

    /// Reports a closing connection while its session still exists.
    pub(super) fn on_closing(&mut self, slot: ConnSlot, end: Disconnect) {
        protocols::route::on_closing(self, slot, end.reason);
        protocols::leaf::on_closing(self, slot, end.reason);
        protocols::gateway::on_closing(self, slot, end.reason);
        peer::set_peer(self, slot, None);
        if end.reason.is_authentication_failure() {
            self.counters.auth_errors += 1;
        }
        self.record_closed(slot, end.reason);
        self.note_closed(slot, end.reason);
        protocols::mqtt::detach_session(self, slot);
    }

    /// The subscriptions that a closed connection leaves to be torn down.
    pub(super) fn take_subscriptions(
        &mut self,
        slot: ConnSlot,
        client: &Session,
    ) -> Vec<SubscriptionId> {
        match client.kind.protocol() {
            Protocol::Leaf => protocols::leaf::unregister(self, slot, client.account),
            Protocol::Gateway => protocols::gateway::unregister(self, slot),
            Protocol::Client | Protocol::Mqtt => client.sids.ids(),
        }
    }

    /// Propagates the removal of one subscription of a closed connection.
    pub(super) fn withdraw_interest(
        &mut self,
        slot: ConnSlot,
        session: &Session,
        id: SubscriptionId,
        subscription: &Subscription,
    ) {
        let key = subscription.key();
        match &session.state {
            ProtocolState::Leaf(leaf) => {
                self.propagate_leaf_interest(leaf.cluster, key, -subscription.weight.cast_signed());
                self.unsubscribe_shadows(id);
            }
            ProtocolState::Gateway(_) => self.propagate_gateway_interest(slot, key, -1),
            ProtocolState::None | ProtocolState::Mqtt(_) => {
                debug_assert!(subscription.owner == Owner::Client(slot));
                self.tracer().ended(session, &subscription.sid);
                self.account_counters.of(subscription.account).subscriptions -= 1;
                self.announce(key, -1);
                self.unsubscribe_shadows(id);
            }
        }
        self.end_abandoned_pulls(key);
    }

    /// Releases what a closed connection holds until its last subscription is removed.
    pub(super) fn on_torn_down(&mut self, session: &Session) {
        match &session.state {
            ProtocolState::Leaf(leaf) if leaf.has_joined => {
                self.router.origins.release(leaf.cluster);
            }
            ProtocolState::Leaf(_)
            | ProtocolState::Gateway(_)
            | ProtocolState::Mqtt(_)
            | ProtocolState::None => {}
        }
    }
}

/// The kind of a connection in monitoring reports.
pub(super) fn reported_kind(session: &Session, link: &Link) -> ReportedKind {
    match session.kind.protocol() {
        Protocol::Client | Protocol::Mqtt => ReportedKind::Client,
        Protocol::Leaf => match link.kind.leaf() {
            Some(leaf) if !leaf.is_hub => ReportedKind::Leafnode,
            None if session.kind == ConnectionKind::InboundLeaf => ReportedKind::Leafnode,
            Some(_) | None => ReportedKind::Hub,
        },
        Protocol::Gateway => ReportedKind::Gateway,
    }
}

/// The number of subscriptions in a connection report.
pub(super) fn subscription_count(session: &Session) -> u32 {
    match &session.state {
        ProtocolState::Leaf(leaf) => leaf.subscriptions,
        ProtocolState::None | ProtocolState::Mqtt(_) | ProtocolState::Gateway(_) => {
            u32::try_from(session.sids.len()).unwrap_or(u32::MAX)
        }
    }
}

/// The kind of a connection in message traces.
pub(super) const fn trace_kind(session: &Session) -> u8 {
    match session.state {
        ProtocolState::Leaf(_) => Peer::LEAF,
        ProtocolState::Gateway(_) => Peer::GATEWAY,
        ProtocolState::None | ProtocolState::Mqtt(_) => Peer::CLIENT,
    }
}
