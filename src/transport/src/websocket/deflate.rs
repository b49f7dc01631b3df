//! Compression of WebSocket messages (`permessage-deflate` without context takeover).
//!
//! Without context takeover, each message is compressed on its own. No state lasts from one message
//! to the next, so all connections of a shard can share one compressor and one decompressor.
//! Equal messages also have equal output, so a fan-out need not compress for each subscriber.

use std::collections::VecDeque;

use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};
use ringmesh_base::ids::AccountId;

use super::{FrameError, too_large};

/// The sync flush marker, which RFC 7692 strips from each message.
const TAIL: [u8; 4] = [0, 0, 0xff, 0xff];
/// An empty final block, which ends the stream for the decompressor.
const END: [u8; 5] = [1, 0, 0, 0xff, 0xff];
/// Buffer capacity retained between messages.
const KEPT_MAX: usize = 512 << 10;
/// How many messages are remembered: more than one connection seals before the next has its turn.
const RECENT_MAX: usize = 8;
/// The longest message that is remembered. Connections seal their output in shorter pieces.
const RECENT_BYTES_MAX: usize = 64 << 10;

/// Lazily allocated DEFLATE state and buffers.
#[derive(Default)]
pub struct Deflate {
    compress: Option<Compress>,
    decompress: Option<Decompress>,
    /// The message to compress. The caller fills this before it calls `deflate`.
    pub(super) uncompressed: Vec<u8>,
    /// Keeps its length between messages. `compress_vec` would zero all of its spare capacity for
    /// each, which after one long message takes longer than compressing a short one.
    compressed: Vec<u8>,
    /// The latest messages, oldest first.
    recent: VecDeque<Recent>,
}

/// A message that has been compressed.
#[derive(Default)]
struct Recent {
    /// Only this account may reuse the output. Otherwise a tenant could tell from the time of a
    /// delivery whether it has guessed another's message.
    account: Option<AccountId>,
    uncompressed: Vec<u8>,
    compressed: Vec<u8>,
}

impl Deflate {
    /// Compresses `uncompressed`. Returns `None` if the compressor has not finished, in which case
    /// the message must be sent as it is. `account` is the recipient's, once it is known.
    pub(super) fn deflate(&mut self, account: Option<AccountId>) -> Option<&[u8]> {
        let is_same =
            |recent: &Recent| recent.account == account && recent.uncompressed == self.uncompressed;
        if let Some(at) = self.recent.iter().position(is_same) {
            return Some(&self.recent[at].compressed);
        }
        let len = self.run_compressor()?;
        let compressed = &self.compressed[..len];
        if account.is_some() && self.uncompressed.len() <= RECENT_BYTES_MAX {
            let oldest =
                if self.recent.len() == RECENT_MAX { self.recent.pop_front() } else { None };
            let mut recent = oldest.unwrap_or_default();
            recent.account = account;
            self.uncompressed.clone_into(&mut recent.uncompressed);
            compressed.clone_into(&mut recent.compressed);
            self.recent.push_back(recent);
        }
        Some(compressed)
    }

    /// Fills `compressed`, and returns the length of the message in it.
    fn run_compressor(&mut self) -> Option<usize> {
        let compress =
            self.compress.get_or_insert_with(|| Compress::new(Compression::fast(), false));
        compress.reset();
        // One call must have room for all output. Another crate in the build can make flate2 use
        // miniz_oxide, whose next call would return what was left over without flushing the rest.
        // That looks just like a finished flush. DEFLATE's fixed codes take at most 9 bits for a
        // byte.
        let len = self.uncompressed.len();
        let room = len + len / 8 + 1024;
        if self.compressed.len() < room {
            self.compressed.resize(room, 0);
        }
        compress.compress(&self.uncompressed, &mut self.compressed, FlushCompress::Sync).ok()?;
        let written = usize::try_from(compress.total_out()).ok()?;
        let is_whole = compress.total_in() == len as u64 && written < self.compressed.len();
        self.compressed[..written].strip_suffix(&TAIL).filter(|_| is_whole).map(<[u8]>::len)
    }

    /// Decompresses a message into `uncompressed`. Fails if it exceeds `max` bytes.
    pub(super) fn inflate(
        &mut self,
        mut compressed: Vec<u8>,
        uncompressed: &mut Vec<u8>,
        max: usize,
    ) -> Result<(), FrameError> {
        compressed.extend_from_slice(&TAIL);
        compressed.extend_from_slice(&END);
        let decompress = self.decompress.get_or_insert_with(|| Decompress::new(false));
        decompress.reset(false);
        let from = uncompressed.len();
        loop {
            let taken = usize::try_from(decompress.total_in()).unwrap_or(usize::MAX);
            let step = (compressed.len() - taken).saturating_mul(4).clamp(1 << 10, 64 << 10);
            uncompressed.reserve(step);
            let before = (decompress.total_in(), uncompressed.len());
            let done = decompress.decompress_vec(
                &compressed[taken..],
                uncompressed,
                FlushDecompress::None,
            );
            if uncompressed.len() - from > max {
                uncompressed.truncate(from);
                return Err(too_large());
            }
            // Go on as long as a step consumes input or produces output. A step that does neither
            // means that the message is truncated, and would repeat forever.
            match done {
                Ok(Status::StreamEnd) => return Ok(()),
                Ok(Status::Ok | Status::BufError)
                    if before != (decompress.total_in(), uncompressed.len()) => {}
                Ok(Status::Ok | Status::BufError) | Err(_) => {
                    return Err(FrameError::new("flate: corrupt input"));
                }
            }
        }
    }

    /// Releases excess capacity after a large message.
    pub(super) fn trim(&mut self) {
        self.uncompressed.clear();
        self.compressed.truncate(KEPT_MAX);
        self.uncompressed.shrink_to(KEPT_MAX);
        self.compressed.shrink_to(KEPT_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deflate(state: &mut Deflate, text: &[u8]) -> Vec<u8> {
        state.uncompressed = text.to_vec();
        let compressed = state.deflate(Some(AccountId::GLOBAL)).unwrap().to_vec();
        state.trim();
        compressed
    }

    #[test]
    fn a_batch_is_compressed_once_for_all_subscribers() {
        let mut state = Deflate::default();
        let batch: Vec<_> = (0..6).map(|piece| vec![piece; 48 << 10]).collect();
        let first: Vec<_> = batch.iter().map(|piece| deflate(&mut state, piece)).collect();
        state.compress = None;
        let second: Vec<_> = batch.iter().map(|piece| deflate(&mut state, piece)).collect();
        assert!(first == second && state.compress.is_none());
    }

    #[test]
    fn output_is_reused_only_within_a_known_account() {
        let (one, other) = (Some(AccountId::GLOBAL), Some(AccountId::SYSTEM));
        for (first, second) in [(one, other), (one, None), (None, None)] {
            let mut state = Deflate { uncompressed: vec![7; 1000], ..Deflate::default() };
            state.deflate(first).unwrap();
            state.compress = None;
            state.deflate(second).unwrap();
            assert!(state.compress.is_some(), "{first:?}, {second:?}");
        }
    }

    #[test]
    fn similar_messages_get_their_own_output() {
        let mut state = Deflate::default();
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..200 {
            let len = [100, 100, 100, 101, RECENT_BYTES_MAX + 1][random.usize(..5)];
            let mut text = vec![b'x'; len];
            text[len - 1] = random.u8(..6);
            let compressed = deflate(&mut state, &text);
            let mut back = Vec::new();
            state.inflate(compressed, &mut back, len).unwrap();
            assert!(back == text);
            assert!(state.recent.len() <= RECENT_MAX);
            assert!(state.recent.iter().all(|kept| kept.uncompressed.len() <= RECENT_BYTES_MAX));
        }
    }
}
