//! The data behind `/routez`: one report for each route, with the cost of its compression and
//! encryption.

use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_ring::Time;

use super::Timing;

/// One route that has completed its handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteReport {
    /// The route id, unique among all connections of the server.
    pub rid: u64,
    /// The other server's id.
    pub remote_id: String,
    /// The other server's name.
    pub remote_name: String,
    /// Whether this server dialled the connection.
    pub did_solicit: bool,
    /// Whether the route is configured rather than discovered.
    pub is_configured: bool,
    /// Whether the peer runs Ringmesh.
    pub is_ringmesh: bool,
    /// The address at the other end.
    pub peer: SocketAddr,
    /// When the connection was made.
    pub start: Time,
    /// When interest or messages last came in.
    pub last_activity: Time,
    /// The last measured round trip; zero when none was measured.
    pub rtt: Duration,
    /// How long a PING has been outstanding without any input from the peer.
    pub silence: Duration,
    /// Since when the route has been suspected. `None` while the route works.
    pub suspected_since: Option<Time>,
    /// Bytes queued for the route.
    pub pending_bytes: u64,
    /// The route's shard, lag and cost.
    pub timing: Timing,
    /// Messages that came in.
    pub in_msgs: u64,
    /// Messages that were queued for the route.
    pub out_msgs: u64,
    /// Bytes of headers and payload that came in.
    pub in_bytes: u64,
    /// Bytes of headers and payload that were queued for the route.
    pub out_bytes: u64,
    /// The number of remote subscriptions.
    pub subscriptions: u32,
    /// The only account that the route carries, if the route is dedicated.
    pub account: Option<String>,
    /// The route's position among the pooled routes to its peer, which the accounts share. `None`
    /// for a dedicated route or without pooling.
    pub pool_index: Option<u16>,
    /// The current outbound compression mode, as shown in `/routez`.
    pub compression: &'static str,
    /// Byte counts before and after compression and encryption.
    pub wire: WireCounts,
    /// The recent CPU cost of compression and encryption.
    pub sealing: TransportCost,
}

/// Bytes before and after compression and encryption; all zero where there is neither.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WireCounts {
    /// Wire bytes received.
    pub wire_in: u64,
    /// Protocol bytes received.
    pub protocol_in: u64,
    /// Protocol bytes sent.
    pub protocol_out: u64,
    /// Wire bytes sent.
    pub wire_out: u64,
}

/// The CPU cost of compression and encryption, as exponentially decaying sums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransportCost {
    /// Time spent.
    pub nanos: u64,
    /// Protocol bytes processed.
    pub bytes: u64,
    /// Batches processed. A batch is the data that is compressed and encrypted in one step.
    pub batches: u64,
}

impl TransportCost {
    /// All sums are halved when this many batches have accumulated.
    const BATCHES: u64 = 256;

    /// Records one batch.
    pub fn note(&mut self, bytes: usize, elapsed: Duration) {
        if self.batches >= Self::BATCHES {
            self.nanos /= 2;
            self.bytes /= 2;
            self.batches /= 2;
        }
        let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        self.nanos = self.nanos.saturating_add(nanos);
        self.bytes += bytes as u64;
        self.batches += 1;
    }

    /// The mean latency added to a batch.
    #[must_use]
    pub fn delay(&self) -> Duration {
        Duration::from_nanos(self.nanos.checked_div(self.batches).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_batches_outweigh_old_ones() {
        let mut sealing = TransportCost::default();
        assert_eq!(sealing.delay(), Duration::ZERO);
        for _ in 0..1000 {
            sealing.note(1000, Duration::from_micros(100));
        }
        assert_eq!(sealing.delay(), Duration::from_micros(100));
        assert_eq!(sealing.nanos / sealing.bytes, 100);
        for _ in 0..2000 {
            sealing.note(1000, Duration::from_micros(10));
        }
        assert!(sealing.delay() < Duration::from_micros(12), "{sealing:?}");
        assert!(sealing.batches <= TransportCost::BATCHES);
    }
}
