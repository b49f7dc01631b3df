//! Reads on followers. The cluster checks each confirmation against the model.

use super::cluster::{Cluster, node};
use super::scenarios::{cluster, commit};

/// Returns how long the read took, in milliseconds.
fn read(cluster: &mut Cluster, server: usize) -> u128 {
    let before = cluster.confirmed_reads;
    cluster.follower_read(server, 0);
    cluster.run_until(|cluster| cluster.confirmed_reads > before)
}

#[test]
fn a_follower_reads_the_last_write_without_waiting_for_a_heartbeat() {
    for size in [2, 3, 5] {
        let mut cluster = Cluster::new(0, size, false);
        cluster.create(&Vec::from_iter(0..size), true);
        cluster.converge(0);
        for server in (1..size).cycle().take(20) {
            commit(&mut cluster, 0, 10);
            assert!(read(&mut cluster, server) < 20);
        }
    }
}

#[test]
fn a_read_does_not_wake_a_group_of_three() {
    let mut cluster = cluster(0, 1, true, false);
    cluster.run(3000);
    read(&mut cluster, 1);
    assert!((0..3).all(|server| cluster.status(server, 0).unwrap().hibernating));
}

#[test]
fn a_read_survives_an_election() {
    let mut cluster = cluster(0, 1, true, false);
    commit(&mut cluster, 0, 10);
    cluster.run(3000);
    cluster.isolate(0);
    (1..3).for_each(|server| cluster.follower_read(server, 0));
    cluster.run_until(|cluster| cluster.confirmed_reads == 1);
}

#[test]
fn a_deposed_leader_confirms_no_read_of_its_last_follower() {
    let mut cluster = Cluster::new(0, 5, false);
    cluster.create(&[0, 1, 2, 3, 4], true);
    cluster.converge(0);
    for (minority, majority) in (0..2).flat_map(|one| (2..5).map(move |other| (one, other))) {
        cluster.network.cut(node(minority), node(majority));
        cluster.network.cut(node(majority), node(minority));
    }
    cluster.run_until(|cluster| cluster.serving(0).len() == 2);
    commit(&mut cluster, 0, 10);
    cluster.follower_read(1, 0);
    cluster.run(5000);
    assert_eq!(cluster.confirmed_reads, 0);
    cluster.network.heal();
    cluster.run_until(|cluster| cluster.confirmed_reads == 1);
}
