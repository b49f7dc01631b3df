//! A client's own names for its subscriptions.

use foldhash::quality::FixedState;
use slab::Slab;

use crate::base::ids::SubscriptionId;
use crate::base::slot_index::{SlotIndex, hash_of};
use crate::routing::sublist::Subscription;

/// Up to this many subscriptions a search is as fast as a map, and much smaller.
const FEW: usize = 8;

/// From sid to subscription. The names themselves stand in the subscriptions.
pub enum Sids {
    /// A list.
    Few(Vec<SubscriptionId>),
    /// With an index.
    Many(Box<SidIndex>),
}

/// Subscriptions by the hashes of their names: a client may have a million of them.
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
    /// The subscription of that name.
    #[must_use]
    pub fn find(&self, subscriptions: &Slab<Subscription>, sid: &[u8]) -> Option<SubscriptionId> {
        let is_it = |id: &SubscriptionId| *subscriptions[id.index()].sid == *sid;
        match self {
            Self::Few(ids) => ids.iter().copied().find(is_it),
            Self::Many(index) => index.table.find(index.hash(sid), |id| is_it(&id)),
        }
    }

    /// Adds a name that is not there yet; `seed` keeps a peer from choosing names that collide.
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

    /// Removes the name of a subscription.
    pub fn remove(&mut self, id: SubscriptionId, sid: &[u8]) {
        match self {
            Self::Few(ids) => ids.retain(|other| *other != id),
            Self::Many(index) => {
                index.table.remove(index.hash(sid), id);
            }
        }
    }

    /// Some subscriptions: `most`, or all if there are fewer.
    #[must_use]
    pub fn some_ids(&self, most: usize) -> Vec<SubscriptionId> {
        match self {
            Self::Few(ids) => ids.iter().copied().take(most).collect(),
            Self::Many(index) => index.table.iter().take(most).collect(),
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

    /// How many there are.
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
