//! Servers and replicas that lose their state.

use std::path::PathBuf;
use std::time::Duration;

use super::cluster::{Cluster, request};
use super::{durable, seconds, tagged, volatile};
use crate::sim::for_each_seed;
use crate::{DataLoss, Error, Unhealthy};

impl Cluster {
    /// Flips a bit in the WAL copy of a message that was acknowledged a while ago.
    pub(super) fn damage_wal(&mut self, server: usize, value: u64) {
        let (path, at) = self.find_in_wal(server, value).expect("no WAL file has the message");
        self.servers[server].drive.disk.damage(&path, at);
    }

    fn find_in_wal(&self, server: usize, value: u64) -> Option<(PathBuf, usize)> {
        let disk = &self.servers[server].drive.disk;
        let paths = disk.files().into_iter().map(|(path, _)| path);
        paths.filter(|path| path.to_string_lossy().contains("wal")).find_map(|path| {
            let at = disk.content(&path).windows(8).position(|bytes| bytes == value.to_le_bytes());
            Some((path, at?))
        })
    }
}

/// A value that no header resembles.
pub(super) const MARKER: u64 = 0x5ca1_ab1e_0000_0000;

#[test]
#[ignore = "slow"]
fn each_server_is_wiped_in_turn() {
    for count in [2, 3] {
        for_each_seed(3, |seed| {
            let mut cluster = Cluster::started(seed, count);
            let groups =
                [cluster.create("F", &durable(count)), cluster.create("M", &volatile(count))];
            for server in 0..count {
                cluster.wipe(server);
                cluster.start(server);
                cluster.converge();
                groups.into_iter().for_each(|group| cluster.fill(group));
            }
            assert_eq!(cluster.node(0).servers().len(), count);
            assert!(groups.iter().all(|group| cluster.assignment(*group).data_loss.is_none()));
        });
    }
}

#[test]
#[ignore = "slow"]
fn replicas_count_again_when_their_volumes_are_back() {
    let mut cluster = Cluster::started(0, 5);
    let group = cluster.create("S", &durable(3));
    cluster.converge();
    let holders = cluster.holders(group);
    cluster.kill(holders[2]);
    cluster.fill(group);
    for server in holders[..2].iter().copied() {
        cluster.kill(server);
        let unmounted = crate::sim::Drive::new(1);
        let volume = std::mem::replace(&mut cluster.servers[server].drive, unmounted);
        cluster.start(server);
        cluster.run_for(seconds(10));
        cluster.kill(server);
        cluster.servers[server].drive = volume;
        cluster.start(server);
        cluster.run_for(seconds(10));
    }
    cluster.start(holders[2]);
    cluster.converge();
    assert_eq!(cluster.assignment(group).data_loss, None);
}

#[test]
#[ignore = "slow"]
fn replicated_stream_restarts_empty_only_if_the_operator_agrees() {
    let mut cluster = Cluster::started(0, 7);
    let group = cluster.create("S", &durable(3));
    cluster.converge();
    let holders = cluster.holders(group);
    holders.iter().for_each(|server| cluster.wipe(*server));
    cluster.model.allow_loss(group);
    for server in holders {
        cluster.run_for(seconds(5));
        cluster.start(server);
    }
    cluster.accept_loss(group);
    cluster.converge();
    assert_eq!(cluster.assignment(group).data_loss, Some(DataLoss::Emptied));
}

#[test]
fn cluster_that_was_wiped_in_turn_reports_that_no_catalog_is_left() {
    let mut cluster = Cluster::started(0, 3);
    cluster.create("S", &durable(3));
    cluster.converge();
    (0..2).for_each(|server| cluster.wipe(server));
    cluster.start(0);
    cluster.run_for(seconds(2));
    cluster.wipe(2);
    cluster.start_all();
    cluster.run_for(seconds(10));
    assert!((0..3).all(|server| cluster.node(server).health() == Err(Unhealthy::MetadataLost)));
    (0..3).for_each(|server| cluster.wipe(server));
    cluster.start_all();
    cluster.wait(|cluster| cluster.metadata_leader().ok_or_else(|| "no new cluster".into()));
}

#[test]
#[ignore = "slow"]
fn volatile_stream_survives_on_any_one_replica() {
    for_each_seed(4, |seed| {
        let mut cluster = Cluster::started(seed, 3);
        let group = cluster.create("M", &volatile(3));
        for restarted in [&[0][..], &[1], &[0, 1], &[1, 2]] {
            cluster.fill(group);
            cluster.converge();
            restarted.iter().for_each(|server| cluster.restart(*server));
            cluster.converge();
        }
        cluster.model.allow_loss(group);
        cluster.kill_all();
        cluster.start_all();
        cluster.converge();
        assert_eq!(cluster.model.acknowledged(group), 0);
        cluster.fill(group);
    });
}

#[test]
fn volatile_stream_waits_for_an_offline_replica_until_it_is_removed() {
    for is_removed in [false, true] {
        let mut cluster = Cluster::started(0, 3);
        let group = cluster.create("M", &volatile(3));
        cluster.converge();
        cluster.partition(&[2]);
        (0..2).for_each(|server| cluster.restart(server));
        cluster.run_for(seconds(20));
        assert_eq!(cluster.leader(group), None);
        if is_removed {
            let absent = cluster.id(2);
            cluster.kill(2);
            cluster.model.allow_loss(group);
            cluster.mutate(|node| node.remove_server(absent)).unwrap();
        }
        cluster.network.heal();
        cluster.fill(group);
        cluster.converge();
    }
}

#[test]
fn restarted_volatile_replicas_do_not_found_their_group_again() {
    let mut cluster = Cluster::started(0, 5);
    let group = cluster.create("M", &volatile(3));
    cluster.converge();
    // Two replicas restart while partitioned from the controller, so neither is marked lost.
    let restarted = cluster.holders(group)[..2].to_vec();
    cluster.partition(&restarted);
    restarted.iter().for_each(|server| cluster.restart(*server));
    cluster.run_for(seconds(5));
    assert_eq!(cluster.leader(group), None);
    cluster.network.heal();
    cluster.converge();
}

#[test]
#[ignore = "slow"]
fn survivor_of_two_may_crash_while_it_takes_over() {
    for_each_seed(16, |seed| {
        let mut cluster = Cluster::started(seed, 2);
        cluster.create("S", &durable(2));
        cluster.converge();
        cluster.servers[1].drive.is_stalled = true;
        cluster.wipe(0);
        cluster.start(0);
        cluster.run_for(Duration::from_millis(300));
        cluster.servers[1].drive.is_stalled = false;
        cluster.run_for(Duration::from_micros(seed % 16 * 500));
        cluster.restart(1);
        cluster.converge();
    });
}

#[test]
#[ignore = "slow"]
fn power_loss_during_creation_leaves_a_usable_stream() {
    for_each_seed(12, |seed| {
        let mut cluster = Cluster::started(seed, 3);
        let group = cluster.try_create("S", &durable(3)).unwrap();
        cluster.run_for(Duration::from_micros(seed % 12 * 400));
        cluster.kill_all();
        cluster.start_all();
        cluster.fill(group);
        cluster.converge();
        assert_eq!(cluster.assignment(group).data_loss, None);
    });
}

#[test]
fn streams_start_and_serve_without_the_metadata_quorum() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &tagged(durable(1), &["n0"]));
    cluster.kill_all();
    cluster.start(0);
    cluster.fill(group);
    assert_eq!(cluster.metadata_leader(), None);
}

#[test]
fn isolated_leader_acknowledges_no_creation() {
    let mut cluster = Cluster::started(0, 3);
    let leader = cluster.metadata_leader().unwrap();
    cluster.partition(&[leader]);
    let create = |node: &mut crate::Node| {
        node.create(request("S", &durable(3))).map(|(_, change_id)| change_id)
    };
    assert_eq!(cluster.submit(leader, create), Ok(false));
    assert!(cluster.node(leader).catalog().find("A", "S").is_none());
    cluster.create("S", &volatile(1));
    cluster.network.heal();
    cluster.converge();
}

#[test]
fn durable_stream_with_a_wiped_majority_waits_for_the_operator() {
    let mut cluster = Cluster::started(0, 5);
    let group = cluster.create("S", &durable(3));
    cluster.converge();
    for server in cluster.holders(group).into_iter().skip(1) {
        cluster.wipe(server);
    }
    cluster.start_all();
    cluster.accept_loss(group);
    cluster.converge();
    assert_eq!(cluster.assignment(group).data_loss, Some(DataLoss::Forced));
}

#[test]
#[ignore = "slow"]
fn damaged_majority_waits_for_the_operator_whatever_its_logs_show() {
    for is_behind in [false, true] {
        for_each_seed(3, |seed| {
            let mut cluster = Cluster::started(seed, 3);
            let group = cluster.create("S", &durable(3));
            // If the killed server was the leader, a checkpoint during the election can take the
            // marked message out of the WALs. Then there is nothing to damage, so write again.
            let marked = (MARKER + 2..).step_by(1_000).take(3).find(|marked| {
                cluster.run_for(seconds(5));
                cluster.model.next_value = marked - 2;
                cluster.fill(group);
                cluster.run_for(Duration::from_millis(20));
                if is_behind {
                    cluster.kill(2);
                }
                cluster.fill(group);
                cluster.run_for(Duration::from_millis(20));
                let is_in_wals =
                    (0..2).all(|server| cluster.find_in_wal(server, *marked).is_some());
                if is_behind && !is_in_wals {
                    cluster.start(2);
                }
                is_in_wals
            });
            cluster.kill_all();
            (0..2).for_each(|server| cluster.damage_wal(server, marked.unwrap()));
            cluster.start_all();
            cluster.run_for(seconds(15));
            assert_eq!(cluster.leader(group), None);
            if is_behind {
                cluster.model.allow_loss(group);
            }
            // The metadata is damaged too if it shares the WAL.
            if cluster.metadata_leader().is_none() {
                cluster.rescue(2);
            }
            cluster.accept_loss(group);
            cluster.converge();
        });
    }
}

#[test]
fn intact_one_of_two_continues_although_the_damaged_one_has_uncommitted_entries() {
    let mut cluster = Cluster::started(0, 2);
    cluster.servers.iter_mut().for_each(|server| server.shard_count = 1);
    cluster.kill_all();
    cluster.start_all();
    let group = cluster.create("S", &durable(2));
    cluster.run_for(seconds(5));
    let leader = cluster.leader(group).unwrap();
    cluster.partition(&[leader]);
    for value in [0, MARKER, 0] {
        cluster.model.next_value = value;
        cluster.write(group);
        cluster.run_for(Duration::from_millis(20));
    }
    cluster.kill_all();
    cluster.network.heal();
    cluster.damage_wal(leader, MARKER + 1);
    cluster.start_all();
    cluster.converge();
    assert_eq!(cluster.assignment(group).data_loss, None);
}

#[test]
#[ignore = "slow"]
fn damaged_metadata_still_shows_later_entries_after_a_restart() {
    let mut cluster = Cluster::started(0, 3);
    cluster.create("S", &durable(3));
    cluster.run_for(seconds(5));
    cluster.kill(2);
    for name in ["MARKER-1", "T", "U"] {
        cluster.try_create(name, &volatile(1)).unwrap();
    }
    cluster.run_for(Duration::from_millis(20));
    cluster.kill_all();
    (0..2).for_each(|server| cluster.damage_wal(server, u64::from_le_bytes(*b"MARKER-1")));
    for _ in 0..2 {
        cluster.kill_all();
        cluster.start_all();
        cluster.run_for(seconds(70));
        assert_eq!(cluster.node(2).health(), Err(Unhealthy::MajorityLost));
    }
    cluster.node_mut(2).rescue().unwrap();
    cluster.model.streams.retain(|_, name| name == "S");
    cluster.wait(|cluster| cluster.node(0).health().map_err(|error| error.to_string()));
}

#[test]
fn rescue_is_refused_while_another_survivor_has_a_later_catalog() {
    let mut cluster = Cluster::started(0, 5);
    cluster.create("S", &durable(5));
    cluster.kill(0);
    let missed = cluster.create("T", &tagged(durable(1), &["n1"]));
    cluster.run_for(seconds(2));
    cluster.kill_all();
    (0..2).for_each(|server| cluster.start(server));
    cluster.run_for(seconds(2));
    assert_eq!(cluster.node_mut(0).rescue(), Err(Error::Behind("n1".into())));
    cluster.node_mut(1).rescue().unwrap();
    cluster.wait(|cluster| cluster.node(0).catalog().get(missed).map(drop).ok_or_else(String::new));
}

#[test]
#[ignore = "slow"]
fn survivor_is_rescued_and_the_old_majority_rejoins_it() {
    for_each_seed(3, |seed| {
        let mut cluster = Cluster::started(seed, 3);
        let group = cluster.create("S", &durable(3));
        cluster.converge();
        assert_eq!(cluster.node_mut(0).rescue(), Err(Error::HasLeader));
        // The survivor misses a stream.
        cluster.kill(0);
        let missed = cluster.create("T", &tagged(durable(1), &["n1"]));
        cluster.model.streams.remove(&missed);
        let lost = [cluster.id(1), cluster.id(2)];
        cluster.kill_all();
        cluster.start(0);
        cluster.run_for(seconds(1));
        cluster.node_mut(0).rescue().unwrap();
        for id in lost {
            cluster.mutate(|node| node.remove_server(id)).unwrap();
        }
        cluster.fill(group);
        cluster.start_all();
        cluster.run_for(seconds(1));
        cluster.converge();
        cluster.run_for(seconds(1));
        assert_eq!(cluster.holders(group), [0, 1, 2]);
        assert_eq!(cluster.stored(1), 3, "the abandoned and the unknown partition are kept");
    });
}

#[test]
#[ignore = "slow"]
fn damaged_replica_rejoins_under_a_new_id() {
    for_each_seed(4, |seed| {
        let mut cluster = Cluster::started(seed, 3);
        cluster.model.next_value = MARKER;
        let group = cluster.create("S", &durable(3));
        cluster.fill(group);
        let before = cluster.assignment(group).replica_on(cluster.id(0)).unwrap().member;
        cluster.kill(2);
        cluster.fill(group);
        cluster.kill_all();
        cluster.damage_wal(0, MARKER + 2);
        [0, 2].into_iter().for_each(|server| cluster.start(server));
        cluster.run_for(seconds(10));
        assert_eq!(cluster.leader(group), None);
        cluster.start(1);
        cluster.converge();
        assert_ne!(cluster.assignment(group).replica_on(cluster.id(0)).unwrap().member, before);
    });
}

#[test]
fn damaged_standalone_server_serves_what_is_left() {
    for_each_seed(4, |seed| {
        let mut cluster = Cluster::new(seed, 1, None);
        cluster.start(0);
        let group = cluster.create("S", &durable(1));
        cluster.run_for(seconds(5));
        cluster.model.next_value = MARKER;
        (0..2).for_each(|_| cluster.fill(group));
        cluster.kill(0);
        cluster.damage_wal(0, MARKER + 2);
        cluster.model.allow_loss(group);
        cluster.start(0);
        cluster.converge();
        cluster.fill(group);
        assert_eq!(cluster.assignment(group).data_loss, Some(DataLoss::Forced));
    });
}

#[test]
fn removed_server_that_is_wiped_during_its_leader_transfer_blocks_no_stream() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(1));
    let source = cluster.holders(group)[0];
    let id = cluster.id(source);
    // It can then neither commit the membership change nor send a snapshot.
    cluster.servers[source].drive.is_stalled = true;
    cluster.mutate(|node| node.remove_server(id)).unwrap();
    cluster.wipe(source);
    cluster.servers[source].drive.is_stalled = false;
    cluster.model.allow_loss(group);
    cluster.start(source);
    cluster.converge();
    assert_eq!(cluster.assignment(group).data_loss, Some(DataLoss::Emptied));
}

#[test]
fn stream_that_restarts_empty_gets_a_replica_on_a_server_that_it_was_leaving() {
    let mut cluster = Cluster::for_transfers(0, 3);
    let group = cluster.create_large("S", &volatile(1));
    let source = cluster.holders(group)[0];
    let id = cluster.id(source);
    cluster.slow_down();
    // One new replica stays and the other leaves, and neither has a copy when the source dies.
    for replicas in [3, 2] {
        cluster.update(group, &volatile(replicas)).unwrap();
    }
    cluster.kill_and_await_offline(source);
    cluster.model.allow_loss(group);
    cluster.mutate(|node| node.remove_server(id)).unwrap();
    cluster.converge();
    assert_eq!(cluster.holders(group), cluster.up());
}
