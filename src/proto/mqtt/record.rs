//! Sessions of clients as JSON, as nats-server keeps them in the stream `$MQTT_sess`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::base::subject;

/// A session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The short name of the server that has written it.
    pub origin: String,
    /// The client's name.
    pub id: String,
    /// It ends with the connection.
    #[serde(rename = "clean", skip_serializing_if = "is_false")]
    pub is_clean: bool,
    /// The client's filters, as subjects, and how surely their messages arrive.
    #[serde(rename = "subs", skip_serializing_if = "BTreeMap::is_empty")]
    pub filters: BTreeMap<String, u8>,
    /// The consumers of messages that arrive surely, by their filters.
    #[serde(rename = "cons", skip_serializing_if = "BTreeMap::is_empty")]
    pub consumers: BTreeMap<String, Consumer>,
    /// The consumer of packets that the client may forget.
    #[serde(rename = "pubrel", skip_serializing_if = "Option::is_none")]
    pub releases: Option<Consumer>,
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
        let is_filter =
            |it: &str| subject::is_valid_filter(it.as_bytes()) && !it.starts_with("$MQTT");
        self.filters.retain(|filter, _| is_filter(filter));
        let (name_prefix, mut inboxes) = (format!("{hash}_"), BTreeSet::new());
        self.consumers.retain(|key, consumer| {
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
    }
}

/// The settings of a consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Consumer {
    /// Its name.
    pub durable_name: String,
    /// `new`: it has what comes after it.
    pub deliver_policy: String,
    /// `explicit`.
    pub ack_policy: String,
    /// Nanoseconds until a message comes again that is not acknowledged.
    pub ack_wait: u64,
    /// The subjects that it has.
    pub filter_subject: String,
    /// `instant`.
    pub replay_policy: String,
    /// How many messages may wait for that.
    pub max_ack_pending: u16,
    /// Where it sends them.
    pub deliver_subject: String,
    /// Copies of it; 0 for as many as the stream has.
    pub num_replicas: u8,
    /// Nanoseconds after which it ends while its client is away; 0 for never.
    #[serde(skip_serializing_if = "is_zero")]
    pub inactive_threshold: u64,
    /// It is kept in memory.
    #[serde(rename = "mem_storage", skip_serializing_if = "is_false")]
    pub is_in_memory: bool,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde wants it so")]
const fn is_false(value: &bool) -> bool {
    !*value
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde wants it so")]
const fn is_zero(value: &u64) -> bool {
    *value == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_of_the_peer_is_read_and_written_as_it_was() {
        let consumer = r#"{"durable_name":"GR5IGR3G_u97","deliver_policy":"new","ack_policy":"explicit","ack_wait":1000000000,"filter_subject":"$MQTT.msgs.x","replay_policy":"instant","max_ack_pending":3,"deliver_subject":"$MQTT.sub.u8L","num_replicas":0}"#;
        let text = format!(
            r#"{{"origin":"8upC0l97","id":"a","subs":{{"x.>":1,"y":0}},"cons":{{"x fwc":{consumer}}},"pubrel":{consumer}}}"#
        );
        let record: Record = serde_json::from_str(&text).unwrap();
        assert_eq!((record.filters["x.>"], record.is_clean), (1, false));
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
    }
}
