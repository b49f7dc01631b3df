//! Consumer configuration: fields, defaults and validation.

use std::collections::BTreeMap;

use ringmesh_base::duration::show_signed;
use ringmesh_base::subject;
use serde::{Deserialize, Serialize};

use super::options::{CONFIRMATION, Options};
use crate::date::Date;
use crate::error::{
    ACK_WAIT_NEGATIVE, ApiError, BACKOFF_LONG, BACKOFF_NEGATIVE, CONSUMER_PATH, CONSUMER_REPLICAS,
    DELIVER_CYCLE, DELIVER_INVALID, DELIVER_WILDCARD, DIRECT_DURABLE, DIRECT_PULL, FILTER_EMPTY,
    FILTERS_OVERLAP, FLOW_ACKS_ON_PULL, FLOW_ACKS_WITH_MAX_DELIVER, FLOW_ACKS_WITH_WAIT,
    FLOW_ACKS_WITHOUT_FLOW, FLOW_ACKS_WITHOUT_LIMIT, FLOW_WITHOUT_HEARTBEAT, GROUP_EMPTY,
    GROUP_INVALID, GROUP_NOT_SET, GROUPS_ON_PUSH, GROUPS_WITHOUT_POLICY, HEARTBEAT_SHORT,
    MAX_ACK_PENDING_WITHOUT_ACK, MAX_EXPIRES_SHORT, PIN_WITHOUT_POLICY, PULL_FLOW_CONTROL,
    PULL_HEARTBEAT, PULL_RATE, PULL_WORKQUEUE_ACK, PUSH_MAX_WAITING, REPLICAS_NEGATIVE,
    TWO_FILTER_FORMS, TWO_NAMES,
};
use crate::json::{check_len, is_default};
use crate::quotas::{STORED_COPIES, metadata_size};
use crate::stream::config::{
    NAME_MAX, Retention, StreamConfig, has_name_syntax, metadata_len, pedantic_error,
    require_level, strip_metadata, unlimited,
};
use crate::stream::filters::OverlapIndex;

/// Where in the stream a consumer starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DeliverPolicy {
    #[default]
    #[serde(alias = "undefined")]
    All,
    Last,
    New,
    ByStartSequence,
    ByStartTime,
    LastPerSubject,
}

/// How messages are acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AckPolicy {
    #[default]
    None,
    All,
    Explicit,
    FlowControl,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ReplayPolicy {
    #[default]
    Instant,
    Original,
}

/// How a priority group selects among pull requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PriorityPolicy {
    #[default]
    #[serde(alias = "")]
    None,
    Overflow,
    PinnedClient,
    Prioritized,
}

/// A consumer's configuration in its API form. Durations are in nanoseconds.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are those of the protocol")]
pub(crate) struct ConsumerConfig {
    pub(crate) durable_name: String,
    pub(crate) name: String,
    pub(crate) description: String,
    #[serde_with(skip_apply)]
    pub(crate) deliver_policy: DeliverPolicy,
    pub(crate) opt_start_seq: u64,
    pub(crate) opt_start_time: Option<Date>,
    #[serde_with(skip_apply)]
    pub(crate) ack_policy: AckPolicy,
    pub(crate) ack_wait: i64,
    pub(crate) max_deliver: i64,
    pub(crate) backoff: Vec<i64>,
    pub(crate) filter_subject: String,
    pub(crate) filter_subjects: Vec<String>,
    #[serde_with(skip_apply)]
    pub(crate) replay_policy: ReplayPolicy,
    pub(crate) rate_limit_bps: u64,
    pub(crate) sample_freq: String,
    pub(crate) max_waiting: i64,
    pub(crate) max_ack_pending: i64,
    pub(crate) flow_control: bool,
    pub(crate) headers_only: bool,
    pub(crate) max_batch: i64,
    pub(crate) max_expires: i64,
    pub(crate) max_bytes: i64,
    pub(crate) deliver_subject: String,
    pub(crate) deliver_group: String,
    pub(crate) idle_heartbeat: i64,
    pub(crate) inactive_threshold: i64,
    #[serde_with(skip_apply)]
    pub(crate) num_replicas: i64,
    pub(crate) mem_storage: bool,
    /// Marks an internal push consumer, through which a mirror or source reads its origin. It is
    /// never durable or persisted.
    pub(crate) direct: bool,
    /// Marks a consumer that a mirror or a source has created on its origin stream.
    pub(crate) sourcing: bool,
    pub(crate) metadata: BTreeMap<String, String>,
    pub(crate) pause_until: Date,
    pub(crate) priority_groups: Vec<String>,
    pub(crate) priority_policy: PriorityPolicy,
    pub(crate) priority_timeout: i64,
}

const ACK_WAIT: i64 = 30_000_000_000;
pub(crate) const MAX_ACK_PENDING: i64 = 1000;
const MAX_WAITING: i64 = 512;
const INACTIVE_THRESHOLD: i64 = 5_000_000_000;
const PIN_TIMEOUT: i64 = 120_000_000_000;
/// The default and the shortest `idle_heartbeat` under the `flow_control` ack policy.
pub(super) const HEARTBEAT_OF_FLOW_ACKS: i64 = 1_000_000_000;
/// The longest `idle_heartbeat` under that policy.
pub(crate) const HEARTBEAT_OF_FLOW_ACKS_MAX: i64 = 60_000_000_000;
const HEARTBEAT_MIN: i64 = 100_000_000;
const MILLISECOND: i64 = 1_000_000;
/// Every pull request searches the groups. nats-server accepts more, but reports only the first.
const PRIORITY_GROUPS_MAX: usize = 64;
/// The characters of `sample_freq`, which is a percentage.
const SAMPLE_FREQ_MAX: usize = 64;
/// The limit of nats-server.
const METADATA_BYTES_MAX: usize = 128 << 10;

/// Whether a consumer or a snapshot may deliver to a subject.
pub(crate) fn is_valid_deliver_subject(deliver: &[u8]) -> bool {
    subject::is_valid_literal(deliver) && !is_reserved_destination(deliver)
}

/// Whether a subject is closed to deliveries, snapshots and republished messages.
///
/// The subjects of JetStream itself and generated reply subjects are reserved: a message there
/// would pass for a request, an advisory or a service's response.
pub(crate) fn is_reserved_destination(destination: &[u8]) -> bool {
    let is_jetstream = destination.strip_prefix(b"$JS.").is_some_and(|rest| {
        let mut tokens = rest.split(|byte| *byte == b'.');
        matches!(tokens.next(), Some(b"API" | b"ACK" | b"FC" | b"SNAPSHOT" | b"EVENT"))
            // The token after `$JS` was a domain.
            || matches!(tokens.next(), Some(b"API"))
    });
    is_jetstream || subject::is_reserved_reply(destination)
}

impl ConsumerConfig {
    /// Whether this is a push consumer.
    pub(crate) fn is_push(&self) -> bool {
        !self.deliver_subject.is_empty()
    }

    /// Whether this is the kind of consumer that a mirror or a source creates on its origin.
    pub(crate) const fn is_sourcing(&self) -> bool {
        (self.direct || self.sourcing) && self.flow_control
    }

    /// The consumer's subject filters, sorted; empty if it receives everything.
    pub(crate) fn filters(&self) -> Vec<Box<[u8]>> {
        let one = std::iter::once(&self.filter_subject).filter(|filter| !filter.is_empty());
        let mut filters: Vec<Box<[u8]>> =
            one.chain(&self.filter_subjects).map(|filter| filter.as_bytes().into()).collect();
        filters.sort_unstable();
        filters
    }

    /// Estimates the bytes of an idle consumer, including its part of the stream's filter index.
    pub(crate) fn memory_size(&self) -> usize {
        const FIXED: usize = 1024;
        const TRIE_NODE_BYTES: usize = 80;
        let filters = std::iter::once(&self.filter_subject).chain(&self.filter_subjects);
        let tokens: usize = filters.map(|filter| subject::token_count(filter.as_bytes())).sum();
        FIXED + (1 + STORED_COPIES) * metadata_size(self) + tokens * TRIE_NODE_BYTES
    }

    /// Whether the consumer's state is persisted, provided that its stream's state is. In a cluster
    /// that includes `mem_storage` consumers, because they must survive a leader change.
    pub(crate) const fn is_persisted(&self, is_replicated: bool) -> bool {
        !self.direct && (!self.mem_storage || is_replicated)
    }

    /// Whether this looks like an ordered consumer, such as a key-value watcher. Client libraries
    /// configure ordered consumers in this way, and recreate them when they see a gap in the
    /// deliveries.
    pub(crate) const fn is_ordered(&self) -> bool {
        self.mem_storage && self.durable_name.is_empty() && self.num_replicas == 1
    }

    /// Whether this is an ordered consumer without acknowledgements. Its client keeps the position
    /// and notices a gap or a repeat, so it needs only that its messages have committed.
    pub(crate) const fn only_reads(&self) -> bool {
        self.is_ordered() && matches!(self.ack_policy, AckPolicy::None)
    }

    /// Applies defaults and validates the configuration against its stream.
    ///
    /// With the request's `pedantic` flag, several values that the server would otherwise adjust,
    /// such as a negative `max_waiting`, are errors.
    pub(crate) fn check(mut self, stream: &StreamConfig, pedantic: bool) -> Result<Self, ApiError> {
        check_len("priority_groups", self.priority_groups.len(), PRIORITY_GROUPS_MAX)?;
        check_len("sample_freq", self.sample_freq.len(), SAMPLE_FREQ_MAX)?;
        self.normalize_negatives(pedantic)?;
        self.check_names(stream)?;
        self.check_times(pedantic)?;
        if self.is_push() {
            self.check_push(stream)?
        } else {
            self.check_pull(stream)?
        }
        self.fill_limits(stream, pedantic)?;
        self.check_filters()?;
        self.check_start()?;
        self.check_rest()?;
        Options::check(&self)?;
        // Consumer info lists the active Ringmesh options under this key, which is never stored.
        self.metadata.remove(CONFIRMATION);
        let paused = self.pause_until != Date::default();
        // The JetStream API level that a server needs for this consumer.
        let level = if self.ack_policy == AckPolicy::FlowControl {
            4
        } else {
            u64::from(paused || self.priority_policy != PriorityPolicy::None)
        };
        strip_metadata(&mut self.metadata);
        require_level(&mut self.metadata, level);
        Ok(self)
    }

    fn normalize_negatives(&mut self, pedantic: bool) -> Result<(), ApiError> {
        // `unlimited` turns 0 and all negative numbers into -1. A `max_ack_pending` of 0 must stay,
        // because it asks for the default.
        unlimited("max_deliver", &mut self.max_deliver, pedantic)?;
        if self.max_ack_pending < 0 {
            unlimited("max_ack_pending", &mut self.max_ack_pending, pedantic)?;
        }
        for (name, number) in [
            ("max_waiting", &mut self.max_waiting),
            ("max_batch", &mut self.max_batch),
            ("max_expires", &mut self.max_expires),
            ("max_bytes", &mut self.max_bytes),
            ("idle_heartbeat", &mut self.idle_heartbeat),
            ("inactive_threshold", &mut self.inactive_threshold),
            ("priority_timeout", &mut self.priority_timeout),
        ] {
            if pedantic && *number < 0 {
                return Err(pedantic_error(&format!("{name} must not be negative")));
            }
            *number = (*number).max(0);
        }
        Ok(())
    }

    fn check_names(&mut self, stream: &StreamConfig) -> Result<(), ApiError> {
        for name in [&self.name, &self.durable_name].into_iter().filter(|name| !name.is_empty()) {
            if name.contains(['/', '\\']) {
                return Err(CONSUMER_PATH);
            }
            if !has_name_syntax(name) {
                return Err(ApiError::config(
                    "consumer name can not contain '.', '*', '>', '\\', '/'",
                ));
            }
            if name.len() > NAME_MAX {
                let text = "consumer name is too long, maximum allowed is 255";
                return Err(ApiError::new(400, 10102, text));
            }
        }
        match self.num_replicas {
            ..=-1 => Err(REPLICAS_NEGATIVE),
            number if number > stream.num_replicas => Err(CONSUMER_REPLICAS),
            _ if self.description.len() > 4096 => {
                let text = "consumer description is too long, maximum allowed is 4096";
                Err(ApiError::new(400, 10107, text))
            }
            _ => Ok(()),
        }
    }

    fn check_times(&mut self, pedantic: bool) -> Result<(), ApiError> {
        if self.backoff.iter().any(|wait| *wait < 0) {
            return Err(BACKOFF_NEGATIVE);
        }
        if self.ack_wait < 0 {
            return Err(ACK_WAIT_NEGATIVE);
        }
        // The first backoff replaces `ack_wait`. In pedantic mode it must equal the `ack_wait` that
        // the consumer would have had without a backoff.
        if let Some(first) = self.backoff.first() {
            let has_default = self.ack_wait == 0 && self.ack_policy != AckPolicy::None;
            if pedantic && *first != if has_default { ACK_WAIT } else { self.ack_wait } {
                return Err(pedantic_error("first backoff value has to equal batch AckWait"));
            }
            self.ack_wait = *first;
        }
        match self.ack_policy {
            AckPolicy::None => {}
            AckPolicy::All | AckPolicy::Explicit => {
                if self.ack_wait == 0 {
                    self.ack_wait = ACK_WAIT;
                }
            }
            AckPolicy::FlowControl => self.check_flow_acks(pedantic)?,
        }
        if usize::try_from(self.max_deliver).is_ok_and(|max| max < self.backoff.len()) {
            return Err(BACKOFF_LONG);
        }
        Ok(())
    }

    /// Validates the `flow_control` ack policy, under which flow control responses act as
    /// acknowledgements, and nothing is redelivered.
    fn check_flow_acks(&mut self, pedantic: bool) -> Result<(), ApiError> {
        if !pedantic {
            self.flow_control = true;
            if self.idle_heartbeat == 0 {
                self.idle_heartbeat = HEARTBEAT_OF_FLOW_ACKS;
            }
        }
        let heartbeats = HEARTBEAT_OF_FLOW_ACKS..=HEARTBEAT_OF_FLOW_ACKS_MAX;
        if !self.is_push() {
            Err(FLOW_ACKS_ON_PULL)
        } else if !self.flow_control {
            Err(FLOW_ACKS_WITHOUT_FLOW)
        } else if !heartbeats.contains(&self.idle_heartbeat) {
            Err(ApiError::config(
                "flow control ack policy heartbeat needs to be between 1s and 1m0s",
            ))
        } else if self.max_ack_pending < 0 {
            Err(FLOW_ACKS_WITHOUT_LIMIT)
        } else if self.ack_wait != 0 || !self.backoff.is_empty() {
            Err(FLOW_ACKS_WITH_WAIT)
        } else if self.max_deliver > 0 {
            Err(FLOW_ACKS_WITH_MAX_DELIVER)
        } else {
            Ok(())
        }
    }

    fn check_push(&self, stream: &StreamConfig) -> Result<(), ApiError> {
        let deliver = self.deliver_subject.as_bytes();
        // If the stream stored the deliveries, it would deliver them again, in an endless loop.
        let is_captured =
            |filter: &String| subject::overlap(filter.as_bytes(), deliver) && filter != ">";
        if subject::has_wildcard(deliver) {
            Err(DELIVER_WILDCARD)
        } else if !is_valid_deliver_subject(deliver) {
            Err(DELIVER_INVALID)
        } else if stream.subjects.iter().any(is_captured) {
            Err(DELIVER_CYCLE)
        } else if self.max_waiting != 0 {
            Err(PUSH_MAX_WAITING)
        } else if self.max_ack_pending > 0 && self.ack_policy == AckPolicy::None {
            Err(MAX_ACK_PENDING_WITHOUT_ACK)
        } else if self.idle_heartbeat != 0 && self.idle_heartbeat < HEARTBEAT_MIN {
            Err(HEARTBEAT_SHORT)
        } else {
            Ok(())
        }
    }

    fn check_pull(&mut self, stream: &StreamConfig) -> Result<(), ApiError> {
        let is_queue = stream.retention == Retention::WorkQueue;
        if self.ack_policy == AckPolicy::None && is_queue {
            return Err(PULL_WORKQUEUE_ACK);
        }
        if self.rate_limit_bps != 0 {
            return Err(PULL_RATE);
        }
        if self.max_waiting == 0 {
            self.max_waiting = MAX_WAITING;
        }
        if self.idle_heartbeat != 0 {
            return Err(PULL_HEARTBEAT);
        }
        if self.flow_control {
            return Err(PULL_FLOW_CONTROL);
        }
        if self.max_expires != 0 && self.max_expires < MILLISECOND {
            return Err(MAX_EXPIRES_SHORT);
        }
        Ok(())
    }

    /// Sets the defaults of `max_ack_pending` and `inactive_threshold`, and enforces the stream's
    /// `consumer_limits` on both.
    fn fill_limits(&mut self, stream: &StreamConfig, pedantic: bool) -> Result<(), ApiError> {
        let limits = &stream.consumer_limits;
        let has_acks = self.ack_policy != AckPolicy::None;
        // Inherit the stream's limit, except in a push consumer without acks, for which
        // `check_push` rejects a positive `max_ack_pending`.
        if self.max_ack_pending == 0 && limits.max_ack_pending > 0 && (has_acks || !self.is_push())
        {
            if pedantic {
                return Err(pedantic_error(
                    "max_ack_pending must be set if it's configured in stream limits",
                ));
            }
            self.max_ack_pending = limits.max_ack_pending;
        }
        if self.max_ack_pending == 0 && has_acks {
            self.max_ack_pending = MAX_ACK_PENDING;
        }
        let max = limits.max_ack_pending;
        // A request for "unlimited" gets the stream's limit instead of an error.
        if max > 0 && self.max_ack_pending < 0 && has_acks {
            self.max_ack_pending = max;
        }
        if max > 0 && self.max_ack_pending > max {
            return Err(too_many_acks(max));
        }
        if self.inactive_threshold == 0 {
            let max = Some(limits.inactive_threshold).filter(|max| *max > 0);
            if pedantic && max.is_some() {
                return Err(pedantic_error(
                    "inactive_threshold must be set if it's configured in stream limits",
                ));
            }
            let ephemeral = if self.durable_name.is_empty() { INACTIVE_THRESHOLD } else { 0 };
            self.inactive_threshold = max.unwrap_or(ephemeral);
        }
        let longest = limits.inactive_threshold;
        if longest > 0 && self.inactive_threshold > longest {
            let shown = show_signed(longest);
            let text = format!("consumer inactive threshold exceeds system limit of {shown}");
            return Err(ApiError::new(400, 10153, text));
        }
        Ok(())
    }

    fn check_filters(&self) -> Result<(), ApiError> {
        if !self.filter_subject.is_empty() && !self.filter_subjects.is_empty() {
            return Err(TWO_FILTER_FORMS);
        }
        if self.filter_subjects.iter().any(String::is_empty) {
            return Err(FILTER_EMPTY);
        }
        let filters = self.filters();
        let index = OverlapIndex::new(&filters);
        for filter in &filters {
            if !subject::is_valid_filter(filter) {
                return Err(ApiError::config("invalid subject"));
            }
            // Each filter covers itself, so a count of 2 means that another filter includes it, as
            // `a.*` includes `a.b`.
            if index.count_covering(filter)? > 1 {
                return Err(FILTERS_OVERLAP);
            }
        }
        Ok(())
    }

    fn check_start(&self) -> Result<(), ApiError> {
        use DeliverPolicy as Policy;
        let (by_seq, by_time) = (self.opt_start_seq != 0, self.opt_start_time.is_some());
        let conflict = |policy: &str, what: &str| {
            let text = format!("consumer delivery policy is deliver {policy}, but optional {what}");
            Err(ApiError::policy(text))
        };
        let name = match self.deliver_policy {
            Policy::All => "all",
            Policy::Last => "last",
            Policy::New => "new",
            Policy::LastPerSubject => "last per subject",
            Policy::ByStartSequence if !by_seq => {
                return conflict("by start sequence", "start sequence is not set");
            }
            Policy::ByStartSequence if by_time => {
                return conflict("by start sequence", "start time is also set");
            }
            Policy::ByStartTime if !by_time => {
                return conflict("by start time", "start time is not set");
            }
            Policy::ByStartTime if by_seq => {
                return conflict("by start time", "start sequence is also set");
            }
            Policy::ByStartSequence | Policy::ByStartTime => return Ok(()),
        };
        if by_seq {
            return conflict(name, "start sequence is also set");
        }
        if by_time {
            return conflict(name, "start time is also set");
        }
        if self.deliver_policy == Policy::LastPerSubject && self.filters().is_empty() {
            return conflict(name, "filter subject is not set");
        }
        Ok(())
    }

    fn check_rest(&mut self) -> Result<(), ApiError> {
        if self.direct && !self.is_push() {
            return Err(DIRECT_PULL);
        }
        if self.direct && !self.durable_name.is_empty() {
            return Err(DIRECT_DURABLE);
        }
        if !self.sample_freq.is_empty() {
            let number = self.sample_freq.strip_suffix('%').unwrap_or(&self.sample_freq);
            // The texts are nats-server's, which prints Go's parse error, or `<nil>` if there is
            // none.
            let reason = match number.parse::<i64>() {
                Ok(0..) => None,
                Ok(_) => Some("<nil>".to_owned()),
                Err(_) => Some(format!("strconv.Atoi: parsing \"{number}\": invalid syntax")),
            };
            if let Some(reason) = reason {
                let text = format!("failed to parse consumer sampling configuration: {reason}");
                return Err(ApiError::new(400, 10095, text));
            }
        }
        if self.flow_control && self.idle_heartbeat == 0 {
            return Err(FLOW_WITHOUT_HEARTBEAT);
        }
        if !self.durable_name.is_empty() {
            if self.name.is_empty() {
                self.name.clone_from(&self.durable_name);
            } else if self.name != self.durable_name {
                return Err(TWO_NAMES);
            }
        }
        if metadata_len(&self.metadata) > METADATA_BYTES_MAX {
            let text = "consumer metadata exceeds maximum size of 131072";
            return Err(ApiError::new(400, 10135, text));
        }
        self.check_groups()
    }

    fn check_groups(&mut self) -> Result<(), ApiError> {
        if self.priority_policy == PriorityPolicy::None {
            return if !self.priority_groups.is_empty() {
                Err(GROUPS_WITHOUT_POLICY)
            } else if self.priority_timeout != 0 {
                Err(PIN_WITHOUT_POLICY)
            } else {
                Ok(())
            };
        }
        if self.is_push() {
            return Err(GROUPS_ON_PUSH);
        }
        if self.priority_groups.is_empty() {
            return Err(GROUP_NOT_SET);
        }
        for group in &self.priority_groups {
            if group.is_empty() {
                return Err(GROUP_EMPTY);
            }
            if !is_group_name(group) {
                return Err(GROUP_INVALID);
            }
        }
        if self.priority_policy == PriorityPolicy::PinnedClient && self.priority_timeout == 0 {
            self.priority_timeout = PIN_TIMEOUT;
        }
        Ok(())
    }

    /// Rejects changes to immutable fields.
    pub(crate) fn check_update(&self, before: &Self) -> Result<(), ApiError> {
        let text = if self.deliver_policy != before.deliver_policy {
            "deliver policy can not be updated"
        } else if self.opt_start_seq != before.opt_start_seq {
            "start sequence can not be updated"
        } else if self.opt_start_time != before.opt_start_time {
            "start time can not be updated"
        } else if self.ack_policy != before.ack_policy {
            "ack policy can not be updated"
        } else if self.replay_policy != before.replay_policy {
            "replay policy can not be updated"
        } else if self.idle_heartbeat != before.idle_heartbeat {
            "heart beats can not be updated"
        } else if self.flow_control != before.flow_control {
            "flow control can not be updated"
        } else if self.is_push() && !before.is_push() {
            "can not update pull consumer to push based"
        } else if !self.is_push() && before.is_push() {
            "can not update push consumer to pull based"
        } else if self.max_waiting != before.max_waiting {
            "max waiting can not be updated"
        } else if self.mem_storage != before.mem_storage {
            "storage type can not be updated"
        } else if self.direct != before.direct {
            "direct can not be updated"
        } else if self.sourcing != before.sourcing {
            "sourcing can not be updated"
        } else if Options::of(self).order_by != Options::of(before).order_by {
            "consumer option ringmesh.order_by can not be updated"
        } else {
            return Ok(());
        };
        Err(ApiError::consumer(text))
    }
}

/// Whether a non-empty name is valid for a priority group.
pub(crate) fn is_group_name(name: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_/=".contains(&byte);
    name.len() <= 16 && name.bytes().all(fits)
}

pub(crate) fn too_many_acks(max: i64) -> ApiError {
    let text = format!("consumer max ack pending exceeds system limit of {max}");
    ApiError::new(400, 10121, text)
}
