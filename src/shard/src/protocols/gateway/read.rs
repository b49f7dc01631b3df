//! Parsing and dispatch of gateway operations.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::Disconnect;
use ringmesh_conn::peer::Dialect;
use ringmesh_proto::route::{RouteOp, Step};

use super::gateway_mut;
use super::handshake::{on_connect, on_info, set_rtt};
use super::interest::{on_interest, on_ping};
use super::publish::on_message;
use crate::Engine;
use crate::protocols::peer::read_message;

/// Handles one gateway operation. Returns the bytes consumed, or 0 if it is incomplete.
pub(crate) fn read_operation(
    engine: &mut Engine,
    slot: ConnSlot,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    let Some(gateway) = gateway_mut(&mut engine.sessions, slot) else { return Ok(0) };
    let awaits_connect = gateway.handshake.is_unauthenticated();
    let accepts_messages = gateway.handshake.accepts_messages();
    let accepts_interest = gateway.handshake.accepts_interest();
    match Dialect::Gateway.parse(bytes) {
        Step::Incomplete => Ok(0),
        Step::Op { op: RouteOp::Connect(json), line_len } if awaits_connect => {
            on_connect(engine, slot, json)?;
            Ok(line_len)
        }
        Step::Op { .. } | Step::Failed(_) if awaits_connect => {
            Err(CloseReason::AuthenticationFailure.into())
        }
        Step::Failed(error) => {
            engine.log_error(slot, error);
            Err(error.into())
        }
        Step::Op { op: RouteOp::Message(message), line_len } if accepts_messages => read_message(
            engine,
            slot,
            Dialect::Gateway,
            &message,
            line_len,
            bytes,
            |engine, frame| {
                on_message(engine, slot, frame);
                Ok(())
            },
        ),
        Step::Op { op: RouteOp::Interest(interest), .. }
            if accepts_interest && engine.await_account(slot, interest.account) =>
        {
            Ok(0)
        }
        Step::Op { op, line_len } => {
            engine.trace_line(slot, &bytes[..line_len]);
            on_operation(engine, slot, &op)?;
            Ok(line_len)
        }
    }
}

fn on_operation(engine: &mut Engine, slot: ConnSlot, op: &RouteOp<'_>) -> Result<(), Disconnect> {
    engine.budget.spend(work::OPERATION);
    match *op {
        RouteOp::Interest(interest) => {
            engine.budget.spend_change();
            return on_interest(engine, slot, &interest);
        }
        RouteOp::Info(json) => return on_info(engine, slot, json),
        RouteOp::Ping => return on_ping(engine, slot),
        RouteOp::Pong => on_pong(engine, slot),
        RouteOp::Err(text) => {
            let text = String::from_utf8_lossy(text);
            engine.log_error(slot, format_args!("Gateway Error {text}"));
        }
        RouteOp::Connect(_) | RouteOp::Message(_) => {
            return Err(CloseReason::ProtocolViolation.into());
        }
        RouteOp::Backlog(fill) => engine.on_peer_backlog(slot, fill),
        RouteOp::Ok | RouteOp::Ignored => {}
    }
    Ok(())
}

fn on_pong(engine: &mut Engine, slot: ConnSlot) {
    let is_solicited =
        engine.sessions.get(slot).is_some_and(|session| session.pings.outstanding > 0);
    engine.on_pong(slot);
    if is_solicited && let Some(session) = engine.sessions.get(slot) {
        set_rtt(engine, slot, session.pings.rtt);
    }
}
