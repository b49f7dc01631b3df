//! Compresses the archive of a snapshot, piece by piece.
//!
//! Compression is more than half of a snapshot's work. So a worker takes one piece at a time, and
//! the shard compresses those that follow until the worker is done. Each piece is an S2 stream of its
//! own, so any encoder can take it.

use ringmesh_storage::{Error, Offloaded, Partition};
use ringmesh_transport::Level;
use ringmesh_transport::s2::Encoder;

/// A shorter piece is not worth waking a thread.
const OFFLOADED_BYTES_MIN: usize = 32 << 10;
/// With this much output behind the worker's piece, the shard waits for the worker.
const BEHIND_BYTES_MAX: usize = 512 << 10;

/// The pieces of an archive that are not yet in its output.
#[derive(Default)]
pub(crate) struct Compressor {
    /// The piece that is being written.
    pub(crate) piece: Vec<u8>,
    encoder: Encoder,
    /// The worker's encoder and buffers, while it has no piece.
    spare: Option<Box<Work>>,
    running: Option<Offloaded<Box<Work>>>,
    /// The compressed pieces that follow the worker's.
    behind: Vec<u8>,
}

#[derive(Default)]
struct Work {
    encoder: Encoder,
    piece: Vec<u8>,
    compressed: Vec<u8>,
}

impl Compressor {
    /// Ends the piece. Its output goes to `out`, now or in a later [`collect`](Self::collect).
    pub(crate) fn end_piece(&mut self, partition: &Partition, out: &mut Vec<u8>) {
        // A hung disk can occupy all workers, and must not stop the backup of a memory stream.
        if self.is_idle() && self.piece.len() >= OFFLOADED_BYTES_MIN && partition.is_durable() {
            let mut work = self.spare.take().unwrap_or_default();
            std::mem::swap(&mut work.piece, &mut self.piece);
            self.running = Some(partition.offload(move || {
                let Work { encoder, piece, compressed } = &mut *work;
                compress(encoder, piece, compressed);
                work
            }));
        } else {
            let out = if self.running.is_none() { out } else { &mut self.behind };
            compress(&mut self.encoder, &mut self.piece, out);
        }
    }

    /// Appends the worker's piece and those behind it to `out`, if the worker is done.
    pub(crate) fn collect(&mut self, out: &mut Vec<u8>) -> Result<(), Error> {
        let Some(result) = self.running.as_ref().and_then(Offloaded::take) else { return Ok(()) };
        self.running = None;
        out.append(&mut self.spare.insert(result?).compressed);
        out.append(&mut self.behind);
        Ok(())
    }

    /// Whether the output has all pieces that have ended. If not, the partition becomes ready when
    /// they can be collected.
    pub(crate) const fn is_idle(&self) -> bool {
        self.running.is_none()
    }

    /// Whether the next piece must wait for the worker.
    pub(crate) const fn is_full(&self) -> bool {
        self.behind.len() >= BEHIND_BYTES_MAX
    }
}

fn compress(encoder: &mut Encoder, piece: &mut Vec<u8>, out: &mut Vec<u8>) {
    encoder.seal(Level::Fast, [&piece[..]], out);
    piece.clear();
}
