//! The parameters and statistics of a run.

use std::time::Duration;

use ringmesh_conn::watermarks::WritePolicy;
use ringmesh_ring::sim::{Rng, range_variable};
use ringmesh_transport::Mode;

/// The number of servers in the largest clusters.
const NODES_MAX: usize = 40;

/// The cluster's configuration.
#[derive(Clone, Debug)]
pub struct Shape {
    pub nodes: usize,
    pub shards: u16,
    pub pool_size: Option<u16>,
    /// The system account has dedicated routes.
    pub dedicated: bool,
    pub named: bool,
    /// The number of bootstrap servers.
    pub seeds: usize,
    pub barrier: bool,
    pub ping_interval: Duration,
    pub write_policy: WritePolicy,
    pub compressions: Vec<Mode>,
    /// The work budget per turn.
    pub work_per_turn: u64,
}

/// The parameters derived from a seed.
pub struct Plan {
    pub seed: u64,
    pub shape: Shape,
    pub clients: usize,
    pub rounds: usize,
    /// The number of injected faults.
    pub fault_count: usize,
}

impl Plan {
    fn new(seed: u64, label: &str, nodes: (usize, usize)) -> Self {
        let mut rng = Rng::new(seed).fork(label);
        // Most clusters are small, and some are large.
        let (least, most) = if seed.is_multiple_of(64) { (12, NODES_MAX) } else { nodes };
        let nodes = match range_variable("CLUSTER_SIM_NODES") {
            Some(requested) => {
                let [least, most] = [requested.start, requested.end - 1]
                    .map(|count| usize::try_from(count).unwrap());
                let most = rng.between(least, most);
                rng.between(least, most)
            }
            None => rng.between(least, most),
        };
        let pool_size = [None, Some(1), Some(3), Some(3)][rng.below(4)];
        let modes = [Mode::Off, Mode::Accept, Mode::Auto, Mode::Fast];
        let compressions = match rng.below(3) {
            0 => vec![Mode::Off],
            1 => vec![modes[rng.below(4)]],
            _ => modes.to_vec(),
        };
        let shape = Shape {
            nodes,
            shards: [1, 1, 2][rng.below(3)],
            pool_size,
            dedicated: rng.below(2) == 0,
            named: rng.below(4) > 0,
            // Two bootstrap servers tolerate one being down.
            seeds: rng.between(2, 3),
            barrier: rng.below(2) == 0,
            ping_interval: Duration::from_secs(5),
            write_policy: WritePolicy::Default,
            compressions,
            work_per_turn: [1, 8_000, 1_000_000][rng.below(3)],
        };
        Self { seed, shape, clients: 3, rounds: 2, fault_count: 0 }
    }

    /// A plan with delays but no faults.
    pub fn fault_free(seed: u64) -> Self {
        Self { rounds: 6, ..Self::new(seed, "calm", (3, 5)) }
    }

    pub fn with_faults(seed: u64) -> Self {
        let most = [5, 5, 5, 8][(seed % 4) as usize];
        Self { rounds: 1, fault_count: 25, ..Self::new(seed, "trouble", (3, most)) }
    }
}

/// Statistics of one or more runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    pub runs: u64,
    pub servers: u64,
    pub messages: u64,
    pub deliveries: u64,
    pub kills: u64,
    pub partitions: u64,
    pub clients_lost: u64,
    pub dials: u64,
    /// The longest times to form the mesh and to recover it.
    pub formation_time: Duration,
    pub recovery_time: Duration,
    pub trace: u64,
}

impl Stats {
    pub fn merge(&mut self, other: &Self) {
        self.runs += other.runs;
        self.servers += other.servers;
        self.messages += other.messages;
        self.deliveries += other.deliveries;
        self.kills += other.kills;
        self.partitions += other.partitions;
        self.clients_lost += other.clients_lost;
        self.dials += other.dials;
        self.formation_time = self.formation_time.max(other.formation_time);
        self.recovery_time = self.recovery_time.max(other.recovery_time);
        self.trace ^= other.trace;
    }
}
