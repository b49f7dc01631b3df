//! The message blocks of one replica of a nats-server stream: `msgs/<number>.blk`.
//!
//! nats-server appends each message to a block as a *record*, and leaves the record there when the
//! message is removed. Copying every record would bring removed messages back, so the reader has to
//! find out which are still live. There are two sources for that:
//!
//! - The [index](super::index) lists the live messages, as of the time at which it was written.
//! - Deleting a message appends a *tombstone*, a record with only its sequence. A removal by a
//!   limit or a TTL leaves none.
//!
//! After a clean stop the index is *current*, and decides alone. After a kill it can be minutes
//! old, and what limits have removed since is recorded nowhere. The reader then yields the history
//! instead: messages and tombstones in their original order, to which the writer applies the
//! stream's limits again.
//!
//! The order matters. Take a bucket with a history of 1, in which a key gets the revisions 5 and 6,
//! and 6 is then deleted. The block has both records and a tombstone for 6. Had the reader only
//! left out 6, the key would fall back to 5. In the replay, 6 displaces 5 before it is deleted.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use highway::HighwayHasher;
use ringmesh_base::backup::block::{Record, hasher};
use ringmesh_base::varint;
use ringmesh_transport::s2::{Decoder, Progress};
use roaring::RoaringTreemap;

use super::cipher::{DataKey, Keyring, META_KEY};
use super::index::Index;
use super::layout::list;
use super::{Error, Result};
use crate::backup::archive::StoredMessage;
use crate::stream::headers::PublishHeaders;

/// The blocks of a replica. Only one block is in memory at a time.
pub(super) struct Blocks {
    directory: PathBuf,
    /// The stream's name, from which the keys of the checksums derive.
    name: String,
    /// The number and size of each file, in ascending order.
    files: Vec<(u64, u64)>,
    /// Whether there are indexes of single blocks, which nats-server wrote until 2.9.
    has_block_indexes: bool,
    keyring: Keyring,
    /// The key file of the index.
    meta_key: PathBuf,
    /// Whether damage fails a read, instead of being skipped.
    is_strict: bool,
}

/// What the reader has skipped in a block.
enum Skipped {
    /// The bytes of a record that nats-server was writing when it was killed; usually 0.
    TornTail(usize),
    /// Records that were once complete. The text says what is wrong.
    Damage(String),
}

/// One step of a stream's history.
pub(super) enum Event {
    Message(StoredMessage),
    /// A tombstone for the message with this sequence.
    Removed(u64),
    /// The preceding message replaces the earlier messages of this subject, or with `None` all
    /// earlier messages.
    RolledUp(Option<Vec<u8>>),
    /// A progress report: the total size of the blocks that have been read so far.
    Read(u64),
}

/// What a complete read has found.
#[derive(Debug, Default)]
pub(super) struct Summary {
    pub(super) last_seq: u64,
    /// The latest timestamp of a record.
    pub(super) last_time: u64,
    /// The bytes of a record that nats-server was writing when it was killed.
    pub(super) torn_bytes: usize,
    /// A description of each block with unreadable records, and of a lost end of the stream.
    pub(super) damage: Vec<String>,
    /// Messages that are in no block, although the index has them and is otherwise current.
    pub(super) missing: u64,
    /// Whether several of the missing messages were in one block, which suggests that a file is
    /// lost.
    pub(super) lacks_block: bool,
    /// When the index was written; `None` unless it is current.
    pub(super) indexed: Option<u64>,
}

/// The beginning of a block that is compressed with S2. Its size and an S2 stream follow, and then
/// the checksum of its last record.
const COMPRESSED: &[u8] = b"cmp\x01";
const S2_IDENTIFIER: &[u8] = b"\xff\x06\x00\x00S2sTwO";
/// The largest block to read. It is more than a full block plus a message of the largest
/// `max_payload`.
const BLOCK_BYTES_MAX: usize = 256 << 20;
/// The length of a record with neither a subject nor a body.
const RECORD_BYTES_MIN: usize = 30;
/// Bounds the search for records in a damaged tail, which a payload can make quadratic.
const SEARCH_BYTES_MAX: usize = 256 << 20;

impl Blocks {
    pub(super) fn list(stream: &Path, name: &str, keyring: &Keyring) -> Result<Self> {
        // During a purge, nats-server prepares the replacement for `msgs` in this directory. Once
        // the replacement has a block, the purge counts as done.
        let purged = Self::list_in(stream, "__new_msgs__", name, keyring)?;
        if purged.files.is_empty() {
            Self::list_in(stream, "msgs", name, keyring)
        } else {
            Ok(purged)
        }
    }

    fn list_in(stream: &Path, child: &str, name: &str, keyring: &Keyring) -> Result<Self> {
        let directory = stream.join(child);
        let mut files = Vec::new();
        let mut has_block_indexes = false;
        for (file, path) in list(&directory)? {
            has_block_indexes |= file.ends_with(".idx");
            if let Some(number) = file.strip_suffix(".blk").and_then(|stem| stem.parse().ok()) {
                let metadata = path.metadata().map_err(Error::io(&path))?;
                if !metadata.is_file() || metadata.len() > BLOCK_BYTES_MAX as u64 {
                    return Err(Error::corrupt(&path, "it is too large, or not a regular file"));
                }
                files.push((number, metadata.len()));
            }
        }
        files.sort_unstable();
        Ok(Self {
            directory,
            name: name.into(),
            files,
            has_block_indexes,
            keyring: keyring.clone(),
            meta_key: stream.join(META_KEY),
            is_strict: false,
        })
    }

    /// Makes damage fail every read. A Raft log with a gap would describe a state that never was.
    pub(super) fn strict(self) -> Self {
        Self { is_strict: true, ..self }
    }

    /// Whether the stream records removals in the format of nats-server before 2.10. Early versions
    /// of 2.10 leave the old files behind, but a current `index.db` then supersedes them.
    pub(super) fn is_too_old(&self) -> Result<bool> {
        Ok(self.has_block_indexes && !self.is_current(&self.index()?)?)
    }

    /// Whether there is no block at all. That is unusual: nats-server keeps a block even for an
    /// empty stream.
    pub(super) const fn is_absent(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|(_, bytes)| bytes).sum()
    }

    /// How advanced this replica is, for comparison with the stream's other replicas: its last
    /// sequence, and its message count if the index is current.
    ///
    /// With the same last sequence, the replica with fewer messages has applied more removals, and
    /// ranks higher. A replica whose count is unknown ranks lowest.
    pub(super) fn position(&self) -> Result<(u64, Option<std::cmp::Reverse<u64>>)> {
        let index = self.index()?;
        if self.is_current(&index)? {
            return Ok((index.last_seq, Some(std::cmp::Reverse(index.messages))));
        }
        let mut last_seq = index.last_seq;
        self.visit_tail(&mut |record| {
            last_seq = last_seq.max(record.seq());
            Ok(())
        })?;
        Ok((last_seq, None))
    }

    /// Visits the blocks from the last one backwards, until one has more than tombstones.
    pub(super) fn visit_tail(&self, visit: &mut dyn FnMut(Record<'_>) -> Result<()>) -> Result<()> {
        let mut has_message = false;
        for (number, _) in self.files.iter().rev() {
            self.visit(*number, &mut |record| {
                has_message |= !record.is_tombstone();
                visit(record)
            })?;
            if has_message {
                break;
            }
        }
        Ok(())
    }

    /// Visits all records in order, including the records of removed messages.
    pub(super) fn visit_all(&self, visit: &mut dyn FnMut(Record<'_>) -> Result<()>) -> Result<()> {
        self.files.iter().try_for_each(|(number, _)| self.visit(*number, visit).map(drop))
    }

    /// Yields the live messages if the index is current, and otherwise the history. The stream has
    /// had its present limits since the time `configured`.
    pub(super) fn read(
        &self,
        configured: u64,
        emit: &mut dyn FnMut(Event) -> Result<()>,
    ) -> Result<Summary> {
        let index = self.index()?;
        let is_current = self.is_current(&index)?;
        let removed =
            if is_current { RoaringTreemap::new() } else { self.tombstones_before(configured)? };
        let mut summary = Summary::default();
        let mut found = RoaringTreemap::new();
        let mut bytes = 0;
        for (number, len) in &self.files {
            let skipped = self.visit(*number, &mut |record| {
                let seq = record.seq();
                summary.last_seq = summary.last_seq.max(seq);
                summary.last_time = summary.last_time.max(record.time);
                // The index decides for the sequences up to its last, even if it is old, because a
                // removal is final. A newer message counts as live until the replay removes it.
                let is_live =
                    (seq > index.last_seq || index.contains(seq)) && !removed.contains(seq);
                if record.is_tombstone() && is_live && !is_current {
                    emit(Event::Removed(seq))?;
                } else if record.is_message() && is_live && found.try_push(seq).is_ok() {
                    // `try_push` has rejected any sequence that is not above all earlier ones, so
                    // no message is emitted twice.
                    let message = StoredMessage::from(&record);
                    let rollup = if is_current { None } else { rollup(&message) };
                    [Event::Message(message)].into_iter().chain(rollup).try_for_each(&mut *emit)?;
                }
                Ok(())
            })?;
            match skipped {
                Skipped::TornTail(len) => summary.torn_bytes = len,
                Skipped::Damage(reason) => {
                    summary.damage.push(format!("{number}.blk is corrupt: {reason}"))
                }
            }
            bytes += len;
            emit(Event::Read(bytes))?;
        }
        // The blocks end before a message that the index lists as live, so their end is lost.
        if summary.last_seq < index.last_seq && index.contains(index.last_seq) {
            let reason =
                format!("messages {} to {} are missing", summary.last_seq + 1, index.last_seq);
            summary.damage.push(reason);
        }
        if is_current {
            summary.indexed = Some(index.written);
            summary.missing = index.messages.saturating_sub(found.len());
            summary.lacks_block =
                summary.missing > 1 && index.missing(&found).any(|count| count > 1);
        }
        Ok(Summary { last_seq: summary.last_seq.max(index.last_seq), ..summary })
    }

    /// The index; an empty one if there is none.
    fn index(&self) -> Result<Index> {
        let path = self.directory.join("index.db");
        let key = self.keyring.open(&self.meta_key, &self.name)?;
        let index = Index::read(&path, &self.name, key.as_ref()).map_err(Error::io(&path))?;
        Ok(index.unwrap_or_default())
    }

    /// Whether nothing was appended after the index was written. The index names the last block and
    /// the checksum of its last record.
    fn is_current(&self, index: &Index) -> Result<bool> {
        let Some((number, len)) = self.files.last().copied() else { return Ok(false) };
        let path = self.path(number);
        let mut checksum = [0; 8];
        if let Some(offset) = len.checked_sub(8) {
            let read = File::open(&path).and_then(|file| file.read_exact_at(&mut checksum, offset));
            read.map_err(Error::io(&path))?;
            match self.key(number) {
                Ok(Some(key)) => key.decrypt_block(offset, &mut checksum),
                Ok(None) => {}
                Err(Error::Corrupt(..)) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(index.tail == (number, checksum))
    }

    /// The sequences whose tombstones precede the first message that is newer than `time`.
    ///
    /// The reader leaves these messages out instead of replaying them, because the stream's limits
    /// may have been higher before `time`. Say a bucket had a history of 2, a key got the revisions
    /// 5 and 6, and 6 was deleted. The history was then lowered to 1. In a replay under that limit,
    /// 6 would displace 5, although 5 is still live.
    fn tombstones_before(&self, time: u64) -> Result<RoaringTreemap> {
        let mut removed = RoaringTreemap::new();
        let mut is_past = false;
        for (number, _) in &self.files {
            self.visit(*number, &mut |record| {
                is_past |= record.is_message() && record.time > time;
                if record.is_tombstone() && !is_past {
                    removed.insert(record.seq());
                }
                Ok(())
            })?;
            if is_past {
                break;
            }
        }
        Ok(removed)
    }

    /// Verifies and visits the records of a block.
    ///
    /// Like nats-server, it steps over a damaged record by that record's length, and gives up the
    /// rest of the block if the length is impossible. Searching for the next valid record instead
    /// could find a record that a publisher has forged inside a payload.
    fn visit(
        &self,
        number: u64,
        visit: &mut dyn FnMut(Record<'_>) -> Result<()>,
    ) -> Result<Skipped> {
        let block = match self.load(number) {
            Err(Error::Corrupt(_, reason)) if !self.is_strict => {
                return Ok(Skipped::Damage(reason));
            }
            other => other?,
        };
        let hasher = hasher(&format!("{}-{number}", self.name));
        let is_last = self.files.last().is_some_and(|(last, _)| *last == number);
        let mut rest = &block[..];
        let mut damaged_bytes = 0;
        while !rest.is_empty() {
            if let Some(record) = Record::parse_verified(rest, &hasher) {
                rest = &rest[record.len..];
                visit(record)?;
                continue;
            }
            // Invalid bytes are a torn write only at the end of the last block, with no valid
            // record behind them. Anything else is corruption.
            if is_last && damaged_bytes == 0 && !self.was_complete(rest, &hasher)? {
                break;
            }
            if self.is_strict {
                let offset = block.len() - rest.len();
                let reason = format!("the record at offset {offset} fails its checksum");
                return Err(Error::corrupt(&self.path(number), reason));
            }
            let len =
                Record::stated_len(rest).filter(|len| (RECORD_BYTES_MIN..rest.len()).contains(len));
            let len = len.unwrap_or(rest.len());
            damaged_bytes += len;
            rest = &rest[len..];
        }
        Ok(match damaged_bytes {
            0 => Skipped::TornTail(rest.len()),
            _ => Skipped::Damage(format!("{damaged_bytes} bytes of records are unreadable")),
        })
    }

    /// Reads, decrypts and decompresses a block.
    fn load(&self, number: u64) -> Result<Vec<u8>> {
        let path = self.path(number);
        let mut file = std::fs::read(&path).map_err(Error::io(&path))?;
        // Do not open the key of an empty block. A kill can leave a new block with an incomplete
        // key file.
        if !file.is_empty()
            && let Some(key) = self.key(number)?
        {
            key.decrypt_block(0, &mut file);
        }
        decompress(file).map_err(|reason| Error::corrupt(&path, reason))
    }

    /// Whether the invalid end of the last block was once written completely, and so is corrupt
    /// rather than torn. Either a valid record follows it, or the index was written after it.
    fn was_complete(&self, tail: &[u8], hasher: &HighwayHasher) -> Result<bool> {
        Ok(may_have_record(tail, hasher) || self.is_current(&self.index()?)?)
    }

    fn key(&self, number: u64) -> Result<Option<DataKey>> {
        let path = self.directory.join(format!("{number}.key"));
        self.keyring.open(&path, &format!("{}:{number}", self.name))
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number}.blk"))
    }
}

/// Whether a valid record begins after the first byte, or there are too many candidates to tell.
fn may_have_record(bytes: &[u8], hasher: &HighwayHasher) -> bool {
    let mut hashed = 0;
    (1..bytes.len()).map(|at| &bytes[at..]).any(|rest| {
        hashed += Record::parse(rest).map_or(0, |record| record.len);
        hashed > SEARCH_BYTES_MAX || Record::parse_verified(rest, hasher).is_some()
    })
}

/// The roll-up that a message causes, if any. The replay must apply it, because version 2.10 writes
/// no tombstones for what a roll-up removes from the start of a stream.
fn rollup(message: &StoredMessage) -> Option<Event> {
    let value = PublishHeaders::of(&message.body[..message.header_len as usize]).rollup?;
    match value {
        b"sub" => Some(Event::RolledUp(Some(message.subject.clone()))),
        b"all" => Some(Event::RolledUp(None)),
        _ => None,
    }
}

fn decompress(file: Vec<u8>) -> std::result::Result<Vec<u8>, String> {
    let Some(mut rest) = file.strip_prefix(COMPRESSED) else { return Ok(file) };
    // An uncompressed block can begin with the same bytes by chance, as the length of its first
    // record.
    if varint::parse(&mut rest).is_err() || !rest.starts_with(S2_IDENTIFIER) {
        return Ok(file);
    }
    let (stream, checksum) = rest.split_last_chunk::<8>().ok_or("it is truncated")?;
    let mut block = decompress_stream(stream)?;
    block.extend_from_slice(checksum);
    Ok(block)
}

/// Decodes a complete S2 stream.
pub(super) fn decompress_stream(stream: &[u8]) -> std::result::Result<Vec<u8>, String> {
    let mut decoder = Decoder::new(BLOCK_BYTES_MAX);
    let mut block = Vec::new();
    decoder.keep(stream);
    while decoder.open(&[], &mut block).map_err(|error| error.to_string())? == Progress::Paused {
        if block.len() > BLOCK_BYTES_MAX {
            return Err("it is too large".into());
        }
    }
    if decoder.buffered_bytes() > 0 {
        return Err("it is truncated".into());
    }
    Ok(block)
}
