//! Crash consistency on a simulated disk: acknowledged changes survive, and nothing is invented.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::account::{Accounts, GLOBAL};
use ringmesh_ring::sim::{DiskFaults, Faults, Rng, SimOptions, SimWorld};

use super::process::Process;

#[test]
fn recovered_streams_attach_to_an_account_that_is_added_later() {
    let sim = SimWorld::with(SimOptions { seed: 1, ..SimOptions::default() });
    let mut process = Process::start(&sim);
    process.send("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#);
    process.send("S", "x");
    process.write_all(&sim);
    process.ring.power_off();
    let mut process = Process::start_for(
        &sim,
        |seed| ringmesh_storage::Options::new("store".into(), seed),
        &Arc::default(),
    );
    let mut accounts = Accounts::default();
    accounts.add(GLOBAL, true);
    process.jetstream.set_accounts(&Arc::new(accounts), &mut process.bus);
    process.send("S", "y");
    process.write_all(&sim);
    assert_eq!([process.payload(0, 1), process.payload(0, 2)], ["x", "y"]);
}

#[test]
#[ignore = "slow"]
fn uncommitted_messages_are_never_delivered() {
    let mut delivered = 0;
    for seed in ringmesh_ring::sim::seeds(0..40) {
        let mut rng = Rng::new(seed).fork("deliveries");
        let disk = DiskFaults { latency_max: Duration::from_millis(1), ..DiskFaults::NONE };
        let faults = Faults { disk, ..Faults::NONE };
        let sim = SimWorld::with(SimOptions { seed, faults, ..SimOptions::default() });
        let mut process = Process::start(&sim);
        process.send("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#);
        let config = r#"{"stream_name":"S","config":{"name":"C","deliver_subject":"in.push"}}"#;
        process.send("$JS.API.CONSUMER.CREATE.S.C", config);
        for _ in 0..rng.below(100) {
            process.send("S", "x");
            process.end_turn();
            sim.advance(Duration::from_micros(rng.below_u64(300)));
        }
        if rng.happens(5_000) {
            process.ring.kill()
        } else {
            process.ring.power_off()
        }
        let seen = process.bus.delivered;
        let process = Process::start(&sim);
        let last = process
            .jetstream
            .streams
            .iter()
            .next()
            .map_or(0, |(_, stream)| stream.messages.last_seq());
        assert!(seen <= last, "seed {seed}: message {seen} was delivered, {last} are there");
        delivered += seen;
    }
    assert!(delivered > 0);
}

#[test]
fn a_consumer_without_acks_resumes_after_a_restart() {
    let sim = SimWorld::with(SimOptions { seed: 1, ..SimOptions::default() });
    let mut process = Process::start(&sim);
    process.send("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#);
    let config = r#"{"stream_name":"S","config":{"durable_name":"C","ack_policy":"none","deliver_subject":"in.push"}}"#;
    process.send("$JS.API.CONSUMER.DURABLE.CREATE.S.C", config);
    (0..100).for_each(|_| process.send("S", "x"));
    process.sync(&sim);
    let before = process.logged_bytes;
    process.write_all(&sim);
    assert_eq!(process.bus.delivered, 100);
    assert!(process.logged_bytes - before < 50, "one record for all that a turn delivers");
    process.write_all(&sim);
    process.ring.kill();
    let mut process = Process::start(&sim);
    process.send("S", "y");
    process.write_all(&sim);
    process.end_turn();
    let consumer = process.jetstream.streams[0].consumers.iter().next().unwrap();
    assert_eq!(
        (consumer.state.delivered.consumer_seq, consumer.state.delivered.stream_seq),
        (101, 101)
    );
}

#[test]
fn an_expired_pull_request_receives_nothing() {
    let sim = SimWorld::with(SimOptions { seed: 1, ..SimOptions::default() });
    let mut process = Process::start(&sim);
    process.send("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#);
    let config = r#"{"stream_name":"S","config":{"durable_name":"C","ack_policy":"explicit"}}"#;
    process.send("$JS.API.CONSUMER.DURABLE.CREATE.S.C", config);
    process.write_all(&sim);
    let send_request = |process: &mut Process| {
        process.send("$JS.API.CONSUMER.MSG.NEXT.S.C", r#"{"expires":2000000}"#);
    };
    send_request(&mut process);
    sim.advance(Duration::from_micros(1900));
    process.end_turn();
    // It becomes durable only after the request has expired.
    process.send("S", "x");
    sim.advance(Duration::from_micros(101));
    process.end_turn();
    process.write_all(&sim);
    process.end_turn();
    assert_eq!(process.bus.delivered, 0);
    send_request(&mut process);
    process.end_turn();
    assert_eq!(process.bus.delivered, 1);
}

/// The batch is larger than a normal block, so a crash could tear it.
#[test]
#[ignore = "slow"]
fn batches_are_atomic_across_crashes() {
    let mut found = BTreeMap::new();
    for seed in ringmesh_ring::sim::seeds(0..40) {
        let mut rng = Rng::new(seed).fork("batches");
        let latency_max = Duration::from_micros(500);
        let disk = DiskFaults { latency_max, ..DiskFaults::NONE };
        let faults = Faults { disk, ..Faults::NONE };
        let sim = SimWorld::with(SimOptions { seed, faults, ..SimOptions::default() });
        let mut process = Process::start(&sim);
        process.send("$JS.API.STREAM.CREATE.S", r#"{"name":"S","allow_atomic":true}"#);
        process.write_all(&sim);
        for seq in 1..=4 {
            let end = if seq == 4 { "Nats-Batch-Commit: 1\r\n" } else { "" };
            let headers =
                format!("NATS/1.0\r\nNats-Batch-Id: x\r\nNats-Batch-Sequence: {seq}\r\n{end}\r\n");
            process.send_with(b"S", &headers, &"x".repeat(700_000));
        }
        for _ in 0..rng.below(60) {
            process.end_turn();
            sim.advance(Duration::from_micros(rng.below_u64(500)));
        }
        if rng.happens(5_000) {
            process.ring.kill()
        } else {
            process.ring.power_off()
        }
        // Later messages must not complete a torn batch.
        let mut last = None;
        for _ in 0..3 {
            let mut process = Process::start(&sim);
            let Some((_, stream)) = process.jetstream.streams.iter().next() else { break };
            let before = stream.messages.last_seq();
            assert!(last.is_none_or(|last| last == before), "seed {seed}: {last:?} {before}");
            *found.entry(before).or_insert(0) += 1;
            process.send("S", "more");
            process.write_all(&sim);
            last = Some(before + 1);
            process.ring.power_off();
        }
    }
    let seqs: Vec<u64> = found.into_keys().collect();
    assert!(seqs.iter().all(|seq| *seq != 3), "{seqs:?}");
    assert!(
        ringmesh_ring::sim::seeds(0..40).count() < 40 || seqs == [0, 1, 2, 4, 5, 6],
        "both happen: {seqs:?}"
    );
}
