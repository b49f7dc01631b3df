//! The shard's implementation of [`PeerContext`].

use std::sync::atomic::Ordering;

use base::ids::ConnSlot;
use conn::peer::{InterestSource, InterestTables, PeerContext};
use ring::OwnedSocket;
use routing::mailbox::{ListenerKind, ShardMessage};
use routing::router::{InterestKey, Peer};

use crate::Engine;

impl PeerContext for Engine {
    #[inline]
    fn await_account(&mut self, slot: ConnSlot, name: Option<&[u8]>) -> bool {
        Self::await_account(self, slot, name)
    }

    #[inline]
    fn interest(&self) -> &InterestTables {
        &self.interest
    }

    fn set_peer(&mut self, slot: ConnSlot, peer: Option<Peer>) {
        let shard = self.mail.shard;
        if self.options.has_gateways()
            && self.router.directory.set(shard, (shard, slot), peer.clone())
        {
            self.mail.post_all(self.mail.others(), || ShardMessage::Peer(slot, peer.clone()));
        }
    }

    #[inline]
    fn update_total_interest(&mut self, key: InterestKey<'_>, change: i32, source: InterestSource) {
        Self::update_total_interest(self, key, change, source);
    }

    #[inline]
    fn next_connection_id(&self) -> u64 {
        self.shared.next_cid.fetch_add(1, Ordering::Relaxed)
    }

    #[inline]
    fn has_stopped(&self, kind: ListenerKind) -> bool {
        self.accepting.has_stopped(kind)
    }

    #[inline]
    fn close_socket(&mut self, socket: OwnedSocket) {
        Self::close_socket(self, socket);
    }

    #[inline]
    fn arm(&mut self, slot: ConnSlot) -> bool {
        Self::arm(self, slot)
    }
}
