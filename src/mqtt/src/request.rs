//! Requests to the streams that back MQTT.

use std::borrow::Cow;

use auth::permissions::namespace::Namespace;
use base::ids::AccountId;
use proto::encode::single_line;
use proto::mqtt::record::{Consumer, Record};
use proto::mqtt::{Publish, Qos};
use routing::router::mqtt::{QOS_HEADER, STORED};

/// The stream of QoS 1 and 2 messages.
pub(crate) const MESSAGES: &str = "$MQTT_msgs";
/// The stream of PUBREL packets.
pub(crate) const RELEASES: &str = "$MQTT_out";
/// The header that makes a write conditional on the previous message of its subject.
pub(crate) const EXPECTED_SEQUENCE: &str = "Nats-Expected-Last-Subject-Sequence";
/// Tokens of an acknowledgement subject that has no domain and account.
const ACK_TOKENS: usize = 9;

/// The name and value of a header.
pub type Header<'a> = (&'static str, Cow<'a, str>);

/// A message to JetStream, in the account of a session.
#[derive(Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// A call of the JetStream API, in the domain that has the account's streams.
    Api {
        /// The subject after `$JS.API.`.
        call: String,
        /// The JSON body, which may be empty.
        body: String,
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
        Self::Api { call: call.into(), body: body.into() }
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

    pub(crate) fn create_consumer(stream: &str, consumer: &Consumer) -> Self {
        let call = format!("CONSUMER.DURABLE.CREATE.{stream}.{}", consumer.durable_name);
        let body = serde_json::json!({ "stream_name": stream, "config": consumer });
        Self::api(call, body.to_string())
    }

    pub(crate) fn delete_consumer(stream: &str, consumer: &Consumer) -> Self {
        Self::api(format!("CONSUMER.DELETE.{stream}.{}", consumer.durable_name), "")
    }
}

/// The consumers of a session, each with its stream.
pub(crate) fn consumers_of(record: &Record) -> impl Iterator<Item = (&'static str, &Consumer)> {
    let messages = record.consumers.values().map(|consumer| (MESSAGES, consumer));
    messages.chain(record.releases.iter().map(|consumer| (RELEASES, consumer)))
}

/// Checks the reply subject of a delivery, which a leaf node can choose freely.
fn is_own_ack(account: AccountId, subject: &[u8]) -> bool {
    let mut tokens = subject.split(|byte| *byte == b'.');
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
