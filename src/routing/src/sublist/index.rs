//! The one index of plain interest that all shards of a server share.
//!
//! It answers one question: which other shards have a plain subscriber for this subject, among
//! their clients or behind their routes? A shard writes its own changes, and the others read them
//! without a lock. So a subscription costs the same however many shards there are, and wakes none.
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
//! branches off where the prefix has an entry for `*`. A collision cannot hide a subscriber. It can
//! only send a message to a shard that has none, and that shard matches the message again.
//!
//! Invariant: an account's *version* grows after each change of its filters. A result that was
//! computed after reading a version therefore holds for as long as that version does.

use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering, fence};
use std::sync::{Arc, OnceLock};

use foldhash::fast::FixedState;
use papaya::{Compute, Guard, HashMap, Operation};
use ringmesh_base::ids::{AccountId, ShardId, ShardSet, SubscriptionId};
use smallvec::SmallVec;

use super::hashing::{Hashing, Prefix};
use super::trie::Walk;
use super::{Member, Owner, tokens};
use crate::mailbox::Side;

/// The most tokens of a filter in the index. A search cannot tell that a literal token leads
/// nowhere, so a filter of many wildcards costs it the square of their number.
const TOKENS_MAX: usize = 16;
/// Accounts whose ids are equal modulo this number share a [`Stripe`].
const STRIPES: usize = 64;

/// The plain interest of all shards of a server.
pub struct InterestIndex {
    seed: OnceLock<u64>,
    entries: HashMap<Prefix, Counts, FixedState>,
    stripes: [Stripe; STRIPES],
    /// The shards that want to hear of new interest, as bits.
    watchers: AtomicU64,
}

/// The sources that have an entry, each with its number of subscribers or filters. None is zero.
type Counts = SmallVec<[(Source, u32); 2]>;

// The alignment keeps one account's changes out of the cache lines that other accounts read.
#[derive(Default)]
#[repr(align(128))]
struct Stripe {
    version: AtomicU64,
    /// Bit `n` says that some filter has had `*` as its token `n`, and bit `TOKENS_MAX + n` says so
    /// of `>`. Searches skip the other positions.
    wildcards: AtomicU32,
}

/// The clients or the routes of one shard.
type Source = (ShardId, Side);

/// The outcome of a search.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Found {
    /// For each [`Side`], the shards that have a matching filter.
    sources: [ShardSet; 2],
    version: u64,
}

/// One shard's access to the index.
#[derive(Clone, Debug)]
pub(crate) struct ShardIndex {
    index: Arc<InterestIndex>,
    shard: ShardId,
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

    /// Adds `change` to the count of `source` in an entry. Returns whether that count has become
    /// zero, or has ceased to be.
    fn count(&self, entry: Prefix, source: Source, change: i32, guard: &impl Guard) -> bool {
        let position = |counts: &Counts| counts.iter().position(|(known, _)| *known == source);
        let update = |found: Option<(&Prefix, &Counts)>| {
            let mut counts = found.map(|(_, counts)| counts.clone()).unwrap_or_default();
            let before = position(&counts).map_or(0, |at| counts.swap_remove(at).1);
            match before.saturating_add_signed(change) {
                after if after == before => return Operation::Abort(()),
                0 if counts.is_empty() => return Operation::Remove,
                0 => {}
                after => counts.push((source, after)),
            }
            Operation::Insert(counts)
        };
        match self.entries.compute(entry, update, guard) {
            Compute::Inserted(..) | Compute::Removed(..) => true,
            Compute::Updated { old: (_, old), new: (_, new) } => old.len() != new.len(),
            Compute::Aborted(()) => false,
        }
    }
}

impl Default for InterestIndex {
    fn default() -> Self {
        Self {
            seed: OnceLock::new(),
            entries: HashMap::default(),
            stripes: std::array::from_fn(|_| Stripe::default()),
            watchers: AtomicU64::new(0),
        }
    }
}

impl fmt::Debug for InterestIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InterestIndex").field("len", &self.entries.len()).finish_non_exhaustive()
    }
}

impl Found {
    /// The proxies of the sources that have matched.
    pub(super) fn members(self) -> impl Iterator<Item = Member> {
        self.sources.into_iter().enumerate().flat_map(|(side, shards)| {
            let id = move |shard: ShardId| SubscriptionId::at(2 * shard.index() + side);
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

    /// Adds `change` subscribers of this shard. Returns whether they were its first or its last.
    pub(crate) fn change(
        &self,
        side: Side,
        account: AccountId,
        filter: &[u8],
        change: i32,
    ) -> bool {
        debug_assert!(Self::admits(filter));
        let (source, stripe) = ((self.shard, side), self.stripe(account));
        let guard = self.index.entries.guard();
        let mut prefix = self.root(account);
        let mut branches = SmallVec::<[Prefix; TOKENS_MAX]>::new();
        let mut wildcards = 0;
        let mut tokens = tokens(filter).enumerate().peekable();
        while let Some((depth, token)) = tokens.next() {
            prefix = prefix.with(self.hashing.filter_token(token));
            wildcards |= u32::from(token == b"*") << depth;
            wildcards |= u32::from(token == b">") << (TOKENS_MAX + depth);
            if token == b"*" && tokens.peek().is_some() {
                branches.push(prefix);
            }
        }
        if !self.index.count(prefix.with(Prefix::END), source, change, &guard) {
            return false;
        }
        for branch in branches {
            self.index.count(branch, source, change.signum(), &guard);
        }
        if wildcards != 0 {
            stripe.wildcards.fetch_or(wildcards, Ordering::Relaxed);
        }
        stripe.version.fetch_add(1, Ordering::Release);
        true
    }

    /// Whether another shard has exactly this filter.
    pub(crate) fn contains(&self, account: AccountId, filter: &[u8]) -> bool {
        let with = |prefix: Prefix, token| prefix.with(self.hashing.filter_token(token));
        let entry = tokens(filter).fold(self.root(account), with).with(Prefix::END);
        self.others(entry, &self.index.entries.guard()).next().is_some()
    }

    /// A counter that grows with each change of the account's filters.
    #[inline]
    pub(crate) fn version(&self, account: AccountId) -> u64 {
        self.stripe(account).version.load(Ordering::Acquire)
    }

    /// Enters or leaves the [watchers](Self::watchers). Returns whether this shard has just entered.
    ///
    /// Of a concurrent change, either the writer sees the new watcher, or the watcher sees the
    /// change if it looks afterwards. That takes a fence on both sides, as in Dekker's algorithm.
    pub(crate) fn set_watching(&self, is_watching: bool) -> bool {
        let bit = 1 << self.shard.0;
        if (self.index.watchers.load(Ordering::Relaxed) & bit != 0) == is_watching {
            return false;
        }
        self.index.watchers.fetch_xor(bit, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        is_watching
    }

    /// The other shards that must be told of the interest that this shard has just added.
    pub(crate) fn watchers(&self) -> ShardSet {
        fence(Ordering::SeqCst);
        let bits = self.index.watchers.load(Ordering::Relaxed) & !(1 << self.shard.0);
        (0..64)
            .take_while(|at| bits >> at != 0)
            .filter(|at| bits >> at & 1 != 0)
            .map(ShardId)
            .collect()
    }

    fn root(&self, account: AccountId) -> Prefix {
        Prefix::ROOT.with(self.hashing.bytes(&account.0.to_le_bytes()))
    }

    #[inline]
    fn stripe(&self, account: AccountId) -> &Stripe {
        &self.index.stripes[account.index() % STRIPES]
    }

    /// The sources of an entry, except for this shard, which has its own interest in its sublists.
    fn others<'a>(&'a self, entry: Prefix, guard: &'a impl Guard) -> impl Iterator<Item = Source> {
        let counts = self.index.entries.get(&entry, guard).into_iter().flatten();
        counts.map(|(source, _)| *source).filter(|(shard, _)| *shard != self.shard)
    }
}

impl Reader {
    pub(super) const fn new(index: ShardIndex, account: AccountId) -> Self {
        Self { index, account, stack: Vec::new() }
    }

    /// Whether no filter has changed since `found` was computed.
    #[inline]
    pub(super) fn is_current(&self, found: &Found) -> bool {
        found.version == self.index.version(self.account)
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
        let is_same = now.sources == found.sources;
        if is_same {
            *found = now;
        }
        (is_same, lookups)
    }

    /// Searches for `subject`, which `walk` has just split into tokens. Also returns the number of
    /// lookups.
    pub(super) fn search(&mut self, subject: &[u8], walk: &mut Walk) -> (Found, u64) {
        let Self { index, account, stack } = self;
        let version = index.version(*account);
        let wildcards = index.stripe(*account).wildcards.load(Ordering::Relaxed);
        let guard = index.index.entries.guard();
        let (mut sources, mut lookups) = ([ShardSet::NONE; 2], 0);
        let mut look_up = |entry| {
            lookups += 1;
            index.others(entry, &guard)
        };
        let mut add = |(shard, side): Source| sources[side as usize].insert(shard);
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
        (Found { sources, version }, lookups)
    }
}
