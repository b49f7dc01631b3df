//! Parsing and dispatch of a gateway's protocol operations, such as `RMSG`, `RS+` and `PING`.
//!
//! Gateways use the wire format of routes, so their operations are `RouteOp`s. Two are extensions
//! between Ringmesh servers. `Session` starts a session that survives the failure of its TCP
//! connection. `Backlog` tells the sender how well the recipients of its messages keep up.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::Disconnect;
use ringmesh_conn::peer::Dialect;
use ringmesh_proto::route::{RouteOp, Step};
use ringmesh_routing::router::Sharing;

use super::known_gateway_mut;
use crate::ShardEvent;
use crate::drivers::GatewayDriver;

impl GatewayDriver<'_> {
    /// Handles one gateway operation. Returns the bytes consumed, or 0 if the operation is
    /// incomplete, or is an interest update that must wait until this server has an id for its
    /// account.
    pub(crate) fn read_operation(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        let Some(gateway) = known_gateway_mut(&mut self.conns.sessions, slot) else { return Ok(0) };
        let awaits_connect = gateway.handshake.is_unauthenticated();
        // Messages arrive only on a connection that the peer has dialled, and interest only on a
        // connection that we have dialled.
        let accepts_messages = gateway.handshake.accepts_messages();
        let accepts_interest = gateway.handshake.accepts_interest();
        match Dialect::Gateway.parse(bytes) {
            Step::Incomplete => Ok(0),
            Step::Op { op: RouteOp::Connect(json), line_len } if awaits_connect => {
                self.on_connect(slot, json)?;
                Ok(line_len)
            }
            Step::Op { .. } | Step::Failed(_) if awaits_connect => {
                Err(CloseReason::AuthenticationFailure.into())
            }
            Step::Failed(error) => {
                self.conns.log(self.cx).error(slot, error);
                Err(error.into())
            }
            Step::Op { op: RouteOp::Message(message), line_len } if accepts_messages => {
                let (frame, used) =
                    self.conns.frame_message(self.cx, slot, &message, line_len, bytes)?;
                if let Some(frame) = frame {
                    self.on_message(slot, &frame);
                }
                Ok(used)
            }
            Step::Op { op: RouteOp::Interest(interest), .. }
                if accepts_interest
                    && self.conns.await_account(self.cx, slot, interest.account, bytes) =>
            {
                Ok(0)
            }
            Step::Op { op: RouteOp::Session(line), line_len } => {
                self.keeper().on_line(slot, line).map(|()| line_len)
            }
            Step::Op { op, line_len } => {
                self.conns.tracer(self.cx).operation(slot, &op, &bytes[..line_len]);
                self.on_operation(slot, &op)?;
                Ok(line_len)
            }
        }
    }

    fn on_operation(&mut self, slot: ConnSlot, op: &RouteOp<'_>) -> Result<(), Disconnect> {
        self.flow.budget.spend(work::OPERATION);
        match *op {
            RouteOp::Interest(interest) => {
                self.flow.budget.spend_change();
                return self.on_interest(slot, &interest);
            }
            RouteOp::Info(json) => return self.on_info(slot, json),
            RouteOp::Ping => return self.on_ping(slot),
            RouteOp::Pong => self.on_pong(slot),
            RouteOp::Err(text) => {
                let text = String::from_utf8_lossy(text);
                self.conns.log(self.cx).error(slot, format_args!("Gateway Error {text}"));
            }
            // `read_operation` has handled these two wherever the handshake allows them.
            RouteOp::Connect(_) | RouteOp::Message(_) => {
                return Err(CloseReason::ProtocolViolation.into());
            }
            RouteOp::Backlog(fill) => self.flow_control().on_peer_backlog(slot, fill),
            RouteOp::Ok | RouteOp::Ignored | RouteOp::Session(_) => {}
        }
        Ok(())
    }

    /// Handles PONG. If it answers one of our PINGs, updates the gateway's round-trip time.
    fn on_pong(&mut self, slot: ConnSlot) {
        let is_solicited =
            self.conns.sessions.get(slot).is_some_and(|session| session.pings.outstanding > 0);
        self.responder().on_pong(slot);
        if is_solicited && let Some(session) = self.conns.sessions.get(slot) {
            self.set_rtt(slot, session.pings.rtt);
        }
        // A Ringmesh server sends its first PONG after all its interest. That interest shows the
        // nats-servers of its cluster only if JetStream's subjects cross.
        if self.conns.links.at(slot).is_some_and(|link| link.kind.sharing() == Sharing::Everything)
            && let Some(gateway) = super::gateway_mut(&mut self.conns.sessions, slot)
            && let Some(event) = gateway.handshake.on_synced()
        {
            self.cx.emit(ShardEvent::Gateway(event));
        }
    }
}
