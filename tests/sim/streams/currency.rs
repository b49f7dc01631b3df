//! Scenarios for direct gets and stalled disks, with requests that the model does not have.

use std::time::Duration;

use ringmesh_ring::sim::{DiskFaults, Faults};
use serde_json::{Value, json};

use super::client::{Client, Message, Response};
use super::nemesis::{self, Fault};
use super::plan::Plan;
use super::world::World;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Every kind of direct get that finds the key `K.a`: the end of its subject, and its body.
const GETS: [(&str, &str); 5] = [
    (".K.a", ""),
    ("", r#"{"last_by_subj":"K.*"}"#),
    ("", r#"{"last_by_subj":"K.a"}"#),
    ("", r#"{"multi_last":["K.*"]}"#),
    ("", r#"{"seq":1,"batch":9,"next_by_subj":"K.>"}"#),
];

struct Cluster {
    world: World,
    /// One per server.
    clients: Vec<Client>,
    requests: usize,
}

impl Cluster {
    /// A cluster with the bucket `K`, whose key `K.a` has the value `old`.
    fn start(servers: usize, replicas: usize) -> Self {
        let mut plan = Plan { servers, shards_max: 3, ..Plan::cluster(0) };
        let disk = DiskFaults { latency_max: MILLISECOND, ..DiskFaults::NONE };
        plan.world.faults = Faults { latency_max: MILLISECOND, disk, ..Faults::NONE };
        let mut cluster = Self { world: World::start(&plan), clients: Vec::new(), requests: 0 };
        cluster.clients = (0..servers).map(|server| cluster.connect(server, "app")).collect();
        let config = json!({
            "subjects": ["K.*"],
            "num_replicas": replicas,
            "max_msgs_per_subject": 1,
            "allow_direct": true,
        });
        cluster.create("K", config);
        cluster.put(0, "old");
        cluster.world.run_for(3 * SECOND);
        cluster
    }

    fn connect(&mut self, server: usize, user: &str) -> Client {
        let number = self.world.next_tick();
        Client::connect(self.world.sim.world(), &self.world.machines[server], user, number).unwrap()
    }

    fn send(&mut self, server: usize, subject: &str, body: &str) -> usize {
        let message =
            Message { subject: subject.into(), payload: body.into(), ..Message::default() };
        self.requests += 1;
        self.clients[server].request(self.requests, &message);
        self.requests
    }

    /// The first response to a request, unless that takes more than two seconds.
    fn receive(&mut self, server: usize, request: usize) -> Option<Response> {
        (0..2000).find_map(|_| {
            self.world.run_for(MILLISECOND);
            let mut responses = Vec::new();
            self.clients[server].read(&mut responses);
            responses.into_iter().find(|response| response.request == request)
        })
    }

    /// Repeats a request until it succeeds.
    fn call(&mut self, server: usize, subject: &str, body: &str) -> Value {
        let response = (0..100).find_map(|_| {
            let request = self.send(server, subject, body);
            let response = self.receive(server, request)?;
            let body = serde_json::from_slice::<Value>(&response.payload).ok();
            let body = body.filter(|body| body["error"].is_null());
            if body.is_none() {
                self.world.run_for(50 * MILLISECOND);
            }
            body
        });
        response.unwrap_or_else(|| panic!("{subject} keeps failing"))
    }

    fn create(&mut self, name: &str, mut config: Value) {
        config["name"] = json!(name);
        self.call(0, &format!("$JS.API.STREAM.CREATE.{name}"), &config.to_string());
    }

    fn put(&mut self, server: usize, value: &str) {
        self.call(server, "K.a", value);
    }

    fn get(&mut self, server: usize, (tail, body): (&str, &str)) -> Option<String> {
        let request = self.send(server, &format!("$JS.API.DIRECT.GET.K{tail}"), body);
        let response =
            self.receive(server, request).filter(|response| response.status != Some(503));
        response.map(|response| String::from_utf8(response.payload).unwrap())
    }

    #[track_caller]
    fn expect(&mut self, server: usize, value: Option<&str>) {
        for get in GETS {
            assert_eq!(self.get(server, get).as_deref(), value, "{get:?} through n{server}");
        }
    }

    /// The servers of a stream, the leader first.
    fn replicas(&mut self, server: usize, stream: &str) -> Vec<usize> {
        let info = self.call(server, &format!("$JS.API.STREAM.INFO.{stream}"), "");
        let followers = info["cluster"]["replicas"].as_array().into_iter().flatten();
        let names =
            [&info["cluster"]["leader"]].into_iter().chain(followers.map(|peer| &peer["name"]));
        names.map(|name| name.as_str().unwrap()[1..].parse().unwrap()).collect()
    }

    fn cut(&self, one: usize, other: usize) {
        let machines = &self.world.machines;
        self.world.sim.world().partition(machines[one].ip, machines[other].ip);
    }

    fn report(&mut self, server: usize) -> ringmesh_base::report::JetStreamReport {
        self.world.machines[server].process.as_ref().unwrap().report(&mut self.world.sim)
    }
}

#[test]
#[ignore = "slow"]
fn a_get_through_any_server_returns_the_last_put() {
    for (servers, replicas) in [(3, 3), (5, 3), (5, 5)] {
        let mut cluster = Cluster::start(servers, replicas);
        for round in 0..servers * GETS.len() {
            let value = round.to_string();
            cluster.put(round % 2, &value);
            let get = GETS[round / servers];
            assert_eq!(cluster.get(round % servers, get), Some(value), "{get:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn followers_serve_their_own_clients_through_a_silent_failure_of_the_leader() {
    let mut cluster = Cluster::start(3, 3);
    let replicas = cluster.replicas(0, "K");
    nemesis::partition(&mut cluster.world, Fault::Isolate, replicas[0]);
    cluster.world.run_for(300 * MILLISECOND);
    cluster.expect(replicas[1], Some("old"));
    cluster.put(replicas[1], "new");
    cluster.expect(replicas[2], Some("new"));
    cluster.expect(replicas[0], None);
}

#[test]
#[ignore = "slow"]
fn a_silent_replica_attracts_no_gets_from_servers_without_one() {
    for rank in 0..2 {
        let mut cluster = Cluster::start(5, 3);
        let replicas = cluster.replicas(0, "K");
        nemesis::partition(&mut cluster.world, Fault::Isolate, replicas[rank]);
        // The routes time out later.
        cluster.world.run_for(3 * SECOND);
        for server in (0..5).filter(|server| !replicas.contains(server)) {
            (0..4).for_each(|_| cluster.expect(server, Some("old")));
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_follower_without_its_leader_passes_gets_on_until_it_has_caught_up() {
    let mut cluster = Cluster::start(3, 3);
    let [leader, bridge, cut_off] = cluster.replicas(0, "K")[..] else { panic!("three replicas") };
    cluster.cut(leader, cut_off);
    cluster.put(bridge, "new");
    cluster.expect(bridge, Some("new"));
    assert_ne!(cluster.get(cut_off, GETS[0]).as_deref(), Some("old"));
    cluster.world.run_for(3 * SECOND);
    cluster.expect(cut_off, Some("new"));

    let machines = &cluster.world.machines;
    cluster.world.sim.world().heal(machines[leader].ip, machines[cut_off].ip);
    cluster.world.sim.world().heal(machines[cut_off].ip, machines[leader].ip);
    cluster.world.run_for(10 * SECOND);
    // Only a replica that serves again can hold a get for the election.
    nemesis::partition(&mut cluster.world, Fault::Isolate, leader);
    cluster.world.run_for(300 * MILLISECOND);
    cluster.expect(cut_off, Some("new"));
}

#[test]
#[ignore = "slow"]
fn a_replica_that_restarts_alone_serves_no_get() {
    let mut cluster = Cluster::start(3, 3);
    cluster.put(0, "new");
    (0..3).for_each(|server| cluster.world.kill(server, false));
    cluster.world.machines[2].start(&mut cluster.world.sim);
    cluster.world.run_for(7 * SECOND);
    cluster.clients[2] = cluster.connect(2, "app");
    cluster.expect(2, None);
}

#[test]
#[ignore = "slow"]
fn a_leader_that_wakes_from_a_pause_serves_no_replaced_value() {
    let mut cluster = Cluster::start(3, 3);
    let replicas = cluster.replicas(0, "K");
    cluster.expect(replicas[0], Some("old"));
    let World { machines, sim, .. } = &mut cluster.world;
    machines[replicas[0]].process.as_mut().unwrap().pause(sim);
    nemesis::partition(&mut cluster.world, Fault::Isolate, replicas[0]);
    cluster.put(replicas[1], "new");
    let World { machines, sim, .. } = &mut cluster.world;
    machines[replicas[0]].process.as_mut().unwrap().resume(sim);
    assert_eq!(cluster.get(replicas[0], GETS[0]), None);
}

#[test]
#[ignore = "slow"]
fn a_mirror_without_its_link_leaves_the_gets_to_the_replicas_of_its_origin() {
    let mut cluster = Cluster::start(5, 3);
    cluster.create("M", json!({ "mirror": { "name": "K" }, "mirror_direct": true }));
    cluster.world.run_for(SECOND);
    let leader = cluster.replicas(0, "K")[0];
    let mirror = cluster.replicas(0, "M")[0];
    cluster.cut(leader, mirror);
    cluster.put(leader, "new");
    cluster.world.run_for(10 * SECOND);
    (0..5).for_each(|server| cluster.expect(server, Some("new")));
}

#[test]
#[ignore = "slow"]
pub fn a_stalled_server_gives_up_all_its_leaderships_until_its_disk_returns() {
    let mut cluster = Cluster::start(3, 3);
    let stalled = (0..3).find(|server| cluster.report(*server).leads).unwrap();
    let other = (stalled + 1) % 3;
    let names = ["A", "B", "C", "D", "E", "F"];
    names.iter().for_each(|name| cluster.create(name, json!({ "num_replicas": 3 })));
    assert!(names.iter().any(|name| cluster.replicas(other, name)[0] == stalled));
    let mut unreplicated = ["X", "Y", "Z"].into_iter();
    let name = unreplicated.find(|name| {
        cluster.create(name, json!({}));
        cluster.replicas(other, name) == [stalled]
    });
    cluster.world.run_for(3 * SECOND);

    cluster.world.machines[stalled].disk.set_stalled(true);
    cluster.send(other, name.unwrap(), "x");
    cluster.world.run_for(5 * SECOND);
    let report = cluster.report(stalled);
    assert!(report.problems.iter().any(|problem| problem.error.contains("stalled")));
    assert_eq!(
        (report.leads, report.streams_led),
        (false, 1),
        "only the unreplicated stream stays"
    );
    // A server finds a new stream in its own copy of the catalog, which a stalled disk cannot
    // update, so these requests go to another.
    for name in ["P", "Q", "R", "S", "T"] {
        let config = json!({ "name": name }).to_string();
        cluster.call(other, &format!("$JS.API.STREAM.CREATE.{name}"), &config);
        assert_ne!(cluster.replicas(other, name), [stalled]);
    }
    cluster.put(stalled, "new");
    cluster.expect(stalled, Some("new"));

    cluster.world.machines[stalled].disk.set_stalled(false);
    cluster.world.run_for(5 * SECOND);
    assert!(cluster.report(stalled).problems.is_empty());
}
