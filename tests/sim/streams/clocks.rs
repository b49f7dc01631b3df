//! An idle server notices that its wall clock was stepped past a deadline.

use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_ring::sim::{SimOptions, SimWorld, Simulation};
use ringmesh_test_support::jwt::Operator;
use serde_json::{Value, json};

use super::client::{Client, Message};
use super::machine::Machine;
use super::plan::Plan;
use crate::process::{CLIENT_PORT, Sim};

const DAY: Duration = Duration::from_secs(86_400);

struct Host {
    sim: Sim,
    machine: Machine,
}

impl Host {
    fn new() -> Self {
        let sim = Simulation::new(SimWorld::with(SimOptions::default()));
        let machine = Machine::new(0, &Plan::standalone(0), &sim);
        Self { sim, machine }
    }

    fn start(&mut self) {
        self.machine.start(&mut self.sim);
        self.run_for(5);
    }

    fn run_for(&mut self, seconds: u64) {
        self.sim.run_for(Duration::from_secs(seconds), 1_000_000).unwrap();
    }

    /// Steps the clock, and gives the server time to notice.
    fn step_clock(&mut self, days: i64) {
        self.sim.world().step_wall_clock(self.machine.ip, days * 86_400_000);
        self.run_for(2);
    }

    fn call(&mut self, client: &mut Client, subject: &str, body: &str) -> Value {
        let message =
            Message { subject: subject.into(), payload: body.into(), ..Message::default() };
        client.request(0, &message);
        self.run_for(1);
        let mut responses = Vec::new();
        client.read(&mut responses);
        let response: Value = serde_json::from_slice(&responses[0].payload).unwrap();
        assert!(response["error"].is_null(), "{subject}: {response}");
        response
    }
}

#[test]
fn messages_expire_by_the_corrected_clock() {
    let mut host = Host::new();
    host.step_clock(-30);
    host.start();
    host.step_clock(30);
    let client = &mut Client::connect(host.sim.world(), &host.machine, "app", 0).unwrap();
    let config = json!({"name": "S", "subjects": ["s"], "max_age": 7 * DAY.as_nanos()});
    host.call(client, "$JS.API.STREAM.CREATE.S", &config.to_string());
    host.call(client, "s", "x");
    for (days, left) in [(-30, 1), (36, 1), (2, 0)] {
        host.step_clock(days);
        assert_eq!(host.call(client, "$JS.API.STREAM.INFO.S", "")["state"]["messages"], left);
    }
}

#[test]
fn a_user_expires_after_a_step_forward() {
    let (mut host, operator) = (Host::new(), Operator::new());
    let account = operator.account_jwt(&operator.account, "A", &json!({}));
    let trust = operator.config(&[(&operator.account, account)]);
    let limits = "max_memory_store: 1GB, max_file_store: 1GB";
    host.machine.config = format!("jetstream {{ store_dir: \"/store\", {limits} }}\n{trust}");
    host.start();
    let date = host.sim.world().wall_clock(host.machine.ip).since_epoch();
    let validity = json!({"iat": date.as_secs(), "exp": (date + 7 * DAY).as_secs()});
    let jwt = operator.user_jwt(&operator.account, &validity, &json!({"bearer_token": true}));
    let peer = host.sim.world().dial(SocketAddr::new(host.machine.ip, CLIENT_PORT));
    peer.send(format!("CONNECT {}\r\nPING\r\n", json!({"jwt": jwt, "verbose": false})).as_bytes());
    host.run_for(10);
    let received = || String::from_utf8(peer.take()).unwrap();
    assert!(received().contains("PONG"));
    for (days, has_expired) in [(-30, false), (36, false), (2, true)] {
        host.step_clock(days);
        assert_eq!(received().contains("User Authentication Expired"), has_expired);
    }
}
