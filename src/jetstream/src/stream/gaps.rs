//! Finds the deleted sequences after a stream's first message, for `deleted_details`.

use std::ops::Range;

use ringmesh_storage::Pending;

use super::messages::Messages;

/// After this many consecutive messages, counting the messages ahead is cheaper than visiting them.
const STRIDE_MIN: u64 = (COUNT_VISITS / NEXT_VISITS) as u64;
/// The cost of such a count, in subject visits.
const COUNT_VISITS: usize = 256;
/// The cost of finding the next message, in subject visits.
const NEXT_VISITS: usize = 2;

/// A search in steps. It visits neither each sequence of a gap, which can have 2^62, nor each
/// message of a long run without gaps.
pub(super) struct GapScan {
    /// The next sequence to examine.
    seq: u64,
    /// The number of messages from `seq` on.
    messages_left: u64,
    /// How many more deleted sequences to find.
    wanted: u64,
    /// How many sequences the scan tries to skip. It grows until the scan meets a gap.
    stride: u64,
}

impl GapScan {
    /// A search for the lowest deleted sequences whose JSON list fits into `bytes_max`.
    pub(super) fn new(messages: &Messages, bytes_max: usize) -> Self {
        let entry_bytes = messages.last_seq().to_string().len() + ",".len();
        let wanted = messages.deleted_count().min((bytes_max / entry_bytes) as u64);
        Self { seq: messages.first_seq(), messages_left: messages.len(), wanted, stride: 0 }
    }

    /// Adds at most one gap to `gaps`. Returns whether the search has finished.
    pub(super) fn step(
        &mut self,
        messages: &Messages,
        gaps: &mut Vec<Range<u64>>,
    ) -> Result<bool, Pending> {
        let end = messages.last_seq() + 1;
        if self.wanted == 0 || self.seq >= end {
            return Ok(true);
        }
        if self.stride >= STRIDE_MIN {
            messages.spend_work(COUNT_VISITS);
            let target = self.seq.saturating_add(self.stride).min(end);
            let messages_left = messages.count_from(target)?;
            if messages_left + (target - self.seq) == self.messages_left {
                (self.seq, self.messages_left) = (target, messages_left);
                self.stride *= 2;
            } else {
                self.stride /= 2;
            }
            return Ok(false);
        }
        messages.spend_work(NEXT_VISITS);
        let next = messages.next_seq(self.seq)?.unwrap_or(end);
        if next == self.seq {
            self.stride += 1;
        } else {
            let len = self.wanted.min(next - self.seq);
            gaps.push(self.seq..self.seq + len);
            (self.wanted, self.stride) = (self.wanted - len, 0);
        }
        // A gap at the end of the stream has no message behind it.
        (self.seq, self.messages_left) = (next + 1, self.messages_left.saturating_sub(1));
        Ok(false)
    }
}
