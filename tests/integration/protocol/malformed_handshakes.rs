//! Handshakes that are damaged, repeated or without an end: the server bears them, and keeps little for clients
//! that have not logged in.
//!
//! `STREAMS=100000 cargo test --test integration malformed_handshakes` damages that many; `SEED=n` begins elsewhere.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use support::Listener;
use support::mutate;
use support::tls::{Authority, secure};
use support::websocket::{WebSocket, deflated, frame, request};
use support::{Broker, Kind};

/// Handshakes that are damaged unless `STREAMS` asks for another number.
const STREAMS: u64 = 600;

struct Server {
    broker: Broker,
    client: Arc<ClientConfig>,
    _authority: Authority,
}

impl Server {
    /// Clients may speak TLS or not; their log-ins may take a minute.
    fn start(shards: u8, websocket: &str) -> Self {
        let authority = Authority::new();
        let path = authority.path("server.conf");
        let block = authority.block("timeout: 60");
        let inside = if websocket == "wss" { &*block } else { "no_tls: true" };
        let text = format!(
            "{block}allow_non_tls: true\nauthorization {{ user: u, password: p, timeout: 60 }}\n\
             websocket {{ listen: \"127.0.0.1:-1\", compression: true\n{inside}\n}}\n"
        );
        std::fs::write(&path, text).unwrap();
        let broker = Broker::start(Kind::Ringmesh { shards }, &["-c", path.to_str().unwrap()]);
        Self { broker, client: authority.client(None), _authority: authority }
    }

    fn dial(&self, listener: Listener) -> TcpStream {
        let mut stream = self.broker.dial(listener);
        if matches!(listener, Listener::Client) {
            // INFO ends with the line.
            let mut byte = [0];
            while byte != *b"\n" {
                stream.read_exact(&mut byte).unwrap();
            }
        }
        stream
    }

    /// A client that behaves is served, whatever the others did.
    fn serves(&self) {
        let mut stream = self.dial(Listener::Client);
        stream
            .write_all(b"CONNECT {\"user\":\"u\",\"pass\":\"p\",\"verbose\":false}\r\nPING\r\n")
            .unwrap();
        let mut answer = [0; 6];
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"PONG\r\n", "{}", self.broker.log());
    }

    /// The most memory that it has used so far, in bytes.
    fn peak(&self) -> usize {
        usize::try_from(self.broker.peak_rss()).unwrap()
    }
}

/// Writes that are whole at most, before one is not.
const WRITES_MAX: usize = 4;

/// A stream whose writes are whole but for one: that is damaged, and is the last.
struct Damaging<'a> {
    stream: TcpStream,
    random: &'a mut fastrand::Rng,
    /// Writes before that one.
    whole: usize,
}

impl Write for Damaging<'_> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if self.whole > 0 {
            self.whole -= 1;
            return self.stream.write(bytes);
        }
        let mut wire = bytes.to_vec();
        (0..self.random.usize(1..4)).for_each(|_| mutate(&mut wire, self.random));
        self.stream.write_all(&wire)?;
        if self.random.bool() {
            // Once more from the beginning.
            self.stream.write_all(bytes)?;
        }
        self.stream.shutdown(Shutdown::Write)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Read for Damaging<'_> {
    fn read(&mut self, room: &mut [u8]) -> std::io::Result<usize> {
        self.stream.read(room)
    }
}

const CONNECT: &[u8] = b"CONNECT {\"user\":\"u\",\"pass\":\"p\"}\r\nSUB a 1\r\nPUB a 2\r\nhi\r\n";

/// Says these, one write each, and reads to the end of the connection. Everything may fail but the server.
fn play(mut stream: impl Read + Write, said: &[&[u8]]) {
    let mut said = said.iter();
    let said = said.try_for_each(|bytes| stream.write_all(bytes).and_then(|()| stream.flush()));
    let _ = said.and_then(|()| stream.read_to_end(&mut Vec::new()));
}

fn environment(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

#[test]
fn malformed_handshakes_do_not_affect_the_server() {
    let seed = environment("SEED", 0);
    for websocket in ["ws", "wss"] {
        let server = Server::start(2, websocket);
        for number in seed..seed + environment("STREAMS", STREAMS) / 2 {
            let mut random = fastrand::Rng::with_seed(number);
            let random = &mut random;
            let listener = if random.bool() { Listener::Client } else { Listener::WebSocket };
            let whole = random.usize(..WRITES_MAX);
            let stream = Damaging { stream: server.dial(listener), random, whole };
            match listener {
                Listener::Client => {
                    play(secure(stream, &server.client), &[CONNECT; WRITES_MAX]);
                }
                _ if websocket == "wss" => {
                    upgrade(secure(stream, &server.client));
                }
                _ => upgrade(stream),
            }
            assert!(!server.broker.log().contains("panicked"), "SEED={number}");
        }
        server.serves();
    }
}

/// A stream that leaves byte by byte.
struct Dribbling(TcpStream);

impl Write for Dribbling {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        bytes.chunks(1).try_for_each(|byte| self.0.write_all(byte))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}

impl Read for Dribbling {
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
        let mut stream = secure(Dribbling(stream), &server.client);
        let login = b"CONNECT {\"user\":\"u\",\"pass\":\"p\",\"verbose\":false}\r\nPING\r\n";
        stream.write_all(login).and_then(|()| stream.flush()).unwrap();
        let mut answer = [0; 6];
        let heard = stream.read_exact(&mut answer);
        assert!(heard.is_ok() && &answer == b"PONG\r\n", "{heard:?}, {}", server.broker.log());
    }
}

/// A handshake of WebSocket, and a log-in whose answer may be anything.
fn upgrade(mut stream: impl Read + Write) {
    let lines = "Sec-WebSocket-Extensions: permessage-deflate\r\n";
    let asked = stream.write_all(request("GET", lines).as_bytes());
    let asked = asked.and_then(|()| stream.flush());
    if asked.and_then(|()| stream.read_exact(&mut [0; 12])).is_ok() {
        let (plain, small) = (frame(0x82, CONNECT), frame(0xc2, &deflated(CONNECT)));
        play(stream, &[&plain, &small, &plain, &small]);
    }
}

/// Clients that send without end before they log in, of each kind.
const FLOODS: usize = 24;
/// Bytes that each of them sends, as long as the server takes them.
const FLOOD: usize = 8 << 20;
/// Memory that one of them may cost: a read, what is kept of it, and what is being worked on.
const COST_MAX: usize = 128 << 10;

#[test]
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

/// Sends a beginning, and then the same bytes again and again until the server takes no more.
fn flood(mut stream: impl Write + 'static, first: &[u8], again: &[u8]) -> Box<dyn Write> {
    let mut sent = stream.write_all(first);
    for _ in 0..FLOOD / again.len() {
        sent = sent.and_then(|()| stream.write_all(again));
    }
    // That it ends is fine, too.
    drop(sent);
    Box::new(stream)
}
