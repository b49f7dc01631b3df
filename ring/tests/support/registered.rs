//! Conformance tests for the registered pool. A ring without one runs them from ordinary memory.

use std::sync::Arc;

use ringmesh_ring::{
    Batch, Block, Direction, Op, PoolState, RegisteredPool, Ring, Segment, SendMode,
};

use super::harness::{Harness, pattern};
use super::{Peer, World};

/// The pool size of the rings under test.
pub(crate) const POOL_BYTES: usize = 1 << 20;
/// More than a peer's receive window.
const PAYLOAD_BYTES: usize = 600_000;

impl<W: World> Harness<W> {
    pub(crate) fn pool(&mut self) -> RegisteredPool {
        self.world.ring().registered_pool()
    }

    /// Whether the operations so far must have used the fixed buffer.
    #[track_caller]
    pub(crate) fn has_registered(&mut self) -> bool {
        let state = self.pool().usage().state;
        assert_ne!(state, PoolState::Idle, "the pool was not needed");
        state == PoolState::Registered
    }
}

pub(crate) fn registered_blocks_arrive_between_their_control_lines<W: World>(
    mut harness: Harness<W>,
) {
    let (mut peer, socket) = harness.connection();
    let block = block(&harness.pool(), &pattern(PAYLOAD_BYTES));
    // More slices than one send takes.
    let message = |number: u32| {
        let start = number * 997;
        let block = Arc::clone(&block);
        let line = Segment::Own(format!("MSG {number}\r\n").into_bytes());
        [
            line,
            Segment::Shared { block, start, end: start + 1000 + number },
            Segment::Static(b"\r\n"),
        ]
    };
    let segments: Vec<_> = (0..300).flat_map(message).collect();
    let expected = segments.iter().map(Segment::as_slice).collect::<Vec<_>>().concat();
    drop(block);
    let output = harness.send_all(socket, Batch::new(segments), SendMode::ZeroCopy, &mut peer);
    assert!(output == expected, "the bytes differ");
    let counters = harness.world.ring().counters();
    assert_eq!(counters.fixed_sends > 0, harness.has_registered());
    assert_eq!(counters.fixed_sends + counters.fallback_sends > 0, W::HAS_ZERO_COPY);
    harness.await_releases();
    assert_eq!(harness.pool().usage().used, 0);
}

pub(crate) fn a_registered_block_is_not_reused_during_its_send<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let pool = harness.pool();
    let mut output = Vec::new();
    peer.read(&mut output);
    let (batch, expected) = message(&pool);
    let send = harness.push(Op::Send { socket, batch, mode: SendMode::ZeroCopy });
    let mut sent = None;
    for _ in 0..5 {
        harness.turn();
        // Drop the batch as early as a caller could.
        sent = sent.or_else(|| harness.take_sent(send).map(|(_, bytes, _)| bytes));
        overwrite_free_memory(&pool);
    }
    let bytes = harness.until(|harness| {
        peer.read(&mut output);
        sent = sent.or_else(|| harness.take_sent(send).map(|(_, bytes, _)| bytes));
        sent.filter(|bytes| output.len() >= *bytes)
    });
    assert!(bytes > 0 && output == expected[..bytes], "the bytes differ");
    harness.await_releases();
    assert_eq!(pool.usage().used, 0);
}

pub(crate) fn shutdown_ends_a_send_that_the_peer_never_acknowledges<W: World>(
    mut harness: Harness<W>,
) {
    let (mut peer, socket) = harness.connection();
    peer.read(&mut Vec::new());
    let receive = harness.push(Op::Receive { socket });
    let (batch, _) = message(&harness.pool());
    let send = harness.push(Op::Send { socket, batch, mode: SendMode::ZeroCopy });
    harness.turn();
    harness.push(Op::Shutdown { socket, how: Direction::Both });
    harness.sent(send);
    harness.end_of(receive);
    harness.await_releases();
    assert_eq!(harness.pool().usage().used, 0);
}

pub(crate) fn zero_copy_sends_follow_each_other_and_outlive_their_socket<W: World>(
    mut harness: Harness<W>,
) {
    let (mut peer, socket) = harness.connection();
    let pool = harness.pool();
    let mut output = Vec::new();
    peer.read(&mut output);
    // The peer does not read, so a kernel cannot transmit the later sends, and keeps their memory.
    let expected = pattern(200_000);
    let mut total = 0;
    for chunk in expected.chunks(50_000) {
        let end = chunk.len().try_into().unwrap();
        let (line, payload) = (Segment::Own(chunk[..100].to_vec()), block(&pool, chunk));
        let batch = Batch::new(vec![line, Segment::Shared { block: payload, start: 100, end }]);
        let send = harness.push(Op::Send { socket, batch, mode: SendMode::ZeroCopy });
        let (_, bytes, error) = harness.sent(send);
        assert_eq!(error, None);
        total += bytes;
        if bytes < chunk.len() {
            break;
        }
    }
    harness.push_close(socket);
    harness.until(|_| {
        overwrite_free_memory(&pool);
        (peer.read(&mut output) == super::Reading::Eof).then_some(())
    });
    assert!(output == expected[..total], "the bytes differ");
    harness.await_releases();
    assert_eq!(pool.usage().used, 0);
}

/// Not a conformance test: a simulated kernel has no memory to refer to.
#[test]
fn dropping_a_ring_does_not_release_a_block_in_flight() {
    let mut harness = Harness::<super::kernel::Kernel<ringmesh_ring::uring::Uring>>::new(0);
    let (mut peer, socket) = harness.connection();
    let pool = harness.pool();
    let (batch, expected) = message(&pool);
    harness.push(Op::Send { socket, batch, mode: SendMode::ZeroCopy });
    harness.turn();
    harness.push(Op::Shutdown { socket, how: Direction::Write });
    drop(harness);
    overwrite_free_memory(&pool);
    let mut output = Vec::new();
    while peer.read(&mut output) == super::Reading::Open {
        std::thread::yield_now();
    }
    assert!(expected.starts_with(&output), "the bytes differ");
}

fn block(pool: &RegisteredPool, bytes: &[u8]) -> Arc<Block> {
    let mut block = pool.allocate(bytes.len()).map_or(Block::Heap(Vec::new()), Block::Registered);
    block.extend_from_slice(bytes);
    Arc::new(block)
}

/// A batch that holds the only reference to its payload, and its bytes.
fn message(pool: &RegisteredPool) -> (Batch, Vec<u8>) {
    let block = block(pool, &pattern(PAYLOAD_BYTES));
    let payload = Segment::Shared { block, start: 0, end: PAYLOAD_BYTES.try_into().unwrap() };
    // The second control line is still unsent when the peer's window is full.
    let batch = Batch::new(vec![Segment::Static(b"MSG"), payload, Segment::Static(b"PING")]);
    let bytes = batch.slices().collect::<Vec<_>>().concat();
    (batch, bytes)
}

fn overwrite_free_memory(pool: &RegisteredPool) {
    let mut extents: Vec<_> = std::iter::from_fn(|| pool.allocate(4096).ok()).collect();
    extents.iter_mut().for_each(|extent| extent.extend_from_slice(&[0xee; 4096]));
}
