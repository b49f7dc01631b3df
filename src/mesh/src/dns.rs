//! Configured routes and DNS resolution of their hostnames.
//!
//! A hostname may resolve to many servers. It is resolved repeatedly until the result is stable,
//! and each address is dialled as a configured route. A failed dial restarts resolution.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use ringmesh_ring::Time;

use super::event::Action;
use super::options::RouteUrl;
use super::state::{Mesh, Step};
use super::target::{
    Endpoint, Hostname, LookupStage, Origin, REDIAL_JITTER, RETRY_DELAY, Target, backoff, jitter,
};

impl Mesh {
    pub(super) fn add_configured_routes(&mut self, now: Time) {
        for url in self.options.routes.clone() {
            self.add_configured_route(&url, now);
        }
    }

    pub(super) fn add_configured_route(&mut self, url: &RouteUrl, now: Time) {
        let endpoint = url.endpoint();
        if let Some(address) = endpoint.address() {
            if !self.is_own(address) {
                self.add_configured_target(endpoint, Origin::Configured, url.auth.clone(), now);
            }
        } else {
            let stage = LookupStage::Waiting { until: now };
            let name = Hostname {
                auth: url.auth.clone(),
                addresses: BTreeSet::new(),
                unchanged_lookups: 0,
                failures: 0,
                stage,
            };
            self.names.entry(endpoint).or_insert(name);
        }
    }

    fn add_configured_target(
        &mut self,
        endpoint: Endpoint,
        origin: Origin,
        auth: Option<super::RouteAuth>,
        now: Time,
    ) {
        let named = match &origin {
            Origin::Hostname(name) => name.clone(),
            Origin::Configured | Origin::Gossiped => endpoint.clone(),
        };
        let tls_name = self.tls_name_for(&named);
        let target = self
            .targets
            .entry(endpoint.clone())
            .or_insert_with(|| Target::new(Origin::Gossiped, None, None));
        if target.is_configured() {
            return;
        }
        *target = Target { remote: target.remote.take(), ..Target::new(origin, auth, tls_name) };
        self.schedule_all(&endpoint, now);
    }

    /// Whether an address is known to be this server's route listener. Any other address that leads
    /// here is dialled until a handshake reveals that.
    fn is_own(&self, address: SocketAddr) -> bool {
        address.port() == self.options.port
            && self.options.interfaces.contains(&address.ip().to_canonical())
    }

    pub(super) fn expire_names(&mut self, step: &mut Step<'_>) {
        let is_due = |stage: LookupStage| matches!(stage, LookupStage::Waiting { until } if until <= step.now);
        let due = self.names.iter().filter(|(_, name)| is_due(name.stage));
        let due: Vec<_> = due.map(|(endpoint, _)| endpoint.clone()).collect();
        for endpoint in due {
            let lookup = self.next_id();
            if let Some(name) = self.names.get_mut(&endpoint) {
                name.stage = LookupStage::Resolving { lookup };
            }
            let Endpoint { host, port } = endpoint;
            step.out.push(Action::Resolve { lookup, host, port });
        }
    }

    pub(super) fn handle_resolved(
        &mut self,
        lookup: u64,
        addresses: Result<Vec<SocketAddr>, String>,
        step: &mut Step<'_>,
    ) {
        let resolving = LookupStage::Resolving { lookup };
        let found = self.names.iter().find(|(_, name)| name.stage == resolving);
        match found.map(|(endpoint, _)| endpoint.clone()) {
            Some(endpoint) => self.name_resolved(&endpoint, addresses, step),
            None => self.attempt_resolved(lookup, addresses, step),
        }
    }

    fn name_resolved(
        &mut self,
        endpoint: &Endpoint,
        addresses: Result<Vec<SocketAddr>, String>,
        step: &mut Step<'_>,
    ) {
        let slack = jitter(&mut self.rng, REDIAL_JITTER);
        let has_backoff = self.options.connect_backoff;
        let Some(name) = self.names.get_mut(endpoint) else { return };
        let addresses = match addresses {
            Ok(addresses) if !addresses.is_empty() => addresses,
            Ok(_) | Err(_) => {
                name.failures = name.failures.saturating_add(1);
                let number = name.failures;
                let error = addresses.err().unwrap_or_default();
                tracing::error!("Error trying to connect to route (attempt {number}): {error}");
                let doublings = if has_backoff { number - 1 } else { 0 };
                let until = step.now + backoff(RETRY_DELAY, doublings) + slack;
                name.stage = LookupStage::Waiting { until };
                return;
            }
        };
        let found: BTreeSet<_> = addresses.into_iter().take(ADDRESSES_MAX).collect();
        name.failures = 0;
        name.unchanged_lookups =
            if name.addresses == found { name.unchanged_lookups + 1 } else { 0 };
        name.stage = if name.unchanged_lookups >= STABLE_LOOKUPS {
            LookupStage::Stable
        } else {
            LookupStage::Waiting {
                until: step.now + backoff(RETRY_DELAY, name.unchanged_lookups) + slack,
            }
        };
        name.addresses.clone_from(&found);
        let auth = name.auth.clone();
        let others: Vec<_> = found.into_iter().filter(|address| !self.is_own(*address)).collect();
        for address in others {
            let origin = Origin::Hostname(endpoint.clone());
            self.add_configured_target(address.into(), origin, auth.clone(), step.now);
        }
        self.expire_attempts(step);
    }

    /// Resolves the hostname behind an unreachable address again, and drops the address if the last
    /// lookup no longer returned it.
    pub(super) fn refresh_dns(&mut self, endpoint: &Endpoint, now: Time) {
        let Some(target) = self.targets.get(endpoint) else { return };
        let Origin::Hostname(parent) = target.origin.clone() else { return };
        let is_listed = self.names.get(&parent).is_some_and(|name| {
            name.addresses.iter().any(|address| Endpoint::from(*address) == *endpoint)
        });
        if !is_listed {
            self.drop_target(endpoint);
        }
        let slack = jitter(&mut self.rng, REDIAL_JITTER);
        if let Some(name) = self.names.get_mut(&parent)
            && name.stage == LookupStage::Stable
        {
            name.unchanged_lookups = 0;
            name.stage = LookupStage::Waiting { until: now + RETRY_DELAY + slack };
        }
    }

    /// Whether another address of the same hostname reaches a connected peer. A hostname may have
    /// addresses with no listener, such as an IPv6 address.
    pub(super) fn has_connected_sibling(&self, endpoint: &Endpoint) -> bool {
        let Some(target) = self.targets.get(endpoint) else { return false };
        let Origin::Hostname(parent) = &target.origin else { return false };
        self.targets.values().any(|sibling| {
            matches!(&sibling.origin, Origin::Hostname(other) if other == parent)
                && sibling.remote.as_ref().is_some_and(|id| self.remotes.contains_key(id))
        })
    }
}

/// Consecutive unchanged lookups after which a hostname is considered stable.
const STABLE_LOOKUPS: u32 = 3;

/// Maximum addresses dialled per hostname.
const ADDRESSES_MAX: usize = 256;
