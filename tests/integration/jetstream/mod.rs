//! JetStream on a standalone server.

mod api;
mod backup;
mod encryption;
mod operations;
mod options;
mod shards;
