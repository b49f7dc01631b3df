//! Time and randomness for the kernel-backed rings.

use std::sync::OnceLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use crate::Time;

/// Monotonic time, anchored to the wall clock on first use. Comparable across all rings of a
/// process.
#[expect(clippy::disallowed_methods, reason = "this is the clock that the others read")]
pub(crate) fn clock() -> Time {
    static START: OnceLock<(Instant, Time)> = OnceLock::new();
    let (instant, time) = START.get_or_init(|| {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        (Instant::now(), Time::ZERO + since_epoch.unwrap_or_default())
    });
    *time + Instant::now().duration_since(*instant)
}

/// An unpredictable seed from the operating system.
pub(crate) fn random_seed() -> u64 {
    let mut seed = [0_u8; 8];
    // SAFETY: writes at most the length passed into the array, which outlives the call.
    let got = unsafe { libc::getrandom(seed.as_mut_ptr().cast(), seed.len(), 0) };
    if got == 8 { u64::from_ne_bytes(seed) } else { clock().nanos() }
}
