//! What becomes of a stream or consumer that cannot be imported.
//!
//! nats-server starts without a stream or consumer whose definition it cannot load, and leaves the
//! files where they are. An operator may not have known of such leftovers for years, so they cause
//! only a warning. But a definition that only Ringmesh rejects is a loss, and needs consent.
//!
//! Intact definitions count as leftovers only in the cases below, which nats-server writes and
//! then rejects itself. Any other rejection may be by a rule that the operator's version
//! lacks, and the files do not say which version that is.

use ringmesh_base::subject::{Filter, SubjectError};

use super::{Error, Progress, Result};
use crate::consumer::config::ConsumerConfig;
use crate::error::{ApiError, DELIVER_CYCLE, DELIVER_INVALID};
use crate::stream::config::StreamConfig;

/// Turns an error that concerns only one stream or consumer into a report, and returns `None`.
pub(super) fn skip<T>(result: Result<T>, report: &mut dyn FnMut(Progress)) -> Result<Option<T>> {
    match result {
        Err(Error::Corrupt(path, reason)) => report(Progress::Warning(format!(
            "skipped the stream or consumer of {}, which nats-server does not load either: {reason}",
            path.display()
        ))),
        Err(error @ Error::Unsupported(..)) => report(Progress::Loss(error.to_string())),
        other => return other.map(Some),
    }
    Ok(None)
}

/// Whether nats-server has written a stream definition that it does not load.
pub(super) fn is_dead_stream(config: &StreamConfig) -> bool {
    // Sealing sets `discard: new`, which these two features forbid.
    let is_missealed = config.sealed && (config.allow_msg_schedules || config.allow_msg_counter);
    // An update turns an empty destination into `>` after it has checked for a cycle.
    let has_cycle = !config.subjects.is_empty()
        && config.republish.as_ref().is_some_and(|rule| rule.dest == ">");
    // An update does not check the filter of a new source.
    let has_malformed_filter = config.sources.iter().any(|source| {
        let filter = source.filter_subject.as_bytes();
        filter.iter().any(u8::is_ascii_whitespace)
            || Filter::parse(filter) == Err(SubjectError::Token)
    });
    // Delete markers enable TTLs after the check that a counter stream has none.
    let has_counter_ttls = config.allow_msg_counter && config.allow_msg_ttl;
    is_missealed || has_counter_ttls || has_cycle || has_malformed_filter
}

/// Whether nats-server does not load a consumer that we reject with `error`, because its deliver
/// subject is reserved, or an update of its stream has captured that subject or has lowered the
/// `consumer_limits`.
pub(super) fn is_dead_consumer(
    config: &ConsumerConfig,
    stream: &StreamConfig,
    error: &ApiError,
) -> bool {
    let limits = &stream.consumer_limits;
    *error == DELIVER_CYCLE
        || *error == DELIVER_INVALID
        || (1..config.max_ack_pending).contains(&limits.max_ack_pending)
        || (1..config.inactive_threshold).contains(&limits.inactive_threshold)
}
