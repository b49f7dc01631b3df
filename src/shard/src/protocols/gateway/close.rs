//! Shutdown of gateway connections.

use base::close::CloseReason;
use base::ids::{ConnSlot, SubscriptionId};
use routing::sublist::Owner;

use crate::{Engine, ShardEvent};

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
