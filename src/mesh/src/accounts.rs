//! Pinned accounts: accounts with a dedicated route.
//!
//! Pinning an account keeps the traffic of other accounts from delaying it. Both servers must agree
//! on that. An account is pinned by the local configuration, or by a peer that pinned it during a
//! configuration reload. That peer first sends a request on the pooled route that carried the
//! account:
//!
//! ```text
//! request  INFO route_account=A route_acc_add_reqid=r ─▶  drops A's interest from the pool and
//!          ◀─ INFO route_acc_add_reqid=r                  accepts a dedicated route from now on
//! dial     CONNECT, INFO route_account=A ─────────────▶
//! ```
//!
//! A dedicated route needs only the name of its account, so it can be set up before either server
//! has loaded the account.
//!
//! Invariant: an account's interest reaches each peer over either its dedicated route or the pool,
//! never both. The pool is the fallback while the peer's consent is pending or refused. For each
//! peer (a `Remote`), `pooled` lists the pinned accounts that fall back in this way, `accounts` has
//! the dedicated routes, and `slots` has the routes of the pool.

use std::collections::BTreeSet;
use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;
use ringmesh_proto::route;
use ringmesh_proto::route_info::RouteInfo;

use super::close::CloseCause;
use super::conn::{PoolFallback, Remote};
use super::event::Action;
use super::retry::{REDIAL_JITTER, jitter};
use super::state::{Mesh, Step};
use super::target::DialKey;

impl Mesh {
    /// Whether this server accepts a dedicated route for `account`.
    pub(super) fn is_dedicated(&self, account: &str) -> bool {
        self.options.accounts.contains(account) || self.peer_pinned.contains(account)
    }

    /// The accounts that should have a dedicated route to `remote`. An account that is pinned
    /// locally is always included, even if `remote` has refused it. An account that a peer has
    /// pinned is included only once `remote` has confirmed it.
    pub(super) fn expected_accounts(&self, remote: &Remote) -> BTreeSet<String> {
        // Without a pool, a single route carries all accounts.
        if remote.pool_size.is_none() {
            return BTreeSet::new();
        }
        let peer_pinned =
            self.peer_pinned.iter().filter(|account| !remote.pooled.contains_key(*account));
        self.options.accounts.iter().chain(peer_pinned).cloned().collect()
    }

    /// The pinned accounts that have no route to `remote` yet.
    pub(super) fn missing_accounts(&self, remote: &Remote) -> Vec<String> {
        let mut accounts = self.expected_accounts(remote);
        accounts.retain(|account| !remote.accounts.contains_key(account));
        accounts.into_iter().collect()
    }

    pub(super) fn is_fully_connected(&self, remote: &Remote) -> bool {
        remote.free_slot().is_none() && self.missing_accounts(remote).is_empty()
    }

    /// The accounts whose interest is not sent over the pool to `remote`.
    pub(super) fn pinned_accounts(&self, remote: &Remote) -> Vec<String> {
        let mut accounts = self.expected_accounts(remote);
        accounts.retain(|account| !remote.pooled.contains_key(account));
        accounts.into_iter().collect()
    }

    /// The accounts that only peers have pinned. A server that has just joined might refuse
    /// dedicated routes for them, so they use the pool to that server until it confirms them.
    pub(super) fn unconfirmed_accounts(&self) -> impl Iterator<Item = (String, PoolFallback)> {
        let peer_pinned = self.peer_pinned.difference(&self.options.accounts);
        peer_pinned.map(|account| (account.clone(), PoolFallback::Unconfirmed))
    }

    /// Applies a reloaded set of pinned accounts.
    pub(super) fn change_accounts(&mut self, before: &BTreeSet<String>, step: &mut Step<'_>) {
        let now = self.options.accounts.clone();
        self.pin_requests.clear();
        for account in before.difference(&now) {
            self.peer_pinned.remove(account);
            self.unpin_account(account, step);
        }
        for account in now.difference(before) {
            self.request_pin(account, step);
        }
    }

    /// Closes an account's dedicated routes and moves it back to the pool.
    fn unpin_account(&mut self, account: &str, step: &mut Step<'_>) {
        for id in self.remote_ids() {
            let conn = self.remotes.get(&id).and_then(|remote| remote.accounts.get(account));
            if let Some(conn) = conn.copied() {
                self.close_route(
                    conn,
                    CloseReason::RouteRemoved,
                    None,
                    CloseCause::Reconfigured,
                    step,
                );
            }
            if let Some(remote) = self.remotes.get_mut(&id) {
                remote.pooled.remove(account);
            }
            self.sync_pinned_accounts(&id, step);
        }
    }

    /// Requests a dedicated route for `account` from every peer. The account stays on the pool
    /// until the peer responds. After [`PIN_TIMEOUT`] the peer is dialled regardless.
    #[expect(clippy::disallowed_methods, reason = "the id need only be unique")]
    fn request_pin(&mut self, account: &str, step: &mut Step<'_>) {
        let size = self.options.pool_size.unwrap_or(1);
        let index = usize::from(route::pool_index(account.as_bytes(), size));
        let request = RouteInfo {
            route_pool_size: size.into(),
            route_account: account.to_owned(),
            route_acc_add_reqid: (0..REQUEST_ID_LEN).map(|_| self.rng.alphanumeric()).collect(),
            ..RouteInfo::default()
        };
        let was_peer_pinned = self.peer_pinned.contains(account);
        for id in self.remote_ids() {
            let Some(remote) = self.remotes.get_mut(&id) else { continue };
            // No request is needed if a peer had pinned the account before we did, and `remote` has
            // confirmed it since.
            let is_agreed = was_peer_pinned && !remote.pooled.contains_key(account);
            if !is_agreed && remote.pool_size.is_some() {
                remote.pooled.entry(account.to_owned()).or_insert(PoolFallback::Unconfirmed);
                if let Some(conn) = remote.slots.get(index).copied().flatten() {
                    step.send_info(conn, &request);
                }
            }
            self.schedule_missing(&id, step.now + PIN_TIMEOUT);
            self.schedule_repair(&id, step.now);
        }
        self.pin_requests.insert(request.route_acc_add_reqid, account.to_owned());
    }

    /// Handles an INFO with `route_acc_add_reqid`: a pin request, or the response to ours.
    pub(super) fn handle_pin_info(&mut self, id: ConnId, info: RouteInfo, step: &mut Step<'_>) {
        let Some(conn) = self.conns.get(&id) else { return };
        let remote = conn.remote_id.clone();
        if !info.route_account.is_empty() {
            return self.handle_pin_request(id, &remote, info, step);
        }
        let Some(account) = self.pin_requests.get(&info.route_acc_add_reqid).cloned() else {
            return;
        };
        self.account_confirmed(&remote, &account, step);
        self.schedule_missing(&remote, step.now);
        self.expire_attempts(step);
    }

    fn handle_pin_request(
        &mut self,
        id: ConnId,
        remote: &str,
        mut info: RouteInfo,
        step: &mut Step<'_>,
    ) {
        let account = std::mem::take(&mut info.route_account);
        if !self.is_dedicated(&account) && self.unconfirmed_accounts().count() >= PEER_PINNED_MAX {
            tracing::error!(
                "Ignoring a request for a dedicated route for account {account:?}: other servers \
                 have pinned {PEER_PINNED_MAX} accounts that this one has not"
            );
            return;
        }
        // The requester should dial now. Schedule our own dial a little later, in case it does not.
        let soon = step.now + REDIAL_JITTER + jitter(&mut self.rng, REDIAL_JITTER);
        if !self.is_dedicated(&account) {
            self.peer_pinned.insert(account.clone());
            self.pin_on_other_peers(remote, &account, soon);
        }
        // `account_confirmed` acts only on an account that is listed as using the pool, so list it.
        if let Some(remote) = self.remotes.get_mut(remote) {
            remote.pooled.entry(account.clone()).or_insert(PoolFallback::Unconfirmed);
        }
        self.account_confirmed(remote, &account, step);
        // The response is the request without its account, which was taken out above.
        step.send_info(id, &info);
        self.schedule_missing(remote, soon);
        self.schedule_repair(remote, step.now);
    }

    /// Dials the other peers for a newly pinned account. Those peers may have received the same
    /// request, in which case they now expect the account's interest only on a dedicated route.
    fn pin_on_other_peers(&mut self, except: &str, account: &str, until: ringmesh_ring::Time) {
        for id in self.remote_ids().into_iter().filter(|id| id != except) {
            let Some(remote) = self.remotes.get_mut(&id) else { continue };
            if remote.pool_size.is_some() && !remote.accounts.contains_key(account) {
                remote.pooled.insert(account.to_owned(), PoolFallback::Unconfirmed);
                self.schedule_accounts(&id, vec![account.to_owned()], until);
            }
        }
    }

    /// Moves `account` off the pool because peer `id` accepts a dedicated route for it.
    pub(super) fn account_confirmed(&mut self, id: &str, account: &str, step: &mut Step<'_>) {
        let Some(remote) = self.remotes.get_mut(id) else { return };
        let Some(before) = remote.pooled.remove(account) else { return };
        if before == PoolFallback::Refused {
            tracing::info!(
                "{} now accepts a dedicated route for account \"{account}\"",
                remote.name
            );
        }
        for conn in remote.slots.iter().flatten() {
            step.out.push(Action::DropAccountInterest { conn: *conn, account: account.to_owned() });
        }
        self.sync_pinned_accounts(id, step);
    }

    /// Falls back to the pool because peer `id` refused a dedicated route. Returns whether this is
    /// the first refusal.
    pub(super) fn account_refused(&mut self, id: &str, account: &str, step: &mut Step<'_>) -> bool {
        let Some(remote) = self.remotes.get_mut(id) else { return true };
        let before = remote.pooled.insert(account.to_owned(), PoolFallback::Refused);
        if before.is_none() {
            self.sync_pinned_accounts(id, step);
        }
        before != Some(PoolFallback::Refused)
    }

    /// Whether the peer has already refused this dedicated route.
    pub(super) fn is_refused(&self, key: &DialKey) -> bool {
        let remote = self.targets.get(&key.target).and_then(|target| self.remote_at(target));
        let (Some(account), Some(remote)) = (&key.account, remote) else { return false };
        remote.pooled.get(account) == Some(&PoolFallback::Refused)
    }

    /// Handles the loss of a dedicated route. Unless it is pinned locally, the account falls back
    /// to the pool, because the peer may have unpinned it.
    pub(super) fn account_lost(&mut self, id: &str, account: &str, step: &mut Step<'_>) {
        if self.options.accounts.contains(account) || !self.peer_pinned.contains(account) {
            return;
        }
        if let Some(remote) = self.remotes.get_mut(id) {
            remote.pooled.entry(account.to_owned()).or_insert(PoolFallback::Unconfirmed);
            self.sync_pinned_accounts(id, step);
        }
    }

    /// Sends the shards the accounts that are excluded from the pool to peer `id`.
    fn sync_pinned_accounts(&self, id: &str, step: &mut Step<'_>) {
        let Some(remote) = self.remotes.get(id).filter(|remote| remote.pool_size.is_some()) else {
            return;
        };
        let accounts = self.pinned_accounts(remote);
        for conn in remote.slots.iter().flatten() {
            step.out.push(Action::SetPinnedAccounts { conn: *conn, accounts: accounts.clone() });
        }
    }

    fn remote_ids(&self) -> Vec<String> {
        self.remotes.keys().cloned().collect()
    }
}

/// The most accounts that only peers have pinned. Each costs a connection to every peer. The
/// servers of a cluster pin the same accounts, except while a change is rolled out.
pub(super) const PEER_PINNED_MAX: usize = 256;

/// The length of nats-server's request ids.
const REQUEST_ID_LEN: usize = 22;

/// How long to wait for the response to a pin request.
const PIN_TIMEOUT: Duration = Duration::from_secs(2);
