//! Shadow subscriptions, which implement stream imports.
//!
//! A subscription has a shadow in the exporting account of each import that it overlaps. A message
//! that matches the shadow is delivered on the original subscription, under the local subject, and
//! counts towards its auto-unsubscribe limit.

use std::sync::Arc;

use foldhash::quality::FixedState;
use hashbrown::HashMap;

use crate::auth::account::imports::StreamImport;
use crate::base::ids::{ConnSlot, SubscriptionId};
use crate::routing::sublist::{Owner, Subscription};

use super::Router;
use super::publish::FanOut;
use super::{Message, WeightedInterest};

/// The links between subscriptions and their shadows.
pub(super) struct Shadows {
    by_id: HashMap<SubscriptionId, Shadow, FixedState>,
    /// The shadows of each subscription that has some.
    of: HashMap<SubscriptionId, Vec<SubscriptionId>, FixedState>,
}

struct Shadow {
    /// The client's own subscription.
    of: SubscriptionId,
    import: Arc<StreamImport>,
}

impl Shadows {
    pub(super) fn new(seed: u64) -> Self {
        let hasher = FixedState::with_seed(seed);
        Self { by_id: HashMap::with_hasher(hasher.clone()), of: HashMap::with_hasher(hasher) }
    }
}

impl Router {
    /// Adds a shadow if a subscription overlaps an import. Returns the new interest in the
    /// exporting account.
    pub fn subscribe_shadow(
        &mut self,
        of: SubscriptionId,
        import: &Arc<StreamImport>,
    ) -> Option<WeightedInterest> {
        let own = self.subscriptions.get(of.index())?;
        let Owner::Client(slot) = own.owner else { return None };
        let subject = import.wanted_by(&own.subject)?;
        let account = self.accounts.find(import.exporter.as_bytes())?;
        let queue = own.queue.clone();
        let interest = WeightedInterest { account, subject, queue, weight: 1 };
        let id = self.subscribe(Subscription {
            owner: Owner::Import(slot),
            account,
            weight: 1,
            sid: Box::default(),
            subject: interest.subject.clone(),
            queue: interest.queue.clone(),
            max: 0,
            delivered: 0,
        });
        self.shadows.by_id.insert(id, Shadow { of, import: Arc::clone(import) });
        self.shadows.of.entry(of).or_default().push(id);
        Some(interest)
    }

    /// Whether a shadow's import has `allow_trace`.
    #[must_use]
    pub fn allows_trace(&self, shadow: SubscriptionId) -> bool {
        self.shadows.by_id.get(&shadow).is_some_and(|shadow| shadow.import.allow_trace)
    }

    /// Removes all shadows of a subscription, and returns them.
    pub fn unsubscribe_shadows(&mut self, of: SubscriptionId) -> Vec<Subscription> {
        let ids = self.take_shadows(of);
        self.end_shadows(ids)
    }

    /// Detaches a subscription's shadows. They match until they are [removed](Self::end_shadows).
    pub fn take_shadows(&mut self, of: SubscriptionId) -> Vec<SubscriptionId> {
        self.shadows.of.remove(&of).unwrap_or_default()
    }

    /// Removes shadows, and returns them.
    pub fn end_shadows(&mut self, ids: Vec<SubscriptionId>) -> Vec<Subscription> {
        ids.into_iter()
            .filter_map(|id| {
                self.shadows.by_id.remove(&id);
                self.unsubscribe(id)
            })
            .collect()
    }
}

impl FanOut<'_> {
    /// Delivers a message that matched a shadow to the importing client.
    pub(super) fn publish_to_importer(
        &mut self,
        id: SubscriptionId,
        slot: ConnSlot,
        message: &Message<'_>,
    ) -> bool {
        // Imported service requests, recognized by their reply subject, are not exported again.
        if message.reply.is_some_and(|reply| reply.starts_with(b"_R_.")) {
            return false;
        }
        let Some(shadow) = self.shadows.by_id.get(&id) else { return false };
        let Some(subject) = shadow.import.rename(message.subject) else { return false };
        let message = Message { subject: &subject, ..*message };
        let is_delivered = self.publish_to_client(shadow.of, slot, &message, false);
        if message.traced.is_some()
            && let Some(offer) = self.offers.as_mut().and_then(|offers| offers.last_mut())
        {
            (offer.subscription, offer.imported_as) = (id, Some(subject.as_bytes().into()));
        }
        is_delivered
    }
}
