//! Limits what JetStream writes while the disk is full.
//!
//! Removing a message also takes a write, so a completely full disk could never be emptied. The
//! store therefore reports the disk as full while its margin is still free. From then on
//! new messages are rejected, but clients can still acknowledge, purge and create consumers,
//! because that is how they drain the disk.
//!
//! Three limits keep those writes from using up the margin. Stream and consumer definitions may
//! grow by 64 KiB in all, and an account pauses whenever it has 128 KiB of uncommitted changes.
//! Once unacknowledged messages have taken their part of the margin, the disk is *tight*, and each
//! consumer keeps to a [`PendingLimit`].

use std::cell::Cell;
use std::rc::Rc;

use ringmesh_storage::Health;

use super::error::{ApiError, STORAGE_MAX};
use super::ledger::replicas;
use super::stream::log::MessageLog;

/// How much the definitions of a shard may grow while its disk is full, in bytes.
const GROWTH_BYTES_MAX: usize = 64 << 10;
/// On a full disk, an account pauses once it has this many bytes of uncommitted changes.
const UNCOMMITTED_BYTES_MAX: usize = 128 << 10;
/// On a tight disk, a consumer may grow to this many pending messages, which is the default
/// `max_ack_pending`.
const CONSUMER_PENDING_MAX: usize = 1000;
/// No consumer grows once those of its shard have grown by this many. They are stored in about
/// 160 kB, so two copies and a rewrite fit into the 512 KiB that a tight disk has left per shard.
const SHARD_PENDING_MAX: usize = 16_000;

/// What has been taken from the margin of a shard's disk.
#[derive(Debug, Default)]
pub(crate) struct Margin {
    is_full: bool,
    /// No account may make a change until the store has written a checkpoint.
    pub(crate) must_pause: bool,
    /// See [`Store::is_tight`](ringmesh_storage::Store::is_tight).
    pub(crate) is_tight: bool,
    growth_bytes: Cell<usize>,
    /// The sum of [`PendingLimit::counted`] over the shard's consumers.
    pending: Rc<Cell<usize>>,
}

/// Limits the pending messages of a consumer while its disk is tight.
///
/// A consumer with 20,000 jobs in progress may go on replacing them, because its state does not
/// grow that way. An idle consumer may grow to 1,000, or else a worker that acknowledges in batches
/// could not drain the disk. But workers often stop acknowledging when a disk is full, and 500 of
/// them would take the space that a deletion needs. So the shard's consumers also share a limit.
///
/// A message that reaches `max_deliver` stays in the consumer's state, so it keeps its place.
#[derive(Debug)]
pub(crate) struct PendingLimit {
    /// What the consumer had when the disk became tight.
    before: Unacked,
    /// The stream's replicas. Each of them also stores the consumers of the others' leaders.
    replicas: usize,
    /// The consumer's part of `of_shard`.
    counted: usize,
    of_shard: Rc<Cell<usize>>,
}

/// The numbers of a consumer's unacknowledged messages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unacked {
    pub(crate) pending: usize,
    pub(crate) exhausted: usize,
}

impl PendingLimit {
    /// Records what the consumer has now.
    pub(crate) fn count(&mut self, now: Unacked) {
        // The margin already allows for what the consumer had before.
        let growth = self.held(now).min(CONSUMER_PENDING_MAX).saturating_sub(self.before.pending);
        let counted = growth * self.replicas;
        self.of_shard.set(self.of_shard.get() + counted - self.counted);
        self.counted = counted;
    }

    /// Whether the consumer may have another pending message.
    pub(crate) fn has_room(&self, now: Unacked) -> bool {
        let held = self.held(now);
        held < self.before.pending.max(1)
            || (held < CONSUMER_PENDING_MAX && self.of_shard.get() < SHARD_PENDING_MAX)
    }

    const fn held(&self, now: Unacked) -> usize {
        now.pending + now.exhausted.saturating_sub(self.before.exhausted)
    }
}

impl Drop for PendingLimit {
    fn drop(&mut self) {
        self.of_shard.set(self.of_shard.get() - self.counted);
    }
}

impl Margin {
    pub(crate) fn set_health(&mut self, health: &Health) {
        self.is_full = *health == Health::Full;
        self.growth_bytes.set(0);
    }

    /// Whether a stream's consumers are stored on a tight disk. We do not know how much is left of
    /// another server's margin, so for a replicated stream a full disk counts as tight.
    pub(crate) fn is_tight_for(&self, log: &MessageLog) -> bool {
        (self.is_tight || (log.commits.is_full && log.config.num_replicas > 1))
            && log.messages.is_durable()
    }

    /// The limit for a consumer of `log` that has just found its disk tight.
    pub(crate) fn limit_pending(&self, log: &MessageLog, now: Unacked) -> PendingLimit {
        PendingLimit {
            before: now,
            replicas: replicas(&log.config).max(1),
            counted: 0,
            of_shard: Rc::clone(&self.pending),
        }
    }

    /// Whether an account that has `uncommitted_bytes` must wait before it makes another change.
    pub(crate) const fn blocks(&self, uncommitted_bytes: usize) -> bool {
        self.must_pause || (self.is_full && uncommitted_bytes >= UNCOMMITTED_BYTES_MAX)
    }

    /// Admits a change in the size of a persisted definition. Shrinking always succeeds.
    ///
    /// # Errors
    /// `STORAGE_MAX` if the definitions would have grown by more than `GROWTH_BYTES_MAX` since the
    /// disk became full.
    pub(crate) fn resize(&self, old_bytes: usize, new_bytes: usize) -> Result<(), ApiError> {
        if self.is_full {
            let growth = (self.growth_bytes.get() + new_bytes).saturating_sub(old_bytes);
            if growth > GROWTH_BYTES_MAX {
                return Err(STORAGE_MAX);
            }
            self.growth_bytes.set(growth);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_that_were_pending_before_leave_the_shared_limit_to_idle_consumers() {
        let of_shard = Rc::new(Cell::new(0));
        let unacked = |pending| Unacked { pending, exhausted: 0 };
        let limit = |pending| {
            let of_shard = Rc::clone(&of_shard);
            let mut limit =
                PendingLimit { before: unacked(pending), replicas: 3, counted: 0, of_shard };
            limit.count(unacked(pending));
            limit
        };
        let _busy = [1000; 20].map(limit);
        assert!(limit(0).has_room(unacked(100)));
    }
}
