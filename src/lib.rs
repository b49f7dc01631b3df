//! Ringmesh: a message broker on io_uring that speaks the NATS protocols.
//!
//! Modules are listed from the lowest layer to the highest, and import only downwards
//! (`tests/tidy` enforces this). ARCHITECTURE.md gives the overview.

#![forbid(unsafe_code)]

pub mod base;

pub mod proto;
pub mod transport;

pub mod auth;

pub mod routing;

pub mod jetstream;

pub mod conn;

pub mod shard;

pub mod config;

pub mod server;
