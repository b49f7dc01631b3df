//! Simulates the notifications by which the kernel says that it no longer needs the memory of a
//! zero-copy send.
//!
//! A kernel refers to the memory of such a send until the peer has acknowledged the bytes. The
//! notification therefore comes a round trip after the send, and not at all while packets are
//! dropped, until the connection fails.

use std::collections::VecDeque;
use std::time::Duration;

use super::SimWorld;
use super::network::EndId;
use super::world::{Event, World};
use crate::{Batch, Completion, Outcome, Time, Token};

/// How often a notification is tried again while its packets are dropped.
const RETRANSMISSION_INTERVAL: Duration = Duration::from_millis(500);

/// A zero-copy send that awaits its notification.
pub(super) struct Unreleased {
    ring: usize,
    token: Token,
    batch: Batch,
    bytes: usize,
    /// Whether the notification reports that the kernel has copied the bytes after all.
    copied: bool,
    /// When the acknowledgement arrives, unless packets are dropped.
    due_at: Time,
    /// When the kernel stops retransmitting.
    abandoned_at: Time,
}

impl World {
    /// Schedules the notification for a send of `bytes` bytes from `batch`, on one `end` of a
    /// connection. Until then a clone of `batch` stands for the kernel's reference to the memory.
    pub(super) fn await_notification(
        &mut self,
        (ring, token): (usize, Token),
        end: EndId,
        batch: &Batch,
        bytes: usize,
    ) {
        // The acknowledgement sets out when the last packet arrives at the peer.
        let mut due_at = self.end_ref(end.other()).arrival_last + self.latency();
        if self.network.happens(self.options.faults.zero_copy_late) {
            due_at = due_at + self.random_span(self.options.faults.zero_copy_late_max);
        }
        // Linux reports a copy if it has appended a send to the packet of the previous send. We
        // assume that for half of the sends whose predecessor is still unacknowledged.
        let has_joined = self.unreleased.contains_key(&end) && self.network.below(2) == 0;
        let copied = has_joined || self.network.happens(self.options.faults.zero_copy_copied);
        let abandoned_at = due_at + self.options.give_up;
        let send =
            Unreleased { ring, token, batch: batch.clone(), bytes, copied, due_at, abandoned_at };
        self.unreleased.entry(end).or_default().push_back(send);
        self.schedule(due_at, Event::Notification(end));
    }

    /// Releases the sends of `end` that are acknowledged, in order.
    pub(super) fn on_notification(&mut self, end: EndId) {
        let is_blocked = self.is_blocked(end) || self.is_blocked(end.other());
        let is_retransmitting = is_blocked && !self.end_ref(end).dead;
        while let Some(first) = self.unreleased.get(&end).and_then(|sends| sends.front())
            && first.due_at <= self.now
        {
            if is_retransmitting && self.now < first.abandoned_at {
                self.schedule(self.now + RETRANSMISSION_INTERVAL, Event::Notification(end));
                return;
            }
            self.release_first(end);
        }
    }

    /// Resets the connection if any of its sends awaits a notification, and releases them all.
    pub(super) fn reset_if_unreleased(&mut self, end: EndId) {
        while self.unreleased.contains_key(&end) {
            self.reset(end);
            self.release_first(end);
        }
    }

    fn release_first(&mut self, end: EndId) {
        let sends = self.unreleased.get_mut(&end).expect("the caller has seen a send");
        let Unreleased { ring, token, batch, bytes, copied, .. } =
            sends.pop_front().expect("an empty queue is removed");
        if sends.is_empty() {
            self.unreleased.remove(&end);
        }
        if self.servers[self.rings[ring].server].is_up && !self.rings[ring].is_dropped {
            let outcome = Outcome::Released { batch, bytes, copied };
            self.rings[ring].released.push(Completion { token, outcome });
        }
    }
}

impl SimWorld {
    /// How many zero-copy sends have not had their [`Outcome::Released`] yet.
    #[must_use]
    pub fn unreleased_sends(&self) -> usize {
        let world = self.read();
        let unacknowledged = world.unreleased.values().map(VecDeque::len);
        unacknowledged.chain(world.rings.iter().map(|ring| ring.released.len())).sum()
    }
}
