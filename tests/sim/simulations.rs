//! Deterministic in-process tests: seeded simulations and a short run of the fuzz targets.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(unreachable_pub, reason = "a test binary has no public interface")]

// The fuzz targets import these two crates; this one stands in for both.
extern crate self as libfuzzer_sys;
extern crate self as ringmesh_fuzz;

mod client;
mod cluster;
mod erasure;
mod fuzz_targets;
mod input;
mod process;
mod routing;
mod server;
mod standalone;
mod streams;
mod topology;
mod wire;

use ::arbitrary;
use fuzz_targets::fuzz_target;
use fuzz_targets::shared::*;
