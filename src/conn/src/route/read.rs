//! Decoding, parsing and dispatch of route operations.

use std::time::Duration;

use base::close::CloseReason;
use base::ids::ConnSlot;
use proto::route::{RouteOp, Step};
use routing::outbound::Closing;
use transport::{Progress, Transport, TransportError};

use super::auth::{on_connect, on_info};
use super::context::RouteContext;
use super::digest::{on_digest, on_digest_mismatch};
use super::event::RouteEvent;
use super::interest::on_interest;
use super::ping::{on_ping, on_pong};
use super::publish::{cache_control_line, on_message};
use super::session::{Route, RoutePhase};
use crate::Disconnect;
use crate::peer::{Dialect, read_message};

/// The maximum buffered input, in bytes, that awaits decoding or the control plane.
const BUFFERED_INPUT_MAX: usize = 256 << 10;

/// Handles encrypted or compressed input.
pub fn on_encoded_input(ctx: &mut impl RouteContext, slot: ConnSlot, wire: &[u8]) {
    let parts = ctx.parts();
    let Some(route) = parts.sessions.route_mut(slot) else { return };
    route.publisher.last_read_at = parts.now;
    if !route.undecoded {
        return decode_chunk(ctx, slot, wire);
    }
    let Some((link, pool)) = parts.links.with_pool(slot) else { return };
    let Some(transport) = link.wire.transport_mut() else { return };
    let kept = transport.keep(&mut pool.scratch, wire);
    let kept = kept.map_err(|error| transport_failure(route, &error));
    ctx.finish_read(slot, kept);
}

/// Continues decoding deferred input. A few compressed bytes can expand to many messages, whose
/// recipients must be flushed in between.
pub fn decode_deferred(ctx: &mut impl RouteContext) {
    for _ in 0..ctx.routes().undecoded.len() {
        let Some(token) = ctx.routes_mut().undecoded.pop_front() else { break };
        if ctx.links_mut().get_mut(token).is_some_and(|link| link.closing == Closing::No) {
            decode_chunk(ctx, ConnSlot::of(token), &[]);
        }
    }
}

/// Decodes and handles one bounded chunk of input.
fn decode_chunk(ctx: &mut impl RouteContext, slot: ConnSlot, wire: &[u8]) {
    let (buffer, parts) = ctx.decode_buffer();
    let Some(route) = parts.sessions.route_mut(slot) else { return };
    let Some((link, pool)) = parts.links.with_pool(slot) else { return };
    let Some(transport) = link.wire.transport_mut() else { return };
    let mut plain = std::mem::take(buffer);
    plain.clear();
    let opened = transport.open(&mut pool.scratch, wire, &mut plain);
    route.undecoded = opened == Ok(Progress::Paused);
    let rtt = route.rtt;
    link.queue_transport_output(pool);
    parts.links.touch(slot);
    match opened {
        Ok(Progress::Done | Progress::Paused) => ctx.read(slot, &plain),
        Err(error) => {
            let end = transport_failure(route, &error);
            ctx.finish_read(slot, Err(end));
        }
    }
    ctx.recycle_decode_buffer(plain);
    choose_level(ctx, slot, rtt);
    ctx.receive_next(slot);
}

/// Adapts the compression level if the RTT differs from `earlier`.
fn choose_level(ctx: &mut impl RouteContext, slot: ConnSlot, earlier: Duration) {
    let parts = ctx.parts();
    if let Some(route) = parts.sessions.route(slot).filter(|route| route.rtt != earlier)
        && let Some(link) = parts.links.at_mut(slot)
        && let Some(transport) = link.wire.transport_mut()
    {
        route.choose_level(transport);
    }
}

/// Stops receiving from a route with too much buffered input.
pub fn limit_buffered_input(ctx: &mut impl RouteContext, slot: ConnSlot) {
    let Some(route) = ctx.sessions().route(slot) else { return };
    let waiting = if route.is_paused() { route.publisher.input.buffered() } else { 0 };
    let link = ctx.links().at(slot).filter(|_| route.undecoded);
    let transport = link.and_then(|link| link.wire.transport());
    if waiting + transport.map_or(0, Transport::buffered_bytes) > BUFFERED_INPUT_MAX {
        ctx.stop_receiving(slot);
    }
}

/// Handles one route operation. Returns the bytes consumed, or 0 if it is incomplete.
pub fn read_operation(
    ctx: &mut impl RouteContext,
    slot: ConnSlot,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    let Some(route) = ctx.sessions().route(slot) else { return Ok(0) };
    let awaits_connect = route.phase == RoutePhase::Greeted;
    let is_registered = route.phase == RoutePhase::Registered;
    let awaits_info = route.awaits_info;
    let dialect = Dialect::Route { names_accounts: route.names_accounts() };
    match dialect.parse(bytes) {
        Step::Incomplete => Ok(0),
        Step::Failed(error) if !awaits_connect => Err(error.into()),
        Step::Op { op: RouteOp::Message(_) | RouteOp::Interest(_), .. } if awaits_info => {
            on_info(ctx, slot, None);
            Ok(0)
        }
        Step::Op { op: RouteOp::Message(routed), line_len } if !awaits_connect => {
            read_message(ctx, slot, dialect, &routed, line_len, bytes, |ctx, frame| {
                cache_control_line(ctx, slot, &routed, &bytes[..line_len]);
                on_message(ctx, slot, frame);
                Ok(())
            })
        }
        Step::Op { op: RouteOp::Interest(interest), .. }
            if is_registered && ctx.await_account(slot, interest.account) =>
        {
            Ok(0)
        }
        Step::Op { op, line_len } if !awaits_connect || matches!(op, RouteOp::Connect(_)) => {
            on_operation(ctx, slot, &op)?;
            Ok(line_len)
        }
        // An inbound route must send CONNECT first.
        Step::Failed(_) | Step::Op { .. } => Err(CloseReason::AuthenticationFailure.into()),
    }
}

fn on_operation(
    ctx: &mut impl RouteContext,
    slot: ConnSlot,
    op: &RouteOp<'_>,
) -> Result<(), Disconnect> {
    match *op {
        RouteOp::Connect(json) => return on_connect(ctx, slot, json),
        RouteOp::Info(json) => on_info(ctx, slot, Some(json)),
        RouteOp::Ping => return on_ping(ctx, slot),
        RouteOp::Pong => on_pong(ctx, slot),
        RouteOp::Err(text) => {
            let text = String::from_utf8_lossy(text).into_owned();
            let conn = ctx.conn_id(slot);
            ctx.emit_route(RouteEvent::Refused { conn, text });
            return Err(Disconnect { reason: CloseReason::ParseError, error: None });
        }
        RouteOp::Interest(interest) => {
            on_interest(ctx, slot, &interest);
            ctx.spend_change();
        }
        RouteOp::Digest { account, digest } => {
            return on_digest(ctx, slot, account, &digest);
        }
        RouteOp::DigestMismatch { account } => return on_digest_mismatch(ctx, slot, account),
        RouteOp::Ok | RouteOp::Ignored | RouteOp::Message(_) => {}
    }
    Ok(())
}

/// Logs a transport error and returns the matching disconnect.
fn transport_failure(route: &Route, error: &TransportError) -> Disconnect {
    let (peer, rid) = (route.peer, route.rid);
    let tls = matches!(error, TransportError::Tls(_));
    let reason = if tls && route.phase != RoutePhase::Registered {
        tracing::error!("{peer} - rid:{rid} - TLS route handshake error: {error}");
        CloseReason::TlsHandshakeFailure
    } else {
        tracing::error!("{peer} - rid:{rid} - {error}");
        CloseReason::ReadError
    };
    Disconnect { reason, error: None }
}
