//! A simulated client of one server.

use std::collections::{BTreeMap, VecDeque};

use ringmesh_ring::sim::Peer;

use super::history::History;
use crate::client::Connection;
use crate::wire::ServerOp;

pub struct Client {
    pub id: usize,
    /// The index of its server.
    pub node: usize,
    pub peer: Connection,
    /// Its server, or its connection, is gone.
    pub is_closed: bool,
    /// Outstanding PINGs, each with the subscribes and unsubscribes that its PONG confirms.
    pings: VecDeque<(Vec<usize>, Vec<usize>)>,
    fresh: (Vec<usize>, Vec<usize>),
    /// Its subscriptions, by sid.
    pub subs: BTreeMap<usize, usize>,
    sids: usize,
    published: usize,
    /// A PONG confirms cluster-wide interest propagation.
    has_barrier: bool,
}

impl Client {
    pub fn new(id: usize, node: usize, peer: Peer, has_barrier: bool) -> Self {
        let peer = Connection::new(peer);
        peer.connect(r#""verbose":false,"pedantic":false,"echo":true"#);
        Self {
            id,
            node,
            peer,
            is_closed: false,
            pings: VecDeque::new(),
            fresh: (Vec::new(), Vec::new()),
            subs: BTreeMap::new(),
            sids: 0,
            published: 0,
            has_barrier,
        }
    }

    pub fn is_flushed(&self) -> bool {
        self.is_closed || self.pings.is_empty()
    }

    pub fn subscribe(&mut self, history: &mut History, filter: &str, queue: Option<&str>) {
        self.sids += 1;
        let sub = history.add_sub(self.id, filter, queue);
        self.subs.insert(self.sids, sub);
        self.fresh.0.push(sub);
        let group = queue.map_or_else(String::new, |queue| format!(" {queue}"));
        self.peer.subscribe(&format!("{filter}{group}"), self.sids);
    }

    /// Removes one of its subscriptions.
    pub fn unsubscribe(&mut self, history: &mut History, at: usize) {
        let live = self.subs.iter().filter(|(_, sub)| history.subs[**sub].ended_at.is_none());
        let live: Vec<_> = live.map(|(sid, sub)| (*sid, *sub)).collect();
        let Some((sid, sub)) = live.get(at % live.len().max(1)) else { return };
        history.subs[*sub].ended_at = Some(history.tick());
        self.fresh.1.push(*sub);
        self.peer.unsubscribe(sid, None);
    }

    pub fn publish(&mut self, history: &mut History, subject: &str, padding: usize) {
        self.published += 1;
        history.publish(self.id, self.published, subject);
        let mut payload = format!("{} {} ", self.id, self.published);
        payload.extend(std::iter::repeat_n('x', padding));
        self.peer.publish(subject, None, None, payload.as_bytes());
    }

    pub fn ping(&mut self) {
        self.pings.push_back(std::mem::take(&mut self.fresh));
        self.peer.send(b"PING\r\n");
    }

    /// Reads and checks pending input.
    pub fn read(&mut self, history: &mut History) {
        if self.is_closed {
            return;
        }
        self.peer.receive().ops().for_each(|op| self.on_op(history, &op));
        if self.peer.ended().is_some() {
            self.leave(history);
        }
    }

    pub fn leave(&mut self, history: &mut History) {
        self.is_closed = true;
        history.end_client(self.id);
    }

    fn on_op(&mut self, history: &mut History, op: &ServerOp<'_>) {
        match op {
            ServerOp::Info(_) | ServerOp::Ok | ServerOp::Ping => {}
            ServerOp::Pong => self.on_pong(history),
            ServerOp::Error(text) => {
                let is_stale = text.starts_with("Stale Connection");
                assert!(is_stale, "client {} received: {text}", self.id);
            }
            ServerOp::Message(delivered) => {
                let sid: usize = delivered.sid.parse().unwrap();
                let sub = *self.subs.get(&sid).expect("a sid that was used");
                let text = std::str::from_utf8(delivered.payload).unwrap();
                let mut words = text.split(' ');
                let mut number = || words.next().unwrap().parse::<usize>().unwrap();
                let (publisher, number) = (number(), number());
                history.on_delivery(sub, delivered.subject, publisher, number);
            }
        }
    }

    fn on_pong(&mut self, history: &mut History) {
        let (begun, ended) = self.pings.pop_front().expect("a PONG without a PING");
        let now = history.tick();
        if self.has_barrier {
            for sub in begun {
                history.subs[sub].live_since.get_or_insert(now);
            }
        }
        for sub in ended {
            history.subs[sub].is_over = true;
        }
    }
}
