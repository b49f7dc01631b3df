//! A cluster of one.

use std::time::Duration;

use super::cluster::{Cluster, request};
use super::{durable, seconds, volatile};
use crate::sim::for_each_seed;
use crate::{Error, Spec};

fn standalone(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(seed, 1, None);
    cluster.servers[0].shard_count = 3;
    cluster.start(0);
    cluster
}

/// Runs until every shard has recovered, with an instant disk. No timer may be needed for that.
fn recover(cluster: &mut Cluster) {
    cluster.servers[0].drive.latency = Duration::ZERO;
    cluster.run_for(Duration::from_millis(10));
    assert!(cluster.servers[0].shards.iter().all(|host| host.node.is_recovered()));
    assert!(cluster.node(0).is_metadata_leader());
}

#[test]
fn restart_keeps_durable_streams_and_drops_volatile_ones() {
    for_each_seed(4, |seed| {
        let mut cluster = standalone(seed);
        recover(&mut cluster);
        let files: Vec<_> = (0..6).map(|n| cluster.create(&format!("F{n}"), &durable(1))).collect();
        assert!(cluster.servers[0].shards.iter().all(|host| host.serving.len() == 2));
        for shard_count in [3, 4, 1, 2] {
            let memory = cluster.create("M", &volatile(1));
            cluster.kill(0);
            cluster.servers[0].shard_count = shard_count;
            cluster.start(0);
            recover(&mut cluster);
            assert!(files.iter().all(|group| cluster.leader(*group).is_some()));
            assert!(cluster.node(0).catalog().get(memory).is_none());
            cluster.model.streams.remove(&memory);
            cluster.converge();
        }
    });
}

#[test]
fn idle_server_sets_no_timers() {
    let mut cluster = standalone(0);
    cluster.create("S", &durable(1));
    cluster.run_for(seconds(10));
    for host in &mut cluster.servers[0].shards {
        let store = host.node.store().next_deadline();
        assert_eq!(host.node.next_deadline(), store);
    }
}

#[test]
fn deletion_frees_the_name_the_reservation_and_the_disk() {
    let mut cluster = standalone(0);
    let large = Spec { reserved_bytes: 900 << 20, ..durable(1) };
    cluster.create("S", &large);
    assert_eq!(cluster.try_create("S", &durable(1)), Err(Error::Exists));
    assert!(
        matches!(cluster.try_create("T", &large), Err(Error::Placement(error)) if error.no_storage)
    );
    cluster.mutate(|node| node.purge("A")).unwrap();
    cluster.model.streams.clear();
    cluster.create("S", &large);
    cluster.converge();
    assert_eq!(cluster.stored(0), 1);
}

#[test]
fn crash_during_creation_or_deletion_leaves_all_or_nothing() {
    for_each_seed(24, |seed| {
        let mut cluster = standalone(seed);
        let old = cluster.create("old", &durable(1));
        cluster.model.streams.clear();
        cluster.node_mut(0).delete(old).unwrap();
        cluster.node_mut(0).create(request("new", &durable(1))).unwrap();
        cluster.run_for(Duration::from_micros(250 * (seed % 24)));
        cluster.restart(0);
        cluster.converge();
        cluster.run_for(seconds(1));
        let only = cluster.node(0).catalog().assignments().next().unwrap().clone();
        assert_eq!((only.data_loss, cluster.stored(0)), (None, 1));
        cluster.fill(only.group);
    });
}

#[test]
fn large_catalog_recovers_in_several_turns() {
    let mut cluster = standalone(0);
    recover(&mut cluster);
    for n in 0..1500 {
        let spec = if n % 30 == 0 { durable(1) } else { volatile(1) };
        cluster.node_mut(0).create(request(&format!("S{n}"), &spec)).unwrap();
    }
    cluster.converge();
    cluster.restart(0);
    cluster.converge();
    assert_eq!((cluster.node(0).catalog().count("A"), cluster.stored(0)), (50, 50));
}

#[test]
fn every_shard_reports_a_disk_that_is_full_at_startup() {
    let mut cluster = standalone(0);
    recover(&mut cluster);
    let groups: Vec<_> = (0..6).map(|n| cluster.create(&format!("F{n}"), &durable(1))).collect();
    cluster.converge();
    cluster.kill(0);
    cluster.servers[0].drive.disk.set_free_space(Some(0));
    cluster.start(0);
    cluster.run_for(seconds(1));
    for (shard, host) in cluster.servers[0].shards.iter().enumerate() {
        assert!(groups.iter().any(|group| host.node.is_full(*group)), "shard {shard}");
    }
}
