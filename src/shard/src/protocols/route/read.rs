//! Decoding, parsing and dispatch of route operations.

use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Disconnect;
use ringmesh_conn::peer::Dialect;
use ringmesh_conn::route::{Route, RouteEvent, RoutePhase};
use ringmesh_proto::route::{RouteOp, Step};
use ringmesh_routing::outbound::Closing;
use ringmesh_transport::{Progress, Transport, TransportError};

use super::auth::{on_connect, on_info};
use super::emit;
use super::interest::on_interest;
use super::ping::{on_ping, on_pong};
use super::publish::{cache_control_line, on_message};
use crate::Engine;
use crate::protocols::peer::read_message;

/// The maximum buffered input, in bytes, that awaits decoding or the control plane.
const BUFFERED_INPUT_MAX: usize = 256 << 10;

/// Handles encrypted or compressed input.
pub(crate) fn on_encoded_input(engine: &mut Engine, slot: ConnSlot, wire: &[u8]) {
    let Some(route) = engine.sessions.route_mut(slot) else { return };
    route.publisher.last_read_at = engine.now;
    if !route.undecoded {
        return decode_chunk(engine, slot, wire);
    }
    let Some((link, pool)) = engine.links.with_pool(slot) else { return };
    let Some(transport) = link.wire.transport_mut() else { return };
    let kept = transport.keep(&mut pool.scratch, wire);
    let kept = kept.map_err(|error| transport_failure(route, &error));
    engine.finish_read(slot, kept);
}

/// Continues decoding deferred input. A few compressed bytes can expand to many messages, whose
/// recipients must be flushed in between.
pub(crate) fn decode_deferred(engine: &mut Engine) {
    for _ in 0..engine.routes.undecoded.len() {
        let Some(token) = engine.routes.undecoded.pop_front() else { break };
        if engine.links.get_mut(token).is_some_and(|link| link.closing == Closing::No) {
            decode_chunk(engine, ConnSlot::of(token), &[]);
        }
    }
}

/// Decodes and handles one bounded chunk of input.
fn decode_chunk(engine: &mut Engine, slot: ConnSlot, wire: &[u8]) {
    let Some(route) = engine.sessions.route_mut(slot) else { return };
    let Some((link, pool)) = engine.links.with_pool(slot) else { return };
    let Some(transport) = link.wire.transport_mut() else { return };
    let mut decoded = std::mem::take(&mut engine.memory.decoded);
    decoded.clear();
    let opened = transport.open(&mut pool.scratch, wire, &mut decoded);
    route.undecoded = opened == Ok(Progress::Paused);
    let rtt = route.rtt;
    link.queue_transport_output(pool);
    engine.links.touch(slot);
    match opened {
        Ok(Progress::Done | Progress::Paused) => engine.read(slot, &decoded),
        Err(error) => {
            let end = transport_failure(route, &error);
            engine.finish_read(slot, Err(end));
        }
    }
    engine.memory.put_back_decoded(decoded);
    choose_level(engine, slot, rtt);
    engine.receive_next(slot);
}

/// Adapts the compression level if the RTT differs from `earlier`.
fn choose_level(engine: &mut Engine, slot: ConnSlot, earlier: Duration) {
    if let Some(route) = engine.sessions.route(slot).filter(|route| route.rtt != earlier)
        && let Some(link) = engine.links.at_mut(slot)
        && let Some(transport) = link.wire.transport_mut()
    {
        route.choose_level(transport);
    }
}

/// Stops receiving from a route with too much buffered input.
pub(crate) fn limit_buffered_input(engine: &mut Engine, slot: ConnSlot) {
    let Some(route) = engine.sessions.route(slot) else { return };
    let waiting = if route.is_paused() { route.publisher.input.buffered() } else { 0 };
    let link = if route.undecoded { engine.links.at(slot) } else { None };
    let transport = link.and_then(|link| link.wire.transport());
    if waiting + transport.map_or(0, Transport::buffered_bytes) > BUFFERED_INPUT_MAX {
        engine.stop_receiving(slot);
    }
}

/// Handles one route operation. Returns the bytes consumed, or 0 if it is incomplete.
pub(crate) fn read_operation(
    engine: &mut Engine,
    slot: ConnSlot,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    let Some(route) = engine.sessions.route(slot) else { return Ok(0) };
    let awaits_connect = route.phase == RoutePhase::Greeted;
    let is_registered = route.phase == RoutePhase::Registered;
    let awaits_info = route.awaits_info;
    let dialect = Dialect::Route { names_accounts: route.names_accounts() };
    match dialect.parse(bytes) {
        Step::Incomplete => Ok(0),
        Step::Failed(error) if !awaits_connect => Err(error.into()),
        Step::Op { op: RouteOp::Message(_) | RouteOp::Interest(_), .. } if awaits_info => {
            on_info(engine, slot, None);
            Ok(0)
        }
        Step::Op { op: RouteOp::Message(routed), line_len } if !awaits_connect => {
            read_message(engine, slot, dialect, &routed, line_len, bytes, |engine, frame| {
                cache_control_line(engine, slot, &routed, &bytes[..line_len]);
                on_message(engine, slot, frame);
                Ok(())
            })
        }
        Step::Op { op: RouteOp::Interest(interest), .. }
            if is_registered && engine.await_account(slot, interest.account) =>
        {
            Ok(0)
        }
        Step::Op { op, line_len } if !awaits_connect || matches!(op, RouteOp::Connect(_)) => {
            on_operation(engine, slot, &op)?;
            Ok(line_len)
        }
        // An inbound route must send CONNECT first.
        Step::Failed(_) | Step::Op { .. } => Err(CloseReason::AuthenticationFailure.into()),
    }
}

fn on_operation(engine: &mut Engine, slot: ConnSlot, op: &RouteOp<'_>) -> Result<(), Disconnect> {
    match *op {
        RouteOp::Connect(json) => return on_connect(engine, slot, json),
        RouteOp::Info(json) => on_info(engine, slot, Some(json)),
        RouteOp::Ping => return on_ping(engine, slot),
        RouteOp::Pong => on_pong(engine, slot),
        RouteOp::Err(text) => {
            let text = String::from_utf8_lossy(text).into_owned();
            let conn = engine.conn_id(slot);
            emit(engine, RouteEvent::Refused { conn, text });
            return Err(Disconnect { reason: CloseReason::ParseError, error: None });
        }
        RouteOp::Interest(interest) => {
            on_interest(engine, slot, &interest);
            engine.budget.spend_change();
        }
        RouteOp::Backlog(fill) => engine.on_peer_backlog(slot, fill),
        RouteOp::Ok | RouteOp::Ignored | RouteOp::Message(_) => {}
    }
    Ok(())
}

/// Logs a transport error and returns the matching disconnect.
fn transport_failure(route: &Route, error: &TransportError) -> Disconnect {
    let Route { peer, rid, .. } = route;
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
