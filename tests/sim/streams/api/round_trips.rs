//! How many round trips between servers and disk writes an operation waits for in series.
//!
//! With a fixed delay on the network and none on the disks, or the reverse, an operation's virtual
//! time is a multiple of that delay. The expected counts are the table in
//! docs/internals/replication.md.

use std::time::Duration;

use ringmesh_ring::sim::{DiskFaults, Faults};
use serde_json::{Value, json};

use super::{Cluster, Login, MILLISECOND, Message, api};

const GUIDE: &str = include_str!("../../../../docs/internals/replication.md");

const DELAY: Duration = Duration::from_millis(40);
const KEYS: u64 = 3;

/// Sends a request about a stream, and waits for all that answers it.
type Operation = fn(&mut Cluster, Login, &str);

/// By the start of their rows in the table.
const OPERATIONS: [(&str, Operation); 7] = [
    ("a publish", |cluster, login, stream| {
        let ack = cluster.request(login, &Message::new(format!("{stream}.0"), "x")).json();
        assert!(ack["seq"].is_u64(), "{ack}");
    }),
    ("a fetch with acknowledgements", |cluster, login, stream| {
        fetch(cluster, login, stream, "WORKER");
    }),
    ("a fetch of an ordered consumer", |cluster, login, stream| {
        fetch(cluster, login, stream, "READER");
    }),
    ("a direct get", |cluster, login, stream| {
        let get = api(&format!("DIRECT.GET.{stream}.{stream}.1"), &Value::Null);
        assert_eq!(cluster.request(login, &get).text(), "x");
    }),
    ("a stream's or consumer's info", |cluster, login, stream| {
        let info = cluster.request(login, &api(&format!("STREAM.INFO.{stream}"), &Value::Null));
        assert!(info.json()["state"].is_object());
    }),
    ("a stream's or consumer's info", |cluster, login, stream| {
        let request = api(&format!("CONSUMER.INFO.{stream}.WORKER"), &Value::Null);
        assert_eq!(cluster.request(login, &request).json()["name"], "WORKER");
    }),
    ("the start of a watch", watch),
];

#[test]
#[ignore = "slow"]
fn operations_wait_for_the_documented_round_trips_and_writes() {
    let mut cluster = Cluster::with_shards(vec![2; 3], "");
    // Only the first shard receives API requests, so a watch takes another path if its stream is on
    // the second. Consecutive streams are on different shards.
    for (stream, operations) in [("S", &OPERATIONS[..]), ("T", &OPERATIONS[OPERATIONS.len() - 1..])]
    {
        set_delays(&mut cluster, Duration::ZERO, Duration::ZERO);
        let leader = prepare(&mut cluster, stream);
        let [near, far] = [leader, (leader + 1) % 3].map(|server| ("app", server));
        for (name, operation) in operations {
            let mut count = |login, network, disk| {
                set_delays(&mut cluster, network, disk);
                // Earlier writes complete, and the leader's lease for gets expires.
                cluster.run_for(3 * DELAY);
                let began = cluster.world.now();
                operation(&mut cluster, login, stream);
                // The client's own connection has the network's delay too.
                let time = cluster.world.now() - began - network;
                // Round to the nearest half, because the client reads only every 2 ms.
                let halves = (time + DELAY / 4).as_millis() / (DELAY / 2).as_millis();
                format!("{}{}", halves / 2, if halves.is_multiple_of(2) { "" } else { ".5" })
            };
            let trips = [near, far].map(|login| count(login, DELAY, Duration::ZERO));
            let writes = count(far, Duration::ZERO, DELAY);
            let counts = format!("| {} | {} | {writes} |", trips[0], trips[1]);
            let row = GUIDE.lines().find(|line| line.starts_with(&format!("| {name}")));
            assert!(row.is_some_and(|row| row.ends_with(&counts)), "{name} of {stream}: {counts}");
        }
    }
}

/// Creates a stream with messages and consumers, and returns its leader.
fn prepare(cluster: &mut Cluster, stream: &str) -> usize {
    let subjects = [format!("{stream}.*")];
    cluster
        .create(stream, json!({ "subjects": subjects, "num_replicas": 3, "allow_direct": true }));
    for seq in 1..=2 * KEYS {
        cluster.store(&format!("{stream}.{}", seq % KEYS), seq, "x");
    }
    cluster.put_durable(stream, "WORKER", json!({}));
    cluster.put_consumer(stream, "READER", &ordered());
    // A server's first request has to find the stream's leader.
    for server in 0..3 {
        cluster.ok_as(("app", server), &format!("STREAM.INFO.{stream}"), &Value::Null);
    }
    cluster.leader(stream)
}

/// Sets the time of every round trip, and of every synced write.
fn set_delays(cluster: &mut Cluster, round_trip: Duration, write: Duration) {
    let disk = DiskFaults { latency_min: write, latency_max: write, ..DiskFaults::NONE };
    let one_way = round_trip / 2;
    let faults = Faults { latency_min: one_way, latency_max: one_way, disk, ..Faults::NONE };
    cluster.world.sim.world().set_faults(faults);
}

fn ordered() -> Value {
    let inactive_threshold = (300_000 * MILLISECOND).as_nanos();
    json!({
        "ack_policy": "none", "mem_storage": true, "num_replicas": 1,
        "inactive_threshold": inactive_threshold,
    })
}

fn fetch(cluster: &mut Cluster, login: Login, stream: &str, consumer: &str) {
    let pull = api(&format!("CONSUMER.MSG.NEXT.{stream}.{consumer}"), &json!(1));
    assert_eq!(cluster.request(login, &pull).text(), "x");
}

fn watch(cluster: &mut Cluster, login: Login, stream: &str) {
    let (client, number) = cluster.client(login);
    client.listen(number, &format!("watch.{number}"));
    let mut config = ordered();
    config["deliver_subject"] = json!(format!("watch.{number}"));
    config["deliver_policy"] = json!("last_per_subject");
    config["filter_subject"] = json!(format!("{stream}.*"));
    config["max_deliver"] = json!(1);
    let body = json!({ "stream_name": stream, "config": config });
    let request = api(&format!("CONSUMER.CREATE.{stream}.W{number}"), &body);
    assert_eq!(cluster.request(login, &request).json()["num_pending"], KEYS);
    (0..KEYS).for_each(|_| assert_eq!(cluster.next(number).text(), "x"));
}
