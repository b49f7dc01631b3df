//! Parsing and dispatch of leaf node operations.

use base::close::CloseReason;
use base::ids::ConnSlot;
use base::work;
use proto::route::{RouteOp, Step};

use super::auth::on_connect;
use super::compression::{adapt_compression, negotiate_inbound};
use super::context::LeafContext;
use super::interest::on_interest;
use super::outbound::{on_hub_error, on_hub_info, read_handshake_op};
use super::publish::read_publish;
use crate::peer::Dialect;
use crate::{Disconnect, Phase};

/// Handles one leaf node operation. Returns the bytes consumed, or 0 if it is incomplete.
pub fn read_operation(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    let phase = ctx.sessions().get(slot).map(|session| session.phase);
    if ctx.leafs().is_outbound(slot) && !matches!(phase, Some(Phase::Open(_))) {
        return read_handshake_op(ctx, slot, bytes);
    }
    let awaits_connect = phase == Some(Phase::Unauthenticated);
    match Dialect::Leaf.parse(bytes) {
        Step::Incomplete => Ok(0),
        Step::Op { op: RouteOp::Connect(json), line_len } if awaits_connect => {
            on_connect(ctx, slot, json)?;
            Ok(line_len)
        }
        Step::Op { op: RouteOp::Info(json), line_len } if awaits_connect => {
            negotiate_inbound(ctx, slot, json)?;
            Ok(line_len)
        }
        Step::Op { .. } | Step::Failed(_) if awaits_connect => {
            Err(CloseReason::AuthenticationFailure.into())
        }
        Step::Failed(error) => {
            ctx.log_error(slot, error);
            Err(error.into())
        }
        Step::Op { op: RouteOp::Message(message), line_len } => {
            read_publish(ctx, slot, &message, line_len, bytes)
        }
        Step::Op { op, line_len } => {
            ctx.trace_line(slot, &bytes[..line_len]);
            on_operation(ctx, slot, &op)?;
            Ok(line_len)
        }
    }
}

fn on_operation(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    op: &RouteOp<'_>,
) -> Result<(), Disconnect> {
    ctx.spend(work::OPERATION);
    match *op {
        RouteOp::Interest(interest) => {
            ctx.spend_change();
            return on_interest(ctx, slot, &interest);
        }
        RouteOp::Ping => ctx.on_ping(slot),
        RouteOp::Pong => {
            ctx.on_pong(slot);
            adapt_compression(ctx, slot);
        }
        RouteOp::Err(text) => {
            let text = String::from_utf8_lossy(text);
            ctx.log_error(slot, format_args!("Leafnode Error {text}"));
            return on_hub_error(ctx, slot, &text);
        }
        RouteOp::Connect(_) => return Err(CloseReason::ProtocolViolation.into()),
        RouteOp::Info(json) => return on_hub_info(ctx, slot, json),
        RouteOp::Ok
        | RouteOp::Ignored
        | RouteOp::Digest { .. }
        | RouteOp::DigestMismatch { .. }
        | RouteOp::Message(_) => {}
    }
    Ok(())
}
