//! What a subject really addresses, once its routing prefixes are removed.
//!
//! The same destination can have several spellings. `$JS.hub.API.STREAM.INFO.S` is
//! `$JS.API.STREAM.INFO.S` in the domain `hub`, and `_GR_.<cluster>.<server>.foo` is `foo` as a
//! reply through a gateway. A check that looked only at the literal subject could be bypassed with
//! such a prefix, so checks *normalize* the subject first.
//!
//! A subject's `Namespace` says which part of the server acts on it, such as the JetStream API or
//! Raft.

use std::borrow::Cow;

use ringmesh_base::ids::AccountId;
use ringmesh_base::subject;

/// The part of the server that acts on messages with a given subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Namespace<'a> {
    /// An application subject or an inbox.
    Application,
    /// The JetStream API of any domain, with the tokens after `API.`.
    JetStreamApi(&'a [u8]),
    /// Consumer acknowledgements.
    Ack,
    /// Responses to consumer flow control.
    FlowControl,
    /// Backup acknowledgements and restore chunks.
    Snapshot,
    /// The PubAcks of dead letters, which are copies of the messages that a consumer has given up
    /// on. Such a PubAck also acknowledges the original message to that consumer.
    DeadLetterAck,
    /// System requests and server events.
    System,
    /// Raft traffic between servers.
    Replication,
    /// The streams that hold MQTT sessions and messages.
    MqttStore,
    /// JetStream responses that MQTT sessions act on.
    MqttResponse,
    /// Consumer deliveries to MQTT sessions.
    MqttInbox,
}

impl<'a> Namespace<'a> {
    /// Classifies a subject, ignoring gateway and domain prefixes.
    #[inline]
    #[must_use]
    pub fn of(account: AccountId, subject: &'a [u8]) -> Self {
        if may_have_prefix(subject) { Self::classify(account, subject) } else { Self::Application }
    }

    fn classify(account: AccountId, subject: &'a [u8]) -> Self {
        let is_system = account == AccountId::SYSTEM;
        let subject = strip_gateway_prefix(subject);
        let Some((first, rest)) = split_token(subject) else { return Self::Application };
        let (second, tail) = split_token(rest).unwrap_or((rest, &[]));
        match (first, second) {
            (b"$JS", b"API") => Self::JetStreamApi(tail),
            (b"$JS", b"ACK") => Self::Ack,
            (b"$JS", b"FC") => Self::FlowControl,
            (b"$JS", b"SNAPSHOT") => Self::Snapshot,
            // `second` may be a domain, as in `$JS.hub.API.…`. A domain can be called `DEAD` too,
            // so `$JS.DEAD.…` is a dead letter's PubAck only if `API.` does not follow.
            (b"$JS", _) => match tail.strip_prefix(b"API.") {
                Some(call) if !is_bucket(call) => Self::JetStreamApi(call),
                None if second == b"DEAD" => Self::DeadLetterAck,
                Some(_) | None => Self::Application,
            },
            (b"$SYS", b"REQ") => Self::System,
            (b"$SYS", b"SERVER" | b"ACCOUNT" | b"DEBUG") if is_system => Self::System,
            (b"$RM", _) if is_system => Self::Replication,
            (b"$MQTT", b"JSA") => Self::MqttResponse,
            (b"$MQTT", b"sub" | b"deliver") => Self::MqttInbox,
            (b"$MQTT", _) => Self::MqttStore,
            _ => Self::Application,
        }
    }

    /// Whether a message makes JetStream or the server itself act, as opposed to being stored or
    /// delivered.
    #[must_use]
    pub const fn is_api(self) -> bool {
        !matches!(self, Self::Application) && !self.is_mqtt()
    }

    /// Whether the subject is internal to the MQTT implementation.
    #[must_use]
    pub const fn is_mqtt(self) -> bool {
        matches!(self, Self::MqttStore | Self::MqttResponse | Self::MqttInbox)
    }
}

/// Whether normalization can apply to a subject. False for nearly all traffic.
#[inline]
#[must_use]
pub const fn may_have_prefix(subject: &[u8]) -> bool {
    matches!(subject, [b'$', ..] | [b'_', b'G', ..])
}

/// Removes every `_GR_.<cluster>.<server>.` prefix. Each gateway hop removes only one prefix, so
/// they can be nested.
#[must_use]
pub fn strip_gateway_prefix(mut subject: &[u8]) -> &[u8] {
    while let Some(rest) = subject::without_gateway_prefix(subject) {
        subject = rest;
    }
    subject
}

/// Splits `$JS.<domain>.API.…` into the domain and the subject that it stands for in that domain.
#[must_use]
pub fn split_domain(subject: &[u8]) -> Option<(&[u8], Cow<'_, [u8]>)> {
    let (domain, rest) = split_token(subject.strip_prefix(b"$JS.")?)?;
    let call = rest.strip_prefix(b"API.")?;
    // `$JS.ACK.API.…` and `$JS.FC.API.…` are an acknowledgement and a flow control response, as in
    // `classify`. They do not name a domain.
    if matches!(domain, b"ACK" | b"FC") {
        return None;
    }
    Some((domain, if is_bucket(call) { call.into() } else { [b"$JS.API.", call].concat().into() }))
}

/// Removes the gateway and domain prefixes of a subject.
#[must_use]
pub fn normalize(subject: &[u8]) -> Cow<'_, [u8]> {
    let subject = strip_gateway_prefix(subject);
    split_domain(subject).map_or_else(|| subject.into(), |(_, local)| local)
}

/// The filter of the key-value or object store bucket that a normalized subject belongs to.
#[must_use]
pub fn bucket_filter(subject: &[u8]) -> Option<Vec<u8>> {
    let rest = subject.strip_prefix(b"$KV.").or_else(|| subject.strip_prefix(b"$O."))?;
    let (_, key) = split_token(rest)?;
    Some([&subject[..subject.len() - key.len()], b">"].concat())
}

/// The last token of the `_R_.` subject with which a service import replaces a reply subject of
/// JetStream. Without it, the next server would take a delivery for a request.
pub const JETSTREAM_REPLY_MARK: &[u8] = b"$JS";

/// Whether JetStream has set a reply subject, such as the subject for an acknowledgement, or the
/// reply subject that it stands for.
#[must_use]
pub fn is_jetstream_reply(reply: &[u8]) -> bool {
    let reply = strip_gateway_prefix(reply);
    reply.starts_with(b"$JS.")
        || (reply.starts_with(b"_R_.")
            && reply.split(|byte| *byte == b'.').any(|token| token == JETSTREAM_REPLY_MARK))
}

/// Whether a subject or filter lies below `$MQTT.`.
#[must_use]
pub fn has_mqtt_prefix(subject: &[u8]) -> bool {
    subject.starts_with(b"$MQTT.")
}

/// The application subject of a QoS or retained MQTT message on its way to its stream.
#[must_use]
pub fn mqtt_topic(subject: &[u8]) -> Option<&[u8]> {
    subject.strip_prefix(b"$MQTT.msgs.").or_else(|| subject.strip_prefix(b"$MQTT.rmsgs."))
}

/// Whether the tokens after `$JS.<domain>.API.` address a key-value or object store bucket instead
/// of the API. `$JS.hub.API.$KV.B.key` stands for `$KV.B.key` in the domain `hub`.
fn is_bucket(call: &[u8]) -> bool {
    call.starts_with(b"$KV.") || call.starts_with(b"$OBJ.")
}

fn split_token(subject: &[u8]) -> Option<(&[u8], &[u8])> {
    let dot = subject.iter().position(|byte| *byte == b'.')?;
    Some((&subject[..dot], &subject[dot + 1..]))
}
