//! The shard's implementation of [`GatewayContext`].

use std::time::Duration;

use base::ids::{AccountId, ConnSlot, ShardSet};
use conn::gateway::{GatewayContext, GatewayEvent, GatewayUrls, Gateways};
use ring::Token;
use routing::mailbox::GroupLists;
use routing::router::{InterestKey, Message};

use crate::{Engine, ShardEvent};

impl GatewayContext for Engine {
    #[inline]
    fn gateways(&self) -> &Gateways {
        &self.gateways
    }

    #[inline]
    fn gateways_mut(&mut self) -> &mut Gateways {
        &mut self.gateways
    }

    #[inline]
    fn emit_gateway(&self, event: GatewayEvent) {
        self.emit(ShardEvent::Gateway(event));
    }

    #[inline]
    fn emit_discovered(&mut self, urls: GatewayUrls) {
        self.emit_inbound(AccountId::SYSTEM, vec![urls], GatewayUrls::size, |engine, list| {
            engine.emit(ShardEvent::Gateway(GatewayEvent::Discovered(list)));
        });
    }

    #[inline]
    fn deliver_reply(&mut self, slot: ConnSlot, reply: &Message<'_>) -> ShardSet {
        let shards = self.deliver(self.links.token(slot), false, reply).shards;
        self.counters.routed_msgs += 1;
        self.backpressure.note_shards(shards);
        shards
    }

    fn post_reply(&mut self, slot: ConnSlot, shards: ShardSet, reply: &Message<'_>) {
        for shard in shards.iter() {
            self.mail.post_message(
                shard,
                self.links.token(slot),
                None,
                reply,
                GroupLists::default(),
            );
        }
        self.backpressure.note_shards(shards);
        self.pause_if_slow(slot);
    }

    #[inline]
    fn propagate_gateway_interest(&mut self, slot: ConnSlot, key: InterestKey<'_>, change: i32) {
        Self::propagate_gateway_interest(self, slot, key, change);
    }

    #[inline]
    fn schedule_ping(&mut self, token: Token, after: Duration) {
        Self::schedule_ping(self, token, after);
    }

    #[inline]
    fn pong(&mut self, slot: ConnSlot) {
        Self::pong(self, slot);
    }
}
