//! On a full link, a small write does not wait for another stream, which keeps most of the link.

use std::time::Duration;

use ringmesh_ring::sim::Rng;
use serde_json::json;

use super::{APP, Cluster, MILLISECOND, Message, NAMES, SECOND};

/// What a small write may take beyond the round trip.
const WAIT_MAX: Duration = Duration::from_millis(60);
const WARM_UP: Duration = Duration::from_secs(3);
const MEASUREMENT: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug)]
struct Case {
    bytes_per_second: u32,
    round_trip_millis: u32,
    /// The size of a bulk message, and how many of them each bulk stream keeps in flight.
    bulk: (usize, usize),
    /// Their names and leaders.
    bulk_streams: &'static [(&'static str, usize)],
    shards: usize,
}

const NARROW: Case = Case {
    bytes_per_second: 2_000_000,
    round_trip_millis: 0,
    bulk: (64_000, 32),
    bulk_streams: &[("LAKE", 0)],
    shards: 1,
};

#[test]
#[ignore = "slow"]
fn a_put_passes_a_bulk_stream() {
    check(NARROW);
    check(Case { bytes_per_second: 250_000, bulk: (16_000, 32), ..NARROW });
}

#[test]
#[ignore = "slow"]
fn a_put_passes_messages_of_a_megabyte_on_a_long_path() {
    check(Case { bulk: (1_000_000, 3), round_trip_millis: 100, ..NARROW });
}

#[test]
#[ignore = "slow"]
fn a_put_passes_the_bulk_streams_of_several_shards() {
    check(Case {
        bulk_streams: &[("LAKE", 0), ("POND", 0), ("SEA", 0)],
        bulk: (64_000, 16),
        shards: 3,
        ..NARROW
    });
}

#[test]
#[ignore = "slow"]
fn a_put_passes_bulk_streams_in_both_directions() {
    let bulk_streams = &[("LAKE", 0), ("POND", 1)];
    check(Case { bulk_streams, bytes_per_second: 1_000_000, bulk: (32_000, 16), ..NARROW });
}

#[test]
#[ignore = "slow"]
fn a_put_passes_a_flood_of_small_messages() {
    check(Case { bytes_per_second: 500_000, bulk: (2_000, 200), round_trip_millis: 20, ..NARROW });
}

#[test]
#[ignore = "slow"]
fn a_put_passes_a_catch_up() {
    let case = Case { bytes_per_second: 1_000_000, ..NARROW };
    let mut cluster = start(case);
    cluster.kill(2);
    cluster.run_for(super::FAILOVER);
    let message = bulk_message("LAKE", 500_000);
    (0..16).for_each(|_| assert!(!cluster.request(APP, &message).is_error()));
    narrow(&cluster, case);
    cluster.world.machines[2].start_with_shards(&mut cluster.world.sim, 1);
    let missing = |cluster: &mut Cluster| 8_000_000_u64.saturating_sub(cluster.report(2).bytes);
    cluster.eventually("the catch-up", |cluster| missing(cluster) < 7_000_000);
    // The puts now need the server that is catching up.
    cluster.kill(1);
    cluster.run_for(SECOND);
    let (began, before) = (cluster.world.now(), missing(&mut cluster));
    let mut longest = Duration::ZERO;
    while cluster.world.now() < began + 4 * SECOND {
        let sent = cluster.world.now();
        assert!(!cluster.request(APP, &Message::new("POS", "v")).is_error());
        longest = longest.max(cluster.world.now() - sent);
        cluster.run_for(37 * MILLISECOND);
    }
    let after = missing(&mut cluster);
    assert!(longest <= WAIT_MAX, "a put takes {longest:?}");
    assert!(
        after > 0 && before - after >= 3_000_000,
        "{before} and then {after} bytes are missing"
    );
}

fn check(case: Case) {
    let mut cluster = start(case);
    narrow(&cluster, case);
    let (size, in_flight) = case.bulk;
    let mut bulk = Vec::new();
    for &(stream, leader) in case.bulk_streams {
        let (reply, message) = (format!("acks.{stream}"), bulk_message(stream, size));
        bulk.push((cluster.subscribe(("app", leader), &reply), leader, reply, message));
    }
    for (_, leader, reply, message) in &bulk {
        (0..in_flight).for_each(|_| cluster.publish(("app", *leader), reply, message));
    }

    let began = cluster.world.now() + WARM_UP;
    let (mut puts, mut waits, mut stored) = (Vec::new(), Vec::new(), [Vec::new(), Vec::new()]);
    for tick in 0.. {
        let now = cluster.world.now();
        if now >= began + MEASUREMENT {
            break;
        }
        if tick % 17 == 0 && now >= began {
            puts.push((cluster.send(APP, &Message::new("POS", "v")), now));
        }
        cluster.run_for(2 * MILLISECOND);
        let now = cluster.world.now();
        for ack in std::mem::take(&mut cluster.received) {
            assert!(ack.json()["seq"].is_u64(), "{case:?}: {}", ack.text());
            if let Some(at) = puts.iter().position(|(number, _)| *number == ack.request) {
                waits.push(now - puts.remove(at).1);
            } else if let Some((_, leader, reply, message)) =
                bulk.iter().find(|it| it.0 == ack.request)
            {
                cluster.publish(("app", *leader), reply, message);
                stored[*leader].extend((now >= began).then_some(now));
            }
        }
    }

    waits.extend(puts.iter().map(|(_, sent)| cluster.world.now() - *sent));
    let longest = waits.iter().max().unwrap().saturating_sub(MILLISECOND * case.round_trip_millis);
    for times in stored.iter().filter(|times| !times.is_empty()) {
        let span = *times.last().unwrap() - times[0];
        let bytes = times.iter().filter(|at| **at > times[0]).count() * size;
        let percent =
            bytes as u128 * 100_000 / span.as_millis() / u128::from(case.bytes_per_second);
        let seen = format!("{case:?}: a put waits for {longest:?}, and bulk has {percent} %");
        tracing::info!("{seen}");
        assert!(longest <= WAIT_MAX && percent >= 80, "{seen}");
    }
    assert!(case.bulk_streams.iter().all(|(_, leader)| stored[*leader].len() > 3), "{case:?}");
}

/// Starts a cluster with the bulk streams, and the stream `POS` on its first server.
fn start(case: Case) -> Cluster {
    let mut cluster = Cluster::with_plan(vec![case.shards; 3], "", |plan| {
        // Like a real socket, a connection takes far more than a narrow link carries.
        plan.world.window = 8 << 20;
    });
    for &(stream, leader) in case.bulk_streams.iter().chain(&[("POS", 0)]) {
        cluster.create(stream, json!({ "num_replicas": 3, "storage": "memory" }));
        if cluster.leader(stream) != leader {
            let request = json!({ "placement": { "preferred": NAMES[leader] } });
            cluster.ok(&format!("STREAM.LEADER.STEPDOWN.{stream}"), &request);
            cluster.eventually("the new leader", |cluster| cluster.leader(stream) == leader);
        }
    }
    cluster
}

fn narrow(cluster: &Cluster, case: Case) {
    let ip = |server: usize| cluster.world.machines[server].ip;
    let delay = MILLISECOND * case.round_trip_millis / 2;
    for (a, b) in [(0, 1), (0, 2), (1, 2)] {
        cluster.world.sim.world().narrow(ip(a), ip(b), case.bytes_per_second, delay);
    }
}

/// A message that a route cannot compress.
fn bulk_message(stream: &str, size: usize) -> Message {
    let mut random = Rng::new(1);
    let bytes = std::iter::repeat_with(|| random.any().to_le_bytes());
    Message::new(stream, bytes.flatten().take(size).collect::<Vec<_>>())
}
