//! Messages that were there before a client subscribed: read from their stream one after the other.

use std::time::Duration;

use serde_json::json;

use crate::base::ids::ConnSlot;
use crate::conn::Timer;
use crate::proto::headers;
use crate::proto::mqtt::{PublishHead, Qos, topic};
use crate::routing::router::mqtt::{FLAGS_HEADER, RETAINED};

use super::authorize::is_revoked;
use super::context::{MqttContext, account_at, mqtt_mut};
use super::jetstream::{Purpose, Reply, Stored, ask_api, reply_for};
use super::session::Retained;
use super::subscribe::subjects;

/// How long a client rests that does not keep up.
const REST: Duration = Duration::from_millis(5);
/// The configured user that published a retained message.
pub(super) const SOURCE_HEADER: &str = "Nmqtt-RSource";
/// The server and shard that accepted it.
pub(super) const ORIGIN_HEADER: &str = "Nmqtt-ROrigin";

/// A client has subscribed: it wants the messages that are there.
pub(super) fn want_retained(ctx: &mut impl MqttContext, slot: ConnSlot, filter: &str, qos: Qos) {
    let until = ctx.now();
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    for subject in subjects(filter) {
        let wanted =
            Retained { filter: filter.into(), subject: subject.into(), qos, next: 1, until };
        // The first one is being read.
        match mqtt.retained.iter_mut().skip(1).find(|it| it.subject == wanted.subject) {
            Some(before) => *before = wanted,
            None => mqtt.retained.push_back(wanted),
        }
    }
}

/// Asks for the next message.
pub(crate) fn read_retained(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(client) = ctx.sessions().client(slot) else { return };
    let account = client.account;
    let Some(mqtt) = client.state.mqtt().filter(|mqtt| !mqtt.reads_retained) else { return };
    let Some(Retained { subject, next, .. }) = mqtt.retained.front() else { return };
    let body = json!({ "seq": next, "next_by_subj": format!("{RETAINED}{subject}") });
    let is_slow =
        |link: &crate::routing::outbound::Link| link.is_slow(account, &ctx.router().marks);
    if ctx.links().at(slot).is_some_and(is_slow) {
        let token = ctx.links().token(slot);
        return ctx.schedule(ctx.now() + REST, token, Timer::ReadRetained);
    }
    let reply = reply_for(ctx, slot, Purpose::Retained, 0);
    if let Some(mqtt) = mqtt_mut(ctx, slot) {
        mqtt.reads_retained = true;
    }
    ask_api(ctx, account, "STREAM.MSG.GET.$MQTT_rmsgs", Some(&reply), &body.to_string());
}

/// A message came, or there are no more.
pub(super) fn on_retained(ctx: &mut impl MqttContext, slot: ConnSlot, reply: &Reply) {
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    mqtt.reads_retained = false;
    let Some(wanted) = mqtt.retained.front_mut() else { return };
    match &reply.message {
        Some(message) if message.nanos() <= wanted.until.nanos() => {
            wanted.next = message.seq + 1;
            let qos = wanted.qos;
            write_retained(ctx, slot, message, qos);
        }
        _ => drop(mqtt.retained.pop_front()),
    }
    read_retained(ctx, slot);
}

fn write_retained(ctx: &mut impl MqttContext, slot: ConnSlot, message: &Stored, most: Qos) {
    let Some(subject) = message.subject.strip_prefix(RETAINED) else { return };
    let block = message.headers();
    if account_at(ctx, slot).is_none_or(|account| is_revoked(ctx, account, subject, &block)) {
        return;
    }
    let Some((link, pool)) = ctx.links_mut().writer(slot) else { return };
    let permissions = link.guard.as_ref().map(|guard| guard.permissions());
    if permissions.is_some_and(|it| !it.may_subscribe(subject.as_bytes(), None)) {
        return;
    }
    let (payload, mut name) = (message.payload(), Vec::new());
    if payload.is_empty() || !topic::write(subject.as_bytes(), &mut name) {
        return;
    }
    let flags = headers::value(&block, FLAGS_HEADER.as_bytes()).and_then(|it| it.first());
    let qos = flags.and_then(|flags| Qos::from_bits(flags.wrapping_sub(b'0') >> 1 & 3));
    let qos = qos.unwrap_or_default().min(most);
    // No stream waits for its acknowledgement.
    let number = link.mqtt.as_mut().filter(|_| qos > Qos::AtMostOnce).map(|it| it.number(b""));
    let id = match number {
        None => 0,
        Some(Some((id, _))) => id,
        Some(None) => return,
    };
    let head = PublishHead {
        topic: &name,
        qos,
        is_retained: true,
        is_repeated: false,
        id,
        size: payload.len(),
    };
    link.queue.write(pool, head.len_max() + payload.len(), |out| {
        head.encode(out);
        out.extend_from_slice(&payload);
    });
    link.count_out(1, payload.len() as u64);
}
