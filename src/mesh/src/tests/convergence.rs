//! Convergence to a full mesh after partitions, crashes and restarts.

use std::time::Duration;

use fastrand::Rng;
use ringmesh_transport::Mode;

use super::world::{World, address};
use crate::{ClientUrls, Event, MeshOptions, RouteUrl};

const SECOND: Duration = Duration::from_secs(1);

/// The options of a server in a cluster whose first two servers are the seeds of all.
pub(super) fn options(node: usize, id: String, rng: &mut Rng) -> MeshOptions {
    let seeds = [0, 1].into_iter().filter(|seed| *seed != node).map(|seed| RouteUrl {
        host: address(seed).ip().to_string(),
        port: address(seed).port(),
        auth: None,
    });
    let modes = [Mode::Off, Mode::Accept, Mode::Auto, Mode::Fast, Mode::NotSupported];
    MeshOptions {
        server_name: format!("n{node}-{id}"),
        server_id: id,
        version: "2.15.1".to_owned(),
        cluster: Some("C".to_owned()),
        host: address(node).ip().to_string(),
        port: address(node).port(),
        routes: seeds.collect(),
        pool_size: Some(3),
        accounts: ["$SYS".to_owned()].into(),
        compression: Some(modes[rng.usize(..modes.len())]),
        client_urls: ClientUrls {
            nats: vec![format!("10.0.0.1:{}", 4000 + node)],
            ..ClientUrls::default()
        },
        headers: true,
        max_payload: 1 << 20,
        ..MeshOptions::default()
    }
}

/// Uses only the first server as a seed.
fn one_seed(node: usize, id: String, rng: &mut Rng) -> MeshOptions {
    let mut options = options(node, id, rng);
    options.routes.retain(|url| url.port == address(0).port());
    options
}

fn mixed(node: usize, id: String, rng: &mut Rng) -> MeshOptions {
    let mut options = options(node, id, rng);
    options.pool_size = [None, Some(1), Some(3), Some(5)][rng.usize(..4)];
    options
}

fn dynamic_name(node: usize, id: String, rng: &mut Rng) -> MeshOptions {
    let mut options = options(node, id, rng);
    options.cluster = None;
    options
}

fn start_all(world: &mut World) {
    for node in 0..world.nodes.len() {
        world.start(node);
    }
}

/// Asserts that the cluster converges to a full mesh and stays stable.
#[track_caller]
fn assert_stable(world: &mut World, seed: u64) {
    world.run_until_converged(90 * SECOND);
    let dials = world.dials;
    world.run(60 * SECOND);
    assert_eq!(world.defects(), None, "seed {seed}");
    assert_eq!(world.missing_links(), 0, "seed {seed}");
    let extra = world.dials - dials;
    assert!(extra <= 2 * world.nodes.len(), "seed {seed}: {extra} dials in a calm cluster");
    let all = world.nodes.iter().filter(|node| node.mesh.is_some()).count();
    for node in world.nodes.iter().filter(|node| node.mesh.is_some()) {
        assert_eq!(node.client_urls.nats.len(), all, "seed {seed}: {:?}", node.client_urls);
    }
}

#[test]
fn cold_start_converges() {
    for seed in 0..100 {
        for make in [options, one_seed] {
            let mut world = World::new(3, seed, make);
            start_all(&mut world);
            let took = world.run_until_converged(20 * SECOND);
            assert!(took < 2 * SECOND, "seed {seed}: {took:?}");
            assert_stable(&mut world, seed);
        }
    }
}

#[test]
#[ignore = "slow"]
fn servers_join_sequentially_through_one_seed() {
    for seed in 0..50 {
        let mut world = World::new(5, seed, one_seed);
        for node in 0..5 {
            world.start(node);
            world.run_until_converged(20 * SECOND);
        }
        assert_stable(&mut world, seed);
    }
}

#[test]
#[ignore = "slow"]
fn mixed_pool_sizes_converge() {
    for seed in 0..100 {
        let mut world = World::new(4, seed, mixed);
        start_all(&mut world);
        assert_stable(&mut world, seed);
    }
}

#[test]
#[ignore = "slow"]
fn dynamic_cluster_names_converge() {
    for seed in 0..100 {
        let mut world = World::new(4, seed, dynamic_name);
        start_all(&mut world);
        assert_stable(&mut world, seed);
        let names: Vec<_> = world.nodes.iter().map(|node| node.mesh.as_ref().unwrap()).collect();
        let first = names[0].cluster_name();
        assert!(names.iter().all(|mesh| mesh.cluster_name() == first), "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn mixed_cluster_with_nats_server_converges() {
    for seed in 0..100 {
        let mut world = World::new(4, seed, options);
        world.is_nats_server = |node| node % 2 == 0;
        start_all(&mut world);
        assert_stable(&mut world, seed);
    }
}

/// Gives the third and fourth servers the same name.
fn moved(node: usize, id: String, rng: &mut Rng) -> MeshOptions {
    let mut options = one_seed(node, id, rng);
    if node >= 2 {
        options.server_name = "moved".to_owned();
    }
    options
}

#[test]
fn moved_server_is_not_reported_missing_at_its_old_address() {
    let mut world = World::new(4, 1, moved);
    (0..3).for_each(|node| world.start(node));
    world.run_until_converged(20 * SECOND);
    world.kill(2, false);
    world.run(5 * SECOND);
    let lost = |world: &World, node: usize| {
        let links = world.nodes[node].mesh.as_ref().unwrap().links();
        links.into_iter().find(|link| link.conns.is_empty()).map(|link| (link.name, link.ringmesh))
    };
    for node in [0, 1] {
        assert_eq!(lost(&world, node), Some(("moved".to_owned(), true)), "server {node}");
    }
    world.start(3);
    world.run(20 * SECOND);
    assert_eq!((lost(&world, 0), lost(&world, 1)), (None, None));
    assert_eq!(world.missing_links(), 0);
}

/// Injects random faults, then heals them all.
fn inject_faults(world: &mut World, steps: usize) {
    let nodes = world.nodes.len();
    for _ in 0..steps {
        let one = world.rng.usize(..nodes);
        let other = world.rng.usize(..nodes);
        match world.rng.u8(..8) {
            0 | 1 => {
                let silently = world.rng.bool();
                let announces = world.rng.bool();
                if announces {
                    world.announce_shutdown(one);
                }
                world.kill(one, silently);
            }
            2 | 3 if world.nodes[one].mesh.is_none() => world.start(one),
            4 | 5 if one != other => world.set_partitioned(one, other, true),
            6 => {
                let border = world.rng.usize(..nodes);
                let pairs = (0..border).flat_map(|a| (border..nodes).map(move |b| (a, b)));
                pairs.for_each(|(a, b)| world.set_partitioned(a, b, true));
            }
            7 => world.partitions.clear(),
            _nothing => {}
        }
        let pause = world.rng.u64(0..4000);
        world.run(Duration::from_millis(pause));
    }
    world.partitions.clear();
    for node in 0..nodes {
        if world.nodes[node].mesh.is_none() {
            world.start(node);
        }
    }
}

#[test]
#[ignore = "slow"]
fn mesh_converges_after_random_faults() {
    for seed in 0..200 {
        let nodes = 3 + usize::try_from(seed % 4).unwrap();
        let mut world = World::new(nodes, seed, if seed % 2 == 0 { options } else { one_seed });
        start_all(&mut world);
        inject_faults(&mut world, 20);
        assert_stable(&mut world, seed);
    }
}

#[test]
#[ignore = "slow"]
fn partition_between_two_members_heals() {
    for seed in 0..50 {
        let mut world = World::new(4, seed, one_seed);
        start_all(&mut world);
        world.run_until_converged(20 * SECOND);
        // The seed stays connected to both, so neither is gossiped again.
        world.set_partitioned(2, 3, true);
        world.run(300 * SECOND);
        world.set_partitioned(2, 3, false);
        let took = world.run_until_converged(60 * SECOND);
        assert!(took < 45 * SECOND, "seed {seed}: {took:?}");
        assert_stable(&mut world, seed);
    }
}

#[test]
fn a_seed_announces_a_returning_server_that_it_has_dialled() {
    let [hub, early, late, newcomer] = [0, 1, 2, 3];
    for seed in 0..10 {
        let mut world = World::new(4, seed, one_seed);
        [hub, early, late].into_iter().for_each(|node| world.start(node));
        world.run_until_converged(20 * SECOND);
        let cut = [(hub, early), (early, late), (hub, late), (early, newcomer)];
        cut.into_iter().for_each(|(one, other)| world.set_partitioned(one, other, true));
        world.kill(hub, false);
        world.run(20 * SECOND);
        world.start(hub);
        world.start(newcomer);
        // The hub is the seed of all. It hears of `late` from `early`, and may dial `late` before
        // `late` dials the hub. `early` reaches the newcomer last, so only the hub can tell the
        // newcomer about `late`.
        for (one, other) in cut {
            world.run(40 * SECOND);
            world.set_partitioned(one, other, false);
        }
        assert_stable(&mut world, seed);
    }
}

#[test]
#[ignore = "slow"]
fn a_killed_server_is_back_within_two_seconds() {
    for seed in 0..100 {
        let mut world = World::new(3, seed, options);
        start_all(&mut world);
        world.run_until_converged(20 * SECOND);
        world.run(5 * SECOND);
        let victim = world.rng.usize(..3);
        world.kill(victim, false);
        world.run(SECOND);
        world.start(victim);
        let took = world.run_until_converged(20 * SECOND);
        assert!(took < 2 * SECOND, "seed {seed}: {took:?}");
    }
}

#[test]
#[ignore = "slow"]
fn dials_and_gossip_grow_at_most_quadratically() {
    // Four routes per pair need at least 2 n² dials, and simultaneous dials can double that. Each
    // seed gossips each new server to every existing one, and again after a replaced route.
    for nodes in [3, 5, 10, 20, 40] {
        for make in [options, one_seed] {
            let mut world = World::new(nodes, 7, make);
            start_all(&mut world);
            world.run_until_converged(60 * SECOND);
            let square = nodes * nodes;
            assert!(world.dials <= 4 * square, "{nodes}: {} dials", world.dials);
            assert!(world.gossip <= 3 * square, "{nodes}: {} INFOs", world.gossip);
        }
    }
}

#[test]
#[ignore = "slow"]
fn large_partition_heals_without_a_dial_storm() {
    for nodes in [20, 40] {
        let mut world = World::new(nodes, 3, options);
        start_all(&mut world);
        world.run_until_converged(60 * SECOND);
        world.run(10 * SECOND);
        let dials = world.dials;
        let gossip = world.gossip;
        let pairs = (0..nodes / 2).flat_map(|a| (nodes / 2..nodes).map(move |b| (a, b)));
        for (a, b) in pairs.clone() {
            world.set_partitioned(a, b, true);
        }
        world.run(20 * SECOND);
        pairs.for_each(|(a, b)| world.set_partitioned(a, b, false));
        world.run_until_converged(60 * SECOND);
        let square = nodes * nodes;
        let dials = world.dials - dials;
        let gossip = world.gossip - gossip;
        // A quarter of n² pairs were cut. Each side of one fails about ten times in 20 seconds, and
        // may then dial all four routes.
        assert!(dials <= 2 * (10 + 4) * square / 4, "{nodes}: {dials} dials");
        assert!(gossip <= 4 * square, "{nodes}: {gossip} INFOs");
    }
}

#[test]
fn a_server_that_one_member_readmits_within_connect_retries_joins_all() {
    let mut world = World::new(3, 1, one_seed);
    for node in 0..3 {
        world.start_with(node, |options| options.connect_retries = 10);
        world.run_until_converged(20 * SECOND);
    }
    // The second server has dialled the third because of gossip. The seed has only accepted it.
    world.run(2 * SECOND);
    world.kill(2, false);
    world.run(5 * SECOND);
    world.start_with(2, |options| options.routes.clear());
    world.run_until_converged(20 * SECOND);
}

#[test]
fn a_lame_duck_keeps_its_routes_and_loses_its_clients() {
    let mut world = World::new(3, 1, options);
    start_all(&mut world);
    world.run_until_converged(20 * SECOND);
    world.handle(2, Event::LameDuck);
    world.run(SECOND);
    assert_eq!(world.defects(), None);
    assert_eq!(world.nodes[0].client_urls.nats.len(), 2);
    world.kill(2, false);
    world.run(10 * SECOND);
    assert_eq!(world.defects(), None);
    assert_eq!(world.missing_links(), 0, "a server that announced its shutdown is not awaited");
}

#[test]
#[ignore = "slow"]
fn a_reload_changes_routes_pools_and_accounts() {
    for seed in 0..30 {
        let mut world = World::new(3, seed, options);
        start_all(&mut world);
        world.run_until_converged(20 * SECOND);
        for node in 0..3 {
            world.set_options(node, |options| options.pool_size = Some(5));
            world.run(Duration::from_millis(300));
        }
        assert_stable(&mut world, seed);
        for node in 0..3 {
            world.set_options(node, |options| {
                options.accounts.insert("A".to_owned());
            });
            world.run(Duration::from_millis(300));
        }
        assert_stable(&mut world, seed);
        world.set_options(2, |options| options.routes.clear());
        assert_stable(&mut world, seed);
    }
}
