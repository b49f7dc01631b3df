//! The consumer API: create, update, info, list, pause, unpin and delete.
//!
//! These handlers run on the stream's leader. Each gets a *handle*, which gives access only to the
//! stream or consumer that the request's subject names, and fails on use if that is missing.

use std::borrow::Cow;

use ringmesh_proto::headers;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::handle::{ConsumerHandle, ReadHandle};
use super::streams::{INFOS_PER_PAGE, NAMES_PER_PAGE};
use super::{ApiResult, Page, PageRequest, Request, json_response};
use crate::consumer::config::{AckPolicy, ConsumerConfig, PriorityPolicy, is_group_name};
use crate::consumer::options::Options;
use crate::consumer::{Consumer, SequencePair, StreamRef};
use crate::core::Core;
use crate::date::Date;
use crate::error::{
    ApiError, CONSUMER_EXISTS, CONSUMER_MISSING, CONSUMER_NAME_IN_USE, CONSUMER_NOT_FOUND,
    CONSUMER_REPLICAS_DIFFER, DURABLE_NOT_IN_SUBJECT, DURABLE_NOT_SET, EPHEMERAL_WITH_DURABLE,
    FILTER_IS_NOT_SUBJECTS, FILTERS_WITH_SUBJECT, GROUP_INVALID, GROUP_UNKNOWN,
    NAME_IS_NOT_SUBJECTS, NOT_EMPTY, REPLICAS, STREAM_NAME_MISMATCH,
};
use crate::json::{self, Stamp, is_default};
use crate::operation::GatedBus;
use crate::stream::Stream;
use crate::stream::config::{Retention, require_level};

#[derive(Serialize)]
pub(crate) struct ConsumerInfo<'a> {
    stream_name: &'a str,
    name: &'a str,
    created: Stamp,
    config: ConsumerConfig,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cluster: Option<Cow<'a, Value>>,
    delivered: SequencePair,
    ack_floor: SequencePair,
    num_ack_pending: usize,
    num_redelivered: usize,
    num_waiting: usize,
    num_pending: u64,
    #[serde(skip_serializing_if = "is_default")]
    push_bound: bool,
    #[serde(skip_serializing_if = "is_default")]
    paused: bool,
    #[serde(skip_serializing_if = "is_default")]
    pause_remaining: i64,
    ts: Stamp,
    #[serde(skip_serializing_if = "is_default")]
    priority_groups: Vec<GroupInfo<'a>>,
}

#[derive(PartialEq, Eq, Serialize)]
struct GroupInfo<'a> {
    group: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pinned_client_id: &'a str,
    pinned_ts: Stamp,
}

#[derive(Serialize)]
struct PauseAdvisory<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    stream: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    consumer: &'a str,
    paused: bool,
    pause_until: Date,
    #[serde(skip_serializing_if = "is_default")]
    pause_remaining: i64,
}

/// Whether a request may create a consumer, update an existing consumer, or both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    #[default]
    #[serde(alias = "")]
    Any,
    Create,
    Update,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct CreateRequest {
    stream_name: String,
    config: Option<ConsumerConfig>,
    action: Action,
    pedantic: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PauseRequest {
    pause_until: Date,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct UnpinRequest {
    group: String,
}

impl Consumer {
    /// The consumer's `cluster` block, given the block of its stream. A consumer that is not
    /// persisted exists only on the leader, so it lists no replicas. As in nats-server, neither
    /// does an ordered consumer.
    pub(super) fn cluster_info<'a>(&self, of_stream: &'a Value) -> Cow<'a, Value> {
        let lists_replicas = self.persistence.is_some() && !self.config.is_ordered();
        if lists_replicas || of_stream.get("replicas").is_none() {
            return Cow::Borrowed(of_stream);
        }
        Cow::Owned(serde_json::json!({ "name": of_stream["name"], "leader": of_stream["leader"] }))
    }

    pub(crate) fn send_pause_advisory(
        &self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        parent: StreamRef<'_>,
        pause_until: Date,
    ) {
        let StreamRef { account, name: stream } = parent;
        let consumer = &*self.name;
        let paused = pause_until.wall() > core.date();
        let advisory = PauseAdvisory { stream, consumer, paused, pause_until, pause_remaining: 0 };
        let subject = format!("ADVISORY.CONSUMER.PAUSE.{stream}.{consumer}");
        core.send_advisory(bus, account, &subject, "advisory.v1.consumer_pause", &advisory);
    }

    pub(crate) fn info<'a>(
        &'a self,
        core: &Core,
        stream: &'a str,
        push_bound: bool,
    ) -> ConsumerInfo<'a> {
        let paused = self.is_paused(core.date());
        let group = |name: &'a String| {
            let pin = self.pulls.pin_of(name);
            GroupInfo {
                group: name,
                pinned_client_id: pin.map_or("", |pin| &pin.id),
                pinned_ts: pin.map_or_else(Stamp::default, |pin| Stamp(pin.since)),
            }
        };
        ConsumerInfo {
            stream_name: stream,
            name: &self.name,
            created: Stamp(self.created),
            config: self.reported_config(),
            cluster: None,
            delivered: self.state.delivered,
            ack_floor: self.state.ack_floor,
            num_ack_pending: 0,
            num_redelivered: 0,
            num_waiting: self.pulls.waiting.len(),
            num_pending: self.state.cursor.num_pending,
            push_bound,
            paused,
            pause_remaining: self.config.pause_until.nanos_after(core.date()),
            ts: Stamp(core.date()),
            priority_groups: self.config.priority_groups.iter().map(group).collect(),
        }
        .with_unacked(self.state.pending_count(), self.state.redelivered_count())
    }
}

impl ConsumerInfo<'_> {
    /// Sets the numbers of pending and of redelivered messages.
    pub(crate) const fn with_unacked(mut self, pending: usize, redelivered: usize) -> Self {
        self.num_ack_pending = pending;
        // `redelivered` includes the messages that have used up `max_deliver`. With a limit of 1,
        // those were never redelivered.
        self.num_redelivered = if self.config.max_deliver == 1 { 0 } else { redelivered };
        self
    }
}

/// Checks that the request's subject and body agree on the names and the filter, and returns the
/// configuration with its name filled in.
fn name_consumer(
    request: &Request<'_>,
    body: CreateRequest,
    is_durable_form: bool,
) -> Result<ConsumerConfig, ApiError> {
    if body.stream_name != request.stream() {
        return Err(STREAM_NAME_MISMATCH);
    }
    let mut config = body.config.unwrap_or_default();
    let name = request.consumer();
    if name.is_empty() {
        if is_durable_form {
            return Err(DURABLE_NOT_IN_SUBJECT);
        }
        return if config.durable_name.is_empty() {
            Ok(config)
        } else {
            Err(EPHEMERAL_WITH_DURABLE)
        };
    }
    if is_durable_form {
        if config.durable_name.is_empty() {
            return Err(DURABLE_NOT_SET);
        }
        return if config.durable_name == name { Ok(config) } else { Err(NAME_IS_NOT_SUBJECTS) };
    }
    if !config.durable_name.is_empty() && config.durable_name != name {
        return Err(NAME_IS_NOT_SUBJECTS);
    }
    name.clone_into(&mut config.name);
    if let Some(filter) = request.call.tail {
        if !config.filter_subjects.is_empty() {
            return Err(FILTERS_WITH_SUBJECT);
        }
        if config.filter_subject != filter {
            return Err(FILTER_IS_NOT_SUBJECTS);
        }
    }
    Ok(config)
}

impl<'a> ConsumerInfo<'a> {
    /// The body of a `CONSUMER.INFO` response.
    pub(crate) fn new(
        stream: &'a Stream,
        core: &'a Core,
        bus: &mut GatedBus<'_>,
        slot: u32,
    ) -> Self {
        let consumer = &stream.consumers[slot];
        let is_bound = consumer.has_push_interest(&**bus, stream.account);
        let mut info = consumer.info(core, &stream.config.name, is_bound);
        // Clients poll `num_waiting` after unsubscribing, so count only the pull requests whose
        // reply subject still has a subscriber.
        core.spend_work(consumer.pulls.waiting.len());
        let waiting = consumer.pulls.waiting.iter();
        info.num_waiting =
            waiting.filter(|pull| pull.has_interest(bus, stream.account, core.now)).count();
        info.cluster = stream.view.cluster_info(core).map(|cluster| consumer.cluster_info(cluster));
        info
    }
}

/// Creates a consumer, or updates the consumer of that name if the request's `action` allows it.
/// Repeating a request changes nothing.
///
/// `is_durable_form` is true for the older subject, `CONSUMER.DURABLE.CREATE`.
pub(super) fn create(
    mut handle: ConsumerHandle<'_>,
    request: &Request<'_>,
    is_durable_form: bool,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    let body: CreateRequest = json::read_optional(request.body, handle.options())?;
    let (action, pedantic) = (body.action, body.pedantic);
    let mut config = name_consumer(request, body, is_durable_form)?;
    if config.num_replicas > 1 && !handle.core().options.is_replicated {
        return Err(REPLICAS);
    }
    let (stream, core) = handle.stream()?;
    prepare_sourcing(stream, core, request, &mut config)?;
    core.ledger.limit_consumer(stream.account, &stream.config, &mut config)?;
    let name = if config.name.is_empty() { &config.durable_name } else { &config.name };
    // The slot of the consumer, if one of this name exists.
    let known = handle.name(name)?;
    let (stream, core) = handle.stream()?;
    if let Some(slot) = known {
        // Only a pause request changes the pause of an existing consumer.
        config.pause_until = stream.consumers[slot].config.pause_until;
    }
    let config = config.check(&stream.config, pedantic)?;
    Options::check_stream(&config, &stream.config)?;
    // With interest or work queue retention, a consumer must have as many replicas as its stream,
    // which is what 0 asks for. But an existing consumer may keep the count that it had before its
    // stream was scaled.
    let kept = known.map_or(0, |slot| stream.consumers[slot].config.num_replicas);
    if stream.config.retention != Retention::Limits
        && ![0, kept, stream.config.num_replicas].contains(&config.num_replicas)
    {
        return Err(CONSUMER_REPLICAS_DIFFER);
    }
    match known {
        Some(slot) => {
            let consumer = &stream.consumers[slot];
            if *consumer.config == config {
                // Every MQTT client that returns repeats this request. Its response waits for a new
                // barrier only if a delivery may go to the previous connection: one that is on its
                // way, which that shard must return before newer ones are sent, or a new one while
                // the end of that connection's subscription has yet to arrive here.
                if consumer.state.pending_count() == 0
                    && !consumer.has_push_interest(&**bus, stream.account)
                    && let Some(reply) = &request.message.reply
                {
                    bus.begin_barrier(request.message.account, reply);
                }
                return json_response(&ConsumerInfo::new(stream, core, bus, slot));
            }
            if action == Action::Create {
                return Err(CONSUMER_EXISTS);
            }
            // Permissions protect a durable consumer by its name in the request subject, so a
            // request whose subject lacks that name must not update the consumer. The exception is
            // the consumer of a mirror or source (`sourcing`), which is resumed by just such a
            // request.
            let is_durable = !consumer.config.durable_name.is_empty();
            if request.consumer().is_empty() && is_durable && !consumer.config.sourcing {
                return Err(CONSUMER_NAME_IN_USE);
            }
            handle.update(config, bus)?;
        }
        None if action == Action::Update => return Err(CONSUMER_MISSING),
        None => handle.create(config, request.message, bus)?,
    }
    handle.respond_with_info(request, bus)
}

pub(super) fn names(mut handle: ReadHandle<'_>, request: &Request<'_>) -> ApiResult {
    #[derive(Serialize)]
    struct Names<'a> {
        #[serde(flatten)]
        page: Page,
        consumers: Vec<&'a str>,
    }
    let params: PageRequest = json::read_optional(request.body, handle.options())?;
    let (stream, _) = handle.get()?;
    let names: Vec<_> = stream.consumers.listed(&stream.log).map(|(name, _)| name).collect();
    let page = Page::new(names.len(), params.offset, NAMES_PER_PAGE);
    let consumers = page.of(names);
    json_response(&Names { page, consumers })
}

pub(super) fn list(
    mut handle: ReadHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    #[derive(Serialize)]
    struct List<'a> {
        #[serde(flatten)]
        page: Page,
        consumers: Vec<ConsumerInfo<'a>>,
    }
    let params: PageRequest = json::read_optional(request.body, handle.options())?;
    let (stream, core) = handle.get()?;
    let slots: Vec<_> = stream.consumers.listed(&stream.log).map(|(_, slot)| slot).collect();
    let mut page = Page::new(slots.len(), params.offset, INFOS_PER_PAGE);
    let slots = page.of(slots).into_iter();
    let consumers = slots.map(|slot| ConsumerInfo {
        config: stream.consumers[slot].listed_config(),
        ..ConsumerInfo::new(stream, core, bus, slot)
    });
    let consumers = page.fill(consumers, json::encoded_len);
    json_response(&List { page, consumers })
}

pub(super) fn info(
    mut handle: ReadHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    if !json::is_empty(request.body) {
        return Err(NOT_EMPTY);
    }
    let (stream, core) = handle.get()?;
    let slot = stream.consumers.slot_of(request.consumer()).ok_or(CONSUMER_NOT_FOUND)?;
    json_response(&ConsumerInfo::new(stream, core, bus, slot))
}

pub(super) fn delete(
    mut handle: ConsumerHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    if !json::is_empty(request.body) {
        return Err(NOT_EMPTY);
    }
    handle.delete(request, bus)
}

pub(super) fn pause(
    mut handle: ConsumerHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    let params: PauseRequest = json::read_optional(request.body, handle.options())?;
    let (consumer, parent, core) = handle.get()?;
    let paused = params.pause_until.wall() > core.date();
    consumer.config.pause_until = if paused { params.pause_until } else { Date::default() };
    consumer.was_paused = paused;
    // Pausing and priority groups need JetStream API level 1. The metadata reports the level that
    // the consumer needs.
    let is_level_1 = paused || consumer.config.priority_policy != PriorityPolicy::None;
    require_level(&mut consumer.config.metadata, u64::from(is_level_1));
    let pause_until = params.pause_until;
    consumer.send_pause_advisory(core, bus, parent, pause_until);
    let pause_remaining = pause_until.nanos_after(core.date());
    handle.wake()?;
    handle.save()?;
    json_response(&PauseAdvisory { stream: "", consumer: "", paused, pause_until, pause_remaining })
}

pub(super) fn unpin(
    mut handle: ConsumerHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    let params: UnpinRequest = json::read(request.body, handle.options())?;
    if params.group.is_empty() {
        return Err(ApiError::json("consumer group not specified"));
    }
    if !is_group_name(&params.group) {
        return Err(GROUP_INVALID);
    }
    let (consumer, parent, core) = handle.get()?;
    if !consumer.config.priority_groups.contains(&params.group) {
        return Err(GROUP_UNKNOWN);
    }
    consumer.unpin(core, bus, parent, &params.group, "admin");
    handle.wake()?;
    Ok(b"{}".to_vec())
}

/// Has the consumer deliver failed messages again, with fresh delivery counts. nats-server has no
/// such request.
pub(super) fn redrive(
    mut handle: ConsumerHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    let params = json::read_optional(request.body, handle.options())?;
    handle.redrive(request, params, bus)
}

/// Adapts the configuration that a mirror or source requests to this stream's retention. Other
/// configurations are left unchanged.
///
/// With limits retention, the consumer stays ephemeral. With interest or work queue retention it
/// becomes durable, so that the stream keeps each message until the mirror or source has stored it.
/// The request fails if it expects another identity.
fn prepare_sourcing(
    stream: &Stream,
    core: &mut Core,
    request: &Request<'_>,
    config: &mut ConsumerConfig,
) -> Result<(), ApiError> {
    // Mirrors and sources mark their requests with these flags.
    if !config.direct && !config.sourcing {
        return Ok(());
    }
    let identity = stream.identity();
    let block = &request.message.body[..request.message.header_len as usize];
    let expected = headers::value(block, b"Nats-Stream-Identity").unwrap_or_default();
    if !expected.is_empty() && *expected != *identity.as_bytes() {
        let text = format!("consumer's stream identity does not match: {identity}");
        return Err(ApiError::new(400, 10225, text));
    }
    // The response returns the identity in its `Nats-Stream-Identity` header.
    request.identity.replace(identity);
    // Only a request with both flags and a name is adapted. A plain `direct` consumer, for example,
    // is never durable, and is created as requested.
    if !config.direct || !config.sourcing || config.name.is_empty() {
        return Ok(());
    }
    if stream.config.retention == Retention::Limits {
        // The mirror or source sends the same name with each retry. A random suffix gives each
        // attempt its own consumer.
        config.name = format!("{}-{}", config.name, core.random_name(8));
        return Ok(());
    }
    config.direct = false;
    config.durable_name.clone_from(&config.name);
    config.ack_policy = AckPolicy::FlowControl;
    (config.ack_wait, config.max_deliver, config.inactive_threshold) = (0, 0, 0);
    if let Some(slot) = stream.consumers.slot_of(&config.name) {
        // Resume the existing consumer, whose start options are immutable.
        let before = &stream.consumers[slot].config;
        config.deliver_policy = before.deliver_policy;
        config.opt_start_seq = before.opt_start_seq;
        config.opt_start_time = before.opt_start_time;
    }
    Ok(())
}
