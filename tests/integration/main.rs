//! Black-box tests of server processes. nats-server is the reference for their behaviour.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod auth;
mod clients;
mod cluster;
mod compatibility;
mod documentation;
mod gateway;
mod guides;
mod imports;
mod jetstream;
mod leafnode;
mod limits;
mod message_tracing;
mod mqtt;
mod process;
mod protocol;
mod queue_groups;
mod service_latency;
mod shards;
mod tls;
mod websocket;
