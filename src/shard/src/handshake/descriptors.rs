//! Keeps accepted connections from taking the file descriptors that the server itself needs.
//!
//! If clients used up all descriptors, the server could no longer open a stream's files or dial a
//! route. So the highest descriptors are a *reserve*. The kernel gives a new socket the lowest free
//! descriptor, so a socket with number 1,000 proves that all lower numbers are in use, whether by
//! us or by a program that embeds the server.
//!
//! A client whose descriptor is in the reserve is closed at once. It gets no `-ERR`, because
//! sending that would keep the descriptor in use. Inbound routes and gateways may borrow a limited
//! number of reserved descriptors.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringmesh_base::throttle::Throttle;
use ringmesh_conn::EngineOptions;
use ringmesh_ring::Socket;
use ringmesh_routing::mailbox::ListenerKind;

use crate::drivers::Handshaker;

/// The minimum interval between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The highest file descriptors of the process, which clients do not get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DescriptorReserve {
    /// The lowest reserved descriptor.
    pub first: usize,
    /// How many reserved descriptors inbound routes and gateways may hold.
    pub servers_max: usize,
}

/// Computes the reserve. It runs for each accepted connection, because both the options and the
/// process's limit of open files can change.
pub type ReservePolicy = Box<dyn Fn(&EngineOptions) -> DescriptorReserve + Send>;

/// The reserved descriptors that inbound routes and gateways hold, on all shards.
#[derive(Debug, Default)]
pub(crate) struct LentDescriptors(Mutex<BTreeSet<Socket>>);

impl LentDescriptors {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<Socket>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the descriptor of a socket that is being closed to the reserve, if it was lent.
    pub(crate) fn release(&self, socket: Socket) {
        self.lock().remove(&socket);
    }

    /// Whether a connection may keep its descriptor.
    fn admit(&self, socket: Socket, kind: ListenerKind, reserve: DescriptorReserve) -> bool {
        if socket.descriptor() < reserve.first {
            return true;
        }
        let mut lent = self.lock();
        matches!(kind, ListenerKind::Routes | ListenerKind::Gateways)
            && lent.len() < reserve.servers_max
            && lent.insert(socket)
    }
}

/// How the shard that accepts connections computes the reserve, and when it last logged a refusal.
#[derive(Default)]
pub(crate) struct DescriptorGuard {
    /// Without a policy, as in simulations, nothing is reserved.
    pub(crate) policy: Option<ReservePolicy>,
    throttle: Throttle,
}

impl Handshaker<'_> {
    /// Whether an accepted connection may keep its descriptor. A refusal is counted and logged.
    pub(super) fn admit_descriptor(&mut self, socket: Socket, kind: ListenerKind) -> bool {
        let Some(policy) = &self.conns.descriptors.policy else { return true };
        let reserve = policy(&self.cx.options);
        if self.cx.shared.lent_descriptors.admit(socket, kind, reserve) {
            return true;
        }
        self.telemetry.counters.accept_errors += 1;
        if self.conns.descriptors.throttle.admit(self.cx.now, WARNING_INTERVAL) {
            tracing::error!(
                "Refusing connections: {} file descriptors are in use, and the others are reserved \
                 for the server. Raise the limit of open files (LimitNOFILE=, `ulimit -n`)",
                reserve.first
            );
        }
        false
    }
}
