//! The leaf node connections of all shards.
//!
//! Three decisions concern connections that may be on different shards: whether a leaf node has
//! reconnected while its old connection still exists, whether an account has reached its limit of
//! leaf nodes, and which connection survives if two servers dial each other. So the shards share
//! this table under a lock. It is used when connections open and close, never for a message.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use ringmesh_base::ids::{AccountId, ConnId};
use ringmesh_base::subject::FilterBuf;
use ringmesh_proto::leaf_handshake::LeafConnect;

/// The registered leaf node connections, by local account.
#[derive(Debug, Default)]
pub struct Registry {
    accounts: BTreeMap<AccountId, Connections>,
}

#[derive(Debug, Default)]
pub(super) struct Connections {
    inbound: BTreeMap<LeafId, Inbound>,
    outbound: Vec<(ConnId, HubId)>,
    /// The subject that detects loops, generated on first use.
    pub(super) loop_subject: Option<FilterBuf>,
}

/// What identifies an inbound leaf node across reconnects.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LeafId {
    name: String,
    cluster: String,
    remote_account: String,
    /// Set for a peer without a name. Such a peer cannot be recognised, so each of its connections
    /// counts as a different leaf node.
    unnamed: Option<ConnId>,
}

#[derive(Debug)]
struct Inbound {
    conn: ConnId,
    has_subscribed: bool,
}

/// A hub's cluster name, or else its server id, and the account there.
pub type HubId = (String, String);

/// The account is at its limit of leaf nodes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LimitExceeded;

/// Locks the registry. No update can panic halfway, so a poisoned registry is still consistent.
pub(super) fn lock(registry: &Mutex<Registry>) -> MutexGuard<'_, Registry> {
    registry.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Registry {
    /// How many connections of this server count towards an account's limit of leaf nodes.
    pub fn count(registry: &Mutex<Self>, account: AccountId) -> usize {
        let mut registry = lock(registry);
        let connections = registry.of(account);
        connections.inbound.len() + connections.outbound.len()
    }

    /// The connections of an account.
    pub(super) fn of(&mut self, account: AccountId) -> &mut Connections {
        self.accounts.entry(account).or_default()
    }
}

impl Connections {
    /// Registers an inbound connection. Returns the previous connection of the same leaf node,
    /// which the caller must close.
    pub(super) fn add_inbound(
        &mut self,
        conn: ConnId,
        connect: &LeafConnect,
        max: Option<u32>,
    ) -> Result<Option<ConnId>, LimitExceeded> {
        let id = LeafId::of(conn, connect);
        let others =
            self.inbound.len() + self.outbound.len() - usize::from(self.inbound.contains_key(&id));
        if max.is_some_and(|max| others >= max as usize) {
            return Err(LimitExceeded);
        }
        let earlier = self.inbound.insert(id, Inbound { conn, has_subscribed: false });
        Ok(earlier.map(|inbound| inbound.conn))
    }

    /// Registers an outbound connection.
    pub(super) fn add_outbound(&mut self, conn: ConnId, hub: HubId) {
        self.outbound.push((conn, hub));
    }

    /// Whether an outbound connection to this hub is registered.
    pub(super) fn has_outbound(&self, hub: &HubId) -> bool {
        self.outbound.iter().any(|(_, other)| other == hub)
    }

    /// Removes a connection, unless a newer connection of the same leaf node has replaced it.
    pub(super) fn remove(&mut self, conn: ConnId, connect: &LeafConnect) {
        self.outbound.retain(|(other, _)| *other != conn);
        let id = LeafId::of(conn, connect);
        if self.inbound.get(&id).is_some_and(|inbound| inbound.conn == conn) {
            self.inbound.remove(&id);
        }
    }

    /// Records the first subscription of an inbound leaf node.
    pub(super) fn note_subscribed(&mut self, conn: ConnId, connect: &LeafConnect) {
        if let Some(inbound) = self.inbound.get_mut(&LeafId::of(conn, connect)) {
            inbound.has_subscribed = true;
        }
    }

    /// Whether the cluster `hub`, which we are dialling, has already connected to us as a leaf
    /// node, and that connection should be kept instead of ours. `own` is the name of this cluster.
    /// A server without a cluster name goes by its id, which it also sends as its name.
    ///
    /// The inbound connection wins if it has sent subscriptions. If both clusters have dialled at
    /// the same moment, neither connection has sent any yet, and the cluster names break the tie:
    /// between `east` and `west`, the connection that `east` dialled survives.
    pub(super) fn is_dialled_by(&self, hub: &str, own: &str) -> bool {
        let wins = |(id, inbound): (&LeafId, &Inbound)| {
            let name = if id.cluster.is_empty() { &id.name } else { &id.cluster };
            name == hub && (inbound.has_subscribed || own >= hub)
        };
        !hub.is_empty() && self.inbound.iter().any(wins)
    }
}

impl LeafId {
    fn of(conn: ConnId, connect: &LeafConnect) -> Self {
        Self {
            name: connect.name.clone(),
            cluster: connect.cluster.clone(),
            remote_account: connect.remote_account.clone(),
            unnamed: connect.name.is_empty().then_some(conn),
        }
    }
}
