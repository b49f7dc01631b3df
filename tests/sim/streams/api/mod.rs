//! The JetStream API of a cluster, in scenarios whose outcome depends on who leads and when.
//!
//! The network and the disks are fast and time is virtual, so there is no election that a scenario
//! has not caused. Unlike a test of real processes, a scenario therefore sends each request once
//! and asserts its exact response. The model takes no part.
//!
//! With `SIM_LOG=1` and `--nocapture`, a scenario prints its requests and the servers' logs.

mod errors;
mod failover;
mod fairness;
mod forwarding;
mod full_disk;
mod inline;
mod memory;
mod memory_only;
mod monitoring;
mod placement;
mod reads;
mod round_trips;
mod sources;

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_base::report::JetStreamReport;
use ringmesh_ring::sim::{DiskFaults, Faults};
use serde_json::{Value, json};
use tracing::subscriber::DefaultGuard;

use super::client::{Client, Message, Response};
use super::plan::Plan;
use super::world::World;
use super::{audit, log};
use crate::process::{CLIENT_PORT, ROUTE_PORT};

/// Each user has an account of its own. `app` imports a subject of `other`.
const ACCOUNTS: &str = r#"
    accounts {
        APP {
            jetstream: enabled, users: [{ user: app, password: app }]
            imports: [{ stream: { account: OTHER, subject: "shared.>" } }]
        }
        OTHER {
            jetstream: enabled, users: [{ user: other, password: other }]
            exports: [{ stream: "shared.>" }]
        }
        LIMITED { jetstream { max_file: 10000 }, users: [{ user: limited, password: limited }] }
        SYS { users: [{ user: sys, password: sys }] }
    }
    system_account: SYS"#;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// Enough for a change to reach every server, and too short for a server to be suspected.
const PROPAGATION: Duration = Duration::from_millis(100);
/// Enough for a silent server to count as offline, and for the elections that follow.
const FAILOVER: Duration = Duration::from_secs(4);
const TIMEOUT: Duration = Duration::from_secs(30);

const NO_RESPONDERS: Option<u64> = Some(503);

/// A user, and the server that it connects to.
type Login = (&'static str, usize);

/// Whose requests the methods without a [`Login`] send.
const APP: Login = ("app", 0);
const SYSTEM: Login = ("sys", 0);

/// Servers `a`, `b`, ... and their clients. Each server has its name as a tag, and the first two
/// share a zone.
struct Cluster {
    world: World,
    shards: Vec<usize>,
    clients: BTreeMap<Login, Client>,
    /// The messages that the scenario has yet to take, in the order of their arrival.
    received: Vec<Response>,
    /// Requests and subscriptions share one series of numbers.
    last_number: usize,
    _log: Option<DefaultGuard>,
}

/// Servers and time.
impl Cluster {
    /// Starts servers with 1, 2, ... shards. `options` go into their `jetstream` blocks.
    fn start(servers: usize, options: &str) -> Self {
        Self::with_shards((1..=servers).collect(), options)
    }

    /// Starts a server for each shard count, and waits until they have formed a cluster.
    fn with_shards(shards: Vec<usize>, options: &str) -> Self {
        Self::with_plan(shards, options, |_| {})
    }

    /// Like [`Self::with_shards`], in a world that `adjust` has changed.
    fn with_plan(shards: Vec<usize>, options: &str, adjust: impl FnOnce(&mut Plan)) -> Self {
        let log = std::env::var_os("SIM_LOG").map(|_| log::print());
        let mut plan = Plan { servers: shards.len(), ..Plan::cluster(0) };
        let disk = DiskFaults { latency_max: MILLISECOND, ..DiskFaults::NONE };
        plan.world.faults = Faults { latency_max: MILLISECOND, disk, ..Faults::NONE };
        adjust(&mut plan);
        let mut world = World::new(&plan);
        let routes: Vec<_> =
            world.machines.iter().map(|peer| format!("nats://{}:{ROUTE_PORT}", peer.ip)).collect();
        for machine in &mut world.machines {
            let (name, ip, zone) = (NAMES[machine.index], machine.ip, machine.index.max(1));
            let max_file = if options.contains("max_file") { "" } else { "max_file: 1GB," };
            let cluster = if routes.len() == 1 {
                String::new()
            } else {
                format!(r#"cluster {{ name: C, listen: "{ip}:{ROUTE_PORT}", routes: {routes:?} }}"#)
            };
            machine.config = format!(
                r#"server_name: {name}, server_tags: [{name}, "az:{zone}"]
                listen: "{ip}:{CLIENT_PORT}"
                {cluster}
                jetstream {{ store_dir: "/store", max_mem: 1GB, {max_file} {options} }}
                {ACCOUNTS}"#
            );
            machine.start_with_shards(&mut world.sim, shards[machine.index]);
        }
        audit::await_health(&mut world);
        let (clients, received) = Default::default();
        let mut cluster = Self { world, shards, clients, received, last_number: 0, _log: log };
        cluster.run_for(SECOND);
        cluster
    }

    fn run_for(&mut self, span: Duration) {
        self.world.run_for(span);
        self.clients.values_mut().for_each(|client| client.read(&mut self.received));
    }

    /// Waits for the result of work that the servers do in the background.
    #[track_caller]
    fn eventually(&mut self, what: &str, mut condition: impl FnMut(&mut Self) -> bool) {
        let deadline = self.world.now() + TIMEOUT;
        while !condition(self) {
            assert!(self.world.now() < deadline, "timed out waiting for: {what}");
            self.run_for(PROPAGATION);
        }
    }

    /// Ends a process. No time passes, so the other servers have yet to notice.
    fn kill(&mut self, server: usize) {
        self.world.kill(server, false);
        self.clients.retain(|(_, at), _| *at != server);
    }

    /// Starts a server again, and waits until all are healthy.
    fn restart(&mut self, server: usize) {
        self.world.machines[server].start_with_shards(&mut self.world.sim, self.shards[server]);
        audit::await_health(&mut self.world);
        self.run_for(SECOND);
    }

    /// What `/jsz` and `/healthz` would show.
    fn report(&mut self, server: usize) -> JetStreamReport {
        self.world.machines[server].process.as_ref().unwrap().report(&mut self.world.sim)
    }

    fn metadata_leader(&mut self) -> usize {
        index_of(&self.report(0).meta_cluster["leader"])
    }

    /// Waits until each server stores this number of messages.
    #[track_caller]
    fn await_messages(&mut self, counts: &[u64]) {
        self.eventually("the replicas' messages", |cluster| {
            counts.iter().enumerate().all(|(at, count)| cluster.report(at).messages == *count)
        });
    }
}

/// Messages. A request or a subscription has a number, by which its messages are taken.
impl Cluster {
    /// The connection of a user, and an unused number.
    fn client(&mut self, login: Login) -> (&Client, usize) {
        self.last_number += 1;
        let (user, server) = login;
        let client = self.clients.entry(login).or_insert_with(|| {
            let (network, machine) = (self.world.sim.world(), &self.world.machines[server]);
            Client::connect(network, machine, user, self.last_number as u64).unwrap()
        });
        (client, self.last_number)
    }

    /// Subscribes, and waits until all servers know of it.
    fn subscribe(&mut self, login: Login, subject: &str) -> usize {
        let (client, number) = self.client(login);
        client.listen(number, subject);
        self.run_for(PROPAGATION);
        number
    }

    fn publish(&mut self, login: Login, reply: &str, message: &Message) {
        self.client(login).0.publish(reply, message);
    }

    /// Sends a request without waiting.
    fn send(&mut self, login: Login, message: &Message) -> usize {
        let (client, number) = self.client(login);
        tracing::info!("#{number} of {login:?}: {}", message.subject);
        client.pull(number, message);
        number
    }

    /// The next message of a request or a subscription.
    #[track_caller]
    fn next(&mut self, number: usize) -> Response {
        let deadline = self.world.now() + TIMEOUT;
        loop {
            if let Some(at) = self.received.iter().position(|found| found.request == number) {
                let found = self.received.remove(at);
                tracing::info!("#{number} receives {:?} {:.1000}", found.status, found.text());
                return found;
            }
            assert!(self.world.now() < deadline, "#{number} receives nothing");
            self.run_for(2 * MILLISECOND);
        }
    }

    #[track_caller]
    fn request(&mut self, login: Login, message: &Message) -> Response {
        let number = self.send(login, message);
        self.next(number)
    }
}

/// JetStream.
impl Cluster {
    /// Sends a request to `$JS.API.<endpoint>`, and lets its effect reach every server.
    #[track_caller]
    fn call_as(&mut self, login: Login, endpoint: &str, body: &Value) -> Value {
        let response = self.request(login, &api(endpoint, body)).json();
        self.run_for(PROPAGATION);
        response
    }

    #[track_caller]
    fn call(&mut self, endpoint: &str, body: &Value) -> Value {
        self.call_as(APP, endpoint, body)
    }

    /// Like [`Self::call_as`], and asserts success.
    #[track_caller]
    fn ok_as(&mut self, login: Login, endpoint: &str, body: &Value) -> Value {
        let response = self.call_as(login, endpoint, body);
        assert!(response["error"].is_null(), "{endpoint}: {response}");
        response
    }

    #[track_caller]
    fn ok(&mut self, endpoint: &str, body: &Value) -> Value {
        self.ok_as(APP, endpoint, body)
    }

    #[track_caller]
    fn create(&mut self, stream: &str, config: Value) {
        self.ok(&format!("STREAM.CREATE.{stream}"), &named(stream, config));
    }

    #[track_caller]
    fn update(&mut self, stream: &str, config: Value) {
        self.ok(&format!("STREAM.UPDATE.{stream}"), &named(stream, config));
    }

    /// Creates or updates a consumer, and returns the response, which may be an error.
    #[track_caller]
    fn put_consumer(&mut self, stream: &str, name: &str, config: &Value) -> Value {
        let request = json!({ "stream_name": stream, "config": config });
        self.call(&format!("CONSUMER.CREATE.{stream}.{name}"), &request)
    }

    /// Creates or updates a durable consumer with explicit acknowledgements.
    #[track_caller]
    fn put_durable(&mut self, stream: &str, name: &str, mut config: Value) -> Value {
        config["durable_name"] = json!(name);
        config["ack_policy"] = json!("explicit");
        let response = self.put_consumer(stream, name, &config);
        assert!(response["error"].is_null(), "{name}: {response}");
        response
    }

    #[track_caller]
    fn info(&mut self, stream: &str) -> Value {
        self.ok(&format!("STREAM.INFO.{stream}"), &Value::Null)
    }

    #[track_caller]
    fn consumer_info(&mut self, stream: &str, name: &str) -> Value {
        self.ok(&format!("CONSUMER.INFO.{stream}.{name}"), &Value::Null)
    }

    #[track_caller]
    fn messages(&mut self, stream: &str) -> u64 {
        self.info(stream)["state"]["messages"].as_u64().unwrap()
    }

    #[track_caller]
    fn leader(&mut self, stream: &str) -> usize {
        index_of(&self.info(stream)["cluster"]["leader"])
    }

    /// Publishes a message, and asserts the sequence that it gets.
    #[track_caller]
    fn store_as(&mut self, login: Login, subject: &str, seq: u64, payload: &str) {
        let ack = self.request(login, &Message::new(subject, payload)).json();
        assert_eq!(ack["seq"], seq, "{ack}");
    }

    #[track_caller]
    fn store(&mut self, subject: &str, seq: u64, payload: &str) {
        self.store_as(APP, subject, seq, payload);
    }

    #[track_caller]
    fn direct_get(&mut self, stream: &str, seq: u64) -> Response {
        self.request(APP, &api(&format!("DIRECT.GET.{stream}"), &json!({ "seq": seq })))
    }

    /// Makes another replica lead a stream, and returns its server.
    #[track_caller]
    fn step_down(&mut self, stream: &str) -> usize {
        let before = self.leader(stream);
        self.ok(&format!("STREAM.LEADER.STEPDOWN.{stream}"), &Value::Null);
        let after = self.leader(stream);
        assert_ne!(after, before, "{stream} has the same leader");
        after
    }
}

/// A request to `$JS.API.<endpoint>`; a null body is left out.
fn api(endpoint: &str, body: &Value) -> Message {
    let payload = if body.is_null() { String::new() } else { body.to_string() };
    Message::new(format!("$JS.API.{endpoint}"), payload)
}

fn named(stream: &str, mut config: Value) -> Value {
    config["name"] = json!(stream);
    config
}

/// The configuration of a stream with one replica, on the server with this tag.
fn on(tag: &str) -> Value {
    json!({ "placement": { "tags": [tag] } })
}

fn replicas(count: usize) -> Value {
    json!({ "num_replicas": count })
}

fn error_code(response: &Value) -> Option<u64> {
    response["error"]["err_code"].as_u64()
}

#[track_caller]
fn index_of(server: &Value) -> usize {
    NAMES.iter().position(|name| server == name).expect("a server's name")
}
