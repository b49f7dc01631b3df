//! The sequences of one subject: its list in the base, with the layers on top. Each layer has a set
//! of added and a set of removed sequences.
//!
//! The list can have millions of sequences in many pages, so it is never merged in full. Queries
//! use ranks instead. The *rank* of a sequence is the number of live sequences below it. A layer
//! only adds absent sequences and only removes present sequences, so a rank is a plain sum: the
//! base's count, plus the additions, minus the removals. That takes at most one page of the base.
//!
//! For example, the base has 3, 8 and 9, and a layer has added 12 and removed 3 and 8. The first
//! candidate for "next from 0" is 3, which is removed. Its rank is 0, so the answer is the live
//! sequence with rank 0, which is 9.

use super::block::Value;
use super::postings::{Packed, Postings, partition_point};
use super::sequences::Sequences;
use crate::types::{Pending, SubjectState};

pub(super) struct View<'a> {
    pub(super) base: Postings<'a>,
    /// The added and the removed sequences of each layer, newest first.
    pub(super) changes: &'a [Changes<'a>],
    /// Reads the page of `base` that begins with a sequence.
    pub(super) page: &'a dyn Fn(u64) -> Result<Value, Pending>,
}

pub(super) type Changes<'a> = (&'a Sequences, &'a Sequences);

impl View<'_> {
    pub(super) fn len(&self) -> u64 {
        self.plus_changes(self.base.len(), Sequences::len)
    }

    pub(super) fn state(&self) -> Result<Option<SubjectState>, Pending> {
        let count = self.len();
        let (first, last) = match self.changes {
            [] => (self.base.first_of(0), self.base.tail.last()),
            _ if count == 0 => return Ok(None),
            // Nothing of the base is left, so the only layer has the answer without a read.
            [(added, _)] if count == added.len() => (added.first(), added.last()),
            _ => (self.next_from(0)?, self.prev_from(u64::MAX)?),
        };
        Ok(first.zip(last).map(|(first, last)| SubjectState { count, first, last }))
    }

    pub(super) fn count_from(&self, seq: u64) -> Result<u64, Pending> {
        Ok(self.len().saturating_sub(self.count_below(seq)?))
    }

    /// The lowest live sequence at or after `seq`. Like every query here, it fails with `Pending`
    /// while a page that it needs is being loaded from disk.
    pub(super) fn next_from(&self, seq: u64) -> Result<Option<u64>, Pending> {
        let Some(candidate) = self.next_candidate(seq)? else { return Ok(None) };
        if self.is_live(candidate) {
            return Ok(Some(candidate));
        }
        let rank = self.count_below(candidate)?;
        if rank >= self.len() {
            return Ok(None);
        }
        // A stream's limits remove its oldest messages, so the answer is usually the first sequence
        // after the highest removed sequence. Try that before the binary search. The guess is live,
        // and it is the answer if it has the same rank as `candidate`, because no live sequence
        // then lies between the two.
        let removed = self.changes.iter().filter_map(|(_, removed)| removed.last()).max();
        if let Some(guess) = self.next_candidate(removed.unwrap_or(candidate) + 1)?
            && self.count_below(guess)? == rank
        {
            return Ok(Some(guess));
        }
        self.select(rank).map(Some)
    }

    /// The highest live sequence at or before `seq`.
    pub(super) fn prev_from(&self, seq: u64) -> Result<Option<u64>, Pending> {
        let added = self.changes.iter().filter_map(|(added, _)| added.prev_from(seq)).max();
        let Some(candidate) = self.base_prev_from(seq)?.max(added) else { return Ok(None) };
        if self.is_live(candidate) {
            return Ok(Some(candidate));
        }
        self.count_below(candidate)?.checked_sub(1).map(|rank| self.select(rank)).transpose()
    }

    /// The lowest sequence at or after `seq` in any layer, even if it was removed since.
    fn next_candidate(&self, seq: u64) -> Result<Option<u64>, Pending> {
        let added = self.changes.iter().filter_map(|(added, _)| added.next_from(seq));
        Ok(added.chain(self.base_next_from(seq)?).min())
    }

    /// Whether a sequence that some layer has is still present. The newest layer that mentions it
    /// decides.
    fn is_live(&self, candidate: u64) -> bool {
        let has = |seqs: &Sequences| seqs.next_from(candidate) == Some(candidate);
        let newest = self.changes.iter().find(|(added, removed)| has(added) || has(removed));
        newest.is_none_or(|(_, removed)| !has(removed))
    }

    /// The live sequence with this rank, found by binary search.
    fn select(&self, rank: u64) -> Result<u64, Pending> {
        // The rank of a page's first sequence is known without reading the page. So we first find
        // the right page, and then read only that page.
        let is_before = |page| {
            let first = self.base.first_of(page).unwrap_or(u64::MAX);
            self.plus_changes(self.base.count_before(page), |seqs| seqs.count_below(first)) <= rank
        };
        let pages = partition_point(self.base.pages_below(u64::MAX), is_before);
        let mut low = pages.checked_sub(1).and_then(|page| self.base.first_of(page)).unwrap_or(0);
        let lasts = self.changes.iter().filter_map(|(added, _)| added.last());
        let end = lasts.chain(self.base.tail.last()).max().map_or(0, |last| last + 1);
        let mut high = self.base.first_of(pages).unwrap_or(end);
        // Find the highest number that has at most `rank` live sequences below it. With the live
        // sequences 9 and 12 and rank 1, that holds for all numbers up to 12.
        while low + 1 < high {
            let middle = low + (high - low) / 2;
            if self.count_below(middle)? <= rank {
                low = middle;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }

    /// The rank of `seq`, which need not be live itself.
    fn count_below(&self, seq: u64) -> Result<u64, Pending> {
        let pages = self.base.pages_below(seq);
        let base = match pages.checked_sub(1) {
            None => 0,
            // `seq` begins a page, so the count is known without reading any page.
            Some(_) if self.base.first_of(pages) == Some(seq) => self.base.count_before(pages),
            Some(page) => {
                self.base.count_before(page) + self.read(page, |seqs| seqs.count_below(seq))? as u64
            }
        };
        Ok(self.plus_changes(base, |seqs| seqs.count_below(seq)))
    }

    fn base_next_from(&self, seq: u64) -> Result<Option<u64>, Pending> {
        let pages = self.base.pages_below(seq);
        let following = self.base.first_of(pages);
        match pages.checked_sub(1) {
            Some(page) if following != Some(seq) => {
                Ok(self.read(page, |seqs| seqs.get(seqs.count_below(seq)))?.or(following))
            }
            Some(_) | None => Ok(following),
        }
    }

    fn base_prev_from(&self, seq: u64) -> Result<Option<u64>, Pending> {
        let end = seq.saturating_add(1);
        let Some(page) = self.base.pages_below(end).checked_sub(1) else { return Ok(None) };
        self.read(page, |seqs| seqs.get(seqs.count_below(end) - 1))
    }

    /// Reads a page of the base. The index after the last page stands for the base's tail, which
    /// needs no read.
    fn read<T>(&self, page: usize, read: impl FnOnce(Packed<'_>) -> T) -> Result<T, Pending> {
        let Some(first) = self.base.firsts.get(page) else { return Ok(read(self.base.tail)) };
        Ok(read(Packed::parse(&mut &(self.page)(first)?[..])))
    }

    fn plus_changes(&self, base: u64, count: impl Fn(&Sequences) -> u64) -> u64 {
        let added: u64 = self.changes.iter().map(|(added, _)| count(added)).sum();
        let removed: u64 = self.changes.iter().map(|(_, removed)| count(removed)).sum();
        debug_assert!(base + added >= removed, "an absent sequence was removed");
        (base + added).saturating_sub(removed)
    }
}
