//! What happens when a route closes: removing it, and scheduling its replacement.
//!
//! Normally the server that dialled a route also redials it. The other server only starts a *repair
//! timer*, and dials whatever is still missing when that fires, in case its peer cannot reach it.
//! So the two servers rarely dial at the same time, which would create a duplicate.
//!
//! When a peer's last route closes, the peer is removed, but its targets are kept and redialled. A
//! route that lasted less than a second counts as a failed dial, so a peer that accepts routes and
//! closes them at once cannot cause a tight loop.

use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;
use ringmesh_ring::Time;

use super::conn::{Conn, Role, Stage};
use super::event::{Action, Lane};
use super::links::{LinkState, LinkStatus};
use super::retry::{REDIAL_JITTER, RETRY_DELAY, Retry, backoff, jitter};
use super::state::{Mesh, Step};
use super::target::{DialKey, GOSSIP_TARGET_TTL, REPAIR_DELAY, SHUTDOWN_WINDOW, TargetId, TlsName};

/// Why a route closed, which determines whether and when it is redialled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseCause {
    /// The connection failed or the peer closed it.
    Lost,
    /// This server rejected it, during or after the handshake.
    Refused,
    /// A duplicate route replaced it.
    Replaced { by: ConnId },
    /// A configuration reload removed or changed it.
    Reconfigured,
}

impl Mesh {
    /// Closes a route locally.
    pub(super) fn close_route(
        &mut self,
        id: ConnId,
        reason: CloseReason,
        error: Option<String>,
        cause: CloseCause,
        step: &mut Step<'_>,
    ) {
        if self.conns.contains_key(&id) {
            step.close(id, reason, error);
            self.remove(id, reason, cause, step);
        }
    }

    pub(super) fn handle_closed(&mut self, id: ConnId, reason: CloseReason, step: &mut Step<'_>) {
        self.remove(id, reason, CloseCause::Lost, step);
    }

    /// Closes a route on `-ERR`. If the error rejects a pinned account, the account falls back to
    /// the pool and the dial is retried periodically, since the peer may be reconfigured.
    pub(super) fn handle_refused(&mut self, id: ConnId, text: &str, step: &mut Step<'_>) {
        let Some(conn) = self.conns.get(&id) else { return };
        let peer = conn.peer;
        let rid = conn.rid;
        let remote = conn.remote_id.clone();
        let key = conn.key().cloned();
        if let Some(key) = &key {
            self.mark_refused(&key.target);
        }
        let account = key.and_then(|key| key.account);
        let is_first_refusal = match (RouteError::parse(text), account) {
            (RouteError::AccountRejected, Some(account)) => {
                self.account_refused(&remote, &account, step)
            }
            _ => true,
        };
        if is_first_refusal {
            tracing::error!("{peer} - rid:{rid} - Route Error {text}");
        } else {
            tracing::debug!("{peer} - rid:{rid} - Route Error {text}");
        }
        self.close_route(id, CloseReason::ParseError, None, CloseCause::Lost, step);
    }

    fn remove(&mut self, id: ConnId, reason: CloseReason, cause: CloseCause, step: &mut Step<'_>) {
        let Some(conn) = self.conns.remove(&id) else { return };
        let remote = self.remotes.get(&conn.remote_id).map(|remote| remote.name.as_str());
        let peer = conn.peer;
        let rid = conn.rid;
        let remote = remote.unwrap_or_default();
        if conn.is_retry {
            tracing::debug!(
                "{peer} - rid:{rid} - Router connection closed: {reason} - Remote: {remote}"
            );
        } else {
            tracing::info!(
                "{peer} - rid:{rid} - Router connection closed: {reason} - Remote: {remote}"
            );
        }
        match (&conn.stage, &conn.lane) {
            (Stage::Registered { since }, Some(lane)) => {
                let lifetime = step.now.since(*since);
                self.unregister(id, &conn, lane, cause, step);
                self.redial(&conn, cause, lifetime, step);
            }
            (
                Stage::AwaitConnect
                | Stage::AwaitPasswordCheck(_)
                | Stage::AwaitInfo
                | Stage::Registered { .. },
                _,
            ) => self.handshake_failed(id, &conn, reason, cause, step),
        }
    }

    /// Removes a closed route from its peer's routes. `lane` is the route's place among them: a
    /// position in the pool, or a pinned account.
    fn unregister(
        &mut self,
        id: ConnId,
        conn: &Conn,
        lane: &Lane,
        cause: CloseCause,
        step: &mut Step<'_>,
    ) {
        let Some(remote) = self.remotes.get_mut(&conn.remote_id) else { return };
        if remote.at(lane) == Some(id) {
            let replacement = if let CloseCause::Replaced { by } = cause { Some(by) } else { None };
            remote.set(lane, replacement);
            remote.has_lost_a_route = true;
            if let (Lane::Account(account), None) = (lane, replacement) {
                self.account_lost(&conn.remote_id, account, step);
            }
        }
        let Some(remote) = self.remotes.get_mut(&conn.remote_id) else { return };
        // Without a pooled route to the peer, stop advertising the peer's client URLs.
        if remote.first_pooled().is_none() {
            let urls = std::mem::take(&mut remote.client_urls);
            if self.urls.remove(&urls) {
                step.out.push(Action::ClientUrls(self.urls.list()));
            }
        }
    }

    /// Schedules a replacement for a lost route, which had been registered for `lifetime`.
    fn redial(&mut self, conn: &Conn, cause: CloseCause, lifetime: Duration, step: &mut Step<'_>) {
        let Some(remote) = self.remotes.get_mut(&conn.remote_id) else { return };
        let has_conns = remote.conns().next().is_some();
        let was_pooled = !matches!(conn.lane, Some(Lane::Account(_)));
        // Gossip that we have written to this route since its last input may not have arrived. Note
        // from when on it must be sent again.
        if was_pooled {
            let since = remote
                .unconfirmed_gossip
                .map_or(conn.last_seen, |(since, _)| since.min(conn.last_seen));
            remote.unconfirmed_gossip = Some((since, step.now));
            remote.has_our_entries = false;
        }
        // `None` if a reload has closed the route, or if the peer is the side that redials.
        let delay = match cause {
            CloseCause::Replaced { .. } => return self.schedule_repair(&conn.remote_id, step.now),
            CloseCause::Reconfigured => None,
            CloseCause::Lost | CloseCause::Refused if !conn.solicited => None,
            CloseCause::Lost | CloseCause::Refused => {
                Some(self.record_loss(conn, lifetime, step.now))
            }
        };
        if !has_conns {
            return self.remote_left(&conn.remote_id, delay, step);
        }
        if cause == CloseCause::Lost && was_pooled {
            self.resend_gossip(&conn.remote_id, step);
        }
        if let Some(delay) = delay {
            self.schedule_missing(&conn.remote_id.clone(), step.now + delay);
        }
        self.schedule_repair(&conn.remote_id, step.now);
    }

    /// Updates the target's backoff after the loss of a route. Returns an additional delay before
    /// the replacement is dialled, which applies even if there is no backoff.
    fn record_loss(&mut self, conn: &Conn, lifetime: Duration, now: Time) -> Duration {
        // A route that both servers had accepted, and that lasted, shows that the peer works, so
        // the backoff of all its addresses ends. Any other route that we have dialled counts as a
        // failed dial.
        if conn.is_confirmed() && lifetime >= STABLE_LIFETIME {
            let targets = self.targets.values_mut();
            for target in targets.filter(|target| target.remote.as_ref() == Some(&conn.remote_id)) {
                target.retry = Retry::NOW;
            }
        } else if let Some(key) = conn.key() {
            // The refusal of one account says nothing about the target's other routes.
            if self.is_refused(key) {
                return RETRY_DELAY + jitter(&mut self.rng, REDIAL_JITTER);
            }
            self.back_off(&key.target, now);
        }
        // Both servers may have dialled this route at once, and kept the peer's connection. Then
        // both redial it when it is lost. A Ringmesh peer does so at once, so we give it a head
        // start. nats-server waits before it redials, so we need not wait for it.
        let is_ringmesh = self.remotes.get(&conn.remote_id).is_some_and(|peer| peer.is_ringmesh);
        if conn.is_acceptor() && is_ringmesh { self.head_start() } else { Duration::ZERO }
    }

    /// How long to hold back a dial, when another dial is more likely to replace a lost route. If
    /// both succeeded, one of the two routes would be closed as a duplicate, and the messages in it
    /// lost.
    fn head_start(&mut self) -> Duration {
        HEAD_START + jitter(&mut self.rng, REDIAL_JITTER)
    }

    /// Removes a peer whose last route has closed, but keeps its addresses for redialling. `delay`
    /// is the time until the first dial, or `None` if the peer should get the chance to dial first.
    fn remote_left(&mut self, id: &str, delay: Option<Duration>, step: &mut Step<'_>) {
        let Some(remote) = self.remotes.remove(id) else { return };
        step.out.push(Action::RemoteLeft { id: id.to_owned() });
        let repair = REPAIR_DELAY + jitter(&mut self.rng, REPAIR_DELAY);
        let has_shut_down = remote.is_lame_duck
            || remote.shutdown_at.is_some_and(|at| step.now.since(at) < SHUTDOWN_WINDOW);
        let best = self.target_of(id);
        let head_start = self.head_start();
        let mut wanted: Vec<(TargetId, Duration)> = Vec::new();
        for (target_id, target) in &mut self.targets {
            if target.remote.as_deref() != Some(id) {
                continue;
            }
            // The peer need not announce us: other Ringmesh servers redial it themselves, and
            // we announce it to the rest.
            target.gossip_mode = GOSSIP_DISABLED;
            target.joined = Some(remote.joined);
            target.name.clone_from(&remote.name);
            target.is_ringmesh = remote.is_ringmesh;
            target.has_shut_down = has_shut_down;
            target.lost_at = remote.unconfirmed_gossip.map(|(since, _)| since);
            if remote.status.is_some() {
                target.status = LinkStatus { state: LinkState::Disconnected, since: step.now };
            }
            if target_id.is_configured() {
                // A configured address keeps the default mode, in which the peer may announce us.
                target.gossip_mode = 0;
                wanted.push((target_id.clone(), delay.unwrap_or(head_start)));
            } else {
                target.expires_at = step.now + GOSSIP_TARGET_TTL;
                wanted.push((target_id.clone(), delay.unwrap_or(repair)));
            }
        }
        for (target, delay) in wanted {
            // The peer may have several addresses. The most promising address is dialled first.
            let delay = if best.as_ref() == Some(&target) { delay } else { delay + head_start };
            self.refresh_dns(&target, step.now);
            self.schedule(DialKey::pooled(&target), step.now + delay);
        }
    }

    /// Retries or abandons a dial whose handshake failed.
    fn handshake_failed(
        &mut self,
        id: ConnId,
        conn: &Conn,
        reason: CloseReason,
        cause: CloseCause,
        step: &mut Step<'_>,
    ) {
        let Role::Solicitor { key, .. } = &conn.role else { return };
        let is_ours = self.attempts.get(key).is_some_and(|attempt| attempt.is_for(id));
        if !is_ours {
            return;
        }
        let tls_name = self.attempts.remove(key).map(|attempt| attempt.tls_name);
        // Log an error only if nothing else explains the failure. The shard has already logged a
        // failed TLS handshake. A peer that has sent INFO, and so has a `remote_id`, is a NATS
        // server: it gives its reason in an `-ERR`, or has just closed a duplicate route.
        let is_explained =
            matches!(reason, CloseReason::TlsHandshakeFailure | CloseReason::ServerShutdown);
        if cause == CloseCause::Lost && conn.remote_id.is_empty() && !is_explained {
            let Conn { peer, rid, .. } = conn;
            tracing::error!(
                "{peer} - rid:{rid} - Error soliciting route: the connection has ended ({reason}) \
                 while waiting for INFO. Check the port, and that both sides use TLS or neither"
            );
        }
        // Retrying a duplicate route or a protocol violation by a known peer would fail the same
        // way, so those are left to the repair timer. An unknown server's failure may be transient.
        let is_known = key.account.is_some() || self.remotes.contains_key(&conn.remote_id);
        let is_permanent = cause == CloseCause::Refused
            && (reason == CloseReason::DuplicateRoute
                || (reason == CloseReason::ProtocolViolation && is_known));
        if is_permanent || cause == CloseCause::Reconfigured {
            return self.schedule_repair(&conn.remote_id, step.now);
        }
        // The server at a configured hostname has probably restarted. The next dial begins with a
        // lookup, and needs no backoff: it either accepts that server or does not take place.
        if reason == CloseReason::UnexpectedServer && key.target.is_configured() {
            return self.schedule(key.clone(), step.now);
        }
        let has_untried_name = reason == CloseReason::TlsHandshakeFailure
            && tls_name.is_some_and(|failed| self.switch_tls_name(&key.target, failed));
        if !has_untried_name {
            self.mark_refused(&key.target);
        }
        self.attempt_failed(key.clone(), step.now);
    }

    /// After a failed TLS handshake, selects the other [`TlsName`] for the next dial. Returns true
    /// if the first choice has failed and the second is a different name, so that the target has
    /// not really refused us yet.
    fn switch_tls_name(&mut self, id: &TargetId, failed: TlsName) -> bool {
        let next = match failed {
            TlsName::Seed => TlsName::Address,
            TlsName::Address => TlsName::Seed,
        };
        if let Some(target) = self.targets.get_mut(id) {
            target.tls_name = next;
        }
        failed == TlsName::Seed && self.tls_name_for(id, failed) != self.tls_name_for(id, next)
    }

    /// Arms the repair timer. The side that is responsible gets time to dial first; then this
    /// server dials any routes that are still missing.
    pub(super) fn schedule_repair(&mut self, id: &str, now: Time) {
        let is_fully_connected =
            self.remotes.get(id).is_some_and(|remote| self.is_fully_connected(remote));
        let Some(remote) = self.remotes.get_mut(id) else { return };
        if is_fully_connected {
            remote.repair_at = None;
            remote.repairs = 0;
            return;
        }
        let delay = backoff(REPAIR_DELAY, remote.repairs);
        remote.repair_at = Some(now + delay + jitter(&mut self.rng, delay));
    }

    pub(super) fn expire_repairs(&mut self, step: &mut Step<'_>) {
        let is_due = |at: Option<Time>| at.is_some_and(|at| at <= step.now);
        let due = self.remotes.iter().filter(|(_, remote)| is_due(remote.repair_at));
        let due: Vec<_> = due.map(|(id, _)| id.clone()).collect();
        for id in due {
            if let Some(remote) = self.remotes.get_mut(&id) {
                remote.repairs = remote.repairs.saturating_add(1);
            }
            self.schedule_missing(&id, step.now);
            self.schedule_repair(&id, step.now);
        }
    }
}

/// What a peer's `-ERR` on a route means. The protocol has no codes, so the text decides.
#[derive(Clone, Copy, Debug)]
enum RouteError {
    /// The peer does not accept a dedicated route for the account.
    AccountRejected,
    Other,
}

impl RouteError {
    fn parse(text: &str) -> Self {
        const ACCOUNT_REJECTED: [&str; 3] = [
            "No route for account",
            "Unable to lookup account",
            "Not possible to have a dedicated route",
        ];
        if ACCOUNT_REJECTED.iter().any(|phrase| text.contains(phrase)) {
            Self::AccountRejected
        } else {
            Self::Other
        }
    }
}

/// A route that closes sooner counts as a failed dial.
const STABLE_LIFETIME: Duration = Duration::from_secs(1);

/// How long a dial is held back in favour of another dial: enough for a handshake within one
/// region.
const HEAD_START: Duration = Duration::from_millis(200);

/// The gossip mode of a route that must not be announced to other servers.
pub(super) const GOSSIP_DISABLED: i64 = 1;
