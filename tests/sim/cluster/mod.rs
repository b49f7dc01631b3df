//! Cluster simulation: after any faults the mesh recovers and all clients share one subject space.
//!
//! A failure prints the command that replays its seed.
//! `SEEDS=0..1000` runs a range and lists all failures, and `CLUSTER_SIM_NODES=3..41`
//! sets the cluster size. Ranges are half-open.

#![allow(clippy::print_stderr, reason = "a failure names its seed")]

mod balancing;
mod client;
mod clocks;
mod following;
mod harness;
mod history;
pub mod node;
mod plan;
mod pressure;
mod resumption;
mod runs;
mod scenarios;
mod slow_routes;
mod suspicion;
mod zones;

use std::ops::Range;
use std::panic::catch_unwind;

use plan::{Plan, Stats};
use ringmesh_ring::sim::seeds;
use ringmesh_test_support::OnPanic;
use scenarios::play;

/// Prints the replay command if the test fails.
fn replay_hint(name: &'static str, seed: u64) -> OnPanic<impl Fn() -> String> {
    OnPanic(move || {
        let key = "CLUSTER_SIM_NODES";
        let nodes = std::env::var(key).map(|nodes| format!("{key}={nodes} "));
        format!(
            "{}SEEDS={seed} cargo test --test sim {name} -- --include-ignored",
            nodes.unwrap_or_default()
        )
    })
}

/// Runs the seeds selected by the environment, or the default ones, and reports their statistics.
fn run_seeds(name: &'static str, usual: Range<u64>, plan: fn(u64) -> Plan) -> Stats {
    let play = |seed| {
        let _hint = replay_hint(name, seed);
        play(&plan(seed))
    };
    let (mut sum, mut failed) = (Stats::default(), Vec::new());
    for seed in seeds(usual) {
        match catch_unwind(|| play(seed)) {
            Ok(found) => sum.merge(&found),
            Err(_panic) => failed.push(seed),
        }
        if seed % 50 == 0 {
            eprintln!("{name}: at seed {seed}, {} passed, failed: {failed:?}", sum.runs);
        }
    }
    eprintln!("{name}: {sum:?}");
    assert!(failed.is_empty(), "{name}: {} passed, failed: {failed:?}", sum.runs);
    sum
}

#[test]
fn one_seed() {
    // Seed 0 has a dozen servers or more, and takes minutes. The slow tests run it.
    play(&Plan::fault_free(2));
    play(&Plan::with_faults(2));
}

#[test]
#[ignore = "slow"]
fn delivery_is_ordered_and_exactly_once_without_faults() {
    let name = "delivery_is_ordered_and_exactly_once_without_faults";
    run_seeds(name, 0..40, Plan::fault_free);
}

#[test]
#[ignore = "slow"]
fn mesh_and_interest_converge_after_faults() {
    let name = "mesh_and_interest_converge_after_faults";
    run_seeds(name, 0..60, Plan::with_faults);
}

#[test]
#[ignore = "takes minutes; the same checks on more seeds"]
fn nightly_more_seeds() {
    run_seeds("delivery_is_ordered_and_exactly_once_without_faults", 40..256, Plan::fault_free);
    run_seeds("mesh_and_interest_converge_after_faults", 60..384, Plan::with_faults);
}

#[test]
#[ignore = "slow"]
fn the_same_seed_gives_the_same_run() {
    for seed in [0, 2] {
        let _hint = replay_hint("the_same_seed_gives_the_same_run", seed);
        let plan = Plan::with_faults(seed);
        assert_eq!(play(&plan).trace, play(&plan).trace);
    }
}
