//! A configuration opens the same ports as with nats-server.

use std::collections::BTreeSet;

use super::run::{Server, both};

const LOGIN: &str = "authorization { user: u, password: p }";

/// Ringmesh's default route port is a documented difference, so each `cluster` block without a port
/// stands beside a login.
const CONFIGS: &[&str] = &[
    "",
    "http: \"127.0.0.1:-1\"",
    "cluster { name: c }",
    "cluster { name: c, listen: \"127.0.0.1:-1\" }",
    "LOGIN, cluster { name: c, listen: \"127.0.0.1:-1\" }",
    "LOGIN, cluster { name: c, routes: [\"nats://127.0.0.1:1\"] }",
    "LOGIN, cluster { name: c, host: 127.0.0.1 }",
    "LOGIN, cluster { routes: [\"nats://127.0.0.1:1\"], port: 0 }",
    "LOGIN, server_name: a, jetstream: on, cluster { name: c, routes: [\"nats://127.0.0.1:1\"] }",
    "accounts { A { users: [{user: u}] } }, no_auth_user: u, cluster { name: c, host: 127.0.0.1 }",
    "leafnodes { host: 127.0.0.1 }",
    "leafnodes { listen: \"127.0.0.1:-1\" }",
    "websocket { host: 127.0.0.1, no_tls: true }",
    "websocket { listen: \"127.0.0.1:-1\", no_tls: true }",
    "mqtt { host: 127.0.0.1 }",
    "gateway { name: g, listen: \"127.0.0.1:-1\" }",
];

#[test]
#[ignore = "slow"]
fn a_configuration_opens_the_listeners_of_nats_server() {
    for config in CONFIGS {
        let dir = tempfile::tempdir().unwrap();
        let [reference, ours] = both(&config.replace("LOGIN", LOGIN), &[], dir.path());
        assert_eq!(listening_hosts(&ours), listening_hosts(&reference), "{config}");
    }
}

/// The host of each listening TCP socket, as the kernel prints it. The system picks the ports.
fn listening_hosts(server: &Server) -> Vec<String> {
    const LISTEN: &str = "0A";
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", server.pid())).unwrap().flatten();
    let files: BTreeSet<_> =
        descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok()).collect();
    let mut sockets = BTreeSet::new();
    for table in ["tcp", "tcp6"] {
        let text = std::fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default();
        for line in text.lines() {
            let fields: Vec<_> = line.split_whitespace().collect();
            let file = std::path::PathBuf::from(format!("socket:[{}]", fields[9]));
            if fields[3] == LISTEN && files.contains(&file) {
                sockets.insert(fields[1].to_owned());
            }
        }
    }
    sockets.iter().map(|socket| socket.split_once(':').unwrap().0.to_owned()).collect()
}
