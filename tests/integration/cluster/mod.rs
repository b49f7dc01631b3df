//! Clusters of real processes: nodes of nats-server, of Ringmesh, and of both.
//!
//! Each test runs on every layout that [`support::layout`] gives. A new test has to pass with the real server
//! first: `CLUSTER_MIXES=peer`. Bytes on the wire are not looked at, only what clients and
//! operators see.

mod accounts;
mod authentication;
mod clients;
mod compression;
mod faulty_peers;
mod interest;
mod load;
mod malformed_routes;
mod matrix;
mod membership;
mod messages;
mod monitoring;
mod mqtt;
mod network;
mod queues;
mod reconnect;
mod streams;
mod system_account;
