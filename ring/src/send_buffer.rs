//! Sizes socket send buffers to the bandwidth-delay product.
//!
//! Kernel autotuning optimizes only for throughput. On a slow network the send buffer then holds
//! tens of milliseconds of data, which delays urgent messages. This module limits it to two round
//! trips plus a small margin, and restores autotuning when that would be large.
//!
//! Invariant: a socket's entry is removed before its descriptor is reused.
//!
//! For example, at 10 MB/s and a round trip of 1 ms, the buffer gets 21 KB: two round trips and 100
//! us of data.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::socket;

/// Buffered time beyond two round trips: about what a shard needs to react to writability.
const REFILL_MARGIN: Duration = Duration::from_micros(100);
/// The minimum size. A smaller buffer would drain before it is refilled.
const BYTES_MIN: u64 = 4 << 10;
/// From this size, autotuning is left enabled.
const BYTES_MAX: u64 = 192 << 10;

/// Tracks the sockets whose send buffer is sized explicitly.
#[derive(Debug, Default)]
pub(crate) struct SendBuffers {
    /// The current size by descriptor.
    sizes: BTreeMap<i32, u64>,
}

impl SendBuffers {
    /// Sizes the send buffer for `rate` bytes per second. `None` restores autotuning.
    pub(crate) fn tune(&mut self, socket: i32, rate: Option<u64>) {
        let target = rate
            .and_then(|rate| Some((rate, socket::round_trip(socket)?)))
            .and_then(|(rate, round_trip)| bytes_for(rate, round_trip))
            // Never shrink below what is already queued. The kernel reports a socket as writable
            // only while its buffer is less than two thirds full. With 100 KB queued in a buffer of
            // 21 KB, the writer would see no progress until 86 KB had drained.
            .map(|bytes| bytes.max(socket::queued_bytes(socket)));
        let current = self.sizes.get(&socket).copied();
        if is_significant(current, target) && socket::set_send_buffer(socket, target).is_ok() {
            self.remove(socket);
            self.sizes.extend(target.map(|bytes| (socket, bytes)));
        }
    }

    /// Drops the entry of a closed socket.
    pub(crate) fn remove(&mut self, socket: i32) {
        self.sizes.remove(&socket);
    }
}

/// The send buffer size for `rate` bytes per second, or `None` for autotuning.
fn bytes_for(rate: u64, round_trip: Duration) -> Option<u64> {
    let micros = u64::try_from((REFILL_MARGIN + round_trip * 2).as_micros()).unwrap_or(u64::MAX);
    let bytes = (rate / 1000).saturating_mul(micros) / 1000;
    (bytes < BYTES_MAX).then_some(bytes.max(BYTES_MIN))
}

/// Whether the change is large enough to justify a system call.
fn is_significant(current: Option<u64>, target: Option<u64>) -> bool {
    match (current, target) {
        (Some(current), Some(target)) => current.abs_diff(target) > current / 4,
        (current, target) => current != target,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(mbit: u64, round_trip_micros: u64, expected: Option<u64>) {
        let round_trip = Duration::from_micros(round_trip_micros);
        assert_eq!(bytes_for(mbit * 125_000, round_trip), expected, "{mbit} Mbit/s");
    }

    #[test]
    fn slow_links_get_small_buffers_and_others_are_autotuned() {
        check(10, 100, Some(4 << 10));
        check(1000, 0, Some(12_500));
        check(200, 1000, Some(52_500));
        check(200, 10_000, None);
        check(20_000, 10, None);
        check(u64::MAX / 125_000, u64::MAX, None);
    }

    #[test]
    fn small_changes_are_ignored() {
        assert!(
            !is_significant(Some(50_000), Some(55_000))
                && is_significant(Some(50_000), Some(100_000))
        );
        assert!(is_significant(None, Some(50_000)) && is_significant(Some(50_000), None));
        assert!(!is_significant(None, None));
    }
}
