//! Which messages a stream removes by itself: by limits, by age, by TTL and by interest.

use base::fields::Fields;
use storage::{Meta, Pending, blocking};

use super::Stream;
use super::config::{Discard, Retention};
use super::messages::{Incoming, MARKER, NEVER, message_size};
use super::table::Key;
use crate::core::Core;
use crate::limits::Demand;
use crate::time::SECOND;

/// The most that expiry may cost per turn, in subject visits.
const EXPIRY_VISITS_MAX: u64 = 32_000;
/// How long expiry waits for a disk read, in nanoseconds.
const EXPIRY_RETRY_INTERVAL: u64 = SECOND / 1000;
/// Acknowledged messages that are removed at once. More of them become a task.
const RELEASED_AT_ONCE_MAX: usize = 256;
/// The same for the small messages that a large one displaces.
const EVICTED_AT_ONCE_MAX: usize = 256;

impl Stream {
    /// Enforces the limits after a message was stored on `subject`.
    pub(crate) fn enforce(&mut self, core: &mut Core, subject: &[u8]) {
        while let Some(seq) = blocking(|| self.excess_of_subject(subject))
            && self.evict(core, seq)
        {}
        if self.config.discard == Discard::Old && self.is_over_limits(0, 0) {
            // An unfinished roll-up may still free enough capacity.
            let mut left = if self.tasks.is_running() { 0 } else { EVICTED_AT_ONCE_MAX };
            while self.is_over_limits(0, 0) {
                if left == 0 {
                    return self.enforce_limits(core, false);
                }
                left -= 1;
                if !self.evict(core, self.messages.first_seq()) {
                    break;
                }
            }
        }
    }

    /// Removes the oldest messages until `max_msgs` and `max_bytes` hold.
    pub(crate) fn enforce_totals(&mut self, core: &mut Core) {
        while self.is_over_limits(0, 0) && self.evict(core, self.messages.first_seq()) {}
    }

    /// The oldest message of a subject, if it exceeds `max_msgs_per_subject`.
    pub(super) fn excess_of_subject(&self, subject: &[u8]) -> Result<Option<u64>, Pending> {
        let max = u64::try_from(self.config.max_msgs_per_subject).ok().filter(|max| *max > 0);
        let Some(max) = max else { return Ok(None) };
        Ok(self.messages.subject(subject)?.filter(|state| state.count > max).map(|it| it.first))
    }

    /// Whether the stream would exceed `max_msgs` or `max_bytes` with these additions.
    pub(super) fn is_over_limits(&self, messages: u64, bytes: u64) -> bool {
        let (max_msgs, max_bytes) = (self.config.max_msgs, self.config.max_bytes);
        u64::try_from(max_msgs).is_ok_and(|max| self.messages.len() + messages > max)
            || u64::try_from(max_bytes).is_ok_and(|max| self.messages.bytes() + bytes > max)
    }

    /// Records when a new message expires.
    pub(super) fn index_expiry(&mut self, seq: u64, message: &Incoming<'_>) {
        if message.expires == NEVER {
            return;
        }
        // After a step back of the clock, a new message can have the earliest timestamp.
        let (time, _) = self.oldest.get_or_insert((message.time, seq));
        *time = message.time.min(*time);
        self.index_ttl(seq, message.expires);
    }

    pub(super) fn index_ttl(&mut self, seq: u64, expires: u64) {
        if expires != 0 && expires != NEVER {
            self.expiring.insert((expires, seq));
            if let Some(table) = self.table() {
                let mut value = Vec::new();
                Fields(&mut value).number(expires);
                table.put(&Key::Expiry(seq).encode(), &value);
            }
        }
    }

    pub(super) fn unindex_expiry(&mut self, expires: u64, seq: u64) {
        if expires != 0 && self.expiring.remove(&(expires, seq)) {
            self.delete_key(Key::Expiry(seq));
        }
    }

    /// Removes the messages whose TTL had expired by `time`, without delete markers.
    pub(crate) fn remove_expired_by(&mut self, core: &mut Core, time: u64) {
        while let Some((at, seq)) = self.expiring.first().copied().filter(|(at, _)| *at <= time) {
            self.take(core, seq);
            self.unindex_expiry(at, seq);
        }
    }

    /// The date on which a message expires next, at the earliest.
    pub(super) fn next_expiry(&self) -> u64 {
        let age = self.config.max_age.unsigned_abs();
        let by_age = self.oldest.filter(|_| age > 0).map(|(time, _)| time.saturating_add(age));
        let by_ttl = self.expiring.first().map(|(at, _)| *at);
        by_age.into_iter().chain(by_ttl).min().unwrap_or(u64::MAX)
    }

    /// Expires messages by `max_age` and by TTL. The timer fires again for what exceeds the budget.
    pub(crate) fn expire(&mut self, core: &mut Core) {
        if self.tasks.is_running() {
            // The stream's timer is deferred until its tasks have finished.
            return;
        }
        let visited_max = core.visited.get() + EXPIRY_VISITS_MAX;
        while core.visited.get() <= visited_max {
            match self.expire_one(core) {
                Ok(true) => core.charge(1),
                Ok(false) => break,
                Err(Pending) => {
                    self.expiry_resumes_at = core.now + EXPIRY_RETRY_INTERVAL;
                    break;
                }
            }
        }
        self.expire_ids(core.date());
    }

    /// Removes at most one expired message. Returns whether there may be more.
    pub(super) fn expire_one(&mut self, core: &mut Core) -> Result<bool, Pending> {
        let age = self.config.max_age.unsigned_abs();
        let is_old = |time: u64| age > 0 && time.saturating_add(age) <= core.date();
        if let Some((time, from)) = self.oldest.filter(|(time, _)| is_old(*time)) {
            match self.messages.next_from(from)? {
                None => self.oldest = None,
                // Exempt messages accumulate at the front, so they are skipped only once.
                Some(meta) if meta.expires == NEVER => self.oldest = Some((time, meta.seq + 1)),
                Some(meta) if is_old(meta.time) => {
                    self.remove_expired(core, &meta)?;
                    self.oldest = Some((time, meta.seq + 1));
                }
                // A message from the future may be removed before it expires, and those behind it
                // must then not wait for its date.
                Some(meta) => self.oldest = Some((meta.time.min(core.date()), meta.seq)),
            }
            return Ok(true);
        }
        let due = self.expiring.first().copied().filter(|(at, _)| *at <= core.date());
        let Some((at, seq)) = due else { return Ok(false) };
        if let Some(meta) = self.messages.get(seq)? {
            self.remove_expired(core, &meta)?;
        }
        self.unindex_expiry(at, seq);
        Ok(true)
    }

    /// Removes a message. If it was the last of its subject, a delete marker may replace it.
    fn remove_expired(&mut self, core: &mut Core, meta: &Meta) -> Result<(), Pending> {
        let needs_marker = self.config.subject_delete_marker_ttl > 0
            && meta.flags & MARKER == 0
            && self.messages.subject(&meta.subject)?.is_some_and(|state| state.count == 1);
        if self.take(core, meta.seq).is_some() && needs_marker {
            self.store_delete_marker(core, &meta.subject);
        }
        Ok(())
    }

    /// Expires the message ids that are outside the duplicate window at `now`.
    pub(crate) fn expire_ids(&mut self, now: u64) {
        let table = self.is_persisted.then_some(&*self.messages);
        self.ids.expire(table, now, self.config.duplicate_window.unsigned_abs());
    }

    fn store_delete_marker(&mut self, core: &mut Core, subject: &[u8]) {
        let seconds = self.config.subject_delete_marker_ttl.unsigned_abs() / SECOND;
        let headers = format!(
            "NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\nNats-TTL: {seconds}s\r\nNats-Rollup: sub\r\n\r\n"
        );
        let bytes = message_size(self.config.storage, subject.len(), headers.len(), headers.len());
        let Ok(mut admission) = self.admit(core, Demand { bytes, ids: 0 }) else { return };
        let message = Incoming {
            time: self.messages.next_time(core.date()),
            subject,
            header_len: u32::try_from(headers.len()).unwrap_or(u32::MAX),
            expires: core.date() + seconds * SECOND,
            is_marker: true,
            body: &[headers.as_bytes(), b"\r\n"].concat(),
        };
        self.put(core, message, &mut admission);
        self.enforce(core, subject);
    }

    /// Applies interest or work queue retention to messages that a consumer has acknowledged.
    pub(crate) fn release(&mut self, core: &mut Core, seqs: &[u64]) {
        if self.config.retention == Retention::Limits {
            return;
        }
        for (index, seq) in seqs.iter().enumerate() {
            match self.messages.get(*seq) {
                Ok(meta) if index < RELEASED_AT_ONCE_MAX => {
                    meta.inspect(|meta| self.release_one(core, meta));
                }
                Ok(_) | Err(Pending) => return self.release_later(core, &seqs[index..]),
            }
        }
    }

    /// Removes a message unless a consumer needs it.
    pub(super) fn release_one(&mut self, core: &mut Core, meta: &Meta) {
        let (is_needed, visits) = self
            .consumers
            .any_matching(&meta.subject, |consumer| consumer.needs(meta.seq, &meta.subject));
        core.charge(2 + visits);
        if !is_needed {
            self.take(core, meta.seq);
        }
    }
}
