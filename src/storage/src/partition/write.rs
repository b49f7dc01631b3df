//! How the leader changes a partition's messages and table. A change takes effect at once, and
//! becomes part of the next Raft log entry.
//!
//! An erasure finishes in the background, so the caller takes an `erasure_mark` and waits until
//! `is_erased` confirms it.

use std::time::Duration;

use bytes::Bytes;
use ringmesh_ring::Time;

use super::effect::{BODY_BYTES_MAX, Effect, KEY_BYTES_MAX, SUBJECT_BYTES_MAX, VALUE_BYTES_MAX};
use super::{Partition, Settings};
use crate::types::{ErasureMark, Footprint, Message, Meta, Pending, SEQ_MAX, blocking};

/// For this long, the erasures of a shard share one measurement of the free space.
const PROBE_AGE_MAX: Duration = Duration::from_millis(100);

impl Partition {
    /// Appends a message.
    pub fn append(&self, message: Message<'_>) {
        self.append_from(message, None);
    }

    /// Appends a message. If `buffer` is given, the body must lie within it, and a long body is
    /// then kept by reference until it is written.
    pub fn append_from(&self, message: Message<'_>, buffer: Option<&Bytes>) {
        let state = &mut *self.state_mut();
        // Followers would reject an entry that breaks these limits.
        assert!(state.messages.totals().last_seq < message.seq && message.seq <= SEQ_MAX);
        assert!(message.subject.len() <= SUBJECT_BYTES_MAX && message.body.len() <= BODY_BYTES_MAX);
        assert!(message.header_len as usize <= message.body.len());
        state.append(message, buffer);
    }

    /// Whether the memory budget has room for another removal. Each one stays in the subject index's
    /// memory until a checkpoint, and a purge is much faster than checkpoints are.
    ///
    /// `Pending` means that the caller must wait for a checkpoint. `Ok(false)` means that there is
    /// no room and that none will come, because the disk has failed or is read-only, or the
    /// partition is [exhausted](crate::Store::exhausted_partitions). A replicated partition waits
    /// even then: it cannot serve without its log, and a follower may have logged a whole purge
    /// that it has yet to apply.
    pub fn may_remove(&self) -> Result<bool, Pending> {
        self.state().may_remove()
    }

    /// Removes a message. A partition on disk must first read the message, so the call blocks on
    /// the disk unless a `get` of that message has just brought it into memory.
    pub fn remove(&self, seq: u64) -> Option<Meta> {
        self.state_mut().remove(seq, false)
    }

    /// Removes a subject's oldest message, and returns its sequence and its footprint: the body's
    /// length and whether it has headers. The call blocks on the disk unless
    /// [`oldest_of`](Self::oldest_of) has just succeeded. Followers can apply this removal without
    /// reading the message.
    pub fn remove_oldest_of(&self, subject: &[u8]) -> Option<(u64, Footprint)> {
        let (seq, footprint) = blocking(|| self.oldest_of(subject))?;
        self.state_mut().remove_known(seq, subject, footprint).then_some((seq, footprint))
    }

    /// `Pending` until the store's [health](crate::Store::health) rests on a recent measurement of
    /// the free space. An idle store does not notice that another program has filled its disk.
    pub fn await_probe(&self, now: Time) -> Result<(), Pending> {
        let state = self.state();
        let Some(durable) = state.messages.as_durable() else { return Ok(()) };
        durable.segments.await_probe(now, PROBE_AGE_MAX)
    }

    /// Like `remove`, and also overwrites the message on disk. That takes space, and cannot be
    /// undone. So the caller should [await a probe](Self::await_probe), and refuse the erasure if
    /// the disk is full.
    pub fn erase(&self, seq: u64) -> Option<Meta> {
        self.state_mut().remove(seq, true)
    }

    /// Removes all messages in constant time, keeping the last sequence.
    pub fn clear(&self) {
        self.state_mut().mutate(Effect::Clear);
    }

    /// Raises the last sequence, to at most 2^63. That leaves room for 2^62 more messages below
    /// `SEQ_MAX`.
    pub fn skip_to(&self, last_seq: u64) {
        let last_seq = last_seq.min(1 << 63);
        if last_seq > self.totals().last_seq {
            self.state_mut().mutate(Effect::Skip(last_seq));
        }
    }

    /// A mark that covers every erasure so far, for [`is_erased`](Self::is_erased).
    pub fn erasure_mark(&self) -> ErasureMark {
        self.state().messages.as_durable().map_or_else(ErasureMark::default, |durable| {
            ErasureMark {
                log: durable.log.erasures().requested,
                segments: durable.segments.erasures().requested,
            }
        })
    }

    /// Whether no file holds a body that was erased before `mark`. Later erasures do not delay it.
    pub fn is_erased(&self, mark: ErasureMark) -> bool {
        self.state().messages.as_durable().is_none_or(|durable| {
            mark.log <= durable.log.erasures().completed
                && mark.segments <= durable.segments.erasures().completed
        })
    }

    /// Whether a file, the WAL included, may still hold an erased body.
    pub fn has_pending_erasure(&self) -> bool {
        !self.is_erased(self.erasure_mark())
    }

    /// Changes the settings.
    pub fn configure(&self, settings: Settings) {
        if settings != self.state().settings {
            self.state_mut().mutate(Effect::Configure(settings));
        }
    }

    /// Sets a value of the table.
    pub fn put(&self, key: &[u8], value: &[u8]) {
        assert!(key.len() <= KEY_BYTES_MAX && value.len() <= VALUE_BYTES_MAX);
        self.state_mut().mutate(Effect::Put(key, value));
    }

    /// Appends to a value, creating it if necessary. The change may not be
    /// [urgent](Self::urgent_change_id).
    pub fn extend(&self, key: &[u8], bytes: &[u8]) {
        assert!(key.len() <= KEY_BYTES_MAX && bytes.len() <= VALUE_BYTES_MAX);
        self.state_mut().mutate(Effect::Extend(key, bytes));
    }

    /// Deletes a value.
    pub fn delete(&self, key: &[u8]) {
        if self.state().table.value(key).is_some() {
            self.state_mut().mutate(Effect::Delete(key));
        }
    }
}
