//! The temporary publish permissions that `allow_responses` grants.
//!
//! A service may have no right to publish at all. When it receives a request with the reply subject
//! `_INBOX.x`, it may publish to that subject, by default once and within two minutes.
//!
//! An account's unanswered requests have a limit in bytes. At that limit, the connections that hold
//! the most *evict* their oldest requests, and can no longer respond to them.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringmesh_base::pool::Holding;
use ringmesh_ring::Time;

use super::Responses;

/// The estimated size of a request, excluding its reply subject.
const REQUEST_BYTES: usize = 160;
/// How many old requests a new request removes. Removing a million at once would stall the shard.
const REMOVAL_STEP: usize = 64;

/// The reply subjects that a connection may publish to.
pub(super) struct Replies {
    responses: Responses,
    /// A tree, because a hash table with millions of entries would stall the shard when it grows.
    by_subject: BTreeMap<Arc<[u8]>, Allowance>,
    /// The same subjects by the number of their latest request, so the oldest is first.
    by_age: BTreeMap<u64, Arc<[u8]>>,
    /// The number of the latest request.
    last: u64,
    memory: Holding,
    /// The evictions to which no denied publish has been attributed.
    evictions: u64,
}

/// The remaining responses for a reply subject.
struct Allowance {
    /// The key in `by_age`.
    number: u64,
    /// The number of responses left; negative is unlimited.
    left: i64,
    arrived_at: Time,
}

impl Replies {
    pub(super) const fn new(responses: Responses, memory: Holding) -> Self {
        Self {
            responses,
            by_subject: BTreeMap::new(),
            by_age: BTreeMap::new(),
            last: 0,
            memory,
            evictions: 0,
        }
    }

    /// Records a delivered request. Allowances for the same reply subject accumulate.
    pub(super) fn expect(&mut self, reply: &[u8], now: Time) {
        let earlier = self.remove(reply).map_or(0, |allowance| allowance.left);
        self.make_room(now);
        let max = self.responses.max;
        let left = if max < 0 { -1 } else { earlier.saturating_add(max) };
        self.last += 1;
        self.memory.add(REQUEST_BYTES + reply.len());
        let reply: Arc<[u8]> = reply.into();
        self.by_age.insert(self.last, Arc::clone(&reply));
        self.by_subject.insert(reply, Allowance { number: self.last, left, arrived_at: now });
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
            self.remove(reply);
        }
        may
    }

    /// Returns true once for each evicted request.
    pub(super) const fn take_eviction(&mut self) -> bool {
        let has_evicted = self.evictions > 0;
        self.evictions = self.evictions.saturating_sub(1);
        has_evicted
    }

    /// Removes the oldest requests while they have expired or the memory is full.
    fn make_room(&mut self, now: Time) {
        for _ in 0..REMOVAL_STEP {
            let Some((_, oldest)) = self.by_age.first_key_value() else { break };
            let is_live = !is_expired(self.responses, self.by_subject[oldest].arrived_at, now);
            if is_live && !self.memory.is_full() {
                break;
            }
            self.evictions += u64::from(is_live);
            let oldest = Arc::clone(oldest);
            self.remove(&oldest);
        }
    }

    fn remove(&mut self, reply: &[u8]) -> Option<Allowance> {
        let allowance = self.by_subject.remove(reply)?;
        self.by_age.remove(&allowance.number);
        self.memory.release(REQUEST_BYTES + reply.len());
        Some(allowance)
    }
}

/// A negative `expires_nanos` means that the permission never expires.
fn is_expired(responses: Responses, arrived_at: Time, now: Time) -> bool {
    let expires = u64::try_from(responses.expires_nanos).ok();
    expires.is_some_and(|nanos| now - arrived_at > std::time::Duration::from_nanos(nanos))
}
