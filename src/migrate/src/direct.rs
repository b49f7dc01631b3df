//! Reads messages through a *direct* consumer, of the kind that mirrors use.
//!
//! Servers neither store nor list such a consumer, and remove it soon after its subscription. It
//! would consume the messages of a work queue or an interest stream, so it is used only on streams
//! with limits retention.
//!
//! Its flow control lets 2 MiB be in flight at first, and each answer doubles that, up to 32 MiB.
//! On a narrow link, the server would close the connection over such a backlog. So we answer only
//! if the budget has room for the doubled window. Otherwise the consumer stalls, and the scan
//! continues with a new one.

use serde_json::{Value, json};

use crate::api::{RESPONSE_TIMEOUT, System};
use crate::budget::Share;
use crate::client::Subscriber;
use crate::error::{Error, Result};
use crate::info::{ConsumerInfo, StreamInfo};
use crate::message::{Message, header};

const WINDOW_MIN: usize = 2 << 20;
const WINDOW_MAX: usize = 32 << 20;
/// The header with which a delivery without its payload gives the payload's size.
const SIZE: &str = "Nats-Msg-Size";

/// What a consumer delivers of each message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    Whole,
    Headers,
}

/// The subscription to a direct consumer.
pub(crate) struct Deliveries {
    messages: Subscriber,
    /// The deliveries so far.
    pub(crate) count: u64,
    /// The last delivery has said that none follows.
    is_drained: bool,
    /// The bytes that flow control lets be in flight.
    window: usize,
    /// The subject of the last flow control request that we have answered.
    answered: Option<String>,
    /// The consumer has fallen silent, although it had no reason to stall.
    pub(crate) is_stuck: bool,
}

impl Deliveries {
    /// Starts to deliver from the sequence `first`. `None` if there is no such message.
    pub(crate) async fn open(
        system: &System,
        stream: &str,
        first: u64,
        content: Content,
    ) -> Result<Option<Self>> {
        // A heartbeat is how we learn that the consumer has stalled, so ask for the most frequent.
        let config =
            json!({"ack_policy": "none", "flow_control": true, "idle_heartbeat": 100_000_000});
        Self::create(system, stream, first, content, config).await
    }

    async fn create(
        system: &System,
        stream: &str,
        first: u64,
        content: Content,
        mut config: Value,
    ) -> Result<Option<Self>> {
        let (inbox, messages) = system.inbox()?;
        config["direct"] = json!(true);
        config["deliver_subject"] = json!(inbox);
        config["deliver_policy"] = json!("by_start_sequence");
        config["opt_start_seq"] = json!(first.max(1));
        config["headers_only"] = json!(content == Content::Headers);
        let body = json!({"stream_name": stream, "config": config});
        let call = format!("CONSUMER.CREATE.{stream}");
        let info: ConsumerInfo = system.call_once(&call, &body, RESPONSE_TIMEOUT / 12).await?;
        Ok((info.num_pending > 0 || info.delivered.consumer_seq > 0).then_some(Self {
            messages,
            count: 0,
            is_drained: false,
            window: WINDOW_MIN,
            answered: None,
            is_stuck: false,
        }))
    }

    /// The next message. `None` if the consumer is idle, stalled or stuck, or a delivery has been
    /// lost. Flow control is answered as far as `share` can grow.
    pub(crate) async fn next(
        &mut self,
        system: &System,
        share: Option<&mut Share>,
    ) -> Result<Option<Message>> {
        // Only a message ends the wait. If permissions deny our answer to flow control, the
        // consumer sends heartbeats that ask for it forever.
        let found = system.client.wait(2 * system.first_wait(), self.receive(system, share)).await;
        self.is_stuck = found.is_none();
        found.unwrap_or(Ok(None))
    }

    async fn receive(
        &mut self,
        system: &System,
        mut share: Option<&mut Share>,
    ) -> Result<Option<Message>> {
        // After a lost connection the scan continues too, with a new consumer.
        while !self.is_drained
            && let Ok(delivery) = self.messages.next().await
        {
            let Some(reply) = delivery.reply else {
                // This is a heartbeat. It may have crossed our answer, or preceded the first
                // message.
                match header(&delivery.headers, "Nats-Consumer-Stalled") {
                    Some(request) if self.answered.as_deref() == Some(request) => continue,
                    None if self.count == 0 => continue,
                    Some(_) | None => break,
                }
            };
            let Some(ack) = AckSubject::parse(&reply) else {
                // This is a flow control request.
                let window = (2 * self.window).min(WINDOW_MAX);
                if share.as_mut().is_some_and(|share| share.try_grow(window)) {
                    system.client.publish(&reply, None, b"")?;
                    self.window = window;
                    self.answered = Some(reply);
                }
                continue;
            };
            // A delivery has been lost.
            if ack.consumer_seq != self.count + 1 {
                break;
            }
            self.count += 1;
            self.is_drained = ack.pending == 0;
            return Ok(Some(Message {
                seq: ack.stream_seq,
                time: ack.time,
                subject: delivery.subject,
                headers: delivery.headers,
                payload: delivery.payload,
            }));
        }
        Ok(None)
    }
}

/// The first message at or after `seq` that matches `filter`.
pub(crate) async fn find(
    system: &System,
    stream: &StreamInfo,
    filter: &str,
    seq: u64,
) -> Result<Option<Message>> {
    let first = async |content| {
        // It stops after one message, because we acknowledge none.
        let mut config = json!({"ack_policy": "explicit", "max_ack_pending": 1});
        if filter != ">" {
            config["filter_subject"] = json!(filter);
        }
        let created = Deliveries::create(system, stream.name(), seq, content, config).await?;
        let Some(mut deliveries) = created else { return Ok(None) };
        let message = deliveries.next(system, None).await?;
        message.map(Some).ok_or_else(|| system.silence("a consumer"))
    };
    if system.may_overflow(stream) {
        let Some(outline) = first(Content::Headers).await? else { return Ok(None) };
        check_size(system, &outline)?;
    }
    first(Content::Whole).await
}

/// Fails if a message, of which this is the delivery without the payload, exceeds `max_payload`.
pub(crate) fn check_size(system: &System, outline: &Message) -> Result<()> {
    let (size, max) = (stored_size(&outline.headers), system.client.max_payload());
    if size <= max {
        return Ok(());
    }
    Err(Error::diverged(format!(
        "message {} has {size} bytes, and would close the leaf node connection that it crosses. \
         Connect to the server that has the stream",
        outline.seq
    )))
}

/// The bytes of a message's headers and payload, from the headers of a delivery without the
/// payload.
fn stored_size(headers: &[u8]) -> usize {
    let mut lines = headers.split_inclusive(|byte| *byte == b'\n');
    // The server's line is the last of this name, even if the message has one of its own.
    let line = lines.rfind(|line| line.starts_with(SIZE.as_bytes())).unwrap_or_default();
    let payload: usize = header(line, SIZE).and_then(|size| size.parse().ok()).unwrap_or(0);
    // A message without headers has been given an empty block.
    let own = Some(headers.len() - line.len()).filter(|len| *len > b"NATS/1.0\r\n\r\n".len());
    payload.saturating_add(own.unwrap_or(0))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_of_a_message_excludes_what_the_consumer_has_added() {
        assert_eq!(stored_size(b"NATS/1.0\r\nNats-Msg-Size: 100\r\n\r\n"), 100);
        assert_eq!(stored_size(b"NATS/1.0\r\nA: b\r\nNats-Msg-Size: 100\r\n\r\n"), 118);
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
