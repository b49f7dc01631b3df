//! Reads records back from the WAL, for log entries that are no longer cached.
//!
//! The WAL packs records into checksummed blocks, and a large record spans several. The shard
//! builds a `ReadPlan`, which lists the blocks that hold the records. The plan does not refer to
//! the WAL's state, so a worker thread can run it.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::block::{Assembler, BlockHeader};
use super::sectors;
use super::writer::Writer;
use crate::error::{Error, Result};
use crate::frame::{Codec, Place};
use crate::io::{File, Pages};

/// A plan takes no further records once its blocks have this many bytes.
const READ_BYTES_MAX: usize = 4 << 20;

/// The blocks that hold some durable records.
#[derive(Default)]
pub(super) struct ReadPlan {
    records: Vec<u64>,
    /// The file, position and length of each block, by block number.
    blocks: BTreeMap<u64, (File, Place, usize)>,
    bytes: usize,
}

impl ReadPlan {
    /// Adds a record, and returns whether the plan has capacity for more.
    pub(super) fn add(&mut self, writer: &Writer, record: u64) -> bool {
        self.records.push(record);
        // A block's `last_record` is the last record that begins in or before it, so `first` is the
        // block in which `record` begins.
        let first = writer.blocks.partition_point(|block| block.last_record < record);
        for block in writer.blocks.range(first..) {
            if let Some(file) = writer.files.file(block.at.file) {
                let place = writer.files.location.place(block.at.file, block.at.offset);
                if self
                    .blocks
                    .insert(block.at.block, (file.file.clone(), place, block.len))
                    .is_none()
                {
                    self.bytes += block.len;
                }
            }
            // `record` ends in this block if a later record begins here, or if the block's last
            // record does not continue in the next block (`is_complete`).
            if block.last_record > record || block.is_complete {
                break;
            }
        }
        self.bytes < READ_BYTES_MAX
    }

    /// The data of the records, by number.
    pub(super) fn run(mut self, codec: &Codec) -> Result<BTreeMap<u64, Bytes>> {
        self.records.sort_unstable();
        let mut found = BTreeMap::new();
        let mut assembler = Assembler::default();
        let mut pages = Pages::default();
        for (file, place, len) in self.blocks.values() {
            pages.grow(*len);
            let (page, start) = sectors::split_offset(place.offset);
            let count = file.read_into(page, &mut pages)?;
            let mut bytes = sectors::decode(&pages[..count], start);
            let frame = codec.open(*place, &mut bytes);
            let frame = frame.map_err(|error| error.at(file.path(), place.offset))?;
            let is_wanted = |number| self.records.binary_search(&number).is_ok();
            postcard::take_from_bytes::<BlockHeader>(&bytes[frame.payload])
                .and_then(|(_, parts)| {
                    assembler.feed(parts, is_wanted, |record| {
                        drop(found.insert(record.header.number, record.data))
                    })
                })
                .map_err(|_| Error::corruption(file.path(), place.offset, "malformed block"))?;
        }
        Ok(found)
    }
}
