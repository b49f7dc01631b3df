//! A disk that completes operations after seeded delays, in any order.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_ring::file::Disk;
use ringmesh_ring::sim::SimDisk;
use ringmesh_ring::{FileOp, FileOutcome, Op, Time, Token};

pub(crate) struct Drive {
    pub(crate) disk: SimDisk,
    /// An operation takes up to this long.
    pub(crate) latency: Duration,
    /// A separate fsync takes this much longer.
    pub(crate) flush_latency: Duration,
    pub(crate) is_stalled: bool,
    rng: fastrand::Rng,
    submitted: u64,
    in_flight: BTreeMap<(Time, u64), (u32, Token, FileOp)>,
}

impl Drive {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            disk: SimDisk::new(seed),
            latency: Duration::from_millis(2),
            flush_latency: Duration::ZERO,
            is_stalled: false,
            rng: fastrand::Rng::with_seed(seed),
            submitted: 0,
            in_flight: BTreeMap::new(),
        }
    }

    pub(crate) fn submit(&mut self, now: Time, shard: u32, token: Token, op: Op) {
        let Op::File(op) = op else { panic!("a store submits only file operations") };
        self.submitted += 1;
        let mut at = now + self.latency.mul_f32(self.rng.f32());
        if matches!(op, FileOp::Flush { .. }) {
            at = at + self.flush_latency;
        }
        self.in_flight.insert((at, self.submitted), (shard, token, op));
    }

    /// Runs the next operation that is due, and names its shard.
    pub(crate) fn complete(&mut self, now: Time) -> Option<(u32, Token, FileOutcome)> {
        self.next_deadline().filter(|at| *at <= now)?;
        let (_, (shard, token, op)) = self.in_flight.pop_first()?;
        Some((shard, token, self.disk.run(op)))
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        if self.is_stalled {
            return None;
        }
        self.in_flight.keys().next().map(|(at, _)| *at)
    }

    /// Ends the process, and with `loses_power` also drops what was not synced.
    pub(crate) fn crash(&mut self, loses_power: bool) {
        for (_, _, op) in std::mem::take(&mut self.in_flight).into_values() {
            self.disk.interrupt(op);
        }
        if loses_power { self.disk.lose_power() } else { self.disk.crash() }
    }
}
