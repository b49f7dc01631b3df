//! WebSocket framing between two buffers, so that the epoll loops and the ring can both use it.

use crate::wire::Inbox;
use std::io::{self, Read, Write};
use tungstenite::client::client_with_config;
use tungstenite::handshake::MidHandshake;
use tungstenite::handshake::client::Response;
use tungstenite::protocol::WebSocketConfig;
use tungstenite::{Bytes, ClientHandshake, Error, HandshakeError, Message};

/// The most payload in one frame. Servers limit the size of frames.
pub(crate) const FRAME_BYTES_MAX: usize = 64 << 10;
/// The library zeroes this much for every read, and keeps it for every connection.
const READ_BYTES: usize = 8 << 10;

/// The client's side of one WebSocket connection.
pub(crate) struct WebSocket {
    state: State,
    /// Bytes from the server that [`open`](Self::open) has not decoded yet.
    pub(crate) input: Inbox,
    /// Bytes that the caller must send to the server.
    pub(crate) output: Vec<u8>,
}

enum State {
    Upgrading(Box<MidHandshake<ClientHandshake<Pipe>>>),
    Open(Box<tungstenite::WebSocket<Pipe>>),
    Failed,
}

type Upgrade =
    Result<(tungstenite::WebSocket<Pipe>, Response), HandshakeError<ClientHandshake<Pipe>>>;

impl WebSocket {
    /// Puts the upgrade request for `url` into the output. `read_bytes` limits the size of a read.
    ///
    /// # Errors
    /// If `url` cannot be put into a request.
    pub(crate) fn new(url: &str, read_bytes: usize) -> io::Result<Self> {
        // The server may put a client's whole backlog into one frame.
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BYTES)
            .write_buffer_size(0)
            .max_frame_size(None)
            .max_message_size(None);
        let state = upgraded(client_with_config(url, Pipe::default(), Some(config)))?;
        let mut this = Self { state, input: Inbox::with_capacity(read_bytes), output: Vec::new() };
        this.collect_output();
        Ok(this)
    }

    /// Decodes the input into `inbox`. Returns whether there was any payload.
    ///
    /// # Errors
    /// If the server refuses the upgrade, closes the connection or sends an invalid frame.
    pub(crate) fn open(&mut self, inbox: &mut Inbox) -> io::Result<bool> {
        if let Some(pipe) = self.state.pipe() {
            pipe.input.extend(self.input.take_all());
        }
        if matches!(self.state, State::Upgrading(_))
            && let State::Upgrading(pending) = std::mem::replace(&mut self.state, State::Failed)
        {
            self.state = upgraded(pending.handshake())?;
        }
        let mut any = false;
        while let State::Open(socket) = &mut self.state {
            match socket.read() {
                Ok(message @ (Message::Binary(_) | Message::Text(_))) => {
                    inbox.extend(&message.into_data());
                    any = true;
                }
                // After a Close frame the caller first parses the -ERR that came before it. Its
                // next read finds the socket closed.
                Ok(Message::Close(_)) => break,
                Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_)) => {}
                Err(Error::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(failure(&error)),
            }
        }
        self.collect_output();
        Ok(any)
    }

    /// Appends `payload` to the output, in frames.
    ///
    /// # Errors
    /// If the connection is not open.
    pub(crate) fn seal(&mut self, payload: &[u8]) -> io::Result<()> {
        for chunk in payload.chunks(FRAME_BYTES_MAX) {
            let State::Open(socket) = &mut self.state else {
                return Err(io::Error::other("the WebSocket is not open"));
            };
            let frame = Message::Binary(Bytes::copy_from_slice(chunk));
            socket.send(frame).map_err(|error| failure(&error))?;
        }
        self.collect_output();
        Ok(())
    }

    fn collect_output(&mut self) {
        if let Some(pipe) = self.state.pipe() {
            self.output.append(&mut pipe.output);
        }
    }
}

impl State {
    fn pipe(&mut self) -> Option<&mut Pipe> {
        match self {
            Self::Upgrading(pending) => Some(pending.get_mut().get_mut()),
            Self::Open(socket) => Some(socket.get_mut()),
            Self::Failed => None,
        }
    }
}

fn upgraded(result: Upgrade) -> io::Result<State> {
    match result {
        Ok((socket, _)) => Ok(State::Open(Box::new(socket))),
        Err(HandshakeError::Interrupted(pending)) => Ok(State::Upgrading(Box::new(pending))),
        Err(HandshakeError::Failure(error)) => {
            Err(io::Error::other(format!("the upgrade to WebSocket failed: {error}")))
        }
    }
}

fn failure(error: &Error) -> io::Error {
    io::Error::other(format!("WebSocket: {error}"))
}

/// What the library takes for a non-blocking socket.
#[derive(Default)]
struct Pipe {
    input: std::collections::VecDeque<u8>,
    output: Vec<u8>,
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.input.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.input.read(buffer)
    }
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
