//! What gateways need from their shard.

use std::time::Duration;

use base::ids::{ConnSlot, ShardSet};
use ring::Token;
use routing::router::{InterestKey, Message};

use super::event::{GatewayEvent, GatewayUrls};
use super::state::Gateways;
use crate::peer::PeerContext;

/// What gateways need from their shard.
pub trait GatewayContext: PeerContext {
    /// The per-shard state.
    fn gateways(&self) -> &Gateways;

    /// The per-shard state.
    fn gateways_mut(&mut self) -> &mut Gateways;

    /// Sends an event to the control plane.
    fn emit_gateway(&self, event: GatewayEvent);

    /// Sends gateway URLs to the control plane through its bounded queue.
    fn emit_discovered(&mut self, urls: GatewayUrls);

    /// Delivers a reply whose gateway prefix was removed. Returns the shards that it was sent to.
    fn deliver_reply(&mut self, slot: ConnSlot, reply: &Message<'_>) -> ShardSet;

    /// Posts a connection's reply to other shards, regardless of their interest.
    fn post_reply(&mut self, slot: ConnSlot, shards: ShardSet, reply: &Message<'_>);

    /// Propagates an interest change of an outbound gateway to other shards and to leaf nodes.
    fn propagate_gateway_interest(&mut self, slot: ConnSlot, key: InterestKey<'_>, change: i32);

    /// Schedules the next keepalive PING.
    fn schedule_ping(&mut self, token: Token, after: Duration);

    /// Sends PONG without a barrier.
    fn pong(&mut self, slot: ConnSlot);
}
