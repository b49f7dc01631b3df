//! Framing and dispatch of client operations.

use base::close::CloseReason;
use base::ids::ConnSlot;
use base::work;
use proto::client::{self, ClientOp};
use proto::quote::Plain;

use super::connect::{may_connect, on_connect};
use super::context::ClientContext;
use super::publish::on_publish;
use super::subscribe::{on_subscribe, on_unsubscribe};
use crate::Disconnect;

/// Handles one operation. Returns its length, or 0 if it is incomplete or has to wait.
pub fn read_operation(
    ctx: &mut impl ClientContext,
    slot: ConnSlot,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    match client::next(bytes, ctx.options().limits.max_control_line) {
        client::Step::Incomplete => Ok(0),
        client::Step::Failed(error) => Err(ctx.reject_line(slot, error, bytes)),
        client::Step::Op { op: ClientOp::Publish(publish), line_len } => {
            on_publish(ctx, slot, &publish, line_len, bytes)
        }
        client::Step::Op { op: ClientOp::Connect(_), .. } if !may_connect(ctx, slot) => Ok(0),
        client::Step::Op { op, line_len } => {
            ctx.trace_line(slot, &bytes[..line_len]);
            on_client_op(ctx, slot, &op)?;
            Ok(line_len)
        }
    }
}

/// Handles any operation other than a publish.
fn on_client_op(
    ctx: &mut impl ClientContext,
    slot: ConnSlot,
    op: &ClientOp<'_>,
) -> Result<(), Disconnect> {
    ctx.spend(work::OPERATION);
    match *op {
        ClientOp::Connect(json) => on_connect(ctx, slot, json)?,
        ClientOp::Subscribe { subject, queue, sid } => {
            on_subscribe(ctx, slot, subject, queue, sid);
            ctx.spend_change();
        }
        ClientOp::Unsubscribe { sid, max } => {
            on_unsubscribe(ctx, slot, sid, max);
            ctx.spend_change();
        }
        ClientOp::Ping => ctx.on_ping(slot),
        ClientOp::Pong => ctx.on_pong(slot),
        ClientOp::Err(text) => {
            ctx.log_error(slot, format_args!("Client Error {}", Plain(text)));
            return Err(Disconnect { reason: CloseReason::ParseError, error: None });
        }
        ClientOp::Publish(_) | ClientOp::Info | ClientOp::Ok => {}
    }
    Ok(())
}
