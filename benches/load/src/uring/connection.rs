//! An authenticated connection whose I/O goes through the ring.

use crate::client::{Client, PONG};
use crate::error::Fault;
use crate::failover::Origin;
use crate::stream::Session;
use crate::websocket::WebSocket;
use crate::wire::Inbox;
use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use tokio_uring::net::TcpStream;

/// A socket and its output queue. At most one write is in flight; output that is queued meanwhile
/// goes into the next one, as in client libraries.
pub(super) struct Connection {
    socket: TcpStream,
    tls: Option<RefCell<Session>>,
    websocket: Option<RefCell<Box<WebSocket>>>,
    pub(super) origin: Origin,
    output: RefCell<Vec<u8>>,
    /// The buffer of the last write, kept for its capacity.
    spare: Cell<Vec<u8>>,
    writing: Cell<bool>,
}

impl Connection {
    /// Takes over a client after its handshake. The inbox holds its unparsed input.
    pub(super) fn adopt(mut client: Client) -> Result<(Rc<Self>, Inbox), Fault> {
        let mut output = Vec::new();
        while client.take_pong() {
            output.extend_from_slice(PONG);
        }
        let (stream, inbox, origin) = client.into_parts();
        let (socket, tls, websocket) = stream.into_parts();
        // Older kernels fail a read on a non-blocking socket instead of waiting for data.
        socket.set_nonblocking(false).map_err(Fault::os("O_NONBLOCK"))?;
        let connection = Self {
            socket: TcpStream::from_std(socket),
            tls: tls.map(RefCell::new),
            websocket: websocket.map(RefCell::new),
            origin,
            output: RefCell::new(output),
            spare: Cell::default(),
            writing: Cell::new(false),
        };
        Ok((Rc::new(connection), inbox))
    }

    /// Lets `encode` append to the output, and starts writing it.
    pub(super) fn send<T>(self: &Rc<Self>, encode: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        let mut output = self.output.borrow_mut();
        let result = encode(&mut output);
        if !output.is_empty() && !self.writing.replace(true) {
            let connection = Rc::clone(self);
            tokio_uring::spawn(async move {
                // The read reports a broken connection, after any -ERR that explains it.
                let _ = connection.flush().await;
                connection.writing.set(false);
            });
        }
        result
    }

    pub(super) fn is_writing(&self) -> bool {
        self.writing.get()
    }

    async fn flush(&self) -> io::Result<()> {
        while !self.output.borrow().is_empty() {
            let mut bytes = self.output.replace(self.spare.take());
            if let Some(websocket) = &self.websocket {
                let mut websocket = websocket.borrow_mut();
                websocket.seal(&bytes)?;
                bytes.clear();
                std::mem::swap(&mut bytes, &mut websocket.output);
            }
            if let Some(tls) = &self.tls {
                bytes = tls.borrow_mut().seal(&bytes)?;
            }
            let (result, mut bytes) = self.socket.write_all(bytes).await;
            result?;
            bytes.clear();
            self.spare.set(bytes);
        }
        Ok(())
    }

    /// Reads once into `inbox`, through `buffer`, which is returned for the next read.
    ///
    /// # Errors
    /// [`Fault::Disconnected`] if the server closed the connection or TLS failed.
    pub(super) async fn receive(
        &self,
        buffer: Vec<u8>,
        inbox: &mut Inbox,
    ) -> Result<Vec<u8>, Fault> {
        let (result, buffer) = self.socket.read(buffer).await;
        let bytes = &buffer[..result.map_err(|error| self.disconnected(error))?];
        if bytes.is_empty() {
            return Err(self.disconnected("closed without an error message"));
        }
        self.open(bytes, inbox).map_err(|error| self.disconnected(error))?;
        Ok(buffer)
    }

    fn open(&self, bytes: &[u8], inbox: &mut Inbox) -> io::Result<()> {
        let Some(websocket) = &self.websocket else { return self.decrypt(bytes, inbox) };
        let mut websocket = websocket.borrow_mut();
        self.decrypt(bytes, &mut websocket.input)?;
        websocket.open(inbox).map(|_| ())
    }

    fn decrypt(&self, bytes: &[u8], inbox: &mut Inbox) -> io::Result<()> {
        match &self.tls {
            None => inbox.extend(bytes),
            Some(tls) => _ = tls.borrow_mut().open(bytes, inbox)?,
        }
        Ok(())
    }

    fn disconnected(&self, why: impl ToString) -> Fault {
        Fault::Disconnected { role: self.origin.role.into(), why: why.to_string() }
    }
}
