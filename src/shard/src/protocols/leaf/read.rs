//! Parsing and dispatch of a leaf node's protocol operations, such as `LMSG`, `LS+` and `PING`.
//!
//! Until the login is complete, every operation goes to the handshake's state machine. After that,
//! only INFO, CONNECT and `-ERR` do.
//!
//! Leaf nodes share their parser with routes, so their operations are `RouteOp`s. Two are
//! extensions between Ringmesh servers. `Session` lets the link survive the failure of its TCP
//! connection. `Backlog` tells the sender how well the recipients of its messages keep up.
//!
//! In the code, `session` is the protocol state of any connection, unrelated to that extension.

use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::{ConnectionKind, Disconnect};
use ringmesh_proto::route::{RouteOp, Step, next_of_leaf_handshake};

use super::Dialect;
use crate::drivers::LeafDriver;

impl LeafDriver<'_> {
    /// Handles one leaf node operation. Returns the bytes consumed, or 0 if it is incomplete.
    pub(crate) fn read_operation(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        let Some(session) = self.conns.sessions.known(slot) else { return Ok(0) };
        if !session.is_open() {
            let kind = session.kind;
            return self.read_handshake(slot, kind, bytes);
        }
        match Dialect::Leaf.parse(bytes) {
            Step::Incomplete => Ok(0),
            Step::Failed(error) => {
                self.conns.log(self.cx).error(slot, error);
                Err(error.into())
            }
            Step::Op { op: RouteOp::Message(message), line_len } => {
                self.read_publish(slot, &message, line_len, bytes)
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

    #[cold]
    fn read_handshake(
        &mut self,
        slot: ConnSlot,
        kind: ConnectionKind,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        match next_of_leaf_handshake(bytes, self.cx.options.limits.max_connect_line) {
            Step::Incomplete => Ok(0),
            Step::Failed(_) => self.feed_handshake(slot, None).map(|()| 0),
            Step::Op { op, line_len } => {
                self.conns.tracer(self.cx).operation(slot, &op, &bytes[..line_len]);
                // The CONNECT may ask for the `Session` extension.
                if let (ConnectionKind::InboundLeaf, RouteOp::Connect(json)) = (kind, &op) {
                    self.keeper().on_connect(slot, json);
                }
                self.feed_handshake(slot, Some(&op)).map(|()| line_len)
            }
        }
    }

    /// Passes an operation to the handshake's state machine. `None` stands for unparsable input.
    fn feed_handshake(
        &mut self,
        slot: ConnSlot,
        op: Option<&RouteOp<'_>>,
    ) -> Result<(), Disconnect> {
        self.run(slot, |leafs, session, view, out| leafs.on_operation(slot, op, session, view, out))
    }

    fn on_operation(&mut self, slot: ConnSlot, op: &RouteOp<'_>) -> Result<(), Disconnect> {
        self.flow.budget.spend(work::OPERATION);
        match op {
            RouteOp::Interest(interest) => {
                self.flow.budget.spend_change();
                return self.on_interest(slot, interest);
            }
            RouteOp::Ping => self.barriers().on_ping(slot),
            RouteOp::Pong => {
                // A newly elected stream leader must not store a delayed message that the previous
                // leader may have stored already. To tell old messages from new ones, we may send
                // an extra PING to a hub: what the hub sends after its PONG was routed after the
                // election. Such a PONG must not count as the answer to a keepalive.
                let is_for_fences = self.conns.confirm_hub_fences(self.cx, slot);
                if !is_for_fences {
                    self.responder().on_pong(slot);
                    self.adapt_compression(slot);
                }
            }
            RouteOp::Info(_) | RouteOp::Connect(_) | RouteOp::Err(_) => {
                return self.feed_handshake(slot, Some(op));
            }
            RouteOp::Backlog(fill) => self.flow_control().on_peer_backlog(slot, *fill),
            // `read_operation` handles `Message` and `Session` itself.
            RouteOp::Ok | RouteOp::Ignored | RouteOp::Message(_) | RouteOp::Session(_) => {}
        }
        Ok(())
    }

    /// Adapts the compression level to the latest round-trip time.
    fn adapt_compression(&mut self, slot: ConnSlot) {
        let Some(session) = self.conns.sessions.known(slot) else { return };
        let rtt = session.pings.rtt;
        if let Some(compression) = session.state.leaf().and_then(|leaf| leaf.compression.as_ref())
            && !rtt.is_zero()
            && let Some(link) = self.conns.links.known_mut(slot)
            && let Some(transport) = link.wire.transport_mut()
        {
            transport.choose_level(compression, rtt);
        }
    }
}
