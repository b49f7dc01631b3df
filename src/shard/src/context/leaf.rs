//! The shard's implementation of [`LeafContext`].

use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use auth::Identity;
use base::ids::{AccountId, ConnSlot};
use conn::Parts;
use conn::leaf::{HubEvent, LeafContext, Leafs, Registry};
use conn::peer::InterestTables;
use ring::Token;
use routing::router::InterestKey;
use transport::tls::Tls;
use transport::websocket::upgrade::{ClientHandshake, Key};

use super::parts;
use crate::{Engine, ShardEvent};

impl LeafContext for Engine {
    #[inline]
    fn leafs(&self) -> &Leafs {
        &self.leafs
    }

    #[inline]
    fn leafs_mut(&mut self) -> &mut Leafs {
        &mut self.leafs
    }

    #[inline]
    fn split_leafs(&mut self) -> (&mut Leafs, &mut InterestTables, Parts<'_>) {
        (&mut self.leafs, &mut self.interest, parts!(self))
    }

    fn leaf_registry(&self) -> MutexGuard<'_, Registry> {
        self.shared.leafs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    fn emit_hub(&self, index: usize, event: HubEvent) {
        self.emit(ShardEvent::Hub { index, event });
    }

    fn on_hub_accepted(&self) {
        self.jetstream_host.on_hub_accepted();
    }

    #[inline]
    fn leaf_count_mut(&mut self, account: AccountId) -> &mut u64 {
        &mut self.account_counters.of(account).leafs
    }

    #[inline]
    fn note_connected(&mut self, slot: ConnSlot) {
        self.note_leaf_connected(slot);
    }

    #[inline]
    fn count_connection(&mut self) {
        self.shared.clients.fetch_add(1, Ordering::Relaxed);
        self.counters.total_connections += 1;
    }

    #[inline]
    fn set_leaf_interest(&mut self, slot: ConnSlot, key: InterestKey<'_>, weight: u32) -> u32 {
        let before = Self::set_leaf_interest(self, slot, key, weight);
        if weight == 0 {
            self.end_abandoned_pulls(key);
        }
        before
    }

    #[inline]
    fn propagate_leaf_interest(&mut self, cluster: u32, key: InterestKey<'_>, change: i32) {
        Self::propagate_leaf_interest(self, cluster, key, change);
    }

    #[inline]
    fn open_session(&mut self, slot: ConnSlot, identity: Identity) {
        Self::open_session(self, slot, identity);
    }

    #[inline]
    fn tls_session(&self, slot: ConnSlot) -> Option<&Tls> {
        Self::tls_session(self, slot)
    }

    #[inline]
    fn request_upgrade(&mut self, slot: ConnSlot, handshake: &ClientHandshake, key: &Key) {
        Self::request_upgrade(self, slot, handshake, key);
    }

    #[inline]
    fn schedule_first_ping(&mut self, token: Token, interval: Duration) {
        Self::schedule_first_ping(self, token, interval);
    }
}
