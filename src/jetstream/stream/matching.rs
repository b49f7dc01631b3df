//! A skip scan over sorted subjects for those that match a filter.
//!
//! Subjects with a common prefix are adjacent, so ranges that cannot match are skipped: `a.*.b`
//! seeks once per second token instead of visiting everything under `a`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::collections::btree_map::Range;
use std::ops::Bound;
use std::rc::Rc;

use memchr::{memchr, memchr2};

/// An iterator over the matching subjects, in order.
pub(crate) struct Matching<'a, T> {
    subjects: &'a BTreeMap<Rc<[u8]>, T>,
    rest: Range<'a, Rc<[u8]>, T>,
    filter: &'a [u8],
    /// The literal prefix of the filter.
    prefix: &'a [u8],
    /// No subject before this one matches.
    next: Vec<u8>,
    visited: &'a Cell<u64>,
    /// The scan pauses once `visited` has reached this.
    visited_max: u64,
    /// The last subject visited.
    last: Option<&'a Rc<[u8]>>,
    is_paused: bool,
}

/// Subjects skipped linearly before seeking.
const STEPS: usize = 8;

impl<'a, T> Matching<'a, T> {
    /// Starts a scan that charges its work to `visited`.
    pub(crate) fn new(
        subjects: &'a BTreeMap<Rc<[u8]>, T>,
        filter: &'a [u8],
        visited: &'a Cell<u64>,
    ) -> Self {
        let wildcard = memchr2(b'*', b'>', filter);
        let prefix = &filter[..wildcard.unwrap_or(filter.len())];
        let end = if wildcard.is_some() { Bound::Unbounded } else { Bound::Included(filter) };
        let rest = subjects.range::<[u8], _>((Bound::Included(prefix), end));
        let (next, visited_max) = (Vec::new(), u64::MAX);
        Self {
            subjects,
            rest,
            filter,
            prefix,
            next,
            visited,
            visited_max,
            last: None,
            is_paused: false,
        }
    }

    /// Continues an earlier scan `after` a subject, and pauses after about `visits` visits.
    pub(crate) fn resume(mut self, after: Option<&[u8]>, visits: u64) -> Self {
        if let Some(after) = after {
            let is_literal = self.prefix.len() == self.filter.len();
            let end = if is_literal { Bound::Included(after) } else { Bound::Unbounded };
            self.rest = self.subjects.range::<[u8], _>((Bound::Excluded(after), end));
        }
        self.visited_max = self.visited.get() + visits;
        self
    }

    /// Where to resume, if the iterator has ended before the scan was complete.
    pub(crate) fn paused_after(&self) -> Option<&'a Rc<[u8]>> {
        self.last.filter(|_| self.is_paused)
    }
}

impl<'a, T> Iterator for Matching<'a, T> {
    type Item = (&'a Rc<[u8]>, &'a T);

    fn next(&mut self) -> Option<Self::Item> {
        let mut passed = 0;
        loop {
            self.is_paused = self.last.is_some() && self.visited.get() >= self.visited_max;
            if self.is_paused {
                return None;
            }
            let (subject, value) = self.rest.next()?;
            self.last = Some(subject);
            self.visited.set(self.visited.get() + 1 + subject.len() as u64 / 64);
            if !subject.starts_with(self.prefix) {
                return None;
            }
            if **subject >= *self.next {
                if matches(self.filter, subject, &mut self.next) {
                    return Some((subject, value));
                }
                passed = 0;
                continue;
            }
            passed += 1;
            if passed == STEPS {
                let from = Bound::Included(&self.next[..]);
                self.rest = self.subjects.range::<[u8], _>((from, Bound::Unbounded));
            }
        }
    }
}

/// Whether `filter` matches. If not, sets `next` to a lower bound for the next match, or clears it.
fn matches(filter: &[u8], subject: &[u8], next: &mut Vec<u8>) -> bool {
    next.clear();
    let mut tokens = filter.split(|byte| *byte == b'.').peekable();
    let mut at = 0;
    while let Some(wanted) = tokens.next() {
        let Some(rest) = subject.get(at..) else { return false };
        let end = memchr(b'.', rest).unwrap_or(rest.len());
        if wanted == b">" {
            return true;
        }
        if wanted != b"*" && *wanted != rest[..end] {
            next.extend_from_slice(&subject[..at]);
            next.extend_from_slice(wanted);
            next.extend(tokens.peek().map(|_| b'.'));
            if **next <= *subject {
                pass_all(&subject[..at], next);
            }
            return false;
        }
        at += end + 1;
    }
    if at > subject.len() {
        return true;
    }
    pass_all(&subject[..at], next);
    false
}

/// Sets `next` past all subjects with the prefix `tokens`, which ends with a dot.
fn pass_all(tokens: &[u8], next: &mut Vec<u8>) {
    next.clear();
    if let Some((dot, tokens)) = tokens.split_last() {
        next.extend_from_slice(tokens);
        next.push(dot + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::subject;

    fn found(subjects: &BTreeMap<Rc<[u8]>, ()>, filter: &[u8]) -> (Vec<Rc<[u8]>>, u64) {
        let visited = Cell::new(0);
        let all = Matching::new(subjects, filter, &visited).map(|(subject, ())| Rc::clone(subject));
        (all.collect(), visited.get())
    }

    #[test]
    fn the_skip_scan_agrees_with_a_linear_scan() {
        // Characters that sort next to the dot are the edge cases.
        const TOKENS: [&str; 9] = ["a", "b", "a-", "a/", "-", "/", "a0", "ab", "!"];
        let mut random = fastrand::Rng::with_seed(1);
        let mut text = |wildcards: bool| {
            let count = random.usize(1..5);
            let mut tokens: Vec<&str> =
                (0..count).map(|_| *random.choice(&TOKENS).unwrap()).collect();
            if wildcards {
                for token in &mut tokens {
                    if random.usize(0..3) == 0 {
                        *token = "*";
                    }
                }
                if random.usize(0..4) == 0 {
                    tokens[count - 1] = ">";
                }
            }
            tokens.join(".").into_bytes()
        };
        let mut matched = 0;
        for _ in 0..300 {
            let subjects: BTreeMap<Rc<[u8]>, ()> =
                (0..200).map(|_| (text(false).into(), ())).collect();
            for _ in 0..50 {
                let filter = text(true);
                let naive = subjects.keys().filter(|it| subject::matches(&filter, it)).cloned();
                let naive: Vec<_> = naive.collect();
                matched += naive.len();
                let shown = String::from_utf8_lossy(&filter);
                assert_eq!(found(&subjects, &filter).0, naive, "{shown}");
            }
        }
        assert!(matched > 10_000, "{matched}");
    }

    #[test]
    fn ranges_that_cannot_match_are_skipped() {
        let subject = |number: usize| format!("s.{}.{}", number % 40, number / 40).into_bytes();
        let subjects: BTreeMap<Rc<[u8]>, ()> =
            (0..40_000).map(|number| (subject(number).into(), ())).collect();
        for (filter, matched) in [("s.*.none", 0), ("s.*.7", 40), ("s.*", 0), ("s.7.>", 1000)] {
            let (all, visited) = found(&subjects, filter.as_bytes());
            assert_eq!(all.len(), matched, "{filter}");
            assert!(visited < 1100, "{filter}: {visited}");
        }
    }
}
