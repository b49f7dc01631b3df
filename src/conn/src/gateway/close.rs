//! Shutdown of gateway connections.

use base::close::CloseReason;
use base::ids::{ConnSlot, SubscriptionId};
use routing::sublist::Owner;

use super::context::GatewayContext;
use super::event::GatewayEvent;
use crate::ConnectionKind;

/// Notifies the control plane of a closing gateway.
pub fn on_closing(ctx: &mut impl GatewayContext, slot: ConnSlot, reason: CloseReason) {
    let Some(session) = ctx.sessions().get(slot) else { return };
    let (Some(gateway), kind) = (session.state.gateway(), session.kind) else { return };
    let (name, has_joined) = (gateway.name.to_string(), gateway.has_joined);
    ctx.gateways_mut().handshaking.retain(|(handshaking, _)| *handshaking != slot);
    if kind == ConnectionKind::OutboundGateway {
        ctx.emit_gateway(GatewayEvent::OutboundClosed { name, reason });
    } else if has_joined {
        ctx.emit_gateway(GatewayEvent::InboundClosed { name });
    }
}

/// Unregisters a closed gateway. Returns its subscriptions for teardown.
pub fn unregister(ctx: &mut impl GatewayContext, slot: ConnSlot) -> Vec<SubscriptionId> {
    ctx.gateways_mut().inbound.retain(|other| *other != slot);
    ctx.router_mut().detach_interest(|owner| owner == Owner::Gateway(slot))
}

/// The slots of this shard's inbound and outbound gateways.
pub fn slots(ctx: &impl GatewayContext) -> Vec<ConnSlot> {
    if !ctx.options().has_gateways() {
        return Vec::new();
    }
    let gateways = ctx.sessions().iter().filter(|(_, session)| session.kind.is_gateway());
    gateways.map(|(slot, _)| slot).collect()
}
