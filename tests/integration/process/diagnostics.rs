//! Log lines that point an operator to a mistake in the deployment.

use std::io::Write;

use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Broker, Listener};

#[test]
fn a_member_without_the_gateways_of_its_cluster_reports_them() {
    let seed = Broker::new(
        "cluster { name: A, listen: {route} }
         gateway { name: A, listen: {gateway}, gateways: [{name: B, url: \"nats://127.0.0.1:1\"}] }",
    );
    let routes = format!("routes: [\"nats://{}\"]", seed.address(Listener::Route));
    let member = Broker::new(&format!("cluster {{ name: A, listen: {{route}}, {routes} }}"));
    member.await_log("a gateway to \"B\", but gateways are not configured");
}

#[test]
fn an_http_request_to_the_mqtt_port_is_recognized() {
    let broker =
        Broker::new("server_name: s, jetstream { store_dir: {dir} }, mqtt { listen: {mqtt} }");
    let mut stream = broker.dial(Listener::Mqtt);
    let request = format!("GET /mqtt HTTP/1.1\r\nHost: {}\r\n\r\n", "x".repeat(100));
    stream.write_all(request.as_bytes()).unwrap();
    broker.await_log("must connect to the Websocket port");
}

#[test]
fn handshake_first_is_reported_to_require_tls_despite_allow_non_tls() {
    let authority = Authority::new();
    let config = format!("allow_non_tls: true\n{}", authority.block("handshake_first: true"));
    Broker::new(&config).await_log("TLS required for client connections");
}
