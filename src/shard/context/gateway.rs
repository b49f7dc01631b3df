//! The shard's implementation of [`GatewayContext`].

use std::time::Duration;

use ring::Token;

use crate::base::ids::{AccountId, ConnSlot, ShardSet};
use crate::conn::gateway::{GatewayContext, GatewayEvent, GatewayUrls, Gateways};
use crate::routing::mailbox::Side;
use crate::routing::router::{InterestKey, Message};
use crate::shard::{Engine, ShardEvent};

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
    fn registered_routes(&self) -> &[ConnSlot] {
        self.routes.registered()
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

    #[inline]
    fn post_interest(&mut self, side: Side, key: InterestKey<'_>, weight: u32) {
        Self::post_interest(self, side, key, weight);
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
