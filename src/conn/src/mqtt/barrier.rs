//! Barriers between shards, which MQTT runs as steps of a session.
//!
//! Invariant: after SUBACK, UNSUBACK or PINGRESP, the client's earlier subscriptions are active on
//! every shard, and its earlier messages are queued for every local recipient.

use base::ids::{ConnSlot, ShardSet};

use super::connect::{await_responses, on_step, resume_if_unblocked};
use super::context::MqttContext;
use super::jetstream::Reply;
use super::retained::read_retained;
use super::session::Continuation;

/// Pauses a connection until these shards have processed everything that was posted to them.
pub(super) fn await_shards(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    shards: ShardSet,
    then: Continuation,
) {
    await_responses(ctx, slot, shards.len(), then);
    ctx.post_barrier(shards, ctx.links().token(slot));
}

/// Sends a packet once the other shards have processed the connection's operations.
pub(super) fn send_after_barrier(ctx: &mut impl MqttContext, slot: ConnSlot, packet: Vec<u8>) {
    let Some(publisher) = ctx.sessions_mut().publisher_mut(slot) else { return };
    let shards = std::mem::take(&mut publisher.touched_shards);
    if !shards.is_empty() {
        return await_shards(ctx, slot, shards, Continuation::Send(packet));
    }
    ctx.send(slot, |out| out.extend_from_slice(&packet));
    read_retained(ctx, slot);
}

/// Handles a shard's acknowledgement of a barrier.
pub fn on_barrier_done(ctx: &mut impl MqttContext, slot: ConnSlot) {
    on_step(ctx, slot, 0, &Reply::default());
    resume_if_unblocked(ctx, slot);
}
