//! Options, events, errors and status reports of a node.
//!
//! A node sends nothing itself: the host carries frames between nodes, and reacts to the node's
//! events. For example, when this shard is elected to lead a stream, the host gets `Event::Serving`
//! and starts to store publishes.

use std::time::Duration;

use bytes::Bytes;
use ringmesh_storage::{ChangeId, Gather};
use serde::{Deserialize, Serialize};

use super::Wait;
use crate::catalog::{Profile, Server, Spec};
use crate::group::{Address, GroupId, Limits, NodeId};
use crate::placement::PlacementError;

/// The settings of one shard's node. Only `shard`, `seed` and `secret` differ between shards.
#[derive(Clone, Debug)]
pub struct Options {
    /// This shard. Shard 0 has the catalog.
    pub shard: u32,
    /// The number of shards.
    pub shards: u32,
    /// Random for every start of the process. 0 and the two highest values are reserved.
    pub boot_id: u64,
    /// Seeds the node id and the election timeouts.
    pub seed: u64,
    /// Makes the id of a new cluster unguessable, since a leaf node proves its membership with it.
    /// It must be unrelated to `seed`.
    pub secret: u64,
    /// False for a standalone server, which has no peers and no timers.
    pub clustered: bool,
    /// Whether the server may be an observer: a member that takes replicas, but never founds a
    /// cluster or votes in its metadata group. See [`Topology::has_hub`].
    pub may_observe: bool,
    /// What the server declares about itself.
    pub profile: Profile,
    /// The resource limits and the failure timeout of the shard's groups.
    pub limits: Limits,
}

/// The host's view of the mesh, which decides when an empty server may found a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// The names of the connected servers that run a node of this domain.
    pub peers: Vec<String>,
    /// The configured or discovered servers and remote clusters that are not connected, as the log
    /// names them.
    pub absent: Vec<String>,
    /// The connected remote clusters that are known to run nodes of this domain. We know their
    /// servers only from heartbeats.
    pub clusters: Vec<String>,
    /// Whether the server accepts gateways, through which further peers may appear.
    pub has_gateways: bool,
    /// Never found a cluster, because the streams are stored elsewhere. Joining is allowed.
    pub inhibited: bool,
    /// The server is a leaf node that extends a hub's JetStream domain. Needs
    /// [`Options::may_observe`].
    ///
    /// The server becomes an observer of the hub's cluster, unless a stream has ever been assigned
    /// in its own cluster. The host must exchange no frames with the hub until
    /// [`is_observer`](super::Node::is_observer) is true.
    pub has_hub: bool,
}

/// Where a frame goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// Another shard of this server. These frames must arrive, and in order.
    Local(u32),
    /// A shard of another server. Frames may be lost, but not reordered.
    Remote(Address),
    /// Shard 0 of every other server of the domain. Frames may be lost.
    Broadcast,
}

/// The length of [`Frame::header`].
pub const FRAME_HEADER_BYTES: usize = 18;

/// A message for another node, whose [`handle_frame`](super::Node::handle_frame) takes the header
/// followed by the body.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The frame's destination.
    pub to: Destination,
    /// The format version and the cluster id.
    pub header: [u8; FRAME_HEADER_BYTES],
    /// The payload. For another server, its size depends on how many bytes the host currently
    /// allows for that server, and is about 512 KiB at most.
    ///
    /// It shares the entries that it carries with the log and with other frames.
    pub body: Gather,
}

impl Frame {
    /// The header and the body in one buffer.
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = self.header.to_vec();
        self.body.copy_to(&mut bytes);
        bytes.into()
    }
}

/// What the host must react to. Handle all events before mutating a partition or the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The node id is known. Receive frames for it and this shard from now on.
    Identified(NodeId),
    /// This shard leads the group, and the host may mutate its
    /// [`partition`](super::Node::partition). See also [`hosted`](super::Node::hosted).
    Serving(GroupId),
    /// Accept no new requests, so that the pending requests can commit. `Stopped` follows.
    Draining(GroupId),
    /// Stop mutating the partition, and drop the responses that wait for a commit. The partition is
    /// unchanged until the next call of `poll` or `end_turn`.
    Stopped(GroupId, StopReason),
    /// A hosted group has a new version of its definition.
    DefinitionChanged(GroupId),
    /// The committed change id of a serving partition has advanced. An unreplicated in-memory
    /// partition commits every mutation at once, without this event.
    Committed(GroupId),
    /// [`Node::is_full`](super::Node::is_full) has changed for a serving group.
    SpaceChanged(GroupId),
    /// Reads of a hosted partition that had to wait for the disk may be retried.
    Ready(GroupId),
    /// A quorum has confirmed that this shard still leads the group. Reads that wait for a
    /// `Barrier` up to this number are therefore not stale, and may be answered.
    ReadConfirmed(GroupId, u64),
    /// [Follower reads](super::Node::follower_read) up to this number are confirmed.
    FollowerReadConfirmed(GroupId, u64),
    /// A replica has been removed or replaced. Stop reading its partition.
    Removed(GroupId),
    /// A hosted replica has learned of a new leader, or that there is none.
    LeaderChanged(GroupId, Option<NodeId>),
    /// A hosted replica has no leader, and none is about to be elected. Once per outage.
    QuorumLost(GroupId),
    /// Shard 0: this server leads the metadata group and accepts catalog mutations.
    MetadataServing,
    /// Shard 0: this server no longer leads the metadata group. Its change ids and barriers will
    /// never be confirmed, so drop the responses that wait for them.
    MetadataStopped,
    /// Shard 0: the metadata group has a new leader, or none.
    MetadataLeaderChanged(Option<NodeId>),
    /// Shard 0: catalog mutations up to this change id have committed.
    CatalogCommitted(ChangeId),
    /// Shard 0: catalog read barriers up to this number are confirmed.
    CatalogReadConfirmed(u64),
    /// Shard 0: [`Catalog::get`](crate::Catalog::get) has a different result for this group,
    /// through recovery, replication, the leader's own uncommitted mutation or its rollback.
    AssignmentChanged(GroupId),
}

/// The state of a [read barrier](super::Node::read_barrier), with which a leader has a quorum
/// confirm that it still leads before it answers a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Barrier {
    /// The leader is the only voter, and needs no confirmation.
    Passed,
    /// The leader is confirmed when [`Event::ReadConfirmed`] reaches this number.
    Pending(u64),
}

/// Why a group stopped serving on this shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// Another replica leads, or none does.
    LeadershipLost,
    /// The group's deletion has committed.
    Deleted,
}

/// A request to create an assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Create {
    /// The scope of the name.
    pub namespace: String,
    /// The name, which must be unique in the namespace.
    pub name: String,
    /// The host's description of the group. This crate stores it without interpreting it.
    pub definition: Vec<u8>,
    /// Resources and constraints.
    pub spec: Spec,
    /// The cluster to try first if `spec` names none. It is the client's cluster.
    pub preferred_cluster: Option<String>,
}

/// Why an operation was refused. A refused operation has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// This node does not lead the metadata group, or the group in question.
    #[error("not the leader")]
    NotLeader,
    /// The name is taken.
    #[error("the name is already in use")]
    Exists,
    /// There is no such assignment.
    #[error("not found")]
    NotFound,
    /// The server is not a member of the cluster, or of the group in question.
    #[error("the server is not a member")]
    NotMember,
    /// No servers satisfy the specification.
    #[error(transparent)]
    Placement(#[from] PlacementError),
    /// A requested reconfiguration is still in progress.
    #[error("a reconfiguration is in progress")]
    Reconfiguring,
    /// There is no reconfiguration to cancel.
    #[error("no reconfiguration is in progress")]
    NotReconfiguring,
    /// No other voter is reachable, or the preferred voter is not.
    #[error("no suitable replica can take over")]
    NoSuccessor,
    /// The operation would leave the metadata group without a quorum.
    #[error("the remaining servers would have no quorum")]
    NoQuorum,
    /// A rescue was requested although there is a leader.
    #[error("the group has a leader")]
    HasLeader,
    /// A rescue would discard catalog changes that the named server has.
    #[error("server '{0}' has later metadata: send the request to that server")]
    Behind(String),
    /// An upgrade cannot be finalized, because the named member is offline.
    #[error("server '{0}' is offline: start it, or remove it from the cluster")]
    Offline(String),
    /// An upgrade cannot be finalized, because the named member runs an earlier version.
    #[error("server '{0}' runs an earlier version: upgrade it first")]
    NotUpgraded(String),
    /// The store is full or has failed.
    #[error("the store accepts no writes")]
    Storage,
    /// The request makes no sense.
    #[error("{0}")]
    Invalid(&'static str),
}

/// A [format level](super::Node::format_level), the version of the disk and wire formats, that this
/// release does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("format level {used}, and this version supports only {supported}: run a later version")]
pub struct Levels {
    /// The level of the store or the cluster.
    pub used: u32,
    /// The highest level of this version.
    pub supported: u32,
}

/// Why a node cannot open.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The store was written by a later version.
    #[error("the store has metadata format {0}, which this version cannot read")]
    Format(u32),
    /// The store was created by a later version, or an upgrade to one has been finalized.
    #[error("the store has {0}")]
    Level(Levels),
    /// The store of a standalone server has streams, but no readable catalog.
    #[error("the store has streams, but its catalog is missing or damaged")]
    CatalogLost,
}

/// Why a node or one of its replicas is not healthy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unhealthy {
    /// The server has not joined a cluster, or knows no metadata leader.
    #[error("no contact with a metadata leader")]
    NoMetadataLeader,
    /// A majority of the metadata voters has come back without its replicas.
    #[error(
        "a majority of the servers is back without its metadata: start them with their volumes, or \
         if those are lost, send $JS.API.META.RESCUE to a server that has it"
    )]
    MajorityLost,
    /// Like `MajorityLost`, in a cluster without file storage. It recovers by itself once the named
    /// member is online.
    #[error(
        "a majority of the servers has restarted, and '{0}' may have the latest metadata: start or \
         reconnect it, or if it is gone for good, stop all servers and start them with empty stores"
    )]
    AwaitsServer(String),
    /// The local catalog lags, or does not list this server yet.
    #[error("not current with the metadata leader")]
    MetadataBehind,
    /// An operator removed this server.
    #[error("this server was removed from the cluster")]
    Removed,
    /// Another member has this server's name.
    #[error("another server has this server's name: rename one of them, or remove the other")]
    NameTaken,
    /// All servers are connected, and none has the catalog of the cluster that they belong to.
    #[error(
        "no server has the cluster's metadata: start one with its data, or stop all servers and \
         move their stores away"
    )]
    MetadataLost,
    /// The store belongs to a cluster, but the server runs standalone.
    #[error("the store belongs to a cluster: restore the cluster configuration, or rescue it")]
    Detached,
    /// The named server has data of another cluster, which has more servers.
    #[error("server '{0}' belongs to another cluster, and both have data")]
    Conflict(String),
    /// The named server has the same node id as this server.
    #[error("server '{0}' runs on a copy of the same store: restart the copy with an empty one")]
    Twin(String),
    /// The cluster was created by a later version, or an upgrade to one has been finalized.
    #[error("the cluster has {0}")]
    Level(Levels),
    /// The catalog has records that this version cannot read.
    #[error("the catalog has a newer format")]
    Format,
    /// The shard's store is full, stalled or has failed.
    #[error("the store accepts no writes")]
    Storage,
    /// The replica knows no leader.
    #[error("the group has no leader")]
    NoLeader,
    /// The replica is starting, catching up or being repaired.
    #[error("the replica is catching up")]
    Behind,
    /// The group is in memory, and has no other copy than this replica.
    #[error(
        "has its last copy in the memory of this server: keep this server running until another \
         replica has caught up, or set the stream's replicas to 1"
    )]
    LastCopy,
    /// The group waits for a server, or has only one copy.
    #[error("{0}")]
    Waits(Wait),
    /// The named server has a replica that the group has continued without, and whose history
    /// [conflicts](crate::Assignment::has_conflict) with the history that is served.
    #[error(
        "has two histories, and serves one. The other is in a store of server '{0}'. To keep the \
         one that is served, remove the peer '{0}' from the stream. To serve the other, start that \
         server on that store, or if it runs there, stop it and run `ringmesh store restore`"
    )]
    TwoHistories(String),
    /// The store has a partition with messages that the catalog does not know.
    #[error(
        "keeps a replica that the catalog does not know. Stop this server, and run `ringmesh store \
         list`, then `ringmesh store restore` or `ringmesh store discard`"
    )]
    UnknownReplica,
    /// The replica has lost state and awaits its replacement.
    #[error("the replica has lost its state")]
    Lost,
    /// The replica's history differs from its leader's, and it awaits its replacement.
    #[error("the replica has diverged from its leader")]
    Diverged,
}

/// A member of the cluster, as shard 0 of any server sees it.
#[derive(Clone, Debug)]
pub struct ServerStatus<'a> {
    /// The server's record in the catalog.
    pub server: &'a Server,
    /// Whether the server's heartbeats arrive. True for this server.
    pub online: bool,
    /// Whether the server is among the [connected peers](Topology::peers), even if it is silent.
    pub connected: bool,
    /// Whether the server is online and its disk is neither full, stalled nor failed.
    pub writable: bool,
    /// The time since the server's last heartbeat; `None` if there was none.
    pub silence: Option<Duration>,
    /// Whether the server votes in the metadata group.
    pub voter: bool,
    /// Whether the server is online and reports a current catalog.
    pub current: bool,
    /// The committed metadata entries that the server lacked at its last heartbeat.
    pub lag: u64,
    /// The server's last [`Usage::report`]; empty if there was none.
    pub report: &'a [u8],
}

/// The disk space and memory that a server's streams take, summed over its shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes stored on disk. Placement counts the larger of this and the space that the server's
    /// streams have reserved.
    pub store_bytes: u64,
    /// Bytes stored in memory. Placement counts them as it does `store_bytes`.
    pub memory_bytes: u64,
    /// The host's own report, up to 256 KiB, which this crate does not interpret. Every server
    /// receives it within a second of a change.
    pub report: Bytes,
}
