//! SUBSCRIBE and UNSUBSCRIBE.
//!
//! Each topic filter is a core subscription for QoS 0 messages. With QoS 1 or 2 it also has a
//! durable push consumer on `$MQTT_msgs`, with a deliver subject private to the session.

use std::collections::btree_map::Entry;

use base::ids::{AccountId, ConnSlot};
use proto::mqtt::record::Consumer;
use proto::mqtt::{self, Filters, Qos, topic};
use routing::router::InterestKey;
use routing::router::mqtt::{STORED, Source, is_wide};
use serde_json::json;

use super::authorize::authorize_filter;
use super::barrier::send_after_barrier;
use super::connect::{await_responses, random_id, save_session};
use super::context::{MqttContext, account_at, mqtt_mut};
use super::disconnect::remove_consumer;
use super::jetstream::{Purpose, begin_request, request_api};
use super::retained::scan_retained;
use super::session::{Continuation, Mqtt};

pub(super) fn on_subscribe_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    id: u16,
    filters: Filters<'_>,
) {
    let (mut granted, mut requests) = (Vec::new(), 0);
    for (filter, qos) in filters {
        ctx.spend_change();
        granted.push(subscribe_to_topic(ctx, slot, filter, qos, &mut requests));
    }
    let mut packet = Vec::new();
    mqtt::suback(&mut packet, id, Some(&granted));
    finish_change(ctx, slot, requests, packet);
}

/// Sends SUBACK or UNSUBACK, after persisting the session if necessary.
fn finish_change(ctx: &mut impl MqttContext, slot: ConnSlot, requests: u32, packet: Vec<u8>) {
    let Some(client) = ctx.sessions().get(slot) else { return };
    let account = client.account;
    let is_transient = client.state.mqtt().is_some_and(|mqtt| mqtt.record.is_clean);
    if is_transient && requests == 0 {
        return send_after_barrier(ctx, slot, packet);
    }
    await_responses(ctx, slot, requests + 1, Continuation::Send(packet));
    save_session(ctx, slot, account);
}

/// Adds a topic filter. Returns the granted QoS, or `None` if it is rejected. Adds the number of
/// JetStream requests sent to `requests`.
fn subscribe_to_topic(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    filter: &str,
    qos: Qos,
    requests: &mut u32,
) -> Option<Qos> {
    let subject = topic::filter(filter).ok().filter(|subject| !subject.starts_with("$MQTT"))?;
    let account = account_at(ctx, slot)?;
    if !authorize_filter(ctx, slot, &subject) {
        return None;
    }
    let is_downgraded = ctx.options().mqtt.as_ref().is_some_and(|rules| rules.downgrades_qos2);
    let qos = if is_downgraded { qos.min(Qos::AtLeastOnce) } else { qos };
    let mqtt = mqtt_mut(ctx, slot)?;
    let before = mqtt.record.filters.insert(subject.clone(), qos.bits());
    if before != Some(qos.bits()) {
        if let Some(before) = before.and_then(Qos::from_bits) {
            remove_subscriptions(ctx, slot, &subject, before);
        }
        if qos > Qos::AtMostOnce {
            *requests += create_consumers(ctx, slot, account, &subject, qos);
        } else {
            drop_consumers(ctx, slot, account, &subject);
        }
        add_subscriptions(ctx, slot, account, &subject, qos);
    }
    scan_retained(ctx, slot, &subject, qos);
    Some(qos)
}

/// Subscribes to the subjects of a filter and the deliver subjects of its consumers.
fn add_subscriptions(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    account: AccountId,
    filter: &str,
    qos: Qos,
) {
    for (source, subject) in subscriptions_of(ctx, slot, filter) {
        let Ok(key) = InterestKey::plain(account, subject.as_bytes()) else { continue };
        ctx.subscribe_client(slot, key, &source.sid(qos, &subject));
    }
}

fn remove_subscriptions(ctx: &mut impl MqttContext, slot: ConnSlot, filter: &str, qos: Qos) {
    for (source, subject) in subscriptions_of(ctx, slot, filter) {
        if let Some(id) = ctx.find_subscription(slot, &source.sid(qos, &subject)) {
            ctx.end_subscription(slot, id);
        }
    }
}

/// The core subscriptions that a filter needs.
fn subscriptions_of(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    filter: &str,
) -> Vec<(Source, String)> {
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return Vec::new() };
    let own = subjects(filter).map(|subject| (Source::Publishers, subject.to_owned()));
    let consumers = keys(filter).filter_map(|key| mqtt.record.consumers.get(&key));
    let stream = if is_wide(filter.as_bytes()) { Source::WideStream } else { Source::Stream };
    let sent = consumers.map(|consumer| (stream, consumer.deliver_subject.clone()));
    own.chain(sent).collect()
}

/// Creates the missing consumers of a filter. Returns the number of requests sent.
fn create_consumers(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    account: AccountId,
    filter: &str,
    qos: Qos,
) -> u32 {
    let mut requests = 0;
    let Some(hash) = mqtt_mut(ctx, slot).map(|mqtt| mqtt.hash.clone()) else { return 0 };
    for (key, subject) in keys(filter).zip(subjects(filter)) {
        let (name, target) = (random_id(ctx), random_id(ctx));
        let consumer = Consumer {
            durable_name: format!("{hash}_{name}"),
            filter_subject: format!("{STORED}{subject}"),
            deliver_subject: format!("$MQTT.sub.{target}"),
            ..consumer_defaults(ctx)
        };
        let Some(mqtt) = mqtt_mut(ctx, slot) else { return requests };
        if let Entry::Vacant(entry) = mqtt.record.consumers.entry(key) {
            entry.insert(consumer.clone());
            create_consumer(ctx, Some(slot), account, "$MQTT_msgs", &consumer);
            requests += 1;
        }
    }
    let needs_releases = |it: &Mqtt| it.record.releases.is_none();
    if qos == Qos::ExactlyOnce && mqtt_mut(ctx, slot).is_some_and(|it| needs_releases(it)) {
        let consumer = Consumer {
            durable_name: format!("$MQTT_PUBREL_{hash}"),
            filter_subject: format!("$MQTT.out.pubrel.{hash}"),
            deliver_subject: format!("$MQTT.deliver.pubrel.{hash}"),
            ..consumer_defaults(ctx)
        };
        create_consumer(ctx, Some(slot), account, "$MQTT_out", &consumer);
        requests += 1;
        if let Some(mqtt) = mqtt_mut(ctx, slot) {
            mqtt.record.releases = Some(consumer);
        }
        subscribe_pubrel(ctx, slot, account);
    }
    requests
}

/// The configuration common to all MQTT consumers.
fn consumer_defaults(ctx: &impl MqttContext) -> Consumer {
    let Some(rules) = &ctx.options().mqtt else { return Consumer::default() };
    let nanos = |time: std::time::Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    Consumer {
        deliver_policy: "new".into(),
        ack_policy: "explicit".into(),
        replay_policy: "instant".into(),
        ack_wait: nanos(rules.ack_wait),
        max_ack_pending: rules.max_ack_pending,
        inactive_threshold: nanos(rules.consumer_inactive_threshold),
        is_in_memory: rules.keeps_consumers_in_memory,
        ..Consumer::default()
    }
}

/// Creates a consumer. With a `slot`, the response counts towards that session's pending step.
fn create_consumer(
    ctx: &mut impl MqttContext,
    slot: Option<ConnSlot>,
    account: AccountId,
    stream: &str,
    consumer: &Consumer,
) {
    let reply = slot.map(|slot| begin_request(ctx, slot, Purpose::Step, 0));
    let call = format!("CONSUMER.DURABLE.CREATE.{stream}.{}", consumer.durable_name);
    let body = json!({ "stream_name": stream, "config": consumer }).to_string();
    request_api(ctx, account, &call, reply.as_deref(), &body);
}

fn subscribe_pubrel(ctx: &mut impl MqttContext, slot: ConnSlot, account: AccountId) {
    let releases = mqtt_mut(ctx, slot).and_then(|mqtt| mqtt.record.releases.as_ref());
    let Some(subject) = releases.map(|it| it.deliver_subject.clone()) else { return };
    let Ok(key) = InterestKey::plain(account, subject.as_bytes()) else { return };
    ctx.subscribe_client(slot, key, &Source::Releases.sid(Qos::default(), &subject));
}

/// Restores the subscriptions of a resumed session, authorizing each again.
pub(super) fn restore_subscriptions(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(client) = ctx.sessions().get(slot) else { return };
    let account = client.account;
    let Some(mqtt) = client.state.mqtt() else { return };
    let record = mqtt.record.clone();
    for (filter, qos) in &record.filters {
        let is_allowed = authorize_filter(ctx, slot, filter);
        if let Some(qos) = Qos::from_bits(*qos).filter(|_| is_allowed) {
            add_subscriptions(ctx, slot, account, filter, qos);
        }
    }
    subscribe_pubrel(ctx, slot, account);
    // These consumers may have expired while the client was offline.
    let is_transient = |consumer: &&Consumer| consumer.inactive_threshold > 0;
    for consumer in record.consumers.values().filter(is_transient) {
        create_consumer(ctx, None, account, "$MQTT_msgs", consumer);
    }
    if let Some(releases) = record.releases.as_ref().filter(is_transient) {
        create_consumer(ctx, None, account, "$MQTT_out", releases);
    }
}

pub(super) fn on_unsubscribe_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    id: u16,
    filters: Filters<'_>,
) {
    let Some(account) = account_at(ctx, slot) else { return };
    for (filter, _) in filters {
        ctx.spend_change();
        let Ok(subject) = topic::filter(filter) else { continue };
        let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
        let Some(qos) = mqtt.record.filters.remove(&subject) else { continue };
        subjects(&subject).for_each(|scanned| mqtt.retained.cancel(&subject, scanned));
        remove_subscriptions(ctx, slot, &subject, Qos::from_bits(qos).unwrap_or_default());
        drop_consumers(ctx, slot, account, &subject);
    }
    let mut packet = Vec::new();
    mqtt::suback(&mut packet, id, None);
    finish_change(ctx, slot, 0, packet);
}

/// Removes the consumers of a filter.
fn drop_consumers(ctx: &mut impl MqttContext, slot: ConnSlot, account: AccountId, filter: &str) {
    for key in keys(filter) {
        let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
        let Some(consumer) = mqtt.record.consumers.remove(&key) else { continue };
        remove_consumer(ctx, account, "$MQTT_msgs", &consumer);
    }
}

/// The subjects that a filter covers: `a/#` also matches `a`.
pub(super) fn subjects(filter: &str) -> impl Iterator<Item = &str> {
    std::iter::once(filter).chain(filter.strip_suffix(".>"))
}

/// The keys of those subjects' consumers in the session record.
fn keys(filter: &str) -> impl Iterator<Item = String> {
    let parent = filter.strip_suffix(".>").map(|parent| format!("{parent} fwc"));
    std::iter::once(filter.to_owned()).chain(parent)
}
