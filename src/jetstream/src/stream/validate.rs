//! Checks a message against a stream's configuration and messages, without changing anything.

use std::time::Duration;

use ringmesh_base::limits::{FILE_MESSAGE_MAX, STORED_HEADERS_MAX};
use ringmesh_ring::WallTime;
use ringmesh_storage::blocking;

use super::config::{Discard, Storage, StreamConfig};
use super::counters::Count;
use super::headers::{PublishHeaders, Ttl, number, ttl, with_header};
use super::messages::{Expires, Messages, message_size};
use super::publish::Origin;
use crate::error::{
    ApiError, BATCH_DISABLED, Cause, HEADERS_TOO_LARGE, LAST_SUBJECT_WITHOUT_SEQUENCE,
    MESSAGE_TOO_LARGE, OTHER_STREAM, SEALED, SOURCE_HEADER, SUBJECT_MESSAGES_MAX, TTL_DISABLED,
    WRONG_SEQUENCE,
};
use crate::mirror::config::{SourceProgress, read_header};
use crate::time::{SECOND, nanos, span};

/// What decides whether a message may be stored, and in which form.
#[derive(Clone, Copy)]
pub(crate) struct Validator<'a> {
    pub(super) config: &'a StreamConfig,
    pub(super) messages: &'a Messages,
    /// If the message expects the last sequence of a wildcard subject: that wildcard, and its last
    /// sequence. The lookup can take long, so it was done in advance.
    pub(super) condition: Option<&'a (Box<[u8]>, u64)>,
}

/// Which earlier messages a `Nats-Rollup` header replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rollup {
    Subject,
    All,
}

/// The side effects of storing a message.
pub(crate) struct Effects {
    pub(super) id: Option<Box<[u8]>>,
    pub(super) rollup: Option<Rollup>,
    pub(super) source: Option<(String, SourceProgress)>,
    /// The subject of the schedule that it cancels.
    pub(super) cancelled_schedule: Option<Box<[u8]>>,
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

impl Validator<'_> {
    /// Rewrites counters, schedules and TTLs that are too short. `None` if the message is stored as
    /// it is. `before` overrides the stored counter state within an atomic batch.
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
            // Write the raised TTL into the header, because mirrors and sources take it from there.
            let seconds = nanos(self.config.ttl_min()).div_ceil(SECOND).to_string();
            let (header_len, body) = ringmesh_proto::headers::without(body, header_len, "Nats-TTL");
            let (header_len, body) = with_header(&body, header_len, "Nats-TTL", &seconds);
            Rewritten { header_len, body, count: None }
        } else {
            return Ok(None);
        };
        if rewritten.header_len > STORED_HEADERS_MAX {
            Err(HEADERS_TOO_LARGE)
        } else {
            Ok(Some(rewritten))
        }
    }

    /// Derives a message's side effects from its headers.
    pub(crate) fn effects_of(&self, headers: &PublishHeaders<'_>) -> Effects {
        let rollup = headers.rollup.or_else(|| is_schedule(headers).then_some(b"sub"));
        let cancels_schedule =
            self.config.allow_msg_schedules && headers.schedule_next == Some(b"purge");
        Effects {
            id: headers.msg_id.map(Into::into),
            rollup: match rollup {
                Some(value) if self.may_roll_up() => {
                    Some(if value == b"all" { Rollup::All } else { Rollup::Subject })
                }
                _ => None,
            },
            cancelled_schedule: if cancels_schedule {
                headers.scheduler.map(Into::into)
            } else {
                None
            },
            source: headers.source.and_then(read_header),
        }
    }

    /// Enforces the record size limit of nats-server's file store, so that nats-server can restore
    /// our backups.
    pub(super) fn check_record_size(
        &self,
        subject: &[u8],
        header_len: u32,
        len: usize,
    ) -> Result<(), ApiError> {
        let size = message_size(self.config.storage, subject.len(), header_len as usize, len);
        if size > FILE_MESSAGE_MAX && self.config.storage == Storage::File {
            return Err(Cause::RecordTooLarge.into());
        }
        Ok(())
    }

    /// Refuses any message if the stream is sealed, and otherwise a message that is too large.
    pub(crate) fn check_shape(&self, header_len: u32, size: usize) -> Result<(), ApiError> {
        if self.config.sealed {
            return Err(SEALED);
        }
        if usize::try_from(self.config.max_msg_size).is_ok_and(|max| size > max) {
            return Err(MESSAGE_TOO_LARGE);
        }
        if header_len > STORED_HEADERS_MAX { Err(HEADERS_TOO_LARGE) } else { Ok(()) }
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

    /// Checks the expected-sequence headers. `last` is the last sequence of the whole stream.
    ///
    /// `is_written_by_batch` means that an earlier message of the same atomic batch has the
    /// expected subject. That message is not stored yet, so the stored sequence is outdated, and
    /// the expectation fails.
    pub(crate) fn check_sequences(
        &self,
        headers: &PublishHeaders<'_>,
        subject: &[u8],
        last: u64,
        is_written_by_batch: bool,
    ) -> Result<(), ApiError> {
        let wrong = |seq: u64| Err(ApiError::from(Cause::WrongLastSequence(seq)));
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
        // Only the stream itself may set `Nats-Stream-Source`, from which its sources resume.
        if headers.source.is_some() { Err(SOURCE_HEADER) } else { Ok(()) }
    }

    /// The sequence of the last message that matches `filter`, or 0 if there is none.
    pub(super) fn last_of(&self, filter: &[u8]) -> u64 {
        match self.condition {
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

    fn raises_ttl(&self, headers: &PublishHeaders<'_>) -> bool {
        matches!(headers.ttl.map(ttl), Some(Ok(Ttl::After(nanos))) if nanos < self.config.ttl_min())
    }

    /// Enforces the stream limits under `discard: new`.
    pub(super) fn check_discard_new(
        &self,
        subject: &[u8],
        size: u64,
        rolls_up: bool,
    ) -> Result<(), ApiError> {
        let config = &self.config;
        // Skip the lookups below if there is no limit to enforce. A key-value bucket has
        // `discard: new`, but usually no such limit.
        let has_limit =
            config.max_msgs >= 0 || config.max_bytes >= 0 || config.discard_new_per_subject;
        if config.discard == Discard::Old || !has_limit {
            return Ok(());
        }
        let full = config
            .subject_limit()
            .and_then(|max| self.messages.of_subject(subject).filter(|state| state.count >= max));
        if full.is_some() && config.discard_new_per_subject && !rolls_up {
            return Err(SUBJECT_MESSAGES_MAX);
        }
        // If the subject is at its limit (`full`), the new message evicts the subject's oldest
        // message, which frees capacity in the stream.
        let evicted = full.and_then(|_| blocking(|| self.messages.oldest_of(subject)));
        let freed = evicted.map(|(_, footprint)| self.messages.size_of(subject, footprint));
        self.check_totals(size, freed)
    }

    /// Enforces `max_msgs` and `max_bytes` under `discard: new`, for a message of `size` bytes.
    /// `evicted` is the size of the message that it displaces, if any.
    pub(super) fn check_totals(&self, size: u64, evicted: Option<u64>) -> Result<(), ApiError> {
        let config = &self.config;
        if config.discard == Discard::Old {
            return Ok(());
        }
        let freed = evicted.unwrap_or(0);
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
}

impl StreamConfig {
    /// `max_msgs_per_subject`, if it is a limit.
    pub(super) fn subject_limit(&self) -> Option<u64> {
        u64::try_from(self.max_msgs_per_subject).ok().filter(|max| *max > 0)
    }

    /// When a message that is stored at `time` expires.
    pub(crate) fn expiry_of(
        &self,
        time: WallTime,
        headers: &PublishHeaders<'_>,
        origin: Origin,
    ) -> Result<Expires, ApiError> {
        let requested = headers.ttl.map(ttl);
        // A message that was copied from another stream may have a TTL header although this stream
        // does not allow TTLs. As in nats-server, only `never` counts then.
        let is_lasting = matches!(requested, Some(Ok(Ttl::Never)));
        if origin != Origin::Publisher && !self.allow_msg_ttl && !is_lasting {
            return Ok(Expires::ByAge);
        }
        Ok(match requested.transpose()? {
            None => Expires::ByAge,
            Some(Ttl::Never) => Expires::Never,
            Some(Ttl::After(ttl)) => Expires::after(time, ttl.max(self.ttl_min())),
        })
    }

    /// The shortest TTL that a message can have. A message must outlive an earlier delete marker on
    /// its subject, unless it replaces the marker because the subject keeps only one message.
    const fn ttl_min(&self) -> Duration {
        let marker_ttl = span(self.subject_delete_marker_ttl);
        if self.max_msgs_per_subject == 1 { Duration::ZERO } else { marker_ttl }
    }
}
