//! Reply routing across gateways.
//!
//! A reply can be ready before the requester's subscription to its inbox has reached the other
//! cluster. So a request that crosses a gateway may get the prefix `_GR_.<cluster>.<server>.` on
//! its reply subject. The two hashes name the requester's cluster and server, and the reply is
//! routed by them instead of by interest.
//!
//! The reply enters the requester's cluster at whichever server the other cluster's gateway is
//! connected to. If that is not the requester's server, the reply takes a route, which may belong
//! to another shard. The requester's server then removes the prefix and publishes the reply.

use ringmesh_base::ids::{ConnSlot, ShardSet};
use ringmesh_base::subject::{self, Subject};
use ringmesh_conn::peer::name_hash;
use ringmesh_routing::mailbox::GroupLists;
use ringmesh_routing::router::{Message, Origin, Provenance};

use crate::drivers::Pipeline;

/// Routes a reply with a `_GR_` prefix to the requesting server, which publishes it without the
/// prefix. Returns whether the message was consumed.
pub(crate) fn route_reply(
    pipeline: &mut Pipeline<'_>,
    slot: ConnSlot,
    message: &Message<'_>,
) -> bool {
    let prefix = subject::gateway_hashes(message.subject)
        .zip(subject::without_gateway_prefix(message.subject));
    let Some(((cluster, server), subject)) = prefix else { return false };
    let Ok(subject) = Subject::new(subject) else { return false };
    let Some(rules) = &pipeline.cx.options.gateways else { return false };
    if name_hash(&rules.info.gateway).as_bytes() != cluster {
        // The reply is for another cluster. If it came from a gateway or a route, drop it: the
        // first server that had the reply should have sent it straight to that cluster. Any other
        // reply goes on as an ordinary message.
        return matches!(message.origin, Origin::Gateway { .. } | Origin::Route { .. });
    }
    // The reply has just entered the cluster. Send it to the requester's server, over a route of
    // this shard or else of another shard. If there is no such route, as when this is the
    // requester's server, publish the reply here.
    if matches!(message.origin, Origin::Gateway { .. }) {
        if write_to_route(pipeline, server, message) {
            return true;
        }
        let routes = pipeline.routing.router.directory.routes_to(server);
        let shards: ShardSet = routes
            .map(|(shard, _)| shard)
            .filter(|shard| *shard != pipeline.cx.mail.shard)
            .collect();
        if !shards.is_empty() {
            post_reply(pipeline, slot, shards, message);
            // The connection's next PONG must wait until those shards have handled the reply.
            pipeline.conns.touch_shards(slot, shards);
            return true;
        }
    }
    // Publish the reply as the server's own message, so that it can match interest anywhere, even
    // in the cluster that it came from.
    let unprefixed = Message { subject, origin: Origin::Internal, ..*message };
    let interested = pipeline.deliver(pipeline.conns.links.token(slot), false, &unprefixed).shards;
    pipeline.telemetry.counters.routed_msgs += 1;
    pipeline.flow.backpressure.note_shards(interested);
    // The requester may be on another shard, whose interest in the inbox has not reached this shard
    // yet. So post the reply to the remaining shards too.
    let others = pipeline.cx.mail.others();
    post_reply(pipeline, slot, others.without(interested), &unprefixed);
    pipeline.conns.touch_shards(slot, others);
    true
}

/// Posts a connection's reply to other shards, regardless of their interest.
fn post_reply(pipeline: &mut Pipeline<'_>, slot: ConnSlot, shards: ShardSet, reply: &Message<'_>) {
    let token = pipeline.conns.links.token(slot);
    for shard in shards.iter() {
        pipeline.cx.mail.post_message(shard, token, None, reply, GroupLists::default());
    }
    pipeline.flow.backpressure.note_shards(shards);
    pipeline.flow_control().pause_if_slow(slot);
}

/// Handles a reply that [`route_reply`] on another shard has posted here, because this shard has a
/// route to the requester's server. Several shards may get the reply, but only one of their routes
/// carries its account. Returns false if the message is not such a reply.
#[inline]
pub(crate) fn forward_reply(pipeline: &mut Pipeline<'_>, message: &Message<'_>) -> bool {
    if message.origin.provenance() != Provenance::Gateway {
        return false;
    }
    let Some((_, server)) = subject::gateway_hashes(message.subject) else { return false };
    write_to_route(pipeline, server, message);
    true
}

/// Sends a reply to the server with this id hash. Returns false if this shard has no route to it
/// that carries the account.
fn write_to_route(pipeline: &mut Pipeline<'_>, server: &[u8], reply: &Message<'_>) -> bool {
    let carries = |slot| {
        pipeline
            .conns
            .sessions
            .route(slot)
            .is_some_and(|route| route.interest.carries(reply.account))
    };
    let is_usable = |(shard, slot): &(_, _)| *shard == pipeline.cx.mail.shard && carries(*slot);
    let route = pipeline.routing.router.directory.routes_to(server).find(is_usable);
    let Some((_, slot)) = route else { return false };
    pipeline.routing.router.forward_reply(&mut pipeline.conns.links, slot, reply);
    true
}
