//! Consumer acknowledgements: ACK, NAK, in-progress, TERM and NXT.

use super::Consumer;
use super::config::AckPolicy;
use super::deliver::MessageNews;
use crate::jetstream::core::{Core, Outside};
use crate::jetstream::json::Stamp;
use crate::jetstream::stream::Stream;
use crate::jetstream::stream::headers::duration;
use crate::routing::router::Delivered;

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
    /// Parses `$JS.ACK.<stream>.<consumer>.<deliveries>.<sseq>.<cseq>.<time>.<pending>`.
    pub(crate) fn parse(subject: &'a [u8]) -> Option<Self> {
        let text = std::str::from_utf8(subject).ok()?.strip_prefix("$JS.ACK.")?;
        let mut tokens = text.split('.');
        let (stream, consumer) = (tokens.next()?, tokens.next()?);
        let deliveries = tokens.next()?.parse().ok()?;
        let stream_seq = tokens.next()?.parse().ok()?;
        let consumer_seq = tokens.next()?.parse().ok()?;
        (tokens.count() == 2).then_some(Self {
            stream,
            consumer,
            deliveries,
            stream_seq,
            consumer_seq,
        })
    }
}

/// The payload of an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict<'a> {
    Done,
    /// `+NXT`: an ACK followed by a pull request.
    DoneAndNext(&'a [u8]),
    /// `-NAK`: redeliver after this many nanoseconds.
    Again(u64),
    /// `+WPI`: restart the ack wait.
    InProgress,
    /// `+TERM`: never redeliver, with an optional reason.
    Never(&'a [u8]),
    Nothing,
}

impl<'a> Verdict<'a> {
    fn of(body: &'a [u8]) -> Self {
        match body {
            b"" | b"+ACK" | b"+OK" => Self::Done,
            b"+WPI" => Self::InProgress,
            _ => {
                if let Some(rest) = body.strip_prefix(b"+NXT") {
                    Self::DoneAndNext(rest)
                } else if let Some(rest) = body.strip_prefix(b"-NAK") {
                    Self::Again(delay(rest.trim_ascii()))
                } else if let Some(rest) = body.strip_prefix(b"+TERM") {
                    Self::Never(rest.trim_ascii())
                } else {
                    Self::Nothing
                }
            }
        }
    }
}

/// Parses a NAK delay: `{"delay":nanoseconds}` or a duration.
fn delay(text: &[u8]) -> u64 {
    #[derive(serde::Deserialize)]
    struct Delay {
        delay: u64,
    }
    if text.starts_with(b"{") {
        return serde_json::from_slice(text).map_or(0, |Delay { delay }| delay);
    }
    std::str::from_utf8(text).ok().and_then(duration).unwrap_or(0)
}

impl Stream {
    /// Applies an acknowledgement, and confirms it if it has a reply subject.
    pub(crate) fn on_ack(
        &mut self,
        core: &mut Core,
        out: &mut dyn Outside,
        ack: AckSubject<'_>,
        message: &Delivered,
    ) {
        let slot = self.names.get(ack.consumer).copied();
        let is_heard =
            |slot: u32| self.consumers[slot as usize].config.ack_policy != AckPolicy::None;
        let Some(slot) = slot.filter(|slot| is_heard(*slot)) else {
            return self.say_unheard(core, out, message);
        };
        let consumer = &mut self.consumers[slot as usize];
        let seq = ack.stream_seq;
        let verdict =
            Verdict::of(&message.body[message.header_len as usize..message.body.len() - 2]);
        let is_unknown = seq > consumer.delivered.stream_seq;
        let settles = matches!(verdict, Verdict::Done | Verdict::DoneAndNext(_));
        if is_unknown && settles {
            return;
        }
        consumer.active_at = core.now;
        let is_open = consumer.pending.contains_key(&seq);
        let names = (self.account, &*self.config.name);
        let mut settled = Vec::new();
        match verdict {
            Verdict::Done | Verdict::DoneAndNext(_) => {
                consumer.sample(core, out, names, ack);
                settled = consumer.acknowledge(seq);
                consumer.ack_floor.last_active = Stamp(core.now);
            }
            Verdict::Again(delay) => {
                if is_open {
                    consumer.postpone(seq, core.now, delay);
                    consumer.tell(core, out, names, ack, ("MSG_NAKED", "nak", ""));
                }
            }
            Verdict::InProgress => consumer.extend(seq, core.now),
            Verdict::Never(reason) => {
                consumer.settle(seq);
                settled.push(seq);
                let reason = String::from_utf8_lossy(reason);
                consumer.tell(core, out, names, ack, ("MSG_TERMINATED", "terminated", &reason));
            }
            Verdict::Nothing => {}
        }
        if consumer.has_takers() {
            consumer.wake(core, self.place, slot as usize);
        }
        consumer.arm(core, self.place);
        for seq in &settled {
            self.consumers[slot as usize].log_settled(core, *seq);
        }
        self.release(core, &settled);
        match (verdict, &message.reply) {
            (Verdict::DoneAndNext(request), Some(reply)) => {
                self.pull(core, out, slot, request.trim_ascii(), reply);
            }
            (_, Some(reply)) => {
                core.reply(out, self.account, reply, b"\r\n");
            }
            (_, None) => {}
        }
    }

    /// Sends "no responders", so that a synchronous ack need not time out.
    fn say_unheard(&self, core: &mut Core, out: &mut dyn Outside, message: &Delivered) {
        let Some(reply) = &message.reply else { return };
        let line = format!("Nats-Subject: {}\r\n", String::from_utf8_lossy(&message.subject));
        core.send_status(out, (self.account, reply), "503", &line);
    }
}

impl Consumer {
    fn acknowledge(&mut self, seq: u64) -> Vec<u64> {
        if self.config.ack_policy == AckPolicy::All {
            return self.settle_up_to(seq);
        }
        self.settle(seq);
        vec![seq]
    }

    fn tell(
        &self,
        core: &mut Core,
        out: &mut dyn Outside,
        (account, stream): (crate::base::ids::AccountId, &str),
        ack: AckSubject<'_>,
        (subject, kind, reason): (&str, &str, &str),
    ) {
        let news = MessageNews {
            stream,
            consumer: &self.name,
            consumer_seq: ack.consumer_seq,
            stream_seq: ack.stream_seq,
            ack_time: 0,
            deliveries: ack.deliveries,
            reason,
        };
        let subject = format!("ADVISORY.CONSUMER.{subject}.{stream}.{}", self.name);
        core.advise(out, account, (&subject, &format!("advisory.v1.{kind}")), &news);
    }

    /// Publishes the ack latency metric at the configured `sample_freq`.
    fn sample(
        &self,
        core: &mut Core,
        out: &mut dyn Outside,
        (account, stream): (crate::base::ids::AccountId, &str),
        ack: AckSubject<'_>,
    ) {
        let percent = self.config.sample_freq.trim_end_matches('%').parse::<u32>().unwrap_or(0);
        let Some(pending) = self.pending.get(&ack.stream_seq).filter(|_| percent > 0) else {
            return;
        };
        if core.random.u32(..100) >= percent {
            return;
        }
        let news = MessageNews {
            stream,
            consumer: &self.name,
            consumer_seq: ack.consumer_seq,
            stream_seq: ack.stream_seq,
            ack_time: core.now.saturating_sub(pending.delivered),
            deliveries: ack.deliveries,
            reason: "",
        };
        let subject = format!("METRIC.CONSUMER.ACK.{stream}.{}", self.name);
        core.advise(out, account, (&subject, "metric.v1.consumer_ack"), &news);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ack_subjects_are_parsed() {
        let ack = AckSubject::parse(b"$JS.ACK.S.C.2.7.9.17.0").unwrap();
        assert_eq!((ack.stream, ack.consumer, ack.stream_seq), ("S", "C", 7));
        for wrong in ["$JS.ACK.S.C.2.7.9.17", "$JS.ACK.S.C.x.7.9.17.0", "$JS.ACX", ""] {
            assert_eq!(AckSubject::parse(wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn ack_payloads_are_parsed() {
        assert_eq!(Verdict::of(b""), Verdict::Done);
        assert_eq!(Verdict::of(b"-NAK {\"delay\":5}"), Verdict::Again(5));
        assert_eq!(Verdict::of(b"-NAK 5s"), Verdict::Again(5_000_000_000));
        assert_eq!(Verdict::of(b"-NAK soon"), Verdict::Again(0));
        assert_eq!(Verdict::of(b"+TERM no use"), Verdict::Never(b"no use"));
        assert_eq!(Verdict::of(b"+NXT 5"), Verdict::DoneAndNext(b" 5"));
        assert_eq!(Verdict::of(b"hello"), Verdict::Nothing);
    }
}
