//! Parsing and dispatch of leaf node operations.

use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::{ConnectionKind, Disconnect};
use ringmesh_proto::route::{RouteOp, Step};

use super::Dialect;
use super::actions::run;
use super::interest::on_interest;
use super::publish::read_publish;
use crate::Engine;

/// Handles one leaf node operation. Returns the bytes consumed, or 0 if it is incomplete.
pub(crate) fn read_operation(
    engine: &mut Engine,
    slot: ConnSlot,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    let Some(session) = engine.sessions.get(slot) else { return Ok(0) };
    if !session.is_open() {
        let kind = session.kind;
        return read_handshake(engine, slot, kind, bytes);
    }
    match Dialect::Leaf.parse(bytes) {
        Step::Incomplete => Ok(0),
        Step::Failed(error) => {
            engine.log_error(slot, error);
            Err(error.into())
        }
        Step::Op { op: RouteOp::Message(message), line_len } => {
            read_publish(engine, slot, &message, line_len, bytes)
        }
        Step::Op { op, line_len } => {
            engine.trace_line(slot, &bytes[..line_len]);
            on_operation(engine, slot, &op)?;
            Ok(line_len)
        }
    }
}

#[cold]
fn read_handshake(
    engine: &mut Engine,
    slot: ConnSlot,
    kind: ConnectionKind,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    match Dialect::Leaf.parse(bytes) {
        Step::Incomplete => Ok(0),
        Step::Failed(_) => feed_handshake(engine, slot, None).map(|()| 0),
        Step::Op { op, line_len } => {
            // The handshake of an inbound leaf node contains its credentials.
            if kind == ConnectionKind::OutboundLeaf {
                engine.trace_line(slot, &bytes[..line_len]);
            }
            feed_handshake(engine, slot, Some(&op)).map(|()| line_len)
        }
    }
}

fn feed_handshake(
    engine: &mut Engine,
    slot: ConnSlot,
    op: Option<&RouteOp<'_>>,
) -> Result<(), Disconnect> {
    run(engine, slot, |leafs, session, view, out| leafs.on_operation(slot, op, session, view, out))
}

fn on_operation(engine: &mut Engine, slot: ConnSlot, op: &RouteOp<'_>) -> Result<(), Disconnect> {
    engine.budget.spend(work::OPERATION);
    match op {
        RouteOp::Interest(interest) => {
            engine.budget.spend_change();
            return on_interest(engine, slot, interest);
        }
        RouteOp::Ping => engine.on_ping(slot),
        RouteOp::Pong => {
            let is_for_fences = engine.confirm_hub_fences(slot);
            if !is_for_fences {
                engine.on_pong(slot);
                adapt_compression(engine, slot);
            }
        }
        RouteOp::Info(_) | RouteOp::Connect(_) | RouteOp::Err(_) => {
            return feed_handshake(engine, slot, Some(op));
        }
        RouteOp::Backlog(fill) => engine.on_peer_backlog(slot, *fill),
        RouteOp::Ok | RouteOp::Ignored | RouteOp::Message(_) => {}
    }
    Ok(())
}

/// Adapts the compression level to the latest round-trip time.
fn adapt_compression(engine: &mut Engine, slot: ConnSlot) {
    let Some(session) = engine.sessions.get(slot) else { return };
    let rtt = session.pings.rtt;
    if let Some(compression) = session.state.leaf().and_then(|leaf| leaf.compression.as_ref())
        && !rtt.is_zero()
        && let Some(link) = engine.links.at_mut(slot)
        && let Some(transport) = link.wire.transport_mut()
    {
        transport.choose_level(compression, rtt);
    }
}
