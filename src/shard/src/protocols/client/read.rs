//! Framing and dispatch of client operations.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::Disconnect;
use ringmesh_proto::client::{self, ClientOp};
use ringmesh_proto::quote::Unquoted;

use super::connect::{may_connect, on_connect};
use super::publish::on_publish;
use super::subscribe::{on_subscribe, on_unsubscribe};
use crate::Engine;

/// Handles one operation. Returns its length, or 0 if it is incomplete or has to wait.
pub(crate) fn read_operation(
    engine: &mut Engine,
    slot: ConnSlot,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    match client::next(bytes, engine.options.limits.max_control_line) {
        client::Step::Incomplete => Ok(0),
        client::Step::Failed(error) => Err(engine.reject_line(slot, error, bytes)),
        client::Step::Op { op: ClientOp::Publish(publish), line_len } => {
            on_publish(engine, slot, &publish, line_len, bytes)
        }
        client::Step::Op { op: ClientOp::Connect(_), .. } if !may_connect(engine, slot) => Ok(0),
        client::Step::Op { op, line_len } => {
            engine.trace_line(slot, &bytes[..line_len]);
            on_client_op(engine, slot, &op)?;
            Ok(line_len)
        }
    }
}

/// Handles any operation other than a publish.
fn on_client_op(engine: &mut Engine, slot: ConnSlot, op: &ClientOp<'_>) -> Result<(), Disconnect> {
    engine.budget.spend(work::OPERATION);
    match *op {
        ClientOp::Connect(json) => on_connect(engine, slot, json)?,
        ClientOp::Subscribe { subject, queue, sid } => {
            on_subscribe(engine, slot, subject, queue, sid);
            engine.budget.spend_change();
        }
        ClientOp::Unsubscribe { sid, max } => {
            on_unsubscribe(engine, slot, sid, max);
            engine.budget.spend_change();
        }
        ClientOp::Ping => engine.on_ping(slot),
        ClientOp::Pong => engine.on_pong(slot),
        ClientOp::Err(text) => {
            engine.log_error(slot, format_args!("Client Error {}", Unquoted(text)));
            return Err(Disconnect { reason: CloseReason::ParseError, error: None });
        }
        ClientOp::Publish(_) | ClientOp::Info | ClientOp::Ok => {}
    }
    Ok(())
}
