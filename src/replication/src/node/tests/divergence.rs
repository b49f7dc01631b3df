//! A server that is started on an earlier copy of its store.

use std::time::Duration;

use super::cluster::Cluster;
use super::model::Model;
use super::{durable, seconds, tagged};
use crate::sim::for_each_seed;
use crate::{DataLoss, GroupId, Unhealthy, offline};

/// A cluster with one replicated stream, of which only server 1 is running.
fn common_history(seed: u64) -> (Cluster, GroupId) {
    let mut cluster = Cluster::started(seed, 3);
    let group = cluster.create("S", &durable(3));
    cluster.converge();
    cluster.kill(2);
    cluster.kill(0);
    (cluster, group)
}

#[test]
#[ignore = "slow"]
fn the_writes_that_a_rolled_back_majority_lacks_are_reported_and_kept() {
    for_each_seed(3, |seed| {
        // A seed replays exactly, so a second run provides the copy of the volume.
        let (mut original, ..) = common_history(seed);
        let copy = original.servers.remove(0).drive;
        let (mut cluster, group) = common_history(seed);
        cluster.start(0);
        cluster.fill(group);
        let forgotten_group = cluster.create("T", &tagged(durable(1), &["n1"]));
        cluster.run_for(seconds(1));
        let divergent = cluster.assignment(group).replica_on(cluster.id(1)).unwrap().member;

        cluster.partition(&[1]);
        cluster.kill(0);
        // The frames in flight must arrive while server 0 is down. A heartbeat of server 1 would
        // show the restarted server that it has lost entries, and it would form no majority.
        cluster.run_for(Duration::from_millis(10));
        cluster.servers[0].drive = copy;
        let next_value = cluster.model.next_value;
        cluster.model = Model::default();
        cluster.model.next_value = next_value;
        cluster.start_all();
        cluster.fill(group);
        // Server 1 may still take itself for the metadata leader, with server 0 offline.
        cluster.wait(|cluster| {
            let leader = cluster.metadata_leader().filter(|leader| *leader != 1);
            let leader = leader.filter(|leader| cluster.node(*leader).is_online(cluster.id(0)));
            leader.ok_or_else(|| "the majority has no metadata leader".into())
        });
        // A counter that was rolled back would give these streams the ids of the forgotten one.
        for name in ["A", "B"] {
            assert_ne!(cluster.create(name, &tagged(durable(1), &["n0"])), forgotten_group);
        }

        // The report ends when the catalog replaces the replica. If server 1 has rebuilt its
        // metadata first, that takes about a millisecond, which `wait` would step over.
        cluster.servers[1].drive.latency = Duration::from_millis(50);
        cluster.network.heal();
        let end = cluster.now + seconds(60);
        let is_reported = |cluster: &Cluster| {
            let mut hosts = cluster.servers[1].shards.iter();
            hosts.any(|host| host.node.group_health(group) == Err(Unhealthy::Diverged))
        };
        while !is_reported(&cluster) {
            assert!(cluster.now < end, "no divergence is reported\n{}", cluster.describe());
            cluster.run_for(Duration::from_micros(100));
        }
        cluster.converge();
        let divergences = cluster.servers[1].shards.iter().map(|host| host.node.divergences());
        assert_eq!(divergences.sum::<u64>(), 2, "the stream and the metadata");
        let assignment = cluster.assignment(group);
        assert_eq!(assignment.data_loss, Some(DataLoss::Diverged));
        let abandoned: Vec<_> = assignment.abandoned.iter().map(|record| record.member).collect();
        assert_eq!(abandoned, [divergent]);
        cluster.restart(1);
        cluster.converge();
        cluster.fill(group);
        assert_eq!(cluster.stored(1), 3, "the new replica, the old one and the forgotten stream");

        let items = cluster.list(1);
        let [old, forgotten] = &items[..] else { panic!("two replicas are kept: {items:?}") };
        assert_eq!(old.id, divergent.partition);
        assert!(old.totals.is_some_and(|totals| totals.messages > 0), "{old:?}");
        assert!(forgotten.record.is_none(), "{forgotten:?}");
        let messages = forgotten.totals.unwrap().messages;
        cluster.restore(1, forgotten.id).unwrap();
        offline::discard(&cluster.servers[1].directory(3), old.id).unwrap();
        cluster.start(1);
        cluster.resume();
        assert_eq!(cluster.served(forgotten_group).len() as u64, messages);
        assert_eq!(cluster.stored(1), 2);
    });
}
