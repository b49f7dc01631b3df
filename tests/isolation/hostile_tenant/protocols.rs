//! Hostile values in the client, WebSocket, leaf node and MQTT protocols.

use std::io::{Read, Write};

use ringmesh_proto::route::node_hash;
use ringmesh_test_support::mqtt::{self, Options, packet, text};
use ringmesh_test_support::{Broker, Client, Listener};
use serde_json::{Value, json};

use super::{check, mutations};

/// Sends CONNECT and `lines`, and waits until the server has processed them or closed.
fn session(mut client: Client, mut connect: Value, lines: &str) {
    let login = json!({"user": "a", "pass": "p", "headers": true, "verbose": false});
    ringmesh_test_support::jwt::merge(&mut connect, &login);
    // A malformed line may swallow a PING as its payload; an unknown operation ends the session.
    let _ = client.try_send(format!("CONNECT {connect}\r\n{lines}\r\nPING\r\n?\r\n"));
    client.read_to_end();
}

fn client_protocol(node: &Broker, listener: Listener, value: &str) {
    let connect = json!({"name": "n", "lang": "l", "version": "v", "auth_token": ""});
    for connect in mutations(&connect, value) {
        session(node.connect(listener), connect, "PUB $JS.API.INFO r 0\r\n");
    }
    for lines in [
        "PUB % 0\r\n",
        "PUB s % 0\r\n",
        "HPUB % % 12 12\r\nNATS/1.0\r\n\r\n",
        "PUB $JS.API.STREAM.INFO.% r 0\r\n",
        "PUB $JS.API.INFO % 0\r\n",
        "PUB $SYS.REQ.USER.INFO % 0\r\n",
        "SUB % 1",
        "SUB % % 1",
        "SUB s % 1\r\nPUB s % 0\r\n",
        "SUB s %\r\nPUB s 0\r\n\r\nUNSUB %",
    ] {
        session(node.connect(listener), json!({}), &lines.replace('%', value));
    }
}

#[test]
#[ignore = "slow"]
fn client_and_websocket() {
    check(|node, value| {
        client_protocol(node, Listener::Client, value);
        client_protocol(node, Listener::WebSocket, value);
    });
}

#[test]
#[ignore = "slow"]
fn leaf_node() {
    check(|node, value| {
        let connect = json!({
            "name": "n", "cluster": "c", "version": "2.11.0", "server_id": "i", "domain": "d",
            "remote_account": "r", "deny_pub": ["d"], "compress_mode": "off", "gateway": "",
        });
        // The cluster name and the subject each fit a line of a leaf node, but not one of a route.
        let (name, subject) = (&value[..value.len().min(60_000)], "s".repeat(8000));
        for connect in mutations(&connect, name) {
            let lines = format!("LS+ {subject}\r\nLMSG {subject} 0\r\n");
            session(node.connect(Listener::Leaf), connect, &lines);
        }
        for lines in [
            "LS+ %",
            "LS+ s % 1",
            "LS- %",
            "LMSG % 0\r\n",
            "LMSG s % 0\r\n",
            "LMSG % + % % 0\r\n",
            "HMSG s | % 12 12\r\nNATS/1.0\r\n\r\n",
            "-ERR %",
        ] {
            let connect = json!({"cluster": "c".repeat(4000)});
            session(node.connect(Listener::Leaf), connect, &lines.replace('%', value));
        }
    });
}

/// Connects, sends packets, and waits for as many responses or for the server to close.
fn mqtt_session(node: &Broker, options: Options<'_>, packets: &[Vec<u8>]) {
    let mut stream = mqtt::dial(node);
    let connect = Options { login: Some(("a", "p")), ..options }.packet();
    for packet in std::iter::once(&connect).chain(packets) {
        if stream.write_all(packet).is_err() || !matches!(stream.read(&mut [0; 64]), Ok(1..)) {
            return;
        }
    }
}

#[test]
#[ignore = "slow"]
fn mqtt() {
    check(|node, value| {
        let mut ids = (0..).map(|number| node_hash(&format!("{number}{value}")));
        let mut id = || ids.next().unwrap();
        let exactly_once = |topic: &str| {
            [packet(0x35, &[&text(topic)[..], b"\0\x01m"].concat()), packet(0x62, b"\0\x01")]
        };
        let topic = value.replace('.', "/");
        let filter = [b"\0\x01", &text(&topic)[..], b"\x02"].concat();
        let subscribe = [packet(0x82, &filter), packet(0xa2, &filter[..filter.len() - 1])];
        mqtt_session(node, Options::new(&id()), &subscribe);
        mqtt_session(node, Options::new(&id()), &exactly_once(&topic));
        mqtt_session(node, Options::new(value), &exactly_once("t"));
        let will = Some((&*topic, "m", 1, true));
        mqtt_session(node, Options { will, ..Options::new(&id()) }, &[]);

        let consumer = json!({
            "durable_name": "d", "filter_subject": "$MQTT.msgs.t", "deliver_subject": "$MQTT.sub.d",
            "inactive_threshold": 1_000_000_000,
        });
        let record = json!({"subs": {"?": 1}, "cons": {"?": consumer}, "pubrel": consumer});
        let mut client = node.login("a", "p");
        for mut record in mutations(&record, value) {
            let id = id();
            record["id"] = id.as_str().into();
            client.publish(&format!("$MQTT.sess.{}", node_hash(&id)), record.to_string());
            client.errors();
            mqtt_session(node, Options::persistent(&id), &[packet(0xc0, b"")]);
        }
    });
}
