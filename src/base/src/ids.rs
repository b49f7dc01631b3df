//! Typed identifiers for shards, connections, accounts and table slots.
//!
//! A shard keeps its connections and subscriptions in tables. A *slot* is a position in such a
//! table, which is reused once its entry is gone.

use std::fmt;
use std::num::NonZeroU64;
use std::ops::{BitOr, BitOrAssign};
use std::sync::atomic::{AtomicU64, Ordering};

use ringmesh_ring::Token;

/// A connection of this server: the shard that serves it, and its token there.
///
/// The token includes a generation, so a stale id never refers to another connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId {
    /// The shard.
    pub shard: ShardId,
    /// The connection on that shard.
    pub token: Token,
}

/// A zero-based shard index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u16);

impl ShardId {
    /// The shard that handles server-wide work.
    pub const FIRST: Self = Self(0);

    /// The first `count` shards, in order.
    pub fn first(count: u16) -> impl Iterator<Item = Self> {
        (0..count).map(Self)
    }

    /// The shard as a table index.
    #[must_use]
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An index into the server's account table.
///
/// Ids are never reused, so they are safe to pass between threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AccountId(pub u16);

impl AccountId {
    /// The global account `$G`, for clients that are not assigned to any other account.
    pub const GLOBAL: Self = Self(0);
    /// The system account.
    pub const SYSTEM: Self = Self(1);

    /// The account as a table index.
    #[must_use]
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

/// Identifies one version of a user's permissions. Never reused, even for the same user after a
/// reload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PermissionsId(NonZeroU64);

impl PermissionsId {
    /// Allocates a unique id.
    #[must_use]
    pub fn next() -> Self {
        static ALLOCATED: AtomicU64 = AtomicU64::new(0);
        let before = ALLOCATED.fetch_add(1, Ordering::Relaxed);
        Self(NonZeroU64::MIN.saturating_add(before))
    }
}

/// Defines a typed 32-bit index into one kind of table.
macro_rules! slot {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u32);

        impl $name {
            /// The slot with this index.
            ///
            /// # Panics
            ///
            /// If the table has 2^32 slots.
            #[must_use]
            #[inline]
            pub fn at(index: usize) -> Self {
                Self(u32::try_from(index).expect("a table has fewer than 2^32 slots"))
            }

            /// The slot's index in its table.
            #[must_use]
            #[inline]
            pub const fn index(self) -> usize {
                self.0 as usize
            }
        }
    };
}

slot! {
    /// An index into a shard's connection table.
    ///
    /// Slots are reused. Use a [`Token`] for references that may outlive the connection.
    ConnSlot
}

slot! {
    /// An index into a shard's subscription table. Unrelated to the client's sid.
    SubscriptionId
}

slot! {
    /// An index into the router's `LocalInterest`, the table of the subjects and queue groups for
    /// which a shard has subscribers.
    InterestSlot
}

impl ConnSlot {
    /// The slot of `token`.
    #[must_use]
    #[inline]
    pub const fn of(token: Token) -> Self {
        Self(token.index)
    }

    /// The token for this slot and `generation`.
    #[must_use]
    #[inline]
    pub const fn token(self, generation: u32) -> Token {
        Token::new(self.0, generation)
    }
}

/// Returns `found`, the result of looking up `slot`, for a caller that knows it to be `Some`.
///
/// # Panics
///
/// In a debug build, if `found` is `None`. A release build carries on without the connection,
/// because a panic would disconnect every other client too.
#[must_use]
#[inline]
#[track_caller]
pub fn known<T>(found: Option<T>, slot: ConnSlot) -> Option<T> {
    debug_assert!(found.is_some(), "{slot:?} has no {}", std::any::type_name::<T>());
    found
}

/// A bit set of up to 64 shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardSet(u64);

impl ShardSet {
    /// No shard.
    pub const NONE: Self = Self(0);

    /// One shard.
    #[must_use]
    pub const fn of(shard: ShardId) -> Self {
        Self(1 << shard.0)
    }

    /// Whether the set has no shard.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The number of shards in the set.
    #[must_use]
    pub const fn len(self) -> u32 {
        self.0.count_ones()
    }

    /// Whether the set has this shard.
    #[must_use]
    pub const fn contains(self, shard: ShardId) -> bool {
        self.0 & 1 << shard.0 != 0
    }

    /// Adds a shard.
    pub const fn insert(&mut self, shard: ShardId) {
        self.0 |= 1 << shard.0;
    }

    /// Removes a shard.
    pub const fn remove(&mut self, shard: ShardId) {
        self.0 &= !(1 << shard.0);
    }

    /// The set difference.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// The set's shards, the lowest first.
    pub fn iter(self) -> impl Iterator<Item = ShardId> {
        let mut left = self.0;
        std::iter::from_fn(move || {
            if left == 0 {
                return None;
            }
            let lowest = u16::try_from(left.trailing_zeros()).ok()?;
            left &= left - 1;
            Some(ShardId(lowest))
        })
    }
}

impl BitOr for ShardSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for ShardSet {
    fn bitor_assign(&mut self, other: Self) {
        *self = *self | other;
    }
}

impl FromIterator<ShardId> for ShardSet {
    fn from_iter<I: IntoIterator<Item = ShardId>>(shards: I) -> Self {
        shards.into_iter().fold(Self::NONE, |set, shard| set | Self::of(shard))
    }
}
