//! Reply routing across gateways.
//!
//! A request that crosses a gateway gets the reply prefix `_GR_.<cluster>.<server>.`, so that the
//! reply reaches the requester even if its subscription has not propagated yet.

use ringmesh_base::ids::{ConnSlot, ShardSet};
use ringmesh_base::subject::{self, Subject};
use ringmesh_conn::peer::name_hash;
use ringmesh_routing::mailbox::GroupLists;
use ringmesh_routing::router::{Message, Origin, Provenance};

use crate::Engine;
use crate::protocols::peer::touch_shards;

/// Routes a reply with a `_GR_` prefix to the requesting server, which publishes it without the
/// prefix. Returns whether the message was consumed.
pub(crate) fn route_reply(engine: &mut Engine, slot: ConnSlot, message: &Message<'_>) -> bool {
    let prefix = subject::gateway_hashes(message.subject)
        .zip(subject::without_gateway_prefix(message.subject));
    let Some(((cluster, server), subject)) = prefix else { return false };
    let Ok(subject) = Subject::new(subject) else { return false };
    let Some(rules) = &engine.options.gateways else { return false };
    if name_hash(&rules.info.gateway).as_bytes() != cluster {
        // Only a local client or leaf node may reply to another cluster.
        return matches!(message.origin, Origin::Gateway { .. } | Origin::Route { .. });
    }
    if matches!(message.origin, Origin::Gateway { .. }) {
        if write_to_route(engine, server, message) {
            return true;
        }
        let routes = engine.router.directory.routes_to(server);
        let shards: ShardSet =
            routes.map(|(shard, _)| shard).filter(|shard| *shard != engine.mail.shard).collect();
        if !shards.is_empty() {
            post_reply(engine, slot, shards, message);
            touch_shards(engine, slot, shards);
            return true;
        }
    }
    // The reply may match interest anywhere, including its origin cluster.
    let unprefixed = Message { subject, origin: Origin::Internal, ..*message };
    let interested = engine.deliver(engine.links.token(slot), false, &unprefixed).shards;
    engine.counters.routed_msgs += 1;
    engine.backpressure.note_shards(interested);
    // The request left through another shard, so the reply can overtake the requester's interest
    // on its way to this one.
    let others = engine.mail.others();
    post_reply(engine, slot, others.without(interested), &unprefixed);
    touch_shards(engine, slot, others);
    true
}

/// Posts a connection's reply to other shards, regardless of their interest.
fn post_reply(engine: &mut Engine, slot: ConnSlot, shards: ShardSet, reply: &Message<'_>) {
    let token = engine.links.token(slot);
    for shard in shards.iter() {
        engine.mail.post_message(shard, token, None, reply, GroupLists::default());
    }
    engine.backpressure.note_shards(shards);
    engine.pause_if_slow(slot);
}

/// Forwards a reply that [`route_reply`] has posted to the shards with routes to the requesting
/// server. Only one of those routes carries its account. Returns whether it is such a reply.
#[inline]
pub(crate) fn forward_reply(engine: &mut Engine, message: &Message<'_>) -> bool {
    if message.origin.provenance() != Provenance::Gateway {
        return false;
    }
    let Some((_, server)) = subject::gateway_hashes(message.subject) else { return false };
    write_to_route(engine, server, message);
    true
}

/// Sends a reply to the server with this id hash. Returns false if this shard has no route to it
/// that carries the account.
fn write_to_route(engine: &mut Engine, server: &[u8], reply: &Message<'_>) -> bool {
    let carries = |slot| {
        engine.sessions.route(slot).is_some_and(|route| route.interest.carries(reply.account))
    };
    let is_usable = |(shard, slot): &(_, _)| *shard == engine.mail.shard && carries(*slot);
    let route = engine.router.directory.routes_to(server).find(is_usable);
    let Some((_, slot)) = route else { return false };
    engine.router.forward_reply(&mut engine.links, slot, reply);
    true
}
