//! Remembers where the most recently used subject is in each layer of a subject index.
//!
//! The index has layers of recent changes in memory, in which a subject has a slot. Below them is a
//! database, which has the posting list of each subject's sequences.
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

use super::block::{Block, Value};
use super::database::Kind;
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
    stored: Stored,
}

/// What the database has for the subject.
#[derive(Default)]
enum Stored {
    #[default]
    Unknown,
    Absent,
    /// The block and the byte range of the posting list. The reference is weak, or every stream's
    /// index would keep one block in memory beyond the cache's budget.
    At(Weak<Block>, Range<usize>),
}

impl Position {
    /// Moves to `subject`, unless it is there.
    pub(super) fn seek(&mut self, loader: &Loader, subject: &[u8]) {
        // After a reset `self.subject` is unchanged, but it must be searched for again. That counts
        // as a new lookup too.
        if self.slots.is_empty() && matches!(self.stored, Stored::Unknown)
            || self.subject != subject
        {
            loader.lookups.update(|count| count + 1);
            self.reset();
            subject.clone_into(&mut self.subject);
        }
    }

    pub(super) fn reset(&mut self) {
        self.slots.clear();
        self.stored = Stored::Unknown;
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

    /// The subject's posting list in the database, if it has one. If that is not known without a
    /// wait, this starts to load it.
    pub(super) fn load(
        &mut self,
        loader: &Rc<Loader>,
        source: Source,
    ) -> Result<Option<Value>, Pending> {
        self.find(|subject| loader.find(source, Kind::Subjects, subject))
    }

    /// Like [`load`](Self::load), but consults only the cache, and loads nothing.
    pub(super) fn cached(
        &mut self,
        loader: &Loader,
        source: Source,
    ) -> Result<Option<Value>, Pending> {
        self.find(|subject| loader.find_cached(source, subject))
    }

    fn find(
        &mut self,
        search: impl FnOnce(&[u8]) -> Result<Option<Value>, Pending>,
    ) -> Result<Option<Value>, Pending> {
        match &self.stored {
            Stored::Unknown => {}
            Stored::Absent => return Ok(None),
            Stored::At(block, range) => {
                if let Some(block) = block.upgrade() {
                    return Ok(Some(Value { block, range: range.clone() }));
                }
            }
        }
        let found = search(&self.subject)?;
        self.stored = found.as_ref().map_or(Stored::Absent, |Value { block, range }| {
            Stored::At(Arc::downgrade(block), range.clone())
        });
        Ok(found)
    }
}
