//! Decides whether a leaf node joins the JetStream of its hub, or has its own.
//!
//! A leaf node that *extends* its hub becomes an observer in the hub's JetStream cluster, instead
//! of forming its own cluster.
//!
//! The leaf node handshake, on any shard, records whether the hub accepts the extension. The first
//! shard passes the answer to `Node`, this server's replication layer ("the node" below, which is
//! not a leaf node). The node decides when it is safe to become an observer. Only then do the leaf
//! node connections carry JetStream's subjects.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::account::Accounts;
use ringmesh_replication::{Node, Topology};
use ringmesh_ring::Time;

/// How long a server waits for its hub before it logs a warning.
const WARNING_AFTER: Duration = Duration::from_secs(5);

/// Withholds JetStream from the accounts that the hub has not confirmed.
///
/// The catalog, which lists the cluster's streams, knows accounts by name. Suppose that the local
/// account A is connected to the hub's account B. Without this check, the clients of A would reach
/// the streams of the hub's own account A.
#[derive(Default)]
pub(super) struct Access {
    configured: Arc<Accounts>,
    /// The local accounts that the hub has not confirmed to be its own accounts of the same name.
    unconfirmed: Vec<String>,
    /// Whether the server was an observer at the last call of `accounts`. A server with its own
    /// JetStream withholds nothing.
    is_observer: bool,
}

impl Access {
    pub(super) fn configure(&mut self, accounts: &Arc<Accounts>, unconfirmed: &[String]) {
        (self.configured, self.unconfirmed) = (Arc::clone(accounts), unconfirmed.to_vec());
    }

    /// Whether the last result of `accounts` is out of date.
    pub(super) fn is_stale(&self, node: &Node) -> bool {
        !self.unconfirmed.is_empty() && self.is_observer != node.is_observer()
    }

    /// The configured accounts, with JetStream disabled for those that must not use it.
    pub(super) fn accounts(&mut self, node: &Node) -> Arc<Accounts> {
        self.is_observer = node.is_observer();
        let mut accounts = Arc::clone(&self.configured);
        for name in &self.unconfirmed {
            if self.is_observer
                && let Some(id) = accounts.find(name.as_bytes())
            {
                Arc::make_mut(&mut accounts).set_unconfirmed(id);
            }
        }
        accounts
    }
}

/// Tells the replication node its topology: the peers that this server has routes to (the *mesh*),
/// and whether a hub has accepted this server.
pub(super) struct Extender {
    extends_hub: bool,
    mesh: Topology,
    /// Whether a hub has accepted this server, as last reported to the node.
    has_hub: bool,
    /// When to warn if this server is still waiting to join its hub. `None` once that time has
    /// passed, until the set of peers changes.
    warn_at: Option<Time>,
    has_warned_of_streams: bool,
}

impl Extender {
    pub(super) fn new(extends_hub: bool, node: &mut Node, now: Time) -> Self {
        let (mesh, warn_at) = (Topology::default(), Some(now + WARNING_AFTER));
        let extender =
            Self { extends_hub, mesh, has_hub: false, warn_at, has_warned_of_streams: false };
        if extends_hub {
            node.set_topology(now, extender.topology());
        }
        extender
    }

    pub(super) fn set_mesh(&mut self, mesh: Topology, node: &mut Node, now: Time) {
        if mesh.peers != self.mesh.peers || mesh.absent != self.mesh.absent {
            self.warn_at = Some(now + WARNING_AFTER);
        }
        self.mesh = mesh;
        node.set_topology(now, self.topology());
    }

    /// Tells the node whether a hub has accepted this server, and warns if the server cannot join.
    /// Runs on the first shard, at least once per heartbeat.
    pub(super) fn poll(&mut self, has_hub: bool, node: &mut Node, now: Time) {
        if std::mem::replace(&mut self.has_hub, has_hub) != has_hub {
            node.set_topology(now, self.topology());
        }
        let has_joined = node.is_observer() && node.cluster_id().is_some();
        // A node has *history* if its cluster has ever had a stream. It never leaves that cluster.
        let is_waiting = self.extends_hub && !has_joined && !node.has_history();
        if self.warn_at.take_if(|at| *at <= now).is_some() && is_waiting {
            tracing::warn!(
                "JetStream is waiting to extend its hub. That needs the system account's leaf node \
                 connection, all routes, and will_extend on every server of this cluster. For a \
                 JetStream of its own, remove extension_hint"
            );
        }
        if has_hub
            && node.has_history()
            && !node.is_observer()
            && !std::mem::replace(&mut self.has_warned_of_streams, true)
        {
            tracing::warn!(
                "JetStream does not extend the hub: this server has had streams of its own, and \
                 clusters cannot merge. Remove extension_hint, or back up the streams and restart \
                 with empty stores"
            );
        }
    }

    /// A server that is configured to extend its hub is `inhibited`: it may join a JetStream
    /// cluster, but never founds one.
    fn topology(&self) -> Topology {
        let mesh = self.mesh.clone();
        Topology { inhibited: mesh.inhibited || self.extends_hub, has_hub: self.has_hub, ..mesh }
    }
}
