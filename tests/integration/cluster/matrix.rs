//! Combinations of route options: passwords, TLS, compression, pool size and seed server.
//!
//! `CLUSTER_MATRIX=whole` runs all 1,024 meshes per layout. The default is a sample that covers
//! every value of every option.

use std::collections::BTreeSet;
use std::fmt;

use ringmesh_test_support::certificates::Authority;
use ringmesh_test_support::client::await_interest_all;
use ringmesh_test_support::layout::{layouts, on_each};
use ringmesh_test_support::{Layout, Plan};

/// Every mode that a configuration may name, without the aliases.
pub(super) const MODES: [&str; 8] =
    ["\"not supported\"", "off", "accept", "on", "s2_auto", "s2_fast", "s2_better", "s2_best"];
const POOLS: [i32; 4] = [1, 3, 5, -1];
/// The sampling stride. It is coprime with each option's value count, so the sample covers all
/// values.
const ONE_IN: usize = 99;

/// The kinds of nodes of one mesh, and their options.
struct Mesh {
    layout: Layout,
    passwords: bool,
    tls: bool,
    pool_size: i32,
    modes: [&'static str; 3],
}

impl fmt::Display for Mesh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { layout, passwords, tls, pool_size, modes } = self;
        write!(f, "{layout}: passwords {passwords}, tls {tls}, pool {pool_size}, {modes:?}")
    }
}

/// All meshes. For each setting of the other options, 64 meshes cover every pair of compression
/// modes between any two nodes.
fn all() -> Vec<Mesh> {
    let mut meshes = Vec::new();
    for layout in layouts(3) {
        for (passwords, tls) in [(false, false), (false, true), (true, false), (true, true)] {
            for pool_size in POOLS {
                for pair in 0..MODES.len().pow(2) {
                    let (one, other) = (pair % MODES.len(), pair / MODES.len());
                    let modes = [one, other, (one + other) % MODES.len()].map(|mode| MODES[mode]);
                    let layout = layout.clone();
                    meshes.push(Mesh { layout, passwords, tls, pool_size, modes });
                }
            }
        }
    }
    meshes
}

fn some_of(meshes: Vec<Mesh>) -> Vec<Mesh> {
    let chosen: Vec<_> = meshes.into_iter().step_by(ONE_IN).collect();
    for node in 0..3 {
        let seen: BTreeSet<_> = chosen.iter().map(|mesh| mesh.modes[node]).collect();
        assert_eq!(seen.len(), MODES.len(), "the choice leaves out modes");
    }
    assert_eq!(chosen.iter().map(|mesh| mesh.pool_size).collect::<BTreeSet<_>>().len(), 4);
    chosen
}

#[test]
#[ignore = "slow"]
fn delivery_is_exactly_once_for_every_option_combination() {
    const EACH: usize = 50;
    let whole = std::env::var("CLUSTER_MATRIX").is_ok_and(|matrix| matrix == "whole");
    let meshes = if whole { all() } else { some_of(all()) };
    on_each(&meshes, |mesh| {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::new(dir.path(), "authority");
        let plan = Plan::new(&mesh.layout).each(|index, node| {
            node.pool_size = Some(mesh.pool_size);
            let mut lines = vec![format!("compression: {}", mesh.modes[index])];
            if mesh.tls {
                lines.push(ca.tls(dir.path(), &node.name, &["127.0.0.1"]));
            }
            if mesh.passwords {
                lines.push("authorization { user: route, password: s3cret, timeout: 5 }".into());
                for route in &mut node.routes {
                    *route = route.replace("nats://", "nats://route:s3cret@");
                }
            }
            node.cluster = lines.join("\n");
        });
        let cluster = plan.start();
        let mut clients = cluster.clients();
        for client in &mut clients {
            client.queue_subscribe("work", "group");
            client.subscribe("news");
        }
        await_interest_all(&mut clients);
        for client in &mut clients {
            for number in 0..EACH {
                client.publish("work", number.to_string());
            }
            client.publish("news", "to everybody");
        }
        await_interest_all(&mut clients);
        let received: Vec<_> = clients.iter_mut().flat_map(|client| client.take_all()).collect();
        let broadcasts = received.iter().filter(|message| message.text() == "to everybody").count();
        assert_eq!((broadcasts, received.len() - broadcasts), (3 * 3, 3 * EACH), "{mesh}");
    });
}
