//! A simulated client that records its operations and deliveries in the history.

use std::collections::{BTreeMap, VecDeque};

use ringmesh_ring::sim::SimWorld;

use super::oracle::{ClientProfile, History, IDENTITY_LEN, Message, Timestamp, payload};
use crate::client::Connection;
use crate::server::Server;
use crate::wire::{self, ServerOp};

/// A client's behaviour, which determines its valid close reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behaviour {
    /// Reads, responds and stays connected.
    Stays,
    /// Pauses reading occasionally.
    ReadsSlowly,
    /// Eventually stops reading permanently.
    Freezes,
    /// Disconnects early: by close, by reset or silently.
    Leaves,
    /// Violates the protocol.
    ViolatesProtocol,
    /// Sends a wrong password.
    WrongPassword,
    /// Never authenticates.
    NeverAuthenticates,
}

/// Options that a client sends in CONNECT.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectOptions {
    pub verbose: bool,
    pub pedantic: bool,
    pub no_echo: bool,
    pub headers: bool,
}

pub struct Client {
    pub id: usize,
    pub peer: Connection,
    pub behaviour: Behaviour,
    pub connect_options: ConnectOptions,
    /// The client id from INFO.
    pub cid: Option<u64>,
    /// The client closed the connection itself.
    pub has_left: bool,
    pub is_frozen: bool,
    /// It was still connected at the end of the run.
    pub has_stayed: bool,
    pub errors: Vec<String>,
    /// Outstanding PINGs: the send time and the number of `+OK` due before the PONG.
    pings: VecDeque<(Timestamp, usize)>,
    subs: BTreeMap<String, usize>,
    /// Reply subjects that expect a no-responders status: the request time and whether it arrived.
    pub no_responders: BTreeMap<String, (Timestamp, bool)>,
    /// It responds to requests.
    pub serves: bool,
    oks_due: usize,
    oks: usize,
    sids: usize,
    pub pongs: usize,
}

impl Client {
    pub fn dial(
        server: &Server,
        history: &mut History,
        behaviour: Behaviour,
        connect_options: ConnectOptions,
    ) -> Self {
        let world: &SimWorld = server.sim.world();
        let may_leave = behaviour != Behaviour::Stays || server.may_close;
        let profile = ClientProfile {
            echo: !connect_options.no_echo,
            headers: connect_options.headers,
            may_leave,
        };
        history.has_shards = server.shards > 1;
        Self {
            id: history.add_client(profile),
            peer: Connection::dial(world, server.address),
            behaviour,
            connect_options,
            cid: None,
            has_left: false,
            is_frozen: false,
            has_stayed: false,
            errors: Vec::new(),
            pings: VecDeque::new(),
            subs: BTreeMap::new(),
            no_responders: BTreeMap::new(),
            serves: false,
            oks_due: 0,
            oks: 0,
            sids: 0,
            pongs: 0,
        }
    }

    /// Whether the client considers itself connected.
    pub fn is_up(&self) -> bool {
        !self.has_left && self.peer.ended().is_none()
    }

    /// Whether no PING is outstanding.
    pub fn is_flushed(&self) -> bool {
        self.pings.is_empty()
    }

    fn acknowledged(&mut self) {
        self.oks_due += usize::from(self.connect_options.verbose);
    }

    pub fn connect(&mut self, password: Option<&str>) {
        let ConnectOptions { verbose, pedantic, no_echo, headers } = self.connect_options;
        let login =
            password.map_or_else(String::new, |pass| format!(r#","user":"sim","pass":"{pass}""#));
        let options = format!(
            "\"verbose\":{verbose},\"pedantic\":{pedantic},\"echo\":{},\"headers\":{headers},\
             \"no_responders\":{headers},\"protocol\":1,\"name\":\"c{}\"{login}",
            !no_echo, self.id
        );
        self.acknowledged();
        self.peer.connect(&options);
    }

    /// Subscribes; a non-zero `max` auto-unsubscribes after that many messages.
    pub fn subscribe(
        &mut self,
        history: &mut History,
        filter: &str,
        queue: Option<&str>,
        max: usize,
        sid: Option<&str>,
    ) -> usize {
        self.sids += 1;
        let sid = sid.map_or_else(|| format!("{}", self.sids), str::to_owned);
        let sub = history.add_sub(self.id, &sid, filter, queue, max);
        let group = queue.map_or_else(String::new, |queue| format!(" {queue}"));
        let mut line = format!("SUB {filter}{group} {sid}\r\n");
        self.acknowledged();
        if max > 0 {
            line.push_str(&format!("UNSUB {sid} {max}\r\n"));
            self.acknowledged();
        }
        self.subs.insert(sid, sub);
        self.peer.send(line.as_bytes());
        sub
    }

    /// Removes one of its subscriptions.
    pub fn unsubscribe(&mut self, history: &mut History, at: usize) {
        let live = |sub: &&usize| history.subs[**sub].ended_at.is_none();
        let subs: Vec<usize> = self.subs.values().filter(live).copied().collect();
        let Some(sub) = subs.get(at % subs.len().max(1)) else { return };
        if history.subs[*sub].filter.starts_with("_INBOX") {
            return;
        }
        history.end_sub(*sub);
        self.acknowledged();
        self.peer.unsubscribe(&history.subs[*sub].sid, None);
    }

    /// Publishes a message. Its id goes in the subject if the payload is too short for it.
    pub fn publish(
        &mut self,
        history: &mut History,
        subject: &str,
        reply: Option<&str>,
        headers: Option<&[u8]>,
        len: usize,
    ) {
        let number = history.messages[self.id].len();
        let subject = if len < IDENTITY_LEN {
            format!("{subject}.{}.{number}", self.id)
        } else {
            subject.to_owned()
        };
        let headers = if self.connect_options.headers { headers } else { None };
        let sent_at = history.tick();
        self.peer.publish(&subject, reply, headers, &payload(self.id, number, len));
        let message = Message {
            subject,
            reply: reply.map(str::to_owned),
            headers: headers.map(<[u8]>::to_vec),
            len,
            sent_at,
            safe_at: None,
        };
        history.add_message(self.id, message);
        self.acknowledged();
    }

    /// Sends a request that has no responders.
    pub fn request_without_responders(&mut self, history: &mut History) {
        let reply = format!("_INBOX.{}.v{}", self.id, self.no_responders.len());
        self.publish(history, "void.x", Some(&reply), None, 20);
        self.no_responders.insert(reply, (history.now, false));
    }

    pub fn ping(&mut self, history: &mut History) {
        self.pings.push_back((history.tick(), self.oks_due));
        self.peer.send(b"PING\r\n");
    }

    /// Reads, handles and checks pending input.
    pub fn read(&mut self, history: &mut History) {
        self.peer.receive().ops().for_each(|op| self.on_op(history, &op));
    }

    fn on_op(&mut self, history: &mut History, op: &ServerOp<'_>) {
        match op {
            ServerOp::Info(json) => self.on_info(json),
            ServerOp::Ok => self.oks += 1,
            ServerOp::Ping => {}
            ServerOp::Pong => self.on_pong(history),
            ServerOp::Error(text) => self.errors.push((*text).to_owned()),
            ServerOp::Message(delivered) => self.on_message(history, delivered),
        }
    }

    fn on_info(&mut self, json: &str) {
        let cid = json.split_once("\"client_id\":").expect("every INFO names the client").1;
        let digits = cid.split(|c: char| !c.is_ascii_digit()).next().unwrap();
        self.cid = Some(digits.parse().unwrap());
    }

    fn on_pong(&mut self, history: &mut History) {
        let (requested_at, oks) = self.pings.pop_front().expect("a PONG without a PING");
        self.pongs += 1;
        history.on_pong(self.id, requested_at);
        assert_eq!(self.oks, oks, "client {}: +OK for every operation", self.id);
        for (reply, (since, has_arrived)) in &self.no_responders {
            assert!(*has_arrived || *since > requested_at, "client {}: no 503 on {reply}", self.id);
        }
    }

    fn on_message(&mut self, history: &mut History, delivered: &wire::Delivered<'_>) {
        let sub = *self.subs.get(delivered.sid).expect("a message on a sid that was never used");
        if delivered.headers.is_some_and(|headers| headers.starts_with(b"NATS/1.0 503")) {
            return self.on_no_responders(delivered);
        }
        history.on_delivery(sub, delivered);
        if let Some(reply) = delivered.reply
            && self.serves
            && self.is_up()
        {
            self.publish(history, reply, None, None, 16);
        }
    }

    /// Handles a no-responders status, which is also valid for an intermittent service.
    fn on_no_responders(&mut self, delivered: &wire::Delivered<'_>) {
        assert!(delivered.payload.is_empty());
        let text = std::str::from_utf8(delivered.headers.unwrap_or_default()).unwrap();
        let subject = text.strip_prefix("NATS/1.0 503\r\nNats-Subject: ").unwrap();
        if subject == "void.x\r\n\r\n" {
            let refusal = self.no_responders.get_mut(delivered.subject);
            let (_, has_arrived) = refusal.expect("a 503 for a request");
            assert!(!*has_arrived, "client {}: notified twice", self.id);
            *has_arrived = true;
        } else {
            assert_eq!(subject, "svc.x\r\n\r\n");
        }
    }

    /// Checks the invariants of a client that stayed connected.
    pub fn check_responses(&self) {
        assert!(self.is_flushed(), "client {}: a PING got no PONG", self.id);
        assert_eq!(self.errors, Vec::<String>::new(), "client {}", self.id);
    }
}
