//! Lists, restores and discards the abandoned replicas of a stopped server, for `ringmesh store`.
//!
//! The server no longer serves an abandoned replica, but keeps it on disk, because it may be the
//! only copy of acknowledged messages.
//!
//! The `replication` crate does the work, but knows nothing of streams. This module tells it how to
//! rebuild a stream's entry in the catalog from the partition in which the replica is stored.

pub use ringmesh_replication::Standing;
pub use ringmesh_replication::offline::{Error, Item, discard};
use ringmesh_replication::{Create, offline};
use ringmesh_storage::{Directory, Partition};

use crate::node::spec_of;
use crate::stream::table::Definition;

/// The replicas that are kept, but not served; see [`offline::list`].
///
/// # Errors
/// If the store or its catalog cannot be read.
pub fn list(directory: &Directory) -> Result<Vec<Item>, Error> {
    offline::list(directory, describe)
}

/// Makes a stream continue from an abandoned replica; see [`offline::restore`].
///
/// # Errors
/// If the store has no such replica in a usable state, or cannot be written.
pub fn restore(directory: &Directory, id: u64) -> Result<(), Error> {
    offline::restore(directory, id, describe)
}

/// The catalog entry of the stream that a partition holds.
fn describe(partition: &Partition) -> Option<Create> {
    let definition = Definition::load(partition).ok()??;
    Some(Create {
        namespace: definition.account.to_string(),
        name: definition.config.name.clone(),
        definition: serde_json::to_vec(&definition).ok()?,
        spec: spec_of(&definition.config, true),
        preferred_cluster: None,
    })
}
