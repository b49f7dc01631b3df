//! System account requests and messages.

use super::run::{Server, both};
use ringmesh_test_support::client::Message;
use ringmesh_test_support::{Broker, Client, Kind, credentials, on_each_kind};

on_each_kind! {
    an_account_reports_its_jetstream_usage
    a_leaf_node_is_announced_in_a_supercluster
}

const ACCOUNTS: &str = "accounts {
    SYS { users: [ { user: sys, password: sys } ] }
    APP { users: [ { user: app, password: app } ] }
}
system_account: SYS";

fn login(server: &Server, user: &str) -> Client {
    let mut client = Client::new(server.connect());
    client.send_lines(&format!(
        "CONNECT {{\"verbose\":false,\"headers\":true,{}}}",
        credentials(user, user)
    ));
    client.flush();
    client
}

#[test]
fn clients_are_found_by_a_filter_that_overlaps_their_subscriptions() {
    let dir = tempfile::tempdir().unwrap();
    for server in both(ACCOUNTS, &[], dir.path()) {
        let mut app = login(&server, "app");
        app.send("SUB s.5 1\r\nSUB t.> 2\r\n");
        app.flush();
        let mut system = login(&server, "sys");
        system.send("SUB answers 1\r\n");
        for (filter, found) in [
            ("s.*", 1),
            ("s.5", 1),
            ("*.5", 1),
            ("t.a.b", 1),
            (">", 1),
            ("s", 0),
            ("t", 0),
            ("s.6", 0),
        ] {
            let question = format!("{{\"acc\":\"APP\",\"filter_subject\":\"{filter}\"}}");
            let length = question.len();
            system
                .send(format!("PUB $SYS.REQ.SERVER.PING.CONNZ answers {length}\r\n{question}\r\n"));
            let response = system.message().json();
            let listed = response["data"]["connections"].as_array().map_or(0, Vec::len);
            assert_eq!(listed, found, "{filter}: {response:#}");
        }
    }
}

#[test]
fn only_the_system_account_may_address_server_groups() {
    let dir = tempfile::tempdir().unwrap();
    let [reference, ours] = both(ACCOUNTS, &[], dir.path()).map(|server| {
        let mut received = Vec::new();
        for user in ["sys", "app"] {
            let mut client = login(&server, user);
            client.send("SUB $NRG.> 1\r\nSUB $GR.> 2\r\nSUB foo 3\r\n");
            for subject in ["$NRG.foo", "$NRG.a.b", "$GR.x", "_GR_.x", "foo _R_.a", "foo $NRG.a"] {
                client.send(format!("PUB {subject} 1\r\nx\r\n"));
                received.push((user, subject, client.drain()));
            }
        }
        received
    });
    assert_eq!(ours, reference);
}

/// Requests to JetStream are also ordinary messages of their account.
#[test]
fn requests_to_jetstream_reach_subscribers_in_their_account() {
    let dir = tempfile::tempdir().unwrap();
    for server in both("server_name: one", &[], dir.path()) {
        let mut listener = login(&server, "");
        listener.send("SUB $JS.API.> 1\r\n");
        listener.flush();
        let mut requester = login(&server, "");
        requester.send("PUB $JS.API.INFO answers 0\r\n\r\n");
        requester.flush();
        assert_eq!(listener.line().unwrap(), "MSG $JS.API.INFO 1 answers 0");
    }
}

/// The `Content-Encoding` of a message, and its decoded payload.
fn decode(message: &Message) -> (Option<&str>, serde_json::Value) {
    let (encoding, payload) = (message.header("Content-Encoding"), &message.payload[..]);
    let json = match encoding {
        Some("snappy") => serde_json::from_reader(snap::read::FrameDecoder::new(payload)),
        Some("gzip") => serde_json::from_reader(flate2::read::GzDecoder::new(payload)),
        _ => serde_json::from_slice(payload),
    };
    (encoding, json.unwrap())
}

#[test]
fn responses_and_traces_are_compressed_on_request() {
    let dir = tempfile::tempdir().unwrap();
    for server in both(ACCOUNTS, &[], dir.path()) {
        let (mut system, mut app) = (login(&server, "sys"), login(&server, "app"));
        let traces = app.subscribe("traces");
        app.flush();
        for (header, expected) in [
            ("Accept-Encoding: snappy", Some("snappy")),
            ("Accept-Encoding: S2", Some("snappy")),
            ("Accept-Encoding: gzip", Some("gzip")),
            ("Accept-Encoding: gzip, snappy", Some("snappy")),
            ("Accept-Encoding: br", Some("identity")),
            ("accept-encoding: gzip", None),
        ] {
            app.publish_with_headers("x", &["Nats-Trace-Dest: traces", header], "");
            for (message, field) in [
                (app.message_of(traces), "events"),
                (system.request_with_headers("$SYS.REQ.SERVER.PING.VARZ", &[header], ""), "data"),
                (app.request_with_headers("$SYS.REQ.ACCOUNT.PING.CONNZ", &[header], ""), "data"),
            ] {
                let (encoding, json) = decode(&message);
                assert_eq!(encoding, expected, "{header}: {json}");
                assert!(json.get(field).is_some(), "{header}: {json}");
            }
        }
        for (endpoint, options, expected) in [
            ("SERVER.PING.HEALTHZ", "", Some("snappy")),
            ("ACCOUNT.APP.INFO", "", Some("snappy")),
            ("ACCOUNT.APP.STATZ", "", Some("snappy")),
            ("SERVER.PING.VARZ", "{", None),
            ("SERVER.PING", "", None),
            ("SERVER.PING.IDZ", "", None),
            ("USER.INFO", "", None),
        ] {
            let (subject, headers) = (format!("$SYS.REQ.{endpoint}"), ["Accept-Encoding: s2"]);
            let response = system.request_with_headers(&subject, &headers, options);
            assert_eq!(decode(&response).0, expected, "{endpoint}");
        }
    }
}

fn an_account_reports_its_jetstream_usage(kind: Kind) {
    let accounts = ACCOUNTS.replace("APP {", "PLAIN {}\nAPP { jetstream: enabled,");
    let broker =
        Broker::with_config(kind, &format!("jetstream {{ store_dir: {{dir}} }}\n{accounts}"));
    broker.login("app", "app").js_ok("STREAM.CREATE.S", r#"{"name":"S"}"#);
    let mut system = broker.login("sys", "sys");
    let mut jsz = |account: &str| {
        system.request(&format!("$SYS.REQ.ACCOUNT.{account}.JSZ"), r#"{"streams":true}"#).json()
    };
    let data = &jsz("APP")["data"];
    assert_eq!([&data["name"], &data["stream_detail"][0]["name"]], ["APP", "S"]);
    assert_eq!(jsz("PLAIN")["error"]["description"], r#"account "PLAIN" not jetstream enabled"#);
    assert_eq!(jsz("NONE")["error"]["description"], r#"account "NONE" not found"#);
}

fn a_leaf_node_is_announced_in_a_supercluster(kind: Kind) {
    let listeners = "leafnodes { listen: {leaf}, compression: off }
        gateway { name: G, listen: {gateway} }";
    let broker = Broker::with_config(kind, &format!("{listeners}\n{ACCOUNTS}"));
    let mut system = broker.login("sys", "sys");
    system.subscribe("$SYS.ACCOUNT.*.LEAFNODE.CONNECT");
    system.flush();
    let _leaf = broker.leaf(&credentials("app", "app"));
    let event = system.message();
    assert_eq!(event.subject, "$SYS.ACCOUNT.APP.LEAFNODE.CONNECT");
    assert_eq!(event.json()["acc"], "APP");
}
