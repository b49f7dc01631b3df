//! JetStream's responses.
//!
//! Reply subjects start with `$MQTT.JSA.<node>` and encode the connection and the purpose in their
//! last token, so no request table is needed.

use data_encoding::BASE64;
use proto::headers;
use ring::Token;
use ring::WallTime;
use routing::router::{Delivered, WITH_CRLF};
use serde::Deserialize;

use crate::{Node, SessionKey};

/// The internal subscription id for this shard's responses.
pub(crate) const RESPONSES: u32 = WITH_CRLF - 3;
/// The internal subscription id for the acknowledgements of session records from any shard or
/// server.
pub(crate) const TAKEOVERS: u32 = WITH_CRLF - 4;
/// The JetStream error for a get that found nothing.
pub(crate) const NO_MESSAGE: u32 = 10037;

/// Selects the handler of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Part of what the session's phase waits for.
    Step,
    /// Storing an inbound message.
    Stored,
    /// Loading a QoS 2 message after PUBREL.
    Released,
    /// Storing a released QoS 2 message for delivery.
    Completed,
    /// Removing a QoS 2 message from staging.
    Unstaged,
    /// Loading a retained message.
    Retained,
    /// A purge that the client gets no acknowledgement for.
    Purged,
    /// Reading the configuration of an existing stream.
    Inspected,
}

impl Purpose {
    const ALL: [(char, Self); 8] = [
        ('a', Self::Step),
        ('s', Self::Stored),
        ('r', Self::Released),
        ('c', Self::Completed),
        ('u', Self::Unstaged),
        ('t', Self::Retained),
        ('p', Self::Purged),
        ('i', Self::Inspected),
    ];
}

/// Identifies a request among those of its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tag {
    pub(crate) purpose: Purpose,
    /// The packet id, or the replica count of a request about the streams.
    pub(crate) number: u16,
}

impl Tag {
    /// Encodes the last token of a reply subject.
    pub(crate) fn encode(self, client: Token) -> String {
        let entry = Purpose::ALL.iter().find(|(_, purpose)| *purpose == self.purpose);
        let letter = entry.map_or('a', |(letter, _)| *letter);
        format!("{letter}{}_{}_{}", self.number, client.index, client.generation)
    }

    fn parse(token: &str) -> Option<(Self, Token)> {
        let (_, purpose) = Purpose::ALL.iter().find(|(letter, _)| token.starts_with(*letter))?;
        let mut numbers = token[1..].split('_');
        let number = numbers.next()?.parse().ok()?;
        let index = numbers.next()?.parse().ok()?;
        let generation = numbers.next()?.parse().ok()?;
        Some((Self { purpose: *purpose, number }, Token::new(index, generation)))
    }
}

/// The session that a response concerns.
#[derive(Debug, PartialEq, Eq)]
pub enum Recipient {
    /// The connection of this shard that sent the request. Another account can publish to the same
    /// subject, so the caller must compare the accounts.
    Requester(Token, Tag),
    /// Whichever connection holds this session, whose record another shard or server has persisted.
    Holder(SessionKey),
}

impl Recipient {
    /// Parses the subject of a response; `None` if no session can have chosen it.
    #[must_use]
    pub fn of(response: &Delivered, node: &Node) -> Option<Self> {
        let subject = String::from_utf8_lossy(&response.subject);
        let mut tokens = subject.split('.').skip(2);
        let from = tokens.next().unwrap_or_default();
        if response.subscription == TAKEOVERS && from != node.name() {
            let hash = tokens.nth(1).unwrap_or_default();
            return Some(Self::Holder((response.account, hash.into())));
        }
        let (tag, token) = tokens.last().and_then(Tag::parse)?;
        Some(Self::Requester(token, tag))
    }
}

/// Whether a delivery belongs to one of MQTT's internal subscriptions.
#[must_use]
pub const fn is_response(delivery: &Delivered) -> bool {
    matches!(delivery.subscription, RESPONSES | TAKEOVERS)
}

/// The fields of a JetStream response that MQTT uses.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Reply {
    pub(crate) error: Option<Failure>,
    /// The stream sequence in a publish acknowledgement.
    pub(crate) seq: u64,
    pub(crate) message: Option<Stored>,
    pub(crate) config: Option<StreamConfig>,
}

/// The configuration in a stream's info.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamConfig {
    pub(crate) num_replicas: i64,
}

impl Reply {
    /// Parses a response. Invalid JSON becomes an error response.
    #[must_use]
    pub fn of(response: &Delivered) -> Self {
        let json = headers::strip(&response.body, response.header_len);
        let failed = |error: serde_json::Error| {
            let description = format!("no response from JetStream: {error}");
            Self { error: Some(Failure { err_code: 0, description }), ..Self::default() }
        };
        serde_json::from_slice(json).unwrap_or_else(failed)
    }
}

/// A JetStream API error.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Failure {
    pub(crate) err_code: u32,
    pub(crate) description: String,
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

    /// When the message was stored, in nanoseconds of the Unix epoch.
    pub(crate) fn stored_at(&self) -> WallTime {
        let time = self.time.parse::<jiff::Timestamp>();
        let nanos = time.ok().and_then(|time| u64::try_from(time.as_nanosecond()).ok());
        WallTime::from_unix_nanos(nanos.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_token_round_trips() {
        for (_, purpose) in Purpose::ALL {
            let client = Token::new(7, 3);
            let tag = Tag { purpose, number: 9 };
            assert_eq!(Tag::parse(&tag.encode(client)), Some((tag, client)));
        }
        assert_eq!(Tag::parse("x1_2_3"), None);
        assert_eq!(Tag::parse(""), None);
    }
}
