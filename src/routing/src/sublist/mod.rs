//! The sublist: subject matching for the subscriptions of one account on one shard.
//!
//! A [`Sublist`] answers one question: which subscriptions match this subject? It is a trie of
//! filter tokens (`trie`) behind a bounded cache of results (`cache`). For `orders.new`, the
//! `Matches` might list two plain subscriptions, on `orders.*` and `>`, and the queue group
//! `workers`. `Groups` then picks one member of the group by weight.
//!
//! The sublist stores only subscription [ids](SubscriptionId), each as a `Member`. The caller maps
//! the ids to clients, shards and servers.
//!
//! The interest of other shards is not in the trie, but in the server's `index` or in a compact
//! table (`shared`). Their entries have no ids of their own. A match reports such an entry with the
//! id of its owner's proxy.
//!
//! Invariant: an insertion, removal or weight change invalidates every cached result that its
//! filter matches. The index cannot do that, so a cached result is confirmed if the index has
//! changed.

mod cache;
mod groups;
mod hashing;
mod index;
mod members;
mod shared;
mod subscription;
#[cfg(test)]
mod tests;
mod trie;
mod weighted;

pub use cache::Publishers;
pub use groups::Groups;
pub(crate) use groups::{Chosen, Eligible};
pub use index::InterestIndex;
pub(crate) use index::{Role, ShardIndex};
pub use subscription::{Importer, OwnedKey, Owner, SharedKey, Subscription};

use ringmesh_base::ids::{AccountId, ConnSlot, SubscriptionId};
use ringmesh_base::subject::{self, Filter, Name, SharedName};
use ringmesh_base::work;

use cache::{Cache, Probe};
use hashing::Hashing;
use index::{Found, Reader};
use trie::{Trie, Walk};

/// A subscription as stored in a sublist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The subscription, or its owner's proxy; unique within one filter and queue group.
    pub id: SubscriptionId,
    /// The queue weight: how many subscribers it represents. 1 for a local client.
    pub weight: u32,
}

/// A subscription's queue group membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueMembership<'a> {
    /// The group's name.
    pub group: &'a Name,
    /// The owning local client, if any. Client members have weight 1.
    pub client: Option<ConnSlot>,
}

/// The subscriptions that match a subject, in no particular order.
#[derive(Debug, Default)]
pub struct Matches {
    /// Subscriptions without a queue group. Each receives the message.
    pub plain: Vec<Member>,
    /// How many leading entries of `plain` are [known](Sublist::cache_permissions) to be allowed to
    /// receive the subject. `None` until the subscribers' permissions have been checked.
    permitted: Option<u32>,
    /// Queue groups. One member of each receives the message.
    pub queues: Vec<QueueMatch>,
    /// The cost of the match in [`work`] units; zero for a cached result that needed no check.
    pub work: u64,
    /// The part of `plain` that comes from the index.
    indexed: Found,
    /// Emptied lists, kept for their capacity.
    spare: Vec<QueueLists>,
}

/// A matching queue group, merged across filters. Its members are in [`Groups`].
#[derive(Debug)]
pub struct QueueMatch {
    /// The queue group's name; unique within one [`Matches`].
    pub name: SharedName,
    lists: QueueLists,
    /// Whether all members are [known](Sublist::cache_permissions) to be permitted.
    is_permitted: bool,
}

/// The members of a matching queue group. The lists are never both empty.
#[derive(Debug, Default)]
struct QueueLists {
    /// Indexes into `Groups`: one for each matching filter under which the queue group has members.
    groups: Vec<u32>,
    /// The members on other shards.
    shared: Vec<SharedMember>,
}

/// A queue member on another shard, copied from the `shared` table. `entry` is its slot there.
#[derive(Clone, Copy, Debug)]
struct SharedMember {
    member: Member,
    entry: u32,
}

/// The outcome of [`Sublist::update_shared`].
pub(crate) struct SharedUpdate {
    /// The previous weight.
    pub(crate) before: u32,
    /// The new weight.
    pub(crate) after: u32,
    /// The slot of the entry, if it has been removed.
    pub(crate) removed: Option<u32>,
}

/// Sublist statistics for `/subsz`. Combine several with [`merge`](Self::merge).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SublistStats {
    /// Members that are in the table.
    pub num_subscriptions: u64,
    /// Results in the cache that are still valid.
    pub num_cache: u64,
    /// Members inserted since the beginning.
    pub num_inserts: u64,
    /// Members removed since the beginning.
    pub num_removes: u64,
    /// Calls of [`Sublist::matches`] since the beginning.
    pub num_matches: u64,
    /// Matches served from the cache.
    pub cache_hits: u64,
    /// The most plain members and queue groups that one valid cached result holds.
    pub max_fanout: u64,
    /// Plain members and queue groups of all valid cached results together.
    pub total_fanout: u64,
}

/// The subscription table of one account on one shard.
#[derive(Debug)]
pub struct Sublist {
    hashing: Hashing,
    trie: Trie,
    groups: Groups,
    /// `None` on a server with one shard.
    index: Option<Reader>,
    cache: Cache,
    /// The cache slot found by the last call of `publishers`.
    publishers_of: Option<usize>,
    /// The cache slot of the last search, if it was a hit.
    latest: Option<usize>,
    /// Buffers for trie traversals, kept so that matching does not allocate.
    walk: Walk,
    /// The result of the last search that was not served from the cache.
    found: Matches,
    generation: u64,
    stats: SublistStats,
    /// Whether the cache is enabled (see `disable_sublist_cache`).
    is_cached: bool,
}

impl Sublist {
    /// An empty table. `seed` keeps peers from choosing names whose hashes collide.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self::with_generation(seed, 1)
    }

    /// An empty table whose [generation](Self::generation) starts at `generation`.
    pub(crate) fn with_generation(seed: u64, generation: u64) -> Self {
        Self {
            hashing: Hashing::new(seed),
            trie: Trie::new(),
            groups: Groups::default(),
            index: None,
            cache: Cache::default(),
            publishers_of: None,
            latest: None,
            walk: Walk::default(),
            found: Matches::default(),
            generation,
            stats: SublistStats::default(),
            is_cached: true,
        }
    }

    /// Makes searches include the interest that other shards have in `account`.
    pub(crate) fn join(&mut self, index: &ShardIndex, account: AccountId) {
        self.index = Some(Reader::new(index.clone(), account));
    }

    /// Adds a plain or queue subscription under `filter`, or updates the weight of an existing one.
    pub fn insert(&mut self, filter: &Filter, queue: Option<QueueMembership<'_>>, member: Member) {
        let node = self.trie.find_or_add(&self.hashing, filter);
        let is_new = match queue {
            None => self.trie.node_mut(node).plain.insert(member),
            Some(membership) => {
                let first = &mut self.trie.node_mut(node).first_group;
                self.groups.insert(&self.hashing, (node, first), membership, member)
            }
        };
        self.invalidate_matching(filter);
        self.stats.num_inserts += 1;
        self.stats.num_subscriptions += u64::from(is_new);
    }

    /// Removes a subscription. Returns whether it was present.
    pub fn remove(
        &mut self,
        filter: &[u8],
        queue: Option<QueueMembership<'_>>,
        id: SubscriptionId,
    ) -> bool {
        let Some(node) = self.trie.find(&self.hashing, filter) else { return false };
        let is_removed = match queue {
            None => self.trie.node_mut(node).plain.remove(id),
            Some(membership) => {
                let first = &mut self.trie.node_mut(node).first_group;
                self.groups.remove(&self.hashing, (node, first), membership, id)
            }
        };
        if is_removed {
            self.trie.prune(&self.hashing, node);
            self.invalidate_matching(filter);
            self.stats.num_removes += 1;
            self.stats.num_subscriptions -= 1;
            self.release();
        }
        is_removed
    }

    /// Sets the weight of a non-client queue member. Returns whether it was present.
    pub fn set_weight(
        &mut self,
        filter: &[u8],
        queue: &[u8],
        id: SubscriptionId,
        weight: u32,
    ) -> bool {
        let is_set = self
            .trie
            .find(&self.hashing, filter)
            .and_then(|node| self.groups.members_mut(&self.hashing, node, queue))
            .is_some_and(|members| members.set_weight(id, weight));
        if is_set {
            self.invalidate_matching(filter);
        }
        is_set
    }

    /// Sets the weight of another shard's interest to `update(current weight)`. A weight of 0 means
    /// no interest. If the interest is new, `share` is called for the key to store.
    pub(crate) fn update_shared(
        &mut self,
        (filter, queue): (&Filter, Option<&Name>),
        proxy: SubscriptionId,
        share: impl FnOnce() -> SharedKey,
        update: impl FnOnce(u32) -> u32,
    ) -> SharedUpdate {
        let shared = self.groups.shared.get_or_insert_default();
        let found = shared.find(&self.hashing, filter, queue, proxy);
        let before = found.map_or(0, |entry| shared.entry(entry).member.weight);
        let weight = update(before);
        match (found, weight) {
            _ if weight == before => {}
            (Some(entry), 0) => {
                shared.remove(&self.hashing, entry);
                if let Some(name) = queue {
                    self.groups.release_shared(&self.hashing, name);
                }
                self.stats.num_removes += 1;
                self.stats.num_subscriptions -= 1;
            }
            (Some(entry), _) => shared.set_weight(entry, weight),
            (None, _) => {
                shared.insert(&self.hashing, share(), Member { id: proxy, weight });
                self.stats.num_inserts += 1;
                self.stats.num_subscriptions += 1;
            }
        }
        self.groups.shared.take_if(|shared| shared.is_empty());
        if weight != before {
            self.invalidate_matching(filter);
            self.release();
        }
        SharedUpdate { before, after: weight, removed: found.filter(|_| weight == 0) }
    }

    /// The interest of other shards, in no order.
    pub(crate) fn shared(&self) -> impl Iterator<Item = (&SharedKey, Member)> {
        let entries = self.groups.shared.iter().flat_map(|shared| shared.iter());
        entries.map(|entry| (&entry.key, entry.member))
    }

    /// The subscriptions that match `subject`.
    ///
    /// All tokens of `subject` are literal, including `*` and `>`. A subject with an empty token
    /// matches nothing. Does not allocate once the buffers have grown.
    pub fn matches(&mut self, subject: &[u8]) -> &Matches {
        let (matches, _) = self.search(subject);
        matches
    }

    /// Like [`matches`](Self::matches), but also returns the groups for queue member selection.
    #[inline]
    pub fn search(&mut self, subject: &[u8]) -> (&Matches, &mut Groups) {
        self.stats.num_matches += 1;
        // Try a known cache slot first, which needs no hashing: the slot that `publishers` has just
        // found, or else the slot of the previous search, because consecutive messages often have
        // the same subject.
        let known = self.publishers_of.take().or(self.latest);
        self.latest = None;
        // A server may have thousands of accounts without a subscriber, which get no cache.
        if !self.is_cached || (self.is_empty() && !self.cache.is_allocated()) {
            self.compute(subject);
            if !self.is_cached || self.found.is_empty() {
                return (&self.found, &mut self.groups);
            }
        }
        if let Some(slot) = known
            && self.cache.is_hit(slot, subject)
            && self.is_current(slot, subject)
        {
            return self.hit(slot);
        }
        self.look_up(subject)
    }

    /// Whether the index still agrees with a cached result.
    #[inline]
    fn is_current(&mut self, slot: usize, subject: &[u8]) -> bool {
        let Some(index) = &mut self.index else { return true };
        let matches = self.cache.matches(slot);
        let (is_current, lookups) = if index.is_current(&matches.indexed) {
            (true, 0)
        } else {
            index.confirm(&mut matches.indexed, subject, &mut self.walk)
        };
        matches.work = lookups * work::NODE;
        is_current
    }

    fn look_up(&mut self, subject: &[u8]) -> (&Matches, &mut Groups) {
        let hash = self.hashing.bytes(subject);
        let probe = match self.cache.probe(hash, subject) {
            Probe::Hit(slot) if self.is_current(slot, subject) => return self.hit(slot),
            Probe::Hit(slot) => Probe::Stale(slot),
            miss => miss,
        };
        self.compute(subject);
        self.cache.store(probe, (hash, subject), || self.hashing.class(subject), &self.found);
        (&self.found, &mut self.groups)
    }

    fn hit(&mut self, slot: usize) -> (&Matches, &mut Groups) {
        self.latest = Some(slot);
        self.stats.cache_hits += 1;
        (self.cache.matches(slot), &mut self.groups)
    }

    /// The users that are known to be allowed to publish to `subject`, if the subject is in the
    /// cache. An immediately following search for the same subject skips the lookup.
    pub fn publishers(&mut self, subject: &[u8]) -> Option<&mut Publishers> {
        if !self.is_cached {
            return None;
        }
        // An account may have publishers but no subscriptions. `search` would then bypass a missing
        // cache, and the subject would never get a slot in which to cache its publishers.
        self.cache.allocate_sets();
        self.publishers_of = self.cache.find(self.hashing.bytes(subject), subject);
        self.publishers_of.map(|slot| self.cache.publishers(slot))
    }

    /// Caches which members of the last search result may receive its subject, if that search was a
    /// cache hit. `is_permitted` gets each member and its queue name.
    pub(crate) fn cache_permissions(
        &mut self,
        is_permitted: impl FnMut(Member, Option<&[u8]>) -> bool,
    ) {
        if let Some(slot) = self.latest {
            self.cache.matches(slot).cache_permissions(&self.groups, is_permitted);
        }
    }

    /// Enables the cache, or disables and frees it.
    pub fn set_cached(&mut self, is_cached: bool) {
        self.is_cached = is_cached;
        if !is_cached {
            self.free_cache();
        }
    }

    /// Lets new subjects take over the cache slots that have not been used since the previous call.
    pub(crate) fn age_cache(&mut self) {
        if self.is_empty() && self.cache.is_unused() {
            self.free_cache();
        }
        self.cache.begin_period();
    }

    fn free_cache(&mut self) {
        self.cache = Cache::default();
        self.publishers_of = None;
        self.latest = None;
    }

    /// Invalidates all cached results.
    pub fn invalidate(&mut self) {
        self.generation += 1;
        self.cache.invalidate_all();
    }

    /// Invalidates the cached results that `filter` matches. A wildcard filter invalidates more:
    /// `orders.*` drops every result whose first token hashes like `orders`.
    fn invalidate_matching(&mut self, filter: &[u8]) {
        self.generation += 1;
        match filter {
            [b'*' | b'>'] | [b'*', b'.', ..] => self.cache.invalidate_all(),
            _ if subject::has_wildcard(filter) => {
                self.cache.invalidate_class(self.hashing.class(filter));
            }
            _ => self.cache.invalidate_subject(self.hashing.bytes(filter), filter),
        }
    }

    /// Changes with every insertion, removal and change of a weight, and never repeats.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The current statistics. Scans the whole cache.
    #[must_use]
    pub fn stats(&self) -> SublistStats {
        let mut stats = self.stats;
        for fanout in self.cache.fanouts() {
            stats.num_cache += 1;
            stats.total_fanout += fanout;
            stats.max_fanout = stats.max_fanout.max(fanout);
        }
        stats
    }

    /// Whether there is a plain subscription with exactly this filter.
    #[must_use]
    pub fn has_filter(&self, filter: &[u8]) -> bool {
        let node = self.trie.find(&self.hashing, filter);
        node.is_some_and(|node| !self.trie.node(node).plain.as_slice().is_empty())
            || self.has_shared(filter, None)
    }

    /// Whether a queue group has a member with exactly this filter.
    #[must_use]
    pub(crate) fn has_group(&self, filter: &[u8], name: &[u8]) -> bool {
        let node = self.trie.find(&self.hashing, filter);
        node.is_some_and(|node| self.groups.contains(&self.hashing, node, name))
            || self.has_shared(filter, Some(name))
    }

    /// The queue groups that have a member in the trie with exactly this filter.
    pub(crate) fn groups_of(&self, filter: &[u8]) -> impl Iterator<Item = &Name> {
        let node = self.trie.find(&self.hashing, filter);
        node.into_iter().flat_map(|node| self.groups.names_from(self.trie.node(node).first_group))
    }

    fn has_shared(&self, filter: &[u8], queue: Option<&[u8]>) -> bool {
        self.groups
            .shared
            .as_ref()
            .is_some_and(|shared| shared.contains(&self.hashing, filter, queue))
    }

    /// How many members are in the table.
    #[must_use]
    pub fn len(&self) -> usize {
        usize::try_from(self.stats.num_subscriptions).unwrap_or(usize::MAX)
    }

    /// Whether the table has no member.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stats.num_subscriptions == 0
    }

    /// Frees all buffers once the sublist is empty. A server may have thousands of idle accounts.
    fn release(&mut self) {
        if self.is_empty() {
            self.trie = Trie::new();
            self.groups = Groups::default();
            self.walk = Walk::default();
            self.found = Matches::default();
            // Other shards may still have subscribers. Then `age_cache` decides.
            if self.index.is_none() {
                self.free_cache();
            }
        }
    }

    fn compute(&mut self, subject: &[u8]) {
        self.found.clear();
        if self.is_empty() && self.index.is_none() {
            return;
        }
        let Self { hashing, trie, groups, index, walk, found, stats, .. } = self;
        // A queue group can match under several filters. `groups` recognizes a group that this
        // search has already found by a stamp, and `num_matches` differs for every search.
        let stamp = stats.num_matches;
        walk.run(trie, hashing, subject, |node| {
            found.plain.extend_from_slice(node.plain.as_slice());
            groups.collect(node.first_group, stamp, found);
        });
        let mut visited = walk.visited;
        if let Some(mut shared) = groups.shared.take() {
            visited +=
                shared.search(hashing, subject, walk, |slot, entry| match &entry.key.queue {
                    None => found.plain.push(entry.member),
                    Some(name) => {
                        let member = SharedMember { member: entry.member, entry: slot };
                        groups.collect_shared(hashing, (name, member), stamp, found);
                    }
                });
            groups.shared = Some(shared);
        }
        if let Some(index) = index {
            let (indexed, lookups) = index.search(subject, walk);
            found.plain.extend(indexed.members());
            found.indexed = indexed;
            visited += lookups;
        }
        found.work = visited * work::NODE + found.len() as u64 * work::MEMBER;
    }
}

impl Matches {
    /// How many leading entries of `plain` need no permission check.
    #[must_use]
    pub fn free(&self) -> usize {
        self.permitted.unwrap_or(0) as usize
    }

    /// Moves the plain members that may receive the subject to the front, and marks the queue
    /// groups whose members all may. Runs once per result.
    fn cache_permissions(
        &mut self,
        groups: &Groups,
        mut is_permitted: impl FnMut(Member, Option<&[u8]>) -> bool,
    ) {
        if self.permitted.is_some() {
            return;
        }
        let mut permitted = 0;
        for at in 0..self.plain.len() {
            if is_permitted(self.plain[at], None) {
                self.plain.swap(permitted, at);
                permitted += 1;
            }
        }
        self.permitted = u32::try_from(permitted).ok();
        for queue in &mut self.queues {
            let name = Some(queue.name.as_bytes());
            let mut members = groups.members(queue);
            let sample_is_permitted = members
                .by_ref()
                .take(PRECHECKED_MEMBERS_MAX)
                .all(|member| is_permitted(member, name));
            let is_permitted = sample_is_permitted && members.next().is_none();
            drop(members);
            queue.is_permitted = is_permitted;
        }
    }

    /// Whether nothing matched.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.plain.is_empty() && self.queues.is_empty()
    }

    fn clear(&mut self) {
        self.work = 0;
        self.permitted = None;
        self.plain.clear();
        // Push the lists in reverse, so that a repeat of the same match pops each list for the same
        // group, and finds it large enough.
        for mut queue in self.queues.drain(..).rev() {
            queue.lists.groups.clear();
            queue.lists.shared.clear();
            self.spare.push(queue.lists);
        }
    }

    /// Adds a queue group and returns its index in `queues`.
    fn open_queue(&mut self, name: &SharedName) -> usize {
        let lists = self.spare.pop().unwrap_or_default();
        self.queues.push(QueueMatch { name: SharedName::clone(name), lists, is_permitted: false });
        self.queues.len() - 1
    }

    fn copy_from(&mut self, other: &Self) {
        self.clear();
        self.indexed = other.indexed;
        self.plain.extend_from_slice(&other.plain);
        for queue in &other.queues {
            let index = self.open_queue(&queue.name);
            let lists = &mut self.queues[index].lists;
            lists.groups.extend_from_slice(&queue.lists.groups);
            lists.shared.extend_from_slice(&queue.lists.shared);
        }
    }

    /// How many plain members and groups the result holds, in all lists.
    fn len(&self) -> usize {
        let len = |queue: &QueueMatch| queue.lists.groups.len() + queue.lists.shared.len();
        self.plain.len() + self.queues.iter().map(len).sum::<usize>()
    }

    fn fanout(&self) -> u64 {
        (self.plain.len() + self.queues.len()) as u64
    }

    fn heap_bytes(&self) -> usize {
        let lists = self.queues.iter().map(|queue| &queue.lists).chain(&self.spare);
        let bytes = |lists: &QueueLists| {
            lists.groups.capacity() * size_of::<u32>()
                + lists.shared.capacity() * size_of::<SharedMember>()
        };
        self.plain.capacity() * size_of::<Member>()
            + lists.map(bytes).sum::<usize>()
            + self.queues.capacity() * size_of::<QueueMatch>()
            + self.spare.capacity() * size_of::<QueueLists>()
    }
}

impl QueueMatch {
    /// Whether no member needs a permission check.
    #[must_use]
    pub const fn is_permitted(&self) -> bool {
        self.is_permitted
    }
}

impl SublistStats {
    /// Adds another table's counters.
    pub fn merge(&mut self, other: &Self) {
        self.num_subscriptions += other.num_subscriptions;
        self.num_cache += other.num_cache;
        self.num_inserts += other.num_inserts;
        self.num_removes += other.num_removes;
        self.num_matches += other.num_matches;
        self.cache_hits += other.cache_hits;
        self.max_fanout = self.max_fanout.max(other.max_fanout);
        self.total_fanout += other.total_fanout;
    }
}

fn tokens(filter: &[u8]) -> impl Iterator<Item = &[u8]> {
    filter.split(|&byte| byte == b'.')
}

/// Larger queue groups are not checked in advance, since only one member receives each message.
const PRECHECKED_MEMBERS_MAX: usize = 64;
