//! Messages from gateways.

use base::ids::ConnSlot;
use routing::router::{Origin, crosses_gateway};

use super::context::GatewayContext;
use crate::Policy;
use crate::peer::Frame;

/// Passes a complete gateway message to the publish pipeline.
pub fn on_message(ctx: &mut impl GatewayContext, slot: ConnSlot, frame: &Frame<'_>) {
    let routed = frame.routed;
    count_inbound(ctx, slot, routed.size.into());
    // An unknown account has no local clients.
    let account = routed.account.and_then(|name| ctx.options().accounts.find(name));
    let Some(account) = account else { return };
    ctx.account_stats_mut(account).from_gateways.count(1, routed.size.into());
    let origin = Origin::Gateway { groups: routed.queues.raw() };
    let Some(message) = frame.message(account, origin, Policy::GATEWAY) else { return };
    if !crosses_gateway(ctx.links(), slot, account, message.subject) {
        return;
    }
    ctx.ingest(slot, Policy::GATEWAY, &message);
}

/// Counts an inbound gateway message, whose account may be unknown.
fn count_inbound(ctx: &mut impl GatewayContext, slot: ConnSlot, bytes: u64) {
    let parts = ctx.parts();
    parts.counters.in_msgs += 1;
    parts.counters.in_bytes += bytes;
    if let Some(publisher) = parts.sessions.publisher_mut(slot) {
        publisher.count_in(1, bytes);
        publisher.active_at = parts.now;
    }
}
