//! Redelivery against a model that knows nothing of restarts, checkpoints or compaction.

use std::collections::{BTreeMap, BTreeSet};

use ringmesh_ring::sim::Rng;

use super::*;

/// Time advances in ticks, and every wait ends between two of them.
const TICK: u64 = 100 * SECOND;
const MAX_DELIVER: u32 = 4;
const EXHAUSTED: &str = "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.";

/// The nanoseconds of a wait that has ended after this many ticks.
const fn wait(ticks: u64) -> u64 {
    ticks * TICK - TICK / 2
}

#[derive(Clone, Copy)]
enum Redelivery {
    /// After the back-off that started at this tick.
    Backoff(u64),
    /// At this tick.
    Nak(u64),
}

#[derive(Default)]
struct Model {
    now: u64,
    published: u64,
    delivered: u64,
    /// In ticks.
    backoff: [u64; 2],
    is_paused: bool,
    pending: BTreeMap<u64, (u32, Redelivery)>,
    exhausted: BTreeSet<u64>,
}

impl Model {
    fn is_due(&self, seq: u64) -> bool {
        match self.pending[&seq] {
            (count, Redelivery::Backoff(since)) => {
                since + self.backoff[usize::from(count > 1)] <= self.now
            }
            (_, Redelivery::Nak(at)) => at <= self.now,
        }
    }

    fn due(&self) -> Vec<u64> {
        self.pending.keys().copied().filter(|seq| self.is_due(*seq)).collect()
    }

    fn expire(&mut self) {
        for seq in self.due() {
            let (count, _) = self.pending[&seq];
            if count == MAX_DELIVER {
                self.pending.remove(&seq);
                self.exhausted.insert(seq);
            }
        }
    }

    fn pull(&mut self, batch: usize) -> Vec<(u64, u32)> {
        let available = self.due().into_iter().chain(self.delivered + 1..=self.published);
        let seqs: Vec<u64> = available.take(if self.is_paused { 0 } else { batch }).collect();
        let deliver = |seq| {
            let count = self.pending.get(&seq).map_or(1, |(count, _)| count + 1);
            self.pending.insert(seq, (count, Redelivery::Backoff(self.now)));
            self.delivered = self.delivered.max(seq);
            (seq, count)
        };
        seqs.into_iter().map(deliver).collect()
    }
}

fn configure(server: &mut Server, model: &mut Model, rng: &mut Rng) {
    model.backoff = [1 + rng.below_u64(2), 1 + rng.below_u64(4)];
    server.consumer("C", &json!({"backoff": model.backoff.map(wait), "max_deliver": MAX_DELIVER}));
}

fn acknowledge(server: &mut Server, model: &mut Model, rng: &mut Rng) {
    let Some(seq) = model.pending.keys().copied().nth(rng.below(model.pending.len() + 1)) else {
        return;
    };
    let (count, _) = model.pending[&seq];
    let ticks = 1 + rng.below_u64(6);
    let (body, next) = match rng.below(8) {
        0 => ("+ACK".to_owned(), None),
        1 => ("+TERM".to_owned(), None),
        2 if count < MAX_DELIVER => ("-NAK".to_owned(), Some(Redelivery::Nak(model.now))),
        3 | 4 => ("+WPI".to_owned(), Some(Redelivery::Backoff(model.now))),
        _ => {
            let body = format!("-NAK {{\"delay\":{}}}", wait(ticks));
            (body, Some(Redelivery::Nak(model.now + ticks)))
        }
    };
    server.ack("C", seq, &body);
    match next {
        Some(next) => model.pending.insert(seq, (count, next)),
        None => model.pending.remove(&seq),
    };
}

fn run(seed: u64) {
    let mut rng = Rng::new(seed).fork("redelivery");
    let (mut server, mut model) = (Server::new(&json!({})), Model::default());
    configure(&mut server, &mut model, &mut rng);
    let mut announced = Vec::new();
    for step in 0..150 {
        match rng.below(20) {
            0..3 => {
                server.publish(["s.a"]);
                model.published += 1;
            }
            3..9 => {
                let batch = 1 + rng.below(8);
                assert_eq!(server.pull("C", batch), model.pull(batch), "step {step}");
            }
            9..13 => acknowledge(&mut server, &mut model, &mut rng),
            13..16 => {
                server.advance(TICK);
                model.now += 1;
            }
            16 => configure(&mut server, &mut model, &mut rng),
            17 => {
                model.is_paused = rng.happens(3_000);
                let pause = json!({"pause_until": "2199-01-01T00:00:00Z"});
                server.call(
                    "CONSUMER.PAUSE.S.C",
                    if model.is_paused { &pause } else { &Value::Null },
                );
            }
            _ => server = server.restart(),
        }
        server.advance(SECOND / 100);
        model.expire();
        let seq = |message: &Sent| {
            serde_json::from_str::<Value>(&message.body).unwrap()["stream_seq"].as_u64()
        };
        announced.extend(server.take_sent(EXHAUSTED).iter().filter_map(seq));
        announced.sort_unstable();
        assert!(announced.iter().eq(&model.exhausted), "step {step}: {announced:?}");
        let info = server.call("CONSUMER.INFO.S.C", &Value::Null);
        let floor = model.pending.keys().next().map_or(model.delivered, |seq| seq - 1);
        assert_eq!(info["num_ack_pending"], model.pending.len(), "step {step}");
        assert_eq!(info["num_pending"], model.published - model.delivered, "step {step}");
        let found = info["ack_floor"]["stream_seq"].as_u64().unwrap();
        assert!(found == floor || (found < floor && !model.exhausted.is_empty()), "step {step}");
    }
}

#[test]
fn one_seed() {
    run_seeds(0..1, run);
}

#[test]
#[ignore = "slow"]
fn redeliveries_follow_the_model_across_restarts() {
    run_seeds(0..8, run);
}

#[test]
fn a_deleted_message_in_the_start_list_does_not_rewind_recovery() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a", "s.b", "s.c", "s.c"]);
    server.consumer("C", &json!({"deliver_policy": "last_per_subject", "filter_subject": "s.*"}));
    server.call("STREAM.MSG.DELETE.S", &json!({"seq": 1}));
    assert_eq!(server.pull("C", 1), [(2, 1)]);
    assert_eq!(server.restart().pull("C", 9), [(4, 1)]);
}

#[test]
fn a_backup_keeps_the_deadline_of_a_nak() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a"]);
    server.consumer("C", &json!({"ack_wait": SECOND}));
    server.pull("C", 1);
    server.ack("C", 1, "-NAK 1h");
    let clocks = server.process.jetstream.core.clocks();
    let stream = &mut server.process.jetstream.streams[0];
    let consumer = &mut stream.consumers[0];
    let deadline = consumer.state.next_deadline();
    let backup = consumer.state.backup_progress(clocks);
    consumer.state.discard(&stream.log.messages);
    consumer.state.restore_backup(backup, clocks);
    assert_eq!(consumer.state.next_deadline(), deadline);
}
