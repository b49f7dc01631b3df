//! Decides which cluster a server belongs to, from the heartbeats of its peers.
//!
//! A server with an empty store cannot tell whether its cluster is new, or whether its own disk was
//! wiped while the servers with the data are out of reach. Clusters with data never merge, so a
//! wrong guess must not lead to a second cluster with streams. A cluster therefore goes through
//! *phases*:
//!
//! 1. `Forming`. Any server may *found* a cluster without agreement, because that cluster accepts
//!    no assignments of streams yet.
//! 2. `Unused`. The cluster accepts assignments, once [`may_establish`] has seen that every known
//!    server has joined it.
//! 3. `Used`. It has had an assignment, and its servers are *bound* to it for good.
//!
//! Until it is used, a cluster [yields](should_dissolve) to any cluster that ranks higher: a later
//! phase wins, and then the lower cluster id. For example, empty servers A and B found a cluster
//! while C, which has streams, is down. If their routes name C, they stay in `Forming`. When C
//! returns, their cluster dissolves, and they join C's.
//!
//! An observer follows the cluster of the other servers, which are called *electable*, and they
//! ignore it in all these decisions.

use std::cmp::Reverse;
use std::time::Duration;

use ringmesh_ring::Time;
use serde::{Deserialize, Serialize};

use crate::catalog::{self, Catalog, Phase, Server};
use crate::group::{NodeId, ReplicaId};
use crate::peers::Peers;
use crate::protocol::{ClusterMembership, Decision, Heartbeat};

/// What a server persists about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) node: NodeId,
    pub(crate) membership: Option<ClusterMembership>,
    /// Whether the cluster is known to have had an assignment. The server then never leaves it.
    pub(crate) is_bound: bool,
    /// The most recently dissolved clusters that the server belonged to. Its heartbeats advertise
    /// them to members that missed the commit of the dissolution.
    pub(crate) dissolved: Vec<u64>,
    /// What an operator has decided, while the server was stopped, about replicas that are on its
    /// disk but not in use, for example to restore such a replica. Kept until the catalog shows the
    /// decision.
    pub(crate) decisions: Vec<Decision>,
    /// The highest version of the disk and wire formats that the server has seen committed. The
    /// store may write formats up to this level.
    pub(crate) format_level: u32,
    /// Whether the server has become an observer. An observer's membership, if it has any, is in
    /// the cluster of its hub.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(deserialize_with = "catalog::appended_flag")]
    pub(crate) is_observer: bool,
}

/// What a server has to do about its membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Start a cluster as its only voter.
    Found,
    /// Discard the metadata replica, if there is any, and wait for a snapshot from this cluster.
    Join { cluster: u64, epoch: u64, is_bound: bool },
    /// Discard the metadata replica and the membership.
    Leave { is_dissolved: bool },
}

/// The next step of a clustered server.
pub(crate) fn next_step(peers: &Peers, identity: &Identity) -> Option<Step> {
    let own = peers.own();
    let is_dissolved = |cluster: u64| {
        let mut witnesses = peers.online().chain([own]);
        witnesses.any(|heartbeat| heartbeat.dissolved.contains(&cluster))
    };
    let best = (peers.electable())
        .filter_map(|peer| Some((rank(peer)?, peer.membership?)))
        .filter(|(_, theirs)| !is_dissolved(theirs.cluster))
        .max_by_key(|(rank, theirs)| (*rank, theirs.epoch));
    let join = best.map(|((phase, _), ClusterMembership { cluster, epoch, .. })| Step::Join {
        cluster,
        epoch,
        is_bound: phase == Phase::Used,
    });
    let Some(ClusterMembership { cluster, epoch, .. }) = identity.membership else {
        return join.or_else(|| may_found(peers).then_some(Step::Found));
    };
    if !identity.is_bound && (own.phase == Some(Phase::Dissolved) || is_dissolved(cluster)) {
        return Some(Step::Leave { is_dissolved: true });
    }
    // The best cluster that our peers offer is not ours, or they offer none.
    let is_stranded = best.is_none_or(|(_, theirs)| theirs.cluster != cluster);
    // If the voters of an unused cluster were wiped and have founded another, nobody can commit the
    // old cluster's dissolution. An observer then leaves the old cluster by itself.
    let is_superseded = own.is_observer && best.is_some() && own.phase < Some(Phase::Used);
    // A server without a phase has joined a cluster, but has not received the catalog yet. It loses
    // nothing by leaving, and its best peer cannot send it that catalog.
    if (own.phase.is_none() || is_superseded) && is_stranded {
        return Some(Step::Leave { is_dissolved: false });
    }
    // A rescue has started a later epoch of our cluster. We discard our replica for it only if some
    // server in that epoch has a catalog.
    let is_usable = |peer: &&Heartbeat| peer.progress.applied > 0;
    let epochs = peers.electable().filter(is_usable).filter_map(|peer| peer.membership);
    let latest =
        epochs.filter(|theirs| theirs.cluster == cluster).map(|theirs| theirs.epoch).max()?;
    (latest > epoch).then_some(Step::Join { cluster, epoch: latest, is_bound: identity.is_bound })
}

/// A server whose streams cannot merge with ours, because it belongs to another used cluster. Only
/// a cluster with at least `servers_min` members counts.
pub(crate) fn rival(peers: &Peers, servers_min: usize) -> Option<&Heartbeat> {
    conflict(peers).filter(|rival| rival.servers >= servers_min)
}

/// Whether this server may found a cluster. Only the server with the lowest id does, which makes
/// concurrent founders rare but does not rule them out.
///
/// A server is `inhibited` if its streams are stored elsewhere. It may join a cluster, but never
/// founds one.
fn may_found(peers: &Peers) -> bool {
    let topology = peers.topology();
    let is_online = |name: &String| peers.electable().any(|peer| peer.profile.name == *name);
    !topology.inhibited
        && !peers.own().is_observer
        && !is_alone(peers)
        && topology.peers.iter().all(is_online)
        && peers.electable().all(|peer| peer.node > peers.own().node)
}

/// Whether a server without a cluster may become an observer.
///
/// The server may be a wiped member of a leaf cluster that has streams of its own, and must then
/// rejoin that cluster instead. It therefore waits until it has received a heartbeat from every
/// peer, or until one of them is an observer already.
pub(crate) fn may_observe(peers: &Peers, now: Time) -> bool {
    let own = peers.own();
    let is_precedent =
        |peer: &Heartbeat| peer.is_observer && peer.profile.cluster == own.profile.cluster;
    let is_complete = || !misses_peers(peers) && peers.stable_for(now) >= STABLE_TIME;
    peers.topology().has_hub
        && own.membership.is_none()
        && !own.is_observer
        && peers.electable().all(|peer| peer.membership.is_none())
        && (peers.online().any(is_precedent) || is_complete())
}

/// Whether a forming cluster may start to accept assignments.
///
/// Every connected peer must have joined, which shows that none has other data. A server alone
/// never qualifies, because a wiped seed server knows of nobody else. No known server may be
/// absent, because it may be the only server with data. We cannot see the routes of clusters behind
/// gateways, so each server there reports whether it misses a peer.
pub(crate) fn may_establish(peers: &Peers, catalog: &Catalog, now: Time) -> bool {
    let topology = peers.topology();
    let has_joined =
        |name: &String| catalog.server_named(name).is_some_and(|server| peers.is_online(server.id));
    let mut remote =
        peers.electable().filter(|peer| peer.profile.cluster != peers.own().profile.cluster);
    let stable_time = if topology.has_gateways { GATEWAY_STABLE_TIME } else { STABLE_TIME };
    !topology.inhibited
        && !is_alone(peers)
        && !misses_peers(peers)
        && topology.peers.iter().all(has_joined)
        && remote.all(|peer| has_joined(&peer.profile.name) && !peer.misses_peers)
        && peers.stable_for(now) >= stable_time
}

/// Whether a known server, or every server of a known cluster, is absent or silent.
pub(crate) fn misses_peers(peers: &Peers) -> bool {
    let topology = peers.topology();
    let profiles = || peers.electable().map(|peer| &peer.profile);
    !topology.absent.is_empty()
        || !topology.peers.iter().all(|name| profiles().any(|profile| profile.name == *name))
        || !topology.clusters.iter().all(|name| profiles().any(|profile| profile.cluster == *name))
}

/// Whether this server knows of no other JetStream server. Servers without JetStream do not count,
/// because they know nothing of the cluster's JetStream members.
pub(crate) fn is_alone(peers: &Peers) -> bool {
    peers.topology().peers.is_empty() && peers.electable().next().is_none()
}

/// Whether a cluster that has never had an assignment should dissolve in favour of another.
///
/// A cluster's rank only rises, so two clusters cannot yield to each other, however stale their
/// views are. On a leaf node that extends a hub, such a cluster always dissolves, so that its
/// servers can become observers.
pub(crate) fn should_dissolve(peers: &Peers, phase: Phase) -> bool {
    let Some(ClusterMembership { cluster, .. }) = peers.own().membership else { return false };
    let is_foreign =
        |peer: &&Heartbeat| peer.membership.is_some_and(|theirs| theirs.cluster != cluster);
    let mut ranks = peers.electable().filter(is_foreign).filter_map(rank);
    // `phase` is the catalog's phase, whereas our own heartbeat says `Used` whenever this server is
    // bound. The two differ after the catalog has restarted empty: it is in an early phase again,
    // but its servers are still bound to the cluster, and never leave it.
    phase < Phase::Used
        && peers.own().phase != Some(Phase::Used)
        && (peers.topology().has_hub || ranks.any(|theirs| theirs > (phase, Reverse(cluster))))
}

/// A server of another cluster with data, if this cluster has data, too.
fn conflict(peers: &Peers) -> Option<&Heartbeat> {
    let (Phase::Used, own) = rank(peers.own())? else { return None };
    let conflicts =
        |peer: &&Heartbeat| matches!(rank(peer), Some((Phase::Used, theirs)) if theirs != own);
    peers.electable().filter(conflicts).max_by_key(|peer| peer.servers)
}

/// Whether the cluster has two servers, and the other has lost its metadata replica. A quorum of
/// two is both servers, so this server has every committed entry, and may continue alone.
pub(crate) fn has_lost_partner(peers: &Peers, catalog: &Catalog) -> bool {
    let own = peers.own();
    let mut others = catalog.electable().filter(|server| server.id != own.node);
    let (Some(partner), None) = (others.next(), others.next()) else { return false };
    !own.is_observer && is_back_without_replica(peers, partner)
}

/// Whether `server` is online again without the metadata replica that the catalog records for it.
/// It may also have been wiped, and be back under its old name with a new node id.
fn is_back_without_replica(peers: &Peers, server: &Server) -> bool {
    peers.electable().any(|peer| {
        let is_wiped = peer.profile.name == server.profile.name && !peers.is_online(server.id);
        (peer.node == server.id || is_wiped)
            && history(peer) == history(peers.own())
            && peer.membership.is_some_and(|theirs| theirs.metadata != server.metadata)
    })
}

/// Whether so many of the metadata `voters` are back without their replicas that the rest can never
/// elect a leader.
pub(crate) fn has_lost_majority(peers: &Peers, catalog: &Catalog, voters: &[ReplicaId]) -> bool {
    let is_lost = |server: &&Server| {
        voters.contains(&server.metadata.replica) && is_back_without_replica(peers, server)
    };
    // With two voters, the survivor can continue alone without loss; see `has_lost_partner`.
    voters.len() > 2 && 2 * catalog.servers().filter(is_lost).count() >= voters.len()
}

/// Whether this server is bound to a cluster whose catalog no known server has. It must not found
/// another cluster, because a server that it no longer knows of may still have the data.
pub(crate) fn has_lost_catalog(peers: &Peers, now: Time) -> bool {
    let is_empty = |heartbeat: &Heartbeat| {
        heartbeat.progress.applied == 0 && heartbeat.progress.last == (0, 0)
    };
    peers.own().phase == Some(Phase::Used)
        && !peers.own().is_observer
        && peers.electable().chain([peers.own()]).all(is_empty)
        && has_met_all_peers(peers, now)
}

/// Whether all known servers are online, and unknown servers have had the time to connect.
pub(crate) fn has_met_all_peers(peers: &Peers, now: Time) -> bool {
    !is_alone(peers) && !misses_peers(peers) && peers.stable_for(now) >= RECOVERY_STABLE_TIME
}

/// The online server with the latest catalog, if that server has committed changes that we lack. A
/// rescue on this server would discard those changes.
pub(crate) fn better_survivor(peers: &Peers) -> Option<&Heartbeat> {
    let own = peers.own();
    let is_ahead = |peer: &&Heartbeat| {
        history(peer) == history(own)
            && peer.progress.last > own.progress.last
            && peer.progress.applied > own.progress.applied
    };
    peers.electable().filter(is_ahead).max_by_key(|peer| peer.progress.applied)
}

/// The sender's cluster and epoch. Log positions can be compared only if both are equal.
fn history(heartbeat: &Heartbeat) -> Option<(u64, u64)> {
    heartbeat.membership.map(|membership| (membership.cluster, membership.epoch))
}

/// The precedence of the sender's cluster: a later phase wins, and then the lower cluster id.
fn rank(heartbeat: &Heartbeat) -> Option<(Phase, Reverse<u64>)> {
    let phase = heartbeat.phase.filter(|phase| *phase != Phase::Dissolved)?;
    Some((phase, Reverse(heartbeat.membership?.cluster)))
}

/// How long the topology must be unchanged before a cluster forms. Servers that we learn of through
/// gossip need that time to appear.
const STABLE_TIME: Duration = Duration::from_millis(150);
/// Replaces [`STABLE_TIME`] if there are gateways. It spans two heartbeats. The server at the other
/// end of a gateway may run no JetStream although others in its cluster do, and we learn of those
/// only from their heartbeats.
const GATEWAY_STABLE_TIME: Duration = Duration::from_millis(1200);
/// How long the topology must be stable before the catalog counts as lost. Running members that
/// this server does not know redial every second, and must have time to appear.
const RECOVERY_STABLE_TIME: Duration = Duration::from_secs(3);
