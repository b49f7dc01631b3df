//! Simulated clients and servers that tests control directly, without a ring.

use std::collections::VecDeque;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use super::SimWorld;
use super::network::{End, EndId, Owner};
use super::world::{Dialer, ListenerOwner};
use crate::Errno;

/// A test's side of a connection. It has unbounded buffers and reads eagerly unless stopped.
///
/// Dropping it does not close the connection.
pub struct Peer {
    world: SimWorld,
    end: EndId,
}

/// How a peer's connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerEnd {
    /// The other side has sent its last byte; all of them are in [`Peer::take`].
    Eof,
    /// The dial failed or the connection broke.
    Error(Errno),
}

impl Peer {
    pub(super) fn dial(world: SimWorld, ip: IpAddr, to: SocketAddr) -> Self {
        let mut inner = world.write();
        let from = inner.fresh_address(ip);
        let end = inner.dial(from, to, Dialer::Peer);
        inner.run_due_events();
        drop(inner);
        Self { world, end }
    }

    /// Writes. The bytes go out as the socket takes them.
    pub fn send(&self, bytes: &[u8]) {
        self.change(|end| {
            if !end.send_shut {
                end.peer.outbox.extend(bytes);
            }
        });
    }

    /// How many written bytes the socket has not taken yet.
    #[must_use]
    pub fn unsent(&self) -> usize {
        self.with_end(|end| end.peer.outbox.len())
    }

    /// Everything read since the last [`take`](Self::take).
    #[must_use]
    pub fn received(&self) -> Vec<u8> {
        self.with_end(|end| end.peer.inbox.clone())
    }

    /// Everything read since the last time.
    #[must_use]
    pub fn take(&self) -> Vec<u8> {
        self.with_end(|end| std::mem::take(&mut end.peer.inbox))
    }

    /// How the connection ended, if it has.
    #[must_use]
    pub fn ended(&self) -> Option<PeerEnd> {
        self.with_end(|end| match end.peer.failure {
            Some(error) => Some(PeerEnd::Error(error)),
            None => (end.fin_seen && end.waiting() == 0).then_some(PeerEnd::Eof),
        })
    }

    /// The peer's own address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.with_end(|end| end.address)
    }

    /// Stops reading, so that the receive window fills and the sender blocks.
    pub fn stop_reading(&self) {
        self.change(|end| end.peer.stopped = true);
    }

    /// Reads again.
    pub fn resume(&self) {
        self.change(|end| {
            end.peer.stopped = false;
            end.drain_to_inbox();
        });
        self.world.write().pump(self.end.other());
    }

    /// Reads at most `count` bytes and then stops, to simulate a slow reader.
    pub fn read(&self, count: usize) {
        self.change(|end| {
            end.peer.stopped = true;
            let count = count.min(end.waiting());
            let bytes = end.read(count);
            end.peer.inbox.extend(bytes);
        });
        self.world.write().pump(self.end.other());
    }

    /// Sends an end of file after what was written; still reads.
    pub fn finish(&self) {
        self.change(|end| end.peer.finish = true);
    }

    /// Closes gracefully. Pending output is still sent; further input causes a reset.
    pub fn close(&self) {
        self.change(|end| {
            end.peer.closed = true;
            end.peer.finish = true;
        });
        let mut world = self.world.write();
        // As in TCP, closing a socket that has unread input resets the connection.
        if world.end(self.end).waiting() > 0 {
            world.reset(self.end);
        }
    }

    /// Resets the connection and discards pending output.
    pub fn reset(&self) {
        self.world.write().reset(self.end);
    }

    /// Silently drops all further packets in both directions.
    pub fn vanish(&self) {
        self.world.write().vanish(self.end);
    }

    /// Runs due events, then calls `read` on this end.
    fn with_end<T>(&self, read: impl FnOnce(&mut End) -> T) -> T {
        let mut world = self.world.write();
        world.run_due_events();
        read(world.end(self.end))
    }

    /// Calls `write` on this end, then transmits (*pumps*) as much of its output as the other end
    /// has room for.
    fn change(&self, write: impl FnOnce(&mut End)) {
        self.with_end(write);
        self.world.write().pump(self.end);
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Peer({})", self.address())
    }
}

/// A listener that a test controls.
pub struct PeerListener {
    world: SimWorld,
    address: SocketAddr,
}

impl PeerListener {
    pub(super) fn new(world: SimWorld, address: SocketAddr) -> Self {
        let owner = ListenerOwner::Peer { backlog: VecDeque::new() };
        let earlier = world.write().listeners.insert(address, owner);
        assert!(earlier.is_none(), "{address} is already in use");
        Self { world, address }
    }

    /// The address that the listener is bound to.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// The next connection that came in.
    #[must_use]
    pub fn accept(&self) -> Option<Peer> {
        let mut world = self.world.write();
        world.run_due_events();
        let Some(ListenerOwner::Peer { backlog }) = world.listeners.get_mut(&self.address) else {
            return None;
        };
        let end = backlog.pop_front()?;
        world.end(end).owner = Owner::Peer;
        world.end(end).drain_to_inbox();
        world.pump(end.other());
        Some(Peer { world: self.world.clone(), end })
    }
}

impl Drop for PeerListener {
    fn drop(&mut self) {
        let Ok(mut world) = self.world.world.try_borrow_mut() else { return };
        let owner = world.listeners.remove(&self.address);
        if let Some(ListenerOwner::Peer { backlog }) = owner {
            for end in backlog {
                world.reset(end);
                world.end(end).owner = Owner::Closed;
            }
        }
    }
}

impl fmt::Debug for PeerListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PeerListener({})", self.address)
    }
}
