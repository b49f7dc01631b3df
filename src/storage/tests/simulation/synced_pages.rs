//! Checks that the WAL never writes to a page again once it has begun to sync that page.
//!
//! The simulated disk tears a write only between sectors, so it would forgive such a write. A real
//! disk may garble the whole page, and with it messages that were acknowledged as durable.

use std::collections::BTreeSet;

use ringmesh_ring::file::{Durable, PAGE};
use ringmesh_ring::{File, FileOp};

use crate::coverage::count_if;

/// The pages of one run of a server, by descriptor and offset. A recycled file gets new descriptors.
#[derive(Default)]
pub(crate) struct SyncedPages {
    written: BTreeSet<(File, u64)>,
    synced: BTreeSet<(File, u64)>,
}

impl SyncedPages {
    /// A sync covers the writes that the disk has run when the store submits that sync.
    pub(crate) fn on_submitted(&mut self, op: &FileOp) {
        if let FileOp::Flush { file } = *op {
            self.synced.extend(self.written.range((file, 0)..=(file, u64::MAX)));
            self.written.retain(|(written, _)| *written != file);
        }
    }

    pub(crate) fn on_run(&mut self, op: &FileOp) {
        let FileOp::Write { file, at, bytes, durable } = op else { return };
        for offset in (*at..at + bytes.len() as u64).step_by(PAGE) {
            let page = (*file, offset - offset % PAGE as u64);
            assert!(!self.synced.contains(&page), "a synced page is written again: {page:?}");
            let pages = if *durable == Durable::No { &mut self.written } else { &mut self.synced };
            count_if(!pages.insert(page), "shared page");
        }
    }
}
