//! Makes the last blocks that recovery has found durable, before the WAL builds on them.
//!
//! After a process crash, those blocks may be only in the page cache. An fsync alone would not do:
//! after a failed fsync, Linux marks pages as clean although they never reached the disk. So the
//! blocks are written again first.
//!
//! A copy-on-write file system needs space even for that. The store then opens all the same, and
//! its WAL writes no block until a later attempt has succeeded.

use std::sync::Arc;

use ringmesh_ring::Time;

use super::files::RETRY_INTERVAL;
use crate::error::Result;
use crate::io::{File, Io, Pages, Queue, Task};

/// For each file, the offsets and lengths of the pages to write again.
pub(super) struct Unconfirmed(pub(super) Vec<(File, Vec<(u64, usize)>)>);

/// A rewrite that waits for space.
pub(super) struct Rewrite {
    blocks: Arc<Unconfirmed>,
    attempt: Option<Task<()>>,
    pub(super) retry_at: Time,
}

impl Unconfirmed {
    /// Writes the blocks again, blocking. Returns what is left to do if the disk is full.
    pub(super) fn rewrite(self, io: &Io) -> Result<Option<Rewrite>> {
        match self.write() {
            Err(error) if error.is_disk_full() => {
                io.report(error);
                let retry_at = io.now() + RETRY_INTERVAL;
                Ok(Some(Rewrite { blocks: Arc::new(self), attempt: None, retry_at }))
            }
            result => result.map(|()| None),
        }
    }

    fn write(&self) -> Result<()> {
        for (file, blocks) in &self.0 {
            for (at, len) in blocks {
                let mut pages = Pages::zeroed(*len);
                file.read_into(*at, &mut pages)?;
                file.write(*at, &pages)?;
            }
            file.sync()?;
        }
        Ok(())
    }
}

impl Rewrite {
    /// Tries again when that is due. Returns whether the blocks are durable.
    pub(super) fn poll(&mut self, io: &Io) -> bool {
        match self.attempt.as_ref().map(Task::take) {
            Some(Some(Ok(()))) => return true,
            Some(Some(Err(error))) => {
                io.report(error);
                self.attempt = None;
                self.retry_at = io.now() + RETRY_INTERVAL;
            }
            None if self.retry_at <= io.now() => {
                let blocks = Arc::clone(&self.blocks);
                self.attempt = Some(io.spawn(Queue::Allocation, move |_| blocks.write()));
            }
            Some(None) | None => {}
        }
        false
    }
}
