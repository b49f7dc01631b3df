//! Servers that stay away: after their removal, or while they are learners.

use std::time::Duration;

use super::cluster::{Cluster, host};
use super::{durable, seconds, tagged, volatile};
use crate::sim::for_each_seed;
use crate::{DataLoss, GroupId, Spec, Standing, Unhealthy, WaitCause};

/// Five servers, of which `n0` leads the metadata, and a group on the last of them.
fn start(seed: u64, spec: &Spec) -> (Cluster, GroupId) {
    let mut cluster = Cluster::started(seed, 5);
    let excluded = &["!n0", "!n1", "!n2", "!n3"][..5 - spec.replicas];
    let group = cluster.create("S", &tagged(spec.clone(), excluded));
    cluster.update(group, spec).unwrap();
    cluster.converge();
    let (leader, first) = (cluster.metadata_leader().unwrap(), cluster.id(0));
    if leader != 0 {
        cluster.node_mut(leader).step_down_metadata(Some(first)).unwrap();
    }
    cluster.run_for(seconds(1));
    (cluster, group)
}

/// Removes servers that still count as online, and lets nothing move off them.
fn remove_and_stop(cluster: &mut Cluster, servers: &[usize]) {
    cluster.partition(servers);
    for server in servers {
        let id = cluster.id(*server);
        cluster.mutate(|node| node.remove_server(id)).unwrap();
    }
    assert_eq!(cluster.node(0).catalog().leaving_servers().count(), servers.len());
    servers.iter().for_each(|server| cluster.kill(*server));
    cluster.network.heal();
}

/// The different waits that the running servers report.
fn waits(cluster: &Cluster) -> Vec<(WaitCause, String)> {
    let hosts = cluster.servers.iter().flat_map(|server| &server.shards);
    let waits = hosts.flat_map(|host| host.node.waits());
    let mut waits: Vec<_> = waits.map(|(_, wait)| (wait.cause, wait.servers.join(" "))).collect();
    waits.dedup();
    waits
}

/// Why `group` is unhealthy, according to `server`, which must not be at fault itself.
#[track_caller]
fn problem(cluster: &Cluster, server: usize, group: GroupId) -> Option<WaitCause> {
    let mut hosts = cluster.servers[server].shards.iter();
    let node = &hosts.find(|host| host.node.hosted(group).is_some()).unwrap().node;
    assert!(matches!(node.replica_health(group), Ok(()) | Err(Unhealthy::LastCopy)));
    match node.group_health(group).err()? {
        Unhealthy::Waits(wait) => Some(wait.cause),
        other => panic!("{other}"),
    }
}

#[track_caller]
fn assert_healthy(cluster: &Cluster, group: GroupId) {
    for host in cluster.servers.iter().flat_map(|server| &server.shards) {
        assert_eq!(host.node.health(), Ok(()));
        if host.node.hosted(group).is_some() {
            assert_eq!(host.node.group_health(group), Ok(()));
        }
    }
}

#[test]
#[ignore = "slow"]
fn group_continues_when_the_removed_half_of_its_servers_stops() {
    for_each_seed(1, |seed| {
        for spec in [durable(2), volatile(2), durable(4)] {
            let (mut cluster, group) = start(seed, &spec);
            remove_and_stop(&mut cluster, &[4, 3][..spec.replicas / 2]);
            cluster.converge();
            cluster.fill(group);
            assert!(cluster.node(0).awaited_servers().is_empty());
            assert_eq!(cluster.assignment(group).data_loss, None);
        }
    });
}

#[test]
fn removed_majority_that_is_cut_off_keeps_the_only_history() {
    let (mut cluster, group) = start(0, &durable(3));
    cluster.partition(&[3, 4]);
    for id in [3, 4].map(|server| cluster.id(server)) {
        cluster.mutate(|node| node.remove_server(id)).unwrap();
    }
    for _ in 0..16 {
        cluster.write(group);
        cluster.run_for(seconds(1) / 2);
    }
    assert!(waits(&cluster).contains(&(WaitCause::Absent, "n3 n4".into())));
    cluster.network.heal();
    cluster.wait(|cluster| {
        (cluster.holders(group) == [0, 1, 2]).then_some(()).ok_or_else(String::new)
    });
    (3..5).for_each(|server| cluster.restart(server));
    cluster.converge();
    assert_eq!(cluster.assignment(group).epoch, 0);
}

#[test]
#[ignore = "slow"]
fn removed_majority_that_has_stopped_is_awaited_until_it_is_removed_again() {
    for spec in [volatile(3), durable(3)] {
        let (mut cluster, group) = start(0, &spec);
        let ids = [3, 4].map(|server| cluster.id(server));
        remove_and_stop(&mut cluster, &[3, 4]);
        for (id, awaited) in ids.into_iter().zip(["n3 n4", "n4"]) {
            cluster.run_for(seconds(7));
            assert_eq!(cluster.leader(group), None);
            assert_eq!(waits(&cluster), [(WaitCause::Absent, awaited.into())]);
            cluster.mutate(|node| node.remove_server(id)).unwrap();
        }
        cluster.converge();
        if spec.durable {
            assert_eq!(cluster.assignment(group).data_loss, Some(DataLoss::Forced));
            cluster.start_all();
            cluster.converge();
            cluster.run_for(seconds(2));
            assert_eq!([3, 4].map(|server| cluster.stored(server)), [1, 1]);
        }
    }
}

/// Of four voters, two have departed. A third loses its contact with the controller just as the
/// group is forced onto the fourth, and meets the departed two again.
#[test]
#[ignore = "slow"]
fn replica_forms_no_quorum_with_members_that_were_given_up() {
    let (mut cluster, group) = start(0, &durable(4));
    cluster.partition(&[3, 4]);
    for id in [3, 4].map(|server| cluster.id(server)) {
        cluster.mutate(|node| node.remove_server(id)).unwrap();
    }
    while cluster.assignment(group).epoch == 0 {
        cluster.run_for(Duration::from_micros(100));
    }
    let survivor = cluster.assignment(group).replicas[0].member.node;
    let third = if survivor == cluster.id(1) { 2 } else { 1 };
    cluster.network.heal();
    cluster.partition(&[third, 3, 4]);
    for _ in 0..20 {
        cluster.write(group);
        cluster.run_for(seconds(1) / 2);
    }
    cluster.network.heal();
    (3..5).for_each(|server| cluster.restart(server));
    cluster.converge();
}

#[test]
fn stream_with_one_copy_for_good_is_unhealthy() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &durable(3));
    for (server, expected) in [(2, None), (1, Some(WaitCause::OnlyCopy(3)))] {
        let id = cluster.id(server);
        cluster.mutate(|node| node.remove_server(id)).unwrap();
        cluster.run_for(seconds(3));
        cluster.fill(group);
        assert_eq!(problem(&cluster, 0, group), expected);
        let shards = cluster.servers[0].shards.iter();
        assert_eq!(shards.map(|host| host.node.wait_count()).sum::<usize>(), expected.iter().len());
    }
    (1..3).for_each(|server| cluster.restart(server));
    cluster.converge();
}

#[test]
fn stream_that_grows_onto_an_absent_server_has_one_copy_until_that_server_is_removed() {
    let mut cluster = Cluster::for_transfers(0, 3);
    let group = cluster.create_large("S", &durable(1));
    cluster.slow_down();
    cluster.update(group, &durable(2)).unwrap();
    cluster.run_for(seconds(1));
    let [leader, newcomer] = cluster.cast(group);
    let (id, name) = (cluster.id(newcomer), cluster.servers[newcomer].profile.name.clone());
    cluster.kill(newcomer);
    cluster.run_for(seconds(10));
    cluster.fill(group);
    assert_eq!(problem(&cluster, leader, group), Some(WaitCause::OnlyCopy(2)));
    assert_eq!(waits(&cluster), [(WaitCause::OnlyCopy(2), name)]);

    cluster.mutate(|node| node.remove_server(id)).unwrap();
    cluster.converge();
    assert_eq!(cluster.holders(group), cluster.up());
    assert_eq!((cluster.assignment(group).epoch, waits(&cluster)), (0, vec![]));
    cluster.compare(&cluster.up(), group);
}

#[test]
#[ignore = "slow"]
fn only_copy_waits_until_its_removed_server_returns_or_is_removed_again() {
    for returns in [true, false] {
        let (mut cluster, group) = start(0, &durable(1));
        let id = cluster.id(4);
        remove_and_stop(&mut cluster, &[4]);
        cluster.run_for(seconds(10));
        assert_eq!(waits(&cluster), [(WaitCause::Absent, "n4".into())]);
        assert_eq!(cluster.node(0).awaited_servers()[0].server.id, id);
        let destination = (0..4).find(|server| cluster.status(*server, group).is_some()).unwrap();
        assert_eq!(problem(&cluster, destination, group), Some(WaitCause::Absent));
        if returns {
            cluster.start(4);
        } else {
            cluster.model.allow_loss(group);
            cluster.mutate(|node| node.remove_server(id)).unwrap();
        }
        cluster.converge();
        let kept = cluster.assignment(group).abandoned.first().map(|record| record.standing);
        assert_eq!(kept, (!returns).then_some(Standing::GivenUp));
        assert!(waits(&cluster).is_empty() && cluster.node(0).awaited_servers().is_empty());
    }
}

#[test]
fn removal_is_no_consent_to_the_later_loss_of_another_disk() {
    let (mut cluster, group) = start(0, &durable(3));
    cluster.kill(3);
    remove_and_stop(&mut cluster, &[4]);
    cluster.wipe(3);
    cluster.start(3);
    cluster.run_for(seconds(10));
    assert_eq!(cluster.leader(group), None);
    assert_eq!(waits(&cluster), [(WaitCause::Absent, "n4".into())]);
    cluster.start(4);
    cluster.converge();
    assert_eq!(cluster.assignment(group).data_loss, None);
}

#[test]
fn removed_servers_that_only_the_controller_misses_are_not_given_up() {
    let (mut cluster, group) = start(0, &durable(3));
    // No replica can move to a stalled disk.
    cluster.servers[1].drive.is_stalled = true;
    for id in [3, 4].map(|server| cluster.id(server)) {
        cluster.node_mut(0).remove_server(id).unwrap();
    }
    cluster.run_for(seconds(1));
    (3..5).for_each(|server| cluster.network.cut(host(server), host(0)));
    cluster.run_for(seconds(10));
    assert_eq!(cluster.node(0).awaited_servers().len(), 2);
    let assignment = cluster.assignment(group);
    assert!(assignment.epoch == 0 && !assignment.has_losses(), "{assignment:x?}");
}

#[test]
fn lost_replica_does_not_make_a_serving_group_give_up_a_removed_server() {
    let (mut cluster, group) = start(0, &volatile(4));
    // The new replica on `n1` gets no snapshot, so the lost replica stays in the assignment.
    (2..5).for_each(|server| cluster.network.cut(host(server), host(1)));
    cluster.restart(1);
    cluster.run_for(seconds(2));
    let id = cluster.id(4);
    cluster.mutate(|node| node.remove_server(id)).unwrap();
    cluster.network.cut(host(4), host(0));
    cluster.run_for(seconds(10));
    let assignment = cluster.assignment(group);
    assert!(assignment.has_losses() && assignment.replica_on(id).is_some(), "{assignment:x?}");
}

#[test]
fn copy_in_memory_is_not_given_up_while_the_group_also_awaits_another_server() {
    let (mut cluster, group) = start(0, &volatile(3));
    cluster.kill(3);
    cluster.partition(&[4]);
    let id = cluster.id(4);
    cluster.mutate(|node| node.remove_server(id)).unwrap();
    cluster.run_for(seconds(10));
    cluster.network.heal();
    cluster.fill(group);
    assert_eq!(cluster.assignment(group).epoch, 0);
}

#[test]
#[ignore = "slow"]
fn absent_learner_does_not_keep_others_from_replacing_lost_voters() {
    for_each_seed(1, |seed| {
        for spec in [volatile, durable] {
            let (mut cluster, group) = start(seed, &spec(3));
            cluster.kill(1);
            cluster.update(group, &spec(5)).unwrap();
            cluster.run_for(seconds(3));
            for server in [4, 3, 2] {
                if spec(5).durable {
                    cluster.wipe(server);
                }
                cluster.restart(server);
                cluster.run_for(seconds(5));
                assert_healthy(&cluster, group);
                cluster.fill(group);
            }
            assert_eq!(waits(&cluster), [(WaitCause::Joining, "n1".into())]);
            cluster.start(1);
            cluster.converge();
            assert_eq!(cluster.assignment(group).epoch, 0);
        }
    });
}

#[test]
#[ignore = "slow"]
fn wait_names_the_absent_servers_only_if_the_group_needs_them() {
    for (replicas, awaited) in [(1, Some("n4")), (3, Some("n3 n4")), (5, None)] {
        let (mut cluster, _) = start(0, &durable(replicas));
        (3..5).for_each(|server| cluster.kill(server));
        cluster.run_for(seconds(3));
        assert_eq!(waits(&cluster), []);
        cluster.run_for(seconds(3));
        let expected = awaited.map(|names| (WaitCause::Absent, names.to_owned()));
        assert_eq!(waits(&cluster), expected.as_slice());
    }
}
