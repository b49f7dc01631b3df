//! Limits the concurrent connections of the monitoring port.
//!
//! If a new connection were refused at the limit, anyone could fail the server's health probe by
//! opening 64 connections and leaving them idle. A new connection is therefore always admitted, and
//! evicts the connection that has been idle longest. A busy connection is evicted only if none is
//! idle.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use tokio::sync::Notify;

/// A connection limit with LRU eviction.
pub(super) struct ConnectionLimiter {
    max: usize,
    /// Eviction signals in eviction order: idle connections before busy ones, oldest first.
    active: RefCell<BTreeMap<(ConnectionState, u64), Rc<Notify>>>,
    /// A logical clock, which advances at each admission and state change.
    clock: Cell<u64>,
}

/// One connection's permit, released on drop.
pub(super) struct Permit {
    limiter: Rc<ConnectionLimiter>,
    /// The connection's key in the limiter's `active` map.
    since: Cell<(ConnectionState, u64)>,
    eviction: Rc<Notify>,
}

/// The state of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ConnectionState {
    /// Waiting for the client to send or read.
    Idle,
    /// Handling a request.
    Busy,
}

impl ConnectionLimiter {
    pub(super) fn new(max: usize) -> Rc<Self> {
        Rc::new(Self { max, active: RefCell::default(), clock: Cell::new(0) })
    }

    /// Admits a connection, evicting another if necessary.
    pub(super) fn acquire(self: &Rc<Self>) -> Permit {
        let mut active = self.active.borrow_mut();
        if active.len() >= self.max
            && let Some((_, longest)) = active.pop_first()
        {
            longest.notify_one();
        }
        let since = self.now(ConnectionState::Idle);
        let eviction = Rc::<Notify>::default();
        active.insert(since, Rc::clone(&eviction));
        Permit { limiter: Rc::clone(self), since: Cell::new(since), eviction }
    }

    fn now(&self, state: ConnectionState) -> (ConnectionState, u64) {
        self.clock.set(self.clock.get() + 1);
        (state, self.clock.get())
    }
}

impl Permit {
    /// Records a state change.
    pub(super) fn set(&self, state: ConnectionState) {
        let mut active = self.limiter.active.borrow_mut();
        if let Some(eviction) = active.remove(&self.since.get()) {
            self.since.set(self.limiter.now(state));
            active.insert(self.since.get(), eviction);
        }
    }

    /// The state and its logical timestamp, which changes on every [`set`](Self::set).
    pub(super) const fn since(&self) -> (ConnectionState, u64) {
        self.since.get()
    }

    /// Completes when this connection is evicted.
    pub(super) async fn evicted(&self) {
        self.eviction.notified().await;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.limiter.active.borrow_mut().remove(&self.since.get());
    }
}
