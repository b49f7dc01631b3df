//! Stream backups can be restored across Ringmesh and nats-server, in both directions, with
//! identical state.

use std::path::Path;

use ringmesh_test_support::{Broker, Client, Kind, eventually};
use serde_json::{Value, json};

/// Enough messages for several chunks.
const MESSAGES: u64 = 3000;
const RINGMESH: Kind = Kind::Ringmesh { shards: 1 };

#[test]
fn a_stream_moves_from_nats_server_to_ringmesh_and_back() {
    let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let mut first = Fixture::begin(Kind::NatsServer, directories[0].path());
    first.fill();
    let expected = first.describe();
    let mut ours = Fixture::begin(RINGMESH, directories[1].path());
    ours.restore(&first.back_up(), "");
    assert_eq!(ours.describe(), expected);
    let mut last = Fixture::begin(Kind::NatsServer, directories[2].path());
    last.restore(&ours.back_up(), "");
    assert_eq!(last.describe(), expected);
    // The restored state survives a restart.
    ours.broker.kill();
    let mut again = Fixture::begin(RINGMESH, directories[1].path());
    assert_eq!(again.describe(), expected);
    let ack = again.json("a.9", b"more");
    assert_eq!(ack["seq"], MESSAGES + 1);
}

#[test]
#[ignore = "slow"]
fn interrupted_backup_leaves_no_state() {
    let directory = tempfile::tempdir().unwrap();
    let mut client = Fixture::begin(RINGMESH, directory.path());
    client.fill();
    let mut backup = client.back_up();
    client.json("$JS.API.STREAM.DELETE.S", b"");
    let whole = std::mem::take(&mut backup.bytes);
    backup.bytes = whole[..whole.len() / 2].to_vec();
    client.restore(&backup, "restore failed");
    client.broker.await_log("Stream restore failed for '$G > S'");
    assert_eq!(client.json("$JS.API.STREAM.INFO.S", b"")["error"]["err_code"], 10059);
    backup.bytes = vec![b'x'; 500];
    client.restore(&backup, "restore failed");
    // A crash discards a partial restore.
    backup.bytes = whole;
    client.begin_to_restore(&backup);
    client.broker.kill();
    let mut client = Fixture::begin(RINGMESH, directory.path());
    assert_eq!(client.json("$JS.API.STREAM.INFO.S", b"")["error"]["err_code"], 10059);
    let mut observer = client.broker.client();
    observer.subscribe("$JS.EVENT.ADVISORY.STREAM.*.S");
    observer.flush();
    client.restore(&backup, "");
    for event in ["RESTORE_CREATE", "CREATED", "RESTORE_COMPLETE"] {
        assert_eq!(observer.message().subject, format!("$JS.EVENT.ADVISORY.STREAM.{event}.S"));
    }
    client.restore_is_refused(&backup, 10130);
}

#[test]
#[ignore = "slow"]
fn a_restored_stream_is_copied_once() {
    let directory = tempfile::tempdir().unwrap();
    let mut ours = Fixture::begin(RINGMESH, directory.path());
    let mut admin = ours.broker.client();
    let publish = |admin: &mut Client, payloads: &[&str]| {
        for payload in payloads {
            assert!(admin.request("S", payload).json()["error"].is_null());
        }
    };
    // The last payload is new, so whatever is copied twice precedes it.
    let await_copies = |admin: &mut Client, stream: &str, expected: &[&str]| {
        let mut get = |body: Value| {
            let subject = format!("$JS.API.DIRECT.GET.{stream}");
            admin.request(&subject, &body.to_string()).text()
        };
        eventually("the last copy", || {
            get(json!({"last_by_subj": "S"})) == *expected.last().unwrap()
        });
        let copies: Vec<_> = (1..=expected.len()).map(|seq| get(json!({"seq": seq}))).collect();
        assert_eq!(copies, expected, "{stream}");
    };
    admin.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    publish(&mut admin, &["unrelated", "too"]);
    let unrelated = ours.back_up();
    admin.js_ok("STREAM.DELETE.S", "");

    admin.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    let origin = json!({"name": "S"});
    admin.js_ok(
        "STREAM.CREATE.ALL",
        json!({"name": "ALL", "sources": [origin], "allow_direct": true}),
    );
    admin.js_ok("STREAM.CREATE.M", json!({"name": "M", "mirror": origin, "allow_direct": true}));
    publish(&mut admin, &["a"]);
    let older = ours.back_up();
    publish(&mut admin, &["b"]);
    let complete = ours.back_up();
    let mut expected = vec!["a", "b"];
    ["ALL", "M"].into_iter().for_each(|stream| await_copies(&mut admin, stream, &expected));
    for (backup, restored, new) in [
        (&complete, &[][..], "c"),
        (&older, &[], "d"),
        (&older, &[], "e"),
        (&unrelated, &["unrelated", "too"], "f"),
    ] {
        admin.js_ok("STREAM.DELETE.S", "");
        ours.restore(backup, "");
        publish(&mut admin, &[new]);
        // The restart makes the links reconnect at once, from their stored state.
        ours.broker.kill();
        ours = Fixture::begin(RINGMESH, directory.path());
        admin = ours.broker.client();
        expected.extend(restored);
        expected.push(new);
        await_copies(&mut admin, "ALL", &expected);
        if new == "c" {
            await_copies(&mut admin, "M", &expected);
            assert!(!ours.broker.log().contains("recreate the mirror"));
        } else if new == "d" {
            eventually("the mirror's error", || {
                admin.js_ok("STREAM.INFO.M", "")["mirror"]["error"]["err_code"] == 10029
            });
        }
    }
}

/// The parts of a backup.
struct Backup {
    config: Value,
    state: Value,
    bytes: Vec<u8>,
}

/// A server and one client.
struct Fixture {
    broker: Broker,
    client: Client,
}

impl Fixture {
    fn begin(kind: Kind, directory: &Path) -> Self {
        let broker = Broker::start(kind, &["-js", "-sd", directory.to_str().unwrap(), "-n", "one"]);
        let mut client = broker.client();
        client.subscribe("in");
        client.subscribe("backup");
        Self { broker, client }
    }

    fn json(&mut self, subject: &str, body: &[u8]) -> Value {
        self.client.publish_with_reply(subject, "in", body);
        serde_json::from_slice(&self.client.message().payload).unwrap()
    }

    /// Creates a stream with sequence gaps, headers and a consumer.
    fn fill(&mut self) {
        let create = br#"{"name":"S","subjects":["a.*"],"metadata":{"k":"v"}}"#;
        assert!(self.json("$JS.API.STREAM.CREATE.S", create)["error"].is_null());
        let mut random = 1_u64;
        for number in 0..MESSAGES - 1 {
            let mut body = Vec::new();
            for _ in 0..40 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                body.extend_from_slice(&random.to_le_bytes());
            }
            self.client.publish_with_reply(&format!("a.{}", number % 10), "in", &body);
            self.client.message();
        }
        // A subject may hold a wildcard: clients purge keys by it.
        let block = "NATS/1.0\r\nNats-Msg-Id: last\r\nA: b\r\n\r\n";
        self.client
            .send(format!("HPUB a.* in {} {}\r\n{block}\r\n", block.len(), block.len()).as_bytes());
        assert!(String::from_utf8(self.client.message().payload).unwrap().contains("3000"));
        for seq in [2, 5, 6] {
            self.json("$JS.API.STREAM.MSG.DELETE.S", format!("{{\"seq\":{seq}}}").as_bytes());
        }
        let consumer =
            br#"{"stream_name":"S","config":{"durable_name":"C","ack_policy":"explicit"}}"#;
        assert!(self.json("$JS.API.CONSUMER.CREATE.S.C", consumer)["error"].is_null());
        self.client.publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.S.C", "in", br#"{"batch":3}"#);
        let replies = [(); 3].map(|()| self.client.message().reply.unwrap());
        self.client.publish_with_reply(&replies[1], "in", b"+ACK");
        self.client.message();
    }

    /// The state that a restore must preserve.
    fn describe(&mut self) -> Vec<Value> {
        let mut responses = Vec::new();
        for (subject, body) in [
            ("$JS.API.STREAM.INFO.S", r#"{"deleted_details":true,"subjects_filter":">"}"#),
            ("$JS.API.CONSUMER.INFO.S.C", ""),
            ("$JS.API.STREAM.MSG.GET.S", r#"{"seq":7}"#),
            ("$JS.API.STREAM.MSG.GET.S", r#"{"seq":3000}"#),
        ] {
            let mut response = self.json(subject, body.as_bytes());
            let fields = response.as_object_mut().unwrap();
            fields.retain(|name, _| !matches!(&**name, "created" | "ts" | "cluster"));
            for pointer in ["/config/metadata", "/delivered", "/ack_floor"] {
                if let Some(fields) = response.pointer_mut(pointer).and_then(Value::as_object_mut) {
                    fields.retain(|name, _| !name.starts_with("_nats") && name != "last_active");
                }
            }
            responses.push(response);
        }
        responses
    }

    fn back_up(&mut self) -> Backup {
        let body = br#"{"deliver_subject":"backup","chunk_size":65536,"window_size":131072}"#;
        let mut response = self.json("$JS.API.STREAM.SNAPSHOT.S", body);
        assert!(response["error"].is_null(), "{response}");
        let mut bytes = Vec::new();
        loop {
            let message = self.client.message();
            assert_eq!(message.subject, "backup");
            if message.payload.is_empty() {
                // As from nats-server, a backup of less than one chunk ends without a status.
                let status = (bytes.len() >= 65536).then_some(204);
                assert_eq!(message.status(), status, "{message:?}");
                break;
            }
            bytes.extend_from_slice(&message.payload);
            if let Some(reply) = message.reply {
                self.client.publish_with_reply(&reply, "", b"");
            }
        }
        Backup { config: response["config"].take(), state: response["state"].take(), bytes }
    }

    fn begin_to_restore(&mut self, backup: &Backup) -> String {
        let body = json!({ "config": backup.config, "state": backup.state }).to_string();
        let response = self.json("$JS.API.STREAM.RESTORE.S", body.as_bytes());
        let to =
            response["deliver_subject"].as_str().unwrap_or_else(|| panic!("{response}")).to_owned();
        self.client.publish_with_reply(&to, "in", &backup.bytes[..backup.bytes.len().min(60_000)]);
        assert_eq!(self.client.message().payload, b"");
        to
    }

    /// Restores a stream; a non-empty `error` is a substring of the expected failure.
    fn restore(&mut self, backup: &Backup, error: &str) {
        let body = json!({ "config": backup.config, "state": backup.state }).to_string();
        let response = self.json("$JS.API.STREAM.RESTORE.S", body.as_bytes());
        let to =
            response["deliver_subject"].as_str().unwrap_or_else(|| panic!("{response}")).to_owned();
        for chunk in backup.bytes.chunks(60_000).chain([&[][..]]) {
            self.client.publish_with_reply(&to, "in", chunk);
            let response = self.client.message().payload;
            if response.is_empty() {
                continue;
            }
            let response: Value = serde_json::from_slice(&response).unwrap();
            let found = response["error"]["description"].as_str().unwrap_or_default();
            assert!(found.contains(error) && found.is_empty() == error.is_empty(), "{response}");
            return;
        }
        panic!("the end of the backup has no reply");
    }

    fn restore_is_refused(&mut self, backup: &Backup, code: u64) {
        let body = json!({ "config": backup.config, "state": backup.state }).to_string();
        let response = self.json("$JS.API.STREAM.RESTORE.S", body.as_bytes());
        assert_eq!(response["error"]["err_code"], code, "{response}");
    }
}
