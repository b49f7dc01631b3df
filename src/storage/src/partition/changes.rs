//! The log entry that a leader builds from the effects of one turn.
//!
//! Long bodies stay in their publishers' buffers meanwhile. A [direct write](super::direct) then
//! never copies them, and any other entry copies them once, into a buffer of the right size.

use bytes::Bytes;

use super::codec::{ParseError, Reader, encode_bytes};
use super::effect::{BODY_BYTES_MAX, Effect, Previous, VERSION, encode_append_head};

/// Shorter bodies are cheaper to copy than to refer to.
const SHARED_BYTES_MIN: usize = 4 << 10;

/// An entry whose long bodies are kept apart.
#[derive(Debug, Default)]
pub(super) struct Draft {
    encoded: Vec<u8>,
    /// Each long body, with the offset in `encoded` at which it belongs, together with its length.
    bodies: Vec<(usize, Bytes)>,
    /// The encoded size of those bodies.
    bodies_len: usize,
}

impl Draft {
    /// The size of the entry.
    pub(super) const fn len(&self) -> usize {
        self.encoded.len() + self.bodies_len
    }

    /// The effects in order. The caller must stop at an error.
    pub(super) fn effects(&self) -> impl Iterator<Item = Result<Effect<'_>, ParseError>> {
        let mut input = Reader(&self.encoded[1..]);
        let mut previous = Previous::default();
        let mut bodies = self.bodies.iter().peekable();
        std::iter::from_fn(move || {
            if input.0.is_empty() {
                return None;
            }
            Some(Effect::parse_with(&mut input, &mut previous, |input| {
                let offset = self.encoded.len() - input.0.len();
                match bodies.next_if(|(at, _)| *at == offset) {
                    Some((_, body)) => Ok(&body[..]),
                    None => input.bytes(BODY_BYTES_MAX),
                }
            }))
        })
    }

    /// The entry in one buffer.
    pub(super) fn into_bytes(mut self) -> Bytes {
        if self.bodies.is_empty() {
            // The log caches entries and counts only their length, so spare capacity would be
            // memory that no budget sees.
            if self.encoded.capacity() > 2 * self.encoded.len() + 64 {
                self.encoded.shrink_to_fit();
            }
            return self.encoded.into();
        }
        let mut entry = Vec::with_capacity(self.len());
        let mut from = 0;
        for (at, body) in self.bodies {
            entry.extend_from_slice(&self.encoded[from..at]);
            encode_bytes(&mut entry, &body);
            from = at;
        }
        entry.extend_from_slice(&self.encoded[from..]);
        entry.into()
    }

    fn push_body(&mut self, body: Bytes) {
        let prefix_len = body.len().ilog2() as usize / 7 + 1;
        self.bodies_len += prefix_len + body.len();
        self.bodies.push((self.encoded.len(), body));
    }
}

/// The entry that the leader is building.
#[derive(Debug, Default)]
pub(super) struct Changes {
    draft: Draft,
    previous: Previous,
    /// A range of consecutive removals that is not encoded yet. Encoding a removal after later
    /// effects does not change the result, so the range can keep growing between them. A stream at
    /// its limit, which alternates appends and removals, thus logs one range per turn.
    removed: Option<(u64, u64)>,
    /// A little more than the size of recent entries. The next entry is allocated with this size,
    /// because growing its buffer would copy its messages.
    size_hint: usize,
}

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.draft.encoded.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.draft.len()
    }

    /// Adds an effect. `buffer` holds the body of an append, if that can be shared.
    #[inline]
    pub(super) fn push(&mut self, effect: Effect<'_>, buffer: Option<&Bytes>) {
        if self.draft.encoded.is_empty() {
            self.draft.encoded.reserve(self.size_hint + 64);
            self.draft.encoded.push(VERSION);
        }
        if let (Effect::Append(message), Some(buffer)) = (&effect, buffer)
            && message.body.len() >= SHARED_BYTES_MIN
        {
            encode_append_head(message, &mut self.previous, &mut self.draft.encoded);
            return self.draft.push_body(buffer.slice_ref(message.body));
        }
        let Effect::Remove(first, last) = effect else {
            return effect.encode(&mut self.previous, &mut self.draft.encoded);
        };
        match &mut self.removed {
            Some((_, end)) if *end + 1 == first => *end = last,
            Some((start, _)) if last + 1 == *start => *start = first,
            Some(_) | None => {
                self.close_range();
                self.removed = Some((first, last));
            }
        }
    }

    fn close_range(&mut self) {
        if let Some((first, last)) = self.removed.take() {
            Effect::Remove(first, last).encode(&mut self.previous, &mut self.draft.encoded);
        }
    }

    /// Finishes the entry and returns it. Later effects go into a new entry.
    pub(super) fn take(&mut self) -> Draft {
        self.close_range();
        // The hint falls slowly. Otherwise, after one short entry, the next long entry would have
        // to grow its buffer.
        let len = self.draft.encoded.len();
        let size_hint = (len * 5 / 4).max(self.size_hint * 7 / 8).min(1 << 20);
        std::mem::replace(self, Self { size_hint, ..Self::default() }).draft
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Message;

    #[test]
    fn an_entry_is_the_same_whether_its_bodies_are_shared_or_copied() {
        let buffer = Bytes::from_iter((0..=u8::MAX).cycle().take(1 << 15));
        let lens = [SHARED_BYTES_MIN, 0, (1 << 14) - 1, 1 << 14, 9, SHARED_BYTES_MIN - 1, 5000];
        let appends = (1..).zip(lens).map(|(seq, len)| {
            let (subject, body) = (&b"a.b"[..], &buffer[7..][..len]);
            let header_len = u32::try_from(len / 2).unwrap();
            Effect::Append(Message {
                seq,
                time: 5,
                subject,
                header_len,
                expires: 3,
                flags: 1,
                body,
            })
        });
        let mut effects: Vec<_> = appends.collect();
        effects.insert(3, Effect::Put(b"key", b"value"));
        for effects in [&effects[..], &effects[..4]] {
            let [shared, copied] = [Some(&buffer), None].map(|buffer| {
                let mut changes = Changes::default();
                effects.iter().for_each(|effect| changes.push(*effect, buffer));
                changes.take()
            });
            assert!(shared.encoded.len() < 2 * SHARED_BYTES_MIN && copied.bodies.is_empty());
            assert_eq!(shared.effects().collect::<Result<Vec<_>, _>>().unwrap(), effects);
            assert_eq!(shared.len(), copied.len());
            assert_eq!(shared.into_bytes(), copied.into_bytes());
        }
    }
}
