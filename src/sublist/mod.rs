//! The subscribers to a subject: the subscription table of one account in one shard.
//!
//! A [`Sublist`] is a trie over the tokens of the filters, and a bounded cache of results in front
//! of it. Of a subscription it knows only the [id](SubscriptionId): whose it is (a client's, another shard's, a
//! server's) is the caller's business. Of a queue group it chooses one member among those that the caller
//! allows.
//!
//! Invariant: a cached result is served only while nothing was inserted, removed or re-weighted
//! since it was computed; `generation` says so.

mod cache;
mod groups;
mod hashing;
mod members;
mod shares;
mod subscription;
#[cfg(test)]
mod tests;
mod trie;

pub use cache::Publishers;
pub use groups::{Chosen, Groups, Takers};
pub use subscription::{Owner, Subscription};

use cache::{Cache, Probe};
use hashing::Hashing;
use trie::{Trie, Walk};

use crate::ids::{ConnSlot, SubscriptionId};
use crate::subject::{Filter, Name, SharedName};
use crate::work;

/// One receiver, as the caller numbers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The subscription; unique within one filter and queue group.
    pub id: SubscriptionId,
    /// How many receivers stand behind it: 1 for a local one. It counts only in a queue group.
    pub weight: u32,
}

/// A place in a queue group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seat<'a> {
    /// The group's name.
    pub group: &'a Name,
    /// The client whose member it is, by its connection's slot. Its weight is 1.
    pub client: Option<ConnSlot>,
}

/// Everyone who wants a message on one subject. The order says nothing.
#[derive(Debug, Default)]
pub struct Matches {
    /// These all get the message.
    pub plain: Vec<Member>,
    /// So many of them, the first ones, are [known](Sublist::sort_out) to be free to get it.
    free: Option<u32>,
    /// Of each of these one member gets the message.
    pub queues: Vec<QueueMatch>,
    /// The cost of finding them, in the unit of [`work`]; nothing for a cached result.
    pub work: u64,
    /// Emptied lists of groups, kept for their capacity.
    spare: Vec<Vec<u32>>,
}

/// One queue group; [`Groups`] knows its members from all filters that match.
#[derive(Debug)]
pub struct QueueMatch {
    /// The queue group's name; unique within one [`Matches`].
    pub name: SharedName,
    /// One for each filter, never empty. A member that subscribed by two of them is there by two ids.
    groups: Vec<u32>,
    /// All members are [known](Sublist::sort_out) to be free to get it.
    is_free: bool,
}

/// The figures of a table for `/subsz`. Those of several tables add up with [`merge`](Self::merge).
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
    /// How many of those the cache answered.
    pub cache_hits: u64,
    /// The most plain members and queue groups that one valid cached result holds.
    pub max_fanout: u64,
    /// Plain members and queue groups of all valid cached results together.
    pub total_fanout: u64,
}

/// The subscription table of one account in one shard. See the module.
#[derive(Debug)]
pub struct Sublist {
    hashing: Hashing,
    trie: Trie,
    groups: Groups,
    cache: Cache,
    /// Where the cache has the subject whose publishers were asked for just now.
    publishers_of: Option<usize>,
    /// Where it has the result of the last search.
    latest: Option<usize>,
    walk: Walk,
    found: Matches,
    generation: u64,
    stats: SublistStats,
    /// Whether results are kept (`disable_sublist_cache`).
    is_cached: bool,
}

impl Sublist {
    /// An empty table. `seed` keeps peers from choosing names whose hashes collide.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            hashing: Hashing::new(seed),
            trie: Trie::new(),
            groups: Groups::default(),
            cache: Cache::default(),
            publishers_of: None,
            latest: None,
            walk: Walk::default(),
            found: Matches::default(),
            generation: 1,
            stats: SublistStats::default(),
            is_cached: true,
        }
    }

    /// Adds a member under `filter`, which `subject::is_valid_filter` has passed, as a plain
    /// subscriber or in a queue group. A member that is there already gets the new weight.
    pub fn insert(&mut self, filter: &Filter, queue: Option<Seat<'_>>, member: Member) {
        let node = self.trie.find_or_add(&self.hashing, filter);
        let is_new = match queue {
            None => self.trie.node_mut(node).plain.insert(member),
            Some(seat) => {
                let first = &mut self.trie.node_mut(node).first_group;
                self.groups.insert(&self.hashing, (node, first), seat, member)
            }
        };
        self.generation += 1;
        self.stats.num_inserts += 1;
        self.stats.num_subscriptions += u64::from(is_new);
    }

    /// Takes a member out; false when it was not there.
    pub fn remove(&mut self, filter: &[u8], queue: Option<Seat<'_>>, id: SubscriptionId) -> bool {
        let Some(node) = self.trie.find(&self.hashing, filter) else { return false };
        let is_removed = match queue {
            None => self.trie.node_mut(node).plain.remove(id),
            Some(seat) => {
                let first = &mut self.trie.node_mut(node).first_group;
                self.groups.remove(&self.hashing, (node, first), seat, id)
            }
        };
        if is_removed {
            self.trie.prune(&self.hashing, node);
            self.generation += 1;
            self.stats.num_removes += 1;
            self.stats.num_subscriptions -= 1;
            self.release();
        }
        is_removed
    }

    /// Sets how many receivers stand behind a queue member that is no client's; false when it is not there.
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
        self.generation += u64::from(is_set);
        is_set
    }

    /// The members that want a message on `subject`, which may be anything that a client published to.
    ///
    /// The tokens of `subject` are taken literally, also `*` and `>`; one with an empty token is
    /// wanted by no member. Allocates nothing once its buffers have grown.
    pub fn matches(&mut self, subject: &[u8]) -> &Matches {
        self.search(subject).0
    }

    /// The same, and the queue groups, to choose members of those that match.
    pub fn search(&mut self, subject: &[u8]) -> (&Matches, &mut Groups) {
        self.stats.num_matches += 1;
        let known = self.publishers_of.take();
        self.latest = None;
        if self.is_empty() {
            self.found.clear();
            return (&self.found, &mut self.groups);
        }
        if !self.is_cached {
            self.compute(subject);
            return (&self.found, &mut self.groups);
        }
        if let Some(slot) = known
            && self.cache.is_hit(slot, subject, self.generation)
        {
            return self.hit(slot);
        }
        let hash = self.hashing.bytes(subject);
        let probe = self.cache.probe(hash, subject, self.generation);
        if let Probe::Hit(slot) = probe {
            return self.hit(slot);
        }
        self.compute(subject);
        self.cache.store(probe, (hash, subject), self.generation, &self.found);
        (&self.found, &mut self.groups)
    }

    fn hit(&mut self, slot: usize) -> (&Matches, &mut Groups) {
        self.latest = Some(slot);
        self.stats.cache_hits += 1;
        (self.cache.matches(slot), &mut self.groups)
    }

    /// The users known to be allowed to publish to `subject`, if it comes again and again. A search for the same
    /// subject is short afterwards.
    pub fn publishers(&mut self, subject: &[u8]) -> Option<&mut Publishers> {
        if !self.is_cached {
            return None;
        }
        let hash = self.hashing.bytes(subject);
        self.publishers_of = self.cache.find(hash, subject);
        if self.publishers_of.is_none() && self.is_empty() {
            // No search will keep it.
            self.found.clear();
            let probe = self.cache.probe(hash, subject, self.generation);
            self.cache.store(probe, (hash, subject), self.generation, &self.found);
        }
        self.publishers_of.map(|slot| self.cache.publishers(slot))
    }

    /// After a search: notes which members are free to get everything on its subject, if its result is kept.
    /// `is_free` is told of each with its queue group.
    pub fn sort_out(&mut self, is_free: impl FnMut(Member, Option<&[u8]>) -> bool) {
        if let Some(slot) = self.latest {
            self.cache.matches_mut(slot).sort_out(&self.groups, is_free);
        }
    }

    /// Keeps results from now on, or does not.
    pub fn set_cached(&mut self, is_cached: bool) {
        self.is_cached = is_cached;
    }

    /// Notes that a subscription has changed in a way that makes kept results outdated.
    pub fn invalidate(&mut self) {
        self.generation += 1;
    }

    /// Changes with every insertion, removal and change of a weight, and never repeats.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The counters so far; looks at every cached result.
    #[must_use]
    pub fn stats(&self) -> SublistStats {
        let mut stats = self.stats;
        for fanout in self.cache.fanouts(self.generation) {
            stats.num_cache += 1;
            stats.total_fanout += fanout;
            stats.max_fanout = stats.max_fanout.max(fanout);
        }
        stats
    }

    /// Whether a member without a queue group subscribed by just this filter.
    #[must_use]
    pub fn has_filter(&self, filter: &[u8]) -> bool {
        let node = self.trie.find(&self.hashing, filter);
        node.is_some_and(|node| !self.trie.node(node).plain.as_slice().is_empty())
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

    /// Gives back the memory of results, when no member is left and it is much.
    fn release(&mut self) {
        if self.is_empty() && self.cache.heap_bytes() + self.found.heap_bytes() > RESULT_BYTES_KEPT
        {
            self.cache = Cache::default();
            self.found = Matches::default();
        }
    }

    fn compute(&mut self, subject: &[u8]) {
        let Self { hashing, trie, groups, walk, found, stats, .. } = self;
        found.clear();
        walk.run(trie, hashing, subject, |node| {
            found.plain.extend_from_slice(node.plain.as_slice());
            groups.collect(node.first_group, stats.num_matches, found);
        });
        found.work = walk.visited * work::NODE + found.len() as u64 * work::MEMBER;
    }
}

impl Matches {
    /// How many plain members, the first ones, are free to get everything on this subject.
    #[must_use]
    pub fn free(&self) -> usize {
        self.free.unwrap_or(0) as usize
    }

    /// Puts the plain members first that are free, and marks the queue groups of which all are, unless that was
    /// done.
    fn sort_out(
        &mut self,
        groups: &Groups,
        mut is_free: impl FnMut(Member, Option<&[u8]>) -> bool,
    ) {
        if self.free.is_some() {
            return;
        }
        let mut free = 0;
        for at in 0..self.plain.len() {
            if is_free(self.plain[at], None) {
                self.plain.swap(free, at);
                free += 1;
            }
        }
        self.free = u32::try_from(free).ok();
        for queue in &mut self.queues {
            let name = Some(queue.name.as_bytes());
            let mut members = groups.members(queue);
            let few_are_free = members.by_ref().take(ASKED_MAX).all(|member| is_free(member, name));
            let is_free = few_are_free && members.next().is_none();
            drop(members);
            queue.is_free = is_free;
        }
    }

    /// Whether no member wants the message.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.plain.is_empty() && self.queues.is_empty()
    }

    fn clear(&mut self) {
        self.work = 0;
        self.free = None;
        self.plain.clear();
        // Backwards, so that the same result finds the same capacities again.
        for mut queue in self.queues.drain(..).rev() {
            queue.groups.clear();
            self.spare.push(queue.groups);
        }
    }

    /// Adds a queue group and says where in `queues` it is.
    fn open_queue(&mut self, name: &SharedName) -> usize {
        let groups = self.spare.pop().unwrap_or_default();
        self.queues.push(QueueMatch { name: SharedName::clone(name), groups, is_free: false });
        self.queues.len() - 1
    }

    fn copy_from(&mut self, other: &Self) {
        self.clear();
        self.plain.extend_from_slice(&other.plain);
        for queue in &other.queues {
            let place = self.open_queue(&queue.name);
            self.queues[place].groups.extend_from_slice(&queue.groups);
        }
    }

    /// How many plain members and groups it holds, in all lists.
    fn len(&self) -> usize {
        self.plain.len() + self.queues.iter().map(|queue| queue.groups.len()).sum::<usize>()
    }

    fn fanout(&self) -> u64 {
        (self.plain.len() + self.queues.len()) as u64
    }

    fn heap_bytes(&self) -> usize {
        let queued = self.queues.iter().map(|queue| queue.groups.capacity());
        let spare = self.spare.iter().map(Vec::capacity);
        self.plain.capacity() * size_of::<Member>()
            + queued.chain(spare).sum::<usize>() * size_of::<u32>()
            + self.queues.capacity() * size_of::<QueueMatch>()
            + self.spare.capacity() * size_of::<Vec<u32>>()
    }
}

impl QueueMatch {
    /// Whether all members are free to get everything on this subject.
    #[must_use]
    pub const fn is_free(&self) -> bool {
        self.is_free
    }
}

impl SublistStats {
    /// The share of matches that the cache answered, 0 to 1.
    #[must_use]
    pub fn cache_hit_rate(&self) -> f64 {
        ratio(self.cache_hits, self.num_matches)
    }

    /// Plain members and queue groups that a valid cached result holds on average.
    #[must_use]
    pub fn avg_fanout(&self) -> f64 {
        ratio(self.total_fanout, self.num_cache)
    }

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

/// Members of a queue group that are asked about for one message, of which one gets it.
const ASKED_MAX: usize = 64;

/// An empty table keeps at most this many bytes of old results for their capacity.
const RESULT_BYTES_KEPT: usize = 256 << 10;

fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}
