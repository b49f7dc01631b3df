//! A deterministic simulation of the storage engine against an independent model.
//!
//! Two servers with tiny segments and caches replicate a few partitions through power loss, torn
//! writes, full disks, bit flips, rollbacks, interrupted snapshots and shard count changes. Odd
//! seeds have a sync interval.
//! `SEEDS=0..5000` runs more seeds, and `SEEDS=7` replays one.

#![expect(clippy::print_stderr, reason = "the test harness shows it after a failure")]

mod check;
mod coverage;
mod full_disk;
mod group;
mod id_subjects;
mod model;
mod server;
mod synced_pages;
mod transfer;
mod world;

use std::ops::Range;
use std::panic::catch_unwind;
use std::path::Path;

use crate::full_disk::FullDisk;
use crate::id_subjects::IdSubjects;
use crate::world::World;

type PathFilter = fn(&Path) -> bool;

#[test]
fn one_seed_with_and_without_a_sync_interval() {
    run(0..2);
}

#[test]
#[ignore = "slow"]
fn committed_state_survives_every_fault() {
    run(ringmesh_ring::sim::seeds(0..100));
    let counts = coverage::take();
    let is_complete = coverage::EXPECTED.iter().all(|name| counts.get(name) > Some(&0));
    assert!(is_complete || ringmesh_ring::sim::seeds(0..100).count() < 100, "{counts:?}");
    eprintln!("{counts:?}");
}

#[test]
#[ignore = "takes minutes; the same checks on more seeds"]
fn nightly_more_seeds() {
    run(100..5000);
}

#[test]
#[ignore = "slow"]
fn a_full_disk_can_be_emptied() {
    // These seeds have the two largest tables, one with the margin and one without.
    run_scenario(ringmesh_ring::sim::seeds(2..4), FullDisk::run);
}

#[test]
#[ignore = "takes minutes; the same checks on more seeds"]
fn nightly_more_full_disks() {
    run_scenario(ringmesh_ring::sim::seeds(0..40), FullDisk::run);
}

#[test]
#[ignore = "slow"]
fn a_queue_with_id_subjects_drains_on_a_full_disk() {
    run_scenario(ringmesh_ring::sim::seeds(0..4), IdSubjects::run);
}

#[test]
#[ignore = "takes minutes; the same checks on more seeds"]
fn nightly_more_queues() {
    run_scenario(ringmesh_ring::sim::seeds(0..1000), IdSubjects::run);
}

fn run_scenario(seeds: Range<u64>, run: fn(u64)) {
    let fails = |seed: &u64| catch_unwind(|| run(*seed)).is_err();
    let failed: Vec<u64> = seeds.filter(fails).take(10).collect();
    assert!(failed.is_empty(), "replay with SEEDS=n, for n in {failed:?}");
}

/// Shows that the simulation can fail, and that every class of fsync is needed.
#[test]
#[ignore = "slow"]
fn ignoring_any_class_of_fsync_is_detected() {
    let classes: [(&str, PathFilter); 5] = [
        ("WAL", |path| class_of(path) == Some("wal")),
        ("segment", |path| class_of(path) == Some("segment")),
        ("index", |path| class_of(path) == Some("index")),
        ("manifest", |path| class_of(path) == Some("manifest")),
        ("directory", |path| path.ends_with("segments")),
    ];
    for (class, is_ignored) in classes {
        // Only about one seed in twelve notices that the index is not synced.
        assert!((0..100).any(|seed| fails(seed, is_ignored)), "{class} syncs have no effect");
    }
}

fn run(seeds: Range<u64>) {
    let failed: Vec<u64> = seeds.filter(|seed| fails(*seed, |_| false)).take(10).collect();
    assert!(failed.is_empty(), "replay with SEEDS=n, for n in {failed:?}");
}

fn fails(seed: u64, is_ignored: PathFilter) -> bool {
    // Shown only if the test fails or runs uncaptured.
    eprintln!("seed {seed}");
    catch_unwind(|| World::run(seed, is_ignored)).is_err()
}

/// The kind of data in a file.
fn class_of(path: &Path) -> Option<&'static str> {
    let name = path.file_name()?.to_str()?;
    let classes =
        [(".seg", "segment"), ("wal", "wal"), ("manifest", "manifest"), ("subjects", "index")];
    classes.into_iter().find(|(part, _)| name.contains(part)).map(|(_, class)| class)
}
