//! What makes a server fail its probes, and what counts only against a stream.

use std::time::Duration;

use super::cluster::Cluster;
use super::{durable, seconds, volatile};
use crate::{Create, GroupId, Stage, Unhealthy, WaitCause};

impl Cluster {
    /// The first of a server's own problems.
    fn probe(&self, server: usize) -> Result<(), Unhealthy> {
        self.servers[server].shards.iter().try_for_each(|host| {
            host.node.health()?;
            host.node.hosted_groups().try_for_each(|hosted| host.node.replica_health(hosted.group))
        })
    }

    /// Checks that `server` reports `group` as waiting, for `cause`.
    #[track_caller]
    fn expect_waiting(&self, server: usize, group: GroupId, cause: WaitCause) {
        let mut hosts = self.servers[server].shards.iter();
        let node = &hosts.find(|host| host.node.hosted(group).is_some()).unwrap().node;
        let wait = node.waits().find(|(assignment, _)| assignment.group == group).unwrap().1;
        assert_eq!(wait.cause, cause);
        assert_eq!(node.group_health(group), Err(Unhealthy::Waits(wait)));
    }

    /// Probes `servers` after each `step`, for `duration`.
    #[track_caller]
    fn expect_healthy_for(&mut self, servers: &[usize], duration: Duration, step: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.run_for(step);
            servers.iter().for_each(|server| assert_eq!(self.probe(*server), Ok(())));
        }
    }
}

#[test]
fn restarted_servers_are_healthy_while_their_streams_wait_for_the_third() {
    let mut cluster = Cluster::with_sync_interval(0, 3);
    let groups = [cluster.create("F", &durable(3)), cluster.create("M", &volatile(3))];
    cluster.converge();
    cluster.kill_all();
    (0..2).for_each(|server| cluster.start(server));
    cluster.run_for(seconds(8));
    for server in 0..2 {
        assert_eq!(cluster.probe(server), Ok(()));
        for group in groups {
            cluster.expect_waiting(server, group, WaitCause::Absent);
        }
    }
}

#[test]
fn running_server_stays_healthy_when_its_stream_loses_its_quorum() {
    let mut cluster = Cluster::started(0, 3);
    let leader = cluster.metadata_leader().unwrap();
    let groups = ["A", "B", "C"].map(|name| cluster.create(name, &durable(2)));
    cluster.converge();
    let absent = (leader + 1) % 3;
    assert!(groups.iter().any(|group| cluster.holders(*group).contains(&absent)));
    cluster.kill(absent);
    cluster.expect_healthy_for(&cluster.up(), seconds(7), seconds(1) / 20);
}

#[test]
fn creating_a_stream_fails_no_probe() {
    let mut cluster = Cluster::started(0, 3);
    let leader = cluster.metadata_leader().unwrap();
    for (name, spec) in [("F", durable(3)), ("M", volatile(3)), ("R1", durable(1))] {
        let request = Create { name: name.into(), spec, ..Create::default() };
        let (group, _) = cluster.node_mut(leader).create(request).unwrap();
        cluster.expect_healthy_for(&[0, 1, 2], seconds(1) / 4, Duration::from_micros(200));
        assert!(cluster.leader(group).is_some());
    }
}

#[test]
fn restarted_server_is_unhealthy_until_it_has_caught_up() {
    let mut cluster = Cluster::started(0, 3);
    let old = cluster.create("OLD", &durable(3));
    cluster.converge();
    cluster.kill_and_await_offline(2);
    let groups = [old, cluster.create("NEW", &durable(3))];
    let last_seqs = groups.map(|group| {
        cluster.fill(group);
        cluster.copy(cluster.leader(group).unwrap(), group).unwrap().committed_seq()
    });
    // Its routes connect late, so its replicas have long had no leader.
    cluster.partition(&[2]);
    cluster.start(2);
    cluster.run_for(seconds(8));
    cluster.network.heal();
    let deadline = cluster.now + seconds(10);
    while let Err(problem) = cluster.probe(2) {
        assert!(cluster.now < deadline, "{problem}");
        cluster.run_for(Duration::from_micros(200));
    }
    assert_eq!(groups.map(|group| cluster.copy(2, group).unwrap().committed_seq()), last_seqs);
}

#[test]
fn only_the_server_that_has_lost_its_files_is_unhealthy() {
    let mut cluster = Cluster::with_sync_interval(0, 3);
    let group = cluster.create("S", &durable(3));
    cluster.converge();
    cluster.kill_all();
    cluster.wipe(2);
    cluster.start_all();
    cluster.run_for(seconds(10));
    assert_eq!(
        [0, 1, 2].map(|server| cluster.probe(server)),
        [Ok(()), Ok(()), Err(Unhealthy::Lost)]
    );
    cluster.expect_waiting(0, group, WaitCause::Lost);
}

#[test]
fn restarted_server_stops_a_rollout_while_another_has_the_last_copy_in_memory() {
    let mut cluster = Cluster::started(0, 3);
    let group = cluster.create("S", &volatile(3));
    cluster.fill(group);
    cluster.converge();
    (1..3).for_each(|server| cluster.kill(server));
    cluster.start(1);
    cluster.run_for(seconds(10));
    assert_eq!(
        [0, 1].map(|server| cluster.probe(server)),
        [Err(Unhealthy::LastCopy), Err(Unhealthy::Lost)]
    );
    cluster.expect_waiting(0, group, WaitCause::Absent);
}

#[test]
fn server_is_unhealthy_only_while_it_has_the_last_of_several_copies_in_memory() {
    for (spec, absent, expected) in [
        (volatile(2), 1, Err(Unhealthy::LastCopy)),
        (volatile(3), 2, Err(Unhealthy::LastCopy)),
        (volatile(3), 1, Ok(())),
        (volatile(1), 0, Ok(())),
        (durable(2), 1, Ok(())),
    ] {
        let mut cluster = Cluster::started(0, 5);
        let group = cluster.create("S", &spec);
        cluster.fill(group);
        cluster.converge();
        let holders = cluster.holders(group);
        holders[1..=absent].iter().for_each(|server| cluster.kill(*server));
        cluster.run_for(seconds(10));
        assert_eq!(cluster.probe(holders[0]), expected, "{spec:?} without {absent}");
        holders[1..=absent].iter().for_each(|server| cluster.start(*server));
        cluster.converge();
        assert_eq!(cluster.probe(holders[0]), Ok(()), "{spec:?} after {absent} have returned");
    }
}

#[test]
fn restarted_server_stops_a_rollout_while_the_last_copy_in_memory_is_silent() {
    // The holder falls silent before the restart, or while it sends its copy.
    for head_start in [Duration::ZERO, seconds(2)] {
        let mut cluster = Cluster::for_transfers(0, 3);
        let group = cluster.create_large("S", &volatile(2));
        let [holder, restarted] = cluster.cast(group);
        cluster.slow_down();
        cluster.restart(restarted);
        cluster.run_for(head_start);
        cluster.servers[holder].is_paused = true;
        cluster.run_for(seconds(15));
        assert_eq!(cluster.probe(restarted), Err(Unhealthy::Lost), "after {head_start:?}");
    }
}

#[test]
fn restarted_majority_is_healthy_when_the_last_copy_in_memory_dies_during_the_transfer() {
    let mut cluster = Cluster::for_transfers(0, 3);
    let group = cluster.create_large("S", &volatile(3));
    cluster.slow_down();
    (0..2).for_each(|server| cluster.restart(server));
    cluster.await_messages(0, group, 1);
    cluster.kill(2);
    cluster.run_for(seconds(10));
    assert_eq!([0, 1].map(|server| cluster.probe(server)), [Ok(()), Ok(())]);
    cluster.expect_waiting(0, group, WaitCause::Absent);
}

#[test]
fn replica_that_has_left_a_serving_stream_reports_no_wait() {
    let mut cluster = Cluster::for_transfers(0, 5);
    let group = cluster.create_large("S", &durable(3));
    let members = cluster.holders(group);
    cluster.slow_down();
    cluster.update(group, &durable(5)).unwrap();
    cluster.run_for(seconds(1));
    // One newcomer is dropped again, and the stream cannot finish growing without the other.
    cluster.update(group, &durable(4)).unwrap();
    let assignment = cluster.assignment(group);
    let joining = assignment.target().find(|replica| replica.stage == Stage::Joining).unwrap();
    let absent = (0..5).find(|server| cluster.id(*server) == joining.member.node).unwrap();
    cluster.kill(absent);
    cluster.run_for(seconds(10));
    let dropped = cluster.up().into_iter().find(|server| !members.contains(server)).unwrap();
    assert_eq!(cluster.status(dropped, group).unwrap().leader, None);
    assert!(cluster.servers[dropped].shards.iter().all(|host| host.node.wait(group).is_none()));
}

#[test]
fn leaving_replica_reports_that_its_stream_is_blocked() {
    let mut cluster = Cluster::for_transfers(0, 5);
    let group = cluster.create_large("S", &durable(3));
    let [leaving, second, third] = cluster.cast(group);
    cluster.slow_down();
    let id = cluster.id(leaving);
    cluster.mutate(|node| node.evacuate_peer(group, id)).unwrap();
    for server in [second, third] {
        cluster.kill(server);
    }
    for server in [second, third] {
        cluster.wipe(server);
        cluster.start(server);
    }
    cluster.run_for(seconds(10));
    assert_eq!(cluster.assignment(group).replica_on(id).unwrap().stage, Stage::Leaving);
    cluster.expect_waiting(leaving, group, WaitCause::Lost);
}
