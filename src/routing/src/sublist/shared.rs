//! A compact table of the other shards' interest that is not in the `index`: queue groups, and the
//! filters of leaf nodes and gateways.
//!
//! An entry belongs to an *owner*, such as the clients of shard 2 or the routes of shard 3. It
//! names that owner by the id of its proxy.
//!
//! Every shard has its own copy of this interest, so the size of an entry is multiplied by the
//! number of shards. An entry here takes about 40 bytes, however long its filter is: the entry
//! points to a [`SharedKey`] that all shards have in common, and there is no node for each token.
//!
//! The table is a trie with *lazy expansion*. A filter is *filed* under the hash of the shortest
//! prefix that distinguishes it from all other filters, and the shorter prefixes are marked as
//! *branches*:
//!
//! ```text
//!  filters                  filed under     branches
//!  orders.eu.17.created     orders.eu.17    (root), orders, orders.eu
//!  orders.eu.18.*           orders.eu.18
//!  orders.*.audit           orders.*
//! ```
//!
//! A search follows the branches that match the subject, and compares the subject with each filter
//! that it meets. For `orders.eu.17.created`, it follows the branches `orders` and `orders.eu`,
//! meets the first and the third filter, and finds that only the first matches. Hashes only lead to
//! candidates, so a collision can neither lose a match nor invent one. At worst it reports a member
//! twice, which doubles its weight for that subject.
//!
//! Invariant: if a filter is filed under a prefix, every shorter prefix of that filter is a branch.

use ringmesh_base::ids::SubscriptionId;
use ringmesh_base::slot_index::SlotIndex;
use ringmesh_base::subject::Name;
use slab::Slab;

use super::hashing::{self, Hashing, NIL, Prefix, slot};
use super::trie::{Walk, matches};
use super::{Member, SharedKey, tokens};

/// The interest of other shards in one account.
#[derive(Debug, Default)]
pub(super) struct SharedInterest {
    entries: Slab<Entry>,
    /// The first entry of each filter, by the prefix under which it is filed.
    firsts: SlotIndex<u32>,
    /// When several owners or queue groups have the same filter, all entries but the first. Indexed
    /// by filter, queue group and proxy.
    further: SlotIndex<u32>,
    branches: SlotIndex<Branch>,
    /// The branches that a search has yet to visit, each with its prefix and that prefix's number
    /// of tokens. It is a field only so that searches can reuse its allocation.
    stack: Vec<(Prefix, Branch, usize)>,
}

/// The interest of one owner in one filter and queue group.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) key: SharedKey,
    /// The owner's proxy, and the owner's weight in the queue group.
    pub(super) member: Member,
    /// The entries of one filter form a list, so that a search compares that filter once.
    next: u32,
    previous: u32,
}

/// Counts the filters that are filed below a prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Branch {
    filters: u32,
    /// How many of those filters have a wildcard as their next token. If none has, a search skips
    /// the lookups of `*` and `>`.
    wildcards: u32,
}

/// The outcome of looking for a filter.
struct Place {
    /// The hash and the number of tokens of the prefix at which the lookup has ended.
    hash: u32,
    depth: usize,
    /// The filter's first entry, if it has any.
    first: Option<u32>,
}

impl SharedInterest {
    /// The slot of an entry.
    pub(super) fn find(
        &self,
        hashing: &Hashing,
        filter: &[u8],
        queue: Option<&Name>,
        proxy: SubscriptionId,
    ) -> Option<u32> {
        let is_target = |slot: u32| {
            let Entry { key, member, .. } = self.entry(slot);
            member.id == proxy && key.queue.as_deref() == queue && *key.subject == *filter
        };
        let first = self.place(hashing, filter).first?;
        if is_target(first) {
            return Some(first);
        }
        self.further.find(entry_hash(hashing, filter, queue, proxy), is_target)
    }

    pub(super) fn entry(&self, slot: u32) -> &Entry {
        &self.entries[slot as usize]
    }

    pub(super) fn set_weight(&mut self, slot: u32, weight: u32) {
        self.entries[slot as usize].member.weight = weight;
    }

    /// Adds an entry that is not there yet.
    pub(super) fn insert(&mut self, hashing: &Hashing, key: SharedKey, member: Member) {
        let place = self.place(hashing, &key.subject);
        let new = slot(self.entries.insert(Entry { key, member, next: NIL, previous: NIL }));
        let Some(first) = place.first else { return self.add_filter(hashing, new, &place) };
        let second = self.entry(first).next;
        self.link(first, new);
        self.link(new, second);
        self.further.insert(self.entry(new).hash(hashing), new);
    }

    /// Removes the entry in a slot.
    pub(super) fn remove(&mut self, hashing: &Hashing, slot: u32) {
        let Entry { next, previous, .. } = *self.entry(slot);
        if previous != NIL {
            self.further.remove(self.entry(slot).hash(hashing), slot);
        } else if next != NIL {
            // The second entry becomes the first.
            let hash = self.place(hashing, &self.entry(slot).key.subject).hash;
            self.further.remove(self.entry(next).hash(hashing), next);
            self.firsts.insert(hash, next);
            self.firsts.remove(hash, slot);
        } else {
            self.unfile(hashing, slot);
        }
        self.link(previous, next);
        self.entries.remove(slot as usize);
    }

    /// Visits the entries that match `subject`, which `walk` has just split into tokens. Returns
    /// the number of prefixes that were looked up.
    pub(super) fn search(
        &mut self,
        hashing: &Hashing,
        subject: &[u8],
        walk: &mut Walk,
        mut visit: impl FnMut(u32, &Entry),
    ) -> u64 {
        let mut stack = std::mem::take(&mut self.stack);
        let mut lookups = 0;
        stack.extend(self.branch(Prefix::ROOT).map(|root| (Prefix::ROOT, root, 0)));
        while let Some((parent, branch, depth)) = stack.pop() {
            let Some(token) = walk.token_hash(hashing, subject, depth) else { continue };
            let children = [token, Prefix::ANY_ONE, Prefix::ANY_REST];
            let children = if branch.wildcards == 0 { &children[..1] } else { &children[..] };
            for token in children {
                lookups += 1;
                let prefix = parent.with(*token);
                for first in self.firsts.find_all(prefix.hash()) {
                    if matches(&self.entry(first).key.subject, subject) {
                        self.list(first).for_each(|slot| visit(slot, self.entry(slot)));
                    }
                }
                stack.extend(self.branch(prefix).map(|branch| (prefix, branch, depth + 1)));
            }
        }
        self.stack = stack;
        lookups
    }

    /// Whether an entry has exactly this filter and queue group.
    pub(super) fn contains(&self, hashing: &Hashing, filter: &[u8], queue: Option<&[u8]>) -> bool {
        let mut slots = self.list(self.place(hashing, filter).first.unwrap_or(NIL));
        slots.any(|slot| self.entry(slot).key.queue.as_deref().map(Name::as_bytes) == queue)
    }

    /// All entries, in no order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().map(|(_, entry)| entry)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Follows the branches along `filter` until it is found, or to where it would be filed.
    fn place(&self, hashing: &Hashing, filter: &[u8]) -> Place {
        let mut prefix = Prefix::ROOT;
        let mut place = Place { hash: 0, depth: 0, first: None };
        for token in tokens(filter) {
            prefix = prefix.with(hashing.filter_token(token));
            let hash = prefix.hash();
            let first = self.firsts.find(hash, |slot| *self.entry(slot).key.subject == *filter);
            place = Place { hash, depth: place.depth + 1, first };
            if first.is_some() || self.branch(prefix).is_none() {
                break;
            }
        }
        place
    }

    /// Files the first entry of a new filter.
    ///
    /// If another filter has its place, both move down to the first token in which they differ. Say
    /// `orders.eu.17.created` is the only filter, and so is filed under `orders`. Adding
    /// `orders.eu.18.*` moves it to `orders.eu.17`, and files the new filter under `orders.eu.18`.
    fn add_filter(&mut self, hashing: &Hashing, new: u32, place: &Place) {
        let mut depth = place.depth;
        if let Some(other) = self.firsts.find(place.hash, |_| true) {
            let [ours, theirs] = [new, other].map(|slot| tokens(&self.entry(slot).key.subject));
            let common = ours.zip(theirs).take_while(|(ours, theirs)| ours == theirs).count();
            // With fewer tokens in common, the two prefixes differ and only their hashes collide.
            // Both filters can then stay at this depth.
            if common >= depth {
                depth = common + 1;
                self.unfile(hashing, other);
                self.file(hashing, other, depth);
            }
        }
        self.file(hashing, new, depth);
    }

    /// Files the first entry of a filter under the filter's leading `depth` tokens, or under all
    /// its tokens if it has fewer. Each shorter prefix becomes a branch, or counts one more filter.
    fn file(&mut self, hashing: &Hashing, first: u32, depth: usize) {
        let mut prefix = Prefix::ROOT;
        for token in tokens(&self.entries[first as usize].key.subject).take(depth) {
            let wildcards = u32::from(is_wildcard(token));
            if let Some(branch) = self.branches.find_mut(prefix.hash()) {
                branch.filters += 1;
                branch.wildcards += wildcards;
            } else {
                self.branches.insert(prefix.hash(), Branch { filters: 1, wildcards });
            }
            prefix = prefix.with(hashing.filter_token(token));
        }
        self.firsts.insert(prefix.hash(), first);
    }

    /// Undoes [`file`](Self::file).
    fn unfile(&mut self, hashing: &Hashing, first: u32) {
        let mut prefix = Prefix::ROOT;
        for token in tokens(&self.entries[first as usize].key.subject) {
            let branch = self.branches.find_mut(prefix.hash()).expect("a branch leads to a filter");
            branch.filters -= 1;
            branch.wildcards -= u32::from(is_wildcard(token));
            if branch.filters == 0 {
                self.branches.remove(prefix.hash(), Branch::default());
            }
            prefix = prefix.with(hashing.filter_token(token));
            if self.firsts.remove(prefix.hash(), first) {
                return;
            }
        }
        unreachable!("a filter is filed under one of its prefixes");
    }

    fn branch(&self, prefix: Prefix) -> Option<Branch> {
        self.branches.find(prefix.hash(), |_| true)
    }

    /// The slots of the list that starts at `first`, which may be `NIL`.
    fn list(&self, first: u32) -> impl Iterator<Item = u32> {
        let unless_nil = |slot: u32| (slot != NIL).then_some(slot);
        std::iter::successors(unless_nil(first), move |slot| unless_nil(self.entry(*slot).next))
    }

    /// Makes two entries neighbours. Either may be `NIL`.
    fn link(&mut self, previous: u32, next: u32) {
        if previous != NIL {
            self.entries[previous as usize].next = next;
        }
        if next != NIL {
            self.entries[next as usize].previous = previous;
        }
    }
}

impl Entry {
    fn hash(&self, hashing: &Hashing) -> u32 {
        entry_hash(hashing, &self.key.subject, self.key.queue.as_deref(), self.member.id)
    }
}

fn entry_hash(
    hashing: &Hashing,
    filter: &[u8],
    queue: Option<&Name>,
    proxy: SubscriptionId,
) -> u32 {
    let queue = queue.map_or(0, |name| hashing.bytes(name).rotate_left(32));
    hashing::owned(slot(proxy.index()), hashing.bytes(filter) ^ queue)
}

fn is_wildcard(token: &[u8]) -> bool {
    matches!(token, b"*" | b">")
}

const _: () = assert!(size_of::<Option<Entry>>() <= 24, "every shard has one for each filter");
