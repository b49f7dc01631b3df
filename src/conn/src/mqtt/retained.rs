//! Delivery of retained messages to new subscriptions, one stream read at a time.

use std::time::Duration;

use base::ids::ConnSlot;
use proto::headers;
use proto::mqtt::{PublishHead, Qos, topic};
use routing::router::mqtt::{FLAGS_HEADER, RETAINED, is_wide};
use serde_json::json;

use super::authorize::is_revoked;
use super::context::{MqttContext, account_at, mqtt_mut};
use super::jetstream::{Purpose, Reply, Stored, begin_request, publish_with_headers, request_api};
use super::scans::RetainedScan;
use super::subscribe::subjects;
use crate::Timer;

/// The delay before the next read for a slow consumer.
const BACKOFF: Duration = Duration::from_millis(5);
/// The configured user that published a retained message.
pub(super) const SOURCE_HEADER: &str = "Nmqtt-RSource";
/// The server that accepted it.
pub(super) const ORIGIN_HEADER: &str = "Nmqtt-ROrigin";

/// Queues a scan of the retained messages that match a new subscription.
pub(super) fn scan_retained(ctx: &mut impl MqttContext, slot: ConnSlot, filter: &str, qos: Qos) {
    let until = ctx.now();
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    for subject in subjects(filter) {
        let scan =
            RetainedScan { filter: filter.into(), subject: subject.into(), qos, next: 1, until };
        mqtt.retained.push(scan);
    }
}

/// Follows the purge of a retained message with an empty one, because a purge does not reach the
/// streams that source `$MQTT_rmsgs`. A stream that does not allow TTLs rejects it.
pub(super) fn publish_tombstone(ctx: &mut impl MqttContext, slot: ConnSlot, subject: &str) {
    let Some(account) = account_at(ctx, slot) else { return };
    // It must not replace a message that another client has retained since the purge.
    let condition = ("Nats-Expected-Last-Subject-Sequence", "0");
    let headers = [(FLAGS_HEADER, "-1"), ("Nats-TTL", "1s"), condition];
    publish_with_headers(ctx, account, &format!("{RETAINED}{subject}"), None, &headers, b"");
}

/// Requests the next retained message. A pending SUBACK goes first, and then resumes the scans.
pub fn read_retained(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(account) = account_at(ctx, slot) else { return };
    let mqtt = mqtt_mut(ctx, slot).filter(|mqtt| !mqtt.reads_retained && mqtt.step.is_none());
    let Some(mqtt) = mqtt else { return };
    let Some(RetainedScan { subject, next, .. }) = mqtt.retained.current() else { return };
    let body = json!({ "seq": next, "next_by_subj": format!("{RETAINED}{subject}") });
    let is_slow = |link: &routing::outbound::Link| link.is_slow(account, &ctx.router().marks);
    if ctx.links().at(slot).is_some_and(is_slow) {
        let token = ctx.links().token(slot);
        return ctx.schedule(ctx.now() + BACKOFF, token, Timer::MqttRetained);
    }
    let reply = begin_request(ctx, slot, Purpose::Retained, 0);
    if let Some(mqtt) = mqtt_mut(ctx, slot) {
        mqtt.reads_retained = true;
    }
    request_api(ctx, account, "STREAM.MSG.GET.$MQTT_rmsgs", Some(&reply), &body.to_string());
}

/// Delivers a retained message or ends the scan, then continues.
pub(super) fn on_retained(ctx: &mut impl MqttContext, slot: ConnSlot, reply: &Reply) {
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    mqtt.reads_retained = false;
    let Some(scan) = mqtt.retained.current() else { return };
    match &reply.message {
        Some(message) if message.nanos() <= scan.until.nanos() => {
            scan.next = message.seq + 1;
            let is_reserved =
                message.subject.strip_prefix(RETAINED).is_some_and(|it| it.starts_with('$'));
            if !(is_reserved && is_wide(scan.subject.as_bytes())) {
                let qos = scan.qos;
                write_retained(ctx, slot, message, qos);
            }
        }
        _ => mqtt.retained.finish(),
    }
    read_retained(ctx, slot);
}

fn write_retained(ctx: &mut impl MqttContext, slot: ConnSlot, message: &Stored, max_qos: Qos) {
    let Some(subject) = message.subject.strip_prefix(RETAINED) else { return };
    let block = message.headers();
    if account_at(ctx, slot).is_none_or(|account| is_revoked(ctx, account, subject, &block)) {
        return;
    }
    let flags = headers::value(&block, FLAGS_HEADER.as_bytes()).and_then(|it| it.first());
    let qos = flags.and_then(|flags| Qos::from_bits(flags.wrapping_sub(b'0') >> 1 & 3));
    let rejects_qos2 = ctx.options().mqtt.as_ref().is_some_and(|rules| rules.rejects_qos2);
    if rejects_qos2 && qos == Some(Qos::ExactlyOnce) {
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
    let qos = qos.unwrap_or_default().min(max_qos);
    // Retained messages have no JetStream acknowledgement subject.
    let number = link.kind.mqtt_mut().filter(|_| qos > Qos::AtMostOnce).map(|it| it.number(b""));
    let id = match number {
        None => 0,
        Some(Some((id, _))) => id,
        Some(None) => return,
    };
    let head = PublishHead {
        topic: &name,
        qos,
        is_retained: true,
        is_duplicate: false,
        id,
        size: payload.len(),
    };
    link.queue.write(pool, head.len_max() + payload.len(), |out| {
        head.encode(out);
        out.extend_from_slice(&payload);
    });
    link.count_out(1, payload.len() as u64);
}
