//! Replication and cluster metadata. It knows nothing of NATS.
//!
//! Each shard has one [`Node`], which wraps the shard's store and its Raft [groups](group). Shard 0
//! also has a replica of the [`Catalog`], which is the state of the metadata group. The metadata
//! leader places groups on servers, and every node reconciles its replicas with the catalog. A
//! standalone server is a cluster of one.
//!
//! Everything is sans-io and deterministic. The design is in `docs/replication.md`.

#![forbid(unsafe_code)]

mod bootstrap;
mod catalog;
mod controller;
pub mod group;
mod node;
mod peers;
mod placement;
mod protocol;
#[cfg(test)]
mod sim;

pub use catalog::{
    Assignment, Catalog, DataLoss, Load, Loss, Origin, Profile, Replica, Server, ServerState, Spec,
    Stage,
};
pub use group::{Address, GroupId, Limits, Member, MemberStatus, NodeId, ReplicaId, Role, Status};
pub use node::{
    Create, Destination, Error, Event, FRAME_HEADER_BYTES, Frame, Node, OpenError, Options,
    ServerStatus, StopReason, Topology, Unhealthy, Usage,
};
pub use placement::PlacementError;
