//! Disconnects: wills, redelivery of unacknowledged messages, and removal of clean sessions.

use crate::base::ids::{AccountId, ConnSlot};
use crate::proto::mqtt::record::{Consumer, Record};

use super::authorize::authorize_will;
use super::context::MqttContext;
use super::jetstream::{ack_delivery, request_api};
use super::publish::publish_will;
use super::state::Disconnected;

/// Detaches the session from a closing connection. A close can happen during a publish, so
/// everything that publishes is left to [`finish_disconnects`].
pub(crate) fn detach_session(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(client) = ctx.sessions_mut().get_mut(slot) else { return };
    let (account, Some(mut mqtt)) = (client.account, client.state.take_mqtt()) else { return };
    let (key, token) = ((account, mqtt.hash.clone()), ctx.links().token(slot));
    let held_session = ctx.state().sessions.get(&key) == Some(&token);
    if held_session {
        ctx.state_mut().sessions.remove(&key);
    }
    // A connection that was never accepted needs no cleanup.
    let Some(link) = ctx.links_mut().at_mut(slot).and_then(|link| link.mqtt.take()) else { return };
    mqtt.will = mqtt.will.take().and_then(|will| authorize_will(ctx, slot, will));
    let acks = link.acks().map(Into::into).collect();
    if !mqtt.record.is_clean {
        ctx.state_mut().keep_ids(key, link);
    }
    ctx.state_mut().disconnected.push(Disconnected { account, mqtt, acks, held_session });
}

/// Publishes the wills and cleans up the sessions of the clients that disconnected in this turn.
pub(crate) fn finish_disconnects(ctx: &mut impl MqttContext) {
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
