//! Messages from gateways.

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Policy;
use ringmesh_conn::peer::Frame;
use ringmesh_routing::router::{Origin, crosses_gateway};

use crate::Engine;

/// Passes a complete gateway message to the publish pipeline.
pub(crate) fn on_message(engine: &mut Engine, slot: ConnSlot, frame: &Frame<'_>) {
    let routed = frame.routed;
    count_inbound(engine, slot, routed.size.into());
    // An unknown account has no local clients.
    let account = routed.account.and_then(|name| engine.options.accounts.find(name));
    let Some(account) = account else { return };
    engine.account_counters.of(account).from_gateways.count(1, routed.size.into());
    let origin = Origin::Gateway { groups: routed.queues.raw() };
    let Some(message) = frame.message(account, origin, Policy::GATEWAY) else { return };
    if !crosses_gateway(&engine.links, slot, account, message.subject) {
        return;
    }
    engine.ingest(slot, Policy::GATEWAY, &message);
}

/// Counts an inbound gateway message, whose account may be unknown.
fn count_inbound(engine: &mut Engine, slot: ConnSlot, bytes: u64) {
    engine.counters.in_msgs += 1;
    engine.counters.in_bytes += bytes;
    if let Some(publisher) = engine.sessions.publisher_mut(slot) {
        publisher.count_in(1, bytes);
        publisher.active_at = engine.now;
    }
}
