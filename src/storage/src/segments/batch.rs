//! Batches: the runs of consecutive messages in which a segment file is written and read.
//!
//! A batch is stored as two frames. The first has the *records*, which are the messages' metadata
//! and subjects. The second has the bodies. A removal or a search by subject needs only the
//! records, and so does not have to read large bodies.

use std::ops::{Deref, Range};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use ringmesh_base::varint;
use serde::{Deserialize, Serialize};

use crate::{Footprint, Message, Meta};

/// A batch under construction.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) records: Arc<Records>,
    pub(super) bodies: Vec<u8>,
}

/// The bodies of a closed batch. They are the end of a buffer, so that a large message can stay
/// where it was read until it has been sent.
#[derive(Debug)]
pub(super) struct Bodies {
    bytes: Bytes,
    /// The size of the whole buffer.
    pub(super) capacity: usize,
}

impl Bodies {
    /// The bodies that begin at offset `start` of `buffer`.
    pub(super) fn new(buffer: Vec<u8>, start: usize) -> Self {
        let capacity = buffer.capacity();
        let mut bytes = Bytes::from(buffer);
        bytes.advance(start);
        Self { bytes, capacity }
    }

    /// One body, which can outlive the cache's entry.
    ///
    /// It is copied unless it fills seven eighths of the buffer. A slow subscriber's queue counts
    /// only the body, and would otherwise keep the neighbours in memory too.
    pub(super) fn share(&self, body: Range<usize>) -> Bytes {
        if body.len() >= self.capacity - self.capacity / 8 {
            self.bytes.slice(body)
        } else {
            Bytes::copy_from_slice(&self.bytes[body])
        }
    }
}

impl From<Vec<u8>> for Bodies {
    fn from(buffer: Vec<u8>) -> Self {
        Self::new(buffer, 0)
    }
}

impl Deref for Bodies {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The metadata of a batch's messages, in ascending order of sequence.
#[derive(Clone, Debug, Default)]
pub(super) struct Records {
    list: Vec<Record>,
    subjects: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Record {
    pub(super) seq: u64,
    pub(super) time: u64,
    expires: u64,
    subject_start: u32,
    body_start: u32,
    body_len: u32,
    header_len: u32,
    subject_len: u16,
    flags: u8,
}

/// A [`Record`] on disk. Sequence and time are differences from the previous record.
#[derive(Deserialize)]
struct Stored {
    seq: u64,
    time: u64,
    subject_len: u16,
    body_len: u32,
    header_len: u32,
    expires: u64,
    flags: u8,
}

/// What a set of messages contributes to the partition's totals. `bytes` counts subjects and
/// bodies, and `with_headers` the messages that have headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Usage {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) with_headers: u64,
}

impl Batch {
    pub(super) fn is_empty(&self) -> bool {
        self.records.list.is_empty()
    }

    /// The approximate size on disk, uncompressed.
    pub(super) fn len(&self) -> usize {
        self.bodies.len() + self.records.len()
    }

    /// Whether `message` belongs in this batch. A large message gets a batch of its own, so that
    /// reading its neighbours does not read it.
    pub(super) fn has_capacity(&self, message: &Message<'_>, limit: usize) -> bool {
        self.is_empty()
            || self.len() + message.subject.len() + message.body.len() <= limit
                && self.records.list.len() < MESSAGES_MAX
    }

    pub(super) fn push(&mut self, message: &Message<'_>) -> Usage {
        let usage = self.push_record(message);
        self.bodies.extend_from_slice(message.body);
        usage
    }

    /// Adds a message without its body. The caller must close the batch next, and supply the body.
    pub(super) fn push_record(&mut self, message: &Message<'_>) -> Usage {
        let records = Arc::make_mut(&mut self.records);
        let record = Record {
            seq: message.seq,
            time: message.time,
            expires: message.expires,
            subject_start: to_u32(records.subjects.len()),
            body_start: to_u32(self.bodies.len()),
            body_len: to_u32(message.body.len()),
            header_len: message.header_len,
            subject_len: message.subject.len().try_into().expect("a subject is below 64 KiB"),
            flags: message.flags,
        };
        records.list.push(record);
        records.subjects.extend_from_slice(message.subject);
        record.usage()
    }

    /// Empties the batch, keeping its buffers.
    pub(super) fn clear(&mut self) {
        let records = Arc::make_mut(&mut self.records);
        records.list.clear();
        records.subjects.clear();
        self.bodies.clear();
    }

    /// An empty batch whose buffers can hold as much as this batch holds.
    pub(super) fn successor(&self) -> Self {
        let list = Vec::with_capacity(self.records.list.len());
        let subjects = Vec::with_capacity(self.records.subjects.len());
        let bodies = Vec::with_capacity(self.bodies.len());
        Self { records: Arc::new(Records { list, subjects }), bodies }
    }

    pub(super) fn messages(&self) -> impl Iterator<Item = Message<'_>> {
        self.records.messages(&self.bodies)
    }
}

impl Records {
    pub(super) fn all(&self) -> &[Record] {
        &self.list
    }

    /// The approximate size on disk, uncompressed.
    pub(super) const fn len(&self) -> usize {
        self.subjects.len() + self.list.len() * RECORD_BYTES
    }

    /// The records from `seq` on.
    pub(super) fn starting_at(&self, seq: u64) -> &[Record] {
        // Sequences are usually consecutive, which makes the position computable.
        let first = self.list.first().map_or(0, |record| record.seq);
        let guess = usize::try_from(seq.saturating_sub(first)).unwrap_or(usize::MAX);
        if self.list.get(guess).is_some_and(|record| record.seq == seq) {
            return &self.list[guess..];
        }
        &self.list[self.list.partition_point(|record| record.seq < seq)..]
    }

    /// Whether `seq` lies between the first and the last record.
    pub(super) fn spans(&self, seq: u64) -> bool {
        self.list.first().is_some_and(|first| first.seq <= seq)
            && self.list.last().is_some_and(|last| seq <= last.seq)
    }

    pub(super) fn find(&self, seq: u64) -> Option<&Record> {
        self.starting_at(seq).first().filter(|record| record.seq == seq)
    }

    pub(super) fn subject(&self, record: &Record) -> &[u8] {
        &self.subjects[record.subject_start as usize..][..record.subject_len.into()]
    }

    pub(super) fn meta(&self, record: &Record) -> Meta {
        let Record { seq, time, expires, body_len, header_len, flags, .. } = *record;
        let subject = self.subject(record).into();
        Meta { seq, time, subject, header_len, body_len, expires, flags }
    }

    /// The batch's messages. `bodies` must have the length [`bodies_len`](Self::bodies_len).
    pub(super) fn messages<'a>(&'a self, bodies: &'a [u8]) -> impl Iterator<Item = Message<'a>> {
        self.list.iter().map(|record| {
            let Record { seq, time, expires, header_len, flags, .. } = *record;
            let subject = self.subject(record);
            let body = &bodies[record.body()];
            Message { seq, time, subject, header_len, expires, flags, body }
        })
    }

    pub(super) fn bodies_len(&self) -> usize {
        self.list.last().map_or(0, |record| record.body().end)
    }

    pub(super) fn usage(&self) -> Usage {
        let with_headers = self.list.iter().filter(|record| record.header_len > 0).count() as u64;
        let bytes = (self.subjects.len() + self.bodies_len()) as u64;
        Usage { messages: self.list.len() as u64, bytes, with_headers }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.list.capacity() * size_of::<Record>() + self.subjects.capacity()
    }

    /// Encodes the frame of records: their count, the records, and then all subjects.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.list.len() * 2 * RECORD_BYTES + self.subjects.len());
        varint::encode(&mut out, self.list.len() as u64);
        let (mut previous_seq, mut previous_time) = (0, 0);
        for record in &self.list {
            // The fields of `Stored`. `postcard` would call `memcpy` for each of them.
            varint::encode(&mut out, record.seq - previous_seq);
            varint::encode(&mut out, record.time.wrapping_sub(previous_time));
            varint::encode(&mut out, record.subject_len.into());
            varint::encode(&mut out, record.body_len.into());
            varint::encode(&mut out, record.header_len.into());
            varint::encode(&mut out, record.expires);
            out.push(record.flags);
            (previous_seq, previous_time) = (record.seq, record.time);
        }
        out.extend_from_slice(&self.subjects);
        out
    }

    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let (count, mut rest) = postcard::take_from_bytes::<usize>(bytes).ok()?;
        let mut list = Vec::with_capacity(count.min(rest.len()));
        let mut seq = 0_u64;
        let mut time = 0_u64;
        let mut subject_start = 0_u32;
        let mut body_start = 0_u32;
        for _ in 0..count {
            let stored: Stored;
            (stored, rest) = postcard::take_from_bytes(rest).ok()?;
            let Stored { subject_len, body_len, header_len, expires, flags, .. } = stored;
            seq = seq.checked_add(stored.seq)?;
            time = time.wrapping_add(stored.time);
            list.push(Record {
                seq,
                time,
                expires,
                subject_start,
                body_start,
                body_len,
                header_len,
                subject_len,
                flags,
            });
            subject_start = subject_start.checked_add(subject_len.into())?;
            body_start = body_start.checked_add(body_len)?;
        }
        (rest.len() == subject_start as usize).then(|| Self { list, subjects: rest.to_vec() })
    }
}

impl Record {
    /// The position of the message's body among the batch's bodies.
    pub(super) const fn body(&self) -> Range<usize> {
        self.body_start as usize..self.body_start as usize + self.body_len as usize
    }

    pub(super) const fn footprint(&self) -> Footprint {
        Footprint { body_len: self.body_len, has_headers: self.header_len > 0 }
    }

    pub(super) fn usage(&self) -> Usage {
        Usage::of(self.subject_len.into(), self.footprint())
    }
}

impl Usage {
    /// The usage of one message.
    pub(super) fn of(subject_len: usize, footprint: Footprint) -> Self {
        let bytes = subject_len as u64 + u64::from(footprint.body_len);
        Self { messages: 1, bytes, with_headers: footprint.has_headers.into() }
    }

    /// The approximate size on disk, uncompressed.
    pub(super) const fn weight(self) -> u64 {
        self.bytes + self.messages * RECORD_BYTES as u64
    }
}

impl std::ops::AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.messages += other.messages;
        self.bytes += other.bytes;
        self.with_headers += other.with_headers;
    }
}

impl std::ops::SubAssign for Usage {
    fn sub_assign(&mut self, other: Self) {
        self.messages -= other.messages;
        // After a restart these two counters come from the checkpoint, and cannot be checked
        // without reading all records, so they saturate.
        self.bytes = self.bytes.saturating_sub(other.bytes);
        self.with_headers = self.with_headers.saturating_sub(other.with_headers);
    }
}

/// Appends the postcard encoding of `value`.
pub(super) fn encode(value: &impl Serialize, out: Vec<u8>) -> Vec<u8> {
    postcard::serialize_with_flavor(value, out).expect("a vector has no size limit")
}

pub(super) fn to_u32(len: usize) -> u32 {
    u32::try_from(len).expect("a batch is below 4 GiB")
}

/// The typical size of a stored record.
const RECORD_BYTES: usize = 8;
/// The most messages in a batch. Together with the limit on a segment's batches, this bounds the
/// size of the segment's bitmap of live sequences.
const MESSAGES_MAX: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_is_shared_only_if_it_keeps_little_else_in_memory() {
        for (capacity, body, is_shared) in
            [(8000, 0..7900, true), (8000, 0..4000, false), (16_000, 0..7900, false)]
        {
            let mut buffer = Vec::with_capacity(capacity);
            buffer.extend((0..=u8::MAX).cycle().take(8000));
            let expected = buffer[100..][body.clone()].to_vec();
            let bodies = Bodies::new(buffer, 100);
            let shared = bodies.share(body.clone());
            assert_eq!(shared.as_ptr() == bodies.as_ptr(), is_shared, "{capacity}, {body:?}");
            drop(bodies);
            assert_eq!(shared, expected);
        }
    }
}
