//! Consumer acknowledgements: ACK, NAK, in-progress, TERM and NXT.
//!
//! A client acknowledges a delivery by publishing to its reply subject, which names the consumer
//! and the message (`AckSubject`). The payload says what the client wants (`AckKind`). The consumer
//! records the change, and returns what the stream has left to do (`Applied`).

use std::borrow::Cow;
use std::rc::Rc;
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_base::jetstream::AckFormat;
use ringmesh_proto::route::ack_scope;
use ringmesh_ring::WallTime;
use ringmesh_routing::router::Delivered;

use super::config::AckPolicy;
use super::deliver::MessageAdvisory;
use super::state::{Change, MESSAGES_PER_STEP};
use super::{Consumer, StreamRef};
use crate::bus::Destination;
use crate::core::{Core, MESSAGE_VISITS};
use crate::operation::GatedBus;
use crate::stream::consumer_tasks::ConsumerTask;
use crate::stream::log::MessageLog;
use crate::time::{duration, nanos};

/// Advisories about removed messages that a consumer sends in one turn of the event loop.
const ADVISORIES_PER_TURN: usize = 1024;

/// The fields of an acknowledgement subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AckSubject<'a> {
    pub(crate) stream: &'a str,
    pub(crate) consumer: &'a str,
    deliveries: u32,
    stream_seq: u64,
    consumer_seq: u64,
}

impl<'a> AckSubject<'a> {
    /// Parses a subject ending in `<stream>.<consumer>.<deliveries>.<sseq>.<cseq>.<time>.<left>`.
    ///
    /// In V1 these fields follow `$JS.ACK.`, and in V2 they follow
    /// `$JS.ACK.<domain>.<account hash>.`. `format` must be the format of the subscription that
    /// received the message. If a stream and a domain are both named `hub`, the stream's V1
    /// subscription also matches the domain's V2 subjects, and those must not parse as V1.
    pub(crate) fn parse(subject: &'a [u8], format: AckFormat) -> Option<Self> {
        let mut tokens = format.fields(subject);
        let stream = std::str::from_utf8(tokens.next()?).ok()?;
        let consumer = std::str::from_utf8(tokens.next()?).ok()?;
        let deliveries = number(tokens.next()?)?.try_into().ok()?;
        let stream_seq = number(tokens.next()?)?;
        let consumer_seq = number(tokens.next()?)?;
        let is_complete = match format {
            AckFormat::V1 => tokens.count() == 2,
            // V2 allows further tokens at the end.
            AckFormat::V2 => tokens.count() >= 2,
        };
        is_complete.then_some(Self { stream, consumer, deliveries, stream_seq, consumer_seq })
    }
}

/// The tokens that identify a stream after `$JS.ACK.` or `$JS.FC.`: `<stream>` in V1, and
/// `<domain>.<account hash>.<stream>` in V2.
pub(super) fn stream_tokens(core: &Core, log: &MessageLog, format: AckFormat) -> String {
    let name = &log.config.name;
    match format {
        AckFormat::V1 => name.clone(),
        AckFormat::V2 => format!("{}.{name}", ack_scope(&core.options.domain, &log.account_name)),
    }
}

/// Parses a token of decimal digits.
pub(crate) fn number(token: &[u8]) -> Option<u64> {
    let append = |number: u64, byte: &u8| {
        number.checked_mul(10)?.checked_add(char::from(*byte).to_digit(10)?.into())
    };
    if token.is_empty() { None } else { token.iter().try_fold(0, append) }
}

/// The last delivery of a message that was removed before its acknowledgement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terminated {
    deliveries: u32,
    stream_seq: u64,
    consumer_seq: u64,
}

/// The payload of an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AckKind<'a> {
    Ack,
    /// `+NXT`: an ACK followed by a pull request.
    Next(&'a [u8]),
    /// `-NAK`: redeliver after this delay.
    Nak(Duration),
    /// `+WPI`: restart the ack wait.
    InProgress,
    /// `-GONE`: a server reports that the client which got the delivery has
    /// [disconnected](super::disconnect).
    Gone,
    /// `+TERM`: never redeliver, with an optional reason.
    Term(&'a [u8]),
    Unknown,
}

impl<'a> AckKind<'a> {
    fn of(body: &'a [u8]) -> Self {
        match body {
            b"" | b"+ACK" | b"+OK" => Self::Ack,
            b"+WPI" => Self::InProgress,
            ringmesh_routing::outbound::ACK_GONE => Self::Gone,
            _ => {
                if let Some(rest) = body.strip_prefix(b"+NXT") {
                    Self::Next(rest)
                } else if let Some(rest) = body.strip_prefix(b"-NAK") {
                    Self::Nak(delay(rest.trim_ascii()))
                } else if let Some(rest) = body.strip_prefix(b"+TERM") {
                    Self::Term(rest.trim_ascii())
                } else {
                    Self::Unknown
                }
            }
        }
    }
}

/// Parses a NAK delay: `{"delay":nanoseconds}` or a duration.
fn delay(text: &[u8]) -> Duration {
    #[derive(serde::Deserialize)]
    struct Delay {
        delay: u64,
    }
    if text.starts_with(b"{") {
        return serde_json::from_slice(text)
            .map_or(Duration::ZERO, |Delay { delay }| Duration::from_nanos(delay));
    }
    std::str::from_utf8(text).ok().and_then(duration).unwrap_or_default()
}

/// The messages that an acknowledgement covers.
#[derive(Default)]
pub(crate) struct Acked {
    /// The messages that the consumer no longer needs.
    pub(crate) seqs: Vec<u64>,
    /// The task that acknowledges the other messages, if they were too many for one step.
    pub(crate) rest: Option<Box<ConsumerTask>>,
}

/// What an acknowledgement leaves for the stream to do.
pub(crate) struct Applied<'a> {
    pub(crate) acked: Acked,
    /// The pull request of a `+NXT`.
    pub(crate) pull: Option<&'a [u8]>,
    /// If this acknowledgement is not for the message's latest delivery, a redelivery may still be
    /// on its way to the client. This is then the highest consumer sequence that the redelivery can
    /// have.
    pub(crate) redelivered_up_to: Option<u64>,
}

/// The body of the response to an acknowledgement, with its CR LF.
///
/// As in nats-server the body is empty, except for an MQTT session that may still receive a
/// redelivery. Once the session has sent PUBREL for a QoS 2 message, it must not send that message
/// to its client again. So the body tells the session the highest consumer sequence that a
/// redelivery can have.
pub(crate) fn confirmation(ack: &Delivered, redelivered_up_to: Option<u64>) -> Cow<'static, [u8]> {
    match redelivered_up_to {
        Some(seq) if ack.principal.is_mqtt(ack.account, ack.reply.as_deref()) => {
            format!("{{\"delivered\":{{\"consumer_seq\":{seq}}}}}\r\n").into_bytes().into()
        }
        Some(_) | None => Cow::Borrowed(b"\r\n"),
    }
}

/// Answers a request or an acknowledgement that no consumer takes with "no responders". The
/// stream's wildcard has matched it, so the client's own server cannot tell that.
///
/// Stream names are unique only within an account and a domain. If a hub and its leaf node both
/// have a stream `ORDERS`, both get its acknowledgements. A status from the wrong stream could
/// overtake the confirmation, so a stream answers only if it is the sole recipient.
pub(crate) fn send_no_responders(
    core: &mut Core,
    bus: &mut GatedBus<'_>,
    account: AccountId,
    message: &Delivered,
) {
    let Some(reply) = &message.reply else { return };
    if bus.has_other_responder(account, &message.subject) {
        return;
    }
    let line = format!("Nats-Subject: {}\r\n", String::from_utf8_lossy(&message.subject));
    core.send_status_when_committed(bus, Destination::response(account, reply), "503", &line);
}

impl Consumer {
    /// Applies an acknowledgement of any kind.
    ///
    /// Returns `None` and changes nothing for an ACK, NXT or TERM of a message that the consumer
    /// has no record of delivering. The caller must not confirm it.
    pub(crate) fn on_ack<'a>(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        ack: AckSubject<'_>,
        message: &'a Delivered,
    ) -> Option<Applied<'a>> {
        let seq = ack.stream_seq;
        let kind = AckKind::of(&message.body[message.header_len as usize..message.body.len() - 2]);
        // The consumer may have no record of delivering this message, for example because a crash
        // has undone the record. It will deliver the message again, so the client must not be told
        // that its acknowledgement has counted.
        //
        // Comparing sequences is not enough for a consumer with `ringmesh.order_by`. It may skip
        // message 2 and deliver 3, because 2 must wait for an earlier message with the same key.
        let is_unknown =
            seq > self.state.delivered.stream_seq || self.may_be_skipped(&log.messages, seq);
        if is_unknown && matches!(kind, AckKind::Ack | AckKind::Next(_) | AckKind::Term(_)) {
            return None;
        }
        self.active_at = core.now;
        let is_pending = |this: &Self| this.state.is_pending(seq) && !this.state.has_failed(seq);
        // Whether this acknowledgement is for the latest delivery of a message that is still
        // pending. `redelivered_up_to` goes into the response, so it needs a reply subject.
        let is_last =
            || self.state.is_pending(seq) && self.state.delivery_count(seq) == ack.deliveries;
        let redelivered_up_to =
            (message.reply.is_some() && !is_last()).then_some(self.state.delivered.consumer_seq);
        let parent = log.stream_ref();
        let (mut acked, at) = (Acked::default(), core.date());
        match kind {
            AckKind::Ack | AckKind::Next(_) => {
                self.time_ack(core.now, seq);
                self.sample(core, bus, parent, ack);
                acked = self.acknowledge(core, seq, at);
            }
            AckKind::Nak(delay) if is_pending(self) => {
                self.record(core, Change::Delayed { seq, at, delay });
                self.send_ack_advisory(core, bus, parent, ack, None);
            }
            AckKind::Gone => self.on_holder_gone(core, seq, ack.deliveries),
            AckKind::InProgress if is_pending(self) => {
                self.record(core, Change::InProgress { seq, at });
            }
            AckKind::Term(reason) => {
                // Unless the message becomes a dead letter, a TERM acknowledges it. Unlike an ACK,
                // it leaves the ack floor's `last_active` as it is.
                if !self.fail_on_term(core, seq, reason) {
                    acked = self.acknowledge(core, seq, self.state.ack_floor.last_active.0);
                }
                let reason = String::from_utf8_lossy(reason);
                self.send_ack_advisory(core, bus, parent, ack, Some(&reason));
            }
            AckKind::Nak(_) | AckKind::InProgress | AckKind::Unknown => {}
        }
        // The acknowledgement may have made room below `max_ack_pending`, or made a redelivery due.
        // Deliver at the end of this turn if anyone waits. That also sets the timer.
        if self.has_demand() || self.state.has_own_work(core.now) {
            self.wake(core, log.slot);
        } else {
            self.arm(core, log.slot);
        }
        let pull =
            if let AckKind::Next(request) = kind { Some(request.trim_ascii()) } else { None };
        Some(Applied { acked, pull, redelivered_up_to })
    }

    /// Applies an ACK or a TERM. Returns the messages that it covers.
    fn acknowledge(&mut self, core: &mut Core, seq: u64, at: WallTime) -> Acked {
        if self.config.ack_policy != AckPolicy::All {
            self.record(core, Change::Acked { seq, at });
            return Acked { seqs: vec![seq], rest: None };
        }
        self.acknowledge_up_to(core, seq, at)
    }

    /// Applies a cumulative acknowledgement of `seq`, as far as one step goes.
    pub(crate) fn acknowledge_up_to(&mut self, core: &Core, seq: u64, at: WallTime) -> Acked {
        let seqs = self.state.unacked_up_to(seq, MESSAGES_PER_STEP);
        let reached = seqs.get(MESSAGES_PER_STEP - 1).copied().unwrap_or(seq);
        core.spend_work(seqs.len() * MESSAGE_VISITS);
        self.record(core, Change::AckedUpTo { seq: reached, at });
        let rest = (reached < seq).then(|| {
            Box::new(ConsumerTask::Acknowledge { consumer: Rc::clone(&self.name), seq, at })
        });
        Acked { seqs, rest }
    }

    /// Called before the stream removes a message. If the message is pending, queues an advisory
    /// about it and returns true.
    pub(crate) fn note_terminated(&mut self, stream_seq: u64) -> bool {
        let Some(pending) = self.state.pending(stream_seq) else { return false };
        let (deliveries, consumer_seq) =
            (self.state.delivery_count(stream_seq), pending.consumer_seq);
        self.terminated.push_back(Terminated { deliveries, stream_seq, consumer_seq });
        true
    }

    /// Publishes up to `ADVISORIES_PER_TURN` queued advisories, and wakes the consumer again if
    /// more remain.
    pub(super) fn report_terminated(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        stream: StreamRef<'_>,
        stream_slot: u32,
    ) {
        let count = self.terminated.len().min(ADVISORIES_PER_TURN);
        for &Terminated { deliveries, stream_seq, consumer_seq } in self.terminated.range(..count) {
            let consumer = &self.name;
            let ack =
                AckSubject { stream: stream.name, consumer, deliveries, stream_seq, consumer_seq };
            let reason = Some("Unacknowledged message was deleted");
            self.send_ack_advisory(core, bus, stream, ack, reason);
        }
        core.spend_work(count * MESSAGE_VISITS);
        self.terminated.drain(..count);
        if self.terminated.is_empty() {
            self.terminated.shrink_to(ADVISORIES_PER_TURN);
        } else {
            self.wake(core, stream_slot);
        }
    }

    /// Publishes the advisory for a TERM or, without `term_reason`, for a NAK.
    fn send_ack_advisory(
        &self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        stream: StreamRef<'_>,
        ack: AckSubject<'_>,
        term_reason: Option<&str>,
    ) {
        let (subject, kind, reason) = match term_reason {
            Some(reason) => ("MSG_TERMINATED", "terminated", reason),
            None => ("MSG_NAKED", "nak", ""),
        };
        let StreamRef { account, name: stream } = stream;
        let advisory = MessageAdvisory {
            stream,
            consumer: &self.name,
            consumer_seq: ack.consumer_seq,
            stream_seq: ack.stream_seq,
            ack_time: 0,
            deliveries: ack.deliveries,
            reason,
        };
        let subject = format!("ADVISORY.CONSUMER.{subject}.{stream}.{}", self.name);
        core.send_advisory(bus, account, &subject, &format!("advisory.v1.{kind}"), &advisory);
    }

    /// Publishes the ack latency metric at the configured `sample_freq`.
    fn sample(
        &self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        stream: StreamRef<'_>,
        ack: AckSubject<'_>,
    ) {
        if self.config.sample_freq.is_empty() {
            return;
        }
        let StreamRef { account, name: stream } = stream;
        let percent = self.config.sample_freq.trim_end_matches('%').parse::<u32>().unwrap_or(0);
        if percent == 0 {
            return;
        }
        let Some(pending) = self.state.pending(ack.stream_seq) else {
            return;
        };
        if core.random.u32(..100) >= percent {
            return;
        }
        let advisory = MessageAdvisory {
            stream,
            consumer: &self.name,
            consumer_seq: ack.consumer_seq,
            stream_seq: ack.stream_seq,
            ack_time: nanos(core.now - pending.since),
            deliveries: ack.deliveries,
            reason: "",
        };
        let subject = format!("METRIC.CONSUMER.ACK.{stream}.{}", self.name);
        core.send_advisory(bus, account, &subject, "metric.v1.consumer_ack", &advisory);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ack_subjects_are_parsed() {
        let ack = AckSubject::parse(b"$JS.ACK.S.C.2.7.9.17.0", AckFormat::V1).unwrap();
        assert_eq!((ack.stream, ack.consumer, ack.stream_seq), ("S", "C", 7));
        for subject in ["$JS.ACK.d.hash.S.C.2.7.9.17.0", "$JS.ACK._.hash.S.C.2.7.9.17.0.more"] {
            assert_eq!(AckSubject::parse(subject.as_bytes(), AckFormat::V2), Some(ack));
        }
        assert_eq!(AckSubject::parse(b"$JS.ACK.d.hash.S.C.2.7.9.17", AckFormat::V2), None);
        for wrong in [
            "$JS.ACK.S.C.2.7.9.17",
            "$JS.ACK.S.C.x.7.9.17.0",
            "$JS.ACK.S.C.2..9.17.0",
            "$JS.ACK.S.C.4294967296.7.9.17.0",
            "$JS.ACK.S.C.2.18446744073709551616.9.17.0",
            "$JS.ACK.S.C.1.1.2.7.9.17.0",
            "$JS.ACX",
            "",
        ] {
            assert_eq!(AckSubject::parse(wrong.as_bytes(), AckFormat::V1), None, "{wrong}");
        }
    }

    #[test]
    fn ack_payloads_are_parsed() {
        assert_eq!(AckKind::of(b""), AckKind::Ack);
        assert_eq!(AckKind::of(b"-NAK {\"delay\":5}"), AckKind::Nak(Duration::from_nanos(5)));
        assert_eq!(AckKind::of(b"-NAK 5s"), AckKind::Nak(Duration::from_secs(5)));
        assert_eq!(AckKind::of(b"-NAK soon"), AckKind::Nak(Duration::ZERO));
        assert_eq!(AckKind::of(b"+TERM no use"), AckKind::Term(b"no use"));
        assert_eq!(AckKind::of(b"+NXT 5"), AckKind::Next(b" 5"));
        assert_eq!(AckKind::of(b"hello"), AckKind::Unknown);
    }
}
