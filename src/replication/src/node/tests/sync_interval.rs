//! Streams whose voters have crashed with unsynced writes, and whose servers then leave.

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
