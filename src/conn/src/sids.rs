//! The subscriptions of a connection, indexed by their client-chosen ids (sids).

use foldhash::quality::FixedState;
use ringmesh_base::ids::SubscriptionId;
use ringmesh_base::slot_index::{IntoSlots, SlotIndex, hash_of};
use ringmesh_routing::sublist::Subscription;
use slab::Slab;

/// Up to this many subscriptions, a linear search is as fast as a hash table and much smaller.
const FEW: usize = 8;

/// A map from sid to subscription. The keys are stored in the subscriptions.
pub enum Sids {
    /// Searched linearly.
    Few(Vec<SubscriptionId>),
    /// Indexed by hash.
    Many(Box<SidIndex>),
}

/// A compact hash index, because a client can have millions of subscriptions.
pub struct SidIndex {
    table: SlotIndex<SubscriptionId>,
    hasher: FixedState,
}

impl Default for Sids {
    fn default() -> Self {
        Self::Few(Vec::new())
    }
}

impl Sids {
    /// Looks up a sid.
    #[must_use]
    pub fn find(&self, subscriptions: &Slab<Subscription>, sid: &[u8]) -> Option<SubscriptionId> {
        let has_sid = |id: &SubscriptionId| *subscriptions[id.index()].sid == *sid;
        match self {
            Self::Few(ids) => ids.iter().copied().find(has_sid),
            Self::Many(index) => index.table.find(index.hash(sid), |id| has_sid(&id)),
        }
    }

    /// Adds a subscription whose sid is not in use. `seed` protects against hash flooding.
    pub fn insert(&mut self, subscriptions: &Slab<Subscription>, id: SubscriptionId, seed: u64) {
        match self {
            Self::Few(ids) if ids.len() < FEW => {
                if ids.capacity() == 0 {
                    ids.reserve_exact(1);
                }
                ids.push(id);
            }
            Self::Few(ids) => {
                let hasher = FixedState::with_seed(seed);
                let mut index = SidIndex { table: SlotIndex::default(), hasher };
                for id in ids.iter().chain([&id]) {
                    index.insert(*id, &subscriptions[id.index()].sid);
                }
                *self = Self::Many(Box::new(index));
            }
            Self::Many(index) => index.insert(id, &subscriptions[id.index()].sid),
        }
    }

    /// Removes a subscription.
    pub fn remove(&mut self, id: SubscriptionId, sid: &[u8]) {
        match self {
            Self::Few(ids) => ids.retain(|other| *other != id),
            Self::Many(index) => {
                index.table.remove(index.hash(sid), id);
            }
        }
    }

    /// Up to `limit` subscriptions, in no particular order.
    #[must_use]
    pub fn first_ids(&self, limit: usize) -> Vec<SubscriptionId> {
        match self {
            Self::Few(ids) => ids.iter().copied().take(limit).collect(),
            Self::Many(index) => index.table.iter().take(limit).collect(),
        }
    }

    /// All subscriptions.
    #[must_use]
    pub fn ids(&self) -> Vec<SubscriptionId> {
        match self {
            Self::Few(ids) => ids.clone(),
            Self::Many(index) => index.table.iter().collect(),
        }
    }

    /// Removes all subscriptions, in constant time.
    pub fn take_ids(&mut self) -> IntoSlots<SubscriptionId> {
        match std::mem::take(self) {
            Self::Few(ids) => ids.into(),
            Self::Many(index) => index.table.into_slots(),
        }
    }

    /// The number of subscriptions.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Self::Few(ids) => ids.len(),
            Self::Many(index) => index.table.len(),
        }
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl SidIndex {
    fn insert(&mut self, id: SubscriptionId, sid: &[u8]) {
        self.table.insert(self.hash(sid), id);
    }

    fn hash(&self, sid: &[u8]) -> u32 {
        hash_of(&self.hasher, sid)
    }
}
