//! The methods of `Node` that only read: this shard's replicas, the catalog and the cluster's
//! servers.
//!
//! A group is *hosted* if its assignment puts one of its replicas on this shard. Only shard 0 has
//! the catalog, so on other shards it looks empty.

use std::rc::Rc;

use ringmesh_ring::Time;
use ringmesh_storage::{ChangeId, Partition};

#[cfg(doc)]
use super::Event;
use super::metadata::Metadata;
use super::seat::METADATA;
use super::{Node, ServerStatus, Unhealthy};
use crate::catalog::{Assignment, Catalog, Server, Table, shard_of};
use crate::group::{Address, GroupId, NodeId, Status};

impl Node {
    /// The committed assignments that have a replica on this shard.
    pub fn hosted_groups(&self) -> impl Iterator<Item = &Rc<Assignment>> {
        self.replicas.assignments()
    }

    /// Like [`hosted_groups`](Self::hosted_groups), in ascending order from `first`.
    pub fn hosted_groups_from(&self, first: GroupId) -> impl Iterator<Item = &Rc<Assignment>> {
        self.replicas.assignments_from(first)
    }

    /// The committed assignment of a group that has a replica on this shard.
    pub fn hosted(&self, group: GroupId) -> Option<&Rc<Assignment>> {
        self.replicas.get(group)
    }

    /// The storage of a hosted replica, leader or not. Mutate it only while the group serves.
    pub fn partition(&self, group: GroupId) -> Option<&Partition> {
        self.replicas.partition(group)
    }

    /// The Raft state of a hosted replica.
    pub fn status(&self, group: GroupId) -> Option<Status> {
        self.shard.groups.status(group)
    }

    /// The name of a registered server. Available on every shard.
    pub fn server_name(&self, node: NodeId) -> Option<&str> {
        self.shard.server_name(node)
    }

    /// The level of disk and wire formats that this server may write; 0 until its cluster has
    /// formed. Available on every shard.
    ///
    /// A new cluster has the highest level that all its founders support. Only
    /// [`finalize_upgrade`](Self::finalize_upgrade) raises it, so until then every server can go
    /// back to its previous version. A server must *read* all formats that it supports, because
    /// another server may learn of a new level first.
    pub fn format_level(&self) -> u32 {
        self.shard.view.format_level
    }

    /// Whether the caller should hold back writes to the group until [`Event::Committed`].
    pub fn is_congested(&self, group: GroupId) -> bool {
        self.shard.groups.is_congested(group)
    }

    /// Whether the leader's disk is full, or a disk that its quorum needs. The caller should then
    /// refuse everything but removals.
    pub fn is_full(&self, group: GroupId) -> bool {
        self.shard.groups.is_full(group)
    }

    /// Whether a serving group's only disk has no room even for removals. The caller must then
    /// refuse every request for a change. Whatever it changes all the same is never committed, and
    /// is discarded at [`Event::Stopped`], which comes when there is room.
    pub fn awaits_room(&self, group: GroupId) -> bool {
        self.shard.groups.awaits_room(group)
    }

    /// The health of this shard's store and, on shard 0, of the server's membership.
    pub fn health(&self) -> Result<(), Unhealthy> {
        if !self.shard.is_disk_healthy() {
            return Err(Unhealthy::Storage);
        }
        self.metadata.as_ref().map_or(Ok(()), |metadata| metadata.health(&self.shard))?;
        // After a start, the shard is unhealthy until it has had its assignments from an up-to-date
        // catalog.
        self.replicas.synced_at().map(drop).ok_or(Unhealthy::MetadataBehind)
    }

    /// The number of replicas in this shard's store that have messages, and that the catalog does
    /// not know. See [`Unhealthy::UnknownReplica`].
    pub fn unknown_partitions(&self) -> usize {
        self.replicas.unknown_partitions()
    }

    /// How many replicas of this shard have diverged since the process started.
    ///
    /// A replica diverges if a log entry differs from its leader's at the same index and term. The
    /// metadata replica counts too.
    pub fn divergences(&self) -> u64 {
        self.shard.divergences
    }

    /// The local replica of the catalog.
    pub fn catalog(&self) -> &Catalog {
        self.table().map_or(&self.empty, Table::catalog)
    }

    /// The shard of `node` that hosts its replica of a group.
    pub fn shard_of(&self, group: GroupId, node: NodeId) -> Option<u32> {
        let replica = self.catalog().get(group)?.replica_on(node)?;
        let shards = if self.id() == Some(node) {
            self.shard.options.shards
        } else {
            self.catalog().server(node)?.shards
        };
        Some(shard_of(replica.member.partition, shards))
    }

    /// Whether a member of the cluster is online, or a removed server that may lead groups until
    /// they have moved. Always false on shards other than 0.
    pub fn is_online(&self, node: NodeId) -> bool {
        self.catalog().server(node).is_some_and(|server| !server.is_gone)
            && self.metadata.as_ref().is_some_and(|metadata| metadata.peers.is_online(node))
    }

    /// Whether a server is online, and has been heard from within half the failure timeout.
    ///
    /// By default, the groups of a frozen server replace it as their leader after 700 ms, but it
    /// counts as online for 2 s. It stops being responsive after 350 ms, before any of those
    /// elections. A working server is heard from every 100 ms.
    pub fn is_responsive(&self, node: NodeId, now: Time) -> bool {
        let peer = self.metadata.as_ref().and_then(|metadata| metadata.peers.get(node));
        let link = self.shard.groups.last_contact(Address { node, shard: 0 });
        let limit = self.shard.options.limits.failure_timeout / 2;
        self.is_online(node)
            && peer
                .zip(link)
                .is_none_or(|(peer, link)| now.since(link.max(peer.last_contact)) <= limit)
    }

    /// The members of the cluster.
    pub fn servers(&self) -> Vec<ServerStatus<'_>> {
        self.statuses(self.catalog().servers())
    }

    /// The removed servers that went offline before their replicas had moved. Removing such a
    /// server again gives those replicas up.
    pub fn awaited_servers(&self) -> Vec<ServerStatus<'_>> {
        self.statuses(self.catalog().leaving_servers().filter(|server| !self.is_online(server.id)))
    }

    fn statuses<'a>(&'a self, servers: impl Iterator<Item = &'a Server>) -> Vec<ServerStatus<'a>> {
        let Some(Metadata { peers, usage, .. }) = &self.metadata else { return Vec::new() };
        let status = self.metadata_status();
        let (commit, voters) =
            status.map(|status| (status.commit, status.voters)).unwrap_or_default();
        let servers = servers.map(|server| {
            let peer = peers.get(server.id);
            let heartbeat = peers.heartbeat(server.id);
            let is_own = self.id() == Some(server.id);
            // A peer reports in its heartbeats how much of the catalog it has applied. This server
            // is not among its own peers, and is shown without lag.
            let applied = peer
                .map_or(if is_own { commit } else { 0 }, |peer| peer.heartbeat.progress.applied);
            let last_contact =
                peer.map(|peer| peer.last_contact).or_else(|| is_own.then_some(self.shard.now));
            ServerStatus {
                server,
                online: heartbeat.is_some(),
                connected: peers.topology().peers.contains(&server.profile.name),
                writable: peers.is_writable(server.id),
                silence: last_contact.map(|time| self.shard.now.since(time)),
                voter: voters.halves().any(|half| half.contains(&server.metadata.replica)),
                current: heartbeat.is_some_and(|heartbeat| heartbeat.is_current),
                lag: commit.saturating_sub(applied),
                report: if is_own { &usage.report } else { peer.map_or(&[], |peer| &peer.report) },
            }
        });
        servers.collect()
    }

    /// The metadata leader, if one is known.
    pub fn metadata_leader(&self) -> Option<NodeId> {
        self.shard.view.leader
    }

    /// Whether this node is between [`Event::MetadataServing`] and [`Event::MetadataStopped`].
    pub fn is_metadata_leader(&self) -> bool {
        self.metadata.as_ref().is_some_and(Metadata::is_leader)
    }

    /// The Raft state of the local metadata replica.
    pub fn metadata_status(&self) -> Option<Status> {
        self.shard.groups.status(METADATA)
    }

    /// The id of the latest change to the catalog. Once it has committed, so have all earlier
    /// changes.
    pub fn catalog_change_id(&self) -> ChangeId {
        self.table().map(Table::change_id).unwrap_or_default()
    }

    /// Whether a change to the catalog has committed. This server must have made the change since
    /// it last became the metadata leader.
    pub fn is_committed(&self, change_id: ChangeId) -> bool {
        self.table().is_some_and(|table| change_id <= table.committed_change_id())
    }
}
