//! Fast batch publish: non-atomic batches with periodic, cumulative acknowledgements.
//!
//! Messages are stored as they arrive. The batch state is carried in the reply subject,
//! `<inbox>.<id>.<flow>.<gap>.<sequence>.<operation>.$FI`. The publisher gets one acknowledgement
//! per `flow` messages, the *ack interval*. A stream divides 500 messages among its open batches,
//! so with 10 batches the interval of each is at most 50.
//!
//! The publisher numbers the messages of a batch from 1, with the *batch sequence*. A skipped
//! number is a *gap*, which means that a message was lost. The stream reports the gap, and then
//! continues the batch if `<gap>` is `ok`, or ends it if `<gap>` is `fail`.
//!
//! Batches are limited in idle time, and in number per stream and per account.

use std::collections::BTreeMap;

use ringmesh_base::api::FAST_BATCH_SUFFIX;
use ringmesh_ring::Time;
use ringmesh_routing::router::Delivered;
use serde::Serialize;

use super::atomic_batch::check_staged;
use super::headers::{has_level, number};
use super::log::MessageLog;
use super::publish::{Accepted, Appender, Arrival, Origin};
use crate::core::Core;
use crate::error::{
    API_LEVEL, ApiError, FAST_BATCH_ID, FAST_BATCH_PATTERN, FAST_BATCH_UNKNOWN, FAST_BATCHES_MAX,
    FAST_DISABLED,
};
use crate::json;
use crate::operation::GatedBus;
use crate::quotas::{Permit, Resource};

/// Open batches per stream, unless a limit is configured.
const PER_STREAM_MAX: usize = 1000;
/// The longest batch id, as in nats-server.
const ID_MAX: usize = 64;
/// The ack interval in messages, divided among a stream's open batches.
const FLOW_MAX: u64 = 500;
/// The ack interval if the publisher requests none.
const FLOW_DEFAULT: u64 = 10;

/// A stream's open fast batches, by id.
#[derive(Debug, Default)]
pub(crate) struct FastBatches {
    open: BTreeMap<Box<[u8]>, FastBatch>,
    /// No batch times out before this.
    check_at: Option<Time>,
}

#[derive(Debug, Default)]
struct FastBatch {
    /// Counts the batch towards the limit on open batches, until it is dropped.
    _slot: Option<Permit>,
    /// The last batch sequence received.
    last: u64,
    /// The stream sequence of the last message stored.
    stored: u64,
    /// The last batch sequence acknowledged.
    acked: u64,
    /// The current ack interval.
    flow: u64,
    /// The largest ack interval that the publisher accepts.
    flow_max: u64,
    /// Gap mode `ok`: missing messages do not end the batch.
    allows_gaps: bool,
    last_activity: Time,
    /// The batch consists of one duplicate message.
    is_duplicate: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Start,
    Append,
    /// Store this message and end the batch.
    Commit,
    /// End the batch without storing this message.
    End,
    /// Request an acknowledgement.
    Ping,
}

/// A parsed reply subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BatchReply<'a> {
    id: &'a [u8],
    flow: u64,
    allows_gaps: bool,
    seq: u64,
    operation: Operation,
}

/// What the publisher is told while its batch is open. `Ack` confirms the batch sequences up to
/// `seq`, and announces the ack interval `msgs`. `Gap` says that `last_seq..seq` are missing.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum FlowMessage<'a> {
    Ack { seq: u64, msgs: u64 },
    Gap { last_seq: u64, seq: u64 },
    Err { seq: u64, error: &'a ApiError },
}

/// Whether a message belongs to a fast batch.
pub(crate) fn is_fast(reply: Option<&[u8]>) -> bool {
    reply.is_some_and(|reply| reply.ends_with(FAST_BATCH_SUFFIX))
}

impl<'a> BatchReply<'a> {
    fn parse(reply: &'a [u8]) -> Option<Self> {
        let mut tokens = reply.strip_suffix(FAST_BATCH_SUFFIX)?.rsplitn(6, |byte| *byte == b'.');
        let operation = match tokens.next()? {
            b"0" => Operation::Start,
            b"1" => Operation::Append,
            b"2" => Operation::Commit,
            b"3" => Operation::End,
            b"4" => Operation::Ping,
            _ => return None,
        };
        let seq = number(tokens.next()?).filter(|seq| (1..u64::MAX).contains(seq))?;
        // A batch starts at 1, so `Append` and `End` need an earlier message. A batch of a single
        // message begins with `Commit`.
        let fits = match operation {
            Operation::Start => seq == 1,
            Operation::Append | Operation::End => seq > 1,
            Operation::Commit | Operation::Ping => true,
        };
        let allows_gaps = match tokens.next()? {
            b"ok" => true,
            b"fail" => false,
            _ => return None,
        };
        let flow = number(tokens.next()?).filter(|flow| *flow > 0).unwrap_or(FLOW_DEFAULT);
        let (id, _inbox) = (tokens.next()?, tokens.next()?);
        let flow = flow.min(u16::MAX.into());
        fits.then_some(Self { id, flow, allows_gaps, seq, operation })
    }
}

impl FastBatches {
    /// Handles a message of a fast batch.
    pub(crate) fn ingest(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        target: &mut Appender<'_>,
        mut message: Delivered,
    ) {
        let Some(reply) = message.reply.take() else { return };
        if let Err(error) = self.try_ingest(core, bus, target, &reply, message) {
            let mut text = Vec::new();
            target.intake.write_error(&mut text, &error);
            Responder { target, reply: &reply }.send(bus, &text);
        }
        target.contents.arm(core);
        self.arm(core, target.log());
    }

    fn try_ingest(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        target: &mut Appender<'_>,
        reply: &[u8],
        message: Delivered,
    ) -> Result<(), ApiError> {
        // Reject the message before it can open a batch, if the stream is sealed or has no room.
        check_staged(core, target.log(), &message.subject, message.header_len, &message.body)?;
        if !target.log().config.allow_batched {
            return Err(FAST_DISABLED);
        }
        let part = BatchReply::parse(reply).ok_or(FAST_BATCH_PATTERN)?;
        self.open_batch(core, target.log(), &part)?;
        let headers = &message.body[..message.header_len as usize];
        if !has_level(headers, super::config::LEVEL) {
            self.open.remove(part.id);
            return Err(API_LEVEL);
        }
        if !self.handle_control(bus, Responder { target, reply }, &part) {
            return Ok(());
        }
        let Delivered { subject, header_len, body, .. } = message;
        let arrival = Arrival {
            subject: &subject,
            header_len,
            body,
            origin: Origin::Publisher,
            privilege: None,
            is_trace_only: false,
        };
        match target.accept(core, bus, arrival) {
            Ok(accepted) => self.advance(bus, Responder { target, reply }, &part, &accepted),
            Err(error) => return self.fail(bus, Responder { target, reply }, &part, error),
        }
        Ok(())
    }

    /// Finds the batch that `part` belongs to, or opens it if `part` is its first message.
    fn open_batch(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        part: &BatchReply<'_>,
    ) -> Result<(), ApiError> {
        if part.id.len() > ID_MAX {
            return Err(FAST_BATCH_ID);
        }
        let (others, limits) = (self.open.len(), core.options.stream_limits);
        if let Some(batch) = self.open.get_mut(part.id) {
            batch.last_activity = core.now;
            return Ok(());
        }
        if part.seq != 1 || part.operation == Operation::Ping {
            return Err(FAST_BATCH_UNKNOWN);
        }
        let slot = log.admit_batch(core, Resource::FastBatches);
        if others >= limits.batches_per_stream.unwrap_or(PER_STREAM_MAX) || slot.is_none() {
            return Err(FAST_BATCHES_MAX);
        }
        let batch = FastBatch {
            _slot: slot,
            // If other batches are open, the new batch starts with an interval of 1, and `progress`
            // doubles that with each acknowledgement.
            flow: if others > 0 { 1 } else { part.flow.min(FLOW_MAX) },
            flow_max: part.flow,
            allows_gaps: part.allows_gaps,
            last_activity: core.now,
            ..FastBatch::default()
        };
        self.open.insert(part.id.into(), batch);
        self.check_at.get_or_insert_with(|| core.now + limits.batch_timeout);
        Ok(())
    }

    /// Handles gaps, pings and end markers. Returns whether the message should be stored.
    fn handle_control(
        &mut self,
        bus: &mut GatedBus<'_>,
        to: Responder<'_>,
        part: &BatchReply<'_>,
    ) -> bool {
        let share = self.share();
        let Some(batch) = self.open.get_mut(part.id) else { return false };
        let is_ping = part.operation == Operation::Ping;
        // A message carries the next batch sequence, but a ping repeats the last sequence that the
        // publisher has sent. After 5, message 7 and a ping with 6 both reveal that 6 was lost.
        let expected = batch.last + 1;
        let is_missing = if is_ping { part.seq >= expected } else { part.seq != expected };
        if is_missing {
            let seq = if is_ping { part.seq + 1 } else { part.seq };
            // Gap mode `ok` lets the batch skip forward. A sequence that goes back ends the batch
            // in either mode.
            let fits = batch.allows_gaps && part.seq >= expected;
            batch.last = if fits { part.seq - u64::from(!is_ping) } else { batch.last };
            to.send_flow_message(bus, &FlowMessage::Gap { last_seq: expected, seq });
            if !fits {
                self.commit(bus, to, part.id);
                return false;
            }
        }
        let Some(batch) = self.open.get_mut(part.id) else { return false };
        match part.operation {
            Operation::Ping => {
                let update = batch.progress(share).unwrap_or_else(|| batch.ack());
                to.send_flow_message(bus, &update);
                return false;
            }
            Operation::End => {
                self.commit(bus, to, part.id);
                return false;
            }
            Operation::Start | Operation::Append | Operation::Commit => batch.last = part.seq,
        }
        // Tell the publisher at once which ack interval its new batch has.
        if part.seq == 1 && part.operation != Operation::Commit {
            let update = batch.ack();
            to.send_flow_message(bus, &update);
        }
        true
    }

    /// Advances the batch after a message was stored or deduplicated.
    fn advance(
        &mut self,
        bus: &mut GatedBus<'_>,
        to: Responder<'_>,
        part: &BatchReply<'_>,
        accepted: &Accepted,
    ) {
        let share = self.share();
        let Some(batch) = self.open.get_mut(part.id) else { return };
        let is_last = part.operation == Operation::Commit;
        // nats-server reports a batch of one duplicate message as a duplicate.
        let is_duplicate = accepted.is_duplicate && part.seq == 1 && !part.allows_gaps;
        if !accepted.is_duplicate || (is_duplicate && is_last) {
            batch.stored = accepted.seq;
        }
        batch.is_duplicate = is_duplicate;
        // If the last message was stored, the final PubAck takes the place of an acknowledgement.
        let update = if is_last && !accepted.is_duplicate { None } else { batch.progress(share) };
        if let Some(update) = update {
            to.send_flow_message(bus, &update);
        }
        if is_last {
            self.commit(bus, to, part.id);
        }
    }

    /// Reports a rejected message, which ends the batch unless gaps are allowed.
    ///
    /// Returns `Ok` if the error was sent as a flow message. It returns the error, for the caller
    /// to send as an ordinary PubAck, only for the first message of a batch without gaps.
    fn fail(
        &mut self,
        bus: &mut GatedBus<'_>,
        to: Responder<'_>,
        part: &BatchReply<'_>,
        error: ApiError,
    ) -> Result<(), ApiError> {
        if part.seq == 1 && !part.allows_gaps {
            self.open.remove(part.id);
            return Err(error);
        }
        to.send_flow_message(bus, &FlowMessage::Err { seq: part.seq, error: &error });
        if part.allows_gaps && part.operation != Operation::Commit {
            return Ok(());
        }
        if let Some(batch) = self.open.get_mut(part.id) {
            // The final PubAck must not count the rejected message.
            batch.last -= 1;
        }
        self.commit(bus, to, part.id);
        Ok(())
    }

    /// Ends a batch and sends the final PubAck.
    fn commit(&mut self, bus: &mut GatedBus<'_>, to: Responder<'_>, id: &[u8]) {
        if let Some(batch) = self.open.remove(id) {
            let mut text = Vec::new();
            to.target.intake.write_batch_ack(
                &mut text,
                batch.stored,
                batch.is_duplicate,
                id,
                batch.last,
            );
            to.send(bus, &text);
        }
    }

    /// Drops idle batches.
    pub(crate) fn expire(&mut self, core: &Core) {
        if self.check_at.is_none_or(|at| at > core.now) {
            return;
        }
        let timeout = core.options.stream_limits.batch_timeout;
        let end = |batch: &FastBatch| batch.last_activity + timeout;
        self.open.retain(|_, batch| end(batch) > core.now);
        self.check_at = self.open.values().map(end).min();
    }

    /// Arms the stream's timer for the earliest time at which a batch can time out.
    pub(super) fn arm(&self, core: &mut Core, log: &MessageLog) {
        if let Some(at) = self.check_at {
            log.arm(core, at);
        }
    }

    /// The maximum ack interval of each open batch.
    fn share(&self) -> u64 {
        (FLOW_MAX / self.open.len().max(1) as u64).max(1)
    }
}

impl FastBatch {
    /// Returns an acknowledgement if a whole interval of messages has arrived since the last.
    ///
    /// The interval then moves towards its maximum, the lower of `share` and the publisher's limit,
    /// by at most a factor of two. With a maximum of 50, it goes 16, 32, 50, or 200, 100, 50.
    fn progress(&mut self, share: u64) -> Option<FlowMessage<'static>> {
        let steps = (self.last - self.acked) / self.flow;
        if steps == 0 {
            return None;
        }
        self.acked += steps * self.flow;
        let max = share.min(self.flow_max);
        self.flow =
            if self.flow < max { (self.flow * 2).min(max) } else { (self.flow / 2).max(max) };
        Some(self.ack())
    }

    const fn ack(&self) -> FlowMessage<'static> {
        FlowMessage::Ack { seq: self.acked, msgs: self.flow }
    }
}

/// Sends the responses to one message of a batch, unless the stream has `no_ack`.
#[derive(Clone, Copy)]
struct Responder<'a> {
    target: &'a Appender<'a>,
    reply: &'a [u8],
}

impl Responder<'_> {
    fn send_flow_message(self, bus: &mut GatedBus<'_>, update: &FlowMessage<'_>) {
        let mut text = Vec::new();
        json::write(&mut text, update);
        text.extend_from_slice(b"\r\n");
        self.send(bus, &text);
    }

    fn send(self, bus: &mut GatedBus<'_>, text: &[u8]) {
        let log = self.target.log();
        if !log.config.no_ack {
            bus.reply(log.account, self.reply, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_subjects_are_parsed() {
        let parse = |text: &'static str| BatchReply::parse(text.as_bytes());
        let part = BatchReply {
            id: b"id",
            flow: 5,
            allows_gaps: true,
            seq: 1,
            operation: Operation::Start,
        };
        assert_eq!(parse("_INBOX.a.id.5.ok.1.0.$FI"), Some(part));
        let other = BatchReply { flow: 10, allows_gaps: false, seq: 7, ..part };
        let other = BatchReply { operation: Operation::End, ..other };
        assert_eq!(parse("in.id.0.fail.7.3.$FI"), Some(other));
        for text in [
            "in.id.5.ok.1.5.$FI",
            "in.id.5.ok.2.0.$FI",
            "in.id.5.ok.1.1.$FI",
            "in.id.5.ok.0.2.$FI",
            "in.id.5.maybe.1.0.$FI",
            "5.ok.1.0.$FI",
            "in.id.5.ok.1.0",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
