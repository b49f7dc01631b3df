//! Decides whether a leaf node joins the JetStream of its hub, or has its own.
//!
//! The handshake, on any shard, records the hub's response. The first shard passes it to the
//! replication node as part of the topology, and the node decides when it is safe to become an
//! observer. Only then do the leaf node connections carry JetStream's subjects.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use replication::{Node, Topology};
use ring::Time;

use crate::jetstream::options::Extension;

/// How long a server waits for its hub before it logs a warning.
const WARNING_AFTER: Duration = Duration::from_secs(5);

/// What leaf node connections need to know of this server's JetStream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// It is configured to extend a hub.
    pub may_extend: bool,
    /// It has decided to, and never votes in the metadata group.
    pub is_observer: bool,
    /// The id of its JetStream cluster, which no client or tenant is told.
    pub cluster: Option<u64>,
}

/// How hubs have responded since this server started.
#[derive(Debug, Default)]
pub(super) struct HubResponses {
    has_accepted: AtomicBool,
    has_refused: AtomicBool,
}

impl HubResponses {
    pub(super) fn record(&self, is_accepted: bool) {
        let flag = if is_accepted { &self.has_accepted } else { &self.has_refused };
        flag.store(true, Ordering::Relaxed);
    }

    /// Whether any hub has accepted; `None` if none has responded.
    fn verdict(&self) -> Option<bool> {
        let has_accepted = self.has_accepted.load(Ordering::Relaxed);
        (has_accepted || self.has_refused.load(Ordering::Relaxed)).then_some(has_accepted)
    }
}

/// Combines the mesh's view and the hub's response into the node's topology.
pub(super) struct Extender {
    mode: Extension,
    mesh: Topology,
    /// The hub's response that the node knows of.
    verdict: Option<bool>,
    /// `None` once the wait for the hub has been logged, or is over.
    warn_at: Option<Time>,
    has_warned_of_streams: bool,
}

impl Extender {
    pub(super) fn new(mode: Extension, node: &mut Node, now: Time) -> Self {
        let (mesh, warn_at) = (Topology::default(), Some(now + WARNING_AFTER));
        let extender = Self { mode, mesh, verdict: None, warn_at, has_warned_of_streams: false };
        if mode != Extension::Off {
            node.set_topology(now, extender.topology());
        }
        extender
    }

    pub(super) fn membership(&self, node: &Node) -> Membership {
        let may_extend = self.mode != Extension::Off;
        Membership { may_extend, is_observer: node.is_observer(), cluster: node.cluster_id() }
    }

    pub(super) fn set_mesh(&mut self, mesh: Topology, node: &mut Node, now: Time) {
        self.mesh = mesh;
        node.set_topology(now, self.topology());
    }

    /// Runs on the first shard, at least once per heartbeat.
    pub(super) fn poll(&mut self, hubs: &HubResponses, node: &mut Node, now: Time) {
        if self.mode == Extension::Off {
            return;
        }
        let verdict = hubs.verdict();
        if std::mem::replace(&mut self.verdict, verdict) != verdict {
            node.set_topology(now, self.topology());
        }
        if self.warn_at.take_if(|at| *at <= now).is_some() && node.cluster_id().is_none() {
            tracing::warn!(
                "JetStream is waiting to extend its hub. That needs the system account's leaf node \
                 connection and all routes, and will_extend on a server without peers. For a \
                 JetStream of its own, set extension_hint: no_extend"
            );
        }
        if verdict == Some(true)
            && node.has_history()
            && !node.is_observer()
            && !std::mem::replace(&mut self.has_warned_of_streams, true)
        {
            tracing::warn!(
                "JetStream does not extend the hub: this server has had streams of its own, and \
                 clusters cannot merge. Set extension_hint: no_extend, or back up the streams and \
                 restart with empty stores"
            );
        }
    }

    fn topology(&self) -> Topology {
        let mesh = self.mesh.clone();
        let is_accepted = self.verdict == Some(true);
        let (waits, has_hub) = match self.mode {
            Extension::Off => (false, false),
            // A server without peers may be the wiped seed of a cluster that has its own streams.
            Extension::Automatic => {
                (self.verdict != Some(false), is_accepted && !mesh.peers.is_empty())
            }
            Extension::Required => (true, is_accepted),
        };
        Topology { inhibited: mesh.inhibited || waits, has_hub, ..mesh }
    }
}
