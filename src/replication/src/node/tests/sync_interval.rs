//! Streams whose voters have crashed with unsynced writes, and whose servers then leave.

use std::time::Duration;

use ringmesh_storage::Partition;

use super::cluster::{Cluster, host};
use super::{durable, seconds};
use crate::sim::for_each_seed;
use crate::{DataLoss, GroupId, Standing, WaitCause};

impl Cluster {
    /// Like [`for_transfers`](Self::for_transfers), with a sync interval.
    pub(super) fn with_sync_interval(seed: u64, count: usize) -> Self {
        let mut cluster = Self::new(seed, count, Some(&Vec::from_iter(0..count)));
        for server in 0..count {
            cluster.configure_transfers(server);
            cluster.servers[server].sync_interval = Some(seconds(60));
        }
        cluster.start_all();
        cluster.converge();
        cluster
    }
}

/// Servers 1 and 2 crash together, and only server 1 returns.
fn wait_for_a_third_voter() -> (Cluster, GroupId) {
    let mut cluster = Cluster::with_sync_interval(0, 3);
    let group = cluster.create("S", &durable(3));
    cluster.converge();
    (1..3).for_each(|server| cluster.kill(server));
    cluster.start(1);
    cluster.run_for(seconds(8));
    assert_eq!(cluster.leader(group), None);
    let wait = cluster.node(1).wait(group).unwrap();
    assert_eq!((wait.cause, wait.servers), (WaitCause::Absent, vec!["n2".into()]));
    (cluster, group)
}

#[test]
fn stream_with_an_unsure_voter_continues_when_the_third_returns() {
    let (mut cluster, group) = wait_for_a_third_voter();
    cluster.start(2);
    cluster.converge();
    assert_eq!(cluster.assignment(group).epoch, 0);
}

/// Checks that the group has continued without a new epoch or a copy, and has kept the replica of
/// server 2.
#[track_caller]
fn expect_election(cluster: &mut Cluster, group: GroupId) {
    cluster.converge();
    cluster.fill(group);
    let assignment = cluster.assignment(group);
    assert_eq!((assignment.epoch, assignment.data_loss), (0, Some(DataLoss::Forced)));
    let kept: Vec<_> =
        assignment.abandoned.iter().map(|record| (&*record.server, record.standing)).collect();
    assert_eq!(kept, [("n2", Standing::GivenUp)]);
    assert_eq!([0, 1].map(|server| cluster.stored(server)), [1, 1]);
}

#[test]
fn stream_with_an_unsure_voter_continues_when_the_third_is_removed() {
    let (mut cluster, group) = wait_for_a_third_voter();
    let third = cluster.node(0).catalog().server_named("n2").unwrap().id;
    cluster.mutate(|node| node.remove_server(third)).unwrap();
    expect_election(&mut cluster, group);
}

#[test]
fn stream_with_an_unsure_voter_and_a_new_disk_waits_for_the_operator() {
    let (mut cluster, group) = wait_for_a_third_voter();
    cluster.wipe(2);
    cluster.start(2);
    cluster.accept_loss(group);
    expect_election(&mut cluster, group);
}

/// The leader commits writes that one follower misses and the other forgets. It is then cut off
/// while clients go on writing to it, is removed, and returns after `absence`. Returns its server
/// too.
fn give_up_leader_that_is_cut_off(seed: u64, absence: Duration) -> (Cluster, GroupId, usize) {
    let mut cluster = Cluster::with_sync_interval(seed, 3);
    let group = cluster.create("S", &durable(3));
    cluster.converge();
    let [leader, lagging, forgetful] = cluster.cast(group);
    let id = cluster.id(leader);
    cluster.network.cut(host(leader), host(lagging));
    for _ in 0..100 {
        cluster.write(group);
        cluster.run_for(Duration::from_millis(3));
    }
    cluster.run_for(Duration::from_millis(20));
    // Each write has an entry of its own, so this turns a log index into a sequence.
    let offset = cluster.status(leader, group).unwrap().commit
        - cluster.copy(leader, group).unwrap().committed_seq();
    cluster.partition(&[leader]);
    cluster.servers[forgetful].crash(true);
    cluster.start(forgetful);
    for _ in 0..8 {
        cluster.write(group);
        cluster.run_for(seconds(1));
    }
    assert_eq!(cluster.leader(group), None);
    let last_index = |server| cluster.status(server, group).unwrap().last_index;
    let last_kept = last_index(lagging).max(last_index(forgetful)) - offset;

    cluster.model.allow_loss(group);
    cluster.mutate(|node| node.remove_server(id)).unwrap();
    cluster.run_for(absence);
    cluster.network.heal();
    cluster.restart(leader);
    cluster.converge();
    assert_eq!(cluster.assignment(group).epoch, 0);
    let last_seq = cluster.copy(lagging, group).unwrap().committed_seq();
    assert!(last_seq >= last_kept, "the stream ends at {last_seq}, but a survivor had {last_kept}");
    (cluster, group, leader)
}

#[test]
fn given_up_voter_keeps_the_writes_that_the_stream_has_lost() {
    // A simulated power failure keeps a random part of the unsynced writes, and sometimes all.
    let mut runs = (0..8).map(|seed| give_up_leader_that_is_cut_off(seed, seconds(3)));
    let (mut cluster, _, leader) = runs
        .find(|(cluster, group, leader)| {
            cluster.copy(*leader, *group).unwrap().committed_seq() < 100
        })
        .expect("the disks have kept everything");
    let kept = cluster.list(leader).into_iter().find_map(|item| item.totals);
    assert!(kept.is_some_and(|kept| kept.last_seq >= 100), "the only copy of a write is deleted");
}

#[test]
#[ignore = "slow"]
fn given_up_voter_may_return_before_during_or_after_the_election() {
    for_each_seed(4, |seed| {
        let absence = seconds(2).mul_f64(fastrand::Rng::with_seed(seed).f64());
        let (mut cluster, group, _) = give_up_leader_that_is_cut_off(seed, absence);
        cluster.fill(group);
        cluster.converge();
        cluster.compare(&cluster.up(), group);
    });
}

/// A crashed replica is receiving a snapshot, and so is still unsure. Returns the leader and the
/// other follower too.
fn transfer_to_an_unsure_voter() -> (Cluster, GroupId, [usize; 2]) {
    let mut cluster = Cluster::with_sync_interval(0, 3);
    let group = cluster.create_large("S", &durable(3));
    let [_, _, unsure] = cluster.cast(group);
    cluster.kill(unsure);
    for _ in 0..100 {
        (0..40).for_each(|_| cluster.write(group));
        cluster.run_for(seconds(1) / 20);
    }
    cluster.run_for(seconds(70));
    cluster.slow_down();
    cluster.start(unsure);
    cluster.wait(|cluster| {
        let is_partial = cluster.copy(unsure, group).is_some_and(Partition::has_partial_snapshot);
        is_partial.then_some(()).ok_or_else(|| "no transfer".into())
    });
    assert!(cluster.status(unsure, group).unwrap().unsure);
    let leader = cluster.leader(group).unwrap();
    (cluster, group, [leader, 3 - leader - unsure])
}

#[test]
#[ignore = "slow"]
fn stream_continues_when_the_sender_to_an_unsure_voter_is_removed() {
    let (mut cluster, _, [leader, _]) = transfer_to_an_unsure_voter();
    let id = cluster.id(leader);
    cluster.kill(leader);
    cluster.run_for(seconds(3));
    cluster.network.bytes_per_second = 1 << 30;
    cluster.mutate(|node| node.remove_server(id)).unwrap();
    cluster.converge();
}

#[test]
#[ignore = "slow"]
fn stream_whose_unsure_voter_is_catching_up_needs_no_new_epoch() {
    let (mut cluster, group, [_, follower]) = transfer_to_an_unsure_voter();
    cluster.wipe(follower);
    cluster.start(follower);
    cluster.run_for(seconds(1));
    cluster.network.bytes_per_second = 1 << 30;
    cluster.converge();
    assert_eq!(cluster.assignment(group).epoch, 0);
}
