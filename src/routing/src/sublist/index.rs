//! The one index of plain interest that all shards of a server share.
//!
//! It answers one question: which other shards have a plain subscriber for this subject, among
//! their clients or behind their routes? A shard writes its own changes, and the others read them
//! without waiting. So a subscription costs the same however many shards there are, and wakes none.
//! While one of the tables is resized, its readers help with the buckets that nobody has locked.
//!
//! The index stores only 64-bit hashes, keyed by a secret. A filter has one entry for itself, and
//! one for each `*` that further tokens follow:
//!
//! ```text
//!  filter                   entries
//!  orders.eu.17             orders.eu.17.(end)
//!  orders.*.audit.>         orders.*    orders.*.audit.>.(end)
//! ```
//!
//! A search extends a prefix by the subject's tokens. At each token it also tries `>`, and it
//! branches off where the prefix has an entry for `*`. If hashes collide, a message goes to a shard
//! that has no subscriber for it, which that shard finds out by its own match.
//!
//! Invariant: an account's *version* grows after each change of its filters. A result that was
//! computed after reading a version therefore holds for as long as that version does.

use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use foldhash::fast::FixedState;
use ringmesh_base::ids::{AccountId, ShardId, ShardSet, SubscriptionId};
use scc::hash_index::Entry;
use scc::{Guard, HashIndex};

use super::hashing::{Hashing, Prefix};
use super::trie::Walk;
use super::{Member, Owner, tokens};

/// The most tokens of a filter in the index. A search cannot tell that a literal token leads
/// nowhere, so a filter of many wildcards costs it the square of their number.
const TOKENS_MAX: usize = 16;
/// Accounts whose ids are equal modulo this number share a [`Stripe`].
const STRIPES: usize = 64;
/// The entries are spread over this many tables. A single one would stall a shard for 50 ms when it
/// grows to a million entries.
const TABLES: usize = 256;

/// The plain interest of all shards of a server.
pub struct InterestIndex {
    seed: OnceLock<u64>,
    tables: Box<[HashIndex<Prefix, Counts, FixedState>]>,
    stripes: Box<[Stripe]>,
}

/// The sources that have an entry, each with its number of subscribers. None is zero.
///
/// Only the writer that has locked the entry uses the numbers. It changes them in place, because a
/// replaced entry lengthens the searches of its bucket until it has been collected.
enum Counts {
    One(Count),
    #[expect(clippy::box_collection, reason = "a thin pointer keeps all entries small")]
    Several(Box<Vec<Count>>),
}

type Count = (Source, AtomicU32);

const _: () = assert!(size_of::<Counts>() <= 16);

/// Who has entered a filter.
pub(crate) type Source = (ShardId, Role);

/// Why a shard has entered a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// For its clients and internal subscribers.
    Clients,
    /// For the subscribers behind its routes.
    Routes,
    /// It waits for the filter's first subscriber. Both write the same entry, so whichever comes
    /// second sees the other.
    Waiting,
}

// The alignment keeps one account's changes out of the cache lines that other accounts read.
#[derive(Default)]
#[repr(align(128))]
struct Stripe {
    version: AtomicU64,
    /// The changes that are under way. They may show before the version has grown, and a shard that
    /// has [seen](ShardIndex::contains) a subscriber must not miss it in a cached result.
    writers: AtomicU32,
    /// Bit `n` says that some filter has had `*` as its token `n`, and bit `TOKENS_MAX + n` says so
    /// of `>`. Searches skip the other positions.
    wildcards: AtomicU32,
}

/// The outcome of a search.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Found {
    /// For clients and for routes, the shards that have a matching filter.
    shards: [ShardSet; 2],
    version: u64,
}

/// One shard's access to the index.
#[derive(Clone, Debug)]
pub(crate) struct ShardIndex {
    index: Arc<InterestIndex>,
    pub(crate) shard: ShardId,
    hashing: Hashing,
}

/// Searches the index for the subjects of one account.
#[derive(Debug)]
pub(super) struct Reader {
    index: ShardIndex,
    account: AccountId,
    /// The branches that a search has yet to follow, with their numbers of tokens.
    stack: Vec<(Prefix, usize)>,
}

impl InterestIndex {
    /// The key of the index's hashes, which all shards must use. The first `proposal` is taken.
    pub fn seed(&self, proposal: u64) -> u64 {
        *self.seed.get_or_init(|| proposal)
    }

    fn table(&self, entry: Prefix) -> &HashIndex<Prefix, Counts, FixedState> {
        &self.tables[entry.hash() as usize % TABLES]
    }

    /// Adds `change` to the count of `source` in an entry. If that count has become zero, or has
    /// ceased to be, returns the shards that wait for the entry.
    fn count(&self, entry: Prefix, source: Source, change: i32) -> Option<ShardSet> {
        let mut entry = match self.table(entry).entry_sync(entry) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => {
                let count = u32::try_from(change).ok().filter(|count| *count > 0)?;
                entry.insert_entry(Counts::One((source, count.into())));
                return Some(ShardSet::NONE);
            }
        };
        let own = entry.get().iter().find(|(known, _)| *known == source).map(|(_, count)| count);
        let before = own.map_or(0, |count| count.load(Ordering::Relaxed));
        let after = before.saturating_add_signed(change);
        if (before == 0) == (after == 0) {
            own?.store(after, Ordering::Relaxed);
            return None;
        }
        let others = entry.get().iter().filter(|(known, _)| *known != source);
        let others = others.map(|(known, count)| (*known, count.load(Ordering::Relaxed).into()));
        let counts: Vec<Count> =
            others.chain((after > 0).then_some((source, after.into()))).collect();
        let waiting = counts.iter().filter(|((_, role), _)| *role == Role::Waiting);
        let waiting = waiting.map(|((shard, _), _)| *shard).collect();
        match <[Count; 1]>::try_from(counts) {
            Ok([count]) => entry.update(Counts::One(count)),
            Err(counts) if counts.is_empty() => entry.remove_entry(),
            Err(counts) => entry.update(Counts::Several(Box::new(counts))),
        }
        Some(waiting)
    }
}

impl Counts {
    fn iter(&self) -> std::slice::Iter<'_, Count> {
        match self {
            Self::One(count) => std::slice::from_ref(count).iter(),
            Self::Several(counts) => counts.iter(),
        }
    }
}

impl Default for InterestIndex {
    fn default() -> Self {
        Self {
            seed: OnceLock::new(),
            tables: std::iter::repeat_with(HashIndex::default).take(TABLES).collect(),
            stripes: std::iter::repeat_with(Stripe::default).take(STRIPES).collect(),
        }
    }
}

impl fmt::Debug for InterestIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InterestIndex").finish_non_exhaustive()
    }
}

impl Found {
    /// The proxies of the sources that have matched.
    pub(super) fn members(self) -> impl Iterator<Item = Member> {
        self.shards.into_iter().enumerate().flat_map(|(role, shards)| {
            let id = move |shard: ShardId| SubscriptionId::at(2 * shard.index() + role);
            shards.iter().map(move |shard| Member { id: id(shard), weight: 1 })
        })
    }
}

impl ShardIndex {
    /// `seed` is that of the shard's sublists, whose token hashes the searches reuse.
    pub(crate) fn new(index: Arc<InterestIndex>, shard: ShardId, seed: u64) -> Self {
        assert_eq!(index.seed(seed), seed, "all shards hash alike");
        Self { index, shard, hashing: Hashing::new(seed) }
    }

    /// The owners of the proxies, in the order of their ids.
    pub(crate) fn owners(shards: u16) -> impl Iterator<Item = Owner> {
        ShardId::first(shards).flat_map(|shard| [Owner::Shard(shard), Owner::ShardRoutes(shard)])
    }

    /// Whether a filter is short enough for the index.
    pub(crate) fn admits(filter: &[u8]) -> bool {
        memchr::memchr_iter(b'.', filter).count() < TOKENS_MAX
    }

    /// Adds `change` subscribers of `source`. If they are its first, returns the shards that wait
    /// for them.
    pub(crate) fn change(
        &self,
        source: Source,
        account: AccountId,
        filter: &[u8],
        change: i32,
    ) -> ShardSet {
        debug_assert!(Self::admits(filter));
        let mut prefix = self.root(account);
        let mut wildcards = 0;
        let mut tokens = tokens(filter).enumerate().peekable();
        while let Some((depth, token)) = tokens.next() {
            prefix = prefix.with(self.hashing.filter_token(token));
            wildcards |= u32::from(token == b"*") << depth;
            wildcards |= u32::from(token == b">") << (TOKENS_MAX + depth);
            if token == b"*" && tokens.peek().is_some() {
                self.index.count(prefix, source, change);
            }
        }
        let stripe = self.stripe(account);
        if wildcards != 0 {
            stripe.wildcards.fetch_or(wildcards, Ordering::Relaxed);
        }
        // The entry's own release store publishes this count.
        stripe.writers.fetch_add(1, Ordering::Relaxed);
        let waiting = self.index.count(prefix.with(Prefix::END), source, change);
        let waiting = waiting.filter(|_| source.1 != Role::Waiting);
        if waiting.is_some() {
            stripe.version.fetch_add(1, Ordering::Release);
        }
        stripe.writers.fetch_sub(1, Ordering::Release);
        waiting.filter(|_| change > 0).unwrap_or_default()
    }

    /// Whether another shard has a subscriber with exactly this filter.
    pub(crate) fn contains(&self, account: AccountId, filter: &[u8]) -> bool {
        let with = |prefix: Prefix, token| prefix.with(self.hashing.filter_token(token));
        let entry = tokens(filter).fold(self.root(account), with).with(Prefix::END);
        self.others(entry, &Guard::new()).next().is_some()
    }

    /// A counter that grows with each change of the account's filters.
    #[inline]
    pub(crate) fn version(&self, account: AccountId) -> u64 {
        self.stripe(account).version.load(Ordering::Acquire)
    }

    fn root(&self, account: AccountId) -> Prefix {
        Prefix::ROOT.with(self.hashing.bytes(&account.0.to_le_bytes()))
    }

    #[inline]
    fn stripe(&self, account: AccountId) -> &Stripe {
        &self.index.stripes[account.index() % STRIPES]
    }

    /// The subscribers of an entry, except those of this shard, which are in its sublists.
    fn others<'a>(&'a self, entry: Prefix, guard: &'a Guard) -> impl Iterator<Item = Source> {
        let counts = self.index.table(entry).peek(&entry, guard).into_iter().flat_map(Counts::iter);
        let sources = counts.map(|(source, _)| *source);
        sources.filter(|(shard, role)| *shard != self.shard && *role != Role::Waiting)
    }
}

impl Reader {
    pub(super) const fn new(index: ShardIndex, account: AccountId) -> Self {
        Self { index, account, stack: Vec::new() }
    }

    /// Whether no filter has changed since `found` was computed.
    #[inline]
    pub(super) fn is_current(&self, found: &Found) -> bool {
        self.index.stripe(self.account).writers.load(Ordering::Acquire) == 0
            && found.version == self.index.version(self.account)
    }

    /// Searches for `subject` again. Returns whether the same sources match, and the number of
    /// lookups.
    pub(super) fn confirm(
        &mut self,
        found: &mut Found,
        subject: &[u8],
        walk: &mut Walk,
    ) -> (bool, u64) {
        walk.begin(subject);
        let (now, lookups) = self.search(subject, walk);
        let is_same = now.shards == found.shards;
        if is_same {
            *found = now;
        }
        (is_same, lookups)
    }

    /// Searches for `subject`, which `walk` has just split into tokens. Also returns the number of
    /// lookups.
    pub(super) fn search(&mut self, subject: &[u8], walk: &mut Walk) -> (Found, u64) {
        let mut found = Found { version: self.index.version(self.account), ..Found::default() };
        let mut lookups = self.collect(subject, walk, &mut found.shards);
        // A client may subscribe to `a.>` after we have looked for that, and leave `a.b` before we
        // look there. It has had a subscription all the time, and a second pass finds the new one.
        if !self.is_current(&found) {
            lookups += self.collect(subject, walk, &mut found.shards);
        }
        (found, lookups)
    }

    fn collect(&mut self, subject: &[u8], walk: &mut Walk, shards: &mut [ShardSet; 2]) -> u64 {
        let Self { index, account, stack } = self;
        let wildcards = index.stripe(*account).wildcards.load(Ordering::Relaxed);
        let (guard, mut lookups) = (Guard::new(), 0);
        let mut look_up = |entry| {
            lookups += 1;
            index.others(entry, &guard)
        };
        let mut add = |(shard, role): Source| shards[role as usize].insert(shard);
        let len = walk.len();
        stack.push((index.root(*account), 0));
        while let Some((mut prefix, from)) = stack.pop() {
            for depth in from..len.min(TOKENS_MAX) {
                if wildcards >> (TOKENS_MAX + depth) & 1 != 0 {
                    look_up(prefix.with(Prefix::ANY_REST).with(Prefix::END)).for_each(&mut add);
                }
                let branch = prefix.with(Prefix::ANY_ONE);
                if wildcards >> depth & 1 != 0
                    && (depth + 1 == len || look_up(branch).next().is_some())
                {
                    stack.push((branch, depth + 1));
                }
                let token = walk.token_hash(&index.hashing, subject, depth);
                prefix = prefix.with(token.expect("the subject has that many tokens"));
            }
            if len <= TOKENS_MAX {
                look_up(prefix.with(Prefix::END)).for_each(&mut add);
            }
        }
        lookups
    }
}
