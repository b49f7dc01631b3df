//! Reading message bodies, and the readers that wait for the disk or for a commit.
//!
//! A *reader* is anything that needs a stored message: a consumer, a backup job or a get request.
//! If the body is not in the cache, or the message has not committed, the reader is *parked* in a
//! list of its stream, and the shard carries on. When the disk read or the commit completes, the
//! reader is woken and tries again. Once 4,096 gets of an account wait for the disk, the account's
//! queue waits too, which in turn pauses its clients.
//!
//! Invariant: clients never see an uncommitted message. Suppose that a consumer delivered message 7
//! early, and a crash then lost it. The next publish would also get sequence 7, and a client that
//! had passed 7 would miss it.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_routing::outbound::ADOPTED_BYTES_MIN;
use ringmesh_routing::router::Delivered;
use ringmesh_storage::{ChangeId, Meta, Partition, Pending};

use super::get_flow::Flow;
use super::log::MessageLog;
use crate::core::{Core, Job, Timer};
use crate::outbox::BodyBuf;
use crate::overload::STUCK_AFTER;
use crate::quotas::{Permit, Resource};
use crate::refusals;

/// A parked reader.
pub(crate) enum Reader {
    /// A consumer, by stream slot and consumer slot. If another consumer has taken the slot
    /// meanwhile, waking that consumer is harmless.
    Consumer(u32, u32, Wait),
    /// A backup or restore of the stream.
    Job(Job),
    /// A request to retry, and the slot of its stream.
    Request(Box<Delivered>, u32),
    /// A partly completed direct get.
    Batched(Box<BatchedGet>),
}

/// What a reader waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    Disk(Pending),
    /// A commit, or a quorum's confirmation that this server still leads the stream.
    Commit,
}

impl From<Pending> for Wait {
    fn from(pending: Pending) -> Self {
        Self::Disk(pending)
    }
}

/// The kinds of [`Wait`] for which a consumer is parked.
#[derive(Default)]
pub(crate) struct Parked {
    for_disk: bool,
    pub(crate) for_commit: bool,
}

impl Parked {
    /// Sets whether the consumer is parked for this kind of wait, and returns whether it was.
    pub(crate) const fn set(&mut self, wait: Wait, is_parked: bool) -> bool {
        let flag = match wait {
            Wait::Disk(_) => &mut self.for_disk,
            Wait::Commit => &mut self.for_commit,
        };
        std::mem::replace(flag, is_parked)
    }
}

/// The parked readers of a stream.
#[derive(Default)]
pub(crate) struct Readers {
    for_disk: Vec<(Pending, Waiting)>,
    for_commit: Vec<Waiting>,
    /// The messages whose commit a consumer has waited for.
    awaited: BTreeSet<u64>,
}

/// A copy of a message that a limit has removed while a consumer was waiting for its commit.
///
/// The consumer still delivers the copy. Otherwise, in a bucket with a history of 1, each update of
/// a key could evict the previous update before it commits, and a watcher would receive nothing.
pub(crate) struct Evicted {
    pub(crate) meta: Meta,
    pub(crate) body: Vec<u8>,
}

impl Readers {
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.for_disk.is_empty() && self.for_commit.is_empty()
    }

    /// Whether a consumer has waited for the commit of a message.
    pub(super) fn is_awaited(&self, seq: u64) -> bool {
        self.awaited.contains(&seq)
    }

    /// Like [`is_awaited`](Self::is_awaited), for a message that is about to be removed.
    pub(super) fn take_awaited(&mut self, seq: u64) -> bool {
        self.awaited.remove(&seq)
    }

    /// Schedules the readers that wait for [`Wait::Commit`]. It is also called when the commit has
    /// failed. A reader may find that it has to wait again.
    pub(crate) fn on_commit(&mut self, core: &mut Core) {
        core.ready_readers.extend(std::mem::take(&mut self.for_commit));
    }

    /// Schedules the readers whose disk read is no longer in flight. Waking all of them would make
    /// every waiting request start over after each completed read.
    pub(crate) fn on_ready(&mut self, core: &mut Core, messages: &Partition) {
        let ready = self.for_disk.extract_if(.., |(pending, _)| !messages.is_loading(*pending));
        for (_, waiting) in ready {
            if waiting.disk_read.as_ref().is_some_and(|read| read.account_total() >= read.limit()) {
                core.reads_stuck_at = Some(core.now + STUCK_AFTER);
            }
            core.ready_readers.push_back(waiting);
        }
        if self.for_disk.is_empty() {
            // Free the list's memory.
            self.for_disk = Vec::new();
        }
    }

    /// Schedules all readers, whatever they wait for.
    pub(crate) fn wake_all(&mut self, core: &mut Core) {
        core.ready_readers.extend(self.for_disk.drain(..).map(|(_, waiting)| waiting));
        self.on_commit(core);
    }
}

pub(crate) struct Waiting {
    pub(crate) reader: Reader,
    /// Charges a parked request to its account. Consumers and jobs need no permit, because their
    /// number is already limited.
    _permit: Option<Permit>,
    /// Charges a request that waits for the disk to the limit at which its account is paused.
    disk_read: Option<Permit>,
}

impl From<Reader> for Waiting {
    fn from(reader: Reader) -> Self {
        Self { reader, _permit: None, disk_read: None }
    }
}

/// A message and its body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadedMessage<'a> {
    pub(crate) stored: &'a Meta,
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

/// A parked request is charged at least this many bytes.
const REQUEST_BYTES_MIN: usize = 256;
/// A disk read is charged at least this many bytes, which limits the reads in flight.
const DISK_READ_BYTES_MIN: usize = 4096;
/// A shard meters its work, so that no request keeps it busy for long. The unit is the cost of
/// visiting one subject in a search, and copying this many bytes of a body counts as one unit. The
/// router also charges for bytes, but only for those that reach a subscriber.
pub(super) const COPIED_BYTES_PER_VISIT: usize = 512;

impl MessageLog {
    /// Reads a committed message into `core.body`. Returns false if it was lost to corruption.
    pub(crate) fn read_body(&self, core: &mut Core, meta: &Meta) -> Result<bool, Wait> {
        if !self.is_visible(meta.seq) {
            return Err(Wait::Commit);
        }
        Ok(self.read_uncommitted_body(core, meta)?)
    }

    /// Like [`read_body`](Self::read_body), but also reads an uncommitted message. The caller must
    /// not send its output before the commit.
    pub(crate) fn read_uncommitted_body(
        &self,
        core: &mut Core,
        meta: &Meta,
    ) -> Result<bool, Pending> {
        core.spend_work(meta.body_len as usize / COPIED_BYTES_PER_VISIT);
        if meta.body_len as usize >= ADOPTED_BYTES_MIN {
            let Some(body) = self.messages.share_body(meta.seq)? else { return Ok(false) };
            core.body = BodyBuf::Shared(body);
        } else if !self.messages.read_body(meta.seq, core.body.buffer())? {
            return Ok(false);
        }
        // Check that the body ends with CR LF, which callers rely on. The storage engine and the
        // replicas treat bodies as opaque, so nothing else has checked it.
        let payload = core.body.get(meta.header_len as usize..);
        Ok(payload.is_some_and(|payload| payload.ends_with(b"\r\n")))
    }

    /// Records that a consumer waits for the commit of a message, so that an `Evicted` copy is made
    /// if a limit removes the message first.
    pub(crate) fn await_commit(&mut self, seq: u64) {
        // Forget the messages that have committed since.
        while self.readers.awaited.first().is_some_and(|first| self.is_visible(*first)) {
            self.readers.awaited.pop_first();
        }
        self.readers.awaited.insert(seq);
    }

    /// Parks a reader.
    pub(crate) fn park(&mut self, core: &mut Core, wait: Wait, reader: Reader) {
        let size = match &reader {
            Reader::Request(message, _) => Some(message.memory_size()),
            Reader::Batched(get) => Some(get.memory_size()),
            Reader::Consumer(..) | Reader::Job(_) => None,
        };
        let permit = size.map(|size| {
            core.quotas.charge(self.account, Resource::ReadBytes, size.max(REQUEST_BYTES_MIN))
        });
        let disk_read = size.filter(|_| wait != Wait::Commit).map(|size| {
            let (resource, size) = (Resource::DiskReadBytes, size.max(DISK_READ_BYTES_MIN));
            // This read takes the last of the quota, so the account's pause begins.
            if (1..=size).contains(&core.quotas.free(self.account, resource)) {
                core.reads_stuck_at = Some(core.now + STUCK_AFTER);
            }
            core.quotas.charge(self.account, resource, size)
        });
        let waiting = Waiting { reader, _permit: permit, disk_read };
        match wait {
            Wait::Disk(pending) => self.readers.for_disk.push((pending, waiting)),
            Wait::Commit => self.readers.for_commit.push(waiting),
        }
    }
}

impl Core {
    /// Parks a batched get for a while, so that its recipient can catch up.
    pub(crate) fn pause_get(&mut self, get: Box<BatchedGet>, pause: Duration) {
        let size = get.memory_size().max(REQUEST_BYTES_MIN);
        let permit = Some(self.quotas.charge(get.account, Resource::ReadBytes, size));
        let waiting = Waiting { reader: Reader::Batched(get), _permit: permit, disk_read: None };
        let key = self.paused_gets.insert(waiting);
        self.timers.arm(Timer::Get(key), self.now + pause);
    }

    /// Whether an account's queue must wait until the disk has served some of its gets. A disk that
    /// hangs does not hold the queue for long, because the account may also have memory streams.
    pub(crate) fn awaits_reads(&self, account: AccountId) -> bool {
        self.reads_stuck_at.is_some_and(|at| self.now < at)
            && !self.quotas.allows(account, Resource::DiskReadBytes, 1)
    }

    /// Whether one more get may be parked. If not, this reports the refusal.
    pub(crate) fn admit_parked_get(&self, account: AccountId) -> bool {
        let fits = self.quotas.allows(account, Resource::ReadBytes, REQUEST_BYTES_MIN);
        if !fits {
            refusals::note(self, account, Resource::ReadBytes);
        }
        fits
    }
}

/// A batched direct get in progress.
pub(crate) struct BatchedGet {
    pub(crate) account: AccountId,
    pub(crate) reply: Box<[u8]>,
    /// The stream's slot and id.
    pub(crate) stream: (u32, u32),
    /// The sequences of the messages that remain to be sent.
    pub(crate) seqs: VecDeque<u64>,
    /// The rest of the response is queued until the stream's changes up to this id have committed.
    pub(crate) change_id: ChangeId,
    /// Part of the response has been queued to wait for a commit, and may not have been sent yet.
    /// Later parts must not overtake it.
    pub(crate) has_held: bool,
    pub(crate) no_headers: bool,
    pub(crate) batch: Batch,
    pub(crate) flow: Flow,
}

#[derive(Clone, Copy)]
pub(crate) struct Batch {
    /// What remains of `max_bytes`.
    pub(crate) bytes_left: usize,
    /// The number of messages that match the request, but are not part of this batch.
    pub(crate) left: u64,
    /// The client has asked for more messages than a batch may have, and the stream has more.
    pub(crate) is_capped: bool,
    /// The last sequence sent.
    pub(crate) last_seq: u64,
    /// The upper bound of a `multi_last` request.
    pub(crate) up_to: Option<u64>,
}

impl BatchedGet {
    /// The bytes that it occupies while it waits for the disk.
    fn memory_size(&self) -> usize {
        size_of::<Self>() + self.reply.len() + self.seqs.capacity() * size_of::<u64>()
    }
}
