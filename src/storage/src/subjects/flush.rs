//! Writes the changes that a checkpoint has for one partition, as a section of a new run. This runs
//! on a worker thread.
//!
//! For each changed subject, it looks up the old posting list, and writes the whole new list, or a
//! tombstone. A read thus stops at the first section that has its subject.
//!
//! The tail of a posting list has up to 64 sequences. For example, adding 3 sequences to a tail of
//! 10 writes only the list. Adding 3 to a tail of 63 moves 65 sequences to a page, and leaves the
//! newest as the tail. Unchanged pages stay in their older sections.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::sync::Arc;

use super::block::Value;
use super::database::{Chain, Coverage, Kind, Record, Section, missing, page_key};
use super::deltas::Deltas;
use super::key::Key;
use super::overlay::Delta;
use super::postings::{Packed, Postings};
use super::run::{Output, Reader};
use super::state::STAMP_EMPTY;
use super::table::{self, Builder};
use crate::error::Result;

/// The changes to one partition.
pub(super) struct Update {
    pub(super) partition: u64,
    /// A random number that the partition's own checkpoint stores too. After a restart, equal
    /// stamps show that the two belong together.
    pub(super) stamp: u64,
    /// The stamp of the state to which the layers apply: `STAMP_EMPTY` if the index was cleared.
    pub(super) parent: u64,
    /// Whether the index has all messages, or how far its rebuild has come.
    pub(super) coverage: Coverage,
    /// The added and removed sequences of each subject, in layers with the oldest first.
    pub(super) layers: Vec<Arc<Deltas>>,
    /// The subjects from which a message was securely erased.
    pub(super) erased: Vec<Key>,
}

/// A section that is being written.
struct Flush<'a> {
    /// The sections that it builds on.
    chain: Option<&'a Chain>,
    section: Section,
    out: &'a mut Output,
    /// By [`Kind`].
    readers: [Reader; 2],
    builders: [Builder; 2],
    /// The subject whose list is being rewritten.
    subject: &'a [u8],
    /// Its pages that may still change, by their first sequence. An empty page is a tombstone.
    pages: BTreeMap<u64, Vec<u8>>,
}

/// A posting list that is being rewritten. The buffers are reused.
#[derive(Default)]
struct List {
    /// The first sequence and the length of each finished page.
    pages: Vec<(u64, u64)>,
    /// The sequences after the finished pages.
    seqs: Vec<u64>,
    encoded: Vec<u8>,
}

/// The most sequences in a tail. A subject with few new messages therefore rewrites a page only now
/// and then. 64 is also the longest history of a key-value bucket, so a key never has pages. That
/// matters because only a list without pages stores footprints, with which its messages can be
/// removed without being read.
const TAIL_MAX: usize = 64;
/// A page with fewer sequences is merged with a changed neighbour.
const PAGE_LEN_MIN: usize = 256;
/// When the tail overflows, its sequences join the last page if that has fewer than this many.
/// Otherwise they start a new page.
const PAGE_LEN_OPEN: u64 = 1024;
const PAGE_BYTES_MAX: usize = 4040;

impl Update {
    /// Appends the section to `out`. `chain` has the partition's current sections.
    pub(super) fn write(&self, chain: Option<&Chain>, out: &mut Output) -> Result<()> {
        let chain = chain.filter(|_| self.parent != STAMP_EMPTY);
        let old = chain.map(Chain::record).unwrap_or_default();
        if old.stamp != self.parent {
            return Err(missing("the last checkpoint"));
        }
        let Self { partition, parent, stamp, coverage, .. } = *self;
        let record = Record { stamp, coverage, ..old };
        let size_before = out.size();
        let mut flush = Flush {
            chain,
            section: Section { partition, parent, record, ..Section::default() },
            out,
            readers: Default::default(),
            builders: Default::default(),
            subject: &[],
            pages: BTreeMap::new(),
        };
        flush.write_layers(&self.layers)?;
        let Flush { mut section, mut builders, .. } = flush;
        for (table, builder) in section.tables.iter_mut().zip(&mut builders) {
            *table = builder.finish(out)?;
        }
        section.file_bytes = out.size() - size_before;
        out.sections.push(section);
        Ok(())
    }
}

impl<'a> Flush<'a> {
    fn write_layers(&mut self, layers: &'a [Arc<Deltas>]) -> Result<()> {
        let mut rests: Vec<_> =
            layers.iter().map(|layer| layer.iter_from(&[]).peekable()).collect();
        let mut list = List::default();
        while let Some(subject) = rests.iter_mut().filter_map(|rest| Some(rest.peek()?.0)).min() {
            let mut deltas = rests
                .iter_mut()
                .filter_map(|rest| Some(rest.next_if(|(key, _)| *key == subject)?.1));
            let oldest = deltas.next().expect("some layer has the subject");
            let mut combined = None;
            deltas.for_each(|newer| combined.get_or_insert_with(|| oldest.clone()).extend(newer));
            let delta = combined.as_ref().unwrap_or(oldest);
            if !delta.is_empty() {
                self.subject = subject;
                self.write_subject(delta, layers, &mut list)?;
            }
        }
        Ok(())
    }

    fn write_subject(
        &mut self,
        delta: &Delta,
        layers: &[Arc<Deltas>],
        list: &mut List,
    ) -> Result<()> {
        // A put to a bucket has looked its subject up already, and mostly found it to be new.
        let is_new = delta.below == Some(0);
        let stored = if is_new { None } else { self.take(Kind::Subjects, self.subject)? };
        let old = stored.as_deref().map(Postings::parse).unwrap_or_default();
        self.merge_list(old, delta, list)?;
        self.write_pages(u64::MAX)?;
        if !list.encoded.is_empty() && list.pages.is_empty() {
            merge_footprints(old, layers, list);
        }
        self.section.record.subjects += u64::from(!list.encoded.is_empty());
        self.section.record.subjects -= u64::from(stored.is_some());
        self.put(Kind::Subjects, self.subject, &list.encoded)
    }

    /// Applies `delta` to one subject's posting list. Writes the changed pages, and leaves the
    /// subject's new value in `list.encoded`, which is empty if no sequence remains.
    fn merge_list(&mut self, old: Postings<'_>, delta: &Delta, list: &mut List) -> Result<()> {
        let mut added = delta.added.iter().peekable();
        let mut removed = delta.removed.iter().peekable();
        list.pages.clear();
        list.seqs.clear();
        for (page, first) in old.firsts.iter().enumerate() {
            let end = old.first_of(page + 1).unwrap_or(u64::MAX);
            let is_changed = added.peek().into_iter().chain(removed.peek()).any(|seq| *seq < end);
            // Rewrite a page if it has changes, or if the preceding page has left too few sequences
            // for a page of their own.
            if is_changed || (1..PAGE_LEN_MIN).contains(&list.seqs.len()) {
                let bytes = self.take_page(first)?;
                let seqs = Packed::parse(&mut &bytes[..]);
                merge_seqs(seqs, end, &mut added, &mut removed, &mut list.seqs);
                // Write pages only while many sequences are waiting. The rest may join the next
                // page or the tail. `PAGE_BYTES_MAX` serves as a count of sequences here.
                self.put_pages(list, PAGE_BYTES_MAX)?;
            } else {
                self.put_pages(list, 0)?;
                list.pages.push((first, old.count_before(page + 1) - old.count_before(page)));
            }
        }
        // If sequences of the last page are still in `list.seqs`, that page has been read already.
        // A long `list.seqs` then does not mean that the tail has overflowed.
        let is_last_page_stored = list.seqs.is_empty();
        merge_seqs(old.tail, u64::MAX, &mut added, &mut removed, &mut list.seqs);
        let is_overflowing = is_last_page_stored && list.seqs.len() > TAIL_MAX;
        // Read the last page back if the tail has become empty and must be refilled, or if the tail
        // overflows and that page has room.
        let is_needed = |(_, len): &mut (u64, u64)| {
            list.seqs.is_empty() || (is_overflowing && *len < PAGE_LEN_OPEN)
        };
        if let Some((first, _)) = list.pages.pop_if(is_needed) {
            let bytes = self.take_page(first)?;
            list.seqs.splice(..0, Packed::parse(&mut &bytes[..]).iter());
        }
        // Move all but the newest sequence to pages. A list always has a tail.
        if list.seqs.len() > TAIL_MAX {
            let last = list.seqs.pop();
            self.put_pages(list, 0)?;
            list.seqs.extend(last);
        }
        list.encoded.clear();
        if !list.seqs.is_empty() {
            Postings::encode(&list.pages, &list.seqs, &mut list.encoded);
        }
        Ok(())
    }

    /// Writes pages until at most `keep` sequences are left.
    fn put_pages(&mut self, list: &mut List, keep: usize) -> Result<()> {
        let mut rest = &list.seqs[..];
        while rest.len() > keep {
            let (page, others) = rest.split_at(Packed::fitting(rest, PAGE_BYTES_MAX));
            list.encoded.clear();
            Packed::encode(page, &mut list.encoded);
            self.put_page(page[0], list.encoded.clone())?;
            list.pages.push((page[0], page.len() as u64));
            rest = others;
        }
        list.seqs.drain(..list.seqs.len() - rest.len());
        Ok(())
    }

    /// Adds a page. It is held back, because the last page of a list may be taken again.
    fn put_page(&mut self, first: u64, page: Vec<u8>) -> Result<()> {
        self.pages.insert(first, page);
        self.write_pages(first)
    }

    /// Removes a page, and returns it.
    fn take_page(&mut self, first: u64) -> Result<Vec<u8>> {
        if let Some(page) = self.pages.insert(first, Vec::new()) {
            return Ok(page);
        }
        let page = self.take(Kind::Pages, &page_key(self.subject, first))?;
        page.map(|page| page.to_vec()).ok_or_else(|| missing("a page"))
    }

    /// Writes the pages and tombstones that begin below `end`.
    fn write_pages(&mut self, end: u64) -> Result<()> {
        while let Some(entry) = self.pages.first_entry().filter(|entry| *entry.key() < end) {
            let (first, page) = entry.remove_entry();
            self.put(Kind::Pages, &page_key(self.subject, first), &page)?;
        }
        Ok(())
    }

    /// The old value of a key, which the caller must replace.
    fn take(&mut self, kind: Kind, key: &[u8]) -> Result<Option<Value>> {
        let Some(chain) = self.chain else { return Ok(None) };
        let value = table::find(&mut self.readers[kind as usize], chain.tables(kind), key)?;
        self.section.record.bytes -=
            value.as_ref().map_or(0, |value| key.len() + value.len()) as u64;
        Ok(value)
    }

    fn put(&mut self, kind: Kind, key: &[u8], value: &[u8]) -> Result<()> {
        let bytes = (key.len() + value.len()) as u64;
        if !value.is_empty() {
            self.section.record.bytes += bytes;
        } else if self.chain.is_none() {
            return Ok(());
        }
        self.section.entry_bytes += bytes;
        self.builders[kind as usize].push(self.out, key, value)
    }
}

/// Appends footprints to the encoding of a list without pages. Each comes from the old list or from
/// the new changes, whichever has it.
fn merge_footprints(old: Postings<'_>, layers: &[Arc<Deltas>], list: &mut List) {
    let mut old = old.footprints().peekable();
    let footprints = list.seqs.iter().map(|seq| {
        while old.next_if(|(other, _)| other < seq).is_some() {}
        let kept = old.next_if(|(other, _)| other == seq).and_then(|(_, footprint)| footprint);
        kept.or_else(|| layers.iter().rev().find_map(|layer| layer.footprints.get(*seq)))
    });
    Postings::encode_footprints(footprints, &mut list.encoded);
}

/// Appends `old` with the changes below `end` applied.
fn merge_seqs(
    old: Packed<'_>,
    end: u64,
    added: &mut Peekable<impl Iterator<Item = u64>>,
    removed: &mut Peekable<impl Iterator<Item = u64>>,
    out: &mut Vec<u64>,
) {
    for seq in old.iter() {
        out.extend(std::iter::from_fn(|| added.next_if(|other| *other < seq)));
        while removed.next_if(|other| *other < seq).is_some() {}
        if removed.next_if_eq(&seq).is_none() && added.peek() != Some(&seq) {
            out.push(seq);
        }
    }
    out.extend(std::iter::from_fn(|| added.next_if(|other| *other < end)));
}
