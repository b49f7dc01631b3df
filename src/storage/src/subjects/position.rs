//! Remembers where the most recently used subject is in each layer of a subject index.
//!
//! The index has layers of recent changes in memory, in which a subject has a slot. Below them is a
//! database, whose rows are blocks of subjects, each subject with the posting list of its
//! sequences.
//!
//! A key-value put checks its subject, adds a sequence, checks the limit and removes a sequence.
//! Only the first of these steps searches. The others go straight to the entries that it found.
//!
//! A position records where the subject's entries are, not what they contain, so it stays valid
//! when their contents change. Code that changes another subject first [seeks](Position::seek) to
//! that subject, which forgets the old places. Code that replaces a layer must
//! [reset](Position::reset) the position.

use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use super::block::Block;
use super::deltas::Deltas;
use super::loader::{Loader, Source};
use super::overlay::Delta;
use crate::types::Pending;

#[derive(Default)]
pub(super) struct Position {
    subject: Vec<u8>,
    /// The subject's slot in the layers that have been searched so far, newest first. `None` for a
    /// layer that has no change to the subject.
    slots: Vec<Option<usize>>,
    /// The block that covers the subject, and the byte range of the subject's posting list in it.
    /// The reference is weak, or every stream's index would keep one block in memory beyond the
    /// cache's budget.
    stored: Option<(Weak<Block>, Option<Range<usize>>)>,
}

/// A subject's row in the database: the block that covers it, and its posting list if it has one.
pub(super) struct Stored {
    block: Arc<Block>,
    list: Option<Range<usize>>,
}

impl Position {
    /// Moves to `subject`, unless it is there.
    pub(super) fn seek(&mut self, loader: &Loader, subject: &[u8]) {
        // After a reset `self.subject` is unchanged, but it must be searched for again. That counts
        // as a new lookup too.
        if self.slots.is_empty() && self.stored.is_none() || self.subject != subject {
            loader.lookups.update(|count| count + 1);
            self.reset();
            subject.clone_into(&mut self.subject);
        }
    }

    pub(super) fn reset(&mut self) {
        self.slots.clear();
        self.stored = None;
    }

    /// The subject's slot in `layer`, which has `depth` layers above it. The caller must have asked
    /// for the slots in those layers first.
    pub(super) fn slot(&mut self, depth: usize, layer: &Deltas) -> Option<usize> {
        if depth == self.slots.len() {
            self.slots.push(layer.slot(&self.subject));
        }
        self.slots[depth]
    }

    /// Like [`slot`](Self::slot), and returns what is there.
    pub(super) fn delta<'a>(&mut self, depth: usize, layer: &'a Deltas) -> Option<&'a Delta> {
        self.slot(depth, layer).map(|slot| layer.at(slot))
    }

    /// Notes that the top layer has gained or lost the subject.
    pub(super) fn set_top(&mut self, slot: Option<usize>) {
        self.slots[0] = slot;
    }

    /// The subject's row. If it is not cached, this starts to load it.
    pub(super) fn load(&mut self, loader: &Rc<Loader>, source: Source) -> Result<Stored, Pending> {
        match self.known() {
            Some(stored) => Ok(stored),
            None => loader.block(source, &self.subject, 0).map(|block| self.search(block)),
        }
    }

    /// The subject's row, if it is cached.
    pub(super) fn cached(&mut self, loader: &Loader, source: Source) -> Option<Stored> {
        self.known().or_else(|| {
            let block = loader.cache.borrow().block(source.version, &self.subject)?;
            Some(self.search(block))
        })
    }

    fn known(&self) -> Option<Stored> {
        let (block, list) = self.stored.as_ref()?;
        Some(Stored { block: block.upgrade()?, list: list.clone() })
    }

    fn search(&mut self, block: Arc<Block>) -> Stored {
        let list = block.find(&self.subject);
        self.stored = Some((Arc::downgrade(&block), list.clone()));
        Stored { block, list }
    }
}

impl Stored {
    /// The encoded posting list, if the subject has one.
    pub(super) fn list(&self) -> Option<&[u8]> {
        Some(&self.block.bytes()[self.list.clone()?])
    }
}
