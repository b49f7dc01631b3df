//! SUBSCRIBE and UNSUBSCRIBE.
//!
//! Each topic filter is a core subscription for QoS 0 messages. With QoS 1 or 2 it also has a
//! durable push consumer on `$MQTT_msgs`, with a deliver subject private to the session.
//!
//! The shard feeds a packet's filters one by one and applies the actions in between, because the
//! subscriptions of each filter count towards the limit that the next one is checked against.

use std::collections::btree_map::Entry;
use std::time::Duration;

use proto::mqtt::record::Consumer;
use proto::mqtt::{Qos, suback, topic};
use routing::router::mqtt::{STORED, Source, is_wide};

use crate::request::{MESSAGES, RELEASES, consumers_of};
use crate::response::Purpose;
use crate::session::{Phase, random_id};
use crate::{Action, Env, Options, Request, Session};

/// The progress through the filters of a SUBSCRIBE or UNSUBSCRIBE.
#[derive(Debug)]
pub struct Change {
    id: u16,
    /// The QoS granted to each filter, or `None` if it is rejected. UNSUBACK has no such list.
    granted: Option<Vec<Option<Qos>>>,
    /// The JetStream requests whose responses the acknowledgement waits for.
    requests: u32,
}

impl Change {
    /// Starts the SUBSCRIBE with this packet id.
    #[must_use]
    pub const fn subscribe(id: u16) -> Self {
        Self { id, granted: Some(Vec::new()), requests: 0 }
    }

    /// Starts the UNSUBSCRIBE with this packet id.
    #[must_use]
    pub const fn unsubscribe(id: u16) -> Self {
        Self { id, granted: None, requests: 0 }
    }

    /// Rejects the next filter of a SUBSCRIBE.
    pub fn reject(&mut self) {
        self.answer(None);
    }

    fn answer(&mut self, qos: Option<Qos>) {
        if let Some(granted) = &mut self.granted {
            granted.push(qos);
        }
    }
}

/// Translates a topic filter; `None` if it is invalid or names MQTT's internal subjects.
#[must_use]
pub fn subject_filter(filter: &str) -> Option<String> {
    topic::filter(filter).ok().filter(|subject| !subject.starts_with("$MQTT"))
}

impl Session {
    /// Adds the next filter of a SUBSCRIBE. `filter` is from [`subject_filter`], and authorized.
    pub fn subscribe(&mut self, env: &mut Env<'_>, change: &mut Change, filter: &str, qos: Qos) {
        let qos = if env.options.downgrades_qos2 { qos.min(Qos::AtLeastOnce) } else { qos };
        let before = self.record.filters.insert(filter.into(), qos.bits());
        if before != Some(qos.bits()) {
            if let Some(before) = before.and_then(Qos::from_bits) {
                self.remove_subscriptions(env, filter, before);
            }
            if qos > Qos::AtMostOnce {
                change.requests += self.create_consumers(env, filter, qos);
            } else {
                self.delete_consumers(env, filter);
            }
            self.restore(env, filter, qos);
        }
        self.scan_retained(env, filter, qos);
        change.answer(Some(qos));
    }

    /// Removes a topic filter of an UNSUBSCRIBE, if the session has it.
    pub fn unsubscribe(&mut self, env: &mut Env<'_>, topic_filter: &str) {
        let Ok(filter) = topic::filter(topic_filter) else { return };
        let Some(qos) = self.record.filters.remove(&filter) else { return };
        for subject in subjects(&filter) {
            self.scans.cancel(&filter, subject);
        }
        self.remove_subscriptions(env, &filter, Qos::from_bits(qos).unwrap_or_default());
        self.delete_consumers(env, &filter);
    }

    /// Sends SUBACK or UNSUBACK, after persisting the session if necessary.
    pub fn commit(&mut self, env: &mut Env<'_>, change: &Change) {
        let mut packet = Vec::new();
        suback(&mut packet, change.id, change.granted.as_deref());
        // A clean session is never resumed. Its record only has to list the consumers to delete.
        if self.record.is_clean && change.requests == 0 {
            return self.send_after_barrier(env, packet);
        }
        self.phase = Phase::Persisting { remaining: change.requests + 1, packet };
        self.save(env);
    }

    /// Subscribes to the subjects of an authorized filter of the record, and to the deliver
    /// subjects of its consumers.
    pub fn restore(&self, env: &mut Env<'_>, filter: &str, qos: Qos) {
        for (source, subject) in self.subscriptions_of(filter) {
            env.push(Action::Subscribe { subject: subject.into(), sid: source.sid(qos, subject) });
        }
    }

    fn remove_subscriptions(&self, env: &mut Env<'_>, filter: &str, qos: Qos) {
        for (source, subject) in self.subscriptions_of(filter) {
            env.push(Action::Unsubscribe(source.sid(qos, subject)));
        }
    }

    /// The core subscriptions that a filter needs.
    fn subscriptions_of<'a>(&'a self, filter: &'a str) -> impl Iterator<Item = (Source, &'a str)> {
        let own = subjects(filter).map(|subject| (Source::Publishers, subject));
        let consumers = keys(filter).filter_map(|key| self.record.consumers.get(&key));
        let stream = if is_wide(filter.as_bytes()) { Source::WideStream } else { Source::Stream };
        own.chain(consumers.map(move |consumer| (stream, &*consumer.deliver_subject)))
    }

    /// Creates the missing consumers of a filter. Returns the number of requests sent.
    fn create_consumers(&mut self, env: &mut Env<'_>, filter: &str, qos: Qos) -> u32 {
        let mut requests = 0;
        let hash = &self.hash;
        for (key, subject) in keys(filter).zip(subjects(filter)) {
            let Entry::Vacant(entry) = self.record.consumers.entry(key) else { continue };
            let consumer = entry.insert(Consumer {
                durable_name: format!("{hash}_{}", random_id(env.secrets)),
                filter_subject: format!("{STORED}{subject}"),
                deliver_subject: format!("$MQTT.sub.{}", random_id(env.secrets)),
                ..consumer_defaults(env.options)
            });
            self.requests.send(env, Purpose::Step, 0, Request::create_consumer(MESSAGES, consumer));
            requests += 1;
        }
        if qos == Qos::ExactlyOnce && self.record.releases.is_none() {
            let consumer = self.record.releases.insert(Consumer {
                durable_name: format!("$MQTT_PUBREL_{hash}"),
                filter_subject: format!("$MQTT.out.pubrel.{hash}"),
                deliver_subject: format!("$MQTT.deliver.pubrel.{hash}"),
                ..consumer_defaults(env.options)
            });
            self.requests.send(env, Purpose::Step, 0, Request::create_consumer(RELEASES, consumer));
            requests += 1;
            self.subscribe_releases(env);
        }
        requests
    }

    fn delete_consumers(&mut self, env: &mut Env<'_>, filter: &str) {
        for consumer in keys(filter).filter_map(|key| self.record.consumers.remove(&key)) {
            env.notify(Request::delete_consumer(MESSAGES, &consumer));
        }
    }

    /// Subscribes to the session's PUBREL packets, if it has a consumer for them.
    fn subscribe_releases(&self, env: &mut Env<'_>) {
        if let Some(consumer) = &self.record.releases {
            let subject = consumer.deliver_subject.clone();
            let sid = Source::Releases.sid(Qos::default(), &subject);
            env.push(Action::Subscribe { subject, sid });
        }
    }

    /// Restores the subscriptions of a resumed session. Its user or the permissions may have
    /// changed, so each is authorized again.
    pub(crate) fn restore_subscriptions(&self, env: &mut Env<'_>) {
        for (filter, qos) in &self.record.filters {
            if let Some(qos) = Qos::from_bits(*qos) {
                env.push(Action::Reauthorize(filter.clone(), qos));
            }
        }
        self.subscribe_releases(env);
        for (stream, consumer) in consumers_of(&self.record) {
            // Such a consumer may have expired while the client was offline.
            if consumer.inactive_threshold > 0 {
                env.notify(Request::create_consumer(stream, consumer));
            }
        }
    }
}

/// The configuration common to all MQTT consumers.
fn consumer_defaults(options: &Options) -> Consumer {
    let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    Consumer {
        deliver_policy: "new".into(),
        ack_policy: "explicit".into(),
        replay_policy: "instant".into(),
        ack_wait: nanos(options.ack_wait),
        max_ack_pending: options.max_ack_pending,
        inactive_threshold: nanos(options.consumer_inactive_threshold),
        is_in_memory: options.keeps_consumers_in_memory,
        ..Consumer::default()
    }
}

/// The subjects that a filter covers: `a/#` also matches `a`.
pub fn subjects(filter: &str) -> impl Iterator<Item = &str> {
    std::iter::once(filter).chain(filter.strip_suffix(".>"))
}

/// The keys of those subjects' consumers in the session record.
fn keys(filter: &str) -> impl Iterator<Item = String> {
    let parent = filter.strip_suffix(".>").map(|parent| format!("{parent} fwc"));
    std::iter::once(filter.to_owned()).chain(parent)
}
