//! The interest that reaches a route from the clients of other shards.

use std::collections::BTreeSet;
use std::time::Duration;

use ringmesh_conn::peer::SYNC_BATCH_SIZE;
use ringmesh_conn::watermarks::WritePolicy;
use ringmesh_ring::sim::{Peer, Rng, SimOptions, seeds};
use ringmesh_transport::Mode;

use super::harness::Cluster;
use super::plan::Shape;

const SHARDS: u16 = 8;
const SECOND: Duration = Duration::from_secs(1);

fn pair(seed: u64, pool_size: Option<u16>) -> Cluster {
    let shape = Shape {
        nodes: 2,
        shards: SHARDS,
        pool_size,
        dedicated: true,
        named: true,
        seeds: 2,
        barrier: false,
        ping_interval: 60 * SECOND,
        write_policy: WritePolicy::Default,
        compressions: vec![Mode::Off],
        work_per_turn: 1_000_000,
    };
    Cluster::new(shape, SimOptions { seed, ..SimOptions::default() })
}

fn client(cluster: &Cluster, node: usize) -> Peer {
    let peer = cluster.sim.world().dial(cluster.client_address(node));
    peer.send(b"CONNECT {\"verbose\":false}\r\n");
    peer
}

#[test]
fn a_subscription_wakes_only_the_shard_of_its_route() {
    const ROUNDS: u64 = 100;
    let mut cluster = pair(1, Some(3));
    (0..2).for_each(|node| cluster.start(node));
    cluster.run_for(5 * SECOND);
    assert_eq!(cluster.defect(), None);
    let subscriber = client(&cluster, 0);
    let turns = |cluster: &mut Cluster| -> Vec<u64> {
        let mut reports = cluster.reports(0);
        reports.sort_by_key(|report| report.shard);
        reports.iter().map(|report| report.counters.turns + report.counters.inline_turns).collect()
    };
    let before = turns(&mut cluster);
    for round in 0..ROUNDS {
        subscriber.send(format!("SUB s.{round} {round}\r\nPING\r\n").as_bytes());
        cluster.run_for(SECOND / 100);
    }
    let after = turns(&mut cluster);
    let busy = before.iter().zip(&after).filter(|(before, after)| *after - *before >= ROUNDS);
    assert!(matches!(busy.count(), 1..=2), "{before:?} {after:?}");
}

/// The clients of the first server, each with the numbers of its subjects.
struct Subscribers(Vec<(Peer, BTreeSet<usize>)>);

impl Subscribers {
    /// So many that a shard's table takes several pages.
    const SUBJECTS: usize = 4 * SYNC_BATCH_SIZE;

    /// Makes random clients subscribe or unsubscribe. Many subjects have several subscribers.
    fn toggle(&mut self, rng: &mut Rng, count: usize) {
        for _ in 0..count {
            let (at, number) = (rng.below(self.0.len()), rng.below(Self::SUBJECTS));
            let (peer, subjects) = &mut self.0[at];
            if subjects.insert(number) {
                peer.send(format!("SUB s.{number} {number}\r\n").as_bytes());
            } else {
                subjects.remove(&number);
                peer.send(format!("UNSUB {number}\r\n").as_bytes());
            }
        }
    }

    /// Checks that the second server forwards the wanted subjects, and no others.
    fn check(&self, cluster: &mut Cluster, seed: u64) {
        let received = |cluster: &mut Cluster| -> u64 {
            cluster.reports(0).iter().flat_map(|it| &it.routes).map(|it| it.in_msgs).sum()
        };
        let (publisher, before) = (client(cluster, 1), received(cluster));
        for number in 0..Self::SUBJECTS {
            publisher.send(format!("PUB s.{number} 0\r\n\r\n").as_bytes());
        }
        cluster.run_for(SECOND);
        for (peer, subjects) in &self.0 {
            let output = String::from_utf8(peer.take()).unwrap();
            assert_eq!(output.matches("MSG s.").count(), subjects.len(), "seed {seed}");
        }
        let wanted: BTreeSet<_> = self.0.iter().flat_map(|(_, subjects)| subjects).collect();
        assert_eq!(received(cluster) - before, wanted.len() as u64, "seed {seed}");
    }
}

/// After a restart of the peer, the routes are on other shards than before.
#[test]
#[ignore = "slow"]
fn a_new_route_learns_exactly_the_interest_that_changes_meanwhile() {
    for seed in seeds(0..2) {
        let mut rng = Rng::new(seed);
        let mut cluster = pair(seed, [Some(3), None][(seed % 2) as usize]);
        cluster.start(0);
        let clients = (0..3).map(|_| (client(&cluster, 0), BTreeSet::new()));
        let mut subscribers = Subscribers(clients.collect());
        subscribers.toggle(&mut rng, 2 * Subscribers::SUBJECTS);
        for _ in 0..2 {
            cluster.run_for(SECOND / 2);
            cluster.start(1);
            // The mesh counts a route before its shard has registered it.
            let mut steps_after = 0..500;
            while cluster.defect().is_some() || steps_after.next().is_some() {
                subscribers.toggle(&mut rng, 1);
                assert!(cluster.sim.step().unwrap());
            }
            cluster.run_for(SECOND);
            subscribers.check(&mut cluster, seed);
            // A subscriber that was counted twice would keep its subject alive.
            for (peer, subjects) in &mut subscribers.0 {
                let ended = subjects.extract_if(.., |number| number % 3 == rng.below(3));
                ended.for_each(|number| peer.send(format!("UNSUB {number}\r\n").as_bytes()));
            }
            cluster.run_for(SECOND);
            subscribers.check(&mut cluster, seed);
            cluster.kill(1, false);
        }
    }
}
