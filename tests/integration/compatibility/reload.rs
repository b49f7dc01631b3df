//! Reloads take effect for clients that are connected already.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::run::{Server, both};
use ringmesh_test_support::{Broker, Kind, poll, send_signal};

/// Sends `text` and a PING, then reads until the PONG or the end of the connection.
fn exchange(stream: &mut TcpStream, text: &str) -> String {
    // If the server has already closed, the response holds the reason.
    let _ = stream.write_all(format!("{text}PING\r\n").as_bytes());
    let (mut received, mut bytes) = (String::new(), [0; 4096]);
    while !received.ends_with("PONG\r\n") {
        match stream.read(&mut bytes) {
            Ok(0) | Err(_) => return received + "<closed>",
            Ok(length) => received.push_str(&String::from_utf8_lossy(&bytes[..length])),
        }
    }
    received
}

/// A reload must invalidate anything cached for a repeated publish.
#[test]
fn repeated_publish_is_checked_against_the_reloaded_options() {
    const MESSAGE: &str = "PUB foo 5\r\nhello\r\n";
    const LONG: &str = "PUB foo.a.long.subject.that.fills.the.line 5\r\nhello\r\n";
    for (message, after) in [
        (MESSAGE, "max_payload: 1"),
        (LONG, "max_control_line: 20"),
        (MESSAGE, "max_payload: 100"),
        (MESSAGE, "trace: true"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let servers = both("max_payload: 1000", &[], dir.path());
        let mut clients = servers.each_ref().map(Server::connect);
        for client in &mut clients {
            exchange(client, "CONNECT {\"verbose\":false}\r\nSUB foo.> 1\r\nSUB foo 2\r\n");
            for _ in 0..3 {
                assert!(exchange(client, &message.repeat(3)).contains("hello"));
            }
        }
        std::fs::write(dir.path().join("x.conf"), after).unwrap();
        for server in &servers {
            send_signal(server.pid(), "HUP");
            server.await_log("Reloaded server configuration");
        }
        // Shards apply the reload shortly after it is logged.
        let [reference, ours] = &mut clients;
        let reference = exchange(reference, message);
        let same = poll(|| (exchange(ours, message) == reference).then_some(()));
        assert!(same.is_some(), "{after}: wanted {reference:?}");
        let traced = poll(|| {
            let traces = |server: &Server| server.log().contains("<<- [PUB foo 5]");
            (traces(&servers[1]) == traces(&servers[0])).then_some(())
        });
        assert!(traced.is_some(), "{after}: the trace differs");
    }
}

/// Existing subscriptions follow the reloaded imports and exports.
#[test]
fn a_reload_changes_imported_streams_and_mappings() {
    let config = |import: &str, mapped: &str| {
        format!(
            "accounts {{
                E {{ users: [{{ user: e, password: e }}], exports: [{{ stream: \"a.*\" }}] }}
                I {{
                    users: [{{ user: i, password: i }}], imports: [{import}]
                    mappings {{ m: {mapped} }}
                }}
            }}"
        )
    };
    let import = |prefix: &str| {
        format!("{{ stream: {{ account: E, subject: \"a.*\" }}, prefix: {prefix} }}")
    };
    let dir = tempfile::tempdir().unwrap();
    for server in both(&config(&import("one"), "x"), &[], dir.path()) {
        let [mut exporter, mut importer] = ["e", "i"].map(|user| {
            let mut client = server.connect();
            exchange(
                &mut client,
                &format!(
                    "CONNECT {{\"verbose\":false,\"user\":\"{user}\",\"pass\":\"{user}\"}}\r\n"
                ),
            );
            client
        });
        exchange(&mut importer, "SUB *.a.1 1\r\nSUB x 2\r\nSUB y 3\r\n");
        let mut received = |import: String, mapped: &str, expected: &str| {
            std::fs::write(dir.path().join("x.conf"), config(&import, mapped)).unwrap();
            send_signal(server.pid(), "HUP");
            // Shards apply the reload shortly after it is logged.
            let same = poll(|| {
                exchange(&mut exporter, "PUB a.1 0\r\n\r\n");
                let output = exchange(&mut importer, "PUB m 0\r\n\r\n");
                (output == format!("{expected}PONG\r\n")).then_some(())
            });
            assert!(same.is_some(), "{import} and {mapped}: wanted {expected:?}");
        };
        received(import("two"), "y", "MSG two.a.1 1 0\r\n\r\nMSG y 3 0\r\n\r\n");
        received(String::new(), "y", "MSG y 3 0\r\n\r\n");
        received(import("one"), "x", "MSG one.a.1 1 0\r\n\r\nMSG x 2 0\r\n\r\n");
    }
}

#[test]
fn a_reload_enables_jetstream_unless_its_store_is_unusable() {
    const ENABLED: &str = "jetstream { store_dir: {dir} }";
    let mut broker = Broker::with_config(Kind::SHARDED, ENABLED);
    let mut client = broker.client();
    for name in ["S", "T"] {
        client.js_ok(&format!("STREAM.CREATE.{name}"), format!(r#"{{"name":"{name}"}}"#));
        client.request(name, "first");
    }
    assert!(broker.try_reload("").is_err());
    broker.stop();
    broker.restart();

    let mut client = broker.client();
    let error = broker.try_reload("jetstream { store_dir: \"/dev/null/store\" }").unwrap_err();
    assert!(error.contains("JetStream") || error.contains("storage directory"), "{error}");
    assert!(client.has_no_responders("S"));
    broker.reload(ENABLED);
    for name in ["S", "T"] {
        let ack = poll(|| Some(client.request(name, "")).filter(|reply| !reply.is_no_responders()));
        assert_eq!(ack.unwrap().json()["seq"], 2);
    }
    client.js_ok("STREAM.CREATE.U", r#"{"name":"U"}"#);
}
