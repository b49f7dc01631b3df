//! The clients of all servers, and the check of what they receive.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use ringmesh_base::subject;
use ringmesh_ring::sim::Rng;

use super::network::Network;
use crate::client::{Connection, encode_publish};
use crate::process::CLIENT_PORT;
use crate::wire::ServerOp;

/// The user of each account. The importer gets the stream `x.>` as `pre.x.>`, and calls the service
/// `svc.*` as `ask.*`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User {
    Exporter,
    Importer,
}

impl User {
    pub const ALL: [Self; 2] = [Self::Exporter, Self::Importer];

    /// The name of the user and of its account, and its password.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Exporter => "E",
            Self::Importer => "I",
        }
    }

    /// The subject under which `subscriber` sees this user's message, if it does.
    pub fn subject_for(self, subscriber: Self, subject: &str) -> Option<String> {
        match (self, subscriber) {
            (Self::Exporter, Self::Importer) => {
                Some(format!("pre.x.{}", subject.strip_prefix("x.")?))
            }
            (Self::Importer, Self::Exporter) => {
                Some(format!("svc.{}", subject.strip_prefix("ask.")?))
            }
            (Self::Exporter, Self::Exporter) | (Self::Importer, Self::Importer) => {
                Some(subject.to_owned())
            }
        }
    }
}

#[derive(Debug)]
pub struct Subscription {
    pub client: usize,
    pub filter: String,
    pub group: Option<String>,
    /// The number of messages after which the server ends the subscription.
    pub max: Option<u32>,
    /// Whether the subscription, or its group, must get every message that matches.
    pub is_due: bool,
}

impl Subscription {
    pub fn plain(client: usize, filter: &str) -> Self {
        Self { client, filter: filter.to_owned(), group: None, max: None, is_due: true }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Duplicate,
    WrongSubject,
    Lost,
}

/// Who must get a message at most once.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Recipient {
    Plain(usize),
    Group(String),
}

struct Client {
    peer: Connection,
    server: usize,
    user: User,
}

#[derive(Default)]
pub struct Clients {
    all: Vec<Client>,
    /// The subscriptions of all rounds, by sid, and the first of this round.
    subscriptions: Vec<Subscription>,
    first_sid: usize,
    /// The publisher and subject of each message of this round, whose index is its payload.
    messages: Vec<(usize, &'static str)>,
    pub faults: Vec<(Fault, String)>,
}

impl Clients {
    /// Connects three clients of each user to each server, which spreads them over its shards.
    pub fn connect(network: &Network) -> Self {
        let mut all = Vec::new();
        for (server, ip) in network.addresses().enumerate() {
            for user in User::ALL.into_iter().flat_map(|user| [user; 3]) {
                let peer = Connection::dial(network.sim.world(), SocketAddr::new(ip, CLIENT_PORT));
                let login = format!(r#""user":"{0}","pass":"{0}""#, user.name());
                peer.connect(&format!(r#""verbose":false,{login}"#));
                all.push(Client { peer, server, user });
            }
        }
        Self { all, ..Self::default() }
    }

    pub const fn len(&self) -> usize {
        self.all.len()
    }

    pub fn user(&self, client: usize) -> User {
        self.all[client].user
    }

    pub fn server(&self, client: usize) -> usize {
        self.all[client].server
    }

    /// A random client of a user, on one server or on any.
    pub fn pick(&self, user: User, server: Option<usize>, rng: &mut Rng) -> usize {
        let fits = |client: &usize| {
            self.user(*client) == user && server.is_none_or(|server| self.server(*client) == server)
        };
        let candidates: Vec<_> = (0..self.len()).filter(fits).collect();
        candidates[rng.below(candidates.len())]
    }

    pub fn subscribe(&mut self, subscription: Subscription) {
        let Subscription { client, filter, group, max, .. } = &subscription;
        let sid = self.subscriptions.len();
        let group = group.as_deref().unwrap_or_default();
        let limit = max.map(|max| format!("UNSUB {sid} {max}\r\n")).unwrap_or_default();
        self.all[*client].peer.send(format!("SUB {filter} {group} {sid}\r\n{limit}").as_bytes());
        self.subscriptions.push(subscription);
    }

    /// Publishes a message for each reply subject, which may be empty. They are sent at once, so
    /// that the server routes all before it learns that a member has left.
    pub fn publish<'a>(
        &mut self,
        client: usize,
        subject: &'static str,
        replies: impl Iterator<Item = &'a str>,
    ) {
        let mut burst = Vec::new();
        for reply in replies {
            let number = self.messages.len();
            burst.extend(encode_publish(
                subject,
                Some(reply),
                None,
                format!("{number:04}").as_bytes(),
            ));
            self.messages.push((client, subject));
        }
        self.all[client].peer.send(&burst);
    }

    /// Checks what has arrived since the previous round, and ends all subscriptions.
    pub fn end_round(&mut self) {
        let mut received = BTreeSet::new();
        for (sid, number, subject) in self.read() {
            if self.expected_subject(sid, number) != Some(subject) {
                self.report(Fault::WrongSubject, sid, number);
            }
            if !received.insert((self.recipient(sid), number)) {
                self.report(Fault::Duplicate, sid, number);
            }
        }
        for sid in self.first_sid..self.subscriptions.len() {
            for number in 0..self.messages.len() {
                if self.subscriptions[sid].is_due
                    && self.expected_subject(sid, number).is_some()
                    && !received.contains(&(self.recipient(sid), number))
                {
                    self.report(Fault::Lost, sid, number);
                }
            }
            let client = &self.all[self.subscriptions[sid].client];
            client.peer.unsubscribe(sid, None);
        }
        self.first_sid = self.subscriptions.len();
        self.messages.clear();
    }

    /// The sid, message number and subject of each delivery.
    fn read(&mut self) -> Vec<(usize, usize, String)> {
        let mut deliveries = Vec::new();
        for Client { peer, .. } in &mut self.all {
            peer.receive().ops().for_each(|op| match op {
                ServerOp::Message(message) => {
                    let number = std::str::from_utf8(message.payload).unwrap().parse().unwrap();
                    let sid = message.sid.parse().unwrap();
                    deliveries.push((sid, number, message.subject.to_owned()));
                }
                ServerOp::Error(text) => panic!("a client gets {text}"),
                ServerOp::Info(_) | ServerOp::Ok | ServerOp::Ping | ServerOp::Pong => {}
            });
            assert!(!peer.has_partial_op(), "a message is still under way");
        }
        deliveries
    }

    fn recipient(&self, sid: usize) -> Recipient {
        self.subscriptions[sid].group.clone().map_or(Recipient::Plain(sid), Recipient::Group)
    }

    /// The subject under which a subscription may get a message; `None` if it does not match.
    fn expected_subject(&self, sid: usize, number: usize) -> Option<String> {
        let (publisher, subject) = self.messages[number];
        let Subscription { client, filter, .. } = &self.subscriptions[sid];
        let seen = self.user(publisher).subject_for(self.user(*client), subject)?;
        subject::matches(filter.as_bytes(), seen.as_bytes()).then_some(seen)
    }

    fn report(&mut self, fault: Fault, sid: usize, number: usize) {
        let (publisher, subject) = self.messages[number];
        let subscription = &self.subscriptions[sid];
        let name = |client| format!("{:?} on s{}", self.user(client), self.server(client));
        let (from, to) = (name(publisher), name(subscription.client));
        let text = format!("{subject} {number} of {from}, to {subscription:?} of {to}");
        self.faults.push((fault, text));
    }
}
