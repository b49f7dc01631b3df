//! No traffic without an identity, and none ahead of required TLS.

use std::net::TcpListener;

use ringmesh_test_support::tls::{Authority, secure};
use ringmesh_test_support::websocket::WebSocket;
use ringmesh_test_support::{Broker, Client, Listener, await_interest, credentials};
use serde_json::json;

#[test]
fn permissions_apply_to_subscriptions_made_before_connect() {
    let deny = "default_permissions { subscribe { deny: private } }";
    for config in [
        format!("authorization {{ {deny} }}\n strict_permissions: true"),
        format!("authorization {{ {deny}, users: [{{user: guest}}] }}\n no_auth_user: guest"),
    ] {
        let broker = Broker::new(&config);
        let mut client = broker.connect(Listener::Client);
        client.subscribe("*");
        for next in ["PONG", "CONNECT {}"] {
            client.send_lines(next);
            client.publish("private", "");
            client.publish("public", "");
            assert_eq!(client.message().subject, "public", "after {next} with {config}");
        }
    }
}

#[test]
fn anonymous_subscriptions_end_when_connect_changes_the_account() {
    let broker = Broker::new(
        "accounts { A { users: [{user: guest}] }, B { users: [{user: b, password: p}] } }
         no_auth_user: guest",
    );
    let mut client = broker.connect(Listener::Client);
    client.subscribe("x");
    let _client = client.handshake(&credentials("b", "p")).unwrap();
    assert!(broker.client().has_no_responders("x"));
}

#[test]
fn plaintext_from_a_hub_closes_a_connection_that_requires_tls() {
    let (hub, authority) = (TcpListener::bind("127.0.0.1:0").unwrap(), Authority::new());
    let (address, tls) = (hub.local_addr().unwrap(), authority.block(""));
    let broker = Broker::new(&format!(
        r#"leafnodes {{ reconnect: "10ms", remotes: [
             {{ url: "tls://{address}", first_info_timeout: "50s", {tls} }} ] }}"#
    ));
    let mut victim = broker.client();
    victim.subscribe("private");
    victim.flush();
    let info = json!({"server_id": "HUB", "client_id": 1, "leafnode_urls": ["127.0.0.1:1"], "connect_info": true});
    for plaintext in [
        format!("INFO {info}\r\nINFO {info}\r\nLMSG private 0\r\n\r\n"),
        // TLS data would complete this line.
        format!("INFO {info}\r\nINFO "),
        "PING\r\n".into(),
    ] {
        let mut impostor = Client::new(hub.accept().unwrap().0);
        impostor.send(plaintext);
        assert!(!impostor.read_to_end().contains("PONG"));
        await_interest(&mut broker.client(), &mut victim);
        assert_eq!(victim.take_all(), []);
    }
    ringmesh_test_support::eventually("both are reported", || {
        broker.log().matches("plaintext received").count() == 2
    });
    assert!(!broker.log().contains("\"127.0.0.1:1\""), "an unauthenticated URL was dialled");
}

#[test]
fn a_tunnelled_leaf_needs_a_certificate_from_the_ca_of_the_leaf_listener() {
    let (browsers, leafs) = (Authority::new(), Authority::new());
    browsers.sign("edge", Vec::new());
    for (authority, is_accepted) in [(&browsers, true), (&leafs, false)] {
        let broker = Broker::new(&format!(
            "authorization {{ users: [{{user: \"CN=edge\"}}] }}
             websocket {{ listen: {{websocket}}\n {} }}\n leafnodes {{ listen: {{leaf}}\n {} }}",
            browsers.block("verify: true"),
            authority.block("verify_and_map: true"),
        ));
        let stream = secure(broker.dial(Listener::WebSocket), &browsers.client(Some("edge")));
        let leaf = Client::new(WebSocket::connect_at(stream, "/leafnode", ""));
        assert_eq!(leaf.leaf_handshake("").is_ok(), is_accepted);
    }
}

#[test]
fn a_reload_closes_servers_whose_key_is_not_pinned() {
    let authority = Authority::new();
    let tls = authority.block("verify: true");
    let pinned = authority.block(&format!("verify: true, pinned_certs: [{:?}]", "a".repeat(64)));
    for (listener, accepting, dialling) in [
        (
            Listener::Route,
            "cluster { name: a, listen: {route}, pool_size: -1\n TLS }",
            "cluster { name: a, listen: {route}, pool_size: -1, routes: [URL]\n TLS }",
        ),
        (
            Listener::Gateway,
            "gateway { name: a, listen: {gateway}\n TLS }",
            "gateway { name: b, listen: {gateway}, gateways: [{name: a, url: URL}]\n TLS }",
        ),
        (
            Listener::Leaf,
            "leafnodes { listen: {leaf}\n TLS }",
            "leafnodes { remotes: [{url: URL\n TLS }] }",
        ),
    ] {
        let first = Broker::new(&accepting.replace("TLS", &tls));
        let url = format!("\"nats://{}\"", first.address(listener));
        let second = Broker::new(&dialling.replace("URL", &url).replace("TLS", &tls));
        let mut clients = [first.client(), second.client()];
        ringmesh_test_support::client::await_interest_all(&mut clients);
        clients[0].subscribe("to.0");
        clients[1].subscribe("to.1");
        ringmesh_test_support::client::await_interest_all(&mut clients);
        first.reload(&accepting.replace("TLS", &pinned));
        ringmesh_test_support::eventually(accepting, || {
            clients[0].has_no_responders("to.1") && clients[1].has_no_responders("to.0")
        });
    }
}

#[test]
fn a_password_without_a_user_is_a_configuration_error() {
    for config in [
        "AUTH",
        "cluster { name: c, listen: {route}, AUTH }",
        "gateway { name: c, listen: {gateway}, AUTH }",
        "leafnodes { listen: {leaf}, AUTH }",
        "websocket { listen: {websocket}, no_tls: true, AUTH }",
    ] {
        let error = Broker::try_new(&config.replace("AUTH", "authorization { password: p }"))
            .err()
            .expect(config);
        assert!(error.contains("has a password but no user"), "{error}");
    }
}

#[test]
fn a_reload_does_not_take_a_removed_nkey_user_for_the_no_auth_user() {
    let key = nkeys::KeyPair::new_user();
    let nkey = key.public_key();
    let config = |more: &str| {
        format!("no_auth_user: a, authorization {{ users: [{{ user: a, password: p }}{more}] }}")
    };
    let broker = Broker::new(&config(&format!(", {{ nkey: {nkey} }}")));
    let client = broker.connect(Listener::Client);
    let fields = format!(r#""nkey":"{nkey}","sig":"{}""#, client.sign_nonce(&key));
    let mut client = client.handshake(&fields).unwrap();
    let mut anonymous = broker.client();
    broker.reload(&config(""));
    client.read_until_closed();
    anonymous.flush();
}
