//! Parsing and dispatch of gateway operations.

use base::close::CloseReason;
use base::ids::ConnSlot;
use base::work;
use proto::route::{RouteOp, Step};

use super::auth::on_connect;
use super::context::GatewayContext;
use super::handshake::{on_info, set_rtt};
use super::interest::{on_interest, on_ping};
use super::publish::on_message;
use crate::peer::{Dialect, read_message};
use crate::{ConnectionKind, Disconnect, Phase};

/// Handles one gateway operation. Returns the bytes consumed, or 0 if it is incomplete.
pub fn read_operation(
    ctx: &mut impl GatewayContext,
    slot: ConnSlot,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    let Some(session) = ctx.sessions().get(slot) else { return Ok(0) };
    let is_inbound = session.kind == ConnectionKind::InboundGateway;
    let awaits_connect = is_inbound && session.phase == Phase::Unauthenticated;
    let has_joined = session.has_joined_gateway();
    match Dialect::Gateway.parse(bytes) {
        Step::Incomplete => Ok(0),
        Step::Op { op: RouteOp::Connect(json), line_len } if awaits_connect => {
            on_connect(ctx, slot, json)?;
            Ok(line_len)
        }
        Step::Op { .. } | Step::Failed(_) if awaits_connect => {
            Err(CloseReason::AuthenticationFailure.into())
        }
        Step::Failed(error) => {
            ctx.log_error(slot, error);
            Err(error.into())
        }
        Step::Op { op: RouteOp::Message(message), line_len } if is_inbound && has_joined => {
            read_message(ctx, slot, Dialect::Gateway, &message, line_len, bytes, |ctx, frame| {
                on_message(ctx, slot, frame);
                Ok(())
            })
        }
        Step::Op { op: RouteOp::Interest(interest), .. }
            if !is_inbound && has_joined && ctx.await_account(slot, interest.account) =>
        {
            Ok(0)
        }
        Step::Op { op, line_len } => {
            ctx.trace_line(slot, &bytes[..line_len]);
            on_operation(ctx, slot, &op)?;
            Ok(line_len)
        }
    }
}

fn on_operation(
    ctx: &mut impl GatewayContext,
    slot: ConnSlot,
    op: &RouteOp<'_>,
) -> Result<(), Disconnect> {
    ctx.spend(work::OPERATION);
    match *op {
        RouteOp::Interest(interest) => {
            ctx.spend_change();
            return on_interest(ctx, slot, &interest);
        }
        RouteOp::Info(json) => return on_info(ctx, slot, json),
        RouteOp::Ping => return on_ping(ctx, slot),
        RouteOp::Pong => on_pong(ctx, slot),
        RouteOp::Err(text) => {
            let text = String::from_utf8_lossy(text);
            ctx.log_error(slot, format_args!("Gateway Error {text}"));
        }
        RouteOp::Connect(_) | RouteOp::Message(_) => {
            return Err(CloseReason::ProtocolViolation.into());
        }
        RouteOp::Ok
        | RouteOp::Ignored
        | RouteOp::Digest { .. }
        | RouteOp::DigestMismatch { .. } => {}
    }
    Ok(())
}

fn on_pong(ctx: &mut impl GatewayContext, slot: ConnSlot) {
    let is_solicited = ctx.sessions().get(slot).is_some_and(|it| it.pings.outstanding > 0);
    ctx.on_pong(slot);
    if let Some(session) = ctx.sessions().get(slot).filter(|_| is_solicited) {
        set_rtt(ctx, slot, session.pings.rtt);
    }
}
