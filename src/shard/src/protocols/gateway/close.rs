//! Shutdown of gateway connections.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{ConnSlot, SubscriptionId};
use ringmesh_base::slot_index::IntoSlots;
use ringmesh_conn::ConnectionKind;

use crate::ShardEvent;
use crate::drivers::Closer;
use crate::owners::{Connections, Context};

/// Makes room for a new gateway connection. If the shard already has `max`, closes the oldest
/// connection that has not authenticated. Returns false if there is no such connection.
///
/// Simply refusing the new connection would let anybody lock the real gateways out, by opening
/// `max` connections and staying silent.
pub(crate) fn make_room(closer: &mut Closer<'_>, max: usize) -> bool {
    let slots = slots(closer.cx, closer.conns);
    if slots.len() < max {
        return true;
    }
    let pending = slots.into_iter().filter_map(|slot| {
        let session = closer.conns.sessions.known(slot)?;
        let is_pending = session.kind == ConnectionKind::InboundGateway && !session.is_open();
        is_pending.then_some((session.cid, slot))
    });
    let Some((_, oldest)) = pending.min() else { return false };
    closer.close(oldest, CloseReason::MaxConnectionsExceeded.into());
    true
}

/// Notifies the control plane of a closing gateway.
pub(crate) fn on_closing(closer: &Closer<'_>, slot: ConnSlot, reason: CloseReason) {
    let gateway = closer.conns.sessions.get(slot).and_then(|session| session.state.gateway());
    if let Some(event) = gateway.and_then(|gateway| gateway.handshake.on_closing(reason)) {
        closer.cx.emit(ShardEvent::Gateway(event));
    }
}

/// Unregisters a closed gateway. Returns its subscriptions for teardown.
pub(crate) fn unregister(closer: &mut Closer<'_>, slot: ConnSlot) -> IntoSlots<SubscriptionId> {
    closer.peers.gateways.inbound.retain(|other| *other != slot);
    closer.routing.router.detach_interest(slot)
}

/// The slots of this shard's inbound and outbound gateways.
pub(crate) fn slots(cx: &Context, conns: &Connections) -> Vec<ConnSlot> {
    if !cx.options.has_gateways() {
        return Vec::new();
    }
    let gateways = conns.sessions.iter().filter(|(_, session)| session.kind.is_gateway());
    gateways.map(|(slot, _)| slot).collect()
}
