//! Telling another server everything that is wanted here, a part of it each turn.
//!
//! No connection waits while a server that joins is told a million subjects. Changes are told at once
//! meanwhile, so the other server may hear of a subject twice, or that one is gone of which it has not
//! heard: neither means anything to it.

use std::collections::{BTreeSet, VecDeque};

use ring::Token;

use crate::base::ids::{AccountId, ConnSlot};

use super::Engine;
use super::interest::write_interest;

/// Announcements that other servers must still be told.
#[derive(Default)]
pub(super) struct Announcements(VecDeque<Announcement>);

/// Interest that a route must still be told of.
struct Announcement {
    route: Token,
    /// Only these accounts, if some are named.
    accounts: Option<BTreeSet<AccountId>>,
    /// The cluster of leaf nodes whose interest it is; that of clients without one.
    leafs: Option<u32>,
    /// The place of the next entry in the table of what is wanted.
    next: usize,
}

impl Announcements {
    /// Whether everything has been told.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the route in this slot has not been told everything.
    pub(super) fn has(&self, slot: ConnSlot) -> bool {
        self.0.iter().any(|announcement| ConnSlot::of(announcement.route) == slot)
    }
}

/// Entries that one turn looks at.
pub(super) const ENTRIES_A_TURN: usize = 4096;

impl Engine {
    /// Tells a server everything that is wanted here, or that of some accounts, from this turn's end on.
    pub(super) fn announce_all(&mut self, slot: ConnSlot, accounts: Option<BTreeSet<AccountId>>) {
        let route = self.links.token(slot);
        let clients = Announcement { route, accounts: accounts.clone(), leafs: None, next: 0 };
        self.announcements.0.push_back(clients);
        self.announce_leafs_by_route(slot, accounts);
    }

    /// The same for what this server's leaf nodes want.
    pub(super) fn announce_leafs_by_route(
        &mut self,
        slot: ConnSlot,
        accounts: Option<BTreeSet<AccountId>>,
    ) {
        let route = self.links.token(slot);
        self.announcements.0.extend(self.leafs.clusters().map(|cluster| Announcement {
            route,
            accounts: accounts.clone(),
            leafs: Some(cluster),
            next: 0,
        }));
    }

    /// Goes on with the announcements to other servers.
    pub(super) fn continue_announcements(&mut self) {
        let mut left = ENTRIES_A_TURN;
        while left > 0
            && let Some(mut announcement) = self.announcements.0.pop_front()
        {
            let slot = ConnSlot::of(announcement.route);
            if !self.links.is_live(announcement.route) || !self.sessions.is_route(slot) {
                continue;
            }
            let (looked_at, is_over) = self.announce_some(&mut announcement, left);
            left -= looked_at;
            if !is_over {
                self.announcements.0.push_back(announcement);
            } else if !self.announcements.has(slot) {
                self.ping_again(slot);
            }
        }
    }

    /// Tells a part, and says how many entries were looked at, and whether these were the last.
    fn announce_some(&mut self, announcement: &mut Announcement, most: usize) -> (usize, bool) {
        let Announcement { route, accounts, leafs, next } = announcement;
        let (name, wanted) = match leafs {
            None => (None, self.interest.local()),
            Some(cluster) => match self.leafs.wanted_by(*cluster) {
                Some((name, wanted)) => (Some(name), wanted),
                None => return (0, true),
            },
        };
        // The table may have become empty, and small, since the last part.
        let places = wanted.places();
        let from = (*next).min(places);
        let end = places.min(from + most);
        *next = end;
        let done = (end - from, end == places);
        let slot = ConnSlot::of(*route);
        let Some(session) = self.sessions.route(slot) else { return done };
        let Some((link, pool)) = self.links.writer(slot) else { return done };
        let import = &self.options.routes.import;
        for (key, sum) in wanted.range(from..end) {
            // Leaf nodes of other servers are for these to tell.
            let weight = if name.is_some() { sum.own } else { sum.all() };
            if weight > 0
                && accounts.as_ref().is_none_or(|accounts| accounts.contains(&key.account))
                && session.carries(key.account)
                && import.permits(key.subject)
            {
                self.counters.interest_announced += 1;
                write_interest(link, pool, &self.options.accounts, name, &key, weight);
            }
        }
        done
    }

    /// Sends the PINGs that had to wait until everything was told.
    fn ping_again(&mut self, slot: ConnSlot) {
        let route = self.sessions.route_mut(slot);
        let rounds = route.map(|route| std::mem::take(&mut route.rounds_again));
        for round in rounds.unwrap_or_default() {
            self.ping_route(slot, Some(round));
        }
    }
}
