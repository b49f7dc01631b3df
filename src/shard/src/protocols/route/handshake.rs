//! Route setup: TLS, compression and registration.

use std::net::SocketAddr;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Timer;
use ringmesh_conn::peer::name_hash;
use ringmesh_conn::route::{Registration, Route, RouteEvent, RoutePhase};
use ringmesh_ring::{OwnedSocket, Token};
use ringmesh_routing::mailbox::ListenerKind;
use ringmesh_routing::outbound::{AccountQueues, Link, LinkKind, RouteLink, Wire};
use ringmesh_routing::router::Peer;
use ringmesh_transport::tls::{Tls, TlsError};
use ringmesh_transport::{Compression, Transport};

use super::auth::resume_parsing;
use super::emit;
use super::ping::schedule_first_ping;
use super::sync::{continue_sync, start_sync};
use crate::Engine;
use crate::protocols::peer::{compress, lift_decompression_limit, next_connection_id, set_peer};

/// The connection attempt that created an outbound route.
pub(crate) struct RouteDial {
    /// The id that the control plane assigned.
    pub(crate) id: u64,
    /// The TLS server name to verify; the peer's IP address if `None`.
    pub(crate) tls_name: Option<String>,
}

/// Creates the session of an accepted or dialled route.
pub(crate) fn on_connected(
    engine: &mut Engine,
    socket: OwnedSocket,
    peer: SocketAddr,
    dial: Option<RouteDial>,
) {
    if engine.accepting.has_stopped(ListenerKind::Routes) {
        return engine.close_socket(socket);
    }
    let tls = match route_tls(engine, peer, dial.as_ref()) {
        Ok(tls) => tls,
        Err(error) => {
            tracing::error!("{peer} - TLS route handshake error: {error}");
            return engine.close_socket(socket);
        }
    };
    let mut link = Link::new(socket, engine.now, !peer.ip().is_loopback());
    link.account_queues = Some(Box::new(AccountQueues::default()));
    link.estimator = (!peer.ip().is_loopback()).then(Box::default);
    link.kind = LinkKind::Route(RouteLink::default());
    if let Some(tls) = tls {
        link.wire = Wire::Sealed(Box::new(Transport::tls(tls)));
    }
    let token = engine.links.insert(link);
    let slot = ConnSlot::of(token);
    let rid = next_connection_id(engine);
    let phase = if dial.is_some() { RoutePhase::Introduced } else { RoutePhase::Greeted };
    let route = Route::new(rid, peer, engine.now, phase);
    engine.sessions.insert_route(slot, route);
    engine.counters.total_routes += 1;
    engine.arm(slot);
    if let Some(tls) = &engine.options.routes.tls {
        engine.timers.schedule(engine.now + tls.timeout, token, Timer::Handshake);
    }
    if let Some((link, pool)) = engine.links.with_pool(slot) {
        link.queue_transport_output(pool);
    }
    engine.links.touch(slot);
    if dial.is_none()
        && let Some(timeout) = engine.options.routes.auth_timeout
    {
        engine.timers.schedule(engine.now + timeout, token, Timer::Login);
    }
    schedule_first_ping(engine, token);
    let conn = engine.conn_id(slot);
    emit(
        engine,
        match dial {
            Some(dial) => RouteEvent::Dialed { dial: dial.id, conn, rid, peer },
            None => RouteEvent::Accepted { conn, rid, peer },
        },
    );
}

/// The TLS state of a new route, if TLS is configured.
fn route_tls(
    engine: &Engine,
    peer: SocketAddr,
    dial: Option<&RouteDial>,
) -> Result<Option<Tls>, TlsError> {
    let Some(tls) = &engine.options.routes.tls else { return Ok(None) };
    let tls = match dial.map(|dial| dial.tls_name.as_deref()) {
        Some(Some(name)) => Tls::connect(&tls.connector, name),
        Some(None) => Tls::connect(&tls.connector, &peer.ip().to_string()),
        None => Tls::accept(&tls.acceptor),
    };
    tls.map(Some)
}

/// Closes a route that has not completed its TLS handshake in time.
pub(crate) fn on_tls_timeout(engine: &mut Engine, token: Token) {
    let slot = ConnSlot::of(token);
    let transport = engine.links.get_mut(token).and_then(|link| link.wire.transport());
    if transport.is_some_and(Transport::is_handshaking) {
        if let Some(route) = engine.sessions.route(slot) {
            let Route { peer, rid, .. } = route;
            let error = "tls: handshake timeout";
            tracing::error!("{peer} - rid:{rid} - TLS route handshake error: {error}");
        }
        engine.close(slot, CloseReason::TlsHandshakeFailure.into());
    }
}

pub(super) fn start_compression(engine: &mut Engine, token: Token, compression: Compression) {
    let slot = ConnSlot::of(token);
    if !engine.links.is_live(token) {
        return;
    }
    let Some(route) = engine.sessions.route_mut(slot) else { return };
    route.compression = compression.clone();
    let rtt = engine.now - route.start;
    if let Some((link, pool)) = engine.links.with_pool(slot) {
        link.release_control(pool);
    }
    compress(engine, slot, &compression, rtt);
}

pub(super) fn register(engine: &mut Engine, token: Token, registration: Registration) {
    if !engine.links.is_live(token) {
        return;
    }
    let slot = ConnSlot::of(token);
    let Some(route) = engine.sessions.route_mut(slot) else { return };
    let Registration {
        headers, supports_queues_only, supports_trace_only, supports_fences, ..
    } = registration;
    let peer = engine.options.has_gateways().then(|| Peer::Route {
        hash: name_hash(&registration.remote_id).into(),
        name: (*registration.remote_name).into(),
    });
    engine.shared.cluster_domains.insert(&registration.domain);
    route.register(registration, &engine.options.accounts, engine.options.routes.pool_size);
    if let Some(link) = engine.links.at_mut(slot) {
        link.headers = headers;
        link.kind = LinkKind::Route(RouteLink {
            names_accounts: route.names_accounts(),
            supports_queues_only,
            supports_fences,
            supports_trace_only,
        });
    }
    lift_decompression_limit(engine, slot);
    start_sync(engine, slot);
    engine.routes.registered.push(slot);
    set_peer(engine, slot, peer);
    continue_sync(engine);
    resume_parsing(engine, slot);
}
