//! A small NATS client.
//!
//! The client libraries parse headers and subjects as text. They reorder headers, and drop their
//! connection on a stored message with a Latin-1 subject or a space in a header's name. This client
//! passes [the bytes](crate::wire) on.
//!
//! When the connection is lost, every subscription and request ends, so that no reader can miss a
//! part of its data unawares. The client connects again, and the callers start over.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::Write;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use ringmesh_base::secrets::Secrets;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};

use crate::budget::Budget;
use crate::dial::{self, Connection, Dialer, ServerInfo};
use crate::error::{Error, Result};
use crate::wire::{self, Delivery, Operation};

/// After this long without input, the client sends a PING. After three times as long, it connects
/// again.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// A link that carries less than this many bytes a second has only polls on it.
const BUSY_RATE: u128 = 8 << 10;
/// The id of the subscription that receives the responses to all requests.
const RESPONSES: u64 = 0;

pub(crate) struct Client {
    pub(crate) server: RefCell<ServerInfo>,
    /// For what the server sends.
    pub(crate) downlink: Budget,
    /// For the chunks of restores.
    pub(crate) uplink: Budget,
    /// The last permissions violation that the server has reported.
    pub(crate) denial: RefCell<Option<String>>,
    /// The bytes of the consumers' heartbeats, which show no progress.
    heartbeat_bytes: Cell<usize>,
    /// Why the connection was last lost.
    loss: RefCell<String>,
    /// The start of the subjects of inboxes and responses.
    inbox: String,
    output: RefCell<Vec<u8>>,
    has_output: Notify,
    /// The subscriptions and the open requests, by id.
    receivers: RefCell<BTreeMap<u64, mpsc::UnboundedSender<Delivery>>>,
    last_id: Cell<u64>,
}

/// The messages of a subscription, or the response to a request. Dropping it unsubscribes.
pub(crate) struct Subscriber {
    client: Rc<Client>,
    id: u64,
    is_request: bool,
    /// The sender's flow control and our [`Budget`] bound it.
    messages: mpsc::UnboundedReceiver<Delivery>,
}

impl Client {
    pub(crate) async fn connect(dialer: Dialer, inbox_prefix: &str) -> Result<Rc<Self>> {
        check_subject(inbox_prefix)?;
        let name = Secrets::from_os().map_err(Error::failed)?.name(22);
        let connection = dialer.dial(&[]).await?;
        let client = Rc::new(Self {
            server: RefCell::new(connection.server.clone()),
            downlink: Budget::new(),
            uplink: Budget::new(),
            denial: RefCell::default(),
            heartbeat_bytes: Cell::new(0),
            loss: RefCell::default(),
            inbox: format!("{inbox_prefix}.{name}"),
            output: RefCell::default(),
            has_output: Notify::new(),
            receivers: RefCell::default(),
            last_id: Cell::new(RESPONSES),
        });
        client.start_over();
        tokio::task::spawn_local(Rc::clone(&client).run(dialer, connection));
        Ok(client)
    }

    pub(crate) fn max_payload(&self) -> usize {
        self.server.borrow().max_payload
    }

    /// A subject that nobody else uses.
    pub(crate) fn new_inbox(&self) -> String {
        format!("{}{}", self.inbox, self.new_id())
    }

    /// The reply subject of the request with this id.
    pub(crate) fn reply_subject(&self, id: u64) -> String {
        format!("{}.{id}", self.inbox)
    }

    pub(crate) fn publish(&self, subject: &str, reply: Option<&str>, payload: &[u8]) -> Result<()> {
        check_subject(subject)?;
        let (len, max) = (payload.len(), self.max_payload());
        if len > max {
            let text = format!("{subject}: {len} bytes exceed the server's max_payload of {max}");
            return Err(Error::failed(text));
        }
        match reply {
            Some(reply) => self.send(format_args!("PUB {subject} {reply} {len}")),
            None => self.send(format_args!("PUB {subject} {len}")),
        }
        let mut output = self.output.borrow_mut();
        output.extend_from_slice(payload);
        output.extend_from_slice(b"\r\n");
        Ok(())
    }

    pub(crate) fn subscribe(self: &Rc<Self>, filter: &str) -> Result<Subscriber> {
        check_subject(filter)?;
        let subscriber = self.register(false);
        self.send(format_args!("SUB {filter} {}", subscriber.id));
        Ok(subscriber)
    }

    /// Sends a request at once.
    pub(crate) fn request(self: &Rc<Self>, subject: &str, payload: &[u8]) -> Result<Subscriber> {
        let response = self.register(true);
        self.publish(subject, Some(&self.reply_subject(response.id)), payload)?;
        Ok(response)
    }

    /// Awaits `event`, which a message from the server brings about. Gives up once the link has
    /// been idle for `limit`. While data flows, that message may be queued behind the data, and
    /// asking for it again would only lengthen the queue.
    pub(crate) async fn wait<T>(
        &self,
        limit: Duration,
        event: impl Future<Output = T>,
    ) -> Option<T> {
        let mut event = pin!(event);
        let carried = || self.downlink.carried() + self.uplink.carried();
        loop {
            let (before, heartbeats_before) = (carried(), self.heartbeat_bytes.get());
            if let Ok(value) = timeout(limit, &mut event).await {
                return Some(value);
            }
            // The heartbeats of five stalled consumers exceed `BUSY_RATE`, so each would wait for the
            // others forever.
            let heartbeats = self.heartbeat_bytes.get() - heartbeats_before;
            let data = (carried() - before).saturating_sub(heartbeats);
            if (data as u128) < BUSY_RATE * limit.as_millis() / 1000 {
                return None;
            }
        }
    }

    fn new_id(&self) -> u64 {
        self.last_id.set(self.last_id.get() + 1);
        self.last_id.get()
    }

    fn register(self: &Rc<Self>, is_request: bool) -> Subscriber {
        let (id, (sender, messages)) = (self.new_id(), mpsc::unbounded_channel());
        self.receivers.borrow_mut().insert(id, sender);
        Subscriber { client: Rc::clone(self), id, is_request, messages }
    }

    fn send(&self, line: std::fmt::Arguments<'_>) {
        write!(self.output.borrow_mut(), "{line}\r\n").expect("a vector takes any write");
        self.has_output.notify_one();
    }

    /// Ends all subscriptions and requests, and prepares the output for a new connection.
    fn start_over(&self) {
        self.receivers.borrow_mut().clear();
        self.output.borrow_mut().clear();
        self.send(format_args!("SUB {}.* {RESPONSES}", self.inbox));
    }

    async fn run(self: Rc<Self>, dialer: Dialer, mut connection: Connection) {
        loop {
            let (reader, writer) = tokio::io::split(connection.socket);
            let result = tokio::select! {
                result = self.read_all(reader, connection.input) => result,
                result = self.write_all(writer) => result,
            };
            let Err(mut error) = result;
            connection = loop {
                self.loss.replace(error.to_string());
                self.start_over();
                sleep(RECONNECT_DELAY).await;
                let discovered = self.server.borrow().connect_urls.clone();
                match dialer.dial(&discovered).await {
                    Ok(connection) => break connection,
                    Err(failure) => error = failure,
                }
            };
            self.server.replace(connection.server.clone());
        }
    }

    async fn write_all(&self, mut socket: impl AsyncWrite + Unpin) -> Result<Infallible> {
        loop {
            let output = self.output.take();
            socket.write_all(&output).await.map_err(Error::unavailable)?;
            socket.flush().await.map_err(Error::unavailable)?;
            self.has_output.notified().await;
        }
    }

    async fn read_all(
        &self,
        mut socket: impl AsyncRead + Unpin,
        mut input: BytesMut,
    ) -> Result<Infallible> {
        let mut pings = 0;
        loop {
            while let Some(operation) = wire::take(&mut input)? {
                self.handle(operation)?;
            }
            match timeout(PING_INTERVAL, dial::read(&mut socket, &mut input)).await {
                Ok(len) => {
                    self.downlink.record(len?);
                    pings = 0;
                }
                Err(_) if pings == 2 => return Err(Error::unavailable("the server is silent")),
                Err(_) => {
                    self.send(format_args!("PING"));
                    pings += 1;
                }
            }
        }
    }

    fn handle(&self, operation: Operation) -> Result<()> {
        match operation {
            Operation::Message(sid, message) => {
                if message.reply.is_none()
                    && message.status().is_some_and(|status| status.starts_with("100"))
                {
                    let bytes = message.subject.len() + message.headers.len();
                    self.heartbeat_bytes.set(self.heartbeat_bytes.get() + bytes);
                }
                let token = message.subject.rsplit(|byte| *byte == b'.').next();
                let id = if sid == RESPONSES { token.and_then(wire::number) } else { Some(sid) };
                let receivers = self.receivers.borrow();
                if let Some(receiver) = id.and_then(|id| receivers.get(&id)) {
                    #[expect(clippy::let_underscore_must_use, reason = "nobody waits for it")]
                    let _ = receiver.send(message);
                }
            }
            Operation::Error(text) if text.to_lowercase().contains("permissions violation") => {
                self.denial.replace(Some(text));
            }
            // A server closes the connection after most other errors, and has refused something
            // after the rest.
            Operation::Error(text) => return Err(Error::unavailable(text)),
            Operation::Info(info) => self.server.borrow_mut().update(&info)?,
            Operation::Ping => self.send(format_args!("PONG")),
            Operation::Pong | Operation::Ok => {}
        }
        Ok(())
    }
}

impl Subscriber {
    /// The next message. Fails once the connection has been lost.
    pub(crate) async fn next(&mut self) -> Result<Delivery> {
        let message = self.messages.recv().await;
        message.ok_or_else(|| Error::unavailable(self.client.loss.borrow()).about("disconnected"))
    }

    /// The next message, if it has arrived.
    pub(crate) fn try_next(&mut self) -> Option<Delivery> {
        self.messages.try_recv().ok()
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        let is_open = self.client.receivers.borrow_mut().remove(&self.id).is_some();
        if is_open && !self.is_request {
            self.client.send(format_args!("UNSUB {}", self.id));
        }
    }
}

/// Subjects contain names that a system's users have chosen, which must not add protocol lines.
fn check_subject(subject: &str) -> Result<()> {
    if subject.is_empty() || subject.contains([' ', '\t', '\r', '\n']) {
        return Err(Error::failed(format!("{subject:?} is not a valid subject")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use ringmesh_transport::tls::TlsOptions;
    use serde_json::json;
    use tokio::net::TcpListener;
    use tokio::task::{LocalSet, spawn_local};

    use super::*;

    /// Accepts a login, and then sends what six consumers do whose flow control is denied.
    async fn send_heartbeats(listener: TcpListener) {
        let headers = "NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: 2048\r\n\
            Nats-Last-Stream: 2048\r\nNats-Consumer-Stalled: $JS.FC.ORDERS.8ZKkDqTn.abcd\r\n\r\n";
        let len = headers.len();
        let heartbeat =
            format!("HMSG _INBOX.0123456789012345678901 1 {len} {len}\r\n{headers}\r\n");
        let (mut socket, _) = listener.accept().await.unwrap();
        socket.write_all(b"INFO {}\r\nPONG\r\n").await.unwrap();
        while socket.write_all(heartbeat.repeat(6).as_bytes()).await.is_ok() {
            sleep(Duration::from_millis(100)).await;
        }
    }

    #[tokio::test]
    async fn heartbeats_do_not_prolong_a_wait() {
        let test = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let urls = vec![dial::parse_url(&listener.local_addr().unwrap().to_string()).unwrap()];
            spawn_local(send_heartbeats(listener));
            let tls = TlsOptions::new(PathBuf::new(), PathBuf::new(), None);
            let dialer = Dialer { urls, secrets: json!({}), key: None, tls, tls_first: false };
            let client = Client::connect(dialer, "_INBOX").await.unwrap();
            let wait = client.wait(Duration::from_secs(1), std::future::pending::<()>());
            assert_eq!(timeout(Duration::from_secs(20), wait).await, Ok(None));
        };
        LocalSet::new().run_until(test).await;
    }
}
