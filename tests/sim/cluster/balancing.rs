//! Which member of a queue group gets a request, in a cluster whose routes have delays.
//!
//! The outcomes are random samples, and the nightly run draws hundreds. So a bound must be far from
//! the usual outcome, and from the outcome without the rule that it tests.

use std::time::Duration;

use ringmesh_ring::sim::seeds;
use ringmesh_test_support::OnPanic;

use super::zones::Manner::{Concurrent, Erratic, Fails, Hung, Serial};
use super::zones::{Manner, Zones};

const NEAREST: &str = "nearest";
/// After this time, a server asks anew how far away the members are.
const SURVEY: Duration = Duration::from_secs(2);

/// Runs a scenario with one shard and with three. It gets the number of shards, and a seed.
fn on_each_layout(scenario: impl Fn(usize, u64)) {
    for seed in seeds(0..1) {
        for shards in [1, 3] {
            let _hint = OnPanic(move || format!("{shards} shards, SEEDS={seed}"));
            scenario(shards, seed);
        }
    }
}

/// Three servers with two members each, and a caller on each shard of the first. The other two are
/// `distance` milliseconds away from it.
fn three_zones(near: [Manner; 2], far: Manner, distance: u64, layout: (usize, u64)) -> Zones {
    let (shards, seed) = layout;
    let mut zones =
        Zones::start(&[distance, 0, 2 * distance].map(|at| (at, NEAREST)), shards, seed);
    zones.join(0, &near);
    (1..3).for_each(|server| zones.join(server, &[far; 2]));
    zones.add_callers(0, shards);
    zones
}

#[test]
fn requests_stay_with_free_members_of_their_server() {
    on_each_layout(|shards, seed| {
        let mut zones = three_zones([Serial(0); 2], Serial(0), 10, (shards, seed));
        let outcome = zones.offer(200, 500.0);
        assert!(outcome.share_of(0..2) >= 97.0 && outcome.mean < 1.0, "{outcome:?}");
        assert!(outcome.shares[..2].iter().all(|share| *share > 30.0), "{outcome:?}");
        let report = zones.report(0);
        let counted = [report.local_requests, report.remote_requests].map(|count| count as f64);
        assert_eq!(counted, [2.0 * outcome.share_of(0..2), 2.0 * outcome.share_of(2..6)]);
        let report = zones.report(1);
        assert_eq!((report.local_requests, report.remote_requests), (0, 0));
    });
}

#[test]
#[ignore = "slow"]
fn server_without_a_member_prefers_the_nearest_that_has_one() {
    on_each_layout(|shards, seed| {
        // The servers in the callers' zone have no member. With three shards, their routes share
        // shards with those of the other zones.
        let mut zones = Zones::start(&[0, 0, 0, 4, 12, 12].map(|at| (at, NEAREST)), shards, seed);
        (3..6).for_each(|server| zones.join(server, &[Serial(0)]));
        zones.add_callers(0, shards);
        let outcome = zones.offer(200, 200.0);
        assert!(outcome.shares[0] >= 94.0, "{outcome:?}");
        let report = zones.report(0);
        assert_eq!(
            (report.is_listed, report.local_requests, report.remote_requests),
            (true, 0, 200)
        );

        zones.join(1, &[Serial(0)]);
        zones.run_for(SURVEY);
        zones.offer(100, 200.0);
        let outcome = zones.offer(200, 200.0);
        assert!(outcome.shares[3] >= 97.0, "a nearer member has joined: {outcome:?}");
        zones.leave(3);
        zones.run_for(SURVEY);
        let outcome = zones.offer(200, 200.0);
        assert!(outcome.shares[0] >= 97.0, "it has left: {outcome:?}");
    });
}

#[test]
#[ignore = "slow"]
fn no_queue_builds_at_a_near_member_while_a_distant_one_is_idle() {
    on_each_layout(|shards, seed| {
        // The near members can do 100 requests a second. At 70, both are busy for 3 requests in 10,
        // and all six for fewer than 1 in 100.
        let mut zones = three_zones([Serial(20); 2], Serial(20), 4, (shards, seed));
        zones.offer(50, 70.0);
        let outcome = zones.offer(300, 70.0);
        assert!(outcome.queued < 8.0 && outcome.share_of(0..2) > 60.0, "{outcome:?}");
        let outcome = zones.offer(400, 200.0);
        assert!(outcome.mean < 32.0 && outcome.p99 < 100.0, "{outcome:?}");
    });
}

#[test]
#[ignore = "slow"]
fn short_job_waits_for_a_near_member_rather_than_travel() {
    on_each_layout(|shards, seed| {
        let mut zones = three_zones([Serial(1); 2], Serial(1), 30, (shards, seed));
        zones.offer(100, 500.0);
        let outcome = zones.offer(500, 1000.0);
        assert!(outcome.share_of(0..2) > 98.0 && outcome.mean < 3.0, "{outcome:?}");
    });
}

#[test]
#[ignore = "slow"]
fn members_that_work_on_many_requests_at_once_keep_them_near() {
    on_each_layout(|shards, seed| {
        let mut zones = three_zones([Concurrent(10); 2], Concurrent(10), 4, (shards, seed));
        zones.offer(1000, 1500.0);
        let outcome = zones.offer(500, 1500.0);
        assert!(outcome.share_of(0..2) > 90.0, "{outcome:?}");
        assert!(outcome.shares[..2].iter().all(|share| *share > 35.0), "{outcome:?}");

        // They begin to take one job at a time, and can do only 200 a second.
        (0..6).for_each(|member| zones.set_manner(member, Serial(10)));
        zones.offer(400, 400.0);
        let outcome = zones.offer(400, 400.0);
        assert!(outcome.mean < 20.0, "{outcome:?}");
    });
}

#[test]
#[ignore = "slow"]
fn jobs_that_vary_by_more_than_the_distance_stay_near() {
    on_each_layout(|shards, seed| {
        let mut zones = three_zones([Erratic(10); 2], Erratic(10), 1, (shards, seed));
        zones.offer(100, 25.0);
        let outcome = zones.offer(200, 25.0);
        assert!(outcome.share_of(0..2) > 80.0, "{outcome:?}");
    });
}

#[test]
#[ignore = "slow"]
fn hung_near_members_are_skipped_until_they_recover() {
    on_each_layout(|shards, seed| {
        for has_worked in [false, true] {
            let mut zones = three_zones([Serial(0); 2], Serial(0), 10, (shards, seed));
            if has_worked {
                zones.offer(100, 200.0);
            }
            (0..2).for_each(|member| zones.set_manner(member, Hung));
            let outcome = zones.offer(600, 200.0);
            assert!(outcome.failed < 4.0, "{has_worked}: {outcome:?}");
            (0..2).for_each(|member| zones.set_manner(member, Serial(0)));
            zones.offer(400, 200.0);
            let outcome = zones.offer(100, 200.0);
            assert!(outcome.share_of(0..2) > 95.0, "{has_worked}: {outcome:?}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn near_members_with_errors_get_no_more_than_their_random_share() {
    on_each_layout(|shards, seed| {
        let offer = |near, far| {
            let mut zones = three_zones([near; 2], far, 4, (shards, seed));
            zones.offer(500, 500.0);
            zones.offer(800, 500.0)
        };
        for (errors, job) in [(100, 0), (100, 5), (30, 0)] {
            let outcome = offer(Fails(errors), Serial(job));
            assert!(outcome.is_at_most_random(0..2), "{errors} %, {job} ms: {outcome:?}");
        }
        // Errors that all members have, such as "not found", are no reason to travel.
        let outcome = offer(Fails(20), Fails(20));
        assert!(outcome.share_of(0..2) > 60.0, "{outcome:?}");
    });
}

#[test]
#[ignore = "slow"]
fn slow_near_members_get_no_more_than_their_random_share() {
    on_each_layout(|shards, seed| {
        let mut zones = three_zones([Concurrent(50); 2], Concurrent(1), 2, (shards, seed));
        // At this rate, a near member is free for four requests in five.
        zones.offer(40, 20.0);
        let outcome = zones.offer(150, 20.0);
        assert!(outcome.is_at_most_random(0..2), "{outcome:?}");
        (0..2).for_each(|member| zones.set_manner(member, Concurrent(1)));
        let outcome = zones.offer(200, 100.0);
        assert!(outcome.share_of(0..2) > 75.0, "{outcome:?}");
    });
}

/// A server with `random` chooses among its members as nats-server does.
#[test]
#[ignore = "slow"]
fn members_on_servers_that_choose_at_random_are_preferred_by_distance() {
    on_each_layout(|shards, seed| {
        let mut zones = Zones::start(&[(0, NEAREST), (0, "random"), (10, "random")], shards, seed);
        (1..3).for_each(|server| zones.join(server, &[Serial(0); 2]));
        zones.add_callers(0, shards);
        let outcome = zones.offer(200, 200.0);
        assert!(outcome.share_of(0..2) >= 95.0, "{outcome:?}");
        (0..2).for_each(|member| zones.set_manner(member, Hung));
        let outcome = zones.offer(600, 200.0);
        assert!(outcome.failed < 5.0, "{outcome:?}");
    });
}

#[test]
#[ignore = "slow"]
fn reload_turns_the_preference_on_and_off() {
    on_each_layout(|shards, seed| {
        let mut zones = three_zones([Serial(1); 2], Serial(1), 10, (shards, seed));
        for other in ["skip_stuck", "random", "least_requests"] {
            zones.reload(0, other);
            let outcome = zones.offer(150, 300.0);
            assert!(other == "least_requests" || outcome.is_at_most_random(0..2), "{outcome:?}");
            zones.reload(0, NEAREST);
            let outcome = zones.offer(150, 300.0);
            assert!(outcome.share_of(0..2) > 92.0, "after {other}: {outcome:?}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn hung_member_of_a_pair_is_skipped_by_default() {
    on_each_layout(|shards, seed| {
        for places in [[0, 0], [0, 1], [1, 0], [1, 1]] {
            let mut zones = Zones::start(&[(0, "skip_stuck"), (10, "skip_stuck")], shards, seed);
            zones.join(places[0], &[Hung]);
            zones.join(places[1], &[Serial(1)]);
            zones.add_callers(0, 1);
            let outcome = zones.offer(600, 200.0);
            assert!(outcome.failed < 10.0, "{places:?}: {outcome:?}");
        }
    });
}

/// The working member can do 100 of the 130 requests a second. If it got them all, its queue would
/// grow until all of them timed out. With a random choice, half of them fail.
#[test]
#[ignore = "slow"]
fn partner_of_a_hung_member_takes_no_more_than_it_can() {
    on_each_layout(|shards, seed| {
        for policy in ["skip_stuck", NEAREST] {
            let mut zones = Zones::start(&[(0, policy), (4, policy)], shards, seed);
            zones.join(0, &[Hung]);
            zones.join(1, &[Serial(10)]);
            zones.add_callers(0, 1);
            let outcome = zones.offer(800, 130.0);
            assert!(outcome.failed < 42.0 && outcome.p99 < 250.0, "{policy}: {outcome:?}");
        }
    });
}
