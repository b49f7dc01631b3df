//! The INFO exchange that registers inbound and outbound gateways.

use routing::outbound::LinkKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use auth::Identity;
use base::close::CloseReason;
use base::ids::ConnSlot;
use proto::encode;
use proto::gateway_handshake::{GatewayInfo, JetStreamRole};
use proto::route_info::{MESSAGE_TRACES, RouteConnect};
use ring::OwnedSocket;
use routing::mailbox::ListenerKind;
use routing::router::Peer;

use super::context::GatewayContext;
use super::event::{GatewayEvent, report_urls};
use super::interest::start_sync;
use super::options::RemoteCluster;
use super::session::Gateway;
use crate::peer::{name_hash, new_outbound, reject, start_tls};
use crate::{ConnectionKind, Disconnect, HandshakeProgress, ProtocolState, Timer};

/// The timeout for the first INFO on an outbound gateway.
const FIRST_INFO_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends this server's gateway INFO.
pub fn send_info(ctx: &mut impl GatewayContext, slot: ConnSlot) {
    if let Some(rules) = ctx.options().gateways.clone() {
        ctx.send(slot, |out| rules.info.encode(out));
    }
}

/// Resends INFO to all inbound gateways, because this cluster's URLs may have changed.
pub fn resend_info(ctx: &mut impl GatewayContext) {
    for slot in ctx.gateways().inbound.clone() {
        send_info(ctx, slot);
    }
}

/// Creates the session of an outbound gateway, which then waits for the peer's INFO.
pub fn on_connected(
    ctx: &mut impl GatewayContext,
    socket: OwnedSocket,
    peer: SocketAddr,
    cluster: Arc<RemoteCluster>,
) {
    if ctx.has_stopped(ListenerKind::Gateways) {
        return ctx.close_socket(socket);
    }
    let (token, mut session) = new_outbound(ctx, socket, peer);
    let (slot, cid) = (ConnSlot::of(token), session.cid);
    session.kind = ConnectionKind::OutboundGateway;
    session.state = ProtocolState::Gateway(Box::new(Gateway {
        name: cluster.name.as_str().into(),
        hash: name_hash(&cluster.name).into(),
        is_configured: cluster.is_configured,
        ..Gateway::default()
    }));
    ctx.sessions_mut().insert(slot, session);
    let name = &cluster.name;
    tracing::info!("{peer} - gid:{cid} - Creating outbound gateway connection to {name:?}");
    let timeout = cluster.tls.as_ref().map_or(Duration::ZERO, |tls| tls.timeout);
    ctx.schedule(ctx.now() + FIRST_INFO_TIMEOUT + timeout, token, Timer::Login);
    ctx.arm(slot);
    let tls = cluster.tls.as_ref().map(|tls| start_tls(ctx, slot, tls));
    ctx.gateways_mut().handshaking.push((slot, cluster));
    if let Some(Err(end)) = tls {
        ctx.close(slot, end);
    }
}

pub(super) fn on_info(
    ctx: &mut impl GatewayContext,
    slot: ConnSlot,
    json: &[u8],
) -> Result<(), Disconnect> {
    let Ok(info) = GatewayInfo::parse(json) else {
        ctx.log_error(slot, "INFO cannot be read");
        return Err(Disconnect { reason: CloseReason::ParseError, error: None });
    };
    let Some(session) = ctx.sessions().get(slot) else { return Ok(()) };
    let has_joined = session.has_joined_gateway();
    match session.kind {
        ConnectionKind::OutboundGateway if !has_joined => register_outbound(ctx, slot, info),
        _ if !has_joined => register_inbound(ctx, slot, info),
        _ if info.is_about_interest() => Ok(()),
        _ => {
            report_urls(ctx, info);
            Ok(())
        }
    }
}

/// Rejects a peer that has the name of a member of this cluster.
fn check_name(ctx: &impl GatewayContext, slot: ConnSlot, name: &str) -> Result<(), Disconnect> {
    if *ctx.options().server_name != *name && !ctx.router().directory.has_member(name) {
        return Ok(());
    }
    ctx.log_error(slot, format_args!("Remote server has a duplicate name: {name:?}"));
    Err(CloseReason::DuplicateServerName.into())
}

/// Registers an inbound gateway and starts its interest sync.
fn register_inbound(
    ctx: &mut impl GatewayContext,
    slot: ConnSlot,
    info: GatewayInfo,
) -> Result<(), Disconnect> {
    check_name(ctx, slot, &info.server_name)?;
    let Some(session) = ctx.sessions_mut().get_mut(slot) else { return Ok(()) };
    let name = session.join_gateway(&info.server_id, &info.server_name);
    let id = &info.server_id;
    let text = format!("Inbound gateway connection from {name:?} ({id}) registered");
    ctx.log_notice(slot, &text);
    set_jetstream_boundary(ctx, slot, &info);
    let conn = ctx.conn_id(slot);
    ctx.emit_gateway(GatewayEvent::InboundRegistered { name, conn });
    report_urls(ctx, info);
    start_sync(ctx, slot);
    Ok(())
}

/// Completes the handshake of an outbound gateway on the peer's first INFO.
fn register_outbound(
    ctx: &mut impl GatewayContext,
    slot: ConnSlot,
    info: GatewayInfo,
) -> Result<(), Disconnect> {
    let Some(cluster) = ctx.gateways_mut().take_handshaking(slot) else { return Ok(()) };
    check_cluster(ctx, slot, &cluster.name, &info)?;
    send_connect(ctx, slot, &cluster.connect);
    open_outbound(ctx, slot, &info);
    let (name, id) = (&cluster.name, &info.server_id);
    ctx.log_notice(slot, &format!("Outbound gateway connection to {name:?} ({id}) registered"));
    let boundary = set_jetstream_boundary(ctx, slot, &info);
    if let Some(reason) = boundary.filter(|_| ctx.options().jetstream.is_some()) {
        ctx.log_notice(slot, &format!("JetStream is not shared with gateway {name:?}: {reason}"));
    }
    let is_member =
        boundary.is_none() && matches!(info.ringmesh_jetstream, Some(JetStreamRole::Member { .. }));
    ctx.emit_gateway(GatewayEvent::OutboundRegistered { name: name.clone(), is_member });
    report_urls(ctx, info);
    Ok(())
}

/// Decides whether JetStream's subjects cross a gateway. Returns the reason if they do not.
fn set_jetstream_boundary(
    ctx: &mut impl GatewayContext,
    slot: ConnSlot,
    info: &GatewayInfo,
) -> Option<&'static str> {
    let boundary = ctx.options().gateways.as_ref()?.info.jetstream_boundary(info);
    match &mut ctx.links_mut().at_mut(slot)?.kind {
        LinkKind::OutboundGateway { shares_jetstream, .. } => {
            *shares_jetstream = boundary.is_none()
        }
        inbound => *inbound = LinkKind::InboundGateway { shares_jetstream: boundary.is_none() },
    }
    boundary
}

/// Checks that the peer belongs to the expected cluster and supports interest-only mode.
fn check_cluster(
    ctx: &mut impl GatewayContext,
    slot: ConnSlot,
    expected: &str,
    info: &GatewayInfo,
) -> Result<(), Disconnect> {
    let found = &info.gateway;
    if found.is_empty() {
        let text = format!("Attempt to connect to gateway {expected:?} using wrong port");
        ctx.log_error(slot, &text);
        return Err(reject(ctx, slot, CloseReason::IncorrectPort, &text));
    }
    if found != expected {
        ctx.log_error(
            slot,
            format_args!(
                "Failing connection to gateway {expected:?}, remote gateway name is {found:?}"
            ),
        );
        let own = ctx.options().gateways.as_ref().map_or("", |rules| &rules.info.gateway);
        let text = format!(
            "Connection from {own:?} rejected, wanted to connect to {expected:?}, this is {found:?}"
        );
        return Err(reject(ctx, slot, CloseReason::WrongGateway, &text));
    }
    if !info.gateway_iom {
        let text = "Remote gateway lacks interest-only mode, which requires version 2.9 or later";
        ctx.log_error(slot, text);
        return Err(CloseReason::ProtocolViolation.into());
    }
    check_name(ctx, slot, &info.server_name)
}

fn send_connect(ctx: &mut impl GatewayContext, slot: ConnSlot, connect: &RouteConnect) {
    ctx.send(slot, |out| connect.encode_line(out));
    send_info(ctx, slot);
    ctx.send_static(slot, encode::PING);
}

/// Opens the session and makes the gateway available to the router.
fn open_outbound(ctx: &mut impl GatewayContext, slot: ConnSlot, info: &GatewayInfo) {
    let (now, headers) = (ctx.now(), info.headers && ctx.options().headers);
    if let Some(link) = ctx.links_mut().at_mut(slot) {
        let supports_trace_only = info.proto >= MESSAGE_TRACES;
        link.kind = LinkKind::OutboundGateway { shares_jetstream: false, supports_trace_only };
        link.headers = headers;
    }
    let parts = ctx.parts();
    let Some(session) = parts.sessions.get_mut(slot) else { return };
    // A dialled server is identified by its address and certificate, and is not a user.
    session.open(Identity::default());
    session.handshake = HandshakeProgress::Connected;
    (session.pings.sent_at, session.pings.outstanding) = (now, 1);
    session.join_gateway(&info.server_id, &info.server_name);
    let interval = parts.options.ping_interval_of(session);
    ctx.schedule_ping(ctx.links().token(slot), interval);
    set_rtt(ctx, slot, Duration::MAX);
}

/// Lists an outbound gateway in the directory. The nearest cluster serves queue groups without a
/// local member.
pub(super) fn set_rtt(ctx: &mut impl GatewayContext, slot: ConnSlot, rtt: Duration) {
    let session = ctx.sessions().get(slot).filter(|it| it.kind == ConnectionKind::OutboundGateway);
    if let Some(gateway) = session.and_then(|it| it.state.gateway()).filter(|it| it.has_joined) {
        ctx.set_peer(slot, Some(Peer::Gateway { hash: gateway.hash.clone(), rtt }));
    }
}

/// Closes a gateway that has not completed its handshake in time.
pub fn on_handshake_timeout(ctx: &mut impl GatewayContext, slot: ConnSlot) {
    let session = ctx.sessions().get(slot).filter(|session| !session.has_joined_gateway());
    match session.map(|session| session.kind) {
        Some(ConnectionKind::OutboundGateway) => {
            ctx.close(slot, CloseReason::StaleConnection.into())
        }
        Some(_) => ctx.close(slot, CloseReason::AuthenticationTimeout.into()),
        None => {}
    }
}
