//! The bytes of a simulated file.
//!
//! A file has two versions: what reads see (the page cache), and what is on the disk. A write
//! changes the first and marks its sectors as dirty. A sync copies dirty sectors to the second. A
//! power failure copies a random subset of them, and then discards the page cache.
//!
//! Invariant: the durable bytes change only by a sync, a power failure or injected damage.

use std::collections::BTreeMap;
use std::ops::Range;

use super::HALF;
use crate::sim::rng::Rng;

/// The unit of atomic writes.
pub(super) const SECTOR: usize = 512;

#[derive(Default)]
pub(super) struct Content {
    /// The bytes that reads see.
    cached: Vec<u8>,
    /// The bytes that survive a power failure.
    durable: Vec<u8>,
    /// Dirty sectors, each with the number of the mutation that first dirtied it.
    dirty: BTreeMap<usize, u64>,
    /// The smallest size since the last sync, if the file was shortened.
    shrunk_to: Option<usize>,
}

impl Content {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.cached
    }

    pub(super) fn write(&mut self, at: usize, bytes: &[u8], mutation: u64) {
        let end = at + bytes.len();
        put(&mut self.cached, at, bytes);
        for sector in sectors(at..end) {
            self.dirty.entry(sector).or_insert(mutation);
        }
    }

    pub(super) fn resize(&mut self, size: usize) {
        if size < self.cached.len() {
            self.shrunk_to = Some(self.shrunk_to.map_or(size, |before| before.min(size)));
            self.dirty.split_off(&size.div_ceil(SECTOR));
        }
        self.cached.resize(size, 0);
    }

    /// Persists the size, and the sectors that mutations up to `mutation` dirtied. The caller
    /// passes the mutation at which the fsync began, because an fsync need not cover later writes.
    pub(super) fn sync(&mut self, mutation: u64) {
        if let Some(size) = self.shrunk_to.take() {
            self.durable.truncate(size);
        }
        self.durable.resize(self.cached.len(), 0);
        for (sector, since) in std::mem::take(&mut self.dirty) {
            if since <= mutation {
                self.persist(sector);
            } else {
                self.dirty.insert(sector, since);
            }
        }
    }

    /// Persists the range of a synchronous write.
    pub(super) fn sync_range(&mut self, range: Range<usize>) {
        if let Some(size) = self.shrunk_to.take() {
            self.durable.truncate(size);
        }
        for sector in sectors(range) {
            self.dirty.remove(&sector);
            self.persist(sector);
        }
    }

    /// A failed fsync: some sectors reach the disk, and all count as clean.
    pub(super) fn fail_sync(&mut self, rng: &mut Rng) {
        for sector in std::mem::take(&mut self.dirty).into_keys() {
            if rng.happens(HALF) {
                self.persist(sector);
            }
        }
    }

    /// Keeps a random part of the changes since the last sync, and discards the rest.
    pub(super) fn lose_power(&mut self, rng: &mut Rng) {
        if let Some(size) = self.shrunk_to.take()
            && rng.happens(HALF)
        {
            self.durable.truncate(size);
        }
        // The chance that a sector survives, in 10,000. With one fixed chance, a long write would
        // practically never survive whole or vanish whole.
        let rate = [0, HALF, 9_500, 10_000][rng.below(4)];
        for sector in std::mem::take(&mut self.dirty).into_keys() {
            if rng.happens(rate) {
                self.persist(sector);
            }
        }
        // The new size can reach the disk without the data. The file then ends in zeros.
        if self.durable.len() < self.cached.len() && rng.happens(HALF) {
            self.durable.resize(self.cached.len(), 0);
        }
        self.cached.clone_from(&self.durable);
    }

    /// Injects damage: flips one bit of the byte at `at`, in both versions.
    pub(super) fn flip(&mut self, at: usize) {
        self.cached[at] ^= 0x40;
        if let Some(byte) = self.durable.get_mut(at) {
            *byte ^= 0x40;
        }
    }

    fn persist(&mut self, sector: usize) {
        let at = sector * SECTOR;
        let end = self.cached.len().min(at + SECTOR);
        put(&mut self.durable, at, &self.cached[at..end]);
    }
}

const fn sectors(bytes: Range<usize>) -> Range<usize> {
    if bytes.start == bytes.end { 0..0 } else { bytes.start / SECTOR..bytes.end.div_ceil(SECTOR) }
}

fn put(into: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    let end = at + bytes.len();
    if into.len() < end {
        into.resize(end, 0);
    }
    into[at..end].copy_from_slice(bytes);
}
