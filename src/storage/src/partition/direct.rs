//! Direct writes, which keep a large unreplicated entry from being written to disk twice.
//!
//! Normally a message is written to the WAL as part of a log entry, and later to a segment file. If
//! the partition has no other replica, nobody else needs the entry. So when one turn of the event
//! loop appends much data, the messages go to the segment file at once, and the log entry only has
//! a *reference* to their place:
//!
//! ```text
//! entry = DIRECT | reference (byte string) | effects, whose appends have only a sequence and time
//! ```
//!
//! The log holds such an entry back until the segment is synced, or a crash could leave a reference
//! to data that was never written. Only recovery applies the entry: it reads the messages from the
//! referenced place, and appends them again.

use bytes::Bytes;

use super::InvalidEntry;
use super::changes::Draft;
use super::codec::{Reader, encode_bytes};
use super::durable::Durable;
use super::effect::{Effect, Previous, VERSION};
use crate::error::Error;
use crate::segments::{Reference, Referenced, Verified, Verifier};
use crate::types::{Lost, Message, PartitionId};

/// The first byte of an entry that refers to segments.
pub(super) const DIRECT: u8 = 0x80 | VERSION;

/// An entry whose reference has been resolved.
#[derive(Debug)]
pub(super) struct Expanded {
    pub(super) index: u64,
    pub(super) data: Bytes,
    /// The messages that could not be read because they are corrupt. `data` skips their sequences.
    pub(super) lost: Vec<Lost>,
}

impl Durable {
    /// Replaces the messages of entry `index` with a reference, if that saves enough bytes to be
    /// worth syncing the segment as well as the WAL. With `None`, the entry is logged as it is.
    pub(super) fn write_directly(&self, index: u64, entry: &Draft) -> Option<Bytes> {
        let bytes_min = self.segments.direct_write_bytes_min(self.log.wal_pending_bytes())?;
        if entry.len() < bytes_min {
            return None;
        }
        let (first, effects) = strip(entry)?;
        let saved = entry.len().checked_sub(effects.len()).filter(|saved| *saved >= bytes_min)?;
        let (reference, mark) = self.segments.reference(first)?;
        // Keep the entry out of the WAL until the segment is synced up to `mark`.
        self.log.gate(index, mark, saved as u64);
        self.last_reference.set(index);
        let mut direct = vec![DIRECT];
        encode_bytes(&mut direct, &reference.encode());
        direct.extend_from_slice(&effects);
        Some(direct.into())
    }

    /// Reads the messages of a direct entry, blocking. Returns `None` if the store has failed.
    pub(super) fn expand(
        &self,
        index: u64,
        entry: &[u8],
    ) -> Result<Option<Expanded>, InvalidEntry> {
        let (reference, input) = parse(entry).ok_or(InvalidEntry("invalid reference"))?;
        let referenced = self.segments.read_reference(&reference);
        referenced.map(|referenced| expand(index, input, &referenced)).transpose()
    }

    /// Whether the log may have an entry with a reference after `applied`.
    pub(super) fn has_references_after(&self, applied: u64) -> bool {
        // `last_reference` is only an upper bound, and the log may end before it.
        applied < self.last_reference.get().min(self.log.last_index())
    }
}

/// Reads the batches that a log entry refers to, if it is a direct one. Returns the entry with its
/// messages in place of the reference, and a report of the corrupt messages. The entry is `None` if
/// it is not direct or is malformed.
pub(crate) fn resolve_entry(
    verifier: &Verifier,
    id: PartitionId,
    entry: &[u8],
) -> Result<(Option<Bytes>, Verified), Error> {
    let Some((reference, input)) = parse(entry) else { return Ok(Default::default()) };
    let referenced = verifier.read_reference(id, &reference)?;
    let (data, lost) =
        expand(0, input, &referenced).ok().map(|expanded| (expanded.data, expanded.lost)).unzip();
    Ok((data, Verified { errors: referenced.errors, lost: lost.unwrap_or_default() }))
}

/// Where the messages of a log entry are, if it is a direct one.
pub(crate) fn reference_of(entry: &[u8]) -> Option<Reference> {
    parse(entry).map(|(reference, _)| reference)
}

/// The reference of a direct entry, and its effects.
fn parse(entry: &[u8]) -> Option<(Reference, Reader<'_>)> {
    let mut input = Reader(entry.strip_prefix(&[DIRECT])?);
    Some((Reference::parse(input.bytes(entry.len()).ok()?)?, input))
}

/// The first sequence that an entry appends, and its effects without subjects and bodies.
fn strip(entry: &Draft) -> Option<(u64, Vec<u8>)> {
    let mut out = Vec::new();
    let mut first = None;
    let mut encoded = Previous::default();
    for effect in entry.effects() {
        let mut effect = effect.ok()?;
        if let Effect::Append(message) = &mut effect {
            first.get_or_insert(message.seq);
            *message = Message { subject: &[], body: &[], header_len: 0, expires: 0, ..*message };
        }
        effect.encode(&mut encoded, &mut out);
    }
    Some((first?, out))
}

/// Rebuilds an ordinary entry from the stripped effects in `input` and the messages in `from`. The
/// append of a message that could not be read becomes a skip of its sequence.
fn expand(index: u64, mut input: Reader<'_>, from: &Referenced) -> Result<Expanded, InvalidEntry> {
    let mut messages = from.messages().peekable();
    let mut out = vec![VERSION];
    let mut parsed = Previous::default();
    let mut encoded = Previous::default();
    let mut lost: Vec<Lost> = Vec::new();
    while !input.0.is_empty() {
        let mut effect = Effect::parse(&mut input, &mut parsed)?;
        if let Effect::Append(Message { seq, time, .. }) = effect {
            while messages.next_if(|message| message.seq < seq).is_some() {}
            let found = messages.next_if(|message| (message.seq, message.time) == (seq, time));
            effect = found.map_or(Effect::Skip(seq), Effect::Append);
            match lost.last_mut().filter(|range| range.last + 1 == seq) {
                _ if found.is_some() => {}
                Some(range) => range.last = seq,
                None => lost.push(Lost { first: seq, last: seq, bytes: 0 }),
            }
        }
        effect.encode(&mut encoded, &mut out);
    }
    Ok(Expanded { index, data: out.into(), lost })
}
