//! The stream publish path: validation, storage, the PubAck and republishing.
//!
//! Every new message goes through `Appender::accept`, whether it comes from a client, a source, a
//! mirror or a schedule. (An atomic batch checks all its messages first, and then calls
//! `Appender::store_checked`.) `accept` does all its checks before it stores anything, so it never
//! has to undo a change. It then appends the message, and applies its roll-up and the stream's
//! limits. The caller stages the PubAck, which leaves when the message has committed.
//!
//! The checks run in nats-server's order, so that a message that fails several of them gets the
//! same error from both servers.

use ringmesh_auth::permissions::{Principal, Privilege};
use ringmesh_base::subject::transform::Transform;
use ringmesh_base::subject::{Subject, SubjectBuf, SubjectError};
use ringmesh_proto::mqtt::record::StagedId;
use ringmesh_ring::WallTime;

use super::config::{Retention, StreamConfig};
use super::contents::Contents;
use super::counters::Count;
use super::headers::{PublishHeaders, extend_headers, line, write_origin_headers};
use super::last_id;
use super::log::MessageLog;
use super::messages::{Incoming, message_size};
use super::retention::Reaper;
use super::table::Key;
use super::tasks::{Runner, Tasks};
use super::validate::{Effects, Rollup, Validator};
use crate::bus::Destination;
use crate::consumer::config::is_reserved_destination;
use crate::core::Core;
use crate::error::{ApiError, Cause};
use crate::json;
use crate::limits::{Admission, Demand};
use crate::operation::GatedBus;
use crate::refusals;

/// A message offered to a stream.
pub(crate) struct Arrival<'a> {
    pub(crate) subject: &'a [u8],
    /// The length of the header block within the body.
    pub(crate) header_len: u32,
    /// Headers, payload and CR LF.
    pub(crate) body: Box<[u8]>,
    pub(crate) origin: Origin,
    /// An exception that the server's own MQTT publishes get, such as a reserve beyond the storage
    /// limits. `None` for ordinary clients.
    pub(crate) privilege: Option<Privilege>,
    /// A trace-only message, which is validated but not stored.
    pub(crate) is_trace_only: bool,
}

/// Where a message comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Published by a client.
    Publisher,
    /// Copied from a source. Has the [`latest`](crate::mirror::config::SourceProgress::latest)
    /// timestamp among the messages that were copied from that source, if it is known.
    Source(Option<WallTime>),
    /// Produced by a schedule.
    Schedule,
    /// Copied by a mirror, with its original sequence and timestamp.
    Mirror(u64, WallTime),
}

/// The result of a successful publish.
pub(crate) struct Accepted {
    pub(crate) seq: u64,
    pub(crate) is_duplicate: bool,
    /// False for a duplicate, or if interest retention dropped it.
    pub(crate) is_stored: bool,
    /// The updated counter.
    count: Option<Count>,
}

/// The error for a message whose subject cannot be stored.
pub(crate) fn invalid_subject(error: SubjectError) -> ApiError {
    Cause::InvalidSubject(error).into()
}

/// The parsed message id, if this is an MQTT QoS 2 message that is being released.
///
/// MQTT keeps such a message in a staging stream until the client's PUBREL, and then publishes it
/// to this stream. See the module `released`.
fn staged_id(headers: &PublishHeaders<'_>, privilege: Option<Privilege>) -> Option<StagedId> {
    if privilege == Some(Privilege::LastingMessageId) {
        StagedId::parse(headers.msg_id?)
    } else {
        None
    }
}

/// The state of a stream's publish path.
#[derive(Default)]
pub(crate) struct Intake {
    transform: Option<Transform>,
    republish: Option<Transform>,
    /// The beginning of every PubAck, up to the sequence.
    ack_prefix: Box<[u8]>,
    /// The `Nats-Msg-Id` of the last message, in the form of [`last_id::compact`].
    last_msg_id: Box<[u8]>,
}

impl Intake {
    /// Applies a validated configuration.
    pub(super) fn configure(&mut self, core: &Core, config: &StreamConfig) {
        let transform = |src: &str, dest: &str| Transform::new(src, dest).ok();
        self.transform =
            config.subject_transform.as_ref().and_then(|rule| transform(&rule.src, &rule.dest));
        self.republish =
            config.republish.as_ref().and_then(|rule| transform(&rule.src, &rule.dest));
        let mut head = b"{\"stream\":".to_vec();
        json::write(&mut head, &config.name);
        if !core.options.domain.is_empty() {
            head.extend_from_slice(b",\"domain\":");
            json::write(&mut head, &core.options.domain);
        }
        head.extend_from_slice(b",\"seq\":");
        self.ack_prefix = head.into();
    }

    /// Validates the subject of a message, and returns its replacement if the transform applies.
    pub(crate) fn stored_subject(
        &self,
        core: &mut Core,
        subject: &[u8],
    ) -> Result<Option<SubjectBuf>, ApiError> {
        Subject::parse(subject).map_err(invalid_subject)?;
        let Some(rule) = &self.transform else { return Ok(None) };
        rule.apply(subject, &mut core.random).map_err(invalid_subject)
    }

    /// Sends the PubAck or the error, unless the stream has `no_ack`.
    pub(crate) fn send_pub_ack(
        &self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        reply: &[u8],
        accepted: Result<Accepted, ApiError>,
    ) {
        if log.config.no_ack {
            return;
        }
        let mut text = std::mem::take(&mut core.scratch);
        text.clear();
        match accepted {
            Ok(accepted) => self.write_ack(&mut text, &accepted),
            Err(error) => self.write_error(&mut text, &error),
        }
        bus.reply(log.account, reply, &text);
        core.scratch = text;
    }

    fn write_ack(&self, text: &mut Vec<u8>, accepted: &Accepted) {
        text.extend_from_slice(&self.ack_prefix);
        ringmesh_proto::encode::decimal(text, accepted.seq);
        if accepted.is_duplicate {
            text.extend_from_slice(b",\"duplicate\": true");
        }
        if let Some(count) = &accepted.count {
            text.extend_from_slice(b",\"val\":");
            json::write(text, &count.text());
        }
        text.extend_from_slice(b"}\r\n");
    }

    /// Writes the final PubAck of a batch.
    pub(crate) fn write_batch_ack(
        &self,
        text: &mut Vec<u8>,
        seq: u64,
        is_duplicate: bool,
        id: &[u8],
        count: u64,
    ) {
        text.extend_from_slice(&self.ack_prefix);
        ringmesh_proto::encode::decimal(text, seq);
        if is_duplicate {
            text.extend_from_slice(b",\"duplicate\": true");
        }
        text.extend_from_slice(b",\"batch\":");
        json::write(text, &String::from_utf8_lossy(id));
        text.extend_from_slice(b",\"count\":");
        ringmesh_proto::encode::decimal(text, count);
        text.extend_from_slice(b"}\r\n");
    }

    pub(crate) fn write_error(&self, text: &mut Vec<u8>, error: &ApiError) {
        text.extend_from_slice(b"{\"error\":");
        json::write(text, error);
        text.push(b',');
        // Continue like a PubAck with the sequence 0, without the prefix's opening brace.
        text.extend_from_slice(&self.ack_prefix[1..]);
        text.extend_from_slice(b"0}\r\n");
    }

    fn check_last_id(&self, headers: &PublishHeaders<'_>) -> Result<(), ApiError> {
        if headers.last_msg_id.is_none_or(|id| last_id::matches(&self.last_msg_id, id)) {
            return Ok(());
        }
        let last = last_id::display(&self.last_msg_id);
        Err(Cause::WrongLastId(last.to_string()).into())
    }

    pub(crate) fn set_last_msg_id(&mut self, log: &MessageLog, id: Box<[u8]>) {
        let id = last_id::compact(id);
        // Avoid comparing two empty ids. Even for empty slices, `memcmp` issues a masked load, and
        // at the dangling address of an empty box that takes a microcode assist of over 100 ns.
        if id.len() != self.last_msg_id.len() || !id.is_empty() && id != self.last_msg_id {
            log.table().inspect(|table| table.put(&Key::LastMessageId.encode(), &id));
            self.last_msg_id = id;
        }
    }

    /// Restores the last message id from the stream's table, the key-value map beside its messages.
    pub(super) fn load_last_msg_id(&mut self, value: &[u8]) {
        self.last_msg_id = value.into();
    }
}

/// The publish path of a stream. Publishers, batches, sources and schedules all store through it.
pub(crate) struct Appender<'a> {
    pub(crate) intake: &'a mut Intake,
    pub(crate) contents: Contents<'a>,
    pub(super) tasks: &'a mut Tasks,
}

impl Appender<'_> {
    pub(crate) const fn log(&self) -> &MessageLog {
        self.contents.log
    }

    pub(crate) const fn validator(&self) -> Validator<'_> {
        let MessageLog { config, messages, .. } = self.log();
        Validator { config, messages, condition: self.tasks.condition.as_ref() }
    }

    pub(crate) const fn reaper(&mut self) -> Reaper<'_> {
        Reaper::new(self.contents.reborrow(), self.tasks)
    }

    pub(super) const fn runner(&mut self) -> Runner<'_> {
        Runner::new(self.contents.reborrow(), self.tasks)
    }

    /// Validates and stores a message.
    pub(crate) fn accept(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        arrival: Arrival<'_>,
    ) -> Result<Accepted, ApiError> {
        let Arrival { subject, header_len, body, origin, privilege, is_trace_only } = arrival;
        let transformed = self.intake.stored_subject(core, subject)?;
        let subject = transformed.as_deref().map_or(subject, Subject::as_bytes);
        let headers = PublishHeaders::of(&body[..header_len as usize]);
        let validator = self.validator();
        validator.check_shape(header_len, body.len() - 2)?;
        if origin == Origin::Publisher {
            validator.check_record_size(subject, header_len, body.len() - 2)?;
            validator
                .check_headers(&headers, body.len() - 2 > header_len as usize)
                .inspect_err(|error| refusals::note_error(core, self.log().account, error))?;
        }
        let staged = staged_id(&headers, privilege);
        let duplicate = self.find_duplicate(core, &headers, origin, staged);
        let log = self.log();
        let validator = self.validator();
        // A duplicate skips the check of its expected sequence. A retry after a failover would
        // otherwise fail, because its own first attempt has moved the sequence on. nats-server does
        // this only for replicated streams, and so do we.
        if origin == Origin::Publisher && (duplicate.is_none() || log.config.num_replicas == 1) {
            validator.check_sequences(&headers, subject, log.messages.last_seq(), false)?;
            self.contents.schedules.check(log, &headers, subject, core.date())?;
        }
        if let Some(seq) = duplicate {
            return Ok(Accepted { seq, is_duplicate: true, is_stored: false, count: None });
        }
        if origin == Origin::Publisher {
            self.intake.check_last_id(&headers)?;
            validator.check_rollup(&headers)?;
        }
        let mut effects = validator.effects_of(&headers);
        if let (Origin::Source(latest), Some((_, progress))) = (origin, &mut effects.source) {
            progress.latest = latest;
        }
        // `Some` if the stream stores other bytes than it has received, for example a counter's new
        // total. The limits apply to the stored bytes.
        let rewritten = validator
            .rewrite(&headers, subject, None, header_len, &body, origin)
            .inspect_err(|error| refusals::note_error(core, log.account, error))?;
        let (header_len, len) = rewritten
            .as_ref()
            .map_or((header_len, body.len()), |new| (new.header_len, new.body.len()));
        let size = message_size(log.config.storage, subject.len(), header_len as usize, len - 2);
        let has_interest = self.has_interest(subject);
        // A message that interest retention drops takes no storage, but its id is still remembered
        // for deduplication.
        let (bytes, ids) = (if has_interest { size } else { 0 }, usize::from(effects.id.is_some()));
        // Records a refusal for lack of room, for the server log and the stream's statistics. A
        // trace-only message would not have been stored, so its refusal does not count.
        let on_rejected = |error: &ApiError| {
            if is_trace_only {
                return;
            }
            log.note_shortage(core, Demand { bytes: size, ids });
            if origin == Origin::Publisher {
                log.rejections.on_rejected(Demand { bytes: size, ids }, error);
            }
        };
        let mut admission =
            log.admit_with(core, Demand { bytes, ids }, privilege).inspect_err(on_rejected)?;
        log.check_disk(core, size).inspect_err(on_rejected)?;
        let (seq, time) = match origin {
            Origin::Mirror(seq, time) => (seq, time),
            Origin::Publisher | Origin::Source(_) | Origin::Schedule => {
                (log.messages.last_seq() + 1, log.messages.next_time(core.date()))
            }
        };
        let expires = log.config.expiry_of(time, &headers, origin)?;
        let is_marker = headers.marker.is_some();
        if has_interest {
            validator
                .check_discard_new(subject, size, effects.rollup.is_some())
                .inspect_err(on_rejected)?;
        }
        if is_trace_only {
            return Ok(Accepted { seq, is_duplicate: false, is_stored: has_interest, count: None });
        }
        if let Some(staged) = staged {
            // Remember that this MQTT message is stored, in case the client repeats its PUBREL.
            self.contents.ids.released.insert(self.contents.log.table(), staged);
        }
        let (body, count) = rewritten.map_or((body, None), |new| (new.body, new.count));
        let message =
            Incoming { time, subject, header_len, expires, is_marker, body: &body.into() };
        let admission = has_interest.then_some(&mut admission);
        Ok(Accepted { count, ..self.store_checked(core, bus, seq, message, effects, admission) })
    }

    /// Stores a checked message, and applies the `effects` of its headers, such as a roll-up.
    ///
    /// `admission` is the message's grant under the storage limits. It is `None` for a message that
    /// interest retention does not [want](Self::has_interest). Such a message only uses up its
    /// sequence.
    pub(crate) fn store_checked(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        seq: u64,
        message: Incoming<'_>,
        effects: Effects,
        admission: Option<&mut Admission>,
    ) -> Accepted {
        let Effects { id, rollup, source, cancelled_schedule } = effects;
        let is_stored = admission.is_some();
        if let Some(admission) = admission {
            self.log().rejections.on_stored();
            self.store(core, bus, seq, message, rollup, admission);
            // Record how far the source has been copied. Only a mirror can refuse: it inherits
            // source headers from its origin, and tracks them only within a memory quota.
            if let Some((key, progress)) = source
                && self.log().source_tracker.admits(&self.log().config, &key, &progress)
            {
                self.contents.log.set_source_progress(&key, progress);
            }
        } else {
            self.log().messages.skip(seq, message.time);
            self.roll_up(core, message.subject, seq, rollup);
        }
        if let Some(schedule) = cancelled_schedule {
            self.runner().purge(core, &schedule, 0, 0);
        }
        self.record_id(core, id, seq);
        Accepted { seq, is_duplicate: false, is_stored, count: None }
    }

    /// Whether a message on `subject` is retained. Interest retention requires a matching consumer.
    pub(crate) fn has_interest(&self, subject: &[u8]) -> bool {
        if self.log().config.retention != Retention::Interest {
            return true;
        }
        let (has_match, visits) = self.contents.consumers.any_matching(subject, |_| true);
        self.log().messages.spend_work(visits);
        has_match
    }

    /// Appends a validated message, then applies rollup, limits and republishing.
    fn store(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        seq: u64,
        message: Incoming<'_>,
        rollup: Option<Rollup>,
        admission: &mut Admission,
    ) {
        let subject = message.subject;
        self.republish_message(core, bus, seq, &message);
        // A mirror keeps its origin's sequences, which may have gaps: if 10 follows 7, this skips 8
        // and 9. For other messages `seq` is the next sequence already.
        self.log().messages.skip_to(seq - 1);
        let seq = self.contents.put(core, message, admission);
        self.roll_up(core, subject, seq, rollup);
        self.reaper().enforce(core, subject);
    }

    /// The sequence of an earlier message with the same id. Mirrors do not deduplicate.
    fn find_duplicate(
        &mut self,
        core: &Core,
        headers: &PublishHeaders<'_>,
        origin: Origin,
        staged: Option<StagedId>,
    ) -> Option<u64> {
        if matches!(origin, Origin::Mirror(..)) {
            return None;
        }
        let id = headers.msg_id?;
        self.contents.expire_ids(core);
        let ids = &self.contents.ids;
        // An MQTT client can repeat PUBREL after its id has left the duplicate window. `released`
        // still knows that the message was stored, but not where, so we report sequence 0.
        let was_released = |staged: StagedId| {
            ids.has_expired(WallTime::from_unix_nanos(staged.time)) && ids.released.contains(staged)
        };
        ids.find(id).or_else(|| staged.is_some_and(was_released).then_some(0))
    }

    /// Records the message id for deduplication and `Nats-Expected-Last-Msg-Id`.
    fn record_id(&mut self, core: &Core, id: Option<Box<[u8]>>, seq: u64) {
        if let Some(id) = &id
            && self.log().config.duplicate_window > 0
        {
            self.contents.ids.insert(self.contents.log.table(), core.date(), id, seq);
        }
        self.intake.set_last_msg_id(self.contents.log, id.unwrap_or_default());
    }

    /// Removes the messages that a rollup replaces.
    fn roll_up(&mut self, core: &mut Core, subject: &[u8], seq: u64, rollup: Option<Rollup>) {
        match rollup {
            None => {}
            Some(Rollup::All) => self.runner().purge(core, b"", seq, 0),
            // A stored subject may contain wildcards. Its rollup covers every match.
            Some(Rollup::Subject) => self.runner().purge(core, subject, seq, 0),
        }
    }

    /// Republishes a message that is about to be stored, if the `republish` rule matches.
    fn republish_message(
        &self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        seq: u64,
        message: &Incoming<'_>,
    ) {
        let Some(rule) = &self.intake.republish else { return };
        let subject = rule.apply(message.subject, &mut core.random).inspect_err(|error| {
            if core.refusals.is_due(self.log().account, "republish", core.now) {
                tracing::warn!(
                    "Message {seq} of {} not republished: subject {error}. Change the destination",
                    self.log().config.name
                );
            }
        });
        let Ok(Some(subject)) = subject else { return };
        // The shard's check of the principal is not enough, because advisories and the responses
        // of services have the same principal as a republished message.
        if is_reserved_destination(&subject) {
            if core.refusals.is_due(self.log().account, "republish", core.now) {
                tracing::warn!(
                    "Message {seq} of {} not republished: the subject is reserved for servers. \
                     Change the destination",
                    self.log().config.name
                );
            }
            return;
        }
        let headers_only =
            self.log().config.republish.as_ref().is_some_and(|rule| rule.headers_only);
        let (headers, payload) =
            message.body[..message.body.len() - 2].split_at(message.header_len as usize);
        let mut body = Vec::with_capacity(message.body.len() + 256);
        let header_len = extend_headers(&mut body, headers, |lines| {
            write_origin_headers(
                lines,
                &self.log().config.name,
                message.subject,
                seq,
                message.time,
            );
            line(
                lines,
                "Nats-Last-Sequence",
                &self.validator().last_of(message.subject).to_string(),
            );
            if headers_only {
                line(lines, "Nats-Msg-Size", &payload.len().to_string());
            }
        });
        body.extend_from_slice(if headers_only { b"" } else { payload });
        body.extend_from_slice(b"\r\n");
        let dest = Destination::new(Principal::Delivery, self.log().account, &subject);
        bus.send(dest, header_len, &body);
    }
}
