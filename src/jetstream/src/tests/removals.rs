//! Every kind of removal keeps to the memory budget, in a stream with an id in each subject.

use std::sync::Arc;

use ringmesh_auth::account::{Accounts, GLOBAL};
use ringmesh_storage::{Health, Options};

use super::*;

const COUNT: usize = 1500;
/// The changes to about 250 subjects.
const BUDGET: u64 = 64 << 10;

fn start(sim: SimWorld) -> Server {
    let mut accounts = Accounts::default();
    accounts.add(GLOBAL, true);
    let options =
        |seed| Options { subject_overlay_bytes: BUDGET, ..Options::new("store".into(), seed) };
    Server { process: Process::start_for(&sim, options, &Arc::new(accounts)), sim }
}

fn restart(Server { sim, process }: Server) -> Server {
    process.ring.power_off();
    start(sim)
}

/// A stream with `COUNT` subjects of `copies` messages each, all covered by a checkpoint.
fn loaded(config: &Value, consumers: &[(&str, Value)], copies: usize) -> Server {
    let mut server = start(SimWorld::with(SimOptions::default()));
    server.configure("CREATE", config);
    consumers.iter().for_each(|(name, config)| drop(server.consumer(name, config)));
    for first in (0..COUNT * copies).step_by(100) {
        server.publish((first..first + 100).map(|number| format!("s.a.{:032}", number % COUNT)));
    }
    server.advance(SECOND);
    server.process.store.request_checkpoint();
    server.run();
    server
}

/// Runs until at most `left` messages are left. The removal must leave room for publishers.
fn remove_within_budget(server: &mut Server, left: usize, case: &str) {
    for _ in 0..20_000 {
        let bytes = server.process.store.stats().overlay_bytes;
        assert!(bytes < BUDGET * 3 / 4, "{case}: the overlays take {bytes} bytes");
        if server.process.jetstream.streams[0].messages.len() <= left as u64 {
            return;
        }
        server.sim.advance(Duration::from_millis(1));
        server.turn();
    }
    panic!("{case}: the removal never ends");
}

#[test]
fn purges_keep_to_the_budget() {
    for (request, left) in [
        (json!({"keep": 10}), 10),
        (json!({"seq": COUNT}), 1),
        (json!({"filter": "s.a.*"}), 0),
        (json!({"filter": "s.*.*", "keep": 10}), 10),
    ] {
        let mut server = loaded(&json!({}), &[], 1);
        let purge = server.request("STREAM.PURGE.S", &request);
        remove_within_budget(&mut server, left, &request.to_string());
        server.run_until_idle();
        assert_eq!(server.response(purge).unwrap()["purged"], COUNT - left);
    }
}

#[test]
fn lowered_limits_keep_to_the_budget() {
    for (config, copies, left) in [
        (json!({"max_msgs": 10}), 1, 10),
        (json!({"max_bytes": 1}), 1, 0),
        (json!({"max_msgs_per_subject": 1}), 2, COUNT),
        (json!({"max_age": SECOND / 2}), 1, 0),
    ] {
        let mut server = loaded(&json!({}), &[], copies);
        server.request("STREAM.UPDATE.S", &Server::stream_config(&config));
        remove_within_budget(&mut server, left, &config.to_string());
        server.run_until_idle();
        assert_eq!(server.seqs().len(), left);
    }
}

#[test]
fn interest_retention_keeps_to_the_budget() {
    let interest = json!({"retention": "interest"});
    let consumers = [("A", json!({})), ("B", json!({"filter_subject": "s.b"}))];
    let mut server = loaded(&interest, &consumers, 1);
    server.request("CONSUMER.DELETE.S.A", &Value::Null);
    remove_within_budget(&mut server, 0, "a deleted consumer");

    for (policy, first) in [("explicit", 1), ("all", COUNT as u64)] {
        let config = json!({"ack_policy": policy, "max_ack_pending": -1});
        let mut server = loaded(&interest, &[("A", config)], 1);
        assert_eq!(server.pull("A", COUNT).len(), COUNT);
        (first..=COUNT as u64).for_each(|seq| server.ack("A", seq, ""));
        remove_within_budget(&mut server, 0, policy);
    }
}

#[test]
fn pipelined_deletions_keep_to_the_budget() {
    let mut server = loaded(&json!({}), &[], 1);
    for seq in 1..=600 {
        server.request("STREAM.MSG.DELETE.S", &json!({"seq": seq, "no_erase": true}));
    }
    remove_within_budget(&mut server, COUNT - 600, "deletions");
}

#[test]
fn what_a_restart_finds_undone_keeps_to_the_budget() {
    let mut server = loaded(&json!({}), &[], 1);
    server.request("STREAM.PURGE.S", &json!({"keep": 10}));
    remove_within_budget(&mut server, COUNT - 300, "before the crash");
    server.process.sync(&server.sim);
    remove_within_budget(&mut restart(server), 10, "a purge");

    let server = loaded(&json!({"max_age": 100 * SECOND}), &[], 1);
    server.sim.advance(Duration::from_secs(100));
    remove_within_budget(&mut restart(server), 0, "expiry");
}

#[test]
fn a_purge_finishes_on_a_full_disk() {
    // With no free space, only the reserve is left.
    for free_bytes in [800 << 10, 0] {
        let server = loaded(&json!({}), &[], 1);
        server.process.ring.disk().set_free_space(Some(free_bytes));
        let mut server = restart(server);
        server.run_until_idle();
        assert_eq!(server.process.store.health(), Health::Full);
        let purge = server.request("STREAM.PURGE.S", &json!({"keep": 10}));
        remove_within_budget(&mut server, 10, &format!("{free_bytes} free bytes"));
        server.run_until_idle();
        assert_eq!(server.response(purge).unwrap()["purged"], COUNT - 10);
    }
}

#[test]
fn a_purge_gets_more_memory_while_checkpoints_have_no_room() {
    let mut server = loaded(&json!({}), &[], 1);
    // An only replica would be stopped in the end, and started again to serve reads.
    server.process.jetstream.streams[0].messages.set_replicated(true);
    server.request("STREAM.PURGE.S", &json!({"filter": "s.a.*", "keep": 10}));
    for _ in 0..3000 {
        // Another program takes whatever the store frees.
        server.process.ring.disk().set_free_space(Some(0));
        server.sim.advance(Duration::from_millis(1));
        server.turn();
    }
    let bytes = server.process.store.stats().overlay_bytes;
    assert!((2 * BUDGET..3 * BUDGET).contains(&bytes), "{bytes}");
    server.process.ring.disk().set_free_space(None);
    server.advance(SECOND);
    assert_eq!(server.seqs().len(), 10);
}
