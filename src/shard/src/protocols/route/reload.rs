//! Changes to the accounts and permissions of registered routes.
//!
//! A reload can move accounts between routes. It can also change the `import` permission, which
//! limits the interest that we send, and the `export` permission, which limits the interest that we
//! accept.

use std::sync::Arc;

use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::{FilterBuf, NameBuf};
use ringmesh_conn::route::{RouteOptions, SubjectRule};
use ringmesh_ring::Token;
use ringmesh_routing::router::InterestKey;
use ringmesh_routing::sublist::Owner;
use ringmesh_transport::Compression;

use super::command::is_live_route;
use super::interest::{interest_view, write_interest};
use crate::drivers::RouteDriver;

/// An account, a subject and a queue group.
type OwnedKey = (AccountId, FilterBuf, Option<NameBuf>);

impl RouteDriver<'_> {
    /// Applies reloaded accounts, permissions and compression settings to the registered routes.
    pub(crate) fn on_reload(&mut self, before: &RouteOptions) {
        let options = Arc::clone(&self.cx.options);
        let now = &options.routes;
        for slot in self.peers.routes.registered.clone() {
            self.reassign(slot, &before.import);
            if before.export != now.export {
                self.remove_denied_interest(slot);
            }
            // Only the level can change here. Whether a route has S2 framing at all was settled in
            // its handshake.
            if now.compression.compresses()
                && let Some(route) = self.conns.sessions.known_route_mut(slot)
            {
                let thresholds = now.thresholds.clone();
                route.compression = Compression { mode: now.compression, thresholds };
                if let Some(link) = self.conns.links.known_mut(slot)
                    && let Some(transport) = link.wire.transport_mut()
                {
                    route.choose_level(transport);
                }
            }
        }
    }

    /// Sets the accounts that have dedicated routes and so bypass the pool.
    pub(super) fn set_pinned_accounts(&mut self, token: Token, accounts: Vec<String>) {
        let slot = ConnSlot::of(token);
        if !self.conns.links.is_live(token) || !self.peers.routes.registered.contains(&slot) {
            return;
        }
        let Some(route) = self.conns.sessions.known_route_mut(slot) else { return };
        if let Some(registration) = &mut route.registration {
            registration.pinned_accounts = accounts;
        }
        let options = Arc::clone(&self.cx.options);
        self.reassign(slot, &options.routes.import);
    }

    /// Recomputes the accounts of a route and sends the resulting interest changes. `rule` is the
    /// previous import permission.
    fn reassign(&mut self, slot: ConnSlot, rule: &SubjectRule) {
        let tracer = self.conns.tracer(self.cx).link(slot);
        let Some(route) = self.conns.sessions.known_route_mut(slot) else { return };
        let options = &self.cx.options;
        let view = interest_view(&self.routing.interest, &self.routing.router, options);
        let mut writer = self.conns.links.writer(slot);
        route.reassign(&options.accounts, options.routes.pool_size, &view, rule, |update| {
            if let Some((link, pool)) = &mut writer {
                write_interest(link, pool, &options.accounts, &tracer, update);
            }
        });
    }

    /// Removes the remote interest that the export permission no longer allows.
    fn remove_denied_interest(&mut self, slot: ConnSlot) {
        let options = Arc::clone(&self.cx.options);
        let rule = &options.routes.export;
        self.remove_interest(slot, |key| !rule.permits_subscription(key.subject));
    }

    /// Removes the remote interest of an account that moves to a dedicated route.
    pub(super) fn remove_account_interest(&mut self, token: Token, account: &str) {
        let Some(account) = self.cx.options.accounts.find(account.as_bytes()) else { return };
        if is_live_route(self.conns, token) {
            self.remove_interest(ConnSlot::of(token), |key| key.account == account);
        }
    }

    /// Removes the remote interest that matches a predicate.
    fn remove_interest(
        &mut self,
        slot: ConnSlot,
        should_remove: impl Fn(&InterestKey<'_>) -> bool,
    ) {
        let theirs = self.routing.router.interest_of(slot);
        let keys: Vec<(Owner, OwnedKey)> = theirs
            .filter(|subscription| should_remove(&subscription.key()))
            .map(|sub| (sub.owner, (sub.account, sub.subject.clone(), sub.queue.clone())))
            .collect();
        for (owner, (account, subject, queue)) in &keys {
            let key = InterestKey { account: *account, subject, queue: queue.as_deref() };
            let before = self.routing.router.set_interest(*owner, key, 0);
            self.count_subscription(slot, before, 0);
            self.subscriptions().remove_route_interest(*owner, key, before);
        }
    }
}
