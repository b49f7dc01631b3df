//! Agreement on the JetStream bootstrap server.

use std::collections::BTreeSet;
use std::time::Duration;

use fastrand::Rng;

use super::convergence;
use super::world::World;
use crate::server::mesh::MeshOptions;

const SECOND: Duration = Duration::from_secs(1);

fn with_jetstream(node: usize, id: String, rng: &mut Rng) -> MeshOptions {
    let server_name = format!("s{node}");
    MeshOptions { server_name, streams: Some(String::new()), ..convergence::options(node, id, rng) }
}

/// The bootstrap server that all running servers agree on.
#[track_caller]
fn chosen(world: &World, seed: u64) -> String {
    let running = world.nodes.iter().filter(|node| node.mesh.is_some());
    let names: BTreeSet<_> = running.map(|node| node.streams.clone()).collect();
    assert_eq!(names.len(), 1, "seed {seed}: {names:?}");
    names.into_iter().next().flatten().unwrap_or_else(|| panic!("seed {seed}: none"))
}

#[test]
fn bootstrap_server_is_not_replaced_while_offline() {
    for seed in 0..100 {
        let mut world = World::new(3, seed, with_jetstream);
        (0..3).for_each(|node| world.start(node));
        world.run(5 * SECOND);
        let name = chosen(&world, seed);
        let node: usize = name[1..].parse().unwrap();
        world.kill(node, seed % 2 == 0);
        world.run(20 * SECOND);
        assert_eq!(chosen(&world, seed), name);
        // The others restart with only their persisted state.
        for other in (0..3).filter(|other| *other != node) {
            world.kill(other, false);
            world.start(other);
        }
        world.run(20 * SECOND);
        assert_eq!(chosen(&world, seed), name);
        world.start(node);
        world.run(20 * SECOND);
        assert_eq!(chosen(&world, seed), name);
    }
}

#[test]
fn partitions_converge_after_healing() {
    for seed in 0..50 {
        let mut world = World::new(4, seed, with_jetstream);
        let pairs = [(0, 1), (0, 3), (2, 1), (2, 3)];
        pairs.iter().for_each(|(one, other)| world.set_partitioned(*one, *other, true));
        (0..4).for_each(|node| world.start(node));
        world.run(10 * SECOND);
        assert_ne!(world.nodes[0].streams, world.nodes[1].streams, "seed {seed}");
        pairs.iter().for_each(|(one, other)| world.set_partitioned(*one, *other, false));
        world.run(60 * SECOND);
        assert_eq!(chosen(&world, seed), "s0");
    }
}

#[test]
fn nats_server_members_with_jetstream_take_precedence() {
    for seed in 0..50 {
        let mut world = World::new(3, seed, with_jetstream);
        world.is_nats_server = |node| node == 2;
        (0..3).for_each(|node| world.start(node));
        world.run(20 * SECOND);
        for node in [0, 1] {
            assert_eq!(world.nodes[node].streams.as_deref(), Some("s2"), "seed {seed}");
        }
        // Even while they are offline.
        world.kill(2, false);
        world.run(60 * SECOND);
        assert_eq!(world.nodes[0].streams.as_deref(), Some("s2"), "seed {seed}");
    }
}
