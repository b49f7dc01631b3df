//! The environment that the conformance suite needs from each backend.

pub(crate) mod files;
pub(crate) mod harness;
pub(crate) mod kernel;
pub(crate) mod registered;
pub(crate) mod simulated;

use std::net::SocketAddr;
use std::path::PathBuf;

use ringmesh_ring::file::Disk;
use ringmesh_ring::{Doorbell, OwnedSocket, Ring};

/// A ring, and raw TCP peers to talk to it.
pub(crate) trait World: Sized {
    type Ring: Ring;
    type Peer: Peer;
    type Disk: Disk;

    /// How many runs differ: one for a kernel, many seeds for a simulation.
    const RUNS: u64;

    /// How many receive buffers a ring gives out at most.
    const BUFFERS: usize;

    /// Whether the ring makes zero-copy sends.
    const HAS_ZERO_COPY: bool = true;

    /// A world for one test. Run zero is the most predictable.
    fn new(run: u64) -> Self;

    fn ring(&mut self) -> &mut Self::Ring;

    /// Another ring of the same process.
    fn sibling(&mut self) -> Self::Ring;

    /// A listening socket of the ring's.
    fn listen(&mut self) -> (OwnedSocket, SocketAddr);

    /// An address at which no server listens.
    fn closed_port(&mut self) -> SocketAddr;

    /// An address that drops all packets.
    fn black_hole(&mut self) -> SocketAddr;

    fn dial(&mut self, to: SocketAddr) -> Self::Peer;

    /// Advances simulated time after a turn.
    fn pass(&mut self);

    /// Whether zero-copy sends fall back to copying; `None` if it varies.
    fn copies(&self) -> Option<bool>;

    /// A directory that no other test uses; it need not exist.
    fn directory(&self) -> PathBuf;

    /// The disk that the ring's files are on.
    fn disk(&self) -> Self::Disk;

    /// Rings the bell from elsewhere.
    fn ring_bell(&mut self, bell: Doorbell);
}

/// The other side of a connection. Nothing here blocks.
pub(crate) trait Peer {
    /// Writes without blocking and returns the byte count.
    fn write(&mut self, bytes: &[u8]) -> usize;

    /// Reads what is there.
    fn read(&mut self, into: &mut Vec<u8>) -> Reading;

    /// Ends its sending half.
    fn finish(&mut self);

    /// Closes in an orderly way.
    fn close(self);

    /// Breaks the connection.
    fn reset(self);
}

/// The connection state after a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reading {
    /// More may come.
    Open,
    /// The ring's side has sent its last byte.
    Eof,
    /// The connection is broken.
    Broken,
}
