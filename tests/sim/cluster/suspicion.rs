//! Routes that fall silent, and the queue groups behind them.

use std::time::Duration;

use ringmesh_conn::watermarks::WritePolicy;
use ringmesh_ring::sim::{Faults, Peer, SimOptions};
use ringmesh_transport::Mode;

use super::harness::Cluster;
use super::plan::Shape;

const SECOND: Duration = Duration::from_secs(1);
const JOBS: usize = 40;

/// Three servers whose keepalive closes no route during a test.
fn start(shards: u16, latency: Duration, seed: u64) -> Cluster {
    let shape = Shape {
        nodes: 3,
        shards,
        pool_size: Some(1),
        dedicated: false,
        named: true,
        seeds: 3,
        barrier: false,
        ping_interval: 60 * SECOND,
        write_policy: WritePolicy::Default,
        compressions: vec![Mode::Off],
        work_per_turn: 1_000_000,
    };
    let faults = Faults { latency_min: latency, latency_max: latency, ..Faults::NONE };
    let options = SimOptions { seed, faults, connect_timeout: 5 * SECOND, ..SimOptions::default() };
    let mut cluster = Cluster::new(shape, options);
    (0..3).for_each(|node| cluster.start(node));
    cluster.run_for(5 * SECOND + 40 * latency);
    assert_eq!(cluster.defect(), None);
    cluster
}

fn client(cluster: &Cluster, node: usize, lines: &str) -> Peer {
    let peer = cluster.sim.world().dial(cluster.client_address(node));
    peer.send(format!("CONNECT {{\"verbose\":false}}\r\n{lines}").as_bytes());
    peer
}

fn received(peer: &Peer) -> usize {
    String::from_utf8(peer.take()).unwrap().matches("MSG job").count()
}

/// The number of routes that the first server suspects.
fn suspected(cluster: &mut Cluster) -> usize {
    let routes = cluster.reports(0).into_iter().flat_map(|report| report.routes);
    routes.filter(|route| route.suspected_since.is_some()).count()
}

/// Publishes jobs from every shard of the first server.
fn publish(cluster: &mut Cluster) {
    let shards = usize::from(cluster.shape.shards);
    let jobs = "PUB job 0\r\n\r\n".repeat(JOBS / shards);
    let _publishers: Vec<_> = (0..shards).map(|_| client(cluster, 0, &jobs)).collect();
    cluster.run_for(SECOND / 4);
}

#[test]
#[ignore = "slow"]
fn queue_group_prefers_any_member_to_one_behind_a_silent_route() {
    for shards in [1, 2, 4] {
        // The other member is behind a route, or on each shard of the publishers' server in turn.
        for (seed, node) in (0..).zip([2, 2, 0, 0, 0, 0]) {
            let case = format!("{shards} shards, seed {seed}");
            let mut cluster = start(shards, Duration::from_millis(1), seed);
            let _idle: Vec<_> = (0..seed).map(|_| client(&cluster, node, "")).collect();
            let cut_off = client(&cluster, 1, "SUB job q 1\r\n");
            let other = client(&cluster, node, "SUB job q 1\r\n");
            cluster.run_for(SECOND);
            assert_eq!(suspected(&mut cluster), 0, "{case}");

            cluster.partition(0, 1);
            cluster.run_for(SECOND.mul_f64(1.6));
            assert_eq!(suspected(&mut cluster), 1, "{case}");
            publish(&mut cluster);
            assert_eq!(received(&other), JOBS, "{case}");

            cluster.heal(0, 1);
            cluster.run_for(SECOND);
            assert_eq!((suspected(&mut cluster), received(&cut_off)), (0, 0), "{case}");
            publish(&mut cluster);
            let shares = [received(&cut_off), received(&other)];
            assert!(shares[0] > 0 && shares[0] + shares[1] == JOBS, "{case}: {shares:?}");
        }
    }
}

#[test]
fn suspected_routes_carry_the_jobs_that_nobody_else_can_take() {
    for (seed, shards) in (0..).zip([1, 2, 2, 4, 4]) {
        let mut cluster = start(shards, Duration::from_millis(1), seed);
        let members = [1, 2].map(|node| client(&cluster, node, "SUB job q 1\r\n"));
        let plain = client(&cluster, 1, "SUB job 1\r\n");
        cluster.run_for(SECOND);
        (1..3).for_each(|node| cluster.partition(0, node));
        cluster.run_for(2 * SECOND);
        assert_eq!(suspected(&mut cluster), 2);
        publish(&mut cluster);
        (1..3).for_each(|node| cluster.heal(0, node));
        cluster.run_for(SECOND);
        let counts = (members.iter().map(received).sum(), received(&plain));
        assert_eq!(counts, (JOBS, JOBS), "{shards} shards, seed {seed}");
    }
}

#[test]
fn quiet_route_with_a_long_round_trip_is_not_suspected() {
    let mut cluster = start(1, Duration::from_millis(400), 0);
    for _ in 0..40 {
        cluster.run_for(SECOND / 4);
        assert_eq!(suspected(&mut cluster), 0);
    }
}
