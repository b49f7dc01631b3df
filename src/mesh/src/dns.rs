//! Configured routes and DNS resolution of their hostnames.
//!
//! Each address that a seed resolves to becomes a target to dial. A hostname may resolve to many
//! servers, and its records may appear one by one, as when the pods of a Kubernetes service start.
//! So the hostname is resolved again until the result has been the same three more times. A failed
//! dial restarts the lookups, because the server may have moved.
//!
//! A failed lookup keeps the old addresses, so that routes can return during a DNS outage. But only
//! a lookup that was made for a dial can [introduce](super::trust) a server. So a dial waits for a
//! lookup, unless it expects the server that was at its address before.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use ringmesh_ring::Time;

use super::event::Action;
use super::retry::{REDIAL_JITTER, RETRY_DELAY, backoff, jitter};
use super::state::{Mesh, Step};
use super::target::{AttemptStage, Endpoint, Hostname, LookupStage, Seed, Target, TargetId};

impl Mesh {
    pub(super) fn add_configured_routes(&mut self, now: Time) {
        for url in self.options.routes.clone() {
            self.add_configured_route(url.seed(), now);
        }
    }

    pub(super) fn add_configured_route(&mut self, seed: Seed, now: Time) {
        if let Some(address) = seed.endpoint.address() {
            self.add_configured_target(&seed, address, now);
        } else {
            self.names.entry(seed).or_insert(Hostname {
                since: now,
                addresses: BTreeSet::new(),
                resolved_at: None,
                unchanged_lookups: 0,
                failures: 0,
                stage: LookupStage::Waiting { until: now },
            });
        }
    }

    fn add_configured_target(&mut self, seed: &Seed, address: SocketAddr, now: Time) {
        let id = TargetId { endpoint: address.into(), seed: Some(seed.clone()) };
        if self.is_own(address) || self.targets.contains_key(&id) {
            return;
        }
        // The configured target replaces a target that gossip has added for the same address.
        self.drop_target(&TargetId::gossiped(&id.endpoint));
        self.targets.insert(id.clone(), Target::new(now));
        self.schedule_all(&id, now);
    }

    /// Whether an address is known to be this server's route listener. Any other address that leads
    /// here is dialled until a handshake reveals that.
    pub(super) fn is_own(&self, address: SocketAddr) -> bool {
        address.port() == self.options.port
            && self.options.interfaces.contains(&address.ip().to_canonical())
    }

    /// Starts a lookup for each hostname whose wait has ended.
    pub(super) fn expire_names(&mut self, step: &mut Step<'_>) {
        let is_due = |stage: LookupStage| matches!(stage, LookupStage::Waiting { until } if until <= step.now);
        let due = self.names.iter().filter(|(_, name)| is_due(name.stage));
        let due: Vec<_> = due.map(|(seed, _)| seed.clone()).collect();
        for seed in due {
            self.look_up(&seed, step);
        }
    }

    /// Starts a lookup of a seed's hostname, unless one is in flight. Returns its id.
    pub(super) fn look_up(&mut self, seed: &Seed, step: &mut Step<'_>) -> u64 {
        let lookup = self.next_id();
        let name = self.names.get_mut(seed).expect("the seed has a hostname");
        match name.stage {
            LookupStage::Resolving { lookup } => return lookup,
            LookupStage::Waiting { until } if until <= step.now => {}
            // The quick retries of a dial must not make a name look stable within a second.
            LookupStage::Waiting { .. } | LookupStage::Stable => name.unchanged_lookups = 0,
        }
        name.stage = LookupStage::Resolving { lookup };
        let Endpoint { host, port } = seed.endpoint.clone();
        step.out.push(Action::Resolve { lookup, host, port });
        lookup
    }

    /// The configured hostname that has resolved to a target.
    pub(super) fn hostname_of(&self, id: &TargetId) -> Option<&Hostname> {
        self.names.get(id.seed.as_ref()?)
    }

    /// Handles the result of a lookup: of a seed's hostname, or else of a hostname that another
    /// server has gossiped.
    pub(super) fn handle_resolved(
        &mut self,
        lookup: u64,
        addresses: Result<Vec<SocketAddr>, String>,
        step: &mut Step<'_>,
    ) {
        let resolving = LookupStage::Resolving { lookup };
        let found = self.names.iter().find(|(_, name)| name.stage == resolving);
        match found.map(|(seed, _)| seed.clone()) {
            Some(seed) => {
                self.name_resolved(&seed, addresses, step);
                // Begin the dials that have waited for this lookup, and those of new addresses.
                for attempt in self.attempts.values_mut() {
                    if attempt.stage == (AttemptStage::Resolving { lookup }) {
                        attempt.stage = AttemptStage::Waiting { until: step.now };
                    }
                }
                self.expire_attempts(step);
            }
            None => self.attempt_resolved(lookup, addresses, step),
        }
    }

    fn name_resolved(
        &mut self,
        seed: &Seed,
        addresses: Result<Vec<SocketAddr>, String>,
        step: &mut Step<'_>,
    ) {
        let slack = jitter(&mut self.rng, REDIAL_JITTER);
        let has_backoff = self.options.connect_backoff;
        let Some(name) = self.names.get_mut(seed) else { return };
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
        name.resolved_at = Some(step.now);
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
        for address in found {
            self.add_configured_target(seed, address, step.now);
        }
    }

    /// Called when a target has become unreachable. Restarts the lookups of its hostname if they
    /// have stopped, and drops the target if the last lookup no longer returned its address.
    pub(super) fn refresh_dns(&mut self, id: &TargetId, now: Time) {
        let Some(name) = id.seed.as_ref().and_then(|seed| self.names.get_mut(seed)) else { return };
        if name.stage == LookupStage::Stable {
            name.unchanged_lookups = 0;
            let until = now + RETRY_DELAY + jitter(&mut self.rng, REDIAL_JITTER);
            name.stage = LookupStage::Waiting { until };
        }
        if !name.has(&id.endpoint) {
            self.drop_target(id);
        }
    }

    /// Whether a configured target is presumably an address on which nobody listens, such as `::1`
    /// for a `localhost` whose server listens only on IPv4. Such an address is not reported as a
    /// missing server.
    ///
    /// We presume so if two things hold:
    ///
    /// - No server has been seen at this address, or the server that was here is a peer again, at
    ///   another address.
    /// - The same hostname has another address that works: it leads to a connected peer or, in the
    ///   other address family, to this server.
    pub(super) fn is_spare_address(&self, id: &TargetId, target: &Target) -> bool {
        let Some(name) = id.seed.as_ref().and_then(|seed| self.names.get(seed)) else {
            return false;
        };
        // `target.name` is the name of the server that has disconnected from this address.
        let has_moved = || self.remotes.values().any(|remote| remote.name == target.name);
        let is_ipv4 = id.endpoint.address().is_some_and(|address| address.is_ipv4());
        let is_ours = |address: &SocketAddr| address.is_ipv4() != is_ipv4 && self.is_own(*address);
        let leads_to_peer = |(sibling, target): (&TargetId, &Target)| {
            sibling.named() == id.named() && self.remote_at(target).is_some()
        };
        (target.remote.is_none() || has_moved())
            && (name.addresses.iter().any(is_ours) || self.targets.iter().any(leads_to_peer))
    }
}

/// Consecutive unchanged lookups after which a hostname is considered stable.
const STABLE_LOOKUPS: u32 = 3;

/// Maximum addresses dialled per hostname. Gossip introduces any further servers.
const ADDRESSES_MAX: usize = 256;
