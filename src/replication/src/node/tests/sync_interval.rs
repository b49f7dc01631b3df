//! Streams whose voters have crashed with unsynced writes, and whose servers then leave.

use ringmesh_storage::Partition;

use super::cluster::Cluster;
use super::{durable, seconds};
use crate::{DataLoss, GroupId, WaitCause};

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

#[test]
fn stream_with_an_unsure_voter_continues_when_the_third_is_removed() {
    let (mut cluster, group) = wait_for_a_third_voter();
    let third = cluster.node(0).catalog().server_named("n2").unwrap().id;
    cluster.mutate(|node| node.remove_server(third)).unwrap();
    cluster.converge();
    assert_eq!(cluster.assignment(group).data_loss, Some(DataLoss::Forced));
}

#[test]
fn stream_with_an_unsure_voter_and_a_new_disk_waits_for_the_operator() {
    let (mut cluster, group) = wait_for_a_third_voter();
    cluster.wipe(2);
    cluster.start(2);
    cluster.accept_loss(group);
    cluster.converge();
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
