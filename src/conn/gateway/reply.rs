//! Reply routing across gateways.
//!
//! A request that crosses a gateway gets the reply prefix `_GR_.<cluster>.<server>.`, so that the
//! reply reaches the requester even if its subscription has not propagated yet.

use crate::base::ids::{AccountId, ConnSlot};
use crate::base::subject::{self, GATEWAY_HASH_LEN, Subject};
use crate::conn::peer::touch_shards;
use crate::proto::route::node_hash;
use crate::routing::router::{InterestKey, Message, Origin};

use super::context::GatewayContext;
use super::interest::{REPLY_PREFIX, set_interest};

/// Routes a reply with a `_GR_` prefix to the requesting server, which publishes it without the
/// prefix. Returns whether the message was consumed. For a request, installs the reply path.
pub(crate) fn route_reply(
    ctx: &mut impl GatewayContext,
    slot: ConnSlot,
    message: &Message<'_>,
) -> bool {
    if let Some(reply) = message.reply {
        add_reply_path(ctx, message.account, reply);
    }
    let prefix = subject::gateway_hashes(message.subject)
        .zip(subject::without_gateway_prefix(message.subject));
    let Some(((cluster, server), subject)) = prefix else { return false };
    let Ok(subject) = Subject::new(subject) else { return false };
    let Some(rules) = &ctx.options().gateways else { return false };
    if name_hash(&rules.info.gateway).as_bytes() != cluster {
        // Only a local client or leaf node may reply to another cluster.
        return matches!(message.origin, Origin::Gateway { .. } | Origin::Route { .. });
    }
    let from_gateway = matches!(message.origin, Origin::Gateway { .. });
    if from_gateway && let Some(route) = route_to(ctx, server, message) {
        let parts = ctx.parts();
        parts.router.forward_reply(parts.links, route, message);
        return true;
    }
    // The reply may match interest anywhere, including its origin cluster.
    let unprefixed = Message { subject, origin: Origin::Internal, ..*message };
    let shards = ctx.deliver_reply(slot, &unprefixed);
    touch_shards(ctx, slot, shards);
    true
}

/// The route to the server with this id hash, unless that is this server.
fn route_to(ctx: &impl GatewayContext, server: &[u8], message: &Message<'_>) -> Option<ConnSlot> {
    let is_match = |id: &str| name_hash(id).as_bytes() == server;
    if is_match(&ctx.options().server_id) {
        return None;
    }
    ctx.registered_routes().iter().copied().find(|slot| {
        ctx.sessions().route(*slot).is_some_and(|route| {
            let registration = route.registration.as_ref();
            route.carries(message.account) && registration.is_some_and(|it| is_match(&it.remote_id))
        })
    })
}

/// The hash of a cluster name or server id in a gateway reply prefix.
pub(crate) fn name_hash(name: &str) -> String {
    node_hash(name)[..GATEWAY_HASH_LEN].to_owned()
}

/// Subscribes the gateway that a prefixed reply subject names to the replies for its cluster.
fn add_reply_path(ctx: &mut impl GatewayContext, account: AccountId, reply: &[u8]) {
    let Some((cluster, _)) = subject::gateway_hashes(reply) else { return };
    let is_match = |slot: &ConnSlot| {
        let gateway = ctx.sessions().get(*slot).and_then(|session| session.state.gateway());
        gateway.is_some_and(|gateway| gateway.hash.as_bytes() == cluster)
    };
    let Some(slot) = ctx.router().gateways.iter().copied().find(is_match) else { return };
    let subject = [&reply[..REPLY_PREFIX.len() + GATEWAY_HASH_LEN], b".>"].concat();
    let Ok(key) = InterestKey::plain(account, &subject) else { return };
    set_interest(ctx, slot, key, true);
}
