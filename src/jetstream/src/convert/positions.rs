//! Finds out, for the import of a nats-server store, how far a stream has copied each of its
//! sources. That sequence in the source is the source's *position*.
//!
//! Each copied message has a header with its sequence in the source, but a work queue or a limit
//! may have removed the last copy. nats-server 2.15 therefore also writes `sources.db`, when it
//! stops and every two minutes. Progress since then, and all progress of earlier versions, must be
//! read from the records in the stream's blocks. A removed message keeps its record only until its
//! block is compacted.
//!
//! A mirror needs none of this, because its position is its last sequence.

use std::collections::BTreeMap;
use std::path::Path;

use ringmesh_base::varint;

use super::blocks::Blocks;
use super::layout::is_absence;
use super::{Error, Result};
use crate::mirror::config::{Source, SourceProgress, read_header};
use crate::stream::headers::PublishHeaders;

/// The positions of a stream's sources.
#[derive(Default)]
pub(super) struct Positions {
    /// By [`Source::key`]. A source that has copied nothing may be absent.
    pub(super) by_key: BTreeMap<String, SourceProgress>,
    /// How many messages have vanished without a record. Each may have been a copy, so a source's
    /// true position may be later than `by_key` says.
    pub(super) unknown: u64,
}

/// The content of `sources.db`.
#[derive(Default)]
struct Saved {
    /// The stream's last sequence when the file was written.
    last_seq: u64,
    by_key: BTreeMap<String, SourceProgress>,
}

const VERSION: u8 = 1;

impl Positions {
    /// Reads the positions of the stream in `directory`, given its configured first sequence and
    /// its last sequence.
    pub(super) fn read(
        directory: &Path,
        blocks: &Blocks,
        sources: &[Source],
        (first_seq, last_seq): (u64, u64),
    ) -> Result<Self> {
        if sources.is_empty() {
            return Ok(Self::default());
        }
        let path = directory.join("sources.db");
        let saved = match std::fs::read(&path) {
            Err(error) if is_absence(&error) => None,
            other => Saved::parse(&other.map_err(Error::io(&path))?),
        };
        // Ignore a file that is ahead of the blocks. A power failure has lost those messages, and
        // they must be copied again.
        let mut saved = saved.filter(|saved| saved.last_seq <= last_seq).unwrap_or_default();
        let keys: Vec<String> = sources.iter().map(Source::key).collect();
        saved.by_key.retain(|key, _| keys.contains(key));
        // The file lists every source, and the stream has stored nothing since it was written.
        if saved.last_seq == last_seq && saved.by_key.len() == keys.len() {
            return Ok(Self { by_key: saved.by_key, unknown: 0 });
        }
        let mut by_key = saved.by_key.clone();
        // Count the sequences that the file does not cover, and subtract one for each record that
        // we find. If the file ends at 100, the stream at 110, and 7 records above 100 remain, then
        // 3 messages have vanished.
        let known_until = saved.last_seq.max(first_seq.saturating_sub(1));
        let mut unknown = last_seq.saturating_sub(known_until);
        // For each source, the stream sequence of the last record that was copied from it.
        let mut last_records = BTreeMap::new();
        blocks.visit_all(&mut |record| {
            if !record.is_message() {
                return Ok(());
            }
            let is_new = record.seq() > saved.last_seq;
            unknown = unknown.saturating_sub(u64::from(is_new));
            let header = PublishHeaders::of(record.headers()).source;
            for (key, progress) in header.map(|value| matches(value, &keys)).unwrap_or_default() {
                // A record that predates the file counts only for a source that the file omits.
                if is_new || !saved.by_key.contains_key(key) {
                    by_key.insert(key.to_owned(), progress);
                    last_records.insert(key, record.seq());
                }
            }
            Ok(())
        })?;
        // Say the last copies of the only two sources are at sequences 70 and 90. A message that
        // vanished before 70 does not matter, because its source has a later copy.
        if last_records.len() == keys.len()
            && let Some(oldest) = last_records.values().min()
        {
            unknown = unknown.min(last_seq.saturating_sub(*oldest));
        }
        Ok(Self { by_key, unknown })
    }
}

/// The sources that a `Nats-Stream-Source` header refers to, with its position.
fn matches<'a>(header: &[u8], keys: &'a [String]) -> Vec<(&'a str, SourceProgress)> {
    if let Some((key, progress)) = read_header(header) {
        let found = keys.iter().find(|known| **known == key);
        return Vec::from_iter(found.map(|key| (key.as_str(), progress)));
    }
    // Before 2.10 the header had only a stream name and a sequence, so it applies to every source
    // with that name, whatever its filter. The name is the first word of a key.
    let fields = std::str::from_utf8(header).ok().and_then(|text| text.split_once(' '));
    let Some((name, Ok(seq))) = fields.map(|(name, seq)| (name, seq.parse())) else {
        return Vec::new();
    };
    let keys = keys.iter().filter(|key| key.split(' ').next() == Some(name));
    keys.map(|key| (key.as_str(), SourceProgress { seq, ..Default::default() })).collect()
}

impl Saved {
    /// As in nats-server, an invalid file counts as absent.
    fn parse(file: &[u8]) -> Option<Self> {
        let (count, rest) = file.strip_prefix(&[VERSION])?.split_first_chunk()?;
        let (next_seq, mut rest) = rest.split_first_chunk()?;
        let mut by_key = BTreeMap::new();
        for _ in 0..u64::from_le_bytes(*count) {
            let key = read_text(&mut rest)?;
            let seq = varint::parse(&mut rest).ok()?;
            let identity = read_text(&mut rest)?.into();
            by_key.insert(key.to_owned(), SourceProgress { seq, identity, latest: None });
        }
        Some(Self { last_seq: u64::from_le_bytes(*next_seq).checked_sub(1)?, by_key })
    }
}

fn read_text<'a>(input: &mut &'a [u8]) -> Option<&'a str> {
    let len = usize::try_from(varint::parse(input).ok()?).ok()?;
    std::str::from_utf8(input.split_off(..len)?).ok()
}
