//! Deterministic simulation: a virtual network, clock and servers, driven by one seed.
//!
//! A [`SimWorld`] contains [`SimRing`]s, one per shard, and [`Peer`]s, the endpoints that tests
//! control. Everything runs in one thread. Time advances only through [`SimWorld::advance`], or
//! through a [`Simulation`], which runs the rings in random order.
//!
//! Each host has its own wall clock, which [`SimWorld::step_wall_clock`] sets.
//!
//! [`SimRing::turn`](crate::Ring::turn) never blocks. When idle it returns immediately and records
//! the requested wakeup time.
//!
//! The simulation enforces the [`Ring`](crate::Ring) contract: it panics on two concurrent sends on
//! one socket, or on a close with operations in flight.
//!
//! Invariant: a run is a pure function of the seed, the faults and the callers' actions.
//! [`SimWorld::trace_hash`] detects divergence.

mod disk;
mod driver;
mod faults;
mod network;
mod peer;
mod registered;
mod ring;
mod rng;
mod seeds;
mod server;
mod trace;
mod turn;
mod world;
mod zero_copy;

#[cfg(test)]
mod tests;

use std::cell::{Ref, RefCell, RefMut};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

pub use self::disk::{DiskCounts, SimDisk};
pub use self::driver::{Node, Simulation, Stuck};
pub use self::faults::{DiskFaults, Faults};
pub use self::peer::{Peer, PeerEnd, PeerListener};
pub use self::ring::{RingId, SimRing};
pub use self::rng::Rng;
pub use self::seeds::{chosen_seeds, is_replay, range_variable, seeds};
pub(crate) use self::server::socket;
pub use self::world::Counts;

use self::world::{Event, World};
use crate::{Time, WallTime};

/// Simulation options.
#[derive(Clone, Debug)]
pub struct SimOptions {
    /// The seed of all randomness.
    pub seed: u64,
    /// The faults that happen, and how often.
    pub faults: Faults,
    /// The initial date of every host's wall clock.
    pub date: WallTime,
    /// How many receive buffers a ring has.
    pub buffers: usize,
    /// How many bytes a receive buffer holds.
    pub buffer_bytes: usize,
    /// The size of each ring's [`RegisteredPool`](crate::RegisteredPool); 0 for none.
    pub pool_bytes: usize,
    /// Whether registering a pool fails.
    pub refuses_pool: bool,
    /// The receive window: maximum unread bytes per direction of a connection.
    pub window: usize,
    /// The listen backlog.
    pub backlog_max: usize,
    /// The file descriptor limit per server.
    pub descriptors_max: usize,
    /// The connect timeout.
    pub connect_timeout: Duration,
    /// The retransmission timeout, after which a blocked connection fails.
    pub give_up: Duration,
    /// How much time a step of a [`Simulation`] takes.
    pub step: Duration,
}

impl Default for SimOptions {
    fn default() -> Self {
        Self {
            seed: 0,
            faults: Faults::NONE,
            // November 2023.
            date: WallTime::from_unix_nanos(1_700_000_000_000_000_000),
            buffers: 64,
            buffer_bytes: 32 * 1024,
            pool_bytes: 512 * 1024,
            refuses_pool: false,
            window: 64 * 1024,
            backlog_max: 128,
            descriptors_max: 10_000,
            // The defaults of Linux are two minutes and up to a quarter of an hour.
            connect_timeout: Duration::from_secs(127),
            give_up: Duration::from_secs(900),
            step: Duration::from_micros(1),
        }
    }
}

/// A shared handle to a simulated world.
#[derive(Clone)]
pub struct SimWorld {
    world: Rc<RefCell<World>>,
}

impl SimWorld {
    /// A world without faults. The seed determines only the scheduling order.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self::with(SimOptions { seed, ..SimOptions::default() })
    }

    /// A world with the given options.
    #[must_use]
    pub fn with(options: SimOptions) -> Self {
        Self { world: Rc::new(RefCell::new(World::new(options))) }
    }

    /// A new server with one ring, at an address of its own. More rings for it come from
    /// [`SimRing::sibling`].
    #[must_use]
    pub fn ring(&self) -> SimRing {
        let count = self.read().servers.len() + 1;
        let [.., b, c, d] = count.to_be_bytes();
        self.ring_at(IpAddr::V4(Ipv4Addr::new(10, b, c, d)))
    }

    /// A new server with one ring at this address.
    ///
    /// # Panics
    /// When a server that is up has that address.
    #[must_use]
    pub fn ring_at(&self, ip: IpAddr) -> SimRing {
        let server = self.write().add_server(ip);
        SimRing::new(self.clone(), server)
    }

    /// Connects a client from a new address. Data can be written immediately, and is sent once the
    /// connection is established.
    #[must_use]
    pub fn dial(&self, to: SocketAddr) -> Peer {
        let ip = self.write().fresh_peer_ip();
        self.dial_from(ip, to)
    }

    /// As [`dial`](Self::dial), from this address.
    #[must_use]
    pub fn dial_from(&self, ip: IpAddr, to: SocketAddr) -> Peer {
        Peer::dial(self.clone(), ip, to)
    }

    /// A listener that no ring owns, for rings to dial.
    ///
    /// # Panics
    /// When there is a listener at the address already.
    #[must_use]
    pub fn listen(&self, address: SocketAddr) -> PeerListener {
        PeerListener::new(self.clone(), address)
    }

    /// The disk of the machine at this address.
    #[must_use]
    pub fn disk(&self, ip: IpAddr) -> SimDisk {
        self.write().disk(ip)
    }

    /// The time.
    #[must_use]
    pub fn now(&self) -> Time {
        self.read().now
    }

    /// The wall clock of the host at this address.
    #[must_use]
    pub fn wall_clock(&self, ip: IpAddr) -> WallTime {
        let world = self.read();
        world.wall_at(ip, world.now)
    }

    /// Steps the wall clock of the host at this address, back if `millis` is negative. The host
    /// need not have a server, and keeps the setting across restarts. No ring is woken.
    pub fn step_wall_clock(&self, ip: IpAddr, millis: i64) {
        *self.write().wall_steps.entry(ip).or_default() += millis * 1_000_000;
    }

    /// Advances the clock to `time`, running the events that become due.
    pub fn advance_to(&self, time: Time) {
        self.write().advance_to(time);
    }

    /// Advances the clock by `span`, running the events that become due.
    pub fn advance(&self, span: Duration) {
        let mut world = self.write();
        let time = world.now + span;
        world.advance_to(time);
    }

    /// Runs the next event if it is due by `limit`. Returns whether there was one.
    pub fn advance_to_next(&self, limit: Time) -> bool {
        let mut world = self.write();
        let Some(at) = world.next_event().filter(|at| *at <= limit) else { return false };
        world.advance_to(at);
        true
    }

    /// Makes a [`Simulation`] end a step at `time`, even if all its rings sleep for longer.
    pub fn stop_at(&self, time: Time) {
        self.write().schedule(time, Event::Due);
    }

    /// Partitions two addresses. Packets in flight are held.
    pub fn partition(&self, a: IpAddr, b: IpAddr) {
        self.write().partition(a, b);
    }

    /// Holds the packets from one address to another. Those in the other direction still arrive.
    pub fn partition_one_way(&self, from: IpAddr, to: IpAddr) {
        self.write().partition_one_way(from, to);
    }

    /// Heals a partition in both directions and delivers the held packets.
    pub fn heal(&self, a: IpAddr, b: IpAddr) {
        self.write().heal(a, b);
    }

    /// Limits the bandwidth between two hosts, and adds a one-way `delay`, in both directions.
    pub fn narrow(&self, a: IpAddr, b: IpAddr, bytes_per_second: u32, delay: Duration) {
        let path = || network::Path { bytes_per_second, delay, idle_at: Time::ZERO };
        self.write().paths.extend([((a, b), path()), ((b, a), path())]);
    }

    /// Heals all partitions.
    pub fn heal_all(&self) {
        self.write().heal_all();
    }

    /// Returns the faults that happen, and how often.
    #[must_use]
    pub fn faults(&self) -> Faults {
        self.read().options.faults.clone()
    }

    /// Replaces the fault settings.
    pub fn set_faults(&self, faults: Faults) {
        self.write().options.faults = faults;
    }

    /// An independent random stream, derived from the seed and `label`.
    #[must_use]
    pub fn rng(&self, label: &str) -> Rng {
        Rng::new(self.read().options.seed).fork(label)
    }

    /// A fingerprint of every completion so far: the same seed gives the same one.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        self.read().trace.hash()
    }

    /// Returns the counts so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.read().counts
    }

    fn read(&self) -> Ref<'_, World> {
        self.world.borrow()
    }

    fn write(&self) -> RefMut<'_, World> {
        self.world.borrow_mut()
    }
}

impl fmt::Debug for SimWorld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let world = self.read();
        write!(f, "SimWorld(seed {}, {:?})", world.options.seed, world.counts)
    }
}
