//! Building blocks of the deterministic simulations.

mod drive;
mod network;

use std::panic::{AssertUnwindSafe, catch_unwind};

pub(crate) use drive::Drive;
pub(crate) use network::Network;

/// Runs `count` seeds. `REPLICATION_SEEDS=N` changes the count, and `SEED=N` the first seed.
pub(crate) fn for_each_seed(count: u64, run: impl Fn(u64)) {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = number("SEED");
    let default = if first.is_some() { 1 } else { count };
    let count = number("REPLICATION_SEEDS").unwrap_or(default);
    for seed in first.unwrap_or(0)..first.unwrap_or(0) + count {
        let outcome = catch_unwind(AssertUnwindSafe(|| run(seed)));
        assert!(outcome.is_ok(), "replay with SEED={seed}");
    }
}
