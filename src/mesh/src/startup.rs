//! Decides when a starting server knows the cluster well enough to greet clients.
//!
//! A client that connects before the routes have brought the other servers' interest is told that
//! its requests have no responders, and its messages reach nobody. So the server first waits for
//! every peer that it can reach. A route has delivered its interest when the first PONG arrives on
//! it, because both Ringmesh and nats-server send that PONG behind their existing subscriptions.

use std::time::Duration;

use ringmesh_ring::Time;

use super::conn::{PoolFallback, Remote};
use super::state::Mesh;
use super::target::{Hostname, Target};

/// How far the first exchange of interest has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Startup {
    /// The mesh has not run yet. The time that the server takes to open its store is not deducted
    /// from the wait.
    Pending,
    Waiting {
        until: Time,
    },
    Done,
}

impl Mesh {
    /// Whether clients should still wait for the first exchange of interest. This lasts for at most
    /// two seconds from the first event that the mesh handles, and never becomes true again.
    #[must_use]
    pub fn is_starting(&self) -> bool {
        self.startup != Startup::Done
    }

    pub(super) fn startup_deadline(&self) -> Option<Time> {
        match self.startup {
            Startup::Waiting { until } => Some(until),
            Startup::Pending | Startup::Done => None,
        }
    }

    pub(super) fn update_startup(&mut self, now: Time) {
        let until = match self.startup {
            Startup::Pending => now + STARTUP_WAIT_MAX,
            Startup::Waiting { until } => until,
            Startup::Done => return,
        };
        self.startup = if self.is_lame_duck || self.has_all_interest() {
            Startup::Done
        } else if now >= until {
            tracing::warn!(
                "Accepting clients although not all routes have sent their subscriptions within \
                 {STARTUP_WAIT_MAX:?}"
            );
            Startup::Done
        } else {
            Startup::Waiting { until }
        };
    }

    /// Whether every known server has either sent its interest or refused a route. `names` has the
    /// configured hostnames, `targets` the addresses to dial, and `remotes` the connected peers.
    fn has_all_interest(&self) -> bool {
        let is_looked_up = |name: &Hostname| name.failures > 0 || !name.addresses.is_empty();
        let has_answered = |target: &Target| {
            target.is_self || target.has_refused || self.remote_at(target).is_some()
        };
        self.names.values().all(is_looked_up)
            && self.targets.values().all(has_answered)
            && self.remotes.values().all(|remote| self.has_interest_of(remote))
    }

    /// Whether every route to `remote` is connected and has had its first PONG, which sets its
    /// `rtt`.
    ///
    /// Each route carries the interest of different accounts. So the pool must have no free slot,
    /// and each pinned account must have its dedicated route, unless the peer has refused that
    /// route.
    fn has_interest_of(&self, remote: &Remote) -> bool {
        let is_refused =
            |account: &String| remote.pooled.get(account) == Some(&PoolFallback::Refused);
        remote.free_slot().is_none()
            && self.missing_accounts(remote).iter().all(is_refused)
            && remote.conns().all(|id| self.conns.get(&id).is_some_and(|conn| conn.rtt.is_some()))
    }
}

/// How long a peer that neither responds nor refuses can keep clients out.
const STARTUP_WAIT_MAX: Duration = Duration::from_secs(2);
