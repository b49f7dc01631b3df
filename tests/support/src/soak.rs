//! Soak tests: many seeded inputs against one server, which must not leak memory.

#![allow(clippy::print_stderr, reason = "long runs report progress")]

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::OnPanic;

/// Concurrent connections.
const CONCURRENCY: u64 = 8;
/// Tolerated growth in bytes, for buffer pools and allocator fragmentation.
const MEMORY_SLACK: u64 = 12 << 20;

/// Splits the seeds evenly among shard counts. `SHARDS` gives all of them to one shard count.
pub fn for_each_shard_count(seeds: Range<u64>, shards: &[u8], play: impl Fn(u8, u64, u64)) {
    let (first, streams) = (seeds.start, seeds.end - seeds.start);
    if let Some(shards) = number("SHARDS") {
        return play(u8::try_from(shards).unwrap(), first, streams);
    }
    let part = streams.div_ceil(shards.len() as u64);
    for (round, shards) in (0..).zip(shards) {
        let from = first + round * part;
        play(*shards, from, part.min((first + streams).saturating_sub(from)));
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// Runs `one` for each seed. Checks `serves` before and after, and that `at_rest`, the idle memory
/// in bytes, does not grow.
pub fn soak(
    shards: u8,
    (from, count): (u64, u64),
    one: impl Fn(u64) + Sync,
    serves: impl Fn(),
    at_rest: impl Fn() -> u64,
) {
    serves();
    // The first tenth is warm-up.
    let warm = (count / 10).max(200).min(count);
    soak_part(from, warm, &one);
    let before = at_rest();
    soak_part(from + warm, count - warm, &one);
    serves();
    let after = at_rest();
    let mib = |bytes: u64| bytes >> 20;
    eprintln!("{shards} shards, {count} streams: {} MiB before, {} after", mib(before), mib(after));
    assert!(after <= before + MEMORY_SLACK, "{shards} shards: {before} bytes, then {after}");
}

/// Runs a range of seeds concurrently.
fn soak_part(from: u64, count: u64, one: &(impl Fn(u64) + Sync)) {
    let next = AtomicU64::new(from);
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENCY {
            scope.spawn(|| {
                loop {
                    // Relaxed is enough: only the number's uniqueness counts.
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= from + count {
                        return;
                    }
                    let _blame = OnPanic(|| format!("failed at SEEDS={number}"));
                    one(number);
                }
            });
        }
    });
}
