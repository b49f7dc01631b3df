//! How clusters form, and what must never start a second history.

use std::time::Duration;

use bytes::Bytes;

use super::cluster::Cluster;
use super::{durable, seconds};
use crate::protocol::{self, Envelope, Heartbeat, Kind};
use crate::sim::for_each_seed;
use crate::{DataLoss, Error, Profile, Unhealthy};

const ALL: Option<&[usize]> = Some(&[0, 1, 2]);

fn voters(cluster: &Cluster) -> usize {
    let leader = cluster.node(cluster.metadata_leader().unwrap());
    leader.servers().iter().filter(|server| server.voter).count()
}

#[test]
#[ignore = "slow"]
fn new_cluster_is_ready_within_half_a_second() {
    for count in [2, 3, 5, 7, 15] {
        let mut cluster = Cluster::started(count as u64, count);
        assert!(cluster.now.nanos() < 500_000_000, "{count} servers took {:?}", cluster.now);
        assert_eq!(voters(&cluster), count);
        cluster.create("S", &durable(count.min(5)));
    }
}

#[test]
#[ignore = "slow"]
fn servers_with_one_seed_converge_in_any_start_order() {
    for_each_seed(8, |seed| {
        let mut cluster = Cluster::new(seed, 5, Some(&[4]));
        let mut order = [0, 1, 2, 3, 4];
        cluster.rng.shuffle(&mut order);
        for server in order {
            cluster.start(server);
            let pause = cluster.rng.u64(..300).saturating_sub(100);
            cluster.run_for(Duration::from_millis(pause));
        }
        cluster.converge();
        let group = cluster.create("S", &durable(5));
        cluster.kill(4);
        cluster.fill(group);
    });
}

#[test]
fn wiped_majority_starts_no_history_and_waits_for_the_operator() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(3));
    cluster.converge();
    cluster.kill_all();
    (0..2).for_each(|server| cluster.wipe(server));
    (0..2).for_each(|server| cluster.start(server));
    cluster.run_for(seconds(15));
    assert_eq!(cluster.metadata_leader(), None);
    cluster.start(2);
    cluster.run_for(seconds(15));
    assert_eq!(cluster.node(2).health(), Err(Unhealthy::MajorityLost));
    cluster.rescue(2);
    cluster.accept_loss(group);
    cluster.converge();
    assert_eq!(cluster.holders(group), [0, 1, 2]);
    assert_eq!(cluster.assignment(group).data_loss, Some(DataLoss::Forced));
}

#[test]
#[ignore = "slow"]
fn wiped_majority_continues_from_the_best_survivor_once_the_operator_agrees() {
    for_each_seed(4, |seed| {
        let mut cluster = Cluster::started(seed, 5);
        let first = cluster.create("S", &durable(5));
        cluster.kill(3);
        cluster.fill(first);
        let second = cluster.create("T", &durable(5));
        cluster.run_for(seconds(2));
        cluster.kill_all();
        (0..3).for_each(|server| cluster.wipe(server));
        (0..4).for_each(|server| cluster.start(server));
        cluster.run_for(seconds(15));
        assert_eq!(cluster.node(3).health(), Err(Unhealthy::MajorityLost));
        cluster.start(4);
        cluster.run_for(seconds(2));
        assert_eq!(cluster.node_mut(3).rescue(), Err(Error::Behind("n4".into())));
        cluster.rescue(4);
        [first, second].into_iter().for_each(|group| cluster.accept_loss(group));
        cluster.converge();
        [first, second].into_iter().for_each(|group| cluster.fill(group));
    });
}

#[test]
#[ignore = "slow"]
fn stale_survivor_waits_for_members_that_it_does_not_know() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(3));
    cluster.kill(2);
    let added = [(); 2].map(|()| cluster.add(Some(&[0, 1])));
    added.into_iter().for_each(|server| cluster.start(server));
    cluster.run_for(seconds(5));
    cluster.update(group, &durable(5)).unwrap();
    cluster.run_for(seconds(5));
    cluster.fill(group);
    cluster.run_for(seconds(2));
    cluster.kill_all();
    (0..2).for_each(|server| cluster.wipe(server));
    (0..3).for_each(|server| cluster.start(server));
    cluster.run_for(seconds(15));
    assert_eq!(cluster.node(2).health(), Err(Unhealthy::MajorityLost));
    cluster.start_all();
    cluster.converge();
}

#[test]
fn wiped_server_alone_starts_no_history() {
    for routes in [ALL, Some(&[0])] {
        let mut cluster = Cluster::new(1, 3, routes);
        cluster.start_all();
        let group = cluster.create("S", &durable(3));
        cluster.kill_all();
        cluster.wipe(0);
        for _ in 0..2 {
            cluster.restart(0);
            cluster.run_for(seconds(6));
            assert_eq!(cluster.node(0).health(), Err(Unhealthy::NoMetadataLeader));
        }
        cluster.start_all();
        cluster.converge();
        assert_eq!(cluster.holders(group), [0, 1, 2]);
    }
}

#[test]
fn wiped_and_stale_server_wait_for_the_one_with_everything() {
    for_each_seed(3, |seed| {
        let mut cluster = Cluster::started(seed, 3);
        let group = cluster.create("S", &durable(3));
        cluster.kill(2);
        cluster.fill(group);
        cluster.kill(1);
        cluster.wipe(0);
        [0, 2].into_iter().for_each(|server| cluster.start(server));
        cluster.run_for(seconds(15));
        assert_eq!((cluster.metadata_leader(), cluster.leader(group)), (None, None));
        cluster.start(1);
        cluster.converge();
    });
}

#[test]
#[ignore = "slow"]
fn standalone_server_grows_into_a_cluster_in_any_order() {
    for_each_seed(6, |seed| {
        let mut cluster = Cluster::new(seed, 3, ALL);
        cluster.servers[0].routes = None;
        cluster.start(0);
        let group = cluster.create("S", &durable(1));
        if seed % 3 != 0 {
            (1..3).for_each(|server| cluster.start(server));
            let millis = if seed % 3 == 1 { 8000 } else { 3000 + seed % 1000 };
            cluster.run_for(Duration::from_millis(millis));
        }
        cluster.kill(0);
        cluster.servers[0].routes = Some(vec![0, 1, 2]);
        cluster.start_all();
        cluster.converge();
        cluster.update(group, &durable(3)).unwrap();
        cluster.converge();
        assert_eq!(cluster.holders(group), [0, 1, 2]);
    });
}

#[test]
fn unused_standalone_stores_form_one_cluster() {
    for_each_seed(3, |seed| {
        let mut cluster = Cluster::new(seed, 3, None);
        cluster.start_all();
        cluster.run_for(seconds(1));
        cluster.kill_all();
        cluster.servers.iter_mut().for_each(|server| server.routes = Some(vec![0, 1, 2]));
        cluster.start(0);
        cluster.run_for(seconds(5));
        assert_eq!(cluster.metadata_leader(), None);
        cluster.start_all();
        cluster.converge();
        cluster.create("S", &durable(3));
    });
}

#[test]
fn clusters_with_data_never_merge() {
    let mut cluster = Cluster::started(0, 2);
    let group = cluster.create("S", &durable(2));
    let stranger = cluster.add(None);
    cluster.start(stranger);
    cluster.run_for(seconds(1));
    let create = |node: &mut crate::Node| node.create(super::cluster::request("T", &durable(1)));
    assert_eq!(
        cluster.submit(stranger, |node| create(node).map(|(_, change_id)| change_id)),
        Ok(true)
    );
    cluster.servers[stranger].routes = Some(vec![0]);
    cluster.restart(stranger);
    cluster.run_for(seconds(5));
    assert!(matches!(cluster.node(stranger).health(), Err(Unhealthy::Conflict(_))));
    assert!(cluster.node(stranger).catalog().find("A", "T").is_some());
    assert_eq!((cluster.node(0).health(), cluster.node(0).servers().len()), (Ok(()), 2));
    cluster.fill(group);
}

#[test]
fn member_started_standalone_does_not_fork() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(3));
    cluster.kill_all();
    let routes = cluster.servers[1].routes.take();
    cluster.start(1);
    cluster.run_for(seconds(5));
    assert!(cluster.servers[1].shards.iter().all(|host| host.node.is_recovered()));
    assert_eq!(cluster.node(1).health(), Err(Unhealthy::Detached));
    assert_eq!((cluster.metadata_leader(), cluster.leader(group)), (None, None));
    cluster.kill(1);
    cluster.servers[1].routes = routes;
    cluster.start_all();
    cluster.converge();
}

#[test]
fn malformed_frames_are_dropped() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(3));
    let mut frames = Vec::new();
    let now = cluster.now + seconds(1);
    cluster.node_mut(0).poll(now);
    cluster.node_mut(0).take_frames(&mut frames);
    cluster.now = now;
    let valid = frames[0].to_bytes();
    for _ in 0..2000 {
        let mut frame = valid[..cluster.rng.usize(2..=crate::FRAME_HEADER_BYTES)].to_vec();
        frame[1] = cluster.rng.u8(..5);
        frame.push(1);
        frame.extend((0..cluster.rng.usize(..40)).map(|_| cluster.rng.u8(..) & cluster.rng.u8(..)));
        cluster.servers[1].shards[0].inbox.push(Bytes::from(frame));
    }
    cluster.fill(group);
    cluster.converge();
}

#[test]
#[ignore = "slow"]
fn empty_cluster_waits_for_the_heartbeats_of_a_connected_one() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(3));
    let west = [0; 3].map(|_| cluster.add(ALL));
    west.iter().for_each(|server| cluster.servers[*server].profile.cluster = "west".into());
    cluster.partition(&west);
    cluster.start_all();
    cluster.run_for(seconds(10));
    assert!(west.iter().all(|server| !cluster.node(*server).is_metadata_leader()));
    cluster.network.heal();
    cluster.converge();
    assert!(cluster.node(west[0]).catalog().get(group).is_some());
}

#[test]
#[ignore = "slow"]
fn new_supercluster_waits_for_a_server_that_only_another_cluster_knows() {
    for_each_seed(4, |seed| {
        let mut cluster = Cluster::new(seed, 5, Some(&[0]));
        (2..5).for_each(|server| cluster.servers[server].profile.cluster = "west".into());
        cluster.servers[0].routes = Some(vec![]);
        (2..4).for_each(|server| cluster.servers[server].routes = Some(vec![0, 4]));
        (0..4).for_each(|server| cluster.start(server));
        cluster.run_for(seconds(5));
        assert_eq!(cluster.metadata_leader(), None);
        cluster.start(4);
        cluster.converge();
    });
}

#[test]
fn metadata_survives_the_loss_of_the_first_of_three_clusters() {
    let mut cluster = Cluster::started(0, 3);
    cluster.create("S", &durable(3));
    for name in ["west", "north"] {
        for _ in 0..2 {
            let server = cluster.add(ALL);
            cluster.servers[server].profile.cluster = name.into();
        }
        cluster.start_all();
        cluster.converge();
    }
    cluster.run_for(seconds(2));
    (0..3).for_each(|server| cluster.kill(server));
    cluster.create("T", &durable(2));
}

#[test]
fn server_suspends_replication_while_a_copy_of_its_store_runs() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(3));
    cluster.converge();
    let profile = Profile { name: "copy".into(), ..Profile::default() };
    let heartbeat = Heartbeat { node: cluster.id(2), boot: 1, profile, ..Heartbeat::default() };
    let header = Envelope { kind: Kind::Heartbeat, cluster: 0, boot: 1 }.encode();
    let frame = [&header[..], &protocol::encode(&(heartbeat, None::<Vec<u8>>))].concat();
    for _ in 0..8 {
        cluster.servers[2].shards[0].inbox.push(frame.clone().into());
        cluster.run_for(Duration::from_millis(500));
    }
    assert_eq!(cluster.node(2).health(), Err(Unhealthy::Twin("copy".into())));
    let mut replicas = cluster.servers[2].shards.iter().filter_map(|host| host.node.status(group));
    assert!(replicas.next().unwrap().leader.is_none());
    cluster.fill(group);
    cluster.converge();
}
