//! Loads what an operation will read before it changes anything.
//!
//! A publish cannot be suspended half-way. It waits in the stream's backlog
//! until the reads that can be predicted are cached, so that a miss delays the stream and not the
//! shard. A read that was not predicted still succeeds, by blocking.

use base::subject;
use storage::{Health, Pending};

use super::Stream;
use super::config::Discard;
use super::headers::PublishHeaders;
use super::select::{Query, Selection};
use crate::core::Core;

impl Stream {
    /// Whether a publish must wait for a checkpoint to catch up.
    pub(crate) fn is_congested(&self, core: &Core) -> bool {
        matches!(core.health, Health::Congested) && self.messages.is_durable()
    }

    /// Loads what storing a message of `size` bytes with this header block will read.
    pub(crate) fn prefetch_publish(
        &self,
        core: &mut Core,
        subject: &[u8],
        block: &[u8],
        size: usize,
    ) -> Result<(), Pending> {
        let config = &self.config;
        if !self.messages.is_durable() {
            return Ok(());
        }
        let headers = has_lookups(block).then(|| PublishHeaders::of(block));
        if headers.is_some()
            || config.max_msgs_per_subject > 0
            || config.allow_msg_counter
            || config.republish.is_some()
        {
            let renamed = self.stored_subject(core, subject).ok().flatten();
            let subject = renamed.as_ref().map_or(subject, |renamed| renamed.as_bytes());
            let rolls_up = headers.as_ref().is_some_and(|it| it.rollup.or(it.schedule).is_some());
            self.prefetch_subject(core, subject, rolls_up)?;
        }
        if let Some(other) = headers.and_then(|it| it.last_subject.or(it.scheduler)) {
            self.messages.subject(other)?;
        }
        if config.discard == Discard::Old && self.is_over_limits(1, size as u64 + 64) {
            self.messages.next_from(self.messages.first_seq())?;
        }
        Ok(())
    }

    fn prefetch_subject(
        &self,
        core: &mut Core,
        subject: &[u8],
        rolls_up: bool,
    ) -> Result<(), Pending> {
        let Some(state) = self.messages.subject(subject)? else { return Ok(()) };
        let max = u64::try_from(self.config.max_msgs_per_subject).unwrap_or(u64::MAX);
        if rolls_up || (max > 0 && state.count >= max) {
            self.messages.get(state.first)?;
        }
        if self.config.allow_msg_counter {
            self.messages.read_body(state.last, &mut core.body)?;
        }
        Ok(())
    }

    /// Starts the scan for a publish that expects the last sequence of a wildcard. Returns whether
    /// the publish has to wait for it.
    pub(crate) fn resolve_condition(&mut self, core: &mut Core, block: &[u8]) -> bool {
        if self.tasks.condition.is_some() || !has_lookups(block) {
            return false;
        }
        let filter = PublishHeaders::of(block).last_subject.filter(|it| subject::has_wildcard(it));
        let Some(filter) = filter else { return false };
        match self.messages.recent_matching(filter) {
            Ok(Some(last)) => self.tasks.condition = Some((filter.into(), last)),
            Ok(None) | Err(Pending) => {
                self.find_last(core, filter, Selection::new(vec![filter.into()], Query::Last));
            }
        }
        self.tasks.is_running()
    }

    /// Loads what [`state`](Self::state) reports.
    pub(crate) fn prefetch_state(&self) -> Result<(), Pending> {
        let count = self.messages.subject_count();
        self.messages.first_time().and(count).map(drop)
    }
}

/// Whether a header block may refer to earlier messages of a subject.
fn has_lookups(block: &[u8]) -> bool {
    const NAMES: [&[u8]; 3] = [b"Nats-Expected-Last-Subject", b"Nats-Rollup", b"Nats-Schedule"];
    let mut lines = block.split(|byte| *byte == b'\n');
    lines.any(|line| NAMES.iter().any(|name| line.starts_with(name)))
}
