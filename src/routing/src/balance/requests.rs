//! The requests of one account that await a response, by reply subject.
//!
//! The balancer records a request here when it gives the request to a member. A later message to
//! the reply subject removes the record. A periodic *sweep* finds the requests that were never
//! answered.
//!
//! Every published message could be a response, and hashing every subject would be costly. So the
//! table also keeps the *shapes* of its reply subjects, a bit mask of their lengths and first
//! bytes, which rules out most messages at once.

use hashbrown::HashTable;
use ringmesh_ring::Time;

use super::ReplyKey;

/// The most records per account. Further requests go to a random member.
pub(super) const RECORDS_MAX: usize = 1 << 16;

/// A request that was given to a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record {
    /// The hash of the reply subject.
    pub(super) hash: u64,
    pub(super) sent_at: Time,
    /// The request's number among the requests of its member.
    pub(super) number: u64,
    /// The member's slot in the balancer.
    pub(super) member: u32,
    pub(super) state: RequestStatus,
    /// The member had not yet answered its previous request, so this request's latency may include
    /// time in the member's queue. Such a latency must not raise the service's usual latency.
    pub(super) may_have_queued: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestStatus {
    Waiting,
    /// The request has been counted as unanswered.
    Overdue,
    /// Several pending requests have the same reply subject, so a response cannot be attributed.
    /// The record stays only to keep that subject from being tracked.
    Shared,
}

#[derive(Default)]
pub(super) struct Requests {
    records: HashTable<Record>,
    /// The union of the [`shape`]s of the reply subjects since the table was last empty.
    shapes: u64,
    activity: Activity,
    /// Until this time, the router checks for each request that its response will pass through this
    /// shard.
    ///
    /// A member on another shard or server has seemed stuck, but its responses may just go straight
    /// to an inbox elsewhere. See [`Balancer::is_in_doubt`](super::Balancer::is_in_doubt).
    pub(super) doubts_until: Time,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Activity {
    /// No sweep is scheduled.
    #[default]
    Idle,
    /// Nothing was recorded since the last sweep.
    Swept,
    Recording,
}

/// A mask with one bit for a subject's length and one for its first byte. The inboxes of a client
/// library all have the same length and first byte, so they set few bits.
#[inline]
pub(super) fn shape(subject: &[u8]) -> u64 {
    let first = subject.first().copied().unwrap_or_default();
    1 << (subject.len() % 32) | 1 << (32 + first % 32)
}

impl Requests {
    #[inline]
    pub(super) const fn has_shape(&self, shape: u64) -> bool {
        self.shapes & shape == shape
    }

    pub(super) fn is_full(&self) -> bool {
        self.records.len() >= RECORDS_MAX
    }

    /// Whether the table is more than half full, so that a sweep drops overdue requests early.
    pub(super) fn is_crowded(&self) -> bool {
        self.records.len() > RECORDS_MAX / 2
    }

    #[inline]
    pub(super) fn find_mut(&mut self, reply: ReplyKey) -> impl Iterator<Item = &mut Record> {
        self.records.iter_hash_mut(reply.hash).filter(move |record| record.hash == reply.hash)
    }

    /// Adds a record. Returns whether the caller must schedule a sweep.
    #[inline]
    pub(super) fn insert(&mut self, reply: ReplyKey, record: Record) -> bool {
        self.records.insert_unique(record.hash, record, |record| record.hash);
        self.shapes |= reply.shape;
        std::mem::replace(&mut self.activity, Activity::Recording) == Activity::Idle
    }

    /// Removes a record that a message to `subject` completes.
    #[inline]
    pub(super) fn take(&mut self, subject: ReplyKey) -> Option<Record> {
        if !self.has_shape(subject.shape) {
            return None;
        }
        let is_match =
            |record: &Record| record.hash == subject.hash && record.state != RequestStatus::Shared;
        let (record, _) = self.records.find_entry(subject.hash, is_match).ok()?.remove();
        if self.records.is_empty() {
            self.shapes = 0;
        }
        Some(record)
    }

    /// Drops the records that `keep` rejects. Returns whether another sweep must follow.
    pub(super) fn sweep(&mut self, keep: impl FnMut(&mut Record) -> bool) -> bool {
        self.records.retain(keep);
        // Sweeps stop once the table is empty and nothing was recorded for a whole interval.
        if self.records.is_empty() && self.activity == Activity::Swept {
            // Small tables are kept, so that occasional requests do not allocate.
            if self.records.capacity() > CAPACITY_KEPT {
                self.records = HashTable::new();
            }
            self.shapes = 0;
            self.activity = Activity::Idle;
            return false;
        }
        self.activity = Activity::Swept;
        true
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.records.len()
    }
}

const CAPACITY_KEPT: usize = 256;
