//! Leaf nodes over WebSocket.

use super::hubs::{HUBS, count};
use super::{Hub, Leaf, start};
use ringmesh_test_support::Client;
use ringmesh_test_support::client::await_interest;
use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Kind, on_each_kind};

on_each_kind! {
    a_hub_is_reached_by_websocket
    a_hub_is_reached_by_websocket_under_tls
    user_can_be_restricted_to_websocket
    failed_websocket_upgrade_closes_the_connection
}

/// A hub with a WebSocket listener, and its address.
fn hub(of: Kind, websocket: &str) -> (Hub, String) {
    let text = format!("websocket {{ listen: \"127.0.0.1:-1\"\n{websocket} }}");
    let hub = Hub::start(of, "", &text);
    hub.broker.await_log("Listening for websocket clients on ");
    let log = hub.broker.log();
    let (_, rest) = log.split_once("Listening for websocket clients on ").unwrap();
    let address = rest.lines().next().unwrap().trim().split_once("://").unwrap().1.to_owned();
    (hub, address)
}

fn leaf(kind: Kind, url: &str, remote: &str) -> Leaf {
    let remotes = format!("remotes: [ {{ url: {url:?}\n{remote} }} ]");
    let text = format!("server_name: SP\nleafnodes {{ {remotes}\nreconnect: \"50ms\" }}\n");
    let (broker, _home) = start(kind, &text, &[]);
    Leaf { broker, _home }
}

fn check(hub: &Hub, leaf: &Leaf) {
    leaf.broker.await_log("JetStream using domains");
    let (mut here, mut there) = (hub.client(), leaf.client());
    count(&mut here, &mut there, "x");
    count(&mut there, &mut here, "x");
    let body = "ten bytes ".repeat(90_000);
    here.subscribe("up");
    there.subscribe("down");
    await_interest(&mut here, &mut there);
    await_interest(&mut there, &mut here);
    there.publish("up", &body);
    here.publish("down", &body);
    assert!(here.message().text() == body && there.message().text() == body);
}

fn a_hub_is_reached_by_websocket(kind: Kind) {
    for of in HUBS {
        let (hub, address) = hub(of, "no_tls: true\ncompression: true");
        for (path, remote) in [
            ("", ""),
            ("/some/where", "ws_no_masking: true"),
            ("", "ws_compression: true"),
            ("", "ws_compression: true, ws_no_masking: true"),
        ] {
            check(&hub, &leaf(kind, &format!("ws://{address}{path}"), remote));
        }
    }
}

fn a_hub_is_reached_by_websocket_under_tls(kind: Kind) {
    let ca = Authority::new();
    let trust = format!("tls {{ ca_file: {:?} }}", ca.path("ca.pem"));
    for of in HUBS {
        let (hub, address) = hub(of, &ca.block(""));
        check(&hub, &leaf(kind, &format!("wss://{address}"), &trust));
    }
}

fn user_can_be_restricted_to_websocket(kind: Kind) {
    let users = "authorization { users: [
      { user: a, password: p, allowed_connection_types: [LEAFNODE_WS] }
      { user: b, password: p, allowed_connection_types: [LEAFNODE] } ]";
    for of in HUBS {
        let (hub, address) = hub(of, &format!("no_tls: true }}\n{users}"));
        let refused = hub.raw(r#","user":"a","pass":"p""#).read_to_end();
        assert!(refused.contains("-ERR 'Authorization Violation'"), "{refused}");
        let rejected = leaf(kind, &format!("ws://b:p@{address}"), "");
        rejected.broker.await_log("Authorization Violation");
        let known = leaf(kind, &format!("ws://a:p@{address}"), "");
        known.broker.await_log("JetStream using domains");
    }
}

/// The leaf node then redials.
fn failed_websocket_upgrade_closes_the_connection(kind: Kind) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("ws://{}/at", listener.local_addr().unwrap());
    let leaf = leaf(kind, &url, "");
    for response in ["HTTP/1.1 404 Not Found\r\n\r\n", "INFO {}\r\n\r\n"] {
        let mut raw = Client::new(listener.accept().unwrap().0);
        let request = raw.await_text("\r\n\r\n");
        assert!(request.starts_with("GET /at/leafnode HTTP/1.1\r\n"), "{request}");
        raw.send(response);
        raw.read_to_end();
    }
    leaf.broker.await_log("Error soliciting websocket connection: ");
}
