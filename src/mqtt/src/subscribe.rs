//! SUBSCRIBE and UNSUBSCRIBE.
//!
//! Each topic filter is a core subscription for QoS 0 messages. With QoS 1 or 2 it also has a
//! durable push consumer on `$MQTT_msgs`, with a deliver subject private to the session. A session
//! with QoS 2 has one more consumer, `releases`, which delivers its stored PUBREL packets.
//!
//! The caller passes in a packet's filters one by one, and carries out the resulting `Action`s in
//! between, because the subscriptions of each filter count towards the limit that the next filter
//! is checked against.
//!
//! The session's stored record is saved before its consumers are created or deleted, and lists the
//! consumers to delete as *retired*. If the server fails in between, the next CONNECT reconciles
//! the consumers with the record. In the other order, a failure could leave a consumer that no
//! record names, which would retain messages for ever.
//!
//! A packet or a session can have 100,000 filters. Whatever visits all of them does so in *parts*
//! of [`PART_FILTERS`], and the shard serves other clients in between. The next part begins when
//! JetStream has answered the requests of this part, or else after an [`Action::Yield`].

use std::collections::btree_map::Entry;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use ringmesh_proto::mqtt::record::Consumer;
use ringmesh_proto::mqtt::{Qos, suback, topic};

use crate::delivery::{STORED, Source, is_wide};
use crate::pending::{Purpose, Step};
use crate::request::RELEASES_CONSUMER;
use crate::response::STREAM_NOT_FOUND;
use crate::session::{Phase, random_id};
use crate::{Action, Env, Options, Reply, Request, Session};

/// JetStream error codes.
const CONSUMER_EXISTS: u32 = 10148;
const CONSUMER_NOT_FOUND: u32 = 10014;

/// The most filters that the shard applies without yielding to other clients.
pub const PART_FILTERS: usize = 128;

/// The progress through the filters of a SUBSCRIBE or UNSUBSCRIBE.
#[derive(Debug)]
pub struct Change {
    id: u16,
    /// The QoS granted to each filter, or `None` if it is rejected. UNSUBACK has no such list.
    granted: Option<Vec<Option<Qos>>>,
    /// The granted filters whose consumers may not exist yet, in the order of the packet.
    filters: VecDeque<(Box<str>, Qos)>,
    /// For how many of `filters` the consumers have been requested.
    requested: usize,
    /// Whether the record names a consumer that it did not name before.
    has_new_consumers: bool,
    /// Whether the record and the consumers are known to agree with the filters already.
    is_settled: bool,
}

impl Change {
    /// Starts the SUBSCRIBE with this packet id.
    #[must_use]
    pub const fn subscribe(id: u16) -> Self {
        Self {
            id,
            granted: Some(Vec::new()),
            filters: VecDeque::new(),
            requested: 0,
            has_new_consumers: false,
            is_settled: true,
        }
    }

    /// Starts the UNSUBSCRIBE with this packet id.
    #[must_use]
    pub const fn unsubscribe(id: u16) -> Self {
        Self {
            id,
            granted: None,
            filters: VecDeque::new(),
            requested: 0,
            has_new_consumers: false,
            is_settled: false,
        }
    }

    /// Whether the packet is a SUBSCRIBE.
    #[must_use]
    pub const fn is_subscribe(&self) -> bool {
        self.granted.is_some()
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
    /// Blocks the session until [`commit`](Self::commit), because the caller passes in the
    /// remaining filters of a packet in later turns.
    pub fn await_filters(&mut self) {
        self.phase = Phase::Applying;
    }

    /// Adds the next filter of a SUBSCRIBE. `filter` is from [`subject_filter`], and authorized.
    pub fn subscribe(&mut self, env: &mut Env<'_>, change: &mut Change, filter: &str, qos: Qos) {
        let qos = if env.options.downgrades_qos2 { qos.min(Qos::AtLeastOnce) } else { qos };
        let before = self.record.filters.insert(filter.into(), qos.bits());
        let lacks_consumer = qos > Qos::AtMostOnce
            && keys(filter).any(|key| !self.record.consumers.contains_key(&key));
        if before != Some(qos.bits()) || lacks_consumer {
            change.is_settled = false;
            if let Some(before) = before.and_then(Qos::from_bits) {
                self.remove_subscriptions(env, filter, before);
            }
            if qos > Qos::AtMostOnce {
                change.has_new_consumers |= self.add_consumers(env, filter, qos);
            } else {
                self.retire_consumers(filter);
            }
            self.restore(env, filter, qos);
        }
        change.filters.push_back((filter.into(), qos));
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
        self.retire_consumers(&filter);
    }

    /// Sends SUBACK or UNSUBACK, once the record is saved and the consumers agree with it.
    pub fn commit(&mut self, env: &mut Env<'_>, mut change: Change) {
        // Most clients subscribe again after every CONNECT, which has just saved the record and
        // created its consumers. Those answers are as recent as any that we would wait for.
        let timeout = env.options.api_timeout;
        self.reconciled_at.take_if(|at| !change.is_settled || env.now >= *at + timeout);
        change.is_settled = self.reconciled_at.is_some();
        // A clean session is never resumed. Its record only has to list its consumers, so that they
        // can be deleted later. So save that record only if there is a new consumer.
        if !change.is_settled && (!self.record.is_clean || change.has_new_consumers) {
            self.phase = Phase::Saving(Box::new(change));
            return self.save(env);
        }
        self.reconcile_change(env, Box::new(change));
    }

    /// Starts the next part of a packet: deletes retired consumers, or creates the consumers of the
    /// filters. Unless the handshake has just done so, it creates even those of a filter that the
    /// session already had, because the SUBACK promises that they exist.
    pub(crate) fn reconcile_change(&mut self, env: &mut Env<'_>, mut change: Box<Change>) {
        let may_create = self.delete_retired(env);
        change.requested = if may_create { change.filters.len().min(PART_FILTERS) } else { 0 };
        let part = || change.filters.range(..if change.is_settled { 0 } else { change.requested });
        let keys: BTreeSet<_> = part().flat_map(|(filter, _)| keys(filter)).collect();
        let has_qos2 = part().any(|(_, qos)| *qos == Qos::ExactlyOnce);
        let releases = if has_qos2 { self.record.releases.as_ref() } else { None };
        let consumers = keys.iter().filter_map(|key| self.record.consumers.get(key));
        for request in consumers.chain(releases).map(Request::create_consumer) {
            self.requests.send(env, Purpose::Step(Step::CreateConsumer), request);
        }
        if self.requests.has_steps() {
            self.phase = Phase::Reconciling(change);
        } else {
            self.finish_part(env, change);
        }
    }

    /// Ends a part whose requests have succeeded, and acknowledges the packet after its last part.
    pub(crate) fn finish_part(&mut self, env: &mut Env<'_>, mut change: Box<Change>) {
        // A session with QoS 2 stores which packet ids are in use. After deleting a consumer, store
        // them again: the next connection could not ask that consumer which of the stored ids have
        // become free.
        if self.forget_deleted() > 0 && self.has_qos2() {
            env.link.iter_mut().for_each(|link| link.mark_ids_unsaved());
            self.save_ids(env);
        }
        // Scan for retained messages only now. A retained message that was published up to this
        // point may have missed the new consumers, and the scan covers it.
        for (filter, qos) in change.filters.drain(..change.requested) {
            self.scan_retained(env, &filter, qos);
        }
        if !change.filters.is_empty() || !self.record.retired.is_empty() {
            self.phase = Phase::BetweenParts(change);
            return env.push(Action::Yield);
        }
        let mut packet = Vec::new();
        suback(&mut packet, change.id, change.granted.as_deref());
        // The packet waits until the subscriptions are in effect on all shards.
        self.send_after_barrier(env, packet);
    }

    /// Continues after an [`Action::Yield`].
    pub fn on_turn(&mut self, env: &mut Env<'_>) {
        match std::mem::take(&mut self.phase) {
            Phase::BetweenParts(change) => self.reconcile_change(env, change),
            Phase::Restoring { from } => self.restore_subscriptions(env, &from),
            // The session has failed or was replaced meanwhile.
            other => self.phase = other,
        }
    }

    /// Deletes a part of the retired consumers. Returns whether that is the last part. New
    /// consumers must wait for the last part, because the retired consumers count towards
    /// `max_consumers`.
    pub(crate) fn delete_retired(&mut self, env: &mut Env<'_>) -> bool {
        let part: Vec<String> = self.record.retired.iter().take(PART_FILTERS).cloned().collect();
        part.iter().for_each(|name| self.delete_consumer(env, name));
        part.len() == self.record.retired.len()
    }

    /// Takes the consumers that [`delete_retired`](Self::delete_retired) has deleted off the
    /// record, and returns their number.
    pub(crate) fn forget_deleted(&mut self) -> usize {
        std::iter::from_fn(|| self.record.retired.pop_first()).take(PART_FILTERS).count()
    }

    pub(crate) fn delete_consumer(&mut self, env: &mut Env<'_>, name: &str) {
        self.requests.send(
            env,
            Purpose::Step(Step::DeleteConsumer),
            Request::delete_consumer(name),
        );
        // The PUBREL consumer is deleted only when a session that used QoS 2 ends, so its saved
        // packet ids can go too.
        if name.starts_with(RELEASES_CONSUMER) {
            self.discard_ids(env);
        }
    }

    /// Handles the response to the creation or deletion of a consumer.
    pub(crate) fn on_consumer_reply(&mut self, env: &mut Env<'_>, step: Step, reply: &Reply) {
        let Some(error) = &reply.error else {
            // Remember how far the consumer had delivered before this connection. The response
            // shows that only during the handshake: after CONNACK, it may include deliveries to
            // this connection.
            if !self.is_accepted() {
                self.consumers.extend(reply.consumer());
            }
            return;
        };
        let is_creation = step == Step::CreateConsumer;
        match error.err_code {
            CONSUMER_EXISTS if is_creation => {}
            CONSUMER_NOT_FOUND | STREAM_NOT_FOUND if !is_creation => {}
            STREAM_NOT_FOUND => self.fail_step(env, error),
            _ if error.is_transient() || (is_creation && self.is_accepted()) => {
                self.fail_step(env, error);
            }
            // This is a permanent refusal, such as a limit on consumers, of a deletion or of a
            // creation during CONNECT. Only log it. Failing would refuse every CONNECT in the same
            // way, and the client could not even unsubscribe.
            _ => {
                self.reconciled_at = None;
                let verb = if is_creation { "restore" } else { "delete" };
                env.push(Action::Log(format!(
                    "unable to {verb} a consumer of the session: {error}"
                )));
            }
        }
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

    /// Adds the missing consumers of a filter to the record. Returns whether there were any.
    fn add_consumers(&mut self, env: &mut Env<'_>, filter: &str, qos: Qos) -> bool {
        let mut has_added = false;
        let hash = &self.hash;
        for (key, subject) in keys(filter).zip(subjects(filter)) {
            let Entry::Vacant(entry) = self.record.consumers.entry(key) else { continue };
            entry.insert(Consumer {
                durable_name: format!("{hash}_{}", random_id(env.secrets)),
                filter_subject: format!("{STORED}{subject}"),
                deliver_subject: format!("$MQTT.sub.{}", random_id(env.secrets)),
                ..consumer_defaults(env.options)
            });
            has_added = true;
        }
        if qos == Qos::ExactlyOnce && self.record.releases.is_none() {
            self.record.releases = Some(Consumer {
                durable_name: format!("{RELEASES_CONSUMER}{hash}"),
                filter_subject: format!("$MQTT.out.pubrel.{hash}"),
                deliver_subject: format!("$MQTT.deliver.pubrel.{hash}"),
                ..consumer_defaults(env.options)
            });
            has_added = true;
            self.subscribe_releases(env);
        }
        has_added
    }

    fn retire_consumers(&mut self, filter: &str) {
        for consumer in keys(filter).filter_map(|key| self.record.consumers.remove(&key)) {
            self.record.retired.insert(consumer.durable_name);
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

    /// Restores a part of the subscriptions of a resumed session, beginning at the filter `from`.
    /// Its user or the permissions may have changed, so each is authorized again.
    pub(crate) fn restore_subscriptions(&mut self, env: &mut Env<'_>, from: &str) {
        let mut filters =
            self.record.filters.range::<str, _>((Bound::Included(from), Bound::Unbounded));
        for (filter, qos) in filters.by_ref().take(PART_FILTERS) {
            if let Some(qos) = Qos::from_bits(*qos) {
                env.push(Action::Reauthorize { filter: filter.clone(), qos });
            }
        }
        if let Some((next, _)) = filters.next() {
            self.phase = Phase::Restoring { from: next.clone() };
            return env.push(Action::Yield);
        }
        self.phase = Phase::Open;
        self.subscribe_releases(env);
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

/// The keys under which the session record lists the consumers of a filter's subjects. The filter
/// `a.>` has the keys `a.>` and `a fwc`, where `fwc` (full wildcard) marks the consumer for `a`.
fn keys(filter: &str) -> impl Iterator<Item = String> {
    let parent = filter.strip_suffix(".>").map(|parent| format!("{parent} fwc"));
    std::iter::once(filter.to_owned()).chain(parent)
}
