//! The shard's cache of blocks from the subject database, which evicts the least recently used.
//!
//! Runs never change, so a block stays valid until its run is merged.

use std::sync::Arc;

use foldhash::fast::FixedState;
use hashlink::LinkedHashMap;

use super::block::Block;
use super::database::Snapshot;
use super::run::{Extent, Run};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Address {
    /// The number of the run.
    run: u64,
    offset: u64,
}

#[derive(Debug)]
pub(super) struct Cache {
    /// The next to be evicted is at the front.
    blocks: LinkedHashMap<Address, Arc<Block>, FixedState>,
    bytes: usize,
    bytes_max: usize,
    /// The numbers of the database's runs.
    runs: Vec<u64>,
    /// The most runs that one partition has.
    chain_len_max: usize,
}

/// The memory of a block besides its bytes.
const BLOCK_OVERHEAD: usize = 192;
/// This many blocks for each run that a read may search stay cached even if they exceed the budget.
/// Otherwise a read that needs several large blocks could evict its first while loading its second,
/// and never complete. The runs of other partitions do not count: recovery adds some for each.
const BLOCKS_MIN_PER_RUN: usize = 16;

impl Address {
    pub(super) const fn of(run: &Run, extent: Extent) -> Self {
        Self { run: run.name.number, offset: extent.offset }
    }
}

impl Cache {
    pub(super) fn new(bytes_max: usize, snapshot: &Snapshot) -> Self {
        let blocks = LinkedHashMap::with_hasher(FixedState::default());
        let (runs, chain_len_max) = (run_numbers(snapshot), chain_len_max(snapshot));
        Self { blocks, bytes: 0, bytes_max, runs, chain_len_max }
    }

    pub(super) fn bytes_of(block: &Block) -> usize {
        BLOCK_OVERHEAD + block.bytes().len()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&mut self, address: Address) -> Option<Arc<Block>> {
        self.blocks.to_back(&address).cloned()
    }

    /// Adds a block, unless a checkpoint has replaced its run while it was being read.
    pub(super) fn insert(&mut self, address: Address, block: Arc<Block>) {
        if !self.runs.contains(&address.run) || self.get(address).is_some() {
            return;
        }
        self.bytes += Self::bytes_of(&block);
        self.blocks.insert(address, block);
        self.evict();
    }

    pub(super) const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub(super) fn set_bytes_max(&mut self, bytes: usize) {
        self.bytes_max = bytes;
        self.evict();
    }

    fn evict(&mut self) {
        while self.bytes > self.bytes_max
            && self.blocks.len() > BLOCKS_MIN_PER_RUN * self.chain_len_max
            && let Some((_, evicted)) = self.blocks.pop_front()
        {
            self.bytes -= Self::bytes_of(&evicted);
        }
    }

    /// Removes the blocks of the runs that `snapshot` lacks, and returns them so that a worker
    /// thread can free them.
    pub(super) fn retain(&mut self, snapshot: &Snapshot) -> Vec<Arc<Block>> {
        let old_runs = std::mem::replace(&mut self.runs, run_numbers(snapshot));
        self.chain_len_max = chain_len_max(snapshot);
        let mut obsolete = Vec::new();
        if old_runs.iter().any(|run| !self.runs.contains(run)) {
            self.blocks.retain(|address, block| {
                let is_kept = self.runs.contains(&address.run);
                obsolete.extend((!is_kept).then(|| block.clone()));
                is_kept
            });
        }
        self.bytes -= obsolete.iter().map(|block| Self::bytes_of(block)).sum::<usize>();
        obsolete
    }
}

fn run_numbers(snapshot: &Snapshot) -> Vec<u64> {
    snapshot.runs.iter().map(|run| run.name.number).collect()
}

fn chain_len_max(snapshot: &Snapshot) -> usize {
    snapshot.chains.values().map(|chain| chain.0.len()).max().unwrap_or(0)
}
