//! `ringmesh store list`, `restore` and `discard`.
//!
//! A server sometimes has a replica that it can no longer use, for example because the stream
//! restarted empty while the server was gone, and has stored other messages since. That replica may
//! hold the only copy of some messages, so the server keeps it as *abandoned* instead of deleting
//! it. With these commands an operator lists the abandoned replicas of a stopped server, and then
//! makes the stream continue from one of them or deletes it.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use ringmesh_base::store_dir::STORE;
use ringmesh_jetstream::abandoned::{self, Item, Standing};
use ringmesh_ring::file::LocalDisk;
use ringmesh_storage::{Directory, Encryption};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

/// The store of a stopped server, locked against servers and other commands.
pub(super) struct StoppedStore {
    directory: Directory,
    _lock: Option<File>,
}

impl StoppedStore {
    /// Opens the store in `home`, the path that the server prints as "Store Directory" at startup.
    /// The store keeps its current number of shards.
    #[expect(clippy::disallowed_methods, reason = "this command is not simulated")]
    pub(super) fn open(home: &Path, encryption: Option<Encryption>) -> Result<Self, String> {
        let path = home.join(STORE);
        let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", home.display());
        // Recovery creates files, which the server could not open if they had another owner.
        let owner = path.metadata().map_err(|error| failed(&error))?.uid();
        if owner != rustix::process::geteuid().as_raw() {
            return Err(failed(&format!("run this command as the store's owner, user {owner}")));
        }
        let lock = super::lock_stopped(home)?;
        // No server is running. Make the lock exclusive to keep other commands out too.
        if lock.as_ref().is_some_and(|file| {
            flock(file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK)
        }) {
            return Err(failed(&"another command is using this store"));
        }
        let shards = Directory::shard_count(Arc::new(LocalDisk), &path);
        let shards = shards.map_err(|error| failed(&error))?;
        let shards = shards.ok_or_else(|| failed(&"the store is empty"))?;
        let options = ringmesh_storage::Options {
            encryption,
            // Recovery would replace an incomplete WAL, which a server could then not refuse.
            refuses_missing_data: true,
            ..ringmesh_storage::Options::new(path, fastrand::u64(..))
        };
        let directory = Directory::open(Arc::new(LocalDisk), options, shards);
        Ok(Self { directory: directory.map_err(|error| failed(&error))?, _lock: lock })
    }

    /// One line for each abandoned replica.
    pub(super) fn list(&self) -> Result<Vec<String>, String> {
        let items = abandoned::list(&self.directory).map_err(|error| error.to_string())?;
        Ok(items.iter().map(describe).collect())
    }

    pub(super) fn restore(&self, id: u64) -> Result<String, String> {
        abandoned::restore(&self.directory, id).map_err(|error| format!("{id:016x}: {error}"))?;
        Ok(format!(
            "Start the server. The stream then continues from {id:016x}, and its present replicas \
             are kept as abandoned"
        ))
    }

    pub(super) fn discard(&self, id: u64) -> Result<String, String> {
        abandoned::discard(&self.directory, id).map_err(|error| format!("{id:016x}: {error}"))?;
        Ok(format!("Start the server to complete the deletion of {id:016x}"))
    }
}

fn describe(item: &Item) -> String {
    let Item { id, namespace, name, record, totals, is_decided } = item;
    let contents = match (totals, record) {
        (Some(totals), _) => {
            format!("{} messages, last sequence {}", totals.messages, totals.last_seq)
        }
        (None, Some((_, server))) => format!("in another store of server '{server}'"),
        (None, None) => "unreadable".into(),
    };
    let reason = match record.as_ref().map(|(standing, _)| standing) {
        Some(Standing::Conflicting) => "conflicts with the history that is served",
        Some(Standing::Awaited) => "the stream has restarted without it",
        Some(Standing::GivenUp) => "given up by an operator, or diverged from the stream",
        Some(Standing::Copied) => "has been copied, and will be deleted",
        Some(Standing::Blank) => "no message was reported for it",
        None => "unknown to the catalog",
    };
    let decided = if *is_decided { "; a decision waits for the next start" } else { "" };
    format!("{id:016x}  '{namespace} > {name}'  {contents}; {reason}{decided}")
}
