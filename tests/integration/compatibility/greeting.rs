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
