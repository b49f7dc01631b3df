//! Volumes that are rolled back to an earlier copy.

use super::cluster::{Cluster, id};
use super::scenarios::{cluster, commit};
use crate::group::{Event, Failure};
use crate::sim::for_each_seed;

/// Two histories after a common one: the first on server 1, the second on servers 0 and 2.
#[derive(Clone, Copy, Debug, Default)]
struct Fork {
    /// The number of writes in each history. More than a few are compacted.
    writes: [usize; 2],
    /// Further elections before the writes of each history.
    elections: [usize; 2],
    /// Server 1 crashes as soon as the last write of its history is acknowledged.
    crashes_at_once: bool,
}

impl Fork {
    /// Returns a cluster in which server 1 is down.
    fn build(self, seed: u64) -> Cluster {
        // A seed replays exactly, so a second run provides the copy of the volume.
        let copy = common_history(seed).servers.remove(0).drive;
        let mut cluster = common_history(seed);
        extend(&mut cluster, [0, 1], self.elections[0], self.writes[0]);
        if !self.crashes_at_once {
            cluster.run(500);
        }
        cluster.crash(0, false);
        cluster.crash(1, false);
        cluster.servers[0].drive = copy;
        cluster.groups[0].model.forget_history();
        extend(&mut cluster, [0, 2], self.elections[1], self.writes[1]);
        cluster.run(5000);
        cluster.expects_divergence = true;
        cluster
    }
}

fn common_history(seed: u64) -> Cluster {
    let mut cluster = cluster(seed, 1, true, true);
    (0..COMMON_WRITES).for_each(|_| _ = commit(&mut cluster, 0, 10));
    cluster.converge(0);
    (0..3).for_each(|server| cluster.crash(server, false));
    cluster
}

fn extend(cluster: &mut Cluster, servers: [usize; 2], elections: usize, writes: usize) {
    for _ in 0..=elections {
        for server in servers {
            cluster.crash(server, false);
            cluster.boot(server);
        }
        cluster.converge(0);
    }
    let bytes = if writes > 10 { 4000 } else { 10 };
    (0..writes).for_each(|_| _ = commit(cluster, 0, bytes));
}

/// Waits until server 1 reports its divergence, checks that its data is intact, and rebuilds it.
#[track_caller]
fn expect_rebuild(cluster: &mut Cluster, fork: Fork) {
    let failures = |cluster: &Cluster| -> Vec<_> {
        let events = cluster.events.iter();
        events.filter(|(_, event)| matches!(event, Event::Failed(..))).cloned().collect()
    };
    cluster.run_until(|cluster| !failures(cluster).is_empty());
    cluster.run(1000);
    assert_eq!(failures(cluster), [(1, Event::Failed(id(0), Failure::Diverged))], "{fork:?}");
    let model = &cluster.groups[0].model;
    assert!(model.check_messages(cluster.partition(1, 0)), "{fork:?}");
    if !fork.crashes_at_once {
        let last_seq = cluster.partition(1, 0).totals().last_seq;
        assert_eq!(last_seq, (COMMON_WRITES + fork.writes[0]) as u64, "{fork:?}");
    }
    cluster.replace(0, 1, false);
    cluster.converge(0);
    assert_eq!(cluster.groups[0].model.acknowledged, COMMON_WRITES + fork.writes[1], "{fork:?}");
}

#[test]
#[ignore = "slow"]
fn a_replica_with_another_history_is_stopped_intact_and_rebuilt() {
    let mut forks = Vec::new();
    for writes in [[3, 3], [6, 1], [1, 6], [3, 60], [60, 3]] {
        // The same term, a higher one on the returning server, and a higher one on the others.
        for elections in [[0, 0], [2, 0], [0, 2]] {
            forks.push(Fork { writes, elections, crashes_at_once: false });
        }
    }
    for elections in [[0, 0], [0, 2]] {
        forks.push(Fork { writes: [3, 3], elections, crashes_at_once: true });
    }
    forks.push(Fork { writes: [1, 3], elections: [0, 2], crashes_at_once: false });
    for_each_seed(1, |seed| {
        for fork in &forks {
            let mut cluster = fork.build(seed);
            cluster.boot(1);
            expect_rebuild(&mut cluster, *fork);
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_compacted_history_is_compared_after_a_restart_and_a_snapshot() {
    let fork = Fork { writes: [3, 60], ..Fork::default() };
    let mut cluster = fork.build(0);
    let diverged_at = cluster.status(0, 0).unwrap().last_index - 57;
    // Server 3 gets the second history from a snapshot, and then is its only copy.
    cluster.servers.push(super::server::Server::new(3));
    cluster.boot(3);
    cluster.assign(0, &[3], &[1]);
    cluster.converge(0);
    cluster.crash(3, true);
    cluster.boot(3);
    cluster.converge(0);
    assert!(cluster.status(3, 0).unwrap().first_index > diverged_at + 1);
    cluster.boot(1);
    expect_rebuild(&mut cluster, fork);
}

#[test]
#[ignore = "slow"]
fn a_history_that_is_too_old_to_compare_is_kept() {
    let fork = Fork { writes: [3, 60], elections: [0, 70], crashes_at_once: false };
    let mut cluster = fork.build(0);
    cluster.boot(1);
    expect_rebuild(&mut cluster, fork);
}

#[test]
#[ignore = "slow"]
fn a_replica_with_another_history_wins_no_election() {
    for_each_seed(3, |seed| {
        // By its term and length, the log of server 1 is the most up to date.
        let fork = Fork { writes: [6, 2], elections: [2, 0], crashes_at_once: false };
        let mut cluster = fork.build(seed);
        cluster.crash(2, false);
        cluster.run(3000);
        cluster.boot(1);
        cluster.run(10_000);
        assert_eq!(cluster.serving(0), [0; 0], "neither history has a quorum");
        cluster.boot(2);
        cluster.process(2).groups.watch(id(0));
        cluster.run_until(|cluster| !cluster.serving(0).is_empty());
        // Server 2 may have forgotten its commit index, and voted for either history.
        let loser = usize::from(cluster.serving(0) != [1]);
        let failed = (loser, Event::Failed(id(0), Failure::Diverged));
        cluster.run_until(|cluster| cluster.events.contains(&failed));
    });
}

#[test]
fn a_rollback_that_loses_nothing_is_no_divergence() {
    let copy = common_history(0).servers.remove(0).drive;
    let mut cluster = common_history(0);
    extend(&mut cluster, [0, 1], 0, 60);
    cluster.crash(0, false);
    cluster.servers[0].drive = copy;
    cluster.crash(1, false);
    (0..3).rev().for_each(|server| {
        cluster.boot(server);
        cluster.run(2000);
    });
    cluster.converge(0);
    assert_eq!(cluster.partition(0, 0).totals().last_seq, COMMON_WRITES as u64 + 60);
}

const COMMON_WRITES: usize = 5;
