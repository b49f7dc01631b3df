//! The hash functions of a sublist.
//!
//! A sublist hashes subjects, their single tokens, and the prefixes of filters.
//!
//! Clients choose their subjects, and could choose thousands that collide to make every lookup
//! slow. So each sublist hashes with a seed that clients do not know.

use std::fmt;
use std::hash::Hasher;

use foldhash::SharedSeed;
use foldhash::quality::FoldHasher;

use super::cache::Class;

/// Makes all hashes of one table from one seed.
#[derive(Clone)]
pub(super) struct Hashing {
    seed: u64,
    shared: SharedSeed,
}

impl Hashing {
    pub(super) fn new(seed: u64) -> Self {
        // Mix the seed, because a small one would hash short keys poorly.
        let seed = fastrand::Rng::with_seed(seed).u64(..);
        Self { seed, shared: SharedSeed::from_u64(seed) }
    }

    pub(super) fn bytes(&self, bytes: &[u8]) -> u64 {
        let mut hasher = FoldHasher::with_seed(self.seed, &self.shared);
        hasher.write(bytes);
        hasher.finish()
    }

    /// The hash of a filter's token. The wildcards get fixed values, so that they differ from a
    /// literal `*` or `>` in a published subject.
    pub(super) fn filter_token(&self, token: &[u8]) -> u64 {
        match token {
            b"*" => Prefix::ANY_ONE,
            b">" => Prefix::ANY_REST,
            literal => self.bytes(literal),
        }
    }

    /// The class of a subject, or of all subjects of a filter whose first token is literal. The
    /// match cache groups subjects into classes by their first token, and a wildcard subscription
    /// invalidates one class.
    pub(super) fn class(&self, subject: &[u8]) -> Class {
        let first_token = subject.split(|byte| *byte == b'.').next().unwrap_or_default();
        Class::of(self.bytes(first_token))
    }
}

impl fmt::Debug for Hashing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hashing").finish_non_exhaustive()
    }
}

/// The hash of the leading tokens of a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Prefix(u64);

impl Prefix {
    /// No token.
    pub(super) const ROOT: Self = Self(ODD);
    /// The hash of the token `*`.
    pub(super) const ANY_ONE: u64 = 1;
    /// The hash of the token `>`.
    pub(super) const ANY_REST: u64 = 2;
    /// Follows the last token, where a whole filter must differ from a prefix.
    pub(super) const END: u64 = 3;

    /// This prefix, followed by the token with that hash.
    pub(super) const fn with(self, token: u64) -> Self {
        Self((self.0.rotate_left(32) ^ token).wrapping_mul(ODD))
    }

    /// The 32 bits that the tables use. A multiplication mixes the upper half better than the lower
    /// half.
    pub(super) const fn hash(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

/// Combines the hash `inner` with the slot of its `owner`, such as a token's hash with the trie
/// node that it follows. All owners can then share one hash table.
pub(super) fn owned(owner: u32, inner: u64) -> u32 {
    let product = (inner ^ u64::from(owner).wrapping_mul(ODD)).wrapping_mul(ODD);
    (product >> 32) as u32
}

/// A slab index as the tables store it.
pub(super) fn slot(index: usize) -> u32 {
    u32::try_from(index).expect("a table has fewer than 2^32 slots")
}

/// No slot.
pub(super) const NIL: u32 = u32::MAX;

/// The golden ratio as a fraction of 2^64: its multiples spread well.
const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
