//! Overlap checks and matching for long lists of subject filters.
//!
//! A request can list thousands of filters, and comparing each with every other would stall the
//! shard. A sorted list serves as an implicit trie instead: binary search narrows it token by
//! token. For `a.b`, for example, the search follows `a`, `*` and `>`, and below the first two it
//! follows `b`, `*` and `>`.

use std::cell::Cell;
use std::ops::ControlFlow;

use ringmesh_base::subject;

use crate::error::{ApiError, Cause};

/// Lists up to this length are faster to search linearly.
const LINEAR_MAX: usize = 8;

/// The comparisons that one validation may spend. Overlap between wildcard filters is quadratic in
/// the worst case, so a request that exhausts the budget is rejected. That takes over a thousand
/// filters with a wildcard where a thousand others have different literal tokens.
pub(crate) struct Budget {
    /// In bytes compared.
    spent: Cell<usize>,
}

impl Budget {
    const MAX: usize = 64 << 20;
    /// The fixed cost of a comparison.
    const OVERHEAD: usize = 32;

    pub(crate) const fn new() -> Self {
        Self { spent: Cell::new(0) }
    }

    /// Accounts for one operation on `bytes` bytes.
    pub(crate) fn spend(&self, bytes: usize) -> Result<(), ApiError> {
        self.spent.set(self.spent.get() + Self::OVERHEAD + bytes);
        if self.spent.get() > Self::MAX {
            return Err(Cause::TooManyComparisons.into());
        }
        Ok(())
    }

    /// [`subject::overlap`], charged to the budget.
    pub(crate) fn overlap(&self, one: &[u8], other: &[u8]) -> Result<bool, ApiError> {
        self.spend(one.len() + other.len())?;
        Ok(subject::overlap(one, other))
    }

    /// The work so far, in the unit of [`Core::spend_work`](crate::core::Core::spend_work).
    pub(crate) fn visits(&self) -> usize {
        self.spent.get() / Self::OVERHEAD
    }
}

/// Filters indexed for overlap checks.
pub(crate) struct OverlapIndex<'a> {
    sorted: Vec<&'a [u8]>,
    pub(crate) budget: Budget,
}

impl<'a> OverlapIndex<'a> {
    pub(crate) fn new<T: AsRef<[u8]>>(filters: &'a [T]) -> Self {
        let mut sorted: Vec<&[u8]> = filters.iter().map(AsRef::as_ref).collect();
        sorted.sort_unstable();
        Self { sorted, budget: Budget::new() }
    }

    /// The number of indexed filters that overlap `filter`, itself included if it is indexed.
    pub(crate) fn count(&self, filter: &[u8]) -> Result<usize, ApiError> {
        self.count_related(filter, Relation::Overlaps)
    }

    /// The number of indexed filters that match every subject that `filter` does.
    pub(crate) fn count_covering(&self, filter: &[u8]) -> Result<usize, ApiError> {
        self.count_related(filter, Relation::Covers)
    }

    fn count_related(&self, filter: &[u8], relation: Relation) -> Result<usize, ApiError> {
        let mut count = 0;
        let flow = walk(&self.sorted, filter, relation, |bytes, found| {
            count += found;
            self.budget.spend(bytes).map_or_else(ControlFlow::Break, ControlFlow::Continue)
        });
        flow.break_value().map_or(Ok(count), Err)
    }

    /// Whether any of `filters` overlaps an indexed one.
    pub(crate) fn overlaps<T: AsRef<[u8]>>(
        &self,
        filters: impl IntoIterator<Item = T>,
    ) -> Result<bool, ApiError> {
        for filter in filters {
            if self.count(filter.as_ref())? > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether any filter of a sorted list matches `subject`.
///
/// It passes its work to `charge`, in subject visits. That is about one visit per token, but a list
/// of near matches, such as all mixtures of `a` and `*`, can cost one visit per filter.
pub(crate) fn any_matches(sorted: &[Box<[u8]>], subject: &[u8], charge: impl Fn(usize)) -> bool {
    if sorted.len() <= LINEAR_MAX {
        return sorted.iter().any(|filter| subject::matches(filter, subject));
    }
    let flow = walk(sorted, subject, Relation::Matches, |bytes, found| {
        charge(1 + bytes / 64);
        if found > 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    flow.is_break()
}

/// How the filters that a search finds relate to its query.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Relation {
    /// They match the query, which is a subject.
    Matches,
    /// They match every subject that the query matches.
    Covers,
    /// They match some subject that the query matches.
    Overlaps,
}

/// Searches the implicit trie. For each branch, `visit` gets the length of the branch's token, and
/// the number of filters that were found there.
fn walk<T: AsRef<[u8]>, B>(
    sorted: &[T],
    query: &[u8],
    relation: Relation,
    mut visit: impl FnMut(usize, usize) -> ControlFlow<B>,
) -> ControlFlow<B> {
    // A node has the filters that share their first `offset` bytes, and the rest of the query.
    // `next` is the top of the stack, so that a search without a fork allocates nothing.
    let (mut next, mut stack) = (Some((sorted, 0, query)), Vec::new());
    while let Some((filters, offset, query)) = next.take().or_else(|| stack.pop()) {
        let (wanted, tail) = split_token(query);
        // `branch` has the filters whose next token is `token`. They all end there or all go on.
        let mut follow = |branch, token: &[u8], is_last: bool| {
            let is_found = is_last && (tail.is_none() || token == b">");
            if !is_last && let Some(tail) = tail {
                stack.extend(next.replace((branch, offset + token.len() + 1, tail)));
            }
            if is_found { <[T]>::len(branch) } else { 0 }
        };
        let tokens: &[&[u8]] = match (wanted, relation) {
            (b">", Relation::Overlaps) => {
                visit(1, filters.len())?;
                continue;
            }
            (b"*", Relation::Overlaps) => {
                let mut rest = filters;
                while let Some(first) = rest.first() {
                    let (token, more) = split_token(&first.as_ref()[offset..]);
                    let branch = branch_of(rest, offset, token, more.is_none());
                    visit(token.len(), follow(branch, token, more.is_none()))?;
                    rest = &rest[branch.len()..];
                }
                continue;
            }
            (b">", Relation::Covers) => &[b">"],
            (b"*" | b">", _) => &[b">", b"*"],
            _ => &[b">", b"*", wanted],
        };
        let mut total = 0;
        for &token in tokens {
            let is_last = tail.is_none() || token == b">";
            let branch = branch_of(filters, offset, token, is_last);
            if !branch.is_empty() {
                total += follow(branch, token, is_last);
            }
        }
        visit(wanted.len(), total)?;
    }
    ControlFlow::Continue(())
}

/// The first token, and what follows its dot.
fn split_token(filter: &[u8]) -> (&[u8], Option<&[u8]>) {
    memchr::memchr(b'.', filter)
        .map_or((filter, None), |at| (&filter[..at], Some(&filter[at + 1..])))
}

/// The filters that have `token` at `offset`, and that end there if `is_last`, or else go on.
fn branch_of<'a, T: AsRef<[u8]>>(
    sorted: &'a [T],
    offset: usize,
    token: &[u8],
    is_last: bool,
) -> &'a [T] {
    let (rest, end) = (narrow(sorted, offset, token), offset + token.len());
    if is_last {
        &rest[..rest.partition_point(|filter| filter.as_ref().len() == end)]
    } else {
        narrow(rest, end, b".")
    }
}

/// Narrows sorted filters that share their first `offset` bytes to the filters that continue with
/// `bytes`.
fn narrow<'a, T: AsRef<[u8]>>(sorted: &'a [T], offset: usize, bytes: &[u8]) -> &'a [T] {
    let rest = &sorted[sorted.partition_point(|filter| filter.as_ref()[offset..] < *bytes)..];
    &rest[..rest.partition_point(|filter| filter.as_ref()[offset..].starts_with(bytes))]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_agrees_with_pairwise_comparison() {
        const TOKENS: [&str; 9] = ["a", "b", "ab", "a-", "a/", "a*", "*a", "!", "*"];
        let mut random = fastrand::Rng::with_seed(1);
        let mut filter = || {
            let mut tokens: Vec<_> =
                (0..random.usize(1..4)).map(|_| random.choice(TOKENS).unwrap()).collect();
            tokens.extend((random.u8(..8) == 0).then_some(">"));
            Box::<[u8]>::from(tokens.join(".").into_bytes())
        };
        for _ in 0..200 {
            let mut filters: Vec<_> = (0..20).map(|_| filter()).collect();
            filters.sort_unstable();
            let index = OverlapIndex::new(&filters);
            for query in (0..50).map(|_| filter()) {
                let overlapping = filters.iter().filter(|filter| subject::overlap(filter, &query));
                assert_eq!(index.count(&query), Ok(overlapping.count()));
                let matches = filters.iter().any(|filter| subject::matches(filter, &query));
                assert_eq!(any_matches(&filters, &query, drop), matches);
                let covering = filters.iter().filter(|filter| subject::covers(filter, &query));
                assert_eq!(index.count_covering(&query), Ok(covering.count()));
            }
        }
    }

    #[test]
    fn filters_that_share_a_wildcard_are_not_compared_in_pairs() {
        let filters: Vec<_> = (0..5000).map(|number| format!("a.*.{number}")).collect();
        let index = OverlapIndex::new(&filters);
        assert!(filters.iter().all(|filter| index.count(filter.as_bytes()) == Ok(1)));
        assert!(index.budget.visits() < 4 * filters.len());
    }
}
