//! Route setup: TLS, compression and registration.

use routing::outbound::{LinkKind, RouteLink};
use std::net::SocketAddr;

use base::close::CloseReason;
use base::ids::ConnSlot;
use ring::{OwnedSocket, Token};
use routing::mailbox::ListenerKind;
use routing::outbound::{AccountQueues, Link, Wire};
use routing::router::Peer;
use transport::tls::{Tls, TlsError};
use transport::{Compression, Transport};

use super::auth::resume_parsing;
use super::context::RouteContext;
use super::digest::{may_be_retained, send_digests};
use super::event::RouteEvent;
use super::ping::schedule_first_ping;
use super::session::{Registration, Route, RoutePhase};
use super::sync::{continue_sync, start_leaf_sync, start_sync};
use crate::Timer;
use crate::peer::name_hash;
use crate::peer::{compress, lift_decompression_limit};

/// The connection attempt that created an outbound route.
pub struct RouteDial {
    /// The id that the control plane assigned.
    pub id: u64,
    /// The TLS server name to verify; the peer's IP address if `None`.
    pub tls_name: Option<String>,
}

/// Creates the session of an accepted or dialled route.
pub fn on_connected(
    ctx: &mut impl RouteContext,
    socket: OwnedSocket,
    peer: SocketAddr,
    dial: Option<RouteDial>,
) {
    if ctx.has_stopped(ListenerKind::Routes) {
        return ctx.close_socket(socket);
    }
    let tls = match route_tls(ctx, peer, dial.as_ref()) {
        Ok(tls) => tls,
        Err(error) => {
            tracing::error!("{peer} - TLS route handshake error: {error}");
            return ctx.close_socket(socket);
        }
    };
    let mut link = Link::new(socket, ctx.now(), !peer.ip().is_loopback());
    link.account_queues = Some(Box::new(AccountQueues::default()));
    link.estimator = (!peer.ip().is_loopback()).then(Box::default);
    link.kind = LinkKind::Route(RouteLink::default());
    if let Some(tls) = tls {
        link.wire = Wire::Sealed(Box::new(Transport::tls(tls)));
    }
    let token = ctx.links_mut().insert(link);
    let slot = ConnSlot::of(token);
    let rid = ctx.next_connection_id();
    let phase = if dial.is_some() { RoutePhase::Introduced } else { RoutePhase::Greeted };
    let route = Route::new(rid, peer, ctx.now(), phase);
    ctx.sessions_mut().insert_route(slot, route);
    ctx.counters_mut().total_routes += 1;
    ctx.arm(slot);
    if let Some(tls) = &ctx.options().routes.tls {
        ctx.schedule(ctx.now() + tls.timeout, token, Timer::Handshake);
    }
    if let Some((link, pool)) = ctx.links_mut().with_pool(slot) {
        link.queue_transport_output(pool);
    }
    ctx.links_mut().touch(slot);
    if dial.is_none()
        && let Some(timeout) = ctx.options().routes.auth_timeout
    {
        ctx.schedule(ctx.now() + timeout, token, Timer::Login);
    }
    schedule_first_ping(ctx, token);
    let conn = ctx.conn_id(slot);
    ctx.emit_route(match dial {
        Some(dial) => RouteEvent::Dialed { dial: dial.id, conn, rid, peer },
        None => RouteEvent::Accepted { conn, rid, peer },
    });
}

/// The TLS state of a new route, if TLS is configured.
fn route_tls(
    ctx: &impl RouteContext,
    peer: SocketAddr,
    dial: Option<&RouteDial>,
) -> Result<Option<Tls>, TlsError> {
    let Some(tls) = &ctx.options().routes.tls else { return Ok(None) };
    let tls = match dial.map(|dial| dial.tls_name.as_deref()) {
        Some(Some(name)) => Tls::connect(&tls.connector, name),
        Some(None) => Tls::connect(&tls.connector, &peer.ip().to_string()),
        None => Tls::accept(&tls.acceptor),
    };
    tls.map(Some)
}

/// Closes a route that has not completed its TLS handshake in time.
pub fn on_tls_timeout(ctx: &mut impl RouteContext, token: Token) {
    let slot = ConnSlot::of(token);
    let transport = ctx.links_mut().get_mut(token).and_then(|link| link.wire.transport());
    if transport.is_some_and(Transport::is_handshaking) {
        if let Some(route) = ctx.sessions().route(slot) {
            let (peer, rid) = (route.peer, route.rid);
            let error = "tls: handshake timeout";
            tracing::error!("{peer} - rid:{rid} - TLS route handshake error: {error}");
        }
        ctx.close(slot, CloseReason::TlsHandshakeFailure.into());
    }
}

pub(super) fn start_compression(
    ctx: &mut impl RouteContext,
    token: Token,
    compression: Compression,
) {
    let slot = ConnSlot::of(token);
    if !ctx.links().is_live(token) {
        return;
    }
    let parts = ctx.parts();
    let Some(route) = parts.sessions.route_mut(slot) else { return };
    route.compression = compression.clone();
    let rtt = parts.now - route.start;
    if let Some((link, pool)) = parts.links.with_pool(slot) {
        link.release_control(pool);
    }
    compress(ctx, slot, &compression, rtt);
}

pub(super) fn register(ctx: &mut impl RouteContext, token: Token, registration: Registration) {
    if !ctx.links().is_live(token) {
        return;
    }
    let slot = ConnSlot::of(token);
    let parts = ctx.parts();
    let Some(route) = parts.sessions.route_mut(slot) else { return };
    route.phase = RoutePhase::Registered;
    let (headers, supports_queues_only) = (registration.headers, registration.supports_queues_only);
    let (supports_trace_only, supports_fences) =
        (registration.supports_trace_only, registration.supports_fences);
    let peer = parts.options.has_gateways().then(|| Peer::Route {
        hash: name_hash(&registration.remote_id).into(),
        name: (*registration.remote_name).into(),
    });
    route.registration = Some(Box::new(registration));
    route.assign_accounts(&parts.options.accounts, parts.options.routes.pool_size);
    if let Some(link) = parts.links.at_mut(slot) {
        link.headers = headers;
        link.kind = LinkKind::Route(RouteLink {
            names_accounts: route.names_accounts(),
            supports_queues_only,
            supports_fences,
            supports_trace_only,
        });
    }
    lift_decompression_limit(ctx, slot);
    if may_be_retained(ctx, slot) {
        send_digests(ctx, slot);
        start_leaf_sync(ctx, slot, None);
    } else {
        start_sync(ctx, slot, None);
    }
    ctx.routes_mut().registered.push(slot);
    ctx.set_peer(slot, peer);
    continue_sync(ctx);
    resume_parsing(ctx, slot);
}
