//! Single-server simulation: the guarantees of core NATS hold for many clients under faults.
//!
//! A failure prints the command that replays its seed.
//! `SEEDS=0..1000` runs a range.

#![allow(clippy::print_stderr, reason = "a failure names its seed")]

mod client;
mod inline;
mod oracle;
mod scenarios;
mod turns;
mod workload;

use std::ops::Range;

use ringmesh_ring::sim::{chosen_seeds, seeds};
use ringmesh_test_support::OnPanic;
use workload::{Kind, Stats, play};

/// Prints the replay command if the test fails.
fn replay_hint(name: &'static str, seed: u64) -> OnPanic<impl Fn() -> String> {
    OnPanic(move || format!("SEEDS={seed} cargo test --test sim {name} -- --include-ignored"))
}

/// Runs the seeds and returns their combined statistics; `None` if `SEEDS` has chosen them.
fn run_seeds(name: &'static str, kind: Kind, usual: Range<u64>) -> Option<Stats> {
    let play = |seed| {
        let _hint = replay_hint(name, seed);
        play(kind, seed)
    };
    let mut sum = Stats::default();
    seeds(usual).for_each(|seed| sum.merge(&play(seed)));
    eprintln!("{name}: {sum:?}");
    chosen_seeds().is_none().then_some(sum)
}

#[test]
fn one_seed() {
    for kind in [Kind::Roomy, Kind::Tight, Kind::Chaos] {
        play(kind, 0);
    }
}

#[test]
#[ignore = "slow"]
fn connected_clients_receive_every_message_once_and_in_order() {
    run_seeds("connected_clients_receive_every_message_once_and_in_order", Kind::Roomy, 0..60);
}

#[test]
#[ignore = "slow"]
fn small_buffers_close_only_slow_consumers() {
    let name = "small_buffers_close_only_slow_consumers";
    run_seeds(name, Kind::Tight, 0..60);
}

#[test]
#[ignore = "slow"]
fn faults_cause_no_duplicates_reordering_or_leaks() {
    let name = "faults_cause_no_duplicates_reordering_or_leaks";
    let Some(found) = run_seeds(name, Kind::Chaos, 0..60) else { return };
    let moved = |name: &str| {
        let mut value = 0;
        found.counters.each(|of, _, count| value += if of == name { count } else { 0 });
        value > 0
    };
    for counter in [
        "sleeps",
        "sends",
        "short_sends",
        "zero_copy_sends",
        "zero_copy_copied",
        "fixed_buffer_sends",
        "fallback_sends",
        "registered_pool_misses",
        "registered_pool_evictions",
        "receive_rearms",
        "receive_no_buffers",
        "accept_errors",
        "auth_errors",
        "stale_clients",
        "mailbox_in_msgs",
        "inline_turns",
        "doorbells",
    ] {
        assert!(moved(counter), "{counter} has not moved");
    }
}

#[test]
#[ignore = "takes minutes; the same checks on more seeds"]
fn nightly_more_seeds() {
    run_seeds("connected_clients_receive_every_message_once_and_in_order", Kind::Roomy, 60..120);
    run_seeds("small_buffers_close_only_slow_consumers", Kind::Tight, 60..120);
    run_seeds("faults_cause_no_duplicates_reordering_or_leaks", Kind::Chaos, 60..120);
}

#[test]
#[ignore = "slow"]
fn the_same_seed_gives_the_same_run() {
    for kind in [Kind::Roomy, Kind::Tight, Kind::Chaos] {
        for seed in 0..6 {
            let _hint = replay_hint("the_same_seed_gives_the_same_run", seed);
            assert_eq!(play(kind, seed).trace, play(kind, seed).trace, "{kind:?}");
        }
    }
}
