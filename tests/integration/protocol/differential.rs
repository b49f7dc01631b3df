//! Differential fuzzing of the client protocol against nats-server.
//!
//! Each seed generates valid and malformed operations, ending in a violation that closes the
//! connection. Responses are compared line by line, except for delivery order and the number of
//! pedantic warnings, which vary in nats-server itself. The broker must still work afterwards.
//!
//! `SEEDS=0..100000` runs more seeds; `SEEDS=7` replays a failing one.

use std::fmt::Write as _;
use std::io::Write;
use std::net::TcpStream;

use ringmesh_test_support::{Broker, Kind, TIMEOUT, read_until_closed};

#[test]
#[ignore = "slow"]
fn random_sessions_match_nats_server() {
    let reference = Broker::start(Kind::NatsServer, &[] as &[&str]);
    let ours: Vec<_> = [1, 2, 4]
        .map(|shards| Kind::Ringmesh { shards })
        .into_iter()
        .map(|kind| (kind, Broker::start(kind, &[] as &[&str])))
        .collect();
    for seed in ringmesh_ring::sim::seeds(0..400) {
        let stream = Generator::new(seed).into_bytes();
        let expected = response(&reference, &stream);
        for (kind, broker) in &ours {
            let found = response(broker, &stream);
            assert_eq!(
                found,
                expected,
                "{kind}, SEEDS={seed}\n{}",
                stream.escape_ascii().to_string().replace("\\r\\n", "\n")
            );
        }
    }
    for (_, broker) in &ours {
        let probe = b"CONNECT {\"verbose\":false}\r\nSUB a 1\r\nPUB a 2\r\nhi\r\nend\r\n";
        assert_eq!(response(broker, probe)[0], r"-ERR \'Unknown Protocol Operation\'");
        assert_eq!(response(broker, probe)[1..], ["MSG a 1 2", "hi"]);
    }
}

/// A server's sorted response lines, without INFO.
fn response(broker: &Broker, stream: &[u8]) -> Vec<String> {
    let mut connection = TcpStream::connect(("127.0.0.1", broker.port)).unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    // The server may close before it has all of it.
    let _ = connection.write_all(stream);
    let received = read_until_closed(&mut connection);
    let mut lines: Vec<String> = received
        .escape_ascii()
        .to_string()
        .split("\\r\\n")
        .filter(|line| !line.is_empty() && !line.starts_with("INFO "))
        .filter(|line| !line.contains("Invalid Publish Subject"))
        .map(str::to_owned)
        .collect();
    lines.sort();
    lines
}

/// Generates the input of one connection.
struct Generator {
    rng: fastrand::Rng,
    bytes: Vec<u8>,
}

impl Generator {
    fn new(seed: u64) -> Self {
        Self { rng: fastrand::Rng::with_seed(seed), bytes: Vec::new() }
    }

    fn into_bytes(mut self) -> Vec<u8> {
        if self.rng.u8(0..10) > 0 {
            self.connect();
        }
        for _ in 0..self.rng.usize(1..30) {
            self.operation();
        }
        // Enough empty lines to terminate any pending payload or operation.
        self.bytes.extend(b"\r\n".repeat(200));
        self.bytes
    }

    fn operation(&mut self) {
        match self.rng.u8(0..100) {
            0..30 => self.publish(),
            30..45 => self.publish_with_headers(),
            45..70 => self.subscribe(),
            70..80 => self.unsubscribe(),
            80..90 => self.line("PING"),
            90..93 => self.line("PONG"),
            93..95 => self.connect(),
            95..96 => self.line("+OK"),
            96..97 => self.line("INFO {}"),
            _ => self.garbage(),
        }
    }

    fn connect(&mut self) {
        let mut fields = Vec::new();
        // Omit no_responders: a subscription from the previous seed may linger briefly.
        for name in ["verbose", "pedantic", "echo", "headers"] {
            match self.rng.u8(0..20) {
                0..7 => fields.push(format!("\"{name}\":true")),
                7..12 => fields.push(format!("\"{name}\":false")),
                12 => fields.push(format!("\"{name}\":null")),
                13 => fields.push(format!("\"{}\":true", name.to_uppercase())),
                _ => {}
            }
        }
        // Protocol 1 would add an asynchronous INFO, whose position is tested separately.
        fields.push(self.pick(&[
            "\"protocol\":0",
            "\"name\":\"n\"",
            "\"x\":[{}]",
            "\"lang\":\"\"",
        ]));
        if self.rng.u8(0..40) == 0 {
            fields.push(self.pick(&["\"protocol\":3", "\"verbose\":1", "\"user\":5", "}", "\"\""]));
        }
        self.line(&format!("CONNECT {{{}}}", fields.join(",")));
    }

    fn publish(&mut self) {
        let (subject, size) = (self.subject(), self.rng.usize(0..40));
        let reply = self.reply();
        let verb = self.pick(&["PUB", "PUB", "PUB", "pub", "Pub"]);
        let claimed = self.declared_size(size);
        self.line(&format!("{verb} {subject}{reply} {claimed}"));
        self.payload(size);
    }

    fn publish_with_headers(&mut self) {
        let (subject, reply) = (self.subject(), self.reply());
        let body = self.rng.usize(0..20);
        let headers = "NATS/1.0\r\nA: b\r\n\r\n";
        let (length, total) =
            (self.declared_size(headers.len()), self.declared_size(headers.len() + body));
        self.line(&format!("HPUB {subject}{reply} {length} {total}"));
        self.bytes.extend(headers.bytes());
        self.payload(body);
    }

    fn subscribe(&mut self) {
        let (subject, sid) = (self.subject(), self.rng.u8(1..9));
        // One group per sid, since member selection is random.
        let group = if self.rng.u8(0..4) == 0 { format!(" g{sid}") } else { String::new() };
        let space = self.pick(&[" ", " ", " ", "\t", "  "]);
        self.line(&format!("SUB{space}{subject}{group}{space}{sid}"));
    }

    fn unsubscribe(&mut self) {
        let sid = self.rng.u8(1..9);
        let max = match self.rng.u8(0..10) {
            0..5 => String::new(),
            5..9 => format!(" {}", self.rng.u8(0..5)),
            _ => " x".to_owned(),
        };
        self.line(&format!("UNSUB {sid}{max}"));
    }

    fn garbage(&mut self) {
        let text = self.pick(&[
            "PUB",
            "PUB a",
            "PUB a b c 1",
            "SUB",
            "SUB a",
            "SUB a b c d",
            "UNSUB",
            "HPUB a 1",
            "MSG a 1 1",
            "-ERR 'x'",
            "P",
            "HELLO",
            "PUBa 1",
            "PING ",
            "PINGx",
            " PING",
            "\tPING",
            "CONNECT",
            "CONNECT {",
            "RS+ a",
            "\u{0}",
            "SUB a 1 ",
            "PUB a 1x",
            "PUB a -1",
            "PUB a 0x1",
            "UNSUB 1 1 1",
            "GET / HTTP/1.1",
        ]);
        self.line(&text);
    }

    /// Usually a matching subject, occasionally an invalid one.
    fn subject(&mut self) -> String {
        let mut subject = String::new();
        for index in 0..self.rng.usize(1..4) {
            let dot = if index == 0 { "" } else { "." };
            let token = match self.rng.u8(0..40) {
                0..30 => self.pick(&["a", "b"]),
                30..35 => "*".to_owned(),
                35..38 => ">".to_owned(),
                38 => self.pick(&["*a", "a>", "**", "$SYS", "_INBOX"]),
                _ => String::new(),
            };
            write!(subject, "{dot}{token}").unwrap();
        }
        subject
    }

    fn reply(&mut self) -> String {
        match self.rng.u8(0..10) {
            0..6 => String::new(),
            6..9 => format!(" {}", self.pick(&["a", "b", "a.b", "b.a", "r.1"])),
            _ => format!(" {}", self.pick(&["_R_.x", "$JS.ACK.x", "*", "a..b"])),
        }
    }

    /// The declared size, occasionally wrong.
    fn declared_size(&mut self, size: usize) -> String {
        match self.rng.u8(0..60) {
            0 => (size + 1).to_string(),
            1 => size.saturating_sub(1).to_string(),
            3 => self.pick(&["2000000", "-1", "1.0", "9999999999"]),
            _ => size.to_string(),
        }
    }

    fn payload(&mut self, size: usize) {
        let fill = self.pick(&["x", "PING\r\n", "\r\n"]);
        let bytes: Vec<u8> = fill.bytes().cycle().take(size).collect();
        self.bytes.extend(bytes);
        self.bytes.extend(b"\r\n");
    }

    fn line(&mut self, text: &str) {
        self.bytes.extend(text.bytes());
        self.bytes.extend(if self.rng.u8(0..12) == 0 { &b"\n"[..] } else { b"\r\n" });
    }

    fn pick(&mut self, choices: &[&str]) -> String {
        (*self.rng.choice(choices).unwrap()).to_owned()
    }
}
