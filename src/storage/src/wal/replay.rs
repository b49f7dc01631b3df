//! Recovery: rebuilds the partitions' logs from the manifest and the WAL.
//!
//! The manifest has each partition as of its last checkpoint, and names the place in the WAL from
//! which records are still needed. [`recover`] continues from there, in four steps:
//!
//! 1. The [`Scanner`] follows the chain of blocks and yields their records. A block that the crash
//!    has torn ends the chain silently, because nothing in it was acknowledged. Blocks that were
//!    durable and cannot be read are a [`Gap`], and the chain continues behind it.
//! 2. Each record is applied to the log of its partition.
//! 3. All partitions of a shard share the WAL, so a gap makes all of them suspect, unless the next
//!    block lists the partitions that had records in the gap. Each record also names the previous
//!    record of its partition. If replay saw that record last, the partition had nothing in the
//!    gap, and is no longer suspect.
//! 4. A partition that is still suspect at the end is marked as damaged. It keeps its log up to the
//!    gap, and its owner decides whether to repair it from another replica or to report the loss.
//!
//! For example, block 8 is corrupt, and had record 41 of partition A. Block 9 has record 42 of A,
//! which names 41, and record 43 of B, which names 37. B has seen 37, so it loses nothing. A has
//! not seen 41, so it drops 42 too: 41 may have replaced entries on which 42 builds.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::block::{BLOCK_BYTES_MAX, Kind, Record};
use super::files::{Location, WalFile};
use super::log::{LogState, Slot};
use super::rewrite::Unconfirmed;
use super::scan::{Found, Gap, Scanner};
use super::sectors;
use super::writer::{BlockLocation, Cursor};
use crate::error::{Error, Result};
use crate::io::Fs;
use crate::manifest::{Manifest, SharedImage};
use crate::{Options, PartitionId};

/// No entry encodes a message in fewer bytes.
const MESSAGE_BYTES_MIN: u64 = 4;

/// A partition's log after the replay, with all entries in memory.
pub(crate) struct RecoveredLog {
    pub(crate) id: PartitionId,
    pub(crate) state: LogState,
    pub(crate) image: SharedImage,
    /// The entries after the checkpoint, by index.
    pub(super) slots: BTreeMap<u64, Slot>,
    /// The number of the last record that the replay has applied to this log, or 0.
    seen: u64,
    /// The bytes of the gaps after `seen` that may have held records of this log.
    suspect_bytes: u64,
    /// The highest term and index of the log's entries, usable or not.
    last_seen: (u64, u64),
    /// Whether the log differs from the manifest.
    pub(crate) is_changed: bool,
}

pub(crate) struct Recovered {
    pub(crate) logs: BTreeMap<PartitionId, RecoveredLog>,
    /// Partitions in the manifest that the WAL removed.
    pub(crate) removed: Vec<RecoveredLog>,
    pub(crate) damage: Vec<Error>,
    /// The first damage that is [missing](Gap::is_missing) data, and no corruption.
    pub(crate) missing: Option<Error>,
    /// Some blocks were not written with the current encryption key and algorithm.
    pub(crate) is_outdated: bool,
    pub(crate) end: Cursor,
    pub(super) location: Location,
    pub(super) files: Vec<WalFile>,
    pub(super) blocks: VecDeque<BlockLocation>,
    /// The last block that a later block confirms as durable.
    confirmed: u64,
}

struct Replay {
    logs: BTreeMap<PartitionId, RecoveredLog>,
    removed: Vec<RecoveredLog>,
    damage: Vec<Error>,
    missing: Option<Error>,
    first_record: u64,
}

/// Replays a shard's WAL from the manifest's start position.
pub(crate) fn recover(fs: &Fs, options: &Options, manifest: &Manifest) -> Result<Recovered> {
    let shard = manifest.shard();
    let codec = &manifest.wal_codec();
    let location = Location::new(manifest.directory(), shard.wal_id);
    let files = location.open_from(fs, shard.start.file, options.wal_file_access())?;
    let logs = manifest
        .partitions()
        .map(|(id, state, image)| (id, RecoveredLog::new(id, state.clone(), image.clone())));
    let mut replay = Replay {
        logs: logs.collect(),
        removed: Vec::new(),
        damage: Vec::new(),
        missing: None,
        first_record: shard.start.record,
    };
    let mut emit = |found| match found {
        Found::Record(record) => replay.on_record(record),
        Found::Gap(gap) => replay.on_gap(gap),
    };
    let mut scanner = Scanner::new(&location, &files, codec, shard.start, &mut emit);
    files.iter().try_for_each(|(file, _)| scanner.scan(file))?;
    files.iter().try_for_each(|(file, _)| scanner.check_tail(file))?;
    let Scanner { cursor: end, blocks, confirmed, last_file, is_outdated, .. } = scanner;
    let last_file =
        last_file.max(shard.last_file).max(files.last().map_or(0, |(file, _)| file.number));
    if let Some(gap) = missing_tail(&location, &files, end, last_file, options.wal_file_bytes_max) {
        replay.on_gap(gap);
    }
    replay.finish(&location);
    let Replay { logs, removed, damage, missing, .. } = replay;
    let files = files.into_iter().map(|(file, _)| file).collect();
    Ok(Recovered {
        logs,
        removed,
        damage,
        missing,
        is_outdated,
        end,
        location,
        files,
        blocks,
        confirmed,
    })
}

/// Looks for missing and truncated files in which the chain may have continued.
///
/// To the scanner, a deleted file looks like the end of the WAL. Blocks and the manifest therefore
/// record the last file that existed, and each file's header records its size, which is the second
/// value in `files`. A truncated file is harmless if there is room for two blocks of the maximum
/// size between the chain's end and the cut, because the scanner would have found the next blocks
/// there.
fn missing_tail(
    location: &Location,
    files: &[(WalFile, u64)],
    end: Cursor,
    last_file: u64,
    file_bytes_max: u64,
) -> Option<Gap> {
    let mut gap: Option<Gap> = None;
    for number in end.file..=last_file {
        let offset = if number == end.file { end.offset } else { 0 };
        let (bytes, reason) = match files.iter().find(|(file, _)| file.number == number) {
            None => (file_bytes_max, "the WAL file is missing"),
            Some((file, recorded))
                if file.size == 0
                    || (file.size < *recorded
                        && file.size < offset + 2 * BLOCK_BYTES_MAX as u64) =>
            {
                (
                    if file.size == 0 { file_bytes_max } else { recorded.saturating_sub(offset) },
                    "the WAL file is truncated",
                )
            }
            Some(_) => continue,
        };
        let error = Error::corruption(&location.path(number), offset, reason);
        gap.get_or_insert(Gap { error, bytes: 0, partitions: None, is_missing: true }).bytes +=
            bytes;
    }
    gap
}

impl Recovered {
    /// The pages of the blocks that may not be durable yet.
    pub(super) fn unconfirmed(&self) -> Unconfirmed {
        let first = self.blocks.partition_point(|block| block.at.block <= self.confirmed);
        let pages_in = |WalFile { number, file, .. }: &WalFile| {
            let blocks = self.blocks.range(first..).filter(|block| block.at.file == *number);
            let mut pages = Vec::<(u64, usize)>::new();
            for block in blocks {
                let (page, _) = sectors::split_offset(block.at.offset);
                // Leave out a block that shares the last page of its predecessor.
                if pages.last().is_none_or(|(at, len)| at + *len as u64 <= page) {
                    pages.push((page, block.len));
                }
            }
            (!pages.is_empty()).then(|| (file.clone(), pages))
        };
        Unconfirmed(self.files.iter().filter_map(pages_in).collect())
    }
}

impl Replay {
    /// Applies a record, unless it is for an earlier partition with the same id.
    fn on_record(&mut self, record: Record) {
        let header = record.header;
        let id = record.header.partition;
        if self.logs.get(&id).is_some_and(|log| header.number <= log.state.since) {
            return;
        }
        match header.kind {
            Kind::Create => {
                let state = LogState {
                    since: header.number,
                    last_record: header.number,
                    ..LogState::default()
                };
                let log = RecoveredLog {
                    is_changed: true,
                    ..RecoveredLog::new(id, state, SharedImage::default())
                };
                self.removed.extend(self.logs.insert(id, log));
            }
            Kind::Remove => self.removed.extend(self.logs.remove(&id)),
            Kind::HardState | Kind::Entry { .. } | Kind::Relocated { .. } => {
                if let Some(log) = self.logs.get_mut(&id) {
                    log.on_record(record, self.first_record);
                }
            }
        }
    }

    /// Makes the partitions suspect that may have had records in the gap.
    fn on_gap(&mut self, gap: Gap) {
        for log in self.logs.values_mut() {
            if gap.partitions.as_ref().is_none_or(|partitions| partitions.contains(&log.id)) {
                log.suspect_bytes += gap.bytes.max(1);
            }
        }
        if gap.is_missing && self.missing.is_none() {
            self.missing = Some(gap.error.clone());
        }
        self.damage.push(gap.error);
    }

    /// Cuts each log at its first missing entry, and marks the logs that have lost records as
    /// damaged.
    ///
    /// The lost entries may have had messages that were acknowledged. A partition without another
    /// replica must not give their sequences to new messages, so the log records how many messages
    /// the lost bytes could have held.
    fn finish(&mut self, location: &Location) {
        for log in self.logs.values_mut() {
            let consecutive =
                log.slots.keys().zip(log.state.index + 1..).take_while(|(a, b)| *a == b).count();
            let dropped = log.slots.split_off(&(log.state.index + 1 + consecutive as u64));
            log.suspect_bytes += dropped.values().map(|slot| slot.len() + 1).sum::<u64>();
            if log.suspect_bytes == 0 {
                continue;
            }
            log.state.is_damaged = true;
            log.state.last_seen = log.state.last_seen.max(log.last_seen);
            log.state.sequences_at_risk += log.suspect_bytes.div_ceil(MESSAGE_BYTES_MIN);
            if self.damage.is_empty() {
                let error = Error::corruption(&location.directory, 0, "log entries are missing");
                self.missing = Some(error.clone());
                self.damage.push(error);
            }
        }
    }
}

impl RecoveredLog {
    /// The data of the entries after the checkpoint.
    pub(crate) fn entries(&self) -> impl Iterator<Item = Bytes> {
        self.slots.iter().filter_map(|(index, slot)| slot.relocated(*index)).map(|(_, data)| data)
    }

    /// Replaces the data of the entries for which `replace` returns some.
    pub(crate) fn replace_entries(
        &mut self,
        mut replace: impl FnMut(&[u8]) -> Result<Option<Bytes>>,
    ) -> Result<()> {
        for (index, slot) in &mut self.slots {
            if let Some((_, old)) = slot.relocated(*index)
                && let Some(data) = replace(&old)?
            {
                *slot = slot.with_data(data);
            }
        }
        Ok(())
    }

    fn new(id: PartitionId, state: LogState, image: SharedImage) -> Self {
        Self {
            id,
            state,
            image,
            slots: BTreeMap::new(),
            seen: 0,
            suspect_bytes: 0,
            last_seen: (0, 0),
            is_changed: false,
        }
    }

    /// Applies a record if it continues the chain of this log's records. The replay has begun at
    /// the record `first_record`.
    fn on_record(&mut self, Record { header, data }: Record, first_record: u64) {
        if let Kind::Entry { index, term, .. } | Kind::Relocated { index, term, .. } = header.kind {
            self.last_seen = self.last_seen.max((term, index));
        }
        // The first record that we see continues the chain if the manifest covers its predecessor.
        let is_first = self.seen == 0
            && (header.previous < first_record || header.previous <= self.state.since);
        if is_first || header.previous == self.seen {
            // The chain of this log's records is unbroken, so earlier gaps held none of them.
            self.suspect_bytes = 0;
        } else {
            // The record may depend on a lost record, which could for example have replaced
            // entries.
            self.suspect_bytes += data.len() as u64 + 1;
            return self.distrust_if_stale(header.previous);
        }
        self.seen = header.number;
        self.is_changed = true;
        // The replay may begin before this log's checkpoint. An older record must not replace the
        // manifest's hard state, which has Raft's term, vote and commit index.
        let is_new = header.number > self.state.last_record;
        self.state.last_record = self.state.last_record.max(header.number);
        match header.kind {
            Kind::HardState if is_new => self.state.hard_state = data.to_vec(),
            Kind::Entry { index, term, kind, hash } => {
                // In Raft, an entry replaces the one at its index and all later ones.
                if self.slots.last_key_value().is_some_and(|(last, _)| *last >= index) {
                    self.slots.split_off(&index);
                }
                self.insert(index, Slot::new(term, kind, hash, header.number, data));
            }
            // A copy of an earlier entry, written so that an old WAL file could be released. It
            // leaves the later entries in place.
            Kind::Relocated { index, term, kind, hash } => {
                self.insert(index, Slot::new(term, kind, hash, header.number, data));
            }
            Kind::HardState | Kind::Create | Kind::Remove => {}
        }
    }

    /// Drops the recovered entries if the manifest's hard state is at least as new as the lost
    /// record. That record may have replaced some of the entries, and the hard state's commit index
    /// would then commit the replaced versions.
    fn distrust_if_stale(&mut self, lost_record: u64) {
        if lost_record <= self.state.last_record {
            self.suspect_bytes +=
                std::mem::take(&mut self.slots).values().map(Slot::len).sum::<u64>();
        }
    }

    fn insert(&mut self, index: u64, slot: Slot) {
        if index > self.state.index {
            self.slots.insert(index, slot);
        }
    }
}
