//! The sorted set of one subject's sequences.
//!
//! A KV key usually has one message, while other subjects have millions. The first sequence is
//! stored inline and the rest in short lists, which bounds the cost of an insert.
//!
//! Invariants: sequences ascend, and no list is empty.

use std::collections::VecDeque;

/// A non-empty sorted set of sequences.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sequences {
    first: u64,
    others: Option<Box<Others>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Others {
    lists: VecDeque<VecDeque<u64>>,
    len: usize,
}

/// The target length of a list. Out-of-order inserts may double it.
const LIST_MAX: usize = 4096;

impl Sequences {
    pub(crate) const fn new(first: u64) -> Self {
        Self { first, others: None }
    }

    pub(crate) fn len(&self) -> usize {
        1 + self.others.as_ref().map_or(0, |others| others.len)
    }

    pub(crate) const fn first(&self) -> u64 {
        self.first
    }

    pub(crate) fn last(&self) -> u64 {
        self.lists().next_back().and_then(VecDeque::back).copied().unwrap_or(self.first)
    }

    fn lists(&self) -> impl DoubleEndedIterator<Item = &VecDeque<u64>> {
        self.others.iter().flat_map(|others| &others.lists)
    }

    #[cfg(test)]
    fn iter(&self) -> impl Iterator<Item = u64> {
        std::iter::once(self.first).chain(self.lists().flatten().copied())
    }

    /// The number of sequences below `seq`.
    pub(crate) fn count_below(&self, seq: u64) -> usize {
        if seq <= self.first {
            return 0;
        }
        let mut count = 1;
        for list in self.lists() {
            if list.back().is_none_or(|last| *last >= seq) {
                return count + list.partition_point(|it| *it < seq);
            }
            count += list.len();
        }
        count
    }

    /// The lowest sequence at or after `seq`.
    pub(crate) fn next_from(&self, seq: u64) -> Option<u64> {
        if seq <= self.first {
            return Some(self.first);
        }
        let lists = &self.others.as_ref()?.lists;
        let index = lists.partition_point(|list| list.back().is_some_and(|last| *last < seq));
        let list = lists.get(index)?;
        list.get(list.partition_point(|it| *it < seq)).copied()
    }

    /// The highest sequence at or before `seq`.
    pub(crate) fn last_up_to(&self, seq: u64) -> Option<u64> {
        if seq < self.first {
            return None;
        }
        let Some(others) = &self.others else { return Some(self.first) };
        let index = others.lists.partition_point(|list| list[0] <= seq);
        let Some(list) = index.checked_sub(1).map(|index| &others.lists[index]) else {
            return Some(self.first);
        };
        list.get(list.partition_point(|it| *it <= seq) - 1).copied()
    }

    /// Inserts a sequence, which must not be present.
    pub(crate) fn insert(&mut self, mut seq: u64) {
        if seq < self.first {
            std::mem::swap(&mut seq, &mut self.first);
        }
        let others = self.others.get_or_insert_default();
        others.len += 1;
        let lists = &mut others.lists;
        if let Some(list) = lists.back_mut().filter(|list| list.len() < LIST_MAX)
            && list.back().is_some_and(|last| *last < seq)
        {
            list.push_back(seq);
            return;
        }
        let index = lists.partition_point(|list| list.back().is_some_and(|last| *last < seq));
        if let Some(list) = lists.get_mut(index) {
            let at = list.partition_point(|it| *it < seq);
            list.insert(at, seq);
            if list.len() > 2 * LIST_MAX {
                let rest = list.split_off(LIST_MAX);
                lists.insert(index + 1, rest);
            }
            return;
        }
        lists.push_back(VecDeque::from([seq]));
    }

    /// Removes a sequence. Returns true if it was the only one; the caller must then drop the set.
    pub(crate) fn remove(&mut self, seq: u64) -> bool {
        let Some(others) = &mut self.others else { return seq == self.first };
        let wanted = if seq == self.first { others.lists[0][0] } else { seq };
        let lists = &mut others.lists;
        let index = lists.partition_point(|list| list.back().is_some_and(|last| *last < wanted));
        let Some(list) = lists.get_mut(index) else { return false };
        let Ok(at) = list.binary_search(&wanted) else { return false };
        list.remove(at);
        others.len -= 1;
        if list.is_empty() {
            lists.remove(index);
        }
        if others.len == 0 {
            self.others = None;
        }
        if seq == self.first {
            self.first = wanted;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn sequences_behave_like_a_sorted_set() {
        let mut random = fastrand::Rng::with_seed(3);
        let mut model = BTreeSet::from([500]);
        let mut ours = Sequences::new(500);
        for round in 0..40_000_u64 {
            let seq = if random.u8(..) < 200 { 1000 + round } else { random.u64(..41_000) };
            if model.insert(seq) {
                ours.insert(seq);
            } else if model.len() > 1 {
                model.remove(&seq);
                assert!(!ours.remove(seq));
            }
            if round % 97 == 0 {
                let at = random.u64(..42_000);
                assert_eq!(
                    (ours.first(), ours.last()),
                    (*model.first().unwrap(), *model.last().unwrap())
                );
                assert_eq!(ours.len(), model.len());
                assert_eq!(ours.next_from(at), model.range(at..).next().copied());
                assert_eq!(ours.last_up_to(at), model.range(..=at).next_back().copied());
                assert_eq!(ours.count_below(at), model.range(..at).count());
            }
        }
        assert!(ours.iter().eq(model.iter().copied()));
        while model.len() > 1 {
            let first = model.pop_first().unwrap();
            assert!(!ours.remove(first));
            assert_eq!(ours.first(), *model.first().unwrap());
        }
        assert!(ours.remove(ours.first()));
    }
}
