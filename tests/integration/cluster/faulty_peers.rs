//! Route protocol violations get the documented response and leave the server running.
//!
//! The tables pair input with its expected outcome and are validated against nats-server. A peer is
//! a raw socket on the route listener.

use std::fmt;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering};

use ringmesh_test_support::certificates::Authority;
use ringmesh_test_support::layout::{layouts, on_each};
use ringmesh_test_support::{Cluster, Layout, Plan, on_each_layout};
use ringmesh_test_support::{TIMEOUT, poll};
use ringmesh_transport::{Level, Scratch, Transport};

/// The expected reaction of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// Sends this error and closes.
    Error(&'static str),
    /// Closes without an error.
    Closed,
    /// Keeps the connection open, after sending this error unless it is empty.
    StaysOpen(&'static str),
}

use Outcome::{Closed, Error, StaysOpen};

/// A valid handshake. `{id}` and `{name}` are unique per case.
const CONNECT: &str = "CONNECT {\"echo\":true,\"verbose\":false,\"pedantic\":false,\
    \"tls_required\":false,\"headers\":true,\"name\":\"{id}\",\"cluster\":\"mesh\",\
    \"lnoc\":true,\"ln\":true}\r\n";
const INFO: &str = "INFO {\"server_id\":\"{id}\",\"server_name\":\"{name}\",\
    \"version\":\"2.15.1\",\"proto\":2,\"go\":\"rust\",\"host\":\"127.0.0.1\",\"port\":1,\
    \"headers\":true,\"max_payload\":1048576,\"cluster\":\"mesh\",\"compression\":\"off\",\
    \"lnoc\":true,\"lnocu\":true,\"ln\":true,\"route_pool_size\":3} \r\n";

/// Input before the handshake.
const BEFORE_HANDSHAKE: &[(&str, Outcome)] = &[
    ("PING\r\n", Error("Authorization Violation")),
    ("INFO {}\r\n", Error("Authorization Violation")),
    ("RS+ $G foo\r\n", Error("Authorization Violation")),
    ("GET / HTTP/1.1\r\n", Error("Authorization Violation")),
    ("\x16\x03\x01\x02\x00\x01", Error("Authorization Violation")),
    ("CONNECT {bad\r\n", Closed),
    ("CONNECT \r\n", Closed),
    (
        "CONNECT {\"lang\":\"go\",\"name\":\"{id}\",\"cluster\":\"mesh\"}\r\n",
        Error("attempted to connect to route port"),
    ),
    (
        "CONNECT {\"gateway\":\"GW\",\"name\":\"{id}\",\"cluster\":\"mesh\"}\r\n",
        Error("Rejecting connection from gateway \"GW\" on the Route port"),
    ),
    (
        "CONNECT {\"name\":\"{id}\",\"cluster\":\"other\"}\r\n",
        Error("Rejecting connection, cluster name \"other\" does not match \"mesh\""),
    ),
    (
        "CONNECT {\"name\":\"{id}\"}\r\n",
        Error("Rejecting connection, cluster name \"\" does not match \"mesh\""),
    ),
    (
        "CONNECT {\"name\":\"{id}\",\"cluster\":\"_\"}\r\n",
        Error("Rejecting connection, cluster name \"_\" is reserved"),
    ),
];

/// Substitutions in the valid INFO that follows a valid CONNECT.
const HANDSHAKES: &[(&str, &str, Outcome)] = &[
    ("\"server_id\":\"{id}\"", "\"server_id\":\"{server_id}\"", Closed),
    ("\"server_name\":\"{name}\"", "\"server_name\":\"a\"", Closed),
    ("\"cluster\":\"mesh\"", "\"cluster\":\"other\"", Closed),
    ("\"cluster\":\"mesh\"", "\"cluster\":\"_\"", Closed),
    (
        "\"route_pool_size\":3",
        "\"route_pool_size\":3,\"route_pool_idx\":3",
        Error("Invalid route pool index: 3 - pool size is 3"),
    ),
    (
        "\"compression\":\"off\"",
        "\"compression\":\"zstd\"",
        Error("unsupported route compression mode \"zstd\""),
    ),
    (
        "\"route_pool_size\":3",
        "\"route_pool_size\":3,\"route_account\":\"$G\"",
        Error("No route for account \"$G\""),
    ),
    (
        ",\"route_pool_size\":3",
        ",\"route_account\":\"$SYS\"",
        Error("Not possible to have a dedicated route for account \"$SYS\" between those servers"),
    ),
    ("{\"server_id\"", "{bad,\"server_id\"", Closed),
    ("\"port\":1", "\"port\":\"one\"", Closed),
    ("\"port\":1", "\"port\":1,\"unknown\":{\"deep\":[1,2,{}]}", StaysOpen("")),
    ("\"route_pool_size\":3", "\"route_pool_size\":3,\"route_pool_idx\":2", StaysOpen("")),
    ("\"route_pool_size\":3", "\"route_pool_size\":3,\"route_account\":\"$SYS\"", StaysOpen("")),
];

/// Input on an established route.
const ESTABLISHED: &[(&str, Outcome)] = &[
    ("PING\r\n", StaysOpen("")),
    ("PING xyz\r\n", StaysOpen("")),
    ("ping\r\n", StaysOpen("")),
    ("PING\n", StaysOpen("")),
    ("PONG\r\n", StaysOpen("")),
    ("+OK\r\n", StaysOpen("")),
    ("XYZ\r\n", Error("Unknown Protocol Operation")),
    ("RX+ $G foo\r\n", Error("Unknown Protocol Operation")),
    ("MSG foo 1 2\r\nhi\r\n", Error("Unknown Protocol Operation")),
    ("\r\n", Error("Unknown Protocol Operation")),
    ("-ERR 'I do not like you'\r\n", Closed),
    // A second CONNECT is tolerated.
    ("CONNECT {\"name\":\"{id}\",\"cluster\":\"mesh\"}\r\n", StaysOpen("")),
    ("A+ $G\r\nA- $G\r\n", StaysOpen("")),
    // Interest.
    ("RS+ $G foo\r\n", StaysOpen("")),
    ("RS+\t$G\t foo  \r\n", StaysOpen("")),
    ("rs+ $G foo\r\nrs- $G foo\r\n", StaysOpen("")),
    ("RS+ $G foo group 3\r\nRS- $G foo group\r\n", StaysOpen("")),
    ("RS+ $G foo group 0\r\n", StaysOpen("")),
    ("RS+ $G foo\r\nRS+ $G foo\r\nRS- $G foo\r\nRS- $G foo\r\n", StaysOpen("")),
    ("RS- $G never.announced\r\n", StaysOpen("")),
    ("RS+ NOPE foo\r\nRS- NOPE foo\r\n", StaysOpen("")),
    ("RS+\r\n", Error("Unknown Protocol Operation")),
    ("RS+ $G\r\n", Closed),
    ("RS+ $G foo group\r\n", Closed),
    ("RS+ $G foo group 1 2\r\n", Closed),
    ("RS- $G\r\n", Closed),
    ("RS- $G foo group 1\r\n", Closed),
    ("RS+ $G a..b\r\n", StaysOpen("Invalid Subscription")),
    ("RS+ $G >.a\r\n", StaysOpen("Invalid Subscription")),
    ("LS+ leaf $G foo\r\nLS- leaf $G foo\r\n", StaysOpen("")),
    ("LS+ leaf $G foo group 2\r\nLS- leaf $G foo group\r\n", StaysOpen("")),
    ("LS+ _ $G foo\r\nLS- _ $G foo\r\n", StaysOpen("")),
    ("LS+ leaf\r\n", Closed),
    // Messages.
    ("RMSG $G foo 2\r\nhi\r\n", StaysOpen("")),
    ("RMSG $G foo reply 2\r\nhi\r\n", StaysOpen("")),
    ("RMSG $G foo | one two 2\r\nhi\r\n", StaysOpen("")),
    ("RMSG $G foo + reply one 2\r\nhi\r\n", StaysOpen("")),
    ("RMSG $G foo + reply 2\r\nhi\r\n", StaysOpen("")),
    ("RMSG $G foo 0\r\n\r\n", StaysOpen("")),
    ("HMSG $G foo 12 14\r\nNATS/1.0\r\n\r\nhi\r\n", StaysOpen("")),
    ("LMSG leaf $G foo 0 2\r\nhi\r\n", StaysOpen("")),
    ("RMSG NOPE foo 2\r\nhi\r\n", StaysOpen("")),
    ("RMSG $G foo 3\r\nhi\r\n", Error("Unknown Protocol Operation")),
    ("RMSG $G foo 1\r\nhi\r\n", Error("Unknown Protocol Operation")),
    ("RMSG $G\r\n", Closed),
    ("RMSG $G foo\r\n", Closed),
    ("RMSG $G foo x\r\n", Closed),
    ("RMSG $G foo -1\r\n", Closed),
    ("RMSG $G foo 99999999999999999999\r\n", Closed),
    ("RMSG $G foo reply one 2\r\nhi\r\n", Closed),
    ("RMSG $G foo * reply one 2\r\nhi\r\n", Closed),
    ("HMSG $G foo 2\r\nhi\r\n", Closed),
    ("HMSG $G foo 20 14\r\nNATS/1.0\r\n\r\nhi\r\n", Closed),
    ("LMSG leaf $G foo 2\r\nhi\r\n", Closed),
    // Asynchronous updates between servers.
    ("INFO {bad\r\n", Closed),
    ("INFO {\"server_id\":\"GWx\",\"gateway\":\"G\"}\r\n", StaysOpen("")),
    // Gossip about an unknown server at an unreachable address.
    (
        "INFO {\"server_id\":\"{id}2\",\"server_name\":\"{name}2\",\"host\":\"127.0.0.1\",\"port\":1,\"cluster\":\"mesh\",\"ip\":\"nats-route://127.0.0.1:1/\",\"gossip_mode\":1}\r\n",
        StaysOpen(""),
    ),
    (
        "INFO {\"server_id\":\"{id}3\",\"cluster\":\"mesh\",\"ip\":\"://nonsense\"}\r\n",
        StaysOpen(""),
    ),
];

/// A raw route connection.
struct Peer {
    stream: TcpStream,
    received: Vec<u8>,
    id: u32,
    /// How many PINGs were sent.
    pings: usize,
    server_id: String,
}

impl Peer {
    fn dial(cluster: &Cluster) -> Self {
        let node = &cluster.nodes[0];
        // The route listener opens shortly after the client listener.
        let stream = poll(|| node.dial_port(node.ports.cluster.number)).expect("a cluster port");
        let server_id = cluster.varz(0)["server_id"].as_str().unwrap().to_owned();
        Self::new(stream, server_id)
    }

    fn new(stream: TcpStream, server_id: String) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        // Relaxed is enough: only the number's uniqueness counts.
        let id = NEXT.fetch_add(1, Ordering::Relaxed);
        Self { stream, received: Vec::new(), id, pings: 0, server_id }
    }

    /// Another connection of the same peer.
    fn again(&self, cluster: &Cluster) -> Self {
        Self { id: self.id, ..Self::dial(cluster) }
    }

    /// Expands this peer's placeholders.
    fn fill(&self, text: &str) -> String {
        text.replace("{id}", &format!("NBADPEER{}", self.id))
            .replace("{name}", &format!("bad-peer-{}", self.id))
            .replace("{server_id}", &self.server_id)
    }

    /// Ignores write errors: a closed connection shows in the outcome.
    fn send(&mut self, text: &str) {
        let text = self.fill(text);
        self.pings += text.lines().filter(|line| line.to_lowercase().starts_with("ping")).count();
        self.send_bytes(text.as_bytes());
    }

    fn send_bytes(&mut self, bytes: &[u8]) {
        let _ = self.stream.write_all(bytes);
    }

    /// Reads until `wanted` arrives; false if the connection closes first.
    fn read_until(&mut self, wanted: &[u8]) -> Result<bool, String> {
        while memchr::memmem::find(&self.received, wanted).is_none() {
            if !self.read()? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn read(&mut self) -> Result<bool, String> {
        let mut chunk = [0; 65_536];
        match self.stream.read(&mut chunk) {
            Ok(length) => {
                self.received.extend_from_slice(&chunk[..length]);
                Ok(length > 0)
            }
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Ok(false),
            Err(_) => Err("neither a response nor EOF".to_owned()),
        }
    }

    /// The texts of all errors so far.
    fn errors(&self) -> Vec<String> {
        let received = String::from_utf8_lossy(&self.received).into_owned();
        let errors = received.lines().filter_map(|line| line.strip_prefix("-ERR '"));
        errors.map(|line| line.trim_end().trim_end_matches('\'').to_owned()).collect()
    }

    /// Checks the outcome of all input so far.
    fn check_outcome(&mut self, wanted: Outcome) -> Result<(), String> {
        let (open, text) = match wanted {
            Error(text) => (false, text),
            Closed => (false, ""),
            StaysOpen(text) => (true, text),
        };
        if open {
            // Responses are ordered, so no error can follow the last PONG.
            self.send("PING\r\n");
            while memchr::memmem::find_iter(&self.received, b"PONG\r\n").count() < self.pings {
                if !self.read()? {
                    return Err(format!("the end, after {:?}", self.errors()));
                }
            }
        } else {
            while self.read()? {}
        }
        let wanted: Vec<_> = [text].into_iter().filter(|text| !text.is_empty()).collect();
        let received = self.errors();
        if received == wanted { Ok(()) } else { Err(format!("errors {received:?}")) }
    }
}

/// One table row.
struct Case {
    name: String,
    inputs: Vec<String>,
    outcome: Outcome,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} wants {:?}", self.name.escape_debug(), self.outcome)
    }
}

/// Runs all cases on each server, reports every mismatch and checks that the server still works.
#[track_caller]
fn check(plan: impl Fn(&Layout) -> Plan + Sync, cases: &[Case]) {
    on_each_layout(1, |layout| {
        let cluster = plan(layout).launch();
        let differing: Vec<_> = cases
            .iter()
            .filter_map(|case| {
                let mut peer = Peer::dial(&cluster);
                case.inputs.iter().for_each(|text| peer.send(text));
                let outcome = peer.check_outcome(case.outcome);
                outcome.err().map(|error| format!("{case}\n   but {error}"))
            })
            .collect();
        assert!(differing.is_empty(), "{layout}:\n{}", differing.join("\n"));
        still_serves(&cluster);
    });
}

/// Checks that a valid peer is accepted.
#[track_caller]
fn still_serves(cluster: &Cluster) {
    let mut peer = Peer::dial(cluster);
    peer.send(CONNECT);
    // The pool index that carries the global account.
    peer.send(&INFO.replace("\"route_pool_size\":3", "\"route_pool_size\":3,\"route_pool_idx\":2"));
    peer.check_outcome(StaysOpen("")).unwrap();
    let mut client = cluster.client(0);
    client.subscribe("for.the.peer");
    client.flush();
    assert!(peer.read_until(b"for.the.peer").unwrap());
}

fn case(name: &str, inputs: &[&str], outcome: Outcome) -> Case {
    let inputs = inputs.iter().map(|text| (*text).to_owned()).collect();
    Case { name: name.to_owned(), inputs, outcome }
}

#[test]
fn input_before_the_handshake_gets_the_documented_responses() {
    let cases: Vec<_> = BEFORE_HANDSHAKE
        .iter()
        .map(|(inputs, outcome)| case(inputs, &[inputs], *outcome))
        .collect();
    check(Plan::new, &cases);
}

#[test]
fn handshakes_get_the_documented_responses() {
    let cases: Vec<_> = HANDSHAKES
        .iter()
        .map(|(good, bad, outcome)| {
            assert!(INFO.contains(good), "{good}");
            case(bad, &[CONNECT, &INFO.replace(good, bad)], *outcome)
        })
        .collect();
    // The peer's mode is only validated when compression is enabled.
    check(|layout| Plan::new(layout).cluster("compression: s2_fast"), &cases);
}

#[test]
fn established_routes_get_the_documented_responses() {
    let cases: Vec<_> = ESTABLISHED
        .iter()
        .map(|(inputs, outcome)| case(inputs, &[CONNECT, INFO, inputs], *outcome))
        .collect();
    check(Plan::new, &cases);
}

#[test]
fn control_line_length_is_limited() {
    let line = |length: usize| format!("RS+ $G {}\r\n", "x".repeat(length));
    let cases = [
        case("a line of 60 kB", &[CONNECT, INFO, &line(60_000)], StaysOpen("")),
        case(
            "a line of 70 kB",
            &[CONNECT, INFO, &line(70_000)],
            Error("maximum control line exceeded"),
        ),
        case(
            "a line without an end",
            &[CONNECT, INFO, &"RS+ $G ".repeat(20_000)],
            Error("maximum control line exceeded"),
        ),
    ];
    check(Plan::new, &cases);
}

#[test]
fn payloads_may_be_larger_than_those_of_clients() {
    let message = format!("RMSG $G foo 3000000\r\n{}\r\n", "x".repeat(3_000_000));
    check(Plan::new, &[case("a message of 3 MB", &[CONNECT, INFO, &message], StaysOpen(""))]);
}

const SECRET: &str = "authorization { user: route, password: s3cret, timeout: 1 }";

#[test]
fn invalid_credentials_get_the_documented_errors() {
    let with = |more: &str| CONNECT.replace("\"cluster\"", &format!("{more}\"cluster\""));
    let violation = Error("Authorization Violation");
    let cases = [
        case("none", &[CONNECT], violation),
        case("a wrong password", &[&with("\"user\":\"route\",\"pass\":\"x\",")], violation),
        case("a wrong user", &[&with("\"user\":\"x\",\"pass\":\"s3cret\",")], violation),
        case("no password", &[&with("\"user\":\"route\",")], violation),
        case(
            "the right ones",
            &[&with("\"user\":\"route\",\"pass\":\"s3cret\","), INFO],
            StaysOpen(""),
        ),
        case("nothing at all", &[], Error("Authentication Timeout")),
    ];
    on_each_layout(1, |layout| {
        let cluster = Plan::new(layout).cluster(SECRET).launch();
        for case in &cases {
            let mut peer = Peer::dial(&cluster);
            case.inputs.iter().for_each(|text| peer.send(text));
            let outcome = peer.check_outcome(case.outcome);
            outcome.unwrap_or_else(|error| panic!("{case}\n   but {error}"));
        }
    });
}

#[test]
fn plaintext_on_a_tls_port_closes_the_connection() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "authority");
    let tls = ca.tls(dir.path(), "a", &["127.0.0.1"]);
    on_each_layout(1, |layout| {
        let cluster = Plan::new(layout).cluster(&tls).launch();
        let mut peer = Peer::dial(&cluster);
        peer.send(CONNECT);
        while peer.read().unwrap() {}
        // A TLS alert is allowed, but no protocol data.
        assert!(memchr::memmem::find(&peer.received, b"INFO").is_none(), "{:?}", peer.received);
        cluster.nodes[0].await_log("TLS route handshake error");
    });
}

#[test]
fn duplicate_route_is_closed_silently() {
    on_each_layout(1, |layout| {
        let cluster = Plan::new(layout).launch();
        let account = INFO
            .replace("\"route_pool_size\":3", "\"route_pool_size\":3,\"route_account\":\"$SYS\"");
        for info in [INFO, &account] {
            let mut first = Peer::dial(&cluster);
            first.send(CONNECT);
            first.send(info);
            first.check_outcome(StaysOpen("")).unwrap();
            let mut second = first.again(&cluster);
            second.send(CONNECT);
            second.send(info);
            second.check_outcome(Closed).unwrap();
            first.check_outcome(StaysOpen("")).unwrap();
        }
    });
}

#[test]
fn route_without_pongs_is_closed_as_stale() {
    on_each_layout(1, |layout| {
        let lines = "ping_interval: \"1s\"\nping_max: 1";
        let cluster = Plan::new(layout).cluster(lines).launch();
        let mut peer = Peer::dial(&cluster);
        peer.send(CONNECT);
        peer.send(INFO);
        peer.check_outcome(Error("Stale Connection")).unwrap();
    });
}

// --- Compressed streams ---

/// The S2 stream identifier.
const IDENTIFIER: &[u8] = b"\xff\x06\x00\x00S2sTwO";
const SNAPPY_IDENTIFIER: &[u8] = b"\xff\x06\x00\x00sNaPpY";

/// The masked CRC-32C of the S2 framing format.
fn checksum(bytes: &[u8]) -> u32 {
    let crc = !bytes.iter().fold(u32::MAX, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ (0x82f6_3b78 * (crc & 1)))
    });
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

/// Encodes an S2 chunk.
fn chunk(kind: u8, checksum: u32, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + 4).unwrap().to_le_bytes();
    [&[kind], &length[..3], &checksum.to_le_bytes(), body].concat()
}

/// Encodes an uncompressed chunk.
fn uncompressed(bytes: &[u8]) -> Vec<u8> {
    chunk(1, checksum(bytes), bytes)
}

#[test]
fn corrupt_compressed_stream_is_closed_silently() {
    let ping = uncompressed(b"PING\r\n");
    // A six-byte literal, wrong lengths, and a copy offset before the start.
    let good_block = b"\x06\x14PING\r\n";
    let long_block = b"\x07\x14PING\r\n";
    let bad_copy = b"\x0a\x00P\x15\xff";
    let repeat_first = b"\x08\x01\x00\x00";
    let huge = b"\xff\xff\xff\xff\x7f\x14PING\r\n";
    let of = |body: &[u8]| chunk(0, checksum(b"PING\r\n"), body);
    let cases: Vec<(&str, Vec<u8>, bool)> = vec![
        ("a good stream", [IDENTIFIER, &ping].concat(), true),
        ("a good block", [IDENTIFIER, &of(good_block)].concat(), true),
        ("an identifier in between", [IDENTIFIER, IDENTIFIER, &ping].concat(), true),
        ("a snappy stream", [SNAPPY_IDENTIFIER, &ping].concat(), true),
        ("padding", [IDENTIFIER, b"\xfe\x03\x00\x00abc", &ping].concat(), true),
        ("what may be skipped", [IDENTIFIER, b"\x80\x03\x00\x00abc", &ping].concat(), true),
        ("uncompressed text", b"PING\r\n".to_vec(), false),
        ("no identifier", ping.clone(), false),
        ("another identifier", [b"\xff\x06\x00\x00sTrAnG", &ping[..]].concat(), false),
        ("a wrong checksum", [IDENTIFIER, &chunk(1, 1, b"PING\r\n")].concat(), false),
        ("what may not be skipped", [IDENTIFIER, b"\x02\x03\x00\x00abc", &ping].concat(), false),
        ("a block that is too short", [IDENTIFIER, &of(long_block)].concat(), false),
        ("a copy from nowhere", [IDENTIFIER, &of(bad_copy)].concat(), false),
        ("a repeat of nothing", [IDENTIFIER, &of(repeat_first)].concat(), false),
        ("a block that claims to be huge", [IDENTIFIER, &of(huge)].concat(), false),
        ("a chunk without a checksum", [IDENTIFIER, b"\x01\x02\x00\x00ab"].concat(), false),
        (
            "a chunk that snappy does not have",
            [SNAPPY_IDENTIFIER, &uncompressed(&b"PING\r\n".repeat(12_000))].concat(),
            false,
        ),
    ];
    on_each_layout(1, |layout| {
        let cluster = Plan::new(layout).cluster("compression: s2_fast").launch();
        for (name, bytes, good) in &cases {
            let mut peer = Peer::dial(&cluster);
            peer.send(CONNECT);
            let info = INFO.replace("\"compression\":\"off\"", "\"compression\":\"s2_fast\"");
            peer.send(&info);
            assert!(peer.read_until(IDENTIFIER).unwrap(), "the server does not compress");
            peer.send_bytes(bytes);
            let answered =
                peer.read_until(b"PONG\r\n").unwrap_or_else(|error| panic!("{name}: {error}"));
            assert_eq!(answered, *good, "{layout}: {name}");
            assert!(memchr::memmem::find(&peer.received, b"-ERR").is_none(), "{layout}: {name}");
        }
    });
}

/// The subscriber's pending limit in bytes. One read from the route expands to `TIMES` as much.
const PENDING_MAX: usize = 128 << 20;
const TIMES: usize = 2;

#[test]
fn highly_compressed_burst_disconnects_no_subscriber() {
    let message = format!("RMSG $G a 4096\r\n{}\r\n", "x".repeat(4096));
    let count = TIMES * PENDING_MAX / 4096;
    let (mut transport, mut scratch) = (Transport::plaintext(), Scratch::default());
    let _ = transport.compress(Level::Fast, usize::MAX, b"", &mut Vec::new()).unwrap();
    let (mut wire, at_once) = (Vec::new(), message.repeat(256));
    for _ in 0..count / 256 {
        transport.seal(&mut scratch, [at_once.as_bytes()], &mut wire);
    }
    assert!(wire.len() < 128 << 10, "{} bytes", wire.len());
    on_each_layout(1, |layout| {
        let plan = Plan::new(layout).cluster("compression: s2_fast");
        let cluster = plan.top(&format!("max_pending: {PENDING_MAX}")).launch();
        let mut subscriber = TcpStream::connect(cluster.client_address(0)).unwrap();
        subscriber.set_read_timeout(Some(TIMEOUT)).unwrap();
        subscriber.write_all(b"CONNECT {\"verbose\":false}\r\nSUB a 1\r\nPING\r\n").unwrap();
        let mut received = vec![0; 1 << 20];
        let mut len = 0;
        while !received[..len].ends_with(b"PONG\r\n") {
            len += subscriber.read(&mut received[len..]).unwrap();
        }
        let mut peer = Peer::dial(&cluster);
        peer.send(CONNECT);
        let compresses = INFO.replace("\"compression\":\"off\"", "\"compression\":\"s2_fast\"");
        peer.send(&compresses);
        assert!(peer.read_until(IDENTIFIER).unwrap(), "the server does not compress");
        let registers = compresses.replace("_size\":3", "_size\":3,\"route_pool_idx\":2");
        peer.send_bytes(&[IDENTIFIER, &uncompressed(peer.fill(&registers).as_bytes())].concat());
        let is_in = || (cluster.routez(0)["num_routes"] == 1).then_some(());
        assert!(poll(is_in).is_some(), "the server does not let the peer in");
        peer.send_bytes(&wire);
        let mut missing = count * ("MSG a 1 4096\r\n".len() + 4096 + 2);
        while missing > 0 {
            let len = subscriber.read(&mut received).unwrap();
            assert!(len > 0, "{layout}: the subscriber is cut, {missing} bytes are missing");
            // On a slow machine the server's first PING arrives in between.
            missing = missing.saturating_sub(len);
        }
    });
}

// --- Outbound routes ---

/// A dialled peer's first lines and their expected outcome.
const DIALLED: &[(&str, Outcome)] = &[
    ("HTTP/1.1 400 Bad Request\r\n\r\n", Error("Unknown Protocol Operation")),
    ("INFO {bad\r\n", Closed),
    ("-ERR 'Authorization Violation'\r\n", Closed),
    ("", Closed),
];

/// Substitutions in a dialled peer's valid INFO.
const DIALLED_HANDSHAKES: &[(&str, &str, Outcome)] = &[
    (
        "\"route_pool_size\":3",
        "\"route_pool_size\":3,\"route_pool_idx\":1",
        Error("Route pool index should not be set but is set to 1"),
    ),
    ("\"cluster\":\"mesh\"", "\"cluster\":\"other\"", Closed),
    (
        "\"compression\":\"off\"",
        "\"compression\":\"zstd\"",
        Error("unsupported route compression mode \"zstd\""),
    ),
];

#[test]
fn faulty_outbound_routes_get_the_documented_errors_and_are_redialled() {
    let mut cases: Vec<_> =
        DIALLED.iter().map(|(inputs, outcome)| case(inputs, &[inputs], *outcome)).collect();
    cases.extend(
        DIALLED_HANDSHAKES
            .iter()
            .map(|(good, bad, outcome)| case(bad, &[&INFO.replace(good, bad)], *outcome)),
    );
    let all: Vec<_> = layouts(1)
        .into_iter()
        .flat_map(|layout| cases.iter().map(move |case| Dialled { layout: layout.clone(), case }))
        .collect();
    on_each(&all, |Dialled { layout, case }| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let plan = Plan::new(layout).cluster("compression: s2_fast").each(|_, node| {
            node.routes = vec![format!("nats://{}", listener.local_addr().unwrap())];
        });
        let _cluster = plan.launch();
        // Dedicated and pooled routes are dialled concurrently; either may be accepted here.
        for round in 0..3 {
            let mut peer = Peer::new(listener.accept().unwrap().0, String::new());
            assert!(peer.read_until(b"CONNECT").unwrap(), "round {round}");
            case.inputs.iter().for_each(|text| peer.send(text));
            if case.inputs.iter().all(String::is_empty) {
                let _ = peer.stream.shutdown(std::net::Shutdown::Write);
            }
            peer.check_outcome(case.outcome)
                .unwrap_or_else(|error| panic!("{case}\n   but {error}"));
        }
    });
}

struct Dialled<'a> {
    layout: Layout,
    case: &'a Case,
}

impl fmt::Display for Dialled<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.layout, self.case)
    }
}

#[test]
fn the_keepalive_of_routes_also_ends_a_silent_handshake() {
    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    let _broker = ringmesh_test_support::Broker::new(&format!(
        "cluster {{ name: C, listen: 127.0.0.1:-1, ping_interval: \"50ms\", ping_max: 1
           routes: [\"nats://{}\"] }}",
        peer.local_addr().unwrap()
    ));
    let (mut route, _) = peer.accept().unwrap();
    // Less than the timeout of the handshake itself.
    route.set_read_timeout(Some(std::time::Duration::from_secs(9))).unwrap();
    std::io::copy(&mut route, &mut std::io::sink()).unwrap();
}

#[test]
fn an_inbound_route_without_info_exchanges_interest_and_messages() {
    use ringmesh_test_support::{Broker, Kind, Listener};
    let login = "authorization { user: r, password: p }";
    for kind in [Kind::NatsServer, Kind::DEFAULT] {
        let config = format!("cluster {{ name: C, listen: {{route}}, {login} }}\nno_sys_acc: true");
        let broker = Broker::with_config(kind, &config);
        let mut client = broker.client();
        client.subscribe("in");
        client.flush();
        let route = |password: &str| {
            let mut route = ringmesh_test_support::Client::new(broker.dial(Listener::Route));
            let fields = format!(r#""name":"peer","cluster":"C","user":"r","pass":"{password}""#);
            let message = format!("RMSG $G in 1\r\n{password}");
            route.send(format!("CONNECT {{{fields}}}\r\nRS+ $G out\r\n{message}\r\nPING\r\n"));
            route
        };
        route("x").await_text("Authorization Violation");
        let mut route = route("p");
        route.await_text("PONG\r\n");
        assert_eq!(client.message().text(), "p", "{kind}");
        client.publish("out", "back");
        route.await_text("RMSG $G out 4\r\nback\r\n");
    }
}
