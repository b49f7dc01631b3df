//! Reads a range of a stream's messages, without changing the stream.
//!
//! A snapshot cannot do this: it always begins with the first message, and before nats-server 2.15
//! it also contains deleted messages. A scan uses two other means:
//!
//! - A request for one message works on every stream, but costs the server about ten times as much
//!   as storing the message did.
//! - A *direct* consumer, of the kind that mirrors use, delivers in bulk. Servers neither store nor
//!   list it, and remove it soon after its subscription. It would consume the messages of a work
//!   queue or an interest stream, so it is used only on streams with limits retention.
//!
//! Requests take over whenever deliveries stop or have a gap, so a consumer that is refused or
//! lost only costs time.

use std::collections::VecDeque;

use async_nats::{HeaderMap, Subscriber};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use crate::api::{PIPELINE, RESPONSE_TIMEOUT, System};
use crate::error::{Error, Result};
use crate::info::{StreamInfo, StreamState};
use crate::message::Message;
use crate::transfer::Snapshot;

/// A range with fewer sequences than this is not worth creating a consumer.
const BULK_MIN: u64 = 256;

/// All messages of a stream, by the cheapest means that its server has.
pub(crate) enum Reader<'a> {
    Snapshot(Box<Snapshot<'a>>),
    Scan(Box<Scan<'a>>),
}

impl<'a> Reader<'a> {
    /// Also returns the state at the start. Messages that are removed later may be missing.
    pub(crate) async fn open(system: &'a System, name: &str) -> Result<(Self, StreamState)> {
        // Before nats-server 2.15, a snapshot is a copy of the server's files.
        if system.is_legacy() {
            let info = system.stream(name).await?;
            let scan = Scan::new(system, &info, 1, info.state.last_seq);
            return Ok((Self::Scan(Box::new(scan)), info.state));
        }
        let snapshot = Snapshot::open(system, name, false).await?;
        let state = snapshot.state.clone();
        Ok((Self::Snapshot(Box::new(snapshot)), state))
    }

    /// The next message, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Message>> {
        match self {
            Self::Snapshot(snapshot) => snapshot.next().await,
            Self::Scan(scan) => scan.next().await,
        }
    }
}

/// The messages in a range of sequences.
pub(crate) struct Scan<'a> {
    system: &'a System,
    name: String,
    /// The next sequence to read, behind the messages in `ready`.
    next: u64,
    last: u64,
    /// How many sequences each of the concurrent request loops covers.
    span: u64,
    ready: VecDeque<Message>,
    deliveries: Option<Deliveries>,
    may_use_consumer: bool,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(system: &'a System, stream: &StreamInfo, first: u64, last: u64) -> Self {
        let state = &stream.state;
        let count = state.messages.max(1);
        // `request` divides the next sequences among `PIPELINE` concurrent loops. Each loop should
        // read about eight messages, or 64 KiB if that is less. Its span is wider if sequences were
        // deleted (`holes`): with three deleted for each message, eight messages span 32 sequences.
        let messages = ((64 << 10) / (state.bytes / count).max(1)).clamp(1, 8);
        Self {
            system,
            name: stream.name().to_owned(),
            next: first.max(state.start()),
            last,
            span: messages * (state.holes() / count + 1).min(128),
            ready: VecDeque::new(),
            deliveries: None,
            may_use_consumer: stream.config.has_limits_retention(),
        }
    }

    /// The next message, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Message>> {
        while self.ready.is_empty() && self.next <= self.last {
            if let Some(deliveries) = &mut self.deliveries {
                if let Some(message) = deliveries.next(self.system, &self.name).await? {
                    self.next = message.seq + 1;
                    return Ok(Some(message).filter(|message| message.seq <= self.last));
                }
                // If this consumer delivered nothing, permissions may be the reason, so do not
                // create another.
                self.may_use_consumer = deliveries.count > 0;
                self.deliveries = None;
            }
            self.request().await?;
            if self.may_use_consumer && self.next + BULK_MIN <= self.last {
                self.deliveries = Deliveries::open(self.system, &self.name, self.next).await.ok();
                self.may_use_consumer = self.deliveries.is_some();
            }
        }
        Ok(self.ready.pop_front())
    }

    /// Reads the next few messages with concurrent requests.
    async fn request(&mut self) -> Result<()> {
        let (system, name, last, span) = (self.system, &self.name, self.last, self.span);
        // This skips any number of deleted sequences.
        let first = system.next_message(name, self.next).await?;
        let Some(first) = first.filter(|first| first.seq <= last) else {
            self.next = last + 1;
            return Ok(());
        };
        let after = first.seq + 1;
        let ranges = (0..PIPELINE as u64).map(|index| async move {
            let mut seq = after + index * span;
            let (end, mut messages) = (last.min(seq + span - 1), Vec::new());
            while seq <= end
                && let Some(message) = system.next_message(name, seq).await?
                && message.seq <= end
            {
                seq = message.seq + 1;
                messages.push(message);
            }
            Ok::<_, Error>(messages)
        });
        let ranges = try_join_all(ranges).await?;
        self.ready.push_back(first);
        self.ready.extend(ranges.into_iter().flatten());
        self.next = after + PIPELINE as u64 * span;
        Ok(())
    }
}

/// The subscription to a direct consumer.
struct Deliveries {
    messages: Subscriber,
    /// The deliveries so far.
    count: u64,
    /// The last delivery has said that none follows.
    is_drained: bool,
}

impl Deliveries {
    async fn open(system: &System, stream: &str, first: u64) -> Result<Self> {
        let (inbox, messages) = system.inbox().await?;
        let config = json!({
            "direct": true,
            "deliver_subject": inbox,
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": first,
            "ack_policy": "none",
            "flow_control": true,
            "idle_heartbeat": 1_000_000_000,
        });
        let body = json!({"stream_name": stream, "config": config});
        let call = format!("CONSUMER.CREATE.{stream}");
        system.call_once::<Value>(&call, &body, RESPONSE_TIMEOUT / 12).await?;
        Ok(Self { messages, count: 0, is_drained: false })
    }

    /// The next message. Returns `None` if the consumer is idle or stuck, or a delivery has been
    /// lost. The scan then continues with requests.
    async fn next(&mut self, system: &System, stream: &str) -> Result<Option<Message>> {
        // Only a message extends the wait. If permissions deny our response to flow control, the
        // consumer sends heartbeats that ask for it forever.
        let deadline = Instant::now() + RESPONSE_TIMEOUT / 30;
        while !self.is_drained
            && let Ok(Some(delivery)) = timeout_at(deadline, self.messages.next()).await
        {
            let reply = delivery.reply.as_deref();
            let Some(ack) = reply.and_then(AckSubject::parse) else {
                // This is not a message. Answer it if it is a flow control request, or a heartbeat
                // that names an unanswered flow control request. Any other heartbeat means that the
                // consumer is idle.
                let headers = delivery.headers.as_ref();
                let stalled = headers.and_then(|headers| headers.get("Nats-Consumer-Stalled"));
                let Some(subject) = reply.or_else(|| stalled.map(|value| value.as_str())) else {
                    break;
                };
                let sent = system.client.publish(subject.to_owned(), Vec::new().into()).await;
                sent.map_err(Error::unavailable)?;
                continue;
            };
            // A delivery has been lost.
            if ack.consumer_seq != self.count + 1 {
                break;
            }
            self.count += 1;
            self.is_drained = ack.pending == 0;
            let Some(headers) = stored_headers(&delivery) else {
                // The headers cannot be rebuilt exactly, so fetch this message with a request.
                return system.message(stream, ack.stream_seq).await;
            };
            let (subject, payload) = (delivery.subject.to_string(), delivery.payload.to_vec());
            return Ok(Some(Message {
                seq: ack.stream_seq,
                time: ack.time,
                subject,
                headers,
                payload,
            }));
        }
        Ok(None)
    }
}

/// What the reply subject of a delivery says about it.
pub(crate) struct AckSubject {
    pub(crate) stream_seq: u64,
    consumer_seq: u64,
    /// When the message was stored, in nanoseconds since the Unix epoch.
    time: u64,
    /// The messages that the consumer has left to deliver.
    pending: u64,
}

impl AckSubject {
    pub(crate) fn parse(subject: &str) -> Option<Self> {
        let tokens: Vec<&str> = subject.strip_prefix("$JS.ACK.")?.split('.').collect();
        // The longer form of the subject has a domain and an account first.
        let first = if tokens.len() > 7 { 5 } else { 3 };
        let number = |index: usize| tokens.get(first + index)?.parse().ok();
        Some(Self {
            stream_seq: number(0)?,
            consumer_seq: number(1)?,
            time: number(2)?,
            pending: number(3)?,
        })
    }
}

/// The header block of a delivery, rebuilt from what the client library has parsed. `None` if the
/// parsing may have lost more than the order of the names.
fn stored_headers(delivery: &async_nats::Message) -> Option<Vec<u8>> {
    let Some(headers) = &delivery.headers else { return Some(Vec::new()) };
    if delivery.status.is_some() {
        return None;
    }
    let reply = delivery.reply.as_ref().map_or(0, |reply| reply.len());
    let others = delivery.subject.len() + reply + delivery.payload.len();
    encode_headers(headers, delivery.length.checked_sub(others)?)
}

/// Encodes headers, sorted by name, in exactly `len` bytes.
///
/// Only some clients write a space after the colon. A copy that gained those spaces could exceed
/// the `max_bytes` that its origin fits into.
fn encode_headers(headers: &HeaderMap, len: usize) -> Option<Vec<u8>> {
    const VERSION: &str = "NATS/1.0\r\n";
    let mut fields: Vec<(&str, &str)> = Vec::new();
    for (name, values) in headers.iter() {
        fields.extend(values.iter().map(|value| (name.as_ref(), value.as_str())));
    }
    fields.sort_by_key(|(name, _)| *name);
    // Each field takes a colon and CR LF, and the block ends with another CR LF. The rest of `len`
    // must be spaces after colons, at most one per field. The first fields get them.
    let text: usize = fields.iter().map(|(name, value)| name.len() + value.len() + 3).sum();
    let spaces =
        len.checked_sub(VERSION.len() + text + 2).filter(|count| *count <= fields.len())?;
    let mut block = VERSION.to_owned();
    for (index, (name, value)) in fields.into_iter().enumerate() {
        block.extend([name, if index < spaces { ": " } else { ":" }, value, "\r\n"]);
    }
    block.push_str("\r\n");
    Some(block.into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_keep_their_size_or_are_not_encoded() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("B", "2"), ("A", "3"), ("B", "1")] {
            headers.append(name, value);
        }
        for block in
            ["NATS/1.0\r\nA: 3\r\nB: 2\r\nB: 1\r\n\r\n", "NATS/1.0\r\nA:3\r\nB:2\r\nB:1\r\n\r\n"]
        {
            assert_eq!(encode_headers(&headers, block.len()).unwrap(), block.as_bytes());
        }
        assert_eq!(encode_headers(&headers, 100), None);
    }

    #[test]
    fn both_forms_of_an_ack_subject_are_parsed() {
        for subject in ["S.C.1.7.3.99.2", "hub.hash.S.C.1.7.3.99.2", "_.hash.S.C.1.7.3.99.2.x"] {
            let ack = AckSubject::parse(&format!("$JS.ACK.{subject}")).unwrap();
            assert_eq!([ack.stream_seq, ack.consumer_seq, ack.time, ack.pending], [7, 3, 99, 2]);
        }
        assert!(AckSubject::parse("$JS.FC.S.C.abcd").is_none());
    }
}
