//! Dispatch by connection kind: the calls from the event loop into the drivers of [`protocols`].
//!
//! Reading, closing and timers work the same way for all connections. Wherever a client, an MQTT
//! client, a route, a leaf node and a gateway need different treatment, the shared code calls a
//! function of this file, which picks the protocol's driver. For example, `io::read` calls
//! `read_operation` for each operation in the input.
//!
//! The functions are grouped by the driver that calls them: reading, accepting, logins and timers,
//! reloads, and closing. The matches on the protocol have no wildcard arm, so the compiler lists
//! the decisions that a new kind of connection needs. Differences that are only data are in
//! [`ConnectionKind::profile`].
//!
//! Routes are kept apart from the other sessions, so `protocol` returns `None` for a route.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use memchr::memchr;
use ringmesh_auth::Identity;
use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::{ConnId, ConnSlot, ShardId, SubscriptionId};
use ringmesh_base::report::{ConnectionKind as ReportedKind, Peer};
use ringmesh_base::slot_index::IntoSlots;
use ringmesh_conn::peer::Dialect;
use ringmesh_conn::route::RoutePhase;
use ringmesh_conn::{
    ConnectionKind, Disconnect, INLINE_MESSAGE_MAX, Phase, Protocol, ProtocolState, Session, Timer,
};
use ringmesh_proto::client::{self, ClientOp};
use ringmesh_proto::encode::{self, CRLF, Violation};
use ringmesh_proto::route::{self, RouteOp};
use ringmesh_ring::link::Unsent;
use ringmesh_ring::{Block, OwnedSocket, Token};
use ringmesh_routing::mailbox::ListenerKind;
use ringmesh_routing::outbound::Link;
use ringmesh_routing::sublist::{Owner, Subscription};

use crate::Engine;
use crate::auth::login::LoginProgress;
use crate::drivers::{Closer, Handshaker, Reader, Reloader, Watchdog};
use crate::owners::{Connections, Context};
use crate::protocols::{self, peer};

/// The limit on a shard's gateway connections, which do not count towards `max_connections`. A
/// server has about two for each other cluster.
const GATEWAYS_MAX: usize = 1024;
/// The limit on a server's leaf node connections, unless `max_connections` is higher. As in
/// nats-server, they are not counted with the clients.
const LEAF_NODES_MAX: usize = 65_536;

impl Reader<'_> {
    /// Handles one protocol operation, such as a PUB with its payload. Returns its length, or 0 if
    /// it is incomplete or has to wait.
    #[inline]
    pub(super) fn read_operation(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        if self.conns.sessions.is_route(slot) {
            if self.conns.resumptions.is_attempt(slot) {
                return self.resumer().read_attempt(slot, bytes);
            }
            return self.route().read_operation(slot, bytes);
        }
        let Some(client) = self.conns.sessions.known(slot) else { return Ok(0) };
        let kind = client.kind;
        // A client that reconnects may still be over its rate limit. We answer its first PING
        // anyway: client libraries wait for that PONG while they connect, and would otherwise time
        // out and reconnect for ever.
        let is_limited = client.rate_limiter.is_some()
            && (client.publisher.in_msgs > 0 || !bytes.starts_with(b"PING\r\n"));
        // Before its login, a connection may send only the operations of its handshake.
        if !client.is_open() {
            self.make_room_for_login(slot, bytes.len());
            if !self.login().screen_input(slot, bytes)? {
                return Ok(0);
            }
        }
        if is_limited && self.flow_control().pause_if_over_rate(slot) {
            return Ok(0);
        }
        match kind.protocol() {
            Protocol::Client => self.client().read_operation(slot, bytes),
            Protocol::Leaf | Protocol::Gateway if self.conns.resumptions.is_attempt(slot) => {
                self.resumer().read_attempt(slot, bytes)
            }
            Protocol::Leaf => self.leaf().read_operation(slot, bytes),
            Protocol::Gateway => self.gateway().read_operation(slot, bytes),
            Protocol::Mqtt => self.mqtt().read_packet(slot, bytes),
        }
    }

    /// How many more bytes the incomplete operation in `waiting` needs, as far as is known yet.
    /// `next` is the input that has just arrived. Returns 0 if nothing more should be appended to
    /// `waiting`.
    pub(super) fn missing(&self, slot: ConnSlot, waiting: &[u8], next: &[u8]) -> usize {
        // A `Dialect` is the variant of the server protocol that a route, leaf node or gateway
        // speaks. A NATS client has none.
        let dialect =
            match self.conns.sessions.get(slot).map(|session| (session.kind.protocol(), session)) {
                Some((Protocol::Mqtt, client)) => {
                    return protocols::mqtt::missing(self.cx, client, waiting);
                }
                Some((Protocol::Client, _)) => None,
                Some((Protocol::Leaf | Protocol::Gateway, _)) | None => {
                    Dialect::of(&self.conns.sessions, slot)
                }
            };
        let step = dialect.map(|dialect| match dialect {
            // A long CONNECT must keep growing. After the login, the leaf node's reader refuses it.
            Dialect::Leaf => {
                route::next_of_leaf_handshake(waiting, self.cx.options.limits.max_connect_line)
            }
            Dialect::Route { .. } | Dialect::Gateway => dialect.parse(waiting),
        });
        let message_len = match step {
            Some(step) => match step {
                route::Step::Incomplete => None,
                route::Step::Op { op: RouteOp::Message(routed), line_len } => {
                    Some(line_len + routed.size as usize + CRLF.len())
                }
                route::Step::Op { .. } | route::Step::Failed(_) => return 0,
            },
            None => match client::next(waiting, self.cx.options.limits.line_max(waiting)) {
                client::Step::Incomplete => None,
                client::Step::Op { op: ClientOp::Publish(publish), line_len } => {
                    Some(line_len + publish.size as usize + CRLF.len())
                }
                client::Step::Op { .. } | client::Step::Failed(_) => return 0,
            },
        };
        match message_len {
            // The control line itself is incomplete, so take the input up to the end of the line.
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
        if let Some(dialect) = Dialect::of(&self.conns.sessions, slot) {
            let route::Step::Op { op: RouteOp::Message(routed), .. } = dialect.parse(line) else {
                return Ok(());
            };
            let frame = self.conns.frame_assembled(self.cx, slot, &routed, line, body)?;
            match dialect {
                Dialect::Route { .. } => self.route().on_message(slot, &frame),
                Dialect::Gateway => self.gateway().on_message(slot, &frame),
                Dialect::Leaf => self.leaf().on_message(slot, &frame)?,
            }
            return Ok(());
        }
        self.conns.tracer(self.cx).line(slot, line);
        self.client().publish_large(slot, line, body)
    }
}

impl Connections {
    /// The protocol of a connection; `None` for a route or a closed connection.
    fn protocol(&self, slot: ConnSlot) -> Option<Protocol> {
        self.sessions.get(slot).map(|client| client.kind.protocol())
    }

    /// The server-wide id of a connection of this shard.
    pub(crate) fn conn_id(&self, cx: &Context, slot: ConnSlot) -> ConnId {
        ConnId { shard: cx.mail.shard, token: self.links.token(slot) }
    }

    pub(super) fn log_accepted(&self, cx: &Context, slot: ConnSlot) {
        let Some(session) = self.sessions.known(slot) else { return };
        let Session { peer, cid, .. } = session;
        match session.kind.protocol() {
            Protocol::Leaf => tracing::info!("{peer} - lid:{cid} - Leafnode connection created"),
            Protocol::Gateway => {
                tracing::info!("{peer} - gid:{cid} - Processing inbound gateway connection");
            }
            Protocol::Client | Protocol::Mqtt => {
                self.log(cx).debug(slot, "Client connection created")
            }
        }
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

    pub(super) fn log_closed(&self, cx: &Context, session: &Session, reason: CloseReason) {
        let label = self.log(cx).label(session);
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
}

impl Handshaker<'_> {
    /// Starts serving an accepted connection.
    pub(crate) fn adopt(&mut self, socket: OwnedSocket, peer: SocketAddr, kind: ListenerKind) {
        match kind {
            ListenerKind::Clients => self.adopt_client(socket, peer, ConnectionKind::Client),
            ListenerKind::WebSockets => self.adopt_client(socket, peer, ConnectionKind::WebSocket),
            ListenerKind::Leafnodes => {
                self.conns.configure_link(socket.id(), Unsent::Unlimited);
                self.adopt_client(socket, peer, ConnectionKind::InboundLeaf)
            }
            ListenerKind::Gateways => {
                self.conns.configure_link(socket.id(), Unsent::Limited);
                self.adopt_client(socket, peer, ConnectionKind::InboundGateway)
            }
            ListenerKind::Mqtt => self.adopt_client(socket, peer, ConnectionKind::Mqtt),
            ListenerKind::Routes => {
                self.conns.configure_link(socket.id(), Unsent::Limited);
                self.route().on_connected(socket, peer, None)
            }
        }
    }

    /// Counts an accepted connection. Returns whether it exceeds the limit of its kind.
    ///
    /// At the limit for gateways, a gateway connection that has not authenticated is closed to make
    /// room, if there is any.
    pub(super) fn count_accepted(&mut self, kind: ConnectionKind) -> bool {
        match kind.protocol() {
            Protocol::Gateway => !protocols::gateway::make_room(&mut self.closer(), GATEWAYS_MAX),
            Protocol::Client | Protocol::Mqtt | Protocol::Leaf => {
                debug_assert!(kind.profile().is_counted, "closing must release the count");
                self.telemetry.counters.total_connections += 1;
                let open = self.cx.shared.open_connections(kind).fetch_add(1, Ordering::Relaxed);
                let max = self.cx.options.limits.max_connections;
                open >= if kind.is_leaf() { max.max(LEAF_NODES_MAX) } else { max }
            }
        }
    }

    /// Starts the protocol of an accepted connection, after its TLS handshake if it has one.
    /// `needs_info` is set if that handshake came first, so that INFO has not been sent yet.
    pub(super) fn on_transport_ready(&mut self, token: Token, needs_info: bool) {
        let slot = ConnSlot::of(token);
        let Some(session) = self.conns.sessions.known(slot) else { return };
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
        match self.conns.protocol(slot) {
            Some(Protocol::Leaf) => self.leaf().send_info(slot),
            Some(Protocol::Gateway) => self.gateway().send_info(slot),
            Some(Protocol::Client | Protocol::Mqtt) => self.client().send_server_info(slot),
            None => {}
        }
    }
}

impl Engine {
    pub(super) fn on_auth_timeout(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        match self.conns.protocol(slot) {
            Some(Protocol::Leaf) if self.peers.leafs.is_outbound(slot) => {
                return self.leaf().on_handshake_timeout(slot);
            }
            Some(Protocol::Gateway) => return self.gateway().on_handshake_timeout(slot),
            Some(Protocol::Client | Protocol::Mqtt | Protocol::Leaf) | None => {}
        }
        // Close the connection if its login is still not complete. A route in the phase `Greeted`
        // has not sent CONNECT yet.
        let waits = |phase| phase == Phase::Unauthenticated || phase == Phase::Verifying;
        let client = self.conns.sessions.get(slot);
        let route = self.conns.sessions.route(slot);
        if client.is_some_and(|client| waits(client.phase))
            || route.is_some_and(|route| route.phase == RoutePhase::Greeted)
        {
            self.closer().close(slot, CloseReason::AuthenticationTimeout.into());
        }
    }

    /// Continues a connection whose login has waited for a password hash, an auth callout or an
    /// account.
    pub(super) fn continue_login(
        &mut self,
        token: Token,
        outcome: Result<LoginProgress, Disconnect>,
    ) {
        let slot = ConnSlot::of(token);
        let outcome = match outcome {
            Ok(LoginProgress::Pending) => return,
            Ok(LoginProgress::Accepted) => self.on_authenticated(slot),
            Err(end) => Err(end),
        };
        match outcome {
            Ok(()) => self.conns.wake(slot),
            Err(end) => self.closer().close(slot, end),
        }
    }

    fn on_authenticated(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        match self.conns.protocol(slot) {
            Some(Protocol::Client) => self.client().on_authenticated(slot),
            Some(Protocol::Mqtt) => self.mqtt().on_authenticated(slot),
            Some(Protocol::Leaf) => self.leaf().on_authenticated(slot),
            Some(Protocol::Gateway) => self.gateway().on_authenticated(slot),
            None => Ok(()),
        }
    }

    /// Runs the handler of a timer.
    pub(super) fn on_timer(&mut self, token: Token, timer: Timer, sample: crate::SampleSocket<'_>) {
        debug_assert_eq!(self.cx.turn, crate::inline::Turn::Own, "a timer fires in an inline turn");
        let slot = ConnSlot::of(token);
        match timer {
            Timer::Dial => self.dialer().on_dial_timeout(token),
            Timer::Deferred => self.pipeline().try_deferred(),
            Timer::ImportedPulls => self.subscriptions().sweep_pulls(),
            Timer::ServiceLatency => self.pipeline().sweep_measurements(),
            Timer::Throttled => self.cx.log_throttled(),
            Timer::Barrier => self.barriers().on_barrier_timeout(token),
            // The remaining timers belong to a connection, which may have closed.
            _ if !self.conns.links.is_live(token) => {}
            Timer::Login => self.on_auth_timeout(token),
            Timer::Ping => self.watchdog().on_ping_timer(token, false),
            Timer::FirstPing => self.watchdog().on_ping_timer(token, true),
            Timer::Write => self.watchdog().on_write_deadline(token, sample),
            Timer::Linger => self.watchdog().on_linger_timeout(token),
            Timer::Resume => self.resumer().on_timer(token),
            Timer::ResumeAttempt => self.closer().close(slot, CloseReason::ReadError.into()),
            Timer::Cooldown => self.flow_control().on_cooldown_end(slot),
            Timer::RateLimit => self.flow_control().on_rate_pause_end(slot),
            Timer::Expiry => self.watchdog().on_expiry_timer(token),
            Timer::Mqtt(timer) => self.mqtt().on_timer(token, timer),
            Timer::RouteHeartbeat => self.route().on_heartbeat(token),
            Timer::RoutePing => {
                if let Err(end) = self.route().on_ping_timer(token) {
                    self.closer().close(slot, end);
                }
            }
            // Routes run their TLS handshakes themselves, so those are not in `handshakes`.
            Timer::Handshake if self.logins.handshakes.has(slot) => {
                self.handshaker().on_tls_timeout(token);
            }
            Timer::Handshake => {
                if let Err(end) = self.route().on_tls_timeout(token) {
                    self.closer().close(slot, end);
                }
            }
            Timer::TlsFirstFallback => self.handshaker().on_tls_first_timeout(token),
            Timer::Upgrade => self.handshaker().on_upgrade_timeout(token),
        }
    }

    /// Handles the acknowledgement of a barrier by shard `from`. A client's PONG, for example,
    /// waits for that.
    pub(super) fn on_barrier_done(&mut self, from: ShardId, token: Token) {
        let Some(slot) = self.barriers().acknowledge_barrier(from, token) else { return };
        match self.conns.protocol(slot) {
            None => self.route().on_barrier_done(slot, from),
            Some(Protocol::Mqtt) => self.mqtt().on_barrier_done(slot),
            Some(Protocol::Client | Protocol::Leaf | Protocol::Gateway) => {
                self.barriers().on_client_barrier_done(from, token);
            }
        }
    }

    /// Continues the incremental transfer of interest to other servers.
    pub(super) fn sync_interest(&mut self) {
        self.route().continue_sync();
        self.leaf().continue_sync();
        self.gateway().continue_sync();
    }

    /// Closes a connection because the same leaf node or MQTT client has connected again.
    pub(super) fn on_evicted(&mut self, token: Token) {
        if !self.conns.links.is_live(token) {
            return;
        }
        let slot = ConnSlot::of(token);
        match self.conns.protocol(slot) {
            Some(Protocol::Leaf) => self.leaf().close_duplicate(slot),
            Some(Protocol::Mqtt) => self.mqtt().replace_session(slot),
            Some(Protocol::Client | Protocol::Gateway) | None => {}
        }
    }
}

impl Reloader<'_> {
    /// Whether a reload checks the credentials of a session again.
    pub(super) fn is_reauthenticated(&self, slot: ConnSlot) -> bool {
        match self.conns.protocol(slot) {
            Some(Protocol::Client | Protocol::Mqtt) => true,
            Some(Protocol::Leaf) => !self.peers.leafs.is_outbound(slot),
            Some(Protocol::Gateway) | None => false,
        }
    }

    /// Applies the permissions and limits that a reload has given a session.
    pub(super) fn on_identity_changed(&mut self, slot: ConnSlot, identity: Identity) {
        // Any new JWT of an account gets here, even if it only revokes another user.
        let session = self.conns.sessions.get(slot);
        let keeps_rights = session.is_some_and(|session| session.has_rights_of(&identity));
        let keeps_limits = session.is_some_and(|session| {
            session.identity_limits == identity.limits
                || session.identity_limits.differs_only_in_rate(identity.limits)
        });
        let keeps_account = session.is_some_and(|session| session.account == identity.account);
        let keeps_handshake = keeps_rights && keeps_limits;
        match self.conns.protocol(slot) {
            Some(Protocol::Leaf) if keeps_handshake => self.login().open_session(slot, identity),
            Some(Protocol::Leaf) if !keeps_account => {
                self.closer().close(slot, CloseReason::LoginChanged.into());
            }
            Some(Protocol::Leaf) if keeps_limits => self.leaf().change_permissions(slot, identity),
            // A leaf node learns its limits in the handshake, so it has to reconnect.
            Some(Protocol::Leaf) => self.closer().close(slot, CloseReason::LimitsChanged.into()),
            Some(Protocol::Client | Protocol::Mqtt | Protocol::Gateway) | None => {
                self.login().open_session(slot, identity);
                // This empties the account's match cache, which must not happen for each of 100,000
                // clients whose rights an auth callout only confirms.
                if !keeps_handshake {
                    self.recheck_subscriptions(slot);
                }
                self.recheck_limits(slot);
            }
        }
    }
}

impl Closer<'_> {
    pub(super) fn count_slow_consumer(&mut self, slot: ConnSlot) {
        match self.conns.protocol(slot) {
            Some(Protocol::Client | Protocol::Mqtt) => {
                self.telemetry.counters.slow_consumers_clients += 1
            }
            Some(Protocol::Leaf) => self.telemetry.counters.slow_consumers_leafs += 1,
            Some(Protocol::Gateway) => self.telemetry.counters.slow_consumers_gateways += 1,
            None => self.telemetry.counters.slow_consumers_routes += 1,
        }
        if let Some(session) = self.conns.sessions.get(slot)
            && !session.kind.profile().is_multiplexed
        {
            self.telemetry.accounts.of(session.account).slow_consumers += 1;
        }
    }

    /// Reports a closing connection while its session still exists.
    pub(super) fn on_closing(&mut self, slot: ConnSlot, end: Disconnect) {
        self.report_outage(slot);
        protocols::leaf::on_closing(self, slot, end.reason);
        let is_attempt = self.conns.resumptions.is_attempt(slot);
        if !is_attempt {
            protocols::route::on_closing(self, slot, end.reason);
            protocols::gateway::on_closing(self, slot, end.reason);
        }
        self.end_resumable(slot, end.reason);
        // Remove the connection from the list of routes and gateways that replies can be sent over.
        peer::set_peer(&mut self.subscriptions(), slot, None);
        if end.reason.is_authentication_failure() {
            self.telemetry.counters.auth_errors += 1;
        }
        // An outage is logged once, by the interrupted link, and not for each attempt to resume it.
        if !is_attempt {
            self.record_closed(slot, end.reason);
        }
        self.notifier().note_closed(slot, end.reason);
        protocols::mqtt::detach_session(self, slot);
    }

    /// The subscriptions that a closed connection leaves to be torn down.
    pub(super) fn take_subscriptions(
        &mut self,
        slot: ConnSlot,
        client: &mut Session,
    ) -> IntoSlots<SubscriptionId> {
        match client.kind.protocol() {
            Protocol::Leaf => protocols::leaf::unregister(self, slot, client.account),
            Protocol::Gateway => protocols::gateway::unregister(self, slot),
            Protocol::Client | Protocol::Mqtt => client.sids.take_ids(),
        }
    }

    /// Propagates the removal of one subscription of a closed connection, and removes its shadows.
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
                self.subscriptions().propagate_leaf_interest(
                    leaf.cluster,
                    key,
                    -subscription.weight.cast_signed(),
                );
                self.subscriptions().unsubscribe_shadows(id);
            }
            ProtocolState::Gateway(_) => {
                self.subscriptions().propagate_gateway_interest(slot, key, -1)
            }
            ProtocolState::None | ProtocolState::Mqtt(_) => {
                debug_assert!(subscription.owner == Owner::Client(slot));
                self.conns.tracer(self.cx).ended(session, &subscription.sid);
                self.telemetry.accounts.of(subscription.account).subscriptions -= 1;
                self.subscriptions().announce(key, -1);
                self.subscriptions().unsubscribe_shadows(id);
                self.subscriptions().withdraw_limit(id);
            }
        }
        // End the pull requests to other accounts whose inbox has just lost its last subscriber.
        self.subscriptions().end_abandoned_pulls(key);
    }

    /// Releases what a closed connection holds until its last subscription is removed.
    pub(super) fn on_torn_down(&mut self, slot: ConnSlot, session: &Session) {
        protocols::mqtt::on_torn_down(self, slot);
        match &session.state {
            ProtocolState::Leaf(leaf) if leaf.has_joined => {
                // Drop the connection's reference to the id of the leaf node's cluster.
                self.routing.router.origins.release(leaf.cluster);
            }
            ProtocolState::Leaf(_)
            | ProtocolState::Gateway(_)
            | ProtocolState::Mqtt(_)
            | ProtocolState::None => {}
        }
    }
}

impl Watchdog<'_> {
    /// Counts a session that has missed too many PINGs. Routes have their own PING timer.
    pub(super) fn count_stale(&mut self, slot: ConnSlot) {
        match self.conns.protocol(slot) {
            Some(Protocol::Client | Protocol::Mqtt) => self.telemetry.counters.stale_clients += 1,
            Some(Protocol::Leaf) => self.telemetry.counters.stale_leafs += 1,
            Some(Protocol::Gateway) => self.telemetry.counters.stale_gateways += 1,
            None => {}
        }
    }
}

/// The kind of a connection in monitoring reports.
pub(super) fn reported_kind(session: &Session, link: &Link) -> ReportedKind {
    match session.kind.protocol() {
        Protocol::Client | Protocol::Mqtt => ReportedKind::Client,
        // Until the handshake has settled which side is the hub, assume that it is the side that
        // was dialled.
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
