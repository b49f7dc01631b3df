//! The JSON format of MQTT sessions in the `$MQTT_sess` stream, which is compatible with
//! nats-server.
//!
//! This module also has the id of a QoS 2 message, which is staged in a stream until the client
//! sends PUBREL.

use std::collections::{BTreeMap, BTreeSet};

use ringmesh_base::json::is_default;
use ringmesh_base::subject;
use serde::{Deserialize, Serialize};

/// The stored state of an MQTT session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The hash of the name of the server that wrote the record.
    pub origin: String,
    /// The client identifier.
    pub id: String,
    /// The Clean Session flag.
    #[serde(rename = "clean", skip_serializing_if = "is_default")]
    pub is_clean: bool,
    /// The QoS of each subscription, by subject.
    #[serde(rename = "subs", skip_serializing_if = "BTreeMap::is_empty")]
    pub filters: BTreeMap<String, u8>,
    /// The consumers of QoS 1 and 2 subscriptions, by subject.
    #[serde(rename = "cons", skip_serializing_if = "BTreeMap::is_empty")]
    pub consumers: BTreeMap<String, Consumer>,
    /// The consumer of PUBREL packets.
    #[serde(rename = "pubrel", skip_serializing_if = "Option::is_none")]
    pub releases: Option<Consumer>,
    /// The names of consumers that the session has given up, and that may still exist. nats-server
    /// ignores them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub retired: BTreeSet<String>,
}

impl Record {
    /// Drops everything that a server would not have written for the session named `hash`.
    ///
    /// A stored session is untrusted: its stream belongs to the tenant, who can restore or
    /// reconfigure it.
    pub fn sanitize(&mut self, hash: &str) {
        let is_id = |id: &str| {
            (1..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric())
        };
        let is_filter = |filter: &str| {
            subject::is_valid_filter(filter.as_bytes()) && !filter.starts_with("$MQTT")
        };
        self.filters.retain(|filter, _| is_filter(filter));
        let name_prefix = format!("{hash}_");
        let mut inboxes = BTreeSet::new();
        self.consumers.retain(|key, consumer| {
            // A filter that ends in `#` also matches its parent level, which takes a second
            // consumer. That consumer's key has this suffix.
            let filter = key.strip_suffix(" fwc").unwrap_or(key);
            is_filter(filter)
                && consumer.filter_subject.strip_prefix("$MQTT.msgs.") == Some(filter)
                && consumer.durable_name.strip_prefix(&name_prefix).is_some_and(is_id)
                && consumer.deliver_subject.strip_prefix("$MQTT.sub.").is_some_and(is_id)
                && inboxes.insert(consumer.deliver_subject.clone())
        });
        self.releases = self.releases.take().filter(|consumer| {
            consumer.durable_name.strip_prefix("$MQTT_PUBREL_") == Some(hash)
                && consumer.filter_subject.strip_prefix("$MQTT.out.pubrel.") == Some(hash)
                && consumer.deliver_subject.strip_prefix("$MQTT.deliver.pubrel.") == Some(hash)
        });
        self.retired.retain(|name| {
            name.strip_prefix(&name_prefix).is_some_and(is_id)
                || name.strip_prefix("$MQTT_PUBREL_") == Some(hash)
        });
    }
}

/// Identifies a QoS 2 message by its place in the staging stream. Its text is the `Nats-Msg-Id`
/// with which the message is released.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("q2-{seq}-{time}")]
pub struct StagedId {
    /// The stream sequence.
    pub seq: u64,
    /// The timestamp, in nanoseconds of the Unix epoch. A staging stream that restarts empty uses
    /// the same sequences again, and the timestamp tells those messages apart.
    pub time: u64,
}

impl StagedId {
    /// Parses a message id; `None` if it has another form.
    #[must_use]
    pub fn parse(id: &[u8]) -> Option<Self> {
        let (seq, time) = std::str::from_utf8(id.strip_prefix(b"q2-")?).ok()?.split_once('-')?;
        Some(Self { seq: seq.parse().ok()?, time: time.parse().ok()? })
    }
}

/// The settings of a consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Consumer {
    /// The consumer's name.
    pub durable_name: String,
    /// The deliver policy: `new`.
    pub deliver_policy: String,
    /// The acknowledgement policy: `explicit`.
    pub ack_policy: String,
    /// The redelivery timeout, in nanoseconds.
    pub ack_wait: u64,
    /// The filter subject.
    pub filter_subject: String,
    /// The replay policy: `instant`.
    pub replay_policy: String,
    /// The limit on unacknowledged messages.
    pub max_ack_pending: u16,
    /// The delivery subject.
    pub deliver_subject: String,
    /// The replica count; 0 inherits the stream's.
    pub num_replicas: u8,
    /// Nanoseconds of inactivity after which the consumer is deleted; 0 for never.
    #[serde(skip_serializing_if = "is_default")]
    pub inactive_threshold: u64,
    /// The consumer is kept in memory.
    #[serde(rename = "mem_storage", skip_serializing_if = "is_default")]
    pub is_in_memory: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nats_server_session_round_trips() {
        let consumer = r#"{"durable_name":"GR5IGR3G_u97","deliver_policy":"new","ack_policy":"explicit","ack_wait":1000000000,"filter_subject":"$MQTT.msgs.x","replay_policy":"instant","max_ack_pending":3,"deliver_subject":"$MQTT.sub.u8L","num_replicas":0}"#;
        let text = format!(
            r#"{{"origin":"8upC0l97","id":"a","subs":{{"x.>":1,"y":0}},"cons":{{"x fwc":{consumer}}},"pubrel":{consumer}}}"#
        );
        let record: Record = serde_json::from_str(&text).unwrap();
        assert_eq!((record.filters["x.>"], record.is_clean), (1, false));
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
    }
}
