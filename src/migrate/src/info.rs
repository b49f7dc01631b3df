//! The parts of the JetStream API's responses that a migration needs.

use ringmesh_base::subject;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::message::EVENTS;

/// The configuration of a stream, a source or a consumer.
///
/// It stays JSON, so that settings which this crate does not know are carried over too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Config(Map<String, Value>);

impl Config {
    /// Wraps a JSON object. Any other value gives an empty configuration.
    pub(crate) fn of(value: &Value) -> Self {
        Self(value.as_object().cloned().unwrap_or_default())
    }

    pub(crate) fn get(&self, key: &str) -> &Value {
        self.0.get(key).unwrap_or(&Value::Null)
    }

    pub(crate) fn text(&self, key: &str) -> &str {
        self.get(key).as_str().unwrap_or("")
    }

    /// A count or a limit; 0 if it is not set or is -1, which means "unlimited".
    pub(crate) fn number(&self, key: &str) -> u64 {
        self.get(key).as_u64().unwrap_or(0)
    }

    /// Whether the setting differs from its zero value, which servers may omit.
    pub(crate) fn has(&self, key: &str) -> bool {
        !is_zero(self.get(key))
    }

    pub(crate) fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.0.insert(key.to_owned(), value.into());
    }

    pub(crate) fn remove(&mut self, keys: &[&str]) {
        self.0.retain(|key, _| !keys.contains(&key.as_str()));
    }

    pub(crate) fn name(&self) -> &str {
        self.text("name")
    }

    pub(crate) fn metadata(&self, key: &str) -> Option<&str> {
        self.get("metadata")[key].as_str()
    }

    pub(crate) fn set_metadata(&mut self, key: &str, value: &str) {
        self.0.entry("metadata").or_insert(Value::Null)[key] = value.into();
    }

    /// Removes the metadata that each server sets by itself.
    pub(crate) fn without_server_metadata(mut self) -> Self {
        if let Some(Value::Object(metadata)) = self.0.get_mut("metadata") {
            let managed = ["_nats.ver", "_nats.level", "_nats.req.level"];
            metadata.retain(|key, _| !managed.contains(&key.as_str()));
        }
        self
    }

    /// The settings of `self` that `actual` lacks, or has with another value.
    pub(crate) fn missing_in(&self, actual: &Self) -> Vec<String> {
        let wanted = self.clone().without_server_metadata().0.into_iter();
        let missing = wanted.filter(|(key, value)| !is_contained(value, actual.get(key)));
        missing.map(|(key, _)| key).collect()
    }

    /// A stream's sources.
    pub(crate) fn sources(&self) -> impl Iterator<Item = Self> {
        self.get("sources").as_array().into_iter().flatten().map(Self::of)
    }

    /// A stream's mirror or its sources.
    pub(crate) fn upstreams(&self) -> impl Iterator<Item = Self> {
        self.has("mirror").then(|| Self::of(self.get("mirror"))).into_iter().chain(self.sources())
    }

    /// Whether a stream keeps messages regardless of its consumers.
    pub(crate) fn has_limits_retention(&self) -> bool {
        self.text("retention") == "limits"
    }

    /// Whether a stream's messages disappear without any client.
    pub(crate) fn expires_messages(&self) -> bool {
        self.has("max_age") || self.has("allow_msg_ttl") || self.has("allow_msg_schedules")
    }

    /// Whether a stream's new messages may displace old ones.
    pub(crate) fn has_size_limit(&self) -> bool {
        ["max_msgs", "max_bytes", "max_msgs_per_subject"].iter().any(|key| self.number(key) > 0)
    }

    /// Whether a stream gains messages without any client.
    pub(crate) fn generates_messages(&self) -> bool {
        self.has("allow_msg_schedules")
            || self.has("subject_delete_marker_ttl")
            || self.records_events()
    }

    /// Whether a stream stores advisories, so that our own requests add messages to it.
    pub(crate) fn records_events(&self) -> bool {
        self.subjects().any(|filter| subject::overlap(filter.as_bytes(), EVENTS))
    }

    /// Whether a consumer belongs to a mirror or a source, whose server acknowledges for it.
    pub(crate) fn is_flow_controlled(&self) -> bool {
        self.text("ack_policy") == "flow_control"
    }

    /// Whether workers acknowledge the deliveries of a consumer.
    pub(crate) fn takes_acks(&self) -> bool {
        matches!(self.text("ack_policy"), "explicit" | "all")
    }

    /// The filters of a consumer, a mirror or a source. If it has none, the result is `>`.
    pub(crate) fn filters(&self) -> Vec<&str> {
        let several = self.get("filter_subjects").as_array().into_iter().flatten();
        let transforms = self.get("subject_transforms").as_array().into_iter().flatten();
        let several = several.chain(transforms.map(|transform| &transform["src"]));
        let filters = several.chain([self.get("filter_subject")]).filter_map(Value::as_str);
        let filters: Vec<&str> = filters.filter(|filter| !filter.is_empty()).collect();
        if filters.is_empty() { vec![">"] } else { filters }
    }

    /// Whether one of the [`filters`](Self::filters) matches a subject.
    pub(crate) fn accepts(&self, subject: &[u8]) -> bool {
        let mut filters = self.filters().into_iter();
        filters.any(|filter| subject::matches(filter.as_bytes(), subject))
    }

    /// A stream's subjects.
    pub(crate) fn subjects(&self) -> impl Iterator<Item = &str> {
        self.get("subjects").as_array().into_iter().flatten().filter_map(Value::as_str)
    }

    /// Whether a stream keeps its messages on disk.
    pub(crate) fn has_file_storage(&self) -> bool {
        self.text("storage") != "memory"
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty() || text == "0001-01-01T00:00:00Z",
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_zero),
    }
}

/// Whether `actual` has every setting of `wanted`. A zero value in `wanted` matches anything,
/// because it means "not set", and a server may fill in its default.
fn is_contained(wanted: &Value, actual: &Value) -> bool {
    match (wanted, actual) {
        _ if is_zero(wanted) => true,
        (Value::Object(fields), _) => {
            fields.iter().all(|(key, value)| is_contained(value, &actual[key]))
        }
        (Value::Array(wanted), Value::Array(actual)) => {
            wanted.len() == actual.len()
                && wanted.iter().zip(actual).all(|(wanted, actual)| is_contained(wanted, actual))
        }
        // Servers may write the same date differently.
        (Value::String(wanted), Value::String(actual)) => {
            wanted == actual || nanos(wanted).is_some_and(|date| nanos(actual) == Some(date))
        }
        _ => wanted == actual,
    }
}

/// Parses an RFC 3339 date into nanoseconds since the Unix epoch.
pub(crate) fn nanos(date: &str) -> Option<u64> {
    u64::try_from(date.parse::<jiff::Timestamp>().ok()?.as_nanosecond()).ok()
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamInfo {
    pub(crate) config: Config,
    pub(crate) created: String,
    /// When the server wrote this response.
    pub(crate) ts: String,
    pub(crate) state: StreamState,
    pub(crate) cluster: Option<Cluster>,
    /// The state of the link to the mirrored stream.
    pub(crate) mirror: Option<Config>,
    /// The state of the links to the sources.
    pub(crate) sources: Vec<Config>,
}

impl StreamInfo {
    pub(crate) fn name(&self) -> &str {
        self.config.name()
    }

    /// The state of the stream's mirror, or of each of its sources.
    pub(crate) fn links(&self) -> impl Iterator<Item = &Config> {
        self.mirror.iter().chain(&self.sources)
    }

    /// Whether the stream has replicas, but no leader. Any replica then reports its own state,
    /// which may be out of date.
    pub(crate) fn lacks_leader(&self) -> bool {
        self.config.number("num_replicas") > 1
            && self.cluster.as_ref().is_some_and(|cluster| cluster.leader.is_empty())
    }

    /// Whether all replicas have all messages.
    pub(crate) fn is_replicated(&self) -> bool {
        let wanted = self.config.number("num_replicas");
        wanted <= 1
            || self.cluster.as_ref().is_some_and(|cluster| {
                let current = cluster.replicas.iter().filter(|replica| replica.current);
                !cluster.leader.is_empty() && current.count() as u64 + 1 >= wanted
            })
    }
}

/// The state of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StreamState {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    pub(crate) first_seq: u64,
    pub(crate) last_seq: u64,
    pub(crate) consumer_count: usize,
    /// The deleted sequences after the first, if they were asked for. The list may be cut short.
    #[serde(skip_serializing)]
    pub(crate) deleted: Vec<u64>,
}

impl StreamState {
    /// The number of deleted sequences between the first message and the last sequence.
    pub(crate) fn holes(&self) -> u64 {
        if self.messages == 0 {
            return 0;
        }
        (self.last_seq + 1).saturating_sub(self.first_seq + self.messages)
    }

    /// The bytes of an average message.
    pub(crate) fn mean_size(&self) -> u64 {
        self.bytes / self.messages.max(1)
    }

    /// The lowest sequence that may have a message.
    pub(crate) fn start(&self) -> u64 {
        if self.messages == 0 { self.last_seq + 1 } else { self.first_seq }
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Cluster {
    pub(crate) leader: String,
    replicas: Vec<Replica>,
}

impl Cluster {
    /// Whether a server has one of the replicas.
    pub(crate) fn includes(&self, server: &str) -> bool {
        self.leader == server || self.replicas.iter().any(|replica| replica.name == server)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Replica {
    name: String,
    current: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerInfo {
    pub(crate) name: String,
    pub(crate) config: Config,
    pub(crate) delivered: Cursor,
    pub(crate) ack_floor: Cursor,
    pub(crate) num_ack_pending: u64,
    pub(crate) num_redelivered: u64,
    pub(crate) num_pending: u64,
    pub(crate) cluster: Option<Cluster>,
}

impl ConsumerInfo {
    /// Whether the consumer has a leader, and all its replicas are current. Until then, any server
    /// of a nats-server cluster may answer an info request for it, even with a state of zeros.
    pub(crate) fn is_replicated(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| {
            !cluster.leader.is_empty() && cluster.replicas.iter().all(|replica| replica.current)
        })
    }

    /// Whether a consumer of a replicated stream has no leader, so that this info may be out of
    /// date, or have a state of zeros.
    pub(crate) fn lacks_leader(&self) -> bool {
        !self.is_transient()
            && self.cluster.as_ref().is_none_or(|cluster| cluster.leader.is_empty())
    }

    /// The first sequence that the consumer may still need. Every earlier message is acknowledged,
    /// or precedes `opt_start_seq`.
    pub(crate) fn first_unacknowledged(&self) -> u64 {
        self.config.number("opt_start_seq").max(self.ack_floor.stream_seq + 1)
    }

    /// Whether it has at least `count` replicas, which are all current.
    pub(crate) fn has_replicas(&self, count: u64) -> bool {
        let followers = self.cluster.as_ref().map_or(0, |cluster| cluster.replicas.len());
        count <= 1 || (self.is_replicated() && followers as u64 + 1 >= count)
    }

    /// Whether workers have deliveries to acknowledge, which must stay pending in the copy.
    pub(crate) fn has_open_jobs(&self) -> bool {
        self.num_ack_pending > 0 && self.config.takes_acks() && !self.is_transient()
    }

    /// Whether the consumer's state has more than its positions. That of a transient consumer, such
    /// as a bucket's watcher, does not matter.
    pub(crate) fn has_details(&self) -> bool {
        self.has_open_jobs() || (self.num_redelivered > 0 && !self.is_transient())
    }

    /// Whether a mirror or source has created the consumer, so that the stream keeps each message
    /// until the mirror or source has copied it.
    ///
    /// A consumer with `direct` also feeds a mirror or source, but is temporary.
    pub(crate) fn is_sourcing(&self) -> bool {
        self.config.has("sourcing") && !self.config.has("direct")
    }

    /// Whether the consumer belongs to a connected client, and ends soon after that client does.
    /// Watchers of buckets and ordered consumers are examples.
    ///
    /// The temporary consumer of a mirror or source, which has `direct` set, counts too.
    pub(crate) fn is_transient(&self) -> bool {
        const MINUTE: u64 = 60_000_000_000;
        let config = &self.config;
        let threshold = config.number("inactive_threshold");
        let is_short_lived =
            threshold <= MINUTE || (config.text("ack_policy") == "none" && threshold <= 5 * MINUTE);
        config.has("direct") || (!config.has("durable_name") && threshold > 0 && is_short_lived)
    }
}

/// A position of a consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Cursor {
    pub(crate) consumer_seq: u64,
    pub(crate) stream_seq: u64,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_settings_that_matter_count_as_missing() {
        let wanted = Config::of(&json!({
            "a": 0, "b": -1, "c": "2030-01-01T01:00:00+01:00", "d": [1], "e": true,
            "metadata": {"_nats.ver": "1", "team": "x"},
        }));
        let actual = Config::of(&json!({
            "b": -1, "c": "2030-01-01T00:00:00Z", "d": [2], "metadata": {"team": "x"},
        }));
        assert_eq!(wanted.missing_in(&actual), ["d", "e"]);
    }
}
