//! A byte string in several pieces, which is copied only into its final buffer.

use std::ops::Range;

use bytes::Bytes;

/// Shorter pieces are cheaper to copy than to refer to.
const SHARED_BYTES_MIN: usize = 512;

/// A byte string that owns its short pieces, and refers to its long ones.
///
/// A log entry is wrapped in several layers of headers on its way to the WAL and to each follower.
/// With a `Gather`, the layers share the entry's one allocation instead of copying it in turn.
#[derive(Clone, Debug, Default)]
pub struct Gather {
    owned: Vec<u8>,
    /// Each long piece, with the offset in `owned` at which it belongs.
    shared: Vec<(usize, Bytes)>,
    shared_len: usize,
}

impl Gather {
    /// The length in bytes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.owned.len() + self.shared_len
    }

    /// Whether there are no bytes.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends a copy of `bytes`.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.owned.extend_from_slice(bytes);
    }

    /// Appends a range of `bytes`, without copying it if it is long.
    pub fn share(&mut self, bytes: &Bytes, range: Range<usize>) {
        if range.len() < SHARED_BYTES_MIN {
            self.extend_from_slice(&bytes[range]);
        } else {
            self.shared_len += range.len();
            self.shared.push((self.owned.len(), bytes.slice(range)));
        }
    }

    /// Inserts a copy of `header` at the start.
    pub fn prepend(&mut self, header: &[u8]) {
        self.owned.splice(..0, header.iter().copied());
        for (at, _) in &mut self.shared {
            *at += header.len();
        }
    }

    /// The pieces in order. Some may be empty.
    pub fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let mut from = 0;
        let pairs = self.shared.iter().flat_map(move |(at, piece)| {
            [&self.owned[std::mem::replace(&mut from, *at)..*at], &piece[..]]
        });
        let tail = self.shared.last().map_or(0, |(at, _)| *at);
        pairs.chain([&self.owned[tail..]])
    }

    /// Appends all bytes to `out`.
    pub fn copy_to(&self, out: &mut Vec<u8>) {
        out.reserve(self.len());
        self.slices().for_each(|slice| out.extend_from_slice(slice));
    }

    /// All bytes in one buffer.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.copy_to(&mut out);
        out
    }
}

impl From<Vec<u8>> for Gather {
    fn from(owned: Vec<u8>) -> Self {
        Self { owned, ..Self::default() }
    }
}

impl From<Bytes> for Gather {
    fn from(bytes: Bytes) -> Self {
        Self { owned: Vec::new(), shared_len: bytes.len(), shared: vec![(0, bytes)] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_keep_their_order_and_long_ones_are_not_copied() {
        let long = Bytes::from_iter((0..=u8::MAX).cycle().take(2000));
        let mut gather = Gather::from(b"a".to_vec());
        gather.share(&long, 0..1000);
        gather.share(&long, 1000..2000);
        gather.share(&long, 5..8);
        gather.extend_from_slice(b"z");
        gather.prepend(b"head");
        let expected = [&b"heada"[..], &long, &[5, 6, 7], b"z"].concat();
        assert_eq!((gather.len(), gather.to_vec()), (expected.len(), expected));
        let shared = gather.slices().filter(|slice| long.as_ptr_range().contains(&slice.as_ptr()));
        assert_eq!(shared.map(<[u8]>::len).sum::<usize>(), long.len());
    }
}
