//! The cost model used to divide a turn of the event loop fairly among connections.
//!
//! A shard must not let one connection keep it busy while others wait. Counting bytes would not be
//! enough, because one small message can match thousands of subscriptions. The shard therefore adds
//! up the estimated *work* of what it does, and moves on when a connection has used its share. For
//! example, a message of 100 bytes with 10 subscribers costs about 120 + 10 × (7 + 50), plus a unit
//! for every 4 bytes received or sent.
//!
//! One unit is roughly a nanosecond of CPU time on a small machine, including kernel I/O. The
//! values were derived from single-core throughput. They need not be exact: a turn that takes twice
//! its estimate is still short.

use std::cell::Cell;

/// The cost of parsing a message and looking up its subscribers.
pub const MESSAGE: u64 = 120;
/// The cost of a message with the same control line as the previous one (the fast path).
pub const REPEATED_MESSAGE: u64 = 8;
/// The cost of each matching subscription.
pub const MEMBER: u64 = 7;
/// The cost of each delivery to a recipient.
pub const DELIVERY: u64 = 50;
/// The cost of each visited node of the subscription trie.
pub const NODE: u64 = 25;
/// The cost of comparing one of a stream's subjects with a filter.
pub const SUBJECT: u64 = 50;
/// The cost of a subscribe or unsubscribe, including interest propagation.
pub const CHANGE: u64 = 2_000;
/// The cost of verifying a signature, and possibly a JWT, during authentication.
pub const SIGNATURE: u64 = 100_000;
/// The cost of handling a message for JetStream, such as a publish to a stream or an
/// acknowledgement, apart from its bytes.
const STREAM_MESSAGE: u64 = 2_000;
/// The cost of a consumer's delivery, apart from its bytes and its routing.
pub const STREAM_DELIVERY: u64 = 1_500;
/// The cost of describing a stream or a consumer for monitoring.
pub const DESCRIPTION: u64 = 20_000;
/// The cost of each step in a connection's life that needs the kernel: greeting it, handling its
/// CONNECT, and closing its socket.
pub const SOCKET: u64 = 15_000;
/// The cost of a send, apart from its bytes. Most of it is in the kernel's TCP.
pub const SEND: u64 = 10_000;
/// The cost of a receive, apart from its bytes.
pub const RECEIVE: u64 = 5_000;
/// The cost of a turn that finds nothing to do.
pub const TURN: u64 = 1_000;
/// The cost of any other protocol operation, such as PING.
pub const OPERATION: u64 = 60;
/// Bytes received or sent per unit.
const BYTES_PER_UNIT: u64 = 4;

/// The cost of receiving or sending this many bytes.
#[must_use]
pub const fn bytes(count: u64) -> u64 {
    count / BYTES_PER_UNIT
}

/// The cost of handling a message of this many bytes for JetStream, which copies and checksums
/// them.
#[must_use]
pub const fn stream_message(len: usize) -> u64 {
    STREAM_MESSAGE + len as u64
}

thread_local! {
    #[expect(clippy::disallowed_types, reason = "a number that every turn resets")]
    static INCURRED: Cell<u64> = const { Cell::new(0) };
}

/// Charges work to whichever connection or request the current thread is serving.
///
/// Subject matching, permission checks and transforms call this themselves, because tenants choose
/// their input and they have too many callers to rely on each one to count them.
#[inline]
pub fn incur(work: u64) {
    INCURRED.set(INCURRED.get().saturating_add(work));
}

/// The work that this thread has [incurred](incur) since the last call.
#[inline]
pub fn take_incurred() -> u64 {
    INCURRED.take()
}
