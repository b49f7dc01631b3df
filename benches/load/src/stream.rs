//! A non-blocking socket with optional TLS and WebSocket framing.
//!
//! Certificates are configured in [`crate::tls`]. Plaintext connections pay two branches per call.
//!
//! Invariant: after [`receive`](Stream::receive), all data read from the socket is in the inbox,
//! except for a partial record or frame. epoll readiness therefore covers all remaining input. Buffered
//! output is reported by [`has_unsent`](Stream::has_unsent).

use crate::sys::Interest;
use crate::websocket::{FRAME_BYTES_MAX, WebSocket};
use crate::wire::Inbox;
use rustls::{ClientConnection, InvalidMessage};
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;

/// Maximum bytes per TLS read: several records, but small enough for the CPU cache.
const WIRE_BYTES_MAX: usize = 128 << 10;

pub(crate) struct Stream {
    transport: Transport,
    websocket: Option<Box<WebSocket>>,
}

/// The bytes below any WebSocket framing.
struct Transport {
    socket: TcpStream,
    tls: Option<Box<Session>>,
}

/// The TLS state of a stream.
pub(crate) struct Session {
    connection: ClientConnection,
    /// The ciphertext read buffer.
    wire: Vec<u8>,
}

impl Stream {
    /// Plaintext until [`secure`](Self::secure); the socket must not block.
    pub(crate) fn new(socket: TcpStream) -> Self {
        Self { transport: Transport { socket, tls: None }, websocket: None }
    }

    /// Enables TLS. Every call advances the handshake, and output is buffered until it completes.
    /// `read_bytes` limits the size of a read.
    pub(crate) fn secure(&mut self, connection: ClientConnection, read_bytes: usize) {
        let wire = vec![0; read_bytes.min(WIRE_BYTES_MAX)];
        self.transport.tls = Some(Box::new(Session { connection, wire }));
    }

    /// Enables WebSocket. Every receive advances its handshake, which must end before a send.
    pub(crate) fn frame(&mut self, websocket: WebSocket) {
        self.websocket = Some(Box::new(websocket));
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        &self.transport.socket
    }

    pub(crate) fn into_parts(self) -> (TcpStream, Option<Session>, Option<Box<WebSocket>>) {
        (self.transport.socket, self.transport.tls.map(|session| *session), self.websocket)
    }

    pub(crate) fn is_secure(&self) -> bool {
        self.transport.tls.is_some()
    }

    /// Reads once. Returns whether the inbox received data.
    ///
    /// # Errors
    /// If the peer closed the connection, or TLS or WebSocket failed.
    #[inline]
    pub(crate) fn receive(&mut self, inbox: &mut Inbox) -> io::Result<bool> {
        let Some(websocket) = &mut self.websocket else { return self.transport.receive(inbox) };
        let any = self.transport.receive(&mut websocket.input)? && websocket.open(inbox)?;
        // Flush the upgrade request or a Pong frame. A write error resurfaces on a later read.
        _ = self.transport.drain(&mut websocket.output);
        Ok(any)
    }

    /// Writes once and returns the bytes consumed, which may be zero.
    ///
    /// # Errors
    /// When the other side has closed.
    #[inline]
    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(websocket) = &mut self.websocket else { return self.transport.send(bytes) };
        if !self.transport.drain(&mut websocket.output)? {
            return Ok(0);
        }
        let taken = bytes.len().min(FRAME_BYTES_MAX);
        websocket.seal(&bytes[..taken])?;
        self.transport.drain(&mut websocket.output)?;
        Ok(taken)
    }

    /// Whether TLS or WebSocket has buffered output. Any send or receive flushes it.
    #[inline]
    pub(crate) fn has_unsent(&self) -> bool {
        self.transport.has_unsent()
            || self.websocket.as_ref().is_some_and(|websocket| !websocket.output.is_empty())
    }

    /// The epoll interest while waiting for a response.
    pub(crate) fn interest(&self) -> Interest {
        if self.has_unsent() { Interest::ReadWrite } else { Interest::Read }
    }
}

impl Transport {
    #[inline]
    fn receive(&mut self, inbox: &mut Inbox) -> io::Result<bool> {
        if let Some(session) = &mut self.tls {
            return session.receive(&self.socket, inbox);
        }
        let len = read(&self.socket, inbox.spare())?;
        inbox.filled(len);
        Ok(len > 0)
    }

    #[inline]
    fn send(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.tls {
            None => zero_if_blocked((&self.socket).write(bytes)),
            Some(session) => session.send(&self.socket, bytes),
        }
    }

    #[inline]
    fn has_unsent(&self) -> bool {
        self.tls.as_ref().is_some_and(|session| session.connection.wants_write())
    }

    /// Writes once from the front of `output`. Returns whether nothing is left to send.
    fn drain(&mut self, output: &mut Vec<u8>) -> io::Result<bool> {
        if !output.is_empty() || self.has_unsent() {
            let sent = self.send(output)?;
            output.drain(..sent);
        }
        Ok(output.is_empty() && !self.has_unsent())
    }
}

impl Session {
    fn receive(&mut self, socket: &TcpStream, inbox: &mut Inbox) -> io::Result<bool> {
        let len = read(socket, &mut self.wire)?;
        let wire = std::mem::take(&mut self.wire);
        let opened = self.open(&wire[..len], inbox);
        self.wire = wire;
        // Flush handshake records or an alert. A write error resurfaces on a later read.
        let _ = self.flush(socket);
        opened
    }

    /// Encrypts all of `plaintext`. The handshake must be complete.
    pub(crate) fn seal(&mut self, plaintext: &[u8]) -> io::Result<Vec<u8>> {
        self.connection.set_buffer_limit(None);
        self.connection.writer().write_all(plaintext)?;
        let mut wire = Vec::new();
        while self.connection.wants_write() {
            self.connection.write_tls(&mut wire)?;
        }
        Ok(wire)
    }

    /// Decrypts `wire` into the inbox. Returns whether there was output.
    pub(crate) fn open(&mut self, mut wire: &[u8], inbox: &mut Inbox) -> io::Result<bool> {
        let mut any = false;
        // `read_tls` returns 0 after `close_notify`.
        while !wire.is_empty() && self.connection.read_tls(&mut wire)? > 0 {
            let result = self.connection.process_new_packets();
            while let Ok(len @ 1..) = self.connection.reader().read(inbox.spare()) {
                inbox.filled(len);
                any = true;
            }
            result.map_err(|error| io::Error::other(describe(&error)))?;
        }
        Ok(any)
    }

    fn send(&mut self, socket: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
        if !self.flush(socket)? {
            return Ok(0);
        }
        let taken = self.connection.writer().write(bytes)?;
        if taken < bytes.len() && self.connection.is_handshaking() {
            return Err(io::Error::other(
                "more to send than TLS keeps until its handshake is over",
            ));
        }
        self.flush(socket)?;
        Ok(taken)
    }

    /// Writes buffered ciphertext. Returns whether all of it was written.
    fn flush(&mut self, mut socket: &TcpStream) -> io::Result<bool> {
        while self.connection.wants_write() {
            if zero_if_blocked(self.connection.write_tls(&mut socket))? == 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Reads once; 0 when there is nothing yet.
fn read(mut socket: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
    match socket.read(buffer) {
        Ok(0) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "closed without a word")),
        done => zero_if_blocked(done),
    }
}

/// Maps `WouldBlock` and `Interrupted` to 0.
fn zero_if_blocked(done: io::Result<usize>) -> io::Result<usize> {
    use io::ErrorKind::{Interrupted, WouldBlock};
    match done {
        Err(error) if matches!(error.kind(), WouldBlock | Interrupted) => Ok(0),
        done => done,
    }
}

fn describe(error: &rustls::Error) -> String {
    match error {
        rustls::Error::InvalidMessage(
            InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
        ) => "the response is not TLS".into(),
        other => format!("TLS: {other}"),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::sys::{Poller, SECOND_NS};
    use crate::wire::Event;
    use rcgen::{CertifiedKey, generate_simple_self_signed};
    use rustls::{
        ClientConfig, RootCertStore, ServerConfig, ServerConnection, StreamOwned,
        SupportedProtocolVersion,
    };
    use rustls_pki_types::PrivateKeyDer;
    use std::net::TcpListener;
    use std::sync::Arc;
    use std::sync::mpsc::{self, Sender};
    use std::thread::{self, JoinHandle};

    /// The peer thread, which returns what it read.
    type PeerThread = JoinHandle<Vec<u8>>;

    /// Longest wait for an event that must come.
    const BOUND_NS: u64 = 20 * SECOND_NS;

    /// A TLS stream whose peer runs `play` on another thread.
    fn pair<T: Send + 'static>(
        version: &'static SupportedProtocolVersion,
        play: impl FnOnce(StreamOwned<ServerConnection, TcpStream>) -> T + Send + 'static,
    ) -> (Stream, JoinHandle<T>) {
        let CertifiedKey { cert, signing_key } =
            generate_simple_self_signed(["localhost".into()]).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut roots = RootCertStore::empty();
        roots.add(cert.der().clone()).unwrap();
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let key = PrivateKeyDer::try_from(signing_key.serialize_der()).unwrap();
        let server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![cert.der().clone()], key)
            .unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        socket.set_nonblocking(true).unwrap();
        let (other, _) = listener.accept().unwrap();
        let connection = ServerConnection::new(server.into()).unwrap();
        let thread = thread::spawn(move || play(StreamOwned::new(connection, other)));
        let mut stream = Stream::new(socket);
        let name = "localhost".try_into().unwrap();
        stream.secure(ClientConnection::new(client.into(), name).unwrap(), 4 << 10);
        (stream, thread)
    }

    /// Like `pair`, but after the handshake the peer stalls until it is sent a byte count to read.
    fn stalled_pair(
        version: &'static SupportedProtocolVersion,
    ) -> (Stream, Sender<usize>, PeerThread) {
        let (resume, resumed) = mpsc::channel();
        let (mut stream, peer) = pair(version, move |mut peer| {
            while peer.conn.is_handshaking() {
                peer.conn.complete_io(&mut peer.sock).unwrap();
            }
            let mut received = vec![0; resumed.recv().unwrap_or(0)];
            peer.read_exact(&mut received).unwrap();
            received
        });
        let mut inbox = Inbox::with_capacity(64);
        loop {
            stream.receive(&mut inbox).unwrap();
            if !stream.transport.tls.as_ref().unwrap().connection.is_handshaking() {
                return (stream, resume, peer);
            }
            await_ready(&stream, stream.interest());
        }
    }

    /// A stream whose peer does not read while the returned sender exists.
    pub(crate) fn stalled() -> (Stream, Sender<usize>) {
        let (stream, resume, _) = stalled_pair(&rustls::version::TLS13);
        (stream, resume)
    }

    #[track_caller]
    fn await_ready(stream: &Stream, what: Interest) {
        let mut poller = Poller::new().unwrap();
        poller.add(stream.socket(), 0, what).unwrap();
        assert_eq!(poller.wait(BOUND_NS).unwrap().count(), 1, "the socket stays silent");
    }

    #[track_caller]
    fn check_epoll_reports_all_input(version: &'static SupportedProtocolVersion) {
        const PINGS: usize = 20_000;
        let (done, listen) = mpsc::channel();
        let (mut stream, peer) = pair(version, move |mut peer| {
            // Records of all sizes, and lines that begin in one and end in the next.
            let text = b"PING\r\n".repeat(PINGS);
            let (short, long) = text.split_at(text.len() / 4);
            for chunk in short.chunks(101).chain(long.chunks(100_001)) {
                peer.write_all(chunk).unwrap();
            }
            // Open until the other side has it all: an end of stream would wake it as well.
            listen.recv().unwrap();
        });
        let (mut inbox, mut pings) = (Inbox::with_capacity(64), 0);
        while pings < PINGS {
            stream.receive(&mut inbox).unwrap();
            while let Some(event) = inbox.next().unwrap() {
                assert_eq!(event, Event::Ping);
                pings += 1;
            }
            if pings < PINGS {
                await_ready(&stream, stream.interest());
            }
        }
        done.send(()).unwrap();
        peer.join().unwrap();
    }

    #[test]
    fn epoll_reports_all_remaining_input() {
        check_epoll_reports_all_input(&rustls::version::TLS12);
        check_epoll_reports_all_input(&rustls::version::TLS13);
    }

    #[track_caller]
    fn check_output_is_flushed(version: &'static SupportedProtocolVersion) {
        let (mut stream, resume, peer) = stalled_pair(version);
        let bytes: Vec<u8> = (0..=250).cycle().take(64 << 20).collect();
        let mut taken = 0;
        while let more @ 1.. = stream.send(&bytes[taken..]).unwrap() {
            taken += more;
        }
        assert!(taken < bytes.len(), "what waits has a bound");
        resume.send(taken).unwrap();
        while stream.has_unsent() {
            assert_eq!(stream.interest(), Interest::ReadWrite);
            await_ready(&stream, Interest::Write);
            assert_eq!(stream.send(b"").unwrap(), 0);
        }
        assert!(peer.join().unwrap() == bytes[..taken], "of {taken} bytes");
    }

    #[test]
    fn buffered_output_is_flushed_after_the_socket_drains() {
        check_output_is_flushed(&rustls::version::TLS12);
        check_output_is_flushed(&rustls::version::TLS13);
    }
}
