//! Tracks which other servers are alive, from the `STATSZ` heartbeats that they publish.
//!
//! Their number is reported as `active_servers`, and says how many responses to expect when a
//! request goes to all servers.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_ring::Time;

/// Maximum tracked servers: several times the size of any practical full mesh.
const PEERS_MAX: usize = 1024;
/// A server expires after this long without a heartbeat.
const PEER_TIMEOUT: Duration = Duration::from_secs(150);

/// The other live servers.
#[derive(Debug, Default)]
pub(super) struct Peers {
    /// The last heartbeat, by server id.
    last_seen: BTreeMap<String, Time>,
}

impl Peers {
    /// Records a heartbeat. Returns whether the server was added.
    pub(super) fn record_heartbeat(&mut self, id: &str, now: Time) -> bool {
        if let Some(at) = self.last_seen.get_mut(id) {
            *at = now;
            return false;
        }
        if self.last_seen.len() >= PEERS_MAX {
            self.expire(now);
        }
        if self.last_seen.len() >= PEERS_MAX {
            return false;
        }
        self.last_seen.insert(id.to_owned(), now);
        true
    }

    pub(super) fn remove(&mut self, id: &str) {
        self.last_seen.remove(id);
    }

    /// Removes servers whose heartbeats have timed out.
    pub(super) fn expire(&mut self, now: Time) {
        self.last_seen.retain(|_, at| now.since(*at) < PEER_TIMEOUT);
    }

    /// The number of other live servers.
    pub(super) fn len(&self) -> usize {
        self.last_seen.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_peers_expire() {
        let mut peers = Peers::default();
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        assert!(
            peers.record_heartbeat("A", at(0))
                && peers.record_heartbeat("B", at(0))
                && !peers.record_heartbeat("A", at(100))
        );
        peers.expire(at(200));
        assert_eq!(peers.len(), 1);
        peers.remove("A");
        assert_eq!(peers.len(), 0);
    }

    #[test]
    fn peer_count_is_bounded() {
        let mut peers = Peers::default();
        for number in 0..2 * PEERS_MAX {
            peers.record_heartbeat(&number.to_string(), Time::ZERO);
        }
        assert_eq!(peers.len(), PEERS_MAX);
    }
}
