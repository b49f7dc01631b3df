//! Socket I/O: receiving, framing, sending and closing.

pub(super) mod close;
mod decode;
pub(super) mod drain;
mod evict;
pub(super) mod flush;
pub(super) mod read;
pub(super) mod receive;
pub(super) mod send;
