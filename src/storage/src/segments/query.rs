//! Lookups of a partition's messages by sequence and by time.
//!
//! A lookup finds the right segment, checks in the segment's live set that the message has not been
//! removed, and then gets the batch that holds it. It never waits for the disk. If it needs
//! something that is not cached, it returns a [`Miss`], and the caller loads that part and repeats
//! the lookup.
//!
//! The newest messages are in the open batch, which is only in memory.

use std::sync::Arc;

use bytes::Bytes;

use super::batch::Records;
use super::live::LiveSet;
use super::load::{Miss, Need};
use super::segment::Segment;
use super::state::SegmentList;
use crate::types::search_cost;
use crate::{Footprint, Meta, Scan};

/// A search backwards loads batches only until it has examined this many messages.
const LOADED_MESSAGES_MAX: usize = 32;
/// Finding a cached batch costs as much as examining this many messages.
const BATCH_COST: usize = 16;

impl SegmentList {
    /// The segment that holds `seq`, if it is live.
    pub(super) fn locate(&self, seq: u64) -> Result<Option<(usize, LiveSet)>, Miss> {
        let index = self.position(seq);
        if self.segments.get(index).is_none_or(|segment| seq < segment.summary.first) {
            return Ok(None);
        }
        let live = self.live_set(index)?;
        Ok(live.contains(seq).then_some((index, live)))
    }

    /// The lowest live sequence at or above `seq`, with the index of its segment.
    pub(super) fn next(&self, seq: u64) -> Result<Option<(usize, u64)>, Miss> {
        for index in self.position(seq)..self.segments.len() {
            let first = self.segments[index].summary.first;
            // A segment's `first` is always live, so the live set need not be loaded.
            if seq <= first {
                return Ok(Some((index, first)));
            }
            if let Some(next) = self.live_set(index)?.next(seq) {
                return Ok(Some((index, next)));
            }
        }
        Ok(None)
    }

    /// The highest live sequence at or below `seq`, with the index of its segment.
    pub(super) fn previous(&self, seq: u64) -> Result<Option<(usize, u64)>, Miss> {
        let end = self.segments.partition_point(|segment| segment.summary.first <= seq);
        let Some(index) = end.checked_sub(1) else { return Ok(None) };
        Ok(self.live_set(index)?.previous(seq).map(|previous| (index, previous)))
    }

    /// A sequence up to which all messages from the live `seq` on are live: the end of its segment
    /// if that has no gaps, and otherwise `seq` itself.
    pub(super) fn dense_until(&self, seq: u64) -> u64 {
        let segment = self.segments.get(self.position(seq));
        segment
            .filter(|segment| segment.summary.is_dense())
            .map_or(seq, |segment| segment.summary.last)
    }

    pub(super) fn meta(&mut self, found: Option<(usize, u64)>) -> Result<Option<Meta>, Miss> {
        let Some((index, seq)) = found else { return Ok(None) };
        self.with_record(index, seq, Need::Records, |record, records, _| Some(records.meta(record)))
    }

    /// Replaces `out` with the body of a message. Returns false if there is no such message.
    pub(super) fn read_body(&mut self, seq: u64, out: &mut Vec<u8>) -> Result<bool, Miss> {
        let Some(index) = self.locate_body(seq)? else { return Ok(false) };
        self.with_record(index, seq, Need::Bodies, |record, _, bodies| {
            out.clear();
            out.extend_from_slice(&bodies[record.body()]);
            true
        })
    }

    /// See [`Partition::share_body`](crate::Partition::share_body).
    pub(super) fn share_body(&mut self, seq: u64) -> Result<Option<Bytes>, Miss> {
        let Some(index) = self.locate_body(seq)? else { return Ok(None) };
        let (records, bodies) = self.batch(index, seq, Need::Bodies)?;
        let body = records.find(seq).ok_or_else(|| Miss::damaged(index))?.body();
        Ok(Some(match bodies {
            Some(bodies) => bodies.share(body),
            None => Bytes::copy_from_slice(&self.open.bodies[body]),
        }))
    }

    /// The index of the segment with a message whose body is about to be read.
    fn locate_body(&mut self, seq: u64) -> Result<Option<usize>, Miss> {
        // A partition stops caching newly written bodies when it has used up this credit, so that
        // data which nobody reads does not fill the cache. Each read renews the credit.
        self.cache_credit = self.shared.options.cache_bytes;
        Ok(self.locate(seq)?.map(|(index, _)| index))
    }

    /// The number of messages at or after `seq`. It sums the segments from the nearer end.
    pub(super) fn count_from(&self, seq: u64) -> Result<u64, Miss> {
        let index = self.position(seq);
        let Some(segment) = self.segments.get(index) else { return Ok(0) };
        let count = |segment: &Segment| segment.summary.usage.messages;
        let later = if index < self.segments.len() / 2 {
            self.usage.messages - self.segments.range(..=index).map(count).sum::<u64>()
        } else {
            self.segments.range(index + 1..).map(count).sum()
        };
        if seq <= segment.summary.first {
            return Ok(later + count(segment));
        }
        Ok(later + self.live_set(index)?.count_from(seq))
    }

    /// The sequence of the `n`-th newest message, counting from 0.
    pub(super) fn nth_newest(&self, mut n: u64) -> Result<Option<u64>, Miss> {
        for (index, segment) in self.segments.iter().enumerate().rev() {
            if n < segment.summary.usage.messages {
                return Ok(self.live_set(index)?.nth_highest(n));
            }
            n -= segment.summary.usage.messages;
        }
        Ok(None)
    }

    /// The sequence of the first message at or after `time`, or `last_seq + 1` if there is none.
    pub(super) fn first_at(&mut self, time: u64) -> Result<u64, Miss> {
        let index = self.segments.partition_point(|segment| segment.summary.last_time < time);
        let Some(segment) = self.segments.get(index) else { return Ok(self.last_seq + 1) };
        let directory = self.directory(index)?;
        let end = segment.summary.last + 1;
        let records = match directory.get(directory.partition_point(|entry| entry.last_time < time))
        {
            Some(entry) => Some(self.records(index, entry.first)?),
            // All written batches are older than `time`, which leaves only the open batch.
            None => (index + 1 == self.segments.len()).then(|| self.open.records.clone()),
        };
        let found = records
            .and_then(|records| records.all().iter().find(|record| record.time >= time).copied());
        // Batches still list removed messages, so go on to the first live message.
        let next = self.next(found.map_or(end, |record| record.seq))?;
        Ok(next.map_or(self.last_seq + 1, |(_, seq)| seq))
    }

    /// Searches for a matching message. It advances `from` and reduces `limit` as it goes, so that
    /// a retry continues after a miss.
    pub(super) fn scan(
        &mut self,
        from: &mut u64,
        limit: &mut usize,
        matches: &mut impl FnMut(u64, &[u8], Footprint) -> bool,
    ) -> Result<Scan, Miss> {
        while let Some((index, seq)) = self.next(*from)? {
            *from = seq;
            if *limit == 0 {
                return Ok(Scan::Paused(seq));
            }
            let live = self.live_set(index)?;
            let (records, _) = self.batch(index, seq, Need::Search)?;
            // If the batch lacked this live message, the loop might never advance.
            records.find(seq).ok_or_else(|| Miss::damaged(index))?;
            for record in records.starting_at(seq).iter().filter(|record| live.contains(record.seq))
            {
                if *limit == 0 {
                    return Ok(Scan::Paused(record.seq));
                }
                if matches(record.seq, records.subject(record), record.footprint()) {
                    return Ok(Scan::Found(records.meta(record)));
                }
                *from = record.seq + 1;
                *limit -= 1;
            }
        }
        Ok(Scan::End)
    }

    /// See [`Partition::find_back`](crate::Partition::find_back).
    pub(super) fn find_back(
        &mut self,
        mut from: u64,
        limit: usize,
        matches: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Option<u64>, Miss> {
        let (mut cost, mut examined) = (0, 0);
        while cost < limit {
            let may_load = examined < LOADED_MESSAGES_MAX;
            let (live, records) = match self.previous_batch(from, may_load) {
                Ok(Some(found)) => found,
                Err(miss) if may_load => return Err(miss),
                Ok(None) | Err(_) => break,
            };
            let all = records.all();
            let later = records.starting_at(from.saturating_add(1)).len();
            for record in all[..all.len() - later].iter().rev() {
                let subject = records.subject(record);
                // Removed messages count too, or a sparse batch would multiply the work.
                cost += search_cost(subject);
                if live.contains(record.seq) {
                    examined += 1;
                    if matches(subject) {
                        return Ok(Some(record.seq));
                    }
                }
            }
            cost += BATCH_COST;
            // A repair may have put messages into an earlier segment, where this one had removals.
            from = all[0].seq.max(live.first).saturating_sub(1);
        }
        Ok(None)
    }

    /// The records of the batch with the last message at or before `seq`, and its live set.
    fn previous_batch(
        &mut self,
        seq: u64,
        may_load: bool,
    ) -> Result<Option<(LiveSet, Arc<Records>)>, Miss> {
        let Some((index, seq)) = self.previous(seq)? else { return Ok(None) };
        let records = match self.cached_records(index, seq) {
            Some(records) => records,
            None if may_load => self.records(index, seq)?,
            None => return Ok(None),
        };
        records.find(seq).ok_or_else(|| Miss::damaged(index))?;
        Ok(Some((self.live_set(index)?, records)))
    }
}
