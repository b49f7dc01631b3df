//! The NATS client of all simulations. Each simulation keeps its own record of what it expects.

use std::net::SocketAddr;
use std::ops::Deref;

use ringmesh_ring::sim::{Peer, SimWorld};

use crate::wire::{self, ServerOp};

/// A client's connection. It dereferences to its socket, for raw bytes and for faults.
pub struct Connection {
    peer: Peer,
    /// The beginning of an operation whose rest has not arrived.
    unread: Vec<u8>,
}

/// The complete operations that a connection has received.
pub struct Input(Vec<u8>);

impl Connection {
    pub fn dial(world: &SimWorld, address: SocketAddr) -> Self {
        Self::new(world.dial(address))
    }

    pub const fn new(peer: Peer) -> Self {
        Self { peer, unread: Vec::new() }
    }

    /// Sends CONNECT. `options` are the members of its JSON object.
    pub fn connect(&self, options: &str) {
        self.send(format!("CONNECT {{{options}}}\r\n").as_bytes());
    }

    /// Subscribes to a filter, which a queue group may follow after a space.
    pub fn subscribe(&self, interest: &str, sid: impl std::fmt::Display) {
        self.send(format!("SUB {interest} {sid}\r\n").as_bytes());
    }

    /// Ends a subscription, at once or after `max` messages.
    pub fn unsubscribe(&self, sid: impl std::fmt::Display, max: Option<usize>) {
        let max = max.map_or_else(String::new, |max| format!(" {max}"));
        self.send(format!("UNSUB {sid}{max}\r\n").as_bytes());
    }

    pub fn publish(
        &self,
        subject: &str,
        reply: Option<&str>,
        headers: Option<&[u8]>,
        payload: &[u8],
    ) {
        self.send(&encode_publish(subject, reply, headers, payload));
    }

    /// Takes what has arrived, and answers its PINGs.
    pub fn receive(&mut self) -> Input {
        let fresh = self.peer.take();
        if fresh.is_empty() {
            return Input(fresh);
        }
        self.unread.extend(fresh);
        let mut len = 0;
        while let Some((op, op_len)) = wire::next(&self.unread[len..]) {
            if op == ServerOp::Ping {
                self.send(b"PONG\r\n");
            }
            len += op_len;
        }
        let rest = self.unread.split_off(len);
        Input(std::mem::replace(&mut self.unread, rest))
    }

    /// Whether only a part of the last operation has arrived.
    pub const fn has_partial_op(&self) -> bool {
        !self.unread.is_empty()
    }
}

impl Deref for Connection {
    type Target = Peer;

    fn deref(&self) -> &Peer {
        &self.peer
    }
}

impl Input {
    pub fn ops(&self) -> impl Iterator<Item = ServerOp<'_>> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let (op, len) = wire::next(rest)?;
            rest = &rest[len..];
            Some(op)
        })
    }
}

/// A PUB, or an HPUB if there is a block of `headers`.
pub fn encode_publish(
    subject: &str,
    reply: Option<&str>,
    headers: Option<&[u8]>,
    payload: &[u8],
) -> Vec<u8> {
    let subjects = reply.map_or_else(|| subject.to_owned(), |reply| format!("{subject} {reply}"));
    let line = match headers.map(<[u8]>::len) {
        Some(len) => format!("HPUB {subjects} {len} {}\r\n", len + payload.len()),
        None => format!("PUB {subjects} {}\r\n", payload.len()),
    };
    [line.as_bytes(), headers.unwrap_or_default(), payload, b"\r\n"].concat()
}
