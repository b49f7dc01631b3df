//! Requests to the streams that back MQTT.
//!
//! MQTT keeps its state in JetStream streams of the client's account: sessions, retained messages,
//! QoS 1 and 2 messages, and the PUBREL packets that subscribers have yet to get. This module only
//! builds the requests. The shard publishes them, as a client of JetStream would.

use std::borrow::Cow;

use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_base::ids::AccountId;
use ringmesh_proto::encode::single_line;
use ringmesh_proto::mqtt::record::{Consumer, Record};
use ringmesh_proto::mqtt::{Publish, Qos};

use crate::delivery::{QOS_HEADER, STORED};

/// The stream of QoS 1 and 2 messages.
pub(crate) const MESSAGES: &str = "$MQTT_msgs";
/// The stream of PUBREL packets.
const RELEASES: &str = "$MQTT_out";
/// The prefix of the name of a session's consumer on that stream.
pub(crate) const RELEASES_CONSUMER: &str = "$MQTT_PUBREL_";
/// The header that makes a write conditional on the previous message of its subject.
pub(crate) const EXPECTED_SEQUENCE: &str = "Nats-Expected-Last-Subject-Sequence";
/// Tokens of an acknowledgement subject that has no domain and account.
const ACK_TOKENS: usize = 9;

/// The name and value of a header.
pub type Header<'a> = (&'static str, Cow<'a, str>);

/// A message to JetStream, in the account of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// A call of the JetStream API, in the domain that has the account's streams.
    Api {
        /// The subject after `$JS.API.`.
        call: String,
        /// The JSON body, which may be empty.
        body: String,
        /// The name of a header to add, whose value does not matter.
        flag: Option<&'static str>,
    },
    /// A message for a stream.
    Store {
        /// A subject of the stream.
        subject: String,
        /// The headers.
        headers: Vec<Header<'a>>,
        /// The payload.
        payload: Cow<'a, [u8]>,
    },
    /// The acknowledgement of a delivery.
    Ack {
        /// The reply subject of the delivery.
        subject: Box<[u8]>,
        /// The payload and its CRLF.
        body: &'static [u8],
    },
}

impl<'a> Request<'a> {
    pub(crate) fn api(call: impl Into<String>, body: impl Into<String>) -> Self {
        Self::Api { call: call.into(), body: body.into(), flag: None }
    }

    /// The call or subject, for the log.
    #[must_use]
    pub fn name(&self) -> Cow<'_, str> {
        match self {
            Self::Api { call: name, .. } | Self::Store { subject: name, .. } => name.into(),
            Self::Ack { subject, .. } => String::from_utf8_lossy(subject),
        }
    }

    /// The approximate size, in bytes.
    pub(crate) fn size(&self) -> usize {
        let contents = match self {
            Self::Api { body, .. } => body.len(),
            Self::Store { headers, payload, .. } => {
                headers.iter().map(|(_, value)| value.len()).sum::<usize>() + payload.len()
            }
            Self::Ack { .. } => 0,
        };
        self.name().len() + contents
    }

    pub(crate) fn into_owned(self) -> Request<'static> {
        match self {
            Self::Api { call, body, flag } => Request::Api { call, body, flag },
            Self::Store { subject, headers, payload } => {
                let owned = |(name, value): Header<'_>| (name, value.into_owned().into());
                let headers = headers.into_iter().map(owned).collect();
                Request::Store { subject, headers, payload: payload.into_owned().into() }
            }
            Self::Ack { subject, body } => Request::Ack { subject, body },
        }
    }

    /// Removes the messages that match `filter`, up to and including `last_seq`. With that bound, a
    /// request that arrives late cannot remove what was stored since.
    pub(crate) fn purge(stream: &str, filter: &str, last_seq: u64) -> Self {
        let body = serde_json::json!({ "filter": filter, "seq": last_seq.saturating_add(1) });
        Self::api(format!("STREAM.PURGE.{stream}"), body.to_string())
    }

    /// Stores a message for subscriptions with QoS 1 or 2; `None` for a QoS 0 message. The stream
    /// drops a second message with the same `id`.
    #[must_use]
    pub fn store(subject: &str, packet: &Publish<'a>, id: Option<&'a str>) -> Option<Self> {
        if packet.qos == Qos::AtMostOnce {
            return None;
        }
        let mut headers: Vec<Header<'a>> = vec![qos_header(packet.qos)];
        headers.extend(id.map(|id| ("Nats-Msg-Id", id.into())));
        let subject = format!("{STORED}{subject}");
        Some(Self::Store { subject, headers, payload: packet.payload.into() })
    }

    /// Makes the stream drop a second write with the same `id`. API calls are left unchanged.
    #[must_use]
    pub fn with_id(mut self, id: Option<&'a str>) -> Self {
        if let Self::Store { headers, .. } = &mut self {
            headers.extend(id.map(|id| ("Nats-Msg-Id", id.into())));
        }
        self
    }

    /// Acknowledges a delivery; `None` unless `subject` belongs to a consumer of an MQTT stream.
    #[must_use]
    pub fn ack(account: AccountId, subject: Box<[u8]>) -> Option<Self> {
        is_own_ack(account, &subject).then_some(Self::Ack { subject, body: b"\r\n" })
    }

    /// Like [`ack`](Self::ack), but asks for a redelivery without waiting for `ack_wait`.
    #[must_use]
    pub fn nak(account: AccountId, subject: Box<[u8]>) -> Option<Self> {
        is_own_ack(account, &subject).then_some(Self::Ack { subject, body: b"-NAK\r\n" })
    }

    /// Creates a consumer. If it already exists, it keeps its configuration and its position.
    pub(crate) fn create_consumer(consumer: &Consumer) -> Self {
        let name = &consumer.durable_name;
        let stream = stream_of(name);
        let body =
            serde_json::json!({ "stream_name": stream, "config": consumer, "action": "create" });
        Self::api(format!("CONSUMER.DURABLE.CREATE.{stream}.{name}"), body.to_string())
    }

    pub(crate) fn delete_consumer(name: &str) -> Self {
        Self::api(format!("CONSUMER.DELETE.{}.{name}", stream_of(name)), "")
    }
}

/// The stream of a session's consumer.
fn stream_of(consumer: &str) -> &'static str {
    if consumer.starts_with(RELEASES_CONSUMER) { RELEASES } else { MESSAGES }
}

/// The consumers that a session needs.
pub(crate) fn consumers_of(record: &Record) -> impl Iterator<Item = &Consumer> {
    record.consumers.values().chain(&record.releases)
}

/// Whether a delivery's reply subject is an ack subject of an MQTT stream. A leaf node can choose
/// any reply subject, and the server must not publish to an arbitrary subject on its behalf.
fn is_own_ack(account: AccountId, subject: &[u8]) -> bool {
    let mut tokens = subject.split(|byte| *byte == b'.');
    // The stream's name follows `$JS.ACK`, or in the longer format `$JS.ACK.<domain>.<account>`.
    let position = if tokens.clone().count() > ACK_TOKENS { 4 } else { 2 };
    tokens.nth(position).is_some_and(|stream| stream.starts_with(b"$MQTT_"))
        && Namespace::of(account, subject) == Namespace::Ack
}

/// The header that records the QoS of a publish.
#[must_use]
pub const fn qos_header(qos: Qos) -> Header<'static> {
    let level = match qos {
        Qos::AtMostOnce => "0",
        Qos::AtLeastOnce => "1",
        Qos::ExactlyOnce => "2",
    };
    (QOS_HEADER, Cow::Borrowed(level))
}

/// Replaces the contents of `body` with headers, payload and CRLF. Returns the header length.
#[inline]
pub fn write_message(body: &mut Vec<u8>, headers: &[Header<'_>], payload: &[u8]) -> Option<u32> {
    body.clear();
    body.extend_from_slice(b"NATS/1.0\r\n");
    for (name, value) in headers {
        // nats-server puts no space after the colon.
        for part in [*name, ":", value.as_ref()] {
            single_line(body, part.as_bytes());
        }
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(b"\r\n");
    let header_len = u32::try_from(body.len()).ok();
    body.extend_from_slice(payload);
    body.extend_from_slice(b"\r\n");
    header_len
}
