//! Barriers that reach further than one shard.
//!
//! A queue group's message may be passed on to a third shard. So a barrier of the shard that it came
//! from is answered only when the third shard has answered one, too.
//!
//! Two shards may pass messages on to each other, and neither may wait for the other's wait. So a barrier
//! counts its hops as a message does: it covers the messages that came with as many hops as the barrier
//! and were passed on, and goes on with one hop more itself.
//!
//! Invariant: a relay waits only for barriers of its own with one hop more; there are no circles.

use std::collections::BTreeMap;

use ring::Token;

use crate::base::ids::{ConnSlot, ShardId, ShardSet};
use crate::conn;
use crate::routing::mailbox::ShardMessage;
use crate::shard::Engine;

/// No client has this slot: a barrier under this token is a relay's.
const RELAY: u32 = u32::MAX;

/// What is known of messages that were passed on.
#[derive(Default)]
pub(crate) struct Relays {
    /// Shards that messages were passed on to since the last barrier from there.
    passed_on: BTreeMap<Upstream, ShardSet>,
    waiting: Vec<Relay>,
    next: u32,
}

/// The shard that something came from, and with how many hops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Upstream {
    pub(crate) shard: ShardId,
    pub(crate) hops: u8,
}

/// A barrier that other shards must answer first.
struct Relay {
    token: Token,
    /// The shard that asks, and the barrier's hops.
    from: Upstream,
    /// By which token.
    asked: Token,
    /// Shards that have not answered.
    shards: ShardSet,
}

impl Relays {
    /// A message from one shard was passed on to another.
    pub(crate) fn note(&mut self, from: Upstream, to: ShardId) {
        self.passed_on.entry(from).or_default().insert(to);
    }

    /// A shard asks. Returns the shards that must be asked first, and the token for it.
    fn ask(&mut self, from: Upstream, asked: Token) -> Option<(ShardSet, Token)> {
        let unasked = self.passed_on.remove(&from).unwrap_or_default();
        // Messages that an earlier barrier still waits for came before this one, too.
        let earlier = self.waiting.iter().filter(|relay| relay.from == from);
        let shards = earlier.fold(unasked, |set, relay| set | relay.shards);
        if shards.is_empty() {
            return None;
        }
        let token = Token::new(RELAY, self.next);
        self.next = self.next.wrapping_add(1);
        self.waiting.push(Relay { token, from, asked, shards });
        Some((shards, token))
    }

    /// A shard has answered. Returns the shard that asked, and its token, once all have.
    fn answer(&mut self, from: ShardId, token: Token) -> Option<(ShardId, Token)> {
        let at = self.waiting.iter().position(|relay| relay.token == token)?;
        let relay = &mut self.waiting[at];
        relay.shards.remove(from);
        if !relay.shards.is_empty() {
            return None;
        }
        let relay = self.waiting.remove(at);
        Some((relay.from.shard, relay.asked))
    }
}

impl Engine {
    /// Another shard wants to know when everything before this has been done.
    pub(crate) fn on_barrier(&mut self, from: ShardId, token: Token, hops: u8) {
        match self.relays.ask(Upstream { shard: from, hops }, token) {
            None => self.mail.post(from, ShardMessage::BarrierDone(token)),
            Some((shards, token)) => {
                let hops = hops.saturating_add(1);
                self.mail.post_all(shards, || ShardMessage::Barrier { token, hops });
            }
        }
    }

    /// Another shard has done everything before a barrier of this one.
    pub(crate) fn on_barrier_done(&mut self, from: ShardId, token: Token) {
        if token.index != RELAY {
            let slot = ConnSlot::of(token);
            return if self.sessions.is_route(slot) && self.links.is_live(token) {
                conn::route::on_barrier_done(self, slot, from);
            } else {
                self.on_client_barrier_done(from, token);
            };
        }
        if let Some((waiter, token)) = self.relays.answer(from, token) {
            self.mail.post(waiter, ShardMessage::BarrierDone(token));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The origin of messages that came from a shard without a hop.
    fn of(shard: u16) -> Upstream {
        Upstream { shard: ShardId(shard), hops: 0 }
    }

    fn client(index: u32) -> Token {
        Token::new(index, 0)
    }

    #[test]
    fn a_barrier_waits_for_all_that_messages_were_passed_on_to_before_it() {
        let mut relays = Relays::default();
        assert_eq!(relays.ask(of(0), client(1)), None);
        relays.note(of(0), ShardId(2));
        relays.note(of(0), ShardId(3));
        let (shards, one) = relays.ask(of(0), client(1)).unwrap();
        assert_eq!(shards, ShardSet::of(ShardId(2)) | ShardSet::of(ShardId(3)));
        assert_eq!(relays.answer(ShardId(2), one), None);
        let (shards, two) = relays.ask(of(0), client(2)).unwrap();
        assert_eq!(shards, ShardSet::of(ShardId(3)), "the other has answered");
        assert_eq!(relays.ask(of(1), client(3)), None, "of its messages none was passed on");
        assert_eq!(relays.answer(ShardId(3), one), Some((ShardId(0), client(1))));
        assert_eq!(relays.answer(ShardId(3), two), Some((ShardId(0), client(2))));
        assert_eq!(relays.ask(of(0), client(3)), None);
    }

    #[test]
    fn two_shards_that_pass_on_to_each_other_do_not_wait_for_each_other() {
        let [mut here, mut there] = [Relays::default(), Relays::default()];
        // A message of each came back to where it had come from.
        here.note(of(1), ShardId(1));
        there.note(of(0), ShardId(0));
        let (_, asked) = there.ask(of(0), client(1)).unwrap();
        assert_eq!(
            here.ask(Upstream { shard: ShardId(1), hops: 1 }, asked),
            None,
            "what it waits for has gone no further"
        );
        let (_, back) = here.ask(of(1), client(2)).unwrap();
        assert_eq!(there.ask(Upstream { shard: ShardId(0), hops: 1 }, back), None);
        assert_eq!(there.answer(ShardId(0), asked), Some((ShardId(0), client(1))));
        assert_eq!(here.answer(ShardId(1), back), Some((ShardId(1), client(2))));
    }
}
