//! Connection setup of gateways.
//!
//! Two clusters are connected by a pair of one-way connections. An outbound gateway carries our
//! messages to the other cluster and brings back its interest. An inbound gateway brings the other
//! cluster's messages, and we send it our interest.
//!
//! The [`Handshake`] state machine of each connection decides what to do with a CONNECT or INFO,
//! and returns `Action`s. This module feeds the machine, and carries out the actions.
//!
//! Between Ringmesh servers, a gateway can also have a resumable session, managed by `keeper()`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::Identity;
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_conn::gateway::{
    Action, Gateway, GatewayEvent, GatewayInterest, GatewayUrls, Handshake, LocalServer, Rejection,
    RemoteCluster,
};
use ringmesh_conn::{ConnectionKind, Disconnect, HandshakeProgress, ProtocolState, Timer};
use ringmesh_ring::{OwnedSocket, Token};
use ringmesh_routing::mailbox::ListenerKind;
use ringmesh_routing::outbound::LinkKind;

use super::{gateway_mut, known_gateway_mut};
use crate::ShardEvent;
use crate::auth::login::LoginProgress;
use crate::drivers::GatewayDriver;
use crate::handshake::dial::Target;
use crate::protocols::peer::set_peer;
use crate::resume::Destination;

/// The timeout for the first INFO on an outbound gateway.
const FIRST_INFO_TIMEOUT: Duration = Duration::from_secs(2);

impl GatewayDriver<'_> {
    /// Sends this server's gateway INFO.
    pub(crate) fn send_info(&mut self, slot: ConnSlot) {
        if let Some(rules) = self.cx.options.gateways.clone() {
            self.conns.send(slot, |out| rules.info.encode(out));
        }
    }

    /// Resends INFO to all inbound gateways, because this cluster's URLs may have changed.
    pub(crate) fn resend_info(&mut self) {
        for slot in self.peers.gateways.inbound.clone() {
            self.send_info(slot);
        }
    }

    /// Creates the session of an outbound gateway, which then waits for the peer's INFO. If the
    /// connection was dialled to continue a resumable session, `resumes` is that session's token.
    pub(crate) fn on_connected(
        &mut self,
        socket: OwnedSocket,
        peer: SocketAddr,
        cluster: Arc<RemoteCluster>,
        resumes: Option<Token>,
    ) {
        if self.conns.accepting.has_stopped(ListenerKind::Gateways) {
            return self.conns.close_socket(self.cx, socket);
        }
        let (token, mut session) = self.conns.new_outbound(self.cx, socket, peer);
        let slot = ConnSlot::of(token);
        let cid = session.cid;
        let mut handshake = Handshake::outbound(Arc::clone(&cluster));
        let target = Target::Cluster(Arc::clone(&cluster));
        let destination = Destination { address: peer, tls_name: None, target };
        if self.conns.on_dialled(self.cx, token, destination, resumes) {
            // Ask the peer for a new resumable session.
            handshake.request_session();
        }
        session.kind = ConnectionKind::OutboundGateway;
        session.state =
            ProtocolState::Gateway(Box::new(Gateway { handshake, ..Gateway::default() }));
        self.conns.sessions.insert(slot, session);
        if resumes.is_none() {
            let name = &cluster.name;
            tracing::info!("{peer} - gid:{cid} - Creating outbound gateway connection to {name:?}");
        }
        let timeout = cluster.tls.as_ref().map_or(Duration::ZERO, |tls| tls.timeout);
        self.conns.timers.schedule(self.cx.now + FIRST_INFO_TIMEOUT + timeout, token, Timer::Login);
        // Start to receive.
        self.conns.arm(slot);
        if let Some(tls) = &cluster.tls
            && let Err(end) = self.conns.start_tls(self.cx, slot, tls)
        {
            self.closer().close(slot, end);
        }
    }

    /// Handles CONNECT, and starts to authenticate the peer.
    pub(super) fn on_connect(&mut self, slot: ConnSlot, json: &[u8]) -> Result<(), Disconnect> {
        let Some(gateway) = known_gateway_mut(&mut self.conns.sessions, slot) else {
            return Ok(());
        };
        let connect = gateway.handshake.on_connect(json);
        let connect = connect.map_err(|rejection| self.reject(slot, rejection))?;
        let names = self.cx.options.gateways.as_ref().and_then(|rules| rules.names.as_ref());
        self.conns.check_certificate_names(slot, names)?;
        // Note whether the peer asks for a resumable session. That takes effect only after it has
        // authenticated.
        self.keeper().on_connect(slot, json);
        let Some(session) = self.conns.sessions.known_mut(slot) else { return Ok(()) };
        session.connect(&connect, self.cx.options.headers, self.cx.now);
        match self.login().authenticate(slot, connect)? {
            LoginProgress::Accepted => self.on_authenticated(slot),
            LoginProgress::Pending => Ok(()),
        }
    }

    /// Checks that an authenticated peer is a gateway of an allowed cluster.
    pub(crate) fn on_authenticated(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        let Some(rules) = &self.cx.options.gateways else { return Ok(()) };
        let Some(gateway) = known_gateway_mut(&mut self.conns.sessions, slot) else {
            return Ok(());
        };
        let admitted =
            gateway.handshake.on_authenticated(&rules.info.gateway, rules.known.as_deref());
        admitted.map_err(|rejection| self.reject(slot, rejection))?;
        // If the peer has come to continue a resumable session, this returns the "error"
        // `SessionResumed`. A close for that reason keeps the socket, and moves it to that session.
        self.conns.hand_over(slot)
    }

    pub(super) fn on_info(&mut self, slot: ConnSlot, json: &[u8]) -> Result<(), Disconnect> {
        let Some(rules) = &self.cx.options.gateways else { return Ok(()) };
        let local = LocalServer {
            info: &rules.info,
            has_jetstream: self.cx.options.jetstream.is_some(),
            system_account: self.cx.options.accounts.name(AccountId::SYSTEM),
            is_member: &|name| {
                *self.cx.options.server_name == *name
                    || self.routing.router.directory.has_member(name)
            },
        };
        let conn = self.conns.conn_id(self.cx, slot);
        let Some(gateway) = known_gateway_mut(&mut self.conns.sessions, slot) else {
            return Ok(());
        };
        let actions = gateway.handshake.on_info(json, &local, conn);
        for action in actions.map_err(|rejection| self.reject(slot, rejection))? {
            self.apply(slot, action);
        }
        Ok(())
    }

    /// Closes a gateway that has not completed its handshake in time.
    pub(crate) fn on_handshake_timeout(&mut self, slot: ConnSlot) {
        let gateway = gateway_mut(&mut self.conns.sessions, slot);
        if let Some(reason) = gateway.and_then(|gateway| gateway.handshake.on_timeout()) {
            self.closer().log_failed_dial(slot, "timeout");
            self.closer().close(slot, reason.into());
        }
    }

    /// Lists an outbound gateway in every shard's directory, with its round-trip time. A queue
    /// group without a member in this cluster is served by the nearest cluster that has a member.
    pub(super) fn set_rtt(&mut self, slot: ConnSlot, rtt: Duration) {
        let gateway = gateway_mut(&mut self.conns.sessions, slot);
        if let Some(peer) = gateway.and_then(|gateway| gateway.handshake.directory_entry(rtt)) {
            set_peer(&mut self.subscriptions(), slot, Some(peer));
        }
    }

    fn apply(&mut self, slot: ConnSlot, action: Action) {
        match action {
            Action::Send(bytes) => self.conns.send(slot, |out| out.extend_from_slice(&bytes)),
            Action::OpenInbound { server_name, sharing } => {
                self.join(slot, server_name, LinkKind::InboundGateway { sharing });
                self.keeper().start(slot, None);
                // Begin to send our interest to the peer.
                self.start_sync(slot);
            }
            Action::OpenOutbound {
                server_name,
                sharing,
                headers,
                supports_trace_only,
                is_ringmesh,
            } => {
                let kind = LinkKind::OutboundGateway { sharing, supports_trace_only, is_ringmesh };
                self.join(slot, server_name, kind);
                self.open_outbound(slot, headers);
            }
            Action::Log(text) => self.conns.log(self.cx).notice(slot, &text),
            Action::Report(event) => self.cx.emit(ShardEvent::Gateway(event)),
            // The peer decides how often it announces URLs, so they go through the bounded queue to
            // the control plane.
            Action::Discover(urls) => {
                let bytes = GatewayUrls::size(&urls);
                if let Some(batch) = self.notifier().batch_of(AccountId::SYSTEM, urls, bytes) {
                    self.cx.emit(ShardEvent::Gateway(GatewayEvent::Discovered(batch)));
                }
            }
        }
    }

    /// Records what the handshake has negotiated in the session and the link.
    fn join(&mut self, slot: ConnSlot, server_name: String, mut kind: LinkKind) {
        if let Some(session) = self.conns.sessions.known_mut(slot) {
            let handshake = &session.state.init_gateway().handshake;
            if let Some(sharing) = self.peers.gateways.sharing_with(handshake) {
                kind.set_sharing(sharing);
            }
            session.metadata.get_or_insert_default().name = server_name.into();
            session.state.init_gateway().interest = GatewayInterest::new(kind.sharing());
        }
        if let Some(link) = self.conns.links.known_mut(slot) {
            link.kind = kind;
        }
    }

    /// Opens the session and makes the gateway available to the router.
    fn open_outbound(&mut self, slot: ConnSlot, headers: bool) {
        if let Some(link) = self.conns.links.known_mut(slot) {
            link.headers = headers && self.cx.options.headers;
        }
        let Some(session) = self.conns.sessions.known_mut(slot) else { return };
        // A dialled server is identified by its address and certificate, and is not a user.
        session.open(Identity::default());
        session.handshake = HandshakeProgress::Connected;
        // The handshake has just sent the first PING.
        session.pings.sent_at = self.cx.now;
        session.pings.outstanding = 1;
        let interval = self.cx.options.pings_of(session).interval;
        self.conns.schedule_ping(self.cx, self.conns.links.token(slot), interval);
        // Until the round-trip time has been measured, this cluster counts as the farthest.
        self.set_rtt(slot, Duration::MAX);
    }

    /// Logs a rejection and sends its `-ERR`. Returns the disconnect.
    fn reject(&mut self, slot: ConnSlot, rejection: Rejection) -> Disconnect {
        if let Some(text) = rejection.log {
            self.conns.log(self.cx).error(slot, text);
        }
        match rejection.error {
            Some(text) => self.conns.reject(slot, rejection.end.reason, &text),
            None => rejection.end,
        }
    }
}
