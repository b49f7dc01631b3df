//! The stream publish path: validation, storage, the PubAck and republishing.
//!
//! Checks run in nats-server's order, so that a message that fails several gets the same error.

use auth::permissions::Principal;
use base::subject::{Subject, SubjectBuf, SubjectError};
use routing::router::Delivered;
use storage::{Health, blocking};

use super::Stream;
use super::config::{Discard, Retention, Storage};
use super::counters::Count;
use super::fast_batch::is_fast;
use super::headers::{
    PublishHeaders, Ttl, extend_headers, line, number, strip_request_info, ttl, with_header,
    write_origin_headers,
};
use super::last_id;
use super::messages::{Incoming, NEVER, message_size};
use super::table::Key;
use crate::bus::Destination;
use crate::core::Core;
use crate::error::{
    ApiError, BATCH_DISABLED, HEADERS_TOO_LARGE, LAST_SUBJECT_WITHOUT_SEQUENCE, MESSAGE_TOO_LARGE,
    OTHER_STREAM, SEALED, SOURCE_HEADER, STORAGE_MAX, TTL_DISABLED, WRONG_SEQUENCE,
};
use crate::json;
use crate::limits::{Admission, Demand};
use crate::mirror::config::{SourceProgress, read_header};
use crate::operation::GatedBus;
use crate::time::SECOND;

/// A message offered to a stream.
pub(crate) struct Arrival<'a> {
    pub(crate) subject: &'a [u8],
    /// The length of the header block within the body.
    pub(crate) header_len: u32,
    /// Headers, payload and CR LF.
    pub(crate) body: Box<[u8]>,
    pub(crate) origin: Origin,
    /// A trace-only message, which is validated but not stored.
    pub(crate) is_trace_only: bool,
}

/// Where a message comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Published by a client.
    Publisher,
    /// Copied from a source, with its [`SourceProgress::latest`].
    Source(u64),
    /// Produced by a schedule.
    Schedule,
    /// Copied by a mirror, with its original sequence and timestamp.
    Mirror(u64, u64),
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

/// Which earlier messages a `Nats-Rollup` header replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rollup {
    Subject,
    All,
}

/// The side effects of storing a message.
pub(crate) struct Effects {
    id: Option<Box<[u8]>>,
    rollup: Option<Rollup>,
    source: Option<(String, SourceProgress)>,
    /// The subject of the schedule that it cancels.
    cancelled_schedule: Option<Box<[u8]>>,
}

/// A message that the stream rewrote before storing it.
pub(crate) struct Rewritten {
    pub(crate) header_len: u32,
    pub(crate) body: Box<[u8]>,
    /// The updated counter.
    pub(crate) count: Option<Count>,
}

fn is_schedule(headers: &PublishHeaders<'_>) -> bool {
    headers.schedule.is_some_and(|pattern| !pattern.is_empty())
}

/// The maximum size of a stored header block.
pub(crate) const HEADERS_MAX: u32 = 65_535;

/// The error for a message whose subject cannot be stored.
pub(crate) fn invalid_subject(error: SubjectError) -> ApiError {
    ApiError::new(400, 10003, format!("message subject {error}"))
}

impl Stream {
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

    /// Handles a message published to one of the stream's subjects.
    pub(crate) fn ingest(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        mut incoming: Delivered,
    ) {
        if !incoming.principal.may_be_stored() {
            return;
        }
        if incoming.header_len > 0 {
            strip_request_info(&mut incoming);
        }
        if let Some(traced) = incoming.traced {
            return self.ingest_traced(core, bus, incoming, traced.is_trace_only);
        }
        if is_fast(incoming.reply.as_deref()) {
            return self.ingest_fast(core, bus, incoming);
        }
        let block = &incoming.body[..incoming.header_len as usize];
        // Avoid parsing the headers twice for messages outside a batch.
        if self.config.allow_atomic
            && memchr::memmem::find(block, b"\nNats-Batch-Id:").is_some()
            && PublishHeaders::of(block).batch.is_some_and(|id| !id.is_empty())
        {
            return self.stage(core, bus, incoming);
        }
        let Delivered { subject, reply, header_len, body, .. } = incoming;
        let arrival = Arrival {
            subject: &subject,
            header_len,
            body,
            origin: Origin::Publisher,
            is_trace_only: false,
        };
        let accepted = self.accept(core, bus, arrival);
        self.arm(core);
        if let Some(reply) = reply {
            self.send_pub_ack(core, bus, &reply, accepted);
        }
        bus.flush_if_failed(core, self);
    }

    /// Sends the PubAck or the error, unless the stream has `no_ack`.
    pub(crate) fn send_pub_ack(
        &self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        reply: &[u8],
        accepted: Result<Accepted, ApiError>,
    ) {
        if self.config.no_ack {
            return;
        }
        let mut text = std::mem::take(&mut core.scratch);
        text.clear();
        match accepted {
            Ok(accepted) => self.write_ack(&mut text, &accepted),
            Err(error) => self.write_error(&mut text, &error),
        }
        bus.reply(self.account, reply, &text);
        core.scratch = text;
    }

    fn write_ack(&self, text: &mut Vec<u8>, accepted: &Accepted) {
        text.extend_from_slice(&self.ack_prefix);
        proto::encode::decimal(text, accepted.seq);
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
        proto::encode::decimal(text, seq);
        if is_duplicate {
            text.extend_from_slice(b",\"duplicate\": true");
        }
        text.extend_from_slice(b",\"batch\":");
        json::write(text, &String::from_utf8_lossy(id));
        text.extend_from_slice(b",\"count\":");
        proto::encode::decimal(text, count);
        text.extend_from_slice(b"}\r\n");
    }

    pub(crate) fn write_error(&self, text: &mut Vec<u8>, error: &ApiError) {
        text.extend_from_slice(b"{\"error\":");
        json::write(text, error);
        text.push(b',');
        text.extend_from_slice(&self.ack_prefix[1..]);
        text.extend_from_slice(b"0}\r\n");
    }

    /// Validates and stores a message.
    pub(crate) fn accept(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        arrival: Arrival<'_>,
    ) -> Result<Accepted, ApiError> {
        let Arrival { subject, header_len, body, origin, is_trace_only } = arrival;
        let transformed = self.stored_subject(core, subject)?;
        let subject = transformed.as_deref().map_or(subject, Subject::as_bytes);
        let headers = PublishHeaders::of(&body[..header_len as usize]);
        self.check_shape(header_len, body.len() - 2)?;
        if origin == Origin::Publisher {
            self.check_record_size(subject, header_len, body.len() - 2)?;
            self.check_headers(&headers, body.len() - 2 > header_len as usize)?;
        }
        let duplicate = self.find_duplicate(core, &headers, origin);
        // A retry after a failover must not fail on the sequence that its first attempt has taken.
        // nats-server has this order for replicated streams only.
        if origin == Origin::Publisher && (duplicate.is_none() || self.config.num_replicas == 1) {
            self.check_sequences(&headers, subject, self.messages.last_seq(), false)?;
            self.check_schedule(&headers, subject, core.date())?;
        }
        if let Some(seq) = duplicate {
            return Ok(Accepted { seq, is_duplicate: true, is_stored: false, count: None });
        }
        if origin == Origin::Publisher {
            self.check_last_id(&headers)?;
            self.check_rollup(&headers)?;
        }
        let mut effects = self.effects_of(&headers);
        if let (Origin::Source(latest), Some((_, progress))) = (origin, &mut effects.source) {
            progress.latest = latest;
        }
        let rewritten = self.rewrite(&headers, subject, None, header_len, &body, origin)?;
        let (header_len, len) = rewritten
            .as_ref()
            .map_or((header_len, body.len()), |it| (it.header_len, it.body.len()));
        let size = message_size(self.config.storage, subject.len(), header_len as usize, len - 2);
        let has_interest = self.has_interest(subject);
        let (bytes, ids) = (if has_interest { size } else { 0 }, usize::from(effects.id.is_some()));
        let mut admission = self.admit(core, Demand { bytes, ids })?;
        self.check_disk(core, size)?;
        let (seq, time) = match origin {
            Origin::Mirror(seq, time) => (seq, time),
            Origin::Publisher | Origin::Source(_) | Origin::Schedule => {
                (self.messages.last_seq() + 1, self.messages.next_time(core.date()))
            }
        };
        let expires = self.expiry_of(time, &headers, origin)?;
        let is_marker = headers.marker.is_some();
        if has_interest {
            self.check_discard_new(subject, size, effects.rollup.is_some())?;
        }
        if is_trace_only {
            return Ok(Accepted { seq, is_duplicate: false, is_stored: has_interest, count: None });
        }
        let (body, count) = rewritten.map_or((body, None), |it| (it.body, it.count));
        let message = Incoming { time, subject, header_len, expires, is_marker, body: &body };
        let admission = has_interest.then_some(&mut admission);
        Ok(Accepted { count, ..self.store_checked(core, bus, seq, message, effects, admission) })
    }

    /// Rewrites counters, schedules and TTLs that are too short. `before` overrides the stored
    /// counter state within an atomic batch.
    pub(crate) fn rewrite(
        &self,
        headers: &PublishHeaders<'_>,
        subject: &[u8],
        before: Option<&Count>,
        header_len: u32,
        body: &[u8],
        origin: Origin,
    ) -> Result<Option<Rewritten>, ApiError> {
        let rewritten = if self.config.allow_msg_counter {
            self.count(headers, subject, before, header_len, body, origin)?
        } else if origin == Origin::Publisher && is_schedule(headers) && headers.rollup.is_none() {
            // A new schedule replaces the previous one on its subject.
            let (header_len, body) = with_header(body, header_len, "Nats-Rollup", "sub");
            Rewritten { header_len, body, count: None }
        } else if origin == Origin::Publisher && self.raises_ttl(headers) {
            // Mirrors and sources take the TTL from the header.
            let seconds = self.ttl_min().div_ceil(SECOND).to_string();
            let (header_len, body) = proto::headers::without(body, header_len, "Nats-TTL");
            let (header_len, body) = with_header(&body, header_len, "Nats-TTL", &seconds);
            Rewritten { header_len, body, count: None }
        } else {
            return Ok(None);
        };
        if rewritten.header_len > HEADERS_MAX {
            Err(HEADERS_TOO_LARGE)
        } else {
            Ok(Some(rewritten))
        }
    }

    /// Derives a message's side effects from its headers.
    pub(crate) fn effects_of(&self, headers: &PublishHeaders<'_>) -> Effects {
        let rollup = headers.rollup.or_else(|| is_schedule(headers).then_some(b"sub"));
        let cancelled_schedule =
            headers.scheduler.filter(|_| headers.schedule_next == Some(b"purge"));
        Effects {
            id: headers.msg_id.map(Into::into),
            rollup: rollup
                .filter(|_| self.may_roll_up())
                .map(|value| if value == b"all" { Rollup::All } else { Rollup::Subject }),
            cancelled_schedule: cancelled_schedule
                .filter(|_| self.config.allow_msg_schedules)
                .map(Into::into),
            source: headers.source.and_then(read_header),
        }
    }

    /// Stores a checked message and applies its effects. One that is not
    /// [wanted](Self::has_interest) comes without an admission, and only consumes its sequence.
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
            self.store(core, bus, seq, message, rollup, admission);
            if let Some((key, progress)) = source
                && self.source_tracker.admits(&self.config, &key, &progress)
            {
                self.set_source_progress(&key, progress);
            }
        } else {
            self.messages.skip(seq, message.time);
            self.roll_up(core, message.subject, seq, rollup);
        }
        if let Some(schedule) = cancelled_schedule {
            self.purge(core, &schedule, 0, 0);
        }
        self.record_id(core, id, seq);
        Accepted { seq, is_duplicate: false, is_stored, count: None }
    }

    /// Whether a message on `subject` is retained. Interest retention requires a matching consumer.
    pub(crate) fn has_interest(&self, subject: &[u8]) -> bool {
        if self.config.retention != Retention::Interest {
            return true;
        }
        let (has_match, visits) = self.consumers.any_matching(subject, |_| true);
        self.messages.charge(visits);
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
        self.messages.skip_to(seq - 1);
        let seq = self.put(core, message, admission);
        self.roll_up(core, subject, seq, rollup);
        self.enforce(core, subject);
    }

    /// The sequence of an earlier message with the same id. Mirrors do not deduplicate.
    fn find_duplicate(
        &mut self,
        core: &Core,
        headers: &PublishHeaders<'_>,
        origin: Origin,
    ) -> Option<u64> {
        let id = headers.msg_id.filter(|_| !matches!(origin, Origin::Mirror(..)))?;
        self.expire_ids(core.date());
        self.ids.find(id)
    }

    fn check_last_id(&self, headers: &PublishHeaders<'_>) -> Result<(), ApiError> {
        if headers.last_msg_id.is_none_or(|id| last_id::matches(&self.last_msg_id, id)) {
            return Ok(());
        }
        let last = last_id::display(&self.last_msg_id);
        Err(ApiError::new(400, 10070, format!("wrong last msg ID: {last}")))
    }

    /// Records the message id for deduplication and `Nats-Expected-Last-Msg-Id`.
    fn record_id(&mut self, core: &Core, id: Option<Box<[u8]>>, seq: u64) {
        if let Some(id) = id.as_ref().filter(|_| self.config.duplicate_window > 0) {
            self.ids.insert(self.is_persisted.then_some(&self.messages), core.date(), id, seq);
        }
        self.set_last_msg_id(id.unwrap_or_default());
    }

    pub(crate) fn set_last_msg_id(&mut self, id: Box<[u8]>) {
        let id = last_id::compact(id);
        // Even for empty slices, `memcmp` issues a masked load. At the dangling address of an
        // empty box, that takes a microcode assist of over 100 ns.
        if id.len() != self.last_msg_id.len() || !id.is_empty() && id != self.last_msg_id {
            self.table().inspect(|table| table.put(&Key::LastMessageId.encode(), &id));
            self.last_msg_id = id;
        }
    }

    /// Enforces the record size limit of nats-server's file store, so that it can restore backups.
    fn check_record_size(
        &self,
        subject: &[u8],
        header_len: u32,
        len: usize,
    ) -> Result<(), ApiError> {
        const FILE_RECORD_BYTES_MAX: u64 = 32 << 20;
        let size = message_size(self.config.storage, subject.len(), header_len as usize, len);
        if size > FILE_RECORD_BYTES_MAX && self.config.storage == Storage::File {
            return Err(ApiError::store("message too large"));
        }
        Ok(())
    }

    pub(crate) fn check_shape(&self, header_len: u32, size: usize) -> Result<(), ApiError> {
        if self.config.sealed {
            return Err(SEALED);
        }
        self.check_size(header_len, size)
    }

    /// Refuses a message whose headers, or whose `size` including them, are too large.
    pub(crate) fn check_size(&self, header_len: u32, size: usize) -> Result<(), ApiError> {
        if usize::try_from(self.config.max_msg_size).is_ok_and(|max| size > max) {
            return Err(MESSAGE_TOO_LARGE);
        }
        if header_len > HEADERS_MAX { Err(HEADERS_TOO_LARGE) } else { Ok(()) }
    }

    pub(crate) fn check_headers(
        &self,
        headers: &PublishHeaders<'_>,
        has_payload: bool,
    ) -> Result<(), ApiError> {
        self.check_increment(headers, has_payload)?;
        if headers.batch.is_some() && !self.config.allow_atomic {
            return Err(BATCH_DISABLED);
        }
        if headers.stream.is_some_and(|name| name != self.config.name.as_bytes()) {
            return Err(OTHER_STREAM);
        }
        if headers.ttl.is_some() && !self.config.allow_msg_ttl { Err(TTL_DISABLED) } else { Ok(()) }
    }

    /// Checks the expected-sequence headers against `last`. `is_written_by_batch` means that the
    /// current batch has already written to the expected subject.
    pub(crate) fn check_sequences(
        &self,
        headers: &PublishHeaders<'_>,
        subject: &[u8],
        last: u64,
        is_written_by_batch: bool,
    ) -> Result<(), ApiError> {
        let wrong =
            |seq: u64| Err(ApiError::new(400, 10071, format!("wrong last sequence: {seq}")));
        if let Some(expected) = headers.last_subject_seq {
            let last = self.last_of(headers.last_subject.unwrap_or(subject));
            if is_written_by_batch {
                return Err(WRONG_SEQUENCE);
            }
            if number(expected) != Some(last) {
                return wrong(last);
            }
        } else if headers.last_subject.is_some() {
            return Err(LAST_SUBJECT_WITHOUT_SEQUENCE);
        }
        if let Some(expected) = headers.last_seq
            && number(expected) != Some(last)
        {
            return wrong(last);
        }
        if headers.source.is_some() { Err(SOURCE_HEADER) } else { Ok(()) }
    }

    /// Checks that the disk accepts `size` bytes of messages.
    pub(crate) fn check_disk(&self, core: &Core, size: u64) -> Result<(), ApiError> {
        match &core.health {
            _ if !self.messages.is_durable() => Ok(()),
            Health::Ok | Health::Congested if self.commits.is_full => Err(STORAGE_MAX),
            Health::Ok | Health::Congested if size <= core.message_bytes_max => Ok(()),
            Health::Ok | Health::Congested | Health::Full => Err(STORAGE_MAX),
            Health::Failed(_) => Err(ApiError::store("disk I/O error")),
        }
    }

    fn last_of(&self, filter: &[u8]) -> u64 {
        match &self.tasks.condition {
            Some((known, last)) if **known == *filter => *last,
            Some(_) | None => blocking(|| self.messages.last_matching(filter)).unwrap_or(0),
        }
    }

    const fn may_roll_up(&self) -> bool {
        self.config.allow_rollup_hdrs && !self.config.deny_purge
    }

    pub(crate) fn check_rollup(&self, headers: &PublishHeaders<'_>) -> Result<(), ApiError> {
        let Some(value) = headers.rollup else { return Ok(()) };
        if !self.may_roll_up() {
            return Err(ApiError::new(500, 10111, "rollup not permitted"));
        }
        if matches!(value, b"sub" | b"all") {
            return Ok(());
        }
        let value = String::from_utf8_lossy(value);
        Err(ApiError::new(500, 10111, format!("rollup value invalid: \"{value}\"")))
    }

    /// The expiry time from `Nats-TTL`, or 0 without one.
    pub(crate) fn expiry_of(
        &self,
        time: u64,
        headers: &PublishHeaders<'_>,
        origin: Origin,
    ) -> Result<u64, ApiError> {
        if origin != Origin::Publisher && !self.config.allow_msg_ttl {
            return Ok(0);
        }
        Ok(match headers.ttl.map(ttl).transpose()? {
            None => 0,
            Some(Ttl::Never) => NEVER,
            Some(Ttl::Nanos(nanos)) => time.saturating_add(nanos.max(self.ttl_min())),
        })
    }

    /// A message must outlive the delete marker before it, unless it replaces that.
    const fn ttl_min(&self) -> u64 {
        let marker_ttl = self.config.subject_delete_marker_ttl.unsigned_abs();
        if self.config.max_msgs_per_subject == 1 { 0 } else { marker_ttl }
    }

    fn raises_ttl(&self, headers: &PublishHeaders<'_>) -> bool {
        matches!(headers.ttl.map(ttl), Some(Ok(Ttl::Nanos(nanos))) if nanos < self.ttl_min())
    }

    /// Enforces the stream limits under `discard: new`.
    fn check_discard_new(&self, subject: &[u8], size: u64, rolls_up: bool) -> Result<(), ApiError> {
        let config = &self.config;
        if config.discard == Discard::Old {
            return Ok(());
        }
        let max = u64::try_from(config.max_msgs_per_subject).ok();
        let full =
            max.and_then(|max| self.messages.of_subject(subject).filter(|it| it.count >= max));
        if full.is_some() && config.discard_new_per_subject && !rolls_up {
            return Err(ApiError::store("maximum messages per subject exceeded"));
        }
        // The per-subject limit evicts the oldest message, which frees capacity.
        let evicted = full.and_then(|state| blocking(|| self.messages.get(state.first)));
        let freed = evicted.as_ref().map_or(0, |meta| self.messages.size_of(meta));
        if u64::try_from(config.max_msgs)
            .is_ok_and(|max| self.messages.len() >= max && evicted.is_none())
        {
            return Err(ApiError::store("maximum messages exceeded"));
        }
        if u64::try_from(config.max_bytes)
            .is_ok_and(|max| self.messages.bytes() + size - freed > max)
        {
            return Err(ApiError::store("maximum bytes exceeded"));
        }
        Ok(())
    }

    /// Removes the messages that a rollup replaces.
    fn roll_up(&mut self, core: &mut Core, subject: &[u8], seq: u64, rollup: Option<Rollup>) {
        match rollup {
            None => {}
            Some(Rollup::All) => self.purge(core, b"", seq, 0),
            // A stored subject may contain wildcards. Its rollup covers every match.
            Some(Rollup::Subject) => self.purge(core, subject, seq, 0),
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
        let Some(rule) = &self.republish else { return };
        let subject = rule.apply(message.subject, &mut core.random).inspect_err(|error| {
            tracing::debug!(
                "Message {seq} of {} not republished: subject {error}",
                self.config.name
            );
        });
        let Ok(Some(subject)) = subject else { return };
        let headers_only = self.config.republish.as_ref().is_some_and(|it| it.headers_only);
        let (headers, payload) =
            message.body[..message.body.len() - 2].split_at(message.header_len as usize);
        let mut body = Vec::with_capacity(message.body.len() + 256);
        let header_len = extend_headers(&mut body, headers, |lines| {
            write_origin_headers(lines, &self.config.name, message.subject, seq, message.time);
            line(lines, "Nats-Last-Sequence", &self.last_of(message.subject).to_string());
            if headers_only {
                line(lines, "Nats-Msg-Size", &payload.len().to_string());
            }
        });
        body.extend_from_slice(if headers_only { b"" } else { payload });
        body.extend_from_slice(b"\r\n");
        let dest = Destination::new(Principal::Delivery, self.account, &subject);
        bus.send(dest, header_len, &body);
    }
}
