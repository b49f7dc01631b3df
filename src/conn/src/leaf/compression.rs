//! Compression between a leaf node and its hub.
//!
//! ```text
//!  leaf node                              hub
//!     ◀── INFO, with its mode ─────────────┤
//!     ├── INFO, with the mode agreed on ──▶│
//!     ◀══ INFO ════════════════════════════╡   from here on both directions are compressed
//!     ╞══ CONNECT ════════════════════════▶│
//! ```
//!
//! If the negotiation disables compression, the leaf node sends CONNECT immediately.

use std::time::Duration;

use base::close::CloseReason;
use base::ids::ConnSlot;
use proto::hub_handshake::HubInfo;
use proto::leaf_handshake::LeafInfo;
use transport::{Compression, Level, Mode, UnsupportedMode, negotiate};

use super::context::LeafContext;
use super::info::send_info;
use crate::peer::compress;
use crate::{Disconnect, Session};

/// Negotiates compression from the INFO that a leaf node sends before CONNECT.
pub(super) fn negotiate_inbound(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    json: &[u8],
) -> Result<(), Disconnect> {
    let own = ctx.options().leafnodes.as_ref().map(|rules| rules.compression.clone());
    let own = own.filter(|own| own.mode.negotiates() && !is_websocket(ctx, slot));
    let (Some(own), Some(info)) = (own, HubInfo::parse(json)) else {
        return Err(CloseReason::AuthenticationFailure.into());
    };
    let mode = negotiated_mode(ctx, slot, own.mode, &info)?;
    let Some(session) = ctx.sessions_mut().get_mut(slot) else { return Ok(()) };
    let leaf = session.state.init_leaf();
    if leaf.compression.is_some() {
        return Err(CloseReason::AuthenticationFailure.into());
    }
    leaf.compression = Some(Compression { mode, ..own });
    leaf.is_switching = mode.compresses();
    if leaf.is_switching {
        // The input after this line is already compressed.
        ctx.await_turn(slot);
    }
    Ok(())
}

/// The negotiated mode, which may be [`Mode::Off`].
fn negotiated_mode(
    ctx: &impl LeafContext,
    slot: ConnSlot,
    own: Mode,
    info: &HubInfo,
) -> Result<Mode, Disconnect> {
    negotiate(own, Some(&info.compression)).map_err(|UnsupportedMode(mode)| {
        ctx.log_error(slot, format_args!("unsupported compression mode {mode:?}"));
        Disconnect { reason: CloseReason::ProtocolViolation, error: None }
    })
}

/// Enables the compression that an inbound leaf node has just negotiated.
pub fn start_compression(ctx: &mut impl LeafContext, slot: ConnSlot) {
    let parts = ctx.parts();
    let Some(session) = parts.sessions.get_mut(slot) else { return };
    let rtt = parts.now - session.start;
    let Some(leaf) = session.state.leaf_mut() else { return };
    leaf.is_switching = false;
    if let Some(compression) = leaf.compression.clone() {
        compress(ctx, slot, &compression, rtt);
        send_info(ctx, slot);
    }
}

/// Negotiates compression with a hub, once. Returns the mode for CONNECT, or `None` if the hub must
/// resend INFO first.
pub(super) fn negotiate_outbound(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    own: &Compression,
    info: &HubInfo,
) -> Result<Option<&'static str>, Disconnect> {
    let known = |session: &Session| session.state.leaf()?.compression.as_ref().map(|it| it.mode);
    if let Some(mode) = ctx.sessions().get(slot).and_then(known) {
        return Ok(Some(mode.as_str()));
    }
    let preferred = if is_websocket(ctx, slot) { Mode::Off } else { own.mode };
    let mode = match negotiated_mode(ctx, slot, preferred, info)? {
        Mode::Auto if is_same_host(ctx, slot, own) && has_no_preference(info) => Mode::Off,
        mode => mode,
    };
    let is_unsupported = info.compression.is_empty() || own.mode == Mode::NotSupported;
    let compression = Compression {
        mode: if is_unsupported { Mode::NotSupported } else { mode },
        thresholds: own.thresholds.clone(),
    };
    if let Some(session) = ctx.sessions_mut().get_mut(slot) {
        session.state.init_leaf().compression = Some(compression.clone());
    }
    if !mode.compresses() {
        return Ok(Some(compression.mode.as_str()));
    }
    compress_to_hub(ctx, slot, &compression);
    Ok(None)
}

/// Whether the connection uses WebSocket, which has its own compression.
pub(super) fn is_websocket(ctx: &impl LeafContext, slot: ConnSlot) -> bool {
    ctx.sessions().get(slot).is_some_and(Session::is_websocket_leaf)
}

/// Whether the hub is on this host and not behind a tunnel, so that S2 framing is pure overhead.
fn is_same_host(ctx: &impl LeafContext, slot: ConnSlot, own: &Compression) -> bool {
    ctx.sessions().get(slot).is_some_and(|session| {
        let level = own.level(ctx.now() - session.start);
        session.peer.ip().is_loopback() && level == Level::Uncompressed
    })
}

/// Sends the negotiated mode to the hub and enables compression.
fn compress_to_hub(ctx: &mut impl LeafContext, slot: ConnSlot, compression: &Compression) {
    let Some(session) = ctx.sessions().get(slot) else { return };
    let (client_id, rtt) = (session.cid, ctx.now() - session.start);
    let info = LeafInfo {
        server_id: ctx.options().server_id.to_string(),
        server_name: ctx.options().server_name.to_string(),
        client_id,
        compression: Some(compression.mode.as_str()),
        ..LeafInfo::default()
    };
    ctx.send(slot, |out| info.encode(out));
    if let Some((link, pool)) = ctx.links_mut().with_pool(slot) {
        link.seal_before_upgrade(pool);
    }
    compress(ctx, slot, compression, rtt);
}

/// Adapts the compression level to the latest RTT.
pub(super) fn adapt_compression(ctx: &mut impl LeafContext, slot: ConnSlot) {
    let parts = ctx.parts();
    let Some(session) = parts.sessions.get(slot) else { return };
    let rtt = session.pings.rtt;
    if let Some(compression) = session.state.leaf().and_then(|leaf| leaf.compression.as_ref())
        && rtt > Duration::ZERO
        && let Some(transport) = parts.links.at_mut(slot).and_then(|link| link.wire.transport_mut())
    {
        transport.choose_level(compression, rtt);
    }
}

/// Whether the hub does not request a specific level.
fn has_no_preference(info: &HubInfo) -> bool {
    [Mode::Auto, Mode::Accept].iter().any(|mode| info.compression == mode.as_str())
}
