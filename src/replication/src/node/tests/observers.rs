//! Leaf nodes that extend the cluster of their hub.

use std::ops::Range;

use super::cluster::Cluster;
use super::{durable, seconds, tagged};
use crate::sim::for_each_seed;
use crate::{Error, Spec, Unhealthy};

/// Adds a cluster with full routes. All but `hub` are leaf nodes.
fn add(cluster: &mut Cluster, name: &str, count: usize) -> Range<usize> {
    let servers = cluster.servers.len()..cluster.servers.len() + count;
    for _ in 0..count {
        let server = cluster.add(Some(&Vec::from_iter(servers.clone())));
        cluster.servers[server].profile.cluster = name.into();
        cluster.servers[server].is_leaf = name != "hub";
    }
    servers
}

/// A hub and a leaf cluster, which are not started yet.
fn extended(seed: u64, hubs: usize, leaves: usize) -> (Cluster, Range<usize>, Range<usize>) {
    let mut cluster = Cluster::new(seed, 0, None);
    let hubs = add(&mut cluster, "hub", hubs);
    let leaves = add(&mut cluster, "edge", leaves);
    (cluster, hubs, leaves)
}

fn at_edge(replicas: usize) -> Spec {
    Spec { cluster: Some("edge".into()), ..durable(replicas) }
}

#[track_caller]
fn assert_voters(cluster: &Cluster, expected: Range<usize>) {
    let servers = cluster.node(cluster.metadata_leader().unwrap()).servers();
    let mut voters: Vec<_> =
        servers.iter().filter(|server| server.voter).map(|server| server.server.id).collect();
    let mut expected: Vec<_> = expected.map(|server| cluster.id(server)).collect();
    [&mut voters, &mut expected].into_iter().for_each(|ids| ids.sort());
    assert_eq!(voters, expected);
}

/// Lets the servers form a cluster of their own, as before they became leaf nodes.
fn start_independent(cluster: &mut Cluster, servers: Range<usize>) {
    servers.clone().for_each(|server| cluster.servers[server].is_leaf = false);
    servers.for_each(|server| cluster.start(server));
    cluster.converge();
}

fn restart_as_leaves(cluster: &mut Cluster, servers: Range<usize>) {
    cluster.kill_all();
    servers.clone().for_each(|server| cluster.servers[server].is_leaf = true);
    servers.for_each(|server| cluster.start(server));
}

#[test]
#[ignore = "slow"]
fn observers_take_replicas_but_neither_found_nor_vote() {
    for_each_seed(2, |seed| {
        let (mut cluster, hubs, leaves) = extended(seed, 3, 3);
        add(&mut cluster, "lone", 1);
        (3..7).for_each(|server| cluster.start(server));
        cluster.run_for(seconds(5));
        assert!((3..7).all(|server| cluster.node(server).cluster_id().is_none()));
        cluster.start_all();
        cluster.converge();
        let group = cluster.create("S", &at_edge(3));
        assert_eq!(cluster.holders(group), Vec::from_iter(leaves.clone()));
        assert_voters(&cluster, hubs.clone());

        // An absent voter is not replaced by an observer.
        cluster.kill(0);
        cluster.run_for(seconds(12));
        let servers = cluster.node(cluster.metadata_leader().unwrap()).servers();
        assert!(servers.iter().all(|server| server.voter != server.server.is_observer));
        cluster.kill_all();
        leaves.clone().for_each(|server| cluster.start(server));
        cluster.fill(group);
        cluster.run_for(seconds(15));
        assert_eq!(cluster.metadata_leader(), None);
        assert!(matches!(cluster.node_mut(3).rescue(), Err(Error::Invalid(_))));
        cluster.start_all();
        cluster.converge();
        assert_voters(&cluster, hubs);
    });
}

#[test]
#[ignore = "slow"]
fn wiped_hub_is_neither_adopted_nor_blocked_by_its_observers() {
    for_each_seed(4, |seed| {
        let (mut cluster, hubs, leaves) = extended(seed, 2, 3);
        cluster.start_all();
        cluster.converge();
        let group = cluster.create("S", &at_edge(3));
        let old = cluster.node(2).cluster_id();
        hubs.clone().for_each(|server| cluster.wipe(server));
        cluster.start_all();
        let request = super::cluster::request("T", &durable(1));
        cluster
            .mutate(|node| node.create(request.clone()).map(|(_, change_id)| change_id))
            .unwrap();
        cluster.run_for(seconds(5));
        assert!(hubs.clone().all(|server| cluster.node(server).health().is_ok()));
        assert_ne!(cluster.node(0).cluster_id(), old);
        assert_eq!(cluster.node(0).catalog().servers().count(), 2);
        assert!(leaves.clone().all(|leaf| cluster.node(leaf).cluster_id() == old));
        assert!(leaves.clone().all(|leaf| cluster.node(leaf).health().is_err()));

        // The leaf cluster can continue on its own.
        cluster.kill_all();
        leaves.clone().for_each(|server| cluster.servers[server].is_leaf = false);
        leaves.clone().for_each(|server| cluster.start(server));
        cluster.run_for(seconds(3));
        assert!(leaves.clone().any(|server| cluster.node_mut(server).rescue().is_ok()));
        cluster.converge();
        assert_voters(&cluster, leaves);
        cluster.fill(group);
    });
}

#[test]
fn observers_of_an_unused_cluster_follow_a_wiped_hub() {
    let (mut cluster, hubs, _) = extended(0, 2, 2);
    cluster.start_all();
    cluster.converge();
    hubs.for_each(|server| cluster.wipe(server));
    cluster.start_all();
    cluster.converge();
    cluster.create("S", &at_edge(2));
}

#[test]
#[ignore = "slow"]
fn hub_recovers_from_a_wiped_majority_whatever_its_observers_have() {
    for_each_seed(2, |seed| {
        for count in [2, 3] {
            let (mut cluster, hubs, leaves) = extended(seed, count, 3);
            cluster.start_all();
            cluster.converge();
            let group = cluster.create("S", &at_edge(3));
            cluster.converge();
            cluster.run_for(seconds(1));
            cluster.kill(leaves.start);
            (1..count).for_each(|server| cluster.wipe(server));
            (1..count).for_each(|server| cluster.start(server));
            // One of two has every committed entry, and needs no operator.
            if count > 2 {
                cluster.rescue(0);
            }
            cluster.converge();
            cluster.start_all();
            cluster.converge();
            assert_voters(&cluster, hubs);
            cluster.fill(group);
        }
    });
}

#[test]
fn observer_does_not_pass_for_an_offline_voter_of_the_same_name() {
    let (mut cluster, hubs, leaves) = extended(0, 2, 1);
    cluster.servers[leaves.start].profile.name = "n1".into();
    hubs.for_each(|server| cluster.start(server));
    cluster.create("S", &durable(2));
    cluster.converge();
    cluster.kill(1);
    cluster.start(leaves.start);
    cluster.run_for(seconds(15));
    assert_eq!(cluster.node(0).health(), Err(Unhealthy::NoMetadataLeader));
}

#[test]
fn observers_do_not_count_towards_the_quorum_after_a_removal() {
    let (mut cluster, hubs, _) = extended(0, 3, 3);
    cluster.start_all();
    cluster.converge();
    let leader = cluster.metadata_leader().unwrap();
    let others: Vec<_> = hubs.filter(|server| *server != leader).collect();
    cluster.kill(others[0]);
    let removed = cluster.id(others[1]);
    assert_eq!(cluster.mutate(|node| node.remove_server(removed)), Err(Error::NoQuorum));
}

#[test]
#[ignore = "slow"]
fn leaf_cluster_with_streams_keeps_its_catalog_and_its_wiped_member() {
    for_each_seed(4, |seed| {
        let (mut cluster, hubs, leaves) = extended(seed, 2, 3);
        start_independent(&mut cluster, leaves.clone());
        let group = cluster.create("S", &durable(3));
        cluster.converge();
        restart_as_leaves(&mut cluster, leaves.clone());
        cluster.converge();
        cluster.kill_all();
        cluster.wipe(2);
        (0..3).for_each(|server| cluster.start(server));
        cluster.run_for(seconds(5));
        cluster.start_all();
        cluster.run_for(seconds(5));
        assert!(leaves.clone().all(|server| !cluster.node(server).is_observer()));
        assert_eq!(cluster.node(0).catalog().servers().count(), 2);
        hubs.for_each(|server| cluster.kill(server));
        cluster.converge();
        assert_voters(&cluster, leaves.clone());
        assert_eq!(cluster.holders(group), Vec::from_iter(leaves));
    });
}

#[test]
fn leaf_cluster_without_streams_yields_to_its_hub() {
    for_each_seed(4, |seed| {
        let (mut cluster, hubs, leaves) = extended(seed, 2, 3);
        start_independent(&mut cluster, leaves.clone());
        restart_as_leaves(&mut cluster, leaves.clone());
        cluster.start_all();
        cluster.wait(|cluster| {
            let has_yielded = leaves.clone().all(|server| cluster.node(server).is_observer());
            has_yielded.then_some(()).ok_or_else(|| "not all are observers".into())
        });
        cluster.converge();
        assert_voters(&cluster, hubs);
        cluster.create("S", &at_edge(3));
    });
}

#[test]
fn stream_that_does_not_fit_the_hub_is_not_placed_on_observers() {
    let (mut cluster, ..) = extended(0, 2, 3);
    cluster.start_all();
    cluster.converge();
    for spec in [durable(3), tagged(durable(3), &["!slow"])] {
        assert!(matches!(cluster.try_create("S", &spec), Err(Error::Placement(_))));
    }
    cluster.create("S", &at_edge(3));
}
