//! SUBSCRIBE and UNSUBSCRIBE.
//!
//! A filter is a subscription like any client's, for messages that arrive at most once. From QoS 1 on it is also a consumer of
//! the stream `$MQTT_msgs`, which sends to a subject that only this client listens to.

use std::collections::btree_map::Entry;

use serde_json::json;

use crate::base::ids::{AccountId, ConnSlot};
use crate::base::subject;
use crate::conn::mqtt::Then;
use crate::proto::encode::Violation;
use crate::proto::mqtt::record::Consumer;
use crate::proto::mqtt::{self, Filters, Qos, topic};
use crate::routing::router::InterestKey;
use crate::routing::router::mqtt::{STORED, Source};
use crate::shard::Engine;

use super::ask::Purpose;

impl Engine {
    pub(super) fn on_subscribe_packet(&mut self, slot: ConnSlot, id: u16, filters: Filters<'_>) {
        let (mut granted, mut asked) = (Vec::new(), 0);
        for (filter, qos) in filters {
            self.budget.spend_change();
            granted.push(self.subscribe_to_topic(slot, filter, qos, &mut asked));
        }
        let mut packet = Vec::new();
        mqtt::suback(&mut packet, id, Some(&granted));
        self.finish_change(slot, asked, packet);
    }

    /// Answers a change of a client's subscriptions, once that is written down where it has to be.
    fn finish_change(&mut self, slot: ConnSlot, asked: u32, packet: Vec<u8>) {
        let Some(client) = self.sessions.client(slot) else { return };
        let account = client.account;
        let ends = client.state.mqtt().is_some_and(|mqtt| mqtt.record.is_clean);
        if ends && asked == 0 {
            self.write(slot, |out| out.extend_from_slice(&packet));
            return self.read_retained(slot);
        }
        self.await_streams(slot, asked + 1, Then::Say(packet));
        self.save_session(slot, account);
    }

    /// Subscribes a client to a filter. Returns the level that it gets, if it may have the messages. Adds to `asked` how many
    /// answers of streams come.
    fn subscribe_to_topic(
        &mut self,
        slot: ConnSlot,
        filter: &str,
        qos: Qos,
        asked: &mut u32,
    ) -> Option<Qos> {
        let subject = topic::filter(filter).ok().filter(|subject| !subject.starts_with("$MQTT"))?;
        let account = self.account_at(slot)?;
        if !self.authorize_filter(slot, &subject) {
            return None;
        }
        let is_downgraded = self.options.mqtt.as_ref().is_some_and(|rules| rules.downgrades_qos2);
        let qos = if is_downgraded { qos.min(Qos::AtLeastOnce) } else { qos };
        let mqtt = self.mqtt_mut(slot)?;
        let before = mqtt.record.filters.insert(subject.clone(), qos.bits());
        if before != Some(qos.bits()) {
            if let Some(before) = before.and_then(Qos::from_bits) {
                self.stop_listening(slot, &subject, before);
            }
            if qos > Qos::AtMostOnce {
                *asked += self.make_consumers(slot, account, &subject, qos);
            } else {
                self.drop_consumers(slot, account, &subject);
            }
            self.listen_to(slot, account, &subject, qos);
        }
        self.want_retained(slot, &subject, qos);
        Some(qos)
    }

    /// Checks a new or restored subscription against the client's limits and permissions.
    fn authorize_filter(&mut self, slot: ConnSlot, filter: &str) -> bool {
        if self.sessions.client(slot).is_none_or(|client| self.has_all_subscriptions(client)) {
            self.log_subscription_limit(slot);
            return false;
        }
        let most = self.options.limits.max_sub_tokens;
        if most > 0 && subject::token_count(filter.as_bytes()) > most {
            self.log_violation(slot, Violation::TooManyTokens(filter.as_bytes()), b"");
            return false;
        }
        for subject in subjects(filter).map(str::as_bytes) {
            if !self.may_subscribe(slot, subject, None) {
                self.log_violation(slot, Violation::Subscription { subject, queue: None }, b"");
                return false;
            }
        }
        true
    }

    /// Subscribes to what a filter means, and to what its consumers send.
    fn listen_to(&mut self, slot: ConnSlot, account: AccountId, filter: &str, qos: Qos) {
        for (source, subject) in self.listened(slot, filter) {
            let Ok(key) = InterestKey::plain(account, subject.as_bytes()) else { continue };
            self.subscribe_client(slot, key, &source.sid(qos, &subject));
        }
    }

    fn stop_listening(&mut self, slot: ConnSlot, filter: &str, qos: Qos) {
        for (source, subject) in self.listened(slot, filter) {
            if let Some(id) = self.find_subscription(slot, &source.sid(qos, &subject)) {
                self.end_subscription(slot, id);
            }
        }
    }

    /// The subjects that a client listens to for a filter.
    fn listened(&mut self, slot: ConnSlot, filter: &str) -> Vec<(Source, String)> {
        let Some(mqtt) = self.mqtt_mut(slot) else { return Vec::new() };
        let own = subjects(filter).map(|subject| (Source::Publishers, subject.to_owned()));
        let consumers = keys(filter).filter_map(|key| mqtt.record.consumers.get(&key));
        let sent = consumers.map(|consumer| (Source::Stream, consumer.deliver_subject.clone()));
        own.chain(sent).collect()
    }

    /// Makes the consumers of a filter that are not there. Returns how many answers come.
    fn make_consumers(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
        filter: &str,
        qos: Qos,
    ) -> u32 {
        let mut asked = 0;
        let Some(hash) = self.mqtt_mut(slot).map(|mqtt| mqtt.hash.clone()) else { return 0 };
        for (key, subject) in keys(filter).zip(subjects(filter)) {
            let (name, target) = (self.random_text(), self.random_text());
            let consumer = Consumer {
                durable_name: format!("{hash}_{name}"),
                filter_subject: format!("{STORED}{subject}"),
                deliver_subject: format!("$MQTT.sub.{target}"),
                ..self.usual_consumer()
            };
            let Some(mqtt) = self.mqtt_mut(slot) else { return asked };
            if let Entry::Vacant(place) = mqtt.record.consumers.entry(key) {
                place.insert(consumer.clone());
                self.make_consumer(Some(slot), account, "$MQTT_msgs", &consumer);
                asked += 1;
            }
        }
        let needs_releases = |it: &crate::conn::Mqtt| it.record.releases.is_none();
        if qos == Qos::ExactlyOnce && self.mqtt_mut(slot).is_some_and(|it| needs_releases(it)) {
            let consumer = Consumer {
                durable_name: format!("$MQTT_PUBREL_{hash}"),
                filter_subject: format!("$MQTT.out.pubrel.{hash}"),
                deliver_subject: format!("$MQTT.deliver.pubrel.{hash}"),
                ..self.usual_consumer()
            };
            self.make_consumer(Some(slot), account, "$MQTT_out", &consumer);
            asked += 1;
            if let Some(mqtt) = self.mqtt_mut(slot) {
                mqtt.record.releases = Some(consumer);
            }
            self.listen_to_releases(slot, account);
        }
        asked
    }

    /// The settings that all consumers have alike.
    fn usual_consumer(&self) -> Consumer {
        let Some(rules) = &self.options.mqtt else { return Consumer::default() };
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
        &mut self,
        slot: Option<ConnSlot>,
        account: AccountId,
        stream: &str,
        consumer: &Consumer,
    ) {
        let reply = slot.map(|slot| self.reply_for(slot, Purpose::Step, 0));
        let call = format!("CONSUMER.DURABLE.CREATE.{stream}.{}", consumer.durable_name);
        let body = json!({ "stream_name": stream, "config": consumer }).to_string();
        self.ask_api(account, &call, reply.as_deref(), &body);
    }

    fn listen_to_releases(&mut self, slot: ConnSlot, account: AccountId) {
        let releases = self.mqtt_mut(slot).and_then(|mqtt| mqtt.record.releases.as_ref());
        let Some(subject) = releases.map(|it| it.deliver_subject.clone()) else { return };
        let Ok(key) = InterestKey::plain(account, subject.as_bytes()) else { return };
        self.subscribe_client(slot, key, &Source::Releases.sid(Qos::default(), &subject));
    }

    /// A client is back: it gets what its session has asked for, and what has come meanwhile.
    pub(super) fn restore_subscriptions(&mut self, slot: ConnSlot) {
        let Some(client) = self.sessions.client(slot) else { return };
        let account = client.account;
        let Some(mqtt) = client.state.mqtt() else { return };
        let record = mqtt.record.clone();
        for (filter, qos) in &record.filters {
            let may = self.authorize_filter(slot, filter);
            if let Some(qos) = Qos::from_bits(*qos).filter(|_| may) {
                self.listen_to(slot, account, filter, qos);
            }
        }
        self.listen_to_releases(slot, account);
        // They may have ended while the client was away.
        let ends = |consumer: &&Consumer| consumer.inactive_threshold > 0;
        for consumer in record.consumers.values().filter(ends) {
            self.make_consumer(None, account, "$MQTT_msgs", consumer);
        }
        if let Some(releases) = record.releases.as_ref().filter(ends) {
            self.make_consumer(None, account, "$MQTT_out", releases);
        }
    }

    pub(super) fn on_unsubscribe_packet(&mut self, slot: ConnSlot, id: u16, filters: Filters<'_>) {
        let Some(account) = self.account_at(slot) else { return };
        for (filter, _) in filters {
            self.budget.spend_change();
            let Ok(subject) = topic::filter(filter) else { continue };
            let Some(mqtt) = self.mqtt_mut(slot) else { return };
            let Some(qos) = mqtt.record.filters.remove(&subject) else { continue };
            mqtt.retained.iter_mut().filter(|it| *it.filter == *subject).for_each(|it| {
                // What is on its way from the stream is not for it any more.
                it.until = ring::Time::ZERO;
            });
            self.stop_listening(slot, &subject, Qos::from_bits(qos).unwrap_or_default());
            self.drop_consumers(slot, account, &subject);
        }
        let mut packet = Vec::new();
        mqtt::suback(&mut packet, id, None);
        self.finish_change(slot, 0, packet);
    }

    /// Removes the consumers of a filter.
    fn drop_consumers(&mut self, slot: ConnSlot, account: AccountId, filter: &str) {
        for key in keys(filter) {
            let Some(mqtt) = self.mqtt_mut(slot) else { return };
            let Some(consumer) = mqtt.record.consumers.remove(&key) else { continue };
            self.remove_consumer(account, "$MQTT_msgs", &consumer);
        }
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
