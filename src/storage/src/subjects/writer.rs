//! Writes a checkpoint's changes to the subject database. This runs on a worker thread.
//!
//! Normally the changes are merged into the existing file. From time to time, the writer also
//! copies the live rows to a new file, and abandons the old file. A copy:
//!
//! - drops the rows of partitions that were cleared or removed, and so returns their space;
//! - encrypts the rows with the current key, after a key rotation;
//! - destroys the free pages that may still hold the name of an erased subject.
//!
//! A copy is expensive, so after an erasure it waits one checkpoint for every 16 MiB of live rows.
//! With 40 MiB, the copy happens at the third checkpoint, counting the checkpoint that has the
//! erasure.
//!
//! The keys of a partition's rows start with its generation, so a new generation drops all its rows
//! at once.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use super::block::Builder;
use super::cache::{Address, Row};
use super::database::{Coverage, Record, Snapshot, Transaction, encode, file_path, page_key};
use super::deltas::Deltas;
use super::key::Key;
use super::merge::Rows;
use super::postings::Postings;
use crate::error::{Error, Result};
use crate::frame::Codec;
use crate::io::Fs;

/// Everything that the worker thread needs to write one checkpoint's changes.
pub(crate) struct Writer {
    pub(super) directory: PathBuf,
    pub(super) codec: Codec,
    pub(super) snapshot: Option<Arc<Snapshot>>,
    /// The number and id that a new file gets.
    pub(super) new_file_number: u64,
    pub(super) new_file_id: u64,
    /// The partitions whose rows are to be dropped, before the updates.
    pub(super) dropped: BTreeSet<u64>,
    pub(super) updates: Vec<Update>,
    /// The old file holds subjects that must be destroyed, although no update says so: a partition
    /// was removed, or a message was erased from a partition that is now empty.
    pub(super) drops_erased: bool,
}

/// The changes to one partition.
pub(super) struct Update {
    pub(super) partition: u64,
    /// A random number that the partition's own checkpoint stores too. After a restart, equal
    /// stamps show that the two belong together.
    pub(super) stamp: u64,
    /// Whether the index has all messages, or how far its rebuild has come.
    pub(super) coverage: Coverage,
    /// The partition's existing rows are dropped before the layers are applied.
    pub(super) clears: bool,
    /// The added and removed sequences of each subject, in layers with the oldest first.
    pub(super) layers: Vec<Arc<Deltas>>,
    /// The subjects from which a message was securely erased.
    pub(super) erased: Vec<Key>,
}

/// The new state of the database. It is durable, but has no effect until its root is in the
/// manifest.
pub(crate) struct Written {
    root: Vec<u8>,
    pub(super) snapshot: Option<Arc<Snapshot>>,
    /// Set if the database was found corrupt, and must be discarded. The checkpoint is valid
    /// without it.
    pub(super) corruption: Option<Error>,
}

/// The size of a record, as far as it matters for the decision to copy.
const RECORD_BYTES: u64 = 64;
/// A file this many times larger than its live rows is copied. Half-full pages and the two previous
/// commits can account for a factor of six without any garbage.
const AMPLIFICATION_MAX: u64 = 8;
const SLACK_BYTES: u64 = 1 << 20;
/// After an erasure, the copy waits one checkpoint for each this many bytes of live rows. That
/// bounds the average amount of copying per checkpoint.
const ERASURE_BYTES: u64 = 16 << 20;

impl Writer {
    /// Writes and syncs the changes. After an error the previous root is still valid.
    pub(crate) fn run(self, fs: &Fs) -> Result<Written> {
        match self.write(fs) {
            Ok(snapshot) => {
                let root =
                    snapshot.as_ref().map(|snapshot| encode(&snapshot.root)).unwrap_or_default();
                Ok(Written { root, snapshot, corruption: None })
            }
            // The index can be rebuilt from the messages, so its corruption must not fail the
            // checkpoint.
            Err(error @ Error::Corruption { .. }) => {
                Ok(Written { root: Vec::new(), snapshot: None, corruption: Some(error) })
            }
            Err(error) => {
                fs.discard(&file_path(&self.directory, self.new_file_number));
                Err(error)
            }
        }
    }

    fn write(&self, fs: &Fs) -> Result<Option<Arc<Snapshot>>> {
        // If all partitions of the old file are dropped, the file is not needed at all.
        let is_kept = |partition| !self.dropped.contains(partition);
        let old = self.snapshot.as_ref().filter(|snapshot| snapshot.records.keys().any(is_kept));
        let new = match old {
            None if self.updates.is_empty() => return Ok(None),
            None => self.create(fs)?.commit(|transaction| self.apply(transaction))?,
            // The encryption key has changed, so copy all rows to a file with the new key.
            Some(old) if old.root.fingerprint != self.codec.fingerprint() => {
                self.create(fs)?.commit(|transaction| {
                    copy(old, transaction).and_then(|()| self.apply(transaction))
                })?
            }
            // Nothing has changed, and no erasure is counting checkpoints until its copy.
            Some(old) if self.is_empty() && old.root.erasure_age == 0 => {
                return Ok(Some(old.clone()));
            }
            Some(old) => self.compact(
                fs,
                old.begin(&self.codec)?.commit(|transaction| self.apply(transaction))?,
            )?,
        };
        new.file().sync()?;
        Ok(Some(Arc::new(new)))
    }

    fn is_empty(&self) -> bool {
        self.updates.is_empty() && self.dropped.is_empty() && !self.drops_erased
    }

    fn create(&self, fs: &Fs) -> Result<Transaction> {
        let new_file = (self.new_file_number, self.new_file_id);
        Transaction::create(fs, &self.directory, &self.codec, new_file)
    }

    fn apply(&self, transaction: &mut Transaction) -> Result<()> {
        let mut has_erased = self.drops_erased;
        for partition in &self.dropped {
            let Some(record) = transaction.records.get(partition) else { continue };
            transaction.root.garbage_bytes += record.bytes;
            transaction.set_record(*partition, None)?;
        }
        for update in &self.updates {
            has_erased |= update.apply(transaction)?;
        }
        // Count the checkpoints since the name of an erased subject was left in the file, so that
        // `compact` knows when to copy. 0 means that the file has no such name.
        let age = &mut transaction.root.erasure_age;
        *age += u64::from(has_erased || *age > 0);
        Ok(())
    }

    /// Copies the database if that is due. It is optional, so a full disk only postpones it.
    fn compact(&self, fs: &Fs, snapshot: Snapshot) -> Result<Snapshot> {
        let live: u64 = snapshot.records.values().map(|record| RECORD_BYTES + record.bytes).sum();
        let is_due = snapshot.root.garbage_bytes > live / 2
            || snapshot.file().size() > live * AMPLIFICATION_MAX + SLACK_BYTES
            || snapshot.root.erasure_age * ERASURE_BYTES > live;
        if !is_due || fs.free_space(&self.directory).is_ok_and(|free| free < 2 * live) {
            return Ok(snapshot);
        }
        match self.create(fs).and_then(|new| new.commit(|transaction| copy(&snapshot, transaction)))
        {
            Err(error) if error.is_disk_full() => {
                fs.remove(&file_path(&self.directory, self.new_file_number))?;
                Ok(snapshot)
            }
            result => result,
        }
    }
}

impl Update {
    /// Applies the update. Returns whether the file may hold an erased subject that is no longer in
    /// the index.
    fn apply(&self, transaction: &mut Transaction) -> Result<bool> {
        let old = transaction.records.get(&self.partition).copied();
        let mut record = match old {
            Some(old) if !self.clears => old,
            _ => {
                transaction.root.garbage_bytes += old.map_or(0, |old| old.bytes);
                transaction.root.generation += 1;
                Record { generation: transaction.root.generation, ..Record::default() }
            }
        };
        record.stamp = self.stamp;
        record.coverage = self.coverage;
        let has_erased = transaction.with_rows(|table| {
            let mut rows = Rows { table, record: &mut record };
            self.layers.iter().try_for_each(|layer| rows.merge(layer))?;
            // A subject that still has other messages stays in the index, so its name need not be
            // destroyed.
            for subject in &self.erased {
                if !rows.contains(subject)? {
                    return Ok(true);
                }
            }
            Ok(false)
        })?;
        transaction.set_record(self.partition, Some(record))?;
        Ok(has_erased)
    }
}

impl Written {
    /// What the manifest must store for `SubjectStore::open`; empty without a database.
    pub(crate) fn root(&self) -> &[u8] {
        &self.root
    }
}

fn copy(from: &Snapshot, to: &mut Transaction) -> Result<()> {
    to.root.generation = from.root.generation;
    for (partition, old) in &from.records {
        let mut record = Record { bytes: 0, ..*old };
        if old.subjects > 0 {
            copy_rows(from, to, &mut record)?;
        }
        to.set_record(*partition, Some(record))?;
    }
    Ok(())
}

/// Copies a partition's rows. The blocks are built anew instead of copied, because the bounds of an
/// old block may contain the name of an erased subject.
fn copy_rows(from: &Snapshot, to: &Transaction, record: &mut Record) -> Result<()> {
    let generation = record.generation;
    let mut out = Builder::new(&[]);
    // Walk the blocks in order of their subjects. Each block's upper bound is where the next block
    // starts, and the last block has no bound.
    let mut low = Some(Key::from(&[][..]));
    while let Some(subject) = low {
        let Row::Block(block) = from.read(generation, &Address::Block(subject))? else {
            unreachable!("the address of a block")
        };
        let mut cursor = block.seek(&[]);
        while let Some((subject, value)) = cursor.entry() {
            out.push(subject, value);
            for first in Postings::parse(value).firsts.iter() {
                let Row::Page(_, page) = from.read(generation, &Address::Page(first))? else {
                    unreachable!("the address of a page")
                };
                to.with_rows(|table| {
                    Rows { table, record }.put(&page_key(generation, first), &page)
                })?;
            }
            cursor.advance();
        }
        to.with_rows(|table| Rows { table, record }.put_blocks(out.blocks.drain(..)))?;
        low = block.high().map(Key::from);
    }
    to.with_rows(|table| Rows { table, record }.put_blocks(out.finish(None)))
}
