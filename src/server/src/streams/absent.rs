//! Replaces the `streams` module in a build without the `jetstream` feature.
//!
//! `StoreDir::open` fails if JetStream is configured, and returns `None` otherwise. `StoreDir` is
//! an empty enum, so its other methods can never be called.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_base::encryption::Encryption;
use ringmesh_base::ids::ShardId;
use ringmesh_base::jetstream::JetStreamOptions;
use ringmesh_config::{Feature, Options, StoreCommand};
use ringmesh_ring::Clocks;
use ringmesh_shard::JetStream;

pub(super) enum StoreDir {}

impl StoreDir {
    pub(super) fn open(
        options: Option<Arc<JetStreamOptions>>,
        _: Option<&Encryption>,
        _sync_interval: Option<Duration>,
        _shards: u16,
    ) -> Result<Option<Self>, String> {
        options.map_or(Ok(None), |_| Err(Feature::JetStream.missing("JetStream")))
    }

    pub(super) fn unlock(&self) {
        match *self {}
    }

    pub(super) fn shards(&self) -> u16 {
        match *self {}
    }

    pub(super) fn check(&self, _shards: u16, _: Clocks) -> Result<(), String> {
        match *self {}
    }

    pub(super) fn open_shard(&self, _: ShardId, _: &str, _: Clocks) -> Result<JetStream, String> {
        match *self {}
    }
}

pub(super) fn rehearse_import(
    _: &Options,
    _: &Path,
    _warn: &mut dyn FnMut(String),
) -> Result<Option<String>, String> {
    Err(Feature::JetStream.missing("JetStream"))
}

/// Runs a `store` subcommand.
///
/// # Errors
/// Always, because this build has no `jetstream` feature.
pub fn run_store_command(_: &StoreCommand, _: Option<Encryption>) -> Result<(), String> {
    Err(Feature::JetStream.missing("`store`"))
}
