//! The ranges of a file that have been written to the page cache, and not yet to the disk.

use std::collections::BTreeMap;
use std::ops::Range;

use super::bound::{IN_FLIGHT_BYTES_MAX, OPERATION_BYTES};

/// The end of each range, by its start. Ranges neither overlap nor touch.
#[derive(Debug, Default)]
pub(super) struct DirtyRanges(BTreeMap<u64, u64>);

/// A part of a file whose dirty pages are written back together.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) range: Range<u64>,
    /// What the dirty pages count towards [`IN_FLIGHT_BYTES_MAX`].
    pub(super) cost: usize,
}

impl DirtyRanges {
    /// Adds a range, and returns the range that it has become a part of.
    pub(super) fn insert(&mut self, mut range: Range<u64>) -> Range<u64> {
        while let Some((&start, &end)) = self.0.range(..=range.end).next_back()
            && end >= range.start
        {
            self.0.remove(&start);
            range = start.min(range.start)..end.max(range.end);
        }
        self.0.insert(range.start, range.end);
        range
    }

    /// The last range of the file.
    pub(super) fn last(&self) -> Option<Range<u64>> {
        self.0.last_key_value().map(|(start, end)| *start..*end)
    }

    /// Removes as much as fits into one step, of the ranges that start within `starts`.
    pub(super) fn take_step(&mut self, starts: Range<u64>) -> Option<Step> {
        let mut step: Option<Step> = None;
        let mut cost = 0;
        while cost + OPERATION_BYTES <= IN_FLIGHT_BYTES_MAX
            && let Some((&start, &end)) = self.0.range(starts.clone()).next()
        {
            let len = usize::try_from(end - start).unwrap_or(usize::MAX);
            let len = len.min(IN_FLIGHT_BYTES_MAX - cost);
            let cut = start + len as u64;
            self.0.remove(&start);
            if cut < end {
                self.0.insert(cut, end);
            }
            cost += len.max(OPERATION_BYTES);
            step = Some(Step { range: step.map_or(start, |step| step.range.start)..cut, cost });
        }
        step
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: u64 = IN_FLIGHT_BYTES_MAX as u64;

    fn steps(mut ranges: DirtyRanges) -> Vec<Range<u64>> {
        std::iter::from_fn(|| ranges.take_step(0..u64::MAX)).map(|step| step.range).collect()
    }

    #[test]
    fn adjacent_writes_in_any_order_form_whole_steps() {
        let mut ranges = DirtyRanges::default();
        ranges.insert(STEP..2 * STEP + 5);
        ranges.insert(0..100);
        assert_eq!(ranges.insert(90..STEP), 0..2 * STEP + 5);
        assert_eq!(steps(ranges), [0..STEP, STEP..2 * STEP, 2 * STEP..2 * STEP + 5]);
    }

    #[test]
    fn scattered_writes_count_as_operations() {
        let mut ranges = DirtyRanges::default();
        for page in 0..20 {
            ranges.insert(page * 10_000..page * 10_000 + 4096);
        }
        assert_eq!(steps(ranges), [0..154_096, 160_000..194_096]);
    }
}
