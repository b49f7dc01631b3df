//! Clusters of real processes: nodes of nats-server, of Ringmesh, and of both.
//!
//! Each test runs on the [`ringmesh_test_support::layout::layouts`]. Validate a new test against
//! the reference first: `CLUSTER_MIXES=nats-server`.

mod accounts;
mod authentication;
mod clients;
mod compression;
mod failover;
mod faulty_peers;
mod forwarding;
mod interest;
mod load;
mod malformed_routes;
mod matrix;
mod membership;
mod messages;
mod monitoring;
mod mqtt;
mod network;
mod placement;
mod queues;
mod reconnect;
mod rollout;
mod sources;
mod streams;
mod system_account;
mod upgrades;
mod volumes;
