//! JetStream on a standalone server.

mod ack_subjects;
mod api;
mod backup;
mod dates;
mod deletion;
mod durability;
mod encryption;
mod file_systems;
#[cfg(feature = "migrate")]
mod import;
mod metrics;
#[cfg(feature = "migrate")]
mod migrate;
mod operations;
mod options;
mod shards;
mod store_dir;
mod streams;
mod workers;
mod workers_guide;
