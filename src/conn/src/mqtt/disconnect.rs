//! Disconnects: wills, redelivery of unacknowledged messages, and removal of clean sessions.

use base::ids::{AccountId, ConnSlot};
use proto::mqtt::record::{Consumer, Record};
use routing::router::Message;

use super::authorize::authorize_will;
use super::context::MqttContext;
use super::jetstream::{ack_delivery, request_api};
use super::publish::publish_will;
use super::state::Disconnected;

/// Detaches the session from a closing connection. A close can happen during a publish, so
/// everything that publishes is left to [`finish_disconnects`].
pub fn detach_session(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(client) = ctx.sessions_mut().get_mut(slot) else { return };
    let (account, Some(mut mqtt)) = (client.account, client.state.take_mqtt()) else { return };
    let link = ctx.links_mut().at_mut(slot).and_then(|link| link.kind.take_mqtt());
    let acks = link.as_ref().map(|link| link.acks().map(Into::into).collect());
    let key = (account, mqtt.hash.clone());
    // One lock, so that a successor on another shard finds either this holder or its packet ids.
    let mut registry = ctx.registry();
    let held_session = registry.release(&key, ctx.conn_id(slot));
    if let Some(link) = link.filter(|_| !mqtt.record.is_clean) {
        registry.keep_ids(&key, link);
    }
    drop(registry);
    // A connection that was never accepted needs no cleanup.
    let Some(acks) = acks else { return };
    mqtt.will = mqtt.will.take().and_then(|will| authorize_will(ctx, slot, will));
    ctx.state_mut().disconnected.push(Disconnected { account, mqtt, acks, held_session });
}

/// Publishes the wills and cleans up the sessions of the clients that disconnected in this turn.
pub fn finish_disconnects(ctx: &mut impl MqttContext) {
    for Disconnected { account, mut mqtt, acks, held_session } in
        std::mem::take(&mut ctx.state_mut().disconnected)
    {
        if let Some(will) = mqtt.will.take() {
            publish_will(ctx, account, &will);
        }
        for ack in acks {
            // Redeliver on reconnect without waiting for `ack_wait`.
            ack_delivery(ctx, account, &ack, b"-NAK");
        }
        if held_session && mqtt.record.is_clean {
            remove_consumers(ctx, account, &mqtt.record);
            let body = format!("{{\"seq\":{},\"no_erase\":true}}", mqtt.record_seq);
            request_api(ctx, account, "STREAM.MSG.DELETE.$MQTT_sess", None, &body);
        }
    }
}

/// Returns a stored message to its consumer if the client disconnected while the message was
/// crossing shards. It would otherwise be redelivered only after `ack_wait`.
pub fn on_undelivered(ctx: &mut impl MqttContext, message: &Message<'_>) {
    // With interest left, the consumer would redeliver it at once, in a loop.
    if message.subject.starts_with(b"$MQTT.")
        && let (_, Some(ack)) = message.subject.delivered_as(message.reply)
        && !ctx.router().has_subscription_to(message.account, message.subject, None)
    {
        ack_delivery(ctx, message.account, ack, b"-NAK");
    }
}

/// Deletes the consumers of a discarded session.
pub(super) fn remove_consumers(ctx: &mut impl MqttContext, account: AccountId, record: &Record) {
    for consumer in record.consumers.values() {
        remove_consumer(ctx, account, "$MQTT_msgs", consumer);
    }
    if let Some(releases) = &record.releases {
        remove_consumer(ctx, account, "$MQTT_out", releases);
    }
}

pub(super) fn remove_consumer(
    ctx: &mut impl MqttContext,
    account: AccountId,
    stream: &str,
    it: &Consumer,
) {
    let call = format!("CONSUMER.DELETE.{stream}.{}", it.durable_name);
    request_api(ctx, account, &call, None, "");
}
