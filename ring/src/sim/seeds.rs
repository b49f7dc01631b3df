//! The variable `SEEDS`, which selects the seeds of every simulation.
//!
//! `SEEDS=100..400` runs the seeds from 100 up to 399, and `SEEDS=7` replays one.

use std::ops::Range;

/// The seeds to run: the value of `SEEDS` if it is set, and otherwise `usual`.
#[must_use]
pub fn seeds(usual: Range<u64>) -> Range<u64> {
    chosen_seeds().unwrap_or(usual)
}

/// The value of `SEEDS`, if it is set.
#[must_use]
pub fn chosen_seeds() -> Option<Range<u64>> {
    range_variable("SEEDS")
}

/// Whether `SEEDS` names a single seed, whose run a simulation may print in detail.
#[must_use]
pub fn is_replay() -> bool {
    chosen_seeds().is_some_and(|seeds| seeds.end == seeds.start + 1)
}

/// Reads a half-open range from the environment: `3..8`, or `3` for a single value.
///
/// # Panics
/// If the variable has any other form.
#[must_use]
pub fn range_variable(name: &str) -> Option<Range<u64>> {
    let text = std::env::var(name).ok()?;
    let number = |text: &str| text.parse::<u64>().expect("a number or a range such as 3..8");
    Some(match text.split_once("..") {
        Some((from, to)) => number(from)..number(to),
        None => number(&text)..number(&text) + 1,
    })
}
