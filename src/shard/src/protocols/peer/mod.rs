//! What the drivers of routes, leaf nodes and gateways have in common.

mod framing;
mod transport;

use std::sync::atomic::Ordering;

use ringmesh_base::ids::{ConnSlot, ShardSet};
use ringmesh_routing::mailbox::ShardMessage;
use ringmesh_routing::router::Peer;

use crate::drivers::Subscriptions;
use crate::owners::{Connections, Context};

/// Sets a connection's entry in the directory of every shard, or removes it if `peer` is `None`.
///
/// The directory is there so that a reply from another cluster can be sent to the server that it
/// names. Only a server with gateways needs it.
pub(crate) fn set_peer(subscriptions: &mut Subscriptions<'_>, slot: ConnSlot, peer: Option<Peer>) {
    let shard = subscriptions.cx.mail.shard;
    if subscriptions.cx.options.has_gateways()
        && subscriptions.routing.router.directory.set(shard, (shard, slot), peer.clone())
    {
        subscriptions
            .cx
            .mail
            .post_all(subscriptions.cx.mail.others(), || ShardMessage::Peer(slot, peer.clone()));
    }
}

/// Allocates a connection id that is unique within the server.
pub(crate) fn next_connection_id(cx: &Context) -> u64 {
    cx.shared.next_cid.fetch_add(1, Ordering::Relaxed)
}

impl Connections {
    /// Defers the connection's next PONG until these shards have processed its operations.
    pub(crate) fn touch_shards(&mut self, slot: ConnSlot, shards: ShardSet) {
        if let Some(publisher) = self.sessions.publisher_mut(slot) {
            publisher.touched_shards |= shards;
        }
    }
}
