//! Stores with a sync interval. `random` also runs them under random faults.

use std::ops::Range;
use std::time::Duration;

use super::cluster::{Cluster, id};
use super::scenarios::{ALL, commit, count};
use crate::group::{DiskHealth, Event, SyncReason};
use crate::sim::for_each_seed;

const INTERVAL: Duration = Duration::from_secs(20);

impl Cluster {
    /// Restarts servers with a sync interval.
    pub(super) fn defer_syncs(&mut self, servers: Range<usize>) {
        for server in servers {
            self.crash(server, false);
            self.servers[server].sync_interval = Some(INTERVAL);
            self.boot(server);
        }
    }

    /// Shuts a server down in good order.
    fn stop(&mut self, server: usize) {
        self.process(server).groups.retire();
        self.run(20);
        self.crash(server, true);
        self.disconnect(server);
    }
}

/// A group that server 0 leads.
fn cluster(seed: u64, members: &[usize]) -> Cluster {
    let count = members.len().max(3);
    let mut cluster = Cluster::new(seed, count, false);
    cluster.defer_syncs(0..count);
    cluster.create(members, true);
    cluster.converge(0);
    cluster.run(200);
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
fn a_watched_group_commits_only_after_the_fsync() {
    for members in [&ALL[..], &[0]] {
        let mut cluster = cluster(0, members);
        assert!(commits_unsynced(&mut cluster));
        members.iter().for_each(|server| cluster.process(*server).groups.watch(id(0)));
        cluster.run(100);
        assert!(!commits_unsynced(&mut cluster));
    }
}

#[test]
fn no_commit_waits_for_an_fsync_while_all_voters_are_up() {
    let mut cluster = cluster(0, &ALL);
    for server in &mut cluster.servers {
        server.drive.flush_latency = Duration::from_millis(100);
    }
    // The longer pauses let the group hibernate, and the interval pass.
    for pause in [0, 0, 10, 60, 200, 2000, 0, 25_000, 0] {
        cluster.run(pause);
        assert!(commit(&mut cluster, 0, 10) < 50, "after a pause of {pause} ms");
    }
}

#[test]
fn the_others_sync_while_a_voter_is_away() {
    let mut cluster = cluster(0, &ALL);
    commit(&mut cluster, 0, 10);
    cluster.run(3000);
    assert_eq!(cluster.status(0, 0).unwrap().sync_reason, None);
    cluster.crash(2, true);
    cluster.run(2000);
    let status = cluster.status(1, 0).unwrap();
    assert_eq!(status.sync_reason, Some(SyncReason::Unreachable(status.members[2].member.node)));
    // Both were idle when they noticed, and are sure after their own power failure.
    for server in [0, 1] {
        cluster.crash(server, true);
        cluster.boot(server);
    }
    cluster.converge(0);
    commit(&mut cluster, 0, 10);
    assert!(!cluster.groups[0].forgetting.has_excuse());
}

#[test]
fn voters_that_have_stopped_cleanly_need_no_third() {
    let mut cluster = cluster(0, &ALL);
    commit(&mut cluster, 0, 10);
    ALL.into_iter().for_each(|server| cluster.process(server).groups.retire());
    ALL.into_iter().for_each(|server| cluster.stop(server));
    (0..2).for_each(|server| cluster.boot(server));
    cluster.converge(0);
}

/// Server 2 misses some commits, and `forgetful` loses them while the other server is cut off.
fn forget_commits(seed: u64, forgetful: usize) -> Cluster {
    let mut cluster = cluster(seed, &ALL);
    cluster.isolate(2);
    for _ in 0..10 {
        commit(&mut cluster, 0, 5000);
    }
    cluster.network.heal();
    cluster.isolate(1 - forgetful);
    cluster.crash(forgetful, true);
    cluster.boot(forgetful);
    assert!(cluster.status(forgetful, 0).unwrap().last_index < 11, "the disk has kept everything");
    cluster
}

#[track_caller]
fn expect_wait_and_no_loss(cluster: &mut Cluster) {
    cluster.run(8000);
    assert!(cluster.serving(0).is_empty(), "a leader may lack commits");
    cluster.network.heal();
    cluster.converge(0);
    assert_eq!(cluster.groups[0].model.acknowledged, 10);
    assert_eq!(count(cluster, |event| matches!(event, Event::MayHaveForgotten(_))), 0);
}

#[test]
fn a_voter_that_has_lost_power_elects_no_leader_without_the_others() {
    for forgetful in [0, 1] {
        expect_wait_and_no_loss(&mut forget_commits(0, forgetful));
    }
}

#[test]
fn a_voter_stays_unsure_through_further_restarts() {
    let mut cluster = forget_commits(0, 1);
    cluster.run(100);
    cluster.stop(1);
    cluster.boot(1);
    expect_wait_and_no_loss(&mut cluster);
}

#[test]
fn a_follower_that_has_lost_power_catches_up_with_its_former_leader() {
    let mut cluster = forget_commits(0, 1);
    cluster.network.heal();
    cluster.converge(0);
    assert!(!cluster.status(1, 0).unwrap().unsure);
    assert_eq!(cluster.groups[0].model.acknowledged, 10);
}

#[test]
fn the_return_of_a_crashed_follower_causes_no_election() {
    // The longer pause lets the group hibernate.
    for (loses_power, pause) in [(false, 0), (true, 0), (false, 3000), (true, 3000)] {
        let mut cluster = cluster(0, &ALL);
        let term = cluster.status(0, 0).unwrap().term;
        (0..10).for_each(|_| _ = commit(&mut cluster, 0, 5000));
        cluster.run(pause);
        cluster.crash(1, loses_power);
        cluster.run(pause);
        cluster.boot(1);
        cluster.converge(0);
        let status = cluster.status(1, 0).unwrap();
        assert_eq!((status.term, status.unsure), (term, false), "{loses_power} {pause}");
        assert_eq!(count(&cluster, |event| matches!(event, Event::Stopped(_))), 0);
    }
}

#[test]
fn a_follower_that_has_caught_up_stays_sure_through_a_clean_restart() {
    let mut cluster = cluster(0, &ALL);
    commit(&mut cluster, 0, 10);
    cluster.crash(1, true);
    cluster.boot(1);
    cluster.converge(0);
    cluster.stop(1);
    cluster.crash(0, true);
    cluster.run(2000);
    cluster.boot(1);
    cluster.converge(0);
}

#[test]
fn a_follower_that_has_heard_from_its_leader_is_unsure_until_it_has_the_entries() {
    let mut cluster = forget_commits(0, 1);
    cluster.network.heal();
    cluster.isolate(2);
    // A congested follower gets heartbeats, but no entries.
    cluster.servers[1].health = Some(DiskHealth::Congested);
    cluster.run(600);
    assert!(cluster.status(1, 0).unwrap().leader.is_some());
    cluster.network.heal();
    cluster.isolate(0);
    cluster.servers[1].health = None;
    expect_wait_and_no_loss(&mut cluster);
}

#[test]
#[ignore = "slow"]
fn a_group_returns_with_a_prefix_after_all_have_lost_power() {
    for_each_seed(4, |seed| {
        let members = Vec::from_iter(0..2 + usize::try_from(seed % 4).unwrap());
        let mut cluster = cluster(seed, &members);
        commit(&mut cluster, 0, 10);
        for _ in 0..=INTERVAL.as_secs() {
            cluster.run(1000);
            commit(&mut cluster, 0, 3000);
        }
        for server in members.iter().copied() {
            cluster.crash(server, true);
        }
        members[1..].iter().for_each(|server| cluster.boot(*server));
        cluster.run(3000);
        assert!(cluster.serving(0).is_empty());
        cluster.boot(0);
        cluster.converge(0);
        assert!(cluster.groups[0].model.acknowledged > 0, "more than an interval is lost");
        assert!(count(&cluster, |event| matches!(event, Event::MayHaveForgotten(_))) > 0);
        commit(&mut cluster, 0, 10);
    });
}

#[test]
fn a_follower_that_had_heard_of_lost_commits_becomes_current() {
    // A power loss keeps a random part of what was not synced.
    assert!(
        (0..8).any(loses_commits_that_a_follower_has_heard_of),
        "the disks have kept everything"
    );
}

fn loses_commits_that_a_follower_has_heard_of(seed: u64) -> bool {
    let mut cluster = cluster(seed, &ALL);
    // A congested follower gets heartbeats, but no entries.
    cluster.servers[2].health = Some(DiskHealth::Congested);
    cluster.run(300);
    for _ in 0..10 {
        commit(&mut cluster, 0, 5000);
        cluster.run(50);
    }
    cluster.servers[2].health = None;
    (0..2).for_each(|server| cluster.crash(server, true));
    (0..2).for_each(|server| cluster.boot(server));
    cluster.converge(0);
    cluster.groups[0].model.acknowledged < 9
}

#[test]
#[ignore = "slow"]
fn a_learner_never_has_an_entry_that_the_leader_can_lose() {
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
            let is_shared = status.members.iter().any(|member| !member.voter);
            assert!(!is_shared || partition.persisted_mark() == partition.durable_mark());
        }
        cluster.converge(0);
    });
}
