//! A non-blocking client connection, including the INFO, TLS and CONNECT handshake.
//!
//! Invariant: [`Client::dial`] and [`Client::subscribe`] return only after a PONG confirms them.
//! Credentials are sent only after INFO has shown whether TLS is required.

use crate::error::Fault;
use crate::failover::{Origin, Servers};
use crate::server::{Server, ServerInfo, connect_fault};
use crate::stream::Stream;
use crate::sys::{self, Interest, Poller, SECOND_NS};
use crate::wire::{Event, Inbox, Message};
use std::io;
use std::net::TcpStream;
use std::time::Duration;

/// The timeout of the connect and of each handshake step.
pub(crate) const HANDSHAKE_NS_MAX: u64 = 10 * SECOND_NS;
/// The read buffer of a busy connection: enough to drain the socket in one read.
const BUSY_INBOX_BYTES: usize = 1 << 20;
/// The read buffer of an idle connection: enough for INFO.
const IDLE_INBOX_BYTES: usize = 2 << 10;
/// The response to a PING.
pub(crate) const PONG: &[u8] = b"PONG\r\n";

/// How much a connection is going to carry; it decides the size of its buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    Busy,
    Idle,
}

/// The response that the handshake waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Response {
    Info,
    Pong,
}

/// One session with a server.
pub(crate) struct Client {
    stream: Stream,
    inbox: Inbox,
    /// PONGs that the caller must send at the next message boundary.
    pongs_owed: u32,
    /// The connection's role, for error messages.
    role: &'static str,
    /// `None` until the login has succeeded.
    origin: Option<Origin>,
    /// Whether the connection has ended.
    broken: bool,
    pub(crate) info: ServerInfo,
}

impl Client {
    /// Connects to one of `servers`, authenticates and waits for the PONG.
    ///
    /// # Errors
    /// [`Fault::Connect`] when there is no session within [`HANDSHAKE_NS_MAX`].
    pub(crate) fn dial(
        servers: &Servers,
        role: &'static str,
        traffic: Traffic,
    ) -> Result<Self, Fault> {
        let client = servers.try_each(|server| Self::dial_one(server, role, traffic))?;
        let origin = Origin { servers: servers.clone(), role, traffic, subjects: Vec::new() };
        Ok(Self { origin: Some(origin), ..client })
    }

    fn dial_one(server: &Server, role: &'static str, kind: Traffic) -> Result<Self, Fault> {
        let timeout = Duration::from_nanos(HANDSHAKE_NS_MAX);
        let socket =
            server.address.connect(timeout).map_err(|error| connect_fault(&server.url, error))?;
        let stream = Stream::new(socket);
        let capacity = if kind == Traffic::Busy { BUSY_INBOX_BYTES } else { IDLE_INBOX_BYTES };
        let mut client = Self::new(stream, capacity, role);
        client.log_in(server).map_err(|fault| match fault {
            Fault::Connect { .. } | Fault::Os { .. } => fault,
            Fault::Disconnected { why, .. } | Fault::Refused { why, .. } => {
                connect_fault(&server.url, why)
            }
            other => connect_fault(&server.url, other),
        })?;
        Ok(client)
    }

    fn new(stream: Stream, inbox_bytes: usize, role: &'static str) -> Self {
        let (inbox, info) = (Inbox::with_capacity(inbox_bytes), ServerInfo::default());
        Self { stream, inbox, pongs_owed: 0, role, origin: None, broken: false, info }
    }

    fn log_in(&mut self, server: &Server) -> Result<(), Fault> {
        server.begin(&mut self.stream, &self.inbox)?;
        self.await_info(server)?;
        if server.upgrades(&self.info)? {
            server.secure(&mut self.stream, &self.inbox)?;
        }
        self.send_all(&server.hello(&self.info))?;
        self.await_response(Response::Pong)
    }

    /// Subscribes and waits until the server has it.
    ///
    /// # Errors
    /// [`Fault::Disconnected`] when the server closes, refuses, or does not respond in time.
    pub(crate) fn subscribe(&mut self, subject: &str) -> Result<(), Fault> {
        self.subscribe_all([subject.to_owned()])
    }

    /// As [`subscribe`](Self::subscribe), with one round trip for all of `subjects`.
    pub(crate) fn subscribe_all(
        &mut self,
        subjects: impl IntoIterator<Item = String>,
    ) -> Result<(), Fault> {
        let subjects: Vec<String> = subjects.into_iter().collect();
        let lines =
            subjects.iter().zip(1..).map(|(subject, sid)| format!("SUB {subject} {sid}\r\n"));
        self.send_all((lines.collect::<String>() + "PING\r\n").as_bytes())?;
        if let Some(origin) = self.origin.as_mut().filter(|origin| origin.servers.can_fail_over()) {
            origin.subjects = subjects;
        }
        self.await_response(Response::Pong)
    }

    /// Waits for the next message and passes it to `take`.
    ///
    /// # Errors
    /// [`Fault::Disconnected`] if none arrives within [`HANDSHAKE_NS_MAX`], or `take`'s error.
    pub(crate) fn await_message<T>(
        &mut self,
        take: impl FnOnce(&Message<'_>) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let deadline = sys::now_ns() + HANDSHAKE_NS_MAX;
        loop {
            match self.inbox.next()? {
                Some(Event::Message(message)) => return take(&message),
                Some(Event::Ping) => self.send_all(PONG)?,
                Some(Event::Pong | Event::Info(_)) => {}
                Some(Event::Error(text)) => return Err(refused(self.role, text)),
                None => self.await_input(deadline)?,
            }
        }
    }

    /// The stream, the unparsed input and the set-up, for another I/O driver.
    pub(crate) fn into_parts(self) -> (Stream, Inbox, Origin) {
        (self.stream, self.inbox, self.origin.expect("`dial` gives every client its origin"))
    }

    pub(crate) fn origin(&self) -> Option<&Origin> {
        self.origin.as_ref()
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.broken
    }

    /// The socket, for epoll registration.
    pub(crate) fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }

    pub(crate) fn is_secure(&self) -> bool {
        self.stream.is_secure()
    }

    /// Reads once. Returns whether any data arrived.
    ///
    /// # Errors
    /// [`Fault::Disconnected`] when the server has closed.
    #[inline]
    pub(crate) fn receive(&mut self) -> Result<bool, Fault> {
        self.stream.receive(&mut self.inbox).map_err(|error| self.disconnected(error))
    }

    /// Calls `take` for every complete message. PINGs are counted; see
    /// [`take_pong`](Self::take_pong).
    ///
    /// # Errors
    /// [`Fault::Refused`] on -ERR, [`Fault::Protocol`] on invalid input, or `take`'s error.
    #[inline]
    pub(crate) fn take_messages(
        &mut self,
        mut take: impl FnMut(&Message<'_>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        while let Some(event) = self.inbox.next()? {
            match event {
                Event::Message(message) => take(&message)?,
                Event::Ping => self.pongs_owed += 1,
                Event::Pong | Event::Info(_) => {}
                Event::Error(text) => return Err(refused(self.role, text)),
            }
        }
        Ok(())
    }

    /// True once for each PING that waits for its PONG: the caller writes it between two messages.
    pub(crate) fn take_pong(&mut self) -> bool {
        let owed = self.pongs_owed > 0;
        self.pongs_owed -= u32::from(owed);
        owed
    }

    pub(crate) fn owes_pong(&self) -> bool {
        self.pongs_owed > 0
    }

    /// Responds to the PINGs of a connection that does not publish.
    ///
    /// # Errors
    /// [`Fault::Disconnected`] when the server takes nothing any more.
    pub(crate) fn answer_pings(&mut self) -> Result<(), Fault> {
        while self.take_pong() {
            self.send_all(PONG)?;
        }
        Ok(())
    }

    /// Writes once and returns the byte count, which may be zero. See
    /// [`has_unsent`](Self::has_unsent).
    ///
    /// # Errors
    /// [`Fault::Disconnected`] when the server has closed.
    #[inline]
    pub(crate) fn send(&mut self, bytes: &[u8]) -> Result<usize, Fault> {
        self.stream.send(bytes).map_err(|error| self.send_error(&error))
    }

    /// Whether TLS has buffered output. Any [`send`](Self::send), even an empty one, flushes it.
    #[inline]
    pub(crate) fn has_unsent(&self) -> bool {
        self.stream.has_unsent()
    }

    /// Writes all of `bytes`, waiting for the socket as needed.
    ///
    /// # Errors
    /// [`Fault::Disconnected`] if the server closes or stalls for [`HANDSHAKE_NS_MAX`].
    pub(crate) fn send_all(&mut self, mut bytes: &[u8]) -> Result<(), Fault> {
        loop {
            let sent = self.send(bytes)?;
            bytes = &bytes[sent..];
            if bytes.is_empty() && !self.has_unsent() {
                return Ok(());
            }
            if sent == 0 && !self.is_ready(Interest::Write, HANDSHAKE_NS_MAX)? {
                return Err(self.disconnected("it takes no bytes any more"));
            }
        }
    }

    fn await_info(&mut self, server: &Server) -> Result<(), Fault> {
        let hint = match (self.is_secure(), server.url.is_websocket()) {
            (true, _) => "",
            (false, true) => "; use the server's WebSocket port, with wss:// if it has TLS",
            (false, false) => "; a server that waits for TLS needs --tls-first",
        };
        self.await_response(Response::Info).map_err(|fault| match fault {
            Fault::Disconnected { role, why } => Fault::Disconnected { role, why: why + hint },
            other => other,
        })
    }

    fn await_response(&mut self, awaited: Response) -> Result<(), Fault> {
        let deadline = sys::now_ns() + HANDSHAKE_NS_MAX;
        loop {
            while let Some(event) = self.inbox.next()? {
                let response = match event {
                    Event::Info(json) => {
                        self.info = ServerInfo::parse(json)?;
                        Response::Info
                    }
                    Event::Pong => Response::Pong,
                    Event::Error(text) => return Err(refused(self.role, text)),
                    Event::Ping => {
                        self.pongs_owed += 1;
                        continue;
                    }
                    Event::Message(_) => continue,
                };
                if response == awaited {
                    return Ok(());
                }
            }
            self.await_input(deadline)?;
        }
    }

    fn await_input(&mut self, deadline: u64) -> Result<(), Fault> {
        let left = deadline.saturating_sub(sys::now_ns());
        if !self.receive()? && !self.is_ready(self.stream.interest(), left)? {
            return Err(self.disconnected("response timed out"));
        }
        Ok(())
    }

    fn is_ready(&self, what: Interest, timeout_ns: u64) -> Result<bool, Fault> {
        let mut poller = Poller::new().map_err(Fault::os("epoll"))?;
        poller.add(self.socket(), 0, what).map_err(Fault::os("epoll"))?;
        let ready = poller.wait(timeout_ns).map_err(Fault::os("epoll"))?.count();
        Ok(ready > 0)
    }

    /// Skips the backlog, and returns whether the server still responds to a PING behind it.
    pub(crate) fn is_connected(&mut self) -> bool {
        self.send_all(b"PING\r\n").and_then(|()| self.await_response(Response::Pong)).is_ok()
    }

    /// A failed send mostly means that the server closed a moment ago: its -ERR may still wait to
    /// be read.
    fn send_error(&mut self, error: &io::Error) -> Fault {
        while matches!(self.receive(), Ok(true)) {
            if let Err(fault) = self.take_messages(|_| Ok(())) {
                return fault;
            }
        }
        self.disconnected(error)
    }

    #[cold]
    fn disconnected(&mut self, why: impl ToString) -> Fault {
        self.broken = true;
        Fault::Disconnected { role: self.role.into(), why: why.to_string() }
    }
}

/// Registers `clients` for reading, keyed by index.
///
/// # Errors
/// When the kernel has no descriptor or memory for it.
pub(crate) fn watch(clients: &[Client]) -> Result<Poller, Fault> {
    let poller = Poller::new().map_err(Fault::os("epoll"))?;
    for (key, client) in clients.iter().enumerate() {
        poller.add(client.socket(), key, Interest::Read).map_err(Fault::os("epoll"))?;
    }
    Ok(poller)
}

/// The fault for a server's -ERR.
pub(crate) fn refused(role: &str, why: &str) -> Fault {
    Fault::Refused { role: role.into(), why: why.into() }
}

#[cfg(test)]
impl Client {
    /// A session on a stream that needs no login.
    pub(crate) fn over(stream: Stream) -> Self {
        Self::new(stream, IDLE_INBOX_BYTES, "a test")
    }
}
