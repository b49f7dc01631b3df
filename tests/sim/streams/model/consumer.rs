//! The state of a durable consumer.
//!
//! A delivery does not wait for its own record, so a crash may repeat it. The record is certain
//! only once a response has revealed it: the consumer's info, or the confirmation of a NAK or an
//! in-progress acknowledgement by the same leader.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_ring::Time;
use serde_json::Value;

use super::{Messages, Span, Tick, Watermark};

#[derive(Default)]
pub struct Consumer {
    pub name: String,
    pub filter: Option<usize>,
    pub max_deliver: Option<u64>,
    pub is_push: bool,
    /// When its creation was confirmed.
    pub created: Option<Tick>,
    delivered: Watermark,
    consumer_seq: Watermark,
    ack_floor: Watermark,
    messages: BTreeMap<u64, Progress>,
    /// Each info, with its consumer sequence.
    infos: Vec<(Span, u64)>,
}

/// What is known of one message.
#[derive(Default)]
struct Progress {
    /// An ACK or a TERM has been sent.
    may_be_done: bool,
    /// When one was confirmed.
    done: Option<Tick>,
    /// The delivery count that is certain to be recorded.
    count: Watermark,
    /// When each delivery arrived that had to be recorded before it was sent, by its count.
    received: BTreeMap<u64, Tick>,
    /// Acknowledgements without a confirmation, which may still overwrite a NAK delay.
    unconfirmed: u32,
    /// The acknowledgement that was sent when no other was in flight, unless one has followed.
    sole: Option<Tick>,
    /// When a NAK was confirmed, and the end of its delay.
    delay: Option<(Tick, Time)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ack {
    Done,
    Term,
    InProgress,
    Nak(Duration),
}

/// A message that a client has received.
#[derive(Clone, Debug)]
pub struct Delivery {
    pub reply: String,
    pub seq: u64,
    pub count: u64,
    pub consumer_seq: u64,
    /// A time before the server has decided on it, such as that of its pull request.
    pub pulled: Tick,
    /// This is a first delivery that may come from the only replica after its store has failed.
    /// That replica stays readable but records nothing, so it repeats the delivery after a restart.
    pub may_be_unrecorded: bool,
}

impl Delivery {
    /// Parses `$JS.ACK.<stream>.<consumer>.<count>.<seq>.<consumer seq>.<time>.<pending>`.
    pub fn new(reply: String, pulled: Tick) -> Self {
        let number = |index| reply.split('.').nth(index).unwrap().parse().unwrap();
        Self {
            count: number(4),
            seq: number(5),
            consumer_seq: number(6),
            reply,
            pulled,
            may_be_unrecorded: false,
        }
    }
}

impl Consumer {
    pub fn new(name: String, filter: Option<usize>, max_deliver: Option<u64>) -> Self {
        Self { name, filter, max_deliver, ..Self::default() }
    }

    /// Checks a delivery. No server's clock has passed `clock_max` yet.
    pub fn on_delivery(
        &mut self,
        now: Tick,
        delivery: &Delivery,
        messages: &Messages,
        clock_max: Time,
    ) {
        let Delivery { reply, seq, count, consumer_seq, pulled, may_be_unrecorded } = delivery;
        assert!(self.matches(*seq, messages), "{reply} does not match the filter");
        assert!(self.max_deliver.is_none_or(|max| *count <= max), "{reply} exceeds max_deliver");
        assert!(*seq > self.ack_floor.at(*pulled), "{reply} is below the ack floor");
        assert!(
            *consumer_seq > self.consumer_seq.at(*pulled),
            "{reply} reuses a consumer sequence"
        );
        let is_first = *seq > self.delivered.at(*pulled);
        let progress = self.messages.entry(*seq).or_default();
        let recorded = progress.count.at(*pulled).max((!is_first).into());
        assert!(progress.done.is_none_or(|at| at > *pulled), "{reply} follows a confirmed ack");
        assert!(*count > recorded, "{reply} follows delivery {recorded}");
        // A push subscription or a long pull precedes everything, so `pulled` proves little. These
        // checks hold however long a delivery has been on its way.
        if *count > 1 || self.max_deliver.is_some() {
            assert!(!progress.received.contains_key(count), "{reply} repeats a delivery count");
            if !may_be_unrecorded {
                progress.received.insert(*count, now);
            }
            let done = progress.done.unwrap_or(Tick::MAX);
            let is_later = |(info, last): &(Span, u64)| info.sent > done && last < consumer_seq;
            assert!(!self.infos.iter().any(is_later), "{reply} is delivered after its ack");
        }
        let is_early = progress.delay.is_some_and(|(at, end)| at < *pulled && clock_max < end);
        assert!(!is_early, "{reply} comes before the end of its NAK delay");
    }

    pub fn on_ack_sent(&mut self, now: Tick, seq: u64, ack: Ack) {
        let progress = self.messages.entry(seq).or_default();
        progress.may_be_done |= matches!(ack, Ack::Done | Ack::Term);
        progress.sole = (progress.unconfirmed == 0).then_some(now);
        progress.unconfirmed += 1;
        progress.delay = None;
    }

    /// `has_same_leader` if the leader cannot have changed since the delivery was pulled.
    pub fn on_ack_confirmed(
        &mut self,
        (span, sent_at): (Span, Time),
        delivery: &Delivery,
        ack: Ack,
        has_same_leader: bool,
    ) {
        let is_recorded = has_same_leader || delivery.seq <= self.delivered.at(span.sent);
        let progress = self.messages.entry(delivery.seq).or_default();
        progress.unconfirmed -= 1;
        if has_same_leader {
            progress.count.raise(span.received, delivery.count);
        }
        match ack {
            Ack::Done | Ack::Term => _ = progress.done.get_or_insert(span.received),
            Ack::Nak(delay) if is_recorded && progress.sole == Some(span.sent) => {
                progress.delay = Some((span.received, sent_at + delay));
            }
            Ack::Nak(_) | Ack::InProgress => {}
        }
    }

    pub fn on_info(&mut self, span: Span, info: &Value, messages: &Messages) {
        let name = format!("{} {}", messages.name, self.name);
        for (mark, pair, field) in [
            (&mut self.delivered, "delivered", "stream_seq"),
            (&mut self.consumer_seq, "delivered", "consumer_seq"),
            (&mut self.ack_floor, "ack_floor", "stream_seq"),
        ] {
            let value = info[pair][field].as_u64().unwrap();
            mark.observe(span, value, format_args!("{name}: {pair}.{field}"));
        }
        self.infos.push((span, info["delivered"]["consumer_seq"].as_u64().unwrap()));
        // With `max_deliver`, all deliveries of a message may have been lost in transit.
        if self.max_deliver.is_some() {
            return;
        }
        let is_drained = info["num_pending"] == 0 && info["num_ack_pending"] == 0;
        let floor = if is_drained { messages.last_seq.at(span.sent) } else { 0 };
        for seq in
            messages.stored.range(..=floor.max(self.ack_floor.latest())).map(|entry| *entry.0)
        {
            let is_settled = self.messages.get(&seq).is_some_and(|message| message.may_be_done)
                || !self.matches(seq, messages)
                || messages.may_be_removed(seq);
            assert!(is_settled, "{name} has skipped message {seq}");
        }
    }

    /// Forgets what was revealed at `moment` or later, and all messages above `last_seq`.
    pub(super) fn rewind(&mut self, moment: Tick, last_seq: u64) {
        self.created.take_if(|at| *at >= moment);
        for mark in [&mut self.delivered, &mut self.consumer_seq, &mut self.ack_floor] {
            mark.rewind(moment);
        }
        self.infos.retain(|(span, _)| span.received < moment);
        self.messages.retain(|seq, _| *seq <= last_seq);
        for progress in self.messages.values_mut() {
            progress.done.take_if(|at| *at >= moment);
            progress.delay.take_if(|(at, _)| *at >= moment);
            progress.count.rewind(moment);
            progress.received.retain(|_, at| *at < moment);
        }
    }

    fn matches(&self, seq: u64, messages: &Messages) -> bool {
        self.filter.is_none() || messages.write_at(seq).map(|write| write.subject) == self.filter
    }
}
