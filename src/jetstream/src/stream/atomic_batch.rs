//! Atomic batch publish: either all messages of a batch are stored, or none.
//!
//! The messages of a batch are *staged* in memory until the publisher sends `Nats-Batch-Commit`.
//! (In this file, "commit" means that request, not a Raft commit.) Each message is then validated
//! as if its predecessors were stored. The whole batch is stored in one turn of the event loop, and
//! a stream's changes in one turn form one Raft log entry, so the batch is also atomic across a
//! crash.
//!
//! Batches are limited in size, in idle time, and in number per stream and per account.

use std::collections::{BTreeMap, BTreeSet};

use ringmesh_ring::Time;
use ringmesh_routing::router::Delivered;
use serde::Serialize;

use super::config::{Discard, LEVEL};
use super::counters::Count;
use super::headers::{PublishHeaders, has_level, number, with_header};
use super::log::MessageLog;
use super::messages::{Expires, Incoming, message_size};
use super::publish::{Appender, Origin};
use super::validate::Effects;
use crate::core::{Core, VISITS_PER_REQUEST};
use crate::error::{
    API_LEVEL, ApiError, BATCH_COMMIT, BATCH_DUPLICATE, BATCH_ID, BATCH_INCOMPLETE, BATCH_SEQUENCE,
    BATCHES_MAX, INSUFFICIENT, MESSAGE_TOO_LARGE, SEALED, SUBJECT_MESSAGES_MAX, WRONG_SEQUENCE,
};
use crate::limits::Demand;
use crate::operation::GatedBus;
use crate::quotas::{Permit, Resource};
use crate::refusals;

/// The largest batch, in bytes. A batch is one Raft log entry, which the shard writes without
/// yielding to other accounts, and which must fit well within the queue of a link to a replica.
const BATCH_BYTES_MAX: usize = 128 << 20;
/// Open batches per stream, unless a limit is configured.
const PER_STREAM_MAX: usize = 50;
/// The longest batch id, as in nats-server.
const ID_MAX: usize = 64;

/// A stream's uncommitted batches, by id.
#[derive(Debug, Default)]
pub(crate) struct Batches {
    open: BTreeMap<Box<[u8]>, Batch>,
}

#[derive(Debug)]
struct Batch {
    /// Counts the batch against the limit on open batches, until the batch is dropped.
    _slot: Permit,
    /// Charges the memory of `messages` to the account.
    memory: Permit,
    messages: Vec<Staged>,
    bytes: usize,
    /// Why the batch's messages were dropped for their size. Most messages have no reply subject,
    /// so the error is kept for the commit, which would otherwise only learn of a gap.
    refusal: Option<ApiError>,
    /// The batch is dropped unless another message arrives by then.
    deadline: Time,
}

#[derive(Debug)]
struct Staged {
    subject: Box<[u8]>,
    header_len: u32,
    body: Box<[u8]>,
}

/// A staged message that passed validation.
struct Checked {
    message: Staged,
    expires: Expires,
    /// Whether the message is a delete marker or a KV purge, whose expiry leaves no new marker.
    is_marker: bool,
    /// What the headers ask for besides storing the message, such as a roll-up.
    effects: Effects,
}

/// The batch headers of one message.
struct BatchHeaders {
    seq: u64,
    /// The batch size so far, excluding an end-of-batch marker.
    size: u64,
    end: CommitMode,
}

/// The value of `Nats-Batch-Commit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitMode {
    None,
    /// `1`: commit, including this message.
    Final,
    /// `eob`: commit without storing this message.
    EndOfBatch,
    /// Any other value.
    Unknown,
}

/// The error that aborts a batch, and the reason for the advisory, if one is due.
type Failure = (ApiError, Option<&'static str>);

/// A committed batch.
struct Committed {
    /// The stream sequence of its last message.
    seq: u64,
    count: usize,
    id: Box<[u8]>,
}

/// What the messages of a batch that have been validated so far would add to the stream.
#[derive(Default)]
struct Draft {
    /// Messages by subject.
    subjects: BTreeMap<Box<[u8]>, u64>,
    /// The values of `Nats-Msg-Id`.
    ids: BTreeSet<Box<[u8]>>,
    /// In a counter stream, the value of each subject's counter after these messages.
    counts: BTreeMap<Box<[u8]>, Count>,
    messages: u64,
    bytes: u64,
}

#[derive(Serialize)]
struct AbandonedAdvisory<'a> {
    stream: &'a str,
    batch: &'a str,
    reason: &'a str,
}

impl Batches {
    /// Stages a message. The response is empty until the batch commits or fails.
    pub(crate) fn stage(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        target: &mut Appender<'_>,
        mut message: Delivered,
    ) {
        let reply = message.reply.take();
        let reply = if target.log().config.no_ack { None } else { reply };
        let outcome = self.stage_one(core, bus, target, message);
        target.contents.arm(core);
        self.arm(core, target.log());
        let Some(reply) = reply else { return };
        let mut text = std::mem::take(&mut core.scratch);
        text.clear();
        match outcome {
            Ok(None) => text.extend_from_slice(b"\r\n"),
            Ok(Some(Committed { seq, count, id })) => {
                target.intake.write_batch_ack(&mut text, seq, false, &id, count as u64);
            }
            Err(error) => target.intake.write_error(&mut text, &error),
        }
        bus.reply(target.log().account, &reply, &text);
        core.scratch = text;
    }

    /// Adds a message to its batch, and stores the batch if the message commits it. `Ok(None)`
    /// means that the batch stays open.
    fn stage_one(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        target: &mut Appender<'_>,
        message: Delivered,
    ) -> Result<Option<Committed>, ApiError> {
        let Delivered { subject, header_len, body, .. } = message;
        let headers = PublishHeaders::of(&body[..header_len as usize]);
        let id: Box<[u8]> = headers.batch.unwrap_or_default().into();
        check_staged(core, target.log(), &subject, header_len, &body)?;
        if id.len() > ID_MAX {
            return Err(BATCH_ID);
        }
        let part = BatchHeaders::of(&headers)?;
        self.repeat_refusal(&id, &part)?;
        self.open_batch(core, target.log(), &id, &part)?;
        let mut staged = self.check_part(core, &id, &part, &body[..header_len as usize]);
        if staged.is_ok() && part.end != CommitMode::EndOfBatch {
            staged =
                self.add_to_batch(core, target.log(), &id, Staged { subject, header_len, body });
        }
        if let Err((error, reason)) = staged {
            if part.end != CommitMode::None || self.open[&id].refusal.is_none() {
                self.open.remove(&id);
            }
            send_abandoned_advisory(core, bus, target.log(), &id, reason);
            return Err(error);
        }
        if part.end == CommitMode::None {
            return Ok(None);
        }
        let mut messages = self.open.remove(&id).ok_or(BATCH_INCOMPLETE)?.messages;
        // The `eob` message is not stored, so the message before it gets the commit header. In the
        // stream, the last message of a batch thus always has that header.
        if part.end == CommitMode::EndOfBatch
            && let Some(last) = messages.last_mut()
        {
            (last.header_len, last.body) =
                with_header(&last.body, last.header_len, "Nats-Batch-Commit", "1");
        }
        let count = messages.len();
        let seq = commit(core, bus, target, messages)?;
        Ok(Some(Committed { seq, count, id }))
    }

    /// Fails if the message continues a batch that was refused for its size.
    fn repeat_refusal(&mut self, id: &[u8], part: &BatchHeaders) -> Result<(), ApiError> {
        let Some(error) = self.open.get(id).and_then(|batch| batch.refusal.clone()) else {
            return Ok(());
        };
        let starts_again = part.seq == 1;
        if starts_again || part.end != CommitMode::None {
            self.open.remove(id);
        }
        if starts_again { Ok(()) } else { Err(error) }
    }

    /// Opens the batch if this is its first message.
    fn open_batch(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        id: &[u8],
        part: &BatchHeaders,
    ) -> Result<(), ApiError> {
        let limits = core.options.stream_limits;
        if !self.open.contains_key(id) {
            if part.seq != 1 {
                let is_large = part.size > limits.batch_messages;
                return Err(if is_large { too_large(core) } else { BATCH_INCOMPLETE });
            }
            if self.open.len() >= limits.batches_per_stream.unwrap_or(PER_STREAM_MAX) {
                return Err(BATCHES_MAX);
            }
            let slot = log.admit_batch(core, Resource::AtomicBatches);
            let batch = Batch {
                _slot: slot.ok_or(BATCHES_MAX)?,
                memory: core.quotas.charge(log.account, Resource::StagedBytes, 0),
                messages: Vec::new(),
                bytes: 0,
                refusal: None,
                deadline: core.now + limits.batch_timeout,
            };
            self.open.insert(id.into(), batch);
        }
        Ok(())
    }

    /// Checks that a message continues its batch. A failure aborts the batch.
    fn check_part(
        &self,
        core: &Core,
        id: &[u8],
        part: &BatchHeaders,
        headers: &[u8],
    ) -> Result<(), Failure> {
        let before = self.open.get(id).map_or(0, |batch| batch.messages.len() as u64);
        if part.end == CommitMode::Unknown {
            Err((BATCH_COMMIT, None))
        } else if !has_level(headers, LEVEL) {
            Err((API_LEVEL, Some("unsupported")))
        } else if part.seq != before + 1 || part.size == 0 {
            Err((BATCH_INCOMPLETE, Some("incomplete")))
        } else if part.size > core.options.stream_limits.batch_messages {
            Err((too_large(core), Some("large")))
        } else {
            Ok(())
        }
    }

    fn add_to_batch(
        &mut self,
        core: &Core,
        log: &MessageLog,
        id: &[u8],
        staged: Staged,
    ) -> Result<(), Failure> {
        let bytes = staged.subject.len() + staged.body.len();
        let batch = self.open.get_mut(id).expect("the batch was opened");
        let memory = batch.memory.amount() + size_of::<Staged>() + bytes;
        if batch.bytes + bytes > BATCH_BYTES_MAX {
            let text = format!("atomic publish batch is too large: {} MiB", BATCH_BYTES_MAX >> 20);
            refusals::note_bound(core, log.account, "the size of an atomic batch");
            batch.refusal = Some(ApiError::new(400, 10199, text));
        } else if !batch.memory.try_resize(memory) {
            let resource = Resource::StagedBytes;
            batch.refusal = Some(refusals::refuse(core, log.account, resource, &BATCHES_MAX));
        }
        if let Some(error) = &batch.refusal {
            batch.messages = Vec::new();
            batch.memory.resize(0);
            return Err((error.clone(), Some("large")));
        }
        batch.bytes += bytes;
        batch.deadline = core.now + core.options.stream_limits.batch_timeout;
        batch.messages.push(staged);
        Ok(())
    }

    /// Abandons idle batches.
    pub(crate) fn expire(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, log: &MessageLog) {
        let expired = self.open.iter().filter(|(_, batch)| batch.deadline <= core.now);
        let expired: Vec<Box<[u8]>> = expired.map(|(id, _)| id.clone()).collect();
        for id in expired {
            // A refused batch has had its advisory.
            if self.open.remove(&id).is_some_and(|batch| batch.refusal.is_none()) {
                send_abandoned_advisory(core, bus, log, &id, Some("timeout"));
            }
        }
    }

    /// Arms the stream's timer for the next batch that times out.
    pub(super) fn arm(&self, core: &mut Core, log: &MessageLog) {
        if let Some(at) = self.open.values().map(|batch| batch.deadline).min() {
            log.arm(core, at);
        }
    }
}

/// Rejects a message on arrival, without waiting for the commit, if the stream is sealed, storage
/// has no room for it, or it is too large. `body` ends with a CRLF, which does not count.
pub(super) fn check_staged(
    core: &Core,
    log: &MessageLog,
    subject: &[u8],
    header_len: u32,
    body: &[u8],
) -> Result<(), ApiError> {
    let (storage, len) = (log.config.storage, body.len() - 2);
    let size = message_size(storage, subject.len(), header_len as usize, len);
    if log.config.sealed {
        return Err(SEALED);
    }
    let demand = Demand { bytes: size, ids: 0 };
    log.admit(core, demand).inspect_err(|error| {
        log.note_shortage(core, demand);
        log.rejections.on_rejected(demand, error);
    })?;
    if usize::try_from(log.config.max_msg_size).is_ok_and(|max| len > max) {
        return Err(MESSAGE_TOO_LARGE);
    }
    Ok(())
}

fn send_abandoned_advisory(
    core: &mut Core,
    bus: &mut GatedBus<'_>,
    log: &MessageLog,
    id: &[u8],
    reason: Option<&str>,
) {
    let Some(reason) = reason else { return };
    let stream = &log.config.name;
    let advisory = AbandonedAdvisory { stream, batch: &String::from_utf8_lossy(id), reason };
    let subject = format!("ADVISORY.STREAM.BATCH_ABANDONED.{stream}");
    core.send_advisory(bus, log.account, &subject, "advisory.v1.stream_batch_abandoned", &advisory);
}

/// Validates and stores a whole batch. Returns the last sequence.
fn commit(
    core: &mut Core,
    bus: &mut GatedBus<'_>,
    target: &mut Appender<'_>,
    messages: Vec<Staged>,
) -> Result<u64, ApiError> {
    let mut draft = Draft::default();
    let mut checked = Vec::with_capacity(messages.len());
    target.contents.expire_ids(core);
    let stored = &target.log().messages;
    let subjects = stored.recent_subject_count().unwrap_or_else(|| stored.len());
    let visits_max = core.visited.get() + VISITS_PER_REQUEST + subjects;
    for mut message in messages {
        // Each wildcard in an expected-sequence header or a roll-up scans the subject index, and
        // `visited` counts the subjects scanned. Reject a batch that would block the shard.
        if core.visited.get() > visits_max {
            refusals::note_bound(core, target.log().account, "wildcard scans of an atomic batch");
            let text = "insufficient resources: the batch's wildcards scan too many subjects";
            return Err(ApiError::new(INSUFFICIENT.code, INSUFFICIENT.err_code, text));
        }
        if let Some(subject) = target.intake.stored_subject(core, &message.subject)? {
            message.subject = subject.as_bytes().into();
        }
        let note = |error: &ApiError| refusals::note_error(core, target.log().account, error);
        checked.push(draft.check(core, target, message).inspect_err(note)?);
    }
    let (log, demand) = (target.log(), draft.demand());
    let on_rejected = |error: &ApiError| {
        log.note_shortage(core, demand);
        log.rejections.on_rejected(demand, error);
    };
    let mut admission = log.admit(core, demand).inspect_err(on_rejected)?;
    log.check_disk(core, draft.bytes).inspect_err(on_rejected)?;
    for Checked { message, expires, is_marker, effects } in checked {
        let Staged { subject, header_len, body } = message;
        let (time, subject) = (core.date(), &*subject);
        let message =
            Incoming { time, subject, header_len, expires, is_marker, body: &body.into() };
        // With interest retention, a message that no consumer wants only uses up its sequence.
        let admission = target.has_interest(subject).then_some(&mut admission);
        let seq = target.log().messages.last_seq() + 1;
        target.store_checked(core, bus, seq, message, effects, admission);
    }
    Ok(target.log().messages.last_seq())
}

impl BatchHeaders {
    fn of(headers: &PublishHeaders<'_>) -> Result<Self, ApiError> {
        let seq = headers.batch_seq.and_then(number).ok_or(BATCH_SEQUENCE)?;
        let end = match headers.batch_commit {
            None => CommitMode::None,
            Some(b"1") => CommitMode::Final,
            Some(b"eob") => CommitMode::EndOfBatch,
            Some(_) => CommitMode::Unknown,
        };
        let size = if end == CommitMode::EndOfBatch { seq.saturating_sub(1) } else { seq };
        Ok(Self { seq, size, end })
    }
}

impl Draft {
    /// Validates a message against the stream and its predecessors. Adds it to the draft, and
    /// returns its stored form.
    fn check(
        &mut self,
        core: &Core,
        target: &Appender<'_>,
        message: Staged,
    ) -> Result<Checked, ApiError> {
        let Staged { subject, mut header_len, mut body } = message;
        let headers = PublishHeaders::of(&body[..header_len as usize]);
        if headers.last_msg_id.is_some() {
            let text = "atomic publish unsupported header used: Nats-Expected-Last-Msg-Id";
            return Err(ApiError::new(400, 10177, text));
        }
        let validator = target.validator();
        validator.check_shape(header_len, body.len() - 2)?;
        validator.check_headers(&headers, body.len() - 2 > header_len as usize)?;
        let expires = target.log().config.expiry_of(core.date(), &headers, Origin::Publisher)?;
        if let Some(id) = headers.msg_id
            && (target.contents.ids.find(id).is_some() || !self.ids.insert(id.into()))
        {
            return Err(BATCH_DUPLICATE);
        }
        self.check_order(target, &headers, &subject)?;
        target.contents.schedules.check(target.log(), &headers, &subject, core.date())?;
        validator.check_rollup(&headers)?;
        let failed = |text: &str| Err(ApiError::new(500, 10111, text));
        // A roll-up may not remove an earlier message of its own batch.
        match headers.rollup {
            Some(b"sub") if self.subjects.contains_key(&subject) => {
                return failed("batch rollup sub invalid");
            }
            Some(b"all") if self.messages > 0 => return failed("batch rollup all invalid"),
            Some(_) | None => {}
        }
        let (effects, rolls_up) = (validator.effects_of(&headers), headers.rollup.is_some());
        let (before, is_marker) = (self.counts.get(&subject), headers.marker.is_some());
        let rewritten =
            validator.rewrite(&headers, &subject, before, header_len, &body, Origin::Publisher)?;
        if let Some(rewritten) = rewritten {
            (header_len, body) = (rewritten.header_len, rewritten.body);
            self.counts.extend(rewritten.count.map(|count| (subject.clone(), count)));
        }
        let (storage, len) = (target.log().config.storage, body.len() - 2);
        self.add(&subject, message_size(storage, subject.len(), header_len as usize, len));
        self.check_discard_new(target, &subject, rolls_up)
            .inspect_err(|error| target.log().rejections.on_rejected(self.demand(), error))?;
        let message = Staged { subject, header_len, body };
        Ok(Checked { message, expires, is_marker, effects })
    }

    /// Checks the expected sequences. An expectation may not refer to a subject that an earlier
    /// message of the batch has written.
    fn check_order(
        &self,
        target: &Appender<'_>,
        headers: &PublishHeaders<'_>,
        subject: &[u8],
    ) -> Result<(), ApiError> {
        let condition = headers.last_subject.unwrap_or(subject);
        let is_written =
            headers.last_subject_seq.is_some() && self.subjects.contains_key(condition);
        let last = target.log().messages.last_seq() + self.messages;
        target.validator().check_sequences(headers, subject, last, is_written)?;
        // Only the first message of a batch may have `Nats-Expected-Last-Sequence`.
        if headers.last_seq.is_some() && self.messages > 0 { Err(WRONG_SEQUENCE) } else { Ok(()) }
    }

    fn demand(&self) -> Demand {
        Demand { bytes: self.bytes, ids: self.ids.len() }
    }

    /// Enforces the stream limits under `discard: new`. The draft must already include the message.
    /// A message that `rolls_up` is exempt from the limit per subject, since it replaces the
    /// others.
    fn check_discard_new(
        &self,
        target: &Appender<'_>,
        subject: &[u8],
        rolls_up: bool,
    ) -> Result<(), ApiError> {
        let config = &target.log().config;
        if config.discard == Discard::Old {
            return Ok(());
        }
        let is_over = |max: i64, sum: u64| u64::try_from(max).is_ok_and(|max| sum > max);
        if is_over(config.max_msgs, target.log().messages.len() + self.messages) {
            return Err(ApiError::store("maximum messages exceeded"));
        }
        if is_over(config.max_bytes, target.log().messages.bytes() + self.bytes) {
            return Err(ApiError::store("maximum bytes exceeded"));
        }
        if !config.discard_new_per_subject || rolls_up {
            return Ok(());
        }
        let before = target.log().messages.of_subject(subject).map_or(0, |state| state.count);
        let of_subject = before + self.subjects.get(subject).copied().unwrap_or(0);
        if is_over(config.max_msgs_per_subject, of_subject) {
            return Err(SUBJECT_MESSAGES_MAX);
        }
        Ok(())
    }

    fn add(&mut self, subject: &[u8], size: u64) {
        *self.subjects.entry(subject.into()).or_default() += 1;
        self.messages += 1;
        self.bytes += size;
    }
}

fn too_large(core: &Core) -> ApiError {
    let max = core.options.stream_limits.batch_messages;
    ApiError::new(400, 10199, format!("atomic publish batch is too large: {max}"))
}

#[cfg(test)]
mod tests {
    use ringmesh_ring::sim::{SimOptions, SimWorld};

    use crate::tests::process::Process;

    /// Starts a server with a stream that allows atomic batches.
    fn start(sim: &SimWorld) -> Process {
        let mut process = Process::start(sim);
        let config =
            r#"{"name":"S","subjects":["s.*"],"allow_atomic":true,"allow_rollup_hdrs":true}"#;
        process.send("$JS.API.STREAM.CREATE.S", config);
        process
    }

    fn send_batch(process: &mut Process, header: &str) {
        let headers = format!(
            "NATS/1.0\r\nNats-Batch-Id: x\r\nNats-Batch-Sequence: 1\r\nNats-Batch-Commit: 1\r\n\
             {header}\r\n\r\n"
        );
        process.send_with(b"s.a", &headers, "x");
    }

    #[test]
    fn batches_count_against_the_message_id_quota() {
        let mut process = start(&SimWorld::with(SimOptions::default()));
        let (account, ids) = (process.jetstream.streams[0].account, super::Resource::MessageIds);
        let quotas = &mut process.jetstream.core.quotas;
        let _all = quotas.charge(account, ids, quotas.limit(account, ids));
        send_batch(&mut process, "Nats-Msg-Id: y");
        assert_eq!(process.jetstream.streams[0].messages.last_seq(), 0);
        send_batch(&mut process, "A: b");
        assert_eq!(process.jetstream.streams[0].messages.last_seq(), 1);
    }

    #[test]
    fn a_large_rollup_in_a_batch_does_not_trigger_the_limits() {
        let sim = SimWorld::with(SimOptions::default());
        let mut process = start(&sim);
        process.send("s.first", "x");
        (0..3000).for_each(|_| process.send("s.a", ""));
        // The batch fits only once most of the older messages are gone.
        let stream = &mut process.jetstream.streams[0];
        stream.log.config.max_bytes = i64::try_from(stream.messages.bytes()).unwrap();
        process.end_turn();
        send_batch(&mut process, &format!("Nats-Rollup: sub\r\nA: {}", "x".repeat(64_000)));
        (0..10).for_each(|_| _ = process.end_turn());
        assert_eq!(process.seqs(0), [1, 3002]);
    }
}
