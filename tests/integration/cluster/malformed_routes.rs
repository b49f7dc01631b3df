//! Soak test of the route listener: malformed input, compressed or not, gets the documented errors
//! and causes no crash or leak.
//!
//! Each seed generates one connection's input: a valid, truncated, mutated or missing handshake,
//! then route operations that are mutated before or after compression. `SHARDS=2 SEEDS=from..to`
//! replays a range.

#![allow(clippy::print_stderr, reason = "long runs report progress")]

use std::fmt::Write as _;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::{Child, Stdio};
use std::sync::Mutex;

use ringmesh_test_support::mutate;
use ringmesh_test_support::ports::Port;
use ringmesh_test_support::soak::{for_each_shard_count, soak};
use ringmesh_test_support::{Client, Kind, TIMEOUT, poll};
use ringmesh_transport::{Level, Progress, Scratch, Transport};
use serde_json::Value;

/// The number of seeds, unless `SEEDS` is set.
const DEFAULT_STREAMS: u64 = 4_000;
/// The number of distinct peer identities, so that some connections are reconnects.
const PEERS: u64 = 60;
/// The longest stream.
const STREAM_BYTES_MAX: usize = 128 << 10;
#[test]
#[ignore = "slow"]
fn malformed_route_input_gets_the_documented_errors_and_leaks_nothing() {
    for_each_shard_count(ringmesh_ring::sim::seeds(0..DEFAULT_STREAMS), &[1, 2], play);
}

/// Runs a range of seeds against one server.
fn play(shards: u8, from: u64, count: u64) {
    let server = Server::start(shards);
    let tally = Tally::default();
    // Receiving this client's interest shows that a route was registered.
    let mut client = connect(&server.client, "CONNECT {\"verbose\":false}\r\n");
    client.send("SUB wanted 1\r\nPING\r\n");
    client.await_text("PONG\r\n");
    soak(
        shards,
        (from, count),
        |number| soak_one(&server, number, &tally),
        || server.serves(),
        || server.at_rest(),
    );
    let tally = tally.0.into_inner().unwrap();
    eprintln!("{tally:#?}");
    // Guard against a vacuous run.
    for reached in ["members", "members that compress", "Unknown Protocol Operation"] {
        assert!(
            tally.get(reached).is_some_and(|times| *times > count / 200),
            "{reached}: {tally:?}"
        );
    }
}

/// Counts by outcome.
#[derive(Default)]
struct Tally(Mutex<std::collections::BTreeMap<String, u64>>);

impl Tally {
    fn count(&self, what: &str) {
        *self.0.lock().unwrap().entry(what.to_owned()).or_default() += 1;
    }
}

/// Sends one stream, half-closes or drops the connection, and checks the response.
fn soak_one(server: &Server, number: u64, tally: &Tally) {
    let mut random = fastrand::Rng::with_seed(number);
    let stream = Stream::make(&mut random);
    let mut socket = TcpStream::connect(("127.0.0.1", server.cluster.number)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.set_write_timeout(Some(TIMEOUT)).unwrap();
    let chunks = if random.u8(..) < 200 { 1 } else { random.usize(2..6) };
    for chunk in stream.bytes.chunks(stream.bytes.len().div_ceil(chunks).max(1)) {
        // The server may have closed the connection by now, as it should.
        if socket.write_all(chunk).is_err() {
            break;
        }
    }
    // One in four disconnects abruptly; unread bytes cause a reset.
    if random.u8(..4) > 0 {
        let _ = socket.shutdown(Shutdown::Write);
        let received = read_to_end(&mut socket);
        check_response(&received, tally);
    }
}

fn read_to_end(socket: &mut TcpStream) -> Vec<u8> {
    let (mut received, mut buffer) = (Vec::new(), [0; 16 << 10]);
    loop {
        match socket.read(&mut buffer) {
            Ok(0) => return received,
            Ok(count) => received.extend_from_slice(&buffer[..count]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                panic!("the server does not close a connection that has ended");
            }
            Err(_) => return received,
        }
    }
}

// --- Streams ---

/// The stream that a peer sends.
struct Stream {
    bytes: Vec<u8>,
}

const CONNECT: &str = "CONNECT {\"echo\":true,\"verbose\":false,\"pedantic\":false,\
    \"tls_required\":false,\"headers\":true,\"name\":\"{id}\",\"cluster\":\"mesh\",\
    \"lnoc\":true,\"ln\":true}\r\n";
const INFO: &str = "INFO {\"server_id\":\"{id}\",\"server_name\":\"{name}\",\
    \"version\":\"2.15.1\",\"proto\":2,\"go\":\"rust\",\"host\":\"127.0.0.1\",\"port\":1,\
    \"headers\":true,\"max_payload\":1048576,\"cluster\":\"mesh\",\"compression\":\"{mode}\",\
    \"lnoc\":true,\"lnocu\":true,\"ln\":true,\"route_pool_size\":3{more}} \r\n";

/// Optional handshake fields.
const MORE: &[&str] = &[
    ",\"route_pool_idx\":2",
    "",
    ",\"route_pool_idx\":1",
    ",\"route_pool_idx\":7",
    ",\"route_account\":\"$SYS\"",
    ",\"route_account\":\"NOPE\"",
    ",\"gossip_mode\":2",
    ",\"ringmesh\":{\"jetstream\":0}",
    ",\"ringmesh\":[1,{}]",
    ",\"import\":{\"allow\":[\">\"]},\"export\":{\"deny\":[\"a.>\"]}",
    ",\"nonce\":\"x\",\"auth_required\":true",
];

/// Valid and nearly valid route operations.
const LINES: &[&str] = &[
    "PING\r\n",
    "PONG\r\n",
    "+OK\r\n",
    "-ERR 'no'\r\n",
    "RS+ $G a\r\n",
    "RS+ $G a.*.> q 3\r\n",
    "RS- $G a\r\n",
    "RS- $G a.*.> q\r\n",
    "RS+ $G a q 0\r\nRS+ $G a q 4294967295\r\n",
    "RS+ NOPE a\r\n",
    "RS+ a\r\nRS- a\r\n",
    "RS+ $G a..b\r\n",
    "RS+ $SYS $SYS.REQ.> \r\n",
    "LS+ leaf $G a\r\nLS- leaf $G a\r\n",
    "LS+ leaf $G a q 2\r\nLS- leaf $G a q\r\n",
    "RMSG $G a 5\r\nhello\r\n",
    "RMSG $G a reply 5\r\nhello\r\n",
    "RMSG $G a | q r 5\r\nhello\r\n",
    "RMSG $G a + reply q r 5\r\nhello\r\n",
    "RMSG $G well 2\r\nhi\r\n",
    "RMSG a 5\r\nhello\r\n",
    "RMSG $SYS $SYS.REQ.SERVER.PING 0\r\n\r\n",
    "RMSG $SYS $SYS.REQ.SERVER.PING.VARZ _INBOX.x 2\r\n{}\r\n",
    "RMSG $G a 4294967295\r\n",
    "RMSG $G a -1\r\n",
    "HMSG $G a 12 17\r\nNATS/1.0\r\n\r\nhello\r\n",
    "HMSG $G a r 23 23\r\nNATS/1.0\r\nA: b\r\nC:d\r\n\r\n\r\n",
    "HMSG $G a 99 12\r\nNATS/1.0\r\n\r\n\r\n",
    "LMSG leaf $G a 0 5\r\nhello\r\n",
    "A+ $G\r\nA- $G\r\n",
    "CONNECT {\"name\":\"again\",\"cluster\":\"mesh\"}\r\n",
    "INFO {\"server_id\":\"GWx\",\"gateway\":\"G\"}\r\n",
    "INFO {\"server_id\":\"other\",\"cluster\":\"mesh\",\"connect_urls\":[\"a:1\",\"b:2\"]}\r\n",
    "INFO {\"ldm\":true}\r\n",
    "INFO {}\r\n",
    "SUB a 1\r\n",
    "MSG a 1 5\r\nhello\r\n",
    "GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "\r\n",
    "\0",
];

impl Stream {
    fn make(random: &mut fastrand::Rng) -> Self {
        if random.u8(..16) == 0 {
            let len = random.usize(..2048);
            let bytes = std::iter::repeat_with(|| random.u8(..)).take(len).collect();
            return Self { bytes };
        }
        let peer = random.u64(..PEERS);
        let mode = *random.choice(&["off", "off", "s2_fast", "s2_fast", "s2_auto", "x"]).unwrap();
        // Prefer the pool index that receives the local client's interest.
        let more = if random.bool() { MORE[0] } else { random.choice(MORE).unwrap() };
        let fill = |text: &str| {
            let text = text.replace("{id}", &format!("NBADROUTE{peer}"));
            let text = text.replace("{name}", &format!("bad-route-{peer}"));
            text.replace("{mode}", mode).replace("{more}", more).into_bytes()
        };
        let mut head = [fill(CONNECT), fill(INFO)].concat();
        // Half of the handshakes are valid, so that the operations after them are parsed.
        let good = random.bool();
        if !good {
            for _ in 0..random.usize(1..4) {
                mutate(&mut head, random);
            }
        }
        let mut body = Vec::new();
        for _ in 0..random.usize(..16) {
            line(&mut body, random);
        }
        for _ in 0..random.usize(..4) {
            mutate(&mut body, random);
        }
        body.truncate(STREAM_BYTES_MAX);
        if mode.starts_with("s2") {
            body = compressed(&body, random);
        }
        Self { bytes: [head, body].concat() }
    }
}

fn line(body: &mut Vec<u8>, random: &mut fastrand::Rng) {
    let mut text = String::new();
    match random.u8(..16) {
        // A line that may exceed the control line limit.
        0 => {
            let verb = *random.choice(&["RS+ $G ", "RMSG $G ", "INFO {\"x\":\"", ""]).unwrap();
            let len = if random.u8(..8) == 0 { 70_000 } else { random.usize(..6000) };
            write!(text, "{verb}{} 1\r\n", "a".repeat(len)).unwrap();
        }
        // A payload whose declared size may be wrong.
        1 => {
            let len = random.usize(..18_000);
            let announced = if random.bool() { len } else { random.usize(..20_000) };
            write!(text, "RMSG $G a {announced}\r\n{}\r\n", "x".repeat(len)).unwrap();
        }
        // A burst of subscriptions.
        2 => {
            for _ in 0..random.usize(..200) {
                write!(text, "RS+ $G s.{}.*\r\n", random.u16(..)).unwrap();
            }
        }
        _ => text.push_str(random.choice(LINES).unwrap()),
    }
    body.extend_from_slice(text.as_bytes());
}

/// Compresses the body, and corrupts the result half of the time.
fn compressed(body: &[u8], random: &mut fastrand::Rng) -> Vec<u8> {
    let (mut transport, mut scratch) = (Transport::plaintext(), Scratch::default());
    let level = *random.choice(&[Level::Uncompressed, Level::Fast, Level::Best]).unwrap();
    let _ = transport.compress(level, usize::MAX, b"", &mut Vec::new()).unwrap();
    let mut wire = Vec::new();
    for part in body.chunks(body.len().div_ceil(random.usize(1..4)).max(1)) {
        transport.seal(&mut scratch, [part], &mut wire);
    }
    if random.bool() {
        for _ in 0..random.usize(1..4) {
            mutate(&mut wire, random);
        }
    }
    wire
}

// --- Responses ---

/// Prefixes of the documented errors.
const ERRORS: &[&str] = &[
    "Authorization Violation",
    "Unknown Protocol Operation",
    "Invalid Subscription",
    "maximum control line exceeded",
    "attempted to connect to route port",
    "Rejecting connection",
    "Invalid route pool index",
    "No route for account",
    "Not possible to have a dedicated route",
    "unsupported route compression mode",
    "upgrade it to nats-server 2.10.0 or later",
];

/// Prefixes of valid server operations.
const VERBS: &[&str] =
    &["INFO {", "PING", "PONG", "-ERR '", "RS+ ", "RS- ", "LS+ ", "LS- ", "RMSG ", "HMSG "];

/// The S2 stream identifier.
const IDENTIFIER: &[u8] = b"\xff\x06\x00\x00S2sTwO";

/// Checks that every line is a valid operation and every error is documented.
fn check_response(received: &[u8], tally: &Tally) {
    let switch = memchr::memmem::find(received, IDENTIFIER);
    let (uncompressed, wire) = received.split_at(switch.unwrap_or(received.len()));
    let mut text = uncompressed.to_vec();
    if !wire.is_empty() {
        let (mut transport, mut scratch) = (Transport::plaintext(), Scratch::default());
        let _ = transport.compress(Level::Fast, usize::MAX, b"", &mut Vec::new()).unwrap();
        let mut part = wire;
        // A connection that was cut may end inside a chunk.
        while transport.open(&mut scratch, part, &mut text).unwrap() == Progress::Paused {
            part = b"";
        }
    }
    let whole = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
    let mut registered = false;
    for line in text[..whole].split_inclusive(|byte| *byte == b'\n') {
        let line = String::from_utf8_lossy(line);
        assert!(VERBS.iter().any(|verb| line.starts_with(verb)), "the server sent {line:?}");
        registered |= line.starts_with("RS+ ");
        if let Some(error) = line.strip_prefix("-ERR '") {
            let known = ERRORS.iter().find(|known| error.contains(**known));
            let known = known.unwrap_or_else(|| panic!("not documented: {error:?}"));
            tally.count(known);
        }
        if line.starts_with("RMSG ") || line.starts_with("HMSG ") {
            // Payloads may hold anything.
            break;
        }
    }
    if registered {
        tally.count(if wire.is_empty() { "members" } else { "members that compress" });
    }
}

// --- The server ---

/// A server with a size-limited log file.
struct Server {
    child: Child,
    client: Port,
    cluster: Port,
    monitor: Port,
    dir: tempfile::TempDir,
}

impl Server {
    fn start(shards: u8) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [client, cluster, monitor] = std::array::from_fn(|_| Port::reserve());
        let config = dir.path().join("server.conf");
        let log = dir.path().join("server.log");
        // State for disconnected peers expires on timers. Keep them short, or memory would grow for
        // minutes on a fast machine.
        let text = format!(
            "server_name: a\nlisten: \"127.0.0.1:{}\"\nhttp: \"127.0.0.1:{}\"\nlog_file: {log:?}\n\
             logfile_size_limit: 4M\nlogfile_max_num: 2\nmax_closed_clients: 100\nping_interval: 1h\n\
             cluster {{ name: mesh, listen: \"127.0.0.1:{}\", compression: s2_fast, ping_interval: 2 }}\n",
            client.number, monitor.number, cluster.number
        );
        std::fs::write(&config, text).unwrap();
        let mut command = Kind::Ringmesh { shards }.command();
        command.arg("-c").arg(&config).stdout(Stdio::null()).stderr(Stdio::null());
        let server = Self { child: command.spawn().unwrap(), client, cluster, monitor, dir };
        let open = |port: u16| TcpStream::connect(("127.0.0.1", port)).ok();
        for port in [&server.client, &server.monitor, &server.cluster] {
            assert!(poll(|| open(port.number)).is_some(), "no server:\n{}", server.log());
        }
        server
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("server.log")).unwrap_or_default()
    }

    fn monitor_json(&self, path: &str) -> Value {
        let stream = TcpStream::connect(("127.0.0.1", self.monitor.number));
        let stream = stream.unwrap_or_else(|error| panic!("no server: {error}\n{}", self.log()));
        ringmesh_test_support::http::get(stream, path).expect("monitoring responds")
    }

    /// Waits until all routes and remote interest are gone; returns the memory usage.
    fn at_rest(&self) -> u64 {
        let rest = poll(|| {
            let (varz, routez) = (self.monitor_json("/varz"), self.monitor_json("/routez"));
            let left = [&varz["connections"], &varz["subscriptions"], &routez["num_routes"]];
            // Only the long-lived client and internal subscriptions remain.
            let [clients, wanted, routes] = left.map(|value| value.as_u64().unwrap());
            let rests = clients == 1 && wanted <= OWN_SUBSCRIPTIONS_MAX && routes == 0;
            rests.then(|| varz["mem"].as_u64().unwrap())
        });
        rest.unwrap_or_else(|| panic!("something is left: {:#}", self.monitor_json("/varz")))
    }

    /// Checks that clients are served and that a valid route receives their messages.
    fn serves(&self) {
        let mut client = connect(&self.client, "CONNECT {\"verbose\":false}\r\n");
        client.send("SUB well 1\r\nPING\r\n");
        client.await_text("PONG\r\n");
        let fill = |text: &str| {
            let text = text.replace("{id}", "NGOODROUTE").replace("{name}", "good");
            text.replace("{mode}", "off").replace("{more}", ",\"route_pool_idx\":2")
        };
        let mut route = connect(&self.cluster, &fill(CONNECT));
        route.send(fill(INFO));
        route.await_text("RS+ $G well\r\n");
        route.send("RMSG $G well 2\r\nhi\r\n");
        client.await_text("MSG well 1 2\r\nhi\r\n");
    }
}

/// An upper bound on the subscriptions of the server and the long-lived client.
const OWN_SUBSCRIPTIONS_MAX: u64 = 100;

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn connect(port: &Port, greeting: &str) -> Client {
    let mut client = Client::new(TcpStream::connect(port.address()).unwrap());
    client.send(greeting);
    client
}
