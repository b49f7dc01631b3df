//! Route setup: TLS, compression and registration.
//!
//! `on_connected` creates the route's link and session, starts TLS, and tells the control plane,
//! which runs the exchange of CONNECT and INFO. If the control plane keeps the route, it registers
//! it. From then on the route carries messages, and `register` starts sending it this server's
//! interest.
//!
//! A route between Ringmesh servers can also have a resumable session.

use std::net::SocketAddr;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Timer;
use ringmesh_conn::peer::name_hash;
use ringmesh_conn::route::{Redial, Registration, Route, RouteEvent, RoutePhase};
use ringmesh_ring::{OwnedSocket, Token};
use ringmesh_routing::mailbox::ListenerKind;
use ringmesh_routing::outbound::{AccountQueues, Link, LinkKind, RouteLink, Wire};
use ringmesh_routing::router::Peer;
use ringmesh_transport::tls::{Tls, TlsError};
use ringmesh_transport::{Compression, Transport};

use super::emit;
use crate::drivers::RouteDriver;
use crate::handshake::dial::Target;
use crate::protocols::peer::{next_connection_id, set_peer};
use crate::resume::Destination;
use ringmesh_conn::Disconnect;

/// The connection attempt that created an outbound route.
pub(crate) struct RouteDial {
    /// The id that the control plane assigned.
    pub(crate) id: u64,
    /// The TLS server name to verify; the peer's IP address if `None`.
    pub(crate) tls_name: Option<String>,
    /// Set if the dial continues the resumable session of this route after a network fault. `None`
    /// if the control plane has dialled a new route.
    pub(crate) session: Option<Token>,
}

impl RouteDriver<'_> {
    /// Creates the session of an accepted or dialled route.
    pub(crate) fn on_connected(
        &mut self,
        socket: OwnedSocket,
        peer: SocketAddr,
        dial: Option<RouteDial>,
    ) {
        if self.conns.accepting.has_stopped(ListenerKind::Routes) {
            return self.conns.close_socket(self.cx, socket);
        }
        let tls = match self.route_tls(peer, dial.as_ref()) {
            Ok(tls) => tls,
            Err(error) => {
                tracing::error!("{peer} - TLS route handshake error: {error}");
                return self.conns.close_socket(self.cx, socket);
            }
        };
        let mut link = Link::new(socket, self.cx.now, !peer.ip().is_loopback());
        link.account_queues = Some(Box::new(AccountQueues::default()));
        link.kind = LinkKind::Route(RouteLink::default());
        if let Some(tls) = tls {
            link.wire = Wire::Sealed(Box::new(Transport::tls(tls)));
        }
        let token = self.conns.links.insert(link);
        let slot = ConnSlot::of(token);
        let rid = next_connection_id(self.cx);
        // A dialled route waits for the peer's INFO, and an accepted route for its CONNECT.
        let phase = if dial.is_some() { RoutePhase::Introduced } else { RoutePhase::Greeted };
        let route = Route::new(rid, peer, self.cx.now, phase);
        self.conns.sessions.insert_route(slot, route);
        self.telemetry.counters.total_routes += 1;
        self.conns.arm(slot);
        if let Some(tls) = &self.cx.options.routes.tls {
            self.conns.timers.schedule(self.cx.now + tls.timeout, token, Timer::Handshake);
        }
        if let Some((link, pool)) = self.conns.links.with_pool(slot) {
            link.queue_transport_output(pool);
        }
        self.conns.links.touch(slot);
        if dial.is_none()
            && let Some(timeout) = self.cx.options.routes.auth_timeout
        {
            self.conns.timers.schedule(self.cx.now + timeout, token, Timer::Login);
        }
        self.schedule_first_ping(token);
        if let Some(RouteDial { tls_name, session, .. }) = &dial {
            let tls_name = tls_name.clone();
            let destination = Destination { address: peer, tls_name, target: Target::Route };
            self.conns.on_dialled(self.cx, token, destination, *session);
            // This connection only continues an existing route, so the control plane is not told.
            if session.is_some() {
                return;
            }
        }
        let conn = self.conns.conn_id(self.cx, slot);
        emit(
            self.cx,
            match dial {
                Some(dial) => RouteEvent::Dialed { dial: dial.id, conn, rid, peer },
                None => RouteEvent::Accepted { conn, rid, peer },
            },
        );
    }

    /// The TLS state of a new route, if TLS is configured.
    fn route_tls(
        &self,
        peer: SocketAddr,
        dial: Option<&RouteDial>,
    ) -> Result<Option<Tls>, TlsError> {
        let Some(tls) = &self.cx.options.routes.tls else { return Ok(None) };
        let tls = match dial.map(|dial| dial.tls_name.as_deref()) {
            Some(Some(name)) => Tls::connect(&tls.connector, name),
            Some(None) => Tls::connect(&tls.connector, &peer.ip().to_string()),
            None => Tls::accept(&tls.acceptor),
        };
        tls.map(Some)
    }

    /// Fails for a route that has not completed its TLS handshake in time.
    pub(crate) fn on_tls_timeout(&mut self, token: Token) -> Result<(), Disconnect> {
        let slot = ConnSlot::of(token);
        let transport = self.conns.links.get_mut(token).and_then(|link| link.wire.transport());
        if transport.is_some_and(Transport::is_handshaking) {
            if let Some(route) = self.conns.sessions.route(slot) {
                let Route { peer, rid, .. } = route;
                let error = "tls: handshake timeout";
                tracing::error!("{peer} - rid:{rid} - TLS route handshake error: {error}");
            }
            return Err(CloseReason::TlsHandshakeFailure.into());
        }
        Ok(())
    }

    pub(super) fn start_compression(
        &mut self,
        token: Token,
        compression: Compression,
    ) -> Result<(), Disconnect> {
        let slot = ConnSlot::of(token);
        if !self.conns.links.is_live(token) {
            return Ok(());
        }
        // The route may have begun to close while the control plane decided.
        let Some(route) = self.conns.sessions.route_mut(slot) else { return Ok(()) };
        route.compression = compression.clone();
        // The time that the handshake has taken so far serves as the first estimate of the
        // round-trip time.
        let rtt = self.cx.now - route.start;
        if let Some((link, pool)) = self.conns.links.with_pool(slot) {
            // Protocol lines that are already queued must still go out uncompressed.
            link.release_control(pool);
        }
        self.conns.compress(slot, &compression, rtt)
    }

    pub(super) fn register(&mut self, token: Token, registration: Registration) {
        if !self.conns.links.is_live(token) {
            return;
        }
        let slot = ConnSlot::of(token);
        // The route may have begun to close while the control plane decided.
        let Some(route) = self.conns.sessions.route_mut(slot) else { return };
        let Registration { headers, is_ringmesh, supports_trace_only, .. } = registration;
        // A reply from another cluster names the requester's server by a hash of its id. `set_peer`
        // below lets all shards find this route by that hash.
        let peer = self.cx.options.has_gateways().then(|| Peer::Route {
            hash: name_hash(&registration.remote_id).into(),
            name: (*registration.remote_name).into(),
        });
        // If the peer has dialled this route, we connect to its listener after a fault, only to
        // learn whether the peer is still running.
        let listener = match registration.redial.clone() {
            Some(Redial::Probe { address, tls_name }) => {
                Some(Destination { address, tls_name, target: Target::Route })
            }
            Some(Redial::Resume(_)) | None => None,
        };
        self.cx.shared.cluster_domains.insert(&registration.domain);
        route.register(registration, &self.cx.options.accounts, &self.cx.options.routes);
        if let Some(link) = self.conns.links.at_mut(slot) {
            link.headers = headers;
            link.kind = LinkKind::Route(RouteLink {
                names_accounts: route.names_accounts(),
                is_ringmesh,
                supports_trace_only,
            });
        }
        self.conns.lift_decompression_limit(slot);
        // Start a resumable session, if the peer has dialled and has asked for such a session.
        self.keeper().start(slot, listener);
        self.start_sync(slot);
        self.peers.routes.registered.push(slot);
        self.schedule_heartbeat(token);
        set_peer(&mut self.subscriptions(), slot, peer);
        self.continue_sync();
        // The route's input was paused while the control plane decided.
        self.resume_parsing(slot);
    }
}
