//! Loads the data that a publish will read, before the publish changes anything.
//!
//! Storing a message can need older data. With `max_msgs_per_subject`, for example, the stream must
//! look up the subject and remove its oldest message. A publish cannot be suspended half-way, so a
//! cache miss at that point would block the whole shard. The publish therefore waits in the
//! stream's backlog until the reads that can be predicted are cached. A read that was not predicted
//! still succeeds, by blocking.
//!
//! These functions read only to fill the cache. `Err(Pending)` means that a disk read has started,
//! and that the caller must try again when it has completed.

use ringmesh_storage::Pending;

use super::config::Discard;
use super::headers::PublishHeaders;
use super::log::MessageLog;
use super::messages::Messages;
use super::publish::Intake;
use super::retention::is_over_limits;
use crate::core::Core;

/// Loads what storing a message of `size` bytes with this header block will read.
pub(crate) fn prefetch_publish(
    core: &mut Core,
    log: &MessageLog,
    intake: &Intake,
    subject: &[u8],
    block: &[u8],
    size: usize,
) -> Result<(), Pending> {
    let config = &log.config;
    if !log.messages.is_durable() {
        return Ok(());
    }
    let headers = has_lookups(block).then(|| PublishHeaders::of(block));
    // Each of these makes the publish look up its own subject. A `republish` needs the subject's
    // last sequence, for the header `Nats-Last-Sequence`.
    if headers.is_some()
        || config.max_msgs_per_subject > 0
        || config.allow_msg_counter
        || config.republish.is_some()
    {
        // Apply the stream's subject transform. If that fails, the publish will report the error.
        let renamed = intake.stored_subject(core, subject).ok().flatten();
        let subject = renamed.as_ref().map_or(subject, |renamed| renamed.as_bytes());
        // A new schedule replaces the previous message of its subject, as a rollup does.
        let rolls_up =
            headers.as_ref().is_some_and(|headers| headers.rollup.or(headers.schedule).is_some());
        prefetch_subject(core, log, subject, rolls_up)?;
    }
    // `Nats-Expected-Last-Subject-Sequence-Subject` and `Nats-Scheduler` name a second subject,
    // whose state the publish looks up too.
    if let Some(other) = headers.and_then(|headers| headers.last_subject.or(headers.scheduler)) {
        log.messages.subject(other)?;
    }
    // A full stream will remove its first message to make room. The 64 bytes are an allowance for
    // the overhead that each message adds to the stream's size.
    if config.discard == Discard::Old && is_over_limits(log, 1, size as u64 + 64) {
        log.messages.next_from(log.messages.first_seq())?;
    }
    Ok(())
}

/// Loads a subject's state, its oldest message if the publish will remove that message, and its
/// last message if the stream has counters. With `rolls_up`, the publish replaces the subject's
/// messages.
fn prefetch_subject(
    core: &mut Core,
    log: &MessageLog,
    subject: &[u8],
    rolls_up: bool,
) -> Result<(), Pending> {
    let Some(state) = log.messages.subject(subject)? else { return Ok(()) };
    if rolls_up {
        log.messages.get(state.first)?;
    } else if log.config.subject_limit().is_some_and(|max| state.count >= max) {
        log.messages.oldest_of(subject)?;
    }
    if log.config.allow_msg_counter {
        log.messages.read_body(state.last, core.body.buffer())?;
    }
    Ok(())
}

impl Messages {
    /// Loads what the state in `STREAM.INFO` reports.
    pub(crate) fn prefetch_state(&self) -> Result<(), Pending> {
        // No `?` here, so that both disk reads start before this returns `Pending`.
        // A rebuild can take minutes, for which the stream's other messages must not wait.
        let count = if self.is_rebuilding_index() { Ok(0) } else { self.subject_count() };
        self.first_time().and(count).map(drop)
    }
}

/// Whether a header block may refer to earlier messages of a subject.
pub(super) fn has_lookups(block: &[u8]) -> bool {
    const NAMES: [&[u8]; 3] = [b"Nats-Expected-Last-Subject", b"Nats-Rollup", b"Nats-Schedule"];
    let mut lines = block.split(|byte| *byte == b'\n');
    lines.any(|line| NAMES.iter().any(|name| line.starts_with(name)))
}
