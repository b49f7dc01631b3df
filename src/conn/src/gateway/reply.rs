//! Reply routing across gateways.
//!
//! A request that crosses a gateway gets the reply prefix `_GR_.<cluster>.<server>.`, so that the
//! reply reaches the requester even if its subscription has not propagated yet.

use base::ids::{ConnSlot, ShardSet};
use base::subject::{self, Subject};
use routing::router::{Message, Origin, Provenance};

use super::context::GatewayContext;
use crate::peer::{name_hash, touch_shards};

/// Routes a reply with a `_GR_` prefix to the requesting server, which publishes it without the
/// prefix. Returns whether the message was consumed.
pub fn route_reply(ctx: &mut impl GatewayContext, slot: ConnSlot, message: &Message<'_>) -> bool {
    let prefix = subject::gateway_hashes(message.subject)
        .zip(subject::without_gateway_prefix(message.subject));
    let Some(((cluster, server), subject)) = prefix else { return false };
    let Ok(subject) = Subject::new(subject) else { return false };
    let Some(rules) = &ctx.options().gateways else { return false };
    if name_hash(&rules.info.gateway).as_bytes() != cluster {
        // Only a local client or leaf node may reply to another cluster.
        return matches!(message.origin, Origin::Gateway { .. } | Origin::Route { .. });
    }
    if matches!(message.origin, Origin::Gateway { .. }) {
        if write_to_route(ctx, server, message) {
            return true;
        }
        let routes = ctx.router().directory.routes_to(server);
        let shards: ShardSet =
            routes.map(|(shard, _)| shard).filter(|shard| *shard != ctx.shard()).collect();
        if !shards.is_empty() {
            ctx.post_reply(slot, shards, message);
            touch_shards(ctx, slot, shards);
            return true;
        }
    }
    // The reply may match interest anywhere, including its origin cluster.
    let unprefixed = Message { subject, origin: Origin::Internal, ..*message };
    let interested = ctx.deliver_reply(slot, &unprefixed);
    // The request left through another shard, so the reply can overtake the requester's interest
    // on its way to this one.
    let others = ctx.other_shards();
    ctx.post_reply(slot, others.without(interested), &unprefixed);
    touch_shards(ctx, slot, others);
    true
}

/// Forwards a reply that [`route_reply`] has posted to the shards with routes to the requesting
/// server. Only one of those routes carries its account. Returns whether it is such a reply.
#[inline]
pub fn forward_reply(ctx: &mut impl GatewayContext, message: &Message<'_>) -> bool {
    if message.origin.provenance() != Provenance::Gateway {
        return false;
    }
    let Some((_, server)) = subject::gateway_hashes(message.subject) else { return false };
    write_to_route(ctx, server, message);
    true
}

/// Sends a reply to the server with this id hash. Returns false if this shard has no route to it
/// that carries the account.
fn write_to_route(ctx: &mut impl GatewayContext, server: &[u8], reply: &Message<'_>) -> bool {
    let carries = |slot| ctx.sessions().route(slot).is_some_and(|it| it.carries(reply.account));
    let is_usable = |(shard, slot): &(_, _)| *shard == ctx.shard() && carries(*slot);
    let route = ctx.router().directory.routes_to(server).find(is_usable);
    let Some((_, slot)) = route else { return false };
    let parts = ctx.parts();
    parts.router.forward_reply(parts.links, slot, reply);
    true
}
