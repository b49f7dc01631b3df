//! Each scenario runs twice with the same requests: balanced, and with random choice. Balancing
//! must never be clearly worse, and must be better where it can tell the members apart.

use super::simulation::Behaviour::{
    self, Absent, Concurrent, FailsOpenly, FailsQuietly, Hung, Serial,
};
use super::simulation::Node::{self, Foreign, Hop, Member};
use super::simulation::{Outcome, Reply, Scenario, local};

const HEALTHY: Behaviour = Serial(2.0);
const SLOW: Behaviour = Serial(40.0);
const QUIET: Behaviour = FailsQuietly(0.1);

/// Returns the balanced and the random outcome, once it is clear that the first is not worse.
#[track_caller]
fn compare(scenario: &Scenario) -> (Outcome, Outcome) {
    let [balanced, random] = [true, false].map(|is_balanced| scenario.run(is_balanced, 1));
    let report = format!("{scenario:?}\nbalanced {balanced:.1?}\nrandom {random:.1?}");
    assert!(balanced.failed <= random.failed * 1.125 + 1.0, "{report}");
    // Requests that random choice loses are not in its latencies.
    if balanced.failed > random.failed - 1.0 {
        assert!(balanced.mean <= random.mean * 1.125, "{report}");
        assert!(balanced.p99 <= random.p99 * 1.25, "{report}");
    }
    (balanced, random)
}

/// A group of healthy members, except for the first.
fn group(first: Behaviour, size: usize) -> Scenario {
    let mut members = vec![HEALTHY; size];
    members[0] = first;
    Scenario::new(&members)
}

/// Ways to spread four members over shards and servers.
fn layouts() -> [Vec<Node>; 6] {
    let alone = |member| Hop(vec![Member(member)]);
    [
        local(0..4),
        (0..4).map(alone).collect(),
        vec![Member(0), Member(1), Hop(local(2..4))],
        vec![Hop(local(0..2)), Member(2), Member(3)],
        vec![Hop(local(0..2)), Hop(local(2..4))],
        vec![Hop(vec![Hop(local(0..3))]), Member(3)],
    ]
}

#[test]
fn healthy_group_is_even_and_queues_less() {
    for layout in layouts() {
        let (balanced, random) = compare(&Scenario { layout, rate: 1400.0, ..group(HEALTHY, 4) });
        assert!(balanced.shares.iter().all(|share| (22.0..28.0).contains(share)), "{balanced:?}");
        assert!(balanced.p99 < 0.8 * random.p99, "{balanced:?} {random:?}");
    }
}

#[test]
fn hung_slow_or_failing_member_is_avoided_in_every_layout() {
    let (healthy, _) = compare(&group(HEALTHY, 4));
    for layout in layouts() {
        for first in [Hung, SLOW, Concurrent(40.0), FailsOpenly] {
            let scenario = Scenario { layout: layout.clone(), ..group(first, 4) };
            let (balanced, _) = compare(&scenario);
            assert!(balanced.shares[0] < 1.0, "{scenario:?} {balanced:?}");
            assert!(balanced.p99 < 3.0 * healthy.p99, "{scenario:?} {balanced:?}");
        }
    }
}

#[test]
fn member_is_avoided_when_it_degrades_and_used_when_it_recovers() {
    for layout in layouts() {
        for bad in [Hung, SLOW, FailsOpenly] {
            let changes = vec![(2.0, 0, bad), (8.0, 0, HEALTHY)];
            let scenario = Scenario { layout: layout.clone(), changes, ..group(HEALTHY, 4) };
            let during = Scenario { measured_from: 3.0, seconds: 8.0, ..scenario.clone() };
            let share = during.run(true, 1).shares[0];
            assert!(share < 2.0, "{share} {scenario:?}");
            let share = Scenario { measured_from: 12.0, seconds: 16.0, ..scenario }.run(true, 1);
            assert!(share.shares[0] > 20.0, "{share:?} {bad:?} {layout:?}");
        }
    }
}

#[test]
fn bad_member_is_avoided_at_any_rate() {
    for (rate, seconds) in [(0.5, 4000.0), (10.0, 200.0), (20_000.0, 2.0)] {
        for first in [Hung, Concurrent(40.0)] {
            let members = [first, Concurrent(2.0), Concurrent(2.0), Concurrent(2.0)];
            let (balanced, _) = compare(&Scenario { rate, seconds, ..Scenario::new(&members) });
            assert!(balanced.shares[0] < 3.0, "{rate} {first:?} {balanced:?}");
        }
    }
}

#[test]
fn members_on_nats_server_are_avoided_together() {
    for first in [Hung, SLOW, QUIET] {
        let layout = vec![Foreign(local(0..2)), Member(2), Member(3)];
        let (balanced, _) = compare(&Scenario { layout, ..group(first, 4) });
        assert!(matches!(first, FailsQuietly(_)) || balanced.shares[0] < 1.0, "{balanced:?}");
    }
}

#[test]
fn group_without_a_majority_is_split_evenly() {
    for working in [HEALTHY, Concurrent(50.0), Concurrent(1500.0)] {
        for members in [&[QUIET, working][..], &[QUIET, QUIET, working, working]] {
            let (balanced, _) = compare(&Scenario { measured_from: 2.0, ..Scenario::new(members) });
            assert!(balanced.failed < 51.0, "{members:?} {balanced:?}");
        }
    }
    // A member that takes longer than others stay silent is not hung.
    let scenario =
        Scenario { rate: 50.0, seconds: 100.0, ..Scenario::new(&[QUIET, Concurrent(9e3)]) };
    let outcome = Scenario { measured_from: 10.0, ..scenario }.run(true, 1);
    assert!(outcome.shares[0] < 52.0, "{outcome:?}");
}

#[test]
fn group_of_two_avoids_a_member_that_is_hung_or_reports_errors() {
    for first in [Hung, FailsOpenly] {
        let (balanced, _) = compare(&Scenario { rate: 300.0, ..group(first, 2) });
        assert!(balanced.shares[0] < 2.0, "{first:?} {balanced:?}");
    }
    for first in [HEALTHY, Serial(3.0), SLOW, Concurrent(40.0)] {
        compare(&Scenario { rate: 300.0, ..group(first, 2) });
    }
}

#[test]
fn majority_that_begins_to_fail_quietly_attracts_no_requests() {
    for layout in [local(0..4), vec![Member(0), Member(1), Hop(local(2..4))]] {
        let changes = (0..3).map(|member| (5.0, member, QUIET)).collect();
        let group = Scenario::new(&[Concurrent(50.0); 4]);
        let scenario = Scenario { layout, changes, rate: 100.0, seconds: 100.0, ..group };
        let (balanced, _) = compare(&Scenario { measured_from: 5.0, ..scenario });
        assert!(balanced.shares[3] > 22.0, "{balanced:?}");
    }
}

#[test]
fn slow_member_is_avoided_once_a_faster_group_is_established() {
    let mut changes: Vec<_> = (0..4).map(|member| (5.0, member, HEALTHY)).collect();
    changes.push((150.0, 0, Concurrent(40.0)));
    let group = Scenario::new(&[Concurrent(50.0); 4]);
    let scenario = Scenario { changes, rate: 100.0, seconds: 170.0, measured_from: 152.0, ..group };
    let outcome = scenario.run(true, 1);
    assert!(outcome.shares[0] < 3.0, "{outcome:?}");
}

/// Ways in which services report results and failures without the error header.
const PAYLOADS: [fn(Reply) -> String; 5] = [
    |reply| if reply.is_failure { "fail" } else { "done" }.to_owned(),
    |reply| format!("worker {}: {}", reply.member, if reply.is_failure { "error" } else { "ok" }),
    |reply| if reply.is_failure { String::new() } else { reply.request.to_string() },
    |reply| {
        let outcome = if reply.is_failure { r#""error":"no database""# } else { r#""result":[1]"# };
        format!(r#"{{"jsonrpc":"2.0","id":{},{outcome}}}"#, reply.request)
    },
    |reply| {
        let mut random = fastrand::Rng::with_seed(reply.request);
        #[expect(clippy::disallowed_methods, reason = "a payload, not a secret")]
        let text: String = (0..random.usize(20..200)).map(|_| random.alphanumeric()).collect();
        if reply.is_failure { format!("connection refused, trace {}", &text[..16]) } else { text }
    },
];

#[test]
fn majority_that_fails_quietly_from_the_start_attracts_no_requests() {
    for (payload, layout) in PAYLOADS.into_iter().cycle().zip(layouts()) {
        for working in [HEALTHY, Concurrent(50.0)] {
            let group = Scenario::new(&[working, QUIET, QUIET, QUIET]);
            let (balanced, _) = compare(&Scenario { payload, layout: layout.clone(), ..group });
            assert!(balanced.shares[0] > 22.0, "{layout:?} {working:?} {balanced:?}");
        }
    }
    for (index, payload) in PAYLOADS.into_iter().enumerate() {
        let mut members = [QUIET; 8];
        members[..2].copy_from_slice(&[Concurrent(10.0), Concurrent(80.0)]);
        let (balanced, _) = compare(&Scenario { payload, rate: 100.0, ..Scenario::new(&members) });
        assert!(balanced.failed < 78.0, "{index} {balanced:?}");
    }
}

#[test]
fn slow_member_is_avoided_whatever_the_responses_contain() {
    for (index, payload) in PAYLOADS.into_iter().enumerate() {
        for first in [SLOW, Concurrent(40.0)] {
            let (balanced, _) = compare(&Scenario { payload, ..group(first, 4) });
            assert!(balanced.shares[0] < 1.0, "{index} {first:?} {balanced:?}");
        }
    }
}

#[test]
fn members_that_respond_through_another_connection_keep_their_share() {
    let layouts = [
        vec![Hop(local(0..4))],
        vec![Hop(local(0..2)), Hop(local(2..4))],
        vec![Hop(vec![Hop(local(0..1)), Hop(local(1..4))])],
    ];
    for layout in layouts {
        for (bypassing, rate, seconds) in
            [(0..1, 1400.0, 8.0), (1..4, 1400.0, 8.0), (0..4, 1400.0, 4.0), (0..1, 10.0, 200.0)]
        {
            let layout = layout.clone();
            let bypassing = bypassing.collect();
            let scenario = Scenario { layout, bypassing, rate, seconds, ..group(HEALTHY, 4) };
            let (balanced, _) = compare(&scenario);
            assert!(balanced.shares.iter().all(|share| *share > 20.0), "{scenario:?} {balanced:?}");
        }
    }
    let layout = vec![Hop(local(0..4))];
    let (balanced, _) = compare(&Scenario { layout, bypassing: vec![1], ..group(Hung, 4) });
    assert!(balanced.shares[0] < 1.0 && balanced.shares[1] > 25.0, "{balanced:?}");
}

/// This is the limit of the method: a majority whose failures have always looked like results makes
/// the only working member look slow.
#[test]
fn no_member_gets_more_than_twice_its_share() {
    let outcome = Scenario::new(&[QUIET, QUIET, Concurrent(50.0)]).run(true, 1);
    assert!(outcome.shares[..2].iter().all(|share| *share < 57.0), "{outcome:?}");
    let (balanced, _) = compare(&Scenario::new(&[HEALTHY, Hung, Hung, Hung]));
    assert!(balanced.shares[0] < 51.0, "{balanced:?}");
    let (balanced, _) = compare(&Scenario::new(&[HEALTHY, HEALTHY, Hung, Hung]));
    assert!(balanced.failed < 2.0, "{balanced:?}");
}

#[test]
fn survivors_are_not_overloaded() {
    for first in [Hung, FailsOpenly] {
        let (balanced, _) = compare(&Scenario { rate: 1800.0, ..group(first, 4) });
        assert!(balanced.failed < 20.0, "{balanced:?}");
    }
}

#[test]
fn requests_of_very_different_cost() {
    for layout in layouts() {
        for (expensive, rate) in
            [((0.01, 100.0), 500.0), ((0.1, 30.0), 350.0), ((0.5, 10.0), 200.0)]
        {
            let scenario =
                Scenario { layout: layout.clone(), expensive, rate, ..group(HEALTHY, 4) };
            let (balanced, random) = compare(&scenario);
            assert!(balanced.mean < random.mean, "{scenario:?} {balanced:?} {random:?}");
        }
    }
    compare(&Scenario { expensive: (0.01, 100.0), rate: 250.0, ..group(HEALTHY, 2) });
}

#[test]
fn errors_that_all_members_report_single_out_none() {
    for invalid in [0.1, 0.5, 1.0] {
        compare(&Scenario { invalid, rate: 1400.0, ..group(HEALTHY, 4) });
    }
}

#[test]
#[ignore = "simulates many rates and layouts"]
fn member_that_fails_quietly_attracts_no_requests() {
    for layout in layouts() {
        for (others, rate) in [(HEALTHY, 1400.0), (Concurrent(50.0), 500.0)] {
            let members = [QUIET, others, others, others];
            let scenario = Scenario { layout: layout.clone(), rate, ..Scenario::new(&members) };
            compare(&scenario);
            compare(&Scenario { expensive: (0.02, 30.0), rate: 500.0, ..scenario });
        }
    }
    // A failure that is only a little faster than the work cannot be recognized.
    let members = [FailsQuietly(30.0), Concurrent(50.0), Concurrent(50.0), Concurrent(50.0)];
    compare(&Scenario::new(&members));
}

#[test]
#[ignore = "simulates many rates and layouts"]
fn replies_that_never_come() {
    for one_way in [0.05, 0.15, 0.3, 0.5, 0.9, 0.99, 1.0] {
        for (size, rate) in [(2, 700.0), (4, 500.0), (4, 1400.0)] {
            compare(&Scenario { one_way, rate, ..group(HEALTHY, size) });
        }
        compare(&Scenario { one_way, ..group(QUIET, 4) });
    }
    for (first, one_way) in [(Hung, 0.1), (SLOW, 0.1), (Hung, 0.5), (SLOW, 0.5)] {
        let (balanced, _) = compare(&Scenario { one_way, ..group(first, 4) });
        assert!(balanced.shares[0] < 1.0, "{balanced:?}");
    }
}

#[test]
#[ignore = "simulates many rates and layouts"]
fn members_join_and_leave() {
    for joining in [HEALTHY, SLOW, QUIET, Hung] {
        for period in [0.1, 1.0] {
            let change = |step: u32| {
                (f64::from(step) * period, 0, if step.is_multiple_of(2) { Absent } else { joining })
            };
            let changes = (1..200).map(change).collect();
            compare(&Scenario { changes, rate: 1000.0, ..group(HEALTHY, 4) });
        }
    }
}
