//! The state that all rings and peers of one simulation share: clock, events, network, servers.
//!
//! The world models only kernel and network behaviour. All ordering derives from the seed, event
//! times and sequence counters.
//!
//! A *server* is a simulated process with a ring for each event loop. A TCP connection has two
//! *ends*, and each end holds the packets that are in flight to it.
//!
//! Invariants: the clock never goes backwards; an event is handled exactly once; an operation that
//! was pushed is in flight until its final completion, and there is exactly one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::SimOptions;
use super::disk::{InFlight, SimDisk};
use super::network::{Arrival, Conn, End, EndId, Owner, Packet, Path};
use super::rng::Rng;
use super::server::{RingState, Server};
use super::trace::Trace;
use super::zero_copy::Unreleased;
use crate::{Errno, Time, Token};

pub(super) struct World {
    pub(super) now: Time,
    /// The sum of the steps of each host's wall clock, in nanoseconds.
    pub(super) wall_steps: BTreeMap<IpAddr, i64>,
    events: BTreeMap<(Time, u64), Event>,
    /// The number of events scheduled so far. It orders the events that are due at the same time.
    scheduled: u64,
    pub(super) options: SimOptions,
    /// The RNG for the network and its faults.
    pub(super) network: Rng,
    /// The RNG for scheduling order.
    pub(super) order: Rng,
    conns: Vec<Conn>,
    /// The zero-copy sends of each end that await their notification, oldest first.
    pub(super) unreleased: BTreeMap<EndId, VecDeque<Unreleased>>,
    dials: Vec<Dial>,
    pub(super) listeners: BTreeMap<SocketAddr, ListenerOwner>,
    /// The sources and destinations between which no packet gets through.
    partitions: BTreeSet<(IpAddr, IpAddr)>,
    /// The narrow or long paths, by source and destination.
    pub(super) paths: BTreeMap<(IpAddr, IpAddr), Path>,
    pub(super) servers: Vec<Server>,
    pub(super) rings: Vec<RingState>,
    /// Disks, by the addresses of their machines.
    pub(super) drives: BTreeMap<IpAddr, SimDisk>,
    pub(super) file_ops: BTreeMap<u64, InFlight>,
    pub(super) file_ops_started: u64,
    /// The RNG for disks.
    pub(super) disk_rng: Rng,
    pub(super) trace: Trace,
    pub(super) counts: Counts,
    /// The number of IP addresses that have been given to peers.
    peers: u16,
    port_last: u16,
}

/// The counts of a simulation so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Turns of all rings.
    pub turns: u64,
    /// Completions of all rings.
    pub completions: u64,
    /// Received bytes of all rings.
    pub received_bytes: u64,
    /// Sent bytes of all rings.
    pub sent_bytes: u64,
    /// Receive buffers that were still held when their ring's next turn began.
    pub buffers_held_over: u64,
    /// Connections that a fault broke or silenced.
    pub broken: u64,
}

/// A scheduled event.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// A packet arrives at an end.
    Arrive(EndId),
    /// The retransmission timeout for packets sent to this end.
    Timeout(EndId),
    /// A dial's SYN arrives.
    Syn(usize),
    /// A dial's SYN-ACK or reset arrives.
    DialResponse(usize, Option<Errno>),
    /// A partition heals.
    Heal(IpAddr, IpAddr),
    /// A zero-copy notification is due.
    Notification(EndId),
    /// A file operation completes.
    File(u64),
    /// Does nothing, but makes the simulation end a step at this moment even if all rings sleep.
    Due,
}

/// The owner of a listener.
pub(super) enum ListenerOwner {
    /// A socket of a server.
    Socket { server: usize, number: usize },
    /// A test's listener, with its backlog.
    Peer { backlog: VecDeque<EndId> },
}

/// The side that dials.
#[derive(Clone, Copy)]
pub(super) enum Dialer {
    Ring { ring: usize, token: Token },
    Peer,
}

#[derive(Clone, Copy)]
struct Dial {
    end: EndId,
    by: Dialer,
    to: SocketAddr,
    deadline: Time,
    attempts: u32,
    is_done: bool,
}

impl World {
    pub(super) fn new(options: SimOptions) -> Self {
        let root = Rng::new(options.seed);
        Self {
            now: Time::START,
            wall_steps: BTreeMap::new(),
            events: BTreeMap::new(),
            scheduled: 0,
            network: root.fork("network"),
            order: root.fork("order"),
            options,
            conns: Vec::new(),
            unreleased: BTreeMap::new(),
            dials: Vec::new(),
            listeners: BTreeMap::new(),
            partitions: BTreeSet::new(),
            paths: BTreeMap::new(),
            servers: Vec::new(),
            rings: Vec::new(),
            drives: BTreeMap::new(),
            file_ops: BTreeMap::new(),
            file_ops_started: 0,
            disk_rng: root.fork("disk"),
            trace: Trace::new(),
            counts: Counts::default(),
            peers: 0,
            port_last: EPHEMERAL_PORT_FIRST - 1,
        }
    }
}

/// The clock and the event queue.
impl World {
    pub(super) fn schedule(&mut self, at: Time, event: Event) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), event);
    }

    /// When the next event is due.
    pub(super) fn next_event(&self) -> Option<Time> {
        self.events.first_key_value().map(|((at, _), _)| *at)
    }

    /// Advances the clock to `time`, running the events that become due.
    pub(super) fn advance_to(&mut self, time: Time) {
        while let Some(at) = self.next_event().filter(|at| *at <= time) {
            self.now = self.now.max(at);
            self.run_due_events();
        }
        self.now = self.now.max(time);
    }

    /// Runs the events that are due.
    pub(super) fn run_due_events(&mut self) {
        while let Some(entry) = self.events.first_entry()
            && let (at, _) = *entry.key()
            && at <= self.now
        {
            let event = entry.remove();
            self.handle(event);
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrive(end) => self.on_arrive(end),
            Event::Timeout(end) => self.on_timeout(end),
            Event::Syn(dial) => self.on_syn(dial),
            Event::DialResponse(dial, error) => self.on_dial_response(dial, error),
            Event::Heal(a, b) => self.heal(a, b),
            Event::Notification(end) => self.on_notification(end),
            Event::File(number) => self.finish_file_op(number),
            Event::Due => {}
        }
    }
}

/// Connections.
impl World {
    /// Borrows an end mutably, and marks both sockets of the connection for polling.
    pub(super) fn end(&mut self, id: EndId) -> &mut End {
        self.touch(id);
        self.touch(id.other());
        &mut self.conns[id.conn].ends[id.side]
    }

    /// Marks an end's socket for polling.
    fn touch(&mut self, id: EndId) {
        if let Some((server, number)) = self.end_ref(id).socket {
            self.touch_socket(server, number);
        }
    }

    pub(super) fn end_ref(&self, id: EndId) -> &End {
        &self.conns[id.conn].ends[id.side]
    }

    /// How many bytes an end can send now.
    pub(super) fn free_window(&self, from: EndId) -> usize {
        if self.end_ref(from).dialing { 0 } else { self.end_ref(from.other()).free_window() }
    }

    /// Sends a packet to the other side.
    pub(super) fn transmit(&mut self, from: EndId, packet: Packet) {
        let to = from.other();
        let path = (self.end_ref(from).address.ip(), self.end_ref(to).address.ip());
        let passed_at =
            self.paths.get_mut(&path).map_or(self.now, |path| path.pass(self.now, &packet));
        let at = passed_at + self.latency();
        let at = self.end(to).post(at, packet);
        self.schedule(at, Event::Arrive(to));
    }

    /// A random packet latency.
    pub(super) fn latency(&mut self) -> Duration {
        let low = self.options.faults.latency_min;
        let high = self.options.faults.latency_max;
        low + self.random_span(high.saturating_sub(low))
    }

    /// A random time below `max`.
    pub(super) fn random_span(&mut self, max: Duration) -> Duration {
        let nanos = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
        if nanos == 0 {
            return Duration::ZERO;
        }
        Duration::from_nanos(self.network.below_u64(nanos))
    }

    /// Whether the packets to an end are being dropped.
    pub(super) fn is_blocked(&self, to: EndId) -> bool {
        let path = (self.end_ref(to.other()).address.ip(), self.end_ref(to).address.ip());
        self.conns[to.conn].vanished || self.partitions.contains(&path)
    }

    fn on_arrive(&mut self, to: EndId) {
        if self.happens_to(to, self.options.faults.vanish) {
            self.vanish(to);
        }
        if self.is_blocked(to) {
            self.arm_timeout(to);
            return;
        }
        let now = self.now;
        while let Some(packet) = self.end(to).next_arrived(now) {
            if self.end(to).arrive(packet) == Arrival::Rejected {
                self.end(to).fail(Errno::BROKEN_PIPE);
                self.transmit(to, Packet::Reset);
            }
        }
        self.pump(to.other());
    }

    /// Draws whether a fault with this rate hits a connection. With `spares_peers`, faults hit only
    /// connections between two servers.
    pub(super) fn happens_to(&mut self, end: EndId, rate: u32) -> bool {
        let is_of_server =
            |end: &End| self.servers.iter().any(|server| server.ip == end.address.ip());
        self.network.happens(rate)
            && (!self.options.faults.spares_peers
                || self.conns[end.conn].ends.iter().all(is_of_server))
    }

    /// Silently drops all further packets of a connection.
    pub(super) fn vanish(&mut self, end: EndId) {
        if !self.conns[end.conn].vanished {
            self.conns[end.conn].vanished = true;
            self.counts.broken += 1;
        }
    }

    /// Schedules the retransmission timeout for blocked packets to `to`.
    fn arm_timeout(&mut self, to: EndId) {
        if !self.end_ref(to).has_flight() || self.end_ref(to).is_timeout_armed {
            return;
        }
        self.end(to).is_timeout_armed = true;
        let at = self.now + self.options.give_up;
        self.schedule(at, Event::Timeout(to));
    }

    fn on_timeout(&mut self, to: EndId) {
        self.end(to).is_timeout_armed = false;
        if self.is_blocked(to) && self.end(to).has_flight() {
            self.end(to).drop_flight();
            self.end(to.other()).fail(Errno::TIMED_OUT);
        }
    }

    /// Transmits the pending output of an end that a test controls.
    pub(super) fn pump(&mut self, from: EndId) {
        let window = self.free_window(from);
        let end = self.end(from);
        if end.owner != Owner::Peer || end.send_shut || end.dialing {
            return;
        }
        let count = window.min(end.peer.outbox.len());
        let bytes: Vec<u8> = end.peer.outbox.drain(..count).collect();
        let finish = end.peer.finish && end.peer.outbox.is_empty();
        end.send_shut = finish;
        if count > 0 {
            self.transmit(from, Packet::Data(bytes));
        }
        if finish {
            self.transmit(from, Packet::Fin);
        }
    }

    /// Reads `count` buffered bytes, which opens the receive window.
    pub(super) fn read(&mut self, at: EndId, count: usize) -> Vec<u8> {
        let bytes = self.end(at).read(count);
        self.pump(at.other());
        bytes
    }

    /// Ends the sending half of an end.
    pub(super) fn shut_sending(&mut self, from: EndId) {
        if !self.end(from).send_shut {
            self.end(from).send_shut = true;
            self.transmit(from, Packet::Fin);
        }
    }

    /// Closes an end as a kernel does: with a reset when there is something unread.
    pub(super) fn close_end(&mut self, end: EndId) {
        if self.end_ref(end).waiting() > 0 {
            self.reset(end);
        } else {
            self.shut_sending(end);
        }
        self.end(end).owner = Owner::Closed;
        self.end(end).socket = None;
    }

    /// Breaks a connection from one end.
    pub(super) fn reset(&mut self, from: EndId) {
        if !self.end(from).dead {
            self.end(from).fail(Errno::RESET);
            self.transmit(from, Packet::Reset);
        }
    }

    /// Injects a connection failure: a reset, or a timeout that only this end sees.
    pub(super) fn break_connection(&mut self, end: EndId) {
        let error = match self.network.below(3) {
            0 => Errno::RESET,
            1 => Errno::BROKEN_PIPE,
            _ if self.options.faults.resets_both_ends => Errno::RESET,
            _ => Errno::TIMED_OUT,
        };
        if error == Errno::TIMED_OUT {
            self.vanish(end);
        } else {
            self.counts.broken += 1;
            self.transmit(end, Packet::Reset);
        }
        self.end(end).fail(error);
    }
}

/// Partitions.
impl World {
    pub(super) fn partition(&mut self, a: IpAddr, b: IpAddr) {
        self.partitions.extend([(a, b), (b, a)]);
    }

    pub(super) fn partition_one_way(&mut self, from: IpAddr, to: IpAddr) {
        self.partitions.insert((from, to));
    }

    pub(super) fn heal(&mut self, a: IpAddr, b: IpAddr) {
        if self.partitions.remove(&(a, b)) | self.partitions.remove(&(b, a)) {
            self.resend();
        }
    }

    pub(super) fn heal_all(&mut self) {
        self.partitions.clear();
        self.resend();
    }

    /// Retransmits blocked packets.
    fn resend(&mut self) {
        for end in (0..self.conns.len()).flat_map(|conn| [0, 1].map(|side| EndId { conn, side })) {
            if self.end_ref(end).has_flight() {
                let at = self.now + self.latency();
                self.schedule(at, Event::Arrive(end));
            }
        }
    }
}

/// Dialling and listening.
impl World {
    /// Starts a dial, which completes with [`Event::DialResponse`].
    pub(super) fn dial(&mut self, from: SocketAddr, to: SocketAddr, by: Dialer) -> EndId {
        let window = self.options.window;
        let owner = match by {
            Dialer::Ring { .. } => Owner::Socket,
            Dialer::Peer => Owner::Peer,
        };
        let mut near = End::new(owner, from, window);
        near.dialing = true;
        let far = End::new(Owner::Unconnected, to, window);
        let end = EndId { conn: self.conns.len(), side: 0 };
        self.conns.push(Conn { ends: [near, far], vanished: false });
        let deadline = self.now + self.options.connect_timeout;
        self.dials.push(Dial { end, by, to, deadline, attempts: 0, is_done: false });
        let at = self.now + self.latency();
        self.schedule(at, Event::Syn(self.dials.len() - 1));
        end
    }

    fn on_syn(&mut self, dial: usize) {
        let Dial { end, to, by, is_done, .. } = self.dials[dial];
        if is_done {
            return;
        }
        // Only rings lose SYNs. A test client that timed out would fail the test without exercising
        // the server.
        let is_ring = matches!(by, Dialer::Ring { .. });
        let lost = self.network.happens(self.options.faults.connect_silent) && is_ring;
        if lost || self.is_blocked(end.other()) || !self.is_reachable(to.ip()) {
            self.retransmit(dial, Event::Syn(dial));
            return;
        }
        let refused = self.network.happens(self.options.faults.connect_refused);
        if refused || !self.listeners.contains_key(&to) {
            let at = self.now + self.latency();
            self.schedule(at, Event::DialResponse(dial, Some(Errno::REFUSED)));
        } else if self.enter_backlog(to, end.other()) {
            let at = self.now + self.latency();
            self.schedule(at, Event::DialResponse(dial, None));
        } else {
            self.retransmit(dial, Event::Syn(dial));
        }
    }

    /// Retransmits a lost handshake packet with exponential backoff, until the dial times out.
    fn retransmit(&mut self, dial: usize, event: Event) {
        let Dial { deadline, attempts, .. } = self.dials[dial];
        if self.now >= deadline {
            self.finish_dial(dial, Some(Errno::TIMED_OUT));
            return;
        }
        self.dials[dial].attempts += 1;
        let pause = Duration::from_secs(1 << attempts.min(6));
        self.schedule((self.now + pause).min(deadline), event);
    }

    /// Whether a host is up at `ip`. The host of a killed server is still up, and refuses
    /// connections.
    fn is_reachable(&self, ip: IpAddr) -> bool {
        let latest = self.servers.iter().rfind(|server| server.ip == ip);
        latest.is_some_and(|server| server.is_up || server.is_killed)
            || self.listeners.keys().any(|address| address.ip() == ip)
    }

    /// Adds an end to a listener's backlog. Returns `false` if it is full.
    fn enter_backlog(&mut self, to: SocketAddr, end: EndId) -> bool {
        let backlog_max = self.options.backlog_max;
        let Some(backlog) = self.backlog(to).filter(|backlog| backlog.len() < backlog_max) else {
            return false;
        };
        backlog.push_back(end);
        if let Some(ListenerOwner::Socket { server, number }) = self.listeners.get(&to) {
            self.touch_socket(*server, *number);
        }
        self.end(end).owner = Owner::Backlog;
        true
    }

    fn backlog(&mut self, address: SocketAddr) -> Option<&mut VecDeque<EndId>> {
        match self.listeners.get_mut(&address)? {
            ListenerOwner::Peer { backlog } => Some(backlog),
            ListenerOwner::Socket { server, number } => {
                Some(&mut self.servers[*server].listener(*number)?.backlog)
            }
        }
    }

    fn on_dial_response(&mut self, dial: usize, error: Option<Errno>) {
        if self.dials[dial].is_done {
            return;
        }
        if self.is_blocked(self.dials[dial].end) {
            self.retransmit(dial, Event::DialResponse(dial, error));
        } else {
            self.finish_dial(dial, error);
        }
    }

    /// Cancels a ring's pending dial. A peer that has already accepted it gets a reset.
    pub(super) fn cancel_dial(&mut self, ring: usize, token: Token) {
        let matches = |dial: &Dial| match dial.by {
            Dialer::Ring { ring: by, token: own } => by == ring && own == token && !dial.is_done,
            Dialer::Peer => false,
        };
        if let Some(dial) = self.dials.iter().rposition(matches) {
            self.reset(self.dials[dial].end);
            self.finish_dial(dial, Some(Errno::CANCELLED));
        }
    }

    fn finish_dial(&mut self, dial: usize, error: Option<Errno>) {
        self.dials[dial].is_done = true;
        let Dial { end, by, .. } = self.dials[dial];
        self.end(end).dialing = false;
        if let Some(error) = error {
            self.end(end).fail(error);
        }
        match by {
            Dialer::Peer => self.pump(end),
            Dialer::Ring { ring, .. } if !self.servers[self.rings[ring].server].is_up => {
                self.close_end(end);
            }
            Dialer::Ring { ring, token } => {
                let result = error.map_or(Ok(end), Err);
                self.rings[ring].dialed.push_back((token, result));
            }
        }
    }

    /// Allocates an ephemeral port on `ip`.
    pub(super) fn fresh_address(&mut self, ip: IpAddr) -> SocketAddr {
        self.port_last = self.port_last.checked_add(1).unwrap_or(EPHEMERAL_PORT_FIRST);
        SocketAddr::new(ip, self.port_last)
    }

    /// Allocates a test client's address from the RFC 2544 benchmarking range.
    pub(super) fn fresh_peer_ip(&mut self) -> IpAddr {
        self.peers = self.peers.wrapping_add(1);
        let [high, low] = self.peers.to_be_bytes();
        IpAddr::V4(Ipv4Addr::new(198, 18, high, low))
    }
}

const EPHEMERAL_PORT_FIRST: u16 = 32_768;
