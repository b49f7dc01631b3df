//! Clusters without file storage, whose servers come back from every restart with an empty store.

use std::time::Duration;

use super::cluster::Cluster;
use super::{durable, seconds, volatile};
use crate::Unhealthy;
use crate::sim::for_each_seed;

impl Cluster {
    /// A healthy cluster in which only the servers `with_files` have file storage.
    pub(super) fn memory_only(seed: u64, count: usize, with_files: &[usize]) -> Self {
        let mut cluster = Self::new(seed, count, Some(&Vec::from_iter(0..count)));
        for server in (0..count).filter(|server| !with_files.contains(server)) {
            cluster.servers[server].profile.store_bytes_max = 0;
        }
        cluster.start_all();
        cluster.converge();
        cluster
    }

    pub(super) fn restart_empty(&mut self, servers: &[usize]) {
        servers.iter().for_each(|server| self.wipe(*server));
        servers.iter().for_each(|server| self.start(*server));
    }

    /// Checks that no server leads the metadata after a long time, and why `witness` waits.
    #[track_caller]
    fn expect_wait(&mut self, witness: usize, reason: Unhealthy) {
        self.run_for(seconds(30));
        assert_eq!(self.metadata_leader(), None);
        assert_eq!(self.node(witness).health(), Err(reason));
    }
}

#[test]
#[ignore = "slow"]
fn any_one_survivor_keeps_the_streams_and_their_messages() {
    for count in [2, 3, 4, 5] {
        for_each_seed(2, |seed| {
            let mut cluster = Cluster::memory_only(seed, count, &[]);
            let group = cluster.create("M", &volatile(count));
            for restarted in 1..count {
                cluster.converge();
                let mut servers = Vec::from_iter(0..count);
                cluster.rng.shuffle(&mut servers);
                cluster.restart_empty(&servers[..restarted]);
                cluster.converge();
                cluster.fill(group);
            }
            assert_eq!(cluster.node(0).servers().len(), count);
        });
    }
}

#[test]
fn cluster_that_has_never_had_a_stream_recovers_too() {
    let mut cluster = Cluster::memory_only(0, 3, &[]);
    cluster.restart_empty(&[1, 2]);
    cluster.converge();
    cluster.create("M", &volatile(3));
}

#[test]
#[ignore = "slow"]
fn survivor_with_the_latest_catalog_takes_over_even_if_it_is_cut_off_at_first() {
    for_each_seed(3, |seed| {
        let mut cluster = Cluster::memory_only(seed, 5, &[]);
        cluster.create("EARLY", &volatile(3));
        cluster.partition(&[0]);
        cluster.run_for(seconds(4));
        let late = cluster.create("LATE", &volatile(4));
        cluster.run_for(seconds(1));
        let early = cluster.node(0).catalog().find("A", "EARLY").unwrap().group;
        cluster.model.allow_loss(early);
        cluster.network.heal();
        cluster.partition(&[1]);
        cluster.restart_empty(&[2, 3, 4]);
        cluster.expect_wait(0, Unhealthy::AwaitsServer("n1".into()));
        cluster.network.heal();
        cluster.converge();
        cluster.fill(late);
    });
}

#[test]
#[ignore = "slow"]
fn minority_of_a_partition_never_takes_over() {
    let mut cluster = Cluster::memory_only(0, 5, &[]);
    let group = cluster.create("M", &volatile(5));
    cluster.converge();
    cluster.partition(&[0, 1]);
    cluster.restart_empty(&[1]);
    cluster.run_for(seconds(30));
    cluster.fill(group);
    cluster.network.heal();
    cluster.converge();
    assert_eq!(cluster.node(0).metadata_status().unwrap().identity.epoch, 0);
}

#[test]
fn catalog_restarts_empty_if_the_last_survivor_goes_before_it_is_copied() {
    let mut cluster = Cluster::memory_only(0, 3, &[]);
    cluster.create("M", &volatile(3));
    cluster.wipe(1);
    cluster.restart_empty(&[0]);
    cluster.run_for(seconds(2));
    cluster.wipe(2);
    cluster.start_all();
    cluster.model.streams.clear();
    cluster.converge();
    cluster.create("M", &volatile(3));
}

#[test]
#[ignore = "slow"]
fn catalog_does_not_restart_empty_while_another_cluster_misses_the_survivor() {
    for_each_seed(4, |seed| {
        let mut cluster = Cluster::new(seed, 4, Some(&[0, 1, 2, 3]));
        for (index, server) in cluster.servers.iter_mut().enumerate() {
            server.profile.store_bytes_max = 0;
            server.profile.cluster = if index < 2 { "west" } else { "east" }.into();
        }
        cluster.start_all();
        cluster.converge();
        let group = cluster.create("M", &volatile(1));
        cluster.converge();
        cluster.model.allow_loss(group);
        (1..4).for_each(|server| cluster.wipe(server));
        cluster.run_for(seconds(5));
        (1..3).for_each(|server| cluster.start(server));
        cluster.run_for(seconds(2));
        cluster.partition(&[0]);
        cluster.start(3);
        cluster.run_for(seconds(10));
        assert_eq!(cluster.metadata_leader(), None);
        cluster.network.heal();
        cluster.converge();
        assert!(cluster.node(3).catalog().find("A", "M").is_some());
    });
}

#[test]
fn one_member_with_file_storage_keeps_the_safeguard() {
    for with_files in [0, 2] {
        let mut cluster = Cluster::memory_only(0, 3, &[with_files]);
        cluster.create("M", &volatile(3));
        // The catalog remembers the storage of a server that is back without any.
        cluster.servers[2].profile.store_bytes_max = 0;
        cluster.restart_empty(&[1, 2]);
        cluster.expect_wait(0, Unhealthy::MajorityLost);
    }
}

#[test]
fn file_stream_keeps_the_safeguard_only_if_it_ever_had_storage() {
    let mut cluster = Cluster::started(0, 3);
    cluster.create("F", &durable(3));
    for server in 0..3 {
        cluster.servers[server].profile.store_bytes_max = 0;
        cluster.restart(server);
        cluster.converge();
    }
    cluster.restart_empty(&[1, 2]);
    cluster.expect_wait(0, Unhealthy::MajorityLost);

    let mut cluster = Cluster::memory_only(0, 3, &[]);
    cluster.try_create("F", &durable(3)).unwrap();
    for restarted in [[1, 2], [0, 1]] {
        cluster.converge();
        cluster.restart_empty(&restarted);
    }
    cluster.converge();
}

#[test]
#[ignore = "slow"]
fn cluster_recovers_from_any_series_of_restarts_and_partitions() {
    for_each_seed(6, |seed| {
        let count = if seed % 2 == 0 { 3 } else { 5 };
        let mut cluster = Cluster::memory_only(seed, count, &[]);
        let group = cluster.create("M", &volatile(3));
        cluster.model.allow_loss(group);
        cluster.model.streams.clear();
        for _ in 0..10 {
            let servers: Vec<_> = (0..count).filter(|_| cluster.rng.bool()).collect();
            match cluster.rng.u32(..8) {
                0 => cluster.partition(&servers),
                1 => cluster.network.heal(),
                2 => servers.iter().for_each(|server| cluster.kill(*server)),
                3 => servers.iter().for_each(|server| cluster.wipe(*server)),
                4 => cluster.start_all(),
                _ => cluster.restart_empty(&servers),
            }
            // Short pauses interrupt a self-rescue at each of its stages.
            let pause_max = 1 << cluster.rng.u32(4..13);
            let pause = Duration::from_millis(cluster.rng.u64(..pause_max));
            cluster.run_for(pause);
            cluster.write(group);
        }
        cluster.network.heal();
        cluster.start_all();
        cluster.converge();
        cluster.create("N", &volatile(3));
    });
}
