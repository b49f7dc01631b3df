//! Interest propagation over gateways, in interest-only mode.
//!
//! Interest is received on outbound gateways and sent on inbound ones. That of one remote cluster
//! is never forwarded to another, because a message crosses at most one gateway.

use base::close::{CloseReason, ErrorText};
use base::ids::ConnSlot;
use base::subject::{FilterBuf, NameBuf, SubjectError};
use proto::gateway_handshake::encode_account;
use proto::route::{Interest, encode_interest, interest_len_max};
use routing::router::{InterestKey, Sum, crosses_gateway};
use routing::sublist::Owner;

use super::context::GatewayContext;
use crate::peer::{LOOP_PREFIX, SYNC_BATCH_SIZE, SyncCursor, touch_shards};
use crate::{ConnectionKind, Disconnect};

/// The maximum number of subscriptions of one gateway. Each costs a few hundred bytes.
const INTEREST_MAX: u32 = 1 << 22;
/// The maximum number of PONGs deferred during an interest sync.
const PONGS_MAX: u32 = 64;
/// The prefix of gateway replies, which are routed without advertised interest.
const REPLY_PREFIX: &[u8] = b"_GR_.";

/// Whether interest in a subject crosses gateways.
fn is_advertised(key: &InterestKey<'_>) -> bool {
    !key.subject.starts_with(REPLY_PREFIX)
        && !key.subject.starts_with(LOOP_PREFIX)
        && !key.is_fence()
}

/// Handles `RS+` or `RS-` from a gateway.
pub(super) fn on_interest(
    ctx: &mut impl GatewayContext,
    slot: ConnSlot,
    interest: &Interest<'_>,
) -> Result<(), Disconnect> {
    let Some(session) = ctx.sessions().get(slot) else { return Ok(()) };
    if session.kind != ConnectionKind::OutboundGateway
        || !session.has_joined_gateway()
        || interest.leaf
    {
        ctx.log_error(slot, "Unexpected interest update on this gateway connection");
        return Err(CloseReason::ProtocolViolation.into());
    }
    let Interest { add, subject, queue, .. } = *interest;
    // An unknown account has no local publishers.
    let account = interest.account.and_then(|name| ctx.options().accounts.find(name));
    let Some(account) = account else { return Ok(()) };
    let key = match InterestKey::new(account, subject, queue) {
        Ok(key) => key,
        Err(SubjectError::Token) => {
            ctx.refuse(slot, ErrorText::InvalidSubscription);
            return Ok(());
        }
        // The peer may have laxer limits, and an error would make it close the gateway.
        Err(_) => return Ok(()),
    };
    if is_advertised(&key) && crosses_gateway(ctx.links(), slot, account, key.subject) {
        set_interest(ctx, slot, key, add);
        touch_shards(ctx, slot, ctx.other_shards());
    }
    Ok(())
}

fn set_interest(
    ctx: &mut impl GatewayContext,
    slot: ConnSlot,
    key: InterestKey<'_>,
    is_subscribed: bool,
) {
    let parts = ctx.parts();
    let Some(session) = parts.sessions.get_mut(slot) else { return };
    let Some(gateway) = session.state.gateway_mut() else { return };
    if is_subscribed && gateway.subscriptions >= INTEREST_MAX {
        return ctx.log_subscription_limit(slot);
    }
    let before = parts.router.set_interest(Owner::Gateway(slot), key, is_subscribed.into());
    let change = i32::from(is_subscribed) - before.cast_signed();
    if change == 0 {
        return;
    }
    gateway.note_interest(key.account, key.queue.is_some(), change);
    ctx.propagate_gateway_interest(slot, key, change);
}

/// Starts sending this cluster's interest to an inbound gateway at the end of the turn.
pub(super) fn start_sync(ctx: &mut impl GatewayContext, slot: ConnSlot) {
    ctx.gateways_mut().inbound.push(slot);
    let gateway = ctx.links().token(slot);
    ctx.gateways_mut().syncs.push_back(SyncCursor::new(gateway));
}

/// Notifies inbound gateways when a subject gains its first subscriber or loses its last.
pub fn send_interest(ctx: &mut impl GatewayContext, key: InterestKey<'_>, before: Sum, after: Sum) {
    if !ctx.options().has_gateways() || !is_advertised(&key) {
        return;
    }
    let (before, after) =
        (ctx.gateways().advertised(key, before), ctx.gateways().advertised(key, after));
    if (before == 0) == (after == 0) {
        return;
    }
    if after > 0 {
        let parts = ctx.parts();
        parts.router.replies.note_interest(key.account, key.subject, parts.now);
    }
    for index in 0..ctx.gateways().inbound.len() {
        write_interest(ctx, ctx.gateways().inbound[index], key, after > 0);
    }
}

/// Sends `RS+` or `RS-`, preceded by the switch to interest-only mode for a new account.
fn write_interest(
    ctx: &mut impl GatewayContext,
    slot: ConnSlot,
    key: InterestKey<'_>,
    is_subscribed: bool,
) {
    if !crosses_gateway(ctx.links(), slot, key.account, key.subject) {
        return;
    }
    let parts = ctx.parts();
    let Some(rules) = &parts.options.gateways else { return };
    let Some(session) = parts.sessions.get_mut(slot) else { return };
    let Some(gateway) = session.state.gateway_mut() else { return };
    let Some((link, pool)) = parts.links.writer(slot) else { return };
    let account = parts.options.accounts.name(key.account);
    let is_new = !gateway.accounts.contains_key(&key.account);
    gateway.note_interest(key.account, key.queue.is_some(), if is_subscribed { 1 } else { -1 });
    let mut bytes = Vec::new();
    if is_new {
        encode_account(&mut bytes, &rules.info.gateway, account);
    }
    let account = Some(parts.options.accounts.wire_name(key.account));
    let capacity = bytes.len() + interest_len_max(None, account, key.subject, key.queue);
    link.queue.write(pool, capacity, |out| {
        out.extend_from_slice(&bytes);
        encode_interest(out, is_subscribed, None, account, key.subject, key.queue, 1);
    });
}

/// Sends the next batch of one pending interest sync.
pub fn continue_sync(ctx: &mut impl GatewayContext) {
    let Some(mut sync) = ctx.gateways_mut().syncs.pop_front() else { return };
    let slot = ConnSlot::of(sync.conn);
    let is_gateway = ctx.sessions().get(slot).is_some_and(|session| session.kind.is_gateway());
    if !ctx.links().is_live(sync.conn) || !is_gateway {
        return;
    }
    let batch = sync.advance(&ctx.interest().total, SYNC_BATCH_SIZE);
    let interest = ctx
        .interest()
        .total
        .range(batch.entries)
        .filter(|(key, sum)| is_advertised(key) && ctx.gateways().advertised(*key, *sum) > 0);
    let interest: Vec<_> = interest
        .map(|(key, _)| (key.account, FilterBuf::from(key.subject), key.queue.map(NameBuf::from)))
        .collect();
    ctx.counters_mut().interest_announced += interest.len() as u64;
    for (account, subject, queue) in interest {
        let key = InterestKey { account, subject: &subject, queue: queue.as_deref() };
        write_interest(ctx, slot, key, true);
    }
    if batch.is_last {
        send_deferred_pongs(ctx, slot);
    } else {
        ctx.gateways_mut().syncs.push_back(sync);
    }
}

/// Handles PING. The PONG is deferred until the interest sync is complete.
pub(super) fn on_ping(ctx: &mut impl GatewayContext, slot: ConnSlot) -> Result<(), Disconnect> {
    let is_syncing = ctx.gateways().syncs.iter().any(|it| ConnSlot::of(it.conn) == slot);
    if !is_syncing {
        ctx.on_ping(slot);
        return Ok(());
    }
    let gateway = ctx.sessions_mut().get_mut(slot).and_then(|session| session.state.gateway_mut());
    let Some(gateway) = gateway else { return Ok(()) };
    gateway.deferred_pongs += 1;
    if gateway.deferred_pongs > PONGS_MAX {
        return Err(CloseReason::ProtocolViolation.into());
    }
    Ok(())
}

fn send_deferred_pongs(ctx: &mut impl GatewayContext, slot: ConnSlot) {
    let gateway = ctx.sessions_mut().get_mut(slot).and_then(|session| session.state.gateway_mut());
    let deferred_pongs = gateway.map_or(0, |gateway| std::mem::take(&mut gateway.deferred_pongs));
    for _ in 0..deferred_pongs {
        ctx.pong(slot);
    }
}
