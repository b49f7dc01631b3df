//! Inline turns: a thread with no input waiting runs the turn of the shard that it would wake.
//!
//! At light load, waking a thread takes longer than everything else that happens to a message. If
//! shard 0 woke shard 1 for each message that it posts there, two shards would have almost twice
//! the latency of one. Go and tokio run a woken task on the waker's thread for the same reason.
//!
//! An idle shard therefore *parks* its engine in a [`ParkingSlot`] before it sleeps. Its ring stays
//! on its thread. A message from a client of shard 0 to a client of shard 1 then goes like this:
//!
//! 1. Thread 0 runs its *own turn*, which reads the message and posts it to shard 1.
//! 2. Thread 0 locks the slot of shard 1, and runs an *inline turn* of that engine. The turn reads
//!    the mailboxes, and creates a send.
//! 3. Thread 0 unlocks the slot, and makes a [direct send](Ring::send_direct). The completion waits
//!    in the slot for the next turn of shard 1.
//!
//! If an inline turn posts to a shard, as it does to acknowledge a barrier, that shard gets an
//! inline turn too. The own turn, its inline turns and all their sends share one small [`BUDGET`].
//! Beyond that there is enough work for several threads, so the thread rings doorbells instead.
//!
//! # Invariants
//!
//! - **No wake-up is lost.** A shard that needs a turn gets an inline turn, or its doorbell rings.
//!   The doorbell also rings if an inline turn leaves work, an operation for the ring, or a timer
//!   that is due before the shard's thread would wake.
//! - **A thread never waits for another shard's engine.** It waits for its own engine for the
//!   length of an inline turn.
//! - **No lock is held during a send.** A send wakes a client, which often takes the sender's CPU.
//! - **An inline turn cannot block**, or a hung disk or a reload on one shard would stop the
//!   clients of another shard. See [`Turn::Inline`] for what it leaves out. The only lock that it
//!   may wait for is one of the interest index, whose holder does no I/O.
//! - **A parked engine has no `Try` send in its ring.** A sleeping ring does not report such a
//!   send, so further output for its connection would wait. A shard that parks therefore makes its
//!   own sends directly too.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringmesh_base::ids::{ShardId, ShardSet};
use ringmesh_base::work;
use ringmesh_ring::{
    Arrival, Batch, Clocks, Completion, DirectCompletions, Doorbell, Op, Outcome, Race, Ring,
    SendMode, Socket, Time, Token, TurnId, ZeroCopy,
};

use crate::Engine;
use crate::scheduling::SHORT_WORK;

/// The [`work`] that a thread may do between two looks at its ring, if it runs inline turns. Input
/// that arrives meanwhile waits no longer than it would behind a short turn of bulk traffic.
const BUDGET: u64 = SHORT_WORK;

/// How a shard gives a turn to the shards that it has posted to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wakeup {
    /// It runs inline turns where it can.
    Inline,
    /// It always rings their doorbells. That costs little if the shards busy poll.
    Doorbell,
}

/// The kind of a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// The shard's thread has returned from its ring.
    Own,
    /// A turn of a parked engine. It runs no command of the control plane, and reads no file. It
    /// also fires no timer, because it has not seen the sockets: a PONG that would prevent a
    /// timeout may be waiting there.
    Inline {
        /// The [`work`] that the turn may do, including its sends.
        budget: u64,
    },
}

/// Where a shard parks its engine, and how other threads reach that shard. Clones share the slot.
#[derive(Clone)]
pub struct ParkingSlot(Arc<Slot>);

// The alignment keeps the locks of two shards out of one pair of cache lines.
#[repr(align(128))]
struct Slot {
    parked: Mutex<Option<Parked>>,
    completions: DirectCompletions,
    bell: Doorbell,
}

struct Parked {
    engine: Box<Engine>,
    /// From this time on, the engine needs an own turn. Its thread wakes by then, or has a doorbell
    /// coming.
    until: Time,
}

impl ParkingSlot {
    /// An empty slot for the shard whose ring has this doorbell.
    #[must_use]
    pub fn new(bell: Doorbell) -> Self {
        let completions = DirectCompletions::default();
        Self(Arc::new(Slot { parked: Mutex::new(None), completions, bell }))
    }

    /// The doorbell of the shard's ring.
    #[must_use]
    pub fn doorbell(&self) -> &Doorbell {
        &self.0.bell
    }

    fn replace(&self, parked: Option<Parked>) -> Option<Parked> {
        let mut slot = self.0.parked.lock().expect("a panic of a shard aborts the process");
        std::mem::replace(&mut slot, parked)
    }
}

/// Keeps one thread's engine between its own turns, and runs that thread's inline turns.
pub(crate) struct InlineTurns {
    shard: ShardId,
    /// The slots of all shards of the server, by id.
    slots: Vec<ParkingSlot>,
    wakeup: Wakeup,
    /// `None` while the engine is parked, and during an own turn.
    engine: Option<Box<Engine>>,
    /// What is left of the budget. `None` if the last own turn has used the ring and the doorbells.
    budget: Option<u64>,
    pending: Pending,
    /// The shard of the last turn on this thread, and that turn.
    last: (ShardId, TurnId),
    /// A reusable buffer for the completions of direct sends.
    done: Vec<Completion>,
    /// How often this thread has rung the doorbell of another shard.
    doorbells: u64,
}

/// What a thread must do before it returns to its ring, in this order.
#[derive(Default)]
struct Pending {
    /// The shards that need a turn.
    turns: ShardSet,
    sends: Vec<DirectSend>,
    /// The shards whose threads must submit an operation, or shorten their sleep. The sends do not
    /// depend on that, so the system calls for these doorbells come after the sends.
    doorbells: ShardSet,
    /// The shards that need a turn as soon as their sends have completed.
    follow_ups: ShardSet,
}

struct DirectSend {
    /// The shard and the turn that have created the send.
    origin: (ShardId, TurnId),
    token: Token,
    socket: Socket,
    batch: Batch,
}

impl InlineTurns {
    pub(crate) fn new(engine: Engine, slots: Vec<ParkingSlot>, wakeup: Wakeup) -> Self {
        let shard = engine.cx.mail.shard;
        assert_eq!(slots.len(), engine.cx.mail.shards(), "every shard has a slot");
        Self {
            shard,
            // A lone shard has nobody to park for, and its ring sends and sleeps in one call.
            wakeup: if slots.len() == 1 { Wakeup::Doorbell } else { wakeup },
            slots,
            engine: Some(Box::new(engine)),
            budget: None,
            pending: Pending::default(),
            last: (shard, TurnId::default()),
            done: Vec::new(),
            doorbells: 0,
        }
    }

    /// This shard's engine, unless it is parked.
    pub(crate) fn unparked(&self) -> Option<&Engine> {
        self.engine.as_deref()
    }

    /// This shard's engine, which gets no inline turn until after the next own turn.
    pub(crate) fn unpark(&mut self) -> &mut Engine {
        let engine = self.take_engine();
        self.engine.insert(engine)
    }

    /// Takes this shard's engine for an own turn. Return it with [`put_engine`](Self::put_engine).
    pub(crate) fn take_engine(&mut self) -> Box<Engine> {
        self.engine.take().unwrap_or_else(|| {
            let parked = self.slots[self.shard.index()].replace(None);
            parked.expect("an inline turn leaves the engine in its slot").engine
        })
    }

    /// Passes the completions of direct sends to an engine whose own turn has just begun.
    pub(crate) fn begin_own_turn(&mut self, engine: &mut Engine) {
        engine.telemetry.counters.doorbells = self.doorbells;
        if self.wakeup == Wakeup::Inline {
            self.last = self.slots[self.shard.index()].0.complete_sends(engine, &mut self.done);
        }
    }

    /// Takes over the posts and the `Try` sends of an own turn, if this thread has time for them.
    /// Otherwise rings the doorbells, and leaves the sends for the ring.
    pub(crate) fn end_own_turn(&mut self, engine: &mut Engine, ring: &mut dyn Ring) {
        let is_free =
            self.wakeup == Wakeup::Inline && !engine.is_shutting_down() && !ring.has_input();
        self.budget = BUDGET.checked_sub(engine.flow.budget.done()).filter(|_| is_free);
        if self.budget.is_some() {
            self.pending.take_output(engine, self.last);
        } else {
            self.ring_doorbells(engine.cx.mail.flushed().shards);
        }
    }

    /// Takes the engine back after an own turn, and parks it if it can `wait` for its next turn.
    pub(crate) fn put_engine(&mut self, engine: Box<Engine>, wait: Duration) {
        if self.budget.is_some() && !wait.is_zero() {
            let until = engine.cx.now + wait;
            self.slots[self.shard.index()].replace(Some(Parked { engine, until }));
        } else {
            self.engine = Some(engine);
        }
    }

    /// Whether this thread may return to its ring.
    pub(crate) fn is_finished(&self) -> bool {
        let Pending { turns, sends, doorbells, follow_ups } = &self.pending;
        sends.is_empty() && (*turns | *doorbells | *follow_ups).is_empty()
    }

    /// Runs the inline turns, and makes the sends. Only a simulation can end this call before it
    /// [has finished](Self::is_finished).
    pub(crate) fn run(&mut self, ring: &mut dyn Ring) {
        while !self.is_finished() && !ring.simulates(Race::Preempted) {
            // Go round the shards. If seven shards acknowledge a barrier, the barrier's shard then
            // reads all seven acknowledgements in one turn.
            let turns = self.pending.turns;
            let next = turns.iter().find(|shard| *shard > self.last.0);
            if let Some(shard) = next.or_else(|| turns.iter().next()) {
                self.pending.turns.remove(shard);
                if !self.try_turn(shard, ring) {
                    self.ring_doorbells(ShardSet::of(shard));
                }
            } else {
                self.send(ring);
            }
        }
    }

    /// Runs an inline turn of `shard` if possible. Returns whether the shard is idle afterwards.
    fn try_turn(&mut self, shard: ShardId, ring: &mut dyn Ring) -> bool {
        // Without the budget for a send, the turn would only delay the doorbell.
        let Some(budget) = self.budget.filter(|left| *left > work::SEND) else { return false };
        if ring.simulates(Race::LockTaken) {
            return false;
        }
        let slot = &self.slots[shard.index()].0;
        let Ok(mut guard) = slot.parked.try_lock() else { return false };
        let now = ring.clock();
        let Some(Parked { engine, until }) = guard.as_mut().filter(|parked| now < parked.until)
        else {
            return false;
        };

        let clocks = Clocks { now, wall: ring.clocks().wall_at(now) };
        engine.begin_turn(Turn::Inline { budget }, clocks, now);
        self.last = slot.complete_sends(engine, &mut self.done);
        engine.read_shard_messages(&|socket| ring.tcp_stats(socket));
        engine.end_turn(&|| ring.clock(), &|socket| ring.tcp_stats(socket));
        engine.measure_turn(ring.clock());

        self.budget = Some(budget.saturating_sub(engine.flow.budget.done()));
        self.pending.take_output(engine, self.last);
        let wait = engine.wait();
        let due_at = engine.cx.now + wait;
        if due_at < *until || !engine.ops_mut().is_empty() {
            self.pending.doorbells.insert(shard);
        }
        *until = due_at.min(*until);
        !wait.is_zero()
    }

    /// Makes the direct sends, and does what has waited for them.
    fn send(&mut self, ring: &mut dyn Ring) {
        let pending = &mut self.pending;
        for DirectSend { origin: (shard, turn), token, socket, batch } in pending.sends.drain(..) {
            let (bytes, error) = ring.send_direct(socket, &batch);
            if error.is_some() || bytes < batch.remaining() {
                pending.follow_ups.insert(shard);
            }
            let timely = pending.follow_ups.contains(shard);
            let zero_copy = ZeroCopy::Unused;
            let outcome = Outcome::Sent { batch, bytes, error, zero_copy, timely };
            let completions = &self.slots[shard.index()].0.completions;
            if completions.push(Completion { token, outcome }, turn) == Arrival::Late {
                pending.turns.insert(shard);
            }
        }
        pending.turns |= std::mem::take(&mut pending.follow_ups);
        self.ring_doorbells(self.pending.doorbells);
    }

    fn ring_doorbells(&mut self, shards: ShardSet) {
        self.pending.turns = self.pending.turns.without(shards);
        self.pending.doorbells = self.pending.doorbells.without(shards);
        for shard in shards.iter() {
            // This thread's own doorbell only keeps the thread from sleeping.
            self.doorbells += u64::from(shard != self.shard);
            self.slots[shard.index()].doorbell().ring();
        }
    }
}

impl Slot {
    /// Passes the completions of direct sends to the slot's engine, whose turn has just begun.
    /// Returns that shard and that turn. `done` is an empty buffer.
    fn complete_sends(&self, engine: &mut Engine, done: &mut Vec<Completion>) -> (ShardId, TurnId) {
        let turn = self.completions.begin_turn(done);
        done.drain(..).for_each(|sent| engine.complete(sent));
        (engine.cx.mail.shard, turn)
    }
}

impl Pending {
    /// Takes over the posts and the `Try` sends of the turn `origin`, which has just ended. Other
    /// operations stay in the engine, for its ring.
    fn take_output(&mut self, engine: &mut Engine, origin: (ShardId, TurnId)) {
        self.turns |= engine.cx.mail.flushed().shards;
        if engine.conns.sends.take_awaited() {
            self.follow_ups.insert(origin.0);
        }
        let is_try = |(_, op): &mut (Token, Op)| matches!(op, Op::Send { mode: SendMode::Try, .. });
        for (token, op) in engine.ops_mut().extract_if(.., is_try) {
            let Op::Send { socket, batch, .. } = op else { unreachable!("it was selected") };
            self.sends.push(DirectSend { origin, token, socket, batch });
        }
    }
}
