//! Ordering by key.

use std::collections::{BTreeMap, BTreeSet};

use ringmesh_ring::sim::Rng;
use serde_json::{Value, json};

use super::{SECOND, Server, run_seeds};
use crate::backup::archive::ConsumerState;

const HOUR: u64 = 3600 * SECOND;

fn ordered_by(key: &str) -> Value {
    json!({"metadata": {"ringmesh.order_by": key}, "ack_wait": HOUR})
}

impl Server {
    /// The sequences that a pull from the consumer `C` receives.
    pub(super) fn pull_seqs(&mut self) -> Vec<u64> {
        self.pull("C", 100).into_iter().map(|(seq, _)| seq).collect()
    }

    pub(super) fn info(&mut self) -> Value {
        self.call("CONSUMER.INFO.S.C", &Value::Null)
    }
}

/// A consumer with `prefix:2` that queues every message, as the server does not.
#[derive(Default)]
struct Model {
    /// The key of each message that is neither acknowledged nor removed.
    open: BTreeMap<u64, usize>,
    /// The delivery counts of those that were delivered.
    unacked: BTreeMap<u64, u32>,
    naked: BTreeSet<u64>,
    published: u64,
    floor: u64,
}

const MAX_ACK_PENDING: usize = 4;

impl Model {
    fn deliver(&mut self) -> Option<(u64, u32)> {
        let is_free = |key: &usize| self.unacked.keys().all(|seq| self.open[seq] != *key);
        let new = self.open.iter().find(|(_, key)| is_free(key)).map(|(seq, _)| *seq);
        let new = if self.unacked.len() < MAX_ACK_PENDING { new } else { None };
        let seq = self.naked.pop_first().or(new)?;
        let count = self.unacked.entry(seq).or_default();
        *count += 1;
        Some((seq, *count))
    }

    fn close(&mut self, seq: u64) {
        self.open.remove(&seq);
        self.unacked.remove(&seq);
        self.naked.remove(&seq);
    }
}

fn run(seed: u64) {
    let mut rng = Rng::new(seed).fork("keys");
    let retention = ["limits", "workqueue", "interest"][rng.below(3)];
    let mut server = Server::new(&json!({ "retention": retention }));
    let mut config = ordered_by("prefix:2");
    config["max_ack_pending"] = json!(MAX_ACK_PENDING);
    server.consumer("C", &config);
    let mut model = Model::default();
    for step in 0..300 {
        let any = |rng: &mut Rng, seqs: Vec<u64>| seqs.get(rng.below(seqs.len().max(1))).copied();
        let unacked = any(&mut rng, model.unacked.keys().copied().collect());
        match rng.below(100) {
            0..25 => {
                let key = rng.below(6).min(rng.below(6));
                let subject = format!("s.{key}{}", ["", ".x", ".y.z"][rng.below(3)]);
                for _ in 0..=rng.below(3) {
                    server.publish([&subject]);
                    model.published += 1;
                    model.open.insert(model.published, key);
                }
            }
            25..55 => {
                let batch = 1 + rng.below(4);
                let expected: Vec<_> = (0..batch).map_while(|_| model.deliver()).collect();
                assert_eq!(server.pull("C", batch), expected, "step {step}");
            }
            55..85 => {
                let Some(seq) = unacked else { continue };
                server.ack("C", seq, ["+ACK", "+TERM"][rng.below(2)]);
                model.close(seq);
            }
            85..90 => {
                let Some(seq) = unacked else { continue };
                server.ack("C", seq, "-NAK");
                model.naked.insert(seq);
            }
            90..95 => {
                let Some(seq) = any(&mut rng, model.open.keys().copied().collect()) else {
                    continue;
                };
                server.call("STREAM.MSG.DELETE.S", &json!({"seq": seq, "no_erase": true}));
                model.close(seq);
            }
            95 => {
                let below = 1 + rng.below_u64(model.published + 1);
                server.call("STREAM.PURGE.S", &json!({ "seq": below }));
                (0..below).for_each(|seq| model.close(seq));
            }
            96 => {
                // An update writes a checkpoint.
                config["description"] = json!(step.to_string());
                server.consumer("C", &config);
            }
            _ => server = server.restart(),
        }
        server.run_until_idle();
        let info = server.info();
        assert_eq!(info["num_ack_pending"], model.unacked.len(), "step {step}");
        assert_eq!(info["num_pending"], model.open.len() - model.unacked.len(), "step {step}");
        let floor = info["ack_floor"]["stream_seq"].as_u64().unwrap();
        let first_open = model.open.keys().next().map_or(model.published + 1, |seq| *seq);
        assert!((model.floor..first_open).contains(&floor), "step {step}: {info}");
        model.floor = floor;
        if retention != "limits" {
            assert!(server.seqs().iter().eq(model.open.keys()), "step {step}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn deliveries_follow_the_model_across_removals_and_restarts() {
    run_seeds(0..10, run);
}

#[test]
fn a_successor_waits_until_the_release_of_its_key_has_committed() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a", "s.a"]);
    server.consumer("C", &ordered_by("subject"));
    assert_eq!(server.pull_seqs(), [1]);
    server.request("CONSUMER.MSG.NEXT.S.C", &json!({"batch": 1}));
    server.process.is_cut_off = true;
    server.ack("C", 1, "+ACK");
    server.run();
    assert_eq!(server.take_deliveries("in.pull."), []);

    let mut server = Server::replicated();
    server.publish(["s.a", "s.a"]);
    let mut config = ordered_by("subject");
    config["deliver_subject"] = json!("in.push");
    server.consumer("C", &config);
    server.run();
    assert_eq!(server.take_deliveries("in.push"), [(1, 1)]);
    server.process.is_cut_off = true;
    server.ack("C", 1, "+ACK");
    server.run();
    assert_eq!(server.take_deliveries("in.push"), []);
    server.process.is_cut_off = false;
    server.run();
    assert_eq!(server.take_deliveries("in.push"), [(2, 1)]);
}

#[test]
#[ignore = "slow"]
fn a_hot_key_costs_bounded_turns_and_constant_state() {
    let mut server = Server::new(&json!({}));
    server.publish(std::iter::repeat_n("s.hot", 50_000).chain(["s.cold"]));
    server.consumer("C", &ordered_by("subject"));
    let before = server.process.logged_bytes;
    server.request("CONSUMER.MSG.NEXT.S.C", &json!({"batch": 2}));
    let turns = server.run_until_idle();
    assert_eq!(server.take_deliveries("in.pull."), [(1, 1), (50_001, 1)]);
    assert!(turns.iter().all(|visits| *visits < 25_000), "{turns:?}");
    assert!(server.process.logged_bytes - before < 500);
    server.ack("C", 1, "+ACK");
    server.run_until_idle();
    let mut server = server.restart();
    assert_eq!(server.pull_seqs(), [2]);
    assert_eq!(server.info()["num_pending"], 49_998);
}

#[test]
fn pulls_do_not_wait_for_keys_once_they_hold_a_message() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a", "s.a"]);
    server.consumer("C", &ordered_by("subject"));
    let mut statuses = |request: Value| {
        server.request("CONSUMER.MSG.NEXT.S.C", &request);
        server.run_until_idle();
        let sent = server.take_sent("in.pull.").into_iter();
        sent.filter(|sent| sent.delivery().is_none()).map(|sent| sent.body).collect::<String>()
    };
    let status = statuses(json!({"batch": 10}));
    assert!(status.contains("408 Request Timeout\r\nNats-Pending-Messages: 9"), "{status}");
    assert!(statuses(json!({"no_wait": true})).contains("404"));
    assert_eq!(statuses(json!({"batch": 10})), "");
}

#[test]
fn an_ack_of_a_skipped_message_is_ignored() {
    let mut server = Server::new(&json!({"retention": "workqueue"}));
    server.publish(["s.a", "s.a", "s.b"]);
    server.consumer("C", &ordered_by("subject"));
    assert_eq!(server.pull_seqs(), [1, 3]);
    for (seq, is_confirmed) in [(2, false), (3, true), (3, true)] {
        server.ack("C", seq, "+ACK");
        server.run_until_idle();
        assert_eq!(server.response(server.process.last_request()).is_some(), is_confirmed);
    }
    assert_eq!(server.seqs(), [1, 2]);
}

#[test]
fn an_interest_stream_keeps_what_waits_for_its_key() {
    let mut server = Server::new(&json!({"retention": "interest"}));
    server.consumer("C", &ordered_by("subject"));
    server.consumer("OTHER", &json!({"ack_policy": "none"}));
    server.publish(["s.a", "s.a", "s.b"]);
    assert_eq!(server.pull_seqs(), [1, 3]);
    assert_eq!(server.pull("OTHER", 3).len(), 3);
    server.call("CONSUMER.DELETE.S.OTHER", &Value::Null);
    assert_eq!(server.seqs(), [1, 2, 3]);
}

#[test]
fn a_filter_update_changes_the_backlogs_and_a_reset_ends_them() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.1.a", "s.1.a", "s.1.b", "s.1.a", "s.2.a"]);
    let mut config = ordered_by("prefix:2");
    config["filter_subject"] = json!("s.*.a");
    server.consumer("C", &config);
    assert_eq!(server.pull_seqs(), [1, 5]);
    config["filter_subject"] = json!("s.*.b");
    assert_eq!(server.consumer("C", &config)["num_pending"], 1);
    server.ack("C", 1, "+ACK");
    assert_eq!(server.pull_seqs(), [3]);
    config["filter_subject"] = json!("s.>");
    server.consumer("C", &config);
    assert_eq!(server.call("CONSUMER.RESET.S.C", &json!({"seq": 2}))["num_pending"], 4);
    assert_eq!(server.pull_seqs(), [2, 5]);
}

#[test]
fn subjects_with_wildcard_tokens_are_keys_of_their_own() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.*", "s.*", "s.a", "s.>", "s.a", "s.>", "s.*"]);
    server.consumer("C", &ordered_by("subject"));
    assert_eq!(server.pull_seqs(), [1, 3, 4]);
    for (acked, next) in [(1, 2), (2, 7), (4, 6), (3, 5)] {
        server.ack("C", acked, "+ACK");
        assert_eq!(server.pull_seqs(), [next]);
    }
}

#[test]
fn a_backup_repeats_nothing_and_keeps_the_order() {
    for subjects in [&["s.a", "s.b"][..], &["s.a", "s.b", "s.a"], &["s.a", "s.a", "s.b", "s.a"]] {
        let mut server = Server::new(&json!({}));
        server.publish(subjects);
        server.consumer("C", &ordered_by("subject"));
        let finished = server.pull_seqs()[1];
        server.ack("C", finished, "+ACK");
        server.restore_own_backup();
        server.publish(["s.a"]);
        let mut held = 1;
        for seq in (2..=subjects.len() as u64 + 1).filter(|seq| *seq != finished) {
            assert!(server.pull_seqs().is_empty(), "{subjects:?}");
            server.ack("C", held, "+ACK");
            assert_eq!(server.pull_seqs(), [seq], "{subjects:?}");
            held = seq;
        }
    }
}

#[test]
fn a_backup_with_a_backlog_ends_at_the_ack_floor_for_nats_server() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a", "s.a", "s.b"]);
    server.consumer("C", &ordered_by("subject"));
    assert_eq!(server.pull_seqs(), [1, 3]);
    let jetstream = &server.process.jetstream;
    let progress = jetstream.streams[0].consumers[0].state.backup_progress(jetstream.core.clocks());
    let state = ConsumerState::from(progress);
    assert_eq!((state.delivered.stream_seq, state.pending.len()), (0, 0));
}

impl Server {
    /// Replaces the state of the first consumer with what a backup holds of it.
    pub(super) fn restore_own_backup(&mut self) {
        let jetstream = &mut self.process.jetstream;
        let (stream, core) = (&mut jetstream.streams[0], &mut jetstream.core);
        let consumer = &mut stream.consumers[0];
        let state = ConsumerState::from(consumer.state.backup_progress(core.clocks()));
        consumer.reset(core, &stream.log.messages, 0);
        consumer.state.restore_backup(state.into_exact().into(), core.clocks());
        consumer.log_state(core);
        consumer.wake(core, 0);
        stream.runner().reconcile(core, 0);
        self.run_until_idle();
    }
}
