//! Route compression: negotiation and payload integrity.

use std::fmt;

use super::matrix::MODES;
use ringmesh_test_support::layout::{layouts, on_each};
use ringmesh_test_support::{Client, Layout, Plan, await_interest};

/// Two nodes, each with a mode.
struct Modes(Layout, [&'static str; 2]);

impl fmt::Display for Modes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} with {:?}", self.0, self.1)
    }
}

/// The mode that a node with mode `own` uses towards one with mode `remote`; `None` when
/// uncompressed.
fn negotiated<'a>(own: &'a str, remote: &'a str) -> Option<&'a str> {
    let uncompressed = ["off", "\"not supported\""];
    if uncompressed.contains(&own)
        || uncompressed.contains(&remote)
        || (own == "accept" && remote == "accept")
    {
        return None;
    }
    Some(match (own, remote) {
        ("accept", "s2_auto" | "on") | ("on", _) => "s2_fast",
        ("accept", _) => remote,
        _ => own,
    })
}

/// Compressible, incompressible and mixed payloads, some larger than a block.
fn bodies() -> Vec<Vec<u8>> {
    let mut random = fastrand::Rng::with_seed(7);
    let text = "{\"name\":\"Ringmesh\",\"kind\":\"broker\",\"value\":12345}\n";
    let noise: Vec<u8> = (0..300_000).map(|_| random.u8(..)).collect();
    let mixed: Vec<u8> =
        noise.chunks(97).flat_map(|chunk| [chunk, text.as_bytes()].concat()).collect();
    let mut bodies: Vec<_> =
        (0..200).map(|number| format!("{text}{number}").into_bytes()).collect();
    bodies.extend([noise, mixed, text.repeat(20_000).into_bytes(), Vec::new(), vec![0; 1_000_000]]);
    bodies
}

/// Sends the bodies one way and compares.
#[track_caller]
fn transfer(from: &mut Client, to: &mut Client, bodies: &[Vec<u8>]) {
    let sid = to.subscribe("bulk");
    await_interest(from, to);
    std::thread::scope(|scope| {
        scope.spawn(|| bodies.iter().for_each(|body| from.publish("bulk", body)));
        for (index, body) in bodies.iter().enumerate() {
            let received = to.message().payload;
            assert!(received == *body, "body {index} of {} bytes differs", body.len());
        }
    });
    to.unsubscribe(sid);
    to.flush();
}

#[test]
#[ignore = "slow"]
fn compression_is_negotiated_for_every_pair_of_modes() {
    let bodies = bodies();
    let layouts = layouts(2);
    let mut cases = Vec::new();
    for (row, one) in MODES.into_iter().enumerate() {
        for (column, other) in MODES.into_iter().enumerate() {
            // By default each pair runs once, and the layouts take turns.
            let turn = (row + column) % layouts.len();
            let chosen = ringmesh_test_support::scaled(&layouts[turn..=turn], &layouts);
            cases.extend(chosen.iter().map(|layout| Modes(layout.clone(), [one, other])));
        }
    }
    on_each(&cases, |Modes(layout, modes)| {
        let plan = Plan::new(layout).each(|index, node| {
            node.pool_size = Some(1);
            node.cluster = format!("compression: {}", modes[index]);
        });
        let cluster = plan.start();
        let mut clients = cluster.clients();
        let [first, second] = &mut clients[..] else { unreachable!("two clients") };
        transfer(first, second, &bodies);
        transfer(second, first, &bodies);
        for node in 0..2 {
            let negotiated = negotiated(modes[node], modes[1 - node]);
            let routez = cluster.routez(node);
            for route in routez["routes"].as_array().unwrap() {
                let shown = route["compression"].as_str().unwrap_or_default();
                let fits = match negotiated {
                    None => ["off", "not supported"].contains(&shown),
                    // A slow start can inflate the loopback RTT, so any level is acceptable.
                    Some("s2_auto") => shown.starts_with("s2_"),
                    Some(level) => shown == level,
                };
                assert!(fits, "node {node} shows {shown:?}, agreed was {negotiated:?}");
            }
        }
    });
}
