//! Simulated TCP connections.
//!
//! A connection is a pair of ordered byte streams with bounded buffers. Data, FIN and RST arrive in
//! order, at times that the simulator (`World`) chooses. An end belongs either to a simulated
//! server or to a peer.
//!
//! Invariant: an end's in-flight and buffered bytes together never exceed its `window`.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use crate::{Errno, Time};

/// One end of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EndId {
    pub(super) conn: usize,
    pub(super) side: usize,
}

impl EndId {
    /// The end at the other side.
    pub(super) const fn other(self) -> Self {
        Self { conn: self.conn, side: 1 - self.side }
    }
}

/// A connection.
pub(super) struct Conn {
    pub(super) ends: [End; 2],
    /// Whether all packets are silently dropped, in both directions.
    pub(super) vanished: bool,
}

/// The owner of an end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// The SYN has not arrived.
    Unconnected,
    /// The end waits to be accepted.
    Backlog,
    /// A server's socket.
    Socket,
    /// A test, which reads and writes through `PeerSide`.
    Peer,
    /// The end was closed.
    Closed,
}

/// A packet in flight.
#[derive(Debug)]
pub(super) enum Packet {
    Data(Vec<u8>),
    Fin,
    Reset,
}

/// One direction between two hosts, whose connections share a bandwidth and a FIFO queue.
pub(super) struct Path {
    pub(super) bytes_per_second: u32,
    pub(super) delay: Duration,
    /// When the queued packets will have left.
    pub(super) idle_at: Time,
}

impl Path {
    /// Queues a packet, and returns when it reaches the end of the path.
    pub(super) fn pass(&mut self, now: Time, packet: &Packet) -> Time {
        let bytes = if let Packet::Data(bytes) = packet { bytes.len() } else { 0 };
        let transmission = Duration::from_secs(bytes as u64) / self.bytes_per_second;
        self.idle_at = self.idle_at.max(now) + transmission;
        self.idle_at + self.delay
    }
}

/// The result of an arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// The packet was accepted.
    Taken,
    /// The receiver is closed, so the sender gets a reset.
    Rejected,
}

/// An end of a connection.
pub(super) struct End {
    pub(super) owner: Owner,
    pub(super) address: SocketAddr,
    /// The owning server and descriptor.
    pub(super) socket: Option<(usize, usize)>,
    /// Whether the connect is still in progress.
    pub(super) dialing: bool,
    /// The receive window, in bytes.
    window: usize,
    /// The packets on their way to this end, each with its arrival time.
    flight: VecDeque<(Time, Packet)>,
    flight_bytes: usize,
    /// The arrival time of the last packet, which keeps delivery in order.
    pub(super) arrival_last: Time,
    /// Whether a retransmission timeout is scheduled for the packets in flight.
    pub(super) is_timeout_armed: bool,
    /// The receive buffer: bytes that have arrived and have not been read.
    waiting: VecDeque<u8>,
    /// Whether a FIN has arrived.
    pub(super) fin_seen: bool,
    /// No packet goes out any more: shut down, closed or reset.
    pub(super) send_shut: bool,
    pub(super) receive_shut: bool,
    /// The connection has failed at this end, for example by a reset.
    pub(super) dead: bool,
    /// The pending socket error, reported to the next operation only.
    pub(super) error: Option<Errno>,
    pub(super) peer: PeerSide,
}

/// The application state of an end that a test controls.
#[derive(Default)]
pub(super) struct PeerSide {
    /// Written, and not yet taken by the socket.
    pub(super) outbox: VecDeque<u8>,
    /// Close for sending when the outbox is empty.
    pub(super) finish: bool,
    /// Does not read from the socket.
    pub(super) stopped: bool,
    /// Whether the application has closed the socket. Further data causes a reset.
    pub(super) closed: bool,
    /// Read, and not yet taken by the test.
    pub(super) inbox: Vec<u8>,
    /// How the connection died, once it did.
    pub(super) failure: Option<Errno>,
}

impl End {
    pub(super) fn new(owner: Owner, address: SocketAddr, window: usize) -> Self {
        Self {
            owner,
            address,
            socket: None,
            dialing: false,
            window,
            flight: VecDeque::new(),
            flight_bytes: 0,
            arrival_last: Time::ZERO,
            is_timeout_armed: false,
            waiting: VecDeque::new(),
            fin_seen: false,
            send_shut: false,
            receive_shut: false,
            dead: false,
            error: None,
            peer: PeerSide::default(),
        }
    }

    /// The free receive window.
    pub(super) fn free_window(&self) -> usize {
        self.window.saturating_sub(self.flight_bytes + self.waiting.len())
    }

    /// How many bytes wait to be received.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Whether a receive would not have to wait.
    pub(super) fn is_readable(&self) -> bool {
        self.waiting() > 0 || self.is_at_end()
    }

    /// Whether no more data can arrive.
    pub(super) const fn is_at_end(&self) -> bool {
        self.fin_seen || self.dead || self.receive_shut
    }

    /// Takes `count` of the waiting bytes.
    pub(super) fn read(&mut self, count: usize) -> Vec<u8> {
        self.waiting.drain(..count).collect()
    }

    /// Queues a packet to arrive at `at`, or after its predecessors. Returns the arrival time.
    pub(super) fn post(&mut self, at: Time, packet: Packet) -> Time {
        if let Packet::Data(bytes) = &packet {
            self.flight_bytes += bytes.len();
        }
        self.arrival_last = self.arrival_last.max(at);
        self.flight.push_back((self.arrival_last, packet));
        self.arrival_last
    }

    /// Whether packets are in flight to this end.
    pub(super) fn has_flight(&self) -> bool {
        !self.flight.is_empty()
    }

    /// Drops the packets in flight.
    pub(super) fn drop_flight(&mut self) {
        self.flight.clear();
        self.flight_bytes = 0;
    }

    /// The next packet that has arrived by `now`.
    pub(super) fn next_arrived(&mut self, now: Time) -> Option<Packet> {
        self.flight.front().filter(|(at, _)| *at <= now)?;
        let (_, packet) = self.flight.pop_front()?;
        if let Packet::Data(bytes) = &packet {
            self.flight_bytes -= bytes.len();
        }
        Some(packet)
    }

    /// Delivers a packet.
    pub(super) fn arrive(&mut self, packet: Packet) -> Arrival {
        match packet {
            Packet::Reset => self.fail(Errno::RESET),
            Packet::Fin => self.fin_seen = true,
            Packet::Data(_) if self.refuses_data() => return Arrival::Rejected,
            Packet::Data(bytes) => self.take_data(bytes),
        }
        Arrival::Taken
    }

    fn refuses_data(&self) -> bool {
        self.dead || self.owner == Owner::Closed || self.receive_shut || self.peer.closed
    }

    fn take_data(&mut self, bytes: Vec<u8>) {
        self.waiting.extend(bytes);
        if self.owner == Owner::Peer && !self.peer.stopped {
            self.drain_to_inbox();
        }
    }

    /// Moves buffered data to the test's inbox.
    pub(super) fn drain_to_inbox(&mut self) {
        let waiting = self.waiting.drain(..);
        self.peer.inbox.extend(waiting);
    }

    /// Fails this end with `error`. Buffered data can still be read.
    pub(super) fn fail(&mut self, error: Errno) {
        if self.dead {
            return;
        }
        self.dead = true;
        self.dialing = false;
        self.send_shut = true;
        self.error = Some(error);
        self.peer.failure = Some(error);
        self.peer.outbox.clear();
        self.drop_flight();
    }
}
