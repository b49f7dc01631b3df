//! The reads of a partition's messages, subject index and table.
//!
//! Reads never block. On a cache miss they start the I/O and return [`Pending`], and the caller
//! repeats the read when the store reports the partition as ready. Reads see uncommitted changes.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use super::Partition;
use crate::types::{Footprint, Lost, Meta, Pending, Scan, SubjectState, Totals, Visit};

impl Partition {
    /// The partition's counters. They need no I/O.
    #[inline]
    pub fn totals(&self) -> Totals {
        self.state().messages.totals()
    }

    /// The message with this sequence.
    pub fn get(&self, seq: u64) -> Result<Option<Meta>, Pending> {
        self.state().messages.get(seq)
    }

    /// The first message at or after `seq`.
    pub fn next_from(&self, seq: u64) -> Result<Option<Meta>, Pending> {
        self.state().messages.next_from(seq)
    }

    /// The last message at or before `from` whose subject `matches` accepts, if it is near.
    ///
    /// The search gives up after about `limit` messages, of which those with long subjects count
    /// as several. Once it has examined 32, it also gives up at a batch that is not cached.
    pub fn find_back(
        &self,
        from: u64,
        limit: usize,
        matches: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Option<u64>, Pending> {
        self.state().messages.find_back(from, limit, matches)
    }

    /// The first live sequence at or after `seq`.
    pub fn next_seq(&self, seq: u64) -> Result<Option<u64>, Pending> {
        self.state().messages.next_seq(seq)
    }

    /// Whether the message exists.
    pub fn contains(&self, seq: u64) -> Result<bool, Pending> {
        self.state().messages.contains(seq)
    }

    /// The number of messages at or after `seq`.
    pub fn count_from(&self, seq: u64) -> Result<u64, Pending> {
        self.state().messages.count_from(seq)
    }

    /// The sequence of the `n`-th newest message, counting from 1.
    pub fn nth_newest(&self, n: u64) -> Result<Option<u64>, Pending> {
        self.state().messages.nth_newest(n)
    }

    /// The sequence of the first message at or after `time`, or `last_seq + 1` if there is none.
    pub fn first_at(&self, time: u64) -> Result<u64, Pending> {
        self.state().messages.first_at(time)
    }

    /// Replaces `out` with the body. Returns false if the message is absent or lost.
    pub fn read_body(&self, seq: u64, out: &mut Vec<u8>) -> Result<bool, Pending> {
        self.state().messages.read_body(seq, out)
    }

    /// Like [`read_body`](Self::read_body), for a long body that the caller wants to keep. It stays
    /// in the buffer that it was read into, unless that buffer holds much else. So the result keeps
    /// at most a seventh more than its length in memory.
    pub fn share_body(&self, seq: u64) -> Result<Option<Bytes>, Pending> {
        self.state().messages.share_body(seq)
    }

    /// Whether the disk read that `pending` waits for is still in flight. If so, the partition
    /// becomes ready again when it ends, and the retry can wait until then.
    pub fn is_loading(&self, pending: Pending) -> bool {
        self.state()
            .messages
            .as_durable()
            .is_some_and(|durable| durable.segments.is_loading(pending))
    }

    /// Finds the first message at or after `from` for whose sequence and subject `matches` returns
    /// true. It examines at most `limit` messages.
    pub fn scan(
        &self,
        from: u64,
        limit: usize,
        matches: &mut dyn FnMut(u64, &[u8]) -> bool,
    ) -> Scan {
        self.state().messages.scan(from, limit, matches)
    }

    /// The state of a subject that has messages.
    pub fn subject(&self, subject: &[u8]) -> Result<Option<SubjectState>, Pending> {
        self.state().messages.subject(subject)
    }

    /// The sequence of a subject's oldest message, and its footprint: the body's length and whether
    /// it has headers.
    ///
    /// With [`Settings::has_random_reads`](super::Settings::has_random_reads), the subject index
    /// has the footprints of subjects with up to 64 messages. Otherwise the message is read.
    pub fn oldest_of(&self, subject: &[u8]) -> Result<Option<(u64, Footprint)>, Pending> {
        self.state().messages.oldest_of(subject)
    }

    /// The number of subjects that have messages.
    pub fn subject_count(&self) -> Result<u64, Pending> {
        self.state().messages.subject_count()
    }

    /// The subject's first sequence at or after `seq`.
    pub fn subject_next(&self, subject: &[u8], seq: u64) -> Result<Option<u64>, Pending> {
        self.state().messages.subject_next(subject, seq)
    }

    /// The subject's last sequence at or before `seq`.
    pub fn subject_prev(&self, subject: &[u8], seq: u64) -> Result<Option<u64>, Pending> {
        self.state().messages.subject_prev(subject, seq)
    }

    /// The number of the subject's messages at or after `seq`.
    pub fn subject_count_from(&self, subject: &[u8], seq: u64) -> Result<u64, Pending> {
        self.state().messages.subject_count_from(subject, seq)
    }

    /// Visits subjects in byte order. It may return `Pending` after it has visited some subjects.
    pub fn subjects(
        &self,
        from: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], SubjectState) -> Visit,
    ) -> Result<(), Pending> {
        self.state().messages.subjects(from, visit)
    }

    /// Whether reads by subject are pending because the subject index is being repaired. That takes
    /// time in proportion to the partition's size.
    pub fn is_rebuilding_index(&self) -> bool {
        self.state().messages.as_durable().is_some_and(|durable| durable.subjects.is_rebuilding())
    }

    /// The ranges dropped because of corruption, in order. They persist until repaired or cleared.
    pub fn lost(&self) -> Vec<Lost> {
        self.state().messages.lost()
    }

    /// A copy of the table's value for `key`.
    pub fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.state().table.value(key).map(<[u8]>::to_vec)
    }

    /// Visits the keys with this prefix, and their values, in byte order.
    pub fn for_each(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8])) {
        self.state().table.for_each(prefix, visit);
    }

    /// Copies of at most `limit` entries whose keys have this prefix and sort after `after`.
    #[must_use]
    pub fn values_after(
        &self,
        prefix: &[u8],
        after: &[u8],
        limit: usize,
    ) -> Vec<(Vec<u8>, Vec<u8>)> {
        let table = self.state().table.copy(&self.state().signals);
        let entries = table.after(prefix, after).take(limit);
        entries.map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
    }

    /// Visits the keys that have this prefix and sort after `after`, and their values, until
    /// `visit` breaks. Unlike other callbacks, `visit` may use the partition. It is shown the table
    /// as it was before the call.
    pub fn visit_after<B>(
        &self,
        prefix: &[u8],
        after: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        let table = self.state().table.copy(&self.state().signals);
        table.after(prefix, after).try_for_each(|(key, value)| visit(key, value))
    }

    /// From now on, `take_changed_keys` reports changes to the keys with this prefix.
    pub fn watch(&self, prefix: &[u8]) {
        self.state_mut().table.watch(prefix);
    }

    /// The watched keys that have changed since the last call, in byte order. Only changes by a
    /// replicated log entry (`apply`), a snapshot or a rollback count.
    pub fn take_changed_keys(&self) -> Vec<Box<[u8]>> {
        self.state_mut().table.take_changed_keys()
    }
}
