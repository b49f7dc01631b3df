//! Arbitrary client input: the server survives, sends only documented responses regardless of
//! fragmentation, and leaks nothing.
//!
//! Each seed is one input, and `SEEDS=from..to` selects them. A failure prints its seed.

#![allow(clippy::print_stderr, reason = "a failure names its seed")]

mod generate;
mod model;
mod output;

use std::time::Duration;

use ringmesh_ring::sim::{Faults, SimOptions, seeds};
use ringmesh_test_support::OnPanic;

use crate::process;
use crate::server::{Config, Server};
use model::{Prediction, predict};
use output::Output;

/// How many streams one server sees, one after the other.
const STREAMS_PER_SERVER: u64 = 250;

/// Small enough for generated payloads to exceed it.
const MAX_PAYLOAD: u32 = 12_000;

#[test]
fn the_first_seeds() {
    play(0, STREAMS_PER_SERVER, &mut Tally::default());
}

#[test]
#[ignore = "slow"]
fn responses_match_the_model_for_any_input_fragmentation() {
    let seeds = seeds(0..10_000);
    let (first, count) = (seeds.start, seeds.end - seeds.start);
    let mut tally = Tally::default();
    for from in (first..first + count).step_by(usize::try_from(STREAMS_PER_SERVER).unwrap()) {
        let to = (first + count).min(from + STREAMS_PER_SERVER);
        play(from, to, &mut tally);
    }
    eprintln!("{tally:?}");
    if count >= 10_000 {
        assert!(tally.closed > count / 10 && tally.stayed > count / 10, "{tally:?}");
        assert!(tally.messages > count / 10 && tally.errors > count / 50, "{tally:?}");
    }
}

/// Counts by outcome, to detect a vacuous run.
#[derive(Debug, Default)]
struct Tally {
    stayed: u64,
    closed: u64,
    errors: u64,
    messages: u64,
}

/// Sends each stream unfragmented to one server and fragmented to another.
fn play(from: u64, to: u64, tally: &mut Tally) {
    let start = |faults| {
        let world = SimOptions { seed: from, faults, ..SimOptions::default() };
        Server::start(&Config { shards: 2, world, max_payload: MAX_PAYLOAD, ..Config::default() })
    };
    let mut smooth = start(Faults::NONE);
    let mut rough = start(Faults::lossless(from));
    for number in from..to {
        let _hint = replay_hint(number);
        let mut rng = fastrand::Rng::with_seed(number);
        let stream = generate::stream(&mut rng);
        let whole = send(&mut smooth, &[&stream]);
        let cut = send(&mut rough, &generate::cut(&mut rng, &stream));
        let shown = stream.escape_ascii();
        assert_eq!(whole.shown(), cut.shown(), "whole and cut: {shown}");
        assert_eq!(whole.end.is_some(), cut.end.is_some(), "whole and cut: {shown}");
        check(&whole, &predict(&stream, MAX_PAYLOAD), &shown.to_string());
        tally.stayed += u64::from(whole.end.is_none());
        tally.closed += u64::from(whole.end.is_some());
        tally.errors += u64::from(whole.errors() > 0);
        tally.messages += u64::from(whole.messages() > 0);
    }
    let _hint = replay_hint(to - 1);
    for mut server in [smooth, rough] {
        check_no_leaks(&mut server);
        server.end();
    }
}

/// Sends a stream on a new connection and reads until the server is idle.
fn send(server: &mut Server, chunks: &[&[u8]]) -> Output {
    /// Longer than the transfer of a large, heavily fragmented message.
    const QUIET: Duration = Duration::from_secs(1);
    let peer = server.sim.world().dial(server.address);
    server.run_until("INFO", || peer.received().ends_with(b"\r\n"));
    for chunk in chunks {
        if peer.ended().is_some() {
            break;
        }
        peer.send(chunk);
        for _ in 0..4 {
            server.step();
        }
    }
    server.run_for(QUIET);
    let end = peer.ended();
    let received = Output::parse(&peer.take(), end);
    peer.close();
    server.run_for(QUIET);
    received
}

#[track_caller]
fn check(received: &Output, foreseen: &Prediction, stream: &str) {
    assert_eq!(received.end.is_some(), foreseen.closes, "closed: {stream}");
    assert_eq!(received.pongs(), foreseen.pongs, "responses to PING: {stream}");
    assert_eq!(received.last_error(foreseen.error), foreseen.error, "final error: {stream}");
}

/// Checks that no connection or client state remains.
#[track_caller]
fn check_no_leaks(server: &mut Server) {
    for report in server.reports() {
        process::check_is_empty(&report);
        assert_eq!(report.sublist.subscriptions, 0, "filters are left");
    }
    for shard in process::shards(&mut server.sim) {
        assert_eq!(shard.ring_mut().buffers_held(), 0, "receive buffers are held");
    }
}

/// Prints the replay command if the test fails.
fn replay_hint(number: u64) -> OnPanic<impl Fn() -> String> {
    OnPanic(move || format!("SEEDS={number} cargo test --test sim input:: -- --include-ignored"))
}
