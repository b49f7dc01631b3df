//! Runs of messages that cross shards on their way to and from a route.

use std::time::Duration;

use ringmesh_conn::watermarks::WritePolicy;
use ringmesh_ring::sim::{Peer, SimOptions};
use ringmesh_transport::Mode;

use super::harness::Cluster;
use super::plan::Shape;

const SECOND: Duration = Duration::from_secs(1);

/// Two servers with one route, and a client on each of their two shards. Those of the second server
/// subscribe to everything.
fn start() -> (Cluster, [Peer; 4]) {
    let shape = Shape {
        nodes: 2,
        shards: 2,
        pool_size: Some(1),
        dedicated: false,
        named: true,
        seeds: 2,
        barrier: true,
        ping_interval: 60 * SECOND,
        write_policy: WritePolicy::Default,
        compressions: vec![Mode::Off],
        work_per_turn: 1_000_000,
    };
    let mut cluster = Cluster::new(shape, SimOptions { window: 1 << 20, ..SimOptions::default() });
    (0..2).for_each(|node| cluster.start(node));
    cluster.run_for(5 * SECOND);
    assert_eq!(cluster.defect(), None);
    let peers = [0, 0, 1, 1].map(|node| cluster.sim.world().dial(cluster.client_address(node)));
    peers.iter().for_each(|peer| peer.send(b"CONNECT {\"verbose\":false,\"pedantic\":false}\r\n"));
    peers[2..].iter().for_each(|peer| peer.send(b"SUB > 1\r\n"));
    cluster.run_for(SECOND / 2);
    peers.iter().for_each(|peer| drop(peer.take()));
    (cluster, peers)
}

#[test]
fn routed_runs_cross_shards_without_matching_each_message() {
    const MESSAGES: usize = 5_000;
    let (mut cluster, peers) = start();
    let numbered = |line: &str| -> String {
        (0..MESSAGES).map(|number| format!("{line} 4\r\n{number:04}\r\n")).collect()
    };
    // One of the publishers is not on the route's shard, nor is one of the subscribers.
    for publisher in &peers[..2] {
        publisher.send(numbered("PUB run").as_bytes());
        cluster.run_for(SECOND / 4);
        assert!(peers[2..].iter().all(|peer| peer.take() == numbered("MSG run 1").as_bytes()));
    }
    for report in (0..2).flat_map(|node| cluster.reports(node)) {
        assert!(report.sublist.matches < MESSAGES as u64 / 50, "{:?}", report.sublist);
    }
    cluster.end();
}

#[test]
#[ignore = "slow"]
fn route_waits_for_a_full_mailbox() {
    const MESSAGES: usize = 30_000;
    let (mut cluster, peers) = start();
    let reports = cluster.reports(1);
    let stopped = reports.iter().find(|report| report.routes_open == 0).unwrap().shard.index();
    let subject = "s".repeat(400);
    peers[0].send(format!("PUB {subject} 0\r\n\r\n").repeat(MESSAGES).as_bytes());
    for _ in 0..500 {
        let shards = crate::process::shards(&mut cluster.sim);
        for (_, shard) in shards.enumerate().filter(|(at, _)| *at != 2 + stopped) {
            shard.turn(Duration::ZERO).unwrap();
        }
    }
    let all = format!("MSG {subject} 1 0\r\n\r\n").len() * MESSAGES;
    let most = peers[2..].iter().map(|peer| peer.received().len()).max().unwrap();
    assert!((all / 2..all).contains(&most), "{most} of {all} bytes");
    cluster.run_for(SECOND / 2);
    assert!(peers[2..].iter().all(|peer| peer.take().len() == all));
    cluster.end();
}
