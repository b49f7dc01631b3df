//! Stores with a sync interval, which only groups with one member may use.

use std::time::Duration;

use super::cluster::{Cluster, id};
use super::scenarios::{ALL, commit};
use crate::sim::for_each_seed;

fn cluster(seed: u64, members: &[usize]) -> Cluster {
    let mut cluster = Cluster::new(seed, 3, false);
    for server in ALL {
        cluster.crash(server, false);
        cluster.servers[server].sync_interval = Some(Duration::from_secs(60));
        cluster.boot(server);
    }
    cluster.create(members, true);
    cluster.converge(0);
    cluster
}

/// Whether an entry was acknowledged before its fsync.
fn commits_unsynced(cluster: &mut Cluster) -> bool {
    (0..5).fold(false, |is_unsynced, _| {
        commit(cluster, 0, 10);
        let partition = cluster.partition(0, 0);
        is_unsynced || partition.durable_mark() < partition.persisted_mark()
    })
}

#[test]
fn only_an_unwatched_group_with_one_member_commits_before_the_fsync() {
    assert!(!commits_unsynced(&mut cluster(0, &ALL)));
    let mut cluster = cluster(0, &[0]);
    assert!(commits_unsynced(&mut cluster));
    cluster.crash(0, false);
    cluster.boot(0);
    cluster.converge(0);
    cluster.process(0).groups.watch(id(0));
    assert!(!commits_unsynced(&mut cluster));
}

#[test]
#[ignore = "slow"]
fn a_new_member_never_has_an_entry_that_the_leader_can_lose() {
    for_each_seed(8, |seed| {
        let mut cluster = cluster(seed, &[0]);
        commit(&mut cluster, 0, 10);
        // A move to another server keeps the target at one voter.
        cluster.assign(0, if seed % 2 == 0 { &ALL } else { &[1] }, &[]);
        for _ in 0..100 {
            cluster.write(0, 10);
            cluster.run(1);
            let Some(status) = cluster.status(0, 0) else { break };
            let partition = cluster.partition(0, 0);
            let is_shared = status.members.len() > 1;
            assert!(!is_shared || partition.persisted_mark() == partition.durable_mark());
        }
        cluster.converge(0);
    });
}
