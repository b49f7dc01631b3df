//! Crash consistency on a simulated disk: acknowledged changes survive, and nothing is invented.
//!
//! The state is recorded after every turn. Recovery must yield one of those states, no older than
//! the last response. Consumer progress is excluded, because it is persisted lazily;
//! `jetstream::tests::redelivery` checks it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ring::sim::{DiskFaults, Faults, Rng, SimOptions, SimRing, SimWorld};
use ring::{Completion, Outcome, Ring, Token};

use crate::auth::account::{Accounts, GLOBAL};
use crate::base::ids::{AccountId, SubscriptionId};
use crate::base::report::Step;
use crate::jetstream::bus::MessageBus;
use crate::jetstream::stream::bodies::{BodyRead, LoadedMessage};
use crate::jetstream::{
    ConsumerLimits, Delivered, JetStream, JetStreamOptions, PublishOutcome, Recovery,
};
use crate::routing::router::{InterestKey, Message};
use crate::storage::{Algorithm, Encryption, JournalOptions, recover};

/// A message bus that records subscriptions and responses.
#[derive(Default)]
pub(crate) struct TestBus {
    /// Everything that was published.
    pub(crate) sent: Vec<Sent>,
    /// Subjects with a subscriber, besides `in.>`, and those that are new.
    interest: BTreeSet<String>,
    new_interest: Vec<String>,
    generation: u64,
    subscriptions: Vec<Option<(Box<[u8]>, u32)>>,
    responses: Vec<usize>,
    /// The highest sequence that a client was sent.
    delivered: u64,
    /// Requests to a domain that is absent.
    undeliverable: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Sent {
    pub(crate) subject: String,
    reply: String,
    pub(crate) body: String,
}

impl Sent {
    /// The stream sequence and delivery count, if it is a delivery.
    pub(crate) fn delivery(&self) -> Option<(u64, u32)> {
        let mut tokens = self.reply.strip_prefix("$JS.ACK.")?.split('.').skip(2);
        let count = tokens.next()?.parse().ok()?;
        Some((tokens.next()?.parse().ok()?, count))
    }
}

impl TestBus {
    pub(crate) fn add_interest(&mut self, subject: &str) {
        self.interest.insert(subject.to_owned());
        self.new_interest.push(subject.to_owned());
        self.generation += 1;
    }

    pub(crate) fn remove_interest(&mut self, subject: &str) {
        self.interest.remove(subject);
        self.generation += 1;
    }
}

impl MessageBus for TestBus {
    fn subscribe(&mut self, want: InterestKey<'_>, id: u32) -> SubscriptionId {
        self.subscriptions.push(Some((want.subject.into(), id)));
        SubscriptionId::at(self.subscriptions.len() - 1)
    }

    fn unsubscribe(&mut self, id: SubscriptionId) {
        self.subscriptions[id.index()] = None;
    }

    fn has_interest(&mut self, _: AccountId, subject: &[u8], _: Option<&[u8]>) -> bool {
        subject.starts_with(b"in.") || subject.starts_with(b"$JS.EVENT.ADVISORY.CONSUMER.MAX_")
    }

    fn has_literal_interest(&self, _: AccountId, subject: &[u8], _: Option<&[u8]>) -> bool {
        subject.starts_with(b"in.") || self.interest.contains(&*String::from_utf8_lossy(subject))
    }

    fn take_new_interest(&mut self, visit: &mut dyn FnMut(AccountId, &[u8])) {
        self.new_interest.drain(..).for_each(|it| visit(AccountId::GLOBAL, it.as_bytes()));
    }

    fn generation(&self, _: AccountId) -> u64 {
        self.generation
    }

    fn publish(&mut self, message: &Message<'_>) -> PublishOutcome {
        let subject = std::str::from_utf8(message.subject).unwrap();
        if subject.starts_with("$JS.absent.") {
            self.undeliverable += 1;
            return PublishOutcome::NoInterest;
        }
        if let Some(number) = subject.strip_prefix("in.answer.") {
            self.responses.push(number.parse().unwrap());
        }
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let reply = message.reply.map(|reply| text(reply)).unwrap_or_default();
        let sent = Sent { subject: subject.to_owned(), reply, body: text(message.body) };
        self.delivered = self.delivered.max(sent.delivery().map_or(0, |(seq, _)| seq));
        self.sent.push(sent);
        PublishOutcome::Queued
    }

    fn record_trace_event(&mut self, _: u32, _: Option<Step>) {}
}

pub(crate) struct Process {
    pub(crate) ring: SimRing,
    pub(crate) jetstream: JetStream,
    pub(crate) bus: TestBus,
    /// For each request the turn in which it changed something; none if it did not.
    changes: Vec<Option<usize>>,
    ops: Vec<(Token, ring::Op)>,
    done: Vec<Completion>,
}

impl Process {
    pub(crate) fn start(sim: &SimWorld) -> Self {
        Self::start_with(sim, 64 << 10)
    }

    pub(crate) fn start_with(sim: &SimWorld, segment_bytes: u64) -> Self {
        let mut accounts = Accounts::default();
        accounts.add(GLOBAL, true);
        Self::start_for(sim, segment_bytes, &Arc::new(accounts))
    }

    fn start_for(sim: &SimWorld, segment_bytes: u64, accounts: &Arc<Accounts>) -> Self {
        let mut ring = sim.ring_at([10, 0, 0, 1].into());
        let options = JetStreamOptions {
            inbox_limits: crate::jetstream::InboxLimits::default(),
            max_memory: 1 << 30,
            max_storage: 1 << 30,
            store_dir: PathBuf::new(),
            domain: String::new(),
            requires_domain_prefix: false,
            consumer_limits: ConsumerLimits::default(),
            is_replicated: false,
            server_name: String::new(),
            encryption: None,
        };
        let seed = ring.random_seed();
        let mut recovery = Recovery::new(Arc::new(options), Arc::clone(accounts), seed, ring.now());
        let mut options = JournalOptions::new(PathBuf::from("journal"), seed);
        options.segment_bytes = segment_bytes;
        // Vary the cipher, so that restarts exercise re-encryption.
        let algorithm = [Algorithm::ChaCha20Poly1305, Algorithm::Aes256Gcm]
            [usize::from(seed.is_multiple_of(2))];
        options.encryption = Some(Encryption { algorithm, key: "key".into(), previous: None });
        let (journal, found) = recover(&ring.disk(), &options, &mut recovery).expect("a journal");
        assert_eq!(found.lost, []);
        let mut process = Self {
            ring,
            jetstream: recovery.finish(journal),
            bus: TestBus::default(),
            changes: Vec::new(),
            ops: Vec::new(),
            done: Vec::new(),
        };
        process.jetstream.set_accounts(accounts, &mut process.bus);
        process.jetstream.serve(true, &mut process.bus);
        process
    }

    /// Runs until everything is durable.
    pub(crate) fn write_all(&mut self, sim: &SimWorld) {
        while !self.jetstream.is_durable() {
            self.end_turn();
            sim.advance(Duration::from_micros(100));
        }
    }

    /// Makes everything durable without running a turn.
    pub(crate) fn sync(&mut self, sim: &SimWorld) {
        while !self.jetstream.is_durable() {
            self.use_disk();
            sim.advance(Duration::from_micros(100));
        }
    }

    /// The number in the reply subject of the last message.
    pub(crate) const fn last_request(&self) -> usize {
        self.changes.len() - 1
    }

    /// The number of requests to the domain `absent`.
    pub(crate) const fn undeliverable(&self) -> usize {
        self.bus.undeliverable
    }

    /// Delivers a message to the first matching subscription.
    pub(crate) fn send(&mut self, subject: &str, body: &str, turn: usize) {
        self.send_with(subject.as_bytes(), "", body, turn);
    }

    /// Like [`send`](Self::send), with a header block.
    pub(crate) fn send_with(&mut self, subject: &[u8], headers: &str, body: &str, turn: usize) {
        let matches = |filter: &[u8]| crate::base::subject::matches(filter, subject);
        let all = self.bus.subscriptions.iter().flatten();
        let Some((_, id)) = all.clone().find(|(filter, _)| matches(filter)) else { return };
        // Deliveries do not count as responses.
        let is_pull = subject.starts_with(b"$JS.API.CONSUMER.MSG.NEXT.");
        let kind = if is_pull { "pull" } else { "answer" };
        let reply = format!("in.{kind}.{}", self.changes.len());
        let message = Delivered {
            subscription: *id,
            account: AccountId::GLOBAL,
            subject: subject.into(),
            reply: Some(reply.into_bytes().into()),
            header_len: u32::try_from(headers.len()).unwrap(),
            body: format!("{headers}{body}\r\n").into_bytes().into(),
            requester: None,
            principal: crate::auth::permissions::Principal::User,
            traced: None,
        };
        let written = |it: &Self| it.jetstream.core.journal.as_ref().unwrap().appended();
        let before = written(self);
        self.jetstream.handle(message, &mut self.bus);
        self.changes.push((written(self) > before).then_some(turn));
    }

    /// The last turn with an acknowledged change.
    fn acknowledged(&self) -> usize {
        let turns = self.bus.responses.iter().filter_map(|number| self.changes[*number]);
        turns.max().unwrap_or(0)
    }

    /// Returns the work of the turn's messages and deliveries, in subject visits.
    pub(crate) fn end_turn(&mut self) -> u64 {
        self.jetstream.end_turn(&mut self.bus);
        let visits = self.jetstream.core.visited.get();
        self.use_disk();
        self.jetstream.begin_turn(self.ring.now());
        visits
    }

    fn use_disk(&mut self) {
        self.jetstream.take_ops(self.ring.now(), &mut self.ops);
        self.ops.drain(..).for_each(|(token, op)| self.ring.push(token, op));
        self.ring.turn(Duration::ZERO, &mut self.done).expect("a turn");
        for Completion { token, outcome } in self.done.drain(..) {
            let Outcome::File(outcome) = outcome else { panic!("{outcome:?}") };
            self.jetstream.complete(token, outcome);
        }
    }

    /// Reads a payload, waiting for the disk if necessary.
    pub(crate) fn payload(&mut self, stream_slot: usize, seq: u64) -> String {
        for _ in 0..10_000 {
            let JetStream { streams, core, .. } = &mut self.jetstream;
            let stored = streams[stream_slot].messages.get(seq).expect("a message");
            match core.read_uncommitted(&streams[stream_slot].messages, seq, &stored) {
                BodyRead::Ready => {
                    let payload = LoadedMessage { stored: &stored, body: &core.body }.payload();
                    return String::from_utf8_lossy(payload).into_owned();
                }
                BodyRead::Pending => {
                    self.use_disk();
                    self.ring.world().advance(Duration::from_millis(1));
                }
                BodyRead::Corrupt => break,
            }
        }
        panic!("message {seq} cannot be read")
    }

    /// Everything that must survive, as text.
    fn state(&mut self) -> String {
        let mut text = String::new();
        let streams = self.jetstream.streams.iter();
        let stream_slots: BTreeMap<_, _> =
            streams.map(|(stream_slot, it)| (it.config.name.clone(), stream_slot)).collect();
        for (name, stream_slot) in stream_slots {
            let messages = &self.jetstream.streams[stream_slot].messages;
            let last = messages.last_seq;
            let all: Vec<_> = messages.from(0).map(|(seq, stored)| (seq, stored.time)).collect();
            let max = self.jetstream.streams[stream_slot].config.max_msgs;
            writeln!(text, "{name} {max} {last}").unwrap();
            for (seq, time) in all {
                let payload = self.payload(stream_slot, seq);
                writeln!(text, "{name} {seq} {time} {payload}").unwrap();
            }
            for consumer in self.jetstream.streams[stream_slot].consumers.by_name() {
                writeln!(text, "{name} {}", consumer.name).unwrap();
            }
        }
        text
    }
}

/// Sends a random request.
fn send_request(process: &mut Process, rng: &mut Rng, number: usize) {
    let name = ["A", "B", "C"][rng.below(3)];
    let subject = format!("{name}.{}", rng.below(5));
    let length = if rng.happens(500) { 9000 } else { rng.below(200) };
    let seq = rng.below(60);
    let delete = format!("{{\"seq\":{seq}}}");
    let max = [-1, 20, 200][rng.below(3)];
    let config = format!(
        "{{\"name\":\"{name}\",\"subjects\":[\"{name}.*\"],\"max_msgs\":{max},\"allow_direct\":true}}"
    );
    let consumer = format!(
        "{{\"stream_name\":\"{name}\",\"config\":{{\"durable_name\":\"D\",\"ack_policy\":\"explicit\"}}}}"
    );
    let (call, body) = match rng.below(100) {
        0..4 => (format!("$JS.API.STREAM.CREATE.{name}"), config),
        4 => (format!("$JS.API.STREAM.UPDATE.{name}"), config),
        5 => (format!("$JS.API.STREAM.DELETE.{name}"), String::new()),
        6 => (format!("$JS.API.STREAM.PURGE.{name}"), String::new()),
        7 => (format!("$JS.API.STREAM.PURGE.{name}"), delete),
        8..14 => (format!("$JS.API.STREAM.MSG.DELETE.{name}"), delete),
        14..17 => (format!("$JS.API.CONSUMER.DURABLE.CREATE.{name}.D"), consumer),
        17 => (format!("$JS.API.CONSUMER.DELETE.{name}.D"), String::new()),
        18..28 => (format!("$JS.API.CONSUMER.MSG.NEXT.{name}.D"), "5".to_owned()),
        28..40 => (format!("$JS.ACK.{name}.D.1.{seq}.{seq}.1.0"), "+ACK".to_owned()),
        _ => (subject.clone(), subject + &"x".repeat(length)),
    };
    process.send(&call, &body, number);
}

/// The number of seeds; override with `JETSTREAM_SEEDS`.
pub(crate) fn seeds() -> u64 {
    std::env::var("JETSTREAM_SEEDS").map_or(40, |seeds| seeds.parse().expect("a number"))
}

/// Runs a scenario with each seed and reports the one that fails.
pub(crate) fn run_seeds(seeds: u64, scenario: fn(u64)) {
    for seed in 0..seeds {
        let played = std::panic::catch_unwind(|| scenario(seed));
        assert!(played.is_ok(), "seed {seed} fails");
    }
}

#[test]
fn acknowledged_changes_survive_any_crash() {
    run_seeds(seeds(), run_with_crashes);
}

fn run_with_crashes(seed: u64) {
    let mut rng = Rng::new(seed).fork("streams");
    let latency_max = Duration::from_micros(rng.below_u64(3000));
    let disk = DiskFaults { latency_max, ..DiskFaults::NONE };
    let faults = Faults { disk, ..Faults::NONE };
    let sim = SimWorld::with(SimOptions { seed, faults, ..SimOptions::default() });
    // The state after each turn. Requests of a turn have its number.
    let mut states = vec![String::new()];
    let mut acknowledged = 0;
    for _ in 0..8 {
        let mut process = Process::start(&sim);
        let found = process.state();
        let known = (acknowledged..states.len()).rev().find(|number| states[*number] == found);
        let Some(known) = known else {
            // The most similar state shows what is wrong.
            let lines: Vec<_> = found.lines().collect();
            let differing = |state: &String| {
                let theirs: Vec<_> = state.lines().collect();
                let ours = lines.iter().filter(|line| !theirs.contains(line));
                let others = theirs.iter().filter(|line| !lines.contains(line));
                let text = |line: &&str| (*line).to_owned();
                (ours.map(text).collect::<Vec<_>>(), others.map(text).collect::<Vec<_>>())
            };
            let all =
                (acknowledged..states.len()).map(|number| (number, differing(&states[number])));
            let nearest = all.min_by_key(|(_, (ours, others))| ours.len() + others.len());
            panic!(
                "{acknowledged} answered, {} known; found, expected: {nearest:#?}",
                states.len()
            );
        };
        states.truncate(known + 1);
        for _ in 0..rng.below(200) {
            let number = states.len();
            for _ in 0..rng.below(4) {
                send_request(&mut process, &mut rng, number);
            }
            process.end_turn();
            states.push(process.state());
            sim.advance(Duration::from_micros(rng.below_u64(2000)));
        }
        acknowledged = process.acknowledged().max(known);
        if rng.happens(5_000) { process.ring.kill() } else { process.ring.power_off() }
    }
}

#[test]
fn recovered_streams_attach_to_an_account_that_is_added_later() {
    let sim = SimWorld::with(SimOptions { seed: 1, ..SimOptions::default() });
    let mut process = Process::start(&sim);
    process.send("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#, 0);
    process.send("S", "x", 0);
    process.write_all(&sim);
    let before = process.state();
    process.ring.power_off();
    let mut process = Process::start_for(&sim, 64 << 10, &Arc::default());
    let mut accounts = Accounts::default();
    accounts.add(GLOBAL, true);
    process.jetstream.set_accounts(&Arc::new(accounts), &mut process.bus);
    assert_eq!(process.state(), before);
    process.send("S", "y", 0);
    process.write_all(&sim);
    assert!(process.state().contains("\nS 2 "), "{}", process.state());
}

#[test]
fn uncommitted_messages_are_never_delivered() {
    let mut delivered = 0;
    for seed in 0..seeds() {
        let mut rng = Rng::new(seed).fork("deliveries");
        let disk = DiskFaults { latency_max: Duration::from_millis(1), ..DiskFaults::NONE };
        let faults = Faults { disk, ..Faults::NONE };
        let sim = SimWorld::with(SimOptions { seed, faults, ..SimOptions::default() });
        let mut process = Process::start(&sim);
        process.send("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#, 0);
        let config = r#"{"stream_name":"S","config":{"name":"C","deliver_subject":"in.push"}}"#;
        process.send("$JS.API.CONSUMER.CREATE.S.C", config, 0);
        for _ in 0..rng.below(100) {
            process.send("S", "x", 0);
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
        let last =
            process.jetstream.streams.iter().next().map_or(0, |(_, it)| it.messages.last_seq);
        assert!(seen <= last, "seed {seed}: message {seen} was delivered, {last} are there");
        delivered += seen;
    }
    assert!(delivered > 0);
}

#[test]
fn a_consumer_without_acks_resumes_after_a_restart() {
    let sim = SimWorld::with(SimOptions { seed: 1, ..SimOptions::default() });
    let mut process = Process::start(&sim);
    process.send("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#, 0);
    let config = r#"{"stream_name":"S","config":{"durable_name":"C","ack_policy":"none","deliver_subject":"in.push"}}"#;
    process.send("$JS.API.CONSUMER.DURABLE.CREATE.S.C", config, 0);
    (0..100).for_each(|_| process.send("S", "x", 0));
    process.write_all(&sim);
    let written = |it: &Process| it.jetstream.core.journal.as_ref().unwrap().appended().0;
    let before = written(&process);
    process.end_turn();
    assert_eq!(process.bus.delivered, 100);
    assert_eq!(written(&process) - before, 1, "one record for all that a turn delivers");
    process.write_all(&sim);
    process.ring.kill();
    let mut process = Process::start(&sim);
    process.send("S", "y", 0);
    process.write_all(&sim);
    process.end_turn();
    let consumer = process.jetstream.streams[0].consumers.iter().next().unwrap();
    assert_eq!((consumer.delivered.consumer_seq, consumer.delivered.stream_seq), (101, 101));
}

#[test]
fn an_expired_pull_request_receives_nothing() {
    let sim = SimWorld::with(SimOptions { seed: 1, ..SimOptions::default() });
    let mut process = Process::start(&sim);
    process.send("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#, 0);
    let config = r#"{"stream_name":"S","config":{"durable_name":"C","ack_policy":"explicit"}}"#;
    process.send("$JS.API.CONSUMER.DURABLE.CREATE.S.C", config, 0);
    process.write_all(&sim);
    let send_request = |process: &mut Process| {
        process.send("$JS.API.CONSUMER.MSG.NEXT.S.C", r#"{"expires":2000000}"#, 0);
    };
    send_request(&mut process);
    sim.advance(Duration::from_micros(1900));
    process.end_turn();
    // It becomes durable only after the request has expired.
    process.send("S", "x", 0);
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
fn batches_are_atomic_across_crashes() {
    let mut found = BTreeMap::new();
    for seed in 0..seeds() {
        let mut rng = Rng::new(seed).fork("batches");
        let latency_max = Duration::from_micros(500);
        let disk = DiskFaults { latency_max, ..DiskFaults::NONE };
        let faults = Faults { disk, ..Faults::NONE };
        let sim = SimWorld::with(SimOptions { seed, faults, ..SimOptions::default() });
        let mut process = Process::start_with(&sim, 8 << 20);
        process.send("$JS.API.STREAM.CREATE.S", r#"{"name":"S","allow_atomic":true}"#, 0);
        process.write_all(&sim);
        for seq in 1..=4 {
            let end = if seq == 4 { "Nats-Batch-Commit: 1\r\n" } else { "" };
            let headers =
                format!("NATS/1.0\r\nNats-Batch-Id: x\r\nNats-Batch-Sequence: {seq}\r\n{end}\r\n");
            process.send_with(b"S", &headers, &"x".repeat(700_000), 0);
        }
        for _ in 0..rng.below(8) {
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
            let mut process = Process::start_with(&sim, 8 << 20);
            let Some((_, stream)) = process.jetstream.streams.iter().next() else { break };
            let before = stream.messages.last_seq;
            assert!(last.is_none_or(|last| last == before), "seed {seed}: {last:?} {before}");
            *found.entry(before).or_insert(0) += 1;
            process.send("S", "more", 0);
            process.write_all(&sim);
            last = Some(before + 1);
            process.ring.power_off();
        }
    }
    let seqs: Vec<u64> = found.into_keys().collect();
    assert!(seqs.iter().all(|seq| *seq != 3), "{seqs:?}");
    assert!(seeds() < 40 || seqs == [0, 1, 2, 4, 5, 6], "both happen: {seqs:?}");
}
