//! A transport that may lose frames, and otherwise keeps their order between two servers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use ringmesh_ring::Time;

use crate::group::{Address, NodeId};

pub(crate) struct Network {
    rng: fastrand::Rng,
    /// The one-way latency is between this and twice as much.
    pub(crate) latency: Duration,
    /// The bandwidth of each direction between two servers.
    pub(crate) bytes_per_second: u64,
    /// How many of 1,000 frames are lost.
    pub(crate) loss: u32,
    pub(crate) sent_frames: u64,
    pub(crate) sent_bytes: u64,
    cuts: BTreeSet<(NodeId, NodeId)>,
    /// When each connection has transmitted, and delivered, all that it was given.
    busy_until: BTreeMap<(NodeId, NodeId), (Time, Time)>,
    in_flight: BTreeMap<(Time, u64), (NodeId, Address, Bytes)>,
}

impl Network {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: fastrand::Rng::with_seed(seed),
            latency: Duration::from_micros(200),
            bytes_per_second: 1 << 30,
            loss: 0,
            sent_frames: 0,
            sent_bytes: 0,
            cuts: BTreeSet::new(),
            busy_until: BTreeMap::new(),
            in_flight: BTreeMap::new(),
        }
    }

    pub(crate) fn send(&mut self, now: Time, from: NodeId, to: Address, frame: Bytes) {
        self.sent_frames += 1;
        self.sent_bytes += frame.len() as u64;
        if self.cuts.contains(&(from, to.node)) || self.rng.u32(..1000) < self.loss {
            return;
        }
        let (transmitted, delivered) = self.busy_until.entry((from, to.node)).or_default();
        let nanos = frame.len() as u64 * 1_000_000_000 / self.bytes_per_second;
        *transmitted = now.max(*transmitted) + Duration::from_nanos(nanos);
        *delivered = (*transmitted + self.latency.mul_f32(1.0 + self.rng.f32())).max(*delivered);
        self.in_flight.insert((*delivered, self.sent_frames), (from, to, frame));
    }

    /// The next frame that has arrived, with its sender.
    pub(crate) fn receive(&mut self, now: Time) -> Option<(NodeId, Address, Bytes)> {
        let first = self.in_flight.first_entry()?;
        let (arrival, _) = *first.key();
        (arrival <= now).then(|| first.remove())
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.in_flight.keys().next().map(|(at, _)| *at)
    }

    /// Whether a connection has more than 100 ms of data queued.
    pub(crate) fn is_backlogged(&self, now: Time, from: NodeId, to: NodeId) -> bool {
        let busy_until = self.busy_until.get(&(from, to));
        busy_until.is_some_and(|(at, _)| at.since(now) > Duration::from_millis(100))
    }

    /// Drops the frames in one direction.
    pub(crate) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cuts.insert((from, to));
    }

    pub(crate) fn heal(&mut self) {
        self.cuts.clear();
        self.loss = 0;
    }
}
