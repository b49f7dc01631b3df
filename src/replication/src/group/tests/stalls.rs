//! Disks that the store reports as stalled.

use super::scenarios::{ALL, cluster, commit};
use crate::group::DiskHealth;

#[test]
fn a_write_of_an_unreplicated_group_reveals_a_stall_to_hibernating_leaders() {
    let mut cluster = cluster(0, 4, true, false);
    let alone = cluster.create(&[0], true);
    cluster.converge(alone);
    cluster.run(3000);
    cluster.servers[0].drive.is_stalled = true;
    cluster.write(alone, 10);
    cluster.run(4000);
    assert!((0..4).all(|group| matches!(cluster.serving(group)[..], [1 | 2])));
    let leader = cluster.serving(0)[0];
    let stalled = cluster.groups[0].members[&0].replica;
    let group = super::cluster::id(0);
    assert!(!cluster.process(leader).groups.transfer_leadership(group, Some(stalled)));
    cluster.servers[0].drive.is_stalled = false;
    commit(&mut cluster, 0, 10);
    cluster.converge(0);
}

#[test]
fn disks_that_are_all_slow_enough_to_be_stalled_still_elect_a_leader_and_commit() {
    let mut cluster = cluster(0, 1, true, false);
    ALL.iter().for_each(|server| cluster.servers[*server].health = Some(DiskHealth::Stalled));
    // The leader learns of its own stall first, and begins a transfer that has to time out.
    cluster.run(3000);
    commit(&mut cluster, 0, 10);
    assert_eq!(cluster.serving(0), [0]);
    cluster.crash(0, false);
    cluster.run_until(|cluster| cluster.serving(0).len() == 1);
    commit(&mut cluster, 0, 10);
}
