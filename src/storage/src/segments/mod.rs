//! The messages of a durable partition, by sequence, in segment files.
//!
//! Each segment has three kinds of content:
//!
//! - A *batch* is a run of messages, by default up to 16 KiB, and is the unit of reading.
//! - The *directory* lists the segment's batches. It is stored in the *footer* when the segment is
//!   *sealed*, which ends its appends.
//! - The *bitmap* says which sequences are still *live*. A removal changes only the bitmap, and
//!   compaction reclaims the space later.
//!
//! Only the list of segments is always in memory. The rest is loaded into the shard's caches on
//! demand, and a read returns `Pending` meanwhile. For example, a cold read of message 1,234 finds
//! its segment in the list, loads the bitmap to see that the message is live, loads the directory
//! to find its batch, and then loads that batch.
//!
//! Writes are asynchronous, and are durable only once a [`Checkpoint`] says so. Until then,
//! recovery would repeat them from the WAL. The file formats are described in
//! `docs/internals/storage.md`.

mod batch;
mod cache;
mod checkpoint;
mod compaction;
mod direct;
mod directory;
mod excision;
mod files;
mod format;
mod live;
mod load;
mod publishers;
mod query;
mod reader;
mod repair;
mod salvage;
mod scrub;
mod segment;
mod small_reads;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod writer;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use ringmesh_ring::Time;

use self::batch::Usage;
pub(crate) use self::checkpoint::Checkpoint;
use self::checkpoint::Image;
pub(crate) use self::direct::{Reference, Referenced};
pub(crate) use self::files::{NAME as DIRECTORY, list};
use self::load::Miss;
use self::publishers::Activity;
pub(crate) use self::scrub::{Verified, Verifier};
use self::state::SegmentList;
pub(crate) use self::store::SegmentStore;
pub(crate) use self::writer::SyncMark;
use crate::error::{Error, Result};
use crate::io::{Queue, Task};
use crate::types::{ErasureCounts, is_blocking};
use crate::{Footprint, Lost, Message, Meta, Pending, Scan, Settings, Totals};

/// A handle to the messages of one partition. Methods without a comment behave like the method of
/// the same name on [`Partition`](crate::Partition).
///
/// Any read or removal may find corruption and drop messages; see [`Self::take_losses`].
#[derive(Clone)]
pub(crate) struct Segments(Rc<RefCell<SegmentList>>);

impl Segments {
    #[inline]
    pub(crate) fn totals(&self) -> Totals {
        self.0.borrow().totals()
    }

    pub(crate) fn get(&self, seq: u64) -> Result<Option<Meta>, Pending> {
        self.read(|state| state.meta(state.locate(seq)?.map(|(index, _)| (index, seq))))
    }

    pub(crate) fn next_from(&self, seq: u64) -> Result<Option<Meta>, Pending> {
        self.read(|state| state.meta(state.next(seq)?))
    }

    pub(crate) fn find_back(
        &self,
        from: u64,
        limit: usize,
        matches: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Option<u64>, Pending> {
        self.read(|state| state.find_back(from, limit, matches))
    }

    pub(crate) fn next_seq(&self, seq: u64) -> Result<Option<u64>, Pending> {
        self.read(|state| Ok(state.next(seq)?.map(|(_, seq)| seq)))
    }

    /// Given a live `seq`, returns a sequence up to which all later messages are live too. It needs
    /// no I/O, and so may stop short of the first gap.
    pub(crate) fn dense_until(&self, seq: u64) -> u64 {
        self.0.borrow().dense_until(seq)
    }

    pub(crate) fn contains(&self, seq: u64) -> Result<bool, Pending> {
        self.read(|state| Ok(state.locate(seq)?.is_some()))
    }

    pub(crate) fn count_from(&self, seq: u64) -> Result<u64, Pending> {
        self.read(|state| state.count_from(seq))
    }

    /// The sequence of the `n`-th newest message, counting from 0.
    pub(crate) fn nth_newest(&self, n: u64) -> Result<Option<u64>, Pending> {
        self.read(|state| state.nth_newest(n))
    }

    pub(crate) fn first_at(&self, time: u64) -> Result<u64, Pending> {
        let first = self.read(|state| state.first_at(time).map(Some))?;
        Ok(first.unwrap_or_else(|| self.totals().last_seq + 1))
    }

    pub(crate) fn read_body(&self, seq: u64, out: &mut Vec<u8>) -> Result<bool, Pending> {
        self.read(|state| state.read_body(seq, out))
    }

    pub(crate) fn share_body(&self, seq: u64) -> Result<Option<Bytes>, Pending> {
        self.read(|state| state.share_body(seq))
    }

    pub(crate) fn is_loading(&self, pending: Pending) -> bool {
        pending.load.is_some_and(|number| self.0.borrow().loads.is_running(number))
    }

    pub(crate) fn scan(
        &self,
        from: u64,
        limit: usize,
        matches: &mut dyn FnMut(u64, &[u8]) -> bool,
    ) -> Scan {
        self.scan_with_footprints(from, limit, |seq, subject, _| matches(seq, subject))
    }

    pub(crate) fn scan_with_footprints(
        &self,
        mut from: u64,
        mut limit: usize,
        mut matches: impl FnMut(u64, &[u8], Footprint) -> bool,
    ) -> Scan {
        let scan = self.read(|state| state.scan(&mut from, &mut limit, &mut matches).map(Some));
        scan.map_or(Scan::Pending(from), |scan| scan.unwrap_or(Scan::End))
    }

    /// Shares every other body, so that the tests cover both ways.
    #[cfg(test)]
    pub(crate) fn append(&self, message: Message<'_>) {
        let buffer = Bytes::copy_from_slice(message.body);
        let is_shared = message.seq.is_multiple_of(2);
        self.append_from(&Message { body: &buffer, ..message }, is_shared.then_some(&buffer));
    }

    /// Appends a message. `buffer` holds its body, if that can be shared.
    pub(crate) fn append_from(&self, message: &Message<'_>, buffer: Option<&Bytes>) {
        let mut state = self.0.borrow_mut();
        state.append(message, buffer);
        let activity = Activity::of_append(state.writer.queued_bytes());
        state.shared.publishers.borrow_mut().note(state.id, activity);
    }

    /// Runs `work` in turn with the loads of batches.
    pub(crate) fn spawn_short<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Task<T> {
        self.0.borrow().io.spawn(Queue::Short, move |_| Ok(work()))
    }

    /// Records that an appended message has not passed through the WAL. The store would otherwise
    /// not notice that a snapshot is filling its disk.
    pub(crate) fn count_unlogged(&self, message: &Message<'_>) {
        let bytes = (message.subject.len() + message.body.len()) as u64;
        self.0.borrow().shared.unlogged_bytes.update(|total| total + bytes);
    }

    /// Notes that a consumer waits for the WAL to record a delivery or an acknowledgement.
    pub(crate) fn on_consumer_waiting(&self) {
        let state = self.0.borrow();
        state.shared.publishers.borrow_mut().note(state.id, Activity::Consume);
    }

    pub(crate) fn remove(&self, seq: u64) -> Option<Meta> {
        self.run_blocking(|state| state.remove(seq, false))
    }

    /// Removes a message without reading it, and returns whether it existed. It may block to load
    /// the bitmap, unless [`contains`](Self::contains) has just succeeded.
    pub(crate) fn remove_known(&self, seq: u64, subject: &[u8], footprint: Footprint) -> bool {
        self.run_blocking(|state| state.remove_known(seq, Usage::of(subject.len(), footprint)))
    }

    pub(crate) fn erase(&self, seq: u64) -> Option<Meta> {
        self.run_blocking(|state| state.remove(seq, true))
    }

    /// `Pending` until the free space has been measured within `age_max`.
    pub(crate) fn await_probe(&self, now: Time, age_max: Duration) -> Result<(), Pending> {
        let state = self.0.borrow();
        if state.shared.measured_at.get() + age_max >= now {
            return Ok(());
        }
        state.shared.awaiting_probe.borrow_mut().insert(state.id);
        Err(Pending::UNSPECIFIED)
    }

    /// Erases what remains of the lost messages in an inclusive range.
    pub(crate) fn erase_lost(&self, first: u64, last: u64) {
        self.0.borrow_mut().erase_lost(first, last);
    }

    pub(crate) fn clear(&self) {
        let mut state = self.0.borrow_mut();
        state.clear();
        state.lost.clear();
    }

    pub(crate) fn skip_to(&self, last_seq: u64) {
        let mut state = self.0.borrow_mut();
        state.last_seq = state.last_seq.max(last_seq);
    }

    /// Sets `Totals::last_time`, after a snapshot whose last message had been removed.
    pub(crate) fn set_last_time(&self, time: u64) {
        self.0.borrow_mut().last_time = time;
    }

    pub(crate) fn configure(&self, settings: Settings) {
        self.0.borrow_mut().settings = settings;
    }

    pub(crate) fn settings(&self) -> Settings {
        self.0.borrow().settings
    }

    /// Whether a segment file may still hold an erased message.
    ///
    /// An erasure advances only through checkpoints, so the caller should take a checkpoint soon
    /// whenever both this and [`needs_checkpoint`](Self::needs_checkpoint) are true.
    pub(crate) fn has_pending_erasure(&self) -> bool {
        self.0.borrow().is_erasing()
    }

    pub(crate) fn erasures(&self) -> ErasureCounts {
        let state = self.0.borrow();
        ErasureCounts { requested: state.erasures, completed: state.erased }
    }

    /// Inserts messages that a repair has fetched. They must ascend, and must not be above the last
    /// sequence. Messages that already exist are skipped.
    pub(crate) fn insert(&self, mut messages: &[Message<'_>]) {
        while !messages.is_empty() {
            let count = self.run_blocking(|state| state.insert_some(messages).map(Some));
            messages = &messages[count.unwrap_or(messages.len())..];
        }
        self.0.borrow_mut().finish_insert();
    }

    pub(crate) fn lost(&self) -> Vec<Lost> {
        self.0.borrow().lost.clone()
    }

    /// Records a loss without removing anything.
    pub(crate) fn mark_lost(&self, lost: Lost) {
        self.0.borrow_mut().mark_lost(lost);
    }

    pub(crate) fn clear_lost(&self, first: u64, last: u64) {
        self.0.borrow_mut().clear_lost(first, last);
    }

    /// The ranges that were dropped as corrupt since the last call. They hold no live message, and
    /// the totals already exclude them. A new loss wakes the partition, so that it calls this.
    pub(crate) fn take_losses(&self) -> Vec<Lost> {
        std::mem::take(&mut self.0.borrow_mut().new_losses)
    }

    /// Captures the state, and starts to make what it refers to durable.
    ///
    /// `keep_references` must be set if the log has unapplied entries with a [`Reference`]. Such an
    /// entry points to its messages in a segment file, so the checkpoint then releases no files.
    pub(crate) fn checkpoint(&self, keep_references: bool) -> Checkpoint {
        self.0.borrow_mut().checkpoint(keep_references)
    }

    /// Releases the files that only earlier checkpoints named. The manifest must be durable.
    pub(crate) fn finish_checkpoint(&self, checkpoint: &Checkpoint) {
        self.0.borrow_mut().finish_checkpoint(checkpoint);
    }

    /// Whether a checkpoint would persist a compaction or a loss, or release files.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.0.borrow().needs_checkpoint
    }

    /// Returns to `state`, which is from the last finished checkpoint or from the checkpoint in
    /// progress. Corruption that was found since then is reported again as a new loss.
    pub(crate) fn rollback(&self, state: &[u8]) {
        let image = Image::parse(state).expect("the state of a checkpoint is valid");
        let state = &mut *self.0.borrow_mut();
        let lost = std::mem::take(&mut state.lost);
        state.restore(image, &[]);
        state.salvage_again(lost);
    }

    /// Removes all files. Neither the manifest nor the WAL may name the partition any more.
    pub(crate) fn destroy(&self) {
        self.0.borrow_mut().destroy();
    }

    /// The size from which a log entry should use a [`reference`](Self::reference) to its messages
    /// instead of containing them.
    ///
    /// A direct write takes several disk writes in series, so it is only for an entry that would
    /// give the WAL a backlog, on top of the `pending_bytes` that the WAL has yet to write. The
    /// size is much lower behind another direct write, for which the entry would have to wait
    /// anyway. `None` if direct writes are not allowed at the moment.
    pub(crate) fn direct_write_bytes_min(&self, pending_bytes: u64) -> Option<usize> {
        let state = self.0.borrow();
        let options = &state.shared.options;
        let bytes = if state.writer.has_direct_write_in_flight() {
            options.direct_write_bytes_min / 8
        } else {
            let room = options.wal_backlog_bytes.saturating_sub(pending_bytes);
            options.direct_write_bytes_min.max(files::to_usize(room))
        };
        state.shared.allows_direct_writes.get().then_some(bytes)
    }

    /// Starts to sync the messages from `first` on, and returns their location for a log entry.
    ///
    /// The `SyncMark` tells when that sync has completed. The entry must not be logged earlier, or
    /// a crash could leave it pointing to nothing. Returns `None` if some of the messages are no
    /// longer in any file.
    pub(crate) fn reference(&self, first: u64) -> Option<(Reference, SyncMark)> {
        self.0.borrow_mut().reference(first)
    }

    /// Reads the batches of a reference, and blocks meanwhile. Corrupt batches are left out.
    /// Returns `None` if the disk has failed, which also fails the store.
    pub(crate) fn read_reference(&self, reference: &Reference) -> Option<Referenced> {
        let mut state = self.0.borrow_mut();
        state.read_reference(reference).map_err(|error| state.io.report(error)).ok()
    }

    /// Runs `read`. If it misses the caches, starts to load what it lacks and returns `Pending`, or
    /// waits for the load if the caller is inside `blocking`.
    fn read<T: Default>(
        &self,
        mut read: impl FnMut(&mut SegmentList) -> Result<T, Miss>,
    ) -> Result<T, Pending> {
        if is_blocking() {
            return Ok(self.run_blocking(read));
        }
        let mut state = self.0.borrow_mut();
        loop {
            match read(&mut state) {
                Ok(value) => return Ok(value),
                Err(miss) if !state.has_completed_loads() => return Err(state.request(miss)),
                // A load has completed, and may have what is missing. Cache it and try again.
                Err(_) => state.poll_loads(),
            }
        }
    }

    /// Runs `run`, resolving its misses with blocking reads. If the disk fails, this returns the
    /// default and fails the store, so that nothing based on the result commits.
    fn run_blocking<T: Default>(
        &self,
        mut run: impl FnMut(&mut SegmentList) -> Result<T, Miss>,
    ) -> T {
        let mut state = self.0.borrow_mut();
        let mut is_first_miss = true;
        loop {
            let miss = match run(&mut state) {
                Ok(value) => return value,
                Err(miss) => miss,
            };
            // Keep the caches within their limits, but evict only once. A later eviction could drop
            // what an earlier miss of this call has loaded.
            if std::mem::take(&mut is_first_miss) {
                state.shared.caches.borrow_mut().shrink();
            }
            if state.has_completed_loads() {
                state.poll_loads();
            } else if let Err(error) = state.resolve(miss) {
                state.io.report(error);
                return T::default();
            }
        }
    }
}

/// Whether the state of a checkpoint names an encrypted file.
pub(crate) fn is_encrypted(state: &[u8]) -> bool {
    Image::parse(state)
        .is_some_and(|image| image.segments.iter().any(|segment| segment.summary.fingerprint != 0))
}

fn invalid_state(files: &files::Files) -> Error {
    Error::corruption(files.directory(), 0, "invalid segment list")
}
