//! The WebSocket upgrade: the HTTP exchange that precedes the NATS or MQTT protocol.
//!
//! Inbound, we buffer the request until it is complete, answer it, and add WebSocket framing to the
//! connection's transport. The request also selects the protocol. An MQTT client or a leaf node
//! that arrives this way is called *tunnelled*. Outbound, a leaf node sends the request to its hub
//! and checks the response.
//!
//! Invariant: a connection buffers at most 64 KiB plus the bytes of one socket read, and only until
//! the handshake timeout.

use std::sync::atomic::Ordering;

use foldhash::quality::FixedState;
use hashbrown::HashMap;
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::{ConnectionKind, Timer};
use ringmesh_proto::connect::Connect;
use ringmesh_ring::Token;
use ringmesh_ring::link::Unsent;
use ringmesh_transport::websocket::upgrade::{self, ClientHandshake, Key, Outcome};
use ringmesh_transport::websocket::{Limits, WebSocket};

use crate::drivers::{Handshaker, LeafDriver};
use crate::owners::{Connections, Context};

/// The size limit of a compressed message before authentication. It needs to hold only a CONNECT,
/// which in MQTT can have a will of 64 KiB.
const UNAUTHENTICATED_MESSAGE_MAX: usize = 128 << 10;
/// The allowance above `max_payload` for control lines and small messages in the same frame.
/// nats-server already closes a client whose message inflates beyond `max_payload`.
const LINES_MAX: usize = 64 << 10;

/// Incomplete upgrade requests and responses.
pub(crate) struct Upgrades(HashMap<ConnSlot, Vec<u8>, FixedState>);

impl Upgrades {
    pub(crate) fn new(seed: u64) -> Self {
        Self(HashMap::with_hasher(FixedState::with_seed(seed)))
    }

    /// Whether a connection's upgrade is pending.
    pub(crate) fn has(&self, slot: ConnSlot) -> bool {
        self.0.contains_key(&slot)
    }

    /// Drops the state of a connection.
    pub(crate) fn remove(&mut self, slot: ConnSlot) {
        self.0.remove(&slot);
    }
}

impl Handshaker<'_> {
    /// Waits for the upgrade request. The connection gets an empty transport, unless TLS has given
    /// it a transport already, so that the WebSocket framing can be added to it later.
    pub(crate) fn await_upgrade(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        let Some(websocket) = self.cx.options.websocket.clone() else { return };
        if let Some(link) = self.conns.links.known_mut(slot) {
            link.wire.add_layers();
        }
        self.logins.upgrades.0.insert(slot, Vec::new());
        self.conns.timers.schedule(self.cx.now + websocket.timeout, token, Timer::Upgrade);
    }

    pub(crate) fn on_upgrade_timeout(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        if self.logins.upgrades.has(slot) {
            self.closer().close(slot, CloseReason::ProtocolViolation.into());
        }
    }

    /// Handles input during the upgrade.
    pub(crate) fn received_upgrade_request(&mut self, token: Token, bytes: &[u8]) {
        let slot = ConnSlot::of(token);

        let Some(websocket) = self.cx.options.websocket.clone() else { return };
        let Some(request) = self.logins.upgrades.0.get_mut(&slot) else { return };
        request.extend_from_slice(bytes);
        match upgrade::respond(request, &websocket.rules) {
            Outcome::Incomplete => {}
            Outcome::Refused(response, why) => {
                // The connection stays open, and the client may send another request.
                request.clear();
                self.conns.send(slot, |out| out.extend_from_slice(&response));
                self.log_upgrade_error(slot, why);
            }
            Outcome::TooLarge(response, why) => {
                self.conns.send(slot, |out| out.extend_from_slice(&response));
                self.telemetry.counters.oversized_upgrades += 1;
                self.log_upgrade_error(slot, why);
                self.closer().close(slot, CloseReason::ProtocolViolation.into());
            }
            Outcome::Broken(why) => {
                self.log_upgrade_error(slot, why);
                self.closer().close(slot, CloseReason::ProtocolViolation.into());
            }
            Outcome::Upgraded(agreed, response) => {
                self.logins.upgrades.remove(slot);
                let is_mqtt = agreed.is_mqtt;
                let is_leaf = agreed.is_leaf;
                if let Some(client) = self.conns.sessions.known_mut(slot) {
                    if agreed.forwarded_for.is_some() {
                        client.metadata.get_or_insert_default().forwarded_for =
                            agreed.forwarded_for;
                    }
                    if is_mqtt {
                        client.kind = ConnectionKind::MqttWebSocket;
                    } else if is_leaf {
                        // Until now, the connection was counted as a client.
                        self.cx.shared.leaf_nodes.fetch_add(1, Ordering::Relaxed);
                        self.cx.shared.clients.fetch_sub(1, Ordering::Relaxed);
                        client.kind = ConnectionKind::InboundLeaf;
                        client.nonce = Some(ringmesh_auth::nonce(&mut self.cx.secrets));
                        client.state.init_leaf().is_websocket = true;
                    }
                }
                self.verify_tunnelled_certificate(slot);
                let limits = Limits { message_max: UNAUTHENTICATED_MESSAGE_MAX };
                let frames = WebSocket::new(*agreed, response, limits);
                if let Some(transport) =
                    self.conns.links.known_mut(slot).and_then(|link| link.wire.transport_mut())
                {
                    transport.frame(frames);
                }
                self.conns.links.touch(slot);
                if is_leaf && let Some(link) = self.conns.links.known(slot) {
                    self.conns.configure_link(link.socket, Unsent::Unlimited);
                    self.conns.log(self.cx).notice(slot, "Leafnode connection created");
                }
                // MQTT has no INFO: its client speaks first.
                if !is_mqtt {
                    self.send_info(slot);
                }
                self.begin_session(token);
            }
        }
    }

    /// Verifies the certificate of a tunnelled connection against the CAs and pins of its
    /// protocol's own listener, which may differ from the WebSocket listener's.
    ///
    /// A certificate that fails does not close the connection. It only cannot serve as a
    /// credential.
    fn verify_tunnelled_certificate(&mut self, slot: ConnSlot) {
        let client = self.conns.sessions.get(slot).filter(|client| client.is_tunnelled());
        let native = client.and_then(|client| self.cx.options.tls_of(client.kind.native()));
        let Some((native, tls)) = native.zip(self.conns.tls_session(slot)) else { return };
        let is_trusted =
            native.acceptor.accepts(tls.peer_certificates(), self.cx.wall.since_epoch());
        self.flow.budget.spend(work::SIGNATURE);
        if let Some(client) = self.conns.sessions.get_mut(slot) {
            client.has_untrusted_certificate = !is_trusted;
        }
    }

    /// Handles the hub's upgrade response. Returns whether the upgrade is complete, in which case
    /// the transport may hold frames that followed it.
    pub(crate) fn received_upgrade_response(
        &mut self,
        slot: ConnSlot,
        handshake: &ClientHandshake,
        key: &Key,
        bytes: &[u8],
    ) -> bool {
        let Some(response) = self.logins.upgrades.0.get_mut(&slot) else { return false };
        response.extend_from_slice(bytes);
        let (len, agreed) = match handshake.agree(key, response) {
            Ok(None) => return false,
            Ok(Some(agreed)) => agreed,
            Err(why) => {
                self.conns
                    .log(self.cx)
                    .error(slot, format_args!("Error soliciting websocket connection: {why}"));
                self.closer().close(slot, CloseReason::ReadError.into());
                return false;
            }
        };
        // The hub may have sent its first frames right after the HTTP response.
        let behind = response.split_off(len);
        self.logins.upgrades.remove(slot);
        let mut frames =
            WebSocket::new(agreed, Vec::new(), Limits { message_max: UNAUTHENTICATED_MESSAGE_MAX });
        frames.keep(behind);
        if let Some(transport) =
            self.conns.links.known_mut(slot).and_then(|link| link.wire.transport_mut())
        {
            transport.frame(frames);
        }
        true
    }

    fn log_upgrade_error(&self, slot: ConnSlot, why: &str) {
        self.conns.log(self.cx).error(slot, format_args!("websocket handshake error: {why}"));
    }
}

impl LeafDriver<'_> {
    /// Sends the upgrade request of an outbound leaf node connection.
    pub(crate) fn request_upgrade(
        &mut self,
        slot: ConnSlot,
        handshake: &ClientHandshake,
        key: &Key,
    ) {
        if let Some(link) = self.conns.links.known_mut(slot) {
            link.wire.add_layers();
        }
        self.logins.upgrades.0.insert(slot, Vec::new());
        self.conns.send(slot, |out| out.extend_from_slice(&handshake.request(key)));
    }
}

impl Connections {
    /// Raises the transport's message size limit once the session is authenticated.
    pub(crate) fn set_message_limits(&mut self, cx: &Context, slot: ConnSlot) {
        // Earlier input of the same read may have closed the connection.
        let Some(client) = self.sessions.get(slot) else { return };
        let may_be_framed =
            matches!(client.kind, ConnectionKind::WebSocket | ConnectionKind::MqttWebSocket);
        if (may_be_framed || client.kind.is_leaf())
            && client.is_open()
            && let Some(transport) =
                self.links.at_mut(slot).and_then(|link| link.wire.transport_mut())
        {
            let largest = usize::try_from(cx.options.limits.max_payload).unwrap_or(usize::MAX);
            transport.set_message_limits(Limits { message_max: largest.saturating_add(LINES_MAX) });
        }
    }

    /// Takes the credentials that CONNECT omits from the cookies of the upgrade request.
    pub(crate) fn add_cookies(&self, slot: ConnSlot, connect: &mut Connect) {
        let transport = self.links.at(slot).and_then(|link| link.wire.transport());
        let Some(cookies) = transport.and_then(|transport| transport.cookies()) else { return };
        let fill = |slot: &mut Option<Box<str>>, value: &Option<Box<str>>| {
            if slot.as_ref().is_none_or(|text| text.is_empty()) && value.is_some() {
                slot.clone_from(value);
            }
        };
        fill(&mut connect.user, &cookies.user);
        fill(&mut connect.pass, &cookies.pass);
        fill(&mut connect.auth_token, &cookies.token);
        fill(&mut connect.jwt, &cookies.jwt);
    }
}

/// The status code of the close frame.
pub(crate) const fn status(reason: CloseReason) -> u16 {
    match reason {
        CloseReason::ClientClosed
        | CloseReason::PermissionsChanged
        | CloseReason::LimitsChanged
        | CloseReason::LoginChanged
        | CloseReason::RemoteReconfigured => 1000,
        CloseReason::ServerShutdown | CloseReason::StaleConnection => 1001,
        CloseReason::ProtocolViolation
        | CloseReason::ParseError
        | CloseReason::BadClientProtocolVersion => 1002,
        CloseReason::MaxPayloadExceeded => 1009,
        CloseReason::AuthenticationTimeout
        | CloseReason::AuthenticationFailure
        | CloseReason::AuthenticationExpired
        | CloseReason::CredentialsRevoked
        | CloseReason::MaxConnectionsExceeded
        | CloseReason::MaxAccountConnectionsExceeded
        | CloseReason::MaxControlLineExceeded
        | CloseReason::MaxSubscriptionsExceeded
        | CloseReason::MissingAccount
        | CloseReason::SlowConsumerPendingBytes
        | CloseReason::SlowConsumerWriteDeadline => 1008,
        CloseReason::TlsHandshakeFailure
        | CloseReason::WriteError
        | CloseReason::ReadError
        | CloseReason::IncorrectPort
        | CloseReason::DuplicateRoute
        | CloseReason::RouteRemoved
        | CloseReason::WrongGateway
        | CloseReason::InternalClient
        | CloseReason::MessageHeaderViolation
        | CloseReason::NoRespondersRequiresHeaders
        | CloseReason::ClusterNameConflict
        | CloseReason::DuplicateRemoteLeafNodeConnection
        | CloseReason::DuplicateClientId
        | CloseReason::DuplicateServerName
        | CloseReason::MinimumVersionRequired
        | CloseReason::ClusterNamesIdentical
        | CloseReason::Kicked
        | CloseReason::ProxyNotTrusted
        | CloseReason::ProxyRequired
        | CloseReason::SessionResumed
        | CloseReason::UnknownSession
        | CloseReason::UnexpectedServer => 1011,
    }
}
