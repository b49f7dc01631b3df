//! Backups of streams: one that Ringmesh makes can be restored by the real nats-server, and one of nats-server by
//! Ringmesh. Afterwards both tell the same of the stream.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;

use serde_json::{Value, json};
use support::{Broker, Kind, TIMEOUT};

/// Messages of the stream that is moved; enough for several chunks.
const MESSAGES: u64 = 3000;
const OURS: Kind = Kind::Ringmesh { shards: 1 };

#[test]
fn a_stream_moves_from_nats_server_to_ringmesh_and_back() {
    let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let mut first = Client::begin(Kind::NatsServer, directories[0].path());
    first.fill();
    let expected = first.describe();
    let mut ours = Client::begin(OURS, directories[1].path());
    ours.restore(&first.back_up(), "");
    assert_eq!(ours.describe(), expected);
    let mut last = Client::begin(Kind::NatsServer, directories[2].path());
    last.restore(&ours.back_up(), "");
    assert_eq!(last.describe(), expected);
    // It goes on where it was, also after a restart.
    ours.broker.kill();
    let mut again = Client::begin(OURS, directories[1].path());
    assert_eq!(again.describe(), expected);
    let ack = again.json("a.9", b"more");
    assert_eq!(ack["seq"], MESSAGES + 1);
}

#[test]
fn a_backup_that_breaks_off_leaves_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let mut client = Client::begin(OURS, directory.path());
    client.fill();
    let mut backup = client.back_up();
    client.json("$JS.API.STREAM.DELETE.S", b"");
    let whole = std::mem::take(&mut backup.bytes);
    backup.bytes = whole[..whole.len() / 2].to_vec();
    client.restore(&backup, "restore failed");
    assert_eq!(client.json("$JS.API.STREAM.INFO.S", b"")["error"]["err_code"], 10059);
    backup.bytes = vec![b'x'; 500];
    client.restore(&backup, "restore failed");
    // A server that ends meanwhile forgets what it has of it.
    backup.bytes = whole;
    client.begin_to_restore(&backup);
    client.broker.kill();
    let mut client = Client::begin(OURS, directory.path());
    assert_eq!(client.json("$JS.API.STREAM.INFO.S", b"")["error"]["err_code"], 10059);
    client.restore(&backup, "");
    client.restore_is_refused(&backup, 10130);
}

/// The parts of a backup.
struct Backup {
    config: Value,
    state: Value,
    bytes: Vec<u8>,
}

struct Message {
    subject: String,
    reply: Option<String>,
    headers: String,
    body: Vec<u8>,
}

/// A client of a server of its own.
struct Client {
    broker: Broker,
    input: BufReader<TcpStream>,
}

impl Client {
    fn begin(kind: Kind, directory: &Path) -> Self {
        let broker = Broker::start(kind, &["-js", "-sd", directory.to_str().unwrap(), "-n", "one"]);
        let socket = TcpStream::connect(("127.0.0.1", broker.port)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.set_nodelay(true).unwrap();
        let mut client = Self { broker, input: BufReader::new(socket) };
        let hello = r#"CONNECT {"verbose":false,"headers":true,"no_responders":true}"#;
        client.send(format!("{hello}\r\nSUB in 1\r\nSUB backup 2\r\n").as_bytes());
        client
    }

    fn send(&mut self, bytes: &[u8]) {
        self.input.get_mut().write_all(bytes).unwrap();
    }

    fn publish(&mut self, subject: &str, reply: &str, body: &[u8]) {
        let line = format!("PUB {subject} {reply} {}\r\n", body.len());
        self.send(&[line.as_bytes(), body, b"\r\n"].concat());
    }

    fn message(&mut self) -> Message {
        loop {
            let mut line = String::new();
            self.input.read_line(&mut line).unwrap();
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            let sizes = match fields[0] {
                "PING" => {
                    self.send(b"PONG\r\n");
                    continue;
                }
                "MSG" => 1,
                "HMSG" => 2,
                _ => continue,
            };
            let (names, sizes) = fields.split_at(fields.len() - sizes);
            let sizes: Vec<usize> = sizes.iter().map(|size| size.parse().unwrap()).collect();
            let mut body = vec![0; sizes[sizes.len() - 1] + 2];
            self.input.read_exact(&mut body).unwrap();
            body.truncate(body.len() - 2);
            let head = if sizes.len() == 2 { sizes[0] } else { 0 };
            let rest = body.split_off(head);
            return Message {
                subject: names[1].to_owned(),
                reply: names.get(3).map(|reply| (*reply).to_owned()),
                headers: String::from_utf8(body).unwrap(),
                body: rest,
            };
        }
    }

    fn json(&mut self, subject: &str, body: &[u8]) -> Value {
        self.publish(subject, "in", body);
        serde_json::from_slice(&self.message().body).unwrap()
    }

    /// Makes a stream with holes, headers and a consumer.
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
            self.publish(&format!("a.{}", number % 10), "in", &body);
            self.message();
        }
        // A subject may hold a wildcard: clients purge keys by it.
        let block = "NATS/1.0\r\nNats-Msg-Id: last\r\nA: b\r\n\r\n";
        self.send(format!("HPUB a.* in {} {}\r\n{block}\r\n", block.len(), block.len()).as_bytes());
        assert!(String::from_utf8(self.message().body).unwrap().contains("3000"));
        for seq in [2, 5, 6] {
            self.json("$JS.API.STREAM.MSG.DELETE.S", format!("{{\"seq\":{seq}}}").as_bytes());
        }
        let consumer =
            br#"{"stream_name":"S","config":{"durable_name":"C","ack_policy":"explicit"}}"#;
        assert!(self.json("$JS.API.CONSUMER.CREATE.S.C", consumer)["error"].is_null());
        self.publish("$JS.API.CONSUMER.MSG.NEXT.S.C", "in", br#"{"batch":3}"#);
        let replies = [(); 3].map(|()| self.message().reply.unwrap());
        self.publish(&replies[1], "in", b"+ACK");
        self.message();
    }

    /// All that must be the same afterwards.
    fn describe(&mut self) -> Vec<Value> {
        let mut answers = Vec::new();
        for (subject, body) in [
            ("$JS.API.STREAM.INFO.S", r#"{"deleted_details":true,"subjects_filter":">"}"#),
            ("$JS.API.CONSUMER.INFO.S.C", ""),
            ("$JS.API.STREAM.MSG.GET.S", r#"{"seq":7}"#),
            ("$JS.API.STREAM.MSG.GET.S", r#"{"seq":3000}"#),
        ] {
            let mut answer = self.json(subject, body.as_bytes());
            let fields = answer.as_object_mut().unwrap();
            fields.retain(|name, _| !matches!(&**name, "created" | "ts" | "cluster"));
            for place in ["/config/metadata", "/delivered", "/ack_floor"] {
                if let Some(fields) = answer.pointer_mut(place).and_then(Value::as_object_mut) {
                    fields.retain(|name, _| !name.starts_with("_nats") && name != "last_active");
                }
            }
            answers.push(answer);
        }
        answers
    }

    fn back_up(&mut self) -> Backup {
        let body = br#"{"deliver_subject":"backup","chunk_size":65536,"window_size":131072}"#;
        let mut answer = self.json("$JS.API.STREAM.SNAPSHOT.S", body);
        assert!(answer["error"].is_null(), "{answer}");
        let mut bytes = Vec::new();
        loop {
            let message = self.message();
            assert_eq!(message.subject, "backup");
            if message.body.is_empty() {
                assert!(message.headers.starts_with("NATS/1.0 204"), "{}", message.headers);
                break;
            }
            bytes.extend_from_slice(&message.body);
            if let Some(reply) = message.reply {
                self.publish(&reply, "", b"");
            }
        }
        Backup { config: answer["config"].take(), state: answer["state"].take(), bytes }
    }

    fn begin_to_restore(&mut self, backup: &Backup) -> String {
        let body = json!({ "config": backup.config, "state": backup.state }).to_string();
        let answer = self.json("$JS.API.STREAM.RESTORE.S", body.as_bytes());
        let to =
            answer["deliver_subject"].as_str().unwrap_or_else(|| panic!("{answer}")).to_owned();
        self.publish(&to, "in", &backup.bytes[..backup.bytes.len().min(60_000)]);
        assert_eq!(self.message().body, b"");
        to
    }

    /// Restores a stream; `error` is a part of the answer, where it must fail.
    fn restore(&mut self, backup: &Backup, error: &str) {
        let body = json!({ "config": backup.config, "state": backup.state }).to_string();
        let answer = self.json("$JS.API.STREAM.RESTORE.S", body.as_bytes());
        let to =
            answer["deliver_subject"].as_str().unwrap_or_else(|| panic!("{answer}")).to_owned();
        for chunk in backup.bytes.chunks(60_000).chain([&[][..]]) {
            self.publish(&to, "in", chunk);
            let answer = self.message().body;
            if answer.is_empty() {
                continue;
            }
            let answer: Value = serde_json::from_slice(&answer).unwrap();
            let found = answer["error"]["description"].as_str().unwrap_or_default();
            assert!(found.contains(error) && found.is_empty() == error.is_empty(), "{answer}");
            return;
        }
        panic!("the end of the backup has no answer");
    }

    fn restore_is_refused(&mut self, backup: &Backup, code: u64) {
        let body = json!({ "config": backup.config, "state": backup.state }).to_string();
        let answer = self.json("$JS.API.STREAM.RESTORE.S", body.as_bytes());
        assert_eq!(answer["error"]["err_code"], code, "{answer}");
    }
}
