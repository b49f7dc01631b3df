//! The members of one filter, or of one queue group of one filter.
//!
//! A single member, the common case, is stored inline. Large sets are indexed, so that removal
//! takes constant time.

use ringmesh_base::ids::SubscriptionId;
use ringmesh_base::slot_index::SlotIndex;

use super::Member;
use super::hashing::{owned, slot};

/// A set of members, by id.
#[derive(Debug)]
pub(super) enum Members {
    None,
    One(Member),
    Many(Box<MemberList>),
}

/// Two members or more.
#[derive(Debug)]
pub(super) struct MemberList {
    list: Vec<Member>,
    /// Positions in `list` by member id. Empty while the list is short.
    positions: SlotIndex<u32>,
}

impl Members {
    /// Adds a member or updates its weight. Returns whether it is new.
    pub(super) fn insert(&mut self, member: Member) -> bool {
        if self.set_weight(member.id, member.weight) {
            return false;
        }
        match self {
            Self::None => *self = Self::One(member),
            Self::One(first) => *self = Self::Many(Box::new(MemberList::new(*first, member))),
            Self::Many(many) => many.push(member),
        }
        true
    }

    /// Removes a member; false when it is not there.
    pub(super) fn remove(&mut self, id: SubscriptionId) -> bool {
        match self {
            Self::None => false,
            Self::One(member) => {
                let is_target = member.id == id;
                if is_target {
                    *self = Self::None;
                }
                is_target
            }
            Self::Many(many) => {
                let is_removed = many.remove(id);
                if let [last] = many.list[..] {
                    *self = Self::One(last);
                }
                is_removed
            }
        }
    }

    /// Gives a member a new weight; false when it is not there.
    pub(super) fn set_weight(&mut self, id: SubscriptionId, weight: u32) -> bool {
        let member = match self {
            Self::None => None,
            Self::One(member) => (member.id == id).then_some(member),
            Self::Many(many) => many.position(id).map(|position| &mut many.list[position]),
        };
        member.map(|member| member.weight = weight).is_some()
    }

    pub(super) fn as_slice(&self) -> &[Member] {
        match self {
            Self::None => &[],
            Self::One(member) => std::slice::from_ref(member),
            Self::Many(many) => &many.list,
        }
    }
}

impl MemberList {
    fn new(first: Member, second: Member) -> Self {
        Self { list: vec![first, second], positions: SlotIndex::default() }
    }

    fn push(&mut self, member: Member) {
        self.list.push(member);
        if !self.positions.is_empty() {
            self.index(self.list.len() - 1);
        } else if self.list.len() > LIST_MAX {
            (0..self.list.len()).for_each(|position| self.index(position));
        }
    }

    fn remove(&mut self, id: SubscriptionId) -> bool {
        let Some(position) = self.position(id) else { return false };
        // `swap_remove` moves the last member into the gap, so that member must be indexed again.
        let last = self.list.len() - 1;
        let is_indexed = !self.positions.is_empty();
        if is_indexed {
            self.unindex(position);
            if position != last {
                self.unindex(last);
            }
        }
        self.list.swap_remove(position);
        if is_indexed && position != last {
            self.index(position);
        }
        self.shrink();
        true
    }

    fn position(&self, id: SubscriptionId) -> Option<usize> {
        if self.positions.is_empty() {
            return self.list.iter().position(|member| member.id == id);
        }
        let is_target = |position: u32| self.list[position as usize].id == id;
        self.positions.find(hash(id), is_target).map(|position| position as usize)
    }

    fn index(&mut self, position: usize) {
        self.positions.insert(hash(self.list[position].id), slot(position));
    }

    fn unindex(&mut self, position: usize) {
        let was_indexed = self.positions.remove(hash(self.list[position].id), slot(position));
        assert!(was_indexed, "every position is indexed");
    }

    /// Frees memory after a removal. The index stays until the list is down to half of `LIST_MAX`,
    /// so that a list whose length hovers around `LIST_MAX` does not rebuild it again and again.
    fn shrink(&mut self) {
        if self.list.len() <= LIST_MAX / 2 {
            self.positions = SlotIndex::default();
        }
        if self.list.len() < self.list.capacity() / 4 {
            self.list.shrink_to(self.list.len() * 2);
        }
    }
}

fn hash(id: SubscriptionId) -> u32 {
    // `owned` serves here only to mix the id's bits.
    owned(slot(id.index()), 0)
}

/// Longer lists are indexed instead of searched linearly.
const LIST_MAX: usize = 64;
