//! Black-box tests of server processes. nats-server is the reference for their behaviour.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![cfg_attr(
    not(all(feature = "mqtt", feature = "migrate")),
    allow(dead_code, unused_imports, reason = "some helpers serve only the tests of a feature")
)]

mod auth;
mod certificates;
mod clients;
#[cfg(feature = "mqtt")]
mod closing;
mod cluster;
mod compatibility;
mod documentation;
#[cfg(not(all(feature = "mqtt", feature = "migrate")))]
mod features;
mod gateway;
mod guides;
mod imports;
#[cfg(feature = "jetstream")]
mod jetstream;
mod leafnode;
mod limits;
mod message_tracing;
#[cfg(feature = "mqtt")]
mod mqtt;
mod ocsp;
mod older_peers;
mod process;
mod protocol;
mod queue_groups;
mod remedies;
mod resumption;
mod service_latency;
mod shards;
mod tls;
mod websocket;
