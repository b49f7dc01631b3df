//! Subscriptions to streams that an account imports, and what becomes of them when the imports change.

use std::sync::Arc;

use crate::base::ids::{AccountId, ConnSlot, SubscriptionId};
use crate::conn::EngineOptions;
use crate::shard::Engine;

impl Engine {
    /// Subscribes to the streams of other accounts that a client's subscription asks for, too.
    pub(crate) fn subscribe_shadows(&mut self, slot: ConnSlot, of: SubscriptionId) {
        let Some(own) = self.router.subscriptions.get(of.index()) else { return };
        let (account, accounts) = (own.account, Arc::clone(&self.options.accounts));
        for import in &accounts.get(account).streams {
            if let Some(interest) = self.router.subscribe_shadow(of, import) {
                self.announce_client(slot, interest.key(), 1);
            }
        }
    }

    /// Ends what a client's subscription wanted of other accounts.
    pub(crate) fn unsubscribe_shadows(&mut self, of: SubscriptionId) {
        for subscription in self.router.unsubscribe_shadows(of) {
            self.announce(subscription.key(), -1);
        }
    }

    /// The accounts may import other streams than before: their clients' subscriptions follow. Those that stay
    /// wanted are wanted all the time.
    pub(crate) fn renew_shadows(&mut self, before: &EngineOptions) {
        let accounts = Arc::clone(&self.options.accounts);
        // Accounts keep their numbers; later ones had no clients.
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
