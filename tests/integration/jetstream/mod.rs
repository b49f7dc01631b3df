//! JetStream on a standalone server.

mod api;
mod backup;
mod deletion;
mod durability;
mod encryption;
mod import;
mod metrics;
mod migrate;
mod operations;
mod options;
mod shards;
mod streams;
mod workers;
mod workers_guide;
