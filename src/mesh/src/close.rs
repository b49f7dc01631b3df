//! Route teardown and reconnect scheduling.

use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;
use ringmesh_ring::Time;

use super::conn::{Conn, Role, Stage};
use super::event::{Action, Lane};
use super::state::{Mesh, Step};
use super::target::{
    DialKey, Endpoint, GOSSIP_TARGET_TTL, Origin, REDIAL_DELAY, REDIAL_JITTER, REPAIR_DELAY,
    SHUTDOWN_WINDOW, backoff, jitter,
};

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
        let account = conn.key().and_then(|key| key.account.clone());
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
            if let (Lane::Account(account), None) = (lane, replacement) {
                self.account_lost(&conn.remote_id, account, step);
            }
        }
        let Some(remote) = self.remotes.get_mut(&conn.remote_id) else { return };
        if remote.first_pooled().is_none() {
            let urls = std::mem::take(&mut remote.client_urls);
            if self.urls.remove(&urls) {
                step.out.push(Action::ClientUrls(self.urls.list()));
            }
        }
    }

    /// Schedules a replacement for a lost route.
    fn redial(&mut self, conn: &Conn, cause: CloseCause, lifetime: Duration, step: &mut Step<'_>) {
        let Some(remote) = self.remotes.get_mut(&conn.remote_id) else { return };
        let has_conns = remote.conns().next().is_some();
        let was_pooled = !matches!(conn.lane, Some(Lane::Account(_)));
        if was_pooled {
            let since = remote
                .unconfirmed_gossip
                .map_or(conn.last_seen, |(since, _)| since.min(conn.last_seen));
            remote.unconfirmed_gossip = Some((since, step.now));
        }
        let delay = match cause {
            CloseCause::Replaced { .. } => return self.schedule_repair(&conn.remote_id, step.now),
            CloseCause::Reconfigured => None,
            CloseCause::Lost | CloseCause::Refused if !conn.solicited => None,
            CloseCause::Lost | CloseCause::Refused => Some(self.delay_after_loss(conn, lifetime)),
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

    /// The delay before a lost route is redialled.
    fn delay_after_loss(&mut self, conn: &Conn, lifetime: Duration) -> Duration {
        let key = if conn.rtt.is_none() && !conn.configured { conn.key() } else { None };
        let target = key.and_then(|key| self.targets.get_mut(&key.endpoint));
        let delay = match (key, target) {
            // A gossiped peer that never sent a PONG probably rejected our credentials: INFO
            // arrives before the rejection, so registration alone does not prove success.
            (Some(key), Some(target)) => {
                // Only pooled routes count towards the backoff.
                let rejections = target.failures.saturating_add(u32::from(key.account.is_none()));
                target.failures = rejections;
                backoff(REDIAL_DELAY, rejections.saturating_sub(1))
            }
            // Avoid a tight reconnect loop with a peer that closes immediately.
            _ if conn.configured || lifetime < REDIAL_DELAY => REDIAL_DELAY,
            _ => Duration::ZERO,
        };
        delay + jitter(&mut self.rng, REDIAL_JITTER)
    }

    /// Removes a peer whose last route has closed, but keeps its addresses for redialling.
    fn remote_left(&mut self, id: &str, delay: Option<Duration>, step: &mut Step<'_>) {
        let Some(remote) = self.remotes.remove(id) else { return };
        step.out.push(Action::RemoteLeft { id: id.to_owned() });
        let repair = REPAIR_DELAY + jitter(&mut self.rng, REPAIR_DELAY);
        let has_shut_down =
            remote.shutdown_at.is_some_and(|at| step.now.since(at) < SHUTDOWN_WINDOW);
        let mut wanted: Vec<(Endpoint, Time)> = Vec::new();
        let mut left = Vec::new();
        for (endpoint, target) in &mut self.targets {
            if target.remote.as_deref() != Some(id) {
                continue;
            }
            // No need to gossip: other servers that lost this peer redial it themselves.
            target.gossip_mode = GOSSIP_DISABLED;
            target.joined = Some(remote.joined);
            target.name.clone_from(&remote.name);
            target.is_ringmesh = remote.is_ringmesh;
            target.has_shut_down = has_shut_down;
            target.lost_at = remote.unconfirmed_gossip.map(|(since, _)| since);
            match target.origin {
                Origin::Configured | Origin::Hostname(_) => {
                    target.gossip_mode = 0;
                    let delay = delay.unwrap_or(REDIAL_DELAY).max(REDIAL_DELAY);
                    wanted.push((endpoint.clone(), step.now + delay));
                }
                Origin::Gossiped if remote.is_lame_duck => left.push(endpoint.clone()),
                Origin::Gossiped => {
                    target.expires_at = step.now + GOSSIP_TARGET_TTL;
                    wanted.push((endpoint.clone(), step.now + delay.unwrap_or(repair)));
                }
            }
        }
        for endpoint in left {
            self.drop_target(&endpoint);
        }
        for (endpoint, until) in wanted {
            self.refresh_dns(&endpoint, step.now);
            self.schedule(DialKey { endpoint, account: None }, until);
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
        self.attempts.remove(key);
        // Retrying a duplicate route or a protocol violation by a known peer would fail the same
        // way, so those are left to the repair timer. An unknown server's failure may be transient.
        let is_known = key.account.is_some() || self.remotes.contains_key(&conn.remote_id);
        let is_permanent = cause == CloseCause::Refused
            && (reason == CloseReason::DuplicateRoute
                || (reason == CloseReason::ProtocolViolation && is_known));
        if is_permanent || cause == CloseCause::Reconfigured {
            return self.schedule_repair(&conn.remote_id, step.now);
        }
        self.attempt_failed(key.clone(), step.now);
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

/// The gossip mode of a route that must not be announced to other servers.
pub(super) const GOSSIP_DISABLED: i64 = 1;
