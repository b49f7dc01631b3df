//! Shutdown of gateway connections.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{ConnSlot, SubscriptionId};
use ringmesh_conn::ConnectionKind;
use ringmesh_routing::sublist::Owner;

use crate::{Engine, ShardEvent};

/// Returns whether the shard has fewer than `max` gateway connections, if necessary after closing
/// the oldest that has not authenticated. Refusing the new one would let anybody lock gateways out.
pub(crate) fn make_room(engine: &mut Engine, max: usize) -> bool {
    let slots = slots(engine);
    if slots.len() < max {
        return true;
    }
    let pending = slots.into_iter().filter_map(|slot| {
        let session = engine.sessions.get(slot)?;
        let is_pending = session.kind == ConnectionKind::InboundGateway && !session.is_open();
        is_pending.then_some((session.cid, slot))
    });
    let Some((_, oldest)) = pending.min() else { return false };
    engine.close(oldest, CloseReason::MaxConnectionsExceeded.into());
    true
}

/// Notifies the control plane of a closing gateway.
pub(crate) fn on_closing(engine: &Engine, slot: ConnSlot, reason: CloseReason) {
    let gateway = engine.sessions.get(slot).and_then(|session| session.state.gateway());
    if let Some(event) = gateway.and_then(|gateway| gateway.handshake.on_closing(reason)) {
        engine.emit(ShardEvent::Gateway(event));
    }
}

/// Unregisters a closed gateway. Returns its subscriptions for teardown.
pub(crate) fn unregister(engine: &mut Engine, slot: ConnSlot) -> Vec<SubscriptionId> {
    engine.gateways.inbound.retain(|other| *other != slot);
    engine.router.detach_interest(|owner| owner == Owner::Gateway(slot))
}

/// The slots of this shard's inbound and outbound gateways.
pub(crate) fn slots(engine: &Engine) -> Vec<ConnSlot> {
    if !engine.options.has_gateways() {
        return Vec::new();
    }
    let gateways = engine.sessions.iter().filter(|(_, session)| session.kind.is_gateway());
    gateways.map(|(slot, _)| slot).collect()
}
