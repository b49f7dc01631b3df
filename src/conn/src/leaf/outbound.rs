//! Outbound connections, which make this server a leaf node of a hub.
//!
//! ```text
//!  dial ── INFO ──▶ CONNECT ── INFO with the account ──▶ registered ── close ──▶ dial again
//! ```
//!
//! The second INFO carries this server's permissions at the hub. They are enforced locally too,
//! because the hub closes the connection on a violation.

use routing::outbound::LinkKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use auth::Identity;
use base::close::CloseReason;
use base::ids::{AccountId, ConnSlot};
use base::subject::Name;
use proto::encode;
use proto::hub_handshake::{HubConnect, HubInfo};
use proto::leaf_handshake::LeafConnect;
use proto::route::{RouteOp, Step};
use proto::route_info::MESSAGE_TRACES;
use ring::OwnedSocket;
use routing::mailbox::ListenerKind;
use routing::outbound::LeafLink;
use routing::router::UNNAMED;
use transport::Transport;

use super::auth::CLUSTER_NAME_HAS_SPACES;
use super::compression::negotiate_outbound;
use super::context::LeafContext;
use super::extension;
use super::interest::register;
use super::loop_detection::{LOOP_RECONNECT_DELAY, reject_loop};
use super::options::Hub;
use super::permissions::{
    are_valid, granted_subscriptions, hub_permissions, link_rules, set_jetstream_scope,
};
use super::state::HubLink;
use crate::peer::{Dialect, lift_decompression_limit, new_outbound, reject, start_tls};
use crate::{ConnectionKind, Disconnect, HandshakeProgress, Phase, Timer};

/// An event of an outbound leaf node connection, for the control plane.
#[derive(Debug)]
pub enum HubEvent {
    /// The connection attempt failed.
    Failed {
        /// The cause.
        error: String,
    },
    /// The handshake is complete.
    Bound {
        /// The hub's name for the account that it has bound the connection to.
        account: String,
        /// That is its system account, and it has JetStream in this server's domain.
        shares_domain: bool,
    },
    /// The connection closed.
    Ended {
        /// Why it closed.
        reason: CloseReason,
        /// Overrides the configured reconnect delay.
        reconnect_delay: Option<Duration>,
        /// The leaf node URLs that the hub advertised.
        urls: Vec<String>,
    },
}

/// The timeout for the hub's response to CONNECT.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The reconnect delay after a hub has rejected this server's version.
const VERSION_RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of URLs accepted from a hub.
const URLS_MAX: usize = 64;

/// Creates the session of an outbound leaf node connection, which then waits for the hub's INFO.
pub fn on_connected(
    ctx: &mut impl LeafContext,
    socket: OwnedSocket,
    peer: SocketAddr,
    hub: Arc<Hub>,
) {
    if ctx.has_stopped(ListenerKind::Leafnodes) {
        return ctx.close_socket(socket);
    }
    let (token, mut session) = new_outbound(ctx, socket, peer);
    let (slot, cid) = (ConnSlot::of(token), session.cid);
    ctx.count_connection();
    (session.kind, session.account) = (ConnectionKind::OutboundLeaf, hub.account);
    session.state.init_leaf().is_websocket = hub.websocket.is_some();
    ctx.sessions_mut().insert(slot, session);
    let account = ctx.options().accounts.name(hub.account);
    let kind = if hub.websocket.is_some() { "lid_ws" } else { "lid" };
    tracing::info!("{peer} - {kind}:{cid} - Leafnode connection created for account: {account} ");
    let tls = hub.tls.handshake_first.then(|| hub.tls.clone());
    let timeout = tls.as_ref().map_or(Duration::ZERO, |tls| tls.timeout);
    let deadline = ctx.now() + hub.first_info_timeout + timeout;
    let (reconnect_delay, urls, rules) = (None, Vec::new(), Default::default());
    let key = std::array::from_fn(|_| ctx.random().u8(..));
    let websocket = hub.websocket.clone();
    ctx.leafs_mut().hubs.push(HubLink { slot, hub, deadline, reconnect_delay, urls, key, rules });
    ctx.schedule(deadline, token, Timer::Login);
    ctx.arm(slot);
    if let Some(Err(end)) = tls.map(|tls| start_tls(ctx, slot, &tls)) {
        return ctx.close(slot, end);
    }
    if let Some(handshake) = websocket {
        ctx.request_upgrade(slot, &handshake, &key);
    }
}

/// Closes the connection if the current handshake step has timed out.
pub fn on_handshake_timeout(ctx: &mut impl LeafContext, slot: ConnSlot) {
    let (leafs, _, parts) = ctx.split_leafs();
    let phase = parts.sessions.get(slot).map(|session| session.phase);
    let is_late = leafs.hub_mut(slot).is_some_and(|link| link.deadline <= parts.now);
    if matches!(phase, Some(Phase::Open(_))) || !is_late {
        return;
    }
    if phase != Some(Phase::Verifying) {
        // nats-server awaits the first INFO with a read deadline.
        return ctx.close(slot, Disconnect { reason: CloseReason::ReadError, error: None });
    }
    ctx.send(slot, |out| encode::error_text(out, "Stale Leaf Node Connection - Closing"));
    ctx.close(slot, Disconnect { reason: CloseReason::StaleConnection, error: None });
}

/// Handles one operation of a hub during the handshake. Returns the bytes consumed, or 0 if it is
/// incomplete.
pub(super) fn read_handshake_op(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    let (op, line_len) = match Dialect::Leaf.parse(bytes) {
        Step::Incomplete => return Ok(0),
        Step::Failed(_) => return Err(protocol_violation()),
        Step::Op { op, line_len } => (op, line_len),
    };
    ctx.trace_line(slot, &bytes[..line_len]);
    let awaits_tls = ctx.tls_session(slot).is_none()
        && ctx.leafs_mut().hub_mut(slot).is_some_and(|link| link.hub.tls.is_required);
    match op {
        RouteOp::Info(json) => on_hub_info(ctx, slot, json)?,
        _ if awaits_tls => return Err(protocol_violation()),
        RouteOp::Ping => ctx.on_ping(slot),
        RouteOp::Err(text) => {
            let text = String::from_utf8_lossy(text);
            ctx.log_error(slot, format_args!("Leafnode Error {text}"));
            on_hub_error(ctx, slot, &text)?;
        }
        _ => return Err(protocol_violation()),
    }
    Ok(line_len)
}

/// Derives the reconnect delay from a hub's `-ERR`. A loop error also closes the connection.
pub(super) fn on_hub_error(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    text: &str,
) -> Result<(), Disconnect> {
    let is_loop = text.contains("Loop detected");
    let violates = text.contains("Permissions Violation");
    if is_loop || violates || text.contains("remote leafnode has same cluster name") {
        ctx.leafs_mut().delay_reconnect(slot, LOOP_RECONNECT_DELAY);
    } else if text.contains("connection rejected since minimum version required") {
        ctx.leafs_mut().delay_reconnect(slot, VERSION_RECONNECT_DELAY);
    }
    if is_loop && ctx.leafs().is_outbound(slot) {
        return Err(Disconnect { reason: CloseReason::ProtocolViolation, error: None });
    }
    Ok(())
}

/// Advances the handshake on a hub's INFO. INFO from an inbound leaf node is only validated,
/// unless it has a proof of JetStream membership.
pub(super) fn on_hub_info(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    json: &[u8],
) -> Result<(), Disconnect> {
    let has_tls = ctx.tls_session(slot).is_some();
    let mut info = HubInfo::parse(json);
    if let Some(proof) = info.as_mut().and_then(|info| info.ringmesh_member.take()) {
        extension::on_proof(ctx, slot, proof);
        return Ok(());
    }
    if info.as_ref().is_some_and(|info| info.cluster.contains(' '))
        && !ctx.leafs().is_outbound(slot)
    {
        return Err(reject(ctx, slot, CloseReason::ProtocolViolation, CLUSTER_NAME_HAS_SPACES));
    }
    let Some(link) = ctx.leafs_mut().hub_mut(slot) else { return Ok(()) };
    let Some(mut info) = info else { return Err(protocol_violation()) };
    if ![&info.import, &info.export].into_iter().all(are_valid) {
        ctx.log_error(slot, "Invalid subject in the permissions of the hub's INFO");
        return Err(protocol_violation());
    }
    let is_for_leafs = info.is_for_leafs();
    let urls = if link.hub.websocket.is_some() {
        std::mem::take(&mut info.ws_connect_urls)
    } else {
        std::mem::take(&mut info.leafnode_urls)
    };
    // Credentials are sent to discovered URLs, so the INFO that precedes TLS may not add any.
    let requires_tls =
        link.hub.tls.is_required || (info.tls_required && link.hub.websocket.is_none());
    if !urls.is_empty() && (has_tls || !requires_tls) {
        link.urls = urls;
        link.urls.truncate(URLS_MAX);
    }
    let is_changed = link.rules != (info.import.clone(), info.export.clone());
    let phase = ctx.sessions().get(slot).map(|session| session.phase);
    match phase {
        Some(Phase::Unauthenticated) => send_connect(ctx, slot, &info, is_for_leafs),
        Some(Phase::Verifying) if info.connect_info => complete_handshake(ctx, slot, info),
        // The permissions changed: reconnect to resynchronize interest.
        Some(Phase::Open(_)) if info.connect_info && is_changed => {
            Err(CloseReason::ClientClosed.into())
        }
        _ => Ok(()),
    }
}

fn send_connect(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    info: &HubInfo,
    is_for_leafs: bool,
) -> Result<(), Disconnect> {
    if !is_for_leafs {
        ctx.log_error(slot, "attempted to connect to wrong port");
        return Err(Disconnect { reason: CloseReason::IncorrectPort, error: None });
    }
    let Some(link) = ctx.leafs_mut().hub_mut(slot) else { return Ok(()) };
    let hub = Arc::clone(&link.hub);
    let mut timeout = CONNECT_TIMEOUT;
    let transport = ctx.links().at(slot).and_then(|link| link.wire.transport());
    let has_tls = transport.is_some_and(Transport::is_tls) || hub.websocket.is_some();
    if (info.tls_required || hub.tls.is_required) && !has_tls {
        start_tls(ctx, slot, &hub.tls)?;
        timeout += hub.tls.timeout;
    }
    let deadline = ctx.now() + timeout;
    // With compression, CONNECT waits for the hub's second INFO.
    if let Some(compress_mode) = negotiate_outbound(ctx, slot, &hub.compression, info)? {
        record_hub_info(ctx, slot, info);
        let sig = hub.key.as_ref().and_then(|key| key.sign(&info.nonce));
        // A hub that sees JetStream here keeps MQTT sessions from crossing.
        let jetstream = ctx.options().has_local_mqtt_store(hub.account);
        let connect = HubConnect { sig, compress_mode, jetstream, ..hub.connect.clone() };
        ctx.send(slot, |out| connect.encode(out));
        ctx.log_debug(slot, "Remote leafnode connect msg sent");
    }
    if let Some(link) = ctx.leafs_mut().hub_mut(slot) {
        link.deadline = deadline;
    }
    ctx.schedule(deadline, ctx.links().token(slot), Timer::Login);
    Ok(())
}

/// Records the hub's name and starts waiting for its response to CONNECT.
fn record_hub_info(ctx: &mut impl LeafContext, slot: ConnSlot, info: &HubInfo) {
    let isolate = ctx.leafs_mut().hub_mut(slot).is_some_and(|link| link.hub.is_isolated);
    let Some(session) = ctx.sessions_mut().get_mut(slot) else { return };
    session.phase = Phase::Verifying;
    session.metadata.get_or_insert_default().name = info.server_name.as_str().into();
    let (name, jetstream) = (info.server_name.clone(), info.jetstream);
    let connect = LeafConnect { name, isolate, jetstream, ..LeafConnect::default() };
    session.state.init_leaf().connect = connect;
}

/// Registers the connection after the hub has accepted CONNECT.
fn complete_handshake(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    info: HubInfo,
) -> Result<(), Disconnect> {
    let Some(link) = ctx.leafs_mut().hub_mut(slot) else { return Ok(()) };
    let (account, acts_as_hub) = (link.hub.account, link.hub.connect.is_hub);
    admit(ctx, slot, account, acts_as_hub, &info)?;
    let Some(link) = ctx.leafs_mut().hub_mut(slot) else { return Ok(()) };
    link.rules = (info.import.clone(), info.export.clone());
    let domain = link.hub.connect.domain.clone();
    let permissions = hub_permissions(&info, &link.hub);
    ctx.open_session(slot, Identity { account, permissions, ..Identity::default() });
    let parts = ctx.parts();
    let name = if info.cluster.is_empty() { &info.server_name } else { &info.cluster };
    let name = Name::parse(name.as_bytes()).unwrap_or(UNNAMED);
    let cluster = parts.router.origins.acquire(acts_as_hub.then_some(name));
    let Some(session) = parts.sessions.get_mut(slot) else { return Ok(()) };
    session.handshake = HandshakeProgress::Connected;
    session.pings.first_scheduled = true;
    let Some(leaf) = session.state.leaf_mut() else { return Ok(()) };
    (leaf.cluster, leaf.has_joined) = (cluster, true);
    leaf.granted = granted_subscriptions(&info);
    set_jetstream_scope(leaf, parts.options, account);
    let max_payload = Some(info.max_payload).filter(|max| *max > 0);
    let kind = LinkKind::Leaf(Box::new(LeafLink {
        supports_trace_only: info.proto >= MESSAGE_TRACES,
        is_hub: !acts_as_hub,
        hub_cluster: Name::parse(info.cluster.as_bytes()).ok().map(Into::into),
        max_payload,
        ..link_rules(leaf, parts.options, account, parts.router.origins.cluster_name(cluster))
    }));
    if let Some(link) = parts.links.at_mut(slot) {
        link.kind = kind;
        link.headers = info.headers && parts.options.headers;
    }
    if let Some(session) = ctx.sessions().get(slot) {
        let (label, remote) = (ctx.label(session), &info.domain);
        tracing::info!(
            "{label} - JetStream using domains: local \"{domain}\", remote \"{remote}\""
        );
    }
    lift_decompression_limit(ctx, slot);
    ctx.schedule_first_ping(ctx.links().token(slot), ctx.options().ping_interval);
    register(ctx, slot, account);
    extension::on_verdict(ctx, slot, &info);
    ctx.note_connected(slot);
    Ok(())
}

/// Enters an outbound connection in the registry, unless it forms a loop or is redundant.
fn admit(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    account: AccountId,
    acts_as_hub: bool,
    info: &HubInfo,
) -> Result<(), Disconnect> {
    let remote = if info.cluster.is_empty() { &info.server_id } else { &info.cluster };
    let hub = (remote.clone(), info.remote_account.clone());
    let mut registry = ctx.leaf_registry();
    let connections = registry.of(account);
    let is_loop = connections.is_dialled_by(&info.cluster, &ctx.options().cluster_name);
    if !is_loop && (acts_as_hub || !connections.has_outbound(&hub)) {
        connections.add_outbound(ctx.conn_id(slot), hub);
        return Ok(());
    }
    drop(registry);
    if is_loop { reject_loop(ctx, slot, account) } else { close_redundant(ctx, slot) }
}

/// Closes a redundant connection between the same two accounts, which would duplicate messages.
fn close_redundant(ctx: &mut impl LeafContext, slot: ConnSlot) -> Result<(), Disconnect> {
    if let Some(session) = ctx.sessions().get(slot) {
        let label = ctx.label(session);
        tracing::info!("{label} - Another remote is connected to this hub, standing by");
    }
    ctx.leafs_mut().delay_reconnect(slot, LOOP_RECONNECT_DELAY);
    Err(CloseReason::ClientClosed.into())
}

/// Removes a closing connection from the registry, and notifies the control plane if it is
/// outbound.
pub fn on_closing(ctx: &mut impl LeafContext, slot: ConnSlot, reason: CloseReason) {
    if let Some(session) = ctx.sessions().get(slot)
        && let Some(leaf) = session.state.leaf().filter(|leaf| leaf.has_joined)
    {
        ctx.leaf_registry().of(session.account).remove(ctx.conn_id(slot), &leaf.connect);
    }
    let Some(at) = ctx.leafs().hubs.iter().position(|link| link.slot == slot) else { return };
    let HubLink { hub, reconnect_delay, urls, .. } = ctx.leafs_mut().hubs.swap_remove(at);
    let event = HubEvent::Ended { reason, reconnect_delay, urls };
    ctx.emit_hub(hub.index, event);
}

fn protocol_violation() -> Disconnect {
    Disconnect { reason: CloseReason::ProtocolViolation, error: None }
}
