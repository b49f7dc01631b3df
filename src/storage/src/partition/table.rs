//! The key-value table of a partition, which is kept in memory. It holds what a stream replicates
//! besides its messages, such as the state of its consumers.
//!
//! Besides the current values, the table can reproduce two kinds of earlier state:
//!
//! - The *undo log* has the previous value for each uncommitted change, so that a deposed leader
//!   can roll back.
//! - A *view* shows the table as it was committed at one moment, so that a snapshot can be sent
//!   over many iterations of the event loop. Before a key changes, the table saves the old value in
//!   every view.
//!
//! Many values only grow, through `extend`. For those, an earlier state is just a length: if 20
//! bytes are appended to a value of 10,000 bytes, the undo log stores `Prefix(10000)` and copies
//! nothing.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::rc::{Rc, Weak};

use super::ChangeId;
use super::delta::Delta;
use super::signals::Garbage;

pub(super) type Key = Rc<[u8]>;
pub(super) type Values = BTreeMap<Key, Vec<u8>>;

#[derive(Debug, Default)]
pub(super) struct Table {
    values: Values,
    undo: VecDeque<(ChangeId, Key, Before)>,
    views: Vec<Weak<RefCell<Differences>>>,
    /// The key prefixes for which the partition's owner wants to learn of changes.
    watched: Vec<Box<[u8]>>,
    /// The watched keys that have changed since the last `take_changed_keys`.
    changed: BTreeSet<Box<[u8]>>,
    /// The keys that the next checkpoint must write. `None` if the partition is stored only in
    /// memory.
    pub(super) delta: Option<Delta>,
}

/// The committed state of a table at some point. It costs memory only for what has changed since.
#[derive(Debug)]
pub(super) struct View(Rc<RefCell<Differences>>);

type Differences = BTreeMap<Key, Before>;

/// An earlier state of a key.
#[derive(Clone, Debug)]
enum Before {
    Absent,
    Value(Vec<u8>),
    /// The value has only been extended since it had this length.
    Prefix(usize),
}

impl Table {
    pub(super) fn value(&self, key: &[u8]) -> Option<&[u8]> {
        self.values.get(key).map(Vec::as_slice)
    }

    pub(super) fn for_each(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8])) {
        with_prefix(&self.values, prefix).for_each(|(key, value)| visit(key, value));
    }

    /// The entries whose keys have this prefix and sort after `after`.
    pub(super) fn after<'a>(
        &'a self,
        prefix: &'a [u8],
        after: &[u8],
    ) -> impl Iterator<Item = (&'a Key, &'a Vec<u8>)> {
        let from = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let entries = self.values.range::<[u8], _>((from, Bound::Unbounded));
        entries.take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Sets or deletes a value. With a change id, the change can be rolled back until it commits.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>, undo: Option<ChangeId>) {
        let key = self.preserve(key, false);
        if let Some(delta) = &mut self.delta {
            delta.on_set(&key, self.values.contains_key(&key), value.is_some());
        }
        let old = match value {
            Some(value) => self.values.insert(Rc::clone(&key), value.to_vec()),
            None => self.values.remove(&key),
        };
        if let Some(change_id) = undo {
            self.undo.push_back((change_id, key, old.map_or(Before::Absent, Before::Value)));
        }
    }

    pub(super) fn extend(&mut self, key: &[u8], bytes: &[u8], undo: Option<ChangeId>) {
        if !self.views.is_empty() {
            self.preserve(key, true);
        }
        // This runs for every delivery and acknowledgement. Unlike `get_mut`, a range returns both
        // the shared key and the value from one search.
        let mut from = self.values.range_mut::<[u8], _>((Bound::Included(key), Bound::Unbounded));
        let (key, len) =
            if let Some((key, value)) = from.next().filter(|(found, _)| ***found == *key) {
                value.extend_from_slice(bytes);
                (Rc::clone(key), Some(value.len() - bytes.len()))
            } else {
                let key = Key::from(key);
                self.values.insert(Rc::clone(&key), bytes.to_vec());
                (key, None)
            };
        if let Some(delta) = &mut self.delta {
            delta.on_extend(&key, len);
        }
        if let Some(change_id) = undo {
            self.undo.push_back((change_id, key, len.map_or(Before::Absent, Before::Prefix)));
        }
    }

    /// Before `key` changes, saves its current state in each view that has not saved it yet.
    /// `is_extension` says that the change only appends. Returns the table's `Rc` of the key.
    fn preserve(&mut self, key: &[u8], is_extension: bool) -> Key {
        let current = self.values.get_key_value(key);
        let key = current.map_or_else(|| key.into(), |(key, _)| Rc::clone(key));
        self.views.retain(|view| {
            let Some(view) = view.upgrade() else { return false };
            let mut view = view.borrow_mut();
            let Some((_, value)) = current else {
                view.entry(Rc::clone(&key)).or_insert(Before::Absent);
                return true;
            };
            let before = view.entry(Rc::clone(&key)).or_insert(Before::Prefix(value.len()));
            // The value is about to be replaced or deleted, so a length no longer describes it.
            if let (Before::Prefix(len), false) = (&*before, is_extension) {
                *before = Before::Value(value[..*len].to_vec());
            }
            true
        });
        key
    }

    pub(super) fn commit(&mut self, change_id: ChangeId) {
        self.undo.drain(..self.undo.partition_point(|(other, ..)| *other <= change_id));
    }

    /// Undoes all uncommitted changes. Views already hold the earlier state of these keys.
    pub(super) fn roll_back(&mut self) {
        while let Some((_, key, before)) = self.undo.pop_back() {
            self.restore(key, before);
        }
    }

    fn restore(&mut self, key: Key, before: Before) {
        self.report(&key);
        if let Some(delta) = &mut self.delta {
            // Whatever the undone change was, keep the key among the changed keys. The next
            // checkpoint then writes its whole value, or deletes the key if it is gone.
            delta.on_set(&key, true, true);
        }
        match before {
            Before::Absent => drop(self.values.remove(&key)),
            Before::Value(value) => drop(self.values.insert(key, value)),
            Before::Prefix(len) => self.values.entry(key).or_default().truncate(len),
        }
    }

    /// Replaces all values and returns the old ones. Existing views become invalid.
    pub(super) fn replace(&mut self, values: Values) -> Values {
        let old = std::mem::replace(&mut self.values, values);
        self.undo = VecDeque::new();
        self.views = Vec::new();
        self.delta = self.delta.as_ref().map(|_| Delta::replaced());
        for prefix in &self.watched {
            let keys = with_prefix(&old, prefix).chain(with_prefix(&self.values, prefix));
            let keys =
                keys.map(|(key, _)| key).filter(|key| old.get(*key) != self.values.get(*key));
            self.changed.extend(keys.map(|key| Box::from(&**key)));
        }
        old
    }

    pub(super) fn values(&self) -> &Values {
        &self.values
    }

    pub(super) fn into_values(self) -> Values {
        self.values
    }

    /// A view of the committed state.
    pub(super) fn view(&mut self) -> View {
        // Go from the newest uncommitted change to the oldest, so that each key ends up in the
        // state before its oldest change.
        let mut differences = Differences::new();
        for (_, key, before) in self.undo.iter().rev() {
            match (differences.get_mut(key), before) {
                // The value was extended and later replaced. The table no longer has the bytes that
                // `len` refers to, so cut them from the value that the replacement saved.
                (Some(Before::Value(later)), Before::Prefix(len)) => later.truncate(*len),
                (Some(_) | None, _) => drop(differences.insert(Rc::clone(key), before.clone())),
            }
        }
        let view = Rc::new(RefCell::new(differences));
        self.views.retain(|view| view.strong_count() > 0);
        self.views.push(Rc::downgrade(&view));
        View(view)
    }

    /// Visits the first key that sorts after `after`, with its value in `view`. Returns that key.
    ///
    /// A key that was created since the view was taken is visited with the value `None`. Skipping
    /// such keys instead could make one call take unbounded time.
    pub(super) fn visit_next(
        &self,
        view: &View,
        after: Option<&[u8]>,
        visit: impl FnOnce(&[u8], Option<&[u8]>),
    ) -> Option<Key> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let differences = view.0.borrow();
        let current = self.values.range::<[u8], _>(range).next().map(|(key, _)| key);
        let changed = differences.range::<[u8], _>(range).next().map(|(key, _)| key);
        let key = current.into_iter().chain(changed).min()?;
        visit(key, self.value_in(&differences, key));
        Some(Rc::clone(key))
    }

    fn value_in<'a>(&'a self, differences: &'a Differences, key: &[u8]) -> Option<&'a [u8]> {
        match differences.get(key) {
            None => self.value(key),
            Some(Before::Absent) => None,
            Some(Before::Value(value)) => Some(value),
            Some(Before::Prefix(len)) => self.value(key).map(|value| &value[..*len]),
        }
    }

    pub(super) fn watch(&mut self, prefix: &[u8]) {
        if !self.watched.iter().any(|watched| **watched == *prefix) {
            self.watched.push(prefix.into());
        }
    }

    /// Records that the key changed, if it is watched.
    pub(super) fn report(&mut self, key: &[u8]) {
        if self.watched.iter().any(|prefix| key.starts_with(prefix)) {
            self.changed.insert(key.into());
        }
    }

    pub(super) fn take_changed_keys(&mut self) -> Vec<Box<[u8]>> {
        std::mem::take(&mut self.changed).into_iter().collect()
    }
}

fn with_prefix<'a>(
    values: &'a Values,
    prefix: &'a [u8],
) -> impl Iterator<Item = (&'a Key, &'a Vec<u8>)> {
    let from = values.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
    from.take_while(move |(key, _)| key.starts_with(prefix))
}

impl Garbage for Values {
    fn free_some(&mut self) -> bool {
        std::iter::from_fn(|| self.pop_first()).take(1024).for_each(drop);
        !self.is_empty()
    }
}
