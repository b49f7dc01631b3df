//! Schedules the calls and replies from one shard to another server, round-robin by account.
//!
//! A large packet is sent in fragments, so that neither a heartbeat nor another account waits for
//! all of it. An account's packets keep their order. Packets can be lost, as they can on a route,
//! so a caller that waits asks the other server whether its call is still in progress.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use ringmesh_ring::Time;

use super::envelope::Caller;

/// The first byte of a fragment. The packet's id, its length and the fragment's offset follow.
pub(super) const FRAGMENT: u8 = 3;

/// The bounds on the *quantum*: the bytes that an account sends before the next account has its
/// turn.
const QUANTUM_MIN: usize = 4 << 10;
const QUANTUM_MAX: usize = 64 << 10;
/// Once an account has this many bytes queued, its further large packets are dropped.
///
/// A caller reserves room for the reply that it expects, and its quota for that is about half of
/// this amount. So the limit is normally reached only if replies are larger than expected, or their
/// callers have stopped waiting.
const QUEUE_BYTES_MAX: usize = 128 << 20;
/// How long an incomplete packet is kept after its last fragment.
const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(15);

/// An encoded call or reply that waits until congestion control lets more bytes go to its server.
pub(super) struct Packet {
    /// Unique among the packets of all shards and servers.
    pub(super) id: u128,
    /// The shard that it goes to.
    pub(super) shard: u32,
    /// If the packet is a reply, the call that it answers.
    pub(super) answers: Option<Caller>,
    pub(super) bytes: Vec<u8>,
}

/// The packets for one server.
#[derive(Default)]
pub(super) struct Scheduler {
    /// By account name. No queue is empty.
    queues: BTreeMap<Box<str>, Queue>,
    /// The keys of `queues`, in the order of their next turns.
    turns: VecDeque<Box<str>>,
}

#[derive(Default)]
struct Queue {
    packets: VecDeque<Packet>,
    bytes: usize,
    /// How much of the first packet has been sent.
    offset: usize,
}

impl Scheduler {
    pub(super) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Queues a packet. Returns `false` if it was dropped, because its account's queue is full.
    pub(super) fn push(&mut self, account: &str, packet: Packet) -> bool {
        let queue = self.queues.entry(account.into()).or_default();
        if queue.bytes >= QUEUE_BYTES_MAX && packet.bytes.len() > QUANTUM_MAX {
            return false;
        }
        if queue.packets.is_empty() {
            self.turns.push_back(account.into());
        }
        queue.bytes += packet.bytes.len();
        queue.packets.push_back(packet);
        true
    }

    /// Passes about `credit` bytes to `send`, as packets or fragments, each with its destination
    /// shard.
    ///
    /// When a reply leaves, or its last fragment, `send` also gets the call that the reply answers,
    /// so that it can mark the call as finished.
    pub(super) fn send(
        &mut self,
        credit: usize,
        mut send: impl FnMut(u32, Vec<u8>, Option<Caller>),
    ) {
        let quantum = (credit / 4).clamp(QUANTUM_MIN, QUANTUM_MAX);
        let mut sent = 0;
        while sent < credit
            && let Some(account) = self.turns.pop_front()
        {
            let queue = self.queues.get_mut(&account).expect("an account with a turn has a queue");
            let end = sent + quantum;
            while sent < end
                && let Some((shard, bytes, answers)) = queue.take(quantum)
            {
                sent += bytes.len();
                send(shard, bytes, answers);
            }
            if queue.packets.is_empty() {
                self.queues.remove(&account);
            } else {
                self.turns.push_back(account);
            }
        }
    }

    /// Removes all packets.
    pub(super) fn drain(&mut self) -> Vec<Packet> {
        self.turns.clear();
        std::mem::take(&mut self.queues).into_values().flat_map(|queue| queue.packets).collect()
    }
}

impl Queue {
    /// Takes the first packet, or its next fragment if it is larger than `quantum`.
    fn take(&mut self, quantum: usize) -> Option<(u32, Vec<u8>, Option<Caller>)> {
        let packet = self.packets.front()?;
        let len = packet.bytes.len();
        if self.offset == 0 && len <= quantum {
            let packet = self.pop()?;
            return Some((packet.shard, packet.bytes, packet.answers));
        }
        let end = len.min(self.offset + quantum);
        let parts: [&[u8]; 5] = [
            &[FRAGMENT],
            &packet.id.to_le_bytes(),
            &(len as u64).to_le_bytes(),
            &(self.offset as u64).to_le_bytes(),
            &packet.bytes[self.offset..end],
        ];
        let fragment = parts.concat();
        let shard = packet.shard;
        self.offset = end;
        let answers = if end == len { self.pop()?.answers } else { None };
        Some((shard, fragment, answers))
    }

    fn pop(&mut self) -> Option<Packet> {
        let packet = self.packets.pop_front()?;
        self.bytes -= packet.bytes.len();
        self.offset = 0;
        Some(packet)
    }
}

/// The packets of which some fragments have arrived.
#[derive(Default)]
pub(super) struct Reassembly {
    /// By packet id, the bytes so far and when the last of them arrived.
    partial: BTreeMap<u128, (Vec<u8>, Time)>,
}

impl Reassembly {
    /// Adds a fragment without its first byte. Returns the packet that it completes. A packet with
    /// a gap is dropped.
    pub(super) fn add(&mut self, now: Time, fragment: &[u8]) -> Option<Bytes> {
        let (id, rest) = fragment.split_first_chunk::<16>()?;
        let (len, rest) = rest.split_first_chunk::<8>()?;
        let (offset, content) = rest.split_first_chunk::<8>()?;
        let id = u128::from_le_bytes(*id);
        let mut bytes = self.partial.remove(&id).map(|(bytes, _)| bytes).unwrap_or_default();
        if bytes.len() as u64 != u64::from_le_bytes(*offset) {
            return None;
        }
        bytes.extend_from_slice(content);
        if bytes.len() as u64 >= u64::from_le_bytes(*len) {
            return Some(bytes.into());
        }
        self.partial.insert(id, (bytes, now));
        None
    }

    /// Drops the packets whose remaining fragments were lost.
    pub(super) fn expire(&mut self, now: Time) {
        self.partial.retain(|_, (_, arrived_at)| now < *arrived_at + REASSEMBLY_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(id: u8, len: usize) -> Packet {
        Packet { id: id.into(), shard: 0, answers: None, bytes: vec![id; len] }
    }

    fn turn(scheduler: &mut Scheduler, credit: usize) -> Vec<Vec<u8>> {
        let mut sent = Vec::new();
        scheduler.send(credit, |_, bytes, _| sent.push(bytes));
        sent
    }

    #[test]
    fn large_replies_keep_to_the_window_and_let_other_accounts_pass() {
        let mut scheduler = Scheduler::default();
        assert!(scheduler.push("A", packet(10, 1_000_000)));
        assert!(scheduler.push("A", packet(11, 100)));
        assert!(scheduler.push("B", packet(12, 100)));
        assert!(turn(&mut scheduler, 0).is_empty());
        let mut reassembly = Reassembly::default();
        let mut received = Vec::new();
        while !scheduler.is_empty() {
            let sent = turn(&mut scheduler, 16 << 10);
            assert!(sent.iter().map(Vec::len).sum::<usize>() < 32 << 10);
            for bytes in sent {
                if bytes[0] == FRAGMENT {
                    received.extend(reassembly.add(Time::ZERO, &bytes[1..]));
                } else {
                    received.push(Bytes::from(bytes));
                }
            }
        }
        assert!(received == [vec![12_u8; 100], vec![10; 1_000_000], vec![11; 100]]);
    }

    #[test]
    fn a_packet_that_lacks_a_fragment_is_dropped() {
        let mut scheduler = Scheduler::default();
        assert!(scheduler.push("A", packet(10, 3 * QUANTUM_MAX)));
        let fragments = turn(&mut scheduler, 1 << 20);
        let mut reassembly = Reassembly::default();
        for index in [0, 2, 0, 1] {
            assert!(reassembly.add(Time::ZERO, &fragments[index][1..]).is_none());
        }
        reassembly.expire(Time::ZERO + REASSEMBLY_TIMEOUT);
        assert!(reassembly.partial.is_empty());
    }
}
