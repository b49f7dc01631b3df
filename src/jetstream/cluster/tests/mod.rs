//! Replication tests on a simulated network, with disks that crash.

mod faults;
mod model;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ring::sim::{DiskFaults, Faults, Rng, SimOptions, SimRing, SimWorld};
use ring::{Completion, Outcome, Ring, Token};

use super::super::{
    ConsumerLimits, JetStream, JetStreamOptions, MessageBus, PublishOutcome, StoreDir,
};
use super::*;
use crate::auth::account::{Accounts, GLOBAL};
use crate::base::report::Step;
use crate::jetstream::store::crash_tests::run_seeds;
use crate::routing::router::{InterestKey, Message};
use crate::storage::JournalOptions;

/// An account, a subject, and the number of the subscription to it.
type Subscribed = (AccountId, Box<[u8]>, u32);
/// A subject and a body.
type Sending = (Box<[u8]>, Box<[u8]>);

/// The rest of a server.
#[derive(Default)]
struct World {
    subscriptions: Vec<Option<Subscribed>>,
    /// Letters to other servers.
    messages: Vec<Sending>,
    /// Answers to clients, by the numbers of their requests.
    answers: BTreeMap<usize, String>,
    /// The ack subjects of delivered messages.
    deliveries: Vec<String>,
}

impl MessageBus for World {
    fn subscribe(&mut self, want: InterestKey<'_>, id: u32) -> SubscriptionId {
        self.subscriptions.push(Some((want.account, want.subject.into(), id)));
        SubscriptionId::at(self.subscriptions.len() - 1)
    }

    fn unsubscribe(&mut self, id: SubscriptionId) {
        self.subscriptions[id.index()] = None;
    }

    fn has_interest(&mut self, _: AccountId, subject: &[u8], _: Option<&[u8]>) -> bool {
        subject.starts_with(b"in.")
    }

    fn has_literal_interest(&self, _: AccountId, subject: &[u8], _: Option<&[u8]>) -> bool {
        subject.starts_with(b"in.")
    }

    fn generation(&self, _: AccountId) -> u64 {
        0
    }

    fn publish(&mut self, message: &Message<'_>) -> PublishOutcome {
        let subject = std::str::from_utf8(message.subject).unwrap();
        if message.account == AccountId::SYSTEM {
            self.messages.push((message.subject.into(), message.body.into()));
        } else if let Some(number) = subject.strip_prefix("in.") {
            if let Some(reply) = message.reply {
                let reply = String::from_utf8_lossy(reply);
                self.deliveries.extend(reply.split('@').next().map(str::to_owned));
            }
            let body = String::from_utf8_lossy(message.body).trim().to_owned();
            self.answers.insert(number.parse().unwrap(), body);
        }
        PublishOutcome::Queued
    }

    fn record_trace_event(&mut self, _: u32, _: Option<Step>) {}
}

struct Server {
    ring: SimRing,
    jetstream: JetStream,
    world: World,
    ops: Vec<(Token, ring::Op)>,
    done: Vec<Completion>,
    /// Recovery found a gap in the journal.
    lost_records: bool,
}

impl Server {
    fn start(sim: &SimWorld, number: u8, segment_bytes: u64) -> Self {
        Self::start_on(sim, (0, number), segment_bytes)
    }

    /// The same on one of several disks.
    fn start_on(sim: &SimWorld, (disk, number): (u8, u8), segment_bytes: u64) -> Self {
        let mut ring = sim.ring_at([10, 0, disk, number].into());
        let mut accounts = Accounts::default();
        accounts.add(GLOBAL, true);
        let accounts = Arc::new(accounts);
        let options = JetStreamOptions {
            inbox_limits: crate::jetstream::InboxLimits::default(),
            max_memory: 1 << 30,
            max_storage: 1 << 30,
            store_dir: PathBuf::new(),
            domain: String::new(),
            requires_domain_prefix: false,
            consumer_limits: ConsumerLimits::default(),
            is_replicated: true,
            server_name: format!("n{number}"),
            encryption: None,
        };
        let mut journal = JournalOptions::new(PathBuf::from("journal"), ring.random_seed());
        journal.segment_bytes = segment_bytes;
        let home = Rc::new(StoreDir { disk: Box::new(ring.disk()), journal, lock: None });
        let opened = JetStream::open(Arc::new(options), Arc::clone(&accounts), home, ring.now());
        let (jetstream, found) = opened.expect("a journal");
        let lost_records = !found.lost.is_empty();
        let (world, ops, done) = (World::default(), Vec::new(), Vec::new());
        let mut server = Self { ring, jetstream, world, ops, done, lost_records };
        server.jetstream.set_accounts(&accounts, &mut server.world);
        let part = if number == 1 { Participation::Bootstrap } else { Participation::Join };
        server.jetstream.set_participation(part, &mut server.world);
        server
    }

    /// Hands a message to the subscriptions that want it. Says whether there is one.
    fn hand(
        &mut self,
        account: AccountId,
        subject: &[u8],
        reply: Option<usize>,
        body: &[u8],
    ) -> bool {
        let wants =
            |it: &&Subscribed| it.0 == account && crate::base::subject::matches(&it.1, subject);
        let all = self.world.subscriptions.iter().flatten();
        let ids: Vec<u32> = all.filter(wants).map(|(_, _, id)| *id).collect();
        for id in &ids {
            let message = Delivered {
                subscription: *id,
                account,
                subject: subject.into(),
                reply: reply.map(|number| format!("in.{number}").into_bytes().into()),
                header_len: 0,
                body: body.into(),
                requester: None,
                principal: crate::auth::permissions::Principal::User,
                traced: None,
            };
            self.jetstream.handle(message, &mut self.world);
        }
        !ids.is_empty()
    }

    fn turn(&mut self) {
        self.jetstream.end_turn(&mut self.world);
        self.jetstream.take_ops(self.ring.now(), &mut self.ops);
        self.ops.drain(..).for_each(|(token, op)| self.ring.push(token, op));
        self.ring.turn(Duration::ZERO, &mut self.done).expect("a turn");
        self.jetstream.begin_turn(self.ring.now());
        for Completion { token, outcome } in self.done.drain(..) {
            let Outcome::File(outcome) = outcome else { panic!("{outcome:?}") };
            self.jetstream.complete(token, outcome);
        }
    }

    fn leads(&self) -> bool {
        self.jetstream.is_serving
    }

    /// Everything that all servers must agree on, as text.
    fn state(&self) -> String {
        let mut text = String::new();
        let streams = self.jetstream.streams.iter().map(|(_, stream)| stream);
        let streams: BTreeMap<_, _> = streams.map(|it| (it.config.name.clone(), it)).collect();
        for (name, stream) in streams {
            let messages = &stream.messages;
            writeln!(text, "{name} {} {}", messages.last_seq, stream.config.max_msgs).unwrap();
            for (seq, stored) in messages.from(0) {
                let subject = String::from_utf8_lossy(&stored.subject).into_owned();
                writeln!(text, "{name} {seq} {subject} {} {}", stored.time, stored.body_len)
                    .unwrap();
            }
            for consumer in stream.consumers.by_name() {
                writeln!(text, "{name} {}", consumer.name).unwrap();
            }
        }
        text
    }
}

struct Cluster {
    sim: SimWorld,
    servers: BTreeMap<u8, Server>,
    /// A server that no letter reaches, nor leaves.
    cut: u8,
    /// Every client request that reached a server; its index is its number.
    requests: Vec<model::Request>,
    /// Answers to clients, by the numbers of their requests.
    answers: BTreeMap<usize, String>,
    /// The leaders, by group and term.
    leaders: BTreeMap<(u64, u64), u8>,
    /// How often servers have lost their disks.
    disks: BTreeMap<u8, u8>,
    segment_bytes: u64,
    expects_corruption: bool,
}

impl Cluster {
    fn new(seed: u64, servers: u8, segment_bytes: u64) -> Self {
        let disk = DiskFaults { latency_max: Duration::from_micros(500), ..DiskFaults::NONE };
        let faults = Faults { disk, ..Faults::NONE };
        let sim = SimWorld::with(SimOptions { seed, faults, ..SimOptions::default() });
        let all = (1..=servers).map(|it| (it, Server::start(&sim, it, segment_bytes))).collect();
        let (answers, leaders) = (BTreeMap::new(), BTreeMap::new());
        let disks = BTreeMap::new();
        Self {
            sim,
            servers: all,
            cut: 0,
            expects_corruption: false,
            requests: Vec::new(),
            answers,
            leaders,
            disks,
            segment_bytes,
        }
    }

    /// Three voters with the stream and the consumer that the model describes.
    fn with_stream(seed: u64) -> Self {
        let mut cluster = Self::new(seed, 3, 64 << 10);
        cluster.run_until("three votes", |it| it.votes() == 3);
        let stream = r#"{"name":"S","subjects":["s.*"],"num_replicas":3}"#;
        let consumer = r#"{"stream_name":"S","config":
            {"durable_name":"C","ack_policy":"explicit","ack_wait":3600000000000}}"#;
        assert!(cluster.call("$JS.API.STREAM.CREATE.S", stream).contains("\"created\""));
        assert!(cluster.call("$JS.API.CONSUMER.CREATE.S.C", consumer).contains("\"created\""));
        cluster
    }

    fn run(&mut self, duration: Duration) {
        let step = Duration::from_millis(1);
        for _ in 0..duration.as_millis() {
            let mut messages = Vec::new();
            for (number, server) in &mut self.servers {
                server.turn();
                let is_quarantined = server.jetstream.replication_error().contains("quarantined");
                assert!(self.expects_corruption || !is_quarantined, "server {number}");
                if let Some(group) = &server.jetstream.group
                    && let Some(member) = group.member().filter(|member| member.is_leader())
                {
                    let term = (group.number, member.term());
                    let first = *self.leaders.entry(term).or_insert(*number);
                    assert_eq!(first, *number, "two servers led in term {}", member.term());
                }
                self.answers.append(&mut server.world.answers);
                for subject in std::mem::take(&mut server.world.deliveries) {
                    // Every third message stays pending.
                    let payload = match model::acked_seq(&subject) % 6 {
                        0 => model::NAK,
                        3 => "+WPI",
                        _ => "",
                    };
                    let (reply, body) = (Some(self.requests.len()), format!("{payload}\r\n"));
                    server.hand(AccountId::GLOBAL, subject.as_bytes(), reply, body.as_bytes());
                    self.requests.push(model::Request { subject, payload: payload.into() });
                }
                let sent = std::mem::take(&mut server.world.messages);
                messages.extend(sent.into_iter().map(|letter| (*number, letter)));
            }
            for (from, (subject, body)) in messages {
                for (number, server) in &mut self.servers {
                    if *number != from && ![*number, from].contains(&self.cut) {
                        server.hand(AccountId::SYSTEM, &subject, None, &body);
                    }
                }
            }
            self.sim.advance(step);
        }
    }

    /// Runs until this holds, for a minute at the most.
    fn run_until(&mut self, what: &str, holds: impl Fn(&mut Self) -> bool) {
        for _ in 0..6000 {
            if holds(self) {
                return;
            }
            self.run(Duration::from_millis(10));
        }
        panic!("{what}: it never came to that");
    }

    /// Sends a request to whoever answers it. Returns its number.
    fn ask(&mut self, subject: &str, body: &str) -> Option<usize> {
        let number = self.requests.len();
        let request = model::Request { subject: subject.into(), payload: body.into() };
        let body = format!("{body}\r\n");
        let global = AccountId::GLOBAL;
        let cut = self.cut;
        let mut reachable = self.servers.iter_mut().filter(|(number, _)| **number != cut);
        let heard = reachable
            .any(|(_, it)| it.hand(global, subject.as_bytes(), Some(number), body.as_bytes()));
        self.requests.extend(heard.then_some(request));
        heard.then_some(number)
    }

    fn answer(&self, number: usize) -> Option<String> {
        self.answers.get(&number).cloned()
    }

    /// Asks until there is an answer: the server that was asked may have lost the lead.
    fn call(&mut self, subject: &str, body: &str) -> String {
        for _ in 0..60 {
            if let Some(number) = self.ask(subject, body) {
                self.run(Duration::from_millis(100));
                if let Some(answer) = self.answer(number) {
                    return answer;
                }
            }
            self.run(Duration::from_secs(1));
        }
        panic!("{subject} is not answered");
    }

    fn kill(&mut self, number: u8, rng: &mut Rng) {
        let server = self.servers.remove(&number).unwrap();
        if rng.happens(5_000) { server.ring.kill() } else { server.ring.power_off() }
    }

    fn restart(&mut self, number: u8) {
        let disk = self.disks.get(&number).copied().unwrap_or(0);
        let server = Server::start_on(&self.sim, (disk, number), self.segment_bytes);
        assert!(self.expects_corruption || !server.lost_records);
        self.servers.insert(number, server);
    }

    fn restart_empty(&mut self, number: u8) {
        *self.disks.entry(number).or_default() += 1;
        self.restart(number);
    }

    fn leader(&self) -> u8 {
        *self.servers.iter().find(|(_, server)| server.leads()).expect("a leader").0
    }

    fn votes(&self) -> usize {
        let groups = self.servers.values().filter_map(|it| it.jetstream.group.as_ref());
        groups.map(|group| group.peers.values().filter(|it| it.votes).count()).min().unwrap_or(0)
    }
}

const PULL: &str = "$JS.API.CONSUMER.MSG.NEXT.S.C";
const STREAM: &str = r#"{"name":"S","subjects":["s.*"],"max_msgs":2000}"#;

#[test]
fn failover_preserves_acknowledged_messages() {
    let mut rng = Rng::new(1);
    let mut cluster = Cluster::new(1, 3, 64 << 10);
    let made = cluster.call("$JS.API.STREAM.CREATE.S", STREAM);
    assert!(made.contains("\"created\""), "{made}");
    assert!(cluster.call("s.a", "first").contains("\"seq\":1"));
    cluster.run_until("three votes", |it| it.votes() == 3);
    assert!(cluster.call("s.b", "second").contains("\"seq\":2"));
    let first = cluster.leader();
    cluster.kill(first, &mut rng);
    assert!(cluster.call("s.c", "third").contains("\"seq\":3"));
    assert_ne!(cluster.leader(), first);
    cluster.restart(first);
    assert!(cluster.call("s.c", "fourth").contains("\"seq\":4"));
    cluster.run_until("equal copies", are_equal);
    let second = cluster.leader();
    cluster.kill(second, &mut rng);
    let read = cluster.call("$JS.API.STREAM.MSG.GET.S", r#"{"seq":2}"#);
    assert!(read.contains("c2Vjb25k"), "{read}");
}

#[test]
fn a_partitioned_leader_rolls_back_its_changes() {
    let mut cluster = Cluster::new(2, 3, 64 << 10);
    cluster.call("$JS.API.STREAM.CREATE.S", STREAM);
    cluster.run_until("three votes", |it| it.votes() == 3);
    cluster.call("s.a", "first");
    let first = cluster.leader();
    let body = b"lost\r\n";
    cluster.cut = first;
    for number in 1000..1010 {
        let server = cluster.servers.get_mut(&first).unwrap();
        assert!(server.hand(AccountId::GLOBAL, b"s.lost", Some(number), body));
    }
    cluster.run_until("another leader", |it| {
        it.servers.iter().any(|(number, server)| server.leads() && *number != first)
            && !it.servers[&first].leads()
    });
    assert!(cluster.call("s.b", "second").contains("\"seq\":2"));
    cluster.cut = 0;
    cluster.run_until("equal copies", are_equal);
    assert!(!cluster.servers[&first].state().contains("s.lost"));
    assert!((1000..1010).all(|number| cluster.answer(number).is_none()));
}

/// All servers have the same streams.
fn are_equal(cluster: &mut Cluster) -> bool {
    let states: Vec<_> = cluster.servers.values().map(Server::state).collect();
    states.iter().all(|state| *state == states[0])
}

/// Whether every server keeps what it has taken over or decided.
fn takes_nothing_back(cluster: &Cluster) -> bool {
    let mut groups = cluster.servers.values().filter_map(|it| it.jetstream.group.as_ref());
    groups.all(|group| group.void_after.is_none() && !matches!(group.phase, Phase::Reading(_)))
}

#[test]
fn a_late_joiner_receives_a_snapshot_under_load() {
    let mut cluster = Cluster::new(3, 3, 64 << 10);
    cluster.call("$JS.API.STREAM.CREATE.S", STREAM);
    let consumer = r#"{"stream_name":"S","config":{"durable_name":"C","ack_policy":"explicit"}}"#;
    cluster.call("$JS.API.CONSUMER.DURABLE.CREATE.S.C", consumer);
    cluster.run_until("three votes", |it| it.votes() == 3);
    for number in 0..3000 {
        cluster.ask(&format!("s.{}", number % 50), &"x".repeat(number % 700));
        if number % 16 == 0 {
            cluster.run(Duration::from_millis(1));
        }
    }
    cluster.restart(4);
    // Each turn has a message, also that in which the group changes.
    for number in 0..1500 {
        cluster.ask("s.late", &format!("{number}"));
        cluster.run(Duration::from_millis(1));
        assert!(takes_nothing_back(&cluster), "message {number}");
    }
    cluster.run_until("equal copies", are_equal);
    let state = cluster.servers[&4].state();
    assert!(state.starts_with("S 4500 2000\n") && state.ends_with("S C\n"), "{state:.100}");
}

/// The log keeps fewer entries in memory than are written meanwhile.
#[test]
fn a_lagging_replica_catches_up_incrementally() {
    let mut rng = Rng::new(4);
    let mut cluster = Cluster::new(4, 3, 4 << 20);
    cluster.call("$JS.API.STREAM.CREATE.S", r#"{"name":"S","subjects":["s.*"]}"#);
    cluster.run_until("three votes", |it| it.votes() == 3);
    let body = "x".repeat(40_000);
    let publish = |cluster: &mut Cluster, count| {
        for number in 0..count {
            cluster.ask("s.a", &body);
            if number % 8 == 0 {
                cluster.run(Duration::from_millis(1));
            }
        }
        cluster.run(Duration::from_millis(500));
    };
    publish(&mut cluster, 200);
    let away = if cluster.leader() == 3 { 2 } else { 3 };
    cluster.kill(away, &mut rng);
    publish(&mut cluster, 800);
    cluster.call("$JS.API.STREAM.MSG.DELETE.S", r#"{"seq":100}"#);
    cluster.restart(away);
    let before = cluster.servers[&away].jetstream.streams[0].since;
    cluster.run_until("equal copies", are_equal);
    let stream = &cluster.servers[&away].jetstream.streams[0];
    assert_eq!(stream.messages.len(), 999);
    assert_eq!(stream.since, before, "the stream was not made anew");
}

#[test]
fn a_replica_that_lost_its_disk_cannot_vote_until_it_has_caught_up() {
    let mut rng = Rng::new(5);
    let mut cluster = Cluster::new(5, 3, 64 << 10);
    cluster.call("$JS.API.STREAM.CREATE.S", r#"{"name":"S","subjects":["s.*"]}"#);
    cluster.run_until("three votes", |it| it.votes() == 3);
    let first = cluster.leader();
    let [second, third] = [first % 3 + 1, (first + 1) % 3 + 1];
    cluster.kill(third, &mut rng);
    for number in 1..=50 {
        assert!(cluster.call("s.a", "x").contains(&format!("\"seq\":{number}")));
    }
    cluster.kill(first, &mut rng);
    cluster.kill(second, &mut rng);
    cluster.restart(third);
    cluster.restart_empty(second);
    cluster.run(Duration::from_secs(10));
    assert!(!cluster.servers.values().any(Server::leads), "the newest messages are elsewhere");
    cluster.restart(first);
    cluster.run_until("equal copies", are_equal);
    assert!(cluster.call("s.a", "x").contains("\"seq\":51"));
}

/// Each begins a group since it hears of no other one.
#[test]
fn an_empty_group_merges_into_one_with_streams() {
    let mut cluster = Cluster::new(6, 3, 64 << 10);
    for server in cluster.servers.values_mut() {
        server.jetstream.set_participation(Participation::Bootstrap, &mut server.world);
    }
    cluster.cut = 3;
    cluster.run_until("two groups", |it| it.servers[&3].leads() && it.votes() > 0);
    cluster.call("$JS.API.STREAM.CREATE.S", STREAM);
    cluster.cut = 0;
    cluster.run_until("one group", |it| it.votes() == 3);
    assert!(cluster.call("s.a", "x").contains("\"seq\":1"));
    cluster.run_until("equal copies", are_equal);
}

/// Neither can give its streams up: the smaller one must not seem to be well.
#[test]
fn the_smaller_of_two_groups_with_streams_reports_its_exclusion() {
    let mut cluster = Cluster::new(9, 3, 64 << 10);
    for server in cluster.servers.values_mut() {
        server.jetstream.set_participation(Participation::Bootstrap, &mut server.world);
    }
    cluster.cut = 3;
    cluster.run_until("two groups", |it| it.servers[&3].leads() && it.votes() > 0);
    cluster.call("$JS.API.STREAM.CREATE.S", STREAM);
    let apart = cluster.servers.get_mut(&3).unwrap();
    let config = b"{\"name\":\"T\",\"subjects\":[\"t\"]}\r\n";
    assert!(apart.hand(AccountId::GLOBAL, b"$JS.API.STREAM.CREATE.T", None, config));
    cluster.run(Duration::from_secs(1));
    cluster.cut = 0;
    cluster.run_until("a server that is left out", |it| {
        it.servers[&3].jetstream.replication_error().contains("another part")
    });
}

#[test]
fn a_leader_that_lost_its_disk_still_needs_a_quorum() {
    let mut rng = Rng::new(7);
    let mut cluster = Cluster::new(7, 3, 64 << 10);
    cluster.call("$JS.API.STREAM.CREATE.S", r#"{"name":"S","subjects":["s.*"],"num_replicas":3}"#);
    cluster.run_until("three votes", |it| it.votes() == 3);
    let first = cluster.leader();
    cluster.kill(first, &mut rng);
    cluster.restart_empty(first);
    cluster.run_until("equal copies", |it| it.servers.values().any(Server::leads) && are_equal(it));
    cluster.run(Duration::from_secs(2));
    let wish = format!(r#"{{"placement":{{"preferred":"n{first}"}}}}"#);
    cluster.call("$JS.API.STREAM.LEADER.STEPDOWN.S", &wish);
    cluster.run_until("the lead", |it| it.servers[&first].leads());
    cluster.cut = first;
    let server = cluster.servers.get_mut(&first).unwrap();
    assert!(server.hand(AccountId::GLOBAL, b"s.a", Some(9999), b"x\r\n"));
    cluster.run(Duration::from_millis(500));
    assert_eq!(cluster.answer(9999), None, "no other server has it");
}

#[test]
fn leadership_transfer_under_load_needs_no_rollback() {
    let mut cluster = Cluster::with_stream(8);
    for step in 0..3000 {
        if step % 500 == 100 {
            cluster.ask("$JS.API.STREAM.LEADER.STEPDOWN.S", "");
        }
        cluster.ask(&format!("s.{step}"), &step.to_string());
        cluster.run(Duration::from_millis(1));
        assert!(takes_nothing_back(&cluster), "step {step}");
    }
    assert!(cluster.leaders.len() > 4, "{:?}", cluster.leaders);
    assert!(cluster.check() > 2000);
}

/// Servers lose their disks one after the other, and others join.
#[test]
fn acknowledged_changes_survive_joins_and_restarts() {
    run_seeds(seeds(), join_and_begin_anew);
}

fn join_and_begin_anew(seed: u64) {
    let mut rng = Rng::new(seed).fork("disks");
    let mut cluster = Cluster::with_stream(seed);
    for step in 0..6 {
        cluster.ask(PULL, "10");
        for number in 0..rng.below(40) {
            cluster.ask(&format!("s.{number}"), &format!("{step}.{number}"));
            cluster.run(Duration::from_millis(rng.below_u64(4)));
        }
        match step {
            0 | 1 => {
                let leader = cluster.leader();
                let lost = if step == 0 { leader % 3 + 1 } else { leader };
                cluster.kill(lost, &mut rng);
                cluster.restart_empty(lost);
                cluster.run_until("three copies", |it| {
                    it.servers.values().any(Server::leads) && are_equal(it)
                });
            }
            2 | 3 => cluster.restart(step + 2),
            4 => {
                cluster.run(Duration::from_millis(rng.below_u64(1500)));
                if let Some(leader) = cluster.servers.iter().find(|(_, it)| it.leads()) {
                    let leader = *leader.0;
                    cluster.kill(leader, &mut rng);
                    cluster.run(Duration::from_millis(rng.below_u64(4000)));
                    cluster.restart(leader);
                }
            }
            _ => {}
        }
    }
    cluster.call("s.last", "end");
    assert!(cluster.check() > 1);
}

/// The message fills a journal block, and the removal that it causes follows in the same entry. Up
/// to `ENTRY_BYTES_MAX` the block grows; a longer entry can be torn, and is then rolled back.
#[test]
fn a_large_entry_is_atomic() {
    for bytes in [1 << 20, crate::storage::ENTRY_BYTES_MAX] {
        let mut torn = 0;
        for seed in 0..8 {
            let mut cluster = Cluster::new(seed, 1, 64 << 10);
            cluster.call("$JS.API.STREAM.CREATE.S", r#"{"name":"S","max_msgs":1}"#);
            cluster.call("S", "first");
            cluster.ask("S", &"x".repeat(bytes)).unwrap();
            let mut server = cluster.servers.remove(&1).unwrap();
            let durable = |it: &Server| it.jetstream.core.journal.as_ref().unwrap().durable();
            let before = durable(&server);
            // The power fails as soon as the first block of the entry is durable.
            while durable(&server) == before {
                server.turn();
                cluster.sim.advance(Duration::from_micros(5));
            }
            server.ring.power_off();
            cluster.restart(1);
            let is_torn = !takes_nothing_back(&cluster);
            cluster.run_until("a leader", |it| it.servers[&1].leads());
            let messages = &cluster.servers[&1].jetstream.streams[0].messages;
            let seqs: Vec<u64> = messages.seqs_from(0).collect();
            assert_eq!(seqs, [if is_torn { 1 } else { 2 }], "{bytes} bytes, seed {seed}");
            torn += usize::from(is_torn);
        }
        assert_eq!(torn > 0, bytes > 1 << 20, "{bytes} bytes: {torn} entries were torn");
    }
}

#[test]
fn a_new_leader_completes_an_interrupted_purge() {
    const MESSAGES: usize = 16_000;
    let mut rng = Rng::new(1);
    let mut cluster = Cluster::with_stream(1);
    for number in 0..MESSAGES {
        cluster.ask(if number % 8 == 0 { "s.a" } else { "s.b" }, "");
        if number % 1000 == 0 {
            cluster.run(Duration::from_millis(5));
        }
    }
    cluster.run_until("equal replicas", are_equal);
    let left = |server: &Server| server.jetstream.streams[0].messages.len();
    let leader = cluster.leader();
    let purge = cluster.ask("$JS.API.STREAM.PURGE.S", r#"{"filter":"s.b"}"#).unwrap();
    while cluster.servers.values().any(|it| left(it) == MESSAGES as u64) {
        cluster.run(Duration::from_millis(1));
    }
    assert!(left(&cluster.servers[&leader]) > 2000 && cluster.answer(purge).is_none());
    cluster.kill(leader, &mut rng);
    assert!(cluster.call("$JS.API.STREAM.INFO.S", "").contains("\"messages\":2000,"));
    cluster.restart(leader);
    cluster.run_until("equal replicas", are_equal);
    // A follower takes a shortcut for a purge of everything.
    assert!(cluster.call("$JS.API.STREAM.PURGE.S", "").contains("\"purged\":2000"));
    cluster.run_until("equal replicas", are_equal);
}

#[test]
fn a_new_leader_keeps_backoff_and_memory_consumers() {
    let mut cluster = Cluster::with_stream(1);
    // The simulated client acknowledges the message as in progress, which restarts its back-off.
    let consumer = r#"{"stream_name":"S","config":{"durable_name":"M","ack_policy":"explicit",
        "mem_storage":true,"filter_subject":"s.c","backoff":[200000000,3600000000000]}}"#;
    cluster.call("$JS.API.CONSUMER.CREATE.S.M", consumer);
    for subject in ["s.a", "s.b", "s.c"] {
        cluster.call(subject, "x");
    }
    let pull = |cluster: &mut Cluster| {
        cluster.run(Duration::from_millis(300));
        cluster.call("$JS.API.CONSUMER.MSG.NEXT.S.M", r#"{"no_wait":true}"#)
    };
    assert_eq!([pull(&mut cluster), pull(&mut cluster)], ["x", "x"]);
    let first = cluster.leader();
    cluster.call("$JS.API.STREAM.LEADER.STEPDOWN.S", "");
    cluster.run_until("another leader", |it| {
        it.servers.iter().any(|(n, it)| it.leads() && *n != first)
    });
    assert_eq!(pull(&mut cluster), "NATS/1.0 404 No Messages");
}

/// How many seeds are played; `GROUP_SEEDS=500` asks for more.
fn seeds() -> u64 {
    std::env::var("GROUP_SEEDS").map_or(8, |seeds| seeds.parse().expect("a number"))
}

#[test]
fn acknowledged_changes_survive_any_single_failure() {
    run_seeds(seeds(), run_with_crashes);
}

fn run_with_crashes(seed: u64) {
    let mut rng = Rng::new(seed).fork("group");
    let mut cluster = Cluster::with_stream(seed);
    let mut away = 0;
    for step in 0..600 {
        for number in 0..rng.below(6) {
            let text = format!("{step}.{}", "x".repeat(rng.below(300)));
            cluster.ask(&format!("s.{number}"), &text);
        }
        if rng.happens(2_000) {
            cluster.ask(PULL, "5");
        }
        if rng.happens(200) {
            let seq = rng.below(600);
            cluster.ask("$JS.API.STREAM.MSG.DELETE.S", &format!("{{\"seq\":{seq}}}"));
        }
        cluster.run(Duration::from_millis(rng.below_u64(30)));
        if rng.happens(100) {
            if away > 0 {
                cluster.restart(away);
            }
            cluster.cut =
                if rng.happens(3_000) { u8::try_from(1 + rng.below(3)).unwrap() } else { 0 };
            away = if cluster.cut == 0 { u8::try_from(1 + rng.below(3)).unwrap() } else { 0 };
            if away > 0 {
                cluster.kill(away, &mut rng);
            }
        }
    }
    if away > 0 {
        cluster.restart(away);
    }
    cluster.cut = 0;
    cluster.call("s.last", "end");
    assert!(cluster.check() > 100, "too few publishes were acknowledged to prove anything");
}
