//! A sorted map of byte strings whose copies share their memory: a copy-on-write B+ tree.
//!
//! A partition's table can have millions of keys, one for each message with a TTL, for example. A
//! checkpoint and a snapshot need the table as it was at one moment, and a rollback returns to such
//! a state. Copying a million entries would stall the shard for hundreds of milliseconds.
//!
//! So `clone` copies only a pointer to the root. A later change copies the nodes on the path to its
//! key, unless an earlier change has already done so. [`CowMap::changes_since`] skips the nodes
//! that two copies still share, so a checkpoint finds 10 changes among a million keys by visiting a
//! few dozen nodes.
//!
//! Invariants: all values are at the same depth. Each node but the root has from [`SLOTS_MIN`] to
//! [`SLOTS_MAX`] slots. The key of a slot is the lowest key at or below that slot.

use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

pub(crate) type Key = Arc<[u8]>;
pub(crate) type Value = Arc<Vec<u8>>;

/// A map that is cloned in constant time.
#[derive(Clone, Debug, Default)]
pub(crate) struct CowMap {
    root: Arc<Node>,
    len: usize,
    bytes: usize,
}

/// A key that two maps disagree on. `None` means that a map lacks the key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Change<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) old: Option<&'a [u8]>,
    pub(crate) new: Option<&'a [u8]>,
}

type Node = Vec<Slot>;

#[derive(Clone, Debug)]
struct Slot {
    key: Key,
    child: Child,
}

#[derive(Clone, Debug)]
enum Child {
    Value(Value),
    Node(Arc<Node>),
}

/// A position in a map: the slots that are yet to be visited in each node from the root down.
struct Cursor<'a>(Vec<&'a [Slot]>);

impl CowMap {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// The total length of the keys and values.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let mut node = &self.root;
        loop {
            let slot = &node[count_up_to(node, key).checked_sub(1)?];
            match &slot.child {
                Child::Node(child) => node = child,
                Child::Value(value) => return (*slot.key == *key).then_some(value.as_slice()),
            }
        }
    }

    /// Sets or deletes a value. Returns the shared key, and the old value.
    pub(crate) fn set(&mut self, key: &[u8], new: Option<Value>) -> (Key, Option<Value>) {
        self.update(key, |value| std::mem::replace(value, new))
    }

    /// Appends to a value, creating it if necessary. Returns the shared key, and the old length.
    /// If another copy of the map shares the value, the value is copied first.
    pub(crate) fn extend(&mut self, key: &[u8], bytes: &[u8]) -> (Key, Option<usize>) {
        self.update(key, |value| {
            let len = value.as_ref().map(|value| value.len());
            Arc::make_mut(value.get_or_insert_default()).extend_from_slice(bytes);
            len
        })
    }

    /// Shortens a value, which must exist.
    pub(crate) fn truncate(&mut self, key: &[u8], len: usize) {
        self.update(key, |value| Arc::make_mut(value.as_mut().expect("it exists")).truncate(len));
    }

    /// The entries from a key on, in byte order.
    pub(crate) fn iter_from<'a>(
        &'a self,
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a Key, &'a [u8])> + use<'a> {
        let mut cursor = Cursor::at(&self.root, from);
        std::iter::from_fn(move || {
            loop {
                let key = &cursor.peek()?.key;
                if let Some(value) = cursor.enter() {
                    return Some((key, value));
                }
            }
        })
    }

    /// How this map differs from `earlier`, in byte order. The cost is in proportion to the nodes
    /// that the two maps do not share.
    pub(crate) fn changes_since<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> impl Iterator<Item = Change<'a>> {
        let mut olds = Cursor::at(&earlier.root, Bound::Unbounded);
        let mut news = Cursor::at(&self.root, Bound::Unbounded);
        std::iter::from_fn(move || {
            loop {
                let (key, order) = match (olds.peek(), news.peek()) {
                    (None, None) => return None,
                    (Some(old), None) => (&old.key, Ordering::Less),
                    (None, Some(new)) => (&new.key, Ordering::Greater),
                    (Some(old), Some(new)) if old.is_shared_with(new) => {
                        olds.skip();
                        news.skip();
                        continue;
                    }
                    // A node goes before a value with the same key, so that the value waits for
                    // the node's first value.
                    (Some(old), Some(new)) => {
                        let order = (&old.key, old.is_value()).cmp(&(&new.key, new.is_value()));
                        (if order.is_le() { &old.key } else { &new.key }, order)
                    }
                };
                let old = if order.is_le() { olds.enter() } else { None };
                let new = if order.is_ge() { news.enter() } else { None };
                if old != new {
                    return Some(Change { key, old, new });
                }
            }
        })
    }

    /// Takes the map apart. Each step of the iterator frees at most one node or value, and passes
    /// over whatever another copy still shares.
    pub(crate) fn into_garbage(self) -> impl Iterator<Item = ()> {
        let mut slots = Arc::into_inner(self.root).unwrap_or_default();
        std::iter::from_fn(move || {
            if let Child::Node(node) = slots.pop()?.child {
                slots.extend(Arc::into_inner(node).into_iter().flatten());
            }
            Some(())
        })
    }

    /// Lets `change` create, change or delete the value of a key.
    fn update<T>(&mut self, key: &[u8], change: impl FnOnce(&mut Option<Value>) -> T) -> (Key, T) {
        let size =
            |value: &Option<Value>| value.as_ref().map_or(0, |value| key.len() + value.len());
        let root = Arc::make_mut(&mut self.root);
        let result = update_below(root, key, |value| {
            self.len -= usize::from(value.is_some());
            self.bytes -= size(value);
            let result = change(value);
            self.len += usize::from(value.is_some());
            self.bytes += size(value);
            result
        });
        if root.len() > SLOTS_MAX {
            *root = vec![Slot::above(std::mem::take(root))];
            rebalance(root, 0);
        } else if let [Slot { child: Child::Node(only), .. }] = root.as_slice() {
            self.root = Arc::clone(only);
        }
        result
    }
}

impl Slot {
    /// The slot that refers to `node` in the node's parent.
    fn above(node: Node) -> Self {
        Self { key: Arc::clone(&node[0].key), child: Child::Node(Arc::new(node)) }
    }

    const fn is_value(&self) -> bool {
        matches!(self.child, Child::Value(_))
    }

    fn is_shared_with(&self, other: &Self) -> bool {
        match (&self.child, &other.child) {
            (Child::Node(ours), Child::Node(theirs)) => Arc::ptr_eq(ours, theirs),
            (Child::Value(ours), Child::Value(theirs)) => {
                Arc::ptr_eq(ours, theirs) && Arc::ptr_eq(&self.key, &other.key)
            }
            (Child::Node(_), Child::Value(_)) | (Child::Value(_), Child::Node(_)) => false,
        }
    }

    /// The node below a slot that has no value. If the node is shared, it is copied first.
    fn node_mut(&mut self) -> &mut Node {
        let Child::Node(node) = &mut self.child else { unreachable!("values have one depth") };
        Arc::make_mut(node)
    }
}

impl<'a> Cursor<'a> {
    fn at(root: &'a Node, from: Bound<&[u8]>) -> Self {
        let mut cursor = Self(vec![root]);
        let (Bound::Included(key) | Bound::Excluded(key)) = from else { return cursor };
        loop {
            let slots = cursor.0.last_mut().expect("it starts with the root");
            let Some(index) = count_up_to(slots, key).checked_sub(1) else { return cursor };
            *slots = &slots[index..];
            if from == Bound::Included(&*slots[0].key) || cursor.enter().is_some() {
                return cursor;
            }
        }
    }

    fn peek(&mut self) -> Option<&'a Slot> {
        while self.0.pop_if(|slots| slots.is_empty()).is_some() {}
        self.0.last()?.first()
    }

    /// Moves past the slot that `peek` has returned, and past everything below it.
    fn skip(&mut self) -> &'a Slot {
        self.0.last_mut().and_then(|slots| slots.split_off_first()).expect("`peek` found a slot")
    }

    /// Moves into the slot that `peek` has returned, or else past its value, which is returned.
    fn enter(&mut self) -> Option<&'a [u8]> {
        match &self.skip().child {
            Child::Value(value) => Some(value),
            Child::Node(node) => {
                self.0.push(node);
                None
            }
        }
    }
}

/// The number of slots whose keys are at most `key`.
fn count_up_to(slots: &[Slot], key: &[u8]) -> usize {
    // The first byte is the kind of a stream's key. It often decides, without a call of `memcmp`.
    slots.partition_point(|slot| (slot.key.first(), &*slot.key) <= (key.first(), key))
}

/// Changes a value at or below `node`, which may end up with one slot too many or too few.
fn update_below<T>(
    node: &mut Node,
    key: &[u8],
    change: impl FnOnce(&mut Option<Value>) -> T,
) -> (Key, T) {
    let count = count_up_to(node, key);
    let index = count.saturating_sub(1);
    if let Some(Slot { key: lowest, child: Child::Node(child) }) = node.get_mut(index) {
        let child = Arc::make_mut(child);
        let result = update_below(child, key, change);
        if !Arc::ptr_eq(lowest, &child[0].key) {
            *lowest = Arc::clone(&child[0].key);
        }
        if !(SLOTS_MIN..=SLOTS_MAX).contains(&child.len()) {
            rebalance(node, index);
        }
        return result;
    }
    let exists = node.get(index).is_some_and(|slot| *slot.key == *key);
    let (index, key, mut value) = match exists.then(|| node.remove(index)) {
        Some(Slot { key, child: Child::Value(value) }) => (index, key, Some(value)),
        Some(_) => unreachable!("a slot with a node was handled above"),
        None => (count, Key::from(key), None),
    };
    let result = change(&mut value);
    if let Some(value) = value {
        node.insert(index, Slot { key: Arc::clone(&key), child: Child::Value(value) });
    }
    (key, result)
}

/// Merges the node below `parent[index]` with a neighbour if it is too small. Then splits the node
/// if it is too large.
fn rebalance(parent: &mut Node, mut index: usize) {
    if parent[index].node_mut().len() < SLOTS_MIN {
        index = index.saturating_sub(1);
        let mut right = parent.remove(index + 1);
        parent[index].node_mut().append(right.node_mut());
    }
    let node = parent[index].node_mut();
    if node.len() > SLOTS_MAX {
        let right = node.split_off(node.len() / 2);
        // Most keys arrive in ascending order, so the left half will not grow again.
        node.shrink_to_fit();
        parent.insert(index + 1, Slot::above(right));
    }
}

/// Tests use small nodes, with which a few hundred keys make a deep tree.
const SLOTS_MAX: usize = if cfg!(test) { 7 } else { 63 };
const SLOTS_MIN: usize = SLOTS_MAX.div_ceil(4);

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    type Model = BTreeMap<Vec<u8>, Vec<u8>>;

    /// Checks the invariants, and returns the height of a slot.
    fn height(slot: &Slot) -> usize {
        let Child::Node(node) = &slot.child else { return 0 };
        assert!((SLOTS_MIN..=SLOTS_MAX).contains(&node.len()) && node[0].key == slot.key);
        let heights: BTreeSet<_> = node.iter().map(height).collect();
        assert_eq!(heights.len(), 1);
        heights.first().unwrap() + 1
    }

    fn check(map: &CowMap, model: &Model, key: &[u8]) {
        assert!(map.root.iter().map(height).collect::<BTreeSet<_>>().len() <= 1);
        let bytes = model.iter().map(|(key, value)| key.len() + value.len()).sum();
        assert_eq!((map.len(), map.bytes()), (model.len(), bytes));
        for from in [Bound::Unbounded, Bound::Included(key), Bound::Excluded(key)] {
            let expected = model.range::<[u8], _>((from, Bound::Unbounded));
            let found = map.iter_from(from).map(|(key, value)| (&key[..], value));
            assert!(found.eq(expected.map(|(key, value)| (&key[..], &value[..]))), "{from:?}");
        }
    }

    fn changes<'a>(old: &'a Model, new: &'a Model) -> impl Iterator<Item = Change<'a>> {
        let keys: BTreeSet<_> = old.keys().chain(new.keys()).collect();
        let all = keys.into_iter().map(move |key| {
            let [old, new] = [old, new].map(|model| model.get(key).map(Vec::as_slice));
            Change { key, old, new }
        });
        all.filter(|change| change.old != change.new)
    }

    #[test]
    fn copies_behave_like_separate_maps() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut map, mut model) = (CowMap::default(), Model::new());
        let mut copies = vec![(map.clone(), model.clone())];
        for step in 0..12_000 {
            let key = vec![random.u8(..)];
            let bytes = vec![random.u8(..2); random.usize(..3)];
            assert_eq!(map.get(&key), model.get(&key).map(Vec::as_slice));
            // The map fills and empties three times.
            if step / 2000 % 2 == 1 || random.u8(..4) == 0 {
                assert_eq!(map.set(&key, None).1, model.remove(&key).map(Arc::new));
            } else if random.bool() {
                map.set(&key, Some(bytes.clone().into()));
                model.insert(key.clone(), bytes);
            } else {
                assert_eq!(map.extend(&key, &bytes).1, model.get(&key).map(Vec::len));
                model.entry(key.clone()).or_default().extend(bytes);
            }
            if random.u8(..40) == 0 {
                for index in [copies.len() - 1, random.usize(..copies.len())] {
                    let (copy, earlier) = &copies[index];
                    check(copy, earlier, &key);
                    assert!(map.changes_since(copy).eq(changes(earlier, &model)), "step {step}");
                }
                copies.push((map.clone(), model.clone()));
            }
        }
    }

    #[test]
    fn a_change_copies_one_path_and_only_that_path_is_garbage() {
        let mut map = CowMap::default();
        (0..5000_u32).for_each(|key| drop(map.extend(&key.to_be_bytes(), b"x")));
        let mut copy = map.clone();
        copy.extend(&2500_u32.to_be_bytes(), b"y");
        assert!(copy.into_garbage().count() <= SLOTS_MAX * (height(&map.root[0]) + 1));
        assert!(map.into_garbage().count() > 5000);
    }
}
