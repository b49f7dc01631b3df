//! Parsing and dispatch of route operations.
//!
//! An inbound route is `Greeted` until it has sent CONNECT, and a route is `Registered` once its
//! handshake is complete.
//!
//! Two operations are extensions between Ringmesh servers. `Session` starts a session that
//! survives the failure of its TCP connection. `Backlog` tells the sender how well the recipients
//! of its messages keep up.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Disconnect;
use ringmesh_conn::route::{RouteEvent, RoutePhase};
use ringmesh_proto::route::{RouteOp, Step};

use super::emit;
use crate::drivers::RouteDriver;

impl RouteDriver<'_> {
    /// Handles one route operation. Returns the bytes consumed, or 0 if it is incomplete or has to
    /// wait for the control plane, the thread that runs the handshake and loads accounts.
    pub(crate) fn read_operation(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        let Some(route) = self.conns.sessions.known_route(slot) else { return Ok(0) };
        let awaits_connect = route.phase == RoutePhase::Greeted;
        let is_registered = route.phase == RoutePhase::Registered;
        let awaits_info = route.awaits_info;
        let dialect = route.dialect();
        match dialect.parse(bytes) {
            Step::Incomplete => Ok(0),
            Step::Failed(error) if !awaits_connect => Err(error.into()),
            Step::Op { op: RouteOp::Message(_) | RouteOp::Interest(_), .. } if awaits_info => {
                // The peer has gone from its CONNECT straight to traffic, without an INFO. Tell the
                // control plane, and pause the route until the control plane responds. This
                // operation is then parsed again.
                self.on_info(slot, None);
                Ok(0)
            }
            Step::Op { op: RouteOp::Message(routed), line_len } if !awaits_connect => {
                let (frame, used) =
                    self.conns.frame_message(self.cx, slot, &routed, line_len, bytes)?;
                if let Some(frame) = frame {
                    self.cache_control_line(slot, &routed, &bytes[..line_len]);
                    self.on_message(slot, &frame);
                }
                Ok(used)
            }
            // `await_account` returns true if this server has no id for the account yet. It has
            // then paused the route, and this update is parsed again later.
            Step::Op { op: RouteOp::Interest(interest), .. }
                if is_registered
                    && self.conns.await_account(self.cx, slot, interest.account, bytes) =>
            {
                Ok(0)
            }
            Step::Op { op, line_len } if !awaits_connect || matches!(op, RouteOp::Connect(_)) => {
                self.conns.tracer(self.cx).operation(slot, &op, &bytes[..line_len]);
                self.on_operation(slot, &op)?;
                Ok(line_len)
            }
            // An inbound route must send CONNECT first.
            Step::Failed(_) | Step::Op { .. } => Err(CloseReason::AuthenticationFailure.into()),
        }
    }

    fn on_operation(&mut self, slot: ConnSlot, op: &RouteOp<'_>) -> Result<(), Disconnect> {
        match *op {
            RouteOp::Connect(json) => return self.on_connect(slot, json),
            RouteOp::Info(json) => self.on_info(slot, Some(json)),
            RouteOp::Ping => return self.on_ping(slot),
            RouteOp::Pong => self.on_pong(slot),
            RouteOp::Err(text) => {
                let text = String::from_utf8_lossy(text).into_owned();
                let conn = self.conns.conn_id(self.cx, slot);
                emit(self.cx, RouteEvent::Refused { conn, text });
                return Err(Disconnect { reason: CloseReason::ParseError, error: None });
            }
            RouteOp::Interest(interest) => {
                self.on_interest(slot, &interest);
                // Count the change against the work allowed in this iteration of the event loop.
                self.flow.budget.spend_change();
            }
            RouteOp::Backlog(fill) => self.flow_control().on_peer_backlog(slot, fill),
            RouteOp::Session(line) => return self.keeper().on_line(slot, line),
            RouteOp::Ok | RouteOp::Ignored | RouteOp::Message(_) => {}
        }
        Ok(())
    }
}
