//! Interest updates sent and received over gateways.

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::gateway::{Pong, Received, SyncProgress, Update};
use ringmesh_conn::{Disconnect, EngineOptions};
use ringmesh_proto::gateway_handshake::encode_account;
use ringmesh_proto::route::{Interest, encode_interest, interest_len_max};
use ringmesh_routing::outbound::LinkTable;
use ringmesh_routing::router::{InterestKey, Sum};
use ringmesh_routing::sublist::Owner;

use super::gateway_mut;
use crate::Engine;
use crate::protocols::peer::touch_shards;

/// Handles `RS+` or `RS-` from a gateway.
pub(super) fn on_interest(
    engine: &mut Engine,
    slot: ConnSlot,
    interest: &Interest<'_>,
) -> Result<(), Disconnect> {
    let Some(gateway) = gateway_mut(&mut engine.sessions, slot) else { return Ok(()) };
    if !gateway.handshake.accepts_interest() || interest.leaf {
        engine.log_error(slot, "Unexpected interest update on this gateway connection");
        return Err(CloseReason::ProtocolViolation.into());
    }
    let account = interest.account.and_then(|name| engine.options.accounts.find(name));
    match gateway.interest.on_remote(interest, account) {
        Received::Ignored => {}
        Received::Invalid => engine.refuse(slot, ErrorText::InvalidSubscription),
        Received::OverLimit => engine.log_subscription_limit(slot),
        Received::Set { key, is_subscribed } => {
            let before =
                engine.router.set_interest(Owner::Gateway(slot), key, is_subscribed.into());
            let change = i32::from(is_subscribed) - before.cast_signed();
            if change != 0 {
                gateway.interest.count(&key, change);
                engine.propagate_gateway_interest(slot, key, change);
            }
            touch_shards(engine, slot, engine.mail.others());
        }
    }
    Ok(())
}

/// Starts sending this cluster's interest to an inbound gateway at the end of the turn.
pub(super) fn start_sync(engine: &mut Engine, slot: ConnSlot) {
    let Some(gateway) = gateway_mut(&mut engine.sessions, slot) else { return };
    let token = engine.links.token(slot);
    gateway.interest.start_sync(token);
    engine.gateways.inbound.push(slot);
    engine.gateways.syncing.push_back(token);
}

/// Notifies inbound gateways when a subject gains its first subscriber or loses its last.
pub(crate) fn send_interest(engine: &mut Engine, key: InterestKey<'_>, before: Sum, after: Sum) {
    if !engine.options.has_gateways() {
        return;
    }
    let Some(is_subscribed) = engine.gateways.interest.on_change(key, before, after) else {
        return;
    };
    if is_subscribed {
        engine.router.replies.note_interest(key.account, key.subject, engine.now);
    }
    for slot in &engine.gateways.inbound {
        if let Some(gateway) = gateway_mut(&mut engine.sessions, *slot)
            && let Some(update) = gateway.interest.announce(key, is_subscribed)
        {
            write_interest(&mut engine.links, &engine.options, *slot, update);
        }
    }
}

/// Sends the next batch of one pending interest sync.
pub(crate) fn continue_sync(engine: &mut Engine) {
    let Some(token) = engine.gateways.syncing.pop_front() else { return };
    // The gateway may have closed since its last batch, and its slot may have been reused.
    if !engine.links.is_live(token) {
        return;
    }
    let slot = ConnSlot::of(token);
    let Some(gateway) = gateway_mut(&mut engine.sessions, slot) else { return };
    let total = &engine.interest.total;
    let progress = gateway.interest.continue_sync(total, &engine.gateways.interest, |update| {
        engine.counters.interest_announced += 1;
        write_interest(&mut engine.links, &engine.options, slot, update);
    });
    match progress {
        SyncProgress::Pending => engine.gateways.syncing.push_back(token),
        SyncProgress::Complete { pongs } => (0..pongs).for_each(|_| engine.pong(slot)),
    }
}

/// Handles PING.
pub(super) fn on_ping(engine: &mut Engine, slot: ConnSlot) -> Result<(), Disconnect> {
    let Some(gateway) = gateway_mut(&mut engine.sessions, slot) else { return Ok(()) };
    match gateway.interest.on_ping()? {
        Pong::Now => engine.on_ping(slot),
        Pong::AfterSync => {}
    }
    Ok(())
}

/// Queues `RS+` or `RS-`, preceded by the switch to interest-only mode for a new account.
fn write_interest(
    links: &mut LinkTable,
    options: &EngineOptions,
    slot: ConnSlot,
    update: Update<'_>,
) {
    let Update { key, is_subscribed, is_first_of_account } = update;
    let Some(rules) = &options.gateways else { return };
    let Some((link, pool)) = links.writer(slot) else { return };
    let mut switch = Vec::new();
    if is_first_of_account {
        encode_account(&mut switch, &rules.info.gateway, options.accounts.name(key.account));
    }
    let account = Some(options.accounts.wire_name(key.account));
    let capacity = switch.len() + interest_len_max(None, account, key.subject, key.queue);
    link.queue.write(pool, capacity, |out| {
        out.extend_from_slice(&switch);
        encode_interest(out, is_subscribed, None, account, key.subject, key.queue, 1);
    });
}
