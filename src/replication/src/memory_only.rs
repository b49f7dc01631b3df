//! Recovers the catalog of a cluster in which no server has file storage.
//!
//! In a *self-rescue*, one server makes itself the only voter of the metadata group in a higher
//! epoch. The other servers see that epoch in its heartbeats, discard their own catalogs, and join
//! it.
//!
//! When most servers come back with empty stores, the catalog normally waits for an operator. Their
//! volumes may only be unmounted, and hold the latest catalog and the only copies of file streams.
//!
//! A cluster with `max_file_store: 0` usually has no volumes, so every restart empties a store, and
//! there is nothing to wait for. Its catalog therefore follows the rule of memory streams: once all
//! members are online and too few of them remember their votes, it continues from the most advanced
//! replica. If no replica is left, it restarts empty.
//!
//! A member that is offline may only be cut off, and have a later catalog or a quorum on its side.
//! Nothing happens until it is back, so a network partition never leads to two catalogs.

use ringmesh_ring::Time;

use crate::bootstrap;
use crate::catalog::{Catalog, Phase, Server};
use crate::group::{ReplicaId, Voters};
use crate::peers::Peers;
use crate::protocol::Heartbeat;

/// The decision that the metadata group continues from this server, in a new epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SelfRescue {
    /// Whether it continues from this server's replica, rather than empty.
    pub(crate) has_catalog: bool,
    /// The latest epoch of any server. It can be later than this server's own: the others may have
    /// followed an earlier self-rescue, whose server restarted before they had its catalog.
    pub(crate) latest_epoch: u64,
}

/// Whether no server can store a message in a file, and no stream can have one from earlier.
///
/// Clients can create a file stream even without file storage. Such a stream has always been empty,
/// unless some member once had file storage.
pub(crate) fn applies(peers: &Peers, catalog: &Catalog) -> bool {
    let running = peers.online().chain([peers.own()]).map(|heartbeat| &heartbeat.profile);
    let mut profiles = running.chain(catalog.servers().map(|server| &server.profile));
    let has_file_stream = || catalog.assignments().any(|assignment| assignment.spec.durable);
    profiles.all(|profile| profile.store_bytes_max == 0)
        && !(catalog.header().has_had_file_storage && has_file_stream())
}

/// A member that is offline, if there is any. A server that has restarted with an empty store has a
/// new node id, so it is recognized by its name.
pub(crate) fn offline_member<'a>(peers: &Peers, catalog: &'a Catalog) -> Option<&'a Server> {
    let is_online = |member: &Server| {
        peers.electable().chain([peers.own()]).any(|Heartbeat { node, profile, .. }| {
            let is_successor =
                profile.name == member.profile.name && profile.cluster == member.profile.cluster;
            *node == member.id || is_successor
        })
    };
    catalog.electable().find(|member| !is_online(member))
}

/// The self-rescue that this server, which knows no leader, has to carry out. `None` if none is
/// needed or safe yet, or if another server ranks higher.
///
/// `voters` is the Raft configuration of this server's metadata replica.
pub(crate) fn self_rescue(
    peers: &Peers,
    catalog: &Catalog,
    voters: &Voters,
    now: Time,
) -> Option<SelfRescue> {
    let own = peers.own();
    // Wait until no server reports that it knows a leader (`is_current`). While a server has a
    // leader, its log may still be growing, and its last heartbeat would not show how long the log
    // is. A server sends a heartbeat as soon as it loses its leader.
    let is_leaderless = servers(peers).all(|server| !server.is_current);
    let is_lost = if own.has_catalog {
        // The quorum is lost for good if a majority no longer remembers its votes, for example
        // after two of three voters have restarted empty.
        voters.halves().any(|half| 2 * intact(peers, half) <= half.len())
    } else {
        // Without a catalog, this server has no list of members to wait for. It waits instead until
        // it hears from every server that it knows of. A gateway does not reveal the servers behind
        // it, so every peer must also report that it misses nobody.
        //
        // Only a cluster that has had a stream (`Phase::Used`) needs a self-rescue. The servers of
        // any other cluster simply leave it and found a new cluster.
        own.phase == Some(Phase::Used)
            && bootstrap::has_met_all_peers(peers, now)
            && peers.electable().all(|peer| !peer.misses_peers)
    };
    let is_due = is_lost
        // An observer never votes, so it cannot become the only voter.
        && !own.is_observer
        && is_leaderless
        && servers(peers).all(|server| rank(server) <= rank(own))
        && offline_member(peers, catalog).is_none()
        && applies(peers, catalog);
    let epochs = servers(peers).filter_map(|server| Some(server.membership?.epoch));
    is_due.then(|| SelfRescue {
        has_catalog: own.has_catalog,
        latest_epoch: epochs.fold(0, u64::max),
    })
}

/// The online servers that belong to our cluster and may vote, including this server.
///
/// Restarted servers that have missed the survivors may have founded another cluster, and lost its
/// quorum in turn. That other cluster needs a self-rescue of its own, because only a leader can
/// dissolve it.
fn servers(peers: &Peers) -> impl Iterator<Item = &Heartbeat> {
    let cluster = |server: &Heartbeat| server.membership.map(|membership| membership.cluster);
    let own = cluster(peers.own());
    peers.electable().chain([peers.own()]).filter(move |server| cluster(server) == own)
}

/// How many of the `voters` are online with the store in which they have voted. A server that has
/// restarted empty is no longer that replica.
fn intact(peers: &Peers, voters: &[ReplicaId]) -> usize {
    let replicas = servers(peers).filter_map(|server| Some(server.membership?.metadata.replica));
    replicas.filter(|replica| voters.contains(replica)).count()
}

/// Orders the servers by how advanced their catalog is. No two are equal, so only one takes over.
fn rank(server: &Heartbeat) -> impl Ord + use<> {
    let epoch = server.membership.map(|membership| membership.epoch);
    (server.has_catalog.then_some((epoch, server.progress.last)), server.phase, server.node)
}
