//! Stream imports: keeps shadow subscriptions in step with subscriptions and reloads.

use std::sync::Arc;

use crate::base::ids::{AccountId, ConnSlot, SubscriptionId};
use crate::conn::EngineOptions;
use crate::shard::Engine;

impl Engine {
    /// Adds a shadow subscription for each stream import that a subscription overlaps.
    pub(crate) fn subscribe_shadows(&mut self, slot: ConnSlot, of: SubscriptionId) {
        let Some(own) = self.router.subscriptions.get(of.index()) else { return };
        let (account, accounts) = (own.account, Arc::clone(&self.options.accounts));
        for import in &accounts.get(account).streams {
            if let Some(interest) = self.router.subscribe_shadow(of, import) {
                self.announce_client(slot, interest.key(), 1);
            }
        }
    }

    /// Removes the shadows of a subscription.
    pub(crate) fn unsubscribe_shadows(&mut self, of: SubscriptionId) {
        for subscription in self.router.unsubscribe_shadows(of) {
            self.announce(subscription.key(), -1);
        }
    }

    /// Rebuilds shadows after the imports have changed. New ones are added before old ones are
    /// removed, so unchanged interest never lapses.
    pub(crate) fn renew_shadows(&mut self, before: &EngineOptions) {
        let accounts = Arc::clone(&self.options.accounts);
        // Account ids are stable, and a new account has no clients yet.
        let has_changed = |account: AccountId| {
            account.index() < before.accounts.len()
                && before.accounts.get(account).streams != accounts.get(account).streams
        };
        let clients = self.sessions.iter().filter(|(_, client)| has_changed(client.account));
        let clients: Vec<_> = clients.map(|(slot, client)| (slot, client.sids.ids())).collect();
        for (slot, ids) in clients {
            for of in ids {
                let earlier = self.router.take_shadows(of);
                self.subscribe_shadows(slot, of);
                for subscription in self.router.end_shadows(earlier) {
                    self.announce(subscription.key(), -1);
                }
            }
        }
    }
}
