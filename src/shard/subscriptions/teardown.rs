//! Subscriptions of connections that have ended.
//!
//! They are taken out of the tables within the budget of a turn: as many leave as come in, while some are
//! left to leave. So a client with a million subscriptions that ends delays no other client.
//!
//! Invariant: a connection's slot is not free before its last subscription is out of the tables.

use std::collections::VecDeque;

use crate::base::ids::{ConnSlot, SubscriptionId};
use crate::base::work;
use crate::conn::route::Route;
use crate::conn::{self, Session};
use crate::routing::sublist::{Owner, Subscription};
use crate::shard::Engine;

/// Connections with subscriptions that must still be taken out.
#[derive(Default)]
pub(crate) struct Teardowns(VecDeque<Teardown>);

/// The end of a connection's interest.
struct Teardown {
    slot: ConnSlot,
    /// Subscriptions that are still in the tables.
    ids: Vec<SubscriptionId>,
    session: EndedSession,
}

/// The session of a connection that has ended.
pub(crate) enum EndedSession {
    /// A client's.
    Client(Box<Session>),
    /// Another server's.
    Route {
        /// Its session.
        route: Box<Route>,
        /// Its subscriptions, as far as they are out of the tables.
        forgotten: Vec<Subscription>,
    },
}

impl Teardowns {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Subscriptions of other servers that must still be taken out.
    pub(crate) fn routed_subscriptions(&self) -> usize {
        let is_route = |it: &&Teardown| matches!(it.session, EndedSession::Route { .. });
        self.0.iter().filter(is_route).map(|teardown| teardown.ids.len()).sum()
    }
}

impl Engine {
    /// A turn begins: subscriptions leave first.
    pub(crate) fn continue_teardowns(&mut self) {
        let mut most = self.budget.begin_turn(self.options.work_a_turn, self.counters.out_msgs);
        while most > 0
            && let Some(mut teardown) = self.teardowns.0.pop_front()
        {
            most = most.saturating_sub(self.remove_some(&mut teardown, most));
            if teardown.ids.is_empty() {
                self.finish_teardown(teardown);
            } else {
                self.teardowns.0.push_back(teardown);
            }
        }
    }

    /// Takes a connection's subscriptions out of the tables: at once, if they are not many.
    pub(crate) fn tear_down(
        &mut self,
        slot: ConnSlot,
        ids: Vec<SubscriptionId>,
        session: EndedSession,
    ) {
        let mut teardown = Teardown { slot, ids, session };
        self.remove_some(&mut teardown, self.budget.changes());
        if teardown.ids.is_empty() {
            return self.finish_teardown(teardown);
        }
        if let Some(link) = self.links.at_mut(slot) {
            link.is_tearing_down = true;
        }
        self.teardowns.0.push_back(teardown);
    }

    /// Takes some subscriptions out, and says how many.
    fn remove_some(&mut self, teardown: &mut Teardown, most: u64) -> u64 {
        let Teardown { slot, ids, session } = teardown;
        let some = ids.len().min(usize::try_from(most).unwrap_or(usize::MAX));
        self.budget.spend(some as u64 * work::CHANGE);
        for id in ids.drain(ids.len() - some..) {
            let Some(subscription) = self.router.unsubscribe(id) else { continue };
            match session {
                EndedSession::Client(client) => {
                    self.withdraw_interest(*slot, client, id, &subscription);
                }
                EndedSession::Route { forgotten, .. } => {
                    let owner = subscription.owner;
                    debug_assert!(owner.is_behind(*slot));
                    self.remove_route_interest(owner, subscription.key(), subscription.weight);
                    // That of leaf nodes is told anew in any case.
                    if owner == Owner::Route(*slot) {
                        forgotten.push(subscription);
                    }
                }
            }
        }
        some as u64
    }

    /// Nothing of a connection is left in the tables.
    fn finish_teardown(&mut self, teardown: Teardown) {
        match teardown.session {
            EndedSession::Route { route, forgotten } => {
                conn::route::retain_interest(self, &route, forgotten)
            }
            EndedSession::Client(client) => self.on_torn_down(&client),
        }
        if let Some(link) = self.links.at_mut(teardown.slot)
            && std::mem::take(&mut link.is_tearing_down)
        {
            self.advance_closing(teardown.slot, false);
        }
    }
}
