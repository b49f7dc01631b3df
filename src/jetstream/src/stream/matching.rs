//! Finds the subjects of a stream that match a filter, a page at a time.
//!
//! The subject index is sorted, so subjects with a common prefix are adjacent, and the scan can
//! skip ranges that cannot match. For example, the filter is `a.*.b` and the scan meets `a.x.c`. No
//! later subject under `a.x.` can match, so the scan seeks past all of them.

use std::ops::Bound;

use memchr::{memchr2, memrchr};
use ringmesh_storage::{Pending, SubjectState, Visit};

use super::messages::Messages;

/// How many subjects of a range that cannot match the scan steps over, before it seeks to the end
/// of that range.
const STEPS: usize = 8;

/// A cursor over the subjects that match a filter, which holds one page of them.
#[derive(Debug, Default)]
pub(crate) struct SubjectPage {
    names: Vec<u8>,
    entries: Vec<PageEntry>,
    /// The last subject visited, matching or not; empty at the start.
    after: Vec<u8>,
    is_last: bool,
}

#[derive(Clone, Copy, Debug)]
struct PageEntry {
    /// The end of the subject in `names`.
    end: usize,
    /// The subject's state when the page was loaded.
    state: SubjectState,
}

impl SubjectPage {
    /// Whether no page follows.
    pub(crate) const fn is_last(&self) -> bool {
        self.is_last
    }

    /// The subject at `index` of this page.
    pub(crate) fn get(&self, index: usize) -> Option<(&[u8], SubjectState)> {
        let PageEntry { end, state } = *self.entries.get(index)?;
        let start = index.checked_sub(1).map_or(0, |before| self.entries[before].end);
        Some((&self.names[start..end], state))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], SubjectState)> {
        (0..).map_while(|index| self.get(index))
    }

    /// Replaces the page with the next matching subjects, looking at about `visits` subjects. If it
    /// returns `Pending`, a disk read must complete first, and the page is empty.
    pub(crate) fn load_next(
        &mut self,
        messages: &Messages,
        filter: &[u8],
        visits: u64,
    ) -> Result<(), Pending> {
        self.names.clear();
        self.entries.clear();
        messages.spend_work(1);
        let Some(wildcard) = memchr2(b'*', b'>', filter) else {
            messages.subject(filter)?.into_iter().for_each(|state| self.push(filter, state));
            self.is_last = true;
            return Ok(());
        };
        let (prefix, after) = (&filter[..wildcard], self.after.clone());
        let from =
            if after.is_empty() { Bound::Included(prefix) } else { Bound::Excluded(&*after) };
        let visited_max = messages.visited.get() + visits;
        // Every subject that is visited has the prefix, so its tokens need no comparison.
        let known = memrchr(b'.', prefix).map_or(0, |dot| dot + 1);
        let (mut skip, mut is_paused) = (Skip::default(), false);
        let result = messages.subjects(from, &mut |subject, state| {
            if !subject.starts_with(prefix) {
                return Visit::Stop;
            }
            messages.spend_work(1 + subject.len() / 64);
            subject.clone_into(&mut self.after);
            let (is_match, visit) = skip.visit(filter, subject, known);
            if is_match {
                self.push(subject, state);
            }
            is_paused = messages.visited.get() >= visited_max;
            if is_paused { Visit::Stop } else { visit }
        });
        self.is_last = result.is_ok() && !is_paused;
        // Return the matches so far even if the scan has to wait for the disk. The next call
        // continues after them.
        if self.entries.is_empty() { result } else { Ok(()) }
    }

    fn push(&mut self, subject: &[u8], state: SubjectState) {
        self.names.extend_from_slice(subject);
        self.entries.push(PageEntry { end: self.names.len(), state });
    }
}

/// The range of subjects that is being skipped.
#[derive(Default)]
struct Skip {
    /// No subject that sorts before this one can match.
    next: Vec<u8>,
    /// How many subjects before `next` the scan has stepped over.
    passed: usize,
}

impl Skip {
    /// Whether `subject` matches, and where to continue.
    fn visit(&mut self, filter: &[u8], subject: &[u8], known: usize) -> (bool, Visit) {
        // Test for emptiness first, because `memcmp` is slow at the dangling address of an empty
        // vector.
        if self.next.is_empty() || *subject >= *self.next {
            self.passed = 0;
            return (matches(filter, subject, known, &mut self.next), Visit::Next);
        }
        self.passed += 1;
        (false, if self.passed == STEPS { Visit::Seek(self.next.clone()) } else { Visit::Next })
    }
}

/// Whether `filter` matches `subject`. If not, sets `next` to a lower bound for the next match, or
/// clears `next` if there is no useful bound. Both begin with the same tokens, which have
/// `known` bytes with their dots.
///
/// For the filter `a.*.m`:
///
/// | subject | `next` | because |
/// |---|---|---|
/// | `a.x.c` | `a.x.m` | the wanted token is still to come under `a.x.` |
/// | `a.x.z` | `a.x/` | the scan has passed the wanted token, so the rest of `a.x.` cannot match |
/// | `a.x.m.1` | `a.x.m/` | every subject under `a.x.m.` has too many tokens |
/// | `a.x` | empty | the subject has too few tokens, and the next subject may match |
fn matches(filter: &[u8], subject: &[u8], known: usize, next: &mut Vec<u8>) -> bool {
    next.clear();
    let mut tokens = filter[known..].split(|byte| *byte == b'.').peekable();
    // Where the subject's next token starts; beyond the end once all its tokens are consumed.
    let mut at = known;
    while let Some(wanted) = tokens.next() {
        let Some(rest) = subject.get(at..) else { return false };
        if wanted == b">" {
            return true;
        }
        let end = rest.iter().position(|byte| *byte == b'.').unwrap_or(rest.len());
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
        // For `a.x.` the bound is `a.x/`, because `/` is the byte after the dot.
        next.push(dot + 1);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use ringmesh_base::subject;

    use super::super::messages::tests::messages;
    use super::*;

    fn found(messages: &Messages, filter: &[u8]) -> (Vec<Vec<u8>>, u64) {
        let (mut page, mut all) = (SubjectPage::default(), Vec::new());
        while !page.is_last() {
            page.load_next(messages, filter, 100).unwrap();
            all.extend(page.iter().map(|(subject, _)| subject.to_vec()));
        }
        (all, messages.visited.take())
    }

    #[test]
    #[ignore = "slow"]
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
            let names: BTreeSet<Vec<u8>> = (0..200).map(|_| text(false)).collect();
            let subjects = messages(&Vec::from_iter(&names));
            for _ in 0..50 {
                let filter = text(true);
                let naive = names.iter().filter(|name| subject::matches(&filter, name)).cloned();
                let naive: Vec<_> = naive.collect();
                matched += naive.len();
                let shown = String::from_utf8_lossy(&filter);
                let (matches, ..) = found(&subjects, &filter);
                assert_eq!(matches, naive, "{shown}");
            }
        }
        assert!(matched > 10_000, "{matched}");
    }

    #[test]
    fn ranges_that_cannot_match_are_skipped() {
        let subject = |number: usize| format!("s.{}.{}", number % 40, number / 40).into_bytes();
        let subjects = messages(&Vec::from_iter((0..40_000).map(subject)));
        for (filter, matched) in [("s.*.none", 0), ("s.*.7", 40), ("s.*", 0), ("s.7.>", 1000)] {
            let (all, visited) = found(&subjects, filter.as_bytes());
            assert_eq!(all.len(), matched, "{filter}");
            assert!(visited < 1100, "{filter}: {visited}");
        }
    }
}
