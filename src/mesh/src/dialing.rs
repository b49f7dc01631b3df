//! Outbound dials: scheduling, retries and backoff.

use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_base::ids::ConnId;
use ringmesh_proto::route;
use ringmesh_proto::route_info::RouteInfo;
use ringmesh_ring::Time;

use super::conn::Conn;
use super::event::{Action, Lane};
use super::state::{Mesh, Step};
use super::target::{
    Attempt, AttemptStage, DialKey, Endpoint, GOSSIP_TARGET_TTL, LookupStage, Origin,
    REDIAL_JITTER, RETRY_DELAY, Target, jitter,
};

impl Mesh {
    /// Schedules a dial no later than `until`, unless one is already in flight.
    pub(super) fn schedule(&mut self, key: DialKey, until: Time) {
        let is_first = self.targets.get(&key.endpoint).is_some_and(|target| !target.reached);
        let attempt = self
            .attempts
            .entry(key)
            .or_insert(Attempt { stage: AttemptStage::Waiting { until }, is_first });
        if let AttemptStage::Waiting { until: planned } = &mut attempt.stage {
            *planned = until.min(*planned);
        }
    }

    /// Schedules dials to `endpoint` for the pool and for each pinned account.
    pub(super) fn schedule_all(&mut self, endpoint: &Endpoint, until: Time) {
        self.schedule(DialKey { endpoint: endpoint.clone(), account: None }, until);
        if self.options.pool_size.is_some() {
            for account in self.options.accounts.clone() {
                self.schedule(
                    DialKey { endpoint: endpoint.clone(), account: Some(account) },
                    until,
                );
            }
        }
    }

    /// Schedules dials for the routes that are missing to connected peer `id`.
    pub(super) fn schedule_missing(&mut self, id: &str, until: Time) {
        let Some(remote) = self.remotes.get(id) else { return };
        let mut accounts: Vec<_> = self.missing_accounts(remote).into_iter().map(Some).collect();
        if remote.free_slot().is_some() && !self.is_probing(id) {
            accounts.insert(0, None);
        }
        self.ensure_target(id);
        let Some(endpoint) = self.target_of(id) else { return };
        for account in accounts {
            let key = DialKey { endpoint: endpoint.clone(), account };
            // The same route may already be dialled at another address of the peer.
            let is_duplicate = self.attempts.keys().any(|other| {
                other.account == key.account
                    && *other != key
                    && self.targets.get(&other.endpoint).and_then(|t| t.remote.as_deref())
                        == Some(id)
            });
            if !is_duplicate {
                self.schedule(key, until);
            }
        }
    }

    /// Dials the remaining routes to a peer after one has registered.
    pub(super) fn after_registration(&mut self, id: &str, is_solicitor: bool, step: &mut Step<'_>) {
        self.ensure_target(id);
        self.schedule_repair(id, step.now);
        let is_pooled = self.remotes.get(id).is_some_and(|r| r.first_pooled().is_some());
        if is_solicitor && is_pooled {
            let Some(remote) = self.remotes.get(id) else { return };
            let mut missing = self.missing_accounts(remote);
            // Accounts that fall back to the pool have their own retry schedule.
            missing.retain(|account| !remote.pooled.contains_key(account));
            // Pooled routes need nothing here: each PONG triggers the next dial.
            if !missing.is_empty() {
                self.schedule_accounts(id, missing, step.now);
            }
        }
        self.expire_attempts(step);
    }

    pub(super) fn schedule_accounts(&mut self, id: &str, missing: Vec<String>, until: Time) {
        let Some(endpoint) = self.target_of(id) else { return };
        for account in missing {
            self.schedule(DialKey { endpoint: endpoint.clone(), account: Some(account) }, until);
        }
    }

    pub(super) fn handle_pong(&mut self, conn: ConnId, rtt: Duration, step: &mut Step<'_>) {
        let Some(conn) = self.conns.get_mut(&conn) else { return };
        conn.rtt = Some(rtt);
        conn.last_seen = step.now;
        let probed = std::mem::take(&mut conn.is_probing);
        let id = conn.remote_id.clone();
        let lane = conn.lane.clone();
        // A PONG proves that authentication succeeded, whichever side dialled.
        for target in self.targets.values_mut().filter(|target| target.remote.as_ref() == Some(&id))
        {
            target.failures = 0;
            target.expires_at = Time::MAX;
        }
        if let Some(remote) = self.remotes.get_mut(&id) {
            // If the PING was sent after the resent gossip, that gossip has arrived.
            let is_confirmed = |(_, repeated): &mut (Time, Time)| step.now.since(*repeated) > rtt;
            remote.unconfirmed_gossip.take_if(is_confirmed);
            if std::mem::take(&mut remote.repairs) > 0 {
                self.schedule_repair(&id, step.now);
            }
        }
        if let Some(Lane::Account(account)) = &lane {
            // A rejection would have arrived before the PONG.
            self.account_confirmed(&id, account, step);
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

    /// The address to dial for a connected peer. Prefers configured over gossiped addresses.
    fn target_of(&self, id: &str) -> Option<Endpoint> {
        let found = |configured: bool| {
            self.targets.iter().find(|(_, target)| {
                target.remote.as_deref() == Some(id) && target.is_configured() == configured
            })
        };
        found(true).or_else(|| found(false)).map(|(endpoint, _)| endpoint.clone())
    }

    /// Records a dial target for a connected peer, whichever side dialled.
    fn ensure_target(&mut self, id: &str) {
        if self.target_of(id).is_some() {
            return;
        }
        let Some(remote) = self.remotes.get(id) else { return };
        let endpoint = remote.endpoint.clone();
        let info = remote.info.clone();
        if endpoint.port == 0 {
            return;
        }
        match self.configured_for(&info) {
            Some(configured) => {
                if let Some(target) = self.targets.get_mut(&configured)
                    && target.remote.is_none()
                {
                    target.remote = Some(id.to_owned());
                }
            }
            None => {
                self.gossiped_target(&endpoint, &info);
            }
        }
    }

    /// The configured route that matches the server described by `info`.
    pub(super) fn configured_for(&self, info: &RouteInfo) -> Option<Endpoint> {
        let port = u16::try_from(info.port).ok()?;
        let advertised = Endpoint::new(&info.host, port);
        let observed = Endpoint::parse(&info.ip).map(|observed| Endpoint { port, ..observed });
        [Some(advertised), observed]
            .into_iter()
            .flatten()
            .find(|endpoint| self.names.contains_key(endpoint) || self.is_configured(endpoint))
    }

    pub(super) fn is_configured(&self, endpoint: &Endpoint) -> bool {
        self.targets.get(endpoint).is_some_and(Target::is_configured)
    }

    /// Gets or creates the target for a gossiped address. Returns `None` at [`TARGETS_MAX`].
    pub(super) fn gossiped_target(
        &mut self,
        endpoint: &Endpoint,
        info: &RouteInfo,
    ) -> Option<&mut Target> {
        if !self.targets.contains_key(endpoint) {
            if self.targets.len() >= TARGETS_MAX {
                tracing::warn!("Too many route addresses, ignoring {endpoint}");
                return None;
            }
            let auth = info.auth_required.then(|| self.gossip_auth()).flatten();
            let tls_name = self.tls_name_for(endpoint);
            let target = Target::new(Origin::Gossiped, auth, tls_name);
            self.targets.insert(endpoint.clone(), target);
        }
        let target = self.targets.get_mut(endpoint)?;
        if !target.is_configured() {
            target.set_remote(&info.server_id);
        }
        Some(target)
    }

    /// The credentials to present to gossiped peers: this server's own. If the password is a bcrypt
    /// hash, the plaintext is taken from a configured route URL with the same user.
    pub(super) fn gossip_auth(&self) -> Option<super::RouteAuth> {
        let own = self.options.auth.as_ref()?;
        if !ringmesh_auth::is_bcrypt(&own.password) {
            return Some(own.clone());
        }
        let mut others = self.options.routes.iter().filter_map(|route| route.auth.as_ref());
        others.find(|auth| auth.user == own.user).cloned().or_else(|| Some(own.clone()))
    }

    pub(super) fn tls_name_for(&self, endpoint: &Endpoint) -> Option<String> {
        if !self.options.tls {
            return None;
        }
        match self.options.tls_name() {
            Some(configured) if endpoint.address().is_some() => Some(configured.to_owned()),
            _ => Some(endpoint.host.clone()),
        }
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

    /// Begins the attempts that are due.
    pub(super) fn expire_attempts(&mut self, step: &mut Step<'_>) {
        let is_due = |stage: AttemptStage| matches!(stage, AttemptStage::Waiting { until } if until <= step.now);
        let due = self.attempts.iter().filter(|(_, attempt)| is_due(attempt.stage));
        let due: Vec<_> = due.map(|(key, _)| key.clone()).collect();
        for key in due {
            if self.is_needed(&key) {
                self.start_attempt(&key, step);
            } else {
                self.attempts.remove(&key);
            }
        }
    }

    /// Whether the route that `key` describes is still missing.
    fn is_needed(&self, key: &DialKey) -> bool {
        let Some(target) = self.targets.get(&key.endpoint) else { return false };
        if target.is_self || self.is_lame_duck {
            return false;
        }
        if let Some(account) = &key.account
            && (self.options.pool_size.is_none() || !self.is_dedicated(account))
        {
            return false;
        }
        let remote = target.remote.as_ref().and_then(|id| self.remotes.get(id));
        match (remote, &key.account) {
            (None, _) => true,
            (Some(remote), None) => remote.free_slot().is_some(),
            (Some(remote), Some(account)) => {
                remote.pool_size.is_some() && !remote.accounts.contains_key(account)
            }
        }
    }

    fn start_attempt(&mut self, key: &DialKey, step: &mut Step<'_>) {
        let in_flight = self.attempts.values().filter(|attempt| attempt.is_in_flight()).count();
        let stage = if in_flight >= DIALS_MAX {
            AttemptStage::Waiting { until: step.now + jitter(&mut self.rng, RETRY_DELAY) }
        } else {
            match key.endpoint.address() {
                Some(address) => self.dial(key, address, step),
                None => {
                    let lookup = self.next_id();
                    let Endpoint { host, port } = key.endpoint.clone();
                    step.out.push(Action::Resolve { lookup, host, port });
                    AttemptStage::Resolving { lookup }
                }
            }
        };
        if let Some(attempt) = self.attempts.get_mut(key) {
            attempt.stage = stage;
        }
    }

    fn dial(&mut self, key: &DialKey, address: SocketAddr, step: &mut Step<'_>) -> AttemptStage {
        tracing::debug!("Trying to connect to route on {}", key.endpoint);
        let dial = self.next_id();
        let target = self.targets.get(&key.endpoint);
        let remote = target.and_then(|t| t.remote.as_ref()).and_then(|id| self.remotes.get(id));
        let index = match (&key.account, remote) {
            (Some(account), _) => {
                route::pool_index(account.as_bytes(), self.options.pool_size.unwrap_or(1))
            }
            (None, Some(remote)) => remote.free_slot().map_or(0, |i| u16::try_from(i).unwrap_or(0)),
            (None, None) => 0,
        };
        let tls_name = target.and_then(|target| target.tls_name.clone());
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
        let Some(target) = self.targets.get(&key.endpoint) else { return };
        let number = target.failures.saturating_add(1);
        let is_reconnect = !is_first && target.is_configured();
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
        self.attempt_failed(key, step.now);
    }

    /// Schedules a retry according to the target's backoff.
    pub(super) fn attempt_failed(&mut self, key: DialKey, now: Time) {
        self.attempts.remove(&key);
        self.refresh_dns(&key.endpoint, now);
        let has_sibling = self.has_connected_sibling(&key.endpoint);
        let Some(target) = self.targets.get_mut(&key.endpoint) else { return };
        target.failures = target.failures.saturating_add(1);
        let pooled = DialKey { endpoint: key.endpoint.clone(), account: None };
        if key.account.is_some() && self.attempts.contains_key(&pooled) {
            // Dedicated routes are dialled once the pool connects.
            return;
        }
        let options = &self.options;
        let mut delay = target.delay_after_failure(
            options.connect_retries,
            options.connect_backoff || has_sibling,
            &mut self.rng,
        );
        delay += jitter(&mut self.rng, REDIAL_JITTER);
        self.schedule(key, now + delay);
    }

    /// Records which server responded at a dialled address.
    pub(super) fn record_remote(&mut self, conn: ConnId, info: &RouteInfo) {
        let Some(key) = self.conns.get(&conn).and_then(Conn::key) else { return };
        if let Some(target) = self.targets.get_mut(&key.endpoint) {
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

    pub(super) fn drop_target(&mut self, endpoint: &Endpoint) {
        self.targets.remove(endpoint);
        self.attempts.retain(|key, _| key.endpoint != *endpoint);
    }

    /// Removes the targets that match `is_stale`, except those of connected peers.
    pub(super) fn prune_targets(&mut self, is_stale: impl Fn(&Target) -> bool) {
        let is_connected = |target: &Target| {
            target.remote.as_ref().is_some_and(|id| self.remotes.contains_key(id))
        };
        let stale = self.targets.iter();
        let stale = stale.filter(|(_, target)| is_stale(target) && !is_connected(target));
        let stale: Vec<_> = stale.map(|(endpoint, _)| endpoint.clone()).collect();
        for endpoint in stale {
            self.drop_target(&endpoint);
        }
    }

    /// Dials a gossiped peer immediately.
    pub(super) fn dial_gossiped(
        &mut self,
        endpoint: &Endpoint,
        info: &RouteInfo,
        step: &mut Step<'_>,
    ) {
        let Some(target) = self.gossiped_target(endpoint, info) else { return };
        target.gossip_mode = info.gossip_mode;
        target.failures = 0;
        target.expires_at = step.now + GOSSIP_TARGET_TTL;
        if info.route_pool_size > 0 {
            self.schedule_all(endpoint, step.now);
        } else {
            self.schedule(DialKey { endpoint: endpoint.clone(), account: None }, step.now);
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
