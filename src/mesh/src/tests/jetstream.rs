//! The view of the cluster's JetStream servers.

use std::time::Duration;

use fastrand::Rng;

use super::convergence;
use super::world::World;
use crate::MeshOptions;

const CONVERGENCE: Duration = Duration::from_secs(20);

/// Every server but the last has JetStream.
fn options(node: usize, id: String, rng: &mut Rng) -> MeshOptions {
    let server_name = format!("s{node}");
    MeshOptions { server_name, has_jetstream: node < 3, ..convergence::options(node, id, rng) }
}

#[test]
#[ignore = "slow"]
fn peers_are_reported_by_kind_until_their_routes_close() {
    for seed in 0..20 {
        let mut world = World::new(4, seed, options);
        world.is_nats_server = |node| node == 2;
        (0..4).for_each(|node| world.start(node));
        world.run(CONVERGENCE);
        let peers = &world.nodes[0].peers;
        assert!(peers.members.iter().eq(["s1"]), "seed {seed}: {peers:?}");
        assert!(peers.nats_servers.iter().eq(["s2"]), "seed {seed}: {peers:?}");
        assert!(peers.absent.is_empty(), "seed {seed}: {peers:?}");
        world.kill(1, false);
        world.run(CONVERGENCE);
        assert!(world.nodes[0].peers.members.is_empty(), "seed {seed}");
    }
}
