//! The temporary publish permissions that `allow_responses` grants.
//!
//! A service may have no right to publish at all. When it receives a request with the reply subject
//! `_INBOX.x`, it may publish to that subject, by default once and within two minutes.
//!
//! A map holds what is left for each reply subject. A queue holds the requests in order of arrival,
//! so that those which are never answered can be expired. An answered request is removed only from
//! the map, and leaves a *stale* entry in the queue.

use std::collections::VecDeque;

use foldhash::quality::FixedState;
use hashbrown::HashMap;
use ringmesh_ring::Time;

use super::Responses;

/// Maximum pending requests. The oldest is evicted first. The number does not grow with the memory,
/// because it applies to each connection, and a subscriber that never responds fills it.
const PENDING_MAX: usize = 1 << 16;
/// The queue is compacted when its stale entries outnumber its live entries by this much.
const STALE_MAX: usize = 1024;

/// The reply subjects that a connection may publish to.
pub(super) struct Replies {
    responses: Responses,
    by_subject: HashMap<Box<[u8]>, Allowance, FixedState>,
    /// Requests in arrival order, with their sequence numbers.
    queue: VecDeque<(u64, Box<[u8]>)>,
    next: u64,
}

/// The remaining responses for a reply subject.
struct Allowance {
    /// The sequence number of the latest request. Queue entries with another number are stale.
    number: u64,
    /// The number of responses left; negative is unlimited.
    left: i64,
    arrived_at: Time,
}

impl Replies {
    pub(super) fn new(responses: Responses, seed: u64) -> Self {
        let by_subject = HashMap::with_hasher(FixedState::with_seed(seed));
        Self { responses, by_subject, queue: VecDeque::new(), next: 0 }
    }

    /// Records a delivered request. Allowances for the same reply subject accumulate.
    pub(super) fn expect(&mut self, reply: &[u8], now: Time) {
        self.next += 1;
        let number = self.next;
        let max = self.responses.max;
        match self.by_subject.get_mut(reply) {
            Some(allowance) => {
                allowance.left = if max < 0 { -1 } else { allowance.left.saturating_add(max) };
                allowance.number = number;
                allowance.arrived_at = now;
            }
            None => {
                let allowance = Allowance { number, left: max, arrived_at: now };
                self.by_subject.insert(reply.into(), allowance);
            }
        }
        self.queue.push_back((number, reply.into()));
        self.evict(now);
    }

    /// Consumes one response. Returns whether it is allowed.
    pub(super) fn take(&mut self, reply: &[u8], now: Time) -> bool {
        let responses = self.responses;
        let Some(allowance) = self.by_subject.get_mut(reply) else { return false };
        let is_late = is_expired(responses, allowance.arrived_at, now);
        if !is_late && allowance.left < 0 {
            return true;
        }
        allowance.left -= 1;
        let may = !is_late && allowance.left >= 0;
        if !may || allowance.left == 0 {
            self.by_subject.remove(reply);
        }
        may
    }

    /// Drops stale and expired requests from the front of the queue, and live requests too while
    /// there are more than `PENDING_MAX`.
    fn evict(&mut self, now: Time) {
        while let Some((number, reply)) = self.queue.front() {
            let waiting = self.by_subject.get(reply).filter(|own| own.number == *number);
            let is_full = self.by_subject.len() > PENDING_MAX;
            match waiting {
                Some(own) if !is_full && !is_expired(self.responses, own.arrived_at, now) => break,
                Some(_) => drop(self.by_subject.remove(&**reply)),
                None => {}
            }
            self.queue.pop_front();
        }
        // One unanswered request at the front stops the loop above, and stale entries pile up
        // behind it.
        if self.queue.len() > 2 * self.by_subject.len() + STALE_MAX {
            let waits = |(number, reply): &(u64, Box<[u8]>)| {
                self.by_subject.get(reply).is_some_and(|own| own.number == *number)
            };
            self.queue.retain(waits);
        }
    }

    #[cfg(test)]
    pub(super) fn sizes(&self) -> (usize, usize) {
        (self.by_subject.len(), self.queue.len())
    }
}

/// A negative `expires_nanos` means that the permission never expires.
fn is_expired(responses: Responses, arrived_at: Time, now: Time) -> bool {
    let expires = u64::try_from(responses.expires_nanos).ok();
    expires.is_some_and(|nanos| now - arrived_at > std::time::Duration::from_nanos(nanos))
}
