//! The end of a connection: others get the client's will, and streams learn which messages it has not acknowledged.

use crate::base::ids::{AccountId, ConnSlot};
use crate::proto::mqtt::record::{Consumer, Record};

use super::authorize::authorize_will;
use super::context::MqttContext;
use super::jetstream::{acknowledge_to, ask_api};
use super::publish::publish_will;
use super::state::Left;

/// A client's connection ends.
pub(crate) fn detach_session(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(client) = ctx.sessions_mut().client_mut(slot) else { return };
    let (account, Some(mut mqtt)) = (client.account, client.state.take_mqtt()) else { return };
    let (key, token) = ((account, mqtt.hash.clone()), ctx.links().token(slot));
    let is_last = ctx.state().sessions.get(&key) == Some(&token);
    if is_last {
        ctx.state_mut().sessions.remove(&key);
    }
    // Without it the client was never let in.
    let Some(link) = ctx.links_mut().at_mut(slot).and_then(|link| link.mqtt.take()) else { return };
    mqtt.will = mqtt.will.take().and_then(|will| authorize_will(ctx, slot, will));
    let acks = link.acks().map(Into::into).collect();
    if !mqtt.record.is_clean {
        ctx.state_mut().keep_ids(key, link);
    }
    ctx.state_mut().left.push(Left { account, mqtt, acks, is_last });
}

/// Ends the sessions of clients that have gone in this turn, as far as they end.
pub(crate) fn finish_disconnects(ctx: &mut impl MqttContext) {
    for Left { account, mut mqtt, acks, is_last } in std::mem::take(&mut ctx.state_mut().left) {
        if let Some(will) = mqtt.will.take() {
            publish_will(ctx, account, &will);
        }
        for ack in acks {
            // So the client gets it at once when it comes back.
            acknowledge_to(ctx, account, &ack, b"-NAK");
        }
        if is_last && mqtt.record.is_clean {
            remove_consumers(ctx, account, &mqtt.record);
            let body = format!("{{\"seq\":{},\"no_erase\":true}}", mqtt.saved_at);
            ask_api(ctx, account, "STREAM.MSG.DELETE.$MQTT_sess", None, &body);
        }
    }
}

/// Removes the consumers of a session that is over.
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
    ask_api(ctx, account, &call, None, "");
}
