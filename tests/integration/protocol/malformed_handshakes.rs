//! Corrupt, repeated and endless handshakes: the server survives and bounds the memory of
//! unauthenticated connections.
//!
//! `SEEDS=from..to` selects the mutated handshakes.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use ringmesh_test_support::Listener;
use ringmesh_test_support::mutate;
use ringmesh_test_support::tls::{Authority, secure};
use ringmesh_test_support::websocket::{WebSocket, deflated, frame, request};
use ringmesh_test_support::{Broker, Kind};
use rustls::ClientConfig;

/// The number of handshakes, for both kinds of WebSocket together.
const STREAMS: u64 = 600;

struct Server {
    broker: Broker,
    client: Arc<ClientConfig>,
    _authority: Authority,
}

impl Server {
    /// Starts a server with optional TLS and a one-minute authentication timeout.
    fn start(shards: u8, websocket: &str) -> Self {
        let ca = Authority::new();
        let path = ca.path("server.conf");
        let block = ca.block("timeout: 60");
        let inside = if websocket == "wss" { &*block } else { "no_tls: true" };
        let text = format!(
            "{block}allow_non_tls: true\nauthorization {{ user: u, password: p, timeout: 60 }}\n\
             websocket {{ listen: \"127.0.0.1:-1\", compression: true\n{inside}\n}}\n"
        );
        std::fs::write(&path, text).unwrap();
        let broker = Broker::start(Kind::Ringmesh { shards }, &["-c", path.to_str().unwrap()]);
        Self { broker, client: ca.client(None), _authority: ca }
    }

    fn dial(&self, listener: Listener) -> TcpStream {
        let mut stream = self.broker.dial(listener);
        if matches!(listener, Listener::Client) {
            // Skip the INFO line.
            let mut byte = [0];
            while byte != *b"\n" {
                stream.read_exact(&mut byte).unwrap();
            }
        }
        stream
    }

    /// Checks that a well-behaved client is still served.
    fn serves(&self) {
        let mut stream = self.dial(Listener::Client);
        stream
            .write_all(b"CONNECT {\"user\":\"u\",\"pass\":\"p\",\"verbose\":false}\r\nPING\r\n")
            .unwrap();
        let mut response = [0; 6];
        stream.read_exact(&mut response).unwrap();
        assert_eq!(&response, b"PONG\r\n", "{}", self.broker.log());
    }

    /// Peak resident set size in bytes.
    fn peak(&self) -> usize {
        usize::try_from(self.broker.peak_rss()).unwrap()
    }
}

/// The limit on intact writes before the corrupt one.
const WRITES_MAX: usize = 4;

/// A stream that corrupts one write and then half-closes.
struct Corrupting<'a> {
    stream: TcpStream,
    random: &'a mut fastrand::Rng,
    /// Intact writes remaining.
    intact: usize,
}

impl Write for Corrupting<'_> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if self.intact > 0 {
            self.intact -= 1;
            return self.stream.write(bytes);
        }
        let mut wire = bytes.to_vec();
        (0..self.random.usize(1..4)).for_each(|_| mutate(&mut wire, self.random));
        self.stream.write_all(&wire)?;
        if self.random.bool() {
            // Repeat the write.
            self.stream.write_all(bytes)?;
        }
        self.stream.shutdown(Shutdown::Write)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Read for Corrupting<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.stream.read(buffer)
    }
}

const CONNECT: &[u8] = b"CONNECT {\"user\":\"u\",\"pass\":\"p\"}\r\nSUB a 1\r\nPUB a 2\r\nhi\r\n";

/// Writes each chunk and reads to the end of the connection, tolerating I/O errors.
fn play(mut stream: impl Read + Write, writes: &[&[u8]]) {
    let mut writes = writes.iter();
    let writes = writes.try_for_each(|bytes| stream.write_all(bytes).and_then(|()| stream.flush()));
    let _ = writes.and_then(|()| stream.read_to_end(&mut Vec::new()));
}

#[test]
#[ignore = "slow"]
fn malformed_handshakes_do_not_affect_the_server() {
    for websocket in ["ws", "wss"] {
        let server = Server::start(2, websocket);
        for number in ringmesh_ring::sim::seeds(0..STREAMS / 2) {
            let mut random = fastrand::Rng::with_seed(number);
            let random = &mut random;
            let listener = if random.bool() { Listener::Client } else { Listener::WebSocket };
            let intact = random.usize(..WRITES_MAX);
            let stream = Corrupting { stream: server.dial(listener), random, intact };
            match listener {
                Listener::Client => {
                    play(secure(stream, &server.client), &[CONNECT; WRITES_MAX]);
                }
                _ if websocket == "wss" => {
                    upgrade(secure(stream, &server.client));
                }
                _ => upgrade(stream),
            }
            assert!(!server.broker.log().contains("panicked"), "SEEDS={number}");
        }
        server.serves();
    }
}

/// A stream that writes one byte at a time.
struct Bytewise(TcpStream);

impl Write for Bytewise {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        bytes.chunks(1).try_for_each(|byte| self.0.write_all(byte))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}

impl Read for Bytewise {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        self.0.read(into)
    }
}

#[test]
fn a_handshake_may_come_byte_by_byte() {
    let server = Server::start(1, "ws");
    for _ in 0..100 {
        let stream = server.dial(Listener::Client);
        stream.set_nodelay(true).unwrap();
        let mut stream = secure(Bytewise(stream), &server.client);
        let login = b"CONNECT {\"user\":\"u\",\"pass\":\"p\",\"verbose\":false}\r\nPING\r\n";
        stream.write_all(login).and_then(|()| stream.flush()).unwrap();
        let mut response = [0; 6];
        let received = stream.read_exact(&mut response);
        assert!(
            received.is_ok() && &response == b"PONG\r\n",
            "{received:?}, {}",
            server.broker.log()
        );
    }
}

/// Sends a WebSocket upgrade and a CONNECT, whose response is not checked.
fn upgrade(mut stream: impl Read + Write) {
    let lines = "Sec-WebSocket-Extensions: permessage-deflate\r\n";
    let sent = stream.write_all(request("GET", lines).as_bytes());
    let sent = sent.and_then(|()| stream.flush());
    if sent.and_then(|()| stream.read_exact(&mut [0; 12])).is_ok() {
        let (uncompressed, small) = (frame(0x82, CONNECT), frame(0xc2, &deflated(CONNECT)));
        play(stream, &[&uncompressed, &small, &uncompressed, &small]);
    }
}

/// Flooding, unauthenticated clients of each kind.
const FLOODS: usize = 24;
/// The most bytes that each one sends.
const FLOOD: usize = 8 << 20;
/// The memory budget for each one: a read, buffered input and working space.
const COST_MAX: usize = 128 << 10;

#[test]
#[ignore = "slow"]
fn unauthenticated_connections_use_bounded_memory() {
    let server = Server::start(1, "ws");
    server.serves();
    let before = server.peak();
    let block = vec![b' '; 64 << 10];
    let handshake = [&[0x16, 3, 1, 0x40, 0, 1, 0, 0xff, 0xff][..], &[0; 0x4000 - 4]].concat();
    let bomb = frame(0xc2, &deflated(&vec![b' '; 32 << 20]));
    let part = frame(0x00, &block);
    let mut held: Vec<Box<dyn Write>> = Vec::new();
    for _ in 0..FLOODS {
        let dial = |listener| {
            let stream = server.dial(listener);
            stream.set_write_timeout(Some(Duration::from_millis(20))).unwrap();
            stream
        };
        let framed = || {
            let lines = "Sec-WebSocket-Extensions: permessage-deflate\r\n";
            WebSocket::connect(dial(Listener::WebSocket), lines).stream
        };
        held.extend([
            flood(dial(Listener::Client), b"CONNECT {", &block),
            flood(dial(Listener::Client), b"", &handshake),
            flood(secure(dial(Listener::Client), &server.client), b"CONNECT {", &block),
            flood(dial(Listener::WebSocket), b"GET / HTTP/1.1\r\nHost: ", &block),
            flood(framed(), &frame(0x02, b"CONNECT {"), &part),
            flood(framed(), &frame(0x42, b""), &part),
            flood(framed(), b"", &bomb),
        ]);
    }
    server.serves();
    let cost = server.peak().saturating_sub(before) / held.len();
    assert!(cost < COST_MAX, "a client that has not logged in costs {cost} bytes");
}

/// Sends `first`, then repeats `again` until the server stops reading.
fn flood(mut stream: impl Write + 'static, first: &[u8], again: &[u8]) -> Box<dyn Write> {
    let mut sent = stream.write_all(first);
    for _ in 0..FLOOD / again.len() {
        sent = sent.and_then(|()| stream.write_all(again));
    }
    // The server may also close the connection.
    drop(sent);
    Box::new(stream)
}
