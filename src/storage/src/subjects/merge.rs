//! Merges the changes of a checkpoint into the rows that one partition has in the subject database.
//!
//! Both the blocks and the changes are sorted by subject, so one pass rewrites the blocks that have
//! changes, and skips all others.
//!
//! The tail of a posting list has up to 64 sequences. For example, adding 3 sequences to a tail of
//! 10 rewrites only the block. Adding 3 to a tail of 63 moves 65 sequences to a page, and leaves
//! the newest as the tail.

use std::iter::Peekable;

use redb::Table;

use super::block::{Block, Builder, ROW_BYTES_MAX};
use super::database::{Bytes, Record, RedbResult, block_key, page_key, read_block, read_page};
use super::deltas::Deltas;
use super::footprints::Footprints;
use super::overlay::Delta;
use super::postings::{Packed, Postings};

/// The rows of one partition in a transaction. It keeps the partition's counts of subjects and
/// bytes in `record` up to date.
pub(super) struct Rows<'a, 't> {
    pub(super) table: &'a mut Table<'t, Bytes, Bytes>,
    pub(super) record: &'a mut Record,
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

impl Rows<'_, '_> {
    /// Applies `deltas`, which has the sequences that were added to and removed from each subject.
    pub(super) fn merge(&mut self, deltas: &Deltas) -> RedbResult<()> {
        let mut changes = deltas.iter_from(&[]).filter(|(_, delta)| !delta.is_empty()).peekable();
        let Some((first, _)) = changes.peek() else { return Ok(()) };
        let mut block = if self.record.bytes == 0 { Block::empty() } else { self.block(first)? };
        let mut out = Builder::new(&block.low);
        let mut list = List::default();
        loop {
            self.merge_block(&block, &mut changes, &deltas.footprints, &mut out, &mut list)?;
            // If the output is too small for a block of its own, continue with the following block
            // even if it has no changes. Otherwise skip to the block of the next change.
            let wanted = match block.high() {
                Some(high) if out.is_underfull() => Some(high),
                _ => changes.peek().map(|(subject, _)| *subject),
            };
            let Some(next) = wanted.map(|subject| self.block(subject)).transpose()? else {
                return self.put_blocks(out.finish(block.high()));
            };
            // Adjacent blocks are rebuilt together, with new bounds. The first of them keeps its
            // key and is overwritten, but the rows of the others must be deleted.
            if block.high() == Some(&next.low) {
                self.delete(&block_key(self.record.generation, &next.low))?;
            } else {
                let run = std::mem::replace(&mut out, Builder::new(&next.low));
                self.put_blocks(run.finish(block.high()))?;
            }
            block = next;
        }
    }

    pub(super) fn contains(&self, subject: &[u8]) -> RedbResult<bool> {
        Ok(self.record.subjects > 0 && self.block(subject)?.find(subject).is_some())
    }

    fn merge_block<'d>(
        &mut self,
        block: &Block,
        changes: &mut Peekable<impl Iterator<Item = (&'d [u8], &'d Delta)>>,
        footprints: &Footprints,
        out: &mut Builder,
        list: &mut List,
    ) -> RedbResult<()> {
        let mut cursor = block.seek(&[]);
        while let Some((subject, delta)) = changes.next_if(|(subject, _)| block.reaches(subject)) {
            while let Some((other, value)) = cursor.entry().filter(|(other, _)| *other < subject) {
                out.push(other, value);
                cursor.advance();
            }
            let old = cursor.entry().filter(|(other, _)| *other == subject).map(|(_, value)| value);
            if old.is_some() {
                self.record.subjects -= 1;
                cursor.advance();
            }
            let old = old.map(Postings::parse).unwrap_or_default();
            self.merge_list(old, delta, list)?;
            if !list.encoded.is_empty() {
                if list.pages.is_empty() {
                    merge_footprints(old, footprints, list);
                }
                self.record.subjects += 1;
                out.push(subject, &list.encoded);
            }
            self.put_blocks(out.blocks.drain(..))?;
        }
        while let Some((subject, value)) = cursor.entry() {
            out.push(subject, value);
            cursor.advance();
        }
        Ok(())
    }

    /// Applies `delta` to one subject's posting list. Writes the changed pages, and leaves the
    /// subject's new value for its block in `list.encoded`, which is empty if no sequence remains.
    fn merge_list(&mut self, old: Postings<'_>, delta: &Delta, list: &mut List) -> RedbResult<()> {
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
                // page or the tail. `ROW_BYTES_MAX` serves as a count of sequences here.
                self.put_pages(list, ROW_BYTES_MAX)?;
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
    fn put_pages(&mut self, list: &mut List, keep: usize) -> RedbResult<()> {
        let mut rest = &list.seqs[..];
        while rest.len() > keep {
            let (page, others) = rest.split_at(Packed::fitting(rest, ROW_BYTES_MAX));
            list.encoded.clear();
            Packed::encode(page, &mut list.encoded);
            self.put(&page_key(self.record.generation, page[0]), &list.encoded)?;
            list.pages.push((page[0], page.len() as u64));
            rest = others;
        }
        list.seqs.drain(..list.seqs.len() - rest.len());
        Ok(())
    }

    pub(super) fn put_blocks(&mut self, blocks: impl IntoIterator<Item = Block>) -> RedbResult<()> {
        let generation = self.record.generation;
        blocks
            .into_iter()
            .try_for_each(|block| self.put(&block_key(generation, &block.low), block.bytes()))
    }

    pub(super) fn put(&mut self, key: &[u8], value: &[u8]) -> RedbResult<()> {
        let old = self.table.insert(key, value)?.map_or(0, |old| key.len() + old.value().len());
        self.record.bytes = self.record.bytes + (key.len() + value.len()) as u64 - old as u64;
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> RedbResult<()> {
        let old = self.table.remove(key)?.map_or(0, |old| key.len() + old.value().len());
        self.record.bytes -= old as u64;
        Ok(())
    }

    fn block(&self, subject: &[u8]) -> RedbResult<Block> {
        read_block(self.table, self.record.generation, subject)
    }

    fn take_page(&mut self, first: u64) -> RedbResult<std::sync::Arc<[u8]>> {
        let bytes = read_page(self.table, self.record.generation, first)?;
        self.delete(&page_key(self.record.generation, first))?;
        Ok(bytes)
    }
}

/// Appends footprints to the encoding of a list without pages. Each comes from the old list or from
/// the new changes, whichever has it.
fn merge_footprints(old: Postings<'_>, added: &Footprints, list: &mut List) {
    let mut old = old.footprints().peekable();
    let footprints = list.seqs.iter().map(|seq| {
        while old.next_if(|(other, _)| other < seq).is_some() {}
        let kept = old.next_if(|(other, _)| other == seq).and_then(|(_, footprint)| footprint);
        kept.or_else(|| added.get(*seq))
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
