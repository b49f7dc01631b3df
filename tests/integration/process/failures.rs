//! What an operator finds in the log when something does not work.

use std::io::Write;
use std::net::{TcpListener, TcpStream};

use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Broker, Kind, Listener, await_interest, eventually, http};

/// Listens on a port that is not a NATS server's. Its thread ends with the test process.
fn impostor(serve: fn(TcpStream)) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || listener.incoming().flatten().for_each(serve));
    address
}

#[test]
fn a_dial_that_does_not_come_up_is_logged_with_its_step() {
    let closes = impostor(drop);
    let babbles = impostor(|mut stream| {
        // The server may have closed.
        let _ = stream.write_all(b"SSH-2.0-OpenSSH\r\n");
        let _ = std::io::copy(&mut stream, &mut std::io::sink());
    });
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = silent.local_addr().unwrap();
    let ca = Authority::new();
    let tls = format!("tls {{ ca_file: {:?} }}", ca.path("ca.pem"));
    let broker = Broker::new(&format!(
        "leafnodes {{ remotes: [
           {{ url: \"nats://{closes}\" }}, {{ url: \"ws://{closes}/a\" }}
           {{ url: \"wss://{closes}/b\", {tls} }}, {{ url: \"nats://{babbles}\" }}
           {{ url: \"nats://{silent}\", first_info_timeout: \"50ms\" }}
         ] }}"
    ));
    for text in [
        "closed by the remote side while waiting for INFO",
        "closed by the remote side while waiting for the websocket upgrade",
        "closed by the remote side while waiting for the TLS handshake",
        "unexpected response while waiting for INFO",
        "timeout while waiting for INFO",
    ] {
        broker.await_log(&format!("Error soliciting leafnode connection: {text}"));
    }
    let broker = Broker::new(&format!(
        "cluster {{ name: A, listen: {{route}}, routes: [\"nats://{closes}\"] }}
         gateway {{ name: A, listen: {{gateway}}
           gateways: [{{ name: B, url: \"nats://{closes}\" }}] }}"
    ));
    broker.await_log("Error soliciting route: ");
    broker.await_log("Error soliciting gateway connection: closed by the remote side");
}

#[test]
fn a_hub_learns_that_a_leaf_node_distrusts_its_certificate() {
    let ca = Authority::new();
    let hub =
        Broker::new(&format!("leafnodes {{ listen: {{leaf}}\n{} }}", ca.block("timeout: 50")));
    let other = Authority::new();
    let _leaf = Broker::new(&format!(
        "leafnodes {{ reconnect: \"5ms\", remotes: [{{ url: \"tls://{}\"
           first_info_timeout: \"50s\", tls {{ ca_file: {:?}, timeout: 50 }} }}] }}",
        hub.address(Listener::Leaf),
        other.path("ca.pem")
    ));
    eventually("20 attempts", || hub.log().matches("handshake error").count() >= 20);
    assert!(!hub.log().contains("handshake error: EOF"));
}

#[cfg(feature = "jetstream")]
#[test]
fn a_lack_of_room_is_logged_when_it_begins_and_when_it_ends() {
    let broker = Broker::new(
        "jetstream { store_dir: {dir}, max_file_store: 300KB, max_memory_store: 300KB }
         accounts {
           A { jetstream: enabled, users: [{ user: a, password: p }] }
           B { jetstream { max_file: 50KB, max_mem: 0 }, users: [{ user: b, password: p }] }
         }",
    );
    let cases = [
        ("b", "file", "the limits of account \"B\""),
        ("a", "file", "the limit max_file_store"),
        ("a", "memory", "the limit max_memory_store"),
    ];
    for (user, storage, _) in cases {
        let mut client = broker.login(user, "p");
        let config = serde_json::json!({"name": storage, "storage": storage});
        client.js_ok(&format!("STREAM.CREATE.{storage}"), config);
        let mut is_refused = || client.request(storage, &"x".repeat(20_000)).json()["seq"] == 0;
        while !is_refused() {}
        assert!(is_refused() && is_refused());
    }
    // By the end of the last shortage, the others have been checked. The account's message would
    // now exceed `max_file_store` too, which must not end the account's shortage.
    broker.login("a", "p").js_ok("STREAM.PURGE.memory", "");
    broker.await_log("no longer refuses messages for lack of space within the limit max_memory");
    assert_eq!(broker.log().matches("no longer refuses").count(), 1);
    for (user, storage, _) in cases {
        broker.login(user, "p").js_ok(&format!("STREAM.PURGE.{storage}"), "");
    }
    for (_, _, limit) in cases {
        broker.await_log(&format!("no longer refuses messages for lack of space within {limit}"));
        let began = format!("[ERR] JetStream refuses messages: no space is left within {limit}");
        assert_eq!(broker.log().matches(&began).count(), 1, "{limit}");
    }
}

#[test]
fn the_log_has_the_address_of_the_dashboard() {
    let broker = Broker::new("http_base_path: /nats");
    broker.await_log(&format!("The dashboard is at http://{}/nats/ui\n", broker.monitor_address()));
    assert!(http::text(broker.dial(Listener::Monitor), "/nats/ui").is_some());
}

#[test]
fn a_trace_shows_interest_and_messages_on_links_and_no_secret() {
    let login = "authorization { user: u, password: secret }";
    for (listener, listens, dials, [interest, message]) in [
        (
            Listener::Route,
            "cluster { name: C, listen: {route}, LOGIN }",
            "cluster { name: C, listen: {route}, routes: [URL] }",
            ["RS+ $G far", "RMSG $G far 5"],
        ),
        (
            Listener::Gateway,
            "gateway { name: A, listen: {gateway}, LOGIN }",
            "gateway { name: B, listen: {gateway}, gateways: [{ name: A, url: URL }] }",
            ["RS+ $G far", "RMSG $G far 5"],
        ),
        (
            Listener::Leaf,
            "leafnodes { listen: {leaf}, LOGIN }",
            "leafnodes { remotes: [{ url: URL }] }",
            ["LS+ far", "LMSG far 5"],
        ),
    ] {
        let near = Broker::with_args(Kind::SHARDED, &listens.replace("LOGIN", login), &["-V"]);
        let url = format!("\"nats://u:secret@{}\"", near.address(listener));
        let far = Broker::with_args(Kind::SHARDED, &dials.replace("URL", &url), &["-V"]);
        let (mut subscriber, mut publisher) = (near.client(), far.client());
        subscriber.subscribe("far");
        await_interest(&mut publisher, &mut subscriber);
        publisher.publish("far", "hello");
        near.await_log(&format!("->> [{interest}]"));
        far.await_log(&format!("<<- [{interest}]"));
        far.await_log(&format!("->> [{message}]"));
        near.await_log(&format!("<<- [{message}]"));
        far.await_log("->> MSG_PAYLOAD: [\"hello\"]");
        near.await_log("<<- MSG_PAYLOAD: [\"hello\"]");
        assert!(!(near.log() + &far.log()).contains("secret"));
    }
}
