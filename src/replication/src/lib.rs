//! Replication and cluster metadata: Raft groups, and the catalog that places them on servers.
//!
//! This crate knows nothing of NATS. It replicates the partitions of `storage`, one Raft group for
//! each, and `jetstream` is its *host*: the caller that passes in time and frames, carries frames
//! to other servers, and reacts to [`Event`]s. A standalone server is a cluster of one. All this
//! is described in `docs/internals/raft.md` and `docs/internals/replication.md`.
//!
//! # Main types
//!
//! - Each shard has one [`Node`], which owns the shard's store and its Raft
//!   [`Groups`](group::Groups). The documentation of [`Node`] lists the steps of a turn.
//! - The [`Catalog`] is the state of the *metadata group*, of which shard 0 of every server has a
//!   replica. It holds a [`Server`] for each member of the cluster, and an [`Assignment`] for each
//!   group, which says where the group's replicas belong.
//! - The leader of the metadata group runs the *controller*, which places groups and replaces lost
//!   replicas. Every node starts and stops its replicas to match the committed assignments.
//!
//! For example, to create a stream with three replicas, the controller picks three servers and
//! commits an assignment. Each of those servers sees the assignment in its copy of the catalog and
//! starts a replica, and the replicas elect a leader.
//!
//! # Terms
//!
//! - A *group* is the Raft group of one stream, or the metadata group. It is durable or volatile,
//!   like its partitions.
//! - A *replica* is one copy of a group's partition. Its id is unique within the group, and is
//!   never reused, even on the same server.
//! - A group that has lost its quorum can be *forced* to continue with one replica, the *survivor*,
//!   as its only voter. A *rescue* forces the metadata group, and may forget the catalog's latest
//!   changes.
//! - A group's *epoch* increases whenever the group is forced or restarts empty. Replicas of
//!   different epochs ignore each other.
//! - An *observer* is a leaf node that extends its hub's cluster. It follows the catalog and takes
//!   replicas, but never votes in the metadata group.
//! - The *format level* says which disk and wire formats the cluster may write.
//! - A replica is *divergent* if its log has other entries than the leader's at the same index and
//!   term. Raft alone rules that out, but it can happen after a disk is restored from a backup.
//!
//! # Modules
//!
//! | module | responsibility |
//! |---|---|
//! | `node` | the host's interface; keeps a shard's replicas in line with the catalog |
//! | [`group`] | Raft on top of partitions: elections, the log, snapshots, repair and links |
//! | `catalog` | the records of the metadata group, their indexes and id allocation |
//! | `controller` | the metadata leader's work: the registry, reconfiguration and recovery |
//! | `epoch` | the ways into a new epoch |
//! | [`offline`] | lists, restores and discards the abandoned replicas of a stopped server |
//! | `placement` | the choice of servers for a group |
//! | `bootstrap` | which cluster a server founds, joins or leaves |
//! | `memory_only` | how the catalog of a cluster without file storage recovers by itself |
//! | `peers` | the liveness of servers, from their heartbeats; the words for a server's state |
//! | `protocol` | the messages between nodes, other than Raft's |
//!
//! # Invariants
//!
//! - The host mutates a partition only between [`Event::Serving`] and [`Event::Stopped`].
//! - A replica id never runs with less state than it had synced. A replica that may have forgotten
//!   a vote or a synced entry is replaced under a new id. A replica that may have forgotten an
//!   unsynced entry counts in an election only if every voter takes part, except those that an
//!   operator has given up.
//! - A replica never applies an entry on top of another history. A divergent replica is replaced,
//!   and its data is kept.
//! - The controller keeps all work in progress in the catalog, so any leader can resume it.
//! - A stream's partition is deleted only after its removal from the catalog has committed. A
//!   partition that the catalog does not know is kept.
//! - No step discards a committed write to a file stream unless an operator has asked for it. A
//!   replica that may have the only copy of such a write is [abandoned](Abandoned): kept, and able
//!   to return.
//! - Two clusters that both have data never merge.
//! - The crate is sans-io, and its random choices are seeded, so simulations are reproducible.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod bootstrap;
mod catalog;
mod controller;
mod epoch;
pub mod group;
mod memory_only;
mod node;
pub mod offline;
mod peers;
mod placement;
mod protocol;
#[cfg(test)]
mod sim;

pub use catalog::{
    Abandoned, Assignment, Catalog, DataLoss, Load, Loss, Origin, Profile, Replica, Server,
    ServerState, Spec, Stage, Standing,
};
pub use group::{
    Address, GroupId, Limits, Member, MemberStatus, NodeId, ReplicaId, Role, Status, SyncReason,
    Voters, is_only_copy,
};
pub use node::{
    Barrier, Create, Destination, Error, Event, FRAME_HEADER_BYTES, Frame, Levels, Node, OpenError,
    Options, ServerStatus, StopReason, Topology, Unhealthy, Usage, Wait, WaitCause,
};
pub use placement::PlacementError;
