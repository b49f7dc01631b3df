//! Random requests and crashes, checked against an independent model of messages and consumer
//! state.
//!
//! After a crash, the messages must be those of the model after some request, no older than the
//! last one that got a response. A consumer must never get a message whose acknowledgement it
//! confirmed, never lower a delivery count that preceded a response, and in the end get every other
//! message.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmesh_ring::sim::{DiskFaults, Faults, Rng, SimOptions, SimWorld};
use serde_json::json;

use super::process::Process;
use super::{SECOND, run_seeds};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Messages {
    last_seq: u64,
    /// Payloads, which begin with the subject.
    stored: BTreeMap<u64, String>,
}

struct Model {
    max_msgs: usize,
    max_per_subject: usize,
    /// The state after each request of this process, by its number plus one.
    history: Vec<Messages>,
    /// The history up to this index was confirmed by a response.
    confirmed: usize,
    /// The sequences of acknowledgements by request number, and those that were sent or confirmed.
    acks: BTreeMap<usize, u64>,
    acks_sent: BTreeSet<u64>,
    acks_confirmed: BTreeSet<u64>,
    /// Deliveries of this process: the requests before it, the sequence and the count.
    deliveries: Vec<(usize, u64, u32)>,
    /// Delivery counts that are known to be durable.
    counts: BTreeMap<u64, u32>,
}

const ACK_WAIT: u64 = 100 * SECOND;

impl Model {
    fn publish(&self, state: &mut Messages, payload: String) {
        let subject = payload[..3].to_owned();
        state.last_seq += 1;
        state.stored.insert(state.last_seq, payload);
        let same: Vec<u64> = state.matching(&subject).collect();
        if same.len() > self.max_per_subject {
            state.stored.remove(&same[0]);
        }
        if state.stored.len() > self.max_msgs {
            state.stored.pop_first();
        }
    }

    /// Sends a random request, and applies it to the model.
    fn request(&mut self, process: &mut Process, rng: &mut Rng) {
        let mut state = self.history.last().unwrap().clone();
        let subject = format!("s.{}", rng.below(8));
        let seq = state.last_seq.saturating_sub(rng.below_u64(30));
        let delivered = self.deliveries.iter().rev().nth(rng.below(6)).copied();
        match (rng.below(100), delivered) {
            (0, _) => {
                process.send("$JS.API.STREAM.PURGE.S", "");
                state.stored.clear();
            }
            (1..3, _) => {
                process.send("$JS.API.STREAM.PURGE.S", &json!({"filter": subject}).to_string());
                state.stored.retain(|_, payload| !payload.starts_with(&subject));
            }
            (3..9, _) => {
                let body = json!({"seq": seq, "no_erase": rng.below(8) > 0});
                process.send("$JS.API.STREAM.MSG.DELETE.S", &body.to_string());
                state.stored.remove(&seq);
            }
            (9..20, _) => process.send("$JS.API.CONSUMER.MSG.NEXT.S.C", "4"),
            (20..40, Some((_, seq, count))) => {
                let kind = ["+ACK", "+ACK", "+TERM", "-NAK", "+WPI"][rng.below(5)];
                process.send(&format!("$JS.ACK.S.C.{count}.{seq}.1.1.0"), kind);
                if matches!(kind, "+ACK" | "+TERM") {
                    self.acks.insert(process.last_request(), seq);
                    self.acks_sent.insert(seq);
                }
            }
            _ => {
                let padding = if rng.below(20) == 0 { 5000 } else { rng.below(200) };
                let payload = format!("{subject} {} {}", rng.below(1 << 30), "x".repeat(padding));
                process.send(&subject, &payload);
                self.publish(&mut state, payload);
            }
        }
        self.history.push(state);
        self.observe(process);
    }

    /// Checks deliveries, and notes what responses confirm.
    fn observe(&mut self, process: &mut Process) {
        for sent in process.bus.sent.drain(..) {
            if let Some((seq, count)) = sent.delivery() {
                let stored =
                    self.history.iter().position(|messages| messages.stored.contains_key(&seq));
                let stored = stored.unwrap_or_else(|| panic!("message {seq} was never stored"));
                assert_eq!(sent.body.trim_end_matches("\r\n"), self.history[stored].stored[&seq]);
                assert!(!self.acks_confirmed.contains(&seq), "message {seq} was acknowledged");
                assert!(count > self.counts.get(&seq).copied().unwrap_or(0), "message {seq}");
                self.confirmed = self.confirmed.max(stored);
                self.deliveries.push((self.history.len() - 1, seq, count));
            } else if let Some(number) = sent.subject.strip_prefix("in.answer.") {
                let number: usize = number.parse().unwrap();
                self.confirmed = self.confirmed.max(number + 1);
                self.acks_confirmed.extend(self.acks.get(&number));
                let before = self.deliveries.iter().filter(|(requests, ..)| *requests <= number);
                self.counts.extend(before.map(|(_, seq, count)| (*seq, *count)));
            }
        }
    }

    /// Checks the state after a crash, and continues from it.
    fn recover(&mut self, process: &Process) {
        let stored = process.seqs(0).into_iter().map(|seq| (seq, process.payload(0, seq)));
        let last_seq = process.jetstream.streams[0].messages.last_seq();
        let found = Messages { last_seq, stored: stored.collect() };
        let expected = &self.history[self.confirmed];
        let summary = |messages: &Messages| {
            (messages.last_seq, Vec::from_iter(messages.stored.keys().copied()))
        };
        let is_known = self.history[self.confirmed..].contains(&found);
        assert!(is_known, "{:?} is not {:?} or later", summary(&found), summary(expected));
        (self.history, self.confirmed) = (vec![found], 0);
        self.acks.clear();
        self.deliveries.clear();
    }

    /// Checks that every message that was not acknowledged is still delivered.
    fn drain(&mut self, process: &mut Process, sim: &SimWorld) {
        sim.advance(Duration::from_nanos(ACK_WAIT));
        process.write_all(sim);
        process.write_all(sim);
        process.send("$JS.API.CONSUMER.MSG.NEXT.S.C", "100000");
        process.write_all(sim);
        self.observe(process);
        let delivered: BTreeSet<u64> = self.deliveries.iter().map(|(_, seq, _)| *seq).collect();
        for seq in self.history[0].stored.keys().filter(|seq| !self.acks_sent.contains(seq)) {
            assert!(delivered.contains(seq), "message {seq} is not delivered");
        }
    }
}

impl Messages {
    fn matching(&self, subject: &str) -> impl Iterator<Item = u64> {
        self.stored
            .iter()
            .filter(move |(_, message)| message.starts_with(subject))
            .map(|(seq, _)| *seq)
    }
}

fn create(sim: &SimWorld, rng: &mut Rng) -> Model {
    let (max_msgs, max_per_subject) = ([20, 10_000][rng.below(2)], [1, 5, 10_000][rng.below(3)]);
    let compression = ["none", "s2"][rng.below(2)];
    let stream = json!({"name": "S", "subjects": ["s.*"], "compression": compression, "max_msgs": max_msgs, "max_msgs_per_subject": max_per_subject});
    let filter = ["", "s.*"][rng.below(2)];
    let config = json!({"durable_name": "C", "ack_policy": "explicit", "ack_wait": ACK_WAIT, "filter_subject": filter});
    let mut process = Process::start_tiny(sim);
    process.send("$JS.API.STREAM.CREATE.S", &stream.to_string());
    process.send(
        "$JS.API.CONSUMER.CREATE.S.C",
        &json!({"stream_name": "S", "config": config}).to_string(),
    );
    process.write_all(sim);
    process.ring.power_off();
    Model {
        max_msgs,
        max_per_subject,
        history: vec![Messages::default()],
        confirmed: 0,
        acks: BTreeMap::new(),
        acks_sent: BTreeSet::new(),
        acks_confirmed: BTreeSet::new(),
        deliveries: Vec::new(),
        counts: BTreeMap::new(),
    }
}

fn run(seed: u64) {
    let mut rng = Rng::new(seed).fork("streams");
    let latency_max = Duration::from_micros(rng.below_u64(3000));
    let faults = Faults { disk: DiskFaults { latency_max, ..DiskFaults::NONE }, ..Faults::NONE };
    let sim = SimWorld::with(SimOptions { seed, faults, ..SimOptions::default() });
    let mut model = create(&sim, &mut rng);
    for crashes_left in (0..5).rev() {
        let mut process = Process::start_tiny(&sim);
        process.write_all(&sim);
        model.recover(&process);
        if crashes_left == 0 {
            return model.drain(&mut process, &sim);
        }
        for _ in 0..rng.below(120) {
            (0..rng.below(4)).for_each(|_| model.request(&mut process, &mut rng));
            process.end_turn();
            model.observe(&mut process);
            sim.advance(Duration::from_micros(rng.below_u64(20_000)));
        }
        if rng.happens(5_000) { process.ring.kill() } else { process.ring.power_off() }
    }
}

#[test]
fn one_seed() {
    run(0);
}

#[test]
#[ignore = "slow"]
fn confirmed_messages_and_acknowledgements_survive_any_crash() {
    run_seeds(0..40, run);
}
