//! Machines that are busy rather than broken, and the failure timeout.

use std::time::Duration;

use super::cluster::{Cluster, id};
use super::scenarios::{ALL, cluster, commit, count};
use crate::group::Event;
use crate::sim::for_each_seed;

/// Three groups that server 0 leads, of which all have hibernated.
fn idle_cluster(seed: u64) -> Cluster {
    let mut cluster = cluster(seed, 3, false, false);
    cluster.run(3000);
    cluster.events.clear();
    cluster
}

/// Keeps a server from running for a while, and then lets it run one turn.
fn starve(cluster: &mut Cluster, server: usize, millis: u64) {
    cluster.servers[server].paused_until = cluster.now + Duration::from_millis(millis + 1);
    cluster.run(millis);
    cluster.turn(server);
}

/// Returns the milliseconds from a silent failure of server 0 to the next leader of group 0.
fn fail_over(cluster: &mut Cluster) -> u128 {
    cluster.crash(0, false);
    cluster.run_until(|cluster| cluster.serving(0).len() == 1)
}

#[test]
fn a_leader_that_rarely_gets_a_core_sends_a_heartbeat_whenever_it_does() {
    let mut cluster = idle_cluster(0);
    (0..40).for_each(|_| starve(&mut cluster, 0, 550));
    assert_eq!(cluster.events, []);
}

#[test]
fn late_frames_extend_the_timeout_until_they_are_punctual_again() {
    let mut cluster = idle_cluster(0);
    for millis in [400, 1200, 2500] {
        starve(&mut cluster, 0, millis);
        cluster.run(2000);
    }
    assert_eq!(cluster.events, []);
    cluster.run(10_000);
    assert!(fail_over(&mut cluster) < 1000);
}

#[test]
fn a_busy_machine_still_fails_over() {
    for (is_killed, millis_max) in [(true, 300), (false, 3100)] {
        let mut cluster = idle_cluster(0);
        [500, 1500].into_iter().for_each(|millis| starve(&mut cluster, 0, millis));
        cluster.run(10);
        cluster.crash(0, false);
        if is_killed {
            cluster.disconnect(0);
        }
        let millis = fail_over(&mut cluster);
        assert!(millis < millis_max, "{millis} ms, killed: {is_killed}");
    }
}

#[test]
#[ignore = "slow"]
fn servers_that_share_a_busy_machine_hold_no_elections() {
    for_each_seed(5, |seed| {
        let mut cluster = idle_cluster(seed);
        // The load builds up, until each server waits for up to 1.5 s at a time.
        for round in 0..3000 {
            for server in ALL {
                if cluster.servers[server].paused_until + Duration::from_millis(20) <= cluster.now {
                    let wait_max = (200 + round).min(1500);
                    let wait = Duration::from_millis(cluster.rng.u64(..wait_max));
                    cluster.servers[server].paused_until = cluster.now + wait;
                }
            }
            if round % 500 < 250 {
                cluster.write(0, 10);
            }
            cluster.run(20);
        }
        assert_eq!(cluster.events, []);
        assert!(cluster.groups[0].model.acknowledged > 0);
    });
}

#[test]
fn followers_whose_own_input_was_held_up_return_to_their_leader() {
    for_each_seed(5, |seed| {
        let mut cluster = idle_cluster(seed);
        cluster.run(seed * 30 % 1000);
        let term = cluster.status(0, 0).unwrap().term;
        for server in [1, 2] {
            cluster.servers[server].deaf_until = cluster.now + Duration::from_millis(1300);
        }
        cluster.run(1350);
        for server in ALL {
            let status = cluster.status(server, 0).unwrap();
            assert!(status.term == term && status.leader.is_some(), "{status:?}");
        }
        cluster.run(5000);
        assert_eq!(count(&cluster, |event| matches!(event, Event::Stopped(_))), 0);
    });
}

#[test]
fn heartbeats_are_answered_while_the_commit_index_waits_for_the_disk() {
    let mut cluster = cluster(0, 1, true, false);
    ALL.into_iter().for_each(|server| cluster.process(server).groups.watch(id(0)));
    commit(&mut cluster, 0, 10);
    cluster.events.clear();
    ALL.into_iter().for_each(|server| cluster.servers[server].drive.is_stalled = true);
    for reads in 1..=10 {
        cluster.run(200);
        cluster.read(0);
        assert!(cluster.run_until(|cluster| cluster.confirmed_reads == reads) < 5);
    }
    assert_eq!(count(&cluster, |event| matches!(event, Event::Stopped(_))), 0);
}

#[test]
fn the_failure_timeout_delays_only_the_failover_after_a_silent_failure() {
    for (timeout, is_killed, expected) in
        [(300, false, 200..600), (5000, false, 4900..5300), (5000, true, 0..300)]
    {
        let mut cluster = Cluster::new(0, 3, false);
        cluster.limits.failure_timeout = Duration::from_millis(timeout);
        ALL.into_iter().for_each(|server| cluster.boot(server));
        cluster.create(&ALL, false);
        assert_eq!(cluster.converge(0), 0);
        commit(&mut cluster, 0, 10);
        cluster.run(10);
        cluster.crash(0, false);
        if is_killed {
            cluster.disconnect(0);
        }
        let millis = fail_over(&mut cluster);
        assert!(expected.contains(&millis), "{millis} ms with a timeout of {timeout} ms");
    }
}
