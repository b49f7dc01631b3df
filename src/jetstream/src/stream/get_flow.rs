//! Flow control of a batched direct get.
//!
//! A batch can be as large as its recipient's `max_pending`, and the protocol has no
//! acknowledgements. The batch is therefore sent in bursts, and ends early rather than overflow a
//! queue.

use std::time::Duration;

/// The maximum bytes sent without yielding to other work.
const BURST_BYTES: usize = 4 << 20;
/// The burst size while the recipient is slow.
const SLOW_BURST_BYTES: usize = 256 << 10;
/// The maximum bytes sent to a recipient that stays slow, after which the batch ends.
const SLOW_BYTES_MAX: usize = 16 << 20;
/// How many bytes the socket buffers are assumed to take beyond `max_pending`. This leaves room for
/// the headers when the payloads of a few large messages add up to exactly `max_pending`.
const SOCKET_BYTES: usize = 64 << 10;
/// The pause between bursts. It doubles, up to [`PAUSE_MAX`], while the recipient is slow.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(64);

/// The flow control state of one batch.
#[derive(Debug)]
pub(crate) struct Flow {
    /// How many more bytes the recipient could take if it had read nothing. For a recipient on
    /// another shard or server this is the only bound, because its queue is not visible from here.
    capacity_bytes: usize,
    /// Bytes sent since the last pause.
    burst_bytes: usize,
    /// Bytes sent since the recipient last kept up.
    slow_bytes: usize,
    pause: Duration,
}

/// How a batch continues after a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Send,
    Pause(Duration),
    End,
}

impl Flow {
    pub(crate) const fn new(max_pending: usize) -> Self {
        let capacity_bytes = max_pending.saturating_add(SOCKET_BYTES);
        Self { capacity_bytes, burst_bytes: 0, slow_bytes: 0, pause: PAUSE_MIN }
    }

    /// Records a sent message. `is_slow` says that the recipient is falling behind. The batch ends
    /// unless another message of the same size would fit.
    pub(crate) fn on_sent(&mut self, bytes: usize, is_slow: bool) -> Next {
        self.capacity_bytes = self.capacity_bytes.saturating_sub(bytes);
        self.burst_bytes += bytes;
        if is_slow {
            self.slow_bytes += bytes;
        } else {
            (self.slow_bytes, self.pause) = (0, PAUSE_MIN);
        }
        if self.capacity_bytes < bytes || self.slow_bytes >= SLOW_BYTES_MAX {
            return Next::End;
        }
        // A burst ends after 4 MiB, or after 256 KiB that were sent while the recipient was slow.
        // The smaller of the two counters is the part of this burst since the recipient last kept
        // up.
        if self.burst_bytes < BURST_BYTES
            && self.burst_bytes.min(self.slow_bytes) < SLOW_BURST_BYTES
        {
            return Next::Send;
        }
        let pause = self.pause;
        (self.burst_bytes, self.pause) = (0, PAUSE_MAX.min(pause * 2));
        Next::Pause(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_ends_before_it_overflows_its_recipient() {
        const SIZE: usize = (512 << 10) + 200;
        for (max_pending, is_slow, expected) in
            [(64 << 20, false, (128, 15)), (64 << 20, true, (32, 31)), (2 << 20, false, (4, 0))]
        {
            let mut flow = Flow::new(max_pending);
            let steps: Vec<_> = std::iter::repeat_with(|| flow.on_sent(SIZE, is_slow))
                .take_while(|next| *next != Next::End)
                .collect();
            let pauses = steps.iter().filter(|next| **next != Next::Send).count();
            assert_eq!((steps.len() + 1, pauses), expected, "{max_pending} {is_slow}");
        }
    }
}
