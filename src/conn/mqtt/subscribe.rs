//! SUBSCRIBE and UNSUBSCRIBE.
//!
//! A filter is a subscription like any client's, for messages that arrive at most once. From QoS 1 on it is also a consumer of
//! the stream `$MQTT_msgs`, which sends to a subject that only this client listens to.

use std::collections::btree_map::Entry;

use serde_json::json;

use crate::base::ids::{AccountId, ConnSlot};
use crate::proto::mqtt::record::Consumer;
use crate::proto::mqtt::{self, Filters, Qos, topic};
use crate::routing::router::InterestKey;
use crate::routing::router::mqtt::{STORED, Source};

use super::authorize::authorize_filter;
use super::connect::{await_streams, random_text, save_session};
use super::context::{MqttContext, account_at, mqtt_mut};
use super::disconnect::remove_consumer;
use super::jetstream::{Purpose, ask_api, reply_for};
use super::retained::{read_retained, want_retained};
use super::session::{Mqtt, Then};

pub(super) fn on_subscribe_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    id: u16,
    filters: Filters<'_>,
) {
    let (mut granted, mut asked) = (Vec::new(), 0);
    for (filter, qos) in filters {
        ctx.spend_change();
        granted.push(subscribe_to_topic(ctx, slot, filter, qos, &mut asked));
    }
    let mut packet = Vec::new();
    mqtt::suback(&mut packet, id, Some(&granted));
    finish_change(ctx, slot, asked, packet);
}

/// Answers a change of a client's subscriptions, once that is written down where it has to be.
fn finish_change(ctx: &mut impl MqttContext, slot: ConnSlot, asked: u32, packet: Vec<u8>) {
    let Some(client) = ctx.sessions().client(slot) else { return };
    let account = client.account;
    let ends = client.state.mqtt().is_some_and(|mqtt| mqtt.record.is_clean);
    if ends && asked == 0 {
        ctx.write(slot, |out| out.extend_from_slice(&packet));
        return read_retained(ctx, slot);
    }
    await_streams(ctx, slot, asked + 1, Then::Say(packet));
    save_session(ctx, slot, account);
}

/// Subscribes a client to a filter. Returns the level that it gets, if it may have the messages. Adds to `asked` how many
/// answers of streams come.
fn subscribe_to_topic(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    filter: &str,
    qos: Qos,
    asked: &mut u32,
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
            stop_listening(ctx, slot, &subject, before);
        }
        if qos > Qos::AtMostOnce {
            *asked += make_consumers(ctx, slot, account, &subject, qos);
        } else {
            drop_consumers(ctx, slot, account, &subject);
        }
        listen_to(ctx, slot, account, &subject, qos);
    }
    want_retained(ctx, slot, &subject, qos);
    Some(qos)
}

/// Subscribes to what a filter means, and to what its consumers send.
fn listen_to(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    account: AccountId,
    filter: &str,
    qos: Qos,
) {
    for (source, subject) in listened(ctx, slot, filter) {
        let Ok(key) = InterestKey::plain(account, subject.as_bytes()) else { continue };
        ctx.subscribe_client(slot, key, &source.sid(qos, &subject));
    }
}

fn stop_listening(ctx: &mut impl MqttContext, slot: ConnSlot, filter: &str, qos: Qos) {
    for (source, subject) in listened(ctx, slot, filter) {
        if let Some(id) = ctx.find_subscription(slot, &source.sid(qos, &subject)) {
            ctx.end_subscription(slot, id);
        }
    }
}

/// The subjects that a client listens to for a filter.
fn listened(ctx: &mut impl MqttContext, slot: ConnSlot, filter: &str) -> Vec<(Source, String)> {
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return Vec::new() };
    let own = subjects(filter).map(|subject| (Source::Publishers, subject.to_owned()));
    let consumers = keys(filter).filter_map(|key| mqtt.record.consumers.get(&key));
    let sent = consumers.map(|consumer| (Source::Stream, consumer.deliver_subject.clone()));
    own.chain(sent).collect()
}

/// Makes the consumers of a filter that are not there. Returns how many answers come.
fn make_consumers(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    account: AccountId,
    filter: &str,
    qos: Qos,
) -> u32 {
    let mut asked = 0;
    let Some(hash) = mqtt_mut(ctx, slot).map(|mqtt| mqtt.hash.clone()) else { return 0 };
    for (key, subject) in keys(filter).zip(subjects(filter)) {
        let (name, target) = (random_text(ctx), random_text(ctx));
        let consumer = Consumer {
            durable_name: format!("{hash}_{name}"),
            filter_subject: format!("{STORED}{subject}"),
            deliver_subject: format!("$MQTT.sub.{target}"),
            ..usual_consumer(ctx)
        };
        let Some(mqtt) = mqtt_mut(ctx, slot) else { return asked };
        if let Entry::Vacant(place) = mqtt.record.consumers.entry(key) {
            place.insert(consumer.clone());
            make_consumer(ctx, Some(slot), account, "$MQTT_msgs", &consumer);
            asked += 1;
        }
    }
    let needs_releases = |it: &Mqtt| it.record.releases.is_none();
    if qos == Qos::ExactlyOnce && mqtt_mut(ctx, slot).is_some_and(|it| needs_releases(it)) {
        let consumer = Consumer {
            durable_name: format!("$MQTT_PUBREL_{hash}"),
            filter_subject: format!("$MQTT.out.pubrel.{hash}"),
            deliver_subject: format!("$MQTT.deliver.pubrel.{hash}"),
            ..usual_consumer(ctx)
        };
        make_consumer(ctx, Some(slot), account, "$MQTT_out", &consumer);
        asked += 1;
        if let Some(mqtt) = mqtt_mut(ctx, slot) {
            mqtt.record.releases = Some(consumer);
        }
        listen_to_releases(ctx, slot, account);
    }
    asked
}

/// The settings that all consumers have alike.
fn usual_consumer(ctx: &impl MqttContext) -> Consumer {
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

/// Asks for a consumer; the answer is for a client, if for one.
fn make_consumer(
    ctx: &mut impl MqttContext,
    slot: Option<ConnSlot>,
    account: AccountId,
    stream: &str,
    consumer: &Consumer,
) {
    let reply = slot.map(|slot| reply_for(ctx, slot, Purpose::Step, 0));
    let call = format!("CONSUMER.DURABLE.CREATE.{stream}.{}", consumer.durable_name);
    let body = json!({ "stream_name": stream, "config": consumer }).to_string();
    ask_api(ctx, account, &call, reply.as_deref(), &body);
}

fn listen_to_releases(ctx: &mut impl MqttContext, slot: ConnSlot, account: AccountId) {
    let releases = mqtt_mut(ctx, slot).and_then(|mqtt| mqtt.record.releases.as_ref());
    let Some(subject) = releases.map(|it| it.deliver_subject.clone()) else { return };
    let Ok(key) = InterestKey::plain(account, subject.as_bytes()) else { return };
    ctx.subscribe_client(slot, key, &Source::Releases.sid(Qos::default(), &subject));
}

/// A client is back: it gets what its session has asked for, and what has come meanwhile.
pub(super) fn restore_subscriptions(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(client) = ctx.sessions().client(slot) else { return };
    let account = client.account;
    let Some(mqtt) = client.state.mqtt() else { return };
    let record = mqtt.record.clone();
    for (filter, qos) in &record.filters {
        let may = authorize_filter(ctx, slot, filter);
        if let Some(qos) = Qos::from_bits(*qos).filter(|_| may) {
            listen_to(ctx, slot, account, filter, qos);
        }
    }
    listen_to_releases(ctx, slot, account);
    // They may have ended while the client was away.
    let ends = |consumer: &&Consumer| consumer.inactive_threshold > 0;
    for consumer in record.consumers.values().filter(ends) {
        make_consumer(ctx, None, account, "$MQTT_msgs", consumer);
    }
    if let Some(releases) = record.releases.as_ref().filter(ends) {
        make_consumer(ctx, None, account, "$MQTT_out", releases);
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
        mqtt.retained.iter_mut().filter(|it| *it.filter == *subject).for_each(|it| {
            // What is on its way from the stream is not for it any more.
            it.until = ring::Time::ZERO;
        });
        stop_listening(ctx, slot, &subject, Qos::from_bits(qos).unwrap_or_default());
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

/// The subjects that a filter means: `a/#` is also about `a`.
pub(super) fn subjects(filter: &str) -> impl Iterator<Item = &str> {
    std::iter::once(filter).chain(filter.strip_suffix(".>"))
}

/// The names of the consumers for these subjects in the record of a session.
fn keys(filter: &str) -> impl Iterator<Item = String> {
    let parent = filter.strip_suffix(".>").map(|parent| format!("{parent} fwc"));
    std::iter::once(filter.to_owned()).chain(parent)
}
