//! What the rest of the server does when a link goes away, and when it is back.
//!
//! A route, leaf node or gateway *link* between Ringmesh servers outlives its TCP connection. If
//! the fault lasts until nats-server would have closed the link, the link goes *away*. Everything
//! that would react to a close reacts now, so that nobody waits for a peer that may never return.
//! The link keeps only its subscriptions and its backlog.
//!
//! Every shard is told which interest belongs to the link. A request that only this interest
//! matches then gets "no responders", whichever shard its client is on.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::ConnectionKind;
use ringmesh_conn::gateway::GatewayEvent;
use ringmesh_conn::leaf::Registry;
use ringmesh_conn::peer::FailoverEvent;

use crate::ShardEvent;
use crate::drivers::Closer;

impl Closer<'_> {
    /// Reports that a link has gone away for a `reason`, or is back if there is none.
    pub(super) fn announce_away(&mut self, slot: ConnSlot, reason: Option<CloseReason>) {
        let is_away = reason.is_some();
        self.subscriptions().set_link_away(slot, is_away);
        // A link that is away does not slow publishers, so wake any that it has paused. `touch` has
        // the link flushed, and the flush closes the link for good if its backlog is at the limit.
        self.flow.backpressure.note_progress();
        self.conns.links.touch(slot);
        // `sessions.get` finds leaf nodes and gateways, but not routes.
        let Some(session) = self.conns.sessions.get(slot) else {
            return crate::protocols::route::on_away(self, slot, is_away);
        };
        if session.kind.is_leaf() {
            let (account, conn) = (session.account, self.conns.conn_id(self.cx, slot));
            Registry::set_away(&self.cx.shared.leafs, account, conn, is_away);
            let leafs = &mut self.telemetry.accounts.of(account).leafs;
            *leafs = if is_away { *leafs - 1 } else { *leafs + 1 };
            match reason {
                Some(reason) => self.notifier().note_closed(slot, reason),
                None => self.notifier().note_leaf_connected(slot),
            }
        }
        let session = self.conns.links.token(slot);
        let event = if is_away { FailoverEvent::Away { session } } else { FailoverEvent::Back };
        self.tell_dialler(slot, event);
    }

    /// Passes an event to the task that has dialled a hub or a gateway. Other links have none.
    pub(super) fn tell_dialler(&self, slot: ConnSlot, event: FailoverEvent) {
        if let Some(outbound) = self.peers.leafs.outbound(slot) {
            let (index, event) = outbound.report(event);
            self.cx.emit(ShardEvent::Hub { index, event });
        } else if let Some(session) = self.conns.sessions.get(slot)
            && session.kind == ConnectionKind::OutboundGateway
            && let Some(gateway) = session.state.gateway()
        {
            let name = gateway.handshake.cluster().to_owned();
            self.cx.emit(ShardEvent::Gateway(GatewayEvent::Failover { name, event }));
        }
    }
}
