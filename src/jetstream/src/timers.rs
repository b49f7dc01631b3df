//! The monotonic deadlines of streams, consumers, mirrors and sources, snapshots, restores and
//! batched gets. Each is the *owner* of its timer.
//!
//! Invariant: an owner has at most one timer, from the time it is armed until it has been handled
//! or cancelled. A timer only ever moves to an earlier deadline. Arming it for a later deadline,
//! which is the common case, costs one lookup and changes nothing. When the timer fires, its owner
//! checks what is due, and arms it again.
//!
//! The [`Wheel`](ringmesh_base::timer::Wheel) is no use here, because it cannot cancel. Deadlines
//! can be years away, so the wheel would keep an entry for every consumer that a client has created
//! and deleted meanwhile.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use ringmesh_base::timer::TICK;
use ringmesh_ring::Time;

use super::core::Timer;

/// The most timers that fire in one turn.
const DUE_MAX: usize = 1024;

/// At most one timer per owner.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    states: BTreeMap<Timer, Phase>,
    by_deadline: BTreeSet<(Time, Timer)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Armed(Time),
    /// The timer is due, but has not been handled: the event loop has had no time for it yet, or
    /// its stream is busy.
    Fired,
}

impl Timers {
    /// Makes a timer fire no later than `at`, rounded up to a [`TICK`] so that timers fire in
    /// batches.
    pub(crate) fn arm(&mut self, timer: Timer, at: Time) {
        let tick = u64::try_from(TICK.as_nanos()).expect("a tick is short");
        let at = Time::from_nanos(at.nanos().div_ceil(tick).saturating_mul(tick));
        match self.states.entry(timer) {
            Entry::Vacant(entry) => _ = entry.insert(Phase::Armed(at)),
            Entry::Occupied(mut entry) => match *entry.get() {
                Phase::Armed(before) if at < before => {
                    self.by_deadline.remove(&(before, timer));
                    entry.insert(Phase::Armed(at));
                }
                Phase::Armed(_) | Phase::Fired => return,
            },
        }
        self.by_deadline.insert((at, timer));
    }

    /// Removes a timer. Call this before handling a timer that has fired, or it cannot be armed
    /// again, and also when its owner is removed.
    pub(crate) fn cancel(&mut self, timer: Timer) {
        if let Some(Phase::Armed(at)) = self.states.remove(&timer) {
            self.by_deadline.remove(&(at, timer));
        }
    }

    /// Appends the timers that are due at `now`, until `due` has [`DUE_MAX`]. The other timers stay
    /// overdue for the next turn.
    pub(crate) fn advance(&mut self, now: Time, due: &mut Vec<Timer>) {
        while let Some(&(at, timer)) = self.by_deadline.first()
            && at <= now
            && due.len() < DUE_MAX
        {
            self.by_deadline.pop_first();
            let before = self.states.insert(timer, Phase::Fired);
            debug_assert_eq!(before, Some(Phase::Armed(at)), "an owner has at most one timer");
            due.push(timer);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.by_deadline.first().map(|(at, _)| *at)
    }

    /// The number of entries in the larger of the two indexes.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.states.len().max(self.by_deadline.len())
    }
}
