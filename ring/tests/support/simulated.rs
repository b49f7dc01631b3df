//! The simulated test environment. Run zero has no faults; the others vary timing and
//! fragmentation.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use ringmesh_ring::sim::{
    self, DiskFaults, Faults, PeerEnd, SimDisk, SimOptions, SimRing, SimWorld,
};
use ringmesh_ring::{Doorbell, OwnedSocket, Time};

use super::{Peer, Reading, World};

pub(crate) struct Simulated {
    world: SimWorld,
    ring: SimRing,
    is_first_run: bool,
}

impl World for Simulated {
    type Ring = SimRing;
    type Peer = SimPeer;
    type Disk = SimDisk;

    const RUNS: u64 = 40;
    const BUFFERS: usize = 16;

    fn new(run: u64) -> Self {
        let world = SimWorld::with(SimOptions {
            seed: run,
            faults: if run == 0 { Faults::NONE } else { timing_faults(run) },
            buffers: Self::BUFFERS,
            buffer_bytes: 4096,
            pool_bytes: super::registered::POOL_BYTES,
            ..SimOptions::default()
        });
        let ring = world.ring();
        Self { world, ring, is_first_run: run == 0 }
    }

    fn ring(&mut self) -> &mut SimRing {
        &mut self.ring
    }

    fn sibling(&mut self) -> SimRing {
        self.ring.sibling()
    }

    fn listen(&mut self) -> (OwnedSocket, SocketAddr) {
        self.ring.listen(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap()
    }

    fn closed_port(&mut self) -> SocketAddr {
        SocketAddr::new(self.ring.ip(), 9)
    }

    fn black_hole(&mut self) -> SocketAddr {
        SocketAddr::from(([203, 0, 113, 1], 9))
    }

    fn dial(&mut self, to: SocketAddr) -> SimPeer {
        SimPeer(self.world.dial(to))
    }

    fn pass(&mut self) {
        if !self.world.advance_to_next(Time::MAX) {
            self.world.advance(Duration::from_millis(10));
        }
    }

    fn copies(&self) -> Option<bool> {
        self.is_first_run.then_some(false)
    }

    fn directory(&self) -> PathBuf {
        PathBuf::from("files")
    }

    fn disk(&self) -> SimDisk {
        self.ring.disk()
    }

    fn ring_bell(&mut self, bell: Doorbell) {
        bell.ring();
    }
}

/// Faults that affect only timing and fragmentation, which no conformance test may depend on.
fn timing_faults(seed: u64) -> Faults {
    Faults {
        rearm: 0,
        no_buffers: 0,
        accept_no_descriptors: 0,
        accept_ends: 0,
        disk: DiskFaults { latency_max: Duration::from_micros(seed * 50), ..DiskFaults::NONE },
        ..Faults::lossless(seed)
    }
}

pub(crate) struct SimPeer(sim::Peer);

impl Peer for SimPeer {
    fn write(&mut self, bytes: &[u8]) -> usize {
        if self.0.unsent() > 0 {
            return 0;
        }
        self.0.send(bytes);
        bytes.len()
    }

    fn read(&mut self, into: &mut Vec<u8>) -> Reading {
        self.0.resume();
        into.extend(self.0.take());
        self.0.stop_reading();
        match self.0.ended() {
            None => Reading::Open,
            Some(PeerEnd::Eof) => Reading::Eof,
            Some(PeerEnd::Error(_)) => Reading::Broken,
        }
    }

    fn finish(&mut self) {
        self.0.finish();
    }

    fn close(self) {
        self.0.close();
    }

    fn reset(self) {
        self.0.reset();
    }
}
