//! Reads that wait for no other server: `direct_gets: local`, the lease of infos, and streams with
//! two replicas.

use std::time::Duration;

use ringmesh_ring::sim::Faults;
use serde_json::{Value, json};

use super::{APP, NAMES, api, index_of};
use super::{Cluster, FAILOVER, MILLISECOND, Message, NO_RESPONDERS, PROPAGATION, SECOND};
use crate::streams::nemesis::{self, Fault};

const LOCAL: &str = "direct_gets: local";
const ROUND_TRIP: Duration = Duration::from_millis(20);

impl Cluster {
    /// Creates the bucket `K`, whose keys `K.a` and `K.b` are `old`. Returns the servers of its
    /// replicas, the leader first, and then the other servers.
    fn bucket(&mut self, replicas: usize) -> Vec<usize> {
        let mut config = json!({ "subjects": ["K.*"], "num_replicas": replicas });
        config["allow_direct"] = json!(true);
        config["max_msgs_per_subject"] = json!(1);
        config["allow_atomic"] = json!(true);
        config["allow_rollup_hdrs"] = json!(true);
        self.create("K", config);
        self.store("K.a", 1, "old");
        self.store("K.b", 2, "old");
        self.run_for(2 * SECOND);
        let group = self.info("K")["cluster"].take();
        let followers = group["replicas"].as_array().unwrap().iter().map(|peer| &peer["name"]);
        let mut servers: Vec<_> =
            [&group["leader"]].into_iter().chain(followers).map(index_of).collect();
        let others: Vec<_> = (0..self.shards.len()).filter(|at| !servers.contains(at)).collect();
        servers.extend(others);
        servers
    }

    /// The value of `K.a`; `None` for "no responders".
    #[track_caller]
    fn get(&mut self, server: usize) -> Option<String> {
        let response = self.request(("app", server), &get_key());
        (response.status != NO_RESPONDERS).then(|| response.text())
    }

    /// Asserts that each get finds `value` within `patience`, for some seconds.
    #[track_caller]
    fn keeps_reading(&mut self, server: usize, value: &str, patience: Duration) {
        // That is long enough for a leaderless replica to hibernate.
        let end = self.world.now() + 7 * SECOND;
        while self.world.now() < end {
            let began = self.world.now();
            assert_eq!(
                self.get(server).as_deref(),
                Some(value),
                "{:?} before the end",
                end - began
            );
            assert!(self.world.now() - began <= patience, "{:?}", self.world.now() - began);
            self.run_for(45 * MILLISECOND);
        }
    }

    /// Asserts that an isolated server responds to gets, and only with "no responders". The first
    /// gets may vanish in a route that has yet to time out.
    #[track_caller]
    fn refuses_gets(&mut self, server: usize) {
        self.received.clear();
        let deadline = self.world.now() + 180 * SECOND;
        while self.received.is_empty() {
            assert!(self.world.now() < deadline, "no get receives a response");
            self.send(("app", server), &get_key());
            self.run_for(2 * SECOND);
        }
        assert!(self.received.iter().all(|response| response.status == NO_RESPONDERS));
    }

    fn set_round_trip(&mut self) {
        let one_way = ROUND_TRIP / 2;
        let faults = Faults { latency_min: one_way, latency_max: one_way, ..Faults::NONE };
        self.world.sim.world().set_faults(faults);
        for server in 0..self.shards.len() {
            self.client(("app", server));
        }
        self.run_for(2 * PROPAGATION);
    }

    /// The round trips of a request, apart from that of the client's own connection.
    fn round_trips(&mut self, server: usize, request: &Message) -> u128 {
        let began = self.world.now();
        assert_eq!(self.request(("app", server), request).status, None);
        (self.world.now() - began - ROUND_TRIP * 3 / 4).as_millis() / ROUND_TRIP.as_millis()
    }

    /// Changes a server's `jetstream` block, which has had no options.
    fn reload(&mut self, server: usize, options: &str) {
        let machine = &self.world.machines[server];
        let config =
            machine.config.replace("jetstream { store", &format!("jetstream {{ {options}, store"));
        machine.process.as_ref().unwrap().reload(&config);
        self.run_for(2 * SECOND);
    }

    fn shut_down(&mut self, server: usize) {
        self.world.machines[server].process.as_mut().unwrap().shut_down();
        self.clients.retain(|(_, at), _| *at != server);
    }
}

fn get_key() -> Message {
    api("DIRECT.GET.K.K.a", &Value::Null)
}

#[test]
fn a_local_get_takes_no_round_trip_beside_a_writer_of_another_key() {
    let mut cluster = Cluster::start(3, LOCAL);
    cluster.bucket(3);
    cluster.set_round_trip();
    let bodies = [json!({ "last_by_subj": "K.a" }), json!({ "seq": 1 })];
    for get in bodies.iter().map(|body| api("DIRECT.GET.K", body)).chain([get_key()]) {
        for server in 0..3 {
            cluster.send(("app", server), &Message::new("K.b", "new"));
            assert_eq!(cluster.round_trips(server, &get), 0, "{} at {server}", get.subject);
        }
    }
}

#[test]
fn the_leader_answers_at_once_beside_a_put_that_evicts_the_history_of_another_key() {
    let mut cluster = Cluster::start(3, LOCAL);
    let mut config = json!({ "subjects": ["K.*"], "num_replicas": 3, "allow_direct": true });
    config["max_msgs_per_subject"] = json!(2);
    cluster.create("K", config);
    for (seq, key) in (1..).zip(["K.a", "K.a", "K.b", "K.b"]) {
        cluster.store(key, seq, "old");
    }
    let leader = cluster.leader("K");
    cluster.set_round_trip();
    cluster.send(("app", leader), &Message::new("K.b", "new"));
    assert_eq!(cluster.round_trips(leader, &get_key()), 0);
    // The key's previous value would reveal this removal.
    let delete = api("STREAM.MSG.DELETE.K", &json!({ "seq": 2, "no_erase": true }));
    cluster.send(("app", leader), &delete);
    cluster.run_for(2 * MILLISECOND);
    assert_eq!(cluster.round_trips(leader, &get_key()), 1);
}

#[test]
fn a_local_get_finds_its_own_put_although_the_replica_has_yet_to_apply_it() {
    let mut cluster = Cluster::start(4, LOCAL);
    let [_, follower, _, outsider] = cluster.bucket(3)[..] else { panic!("four servers") };
    let bodies = [
        json!({ "last_by_subj": "K.a" }),
        json!({ "last_by_subj": "K.*" }),
        json!({ "multi_last": ["K.a"] }),
        json!({ "seq": 6 }),
    ];
    let gets = bodies.iter().map(|body| (follower, api("DIRECT.GET.K", body)));
    let gets = gets.chain([follower].into_iter().chain([outsider; 6]).map(|at| (at, get_key())));
    for (seq, (server, get)) in (3_u64..).zip(gets) {
        cluster.world.machines[follower].set_stalled(true);
        cluster.store_as(("app", server), "K.a", seq, &seq.to_string());
        let number = cluster.send(("app", server), &get);
        cluster.run_for(PROPAGATION);
        cluster.world.machines[follower].set_stalled(false);
        assert_eq!(cluster.next(number).text(), seq.to_string(), "through {server}");
        cluster.run_for(SECOND);
    }
}

#[test]
fn a_local_get_sees_what_its_own_put_has_done_to_another_key() {
    let mut cluster = Cluster::start(3, LOCAL);
    let follower = cluster.bucket(3)[1];
    let put = |subject, headers: &str| Message {
        headers: headers.into(),
        ..Message::new(subject, "new")
    };
    cluster
        .request(("app", follower), &put("K.a", "Nats-Batch-Id: 1\r\nNats-Batch-Sequence: 1\r\n"));
    let commit = "Nats-Batch-Id: 1\r\nNats-Batch-Sequence: 2\r\nNats-Batch-Commit: 1\r\n";
    for (headers, status, value) in [(commit, None, "new"), ("Nats-Rollup: all\r\n", Some(404), "")]
    {
        cluster.run_for(2 * SECOND);
        cluster.world.machines[follower].set_stalled(true);
        assert!(cluster.request(("app", follower), &put("K.b", headers)).json()["error"].is_null());
        let number = cluster.send(("app", follower), &get_key());
        cluster.run_for(PROPAGATION);
        cluster.world.machines[follower].set_stalled(false);
        let response = cluster.next(number);
        assert_eq!((response.status, response.text().as_str()), (status, value));
    }
}

#[test]
fn a_local_get_finds_the_put_of_another_server_as_soon_as_its_commit_has_arrived() {
    let mut cluster = Cluster::start(3, LOCAL);
    let servers = cluster.bucket(3);
    cluster.store_as(("app", servers[0]), "K.a", 3, "new");
    cluster.run_for(5 * MILLISECOND);
    assert_eq!(cluster.get(servers[1]).as_deref(), Some("new"));
}

#[test]
#[ignore = "slow"]
fn the_last_server_goes_on_serving_local_gets_also_after_its_restart() {
    for rank in 0..2 {
        let mut cluster = Cluster::start(3, LOCAL);
        let last = cluster.bucket(3)[rank];
        (0..3).filter(|server| *server != last).for_each(|server| cluster.kill(server));
        cluster.keeps_reading(last, "old", PROPAGATION);
        cluster.kill(last);
        cluster.world.machines[last].start(&mut cluster.world.sim);
        cluster.run_for(6 * SECOND);
        assert_eq!(cluster.get(last).as_deref(), Some("old"));
    }
}

#[test]
#[ignore = "slow"]
fn no_get_returns_a_put_that_a_lone_leader_could_not_commit() {
    for (options, replicas) in [(LOCAL, 3), ("", 2)] {
        let mut cluster = Cluster::start(3, options);
        let servers = cluster.bucket(replicas);
        servers[1..replicas].iter().for_each(|server| cluster.kill(*server));
        cluster.send(("app", servers[0]), &Message::new("K.a", "uncommitted"));
        for _ in 0..40 {
            cluster.send(("app", servers[0]), &get_key());
            cluster.run_for(50 * MILLISECOND);
        }
        assert!(cluster.received.iter().all(|response| response.text() != "uncommitted"));
        cluster.keeps_reading(servers[0], "old", PROPAGATION);
    }
}

#[test]
#[ignore = "slow"]
fn a_replica_that_is_being_rebuilt_answers_no_local_get() {
    let mut cluster = Cluster::start(3, LOCAL);
    let servers = cluster.bucket(3);
    let wiped = servers[1];
    cluster.kill(wiped);
    cluster.world.machines[wiped].wipe();
    cluster.world.machines[wiped].start(&mut cluster.world.sim);
    for _ in 0..400 {
        cluster.run_for(10 * MILLISECOND);
        let value = cluster.get(wiped);
        assert!(value.as_ref().is_none_or(|value| value == "old"), "{value:?}");
    }
    cluster.await_messages(&[2, 2, 2]);
    cluster.run_for(FAILOVER);
    (0..3).filter(|server| *server != wiped).for_each(|server| cluster.kill(server));
    cluster.keeps_reading(wiped, "old", PROPAGATION);
}

#[test]
#[ignore = "slow"]
fn a_follower_that_lags_leaves_local_gets_to_the_other_replicas() {
    let mut cluster = Cluster::start(3, LOCAL);
    let servers = cluster.bucket(3);
    cluster.world.machines[servers[1]].set_stalled(true);
    cluster.store_as(("app", servers[0]), "K.a", 3, "new");
    cluster.run_for(2 * SECOND);
    assert_eq!(cluster.get(servers[1]).as_deref(), Some("new"));
}

#[test]
#[ignore = "slow"]
fn a_reload_turns_local_gets_on_and_off_even_without_a_quorum() {
    let mut cluster = Cluster::start(3, "");
    let last = cluster.bucket(3)[1];
    (0..3).filter(|server| *server != last).for_each(|server| cluster.kill(server));
    cluster.run_for(8 * SECOND);
    assert_eq!(cluster.get(last), None);
    cluster.reload(last, LOCAL);
    assert_eq!(cluster.get(last).as_deref(), Some("old"));
    cluster.reload(last, "direct_gets: confirmed");
    assert_eq!(cluster.get(last), None);
}

#[test]
fn infos_share_the_lease_of_gets() {
    let mut cluster = Cluster::start(3, "");
    let leader = cluster.bucket(3)[0];
    cluster.put_durable("K", "C", json!({}));
    cluster.set_round_trip();
    for endpoint in ["STREAM.INFO.K", "CONSUMER.INFO.K.C"] {
        let info = api(endpoint, &Value::Null);
        let trips: Vec<_> = (0..8).map(|_| cluster.round_trips(leader, &info)).collect();
        assert_eq!(trips, [1, 0, 0, 0, 0, 0, 0, 0], "{endpoint}");
        cluster.run_for(2 * PROPAGATION);
    }
}

#[test]
#[ignore = "slow"]
fn a_deposed_leader_returns_no_info_after_its_lease() {
    let mut cluster = Cluster::start(3, "");
    let servers = cluster.bucket(3);
    let info = api("STREAM.INFO.K", &Value::Null);
    cluster.request(("app", servers[0]), &info);
    cluster.world.pause(servers[0]);
    nemesis::partition(&mut cluster.world, Fault::Isolate, servers[0]);
    cluster.run_for(FAILOVER);
    cluster.store_as(("app", servers[1]), "K.a", 3, "new");
    cluster.world.resume(servers[0]);
    assert!(cluster.request(("app", servers[0]), &info).json()["state"].is_null());
}

#[test]
#[ignore = "slow"]
fn two_replicas_stay_readable_through_a_rollout() {
    for (size, options) in [(2, LOCAL), (3, "")] {
        let mut cluster = Cluster::start(size, options);
        let servers = cluster.bucket(2);
        // First the follower stops, and then each leader in turn, right after a put.
        for seq in 3..6 {
            let leader = cluster.leader("K");
            let follower = servers[usize::from(leader == servers[0])];
            let (stopped, other) = if seq == 3 { (follower, leader) } else { (leader, follower) };
            cluster.store_as(("app", other), "K.a", seq, &seq.to_string());
            cluster.shut_down(stopped);
            cluster.keeps_reading(other, &seq.to_string(), SECOND);
            if size == 3 {
                // That is how a client binds the bucket.
                let info =
                    cluster.request(("app", other), &api("STREAM.INFO.K", &Value::Null)).json();
                assert_eq!(info["state"]["last_seq"], seq, "{info}");
                assert_eq!(info["config"]["max_msgs_per_subject"], 1);
            }
            cluster.world.machines[stopped].start(&mut cluster.world.sim);
            cluster.keeps_reading(other, &seq.to_string(), SECOND);
        }
    }
}

#[test]
#[ignore = "slow"]
fn the_leader_of_two_serves_gets_while_its_follower_crashes_and_returns_empty() {
    let mut cluster = Cluster::start(3, "");
    let [leader, follower, outsider] = cluster.bucket(2)[..] else { panic!("three servers") };
    cluster.kill(follower);
    cluster.keeps_reading(leader, "old", SECOND);
    assert_eq!(cluster.get(outsider).as_deref(), Some("old"));
    cluster.world.machines[follower].wipe();
    cluster.restart(follower);
    cluster.store_as(("app", outsider), "K.a", 3, "new");
    (0..3).for_each(|server| assert_eq!(cluster.get(server).as_deref(), Some("new")));
}

#[test]
#[ignore = "slow"]
fn one_of_two_serves_no_get_if_it_may_have_missed_a_commit() {
    let mut cluster = Cluster::start(3, "");
    let [leader, follower, _] = cluster.bucket(2)[..] else { panic!("three servers") };
    // The follower has the entry, but would learn of its commit only after 100 ms.
    cluster.store_as(("app", leader), "K.a", 3, "new");
    cluster.kill(leader);
    cluster.run_for(FAILOVER);
    assert_eq!(cluster.get(follower), None);
    let info = cluster.request(("app", follower), &api("STREAM.INFO.K", &Value::Null)).json();
    assert_eq!(info["error"]["err_code"], 10008, "{info}");

    cluster.restart(leader);
    let copy = cluster.world.machines[leader].copy_store();
    cluster.store_as(("app", leader), "K.a", 4, "newer");
    [leader, follower].into_iter().for_each(|server| cluster.kill(server));
    cluster.world.machines[leader].restore_store(copy);
    cluster.world.machines[leader].start(&mut cluster.world.sim);
    cluster.run_for(2 * FAILOVER);
    assert_eq!(cluster.get(leader), None);
}

#[test]
#[ignore = "slow"]
fn the_leader_of_two_serves_no_get_if_an_operator_could_have_replaced_it() {
    let mut cluster = Cluster::start(3, "");
    let [leader, follower, _] = cluster.bucket(2)[..] else { panic!("three servers") };
    assert_eq!(cluster.get(leader).as_deref(), Some("old"));
    nemesis::partition(&mut cluster.world, Fault::Isolate, leader);
    cluster.run_for(FAILOVER);
    cluster.ok_as(("sys", follower), "SERVER.REMOVE", &json!({ "peer": NAMES[leader] }));
    cluster.run_for(FAILOVER);
    cluster.store_as(("app", follower), "K.a", 3, "new");
    cluster.refuses_gets(leader);
}

#[test]
#[ignore = "slow"]
fn one_of_two_servers_serves_no_get_since_the_other_could_have_been_rescued() {
    for rank in 0..2 {
        let mut cluster = Cluster::start(2, "");
        let server = cluster.bucket(2)[rank];
        assert_eq!(cluster.get(server).as_deref(), Some("old"));
        nemesis::partition(&mut cluster.world, Fault::Isolate, server);
        cluster.run_for(FAILOVER);
        cluster.refuses_gets(server);
    }
}

#[test]
#[ignore = "slow"]
fn the_leader_of_two_serves_no_get_after_a_freeze_in_which_it_could_have_been_replaced() {
    let mut cluster = Cluster::start(3, "");
    let [leader, follower, _] = cluster.bucket(2)[..] else { panic!("three servers") };
    cluster.kill(follower);
    cluster.keeps_reading(leader, "old", SECOND);
    cluster.world.pause(leader);
    nemesis::partition(&mut cluster.world, Fault::Isolate, leader);
    cluster.run_for(FAILOVER);
    cluster.world.resume(leader);
    cluster.refuses_gets(leader);
}

/// Queues send long bodies from the buffers of the store. Those buffers pass through held
/// deliveries, mailboxes and routes, and must stay in order with the short bodies that are copied.
#[test]
fn long_and_short_messages_are_read_intact_and_in_order_on_every_server() {
    let lens = [300_000, 5, 20_000, 16_381, 16_382, 0, 70_000];
    let payloads: Vec<Vec<u8>> = (0..)
        .zip(lens)
        .map(|(first, len)| (0..251).cycle().skip(first).take(len).collect())
        .collect();
    let mut cluster = Cluster::start(3, "");
    for (name, mut config) in [
        ("FILE", json!({})),
        ("MEMORY", json!({ "storage": "memory" })),
        ("COMPRESSED", json!({ "compression": "s2" })),
        ("REPLICATED", json!({ "num_replicas": 3 })),
    ] {
        config["allow_direct"] = json!(true);
        cluster.create(name, config);
        for payload in &payloads {
            assert!(!cluster.request(APP, &Message::new(name, payload.clone())).is_error());
        }
        for (server, consumer) in NAMES[..3].iter().enumerate() {
            cluster.put_durable(name, consumer, json!({}));
            let next = format!("CONSUMER.MSG.NEXT.{name}.{consumer}");
            let pull = cluster.send(("app", server), &api(&next, &json!({ "batch": lens.len() })));
            for (seq, payload) in (1..).zip(&payloads) {
                assert!(cluster.next(pull).payload == *payload, "{name} {seq} on {server}");
                let get = api(&format!("DIRECT.GET.{name}"), &json!({ "seq": seq }));
                let found = cluster.request(("app", server), &get);
                assert!(found.payload == *payload, "{name} {seq} on {server}");
            }
        }
    }
}
