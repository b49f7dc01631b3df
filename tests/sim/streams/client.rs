//! A NATS client's connection. Each request has a number, which its responses carry.

use std::net::SocketAddr;

use ringmesh_ring::sim::SimWorld;

use super::machine::Machine;
use crate::client::Connection;
use crate::process::CLIENT_PORT;
use crate::wire::{Delivered, ServerOp};

pub struct Client {
    peer: Connection,
    pub server: usize,
    /// The id of the process that it has connected to.
    pub process: u64,
    inbox: String,
}

/// A message to publish.
#[derive(Default)]
pub struct Message {
    pub subject: String,
    /// Header lines, each with its line ending.
    pub headers: String,
    pub payload: Vec<u8>,
}

impl Message {
    pub fn new(subject: impl Into<String>, payload: impl Into<Vec<u8>>) -> Self {
        Self { subject: subject.into(), headers: String::new(), payload: payload.into() }
    }
}

/// A response to a request, or a delivery to a pull request.
#[derive(Clone)]
pub struct Response {
    pub request: usize,
    pub subject: String,
    pub reply: Option<String>,
    /// The code of a status message.
    pub status: Option<u64>,
    headers: String,
    pub payload: Vec<u8>,
}

impl Client {
    /// `None` if the server is down. `number` must be unique.
    pub fn connect(world: &SimWorld, to: &Machine, user: &str, number: u64) -> Option<Self> {
        let process = to.process.as_ref()?.id;
        let (peer, inbox) = (
            Connection::dial(world, SocketAddr::new(to.ip, CLIENT_PORT)),
            format!("_INBOX.{number}"),
        );
        let options = r#""verbose":false,"headers":true,"no_responders":true"#;
        let login = format!(r#""user":"{user}","pass":"{user}""#);
        peer.connect(&format!("{options},{login}"));
        peer.subscribe(&format!("{inbox}.*"), "all");
        Some(Self { peer, server: to.index, process, inbox })
    }

    pub fn is_closed(&self) -> bool {
        self.peer.ended().is_some()
    }

    /// Subscribes without a way to read the messages, for the interest alone.
    pub fn subscribe(&self, filter: &str) {
        self.peer.subscribe(filter, "interest");
    }

    /// Subscribes to a subject, which a queue group may follow. Its messages carry `number`.
    pub fn listen(&self, number: usize, subject: &str) {
        self.peer.subscribe(subject, number);
    }

    pub fn unsubscribe(&self, number: usize) {
        self.peer.unsubscribe(number, None);
    }

    pub fn close(self) {
        self.peer.close();
    }

    pub fn request(&self, number: usize, message: &Message) {
        self.publish(&format!("{}.{number}", self.inbox), message);
    }

    /// A delivery has the subject of its message, so only its subscription identifies the request.
    pub fn pull(&self, number: usize, message: &Message) {
        let reply = format!("{}.pull.{number}", self.inbox);
        self.peer.subscribe(&reply, number);
        self.publish(&reply, message);
    }

    pub fn publish(&self, reply: &str, Message { subject, headers, payload }: &Message) {
        let block = format!("NATS/1.0\r\n{headers}\r\n");
        let block = (!headers.is_empty()).then_some(block.as_bytes());
        self.peer.publish(subject, Some(reply), block, payload);
    }

    pub fn read(&mut self, responses: &mut Vec<Response>) {
        for op in self.peer.receive().ops() {
            match op {
                ServerOp::Message(message) => responses.push(Response::new(&message)),
                ServerOp::Error(text) => assert!(text.contains("Timeout"), "a client gets {text}"),
                ServerOp::Info(_) | ServerOp::Ok | ServerOp::Ping | ServerOp::Pong => {}
            }
        }
    }
}

impl Response {
    fn new(message: &Delivered<'_>) -> Self {
        let from_subject = || message.subject.rsplit('.').next().unwrap().parse().unwrap();
        let code = message.headers.and_then(|headers| headers.strip_prefix(b"NATS/1.0 "));
        Self {
            request: message.sid.parse().unwrap_or_else(|_| from_subject()),
            subject: message.subject.to_owned(),
            reply: message.reply.map(str::to_owned),
            status: code.map(|code| std::str::from_utf8(&code[..3]).unwrap().parse().unwrap()),
            headers: String::from_utf8_lossy(message.headers.unwrap_or_default()).into(),
            payload: message.payload.to_vec(),
        }
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.payload).into_owned()
    }

    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        let parsed = serde_json::from_slice(&self.payload);
        assert!(parsed.is_ok(), "no JSON in {:?} {:?}", self.headers, self.text());
        parsed.unwrap()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// Whether it is a status, or an error of the JetStream API.
    pub fn is_error(&self) -> bool {
        super::request::parse(self).0.is_err()
    }

    /// The stream that has served a direct get.
    pub fn stream(&self) -> Option<&str> {
        self.header("Nats-Stream")
    }

    /// The subject and the sequence of the message that a direct get has found.
    pub fn origin(&self) -> Option<(&str, u64)> {
        Some((self.header("Nats-Subject")?, self.header("Nats-Sequence")?.parse().unwrap()))
    }
}
