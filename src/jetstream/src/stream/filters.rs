//! Overlap checks and matching for long lists of subject filters.
//!
//! A request can list thousands of filters, and comparing each with every other would stall the
//! shard. A sorted list serves as an implicit trie instead: binary search narrows it token by
//! token. For `a.b`, for example, only the filters that begin with `*`, `>`, `a.*` or `a.>`, or
//! that equal `a.b`, need a full comparison.

use std::cell::Cell;

use ringmesh_base::subject;

use crate::error::ApiError;

/// The most wildcard filters of one request that may have to visit the same stored subject.
const SCANS_MAX: usize = 32;
/// Lists up to this length are faster to search linearly.
const LINEAR_MAX: usize = 8;

/// The comparisons that one validation may spend. Overlap between wildcard filters is quadratic in
/// the worst case, so a request that exhausts the budget is rejected.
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
            return Err(ApiError::config("too many subjects to check for overlap"));
        }
        Ok(())
    }

    /// [`subject::overlap`], charged to the budget.
    pub(crate) fn overlap(&self, one: &[u8], other: &[u8]) -> Result<bool, ApiError> {
        self.spend(one.len() + other.len())?;
        Ok(subject::overlap(one, other))
    }

    /// The work so far, in the unit of [`Core::charge`](crate::core::Core::charge), which limits
    /// how long JetStream runs in one iteration of the event loop.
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
        self.count_if(filter, |_| true)
    }

    /// The number of indexed filters that match every subject that `filter` does.
    pub(crate) fn count_covering(&self, filter: &[u8]) -> Result<usize, ApiError> {
        self.count_if(filter, |other| subject::covers(other, filter))
    }

    fn count_if(&self, filter: &[u8], holds: impl Fn(&[u8]) -> bool) -> Result<usize, ApiError> {
        self.budget.spend(filter.len())?;
        let prefix = wildcard_prefix(filter);
        let mut count = 0;
        for other in candidates(&self.sorted, prefix.unwrap_or(filter), prefix.is_some()) {
            count += usize::from(self.budget.overlap(filter, other)? && holds(other));
        }
        Ok(count)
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
pub(crate) fn any_matches(sorted: &[Box<[u8]>], subject: &[u8]) -> bool {
    if sorted.len() <= LINEAR_MAX {
        return sorted.iter().any(|filter| subject::matches(filter, subject));
    }
    candidates(sorted, subject, false).any(|filter| subject::matches(filter, subject))
}

/// Rejects filters that would scan a stream's subject index too often.
///
/// A wildcard filter visits every stored subject under its literal prefix, so what counts is how
/// deeply the prefixes nest. `*.x`, `a.*.x` and `a.b.*` all visit `a.b.c`, whereas `a.*` and `b.*`
/// visit no subject in common.
pub(crate) fn check_scans<T: AsRef<[u8]>>(filters: &[T]) -> Result<(), ApiError> {
    let mut prefixes: Vec<_> =
        filters.iter().filter_map(|filter| wildcard_prefix(filter.as_ref())).collect();
    prefixes.sort_unstable();
    // The prefixes that the current prefix starts with. Their filters all visit its subjects.
    let mut nested: Vec<&[u8]> = Vec::new();
    for prefix in prefixes {
        nested.retain(|outer| prefix.starts_with(outer));
        nested.push(prefix);
        if nested.len() > SCANS_MAX {
            let text = format!("more than {SCANS_MAX} wildcard filters share a prefix");
            return Err(ApiError::config(text));
        }
    }
    Ok(())
}

/// The bytes before the first wildcard character, if there is one.
fn wildcard_prefix(filter: &[u8]) -> Option<&[u8]> {
    memchr::memchr2(b'*', b'>', filter).map(|at| &filter[..at])
}

/// The filters that may match `path`, which is a subject or, if `is_prefix`, the part of a filter
/// before its first wildcard.
///
/// For `a.b`, it first yields the filters that begin with `*` or `>`, and narrows `rest` to those
/// that begin with `a.`. Then it yields those that continue with `*` or `>`, and narrows `rest` to
/// `a.b`. Finally it yields the filters that equal `a.b` or, if `is_prefix`, all of `rest`.
fn candidates<'a, T: AsRef<[u8]>>(
    sorted: &'a [T],
    path: &'a [u8],
    is_prefix: bool,
) -> impl Iterator<Item = &'a T> {
    let mut tokens = path.split_inclusive(|byte| *byte == b'.');
    let (mut rest, mut offset) = (sorted, 0);
    let ranges = std::iter::from_fn(move || {
        let range = Some(std::mem::take(&mut rest)).filter(|range| !range.is_empty())?;
        let Some(token) = tokens.next() else {
            // All of `range` starts with `path`, and the filters that end there sort first.
            let end = range.partition_point(|filter| is_prefix || filter.as_ref().len() == offset);
            return Some([&range[..end], &[]]);
        };
        let wildcards = [narrow(range, offset, b"*"), narrow(range, offset, b">")];
        rest = narrow(range, offset, token);
        offset += token.len();
        Some(wildcards)
    });
    ranges.flatten().flatten()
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
                assert_eq!(any_matches(&filters, &query), matches);
            }
        }
    }

    #[test]
    fn only_filters_with_nested_prefixes_count_as_repeated_scans() {
        let list = |pattern: &str, len: usize| -> Vec<String> {
            (0..len).map(|number| pattern.replace('#', &number.to_string())).collect()
        };
        assert!(check_scans(&list("a.#.>", 1000)).is_ok());
        assert!(check_scans(&list("a.*.#", SCANS_MAX)).is_ok());
        assert!(check_scans(&list("a.*.#", SCANS_MAX + 1)).is_err());
    }
}
