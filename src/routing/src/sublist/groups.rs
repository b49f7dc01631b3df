//! The queue groups of a sublist, and the choice of a member.
//!
//! To NATS, the subscriptions `orders.* workers` and `orders.> workers` are in the same queue
//! group: a message to `orders.new` goes to only one of them. Here, a `Group` holds the members
//! with one filter and one name, so that example has two `Group`s, and a match merges them into one
//! `QueueMatch`.
//!
//! The groups of one filter form a linked list that starts at the filter's trie node, and are also
//! indexed by node and name. Each name is stored once (interned). A match writes its unique *stamp*
//! on each name that it meets, together with the name's position in the result. A second group with
//! that name is then merged without searching the result.
//!
//! Members on other shards are not in any `Group`; they are in `shared`. A match lists them
//! separately, and interns their names only when it first meets them. So a queue group to which
//! this shard never publishes takes no room here.

use ringmesh_base::ids::{ConnSlot, SubscriptionId};
use ringmesh_base::slot_index::SlotIndex;
use ringmesh_base::subject::{self, Filter, SharedName};
use slab::Slab;

use super::hashing::{self, Hashing, NIL, slot};
use super::shared::SharedInterest;
use super::weighted::WeightedMembers;
use super::{Matches, Member, QueueMatch, QueueMembership, SharedMember};

/// All queue groups of a sublist.
#[derive(Debug, Default)]
pub struct Groups {
    groups: Slab<Group>,
    by_filter: SlotIndex<u32>,
    names: Slab<Name>,
    by_name: SlotIndex<u32>,
    /// The subscriptions of other shards, while there are any. They are stored here because the
    /// code that picks a member needs that member's filter while it still borrows the match.
    pub(super) shared: Option<Box<SharedInterest>>,
}

#[derive(Debug)]
struct Group {
    members: WeightedMembers,
    name: u32,
    node: u32,
    /// The neighbours in the list of the groups at `node`, as slots in `groups`; `NIL` at the ends.
    next: u32,
    previous: u32,
}

#[derive(Debug)]
struct Name {
    text: SharedName,
    /// The number of groups; zero if only other shards use the name.
    groups: u32,
    /// The stamp of the last match that saw this name, and the name's index in that result.
    stamp: u64,
    result_index: usize,
}

/// A trie node, and the node's field that points to its first group.
type Head<'a> = (u32, &'a mut u32);

/// Restricts which queue group members may be selected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Eligible<F> {
    /// Whether local clients are eligible.
    pub(crate) clients: bool,
    /// A client to exclude.
    pub(crate) except: Option<ConnSlot>,
    /// A predicate for the members that are not local clients, such as other shards and servers.
    pub(crate) others: F,
}

/// A member that was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Chosen {
    /// The member.
    pub(crate) member: Member,
    /// The owning client, if it is a local client's subscription.
    pub(crate) client: Option<ConnSlot>,
    /// Where the member is stored.
    place: Place,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// In the per-filter group with this slot.
    Group(u32),
    /// In this entry of the other shards' interest.
    Shared(u32),
}

impl Chosen {
    /// For a member on another shard, its entry in the table of other shards' interest. Such a
    /// member's `id` does not identify it, because all interest of that shard shares the id.
    pub(crate) const fn entry(&self) -> Option<u32> {
        match self.place {
            Place::Group(_) => None,
            Place::Shared(entry) => Some(entry),
        }
    }
}

impl Groups {
    /// Adds a member or updates its weight. Returns whether it is new.
    pub(super) fn insert(
        &mut self,
        hashing: &Hashing,
        (node, first): Head<'_>,
        membership: QueueMembership<'_>,
        member: Member,
    ) -> bool {
        let name = self.name_or_add(hashing, membership.group);
        let group = match self.group(node, name) {
            Some(group) => group,
            None => self.add(node, first, name),
        };
        self.groups[group as usize].members.insert(membership.client, member)
    }

    /// Removes a member, and its group with the last one; false when it is not there.
    pub(super) fn remove(
        &mut self,
        hashing: &Hashing,
        (node, first): Head<'_>,
        membership: QueueMembership<'_>,
        id: SubscriptionId,
    ) -> bool {
        let Some(name) = self.name(hashing, membership.group) else { return false };
        let Some(group) = self.group(node, name) else { return false };
        let members = &mut self.groups[group as usize].members;
        let is_removed = members.remove(membership.client, id);
        if members.is_empty() {
            self.free(hashing, first, group);
        }
        is_removed
    }

    pub(super) fn contains(&self, hashing: &Hashing, node: u32, name: &[u8]) -> bool {
        self.name(hashing, name).is_some_and(|name| self.group(node, name).is_some())
    }

    /// The names of the groups in the list that starts at `first`.
    pub(super) fn names_from(&self, first: u32) -> impl Iterator<Item = &subject::Name> {
        let group = |slot: u32| (slot != NIL).then(|| &self.groups[slot as usize]);
        let groups = std::iter::successors(group(first), move |known| group(known.next));
        groups.map(|group| &*self.names[group.name as usize].text)
    }

    pub(super) fn members_mut(
        &mut self,
        hashing: &Hashing,
        node: u32,
        name: &[u8],
    ) -> Option<&mut WeightedMembers> {
        let group = self.group(node, self.name(hashing, name)?)?;
        Some(&mut self.groups[group as usize].members)
    }

    /// Adds the list of groups starting at `first` to a result, oldest first as in nats-server.
    /// `stamp` must be unique per result.
    pub(super) fn collect(&mut self, first: u32, stamp: u64, found: &mut Matches) {
        let mut next = first;
        // New groups are added at the head, so walk to the tail and collect backwards.
        while next != NIL && self.groups[next as usize].next != NIL {
            next = self.groups[next as usize].next;
        }
        while next != NIL {
            let group = &self.groups[next as usize];
            let queue = self.names[group.name as usize].queue_in(found, stamp);
            queue.lists.groups.push(next);
            next = group.previous;
        }
    }

    /// Adds a member of another shard to a result.
    pub(super) fn collect_shared(
        &mut self,
        hashing: &Hashing,
        (name, member): (&subject::Name, SharedMember),
        stamp: u64,
        found: &mut Matches,
    ) {
        let name = self.name_or_add(hashing, name);
        self.names[name as usize].queue_in(found, stamp).lists.shared.push(member);
    }

    /// Called when a member on another shard has left the group `name`. Frees the interned name,
    /// unless a group of this shard uses it. If other remote members remain, the next match interns
    /// the name again.
    pub(super) fn release_shared(&mut self, hashing: &Hashing, name: &[u8]) {
        if let Some(name) = self.name(hashing, name) {
            self.free_name_if_unused(hashing, name);
        }
    }

    /// Selects an eligible member at random, in proportion to its weight. `random` must be a fresh
    /// random number.
    ///
    /// The cost is linear in the filters and non-client members, which are few, and logarithmic in
    /// the clients.
    pub(crate) fn choose(
        &self,
        queue: &QueueMatch,
        eligible: &Eligible<impl Fn(Member) -> bool>,
        random: u64,
    ) -> Option<Chosen> {
        let client_weight = |group: &Group| match eligible.clients {
            true => u64::from(group.members.client_weight(eligible.except)),
            false => 0,
        };
        let others = |group: u32| {
            let others = self.groups[group as usize].members.others().iter();
            others.copied().filter(|member| (eligible.others)(*member))
        };
        let total_weight = |group: u32| {
            let weights: u64 = others(group).map(|member| u64::from(member.weight)).sum();
            client_weight(&self.groups[group as usize]) + weights
        };
        let shared = || queue.shared().filter(|chosen| (eligible.others)(chosen.member));
        let here: u64 = queue.lists.groups.iter().map(|group| total_weight(*group)).sum();
        let elsewhere: u64 = shared().map(|chosen| u64::from(chosen.member.weight)).sum();
        // Lay the members' weights end to end, and pick the member on which `at` falls. With
        // weights 2 and 3, 0 and 1 pick the first, and 2 to 4 the second. A total of 0 yields
        // `None`.
        let mut at = random.checked_rem(here + elsewhere)?;
        for chosen in shared() {
            if at < u64::from(chosen.member.weight) {
                return Some(chosen);
            }
            at -= u64::from(chosen.member.weight);
        }
        for &group in &queue.lists.groups {
            let members = &self.groups[group as usize].members;
            let clients = client_weight(&self.groups[group as usize]);
            if at < clients {
                let (client, member) =
                    members.client_at(eligible.except, u32::try_from(at).ok()?)?;
                return Some(Chosen { member, client: Some(client), place: Place::Group(group) });
            }
            at -= clients;
            for member in others(group) {
                if at < u64::from(member.weight) {
                    return Some(Chosen { member, client: None, place: Place::Group(group) });
                }
                at -= u64::from(member.weight);
            }
        }
        None
    }

    /// Visits the eligible members, each with the weight that it stands for. In a group with many
    /// clients it visits only a random sample of the clients, and each sample stands for several.
    #[inline]
    pub(crate) fn sample(
        &self,
        queue: &QueueMatch,
        eligible: &Eligible<impl Fn(Member) -> bool>,
        random: u64,
        mut visit: impl FnMut(Chosen, u32),
    ) {
        for chosen in queue.shared().filter(|chosen| (eligible.others)(chosen.member)) {
            visit(chosen, chosen.member.weight);
        }
        for &group in &queue.lists.groups {
            let members = &self.groups[group as usize].members;
            if eligible.clients {
                members.sample_clients(eligible.except, random, |client, member, share| {
                    visit(
                        Chosen { member, client: Some(client), place: Place::Group(group) },
                        share,
                    );
                });
            }
            for &member in members.others().iter().filter(|member| (eligible.others)(**member)) {
                visit(Chosen { member, client: None, place: Place::Group(group) }, member.weight);
            }
        }
    }

    /// Excludes the chosen member's client from selection in its group if `is_counted` is false,
    /// and otherwise includes it again.
    pub(crate) fn set_selectable(&mut self, chosen: &Chosen, is_counted: bool) {
        if let (Some(client), Place::Group(group)) = (chosen.client, chosen.place)
            && let Some(group) = self.groups.get_mut(group as usize)
        {
            group.members.set_selectable(client, is_counted);
        }
    }

    /// All members of a queue group, in no order.
    pub fn members(&self, queue: &QueueMatch) -> impl Iterator<Item = Member> {
        self.members_with_entries(queue).map(|(member, _)| member)
    }

    /// Like [`members`](Self::members), with the [entry](Chosen::entry) of each.
    pub(crate) fn members_with_entries(
        &self,
        queue: &QueueMatch,
    ) -> impl Iterator<Item = (Member, Option<u32>)> {
        let groups = queue.lists.groups.iter().map(|group| &self.groups[*group as usize]);
        let here = groups.flat_map(|group| group.members.iter()).map(|member| (member, None));
        here.chain(queue.shared().map(|chosen| (chosen.member, chosen.entry())))
    }

    /// The filter of a member that has an [entry](Chosen::entry).
    pub(crate) fn shared_filter(&self, chosen: &Chosen) -> Option<&Filter> {
        Some(&self.shared.as_ref()?.entry(chosen.entry()?).key.subject)
    }

    /// Whether a local client is a member of a queue group.
    pub(crate) fn has_client(&self, queue: &QueueMatch, client: ConnSlot) -> bool {
        let mut all = queue.lists.groups.iter().map(|group| &self.groups[*group as usize].members);
        all.any(|members| members.client_weight(Some(client)) < members.client_weight(None))
    }

    /// The members of a queue group that are not local clients, in no order.
    pub fn others(&self, queue: &QueueMatch) -> impl Iterator<Item = Member> {
        let groups = queue.lists.groups.iter().map(|group| &self.groups[*group as usize]);
        let here = groups.flat_map(|group| group.members.others()).copied();
        here.chain(queue.shared().map(|chosen| chosen.member))
    }

    /// How many groups and names there are.
    #[cfg(test)]
    pub(super) fn len(&self) -> (usize, usize) {
        assert_eq!(self.groups.len(), self.by_filter.len());
        assert_eq!(self.names.len(), self.by_name.len());
        (self.groups.len(), self.names.len())
    }

    fn name(&self, hashing: &Hashing, text: &[u8]) -> Option<u32> {
        let is_target = |name: u32| *self.names[name as usize].text == *text;
        self.by_name.find(name_hash(hashing, text), is_target)
    }

    fn name_or_add(&mut self, hashing: &Hashing, text: &subject::Name) -> u32 {
        if let Some(name) = self.name(hashing, text) {
            return name;
        }
        let name = Name { text: text.into(), groups: 0, stamp: 0, result_index: 0 };
        let slot = slot(self.names.insert(name));
        self.by_name.insert(name_hash(hashing, text), slot);
        slot
    }

    fn group(&self, node: u32, name: u32) -> Option<u32> {
        self.by_filter.find(hashing::owned(node, name.into()), |slot| {
            let group = &self.groups[slot as usize];
            group.node == node && group.name == name
        })
    }

    fn add(&mut self, node: u32, first: &mut u32, name: u32) -> u32 {
        let members = WeightedMembers::None;
        let group = Group { members, name, node, next: *first, previous: NIL };
        let slot = slot(self.groups.insert(group));
        if *first != NIL {
            self.groups[*first as usize].previous = slot;
        }
        *first = slot;
        self.by_filter.insert(hashing::owned(node, name.into()), slot);
        self.names[name as usize].groups += 1;
        slot
    }

    fn free(&mut self, hashing: &Hashing, first: &mut u32, slot: u32) {
        let group = self.groups.remove(slot as usize);
        match group.previous {
            NIL => *first = group.next,
            previous => self.groups[previous as usize].next = group.next,
        }
        if group.next != NIL {
            self.groups[group.next as usize].previous = group.previous;
        }
        let was_there = self.by_filter.remove(hashing::owned(group.node, group.name.into()), slot);
        debug_assert!(was_there, "the index holds every group");
        self.names[group.name as usize].groups -= 1;
        self.free_name_if_unused(hashing, group.name);
    }

    fn free_name_if_unused(&mut self, hashing: &Hashing, slot: u32) {
        if self.names[slot as usize].groups == 0 {
            let name = self.names.remove(slot as usize);
            let was_there = self.by_name.remove(name_hash(hashing, &name.text), slot);
            debug_assert!(was_there, "the index holds every name");
        }
        // Without names there are no groups either, so the memory of both slabs can be released.
        if self.names.is_empty() && self.groups.capacity().max(self.names.capacity()) > GROUPS_KEPT
        {
            *self = Self { shared: self.shared.take(), ..Self::default() };
        }
    }
}

impl Name {
    /// The queue group of this name in a result, to which it is added if necessary.
    fn queue_in<'a>(&mut self, found: &'a mut Matches, stamp: u64) -> &'a mut QueueMatch {
        if self.stamp != stamp {
            self.stamp = stamp;
            self.result_index = found.open_queue(&self.text);
        }
        &mut found.queues[self.result_index]
    }
}

impl QueueMatch {
    /// The members on other shards.
    fn shared(&self) -> impl Iterator<Item = Chosen> {
        self.lists.shared.iter().map(|shared| Chosen {
            member: shared.member,
            client: None,
            place: Place::Shared(shared.entry),
        })
    }
}

fn name_hash(hashing: &Hashing, text: &[u8]) -> u32 {
    hashing::owned(NIL, hashing.bytes(text))
}

/// An empty `Groups` releases its memory only if a slab has more capacity than this.
const GROUPS_KEPT: usize = 1024;
