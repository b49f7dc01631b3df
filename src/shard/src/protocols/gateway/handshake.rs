//! Connection setup of gateways, as their [`Handshake`] directs it.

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
use ringmesh_ring::OwnedSocket;
use ringmesh_routing::mailbox::ListenerKind;
use ringmesh_routing::outbound::LinkKind;

use super::gateway_mut;
use super::interest::start_sync;
use crate::protocols::peer::{self, check_certificate_names, new_outbound, set_peer, start_tls};
use crate::{Engine, ShardEvent};

/// The timeout for the first INFO on an outbound gateway.
const FIRST_INFO_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends this server's gateway INFO.
pub(crate) fn send_info(engine: &mut Engine, slot: ConnSlot) {
    if let Some(rules) = engine.options.gateways.clone() {
        engine.send(slot, |out| rules.info.encode(out));
    }
}

/// Resends INFO to all inbound gateways, because this cluster's URLs may have changed.
pub(crate) fn resend_info(engine: &mut Engine) {
    for slot in engine.gateways.inbound.clone() {
        send_info(engine, slot);
    }
}

/// Creates the session of an outbound gateway, which then waits for the peer's INFO.
pub(crate) fn on_connected(
    engine: &mut Engine,
    socket: OwnedSocket,
    peer: SocketAddr,
    cluster: Arc<RemoteCluster>,
) {
    if engine.accepting.has_stopped(ListenerKind::Gateways) {
        return engine.close_socket(socket);
    }
    let (token, mut session) = new_outbound(engine, socket, peer);
    let slot = ConnSlot::of(token);
    let cid = session.cid;
    let handshake = Handshake::outbound(Arc::clone(&cluster));
    session.kind = ConnectionKind::OutboundGateway;
    session.state = ProtocolState::Gateway(Box::new(Gateway { handshake, ..Gateway::default() }));
    engine.sessions.insert(slot, session);
    let name = &cluster.name;
    tracing::info!("{peer} - gid:{cid} - Creating outbound gateway connection to {name:?}");
    let timeout = cluster.tls.as_ref().map_or(Duration::ZERO, |tls| tls.timeout);
    engine.timers.schedule(engine.now + FIRST_INFO_TIMEOUT + timeout, token, Timer::Login);
    engine.arm(slot);
    if let Some(tls) = &cluster.tls
        && let Err(end) = start_tls(engine, slot, tls)
    {
        engine.close(slot, end);
    }
}

/// Handles CONNECT, and starts to authenticate the peer.
pub(super) fn on_connect(
    engine: &mut Engine,
    slot: ConnSlot,
    json: &[u8],
) -> Result<(), Disconnect> {
    let Some(gateway) = gateway_mut(&mut engine.sessions, slot) else { return Ok(()) };
    let connect = gateway.handshake.on_connect(json);
    let connect = connect.map_err(|rejection| reject(engine, slot, rejection))?;
    let names = engine.options.gateways.as_ref().and_then(|rules| rules.names.as_ref());
    check_certificate_names(engine, slot, names)?;
    let Some(session) = engine.sessions.get_mut(slot) else { return Ok(()) };
    session.connect(&connect, engine.options.headers, engine.now);
    engine.authenticate(slot, connect)
}

/// Checks that an authenticated peer is a gateway of an allowed cluster.
pub(crate) fn on_authenticated(engine: &mut Engine, slot: ConnSlot) -> Result<(), Disconnect> {
    let Some(rules) = &engine.options.gateways else { return Ok(()) };
    let Some(gateway) = gateway_mut(&mut engine.sessions, slot) else { return Ok(()) };
    let admitted = gateway.handshake.on_authenticated(&rules.info.gateway, rules.known.as_deref());
    admitted.map_err(|rejection| reject(engine, slot, rejection))
}

pub(super) fn on_info(engine: &mut Engine, slot: ConnSlot, json: &[u8]) -> Result<(), Disconnect> {
    let Some(rules) = &engine.options.gateways else { return Ok(()) };
    let local = LocalServer {
        info: &rules.info,
        has_jetstream: engine.options.jetstream.is_some(),
        is_member: &|name| {
            *engine.options.server_name == *name || engine.router.directory.has_member(name)
        },
    };
    let conn = engine.conn_id(slot);
    let Some(gateway) = gateway_mut(&mut engine.sessions, slot) else { return Ok(()) };
    let actions = gateway.handshake.on_info(json, &local, conn);
    for action in actions.map_err(|rejection| reject(engine, slot, rejection))? {
        apply(engine, slot, action);
    }
    Ok(())
}

/// Closes a gateway that has not completed its handshake in time.
pub(crate) fn on_handshake_timeout(engine: &mut Engine, slot: ConnSlot) {
    let gateway = gateway_mut(&mut engine.sessions, slot);
    if let Some(reason) = gateway.and_then(|gateway| gateway.handshake.on_timeout()) {
        engine.close(slot, reason.into());
    }
}

/// Lists an outbound gateway in the directory. The nearest cluster serves queue groups without a
/// local member.
pub(super) fn set_rtt(engine: &mut Engine, slot: ConnSlot, rtt: Duration) {
    let gateway = gateway_mut(&mut engine.sessions, slot);
    if let Some(peer) = gateway.and_then(|gateway| gateway.handshake.directory_entry(rtt)) {
        set_peer(engine, slot, Some(peer));
    }
}

fn apply(engine: &mut Engine, slot: ConnSlot, action: Action) {
    match action {
        Action::Send(bytes) => engine.send(slot, |out| out.extend_from_slice(&bytes)),
        Action::OpenInbound { server_name, shares_jetstream } => {
            join(engine, slot, server_name, LinkKind::InboundGateway { shares_jetstream });
            start_sync(engine, slot);
        }
        Action::OpenOutbound { server_name, shares_jetstream, headers, supports_trace_only } => {
            let kind = LinkKind::OutboundGateway { shares_jetstream, supports_trace_only };
            join(engine, slot, server_name, kind);
            open_outbound(engine, slot, headers);
        }
        Action::Log(text) => engine.log_notice(slot, &text),
        Action::Report(event) => engine.emit(ShardEvent::Gateway(event)),
        // The peer decides how often it gossips, so its URLs take the bounded queue.
        Action::Discover(urls) => {
            engine.emit_inbound(
                AccountId::SYSTEM,
                vec![urls],
                GatewayUrls::size,
                |engine, list| {
                    engine.emit(ShardEvent::Gateway(GatewayEvent::Discovered(list)));
                },
            );
        }
    }
}

/// Records what the handshake has negotiated in the session and the link.
fn join(engine: &mut Engine, slot: ConnSlot, server_name: String, kind: LinkKind) {
    if let Some(session) = engine.sessions.get_mut(slot) {
        session.metadata.get_or_insert_default().name = server_name.into();
        session.state.init_gateway().interest = GatewayInterest::new(kind.shares_jetstream());
    }
    if let Some(link) = engine.links.at_mut(slot) {
        link.kind = kind;
    }
}

/// Opens the session and makes the gateway available to the router.
fn open_outbound(engine: &mut Engine, slot: ConnSlot, headers: bool) {
    if let Some(link) = engine.links.at_mut(slot) {
        link.headers = headers && engine.options.headers;
    }
    let Some(session) = engine.sessions.get_mut(slot) else { return };
    // A dialled server is identified by its address and certificate, and is not a user.
    session.open(Identity::default());
    session.handshake = HandshakeProgress::Connected;
    // The handshake has just sent the first PING.
    session.pings.sent_at = engine.now;
    session.pings.outstanding = 1;
    let interval = engine.options.ping_interval_of(session);
    engine.schedule_ping(engine.links.token(slot), interval);
    set_rtt(engine, slot, Duration::MAX);
}

/// Logs a rejection and sends its `-ERR`. Returns the disconnect.
fn reject(engine: &mut Engine, slot: ConnSlot, rejection: Rejection) -> Disconnect {
    if let Some(text) = rejection.log {
        engine.log_error(slot, text);
    }
    match rejection.error {
        Some(text) => peer::reject(engine, slot, rejection.end.reason, &text),
        None => rejection.end,
    }
}
