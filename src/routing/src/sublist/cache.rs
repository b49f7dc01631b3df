//! The match cache: remembers the subscriptions that match a subject, so that a busy subject does
//! not walk the trie for every message.
//!
//! **Layout.** The cache is four-way set-associative, like a CPU cache. A subject's hash selects a
//! *set* of four *ways*, and each way points to a *slot* with one subject and its result. Slots
//! keep their buffers when their subject is evicted, so a warm cache does not allocate.
//!
//! **Admission.** The first lookup of a subject only leaves the subject's hash in the set, as a
//! *ghost entry*. The second lookup finds the ghost entry and stores the result. So a subject that
//! is used once, such as an inbox, evicts nothing.
//!
//! **Growth.** Many subjects repeat only briefly, such as the API subjects of a short-lived
//! consumer. If each took a new slot, a lightly loaded server would grow for hours. So the cache
//! adds a slot only if no slot is *idle*, that is, unused since the previous
//! [period](Cache::begin_period) began. A period lasts about a minute. Idle slots are reused but
//! not freed, so the cache keeps the size that its busiest two periods needed.
//!
//! **Invalidation.** A new subscription to `orders.new` invalidates only the slot of that subject.
//! A subscription to `orders.*` invalidates a *class*: the subjects whose first token hashes like
//! `orders`. Each of the 64 classes has a generation counter, and a result is valid while its
//! generation equals the generation of its class.
//!
//! A slot also caches which users may publish to its subject. That does not depend on
//! subscriptions, so it survives invalidation.
//!
//! Invariant: the slots' buffers together hold at most [`BYTES_MAX`], apart from the slot that was
//! stored last.

use ringmesh_base::ids::PermissionsId;

use super::Matches;

/// The match cache of one sublist. Allocated on first use.
#[derive(Debug, Default)]
pub(super) struct Cache {
    sets: Box<[Set]>,
    slots: Vec<Slot>,
    /// The generation of each class, from 1.
    generations: Box<[u64]>,
    heap_bytes: usize,
    /// The last slot that `shrink` visited to enforce [`BYTES_MAX`]. Its next call continues from
    /// there.
    hand: usize,
    /// Counts evictions, to spread them over the ways.
    evictions: usize,
    /// The number of the current period.
    period: u32,
    /// No slot with a lower index is idle, so the search for an idle slot starts here.
    idle_from: usize,
}

/// The result of a cache lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    /// The result in this slot is valid.
    Hit(usize),
    /// The result in this slot is out of date.
    Stale(usize),
    /// A miss with a ghost entry, so the subject is admitted.
    Seen,
    /// A first miss.
    New,
}

#[derive(Clone, Copy, Debug, Default)]
struct Set {
    /// Hashes of the subjects in `slots`; 0 for none.
    tags: [u32; WAYS],
    /// Hashes of recent first misses, newest first.
    ghosts: [u32; WAYS],
    slots: [u16; WAYS],
}

#[derive(Debug, Default)]
struct Slot {
    /// The generation of the slot's class when the result was stored. 0 marks an invalid result.
    generation: u64,
    class: Class,
    /// The way that points to this slot, counted over all sets.
    way: u16,
    /// The period in which the slot was last used.
    used_in: u32,
    subject: Vec<u8>,
    matches: Matches,
    publishers: Publishers,
}

/// The subjects whose first tokens have the same hash, modulo [`CLASSES`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Class(u8);

impl Class {
    pub(super) const fn of(first_token_hash: u64) -> Self {
        Self(first_token_hash.to_le_bytes()[0] % CLASSES)
    }
}

/// The permission sets most recently authorized to publish to a subject.
#[derive(Debug, Default)]
pub struct Publishers([Option<PermissionsId>; PUBLISHERS]);

impl Publishers {
    /// Whether `user` is cached as authorized.
    #[must_use]
    pub fn contains(&self, user: PermissionsId) -> bool {
        self.0.contains(&Some(user))
    }

    /// Adds `user`, evicting the oldest entry.
    pub fn add(&mut self, user: PermissionsId) {
        self.0.rotate_right(1);
        self.0[0] = Some(user);
    }
}

impl Cache {
    pub(super) const fn is_allocated(&self) -> bool {
        !self.sets.is_empty()
    }

    pub(super) fn allocate_sets(&mut self) {
        if !self.is_allocated() {
            self.sets = vec![Set::default(); SETS].into_boxed_slice();
            self.generations = vec![1; CLASSES.into()].into_boxed_slice();
        }
    }

    /// Looks up a subject, and records a ghost entry on a first miss.
    pub(super) fn probe(&mut self, hash: u64, subject: &[u8]) -> Probe {
        self.allocate_sets();
        let tag = tag(hash);
        let set = &mut self.sets[set_index(hash)];
        for way in 0..WAYS {
            if set.tags[way] == tag {
                let index = usize::from(set.slots[way]);
                let slot = &self.slots[index];
                if slot.subject == subject {
                    let is_valid = slot.is_valid(&self.generations);
                    return if is_valid { Probe::Hit(index) } else { Probe::Stale(index) };
                }
            }
        }
        if set.ghosts.contains(&tag) {
            return Probe::Seen;
        }
        set.ghosts.copy_within(..WAYS - 1, 1);
        set.ghosts[0] = tag;
        Probe::New
    }

    /// The slot of a subject, even if stale. Does not record a ghost entry.
    pub(super) fn find(&self, hash: u64, subject: &[u8]) -> Option<usize> {
        let set = self.sets.get(set_index(hash))?;
        let tag = tag(hash);
        (0..WAYS)
            .filter(|way| set.tags[*way] == tag)
            .map(|way| usize::from(set.slots[way]))
            .find(|index| self.slots[*index].subject == subject)
    }

    /// Whether a slot has a valid result of that subject.
    pub(super) fn is_hit(&self, slot: usize, subject: &[u8]) -> bool {
        let slot = self.slots.get(slot);
        slot.is_some_and(|slot| slot.subject == subject && slot.is_valid(&self.generations))
    }

    pub(super) fn invalidate_subject(&mut self, hash: u64, subject: &[u8]) {
        if let Some(slot) = self.find(hash, subject) {
            self.slots[slot].generation = 0;
        }
    }

    pub(super) fn invalidate_class(&mut self, class: Class) {
        if let Some(generation) = self.generations.get_mut(usize::from(class.0)) {
            *generation += 1;
        }
    }

    pub(super) fn invalidate_all(&mut self) {
        self.generations.iter_mut().for_each(|generation| *generation += 1);
    }

    /// Whether no slot has been used in this period.
    pub(super) fn is_unused(&self) -> bool {
        self.slots.iter().all(|slot| slot.used_in != self.period)
    }

    /// Starts a new period. Slots that were not used in the period that has just ended become idle.
    pub(super) fn begin_period(&mut self) {
        self.period += 1;
        self.idle_from = 0;
    }

    pub(super) fn matches(&mut self, slot: usize) -> &mut Matches {
        &mut self.use_slot(slot).matches
    }

    pub(super) fn publishers(&mut self, slot: usize) -> &mut Publishers {
        &mut self.use_slot(slot).publishers
    }

    fn use_slot(&mut self, index: usize) -> &mut Slot {
        let slot = &mut self.slots[index];
        slot.used_in = self.period;
        slot
    }

    /// Stores a result, if `probe` admits the subject and it is within the size limits.
    pub(super) fn store(
        &mut self,
        probe: Probe,
        (hash, subject): (u64, &[u8]),
        class: impl FnOnce() -> Class,
        found: &Matches,
    ) {
        if found.len() > MEMBERS_MAX || subject.len() > SUBJECT_MAX {
            return;
        }
        let index = match probe {
            Probe::Hit(_) | Probe::New => return,
            Probe::Stale(index) => index,
            Probe::Seen => self.allocate(hash),
        };
        let slot = &mut self.slots[index];
        let before = slot.heap_bytes();
        if slot.subject != subject {
            slot.class = class();
            slot.subject.clear();
            slot.subject.extend_from_slice(subject);
            slot.publishers = Publishers::default();
        }
        slot.generation = self.generations[usize::from(slot.class.0)];
        slot.used_in = self.period;
        slot.matches.copy_from(found);
        self.heap_bytes = self.heap_bytes - before + slot.heap_bytes();
        self.shrink(index);
        debug_assert!(self.heap_bytes <= BYTES_MAX + self.slots[index].heap_bytes());
    }

    /// The bytes that the slots' buffers take.
    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    #[cfg(test)]
    pub(super) fn check(&self) {
        let counted: usize = self.slots.iter().map(Slot::heap_bytes).sum();
        assert_eq!(counted, self.heap_bytes);
        assert!(counted <= BYTES_MAX);
        let ways = self.sets.iter().flat_map(|set| set.tags.iter().zip(set.slots)).enumerate();
        let ways: Vec<_> = ways.filter(|(_, (tag, _))| **tag != 0).collect();
        assert_eq!(ways.len(), self.slots.len());
        for (way, (_, slot)) in ways {
            assert_eq!(usize::from(self.slots[usize::from(slot)].way), way);
        }
    }

    /// The fan-out of each valid result.
    pub(super) fn fanouts(&self) -> impl Iterator<Item = u64> {
        self.slots
            .iter()
            .filter(|slot| slot.is_valid(&self.generations))
            .map(|slot| slot.matches.fanout())
    }

    /// Takes a way in the subject's set, preferring stale and then empty ones. Returns its slot.
    fn allocate(&mut self, hash: u64) -> usize {
        let set_index = set_index(hash);
        let set = &self.sets[set_index];
        let stale = (0..WAYS).find(|&way| {
            set.tags[way] != 0
                && !self.slots[usize::from(set.slots[way])].is_valid(&self.generations)
        });
        let empty = set.tags.iter().position(|&tag| tag == 0);
        let way = stale.or(empty).unwrap_or(self.evictions % WAYS);
        let index = if set.tags[way] == 0 {
            self.vacant_slot()
        } else {
            self.evictions = self.evictions.wrapping_add(1);
            usize::from(set.slots[way])
        };
        self.slots[index].way = u16::try_from(set_index * WAYS + way).expect("ways fit in u16");
        let set = &mut self.sets[set_index];
        set.tags[way] = tag(hash);
        set.slots[way] = u16::try_from(index).expect("slot indexes fit in u16");
        index
    }

    /// Returns a slot that no way points to. An idle slot is detached from its way and reused. If
    /// no slot is idle, a new slot is added.
    fn vacant_slot(&mut self) -> usize {
        let is_idle = |index: &usize| self.slots[*index].used_in + 1 < self.period;
        let idle = (self.idle_from..self.slots.len()).find(is_idle);
        let index = idle.unwrap_or(self.slots.len());
        self.idle_from = index + 1;
        match self.slots.get(index) {
            Some(slot) => {
                let way = usize::from(slot.way);
                self.sets[way / WAYS].tags[way % WAYS] = 0;
            }
            None => self.slots.push(Slot::default()),
        }
        index
    }

    /// Frees the buffers of slots other than `except`, round-robin, until the cache is within
    /// [`BYTES_MAX`].
    fn shrink(&mut self, except: usize) {
        let mut tries = self.slots.len();
        while self.heap_bytes > BYTES_MAX && tries > 0 {
            tries -= 1;
            self.hand = (self.hand + 1) % self.slots.len();
            if self.hand != except {
                let slot = &mut self.slots[self.hand];
                self.heap_bytes -= slot.heap_bytes();
                *slot = Slot { way: slot.way, used_in: slot.used_in, ..Slot::default() };
            }
        }
    }
}

impl Slot {
    fn is_valid(&self, generations: &[u64]) -> bool {
        self.generation == generations[usize::from(self.class.0)]
    }

    fn heap_bytes(&self) -> usize {
        self.subject.capacity() + self.matches.heap_bytes()
    }
}

/// The part of a hash that a set stores. It is never 0, which marks an empty way.
fn tag(hash: u64) -> u32 {
    ((hash >> 32) as u32).max(1)
}

fn set_index(hash: u64) -> usize {
    (hash & SETS_MASK) as usize
}

const WAYS: usize = 4;

const CLASSES: u8 = 64;

/// Permission sets cached per subject.
const PUBLISHERS: usize = 4;

/// The number of sets. A thousand subjects fill an eighth of the ways, so a set rarely overflows.
const SETS: usize = 2048;
const SETS_MASK: u64 = 0x7ff;

/// The heap memory of all slots together. The slots themselves take 1.5 MiB more at most.
const BYTES_MAX: usize = 8 << 20;

/// Larger results are not cached: delivery costs far more than matching them.
const MEMBERS_MAX: usize = 32 << 10;

/// The longest subject that is stored, in bytes.
const SUBJECT_MAX: usize = 1024;

const _: () = assert!(SETS_MASK == SETS as u64 - 1 && SETS * WAYS <= 1 << 16);
const _: () = assert!(size_of::<Slot>() * SETS * WAYS <= 6 << 18);
