//! What a shard knows about resumable sessions, besides the state in their links.
//!
//! After a fault, one side makes an attempt, whose CONNECT has a claim. Once the peer has admitted
//! the claim, the new socket moves to the session's link, and passes through `leaving`, `detaching`
//! and `arriving` on the way.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ringmesh_base::ids::ConnSlot;
use ringmesh_proto::resume::{Claim, Request};
use ringmesh_ring::{Socket, Token};
use ringmesh_routing::outbound::Wire;
use ringmesh_routing::resume::{Connection, PeerIdentity};

use crate::handshake::dial::Target;

/// The tables of a shard. Only connections to other servers have entries.
#[derive(Default)]
pub(crate) struct Resumptions {
    /// The accepted connections whose CONNECT has asked for a session.
    pub(super) accepted: BTreeMap<ConnSlot, Accepted>,
    /// Where each session dials or probes, and where each attempt has dialled.
    pub(super) destinations: BTreeMap<ConnSlot, Destination>,
    /// The connections that were dialled for a session, and are in their handshake.
    pub(super) attempts: BTreeMap<ConnSlot, Attempt>,
    /// The connections whose socket is to move to a session. Each waits here until no send or
    /// receive is in flight on it.
    pub(super) leaving: Vec<Leaving>,
    /// The sockets that no longer belong to a link, until the I/O ring has released them. `Wire` is
    /// the socket's encoding state.
    pub(super) detaching: BTreeMap<Socket, (Leaving, Wire)>,
    /// The new connection of each session, by the session's slot. It waits here until no send or
    /// receive is in flight on the session's old connection.
    pub(super) arriving: BTreeMap<ConnSlot, Arriving>,
}

impl Resumptions {
    /// Whether a connection was dialled for a session. The control plane knows nothing of it.
    pub(crate) fn is_attempt(&self, slot: ConnSlot) -> bool {
        self.attempts.contains_key(&slot)
    }

    /// Whether an attempt of `session` has sent its claim, and has neither failed nor become the
    /// session's connection yet.
    pub(super) fn is_claiming(&self, session: Token) -> bool {
        let mut attempts = self.attempts.values();
        let detaching = self.detaching.values().map(|(leaving, _)| leaving);
        let is_admitted = |leaving: &Leaving| match leaving.purpose {
            Purpose::Dialled { session: owner, .. } => owner == session,
            Purpose::Accepted { .. } => false,
        };
        let arriving = self.arriving.get(&ConnSlot::of(session));
        attempts.any(|attempt| attempt.session == session && attempt.stage != Stage::AwaitingInfo)
            || self.leaving.iter().chain(detaching).any(is_admitted)
            || arriving.is_some_and(|arriving| arriving.offset.is_some())
    }

    /// Whether any socket is being moved to a session.
    pub(crate) fn has_handovers(&self) -> bool {
        !self.leaving.is_empty() || !self.detaching.is_empty() || !self.arriving.is_empty()
    }
}

pub(super) struct Accepted {
    /// The `name` in CONNECT.
    pub(super) name: Box<str>,
    pub(super) request: Request,
}

/// The listener of a session's peer.
#[derive(Clone)]
pub(crate) struct Destination {
    pub(crate) address: SocketAddr,
    /// The TLS server name of a route.
    pub(crate) tls_name: Option<String>,
    pub(crate) target: Target,
}

/// A connection that was dialled to resume `session`.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) session: Token,
    pub(super) stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    AwaitingInfo,
    /// CONNECT has been sent.
    Claimed,
    /// The peer has admitted the claim, and has received the session's output up to `offset`.
    Admitted {
        offset: u64,
    },
}

/// A connection that has completed its handshake, and whose socket is to move to a session.
pub(crate) struct Leaving {
    pub(super) token: Token,
    pub(super) peer: SocketAddr,
    pub(super) purpose: Purpose,
}

/// The session that a connection is for.
pub(super) enum Purpose {
    /// This server has dialled it, and the peer has admitted it with this `offset`.
    Dialled { session: Token, offset: u64 },
    /// The peer has dialled it. Its claim is checked by the shard that has the session.
    Accepted { claim: Claim, identity: PeerIdentity },
}

pub(super) struct Arriving {
    pub(super) connection: Connection,
    /// How many bytes of the session's output the peer has received, if this server has dialled.
    /// `None` if the peer has dialled.
    pub(super) offset: Option<u64>,
}
