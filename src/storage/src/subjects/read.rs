//! Reads of a durable subject index: lookups, ordered scans and the number of subjects.
//!
//! The index maps each subject to the sequences of its messages, and is a stack. At the bottom are
//! the database's sections as of the last checkpoint, called the *base*. Above them are layers of
//! changes in memory. A read returns `Pending` if it needs a block that is not cached.
//!
//! - A lookup collects the subject's changes from the newest layer down, and applies them to the
//!   subject's sequences in the base.
//! - A scan merges the layers and the base in subject order. It skips *emptied* subjects, whose
//!   messages have all been removed, but which a layer or a run still names. After a large purge there can be millions
//!   in a row, so a scan yields after 4,096 and records the range that it found empty. The retry
//!   jumps over that range.
//! - The number of subjects is the base's number plus each layer's net change. A blind write does
//!   not know whether it created or emptied its subject. Counting first looks up those subjects,
//!   1,024 per call.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::rc::Rc;
use std::sync::Arc;

use super::database::{Kind, page_key};
use super::deltas::{Deltas, Iter};
use super::key::Key;
use super::loader::{Loader, Source};
use super::overlay::{FrozenLayer, NONE};
use super::position::Position;
use super::postings::Postings;
use super::state::Layers;
use super::table::Cursor;
use super::view::{Changes, View};
use crate::types::{Footprint, Pending, SubjectState, Visit, blocking, is_blocking};

/// The layers that a read sees.
#[derive(Clone, Copy)]
pub(super) struct Stack<'a> {
    pub(super) loader: &'a Rc<Loader>,
    /// `None` if the base is empty or hidden.
    pub(super) source: Option<Source>,
    /// The layers that a checkpoint has taken and that no longer change, oldest first.
    pub(super) frozen: &'a [FrozenLayer],
    /// The layer that takes new changes. `None` if the read is to see only the layers below it.
    pub(super) top: Option<&'a Deltas>,
}

/// An ordered scan.
struct Scan<'a> {
    stack: Stack<'a>,
    /// The rest of each layer, newest first.
    layers: Vec<Peekable<Iter<'a>>>,
    /// The scan has passed every subject that sorts before `position`.
    position: Vec<u8>,
    /// The first of the emptied subjects that were passed since the last visit, and their number.
    emptied: Option<(Key, usize)>,
}

/// The consecutive emptied subjects after which a scan yields.
const EMPTIED_MAX: usize = 4096;
/// How many ranges of emptied subjects are remembered.
const EMPTY_RANGES_MAX: usize = 8;
/// When the visitor asks to skip ahead, the scan steps over at most this many subjects. If the
/// target is further away, the scan searches for it instead.
const STEPS_MAX: usize = 8;
/// The most blind changes that one call for the subject count looks up.
const COUNTED_MAX: usize = 1024;
/// After this many calls that each found new blind changes, the count looks up the remaining
/// changes with blocking reads, if there are few. Otherwise a steady trickle of new subjects would
/// keep the count pending for ever.
const COUNT_ATTEMPTS_MAX: u32 = 4;
/// The most blind changes that the count looks up with blocking reads.
const COUNTED_BLOCKING_MAX: usize = 32;

impl<'a> Stack<'a> {
    /// The stack of the base and `frozen`. A layer that clears the index hides everything below it.
    pub(super) fn below(
        loader: &'a Rc<Loader>,
        source: Option<Source>,
        frozen: &'a [FrozenLayer],
    ) -> Self {
        match frozen.iter().rposition(|layer| layer.clears) {
            Some(first) => Self { loader, source: None, frozen: &frozen[first..], top: None },
            None => Self { loader, source, frozen, top: None },
        }
    }

    /// Runs `read` on the sequences of a subject. `position` caches places in this stack's layers,
    /// so it must not be shared with another stack.
    pub(super) fn view<T>(
        self,
        position: &mut Position,
        subject: &[u8],
        read: impl FnOnce(&View<'_>) -> Result<T, Pending>,
    ) -> Result<T, Pending> {
        position.seek(self.loader, subject);
        // Two layers need no allocation. There are more only while checkpoints keep failing.
        let mut few = [(&NONE, &NONE); 2];
        let mut many;
        let changes = if self.frozen.len() < few.len() {
            &mut few[..]
        } else {
            many = vec![(&NONE, &NONE); self.frozen.len() + 1];
            &mut many[..]
        };
        let mut count = 0;
        for (depth, layer) in self.layers().enumerate() {
            let Some(delta) = position.delta(depth, layer) else { continue };
            changes[count] = delta.changes();
            count += 1;
            // This layer removes every older sequence of the subject, so the lower layers and the
            // base need not be read.
            if delta.is_complete() {
                return self.with_view(subject, None, &changes[..count], read);
            }
        }
        let stored = self.source.map(|source| position.load(self.loader, source)).transpose()?;
        self.with_view(subject, stored.flatten().as_deref(), &changes[..count], read)
    }

    /// The number of sequences of the subject at `position`, if that needs no read.
    ///
    /// It sums the changes from the newest layer down, and stops at the first layer that knows how
    /// many sequences the subject has `below` that layer. If no layer knows, the base must be
    /// cached.
    pub(super) fn cached_count(self, position: &mut Position) -> Option<u64> {
        let mut added = 0;
        let mut removed = 0;
        let mut below = None;
        for (depth, layer) in self.layers().enumerate() {
            let Some(delta) = position.delta(depth, layer) else { continue };
            added += delta.added.len();
            removed += delta.removed.len();
            below = delta.below;
            if below.is_some() {
                break;
            }
        }
        if below.is_none()
            && let Some(source) = self.source
        {
            let stored = position.cached(self.loader, source).ok()?;
            below = stored.map(|list| Postings::parse(&list).len());
        }
        Some((below.unwrap_or(0) + added).saturating_sub(removed))
    }

    /// The sizes with which the message `seq` counts towards the stream's totals, if the index has
    /// them. The caller can then remove the message without reading it.
    pub(super) fn footprint(self, view: &View<'_>, seq: u64) -> Option<Footprint> {
        let added = self.layers().find_map(|layer| layer.footprints.get(seq));
        added.or_else(|| view.base.footprints().find(|(other, _)| *other == seq)?.1)
    }

    /// Newest first.
    fn layers(self) -> impl Iterator<Item = &'a Deltas> {
        self.top.into_iter().chain(self.frozen.iter().rev().map(|layer| &*layer.deltas))
    }

    fn with_view<T>(
        self,
        subject: &[u8],
        base: Option<&[u8]>,
        changes: &[Changes<'_>],
        read: impl FnOnce(&View<'_>) -> T,
    ) -> T {
        let page = |first| {
            let source = self.source.ok_or(Pending::UNSPECIFIED)?;
            let page = self.loader.find(source, Kind::Pages, &page_key(subject, first))?;
            page.ok_or_else(|| self.loader.on_missing(source, "a page"))
        };
        read(&View { base: base.map(Postings::parse).unwrap_or_default(), changes, page: &page })
    }
}

impl Layers {
    /// Runs `read` on the sequences of a subject.
    pub(super) fn view<T>(
        &self,
        subject: &[u8],
        read: impl FnOnce(&View<'_>) -> Result<T, Pending>,
    ) -> Result<T, Pending> {
        self.stack().view(&mut self.position.borrow_mut(), subject, read)
    }

    /// Visits the subjects from `from`, inclusive.
    pub(super) fn scan(
        &self,
        from: Vec<u8>,
        visit: &mut dyn FnMut(&[u8], SubjectState) -> Visit,
    ) -> Result<(), Pending> {
        let mut scan =
            Scan { stack: self.stack(), layers: Vec::new(), position: from, emptied: None };
        let result = scan.run(self, visit);
        // The scan was interrupted within a run of emptied subjects. Remember the run, so that the
        // retry jumps over it.
        if let (Err(Pending { .. }), Some((start, _))) = (result, scan.emptied) {
            let mut ranges = self.empty_ranges.borrow_mut();
            ranges.retain(|range| range.start != start);
            ranges.truncate(EMPTY_RANGES_MAX - 1);
            ranges.push_front(start..scan.position[..].into());
        }
        result
    }

    /// The number of subjects, if all blind changes are resolved.
    pub(super) fn known_count(&self) -> Option<u64> {
        let stack = self.stack();
        let base = stack.source.map_or(0, |_| self.base.subjects);
        let net = stack.frozen.iter().map(|layer| layer.net_subjects).sum::<i64>();
        (self.uncounted() == 0).then(|| base.saturating_add_signed(net + self.top.net_subjects))
    }

    /// The number of subjects. It is `Pending` until all blind changes have been looked up.
    pub(super) fn subject_count(&mut self) -> Result<u64, Pending> {
        // Count a failed attempt only if new blind changes have arrived since the last call.
        // Working through a large backlog also takes many calls, but ends without blocking.
        if self.uncounted() > self.left_uncounted {
            self.count_attempts = self.count_attempts.saturating_add(1);
        }
        let result = self.resolve_count();
        self.left_uncounted = self.uncounted();
        self.is_count_awaited = result.is_err();
        result
    }

    /// Looks up some blind changes if the count is awaited. A caller that asks only now and then
    /// could otherwise never catch up with the writes.
    pub(super) fn count_some(&mut self) {
        if self.is_count_awaited && self.resolve_some().is_ok() && self.uncounted() > 0 {
            self.loader.wake(self.partition);
        }
    }

    fn resolve_count(&mut self) -> Result<u64, Pending> {
        let is_starving =
            self.count_attempts > COUNT_ATTEMPTS_MAX && self.uncounted() <= COUNTED_BLOCKING_MAX;
        loop {
            if let Some(count) = self.known_count() {
                self.count_attempts = 0;
                return Ok(count);
            }
            if is_starving { blocking(|| Ok(self.resolve_some())) } else { self.resolve_some() }?;
            // The batch is done, but more subjects remain. No disk read is outstanding that would
            // wake the caller, so wake it ourselves.
            if !is_blocking() && self.uncounted() > 0 {
                self.loader.wake(self.partition);
                return Err(Pending::UNSPECIFIED);
            }
        }
    }

    fn uncounted(&self) -> usize {
        let frozen = self.stack().frozen.iter().map(|layer| layer.uncounted.len());
        self.top.uncounted.len() + frozen.sum::<usize>()
    }

    /// Looks up a batch of the subjects that were changed blindly.
    fn resolve_some(&mut self) -> Result<(), Pending> {
        let top = self.frozen.len();
        let mut budget = COUNTED_MAX;
        let mut result = Ok(());
        let mut position = Position::default();
        // Layers are numbered from the oldest frozen layer, and `top` is the number of the top
        // layer. Skip the layers that the stack hides because a later layer clears the index.
        for layer in top - self.stack().frozen.len()..=top {
            let uncounted = self.uncounted_of(layer);
            let batch: Vec<Key> = uncounted.drain(..budget.min(uncounted.len())).collect();
            budget -= batch.len();
            for subject in batch.into_iter().rev() {
                position.reset();
                match self.stack_below(layer).view(&mut position, &subject, |view| Ok(view.len())) {
                    Ok(below) => self.resolve(layer, &subject, below),
                    Err(Pending { .. }) => {
                        self.uncounted_of(layer).push_front(subject);
                        result = Err(Pending::UNSPECIFIED);
                    }
                }
            }
        }
        result
    }

    fn uncounted_of(&mut self, layer: usize) -> &mut VecDeque<Key> {
        self.frozen.get_mut(layer).map_or(&mut self.top.uncounted, |frozen| &mut frozen.uncounted)
    }

    /// Adds a blindly changed subject to the count of `layer`, now that we know that it has `below`
    /// sequences in the lower layers and the base.
    fn resolve(&mut self, layer: usize, subject: &[u8], below: u64) {
        let (deltas, net_subjects) = match self.frozen.get_mut(layer) {
            None => (&mut self.top.deltas, &mut self.top.net_subjects),
            Some(frozen) => {
                // While a checkpoint's worker thread shares the layer, its deltas cannot change, so
                // only the layer's total is updated.
                let Some(deltas) = Arc::get_mut(&mut frozen.deltas) else {
                    let delta =
                        frozen.deltas.get(subject).expect("an uncounted subject has a delta");
                    frozen.net_subjects += delta.net_subjects(below);
                    frozen.is_counted_apart = true;
                    return;
                };
                (deltas, &mut frozen.net_subjects)
            }
        };
        let delta = deltas.get_mut(subject).expect("an uncounted subject has a delta");
        delta.below = Some(below);
        *net_subjects += delta.net_subjects(below);
    }
}

impl<'a> Scan<'a> {
    fn run(
        &mut self,
        state: &Layers,
        visit: &mut dyn FnMut(&[u8], SubjectState) -> Visit,
    ) -> Result<(), Pending> {
        let Stack { loader, source, .. } = self.stack;
        let mut base = source.map(|source| loader.cursor(source)).transpose()?;
        let mut changes = Vec::new();
        self.skip_empty_range(state);
        self.layers.extend(self.stack.layers().map(|it| it.iter_from(&self.position).peekable()));
        // A scan that has passed some subjects is likely to pass many. Any other may need just one.
        let mut passed = if self.emptied.is_some() { STEPS_MAX } else { 0 };
        let mut is_base_at_position = false;
        loop {
            if !std::mem::take(&mut is_base_at_position)
                && let (Some(source), Some(cursor)) = (source, &mut base)
            {
                loader.seek(source, cursor, &self.position, passed >= STEPS_MAX)?;
            }
            let changed = self.layers.iter_mut().filter_map(|layer| Some(layer.peek()?.0)).min();
            // Take whichever sorts first: the base's next subject, or the next subject that a layer
            // has changed.
            let (subject, stored) = match (base.as_ref().and_then(Cursor::entry), changed) {
                (Some((stored, list)), _) if changed.is_none_or(|next| stored <= next) => {
                    (stored, Some(list))
                }
                (_, Some(changed)) => (changed, None),
                (_, None) => return Ok(()),
            };
            let is_in_base = stored.is_some();
            let is_complete = self.take_changes(subject, &mut changes);
            // An empty list is a tombstone.
            let stored = stored.filter(|list| !is_complete && !list.is_empty());
            passed += 1;
            let Some(found) =
                self.stack.with_view(subject, stored, &changes, |view| view.state())?
            else {
                self.pass_emptied(state, subject)?;
                continue;
            };
            self.emptied = None;
            match visit(subject, found) {
                Visit::Stop => return Ok(()),
                Visit::Seek(target) if *target > *subject => {
                    self.position = target;
                    self.seek_layers();
                    passed = 0;
                }
                Visit::Next | Visit::Seek(_) => {
                    self.move_past(subject);
                    is_base_at_position = !is_in_base || base.as_mut().is_some_and(Cursor::step);
                }
            }
        }
    }

    /// Jumps over a range that is known to be empty, if the scan is in one. Returns whether it was.
    fn skip_empty_range(&mut self, state: &Layers) -> bool {
        let ranges = state.empty_ranges.borrow();
        let position = &self.position[..];
        let known =
            ranges.iter().filter(|range| &*range.start <= position && position < &*range.end);
        let Some(range) = known.max_by_key(|range| &range.end) else { return false };
        self.position = range.end.to_vec();
        self.emptied.get_or_insert_with(|| (range.start.clone(), 0));
        true
    }

    /// Moves all layers forward to the scan's position.
    fn seek_layers(&mut self) {
        let position = &self.position[..];
        for (rest, layer) in self.layers.iter_mut().zip(self.stack.layers()) {
            if (0..STEPS_MAX).all(|_| rest.next_if(|(subject, _)| *subject < position).is_some()) {
                *rest = layer.iter_from(position).peekable();
            }
        }
    }

    /// Collects the changes to `subject`, and advances the layers past it. Returns whether the
    /// changes remove all that the base has for the subject.
    fn take_changes(&mut self, subject: &[u8], changes: &mut Vec<Changes<'a>>) -> bool {
        let mut is_complete = false;
        changes.clear();
        for layer in &mut self.layers {
            if let Some((_, delta)) = layer.next_if(|(key, _)| *key == subject)
                && !is_complete
            {
                changes.push(delta.changes());
                is_complete = delta.is_complete();
            }
        }
        is_complete
    }

    /// Moves past an emptied subject, and yields after too many in a row.
    fn pass_emptied(&mut self, state: &Layers, subject: &[u8]) -> Result<(), Pending> {
        let (_, count) = self.emptied.get_or_insert_with(|| (self.position[..].into(), 0));
        *count += 1;
        let count = *count;
        self.move_past(subject);
        if count >= EMPTIED_MAX && !is_blocking() {
            state.loader.wake(state.partition);
            return Err(Pending::UNSPECIFIED);
        }
        if self.skip_empty_range(state) {
            self.seek_layers();
        }
        Ok(())
    }

    fn move_past(&mut self, subject: &[u8]) {
        self.position.clear();
        self.position.extend_from_slice(subject);
        // The subject followed by a zero byte is the smallest key that sorts after the subject.
        self.position.push(0);
    }
}
