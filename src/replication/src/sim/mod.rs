//! Building blocks of the deterministic simulations.

mod drive;
mod network;

use std::panic::{AssertUnwindSafe, catch_unwind};

pub(crate) use drive::Drive;
pub(crate) use network::Network;

/// Runs `count` seeds, unless `SEEDS` selects others.
pub(crate) fn for_each_seed(count: u64, run: impl Fn(u64)) {
    for seed in ringmesh_ring::sim::seeds(0..count) {
        let outcome = catch_unwind(AssertUnwindSafe(|| run(seed)));
        assert!(outcome.is_ok(), "replay with SEEDS={seed}");
    }
}
