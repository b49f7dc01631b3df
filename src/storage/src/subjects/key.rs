//! An owned subject for ordered maps.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Deref;

/// Bytes that are inline if they are short, which saves an allocation per subject and a cache miss
/// per comparison.
#[derive(Clone, Debug)]
pub(super) enum Key {
    Inline(u8, [u8; INLINE_MAX]),
    Heap(Box<[u8]>),
}

const INLINE_MAX: usize = 30;

impl Key {
    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::Inline(..) => 0,
            Self::Heap(bytes) => bytes.len(),
        }
    }
}

impl From<&[u8]> for Key {
    fn from(bytes: &[u8]) -> Self {
        if bytes.len() > INLINE_MAX {
            return Self::Heap(bytes.into());
        }
        let mut inline = [0; INLINE_MAX];
        inline[..bytes.len()].copy_from_slice(bytes);
        Self::Inline(bytes.len().to_le_bytes()[0], inline)
    }
}

impl Deref for Key {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Inline(len, bytes) => &bytes[..usize::from(*len)],
            Self::Heap(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for Key {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            // Unused bytes are zero, so two overlapping integers and the length give the order of
            // the bytes, without a call to `memcmp` for each key of a tree's node.
            (Self::Inline(len, bytes), Self::Inline(other_len, other_bytes)) => {
                (as_integers(bytes), len).cmp(&(as_integers(other_bytes), other_len))
            }
            _ => (**self).cmp(other),
        }
    }
}

#[inline]
fn as_integers(bytes: &[u8; INLINE_MAX]) -> (u128, u128) {
    let read = |half: Option<&[u8; 16]>| u128::from_be_bytes(*half.expect("it has 16 bytes"));
    (read(bytes.first_chunk()), read(bytes.last_chunk()))
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Key {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_ordered_like_their_bytes() {
        let ends: [&[u8]; 7] = [&[], &[0], &[0, 0], &[0, 2], &[2], &[2, 0], &[0xff]];
        let subjects: Vec<_> = (0..=INLINE_MAX)
            .flat_map(|len| ends.map(|end| [&vec![1; len], end].concat()))
            .collect();
        for a in &subjects {
            for b in &subjects {
                assert_eq!(Key::from(&a[..]).cmp(&Key::from(&b[..])), a.cmp(b), "{a:?} {b:?}");
            }
        }
    }
}
