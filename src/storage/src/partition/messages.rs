//! One interface to a partition's messages and subject index, which forwards each call to the
//! implementation in memory (`Volatile`) or on disk (`Durable`).
//!
//! A leader makes changes before they commit, so removals take an `undo` argument: the change's id
//! if the change may have to be rolled back, and otherwise `None`. Only `Volatile` keeps undo
//! records; `Durable` rolls back by returning to its last checkpoint.
//!
//! A read returns `Pending` while its data is being loaded from disk.

use std::ops::Bound;

use bytes::Bytes;

use super::durable::Durable;
use super::signals::Signals;
use super::volatile::Volatile;
use super::{ChangeId, Settings};
use crate::types::{Footprint, Lost, Message, Meta, Pending, Scan, SubjectState, Totals, Visit};

/// The read methods are documented on [`Partition`](super::Partition).
#[derive(Debug)]
pub(super) enum Messages {
    Volatile(Box<Volatile>),
    Durable(Box<Durable>),
}

impl Messages {
    #[inline]
    pub(super) fn is_durable(&self) -> bool {
        matches!(self, Self::Durable(_))
    }

    #[inline]
    pub(super) fn as_durable(&self) -> Option<&Durable> {
        match self {
            Self::Volatile(_) => None,
            Self::Durable(durable) => Some(durable),
        }
    }

    pub(super) fn durable(&self) -> &Durable {
        self.as_durable().expect("a durable partition")
    }

    pub(super) fn durable_mut(&mut self) -> &mut Durable {
        let Self::Durable(durable) = self else { panic!("a durable partition") };
        durable
    }

    /// Includes a durable partition in the next checkpoint.
    #[inline]
    pub(super) fn mark_changed(&self) {
        if let Self::Durable(durable) = self {
            durable.log.mark_changed();
        }
    }

    #[inline]
    pub(super) fn totals(&self) -> Totals {
        match self {
            Self::Volatile(volatile) => volatile.live.totals,
            Self::Durable(durable) => durable.segments.totals(),
        }
    }

    pub(super) fn get(&self, seq: u64) -> Result<Option<Meta>, Pending> {
        match self {
            Self::Volatile(volatile) => {
                Ok(volatile.live.chunks.get(seq).map(|slot| volatile.live.meta((seq, slot))))
            }
            Self::Durable(durable) => durable.segments.get(seq),
        }
    }

    pub(super) fn next_from(&self, seq: u64) -> Result<Option<Meta>, Pending> {
        match self {
            Self::Volatile(volatile) => {
                Ok(volatile.live.chunks.next(seq).map(|found| volatile.live.meta(found)))
            }
            Self::Durable(durable) => durable.segments.next_from(seq),
        }
    }

    pub(super) fn find_back(
        &self,
        from: u64,
        limit: usize,
        matches: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Option<u64>, Pending> {
        match self {
            Self::Volatile(volatile) => Ok(volatile.live.find_back(from, limit, matches)),
            Self::Durable(durable) => durable.segments.find_back(from, limit, matches),
        }
    }

    pub(super) fn next_seq(&self, seq: u64) -> Result<Option<u64>, Pending> {
        match self {
            Self::Volatile(volatile) => Ok(volatile.live.chunks.next(seq).map(|(seq, _)| seq)),
            Self::Durable(durable) => durable.segments.next_seq(seq),
        }
    }

    /// A sequence up to which there is no gap after `seq`, which must be live. It is found in
    /// constant time, so it need not be the highest such sequence.
    pub(super) fn dense_until(&self, seq: u64) -> u64 {
        match self {
            Self::Volatile(volatile) => volatile.live.chunks.dense_until(seq),
            Self::Durable(durable) => durable.segments.dense_until(seq),
        }
    }

    pub(super) fn contains(&self, seq: u64) -> Result<bool, Pending> {
        match self {
            Self::Volatile(volatile) => Ok(volatile.live.chunks.get(seq).is_some()),
            Self::Durable(durable) => durable.segments.contains(seq),
        }
    }

    pub(super) fn count_from(&self, seq: u64) -> Result<u64, Pending> {
        match self {
            Self::Volatile(volatile) => Ok(volatile.live.count_from(seq)),
            Self::Durable(durable) => durable.segments.count_from(seq),
        }
    }

    pub(super) fn nth_newest(&self, n: u64) -> Result<Option<u64>, Pending> {
        if !(1..=self.totals().messages).contains(&n) {
            return Ok(None);
        }
        match self {
            Self::Volatile(volatile) => Ok(volatile.live.chunks.nth_newest(n)),
            Self::Durable(durable) => durable.segments.nth_newest(n - 1),
        }
    }

    pub(super) fn first_at(&self, time: u64) -> Result<u64, Pending> {
        match self {
            Self::Volatile(volatile) => Ok(volatile.live.first_at(time)),
            Self::Durable(durable) => durable.segments.first_at(time),
        }
    }

    pub(super) fn read_body(&self, seq: u64, out: &mut Vec<u8>) -> Result<bool, Pending> {
        out.clear();
        match self {
            Self::Volatile(volatile) => Ok(volatile
                .live
                .chunks
                .get(seq)
                .map(|slot| out.extend_from_slice(&slot.body))
                .is_some()),
            Self::Durable(durable) => durable.segments.read_body(seq, out),
        }
    }

    pub(super) fn share_body(&self, seq: u64) -> Result<Option<Bytes>, Pending> {
        match self {
            Self::Volatile(volatile) => {
                Ok(volatile.live.chunks.get(seq).map(|slot| Bytes::copy_from_slice(&slot.body)))
            }
            Self::Durable(durable) => durable.segments.share_body(seq),
        }
    }

    pub(super) fn scan(
        &self,
        from: u64,
        limit: usize,
        matches: &mut dyn FnMut(u64, &[u8]) -> bool,
    ) -> Scan {
        match self {
            Self::Volatile(volatile) => volatile.live.scan(from, limit, matches),
            Self::Durable(durable) => durable.segments.scan(from, limit, matches),
        }
    }

    pub(super) fn subject(&self, subject: &[u8]) -> Result<Option<SubjectState>, Pending> {
        match self {
            Self::Volatile(volatile) => Ok(volatile.live.subjects.subject(subject)),
            Self::Durable(durable) => durable.read_subjects(|index| index.subject(subject)),
        }
    }

    pub(super) fn oldest_of(&self, subject: &[u8]) -> Result<Option<(u64, Footprint)>, Pending> {
        match self {
            Self::Volatile(volatile) => {
                let Some(state) = volatile.live.subjects.subject(subject) else { return Ok(None) };
                Ok(self.get(state.first)?.map(|meta| (meta.seq, meta.footprint())))
            }
            Self::Durable(durable) => durable.oldest_of(subject),
        }
    }

    pub(super) fn subject_count(&self) -> Result<u64, Pending> {
        match self {
            Self::Volatile(volatile) => Ok(volatile.live.subjects.subject_count()),
            Self::Durable(durable) => durable.read_subjects(|index| index.subject_count()),
        }
    }

    pub(super) fn subject_next(&self, subject: &[u8], seq: u64) -> Result<Option<u64>, Pending> {
        match self {
            Self::Volatile(volatile) => Ok(volatile.live.subjects.subject_next(subject, seq)),
            Self::Durable(durable) => {
                durable.read_subjects(|index| index.subject_next(subject, seq))
            }
        }
    }

    pub(super) fn subject_prev(&self, subject: &[u8], seq: u64) -> Result<Option<u64>, Pending> {
        match self {
            Self::Volatile(volatile) => Ok(volatile.live.subjects.subject_prev(subject, seq)),
            Self::Durable(durable) => {
                durable.read_subjects(|index| index.subject_prev(subject, seq))
            }
        }
    }

    pub(super) fn subject_count_from(&self, subject: &[u8], seq: u64) -> Result<u64, Pending> {
        match self {
            Self::Volatile(volatile) => Ok(volatile.live.subjects.subject_count_from(subject, seq)),
            Self::Durable(durable) => {
                durable.read_subjects(|index| index.subject_count_from(subject, seq))
            }
        }
    }

    pub(super) fn subjects(
        &self,
        from: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], SubjectState) -> Visit,
    ) -> Result<(), Pending> {
        match self {
            Self::Volatile(volatile) => volatile.live.subjects.subjects(from, visit),
            Self::Durable(durable) => return durable.visit_subjects(from, visit),
        }
        Ok(())
    }

    pub(super) fn lost(&self) -> Vec<Lost> {
        match self {
            Self::Volatile(_) => Vec::new(),
            Self::Durable(durable) => durable.segments.lost(),
        }
    }

    /// Appends a message. `buffer` holds its body, if that can be shared.
    #[inline]
    pub(super) fn append(&mut self, message: &Message<'_>, buffer: Option<&Bytes>) {
        match self {
            Self::Volatile(volatile) => volatile.append(message),
            Self::Durable(durable) => durable.append(message, buffer),
        }
    }

    /// Removes a message. With `is_erasure`, a durable partition also destroys its bytes on disk.
    pub(super) fn remove(
        &mut self,
        seq: u64,
        is_erasure: bool,
        undo: Option<ChangeId>,
    ) -> Option<Meta> {
        match self {
            Self::Volatile(volatile) => volatile.remove(seq, undo),
            Self::Durable(durable) => durable.remove(seq, is_erasure),
        }
    }

    pub(super) fn clear(&mut self, undo: Option<ChangeId>, signals: &Signals) {
        match self {
            Self::Volatile(volatile) => volatile.clear(undo, signals),
            Self::Durable(durable) => {
                durable.segments.clear();
                durable.subjects.clear();
            }
        }
    }

    pub(super) fn skip_to(&mut self, seq: u64) {
        match self {
            Self::Volatile(volatile) => {
                volatile.live.totals.last_seq = volatile.live.totals.last_seq.max(seq)
            }
            Self::Durable(durable) => durable.segments.skip_to(seq),
        }
    }

    /// Sets the time of the last append. A snapshot needs this, because that message may have been
    /// removed since.
    pub(super) fn set_last_time(&mut self, time: u64) {
        match self {
            Self::Volatile(volatile) => volatile.live.totals.last_time = time,
            Self::Durable(durable) => durable.segments.set_last_time(time),
        }
    }

    pub(super) fn configure(&mut self, settings: Settings) {
        if let Self::Durable(durable) = self {
            durable.segments.configure(settings);
        }
    }

    pub(super) fn mark_lost(&mut self, lost: Lost) {
        if let Self::Durable(durable) = self {
            durable.segments.mark_lost(lost);
        }
    }

    /// Records that an inclusive range holds no lost messages.
    pub(super) fn clear_lost(&mut self, first: u64, last: u64) {
        if let Self::Durable(durable) = self {
            durable.segments.clear_lost(first, last);
        }
    }

    /// Drops the undo records up to `change_id`.
    pub(super) fn commit(&mut self, change_id: ChangeId, signals: &Signals) {
        if let Self::Volatile(volatile) = self {
            volatile.commit(change_id, signals);
        }
    }

    /// Hands the memory to the shard, which frees it incrementally.
    pub(super) fn discard(&mut self, signals: &Signals) {
        if let Self::Volatile(volatile) = self {
            volatile.clear(None, signals);
            volatile.commit(ChangeId(u64::MAX), signals);
        }
    }
}
