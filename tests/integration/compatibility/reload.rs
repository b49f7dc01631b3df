//! Reloads take effect for clients that are connected already.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::run::{Server, both};
use support::{poll, send_signal};

/// Reads until the server is silent behind a PONG, or closes.
fn say(stream: &mut TcpStream, text: &str) -> String {
    // The server may have closed already; then the answer says why.
    let _ = stream.write_all(format!("{text}PING\r\n").as_bytes());
    let (mut heard, mut bytes) = (String::new(), [0; 4096]);
    while !heard.ends_with("PONG\r\n") {
        match stream.read(&mut bytes) {
            Ok(0) | Err(_) => return heard + "<closed>",
            Ok(length) => heard.push_str(&String::from_utf8_lossy(&bytes[..length])),
        }
    }
    heard
}

/// A client repeats one message, which a server may remember; then the configuration changes.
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
            say(client, "CONNECT {\"verbose\":false}\r\nSUB foo.> 1\r\nSUB foo 2\r\n");
            for _ in 0..3 {
                assert!(say(client, &message.repeat(3)).contains("hello"));
            }
        }
        std::fs::write(dir.path().join("x.conf"), after).unwrap();
        for server in &servers {
            send_signal(server.pid(), "HUP");
            server.await_log("Reloaded server configuration");
        }
        // Shards hear of it a moment after the log.
        let [real, ours] = &mut clients;
        let real = say(real, message);
        let same = poll(|| (say(ours, message) == real).then_some(()));
        assert!(same.is_some(), "{after}: wanted {real:?}");
        let traced = poll(|| {
            let traces = |server: &Server| server.log().contains("<<- [PUB foo 5]");
            (traces(&servers[1]) == traces(&servers[0])).then_some(())
        });
        assert!(traced.is_some(), "{after}: the trace differs");
    }
}

/// Clients stay, and their subscriptions follow what the accounts share now.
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
            say(
                &mut client,
                &format!(
                    "CONNECT {{\"verbose\":false,\"user\":\"{user}\",\"pass\":\"{user}\"}}\r\n"
                ),
            );
            client
        });
        say(&mut importer, "SUB *.a.1 1\r\nSUB x 2\r\nSUB y 3\r\n");
        let mut heard = |import: String, mapped: &str, expected: &str| {
            std::fs::write(dir.path().join("x.conf"), config(&import, mapped)).unwrap();
            send_signal(server.pid(), "HUP");
            // Shards hear of it a moment after the log.
            let same = poll(|| {
                say(&mut exporter, "PUB a.1 0\r\n\r\n");
                let said = say(&mut importer, "PUB m 0\r\n\r\n");
                (said == format!("{expected}PONG\r\n")).then_some(())
            });
            assert!(same.is_some(), "{import} and {mapped}: wanted {expected:?}");
        };
        heard(import("two"), "y", "MSG two.a.1 1 0\r\n\r\nMSG y 3 0\r\n\r\n");
        heard(String::new(), "y", "MSG y 3 0\r\n\r\n");
        heard(import("one"), "x", "MSG one.a.1 1 0\r\n\r\nMSG x 2 0\r\n\r\n");
    }
}
