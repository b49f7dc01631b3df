//! Barriers between shards, and how they follow redirected messages.
//!
//! The acknowledgement of a barrier must prove that all earlier messages have been delivered; a
//! client's PONG waits for that.
//!
//! Say shard 0 posts a queue message to shard 1, whose last member has just left. Shard 1 redirects
//! the message to shard 2. If shard 1 acknowledged the barrier of shard 0 at once, the PONG could
//! overtake the message. So shard 1 *relays* the barrier to shard 2, and acknowledges only after
//! shard 2 has.
//!
//! Shards 1 and 2 may be redirecting to each other, and their relays must not wait for each other.
//! So a barrier has a hop count, as a message does. A barrier with 0 hops covers the messages that
//! arrived with 0 hops. Those messages were redirected with 1 hop, so the barrier is relayed with 1
//! hop.
//!
//! Invariant: a relay waits only for barriers with a higher hop count, so there are no cycles.

use std::collections::BTreeMap;

use ringmesh_base::ids::{ConnSlot, ShardId, ShardSet};
use ringmesh_ring::Token;
use ringmesh_routing::mailbox::ShardMessage;

use crate::drivers::BarrierDriver;

/// A barrier's token normally names the connection that waits for it. No connection has this index,
/// which marks the barriers that JetStream waits for.
pub(crate) const JETSTREAM_BARRIER: u32 = u32::MAX - 1;

/// The token index of the barriers behind the UNSUB of a queue member.
pub(super) const DEPARTURE_BARRIER: u32 = u32::MAX - 2;

/// The token index of relayed barriers, which no connection has.
const RELAY: u32 = u32::MAX;

/// Redirections, and the barriers that wait for them.
#[derive(Default)]
pub(crate) struct Relays {
    /// For each sender and hop count, the shards to which we have redirected its messages since its
    /// last barrier.
    redirected_to: BTreeMap<Upstream, ShardSet>,
    waiting: Vec<Relay>,
    /// The number in the token of the next relay.
    next: u32,
}

/// The sender and hop count of a message or barrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Upstream {
    pub(crate) shard: ShardId,
    pub(crate) hops: u8,
}

/// A barrier that waits for other shards.
struct Relay {
    token: Token,
    /// The sender of the original barrier.
    from: Upstream,
    /// The token of the original barrier.
    original: Token,
    /// Shards that have not acknowledged.
    shards: ShardSet,
}

impl Relays {
    /// Records a redirection.
    pub(crate) fn note(&mut self, from: Upstream, to: ShardId) {
        self.redirected_to.entry(from).or_default().insert(to);
    }

    /// Starts a relay if one is needed. Returns its target shards and token.
    fn begin(&mut self, from: Upstream, original: Token) -> Option<(ShardSet, Token)> {
        let targets = self.redirected_to.remove(&from).unwrap_or_default();
        // An earlier relay may still be waiting for redirected messages. Those messages precede
        // this barrier too, so wait for the same shards.
        let earlier = self.waiting.iter().filter(|relay| relay.from == from);
        let shards = earlier.fold(targets, |set, relay| set | relay.shards);
        if shards.is_empty() {
            return None;
        }
        let token = Token::new(RELAY, self.next);
        self.next = self.next.wrapping_add(1);
        self.waiting.push(Relay { token, from, original, shards });
        Some((shards, token))
    }

    /// Records an acknowledgement. After the last, returns the original sender and token.
    fn acknowledge(&mut self, from: ShardId, token: Token) -> Option<(ShardId, Token)> {
        let at = self.waiting.iter().position(|relay| relay.token == token)?;
        let relay = &mut self.waiting[at];
        relay.shards.remove(from);
        if !relay.shards.is_empty() {
            return None;
        }
        let relay = self.waiting.remove(at);
        Some((relay.from.shard, relay.original))
    }
}

impl BarrierDriver<'_> {
    /// Sends a connection's barrier to other shards.
    pub(crate) fn post_barrier(&mut self, shards: ShardSet, token: Token) {
        self.cx.mail.post_all(shards, || ShardMessage::Barrier { token, hops: 0 });
    }

    /// Handles a shard's acknowledgement of a barrier. Returns the connection that it is for,
    /// unless that has closed or the barrier is not a connection's.
    pub(crate) fn acknowledge_barrier(&mut self, from: ShardId, token: Token) -> Option<ConnSlot> {
        match token.index {
            JETSTREAM_BARRIER => self.services.jetstream_host.on_barrier_passed(token.generation),
            DEPARTURE_BARRIER => self.routing.router.departures.acknowledge(from, token.generation),
            RELAY => {
                let (waiter, token) = self.routing.relays.acknowledge(from, token)?;
                self.cx.mail.post(waiter, ShardMessage::BarrierDone(token));
            }
            _ => return self.conns.links.is_live(token).then(|| ConnSlot::of(token)),
        }
        None
    }

    /// Acknowledges or relays a barrier.
    pub(crate) fn on_barrier(&mut self, from: ShardId, token: Token, hops: u8) {
        match self.routing.relays.begin(Upstream { shard: from, hops }, token) {
            None => self.cx.mail.post(from, ShardMessage::BarrierDone(token)),
            Some((shards, token)) => {
                let hops = hops.saturating_add(1);
                self.cx.mail.post_all(shards, || ShardMessage::Barrier { token, hops });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A direct sender.
    fn of(shard: u16) -> Upstream {
        Upstream { shard: ShardId(shard), hops: 0 }
    }

    fn client(index: u32) -> Token {
        Token::new(index, 0)
    }

    #[test]
    fn barrier_waits_for_earlier_redirections() {
        let mut relays = Relays::default();
        assert_eq!(relays.begin(of(0), client(1)), None);
        relays.note(of(0), ShardId(2));
        relays.note(of(0), ShardId(3));
        let (shards, one) = relays.begin(of(0), client(1)).unwrap();
        assert_eq!(shards, ShardSet::of(ShardId(2)) | ShardSet::of(ShardId(3)));
        assert_eq!(relays.acknowledge(ShardId(2), one), None);
        let (shards, two) = relays.begin(of(0), client(2)).unwrap();
        assert_eq!(shards, ShardSet::of(ShardId(3)), "the other has answered");
        assert_eq!(relays.begin(of(1), client(3)), None, "of its messages none was passed on");
        assert_eq!(relays.acknowledge(ShardId(3), one), Some((ShardId(0), client(1))));
        assert_eq!(relays.acknowledge(ShardId(3), two), Some((ShardId(0), client(2))));
        assert_eq!(relays.begin(of(0), client(3)), None);
    }

    #[test]
    fn mutual_redirections_do_not_deadlock() {
        let [mut here, mut there] = [Relays::default(), Relays::default()];
        // Each shard redirects a message back to its source.
        here.note(of(1), ShardId(1));
        there.note(of(0), ShardId(0));
        let (_, original) = there.begin(of(0), client(1)).unwrap();
        assert_eq!(
            here.begin(Upstream { shard: ShardId(1), hops: 1 }, original),
            None,
            "what it waits for has gone no further"
        );
        let (_, back) = here.begin(of(1), client(2)).unwrap();
        assert_eq!(there.begin(Upstream { shard: ShardId(0), hops: 1 }, back), None);
        assert_eq!(there.acknowledge(ShardId(0), original), Some((ShardId(0), client(1))));
        assert_eq!(here.acknowledge(ShardId(1), back), Some((ShardId(1), client(2))));
    }

    #[test]
    fn relays_stay_distinct_when_their_numbers_wrap() {
        for next in [0x00ff_fffe, u32::MAX - 1] {
            let mut relays = Relays { next, ..Relays::default() };
            relays.note(of(0), ShardId(2));
            let begun = [1, 2, 3, 4].map(|index| (index, relays.begin(of(0), client(index))));
            for (index, relay) in begun.into_iter().rev() {
                let done = relays.acknowledge(ShardId(2), relay.unwrap().1);
                assert_eq!(done, Some((ShardId(0), client(index))));
            }
        }
    }
}
