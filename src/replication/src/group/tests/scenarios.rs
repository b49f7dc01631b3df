//! Specific faults. Durations are simulated, and so the same in every run.

use std::ops::Range;
use std::time::Duration;

use super::cluster::{Cluster, id, node};
use super::model::body;
use crate::group::{DiskHealth, Event, Role, Target};
use crate::sim::for_each_seed;

pub(super) const ALL: [usize; 3] = [0, 1, 2];

/// Three servers with `groups` groups, which server 0 leads.
pub(super) fn cluster(seed: u64, groups: usize, is_durable: bool, is_tiny: bool) -> Cluster {
    let mut cluster = Cluster::new(seed, 3, is_tiny);
    for _ in 0..groups {
        cluster.create(&ALL, is_durable);
    }
    for group in 0..groups {
        assert_eq!(cluster.converge(group), 0, "the first founder leads");
    }
    cluster
}

/// Returns how many milliseconds the commit took.
#[track_caller]
pub(super) fn commit(cluster: &mut Cluster, group: usize, bytes: usize) -> u128 {
    let before = cluster.groups[group].model.acknowledged;
    cluster.write(group, bytes);
    cluster.run_until(|cluster| cluster.groups[group].model.acknowledged > before)
}

pub(super) fn count(cluster: &Cluster, matches: impl Fn(&Event) -> bool) -> usize {
    cluster.events.iter().filter(|(_, event)| matches(event)).count()
}

#[test]
fn a_sole_volatile_voter_commits_in_the_same_turn_and_sets_no_timer() {
    let mut cluster = Cluster::new(0, 1, false);
    cluster.create(&[0], false);
    cluster.turn(0);
    cluster.write(0, 10);
    cluster.turn(0);
    assert_eq!(cluster.groups[0].model.acknowledged, 1);
    cluster.run(1);
    assert_eq!(cluster.process(0).groups.next_deadline(), None);
}

#[test]
fn a_sole_durable_voter_serves_at_once_after_a_restart() {
    let mut cluster = Cluster::new(0, 1, false);
    cluster.create(&[0], true);
    cluster.converge(0);
    commit(&mut cluster, 0, 10);
    cluster.crash(0, true);
    cluster.boot(0);
    assert!(cluster.run_until(|cluster| cluster.serving(0) == [0]) < 45);
    cluster.converge(0);
}

#[test]
fn a_commit_takes_one_round_trip_and_two_frames_per_follower() {
    let mut cluster = cluster(0, 1, false, false);
    cluster.run(3000);
    let frames = cluster.network.sent_frames;
    let millis: u128 = (0..100).map(|_| commit(&mut cluster, 0, 10)).sum();
    assert_eq!(millis, 0);
    assert!(cluster.network.sent_frames - frames < 420);
}

#[test]
#[ignore = "slow"]
fn failover_is_fast_and_spreads_the_leaders() {
    for_each_seed(1, |seed| {
        for (has_hint, is_idle, limit) in
            [(false, true, 1000), (true, true, 300), (false, false, 1000)]
        {
            let mut cluster = cluster(seed, 100, true, false);
            cluster.run(if is_idle { 3000 } else { 100 });
            cluster.crash(0, false);
            if has_hint {
                cluster.run(1);
                cluster.disconnect(0);
            }
            let millis = cluster
                .run_until(|cluster| (0..100).all(|group| cluster.serving(group).len() == 1));
            assert!(millis < limit, "{millis} ms with hint {has_hint}");
            let led = (0..100).filter(|group| cluster.serving(*group) == [1]).count();
            assert!((20..80).contains(&led), "{led} with hint {has_hint}");
        }
    });
}

#[test]
fn idle_groups_cost_no_traffic_and_reads_no_writes() {
    let mut cluster = cluster(0, 100, true, false);
    cluster.run(3000);
    let bytes = cluster.network.sent_bytes;
    cluster.run(1000);
    assert!(cluster.network.sent_bytes - bytes < 2000);
    let writes =
        |cluster: &Cluster| ALL.map(|server| cluster.servers[server].drive.disk.counts().mutations);
    let before = writes(&cluster);
    cluster.read(7);
    assert!(cluster.run_until(|cluster| cluster.confirmed_reads == 1) < 2);
    cluster.run(3000);
    assert_eq!(writes(&cluster), before);
    assert!(ALL.iter().all(|server| cluster.status(*server, 7).unwrap().hibernating));
}

#[test]
fn pauses_cause_no_elections() {
    let mut cluster = cluster(0, 3, false, false);
    cluster.events.clear();
    for (servers, millis) in [(&[0][..], 500), (&[1, 2], 1200), (&[1], 9000), (&ALL, 9000)] {
        for server in servers {
            cluster.servers[*server].paused_until = cluster.now + Duration::from_millis(millis);
        }
        cluster.write(0, 10);
        cluster.run(millis + 2000);
    }
    assert_eq!(cluster.events, []);
}

#[test]
fn a_hibernating_leader_that_is_cut_off_stops_serving() {
    for is_one_way in [false, true] {
        let mut cluster = cluster(0, 1, false, false);
        cluster.run(3000);
        if is_one_way {
            ALL.iter().for_each(|server| cluster.network.cut(node(*server), node(0)));
        } else {
            cluster.isolate(0);
        }
        assert!(cluster.run_until(|cluster| matches!(cluster.serving(0)[..], [1 | 2])) < 2000);
        cluster.run_until(|cluster| cluster.events.contains(&(0, Event::QuorumLost(id(0)))));
    }
}

#[test]
fn a_leader_without_a_quorum_rolls_back_for_readers() {
    let mut cluster = cluster(0, 1, true, false);
    commit(&mut cluster, 0, 10);
    cluster.isolate(0);
    cluster.write(0, 10);
    cluster.run(4000);
    assert!(!cluster.partition(0, 0).has_uncommitted());
    assert_eq!(cluster.partition(0, 0).totals().messages, 1);
}

#[test]
fn a_shutdown_drains_and_transfers_leadership() {
    let mut cluster = cluster(0, 5, true, false);
    (0..5).for_each(|group| cluster.write(group, 10));
    cluster.process(0).groups.shut_down();
    let is_done =
        |cluster: &Cluster| cluster.servers[0].process.as_ref().unwrap().groups.is_shut_down();
    assert!(cluster.run_until(is_done) < 50);
    cluster.crash(0, false);
    assert!(
        cluster.run_until(|cluster| (0..5).all(|group| cluster.serving(group).len() == 1)) < 50
    );
    assert!(cluster.groups.iter().all(|group| group.model.acknowledged == 1));
}

#[test]
fn a_leader_with_a_bad_disk_hands_over() {
    for health in [Some(DiskHealth::Full), Some(DiskHealth::Failed), None] {
        let mut cluster = cluster(0, 2, true, false);
        cluster.run(3000);
        cluster.servers[0].health = health;
        cluster.servers[0].drive.is_stalled = health != Some(DiskHealth::Full);
        cluster.write(0, 10);
        cluster
            .run_until(|cluster| (0..2).all(|group| matches!(cluster.serving(group)[..], [1 | 2])));
        let last_index = cluster.status(0, 0).unwrap().last_index;
        commit(&mut cluster, 0, 10);
        cluster.run(100);
        assert_eq!(cluster.status(0, 0).unwrap().last_index, last_index, "{health:?}");
    }
}

#[test]
fn a_leader_hands_over_early_only_if_its_disk_alone_is_slow() {
    for (stalled, leaders) in [(&ALL[..], 0..1), (&[0], 1..3)] {
        let mut cluster = cluster(0, 1, true, false);
        stalled.iter().for_each(|server| cluster.servers[*server].drive.is_stalled = true);
        cluster.write(0, 10);
        cluster.run(2000);
        assert!(matches!(cluster.serving(0)[..], [leader] if leaders.contains(&leader)));
    }
}

#[test]
fn full_disks_still_elect_a_leader_and_commit() {
    let mut cluster = cluster(0, 1, true, false);
    ALL.iter().for_each(|server| cluster.servers[*server].health = Some(DiskHealth::Full));
    cluster.crash(0, false);
    let leader = cluster.converge(0);
    assert!(cluster.process(leader).groups.is_full(id(0)));
    commit(&mut cluster, 0, 10);
}

#[test]
fn a_follower_with_a_full_disk_gets_removals_but_no_messages() {
    for_each_seed(1, |seed| {
        let mut cluster = cluster(seed, 1, true, false);
        cluster.messages_max = 15;
        (0..10).for_each(|_| _ = commit(&mut cluster, 0, 100));
        cluster.converge(0);
        let before = cluster.partition(2, 0).totals();
        assert!(before.messages > 0);
        cluster.servers[2].health = Some(DiskHealth::Full);
        cluster.run(500);
        (0..2).for_each(|_| _ = commit(&mut cluster, 0, 100));
        cluster.run(6000);
        assert!(cluster.partition(2, 0).is_consistent(), "nothing has been removed");
        // The second round of removals comes when the follower already has a partial snapshot.
        for rounds in [6, 40] {
            let messages = cluster.partition(2, 0).totals().messages;
            (0..rounds).for_each(|_| _ = commit(&mut cluster, 0, 100));
            cluster.run_until(|cluster| cluster.partition(2, 0).totals().messages < messages);
        }
        cluster.run_until(|cluster| cluster.partition(2, 0).totals().messages == 0);
        assert_eq!(cluster.partition(2, 0).totals().last_seq, before.last_seq);
        // A quorum that needs the follower completes its snapshot.
        cluster.crash(0, false);
        cluster.run_until(|cluster| cluster.serving(0) == [1]);
        commit(&mut cluster, 0, 100);
        assert!(!cluster.partition(2, 0).has_partial_snapshot());
    });
}

#[test]
fn entries_in_flight_leave_the_margin_of_a_followers_disk() {
    for_each_seed(1, |seed| {
        let mut cluster = cluster(seed, 1, true, false);
        restart_on_small_disk(&mut cluster, 2);
        commit(&mut cluster, 0, 10);
        cluster.converge(0);
        cluster.run(2000);
        (0..12).for_each(|_| cluster.write(0, 500_000));
        cluster.run(3000);
        let store = &cluster.process(2).store;
        assert_eq!(store.health(), ringmesh_storage::Health::Full);
        assert!(!store.is_tight());
        assert!(cluster.partition(2, 0).totals().messages < 5);
        cluster.servers[2].drive.disk.set_free_space(None);
        cluster.converge(0);
    });
}

#[test]
fn a_snapshot_leaves_the_margin_of_a_followers_disk() {
    for_each_seed(1, |seed| {
        let mut cluster = cluster(seed, 1, true, false);
        cluster.crash(2, false);
        (0..12).for_each(|_| _ = commit(&mut cluster, 0, 500_000));
        // The leader forgets its log when it has been idle for a minute.
        cluster.run(70_000);
        restart_on_small_disk(&mut cluster, 2);
        cluster.run(3000);
        assert!(cluster.partition(2, 0).has_partial_snapshot());
        assert!(!cluster.process(2).store.is_tight());
        cluster.servers[2].drive.disk.set_free_space(None);
        cluster.converge(0);
    });
}

/// Restarts a server on a disk with 4 MiB free.
fn restart_on_small_disk(cluster: &mut Cluster, server: usize) {
    cluster.crash(server, false);
    cluster.servers[server].drive.disk.set_free_space(Some(4 << 20));
    cluster.boot(server);
}

/// Has the serving replica remove all messages, which the model does not follow.
///
/// A purge would hide the loss of an acknowledged message, so the replicas are first compared with
/// the model.
fn purge(cluster: &mut Cluster) {
    let leader = cluster.serving(0)[0];
    let partition = cluster.partition(leader, 0).clone();
    cluster.check(0);
    let model = &cluster.groups[0].model;
    assert!(model.depth(&partition) >= model.acknowledged, "an acknowledged message is lost");
    assert!(model.check_messages(&partition));
    for seq in 1..=partition.totals().last_seq {
        partition.remove(seq);
    }
    cluster.process(leader).groups.on_dirty(partition.id());
}

fn is_empty_everywhere(cluster: &Cluster) -> bool {
    (0..cluster.servers.len()).all(|server| cluster.partition(server, 0).totals().messages == 0)
}

#[test]
fn a_full_follower_keeps_its_margin_when_the_quorum_needs_it() {
    for_each_seed(4, |seed| {
        // After an idle minute the leader has forgotten its log, and sends a snapshot.
        for idle_millis in [0, 70_000] {
            let mut cluster = cluster(seed, 1, true, false);
            cluster.crash(2, false);
            (0..12).for_each(|_| _ = commit(&mut cluster, 0, 500_000));
            cluster.run(idle_millis);
            restart_on_small_disk(&mut cluster, 2);
            cluster.run(1000);
            if idle_millis > 0 {
                cluster.run_until(|cluster| cluster.partition(2, 0).has_partial_snapshot());
            }
            cluster.crash(1, false);
            cluster.run(20_000);
            assert!(!cluster.process(2).store.is_tight(), "after {idle_millis} ms");
            cluster.boot(1);
            cluster.run(5000);
            purge(&mut cluster);
            cluster.run_until(is_empty_everywhere);
            cluster.run_until(|cluster| cluster.status(2, 0).unwrap().current);
        }
    });
}

/// A cluster whose leader, server 0, has just logged 6 MB that do not fit on the `small` disks.
fn overfill(seed: u64, replicas: usize, small: Range<usize>) -> Cluster {
    let mut cluster = Cluster::new(seed, replicas, false);
    cluster.create(&Vec::from_iter(0..replicas), true);
    assert_eq!(cluster.converge(0), 0);
    for follower in small {
        restart_on_small_disk(&mut cluster, follower);
        cluster.run(1000);
    }
    cluster.converge(0);
    commit(&mut cluster, 0, 10);
    cluster.run(2000);
    for _ in 0..12 {
        cluster.write(0, 500_000);
        cluster.turn(0);
    }
    cluster
}

/// Checks that the group waits, and that it serves again once the last server's disk has room.
fn expect_wait_for_room(cluster: &mut Cluster) {
    assert!(cluster.serving(0).is_empty());
    cluster.servers.last_mut().unwrap().drive.disk.set_free_space(None);
    cluster.run_until(|cluster| !cluster.serving(0).is_empty());
    commit(cluster, 0, 10);
    cluster.check(0);
}

#[test]
fn uncommitted_messages_that_fit_on_no_quorum_do_not_block_a_purge() {
    for_each_seed(1, |seed| {
        for (replicas, small) in [(2, 1..2), (3, 1..3), (4, 2..4), (5, 2..5)] {
            let mut cluster = overfill(seed, replicas, small.clone());
            let events_before = cluster.events.len();
            cluster.run(10_000);
            for follower in small.clone() {
                assert!(!cluster.process(follower).store.is_tight(), "of {replicas} replicas");
            }
            let events = &cluster.events[events_before..];
            assert!(events.iter().any(|event| matches!(event, (0, Event::Yielding(..)))));
            // Of four replicas, the chosen follower needs the vote of the other full follower. If
            // that follower finds room for one more entry just then, a server with all messages
            // wins, and the group is in the state of the next test.
            let has_taken_over = events.iter().any(|(_, event)| {
                matches!(event, Event::LeaderChanged(_, Some(leader))
                    if small.contains(&usize::try_from(leader.node.0).unwrap()))
            });
            if replicas == 4 && !has_taken_over && cluster.serving(0).is_empty() {
                expect_wait_for_room(&mut cluster);
                continue;
            }
            assert_eq!(cluster.serving(0).len(), 1, "of {replicas} replicas");
            purge(&mut cluster);
            cluster.run_until(is_empty_everywhere);
        }
    });
}

/// Half of the replicas cannot win an election alone, and a leader cannot rule out that an earlier
/// leader has committed the messages. So it keeps them.
#[test]
fn messages_of_an_earlier_term_wait_for_room_if_half_of_the_disks_are_full() {
    for_each_seed(1, |seed| {
        let mut cluster = overfill(seed, 2, 1..2);
        cluster.run(1000);
        cluster.crash(0, false);
        cluster.boot(0);
        cluster.run(10_000);
        assert!(!cluster.process(1).store.is_tight());
        expect_wait_for_room(&mut cluster);
    });
}

#[test]
fn a_follower_that_refuses_entries_gets_the_removals_that_other_full_disks_commit() {
    for_each_seed(1, |seed| {
        let mut cluster = cluster(seed, 1, true, false);
        restart_on_small_disk(&mut cluster, 2);
        cluster.converge(0);
        (0..12).for_each(|_| _ = commit(&mut cluster, 0, 500_000));
        cluster.servers[1].health = Some(DiskHealth::Full);
        cluster.run(500);
        purge(&mut cluster);
        cluster.run_until(is_empty_everywhere);
    });
}

#[test]
fn followers_on_tight_disks_accept_removals() {
    for_each_seed(1, |seed| {
        let mut cluster = cluster(seed, 1, true, false);
        (0..4).for_each(|_| _ = commit(&mut cluster, 0, 100_000));
        cluster.run(20_000);
        for follower in [1, 2] {
            cluster.servers[follower].drive.disk.set_free_space(Some(400 << 10));
        }
        // A store measures its disk after a write.
        commit(&mut cluster, 0, 10);
        cluster.run(2000);
        assert!([1, 2].iter().all(|follower| cluster.process(*follower).store.is_tight()));
        purge(&mut cluster);
        cluster.run_until(is_empty_everywhere);
    });
}

#[test]
fn a_leader_reports_when_its_quorum_needs_a_full_disk() {
    let mut cluster = cluster(0, 1, true, false);
    let full = Some(DiskHealth::Full);
    let ok = None;
    for (server, health, changes) in [(1, full, 0), (2, full, 1), (1, ok, 2)] {
        cluster.servers[server].health = health;
        cluster.run(3000);
        assert_eq!(count(&cluster, |event| *event == Event::SpaceChanged(id(0))), changes);
        assert_eq!(cluster.process(0).groups.is_full(id(0)), changes == 1);
    }
}

#[test]
fn an_entry_may_be_larger_than_every_limit() {
    let mut cluster = cluster(0, 1, false, true);
    commit(&mut cluster, 0, 1 << 20);
    cluster.converge(0);
    assert!(cluster.network.sent_bytes < 9 << 18);
}

#[test]
#[ignore = "slow"]
fn a_replica_catches_up_over_a_slow_link_under_load() {
    for is_durable in [false, true] {
        let mut cluster = cluster(0, 1, is_durable, true);
        cluster.messages_max = 200;
        cluster.isolate(2);
        (0..250).for_each(|_| _ = commit(&mut cluster, 0, 4000));
        cluster.run(3000);
        cluster.network.heal();
        cluster.network.bytes_per_second = 100_000;
        let start = cluster.now;
        let bytes = cluster.network.sent_bytes;
        cluster.run(500);
        assert!(!cluster.status(2, 0).unwrap().current);
        while !cluster.status(2, 0).unwrap().current {
            assert!(cluster.now - start < Duration::from_secs(20), "{}", cluster.describe());
            commit(&mut cluster, 0, 500);
            cluster.run(50);
        }
        assert!(cluster.network.sent_bytes - bytes < 1_400_000);
        assert_eq!(cluster.converge(0), 0);
    }
}

#[test]
#[ignore = "slow"]
fn the_entries_that_follow_a_snapshot_stay_cached_up_to_four_times_the_limit() {
    // The limit is 32 KiB, and a volatile group has no WAL to fall back on.
    for (writes, needs_another) in [(20, false), (40, true)] {
        let mut cluster = cluster(0, 1, false, true);
        cluster.messages_max = usize::MAX;
        cluster.isolate(2);
        (0..250).for_each(|_| _ = commit(&mut cluster, 0, 4000));
        cluster.run(3000);
        cluster.network.heal();
        cluster.network.bytes_per_second = 100_000;
        let applied = |cluster: &Cluster, server| cluster.status(server, 0).unwrap().applied;
        let has_partial_snapshot =
            |cluster: &Cluster| cluster.partition(2, 0).has_partial_snapshot();
        let snapshot = applied(&cluster, 0);
        cluster.run_until(has_partial_snapshot);
        cluster.run(500);
        (0..writes).for_each(|_| _ = commit(&mut cluster, 0, 4000));
        assert!(has_partial_snapshot(&cluster));
        cluster.run_until(|cluster| applied(cluster, 2) >= snapshot);
        cluster.run_until(|cluster| {
            has_partial_snapshot(cluster) || applied(cluster, 2) == applied(cluster, 0)
        });
        assert_eq!(has_partial_snapshot(&cluster), needs_another, "{writes} writes");
        cluster.converge(0);
    }
}

#[test]
fn a_snapshot_reaches_a_replica_that_the_quorum_needs() {
    for is_durable in [false, true] {
        let mut cluster = cluster(0, 1, is_durable, true);
        cluster.isolate(2);
        (0..100).for_each(|_| _ = commit(&mut cluster, 0, 4000));
        cluster.run(5000);
        cluster.crash(1, false);
        // Its removal cannot commit before the snapshot, and must not be part of it.
        cluster.write(0, 10);
        cluster.network.heal();
        cluster.converge(0);
        commit(&mut cluster, 0, 10);
    }
}

#[test]
#[ignore = "slow"]
fn a_group_grows_moves_and_shrinks_under_load() {
    for is_durable in [false, true] {
        let mut cluster = Cluster::new(0, 6, true);
        cluster.create(&[0], is_durable);
        for voters in [&[0][..], &ALL, &[3, 4, 5], &[1], &[1, 2]] {
            cluster.assign(0, voters, &[]);
            for _ in 0..50 {
                cluster.write(0, 100);
                cluster.run(10);
            }
            assert_eq!(cluster.converge(0), voters[0]);
        }
        assert!(cluster.groups[0].model.acknowledged > 200);
    }
}

#[test]
fn a_replica_that_lost_its_log_keeps_its_messages_and_does_not_vote() {
    let mut cluster = cluster(0, 1, true, false);
    (0..20).for_each(|_| _ = commit(&mut cluster, 0, 10_000));
    cluster.converge(0);
    cluster.isolate(0);
    cluster.replace(0, 2, true);
    cluster.run(5000);
    assert_eq!(cluster.serving(0), [0; 0]);
    assert_eq!(cluster.status(2, 0).unwrap().role, Role::Joining);
    let bytes = cluster.network.sent_bytes;
    cluster.network.heal();
    cluster.converge(0);
    assert!(cluster.network.sent_bytes - bytes < 20_000);
}

#[test]
fn a_forced_survivor_keeps_its_log_and_ignores_old_members() {
    let mut cluster = cluster(0, 1, true, false);
    commit(&mut cluster, 0, 10);
    cluster.converge(0);
    let replica = cluster.groups[0].members[&1].replica;
    cluster.process(1).groups.force(id(0), replica, 1);
    cluster.run(3000);
    cluster.crash(1, true);
    cluster.boot(1);
    cluster.run(3000);
    let status = cluster.status(1, 0).unwrap();
    assert!(status.serving && status.identity.epoch == 1);
    assert_eq!(cluster.partition(1, 0).totals().messages, 1);
}

#[test]
fn a_damaged_wal_costs_a_replica_its_id_and_reuses_no_sequence() {
    for_each_seed(2, |seed| {
        let mut cluster = cluster(seed, 1, true, false);
        cluster.create(&[0], true);
        cluster.converge(1);
        (0..40).for_each(|write| _ = commit(&mut cluster, write % 2, 1000));
        cluster.crash(0, true);
        let disk = &cluster.servers[0].drive.disk;
        let body = body(8, 8);
        for (path, _) in disk.files() {
            // Both groups have written this body.
            for (at, _) in
                disk.content(&path).windows(8).enumerate().filter(|(_, window)| *window == body)
            {
                disk.damage(&path, at);
            }
        }
        cluster.boot(0);
        cluster
            .run_until(|cluster| count(cluster, |event| matches!(event, Event::Failed(..))) == 2);
        cluster.converge(0);
        assert_eq!(cluster.partition(0, 0).totals().messages, 20);
        assert!(!cluster.partition(0, 0).is_damaged());
        cluster.run_until(|cluster| cluster.events.contains(&(0, Event::DataLost(id(1)))));
        assert!(cluster.partition(0, 1).totals().last_seq >= 20);
    });
}

#[test]
fn a_sole_member_serves_committed_messages_after_its_disk_fails() {
    let mut cluster = Cluster::new(0, 1, false);
    cluster.create(&[0], true);
    cluster.converge(0);
    commit(&mut cluster, 0, 10);
    cluster.servers[0].drive.disk.set_error_rate(10_000);
    cluster.write(0, 10);
    cluster.run(1000);
    assert!(!cluster.partition(0, 0).has_uncommitted());
    assert_eq!(cluster.serving(0), [0]);
    assert_eq!(cluster.partition(0, 0).totals().messages, 1);
}

#[test]
fn nothing_commits_before_a_follower_has_persisted_it() {
    let mut cluster = cluster(0, 1, true, false);
    cluster.servers[1].drive.is_stalled = true;
    cluster.servers[2].drive.is_stalled = true;
    cluster.write(0, 10);
    cluster.run(10_000);
    assert_eq!(cluster.groups[0].model.acknowledged, 0);
    cluster.servers[2].drive.is_stalled = false;
    cluster.run_until(|cluster| cluster.groups[0].model.acknowledged == 1);
}

#[test]
fn a_returning_member_gets_what_was_written_without_entries() {
    let mut cluster = Cluster::new(0, 2, false);
    cluster.create(&[0, 1], false);
    cluster.converge(0);
    // Bypasses the controller, so that the removed replica keeps its state.
    let voters = vec![cluster.groups[0].members[&0]];
    cluster.process(0).groups.set_target(id(0), Target { version: 1, voters, learners: vec![] });
    cluster.run(100);
    cluster.write(0, 10);
    cluster.run(100);
    cluster.assign(0, &[0, 1], &[]);
    cluster.converge(0);
    assert_eq!(cluster.partition(1, 0).totals().messages, 1);
}

#[test]
fn followers_give_up_a_leader_that_has_committed_its_own_removal() {
    for_each_seed(4, |seed| {
        let mut cluster = cluster(seed, 1, true, false);
        let last_index = |cluster: &Cluster, server| cluster.status(server, 0).unwrap().last_index;
        // The second entry ends the joint configuration. Only the replica that it removes gets it.
        let removal = last_index(&cluster, 0) + 2;
        cluster.assign(0, &[0, 1], &[]);
        cluster.run_until(|cluster| last_index(cluster, 0) == removal);
        cluster.network.cut(node(0), node(1));
        cluster.servers[0].drive.disk.set_stalled(true);
        cluster.run_until(|cluster| last_index(cluster, 2) == removal);
        cluster.crash(0, true);
        cluster.servers[0].drive.disk.set_stalled(false);
        cluster.boot(0);
        // While the link between the other two is cut, only that replica can be elected.
        cluster.network.cut(node(1), node(0));
        let knows_removal =
            |cluster: &Cluster, server| cluster.status(server, 0).unwrap().commit >= removal;
        cluster.run_until(|cluster| knows_removal(cluster, 0) && knows_removal(cluster, 1));
        cluster.crash(2, false);
        cluster.network.heal();
        cluster.converge(0);
    });
}
