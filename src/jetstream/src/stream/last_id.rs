//! The form in which a stream retains its last message id, for `Nats-Expected-Last-Msg-Id`.
//!
//! An id can be 64 KiB long, and the stream keeps it even after its message is removed. An id above
//! 256 bytes is therefore retained as its first 256 bytes and a SHA-256 digest. That form is longer
//! than any id that is retained whole, so the two never collide.

use std::borrow::Cow;

use sha2::{Digest, Sha256};

/// The length up to which an id is retained whole.
const WHOLE_BYTES_MAX: usize = 256;

/// The retained form of an id.
pub(super) fn compact(id: Box<[u8]>) -> Box<[u8]> {
    if id.len() <= WHOLE_BYTES_MAX {
        return id;
    }
    [&id[..WHOLE_BYTES_MAX], &Sha256::digest(&id)[..]].concat().into()
}

/// Whether `retained` is the retained form of `id`.
pub(super) fn matches(retained: &[u8], id: &[u8]) -> bool {
    if id.len() <= WHOLE_BYTES_MAX { retained == id } else { *retained == *compact(id.into()) }
}

/// A retained id as an error shows it.
pub(super) fn display(retained: &[u8]) -> Cow<'_, str> {
    if retained.len() <= WHOLE_BYTES_MAX {
        return String::from_utf8_lossy(retained);
    }
    format!("{}...", String::from_utf8_lossy(&retained[..WHOLE_BYTES_MAX])).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_message_id_takes_constant_memory() {
        let id = |end: &str| ("x".repeat(60_000) + end).into_bytes();
        let retained = compact(id("a").into());
        assert!(retained.len() < 300);
        assert!(matches(&retained, &id("a")));
        assert!(!matches(&retained, &id("b")));
        assert!(!matches(&retained, &retained));
        assert!(!matches(&retained, &retained[..WHOLE_BYTES_MAX]));
        assert!(display(&retained).ends_with("x..."));
        assert_eq!(display(&compact(b"short"[..].into())), "short");
    }
}
