//! Clusters of real processes: nodes of nats-server, of Ringmesh, and of both.
//!
//! Each test runs on the [`ringmesh_test_support::layout::layouts`]. Validate a new test against
//! the reference first: `CLUSTER_MIXES=nats-server`.

mod accounts;
mod authentication;
mod clients;
mod compression;
mod faulty_peers;
mod interest;
#[cfg(feature = "jetstream")]
mod last_release;
mod load;
mod malformed_routes;
mod matrix;
mod membership;
mod messages;
#[cfg(feature = "jetstream")]
mod metadata;
mod monitoring;
#[cfg(feature = "mqtt")]
mod mqtt;
mod network;
pub(crate) mod queues;
mod reconnect;
#[cfg(feature = "jetstream")]
mod rollout;
#[cfg(feature = "jetstream")]
mod streams;
mod system_account;
#[cfg(feature = "jetstream")]
mod upgrades;
#[cfg(feature = "jetstream")]
mod volumes;
