//! Which messages a stream removes by itself: by limits, by age, by TTL and by interest.
//!
//! `Expiry` knows when the next message expires, and arms the stream's timer. `Reaper` does the
//! removing: after a publish for the limits, on the timer for age and TTL, and after an
//! acknowledgement for interest and work queue retention. It removes a bounded number of messages
//! at once, and leaves the rest to the next timer or to a task.

use std::collections::BTreeSet;
use std::time::Duration;

use ringmesh_ring::{Time, WallTime};
use ringmesh_storage::{Meta, Pending};

use super::config::{Discard, Retention, StreamConfig};
use super::contents::{Contents, KEY_VISITS};
use super::log::MessageLog;
use super::messages::{Expires, Incoming, MARKER, message_size};
use super::table::Key;
use super::tasks::{Runner, Tasks};
use crate::codec::{self, InvalidState};
use crate::core::Core;
use crate::limits::Demand;
use crate::time::{span, stored_at};

/// The most that expiry may cost per turn, in subject visits: the unit in which a shard meters its
/// work.
const EXPIRY_VISITS_MAX: u64 = 32_000;
/// How long expiry waits for a disk read or a checkpoint.
const EXPIRY_RETRY_INTERVAL: Duration = Duration::from_millis(1);
/// How long expiry pauses in a read-only stream that has no memory for further removals.
const EXPIRY_PAUSE: Duration = Duration::from_secs(1);
/// The most acknowledged messages that are removed at once. A task removes the rest.
const RELEASED_AT_ONCE_MAX: usize = 256;
/// The most messages that one publish evicts at once, as when a large message displaces many small
/// ones. A task evicts the rest.
const EVICTED_AT_ONCE_MAX: usize = 256;

/// When the messages of a stream expire, by `max_age` or by their TTL.
pub(super) struct Expiry {
    /// The deadline and sequence of each message with a TTL.
    ttls: BTreeSet<(WallTime, u64)>,
    /// Where expiry by `max_age` continues: a time and a sequence. No message is due before that
    /// time plus `max_age`, and the search starts at that sequence. `None` if no message can expire
    /// by age.
    ///
    /// Both may be too low, which only costs a lookup: `expire_one` then corrects them.
    oldest: Option<(WallTime, u64)>,
    /// After expiry has found that it must wait for the disk, it pauses until then.
    resumes_at: Time,
}

impl Expiry {
    /// Expiry for a log whose TTLs are yet to be [loaded](Self::load).
    pub(super) fn new(log: &MessageLog) -> Self {
        let oldest = (!log.messages.is_empty()).then_some((WallTime::UNIX_EPOCH, 0));
        Self { ttls: BTreeSet::new(), oldest, resumes_at: Time::ZERO }
    }

    /// Adds a TTL from the table.
    pub(super) fn load(&mut self, seq: u64, value: &[u8]) -> Result<(), InvalidState> {
        self.ttls.insert((WallTime::from_unix_nanos(codec::decode(value)?), seq));
        Ok(())
    }

    /// Records when a new message expires.
    pub(super) fn index(&mut self, log: &MessageLog, seq: u64, message: &Incoming<'_>) {
        if message.expires == Expires::Never {
            return;
        }
        // After a step back of the clock, a new message can have the earliest timestamp.
        let (time, _) = self.oldest.get_or_insert((message.time, seq));
        *time = message.time.min(*time);
        self.index_ttl(log, seq, message.expires);
    }

    pub(super) fn index_ttl(&mut self, log: &MessageLog, seq: u64, expires: Expires) {
        if let Expires::At(date) = expires {
            self.ttls.insert((date, seq));
            if let Some(table) = log.table() {
                table.put(&Key::Expiry(seq).encode(), &codec::encode(&date.unix_nanos()));
            }
        }
    }

    pub(super) fn unindex(&mut self, log: &MessageLog, expires: Expires, seq: u64) {
        if let Expires::At(date) = expires
            && self.ttls.remove(&(date, seq))
        {
            log.messages.spend_work(KEY_VISITS);
            log.delete_key(Key::Expiry(seq));
        }
    }

    /// Like [`unindex`](Self::unindex), for a message of a file stream that was removed without
    /// being read. Its expiry date, if it has a TTL, comes from the table.
    pub(super) fn unindex_unread(&mut self, log: &MessageLog, seq: u64) {
        if !self.ttls.is_empty()
            && let Some(value) = log.messages.value(&Key::Expiry(seq).encode())
            && let Ok(nanos) = codec::decode(&value)
        {
            self.unindex(log, Expires::At(WallTime::from_unix_nanos(nanos)), seq);
        }
    }

    /// Forgets all messages. Returns the deadline and sequence of the messages with a TTL, whose
    /// keys the caller must delete from the table.
    pub(super) fn clear(&mut self) -> BTreeSet<(WallTime, u64)> {
        self.oldest = None;
        std::mem::take(&mut self.ttls)
    }

    /// Arms the stream's timer for the next expiry.
    pub(super) fn arm(&self, core: &mut Core, log: &mut MessageLog) {
        if self.resumes_at > core.now {
            log.arm(core, self.resumes_at);
        } else if let Some(date) = self.next_date(&log.config) {
            log.arm_date(core, date);
        }
    }

    /// The date on which a message expires next, at the earliest.
    fn next_date(&self, config: &StreamConfig) -> Option<WallTime> {
        let age = span(config.max_age);
        let by_age = match self.oldest {
            Some((time, _)) if !age.is_zero() => Some(time + age),
            _ => None,
        };
        let by_ttl = self.ttls.first().map(|(at, _)| *at);
        by_age.into_iter().chain(by_ttl).min()
    }

    /// The deadline and sequence of the first message whose TTL has expired by `date`.
    fn first_due(&self, date: WallTime) -> Option<(WallTime, u64)> {
        self.ttls.first().copied().filter(|(at, _)| *at <= date)
    }
}

impl MessageLog {
    /// Whether a message has expired by `date`, and is left only because a read-only stream has no
    /// memory for its removal.
    pub(crate) fn is_overdue(&self, meta: &Meta, date: WallTime) -> bool {
        let age = span(self.config.max_age);
        let is_old = || !age.is_zero() && stored_at(meta) + age <= date;
        self.is_read_only
            && match Expires::of(meta) {
                Expires::ByAge => is_old(),
                Expires::At(at) => at <= date || is_old(),
                Expires::Never => false,
            }
    }
}

/// The oldest message of a subject, if it exceeds `max_msgs_per_subject`.
pub(super) fn excess_of_subject(log: &MessageLog, subject: &[u8]) -> Result<Option<u64>, Pending> {
    let Some(max) = log.config.subject_limit() else { return Ok(None) };
    Ok(log.messages.subject(subject)?.filter(|state| state.count > max).map(|state| state.first))
}

/// Whether the stream would exceed `max_msgs` or `max_bytes` after adding `messages` and `bytes`. A
/// negative limit means no limit.
pub(super) fn is_over_limits(log: &MessageLog, messages: u64, bytes: u64) -> bool {
    let (max_msgs, max_bytes) = (log.config.max_msgs, log.config.max_bytes);
    u64::try_from(max_msgs).is_ok_and(|max| log.messages.len() + messages > max)
        || u64::try_from(max_bytes).is_ok_and(|max| log.messages.bytes() + bytes > max)
}

/// Applies a stream's retention to its contents. What is too much for one turn becomes a task.
pub(crate) struct Reaper<'a> {
    contents: Contents<'a>,
    tasks: &'a mut Tasks,
}

impl<'a> Reaper<'a> {
    pub(super) const fn new(contents: Contents<'a>, tasks: &'a mut Tasks) -> Self {
        Self { contents, tasks }
    }

    const fn runner(&mut self) -> Runner<'_> {
        Runner::new(self.contents.reborrow(), self.tasks)
    }

    /// Enforces the limits after a message was stored on `subject`.
    pub(crate) fn enforce(&mut self, core: &mut Core, subject: &[u8]) {
        if let Some(max) = self.contents.log.config.subject_limit() {
            let last_removed_at = self.contents.log.commits.last_removed_at;
            // Evict the subject's oldest messages until it is within the limit. `state.count - 1`
            // is the count after the eviction, so the usual case of one excess message ends the
            // loop without a second lookup.
            while let Some(state) = self.contents.log.messages.of_subject(subject)
                && state.count > max
                && self.contents.evict_oldest(core, subject, state.first)
                && state.count - 1 > max
            {}
            // Otherwise the gets of all other keys would wait for the commit of this put.
            self.contents.log.commits.last_removed_at = last_removed_at;
        }
        if self.contents.log.config.discard == Discard::Old
            && is_over_limits(self.contents.log, 0, 0)
        {
            // If a task is running, evict nothing yet. It may be a roll-up that frees enough room.
            let mut left = if self.tasks.is_running() { 0 } else { EVICTED_AT_ONCE_MAX };
            while is_over_limits(self.contents.log, 0, 0) {
                if left == 0 {
                    return self.runner().enforce_limits(core, false);
                }
                left -= 1;
                if !self.contents.evict(core, self.contents.log.messages.first_seq()) {
                    break;
                }
            }
        }
    }

    /// Removes the oldest messages until `max_msgs` and `max_bytes` hold. A restore uses this.
    /// Unlike `enforce`, it ignores the discard policy and leaves nothing to a task.
    pub(crate) fn enforce_totals(&mut self, core: &mut Core) {
        while is_over_limits(self.contents.log, 0, 0)
            && self.contents.evict(core, self.contents.log.messages.first_seq())
        {}
    }

    /// Removes the messages whose TTL had expired by `time`, without delete markers.
    pub(crate) fn remove_expired_by(&mut self, core: &mut Core, time: WallTime) {
        while let Some((at, seq)) = self.contents.expiry.first_due(time) {
            self.contents.take(core, seq);
            self.contents.expiry.unindex(self.contents.log, Expires::At(at), seq);
        }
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
                Ok(true) => core.spend_work(1),
                Ok(false) => break,
                Err(Pending { .. }) => {
                    self.contents.expiry.resumes_at = core.now + EXPIRY_RETRY_INTERVAL;
                    break;
                }
            }
        }
        while self.contents.expire_ids(core) && core.visited.get() <= visited_max {}
    }

    /// Removes at most one expired message. Returns whether there may be more.
    pub(super) fn expire_one(&mut self, core: &mut Core) -> Result<bool, Pending> {
        if self
            .contents
            .expiry
            .next_date(&self.contents.log.config)
            .is_none_or(|at| at > core.date())
        {
            return Ok(false);
        }
        if !self.contents.may_remove()? {
            self.contents.expiry.resumes_at = core.now + EXPIRY_PAUSE;
            return Ok(false);
        }
        let age = span(self.contents.log.config.max_age);
        let is_old = |time: WallTime| !age.is_zero() && time + age <= core.date();
        if let Some((time, from)) = self.contents.expiry.oldest.filter(|(time, _)| is_old(*time)) {
            self.contents.expiry.oldest = match self.contents.log.messages.next_from(from)? {
                None => None,
                // Move the bound past a message that never expires. Such messages collect at the
                // front of the stream, and would otherwise be visited every time.
                Some(meta) if Expires::of(&meta) == Expires::Never => Some((time, meta.seq + 1)),
                Some(meta) if is_old(stored_at(&meta)) => {
                    self.remove_expired(core, &meta)?;
                    Some((time, meta.seq + 1))
                }
                // The oldest message is not due yet, so wait for it, but for no longer than
                // `max_age`. Say the clock was a year ahead when the message was stored. If the
                // message is then deleted, the messages behind it must not wait for that year.
                Some(meta) => Some((stored_at(&meta).min(core.date()), meta.seq)),
            };
            return Ok(true);
        }
        let Some((at, seq)) = self.contents.expiry.first_due(core.date()) else { return Ok(false) };
        if let Some(meta) = self.contents.log.messages.get(seq)? {
            self.remove_expired(core, &meta)?;
        }
        self.contents.expiry.unindex(self.contents.log, Expires::At(at), seq);
        Ok(true)
    }

    /// Removes a message. If it was the last of its subject, a delete marker may replace it.
    fn remove_expired(&mut self, core: &mut Core, meta: &Meta) -> Result<(), Pending> {
        // An expired marker gets no marker of its own, or its subject would never disappear.
        let needs_marker = self.contents.log.config.subject_delete_marker_ttl > 0
            && meta.flags & MARKER == 0
            && self
                .contents
                .log
                .messages
                .subject(&meta.subject)?
                .is_some_and(|state| state.count == 1);
        if self.contents.take(core, meta.seq).is_some() && needs_marker {
            self.store_delete_marker(core, &meta.subject);
        }
        Ok(())
    }

    fn store_delete_marker(&mut self, core: &mut Core, subject: &[u8]) {
        let log = &*self.contents.log;
        let seconds = span(log.config.subject_delete_marker_ttl).as_secs();
        let headers = format!(
            "NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\nNats-TTL: {seconds}s\r\nNats-Rollup: sub\r\n\r\n"
        );
        let bytes = message_size(log.config.storage, subject.len(), headers.len(), headers.len());
        // If the disk or the storage limits leave no room for the marker, the subject goes without
        // one. The markers of 10,000 expired keys would take the whole margin of a full disk.
        if core.margin.is_tight_for(log)
            || (log.messages.is_durable() && bytes > core.message_bytes_max)
        {
            return;
        }
        let Ok(mut admission) = log.admit(core, Demand { bytes, ids: 0 }) else {
            return;
        };
        let message = Incoming {
            time: log.messages.next_time(core.date()),
            subject,
            header_len: u32::try_from(headers.len()).unwrap_or(u32::MAX),
            expires: Expires::after(core.date(), Duration::from_secs(seconds)),
            is_marker: true,
            body: &[headers.as_bytes(), b"\r\n"].concat().into(),
        };
        self.contents.put(core, message, &mut admission);
        self.enforce(core, subject);
    }

    /// Applies interest or work queue retention to messages that a consumer has acknowledged.
    pub(crate) fn release(&mut self, core: &mut Core, seqs: &[u64]) {
        if self.contents.log.config.retention == Retention::Limits {
            return;
        }
        for (index, seq) in seqs.iter().enumerate() {
            match self.contents.may_remove().and_then(|_| self.contents.log.messages.get(*seq)) {
                Ok(meta) if index < RELEASED_AT_ONCE_MAX => {
                    meta.inspect(|meta| self.contents.release_one(core, meta));
                }
                // Enough messages have been handled at once, or this one must wait for the disk.
                Ok(_) | Err(Pending { .. }) => {
                    return self.runner().release_later(core, &seqs[index..]);
                }
            }
        }
    }
}
