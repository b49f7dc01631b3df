//! Fair queuing for a route: one control queue, and one message queue per account.
//!
//! Accounts share a route. With a single queue, 50 MiB from account A would delay a small request
//! of account B, and also the PINGs that keep the route alive. So each account has its own queue,
//! and `take` fills the next batch for the socket: first with control traffic (PING, INFO,
//! interest), then with about 64 KiB from each account in turn. It switches accounts only between
//! messages.
//!
//! Invariant: `pending_bytes` is the length of everything in the queues.

use ringmesh_base::ids::AccountId;
use ringmesh_base::report::TransportCost;
use ringmesh_ring::Segment;

use super::pool::Pool;
use super::queue::Queue;
use super::registered::Eviction;

/// Bytes dequeued from one account before moving to the next.
const QUANTUM_BYTES: usize = 64 << 10;

/// The outbound queues of one route.
#[derive(Default)]
pub struct AccountQueues {
    /// Control traffic, sent ahead of all messages.
    pub control: Queue,
    /// The recent cost of compression and encryption.
    pub sealing: TransportCost,
    accounts: Vec<AccountQueue>,
    /// The index of the next account to serve.
    cursor: usize,
}

struct AccountQueue {
    account: AccountId,
    queue: Queue,
}

impl AccountQueues {
    /// Gets or creates an account's queue.
    pub fn queue(&mut self, account: AccountId) -> &mut Queue {
        // A linear search is enough: a route has few active accounts, usually one.
        let at = match self.accounts.iter().position(|entry| entry.account == account) {
            Some(at) => at,
            None => {
                self.accounts.push(AccountQueue { account, queue: Queue::default() });
                self.accounts.len() - 1
            }
        };
        &mut self.accounts[at].queue
    }

    /// Copies the queued payloads from the ring's registered buffers to the heap, so that a slow
    /// route does not keep those scarce buffers.
    pub fn evict(&mut self, pool: &mut Pool, eviction: &mut Eviction) {
        for entry in &mut self.accounts {
            entry.queue.evict(pool, eviction);
        }
    }

    /// The queues of the accounts.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Queue> {
        self.accounts.iter().map(|entry| &entry.queue)
    }

    /// Pending bytes in all queues.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        let accounts = self.accounts.iter().map(|entry| entry.queue.pending_bytes());
        self.control.pending_bytes() + accounts.sum::<usize>()
    }

    /// Pending bytes, excluding buffers that several connections share. The `Pool` counts those.
    #[must_use]
    pub(crate) fn own_bytes(&self) -> usize {
        let accounts = self.accounts.iter().map(|entry| entry.queue.own_bytes());
        self.control.own_bytes() + accounts.sum::<usize>()
    }

    /// Pending bytes of one account.
    #[must_use]
    pub fn pending_of(&self, account: AccountId) -> usize {
        let entry = self.accounts.iter().find(|entry| entry.account == account);
        entry.map_or(0, |entry| entry.queue.pending_bytes())
    }

    /// Whether any queue has data to send.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.control.has_work() || self.accounts.iter().any(|entry| entry.queue.has_work())
    }

    /// Moves about `bytes` to `out`, control traffic first. A buffer that would exceed the limit
    /// waits for the next batch, so that it does not delay the small messages ahead of it.
    pub fn take(&mut self, pool: &mut Pool, bytes: usize, out: &mut Vec<Segment>) {
        let control = self.control.drain_to(pool, bytes, out);
        let mut taken = control;
        // Counts consecutive accounts with nothing to send. A full round of them ends the loop.
        let mut idle = 0;
        while taken < bytes && idle < self.accounts.len() {
            self.cursor %= self.accounts.len();
            let entry = &mut self.accounts[self.cursor];
            // End the batch if this account's first buffer does not fit, but only if the batch
            // already has a message. Otherwise control traffic, which takes part of each batch,
            // could keep a large message waiting for ever.
            if taken > control && entry.queue.first_bytes() > bytes - taken {
                break;
            }
            let quantum = QUANTUM_BYTES.min(bytes - taken);
            let drained = entry.queue.drain_to(pool, quantum, out);
            idle = if drained == 0 { idle + 1 } else { 0 };
            taken += drained;
            self.cursor += 1;
        }
        // Drop empty queues, so that the cost depends only on the number of active accounts.
        if self.accounts.len() > QUEUES_KEPT {
            // The removal shifts the indices, so the cursor becomes the number of kept queues
            // before it.
            let passed = self.accounts.iter().take(self.cursor);
            self.cursor = passed.filter(|entry| entry.queue.has_work()).count();
            self.accounts.retain(|entry| entry.queue.has_work());
        }
    }

    /// Drops everything.
    pub fn discard(&mut self, pool: &mut Pool) {
        self.control.discard(pool);
        for entry in &mut self.accounts {
            entry.queue.discard(pool);
        }
        self.accounts.clear();
    }
}

/// Up to this many queues are kept even when empty, to reuse their allocations.
const QUEUES_KEPT: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn text(segments: &[Segment]) -> String {
        segments.iter().flat_map(|s| s.as_slice().to_vec()).map(char::from).collect()
    }

    #[test]
    fn control_traffic_has_priority() {
        let mut queues = AccountQueues::default();
        let mut pool = Pool::default();
        let mut out = Vec::new();
        queues.queue(AccountId(0)).copy(&mut pool, b"message");
        queues.control.copy(&mut pool, b"PING ");
        assert_eq!(queues.pending_bytes(), 12);
        queues.take(&mut pool, 1000, &mut out);
        assert_eq!(text(&out), "PING message");
        assert!(!queues.has_work() && queues.pending_bytes() == 0);
    }

    #[test]
    fn flooding_account_does_not_starve_others() {
        let mut queues = AccountQueues::default();
        let mut pool = Pool::default();
        let mut out = Vec::new();
        for _ in 0..100 {
            queues.queue(AccountId(0)).copy(&mut pool, &[b'a'; 40_000]);
        }
        queues.queue(AccountId(3)).copy(&mut pool, b"b");
        queues.take(&mut pool, 256 << 10, &mut out);
        let first = text(&out);
        let at = first.find('b').expect("the small account is served");
        assert!(at <= 2 * QUANTUM_BYTES, "behind {at} bytes");
    }

    #[test]
    fn small_messages_are_not_batched_with_a_large_segment() {
        let mut queues = AccountQueues::default();
        let mut pool = Pool::default();
        let block = std::sync::Arc::new(ringmesh_ring::Block::Heap(vec![b'p'; 5000]));
        for _ in 0..3 {
            let queue = queues.queue(AccountId(0));
            queue.copy(&mut pool, b"head");
            queue.share(&mut pool, &block, 0, 5000);
        }
        let mut take = |queues: &mut AccountQueues| {
            let mut out = Vec::new();
            queues.take(&mut pool, 4096, &mut out);
            text(&out)
        };
        assert_eq!(take(&mut queues).len(), 5004);
        queues.queue(AccountId(3)).copy(&mut Pool::default(), b"few");
        assert_eq!(take(&mut queues), "few");
        assert_eq!(take(&mut queues).len(), 5004, "and the other's turn is next");
    }

    #[test]
    fn control_traffic_does_not_starve_messages() {
        let mut queues = AccountQueues::default();
        let mut pool = Pool::default();
        queues.queue(AccountId(0)).copy(&mut pool, &[b'a'; 20_000]);
        queues.queue(AccountId(1)).copy(&mut pool, b"b");
        let mut left = String::new();
        for _ in 0..3 {
            let mut out = Vec::new();
            queues.control.copy(&mut pool, b"RS+ ");
            queues.take(&mut pool, 4096, &mut out);
            left += &text(&out);
        }
        assert!(left.contains('b') && left.matches('a').count() == 20_000, "{}", left.len());
    }

    #[test]
    fn round_robin_order_survives_pruning() {
        let mut queues = AccountQueues::default();
        let mut pool = Pool::default();
        for account in 0..33 {
            queues.queue(AccountId(account)).copy(&mut pool, b"few ");
        }
        queues.queue(AccountId(100)).copy(&mut pool, &[b'b'; 5000]);
        queues.queue(AccountId(101)).copy(&mut pool, &[b'c'; 5000]);
        let mut firsts = String::new();
        while queues.has_work() {
            let mut out = Vec::new();
            queues.take(&mut pool, 4096, &mut out);
            firsts.extend(text(&out).chars().next());
        }
        assert_eq!(firsts, "fbc");
    }

    #[test]
    fn control_line_and_payload_stay_together() {
        let mut queues = AccountQueues::default();
        let mut pool = Pool::default();
        let mut out = Vec::new();
        let block = std::sync::Arc::new(ringmesh_ring::Block::Heap(vec![b'p'; 100_000]));
        for account in [0, 1] {
            for _ in 0..3 {
                let queue = queues.queue(AccountId(account));
                queue.copy(&mut pool, b"head");
                queue.share(&mut pool, &block, 0, 100_000);
            }
        }
        while queues.has_work() {
            queues.take(&mut pool, 10_000, &mut out);
            assert!(matches!(out.last(), Some(Segment::Shared { .. })));
        }
        assert_eq!(out.len(), 12);
    }
}
