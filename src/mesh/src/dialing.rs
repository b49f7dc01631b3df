//! Outbound dials: scheduling, retries and backoff.
//!
//! A server keeps several routes to each peer. With a pool of 3 and one pinned account, that is
//! four dials.
//!
//! An *attempt* is one dial of a target, for one route. An attempt waits for its time, resolves the
//! hostname if necessary, connects, and ends with the handshake. A failure puts the target into
//! backoff and schedules the next attempt.
//!
//! Many events schedule attempts, and it does no harm to schedule too many: `is_needed` checks at
//! the last moment whether the route is still missing. The routes of a pool are dialled one after
//! another, each when the previous route has received its first PONG.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_base::ids::ConnId;
use ringmesh_proto::route;
use ringmesh_proto::route_info::RouteInfo;
use ringmesh_ring::Time;

use super::conn::{Conn, Remote, Role};
use super::event::{Action, Lane};
use super::gossip::GOSSIP_OVERRIDE;
use super::options::RouteAuth;
use super::retry::{Persistence, RETRY_DELAY, Retry, jitter};
use super::state::{Mesh, Step};
use super::target::{
    Answer, Attempt, AttemptStage, DialKey, Endpoint, GOSSIP_TARGET_TTL, LookupStage, Seed, Target,
    TargetId, TlsName,
};
use super::trust::Trust;

impl Mesh {
    /// Schedules a dial for `until` or the end of the target's backoff, whichever is later. Does
    /// nothing if the same dial is in flight or is scheduled earlier.
    pub(super) fn schedule(&mut self, key: DialKey, until: Time) {
        let Some(target) = self.targets.get(&key.target) else { return };
        let until = until.max(target.retry.not_before());
        let attempt = self.attempts.entry(key).or_insert(Attempt {
            stage: AttemptStage::Waiting { until },
            is_first: !target.reached,
            tls_name: target.tls_name,
            trust: Trust::Remembered,
        });
        if let AttemptStage::Waiting { until: planned } = &mut attempt.stage {
            *planned = until.min(*planned);
        }
    }

    /// Schedules dials to `target` for the pool and for each pinned account.
    pub(super) fn schedule_all(&mut self, target: &TargetId, until: Time) {
        self.schedule(DialKey::pooled(target), until);
        if self.options.pool_size.is_some() {
            for account in self.options.accounts.clone() {
                self.schedule(DialKey { target: target.clone(), account: Some(account) }, until);
            }
        }
    }

    /// Schedules dials for the routes that are missing to connected peer `id`.
    pub(super) fn schedule_missing(&mut self, id: &str, until: Time) {
        let Some(remote) = self.remotes.get(id) else { return };
        let mut accounts: Vec<_> = self.missing_accounts(remote).into_iter().map(Some).collect();
        // `None` stands for a pooled route. If a pooled route still waits for its first PONG, that
        // PONG will trigger the next dial, so we schedule none here.
        if remote.free_slot().is_some() && !self.is_probing(id) {
            accounts.insert(0, None);
        }
        self.ensure_target(id, until);
        let Some(target) = self.target_of(id) else { return };
        for account in accounts {
            self.schedule(DialKey { target: target.clone(), account }, until);
        }
    }

    /// Dials the remaining routes to peer `id` after one route has been registered. `is_solicitor`
    /// says that this server dialled that route.
    pub(super) fn after_registration(&mut self, id: &str, is_solicitor: bool, step: &mut Step<'_>) {
        self.ensure_target(id, step.now);
        self.schedule_repair(id, step.now);
        let is_pooled = self.remotes.get(id).is_some_and(|r| r.first_pooled().is_some());
        // The server that dialled dials the dedicated routes too, once a pooled route exists. The
        // other server only arms its repair timer, which dials what is still missing later.
        if is_solicitor && is_pooled {
            let Some(remote) = self.remotes.get(id) else { return };
            let mut missing = self.missing_accounts(remote);
            // A pinned account without its dedicated route may be using the pool instead. Such an
            // account has its own retry schedule.
            missing.retain(|account| !remote.pooled.contains_key(account));
            // Pooled routes need nothing here: each PONG triggers the next dial.
            if !missing.is_empty() {
                self.schedule_accounts(id, missing, step.now);
            }
        }
        self.expire_attempts(step);
    }

    pub(super) fn schedule_accounts(&mut self, id: &str, missing: Vec<String>, until: Time) {
        let Some(target) = self.target_of(id) else { return };
        for account in missing {
            self.schedule(DialKey { target: target.clone(), account: Some(account) }, until);
        }
    }

    pub(super) fn handle_pong(&mut self, conn: ConnId, rtt: Duration, step: &mut Step<'_>) {
        let Some(conn) = self.conns.get_mut(&conn) else { return };
        let was_confirmed = conn.is_confirmed();
        conn.rtt = Some(rtt);
        conn.last_seen = step.now;
        let probed = std::mem::take(&mut conn.is_probing);
        let id = conn.remote_id.clone();
        let lane = conn.lane.clone();
        // The peer sends its INFO before it checks our credentials, so only a PONG shows that this
        // target works.
        if let Some(target) = conn.key().and_then(|key| self.targets.get_mut(&key.target)) {
            target.is_working = true;
        }
        for target in self.targets.values_mut().filter(|target| target.remote.as_ref() == Some(&id))
        {
            target.retry.on_response(step.now);
            target.expires_at = Time::MAX;
        }
        if let Some(remote) = self.remotes.get_mut(&id) {
            // We resend gossip that may have been lost with a route. If this PONG answers a PING
            // that was sent after the resend, the peer has received that gossip.
            let is_confirmed = |(_, repeated): &mut (Time, Time)| step.now.since(*repeated) > rtt;
            remote.unconfirmed_gossip.take_if(is_confirmed);
            // The repair timer dials this peer's missing routes, and backs off while that fails.
            // The peer responds again, so end the backoff.
            if std::mem::take(&mut remote.repairs) > 0 {
                self.schedule_repair(&id, step.now);
            }
        }
        if let Some(Lane::Account(account)) = &lane {
            // The peer has accepted the account's dedicated route, because a rejection would have
            // arrived before the PONG.
            self.account_confirmed(&id, account, step);
            if !was_confirmed {
                self.gossip_to_nats_servers(&id, Some(account), step);
            }
        }
        if probed {
            self.schedule_missing(&id, step.now);
            self.expire_attempts(step);
        }
    }

    /// Whether a pooled route to this peer is waiting for the PONG that triggers the next dial.
    fn is_probing(&self, id: &str) -> bool {
        let pooled = self.remotes.get(id).into_iter().flat_map(|remote| &remote.slots).flatten();
        pooled.filter_map(|id| self.conns.get(id)).any(|conn| conn.is_probing)
    }

    /// The connected peer to which a target leads.
    pub(super) fn remote_at(&self, target: &Target) -> Option<&Remote> {
        self.remotes.get(target.remote.as_ref()?)
    }

    /// The most promising of the targets that lead to server `id`. Some may have a password that
    /// it does not accept, or an address that is no longer reachable.
    pub(super) fn target_of(&self, id: &str) -> Option<TargetId> {
        let targets =
            self.targets.iter().filter(|(_, target)| target.remote.as_deref() == Some(id));
        let best = targets.max_by_key(|(target_id, target)| {
            (target.is_working, Reverse(target.retry.failures()), target_id.is_configured())
        });
        best.map(|(target_id, _)| target_id.clone())
    }

    /// Makes sure that we have an address at which to dial a connected peer, whichever side dialled
    /// the existing route.
    ///
    /// If a configured route has the peer's address, no target is added. Nor is that route assumed
    /// to lead to this peer: it is still being dialled, and may reach another server.
    fn ensure_target(&mut self, id: &str, now: Time) {
        let Some(remote) = self.remotes.get(id) else { return };
        // Port 0 means that the peer's INFO gave no usable address for its route listener.
        if remote.endpoint.port == 0 || self.target_of(id).is_some() || self.is_listed(&remote.info)
        {
            return;
        }
        let target = TargetId::gossiped(&remote.endpoint);
        let info = remote.info.clone();
        if let Some(target) = self.gossiped_target(&target, &info, now) {
            target.was_gossiped = false;
        }
    }

    /// Whether a configured route has the name or address of the server that `info` describes.
    ///
    /// An address to which a hostname no longer resolves does not count. It cannot introduce that
    /// server, so gossip has to.
    pub(super) fn is_listed(&self, info: &RouteInfo) -> bool {
        let claimed = Endpoint::claimed_by(info);
        let resolves = |id: &TargetId| {
            self.hostname_of(id).is_none_or(|name| name.failures == 0 && name.has(&id.endpoint))
        };
        self.names.keys().any(|seed| claimed.contains(&seed.endpoint))
            || self.targets.keys().any(|id| id.is_configured_at(&claimed) && resolves(id))
    }

    /// Gets or creates the target for a gossiped address. Returns `None` at [`TARGETS_MAX`].
    fn gossiped_target(
        &mut self,
        id: &TargetId,
        info: &RouteInfo,
        now: Time,
    ) -> Option<&mut Target> {
        if !self.targets.contains_key(id) && self.targets.len() >= TARGETS_MAX {
            tracing::warn!("Too many route addresses, ignoring {}", id.endpoint);
            return None;
        }
        let target = self.targets.entry(id.clone()).or_insert_with(|| Target::new(now));
        target.requires_auth = info.auth_required;
        if target.remote.as_ref() != Some(&info.server_id) {
            target.answer = Answer::Unknown;
        }
        target.set_remote(&info.server_id);
        Some(target)
    }

    /// The credentials to present at a target.
    pub(super) fn auth_for(&self, id: &TargetId) -> Option<RouteAuth> {
        match &id.seed {
            Some(seed) => seed.auth.clone(),
            None if self.targets.get(id)?.requires_auth => self.gossip_auth(),
            None => None,
        }
    }

    /// The credentials to present to gossiped peers: this server's own. If the password is a bcrypt
    /// hash, the plaintext is taken from a configured route URL with the same user.
    fn gossip_auth(&self) -> Option<RouteAuth> {
        let own = self.options.auth.as_ref()?;
        if !ringmesh_auth::is_bcrypt(&own.password) {
            return Some(own.clone());
        }
        let mut others = self.options.routes.iter().filter_map(|route| route.auth.as_ref());
        others.find(|auth| auth.user == own.user).cloned().or_else(|| Some(own.clone()))
    }

    /// The name against which the certificate at a target is verified; `None` without TLS.
    ///
    /// A target that is known by hostname is verified against that hostname. For a target that is
    /// known only by IP address, `choice` decides: `Seed` takes the first hostname among the
    /// configured routes, if there is one, and `Address` takes the IP address.
    pub(super) fn tls_name_for(&self, id: &TargetId, choice: TlsName) -> Option<String> {
        let named = id.named();
        let name = match choice {
            TlsName::Seed if named.address().is_some() => self.options.tls_name(),
            TlsName::Seed | TlsName::Address => None,
        };
        self.options.tls.then(|| name.unwrap_or(&named.host).to_owned())
    }

    /// The time of the next scheduled dial or DNS lookup.
    pub(super) fn dialing_deadline(&self) -> Option<Time> {
        let attempts = self.attempts.values().filter_map(|attempt| match attempt.stage {
            AttemptStage::Waiting { until } => Some(until),
            AttemptStage::Resolving { .. }
            | AttemptStage::Dialing { .. }
            | AttemptStage::Handshake { .. } => None,
        });
        let names = self.names.values().filter_map(|name| match name.stage {
            LookupStage::Waiting { until } => Some(until),
            LookupStage::Stable | LookupStage::Resolving { .. } => None,
        });
        attempts.chain(names).min()
    }

    /// Begins the attempts whose waiting time is over, and drops those that are no longer needed.
    pub(super) fn expire_attempts(&mut self, step: &mut Step<'_>) {
        let is_due = |stage: AttemptStage| matches!(stage, AttemptStage::Waiting { until } if until <= step.now);
        let due = self.attempts.iter().filter(|(_, attempt)| is_due(attempt.stage));
        let due: Vec<_> = due.map(|(key, _)| key.clone()).collect();
        for key in due {
            // The failure of an earlier attempt may have dropped this attempt with its target.
            if self.is_needed(&key) {
                self.start_attempt(&key, step);
            } else {
                self.attempts.remove(&key);
            }
        }
    }

    /// Whether the route that `key` describes is still missing, or serves as a probe.
    pub(super) fn is_needed(&self, key: &DialKey) -> bool {
        let Some(target) = self.targets.get(&key.target) else { return false };
        if target.is_self || self.is_lame_duck {
            return false;
        }
        if let Some(account) = &key.account
            && (self.options.pool_size.is_none() || !self.is_dedicated(account))
        {
            return false;
        }
        match (self.remote_at(target), &key.account) {
            // As far as we know, no connected peer is at this address, so every route is missing.
            (None, _) => true,
            (Some(remote), None) => {
                remote.free_slot().is_some() || self.entries.probes.contains(&key.target)
            }
            (Some(remote), Some(account)) => {
                remote.pool_size.is_some() && !remote.accounts.contains_key(account)
            }
        }
    }

    fn start_attempt(&mut self, key: &DialKey, step: &mut Step<'_>) {
        let in_flight = self.attempts.values().filter(|attempt| attempt.is_in_flight()).count();
        let stage = if in_flight >= DIALS_MAX {
            AttemptStage::Waiting { until: step.now + jitter(&mut self.rng, RETRY_DELAY) }
        } else if let Some(seed) = self.needs_lookup(&key.target, step) {
            let name = &self.names[seed];
            // A failed lookup is repeated by itself, and a lookup that has just ended without this
            // address need not be.
            if name.failures > 0 || name.resolved_at == Some(step.now) {
                self.mark_refused(&key.target);
                return self.attempt_failed(key.clone(), step.now);
            }
            AttemptStage::Resolving { lookup: self.look_up(seed, step) }
        } else {
            match key.target.endpoint.address() {
                Some(address) => self.dial(key, address, step),
                None => {
                    let lookup = self.next_id();
                    let Endpoint { host, port } = key.target.endpoint.clone();
                    step.out.push(Action::Resolve { lookup, host, port });
                    AttemptStage::Resolving { lookup }
                }
            }
        };
        if let Some(attempt) = self.attempts.get_mut(key) {
            attempt.stage = stage;
        }
    }

    /// The seed whose hostname must be looked up before `id` is dialled, because no server would be
    /// accepted there otherwise.
    fn needs_lookup<'a>(&self, id: &'a TargetId, step: &Step<'_>) -> Option<&'a Seed> {
        let is_needed = self.trust_in(id, step) == Trust::Remembered
            && !self.targets.get(id).is_some_and(Target::may_return);
        id.seed.as_ref().filter(|_| is_needed)
    }

    fn dial(&mut self, key: &DialKey, address: SocketAddr, step: &mut Step<'_>) -> AttemptStage {
        tracing::debug!("Trying to connect to route on {}", key.target.endpoint);
        let dial = self.next_id();
        let target = self.targets.get(&key.target);
        let remote = target.and_then(|target| self.remote_at(target));
        // The route's position in the pool is the hint for choosing the shard that will own it. A
        // dedicated route uses the position that its account would have.
        let index = match (&key.account, remote) {
            (Some(account), _) => {
                route::pool_index(account.as_bytes(), self.options.pool_size.unwrap_or(1))
            }
            (None, Some(remote)) => remote.free_slot().map_or(0, |i| u16::try_from(i).unwrap_or(0)),
            (None, None) => 0,
        };
        let choice = target.map_or(TlsName::Seed, |target| target.tls_name);
        let trust = self.trust_in(&key.target, step);
        if let Some(attempt) = self.attempts.get_mut(key) {
            attempt.tls_name = choice;
            attempt.trust = trust;
        }
        let tls_name = self.tls_name_for(&key.target, choice);
        step.out.push(Action::Dial { dial, address, tls_name, shard_hint: index });
        AttemptStage::Dialing { dial }
    }

    /// Continues a dial once its gossiped hostname has resolved.
    pub(super) fn attempt_resolved(
        &mut self,
        lookup: u64,
        addresses: Result<Vec<SocketAddr>, String>,
        step: &mut Step<'_>,
    ) {
        let resolving = AttemptStage::Resolving { lookup };
        let found = self.attempts.iter().find(|(_, attempt)| attempt.stage == resolving);
        let Some(key) = found.map(|(key, _)| key.clone()) else { return };
        let address = addresses.and_then(|addresses| {
            self.rng.choice(addresses).ok_or_else(|| "no addresses".to_owned())
        });
        match address {
            Ok(address) => {
                let stage = self.dial(&key, address, step);
                if let Some(attempt) = self.attempts.get_mut(&key) {
                    attempt.stage = stage;
                }
            }
            Err(error) => self.dial_failed(key, &error, step),
        }
    }

    pub(super) fn handle_dial_failed(&mut self, dial: u64, error: &str, step: &mut Step<'_>) {
        let dialing = AttemptStage::Dialing { dial };
        let found = self.attempts.iter().find(|(_, attempt)| attempt.stage == dialing);
        if let Some(key) = found.map(|(key, _)| key.clone()) {
            self.dial_failed(key, error, step);
        }
    }

    fn dial_failed(&mut self, key: DialKey, error: &str, step: &mut Step<'_>) {
        let is_first = self.attempts.remove(&key).is_some_and(|attempt| attempt.is_first);
        let Some(target) = self.targets.get_mut(&key.target) else { return };
        if !matches!(target.answer, Answer::Server(_)) {
            target.answer = Answer::Nobody { at: step.now };
        }
        let number = target.retry.failures().saturating_add(1);
        let is_reconnect = !is_first && key.target.is_configured();
        let every = if is_reconnect {
            self.options.reconnect_error_reports
        } else {
            self.options.connect_error_reports
        };
        if number == 1 || number.is_multiple_of(every.max(1)) {
            tracing::error!("Error trying to connect to route (attempt {number}): {error}");
        } else {
            tracing::debug!("Error trying to connect to route (attempt {number}): {error}");
        }
        self.mark_refused(&key.target);
        self.attempt_failed(key, step.now);
    }

    /// Records that the network or the server has turned away a dial of this target. A starting
    /// server then no longer waits to hear from this target.
    pub(super) fn mark_refused(&mut self, id: &TargetId) {
        if let Some(target) = self.targets.get_mut(id) {
            target.has_refused = true;
        }
    }

    /// Schedules a retry according to the target's backoff.
    pub(super) fn attempt_failed(&mut self, key: DialKey, now: Time) {
        self.attempts.remove(&key);
        self.refresh_dns(&key.target, now);
        self.back_off(&key.target, now);
        // A dedicated route is not retried while a pooled route to the same target is being
        // attempted. `after_registration` dials the dedicated routes once that route connects.
        if key.account.is_none() || !self.attempts.contains_key(&DialKey::pooled(&key.target)) {
            self.schedule(key, now);
        }
    }

    /// Postpones the dials of a target at which a dial has failed, or a route did not last.
    pub(super) fn back_off(&mut self, id: &TargetId, now: Time) {
        let Some(target) = self.targets.get(id) else { return };
        // After five quick retries, the delay is one second, and `persistence` says when it begins
        // to double. It doubles right away for a *spare* address, on which presumably nobody
        // listens, such as `::1` for a `localhost` that works over IPv4.
        let persistence = if self.options.connect_backoff || self.is_spare_address(id, target) {
            Persistence::Retries(0)
        } else if id.is_configured() {
            Persistence::Forever
        } else {
            // After `connect_retries`, nats-server gives up on a gossiped peer, so a partition
            // between just two members would never heal. We keep retrying, more and more slowly,
            // until the target expires.
            Persistence::Retries(self.options.connect_retries)
        };
        if let Some(target) = self.targets.get_mut(id) {
            target.is_working = false;
            target.retry.on_failure(now, persistence, &mut self.rng);
        }
    }

    /// Records which server responded at a dialled address.
    pub(super) fn record_remote(&mut self, conn: ConnId, info: &RouteInfo) {
        let role = self.conns.get_mut(&conn).map(|conn| &mut conn.role);
        let Some(Role::Solicitor { key, gossip_mode }) = role else { return };
        if let Some(target) = self.targets.get_mut(&key.target) {
            // `connect_retries` has introduced a successor to us. Our peers may accept only the old
            // server at this address, so we announce the new server to them.
            if !key.target.is_configured() && target.remote.as_ref() != Some(&info.server_id) {
                *gossip_mode = GOSSIP_OVERRIDE;
            }
            target.set_remote(&info.server_id);
            target.reached = true;
        }
    }

    /// Removes the attempt whose route has registered.
    pub(super) fn finish_attempt(&mut self, id: ConnId) {
        let Some(key) = self.conns.get(&id).and_then(Conn::key).cloned() else { return };
        if self.attempts.get(&key).is_some_and(|attempt| attempt.is_for(id)) {
            self.attempts.remove(&key);
        }
    }

    pub(super) fn drop_target(&mut self, id: &TargetId) {
        self.targets.remove(id);
        self.attempts.retain(|key, _| key.target != *id);
    }

    /// Removes the gossiped targets that match `is_stale`, unless they lead to a connected peer.
    pub(super) fn prune_targets(&mut self, is_stale: impl Fn(&Target) -> bool) {
        let gossiped = self.targets.iter().filter(|(id, _)| !id.is_configured());
        let stale =
            gossiped.filter(|(_, target)| is_stale(target) && self.remote_at(target).is_none());
        let stale: Vec<_> = stale.map(|(id, _)| id.clone()).collect();
        for id in stale {
            self.drop_target(&id);
        }
    }

    /// Dials a gossiped peer immediately.
    pub(super) fn dial_gossiped(
        &mut self,
        endpoint: &Endpoint,
        info: &RouteInfo,
        step: &mut Step<'_>,
    ) {
        let id = TargetId::gossiped(endpoint);
        let Some(target) = self.gossiped_target(&id, info, step.now) else { return };
        target.was_gossiped = true;
        target.name.clone_from(&info.server_name);
        target.gossip_mode = info.gossip_mode;
        target.retry = Retry::NOW;
        target.expires_at = step.now + GOSSIP_TARGET_TTL;
        if info.route_pool_size > 0 {
            self.schedule_all(&id, step.now);
        } else {
            self.schedule(DialKey::pooled(&id), step.now);
        }
        self.expire_attempts(step);
    }

    /// Ends the backoff of the configured routes that may lead to a server that was just gossiped,
    /// and so is known to be up.
    pub(super) fn dial_listed(&mut self, info: &RouteInfo, step: &mut Step<'_>) {
        let claimed = Endpoint::claimed_by(info);
        for (key, attempt) in &mut self.attempts {
            if key.account.is_none()
                && key.target.is_configured_at(&claimed)
                && let AttemptStage::Waiting { until } = &mut attempt.stage
                && let Some(target) = self.targets.get_mut(&key.target)
            {
                *until = step.now;
                target.retry = Retry::NOW;
            }
        }
        self.expire_attempts(step);
    }
}

impl Attempt {
    pub(super) fn is_for(&self, conn: ConnId) -> bool {
        self.stage == AttemptStage::Handshake { conn }
    }

    fn is_in_flight(&self) -> bool {
        match self.stage {
            AttemptStage::Waiting { .. } => false,
            AttemptStage::Resolving { .. }
            | AttemptStage::Dialing { .. }
            | AttemptStage::Handshake { .. } => true,
        }
    }
}

/// Maximum dials in flight: enough to join a large cluster within a second.
const DIALS_MAX: usize = 256;

/// Maximum dial targets: several per peer, plus headroom for stale addresses.
const TARGETS_MAX: usize = 4096;
