//! The simulation driver: runs the event loops, and advances time when all are asleep.
//!
//! Each event loop is a *node*, and does its I/O through a simulated ring.

use std::fmt;
use std::io;
use std::time::Duration;

use super::world::{Event, World};
use super::{RingId, SimWorld};
use crate::Time;

/// An event loop: a shard, or a test's own loop.
pub trait Node {
    /// Runs one turn and handles its completions.
    ///
    /// # Errors
    /// If the node's ring is broken.
    fn turn(&mut self) -> io::Result<()>;
}

impl<F: FnMut() -> io::Result<()>> Node for F {
    fn turn(&mut self) -> io::Result<()> {
        self()
    }
}

/// The simulation deadlocked or reached its step limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stuck {
    /// The seed that reproduces the run.
    pub seed: u64,
    /// How many steps were made.
    pub steps: usize,
    /// The simulated time at which the run ended.
    pub at: Time,
}

impl fmt::Display for Stuck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, steps, at } = self;
        write!(f, "SEEDS={seed}: no end in sight after {steps} steps, at {at:?}")
    }
}

impl std::error::Error for Stuck {}

/// A set of nodes in a simulated world.
///
/// A node runs only when its ring has work or its wait expires, which exposes lost wakeups and
/// wrong timeouts. Faults can add spurious wakeups.
pub struct Simulation<N> {
    world: SimWorld,
    nodes: Vec<(RingId, N)>,
}

impl<N: Node> Simulation<N> {
    /// A simulation without nodes.
    #[must_use]
    pub const fn new(world: SimWorld) -> Self {
        Self { world, nodes: Vec::new() }
    }

    /// Adds the node that turns this ring.
    pub fn add(&mut self, ring: RingId, node: N) {
        self.nodes.push((ring, node));
    }

    /// Removes a node. Dropping it with its ring simulates a process crash.
    pub fn remove(&mut self, ring: RingId) -> Option<N> {
        let at = self.nodes.iter().position(|(id, _)| *id == ring)?;
        let (_, node) = self.nodes.remove(at);
        Some(node)
    }

    /// The node of this ring.
    pub fn node(&mut self, ring: RingId) -> Option<&mut N> {
        self.nodes.iter_mut().find(|(id, _)| *id == ring).map(|(_, node)| node)
    }

    /// All nodes, in the order in which they were added.
    pub fn nodes(&mut self) -> impl Iterator<Item = &mut N> {
        self.nodes.iter_mut().map(|(_, node)| node)
    }

    /// The world.
    #[must_use]
    pub const fn world(&self) -> &SimWorld {
        &self.world
    }

    /// Runs each runnable node in random order, then advances time by one step, or to the next
    /// event if all are asleep. Returns `false` if no event is left.
    ///
    /// The cost depends on the number of events, not on simulated time. Faults are also drawn per
    /// event, so that an idle cluster stays idle.
    ///
    /// # Errors
    /// If a node fails.
    pub fn step(&mut self) -> io::Result<bool> {
        self.world.write().inject_partition();
        let mut order: Vec<_> = (0..self.nodes.len()).collect();
        self.world.write().order.shuffle(&mut order);
        for at in order {
            let (ring, node) = &mut self.nodes[at];
            if self.world.write().wakes(ring.0) {
                node.turn()?;
            }
        }
        let rings: Vec<_> = self.nodes.iter().map(|(ring, _)| ring.0).collect();
        Ok(self.world.write().pass_time(&rings))
    }

    /// Steps until `is_done` returns true.
    ///
    /// # Errors
    /// [`Stuck`] on deadlock or after `steps_max` steps, or a node's error.
    pub fn run_until(
        &mut self,
        mut is_done: impl FnMut(&mut Self) -> bool,
        steps_max: usize,
    ) -> io::Result<usize> {
        for steps in 0..steps_max {
            if is_done(self) {
                return Ok(steps);
            }
            if !self.step()? {
                return if is_done(self) { Ok(steps) } else { Err(self.stuck(steps)) };
            }
        }
        Err(self.stuck(steps_max))
    }

    /// Steps until this much time has passed.
    ///
    /// # Errors
    /// [`Stuck`] after `steps_max` steps, or a node's error.
    pub fn run_for(&mut self, span: Duration, steps_max: usize) -> io::Result<usize> {
        let end = self.world.now() + span;
        self.world.stop_at(end);
        self.run_until(|simulation| simulation.world.now() >= end, steps_max)
    }

    fn stuck(&self, steps: usize) -> io::Error {
        let world = self.world.read();
        io::Error::other(Stuck { seed: world.options.seed, steps, at: world.now })
    }
}

impl<N> fmt::Debug for Simulation<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Simulation({} nodes in {:?})", self.nodes.len(), self.world)
    }
}

impl World {
    /// At the configured fault rate, cuts the network between two random servers for a limited
    /// time.
    fn inject_partition(&mut self) {
        if self.servers.len() < 2 || !self.network.happens(self.options.faults.partition) {
            return;
        }
        let one = self.network.below(self.servers.len());
        let other = self.network.below(self.servers.len());
        let a = self.servers[one].ip;
        let b = self.servers[other].ip;
        if a != b {
            self.partition(a, b);
            let heals = self.now + self.random_span(self.options.faults.partition_max);
            self.schedule(heals, Event::Heal(a, b));
        }
    }

    /// Whether a ring's wait is over.
    fn wakes(&mut self, ring: usize) -> bool {
        self.run_due_events();
        self.is_runnable(ring, true)
    }

    /// Moves the clock to the next moment with something to do; false when there is no such time.
    fn pass_time(&mut self, rings: &[usize]) -> bool {
        self.run_due_events();
        let soon = self.now + self.options.step;
        if rings.iter().any(|ring| self.is_awake(*ring)) {
            self.advance_to(soon);
            return true;
        }
        let wakes = rings.iter().filter_map(|ring| self.rings[*ring].asleep_until);
        let next = wakes.chain(self.next_event()).min().filter(|next| *next < Time::MAX);
        let Some(next) = next else { return false };
        self.advance_to(next.max(soon));
        true
    }

    /// Whether a ring is not asleep, or has work that would wake it at once. An expired timeout
    /// does not count here.
    fn is_awake(&mut self, ring: usize) -> bool {
        self.rings[ring].asleep_until.is_none() || self.is_runnable(ring, false)
    }
}
