//! Cluster-wide barriers (`sub_barrier: cluster`).
//!
//! A client subscribes on server A, flushes, and then tells a client of server B to publish.
//! Normally B may not know the subscription yet, and the message is lost. With this option, A
//! withholds the client's PONG until every route has answered a PING that A sent behind the
//! subscription.
//!
//! Each shard pings only its own routes, so a client may have to wait for several shards. On one
//! shard, all the clients that begin to wait in one turn form a *barrier round*. A round costs one
//! PING per route, however many clients wait.
//!
//! A round stops waiting for a route that closes, or takes more than 2 s. Timeouts are counted and
//! logged. A route that has too many unanswered PINGs gets no more, and counts as timed out at
//! once.

use std::time::Duration;

use ringmesh_base::ids::{ConnSlot, ShardId};
use ringmesh_conn::Timer;
use ringmesh_conn::route::PINGS_MAX;
use ringmesh_ring::Token;
use ringmesh_routing::mailbox::ShardMessage;

use super::shard_barrier::JETSTREAM_BARRIER;
use crate::drivers::BarrierDriver;

const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// A client that waits for this shard's routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BarrierWaiter {
    /// The shard that serves the client.
    pub(crate) shard: ShardId,
    /// The client's connection on that shard. If the index is `JETSTREAM_BARRIER`, the waiter is
    /// that shard's JetStream instead, and the generation is JetStream's number for the barrier.
    pub(crate) token: Token,
}

/// Clients that wait for routes.
#[derive(Default)]
pub(crate) struct Barriers {
    /// The waiters of the next round.
    next_waiters: Vec<BarrierWaiter>,
    /// Rounds in flight.
    rounds: slab::Slab<Round>,
    /// The generation of the next round. It keeps a late PONG or timer from counting for a newer
    /// round at the same index of `rounds`.
    next: u32,
}

/// The barriers of one turn.
struct Round {
    waiters: Vec<BarrierWaiter>,
    /// Outstanding PONGs.
    left: usize,
    generation: u32,
}

impl Barriers {
    /// Whether a client waits for PINGs that have not been sent.
    pub(crate) fn has_waiters(&self) -> bool {
        !self.next_waiters.is_empty()
    }
}

impl BarrierDriver<'_> {
    /// Adds a waiter to the next round.
    pub(crate) fn begin_cluster_barrier(&mut self, waiter: BarrierWaiter) {
        self.routing.barriers.next_waiters.push(waiter);
    }

    /// Starts a round at the end of a turn.
    pub(crate) fn ping_for_barriers(&mut self) {
        if self.routing.barriers.next_waiters.is_empty() {
            return;
        }
        let is_responsive = |slot: &ConnSlot| {
            self.conns.sessions.route(*slot).is_some_and(|route| route.pings.len() < PINGS_MAX)
        };
        let registered = self.peers.routes.registered();
        let routes_to_ping: Vec<ConnSlot> =
            registered.iter().copied().filter(is_responsive).collect();
        // A route at its limit of outstanding PINGs counts as timed out.
        self.telemetry.counters.barrier_timeouts +=
            (registered.len() - routes_to_ping.len()) as u64;
        let waiters = std::mem::take(&mut self.routing.barriers.next_waiters);
        if routes_to_ping.is_empty() {
            return self.release_waiters(waiters);
        }
        let generation = self.routing.barriers.next;
        self.routing.barriers.next = generation.wrapping_add(1) & 0x00ff_ffff;
        let left = routes_to_ping.len();
        let slot = self.routing.barriers.rounds.insert(Round { waiters, left, generation });
        let round = Token::new(u32::try_from(slot).unwrap_or(u32::MAX), generation);
        for slot in routes_to_ping {
            crate::protocols::route::ping_for_barrier(self.cx, self.conns, slot, round);
        }
        self.conns.timers.schedule(self.cx.now + ROUND_TIMEOUT, round, Timer::Barrier);
    }

    /// Records that a route has responded or closed.
    pub(crate) fn leave_barrier_round(&mut self, round: Token) {
        let slot = round.index as usize;
        // The round may have timed out, and a newer round may have taken its index.
        let Some(waiting) = self.routing.barriers.rounds.get_mut(slot) else { return };
        if waiting.generation != round.generation {
            return;
        }
        debug_assert!(waiting.left > 0, "a completed round is removed");
        waiting.left -= 1;
        if waiting.left == 0 {
            let waiters = self.routing.barriers.rounds.remove(slot).waiters;
            self.release_waiters(waiters);
        }
    }

    /// Notes that the shard `from` has finished its part of a client's barrier. After the last
    /// shard, sends the client's PONG and resumes reading from the client.
    pub(crate) fn on_client_barrier_done(&mut self, from: ShardId, token: Token) {
        if !self.conns.links.is_live(token) {
            return;
        }
        let slot = ConnSlot::of(token);
        // A client that is closing is still in `links`, but no longer in `sessions`.
        let Some(client) = self.conns.sessions.get_mut(slot) else { return };
        if client.publisher.end_barrier(from) {
            self.responder().pong(slot);
            self.conns.wake(slot);
        }
    }

    /// Releases the waiters of a round that has timed out.
    pub(crate) fn on_barrier_timeout(&mut self, round: Token) {
        let slot = round.index as usize;
        let is_match = |waiting: &Round| waiting.generation == round.generation;
        if !self.routing.barriers.rounds.get(slot).is_some_and(is_match) {
            return;
        }
        let waiting = self.routing.barriers.rounds.remove(slot);
        self.telemetry.counters.barrier_timeouts += waiting.left as u64;
        for slot in self.peers.routes.registered() {
            let Some(route) = self.conns.sessions.known_route(*slot) else { continue };
            if route.pings.iter().any(|ping| ping.round == Some(round)) {
                let rid = route.rid;
                let slot = slot.index();
                tracing::warn!(
                    "{} - rid:{rid} - Route {slot} has not answered within {ROUND_TIMEOUT:?}, \
                     subscriptions may not be known there yet",
                    route.peer
                );
            }
        }
        self.release_waiters(waiting.waiters);
    }

    fn release_waiters(&mut self, waiters: Vec<BarrierWaiter>) {
        for BarrierWaiter { shard, token } in waiters {
            if shard != self.cx.mail.shard {
                self.cx.mail.post(shard, ShardMessage::BarrierDone(token));
            } else if token.index == JETSTREAM_BARRIER {
                self.services.jetstream_host.on_barrier_passed(token.generation);
            } else {
                self.on_client_barrier_done(shard, token);
            }
        }
    }
}
