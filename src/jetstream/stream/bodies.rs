//! Reading message bodies, from memory or from the journal.
//!
//! On a cache miss the reader is parked until the disk read completes. Nothing else blocks.
//!
//! Invariant: clients never see an uncommitted message. After a crash its sequence could be
//! reassigned, and a consumer that had passed it would miss the new message.
//!
//! Parked requests count against a per-account quota.

use std::collections::{BTreeMap, VecDeque};

use super::index::{MessageIndex, Stored};
use crate::base::ids::AccountId;
use crate::jetstream::core::{Core, Job};
use crate::jetstream::quotas::{Permit, Resource};
use crate::jetstream::store::format::body_of;
use crate::routing::router::Delivered;
use crate::storage::{Fetched, Journal, Position};

/// A reader blocked on disk I/O.
pub(crate) enum Reader {
    /// A consumer, by stream slot and consumer slot.
    Consumer(u32, u32),
    Job(Job),
    /// A request to retry.
    Request(Box<Delivered>),
    /// A partly completed direct get.
    Direct(Box<DirectGet>),
}

/// Parked readers, by the record that they need.
#[derive(Default)]
pub(crate) struct Readers {
    waiting: BTreeMap<Position, Vec<Waiting>>,
    /// Readers of records that are not committed yet.
    uncommitted: BTreeMap<Position, Vec<Waiting>>,
    /// Readers whose records are available, and that did not fit into their turn.
    ready: VecDeque<Waiting>,
}

impl Readers {
    /// Marks the readers as ready whose records have been committed or loaded.
    pub(crate) fn poll(&mut self, journal: &mut Journal) {
        let ready = &mut self.ready;
        if !self.uncommitted.is_empty() {
            let still_uncommitted =
                self.uncommitted.split_off(&Position(journal.committed().0 + 1));
            let written = std::mem::replace(&mut self.uncommitted, still_uncommitted);
            ready.extend(written.into_values().flatten());
        }
        for span in journal.take_loaded() {
            let waiting = &mut self.waiting;
            let mut rest = waiting.split_off(&Position(span.after.0 + 1));
            let mut later = rest.split_off(&Position(span.last.0 + 1));
            waiting.append(&mut later);
            ready.extend(rest.into_values().flatten());
        }
    }

    /// Takes a ready reader and releases its quota, since it may have to wait again.
    pub(crate) fn pop_ready(&mut self) -> Option<Reader> {
        self.ready.pop_front().map(|waiting| waiting.reader)
    }

    /// Whether a reader can resume without waiting for the disk.
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }
}

struct Waiting {
    reader: Reader,
    /// Consumers and jobs need none: their number is limited already.
    _permit: Option<Permit>,
}

/// A message and its body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadedMessage<'a> {
    pub(crate) stored: &'a Stored,
    /// Headers, payload and CR LF.
    pub(crate) body: &'a [u8],
}

impl<'a> LoadedMessage<'a> {
    pub(crate) fn headers(self) -> &'a [u8] {
        &self.body[..self.stored.header_len as usize]
    }

    pub(crate) fn payload(self) -> &'a [u8] {
        &self.body[self.stored.header_len as usize..self.body.len() - 2]
    }
}

/// The outcome of reading a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyRead {
    Ready,
    /// Retry after disk I/O.
    Pending,
    /// The record is corrupt or lost. The journal has logged it.
    Corrupt,
}

/// The least that a waiting request is charged, which also limits the disk reads in flight.
const REQUEST_BYTES_MIN: usize = 4096;
/// Bytes of a body that cost as much to copy as one subject visit. The router charges only for
/// bytes that reach a subscriber.
const COPIED_BYTES_PER_VISIT: usize = 512;

impl Core {
    /// Reads a committed message into `self.body`.
    pub(crate) fn read_body(
        &mut self,
        messages: &MessageIndex,
        seq: u64,
        stored: &Stored,
    ) -> BodyRead {
        if self.is_committed(stored) {
            self.read_uncommitted(messages, seq, stored)
        } else {
            BodyRead::Pending
        }
    }

    /// Whether the message would survive a crash.
    fn is_committed(&self, stored: &Stored) -> bool {
        self.journal.as_ref().is_none_or(|journal| stored.location.at <= journal.committed())
    }

    /// Reads a message into `self.body`, even if it is not committed yet.
    pub(crate) fn read_uncommitted(
        &mut self,
        messages: &MessageIndex,
        seq: u64,
        stored: &Stored,
    ) -> BodyRead {
        self.body.clear();
        self.charge(stored.body_len as usize / COPIED_BYTES_PER_VISIT);
        if stored.location.at == Position(0) {
            let Some(body) = messages.body(seq) else { return BodyRead::Corrupt };
            self.body.extend_from_slice(body);
            return BodyRead::Ready;
        }
        let Some(journal) = &mut self.journal else { return BodyRead::Corrupt };
        match journal.read(stored.location) {
            Fetched::Pending => BodyRead::Pending,
            Fetched::Corrupt => BodyRead::Corrupt,
            Fetched::Ready(record) => match body_of(record, stored.body_len) {
                Some(body) => {
                    self.body.extend_from_slice(body);
                    BodyRead::Ready
                }
                None => BodyRead::Corrupt,
            },
        }
    }

    /// Parks a reader until the message is committed or loaded.
    pub(crate) fn wait_for(&mut self, stored: &Stored, reader: Reader) {
        let request = match &reader {
            Reader::Request(message) => Some((message.account, message.memory_size())),
            Reader::Direct(get) => Some((get.account, get.memory_size())),
            Reader::Consumer(..) | Reader::Job(_) => None,
        };
        let permit = request.map(|(account, size)| {
            self.quotas.charge(account, Resource::ReadBytes, size.max(REQUEST_BYTES_MIN))
        });
        let is_committed = self.is_committed(stored);
        let Readers { waiting, uncommitted, .. } = &mut self.readers;
        let records = if is_committed { waiting } else { uncommitted };
        records.entry(stored.location.at).or_default().push(Waiting { reader, _permit: permit });
    }

    /// Whether one more request may wait for the disk.
    pub(crate) fn may_wait(&self, account: AccountId) -> bool {
        self.quotas.allows(account, Resource::ReadBytes, REQUEST_BYTES_MIN)
    }
}

/// A direct get in progress.
pub(crate) struct DirectGet {
    pub(crate) account: AccountId,
    pub(crate) reply: Box<[u8]>,
    /// The stream's slot and id.
    pub(crate) stream: (u32, u32),
    pub(crate) seqs: VecDeque<u64>,
    pub(crate) no_headers: bool,
    /// Set for a batched get.
    pub(crate) batch: Option<Batch>,
}

#[derive(Clone, Copy)]
pub(crate) struct Batch {
    /// Matching messages beyond this batch.
    pub(crate) left: u64,
    /// The last sequence sent.
    pub(crate) last_seq: u64,
    /// The upper bound of a `multi_last` request.
    pub(crate) up_to: Option<u64>,
}

impl DirectGet {
    /// The bytes that it occupies while it waits for the disk.
    fn memory_size(&self) -> usize {
        size_of::<Self>() + self.reply.len() + self.seqs.capacity() * size_of::<u64>()
    }
}
