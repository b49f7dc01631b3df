//! Finds the requester of each JetStream response, and parses the response's JSON.
//!
//! MQTT keeps its state in JetStream. The reply subjects of its requests start with
//! `$MQTT.JSA.<node>`, where `<node>` is a hash that identifies the server and the shard. The last
//! token names either a connection and its request, or a job.
//!
//! Every shard sees the PubAck of a saved record, and so learns that the client has connected
//! elsewhere.

use data_encoding::BASE64;
use ringmesh_base::backup::{Record, RecordHead};
use ringmesh_proto::headers;
use ringmesh_ring::Token;
use ringmesh_ring::WallTime;
use ringmesh_routing::router::{Delivered, InternalId};
use serde::{Deserialize, Deserializer, de};

use crate::link::ConsumerPosition;
use crate::{Node, SessionKey};

/// The JetStream error for a get that found nothing.
pub(crate) const NO_MESSAGE: u32 = 10037;
/// The JetStream error for a stream that does not exist.
pub(crate) const STREAM_NOT_FOUND: u32 = 10059;
/// The JetStream error for a conditional write whose subject has changed.
pub(crate) const WRONG_LAST_SEQUENCE: u32 = 10071;
/// The error of a clustered nats-server for a conditional write while another write to its subject
/// has not committed.
const WRITE_IN_PROGRESS: u32 = 10164;
/// The JetStream errors for a stream or a consumer whose servers are offline.
const OFFLINE: [u32; 2] = [10118, 10119];

/// Identifies a request within its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tag(pub(crate) u64);

impl Tag {
    /// Encodes the last token of a reply subject.
    pub(crate) fn encode(self, client: Token) -> String {
        format!("{}_{}_{}", self.0, client.index, client.generation)
    }

    fn parse(token: &str) -> Option<(Self, Token)> {
        let mut numbers = token.split('_');
        let id = numbers.next()?.parse().ok()?;
        let index = numbers.next()?.parse().ok()?;
        let generation = numbers.next()?.parse().ok()?;
        Some((Self(id), Token::new(index, generation)))
    }
}

/// Identifies a job, and which of its requests a response is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobTag {
    /// The job's own request.
    Write(u64),
    /// Reads the stored retained message before the job repeats its write, so that the write does
    /// not replace a newer message.
    Read(u64),
}

impl JobTag {
    /// Encodes the last token of a reply subject.
    pub(crate) fn encode(self) -> String {
        match self {
            Self::Write(id) => format!("w{id}"),
            Self::Read(id) => format!("r{id}"),
        }
    }

    fn parse(token: &str) -> Option<Self> {
        match token.split_at_checked(1)? {
            ("w", id) => id.parse().ok().map(Self::Write),
            ("r", id) => id.parse().ok().map(Self::Read),
            _ => None,
        }
    }
}

/// The session or job that a response concerns.
#[derive(Debug, PartialEq, Eq)]
pub enum Recipient {
    /// The connection of this shard that sent the request. Another account can publish to the same
    /// subject, so the caller must compare the accounts.
    Requester {
        /// The connection.
        conn: Token,
        /// The request.
        tag: Tag,
    },
    /// Whichever connection of this shard has this session. Another shard or server has saved the
    /// session's record, so the client has connected there.
    Holder(SessionKey),
    /// A job of this shard.
    Job(JobTag),
}

impl Recipient {
    /// Parses the subject of a response; `None` if no session can have chosen it.
    #[must_use]
    pub fn of(response: &Delivered, node: &Node) -> Option<Self> {
        let subject = String::from_utf8_lossy(&response.subject);
        let mut tokens = subject.split('.').skip(2);
        let from = tokens.next().unwrap_or_default();
        // `MqttTakeovers` is the subscription to the PubAcks of all saved records. A PubAck with
        // our own `<node>` answers our own request, and is handled like any other response below.
        if response.subscription == InternalId::MqttTakeovers && from != node.name() {
            // The subject is `$MQTT.JSA.<node>.SP.<hash>.<last token>`, and the hash identifies the
            // session.
            let hash = tokens.nth(1).unwrap_or_default();
            return Some(Self::Holder(SessionKey { account: response.account, hash: hash.into() }));
        }
        let last = tokens.last()?;
        let requester = Tag::parse(last).map(|(tag, conn)| Self::Requester { conn, tag });
        requester.or_else(|| JobTag::parse(last).map(Self::Job))
    }
}

/// Whether a delivery belongs to one of MQTT's internal subscriptions.
#[must_use]
pub const fn is_response(delivery: &Delivered) -> bool {
    matches!(delivery.subscription, InternalId::MqttResponses | InternalId::MqttTakeovers)
}

/// The fields of a JetStream response that MQTT uses.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Reply {
    pub(crate) error: Option<Failure>,
    /// The stream sequence in a publish acknowledgement.
    pub(crate) seq: u64,
    pub(crate) message: Option<Stored>,
    /// See [`FOLLOWING_HEADER`](ringmesh_base::mqtt::FOLLOWING_HEADER).
    #[serde(deserialize_with = "base64")]
    following: Vec<u8>,
    pub(crate) config: Option<StreamConfig>,
    /// This field and the following fields belong to a consumer's info.
    name: String,
    delivered: Option<Sequences>,
    ack_floor: Sequences,
    num_pending: u64,
    num_ack_pending: u64,
    ts: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Sequences {
    consumer_seq: u64,
    stream_seq: u64,
}

/// The state of a consumer at the start of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConsumerInfo {
    pub(crate) position: ConsumerPosition,
    /// The stream sequence up to which it needs no acknowledgement.
    ack_floor: u64,
    /// The number of its messages that have had no delivery.
    pub(crate) undelivered: u64,
    /// The number of its delivered messages that have had no acknowledgement.
    pub(crate) unacknowledged: u64,
}

impl ConsumerInfo {
    /// Whether a message is known to be acknowledged. A message above the ack floor may be
    /// acknowledged too, but the info does not say. A consumer whose `consumer_seq` is 0 has
    /// delivered nothing, so its ack floor says nothing about acknowledgements.
    pub(crate) const fn has_acknowledged(&self, seq: u64) -> bool {
        self.position.consumer_seq > 0 && seq <= self.ack_floor
    }

    /// Whether the consumer has just been created again, and begins after this message.
    pub(crate) const fn has_skipped(&self, seq: u64) -> bool {
        self.position.consumer_seq == 0 && seq <= self.position.stream_seq
    }
}

/// The configuration in a stream's info.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamConfig {
    pub(crate) num_replicas: i64,
}

impl Reply {
    /// Parses a response. Invalid JSON becomes an error response without a code.
    #[must_use]
    pub fn of(response: &Delivered) -> Self {
        let json = headers::strip(&response.body, response.header_len);
        let failed = |error: serde_json::Error| {
            let description = format!("no response from JetStream: {error}");
            Self { error: Some(Failure { code: 0, err_code: 0, description }), ..Self::default() }
        };
        serde_json::from_slice(json).unwrap_or_else(failed)
    }

    /// The messages that follow `message`.
    pub(crate) fn following(&self) -> impl Iterator<Item = Record<'_>> {
        let mut rest = &self.following[..];
        std::iter::from_fn(move || RecordHead::parse(&mut rest).ok()??.parse_record(&mut rest))
    }

    /// The name and the state in a consumer's info; `None` for other responses.
    pub(crate) fn consumer(&self) -> Option<(String, ConsumerInfo)> {
        let &Sequences { consumer_seq, stream_seq } = self.delivered.as_ref()?;
        let info = ConsumerInfo {
            position: ConsumerPosition { stream_seq, consumer_seq, time: unix_nanos(&self.ts)? },
            ack_floor: self.ack_floor.stream_seq,
            undelivered: self.num_pending,
            unacknowledged: self.num_ack_pending,
        };
        Some((self.name.clone(), info))
    }

    /// The consumer sequence in the confirmation of an acknowledgement, if it has one.
    pub(crate) fn consumer_seq(&self) -> Option<u64> {
        self.delivered.as_ref().map(|delivered| delivered.consumer_seq)
    }
}

/// A JetStream API error.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Failure {
    /// The HTTP status.
    pub(crate) code: u16,
    pub(crate) err_code: u32,
    pub(crate) description: String,
}

impl Failure {
    /// Whether the same request may succeed later, as after an election. It may even have taken
    /// effect. Code 0 stands for a response that could not be parsed (see `Reply::of`).
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.code, 0 | 408 | 429 | 503)
            || OFFLINE.contains(&self.err_code)
            || self.err_code == WRITE_IN_PROGRESS
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", self.description, self.err_code)
    }
}

/// A stored message.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Stored {
    pub(crate) subject: String,
    pub(crate) seq: u64,
    hdrs: String,
    data: String,
    time: String,
}

impl Stored {
    pub(crate) fn headers(&self) -> Vec<u8> {
        BASE64.decode(self.hdrs.as_bytes()).unwrap_or_default()
    }

    pub(crate) fn payload(&self) -> Vec<u8> {
        BASE64.decode(self.data.as_bytes()).unwrap_or_default()
    }

    /// When the message was stored.
    pub(crate) fn stored_at(&self) -> WallTime {
        WallTime::from_unix_nanos(unix_nanos(&self.time).unwrap_or_default())
    }
}

/// Deserializes Base64.
pub(crate) fn base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    BASE64.decode(String::deserialize(deserializer)?.as_bytes()).map_err(de::Error::custom)
}

/// Parses an RFC 3339 time.
fn unix_nanos(time: &str) -> Option<u64> {
    time.parse::<jiff::Timestamp>().ok()?.as_nanosecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_token_round_trips() {
        let client = Token::new(7, 3);
        assert_eq!(Tag::parse(&Tag(9).encode(client)), Some((Tag(9), client)));
        for tag in [JobTag::Write(9), JobTag::Read(9)] {
            assert_eq!(JobTag::parse(&tag.encode()), Some(tag));
        }
        assert_eq!(Tag::parse("x1_2_3"), None);
        assert_eq!(Tag::parse(""), None);
    }
}
