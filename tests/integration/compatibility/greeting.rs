//! The initial INFO.

use super::run::{Server, both};
use ringmesh_test_support::poll;

/// Some clients reject unknown fields, and others require known ones.
#[test]
fn info_has_the_fields_and_values_of_nats_server() {
    let listen = "listen: \"127.0.0.1:-1\"";
    for config in [
        "max_payload: 1024",
        "server_name: one",
        "cluster { name: testing }",
        &format!("cluster {{ name: testing, {listen} }}"),
        &format!("cluster {{ {listen} }}"),
        &format!("client_advertise: \"[fd00::7]:4444\"\ncluster {{ {listen} }}"),
        &format!("client_advertise: \"example.com\"\ncluster {{ {listen} }}"),
        &format!(
            "client_advertise: \"example.com:4444\"\ncluster {{ {listen}, no_advertise: true }}"
        ),
        "client_advertise: \"[fd00::7]:4444\"",
        "authorization { token: t }",
        "accounts { A { users: [ { user: a, password: a } ] } }",
        "no_header_support: true",
        #[cfg(feature = "jetstream")]
        "jetstream { domain: hub, store_dir: store }",
    ] {
        let dir = tempfile::tempdir().unwrap();
        let servers = both(config, &[], dir.path());
        // The cluster fields may appear slightly later.
        let info = || servers.each_ref().map(Server::info);
        let same = poll(|| info().windows(2).all(|pair| pair[0] == pair[1]).then_some(()));
        assert!(same.is_some(), "{config}: {:#?}", info());
    }
}

/// Other implementations may rely on any field that nats-server always sends.
#[test]
fn info_for_routes_lacks_no_field() {
    let dir = tempfile::tempdir().unwrap();
    let config = "cluster { name: testing, listen: \"127.0.0.1:-1\" }";
    let [reference, ours] = both(config, &[], dir.path()).map(|server| {
        server.await_log("Listening for route connections on ");
        let fields = server.route_info();
        fields.keys().cloned().collect::<Vec<_>>()
    });
    let missing: Vec<_> = reference.iter().filter(|field| !ours.contains(field)).collect();
    assert!(missing.is_empty(), "missing: {missing:?}");
}
