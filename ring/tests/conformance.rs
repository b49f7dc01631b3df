//! A conformance suite that runs against io_uring, epoll and the simulator.
//!
//! Tests use only the `Ring` trait and a raw TCP peer.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod support;

use ringmesh_ring::{
    Batch, Direction, EndReason, Errno, Op, Ring, Segment, SendMode, Socket, Token, ZeroCopy,
};
use std::sync::Arc;
use std::time::Duration;

use support::files::*;
use support::harness::{Harness, Seen, accept_end, own, pattern};
use support::registered::*;
use support::{Peer, Reading, World};

/// Makes each function below a test of each ring.
macro_rules! suite {
    ($($name:ident)*) => {
        mod simulated {
            $(#[test] fn $name() { super::every_run(super::$name::<super::support::simulated::Simulated>); })*
        }
        mod uring {
            use super::support::kernel::Kernel;
            $(#[test] fn $name() { super::every_run(super::$name::<Kernel<ringmesh_ring::uring::Uring>>); })*
        }
        mod uring_with_ppoll {
            use super::support::kernel::Kernel;
            $(#[test] fn $name() { super::every_run(super::$name::<Kernel<ringmesh_ring::uring::Uring, true>>); })*
        }
        mod epoll {
            use super::support::kernel::Kernel;
            $(#[test] fn $name() { super::every_run(super::$name::<Kernel<ringmesh_ring::epoll::Epoll>>); })*
        }
    };
}

suite! {
    accept_is_multishot_until_cancelled
    a_connection_made_while_no_accept_is_armed_waits
    fragmented_data_arrives_in_order
    bytes_of_two_connections_do_not_mix
    a_receive_that_is_armed_late_gets_what_came_before
    try_send_completes_in_the_next_turn
    try_send_is_short_when_the_peer_stalls
    another_ring_sends_directly_and_never_waits
    waiting_send_resumes_when_the_peer_reads
    waiting_send_does_not_block_receives
    one_shot_receive_completes_once
    an_end_of_file_comes_after_all_bytes
    a_peer_that_has_finished_can_still_be_sent_to
    a_reset_ends_the_receive_with_its_error
    buffered_data_precedes_a_reset
    reset_is_reported_once
    buffered_data_survives_shutdown
    closing_with_unread_bytes_resets_the_peer
    a_send_to_a_peer_that_is_gone_fails
    a_cancelled_receive_loses_no_byte_and_can_be_armed_again
    cancelling_a_receive_that_has_ended_does_nothing
    shutting_down_for_writing_lets_the_peer_read_everything
    shutting_down_both_ways_ends_a_receive_and_a_waiting_send
    a_receive_without_buffers_ends_and_loses_no_byte
    the_doorbell_ends_a_wait
    early_wakeup_is_not_lost
    a_dial_reaches_a_listener
    dial_to_a_closed_port_is_refused
    cancelled_dial_completes
    closed_socket_has_no_completions
    a_detached_socket_moves_to_another_ring_and_leaves_nothing_behind
    a_batch_of_many_segments_arrives_byte_for_byte
    zero_copy_send_reports_fallback
    blocked_zero_copy_send_resumes
    blocked_zero_copy_send_fails_on_shutdown
    registered_blocks_arrive_between_their_control_lines
    a_registered_block_is_not_reused_during_its_send
    shutdown_ends_a_send_that_the_peer_never_acknowledges
    zero_copy_sends_follow_each_other_and_outlive_their_socket
    an_empty_batch_is_sent_at_once
    tokens_come_back_unchanged
    the_clock_does_not_go_backwards
    new_file_is_zero_filled
    bytes_that_were_written_are_read
    registered_pages_are_written_from_the_fixed_buffer
    direct_io_requires_whole_pages
    concurrent_writes_all_complete
    files_are_created_replaced_and_removed
    files_grow_shrink_and_move
    the_jobs_of_a_queue_run_in_order
    synchronous_disk_sees_the_same_files
}

/// Runs a test in every run of a world; the failing one is printed.
fn every_run<W: World>(test: fn(Harness<W>)) {
    for run in 0..W::RUNS {
        let context = Context(run);
        test(Harness::new(run));
        drop(context);
    }
}

/// Prints the run number when a test fails.
struct Context(u64);

impl Drop for Context {
    #[expect(clippy::print_stderr, reason = "a failing test prints its run")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("it failed in run {}", self.0);
        }
    }
}

fn accept_is_multishot_until_cancelled<W: World>(mut harness: Harness<W>) {
    let (listener, address) = harness.listen();
    let accept = harness.push(Op::Accept { listener });
    harness.turn();
    let _peers: Vec<_> = (0..5).map(|_| harness.world.dial(address)).collect();
    let mut sockets: Vec<_> =
        (0..5).map(|_| harness.until(|harness| harness.take_accepted(accept))).collect();
    sockets.sort_unstable();
    sockets.dedup();
    assert_eq!(sockets.len(), 5, "each is a socket of its own");
    harness.push_as(accept, Op::CancelReceive { socket: listener });
    assert_eq!(harness.until(|harness| harness.take(accept, accept_end)), None);
    assert_eq!(harness.count(accept), 0);
}

fn a_connection_made_while_no_accept_is_armed_waits<W: World>(mut harness: Harness<W>) {
    let (listener, address) = harness.listen();
    let mut peer = harness.world.dial(address);
    peer.write(b"early");
    harness.turn();
    let accept = harness.push(Op::Accept { listener });
    let socket = harness.until(|harness| harness.take_accepted(accept));
    let receive = harness.push(Op::Receive { socket });
    assert_eq!(harness.receive(receive, 5), b"early");
}

fn fragmented_data_arrives_in_order<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let receive = harness.push(Op::Receive { socket });
    let sent = pattern(100_000);
    let mut rest = sent.as_slice();
    let mut size = 1;
    while !rest.is_empty() {
        let (chunk, after) = rest.split_at(size.min(rest.len()));
        harness.write_all(&mut peer, chunk);
        harness.turn();
        rest = after;
        size = (size * 3) % 20_011;
    }
    let received = receive_all(&mut harness, socket, receive, sent.len());
    assert!(received == sent, "the bytes differ");
}

/// Receives `count` bytes, arming again when the buffers were used up.
fn receive_all<W: World>(
    harness: &mut Harness<W>,
    socket: Socket,
    first: Token,
    count: usize,
) -> Vec<u8> {
    receive_while_writing(harness, socket, first, count, || {})
}

/// As `receive_all`, with a peer that writes before each turn.
fn receive_while_writing<W: World>(
    harness: &mut Harness<W>,
    socket: Socket,
    first: Token,
    count: usize,
    mut write: impl FnMut(),
) -> Vec<u8> {
    let mut receive = first;
    let mut received = Vec::new();
    loop {
        let ended = harness.until(|harness| {
            write();
            let ended = harness.log.iter().any(|(of, seen)| *of == receive && is_end(seen));
            let enough = received.len() + harness.bytes(receive).len() >= count;
            (ended || enough).then_some(ended)
        });
        received.extend(harness.bytes(receive));
        if received.len() >= count {
            return received;
        }
        assert!(ended);
        let reason = harness.end_of(receive);
        assert!(matches!(reason, EndReason::NoBuffers | EndReason::Rearm), "{reason:?}");
        receive = harness.push(Op::Receive { socket });
    }
}

fn is_end(seen: &Seen) -> bool {
    matches!(seen, Seen::Ended(_))
}

fn bytes_of_two_connections_do_not_mix<W: World>(mut harness: Harness<W>) {
    let (mut one, one_socket) = harness.connection();
    let (mut two, two_socket) = harness.connection();
    let one_receive = harness.push(Op::Receive { socket: one_socket });
    let two_receive = harness.push(Op::Receive { socket: two_socket });
    for _ in 0..50 {
        harness.write_all(&mut one, b"one ");
        harness.write_all(&mut two, b"two ");
        harness.turn();
    }
    assert_eq!(receive_all(&mut harness, one_socket, one_receive, 200), b"one ".repeat(50));
    assert_eq!(receive_all(&mut harness, two_socket, two_receive, 200), b"two ".repeat(50));
}

fn a_receive_that_is_armed_late_gets_what_came_before<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    harness.write_all(&mut peer, b"before");
    peer.finish();
    harness.turn();
    let receive = harness.push(Op::Receive { socket });
    assert_eq!(harness.end_of(receive), EndReason::Eof);
    assert_eq!(harness.bytes(receive), b"before");
}

fn try_send_completes_in_the_next_turn<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    for _ in 0..20 {
        let send = harness.push(Op::Send { socket, batch: own(b"hello"), mode: SendMode::Try });
        harness.turn_for(Duration::ZERO);
        let (batch, bytes, error) = harness.take_sent(send).expect("it is over");
        assert_eq!((batch.remaining(), error), (5, None));
        assert!(bytes <= 5);
        let mut output = Vec::new();
        harness.until(|_| {
            peer.read(&mut output);
            (output.len() >= bytes).then_some(())
        });
        assert_eq!(output, &b"hello"[..bytes]);
    }
}

fn try_send_is_short_when_the_peer_stalls<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    read_nothing(&mut peer);
    let taken = harness.fill(socket);
    let mut output = Vec::new();
    harness.until(|_| {
        peer.read(&mut output);
        (output.len() >= taken).then_some(())
    });
    assert_eq!(output.len(), taken, "the count matches the bytes sent");
    let output = harness.send_all(socket, own(b"again"), SendMode::Try, &mut peer);
    assert_eq!(output, b"again");
}

fn another_ring_sends_directly_and_never_waits<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let mut other = harness.world.sibling();
    harness.push(Op::Receive { socket });
    read_nothing(&mut peer);
    let chunk = pattern(50_000);
    let mut sent = Vec::new();
    loop {
        let (bytes, error) = other.send_direct(socket, &own(&chunk));
        assert_eq!(error, None);
        sent.extend_from_slice(&chunk[..bytes]);
        if bytes == 0 && !sent.is_empty() {
            break;
        }
    }
    let mut output = Vec::new();
    harness.until(|_| {
        peer.read(&mut output);
        (output.len() >= sent.len()).then_some(())
    });
    assert!(output == sent, "the counts match the bytes sent");
    harness.push(Op::Shutdown { socket, how: Direction::Both });
    harness.turn();
    assert_eq!(other.send_direct(socket, &own(b"late")), (0, Some(Errno::BROKEN_PIPE)));
}

/// Switches the peer to explicit reads.
fn read_nothing<P: Peer>(peer: &mut P) {
    let mut output = Vec::new();
    peer.read(&mut output);
    assert_eq!(output, b"");
}

fn waiting_send_resumes_when_the_peer_reads<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    read_nothing(&mut peer);
    let taken = harness.fill(socket);
    let sent = pattern(300_000);
    let send = harness.push(Op::Send { socket, batch: own(&sent), mode: SendMode::Wait });
    for _ in 0..5 {
        harness.turn();
    }
    assert_eq!(harness.count(send), 0, "it waits");
    let mut output = Vec::new();
    let (_, bytes, error) = harness.until(|harness| {
        peer.read(&mut output);
        harness.take_sent(send)
    });
    assert_eq!(error, None);
    assert!(bytes > 0);
    harness.until(|_| {
        peer.read(&mut output);
        (output.len() >= taken + bytes).then_some(())
    });
    assert!(output[taken..] == sent[..bytes], "the bytes differ");
}

fn waiting_send_does_not_block_receives<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    read_nothing(&mut peer);
    harness.fill(socket);
    let receive = harness.push(Op::Receive { socket });
    let send = harness.push(Op::Send { socket, batch: own(b"later"), mode: SendMode::Wait });
    harness.write_all(&mut peer, b"PING");
    assert_eq!(harness.receive(receive, 4), b"PING");
    let mut output = Vec::new();
    let (_, bytes, error) = harness.until(|harness| {
        peer.read(&mut output);
        harness.take_sent(send)
    });
    assert!(bytes > 0 && error.is_none());
}

fn one_shot_receive_completes_once<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let sent = pattern(300_000);
    harness.write_all(&mut peer, &sent);
    let mut output = Vec::new();
    let mut chunks = 0;
    while output.len() < sent.len() {
        let receive = harness.push(Op::ReceiveOnce { socket, max: 5000 });
        let reason = harness.end_of(receive);
        assert!(matches!(reason, EndReason::Rearm | EndReason::NoBuffers), "{reason:?}");
        assert!(harness.count(receive) <= 2, "one chunk, then EOF");
        chunks += harness.count(receive) - 1;
        let chunk = harness.bytes(receive);
        assert!(chunk.len() <= 5000, "{} bytes", chunk.len());
        output.extend(chunk);
    }
    assert!(output == sent && chunks > 1, "{chunks} chunks");
    let receive = harness.push(Op::ReceiveOnce { socket, max: 5000 });
    harness.push_as(receive, Op::CancelReceive { socket });
    assert_eq!(harness.end_of(receive), EndReason::Cancelled);
}

fn an_end_of_file_comes_after_all_bytes<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let receive = harness.push(Op::Receive { socket });
    let sent = pattern(10_000);
    harness.write_all(&mut peer, &sent);
    peer.close();
    assert_eq!(harness.end_of(receive), EndReason::Eof);
    assert_eq!(harness.bytes(receive), sent);
    harness.push_close(socket);
    harness.turn();
}

fn a_peer_that_has_finished_can_still_be_sent_to<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let receive = harness.push(Op::Receive { socket });
    peer.finish();
    assert_eq!(harness.end_of(receive), EndReason::Eof);
    let output = harness.send_all(socket, own(b"goodbye"), SendMode::Try, &mut peer);
    assert_eq!(output, b"goodbye");
}

fn a_reset_ends_the_receive_with_its_error<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let receive = harness.push(Op::Receive { socket });
    harness.write_all(&mut peer, b"some");
    assert_eq!(harness.receive(receive, 4), b"some");
    peer.reset();
    assert_eq!(harness.end_of(receive), EndReason::Error(Errno::RESET));
    harness.push_close(socket);
    harness.turn();
}

fn buffered_data_precedes_a_reset<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    harness.write_all(&mut peer, b"last words");
    peer.reset();
    for _ in 0..5 {
        harness.turn();
    }
    let receive = harness.push(Op::Receive { socket });
    assert_eq!(harness.end_of(receive), EndReason::Error(Errno::RESET));
    assert_eq!(harness.bytes(receive), b"last words");
}

fn reset_is_reported_once<W: World>(mut harness: Harness<W>) {
    let (peer, socket) = harness.connection();
    peer.reset();
    let error = harness.until(|harness| {
        let send = harness.push(Op::Send { socket, batch: own(b"hello?"), mode: SendMode::Try });
        harness.sent(send).2
    });
    assert_eq!(error, Errno::RESET);
    let send = harness.push(Op::Send { socket, batch: own(b"hello?"), mode: SendMode::Try });
    assert_eq!(harness.sent(send).2, Some(Errno::BROKEN_PIPE));
    let receive = harness.push(Op::Receive { socket });
    assert_eq!(harness.end_of(receive), EndReason::Eof);
}

fn buffered_data_survives_shutdown<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    harness.write_all(&mut peer, b"read me");
    for _ in 0..5 {
        harness.turn();
    }
    harness.push(Op::Shutdown { socket, how: Direction::Both });
    let receive = harness.push(Op::Receive { socket });
    assert_eq!(harness.end_of(receive), EndReason::Eof);
    assert_eq!(harness.bytes(receive), b"read me");
}

fn closing_with_unread_bytes_resets_the_peer<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    harness.write_all(&mut peer, b"nobody reads this");
    for _ in 0..5 {
        harness.turn();
    }
    harness.push_close(socket);
    let reading = harness
        .until(|_| Some(peer.read(&mut Vec::new())).filter(|reading| *reading != Reading::Open));
    assert_eq!(reading, Reading::Broken);
}

fn a_send_to_a_peer_that_is_gone_fails<W: World>(mut harness: Harness<W>) {
    let (peer, socket) = harness.connection();
    peer.close();
    let error = harness.until(|harness| {
        let send = harness.push(Op::Send { socket, batch: own(b"hello?"), mode: SendMode::Try });
        harness.sent(send).2
    });
    assert!([Errno::RESET, Errno::BROKEN_PIPE].contains(&error), "{error:?}");
    let send = harness.push(Op::Send { socket, batch: own(b"hello?"), mode: SendMode::Wait });
    assert_eq!(harness.sent(send).2, Some(Errno::BROKEN_PIPE));
}

fn a_cancelled_receive_loses_no_byte_and_can_be_armed_again<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let sent = pattern(20_000);
    let mut received = Vec::new();
    for chunk in sent.chunks(1000) {
        let receive = harness.push(Op::Receive { socket });
        harness.turn();
        harness.write_all(&mut peer, chunk);
        harness.push_as(receive, Op::CancelReceive { socket });
        assert_eq!(harness.end_of(receive), EndReason::Cancelled);
        received.extend(harness.bytes(receive));
    }
    let receive = harness.push(Op::Receive { socket });
    received.extend(harness.receive(receive, sent.len() - received.len()));
    assert!(received == sent, "the bytes differ");
    let output = harness.send_all(socket, own(b"still here"), SendMode::Try, &mut peer);
    assert_eq!(output, b"still here");
}

fn cancelling_a_receive_that_has_ended_does_nothing<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let first = harness.push(Op::Receive { socket });
    harness.turn();
    harness.push_as(first, Op::CancelReceive { socket });
    assert_eq!(harness.end_of(first), EndReason::Cancelled);
    let second = harness.push(Op::Receive { socket });
    harness.push_as(first, Op::CancelReceive { socket });
    harness.turn();
    harness.write_all(&mut peer, b"heard");
    assert_eq!(harness.receive(second, 5), b"heard");
    assert_eq!(harness.count(first), 1, "an operation ends once");
}

fn shutting_down_for_writing_lets_the_peer_read_everything<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let receive = harness.push(Op::Receive { socket });
    let sent = pattern(30_000);
    let send = harness.push(Op::Send { socket, batch: own(&sent), mode: SendMode::Wait });
    let (_, taken, error) = harness.sent(send);
    assert_eq!(error, None);
    harness.push(Op::Shutdown { socket, how: Direction::Write });
    let mut output = Vec::new();
    harness.until(|_| (peer.read(&mut output) == Reading::Eof).then_some(()));
    assert!(output == sent[..taken], "the bytes differ");
    harness.write_all(&mut peer, b"answer");
    assert_eq!(harness.receive(receive, 6), b"answer");
    peer.close();
    assert_eq!(harness.end_of(receive), EndReason::Eof);
}

fn shutting_down_both_ways_ends_a_receive_and_a_waiting_send<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    read_nothing(&mut peer);
    harness.fill(socket);
    let receive = harness.push(Op::Receive { socket });
    let send = harness.push(Op::Send { socket, batch: own(b"never"), mode: SendMode::Wait });
    harness.turn();
    assert_eq!((harness.count(receive), harness.count(send)), (0, 0));
    harness.push(Op::Shutdown { socket, how: Direction::Both });
    assert_eq!(harness.end_of(receive), EndReason::Eof);
    let (batch, bytes, error) = harness.sent(send);
    assert_eq!((batch.remaining(), bytes, error), (5, 0, Some(Errno::BROKEN_PIPE)));
    harness.push_close(socket);
    harness.turn();
}

fn a_receive_without_buffers_ends_and_loses_no_byte<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let receive = harness.push(Op::Receive { socket });
    harness.turn();
    harness.holding = true;
    let sent = pattern(W::BUFFERS * 100_000);
    let mut rest = sent.as_slice();
    let reason = harness.until(|harness| {
        rest = &rest[peer.write(rest)..];
        harness.take_end(receive)
    });
    assert_eq!(reason, EndReason::NoBuffers);
    assert!(harness.held.len() <= W::BUFFERS, "{} buffers", harness.held.len());
    let mut received = harness.held.iter().flat_map(|buffer| buffer.to_vec()).collect::<Vec<_>>();
    assert!(sent.starts_with(&received), "what is held has not changed");
    harness.held.clear();
    harness.holding = false;
    harness.log.clear();
    let receive = harness.push(Op::Receive { socket });
    let left = &sent[received.len()..];
    received.extend(receive_while_writing(&mut harness, socket, receive, left.len(), || {
        rest = &rest[peer.write(rest)..];
    }));
    assert!(received == sent, "the bytes differ");
}

fn the_doorbell_ends_a_wait<W: World>(mut harness: Harness<W>) {
    let bell = harness.world.ring().doorbell();
    for _ in 0..100 {
        let before = harness.world.ring().now();
        harness.world.ring_bell(bell.clone());
        harness.turn_for(Duration::from_secs(60));
        let waited = harness.world.ring().now().since(before);
        assert!(waited < Duration::from_secs(30), "slept {waited:?}");
    }
}

fn early_wakeup_is_not_lost<W: World>(mut harness: Harness<W>) {
    harness.turn_for(Duration::ZERO);
    harness.world.ring().doorbell().ring();
    let before = harness.world.ring().now();
    harness.turn_for(Duration::from_secs(60));
    let waited = harness.world.ring().now().since(before);
    assert!(waited < Duration::from_secs(30), "slept {waited:?}");
}

fn a_dial_reaches_a_listener<W: World>(mut harness: Harness<W>) {
    let (listener, address) = harness.listen();
    let accept = harness.push(Op::Accept { listener });
    let dial = harness.push(Op::Connect { address });
    let near = harness.until(|harness| {
        harness.take(dial, |seen| match seen {
            Seen::Connected(socket) => Some(*socket),
            _ => None,
        })
    });
    let far = harness.until(|harness| harness.take_accepted(accept));
    assert_ne!(near, far);
    let receive = harness.push(Op::Receive { socket: far });
    let mut batch = own(b"from the dialler");
    while batch.remaining() > 0 {
        let send = harness.push(Op::Send { socket: near, batch, mode: SendMode::Wait });
        let (back, bytes, error) = harness.sent(send);
        assert_eq!(error, None);
        batch = back;
        batch.advance(bytes);
    }
    assert_eq!(harness.receive(receive, 16), b"from the dialler");
    harness.push_close(near);
    assert_eq!(harness.end_of(receive), EndReason::Eof);
}

fn dial_to_a_closed_port_is_refused<W: World>(mut harness: Harness<W>) {
    let address = harness.world.closed_port();
    let dial = harness.push(Op::Connect { address });
    let error = harness.until(|harness| {
        harness.take(dial, |seen| match seen {
            Seen::ConnectFailed(error) => Some(*error),
            _ => None,
        })
    });
    assert_eq!(error, Errno::REFUSED);
    assert_eq!(harness.count(dial), 0);
}

fn cancelled_dial_completes<W: World>(mut harness: Harness<W>) {
    let address = harness.world.black_hole();
    let before = harness.world.ring().now();
    let dial = harness.push(Op::Connect { address });
    harness.turn_for(Duration::ZERO);
    assert_eq!(harness.count(dial), 0);
    // Cancelling a completed or unknown connect is harmless.
    harness.push(Op::CancelConnect);
    for _ in 0..2 {
        harness.push_as(dial, Op::CancelConnect);
    }
    let error = harness.until(|harness| {
        harness.take(dial, |seen| match seen {
            Seen::ConnectFailed(error) => Some(*error),
            _ => None,
        })
    });
    assert_eq!(error, Errno::CANCELLED);
    let waited = harness.world.ring().now().since(before);
    assert!(waited < Duration::from_secs(30), "it went on for {waited:?}");
    assert_eq!(harness.count(dial), 0);
}

fn closed_socket_has_no_completions<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let receive = harness.push(Op::Receive { socket });
    harness.turn();
    harness.close(socket, Some(receive));
    let output = harness.count(receive);
    peer.write(b"too late");
    for _ in 0..5 {
        harness.turn();
    }
    assert_eq!(harness.count(receive), output);
    let mut nothing = Vec::new();
    harness.until(|_| (peer.read(&mut nothing) != Reading::Open).then_some(()));
    assert_eq!(nothing, b"");
}

fn a_detached_socket_moves_to_another_ring_and_leaves_nothing_behind<W: World>(
    mut harness: Harness<W>,
) {
    let (listener, address) = harness.listen();
    let accept = harness.push(Op::Accept { listener });
    let mut other = harness.world.sibling();
    // The second connection usually gets the descriptor that the other ring has closed.
    for _ in 0..3 {
        let mut peer = harness.world.dial(address);
        let socket = harness.until(|harness| harness.take_accepted(accept));
        let receive = harness.push(Op::ReceiveOnce { socket, max: 1 });
        harness.write_all(&mut peer, b"ab");
        assert_eq!(harness.receive(receive, 1), b"a");
        harness.end_of(receive);
        harness.detach(socket);

        std::mem::swap(harness.world.ring(), &mut other);
        let receive = harness.push(Op::Receive { socket });
        harness.write_all(&mut peer, b"c");
        assert_eq!(harness.receive(receive, 2), b"bc");
        harness.close(socket, Some(receive));
        peer.close();
        std::mem::swap(harness.world.ring(), &mut other);
    }
}

fn a_batch_of_many_segments_arrives_byte_for_byte<W: World>(mut harness: Harness<W>) {
    for mode in [SendMode::Try, SendMode::Wait, SendMode::ZeroCopy] {
        let (mut peer, socket) = harness.connection();
        let (batch, expected) = mixed_batch();
        assert!(batch.segments() > 1000 && batch.remaining() > 1 << 20);
        let output = harness.send_all(socket, batch, mode, &mut peer);
        assert!(output == expected, "the bytes differ, {mode:?}");
        harness.close(socket, None);
    }
}

/// A batch of segments of every kind and of all sizes, and what is in it.
fn mixed_batch() -> (Batch, Vec<u8>) {
    static FIXED: &[u8] = b"MSG a.subject 1 5\r\n";
    let block = Arc::new(ringmesh_ring::Block::Heap(pattern(1 << 20)));
    let mut segments = vec![
        Segment::Shared { block: Arc::clone(&block), start: 0, end: 1 << 20 },
        Segment::Static(b""),
    ];
    for number in 0..400_u32 {
        let start = number * 997;
        segments.push(Segment::Static(FIXED));
        segments.push(Segment::Own(pattern(number as usize)));
        segments.push(Segment::Shared { block: Arc::clone(&block), start, end: start + number });
    }
    let bytes = segments.iter().flat_map(|segment| segment.as_slice().to_vec()).collect();
    (Batch::new(segments), bytes)
}

fn zero_copy_send_reports_fallback<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    let sent = pattern(300_000);
    let mut at = 0;
    let mut output = Vec::new();
    while at < sent.len() {
        let batch = own(&sent[at..]);
        let send = harness.push(Op::Send { socket, batch, mode: SendMode::ZeroCopy });
        let (batch, bytes, zero_copy) = harness.until(|harness| {
            peer.read(&mut output);
            harness.take(send, |seen| match seen {
                Seen::Sent { batch, bytes, error: None, zero_copy } => {
                    Some((batch.slices().collect::<Vec<_>>().concat(), *bytes, *zero_copy))
                }
                _ => None,
            })
        });
        assert!(bytes > 0 && batch == sent[at..], "the batch comes back as it was");
        let copied = matches!(zero_copy, ZeroCopy::Unsupported | ZeroCopy::Unavailable)
            || harness.until(|harness| {
                peer.read(&mut output);
                harness.take(send, |seen| match seen {
                    Seen::Released { copied } => Some(*copied),
                    _ => None,
                })
            });
        assert_eq!(harness.count(send), 0, "an operation ends once");
        assert!(harness.world.copies().is_none_or(|copies| copies == copied));
        at += bytes;
    }
    harness.until(|_| {
        peer.read(&mut output);
        (output.len() >= sent.len()).then_some(())
    });
    assert!(output == sent, "the bytes differ");
}

fn blocked_zero_copy_send_resumes<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    read_nothing(&mut peer);
    let taken = harness.fill(socket);
    let sent = pattern(300_000);
    let send = harness.push(Op::Send { socket, batch: own(&sent), mode: SendMode::ZeroCopy });
    for _ in 0..5 {
        harness.turn();
    }
    assert_eq!(harness.count(send), 0, "it waits");
    let mut output = Vec::new();
    let (_, bytes, error) = harness.until(|harness| {
        peer.read(&mut output);
        harness.take_sent(send)
    });
    assert!(bytes > 0 && error.is_none());
    harness.until(|_| {
        peer.read(&mut output);
        (output.len() >= taken + bytes).then_some(())
    });
    assert!(output[taken..] == sent[..bytes], "the bytes differ");
}

fn blocked_zero_copy_send_fails_on_shutdown<W: World>(mut harness: Harness<W>) {
    let (mut peer, socket) = harness.connection();
    read_nothing(&mut peer);
    harness.fill(socket);
    let send = harness.push(Op::Send { socket, batch: own(b"never"), mode: SendMode::ZeroCopy });
    harness.turn();
    assert_eq!(harness.count(send), 0);
    harness.push(Op::Shutdown { socket, how: Direction::Both });
    let (batch, bytes, error) = harness.sent(send);
    assert_eq!((batch.remaining(), bytes, error), (5, 0, Some(Errno::BROKEN_PIPE)));
    harness.push_close(socket);
    harness.turn();
}

fn an_empty_batch_is_sent_at_once<W: World>(mut harness: Harness<W>) {
    let (_peer, socket) = harness.connection();
    for mode in [SendMode::Try, SendMode::Wait] {
        let send = harness.push(Op::Send { socket, batch: Batch::default(), mode });
        let (_, bytes, error) = harness.sent(send);
        assert_eq!((bytes, error), (0, None), "{mode:?}");
    }
}

fn tokens_come_back_unchanged<W: World>(mut harness: Harness<W>) {
    let extreme = |index| Token::new(index, 0x00ff_ffff);
    let (listener, address) = harness.listen();
    let accept = extreme(u32::MAX);
    let dial = extreme(0);
    harness.push_as(accept, Op::Accept { listener });
    harness.push_as(dial, Op::Connect { address });
    let socket = harness.until(|harness| harness.take_accepted(accept));
    harness.until(|harness| (harness.count(dial) == 1).then_some(()));
    let receive = extreme(u32::MAX - 1);
    let send = Token::new(u32::MAX, 0x0080_0001);
    harness.push_as(receive, Op::Receive { socket });
    harness.push_as(send, Op::Send { socket, batch: own(b"x"), mode: SendMode::Wait });
    assert_eq!(harness.sent(send).1, 1);
    harness.push_as(receive, Op::CancelReceive { socket });
    assert_eq!(harness.end_of(receive), EndReason::Cancelled);
    assert_eq!(harness.count(Token::new(0, 0)), 0);
}

fn the_clock_does_not_go_backwards<W: World>(mut harness: Harness<W>) {
    let mut last = harness.world.ring().now();
    for _ in 0..50 {
        harness.turn_for(Duration::from_micros(100));
        harness.world.pass();
        let now = harness.world.ring().now();
        assert!(now >= last);
        assert!(harness.world.ring().clock() >= now);
        last = now;
    }
}
