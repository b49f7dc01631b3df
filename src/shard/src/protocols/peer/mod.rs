//! What the drivers of routes, leaf nodes and gateways have in common.

mod framing;
mod transport;

use std::sync::atomic::Ordering;

use ringmesh_base::ids::{ConnSlot, ShardSet};
use ringmesh_routing::mailbox::ShardMessage;
use ringmesh_routing::router::Peer;

pub(crate) use self::framing::{read_assembled, read_message};
pub(crate) use self::transport::{
    check_certificate_names, compress, lift_decompression_limit, new_outbound, reject, start_tls,
};
use crate::Engine;

/// Sets or removes a connection's entry in the directory of every shard.
pub(crate) fn set_peer(engine: &mut Engine, slot: ConnSlot, peer: Option<Peer>) {
    let shard = engine.mail.shard;
    if engine.options.has_gateways()
        && engine.router.directory.set(shard, (shard, slot), peer.clone())
    {
        engine.mail.post_all(engine.mail.others(), || ShardMessage::Peer(slot, peer.clone()));
    }
}

/// Allocates a connection id that is unique within the server.
pub(crate) fn next_connection_id(engine: &Engine) -> u64 {
    engine.shared.next_cid.fetch_add(1, Ordering::Relaxed)
}

/// Defers the connection's next PONG until these shards have processed its operations.
pub(crate) fn touch_shards(engine: &mut Engine, slot: ConnSlot, shards: ShardSet) {
    if let Some(publisher) = engine.sessions.publisher_mut(slot) {
        publisher.touched_shards |= shards;
    }
}
