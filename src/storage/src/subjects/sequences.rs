//! A sorted set of message sequences, such as all sequences of one subject.
//!
//! A KV key usually has one message, while other subjects have millions. Up to two sequences are
//! stored inline. A larger set is split into lists of a few thousand sequences, so that an insert
//! in the middle shifts only one list.
//!
//! Invariants: sequences ascend, no list is empty, and `Many` holds at least three.

use std::collections::VecDeque;

#[derive(Clone, Debug, Default)]
pub(super) enum Sequences {
    #[default]
    Empty,
    One(u64),
    /// Two sequences are inline as well, because a KV put inserts before it removes.
    Two([u64; 2]),
    Many(Box<Lists>),
}

#[derive(Clone, Debug)]
pub(super) struct Lists {
    lists: VecDeque<VecDeque<u64>>,
    len: u64,
}

/// The target length of a list. Out-of-order inserts may double it.
const LIST_MAX: usize = 4096;

impl Sequences {
    pub(super) fn len(&self) -> u64 {
        match self {
            Self::Empty => 0,
            Self::One(_) => 1,
            Self::Two(_) => 2,
            Self::Many(many) => many.len,
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        matches!(self, Self::Empty)
    }

    pub(super) fn first(&self) -> Option<u64> {
        let Self::Many(many) = self else { return self.inline().first().copied() };
        many.lists.front()?.front().copied()
    }

    pub(super) fn last(&self) -> Option<u64> {
        let Self::Many(many) = self else { return self.inline().last().copied() };
        many.lists.back()?.back().copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u64> {
        let lists = if let Self::Many(many) = self { Some(&many.lists) } else { None };
        self.inline().iter().chain(lists.into_iter().flatten().flatten()).copied()
    }

    /// The number of sequences below `seq`.
    pub(super) fn count_below(&self, seq: u64) -> u64 {
        let Self::Many(many) = self else {
            return self.inline().partition_point(|other| *other < seq) as u64;
        };
        many.count_below(seq)
    }

    /// The lowest sequence at or after `seq`.
    pub(super) fn next_from(&self, seq: u64) -> Option<u64> {
        let Self::Many(many) = self else {
            return self.inline().iter().copied().find(|other| *other >= seq);
        };
        let list = many.lists.get(many.list_from(seq))?;
        list.get(list.partition_point(|other| *other < seq)).copied()
    }

    /// The highest sequence at or before `seq`.
    pub(super) fn prev_from(&self, seq: u64) -> Option<u64> {
        let Self::Many(many) = self else {
            return self.inline().iter().copied().rfind(|other| *other <= seq);
        };
        let list = &many.lists[many.lists.partition_point(|list| list[0] <= seq).checked_sub(1)?];
        Some(list[list.partition_point(|other| *other <= seq) - 1])
    }

    /// Inserts a sequence, which must not be present.
    pub(super) fn insert(&mut self, seq: u64) {
        debug_assert_ne!(self.next_from(seq), Some(seq), "the sequence is already indexed");
        match self {
            Self::Empty => *self = Self::One(seq),
            Self::One(only) => *self = Self::Two([seq.min(*only), seq.max(*only)]),
            Self::Two(both) => {
                let mut many = Lists { lists: VecDeque::from([VecDeque::from(*both)]), len: 2 };
                many.insert(seq);
                *self = Self::Many(Box::new(many));
            }
            Self::Many(many) => many.insert(seq),
        }
    }

    /// Removes a sequence. Returns whether it was present.
    pub(super) fn remove(&mut self, seq: u64) -> bool {
        match self {
            Self::One(only) if *only == seq => *self = Self::Empty,
            Self::Two([gone, kept] | [kept, gone]) if *gone == seq => *self = Self::One(*kept),
            Self::Empty | Self::One(_) | Self::Two(_) => return false,
            Self::Many(many) => {
                debug_assert!(many.len >= 3, "two sequences are stored inline");
                if !many.remove(seq) {
                    return false;
                }
                if many.len == 2
                    && let Some(both) = self.first().zip(self.last())
                {
                    *self = Self::Two(both.into());
                }
            }
        }
        true
    }

    /// Frees up to `lists_max` lists of a discarded set, and returns how many it freed. Dropping a
    /// huge set at once would stall the shard.
    ///
    /// This leaves the set invalid: call only this method again, until it returns less than
    /// `lists_max`.
    pub(super) fn free_some(&mut self, lists_max: usize) -> usize {
        let Self::Many(many) = self else { return 0 };
        let count = many.lists.len().min(lists_max);
        many.lists.drain(..count);
        count
    }

    const fn inline(&self) -> &[u64] {
        match self {
            Self::Empty | Self::Many(_) => &[],
            Self::One(only) => std::slice::from_ref(only),
            Self::Two(both) => both,
        }
    }
}

impl Lists {
    /// The index of the first list with a sequence at or after `seq`.
    fn list_from(&self, seq: u64) -> usize {
        self.lists.partition_point(|list| list[list.len() - 1] < seq)
    }

    fn count_below(&self, seq: u64) -> u64 {
        let index = self.list_from(seq);
        let Some(list) = self.lists.get(index) else { return self.len };
        let len = |list: &VecDeque<u64>| list.len() as u64;
        // Add up the lists from whichever end is nearer.
        let before = if index <= self.lists.len() / 2 {
            self.lists.range(..index).map(len).sum()
        } else {
            self.len - self.lists.range(index..).map(len).sum::<u64>()
        };
        before + list.partition_point(|other| *other < seq) as u64
    }

    fn insert(&mut self, seq: u64) {
        self.len += 1;
        if let Some(list) = self.lists.back_mut().filter(|list| list[list.len() - 1] < seq) {
            if list.len() < LIST_MAX {
                list.push_back(seq);
            } else {
                self.lists.push_back(VecDeque::from([seq]));
            }
            return;
        }
        let index = self.list_from(seq);
        let list = &mut self.lists[index];
        list.insert(list.partition_point(|other| *other < seq), seq);
        if list.len() > 2 * LIST_MAX {
            let rest = list.split_off(LIST_MAX);
            self.lists.insert(index + 1, rest);
        }
    }

    fn remove(&mut self, seq: u64) -> bool {
        // Limits remove the oldest message first, so that case skips both searches.
        let is_first = self.lists[0][0] == seq;
        let index = if is_first { 0 } else { self.list_from(seq) };
        let Some(list) = self.lists.get_mut(index) else { return false };
        let Ok(at) = (if is_first { Ok(0) } else { list.binary_search(&seq) }) else {
            return false;
        };
        list.remove(at);
        self.len -= 1;
        if list.is_empty() {
            self.lists.remove(index);
        } else if list.capacity() > 16 && list.len() < list.capacity() / 4 {
            list.shrink_to(2 * list.len());
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn sequences_behave_like_a_sorted_set() {
        let mut random = fastrand::Rng::with_seed(3);
        let mut model = BTreeSet::new();
        let mut ours = Sequences::Empty;
        for round in 0..40_000_u64 {
            let seq = if random.bool() { round } else { random.u64(..=round) };
            if model.insert(seq) {
                assert!(!ours.remove(seq));
                ours.insert(seq);
            } else {
                assert!(model.remove(&seq) && ours.remove(seq));
            }
            if round > 100 && round % 97 != 0 {
                continue;
            }
            let at = random.u64(..round + 3);
            assert_eq!(
                (ours.first(), ours.last()),
                (model.first().copied(), model.last().copied())
            );
            assert_eq!(ours.len(), model.len() as u64);
            assert_eq!(ours.next_from(at), model.range(at..).next().copied());
            assert_eq!(ours.prev_from(at), model.range(..=at).next_back().copied());
            assert_eq!(ours.count_below(at), model.range(..at).count() as u64);
        }
        assert!(ours.iter().eq(model.iter().copied()));
        while let Some(first) = model.pop_first() {
            assert!(ours.remove(first));
            assert_eq!(ours.first(), model.first().copied());
        }
        assert!(ours.is_empty());
    }
}
