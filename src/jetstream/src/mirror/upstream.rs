//! The link from a mirror or source to its origin stream.
//!
//! The link uses an ordinary push consumer on the origin, which may therefore be on any server and
//! in any account. This module holds the link's state, builds the request for the consumer, and
//! classifies what arrives. The parent module drives the state machine: request, receive, and back
//! off after a failure.

use std::time::Duration;

use ringmesh_auth::account::crossing::{self, Admission};
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::subject;
use ringmesh_base::subject::transform::Transform;
use ringmesh_proto::headers;
use ringmesh_ring::{Time, WallTime};
use ringmesh_routing::router::Delivered;
use serde::{Deserialize, Serialize};

use super::config::{External, Source};
use super::origin::OriginApi;
use crate::bus::Subscription;
use crate::consumer::config::{
    AckPolicy, ConsumerConfig, DeliverPolicy, HEARTBEAT_OF_FLOW_ACKS_MAX,
};
use crate::consumer::{SequencePair, acks};
use crate::core::{Core, Timer};
use crate::date::Date;
use crate::error::{ApiError, FLOW_CONTROL_STALLED, STREAM_OFFLINE, UNAVAILABLE};
use crate::json::{self, is_default};
use crate::operation::GatedBus;
use crate::quotas::{Permit, Resource};
use crate::stream::config::SubjectTransform;
use crate::stream::headers::line;
use crate::time::span;

/// The state of one link.
pub(crate) struct Upstream {
    /// Counts the link among the links of its account.
    permit: Permit,
    /// Identifies its subscriptions and timer.
    number: u32,
    pub(crate) is_mirror: bool,
    pub(crate) source: Source,
    /// Identifies the source within its stream, by name, filters and destinations.
    pub(crate) key: String,
    pub(crate) rules: Vec<Transform>,
    /// The consumer name to request.
    requested_name: String,
    /// The consumer name that the origin assigned.
    pub(crate) consumer: String,
    pub(crate) phase: Phase,
    /// The last origin sequence received.
    pub(crate) seq: u64,
    /// The latest timestamp among the messages that a source has copied. `None` if it is not known,
    /// and always for a mirror.
    pub(crate) latest: Option<WallTime>,
    /// Whether the consumer was requested to start at the time `latest` instead of after `seq`.
    pub(crate) starts_by_time: bool,
    /// The last consumer sequence received.
    pub(crate) consumer_seq: u64,
    /// The origin sequence of the last delivery, or the consumer's start before any delivery. It is
    /// below `seq` while the consumer repeats messages that were copied before.
    pub(crate) delivered_seq: u64,
    /// The origin's identity, which changes when the origin is recreated or restarts empty. Empty
    /// if it is not known.
    pub(crate) identity: Box<str>,
    /// The mirror's origin has a new identity, so the next consumer reads from the start. That
    /// shows whether the origin now has other messages under the sequences that we have copied.
    pub(crate) rereads: bool,
    /// Messages pending at the origin.
    pub(crate) lag: u64,
    /// When the origin last sent anything.
    pub(crate) last_seen: Option<Time>,
    pub(crate) error: Option<ApiError>,
    /// The JetStream API level that the request for a consumer requires of the origin's server.
    ///
    /// Level 5 adds the check of `identity`, and level 4 the consumer option `sourcing`. When the
    /// server rejects a level, the link falls back from 5 to 4 and then to 0, which requires none.
    pub(crate) level: u64,
    /// The reply subject of the create request.
    pub(crate) inbox: String,
    /// The deliver subject. Deliveries can overtake the create response.
    pub(crate) deliver: String,
    /// The origin's account.
    pub(crate) account: AccountId,
    subscriptions: Vec<SubscriptionId>,
    /// Deliveries that overtook the create response, and their quota.
    early: (Vec<Delivered>, Option<Permit>),
    /// The consecutive failed attempts, each of which doubles the backoff.
    failures: u32,
    /// The consecutive heartbeats in which the origin has asked for flow control again.
    stalled_heartbeats: u32,
    /// [`CreatedConfig::heartbeat_timeout`] of the consumer, once the link is active.
    pub(crate) heartbeat_timeout: Duration,
    /// The next retry or timeout.
    pub(crate) due: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Backing off before the next request.
    Backoff,
    /// Awaiting the create response.
    Requested,
    /// Receiving messages.
    Active,
}

/// The `mirror` or a `sources` entry of the stream info.
#[derive(PartialEq, Eq, Serialize)]
pub(crate) struct SourceInfo<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    external: Option<&'a External>,
    lag: u64,
    #[serde(skip_serializing_if = "is_default")]
    seq: u64,
    /// Nanoseconds since the last activity; -1 if there was none.
    active: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<ApiError>,
    #[serde(skip_serializing_if = "str::is_empty")]
    filter_subject: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    subject_transforms: &'a [SubjectTransform],
}

#[derive(Serialize)]
struct CreateRequest<'a> {
    stream_name: &'a str,
    config: ConsumerConfig,
}

/// The relevant fields of a consumer create response.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct CreateResponse {
    pub(crate) error: Option<ApiError>,
    pub(crate) name: String,
    pub(crate) config: Option<CreatedConfig>,
    pub(crate) delivered: SequencePair,
    pub(crate) num_pending: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct CreatedConfig {
    pub(crate) ack_policy: AckPolicy,
    idle_heartbeat: i64,
}

impl CreatedConfig {
    /// The silence after which the consumer is considered lost: three heartbeats, and at least five
    /// seconds. A consumer that the user has named can have heartbeats up to a minute apart.
    pub(crate) fn heartbeat_timeout(&self) -> Duration {
        let heartbeat = span(self.idle_heartbeat.clamp(0, HEARTBEAT_OF_FLOW_ACKS_MAX));
        (3 * heartbeat).max(Duration::from_secs(5))
    }
}

/// The metadata in a delivery's acknowledgement subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Delivery<'a> {
    consumer: &'a str,
    deliveries: u64,
    pub(crate) stream_seq: u64,
    pub(crate) consumer_seq: u64,
    pub(crate) time: WallTime,
    pub(crate) pending: u64,
}

/// The classification of a message from the consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event<'a> {
    Message(Delivery<'a>),
    /// The next delivery, with a sequence that was copied before.
    Repeated(Delivery<'a>),
    /// A flow control request, or a heartbeat that repeats it, with the subject to respond to.
    FlowControl(&'a [u8]),
    /// A heartbeat, a duplicate or a stale delivery.
    Ignored,
    /// A delivery was lost, or the consumer has ended or started over.
    Gap,
}

/// Bytes buffered before the create response: twice the initial flow control window.
const EARLY_MAX: usize = 4 << 20;
const HEARTBEAT: i64 = 1_000_000_000;
/// The origin deletes the consumer after this long without interest.
const INACTIVE_THRESHOLD: i64 = 10_000_000_000;
/// 22 hours. Like the two constants above, it is in nanoseconds.
const ACK_WAIT: i64 = 22 * 3600 * 1_000_000_000;
/// The initial and maximum retry backoff.
const BACKOFF_INITIAL: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// Limits the backoff to one second while the origin is unreachable.
const UNREACHABLE_DOUBLINGS_MAX: u32 = 2;

impl<'a> Delivery<'a> {
    /// Parses an acknowledgement subject, with or without the domain and account hash.
    pub(crate) fn parse(reply: &'a [u8]) -> Option<Self> {
        let fields = reply.strip_prefix(b"$JS.ACK.")?;
        // In the longer form, the domain and the account hash precede the stream's name.
        let ahead = if subject::token_count(fields) >= 9 { 2 } else { 0 };
        let mut tokens = fields.split(|byte| *byte == b'.').skip(ahead + 1);
        let consumer = std::str::from_utf8(tokens.next()?).ok()?;
        let mut number = || acks::number(tokens.next()?);
        Some(Self {
            consumer,
            deliveries: number()?,
            stream_seq: number()?,
            consumer_seq: number()?,
            time: WallTime::from_unix_nanos(number()?),
            pending: number()?,
        })
    }
}

impl Upstream {
    pub(crate) fn new(
        number: u32,
        source: Source,
        is_mirror: bool,
        requested_name: String,
        permit: Permit,
    ) -> Self {
        Self {
            number,
            is_mirror,
            key: source.key(),
            rules: source.rules(),
            source,
            requested_name,
            permit,
            consumer: String::new(),
            phase: Phase::Backoff,
            seq: 0,
            latest: None,
            starts_by_time: false,
            consumer_seq: 0,
            delivered_seq: 0,
            identity: Box::default(),
            rereads: false,
            lag: 0,
            last_seen: None,
            error: None,
            level: if is_mirror { 4 } else { 5 },
            inbox: String::new(),
            deliver: String::new(),
            account: AccountId::GLOBAL,
            subscriptions: Vec::new(),
            early: Default::default(),
            failures: 0,
            stalled_heartbeats: 0,
            heartbeat_timeout: Duration::ZERO,
            due: Time::ZERO,
        }
    }

    pub(crate) fn info(&self, now: Time) -> SourceInfo<'_> {
        let since = |at| i64::try_from(now.since(at).as_nanos()).unwrap_or(i64::MAX);
        // nats-server reports a mirror's filter only after its first attempt to connect.
        let is_new = self.is_mirror && self.last_seen.is_none() && self.error.is_none();
        SourceInfo {
            name: &self.source.name,
            external: self.source.external.as_ref(),
            lag: self.lag,
            seq: if self.is_mirror { 0 } else { self.seq },
            active: self.last_seen.map_or(-1, since),
            error: self.error.clone().or_else(|| self.is_stalled().then_some(FLOW_CONTROL_STALLED)),
            filter_subject: if is_new { "" } else { &self.source.filter_subject },
            subject_transforms: &self.source.subject_transforms,
        }
    }

    /// Subscribes to the current inbox and deliver subject, in place of the previous subscriptions.
    pub(crate) fn listen(&mut self, bus: &mut GatedBus<'_>) {
        self.stop(bus);
        for subject in [&self.inbox, &self.deliver] {
            self.subscriptions.extend(bus.subscribe(
                self.account,
                subject,
                None,
                Subscription::Upstream(self.number),
            ));
        }
    }

    pub(crate) fn stop(&mut self, bus: &mut GatedBus<'_>) {
        self.early = Default::default();
        for id in self.subscriptions.drain(..) {
            bus.unsubscribe(id);
        }
    }

    /// Buffers a delivery that has overtaken the create response. If the buffer is full the
    /// delivery is dropped, and the link later notices the gap.
    pub(crate) fn buffer_early(&mut self, core: &mut Core, owner: AccountId, message: Delivered) {
        let (messages, permit) = &mut self.early;
        let permit = permit
            .get_or_insert_with(|| core.quotas.charge(owner, Resource::EarlyDeliveryBytes, 0));
        let bytes = permit.amount() + message.memory_size();
        if (messages.is_empty() || bytes <= EARLY_MAX) && permit.try_resize(bytes) {
            messages.push(message);
        }
    }

    /// Takes the buffered deliveries, starting at consumer sequence 1. Anything before that
    /// delivery is dropped.
    pub(crate) fn take_early(&mut self) -> impl Iterator<Item = Delivered> + use<> {
        let is_first = |message: &Delivered| {
            let (_, reply) = subject::delivered_as(&message.subject, message.reply.as_deref());
            reply.and_then(Delivery::parse).is_some_and(|delivery| delivery.consumer_seq == 1)
        };
        std::mem::take(&mut self.early).0.into_iter().skip_while(move |message| !is_first(message))
    }

    /// Records a failure and backs off. `error` is `None` if the origin has not responded.
    pub(crate) fn fail(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        error: Option<ApiError>,
    ) {
        self.stop(bus);
        self.error = error;
        self.phase = Phase::Backoff;
        // The origin's server has responded that the stream is unavailable.
        if self.error.is_some() && self.is_origin_offline() {
            // Keep the backoff short, so that copying resumes soon after an election, however long
            // that election has taken.
            self.failures = self.failures.min(UNREACHABLE_DOUBLINGS_MAX);
        }
        let backoff = (BACKOFF_INITIAL * (1 << self.failures.min(16))).min(BACKOFF_MAX);
        // Each attempt changes subscriptions, which every shard and route must follow. If 20,000
        // links retried every second, other accounts would wait behind those changes. So an
        // account's links together retry about once per millisecond at most.
        let spacing = Duration::from_millis(self.permit.account_total() as u64);
        self.due = core.now + backoff.max(spacing);
        self.failures = self.failures.saturating_add(1);
    }

    /// Records that a request had no recipient. It has cost the origin nothing, so it is repeated
    /// soon, and copying resumes shortly after a route or leaf node has reconnected.
    pub(crate) fn fail_unreachable(&mut self, core: &mut Core, bus: &mut GatedBus<'_>) {
        self.failures = self.failures.min(UNREACHABLE_DOUBLINGS_MAX);
        self.fail(core, bus, None);
    }

    /// Records an error that only an operator can resolve, so attempts follow at the slowest rate.
    pub(crate) fn halt(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, error: ApiError) {
        self.failures = u32::MAX;
        self.fail(core, bus, Some(error));
    }

    /// Whether the last attempt has failed because the origin was unreachable or had no leader.
    pub(crate) fn is_origin_offline(&self) -> bool {
        let codes = [UNAVAILABLE.err_code, STREAM_OFFLINE.err_code];
        self.error.as_ref().is_none_or(|error| codes.contains(&error.err_code))
    }

    /// Why the link copies nothing, if an attempt has failed or the origin has stopped delivering.
    /// Only some of these causes are an `error` in the stream's info.
    pub(crate) fn fault(&self) -> Option<&str> {
        if let Some(error) = &self.error {
            Some(&error.description)
        } else if self.failures > 0 {
            Some("the origin does not respond")
        } else if self.is_stalled() {
            Some("responses on $JS.FC.> do not reach the origin")
        } else {
            None
        }
    }

    /// Whether the origin has stopped delivering, because it gets no responses to flow control.
    pub(crate) fn is_stalled(&self) -> bool {
        /// A response to flow control waits for a commit, so it can miss a heartbeat or two.
        const STALLED_HEARTBEATS_MAX: u32 = 3;
        self.phase == Phase::Active && self.stalled_heartbeats > STALLED_HEARTBEATS_MAX
    }

    /// The error for a create response that describes neither a consumer nor an error.
    pub(crate) fn invalid_response(&self) -> ApiError {
        let err_code = if self.is_mirror { 10029 } else { 10045 };
        ApiError::new(500, err_code, "invalid response to the request for a consumer")
    }

    /// Marks the link as established.
    pub(crate) fn succeed(&mut self, now: Time, consumer: String) {
        self.phase = Phase::Active;
        self.consumer = consumer;
        (self.consumer_seq, self.failures) = (0, 0);
        self.stalled_heartbeats = 0;
        (self.error, self.last_seen) = (None, Some(now));
    }

    /// Whether the origin made the consumer durable, in which case it kept the requested name.
    pub(crate) fn is_durable(&self) -> bool {
        self.source.consumer.is_none() && self.consumer == self.requested_name
    }

    /// Schedules the link's timer.
    pub(crate) fn arm(&self, core: &mut Core, stream: u32) {
        let due = Timer::Upstream { stream, number: self.number };
        core.arm(due, self.due);
    }

    /// The recipient of an API request to the origin. `own` is the local stream's account.
    pub(crate) fn api(
        &self,
        core: &Core,
        own: AccountId,
        call: &str,
    ) -> Result<OriginApi, ApiError> {
        let subject = self.call_subject(core, call);
        if self.source.external.is_none() {
            return Ok(OriginApi::Own(own, subject));
        }
        OriginApi::external(&core.accounts, own, subject, &self.deliver)
    }

    /// What a stream of the account `own` may store of a delivery on `subject`.
    ///
    /// A mirror has only the origin's messages, and must apply all their headers to stay equal. A
    /// source in the origin's own account needs no protection either. Only a source that copies
    /// from another account, the *exporter*, is checked.
    pub(crate) fn admit(&self, own: AccountId, subject: &[u8], message: &Delivered) -> Admission {
        if self.is_mirror || self.account == own {
            return Admission::Unchanged;
        }
        // Any client of the exporter can imitate the consumer, and so choose the subject.
        if !self.source.any_filter(|own| subject::matches(own, subject)) {
            return Admission::Refused;
        }
        // A header such as a roll-up removes other messages, and must not reach beyond the source's
        // filters. `is_imported` says whether a header may act on `filter`. Only wildcards need the
        // check: a header that names a single subject could act only on a schedule, and a stream
        // with sources has no schedules.
        let is_imported = |filter: &[u8]| {
            !subject::has_wildcard(filter)
                || self.source.any_filter(|own| subject::covers(own, filter))
        };
        crossing::to_importer(subject, message.header_len, &message.body, is_imported)
    }

    fn call_subject(&self, core: &Core, call: &str) -> String {
        let options = &core.options;
        match &self.source.external {
            Some(external) if !external.api.is_empty() => {
                format!("{}.{call}", external.api.trim_end_matches('.'))
            }
            Some(_) | None if options.requires_domain_prefix => {
                format!("$JS.{}.API.{call}", options.domain)
            }
            Some(_) | None => format!("$JS.API.{call}"),
        }
    }

    /// Writes the required API level and the expected stream identity.
    pub(crate) fn write_headers(&self, body: &mut Vec<u8>) {
        if self.level > 0 {
            let level = format!("NATS/1.0\r\nNats-Required-Api-Level: {}\r\n", self.level);
            body.extend_from_slice(level.as_bytes());
            if self.level == 5 {
                line(body, "Nats-Stream-Identity", &*self.identity);
            }
            body.extend_from_slice(b"\r\n");
        }
    }

    /// Writes the consumer request. Returns its subject without the API prefix.
    pub(crate) fn write_request(&mut self, core: &mut Core, body: &mut Vec<u8>) -> String {
        let name = &self.source.name;
        // The user has created the consumer, so we reset it instead of creating another.
        if let Some(consumer) = &self.source.consumer {
            self.deliver.clone_from(&consumer.deliver_subject);
            return format!("CONSUMER.RESET.{name}.{}", consumer.name);
        }
        let kind = if self.is_mirror { 'M' } else { 'S' };
        let external = self.source.external.as_ref().map_or("", |external| &external.deliver);
        let prefix = if external.is_empty() { "$JS" } else { external.trim_end_matches('.') };
        self.deliver = format!("{prefix}.{kind}.{}", core.random_name(8));
        let config = self.consumer_config(core);
        let call = match &*config.filter_subject {
            "" => format!("CONSUMER.CREATE.{name}"),
            filter => format!("CONSUMER.CREATE.{name}.{}.{filter}", config.name),
        };
        json::write(body, &CreateRequest { stream_name: name, config });
        call
    }

    fn consumer_config(&self, core: &mut Core) -> ConsumerConfig {
        let mut filters = self.source.filters();
        let filter_subject = if filters.len() == 1 { filters.remove(0) } else { String::new() };
        let sourcing = self.level > 0;
        // A server without `sourcing` uses the name as it is, so we make it unique ourselves.
        let name = if sourcing {
            self.requested_name.clone()
        } else {
            format!("{}_{}", self.requested_name, core.random_name(8))
        };
        let source = &self.source;
        let (deliver_policy, opt_start_seq, opt_start_time) = if self.rereads {
            (DeliverPolicy::All, 0, None)
        } else if self.starts_by_time {
            (DeliverPolicy::ByStartTime, 0, Some(self.latest.unwrap_or_default().into()))
        } else if self.seq > 0 {
            (DeliverPolicy::ByStartSequence, self.seq.saturating_add(1), None)
        } else if source.opt_start_seq > 0 {
            (DeliverPolicy::ByStartSequence, source.opt_start_seq, None)
        } else if source.opt_start_time != Date::default() {
            (DeliverPolicy::ByStartTime, 0, Some(source.opt_start_time))
        } else {
            (DeliverPolicy::All, 0, None)
        };
        ConsumerConfig {
            name,
            deliver_policy,
            opt_start_seq,
            opt_start_time,
            ack_wait: ACK_WAIT,
            max_deliver: 1,
            filter_subject,
            filter_subjects: filters,
            flow_control: true,
            deliver_subject: self.deliver.clone(),
            idle_heartbeat: HEARTBEAT,
            inactive_threshold: INACTIVE_THRESHOLD,
            direct: true,
            sourcing,
            ..ConsumerConfig::default()
        }
    }

    /// Classifies a message from the consumer.
    pub(crate) fn read<'a>(
        &mut self,
        message: &'a Delivered,
        reply: Option<&'a [u8]>,
    ) -> Event<'a> {
        let block = &message.body[..message.header_len as usize];
        // Status 100 is a flow control request if it has a reply subject, and otherwise a
        // heartbeat. A heartbeat names the last consumer sequence sent, which reveals a lost
        // delivery, and the subject of any flow control request that is still unanswered.
        if block.starts_with(b"NATS/1.0 100") {
            if let Some(reply) = reply {
                return Event::FlowControl(reply);
            }
            let last = headers::value(block, b"Nats-Last-Consumer");
            let last = last.and_then(crate::stream::headers::number).unwrap_or(0);
            if last > 0 && last != self.consumer_seq {
                return Event::Gap;
            }
            let stalled = headers::value(block, b"Nats-Consumer-Stalled");
            let stalled = stalled.filter(|reply| subject::is_valid_literal(reply));
            self.stalled_heartbeats =
                if stalled.is_some() { self.stalled_heartbeats.saturating_add(1) } else { 0 };
            return stalled.map_or(Event::Ignored, Event::FlowControl);
        }
        self.stalled_heartbeats = 0;
        // Status 409 says that the consumer has ended, for example because it was deleted.
        if reply.is_none() && block.starts_with(b"NATS/1.0 409") {
            return Event::Gap;
        }
        let Some(delivery) = reply.and_then(Delivery::parse) else { return Event::Ignored };
        // Ignore redeliveries, and late deliveries from an earlier consumer.
        if delivery.consumer != self.consumer || delivery.deliveries > 1 {
            return Event::Ignored;
        }
        let is_next = delivery.consumer_seq == self.consumer_seq + 1;
        let is_copied = delivery.stream_seq <= self.seq && !self.is_reused(delivery);
        match (is_next, is_copied) {
            // The sequences of first deliveries ascend, unless the origin has lost its state. Treat
            // this as a gap: only a new request shows whether the sequences still mean the same
            // messages.
            _ if delivery.stream_seq <= self.delivered_seq => Event::Gap,
            (true, true) => Event::Repeated(delivery),
            (true, false) => Event::Message(delivery),
            // Out of order, but we already have the message, so nothing is lost.
            (false, true) => Event::Ignored,
            (false, false) => Event::Gap,
        }
    }

    /// Whether a source has already copied a different message with this sequence.
    ///
    /// Say the source has copied up to sequence 100, and now gets a sequence 3 that is newer than
    /// all those copies. The origin must have started over, so this message 3 is new.
    fn is_reused(&self, delivery: Delivery<'_>) -> bool {
        self.latest.is_some_and(|latest| delivery.time > latest)
            && delivery.stream_seq <= self.seq
            && delivery.stream_seq >= self.source.opt_start_seq
    }

    /// Forgets the position, because the origin has a new identity.
    pub(crate) const fn start_over(&mut self) {
        self.seq = 0;
        self.latest = None;
    }

    /// Notes that a delivery has been copied, now or before.
    pub(crate) fn advance(&mut self, delivery: Delivery<'_>) {
        // The origin has started over, so our position moves back.
        if self.is_reused(delivery) {
            self.seq = delivery.stream_seq;
        }
        if !self.is_mirror && delivery.stream_seq >= self.seq {
            self.latest = self.latest.max(Some(delivery.time));
        }
        self.consumer_seq = delivery.consumer_seq;
        self.delivered_seq = delivery.stream_seq;
        self.seq = self.seq.max(delivery.stream_seq);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delivery(reply: &[u8]) -> Option<(&str, u64, u64, u64, u64)> {
        Delivery::parse(reply).map(|delivery| {
            (
                delivery.consumer,
                delivery.stream_seq,
                delivery.consumer_seq,
                delivery.time.unix_nanos(),
                delivery.pending,
            )
        })
    }

    #[test]
    fn both_ack_subject_formats_are_parsed() {
        let expected = Some(("C", 7, 9, 17, 5));
        assert_eq!(delivery(b"$JS.ACK.S.C.1.7.9.17.5"), expected);
        assert_eq!(delivery(b"$JS.ACK._.hash.S.C.1.7.9.17.5"), expected);
        assert_eq!(delivery(b"$JS.ACK._.hash.S.C.1.7.9.17.5.x"), expected);
        assert_eq!(delivery(b"$JS.ACK.S.C.1.7.9.17"), None);
        assert_eq!(delivery(b"x"), None);
    }

    #[test]
    fn a_lost_delivery_is_detected() {
        let permit = crate::quotas::Quotas::default().charge(AccountId::GLOBAL, Resource::Links, 1);
        let mut upstream = Upstream::new(0, Source::default(), false, "C".into(), permit);
        upstream.succeed(Time::ZERO, "C".into());
        let mut read = |reply: &str, status: &str| {
            let message = Delivered {
                subscription: Subscription::Upstream(0).id(),
                account: AccountId(1),
                subject: b"$JS.S.x"[..].into(),
                reply: None,
                header_len: u32::try_from(status.len()).unwrap(),
                body: format!("{status}\r\n").into_bytes().into(),
                requester: None,
                principal: ringmesh_auth::permissions::Principal::User,
                traced: None,
            };
            let reply = Some(reply.as_bytes()).filter(|reply| !reply.is_empty());
            let event = upstream.read(&message, reply);
            if let Event::Message(delivery) = event {
                upstream.advance(delivery);
                return "message";
            }
            match event {
                Event::FlowControl(_) => "flow control",
                Event::Gap => "gap",
                Event::Ignored | Event::Message(_) | Event::Repeated(_) => "nothing",
            }
        };
        assert_eq!(read("$JS.ACK.S.C.1.3.1.17.0", ""), "message");
        assert_eq!(read("$JS.ACK.S.C.2.3.2.17.0", ""), "nothing");
        assert_eq!(read("$JS.ACK.S.C.1.1.1.99.0", ""), "gap", "the origin has started over");
        assert_eq!(read("", "NATS/1.0 409 Leadership Change\r\n\r\n"), "gap");
        assert_eq!(read("$JS.ACK.S.OLD.1.9.2.17.0", ""), "nothing");
        assert_eq!(
            read("", "NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: 1\r\n\r\n"),
            "nothing"
        );
        assert_eq!(
            read("$JS.FC.S.C.x", "NATS/1.0 100 FlowControl Request\r\n\r\n"),
            "flow control"
        );
        let stalled = |last: u64| {
            let headers =
                format!("Nats-Last-Consumer: {last}\r\nNats-Consumer-Stalled: $JS.FC.S.C.x");
            format!("NATS/1.0 100 Idle Heartbeat\r\n{headers}\r\n\r\n")
        };
        assert_eq!([read("", &stalled(1)), read("", &stalled(2))], ["flow control", "gap"]);
        assert_eq!(read("$JS.ACK.S.C.1.9.3.17.0", ""), "gap");
        assert_eq!(read("", "NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: 2\r\n\r\n"), "gap");
    }
}
