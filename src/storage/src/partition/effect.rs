//! The encoding of a partition's log entries.
//!
//! An entry is a version byte followed by the effects of one turn.
//!
//! An effect is a result, not a command. For a publish to a full stream, the leader logs "append
//! message 101 with this timestamp" and "remove message 1". A follower therefore needs no clock and
//! no knowledge of limits, and cannot come to a different result.

use ringmesh_base::varint;

use super::Settings;
use super::codec::{ParseError, Reader, encode_bytes};
use crate::types::{Footprint, Message, SEQ_MAX};

/// The first byte of entries, snapshot requests and snapshots.
pub(super) const VERSION: u8 = 1;
/// A limit of the format. No protocol line can carry a longer subject.
pub(super) const SUBJECT_BYTES_MAX: usize = u16::MAX as usize;
/// 64 MiB of payload, plus the caller's framing.
pub(super) const BODY_BYTES_MAX: usize = 65 << 20;
/// A limit of the format. Keys are made of names from one API request.
pub(super) const KEY_BYTES_MAX: usize = 1 << 20;
/// A limit of the format. It holds a consumer with tens of millions of pending messages.
pub(super) const VALUE_BYTES_MAX: usize = 1 << 30;

const APPEND: u8 = 1;
const REMOVE: u8 = 2;
const ERASE: u8 = 3;
const CLEAR: u8 = 4;
const SKIP: u8 = 5;
const CONFIGURE: u8 = 6;
const PUT: u8 = 7;
const EXTEND: u8 = 8;
const DELETE: u8 = 9;
const REMOVE_KNOWN: u8 = 10;

/// One change to a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect<'a> {
    Append(Message<'a>),
    /// Removes whatever exists in an inclusive range.
    Remove(u64, u64),
    /// Removes a message if it exists. The effect carries the subject and the footprint (the body's
    /// length and whether it has headers), so that a follower need not read the message from disk.
    RemoveKnown(u64, &'a [u8], Footprint),
    /// Removes a message, and destroys its bytes on disk.
    Erase(u64),
    /// Removes all messages, and keeps the last sequence.
    Clear,
    /// Raises the last sequence without storing a message.
    Skip(u64),
    Configure(Settings),
    /// Sets a key of the table to a value.
    Put(&'a [u8], &'a [u8]),
    /// Appends bytes to the value of a key.
    Extend(&'a [u8], &'a [u8]),
    Delete(&'a [u8]),
}

/// The previous append of the same entry. Sequences and times are encoded relative to it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Previous {
    seq: u64,
    time: u64,
}

impl<'a> Effect<'a> {
    #[inline]
    pub(super) fn encode(&self, previous: &mut Previous, out: &mut Vec<u8>) {
        match *self {
            Self::Append(message) => {
                out.reserve(64 + message.subject.len() + message.body.len());
                encode_append_head(&message, previous, out);
                encode_bytes(out, message.body);
            }
            Self::Remove(first, last) => {
                out.push(REMOVE);
                encode_range(out, first, last);
            }
            Self::RemoveKnown(seq, subject, footprint) => {
                out.push(REMOVE_KNOWN);
                varint::encode(out, seq);
                encode_bytes(out, subject);
                varint::encode(out, footprint.pack().into());
            }
            Self::Erase(seq) => {
                out.push(ERASE);
                varint::encode(out, seq);
            }
            Self::Clear => out.push(CLEAR),
            Self::Skip(seq) => {
                out.push(SKIP);
                varint::encode(out, seq);
            }
            Self::Configure(settings) => {
                out.extend([CONFIGURE, settings.flags()]);
                let hint = settings.retained_bytes_hint;
                // 0 stands for `None`, so a value is stored plus one.
                varint::encode(out, hint.map_or(0, |bytes| bytes.saturating_add(1)));
            }
            Self::Put(key, bytes) | Self::Extend(key, bytes) => {
                out.push(if matches!(self, Self::Put(..)) { PUT } else { EXTEND });
                encode_bytes(out, key);
                encode_bytes(out, bytes);
            }
            Self::Delete(key) => {
                out.push(DELETE);
                encode_bytes(out, key);
            }
        }
    }

    pub(super) fn parse(
        input: &mut Reader<'a>,
        previous: &mut Previous,
    ) -> Result<Self, ParseError> {
        Self::parse_with(input, previous, |input| input.bytes(BODY_BYTES_MAX))
    }

    /// Like [`parse`](Self::parse), with `body` to read the last field of an append.
    pub(super) fn parse_with(
        input: &mut Reader<'a>,
        previous: &mut Previous,
        body: impl FnOnce(&mut Reader<'a>) -> Result<&'a [u8], ParseError>,
    ) -> Result<Self, ParseError> {
        Ok(match input.byte()? {
            APPEND => Self::Append(parse_append(input, previous, body)?),
            REMOVE => {
                let (first, last) = parse_range(input)?;
                Self::Remove(first, last)
            }
            REMOVE_KNOWN => {
                let seq = parse_seq(input)?;
                let subject = input.bytes(SUBJECT_BYTES_MAX)?;
                let footprint = Footprint::unpack(input.varint()?);
                Self::RemoveKnown(
                    seq,
                    subject,
                    footprint.ok_or(ParseError::Invalid("no footprint"))?,
                )
            }
            ERASE => Self::Erase(parse_seq(input)?),
            CLEAR => Self::Clear,
            SKIP => Self::Skip(parse_seq(input)?),
            CONFIGURE => {
                let flags = input.byte()?;
                Self::Configure(Settings::from_stored(flags, input.varint()?.checked_sub(1)))
            }
            PUT => Self::Put(input.bytes(KEY_BYTES_MAX)?, input.bytes(VALUE_BYTES_MAX)?),
            EXTEND => Self::Extend(input.bytes(KEY_BYTES_MAX)?, input.bytes(VALUE_BYTES_MAX)?),
            DELETE => Self::Delete(input.bytes(KEY_BYTES_MAX)?),
            _ => return Err(ParseError::Invalid("unknown effect")),
        })
    }
}

/// Encodes an append without its last field, the body.
#[inline]
pub(super) fn encode_append_head(
    message: &Message<'_>,
    previous: &mut Previous,
    out: &mut Vec<u8>,
) {
    out.extend([APPEND, message.flags]);
    varint::encode(out, message.seq.wrapping_sub(previous.seq));
    varint::encode(out, message.time.wrapping_sub(previous.time));
    varint::encode(out, message.header_len.into());
    varint::encode(out, message.expires);
    encode_bytes(out, message.subject);
    *previous = Previous { seq: message.seq, time: message.time };
}

fn parse_append<'a>(
    input: &mut Reader<'a>,
    previous: &mut Previous,
    body: impl FnOnce(&mut Reader<'a>) -> Result<&'a [u8], ParseError>,
) -> Result<Message<'a>, ParseError> {
    let flags = input.byte()?;
    let seq = previous.seq.wrapping_add(input.varint()?);
    let time = previous.time.wrapping_add(input.varint()?);
    let header_len = input.varint()?;
    let expires = input.varint()?;
    let subject = input.bytes(SUBJECT_BYTES_MAX)?;
    let body = body(input)?;
    let header_len = u32::try_from(header_len).ok().filter(|len| *len as usize <= body.len());
    let header_len = header_len.ok_or(ParseError::Invalid("headers longer than the body"))?;
    if !(1..=SEQ_MAX).contains(&seq) {
        return Err(OUT_OF_RANGE);
    }
    *previous = Previous { seq, time };
    Ok(Message { seq, time, subject, header_len, expires, flags, body })
}

const OUT_OF_RANGE: ParseError = ParseError::Invalid("sequence out of range");

pub(super) fn parse_seq(input: &mut Reader<'_>) -> Result<u64, ParseError> {
    Some(input.varint()?).filter(|seq| *seq <= SEQ_MAX).ok_or(OUT_OF_RANGE)
}

pub(super) fn encode_range(out: &mut Vec<u8>, first: u64, last: u64) {
    varint::encode(out, first);
    varint::encode(out, last - first);
}

/// A non-empty, inclusive range of valid sequences.
pub(super) fn parse_range(input: &mut Reader<'_>) -> Result<(u64, u64), ParseError> {
    let first = input.varint()?;
    let last = first.saturating_add(input.varint()?);
    if first == 0 || last > SEQ_MAX {
        return Err(OUT_OF_RANGE);
    }
    Ok((first, last))
}
