//! Corrupt messages, and their repair from other replicas.

use std::collections::BTreeSet;

use super::cluster::{Cluster, id, node};
use super::model::body;
use super::scenarios::{ALL, cluster, commit, count};
use crate::group::{DiskHealth, Event};

/// Flips a bit in each segment of one replica.
pub(super) fn damage_segments(cluster: &Cluster, server: usize, group: usize) {
    let disk = &cluster.servers[server].drive.disk;
    let id = cluster.groups[group].members[&server].partition;
    for (path, bytes) in disk.files() {
        let name = path.file_name().unwrap().to_str().unwrap();
        let owner = name.split_once('-').and_then(|(id, _)| u64::from_str_radix(id, 16).ok());
        if owner == Some(id) && name.ends_with(".seg") && bytes > 600 {
            disk.damage(&path, 600);
        }
    }
}

/// Reads everything until no replica finds new damage.
pub(super) fn repair(cluster: &mut Cluster, group: usize) {
    for _ in 0..30 {
        cluster.converge(group);
        cluster.run(10);
    }
}

#[test]
#[ignore = "slow"]
fn lost_ranges_are_repaired_unless_every_replica_lost_them() {
    for damaged in [&[0][..], &[1], &[0, 1], &ALL] {
        let mut cluster = cluster(0, 1, true, true);
        (0..20).for_each(|_| _ = commit(&mut cluster, 0, 1000));
        cluster.run(5000);
        for server in damaged {
            cluster.crash(*server, false);
            damage_segments(&cluster, *server, 0);
            cluster.boot(*server);
        }
        repair(&mut cluster, 0);
        let is_lost = damaged.len() == 3;
        assert_eq!(count(&cluster, |event| matches!(event, Event::DataLost(_))) > 0, is_lost);
        for server in ALL {
            assert_eq!(
                cluster.groups[0].model.check_messages(cluster.partition(server, 0)),
                !is_lost
            );
        }
    }
}

/// A group whose leader, server 0, has corrupt messages that it has neither cached nor noticed.
fn cluster_with_damage() -> Cluster {
    let mut cluster = cluster(0, 1, true, true);
    (0..20).for_each(|_| _ = commit(&mut cluster, 0, 4000));
    cluster.run(5000);
    damage_segments(&cluster, 0, 0);
    cluster
}

/// Reads all messages of group 0 on server 0. Returns whether they are intact.
fn is_intact(cluster: &Cluster) -> bool {
    cluster.groups[0].model.check_messages(cluster.partition(0, 0))
}

/// Reads one message of group 0 on a server, which notices if that message is corrupt.
fn can_read(cluster: &Cluster, server: usize, seq: u64) -> bool {
    ringmesh_storage::blocking(|| cluster.partition(server, 0).read_body(seq, &mut Vec::new()))
}

#[test]
fn a_repair_does_not_wait_for_a_replica_that_gets_no_entries() {
    for full in [1, 2] {
        let mut cluster = cluster_with_damage();
        cluster.servers[full].health = Some(DiskHealth::Full);
        cluster.run(1000);
        commit(&mut cluster, 0, 10);
        assert!(!is_intact(&cluster));
        while !is_intact(&cluster) {
            cluster.process(0);
            cluster.run(10);
            cluster.run_until(|cluster| cluster.partition(0, 0).lost().is_empty());
        }
        cluster.run_until(|cluster| cluster.serving(0) == [0]);
    }
}

#[test]
fn a_change_that_follows_the_discovery_of_corruption_does_not_commit() {
    let mut cluster = cluster_with_damage();
    assert!(!is_intact(&cluster));
    cluster.write(0, 10);
    // As in a turn in which the host has made a blocking read.
    cluster.servers[0].propose(cluster.now);
    cluster.run(2000);
    assert!(ALL.iter().all(|server| cluster.partition(*server, 0).totals().last_seq == 20));
    assert!(can_read(&cluster, 0, 1), "the rollback has not forgotten the corruption");
}

#[test]
fn a_scale_down_waits_for_the_repair_of_the_leader() {
    let mut cluster = cluster_with_damage();
    cluster.network.bytes_per_second = 20_000;
    let lost: Vec<u64> = (1..=20).filter(|seq| !can_read(&cluster, 0, *seq)).collect();
    assert!(!lost.is_empty());
    cluster.assign(0, &[0], &[]);
    cluster.run_until(|cluster| cluster.groups[0].is_stable);
    assert_eq!(cluster.partition(0, 0).lost(), []);
    cluster.crash(0, true);
    cluster.boot(0);
    assert!(lost.iter().all(|seq| can_read(&cluster, 0, *seq)), "the repair is durable");
}

#[test]
fn a_leader_removes_no_member_before_its_repair_is_durable() {
    let mut cluster = cluster_with_damage();
    // Removing learners takes only one entry, which would be ahead of the checkpoint.
    cluster.assign(0, &[0], &[1, 2]);
    cluster.run_until(|cluster| cluster.groups[0].is_stable);
    assert!(!is_intact(&cluster));
    let last_index = cluster.partition(0, 0).last_index();
    cluster.assign(0, &[0], &[]);
    cluster.run_until(|cluster| cluster.partition(0, 0).last_index() > last_index);
    assert!(can_read(&cluster, 0, 1) && cluster.partition(0, 0).is_repair_durable());
}

#[test]
fn repaired_messages_do_not_wait_for_the_periodic_checkpoint() {
    for is_interrupted in [false, true] {
        let mut cluster = cluster_with_damage();
        let readable =
            |cluster: &Cluster| (1..=20).filter(|seq| can_read(cluster, 0, *seq)).count();
        let before = readable(&cluster);
        cluster.network.bytes_per_second = 1_000_000;
        cluster.process(0);
        let awaited = if is_interrupted { before + 1 } else { 20 };
        cluster.run_until(|cluster| readable(cluster) >= awaited);
        cluster.isolate(0);
        for peer in [1, 2] {
            cluster.crash(peer, true);
            cluster.disconnect(peer);
        }
        cluster.run(300);
        let repaired = readable(&cluster);
        assert_eq!(repaired < 20, is_interrupted);
        cluster.crash(0, true);
        cluster.boot(0);
        assert_eq!(readable(&cluster), repaired);
    }
}

#[test]
fn a_repair_does_not_wait_for_the_snapshots_of_other_groups() {
    let mut cluster = Cluster::new(0, 3, true);
    cluster.create(&[0, 1], true);
    cluster.converge(0);
    (0..20).for_each(|_| _ = commit(&mut cluster, 0, 4000));
    for _ in 0..2 {
        let group = cluster.create(&[1], true);
        cluster.converge(group);
        (0..20).for_each(|_| _ = commit(&mut cluster, group, 100_000));
    }
    cluster.run(5000);
    cluster.network.bytes_per_second = 100_000;
    [1, 2].into_iter().for_each(|group| cluster.assign(group, &[1, 2], &[]));
    cluster.run(2000);
    damage_segments(&cluster, 0, 0);
    assert!(!is_intact(&cluster));
    cluster.process(0);
    assert!(cluster.run_until(|cluster| cluster.partition(0, 0).lost().is_empty()) < 2000);
    assert!([1, 2].into_iter().all(|group| cluster.partition(2, group).has_partial_snapshot()));
}

#[test]
fn a_peer_that_lacked_a_range_is_tried_again() {
    let mut cluster = cluster_with_damage();
    damage_segments(&cluster, 1, 0);
    cluster.crash(2, false);
    for server in [0, 1] {
        cluster.groups[0].model.check_messages(cluster.partition(server, 0));
        cluster.process(server);
    }
    cluster.run(2000);
    assert_eq!(cluster.partition(0, 0).lost(), cluster.partition(1, 0).lost());
    cluster.network.cut(node(0), node(2));
    cluster.network.cut(node(2), node(0));
    cluster.boot(2);
    cluster.run_until(|cluster| cluster.partition(0, 0).lost().is_empty());
}

/// A group in which server 2 has begun a repair from server 1, and is now isolated. The repair has
/// reported message 1 as absent, but server 2 lacks the entry that has removed it.
fn cluster_with_an_interrupted_repair() -> Cluster {
    let mut cluster = cluster(0, 1, true, true);
    (0..20).for_each(|_| _ = commit(&mut cluster, 0, 4000));
    cluster.run(5000);
    cluster.network.cut(node(0), node(2));
    (0..10).for_each(|_| _ = commit(&mut cluster, 0, 10));
    cluster.run(1000);
    cluster.network.bytes_per_second = 20_000;
    damage_segments(&cluster, 2, 0);
    (1..=20).for_each(|seq| _ = can_read(&cluster, 2, seq));
    let first_lost = |cluster: &Cluster| cluster.partition(2, 0).lost()[0].first;
    assert_eq!(first_lost(&cluster), 1);
    cluster.process(2);
    cluster.run_until(|cluster| first_lost(cluster) > 1);
    cluster.isolate(2);
    cluster.run(5000);
    cluster.crash(2, true);
    cluster.boot(2);
    cluster.run(1000);
    assert!(first_lost(&cluster) > 1, "a checkpoint has kept what the repair brought");
    cluster
}

#[test]
fn an_interrupted_repair_leaves_a_replica_inconsistent_until_it_catches_up() {
    let mut cluster = cluster_with_an_interrupted_repair();
    assert!(!cluster.partition(2, 0).is_consistent());
    cluster.network.heal();
    cluster.converge(0);
    assert!(cluster.partition(2, 0).is_consistent());
}

#[test]
fn a_forced_survivor_does_not_wait_for_the_entries_whose_removals_a_repair_has_brought() {
    let mut cluster = cluster_with_an_interrupted_repair();
    let is_current = |cluster: &Cluster| cluster.status(2, 0).unwrap().current;
    let replica = cluster.groups[0].members[&2].replica;
    cluster.process(2).groups.force(id(0), replica, 1);
    cluster.run_until(is_current);
    cluster.crash(2, true);
    cluster.boot(2);
    cluster.run_until(is_current);
}

/// A group whose leader, server 0, has lost a range in which server 1 has missed removals. Server 1
/// needs a snapshot, and server 2, which is intact, is down.
fn cluster_with_damage_and_a_stale_replica() -> Cluster {
    let mut cluster = cluster(0, 1, true, true);
    (0..24).for_each(|_| _ = commit(&mut cluster, 0, 200));
    cluster.run(5000);
    cluster.crash(1, false);
    (0..9).for_each(|_| _ = commit(&mut cluster, 0, 200));
    cluster.messages_max = usize::MAX;
    (0..200).for_each(|_| _ = commit(&mut cluster, 0, 4000));
    cluster.run(5000);
    let disk = &cluster.servers[0].drive.disk;
    let (path, bytes) = (disk.files().into_iter())
        .find(|(path, _)| path.extension() == Some("seg".as_ref()))
        .unwrap();
    (0..usize::try_from(bytes).unwrap()).step_by(16).for_each(|at| disk.damage(&path, at));
    cluster.crash(0, false);
    cluster.crash(2, false);
    cluster.boot(0);
    assert!(!is_intact(&cluster));
    cluster.boot(1);
    cluster.run(60_000);
    cluster
}

#[test]
#[ignore = "slow"]
fn a_stale_replica_does_not_bring_removed_messages_back() {
    let mut cluster = cluster_with_damage_and_a_stale_replica();
    cluster.boot(2);
    repair(&mut cluster, 0);
    for server in ALL {
        assert!(cluster.groups[0].model.check_messages(cluster.partition(server, 0)));
    }
}

#[test]
#[ignore = "slow"]
fn a_stale_replica_is_the_last_resort_of_a_repair() {
    let mut cluster = cluster_with_damage_and_a_stale_replica();
    assert!(cluster.serving(0).is_empty());
    cluster.assign(0, &[0, 1], &[]);
    cluster.run_until(|cluster| cluster.serving(0).len() == 1 && cluster.groups[0].is_stable);
    cluster.run(1000);
    assert_eq!(cluster.partition(0, 0).totals(), cluster.partition(1, 0).totals());
    assert!(cluster.partition(0, 0).totals().messages >= 224);
}

#[test]
#[ignore = "slow"]
fn a_repair_from_the_only_intact_replica_keeps_the_removals_that_it_has_missed() {
    let mut cluster = cluster(0, 1, true, true);
    (0..24).for_each(|_| _ = commit(&mut cluster, 0, 200));
    cluster.run(5000);
    cluster.crash(1, false);
    (0..9).for_each(|_| _ = commit(&mut cluster, 0, 200));
    cluster.messages_max = usize::MAX;
    (0..200).for_each(|_| _ = commit(&mut cluster, 0, 4000));
    cluster.run(5000);
    // Both current replicas lose every batch of the messages that server 1 has.
    let bodies: BTreeSet<_> = (0..24).map(|id| body(id, 200)).collect();
    for server in [0, 2] {
        cluster.crash(server, false);
        let disk = &cluster.servers[server].drive.disk;
        let files = disk.files().into_iter();
        for (path, _) in files.filter(|(path, _)| path.extension() == Some("seg".as_ref())) {
            let content = disk.content(&path);
            let found = content.windows(200).enumerate().filter(|(_, at)| bodies.contains(*at));
            found.for_each(|(at, _)| disk.damage(&path, at));
        }
        cluster.boot(server);
    }
    cluster.run(2000);
    for server in [0, 2] {
        let partition = cluster.partition(server, 0);
        for seq in 1..=24 {
            ringmesh_storage::blocking(|| partition.read_body(seq, &mut Vec::new()));
        }
        assert!(!partition.lost().is_empty());
        cluster.process(server);
    }
    cluster.boot(1);
    cluster.run(60_000);
    repair(&mut cluster, 0);
    for server in ALL {
        assert!(cluster.groups[0].model.check_messages(cluster.partition(server, 0)));
    }
}

/// Two replicas with 2,200 messages. Every other one up to `last[server]` is corrupt and found so.
fn cluster_with_many_lost_ranges(last: [usize; 2]) -> Cluster {
    let mut cluster = Cluster::new(0, 2, true);
    cluster.create(&[0, 1], true);
    cluster.converge(0);
    cluster.messages_max = usize::MAX;
    (0..2200).for_each(|_| _ = commit(&mut cluster, 0, 1000));
    cluster.run(5000);
    for (server, last) in last.into_iter().enumerate() {
        let disk = &cluster.servers[server].drive.disk;
        let mut bodies: BTreeSet<_> = (0..last).step_by(2).map(|id| body(id, 8)).collect();
        let files = disk.files().into_iter();
        for (path, _) in files.filter(|(path, _)| path.extension() == Some("seg".as_ref())) {
            let content = disk.content(&path);
            let found = content.windows(8).enumerate().filter(|(_, word)| bodies.remove(*word));
            found.for_each(|(at, _)| disk.damage(&path, at));
        }
        let partition = cluster.partition(server, 0);
        for seq in 1..=2200 {
            ringmesh_storage::blocking(|| partition.read_body(seq, &mut Vec::new()));
        }
        assert_eq!(partition.lost().len(), last / 2);
        cluster.process(server);
    }
    cluster.run(10);
    cluster.converge(0);
    cluster
}

#[test]
#[ignore = "slow"]
fn a_repair_covers_more_ranges_than_one_request_names() {
    let cluster = cluster_with_many_lost_ranges([2200, 0]);
    assert_eq!(count(&cluster, |event| matches!(event, Event::DataLost(_))), 0);
    assert!(is_intact(&cluster));
}

#[test]
#[ignore = "slow"]
fn ranges_that_no_peer_has_do_not_hide_later_ones() {
    let cluster = cluster_with_many_lost_ranges([2200, 2100]);
    assert_eq!(cluster.partition(0, 0).lost().len(), 1050);
}

#[test]
#[ignore = "slow"]
fn a_loss_that_exactly_fills_a_request_is_accepted() {
    let cluster = cluster_with_many_lost_ranges([2048, 2048]);
    assert_eq!(cluster.partition(0, 0).lost().len(), 1024);
}
