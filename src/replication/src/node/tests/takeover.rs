//! Memory streams that lose their quorum while a server is offline.

use std::time::Duration;

use super::cluster::Cluster;
use super::{seconds, volatile};
use crate::sim::for_each_seed;
use crate::{GroupId, WaitCause};

/// A memory stream on all of `count` servers, which are returned with the leader first.
fn stream(seed: u64, count: usize) -> (Cluster, GroupId, Vec<usize>) {
    let mut cluster = Cluster::for_transfers(seed, count);
    let group = cluster.create_large("M", &volatile(count));
    let mut servers = cluster.up();
    servers.sort_by_key(|server| Some(*server) != cluster.leader(group));
    (cluster, group, servers)
}

#[test]
#[ignore = "slow"]
fn stream_outlasts_an_orderly_restart_during_an_outage() {
    for (count, restarted) in [(3, 0), (3, 1), (5, 0)] {
        for_each_seed(1, |seed| {
            let (mut cluster, group, servers) = stream(seed, count);
            servers[count / 2 + 1..].iter().for_each(|server| cluster.kill(*server));
            cluster.fill(group);
            cluster.stop(servers[restarted]);
            cluster.start(servers[restarted]);
            cluster.fill(group);
            cluster.start_all();
            cluster.converge();
        });
    }
}

#[test]
#[ignore = "slow"]
fn stream_outlasts_its_leader_during_a_catch_up() {
    for count in [3, 5] {
        for_each_seed(1, |seed| {
            let (mut cluster, group, servers) = stream(seed, count);
            cluster.slow_down();
            cluster.restart(servers[count - 1]);
            cluster.await_messages(servers[count - 1], group, 20);
            cluster.partition(&servers[..count / 2]);
            cluster.fill(group);
            cluster.network.heal();
            cluster.converge();
            cluster.compare(&servers, group);
        });
    }
}

#[test]
#[ignore = "slow"]
fn survivor_acknowledges_nothing_until_a_second_replica_has_caught_up() {
    let (mut cluster, group, servers) = stream(0, 3);
    let [leader, survivor, restarted] = servers.try_into().unwrap();
    cluster.slow_down();
    cluster.network.bytes_per_second /= 3;
    cluster.restart(restarted);
    cluster.await_messages(restarted, group, 5);
    cluster.kill(leader);
    cluster.await_new_epoch(survivor, group);
    cluster.run_for(seconds(1));
    assert_eq!(cluster.leader(group), None);
    let mut hosts = cluster.servers[survivor].shards.iter();
    let (_, wait) = hosts.find_map(|host| host.node.waits().next()).unwrap();
    assert_eq!(wait.cause, WaitCause::SecondCopy);
    // The model finds the acknowledged writes on all replicas, although the survivor loses its
    // copy.
    cluster.fill(group);
    cluster.network.bytes_per_second = 1 << 30;
    cluster.restart(survivor);
    cluster.start(leader);
    cluster.converge();
}

#[test]
#[ignore = "slow"]
fn stream_waits_for_the_only_replica_with_a_write() {
    for end in [Cluster::kill, Cluster::stop] {
        let (mut cluster, group, servers) = stream(0, 3);
        cluster.partition(&[servers[1]]);
        cluster.fill(group);
        cluster.network.heal();
        cluster.partition(&[servers[0]]);
        end(&mut cluster, servers[2]);
        cluster.start(servers[2]);
        cluster.run_for(seconds(15));
        assert_eq!(cluster.leader(group), None);
        cluster.network.heal();
        cluster.converge();
    }
}

#[test]
#[ignore = "slow"]
fn replicas_resume_if_their_pause_leads_to_no_takeover() {
    let (mut cluster, group, servers) = stream(0, 3);
    cluster.kill(servers[0]);
    cluster.partition(&[servers[1]]);
    let is_paused = |cluster: &mut Cluster| {
        let mut hosts = cluster.servers[servers[1]].shards.iter();
        hosts.any(|host| host.node.shard.groups.is_paused(group))
    };
    cluster.run_for(seconds(2));
    let revision = cluster.node(servers[1]).catalog().get(group).unwrap().revision;
    for host in &mut cluster.servers[servers[1]].shards {
        let inquiries = vec![(group, revision, crate::protocol::Inquiry::Pause)];
        let from = host.node.shard.address();
        host.node.replicas.handle_inquiries(&mut host.node.shard, from, inquiries);
    }
    cluster.run_for(Duration::from_millis(100));
    assert!(is_paused(&mut cluster));
    cluster.network.heal();
    cluster.fill(group);
    assert_eq!(cluster.assignment(group).epoch, 0);
}

#[test]
fn stream_does_not_wait_for_a_replica_that_never_started() {
    let mut cluster = Cluster::started(0, 3);
    cluster.kill_and_await_offline(2);
    let group = cluster.create("M", &volatile(3));
    cluster.restart(1);
    cluster.fill(group);
    cluster.start(2);
    cluster.converge();
}

#[test]
#[ignore = "slow"]
fn stream_that_grows_from_two_replicas_outlasts_one_of_them() {
    let mut cluster = Cluster::for_transfers(0, 3);
    let group = cluster.create_large("M", &volatile(2));
    let [leader, _] = cluster.cast(group);
    cluster.slow_down();
    cluster.update(group, &volatile(3)).unwrap();
    cluster.run_for(seconds(1));
    cluster.kill(leader);
    cluster.fill(group);
    cluster.start(leader);
    cluster.converge();
}
