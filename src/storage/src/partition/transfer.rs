//! The wire format of snapshots and repairs.
//!
//! The receiver sends a [`Request`]. The sender responds with a stream of [`Record`]s, cut into
//! numbered chunks at arbitrary offsets: a header, the table, the messages and gaps in sequence
//! order, and an end. A repair has no table.

use bytes::Bytes;
use ringmesh_base::varint;

use super::codec::{ParseError, Reader, encode_bytes};
use super::effect::{Effect, Previous, VERSION, encode_range, parse_range, parse_seq};
use super::{Annotation, InvalidEntry};
use crate::types::Lost;

/// Lost ranges per request. Later repairs take care of the rest.
pub(super) const RANGES_MAX: usize = 1024;
const ANNOTATION_BYTES_MAX: usize = 1 << 20;

/// The first byte of a record. Lower values begin an `Effect`.
const HEADER: u8 = 0x80;
const ABSENT: u8 = 0x81;
const LOST: u8 = 0x82;
const END: u8 = 0x83;

/// What the receiver has and lacks.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) is_snapshot: bool,
    /// The index of the last Raft entry that the receiver has applied, or has begun to apply. The
    /// sender must have committed at least this index, and the messages up to `last_seq`.
    pub(super) index: u64,
    pub(super) last_seq: u64,
    /// How many secure erasures the receiver has applied, so that the sender notices missed ones.
    pub(super) erasures: u64,
    /// The ranges of sequences that the receiver has lost: inclusive, ascending and disjoint.
    pub(super) lost: Vec<(u64, u64)>,
}

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = vec![VERSION, self.is_snapshot.into()];
        [self.index, self.last_seq, self.erasures]
            .iter()
            .for_each(|n| varint::encode(&mut out, *n));
        self.lost.iter().for_each(|(first, last)| encode_range(&mut out, *first, *last));
        out.into()
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, InvalidEntry> {
        let mut input = Reader(bytes);
        if input.byte()? != VERSION {
            return Err(InvalidEntry("unknown version"));
        }
        let is_snapshot = input.byte()? != 0;
        let index = input.varint()?;
        let last_seq = parse_seq(&mut input)?;
        let erasures = input.varint()?;
        let mut lost = Vec::<(u64, u64)>::new();
        while !input.0.is_empty() {
            let (first, last) = parse_range(&mut input)?;
            let ascends = lost.last().is_none_or(|&(_, previous_last)| previous_last < first);
            if !ascends || last > last_seq || lost.len() == RANGES_MAX {
                return Err(InvalidEntry("invalid lost ranges"));
            }
            lost.push((first, last));
        }
        Ok(Self { is_snapshot, index, last_seq, erasures, lost })
    }
}

/// The sender's committed state when the transfer began.
#[derive(Clone, Debug)]
pub(super) struct Header {
    pub(super) is_snapshot: bool,
    pub(super) index: u64,
    pub(super) last_seq: u64,
    pub(super) last_time: u64,
    pub(super) erasures: u64,
    /// The Raft term and the group's membership.
    pub(super) annotation: Annotation,
}

#[derive(Clone, Debug)]
pub(super) enum Record<'a> {
    Header(Header),
    /// The settings, a value of the table or a message.
    Effect(Effect<'a>),
    /// An inclusive range in which the sender has no messages. `is_erasure` is set if the receiver
    /// has missed a secure erasure. Nobody knows which message that was, so the receiver erases all
    /// that it has in the range.
    Absent {
        first: u64,
        last: u64,
        is_erasure: bool,
    },
    /// A range that the receiver lacks and the sender has lost.
    Lost(Lost),
    /// The last record, with the sender's [removals index](super::Partition::removals_index).
    ///
    /// The sender keeps running during the transfer. If the header has index 100, and entry 105
    /// removes a message before it is sent, the transfer lacks that message. This index is then at
    /// least 105.
    End(u64),
}

impl<'a> Record<'a> {
    /// `previous` tracks the last message, because sequences and times are encoded relative to it.
    pub(super) fn encode(&self, previous: &mut Previous, out: &mut Vec<u8>) {
        match self {
            Self::Header(header) => {
                out.extend([HEADER, VERSION, header.is_snapshot.into()]);
                let Annotation { index, term, data } = &header.annotation;
                for number in [
                    header.index,
                    header.last_seq,
                    header.last_time,
                    header.erasures,
                    *index,
                    *term,
                ] {
                    varint::encode(out, number);
                }
                encode_bytes(out, data);
            }
            Self::Effect(effect) => effect.encode(previous, out),
            Self::Absent { first, last, is_erasure } => {
                out.extend([ABSENT, (*is_erasure).into()]);
                encode_range(out, *first, *last);
            }
            Self::Lost(lost) => {
                out.push(LOST);
                encode_range(out, lost.first, lost.last);
                varint::encode(out, lost.bytes);
            }
            Self::End(index) => {
                out.push(END);
                varint::encode(out, *index);
            }
        }
    }

    pub(super) fn parse(
        input: &mut Reader<'a>,
        previous: &mut Previous,
    ) -> Result<Self, ParseError> {
        if input.0.first().is_some_and(|tag| *tag < HEADER) {
            return Effect::parse(input, previous).map(Self::Effect);
        }
        Ok(match input.byte()? {
            HEADER => Self::Header(parse_header(input)?),
            ABSENT => {
                let is_erasure = input.byte()? != 0;
                let (first, last) = parse_range(input)?;
                Self::Absent { first, last, is_erasure }
            }
            LOST => {
                let (first, last) = parse_range(input)?;
                Self::Lost(Lost { first, last, bytes: input.varint()? })
            }
            END => Self::End(input.varint()?),
            _ => return Err(ParseError::Invalid("unknown record")),
        })
    }
}

fn parse_header(input: &mut Reader<'_>) -> Result<Header, ParseError> {
    if input.byte()? != VERSION {
        return Err(ParseError::Invalid("unknown version"));
    }
    Ok(Header {
        is_snapshot: input.byte()? != 0,
        index: input.varint()?,
        last_seq: parse_seq(input)?,
        last_time: input.varint()?,
        erasures: input.varint()?,
        annotation: Annotation {
            index: input.varint()?,
            term: input.varint()?,
            data: Bytes::copy_from_slice(input.bytes(ANNOTATION_BYTES_MAX)?),
        },
    })
}
