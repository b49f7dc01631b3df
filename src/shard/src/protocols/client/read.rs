//! Framing and dispatch of client operations.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::Disconnect;
use ringmesh_proto::client::{self, ClientOp};
use ringmesh_proto::quote::Unquoted;

use crate::drivers::ClientDriver;

impl ClientDriver<'_> {
    /// Handles one operation, or consecutive publishes. Returns the bytes consumed, or 0 if the
    /// operation is incomplete or has to wait.
    pub(crate) fn read_operation(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        match client::next(bytes, self.cx.options.limits.line_max(bytes)) {
            client::Step::Incomplete => Ok(0),
            client::Step::Failed(error) => Err(self.conns.reject_line(self.cx, slot, error, bytes)),
            client::Step::Op { op: ClientOp::Publish(publish), line_len } => {
                self.on_publish(slot, publish, line_len, bytes)
            }
            // A repeated CONNECT first removes the client's subscriptions. If that takes several
            // iterations of the event loop, the line stays unread until they are gone.
            client::Step::Op { op: ClientOp::Connect(_), .. } if !self.may_connect(slot) => Ok(0),
            client::Step::Op { op, line_len } => {
                self.conns.tracer(self.cx).line(slot, &bytes[..line_len]);
                self.on_client_op(slot, &op)?;
                Ok(line_len)
            }
        }
    }

    /// Handles any operation other than a publish.
    fn on_client_op(&mut self, slot: ConnSlot, op: &ClientOp<'_>) -> Result<(), Disconnect> {
        self.flow.budget.spend(work::OPERATION);
        match *op {
            ClientOp::Connect(json) => self.on_connect(slot, json)?,
            ClientOp::Subscribe { subject, queue, sid } => {
                self.on_subscribe(slot, subject, queue, sid);
                self.flow.budget.spend_change();
            }
            ClientOp::Unsubscribe { sid, max } => {
                self.on_unsubscribe(slot, sid, max);
                self.flow.budget.spend_change();
            }
            // The PONG may have to wait until the client's earlier operations have taken effect.
            ClientOp::Ping => self.barriers().on_ping(slot),
            ClientOp::Pong => self.responder().on_pong(slot),
            ClientOp::Err(text) => {
                self.conns
                    .log(self.cx)
                    .error(slot, format_args!("Client Error {}", Unquoted(text)));
                return Err(Disconnect { reason: CloseReason::ParseError, error: None });
            }
            ClientOp::Publish(_) | ClientOp::Info | ClientOp::Ok => {}
        }
        Ok(())
    }
}
