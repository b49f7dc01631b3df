//! The clocks of the io_uring and epoll rings.
//!
//! A *date*, a reading of the wall clock, is computed as the monotonic time plus one offset that
//! all threads share, so that dates do not jitter between shards. The system's wall clock is read
//! only to notice when it has been *stepped*, that is, set forwards or back, by more than a
//! millisecond. The offset is then measured again.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use crate::{Clocks, Time, WallTime};

/// The smallest step of the wall clock that is followed, in nanoseconds. Smaller steps are followed
/// once their sum exceeds it.
const STEP_MIN: u64 = 1_000_000;

/// Monotonic time, which is comparable across all threads of a process.
#[expect(clippy::disallowed_methods, reason = "this is the clock that the others read")]
pub(crate) fn clock() -> Time {
    static START: OnceLock<Instant> = OnceLock::new();
    let start = *START.get_or_init(Instant::now);
    Time::START + Instant::now().duration_since(start)
}

/// Pairs a recent reading of [`clock`] with its date.
///
/// NTP slews both clocks alike, so their offset changes only by a step or a suspension. All threads
/// share one offset, and the wall clock is read only to check it. Otherwise the delay between two
/// readings would make dates jitter, and go backwards from one shard to another.
pub(crate) fn clocks_at(now: Time) -> Clocks {
    static OFFSET: AtomicI64 = AtomicI64::new(0);
    let mut offset = OFFSET.load(Relaxed);
    if offset_from(now).abs_diff(offset) > STEP_MIN {
        // The difference may not be a step: this thread may just have been preempted since it read
        // `now`. Measure again, and use the most precise of three measurements.
        let (error, measured) = measure_offset().min(measure_offset()).min(measure_offset());
        if measured.abs_diff(offset) > STEP_MIN + error {
            // If several threads notice a step, the first measurement holds.
            let other = OFFSET.compare_exchange(offset, measured, Relaxed, Relaxed).err();
            offset = other.unwrap_or(measured);
        }
    }
    Clocks { now, wall: WallTime::from_unix_nanos(now.nanos().saturating_add_signed(offset)) }
}

/// The greatest possible error of a measurement, and the offset that it found, in nanoseconds.
fn measure_offset() -> (u64, i64) {
    let before = clock();
    let offset = offset_from(before);
    // The wall clock was read at some moment between the two monotonic readings. Assume the middle,
    // which is wrong by at most half of the interval.
    let error = (clock().nanos() - before.nanos()) / 2;
    (error, offset.saturating_sub_unsigned(error))
}

/// Reads the wall clock, and returns how many nanoseconds it is ahead of `time`.
#[expect(clippy::disallowed_methods, reason = "this is the clock that the others read")]
fn offset_from(time: Time) -> i64 {
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(wall.as_nanos()).unwrap_or(i64::MAX).saturating_sub_unsigned(time.nanos())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_reading_is_not_taken_for_a_step() {
        let clocks = Clocks::read();
        assert_eq!(clocks_at(Time::ZERO).wall, clocks.wall_at(Time::ZERO));
    }
}
