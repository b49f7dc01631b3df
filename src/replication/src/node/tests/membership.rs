//! Reconfigurations that an operator requests.

use std::time::Duration;

use super::cluster::Cluster;
use super::{durable, seconds, tagged, volatile};
use crate::controller::VOTERS_MAX;
use crate::sim::for_each_seed;
use crate::{Error, Unhealthy, Usage};

#[test]
#[ignore = "slow"]
fn scaling_keeps_the_data_and_frees_the_disks() {
    for (seed, spec) in (0..).zip([durable, volatile]) {
        let mut cluster = Cluster::started(seed, 5);
        let group = cluster.create("S", &spec(1));
        for replicas in [3, 5, 2, 1] {
            cluster.update(group, &spec(replicas)).unwrap();
            cluster.fill(group);
            cluster.converge();
            assert_eq!(cluster.holders(group).len(), replicas);
        }
        cluster.run_for(seconds(1));
        let stored: usize = (0..5).map(|server| cluster.stored(server)).sum();
        assert_eq!(stored, usize::from(spec(1).durable));
    }
}

#[test]
#[ignore = "slow"]
fn move_resumes_after_a_crash_of_all_servers_at_any_stage() {
    for_each_seed(16, |seed| {
        let mut cluster = Cluster::started(seed, 3);
        let group = cluster.create("S", &tagged(durable(1), &["n0"]));
        cluster.update(group, &tagged(durable(1), &["n2"])).unwrap();
        cluster.write(group);
        cluster.run_for(Duration::from_millis(seed % 16 * (seed % 16)));
        cluster.kill_all();
        cluster.start_all();
        cluster.converge();
        assert_eq!(cluster.holders(group), [2]);
    });
}

#[test]
#[ignore = "slow"]
fn cancelled_move_returns_to_the_origin_at_any_stage() {
    for_each_seed(12, |seed| {
        let mut cluster = Cluster::started(seed, 4);
        let group = cluster.create("S", &durable(2));
        let before = cluster.holders(group);
        let from = cluster.id(cluster.leader(group).unwrap());
        cluster.mutate(|node| node.move_replica(group, from, &[])).unwrap();
        cluster.run_for(Duration::from_millis(seed % 12 * (seed % 12)));
        let cancelled = cluster.mutate(|node| node.cancel_move(group));
        cluster.fill(group);
        cluster.converge();
        assert_eq!(cluster.holders(group) == before, cancelled.is_ok());
    });
}

#[test]
fn peer_removal_needs_a_replacement() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(3));
    let live = cluster.id(0);
    let dead = cluster.id(1);
    assert!(matches!(
        cluster.mutate(|node| node.remove_peer(group, live)),
        Err(Error::Placement(_))
    ));
    for _ in 0..2 {
        let server = cluster.add(Some(&[0]));
        cluster.start(server);
    }
    cluster.converge();
    cluster.kill(1);
    for node_id in [dead, live] {
        cluster.mutate(|node| node.remove_peer(group, node_id)).unwrap();
        cluster.converge();
    }
    assert_eq!(cluster.holders(group), [2, 3, 4]);
    cluster.start(1);
    cluster.converge();
    cluster.run_for(seconds(1));
    assert_eq!(cluster.stored(1), 0);
}

#[test]
#[ignore = "slow"]
fn evacuated_server_stays_and_removed_leader_leaves() {
    let mut cluster = Cluster::started(0, 4);
    let groups: Vec<_> =
        (0..8).map(|n| cluster.create(&format!("S{n}"), &durable(1 + n % 3))).collect();
    let evacuated = cluster.id(0);
    cluster.mutate(|node| node.evacuate_server(evacuated)).unwrap();
    cluster.run_for(seconds(1));
    cluster.converge();
    assert!(groups.iter().all(|group| !cluster.holders(*group).contains(&0)));

    let leader = cluster.metadata_leader().unwrap();
    let removed = cluster.id(leader);
    cluster.mutate(|node| node.remove_server(removed)).unwrap();
    cluster.run_for(seconds(5));
    assert_eq!(
        (cluster.node(leader).health(), cluster.stored(leader)),
        (Err(Unhealthy::Removed), 0)
    );
    cluster.kill(leader);
    cluster.converge();
    for (n, group) in groups.iter().enumerate() {
        assert_eq!(cluster.holders(*group).len(), 1 + n % 3);
    }
}

#[test]
fn cluster_grows_to_seven_and_shrinks_to_three() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(3));
    (0..4).for_each(|_| _ = cluster.add(Some(&[0, 1, 2])));
    cluster.start_all();
    cluster.converge();
    for server in (3..7).rev() {
        let id = cluster.id(server);
        cluster.kill(server);
        cluster.mutate(|node| node.remove_server(id)).unwrap();
        cluster.run_for(seconds(1));
    }
    cluster.converge();
    assert!(cluster.node(0).servers().iter().map(|server| server.voter).eq([true; 3]));
    cluster.kill(cluster.metadata_leader().unwrap());
    cluster.fill(group);
    cluster.create("T", &durable(3));
    let dead = (0..3).find(|server| !cluster.servers[*server].is_up());
    cluster.start(dead.unwrap());
    cluster.converge();
}

#[test]
fn all_servers_are_replaced_one_by_one() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(3));
    for old in 0..3 {
        let new = cluster.add(Some(&cluster.up()));
        cluster.start(new);
        cluster.converge();
        let id = cluster.id(old);
        cluster.kill(old);
        cluster.mutate(|node| node.remove_server(id)).unwrap();
        cluster.fill(group);
        cluster.converge();
    }
    assert_eq!(cluster.holders(group), [3, 4, 5]);
}

#[test]
fn renamed_servers_keep_their_data() {
    let mut cluster = Cluster::started(0, 3);
    let groups =
        [cluster.create("S", &durable(3)), cluster.create("T", &tagged(durable(1), &["n0"]))];
    cluster.kill_all();
    cluster.servers.iter_mut().for_each(|server| server.profile.name.insert_str(0, "new-"));
    cluster.start_all();
    cluster.converge();
    // The old name is removed first, with nowhere for its replica to go.
    let id = cluster.id(2);
    cluster.kill(2);
    cluster.mutate(|node| node.remove_server(id)).unwrap();
    cluster.converge();
    cluster.servers[2].profile.name = "renamed".into();
    cluster.start(2);
    cluster.converge();
    assert_eq!(groups.map(|group| cluster.holders(group)), [vec![0, 1, 2], vec![0]]);
}

#[test]
fn step_down_honours_the_preferred_server() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(3));
    for _ in 0..3 {
        cluster.converge();
        let from = cluster.leader(group).unwrap();
        let metadata_from = cluster.metadata_leader().unwrap();
        let to = (from + 1) % 3;
        let metadata_to = (metadata_from + 1) % 3;
        let id = cluster.id(to);
        let metadata_id = cluster.id(metadata_to);
        let host =
            cluster.servers[from].shards.iter_mut().find(|host| host.serving.contains_key(&group));
        host.unwrap().node.step_down(group, Some(id)).unwrap();
        cluster.node_mut(metadata_from).step_down_metadata(Some(metadata_id)).unwrap();
        cluster.run_for(Duration::from_millis(300));
        assert_eq!(
            (cluster.leader(group), cluster.metadata_leader()),
            (Some(to), Some(metadata_to))
        );
    }
}

#[test]
#[ignore = "slow"]
fn offline_voter_gives_way_to_a_learner() {
    let mut cluster = Cluster::started(0, VOTERS_MAX + 1);
    let servers = cluster.node(0).servers();
    let voter = (0..=VOTERS_MAX)
        .find(|index| servers.iter().any(|s| s.voter && s.server.id == cluster.id(*index)));
    cluster.kill(voter.unwrap());
    cluster.run_for(seconds(15));
    let servers = cluster.node(cluster.up()[0]).servers();
    assert!(servers.iter().all(|server| server.voter == server.online));
}

#[test]
fn usage_reports_reach_every_server() {
    let mut cluster = Cluster::started(0, 3);
    cluster.run_for(seconds(2));
    cluster.node_mut(1).set_usage(Usage { report: "used".into(), ..Usage::default() });
    cluster.run_for(seconds(1));
    for server in 0..3 {
        assert_eq!(
            cluster.node(server).servers().iter().filter(|peer| peer.report == b"used").count(),
            1
        );
    }
}

#[test]
#[ignore = "slow"]
fn leader_with_a_stale_catalog_does_not_undo_a_reconfiguration() {
    let mut cluster = Cluster::new(0, 5, Some(&[0]));
    cluster.servers.iter_mut().for_each(|server| server.shard_count = 2);
    cluster.start_all();
    cluster.converge();
    // This takes the first slot of every server, so the next group is on shard 1.
    cluster.create("first", &volatile(5));
    let group = cluster.create("S", &durable(3));
    cluster.converge();
    let leader = cluster.leader(group).unwrap();
    let metadata_leader = cluster.metadata_leader().unwrap();
    let stale = cluster
        .holders(group)
        .into_iter()
        .find(|server| ![leader, metadata_leader].contains(server))
        .unwrap();
    cluster.deaf = Some(stale);
    cluster.update(group, &durable(5)).unwrap();
    cluster.run_for(seconds(1));
    let id = cluster.id(stale);
    cluster.servers[leader].shards[1].node.step_down(group, Some(id)).unwrap();
    cluster.run_for(seconds(3));
    let status = cluster.servers[stale].shards[1].node.status(group).unwrap();
    assert_eq!((status.serving, status.members.len()), (true, 5));
}

#[test]
fn server_that_restarts_with_fewer_shards_gets_new_replicas() {
    let mut cluster = Cluster::new(0, 3, Some(&[0]));
    cluster.servers.iter_mut().for_each(|server| server.shard_count = 2);
    cluster.start_all();
    cluster.converge();
    // These take slot 0, so both replicas of the next group would be on shard 1.
    cluster.create("first", &volatile(3));
    let group = cluster.create("S", &tagged(durable(1), &["n0"]));
    cluster.servers[1].shard_count = 1;
    cluster.restart(1);
    cluster.converge();
    cluster.update(group, &tagged(durable(1), &["n1"])).unwrap();
    cluster.converge();
}

#[test]
fn evacuated_server_is_the_last_choice_until_it_restarts() {
    let mut cluster = Cluster::started(0, 3);
    cluster.create("S", &tagged(durable(1), &["n1"]));
    cluster.create("T", &tagged(durable(1), &["n2"]));
    let evacuated = cluster.id(0);
    cluster.mutate(|node| node.evacuate_server(evacuated)).unwrap();
    cluster.run_for(seconds(2));
    let group = cluster.create("U", &durable(2));
    assert_eq!(cluster.holders(group), [1, 2]);
    cluster.create("V", &durable(3));
    cluster.restart(0);
    cluster.converge();
    let group = cluster.create("W", &durable(1));
    assert_eq!(cluster.holders(group), [0]);
}

#[test]
fn server_that_was_removed_during_a_partition_stops_serving_when_it_heals() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(1));
    let server = cluster.holders(group)[0];
    let removed = cluster.id(server);
    cluster.partition(&[server]);
    cluster.run_for(seconds(4));
    cluster.mutate(|node| node.remove_server(removed)).unwrap();
    cluster.run_for(seconds(2));
    cluster.network.heal();
    cluster.run_for(seconds(3));
    assert_eq!(cluster.node(server).health(), Err(Unhealthy::Removed));
    assert!(!cluster.holders(group).contains(&server));
    assert_eq!(cluster.stored(server), 1, "the abandoned partition is kept");
}

#[test]
#[ignore = "slow"]
fn server_whose_name_was_taken_stops_serving_when_it_returns() {
    // After a minute the catalog has forgotten it.
    for absence in [5, 70] {
        let mut cluster = Cluster::started(0, 3);
        let group = cluster.create("S", &tagged(durable(1), &["n0"]));
        cluster.kill(0);
        let namesake = cluster.add(Some(&[1, 2]));
        cluster.servers[namesake].profile = cluster.servers[0].profile.clone();
        cluster.start(namesake);
        cluster.run_for(seconds(absence));
        cluster.start(0);
        cluster.run_for(seconds(3));
        assert_eq!(cluster.node(0).health(), Err(Unhealthy::NameTaken));
        assert_eq!((cluster.holders(group), cluster.stored(0)), (vec![namesake], 1));
    }
}

#[test]
fn member_cannot_be_renamed_to_the_name_of_another_unless_they_swap() {
    let mut cluster = Cluster::started(0, 5);
    let named = |cluster: &Cluster, name| cluster.node(2).catalog().server_named(name).unwrap().id;
    let ids = [cluster.id(0), cluster.id(1)];
    cluster.kill(1);
    cluster.servers[0].profile.name = "n1".into();
    cluster.restart(0);
    cluster.run_for(seconds(5));
    assert_eq!(cluster.node(0).health(), Err(Unhealthy::NameTaken));
    assert_eq!([named(&cluster, "n0"), named(&cluster, "n1")], ids);
    cluster.servers[1].profile.name = "n0".into();
    cluster.start(1);
    cluster.converge();
    assert_eq!([named(&cluster, "n1"), named(&cluster, "n0")], ids);
}

#[test]
fn server_of_another_cluster_does_not_replace_its_namesake() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &tagged(durable(1), &["n0"]));
    cluster.kill(0);
    let namesake = cluster.add(Some(&[1, 2]));
    let profile = &mut cluster.servers[namesake].profile;
    profile.name = "n0".into();
    profile.cluster = "west".into();
    cluster.start(namesake);
    cluster.run_for(seconds(5));
    assert_eq!(cluster.node(namesake).health(), Err(Unhealthy::NameTaken));
    cluster.kill(namesake);
    cluster.start(0);
    cluster.converge();
    assert_eq!(cluster.assignment(group).data_loss, None);
}

#[test]
fn metadata_survives_the_loss_of_any_minority() {
    let mut cluster = Cluster::started(0, 3);
    (0..4).for_each(|_| _ = cluster.add(Some(&[0, 1, 2])));
    cluster.start_all();
    cluster.converge();
    (0..3).for_each(|server| cluster.kill(server));
    cluster.create("S", &durable(3));
}

#[test]
fn replica_that_was_placed_on_an_absent_server_votes_when_that_returns() {
    for spec in [durable(3), volatile(3)] {
        let mut cluster = Cluster::started(0, 3);
        cluster.create("T", &durable(3));
        cluster.kill(2);
        cluster.run_for(seconds(3));
        let group = cluster.create("S", &spec);
        cluster.run_for(seconds(3));
        cluster.kill(1);
        cluster.start(2);
        cluster.fill(group);
    }
}

#[test]
fn absent_server_does_not_keep_a_growing_group_on_one_replica() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(1));
    let first = cluster.holders(group)[0];
    let second = (first + 1) % 3;
    let absent = (first + 2) % 3;
    cluster.kill(absent);
    cluster.run_for(seconds(3));
    cluster.update(group, &durable(3)).unwrap();
    cluster.run_for(seconds(5));
    cluster.kill(second);
    let acknowledged = cluster.model.acknowledged(group);
    cluster.write(group);
    cluster.run_for(seconds(3));
    assert_eq!(cluster.model.acknowledged(group), acknowledged);
    cluster.start_all();
    cluster.converge();
    assert_eq!(cluster.holders(group), [0, 1, 2]);
}

#[test]
fn destination_of_a_move_is_healthy_while_the_source_is_down() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(1));
    let source = cluster.holders(group)[0];
    let id = cluster.id(source);
    cluster.kill(source);
    cluster.mutate(|node| node.evacuate_server(id)).unwrap();
    cluster.run_for(seconds(6));
    let shards = cluster.servers.iter().flat_map(|server| &server.shards);
    let hosts = shards.filter(|host| host.node.hosted(group).is_some());
    assert!(hosts.map(|host| host.node.replica_health(group)).eq([Ok(())]));
}
