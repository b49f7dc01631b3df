//! Subjects, filters and names that are safe to write into a protocol line.
//!
//! Accounts share routes. If a tenant could get a space or a line break into a subject, it could
//! forge protocol lines in other accounts. So every constructor validates. A value is not empty and
//! has no space or ASCII control character, which makes it exactly one word of a line. Its length
//! is bounded, so the line fits the peer's limit.
//!
//! There are two bounds. `parse` applies [`Bounds::INPUT`] to what a tenant supplies. `new` applies
//! [`Bounds::WIRE`] to what a server derives from that, such as `$JS.ACK.….@<subject>`. The gap
//! ensures that an accepted subject is still valid with the server's own prefixes.

#![allow(unnameable_types, reason = "`RefCastCustom` generates a private marker type")]

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use ref_cast::{RefCastCustom, ref_cast_custom};

/// The maximum size of a subject, filter or name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Length in bytes.
    pub bytes: usize,
    /// Number of tokens; at most `bytes`.
    pub tokens: usize,
}

impl Bounds {
    /// For subjects and filters from tenants: twice the default `max_control_line`, and more tokens
    /// than the highest `max_sub_tokens`.
    pub const INPUT: Self = Self { bytes: 8 << 10, tokens: 512 };
    /// For every [`Subject`] and [`Filter`].
    pub const WIRE: Self = Self { bytes: 16 << 10, tokens: 1024 };
    /// For every [`Name`]: any queue group that fits the default `max_control_line`.
    pub const NAME: Self = Self { bytes: 4 << 10, tokens: 4 << 10 };

    /// Checks that `bytes` are one word of a protocol line within these bounds.
    ///
    /// # Errors
    /// The first rule that the bytes break.
    #[inline(always)]
    pub const fn check(self, bytes: &[u8]) -> Result<(), SubjectError> {
        if bytes.is_empty() {
            Err(SubjectError::Empty)
        } else if has_space_or_control(bytes) {
            Err(SubjectError::Character)
        } else if bytes.len() < self.tokens {
            // A subject of n bytes has at most n + 1 tokens, so this one is too short to break
            // either bound. That spares the publish path from counting tokens.
            Ok(())
        } else {
            self.check_size(bytes)
        }
    }

    #[cold]
    const fn check_size(self, mut bytes: &[u8]) -> Result<(), SubjectError> {
        if bytes.len() > self.bytes {
            return Err(SubjectError::TooLong { max: self.bytes });
        }
        let mut tokens = 1;
        while let [byte, rest @ ..] = bytes {
            tokens += (*byte == b'.') as usize;
            bytes = rest;
        }
        if tokens > self.tokens {
            return Err(SubjectError::TooManyTokens { max: self.tokens });
        }
        Ok(())
    }

    const fn check_filter(self, mut bytes: &[u8]) -> Result<(), SubjectError> {
        if let Err(error) = self.check(bytes) {
            return Err(error);
        }
        let mut starts_token = true;
        while let [byte, rest @ ..] = bytes {
            if starts_token && matches!(bytes, [b'.', ..] | [b'>', b'.', ..]) {
                return Err(SubjectError::Token);
            }
            starts_token = *byte == b'.';
            bytes = rest;
        }
        if starts_token { Err(SubjectError::Token) } else { Ok(()) }
    }
}

/// Why bytes are not a valid subject, filter or name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubjectError {
    /// There are no bytes.
    #[error("is empty")]
    Empty,
    /// A space or an ASCII control character.
    #[error("contains whitespace or a control character")]
    Character,
    /// Too many bytes.
    #[error("is longer than {max} bytes")]
    TooLong {
        /// The limit.
        max: usize,
    },
    /// Too many tokens.
    #[error("has more than {max} tokens")]
    TooManyTokens {
        /// The limit.
        max: usize,
    },
    /// A filter with an empty token, or with `>` before its last token.
    #[error("has an empty token or a misplaced '>'")]
    Token,
}

/// Defines an unsized validated type and its owned counterpart, like `str` and `String`.
macro_rules! validated {
    ($(#[$doc:meta])* $name:ident, $owned:ident, $check:ident, $wire:expr, $input:expr) => {
        $(#[$doc])*
        #[derive(PartialEq, Eq, PartialOrd, Ord, Hash, RefCastCustom)]
        #[repr(transparent)]
        pub struct $name([u8]);

        #[doc = concat!("An owned [`", stringify!($name), "`].")]
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $owned(Box<[u8]>);

        impl $name {
            #[ref_cast_custom]
            const fn cast(bytes: &[u8]) -> &Self;

            /// Validates a value that this or another server composed.
            ///
            /// # Errors
            /// The first rule that the bytes break.
            #[inline(always)]
            pub fn new(bytes: &[u8]) -> Result<&Self, SubjectError> {
                $wire.$check(bytes).map(|()| Self::cast(bytes))
            }

            /// Validates a value that a tenant supplied.
            ///
            /// # Errors
            /// The first rule that the bytes break.
            #[inline(always)]
            pub fn parse(bytes: &[u8]) -> Result<&Self, SubjectError> {
                $input.$check(bytes).map(|()| Self::cast(bytes))
            }

            /// Validates a literal.
            ///
            /// # Panics
            /// If it is invalid; in a constant, at compile time.
            #[must_use]
            pub const fn from_static(text: &'static str) -> &'static Self {
                assert!($wire.$check(text.as_bytes()).is_ok(), "invalid literal");
                Self::cast(text.as_bytes())
            }

            /// The bytes, which need not be UTF-8.
            #[inline]
            #[must_use]
            pub const fn as_bytes(&self) -> &[u8] {
                &self.0
            }
        }

        impl $owned {
            /// Validates a value that this server composed.
            ///
            /// # Errors
            /// The first rule that the bytes break.
            pub fn new(bytes: impl Into<Vec<u8>>) -> Result<Self, SubjectError> {
                let bytes = bytes.into();
                $name::new(&bytes)?;
                Ok(Self(bytes.into()))
            }
        }

        impl Deref for $name {
            type Target = [u8];

            #[inline]
            fn deref(&self) -> &[u8] {
                &self.0
            }
        }

        impl Deref for $owned {
            type Target = $name;

            #[inline]
            fn deref(&self) -> &$name {
                $name::cast(&self.0)
            }
        }

        impl From<&$name> for $owned {
            fn from(value: &$name) -> Self {
                Self(value.0.into())
            }
        }

        impl From<&$name> for Box<[u8]> {
            fn from(value: &$name) -> Self {
                value.0.into()
            }
        }

        impl PartialEq<[u8]> for $name {
            fn eq(&self, other: &[u8]) -> bool {
                self.0 == *other
            }
        }

        impl<const N: usize> PartialEq<[u8; N]> for $name {
            fn eq(&self, other: &[u8; N]) -> bool {
                self.0 == *other
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "\"{}\"", self.0.escape_ascii())
            }
        }
    };
}

validated! {
    /// The subject or reply subject of a message.
    ///
    /// As in nats-server it may have wildcard tokens, which are taken literally, and empty tokens,
    /// which match no subscription.
    Subject, SubjectBuf, check, Bounds::WIRE, Bounds::INPUT
}

validated! {
    /// The subject of a subscription: no empty token, and `>` only as the last one.
    Filter, FilterBuf, check_filter, Bounds::WIRE, Bounds::INPUT
}

validated! {
    /// The name of a queue group, an account or a cluster.
    Name, NameBuf, check, Bounds::NAME, Bounds::NAME
}

impl Subject {
    /// Matches no subscription: the destination of messages that a mapping drops.
    pub const UNROUTABLE: &'static Self = Self::from_static(".dropped.");

    /// The subject as reported to its publisher: empty for a dropped message, as in nats-server.
    #[must_use]
    pub fn reported(&self) -> &[u8] {
        if self == Self::UNROUTABLE { b"" } else { self.as_bytes() }
    }

    /// Validates the subject and reply subject of a message that a server composed.
    ///
    /// # Errors
    /// The first rule that either breaks.
    #[inline(always)]
    pub fn with_reply<'a>(
        subject: &'a [u8],
        reply: Option<&'a [u8]>,
    ) -> Result<(&'a Self, Option<&'a Self>), SubjectError> {
        Ok((Self::new(subject)?, reply.map(Self::new).transpose()?))
    }

    /// Whether the subject has neither wildcards nor empty tokens.
    #[must_use]
    pub fn is_literal(&self) -> bool {
        Filter::new(self).is_ok() && !super::has_wildcard(self)
    }

    /// The subject and reply that a client sees; see [`delivered_as`](super::delivered_as).
    #[inline]
    #[must_use]
    pub fn delivered_as<'a>(&'a self, reply: Option<&'a Self>) -> (&'a Self, Option<&'a Self>) {
        // Both results are non-empty slices of valid subjects, and so are valid.
        let (subject, reply) = super::delivered_as(self, reply.map(Self::as_bytes));
        debug_assert!(Self::with_reply(subject, reply).is_ok());
        (Self::cast(subject), reply.map(Self::cast))
    }
}

/// A reference-counted [`Name`], which the publish path clones without allocating.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedName(Arc<[u8]>);

impl Deref for SharedName {
    type Target = Name;

    #[inline]
    fn deref(&self) -> &Name {
        Name::cast(&self.0)
    }
}

impl From<&Name> for SharedName {
    fn from(name: &Name) -> Self {
        Self(name.0.into())
    }
}

/// Whether any byte is a space or an ASCII control character. Tests 8 or 16 bytes per step; the
/// last step overlaps the one before it.
#[inline(always)]
const fn has_space_or_control(mut bytes: &[u8]) -> bool {
    const ONES: u64 = 0x0101_0101_0101_0101;
    /// Sets the top bit of each byte that is at most 0x20, or 0x7f.
    const fn marks(chunk: [u8; 8]) -> u64 {
        let word = u64::from_le_bytes(chunk);
        let low = word & (ONES * 0x7f);
        // `low` has only the lower 7 bits of each byte, so no sum carries into the next byte.
        // Adding 0x5f leaves the top bit clear for 0x20 and below, and adding 1 sets it only for
        // 0x7f. `!word` excludes the bytes from 0x80 up.
        (!(low + ONES * 0x5f) | (low + ONES)) & !word & (ONES * 0x80)
    }
    /// Branch-free, so that it compiles to vector comparisons.
    const fn is_in_block(block: &[u8; 16]) -> bool {
        let mut found = false;
        let mut index = 0;
        while index < block.len() {
            found |= (block[index] <= b' ') | (block[index] == 0x7f);
            index += 1;
        }
        found
    }
    // Fewer than 8 bytes are tested one by one, 16 or more in blocks, and the lengths between as
    // two overlapping words.
    let (Some(first), Some(last)) = (bytes.first_chunk(), bytes.last_chunk()) else {
        while let [0x21..=0x7e | 0x80.., rest @ ..] = bytes {
            bytes = rest;
        }
        return !bytes.is_empty();
    };
    if let Some(last) = bytes.last_chunk() {
        while let Some((block, rest)) = bytes.split_first_chunk() {
            if is_in_block(block) {
                return true;
            }
            bytes = rest;
        }
        return is_in_block(last);
    }
    marks(*first) | marks(*last) != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_and_control_characters_are_rejected_at_every_offset() {
        for len in 1..=49 {
            for (at, byte) in (0..len).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                let mut bytes = vec![b'!'; len];
                bytes[at] = byte;
                let is_invalid = byte == b' ' || byte.is_ascii_control();
                assert_eq!(Subject::new(&bytes).is_err(), is_invalid, "{bytes:?}");
            }
        }
    }

    #[test]
    fn bounds_are_exact() {
        for bounds @ Bounds { bytes, tokens } in [Bounds::INPUT, Bounds::WIRE] {
            let check = |byte, len| bounds.check(&vec![byte; len]);
            assert_eq!(check(b'a', 0), Err(SubjectError::Empty));
            assert_eq!(check(b'a', bytes), Ok(()));
            assert_eq!(check(b'a', bytes + 1), Err(SubjectError::TooLong { max: bytes }));
            assert_eq!(check(b'.', tokens - 1), Ok(()));
            assert_eq!(check(b'.', tokens), Err(SubjectError::TooManyTokens { max: tokens }));
        }
    }
}
