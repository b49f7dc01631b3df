//! An ordered map that stays compact when its keys arrive in ascending order.
//!
//! A consumer inserts sequences and deadlines in ascending order, which leaves every node of a
//! `BTreeMap` half empty. This map keeps its entries in sorted *chunks* instead. When a chunk
//! splits, its lower half gets an allocation of exactly its size. A million entries of 40 bytes
//! thus take 41 MB instead of 80 MB, and no operation moves more than a chunk.

use std::collections::{BTreeMap, VecDeque};

/// A chunk with this many entries splits in half.
const CHUNK_MAX: usize = 256;
/// A chunk with fewer entries joins the next chunk.
const CHUNK_MIN: usize = 32;

type Chunk<K, V> = VecDeque<(K, V)>;

/// An ordered set with the layout of a [`DenseMap`].
pub(super) type DenseSet<K> = DenseMap<K, ()>;

pub(super) struct DenseMap<K, V> {
    /// All chunks but the last, each under the highest key that belongs into it. None is empty.
    chunks: BTreeMap<K, Chunk<K, V>>,
    /// The entries above those chunks. It keeps its allocation when it is empty, so a consumer with
    /// one message in flight allocates nothing.
    tail: Chunk<K, V>,
    len: usize,
}

impl<K: Copy + Ord, V: Copy> DenseMap<K, V> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn contains(&self, key: K) -> bool {
        self.get(key).is_some()
    }

    pub(super) fn get(&self, key: K) -> Option<&V> {
        let chunk = self.chunk(key);
        search(chunk, key).ok().map(|index| &chunk[index].1)
    }

    pub(super) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let (_, chunk) = self.chunk_mut(key);
        search(chunk, key).ok().map(|index| &mut chunk[index].1)
    }

    pub(super) fn first_key(&self) -> Option<K> {
        self.chunks
            .first_key_value()
            .map_or(&self.tail, |(_, chunk)| chunk)
            .front()
            .map(|(key, _)| *key)
    }

    pub(super) fn last_key(&self) -> Option<K> {
        let last = self.tail.back().or_else(|| self.chunks.values().next_back()?.back());
        last.map(|(key, _)| *key)
    }

    /// The first entry at or after `from`.
    pub(super) fn first_from(&self, from: K) -> Option<(K, V)> {
        let first = self.chunks.first_key_value().map_or(&self.tail, |(_, chunk)| chunk).front()?;
        if first.0 >= from { Some(*first) } else { self.iter_from(from).next() }
    }

    /// The entries at or after `from`, in ascending order.
    pub(super) fn iter_from(&self, from: K) -> impl Iterator<Item = (K, V)> {
        let chunks = self.chunks.range(from..).map(|(_, chunk)| chunk).chain([&self.tail]);
        chunks.flat_map(move |chunk| {
            let (Ok(start) | Err(start)) = search(chunk, from);
            chunk.range(start..).copied()
        })
    }

    /// The keys at or after `from`, in ascending order.
    pub(super) fn keys_from(&self, from: K) -> impl Iterator<Item = K> {
        self.iter_from(from).map(|(key, _)| key)
    }

    /// Adds an entry, or replaces its value.
    pub(super) fn insert(&mut self, key: K, value: V) {
        let (_, chunk) = self.chunk_mut(key);
        match search(chunk, key) {
            Ok(index) => chunk[index].1 = value,
            Err(index) => {
                chunk.insert(index, (key, value));
                let lower = split_if_full(chunk);
                self.chunks.extend(lower);
                self.len += 1;
            }
        }
    }

    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        let (bound, chunk) = self.chunk_mut(key);
        let (_, value) = chunk.remove(search(chunk, key).ok()?)?;
        match bound {
            Some(bound) if chunk.len() < CHUNK_MIN => self.join_next(bound),
            _ if chunk.capacity() > CHUNK_MIN.max(3 * chunk.len()) => chunk.shrink_to_fit(),
            _ => {}
        }
        self.len -= 1;
        Some(value)
    }

    /// Empties the map. Each step of the returned iterator frees one chunk.
    pub(super) fn take_garbage(&mut self) -> impl Iterator<Item = ()> + use<K, V> {
        std::mem::take(self).chunks.into_values().map(drop)
    }

    /// Whether `key` is known to belong into the tail without a search of the tree.
    fn is_in_tail(&self, key: K) -> bool {
        self.chunks.is_empty() || self.tail.front().is_some_and(|(first, _)| *first <= key)
    }

    /// The chunk into which `key` belongs. Deliveries are usually at one end of the map, and
    /// acknowledgements at the other, so those are tried first.
    fn chunk(&self, key: K) -> &Chunk<K, V> {
        if self.is_in_tail(key) {
            return &self.tail;
        }
        let first = self.chunks.first_key_value().filter(|(bound, _)| key <= **bound);
        first.or_else(|| self.chunks.range(key..).next()).map_or(&self.tail, |(_, chunk)| chunk)
    }

    /// Like [`chunk`](Self::chunk), with its key in `chunks` unless it is the tail.
    fn chunk_mut(&mut self, key: K) -> (Option<K>, &mut Chunk<K, V>) {
        if self.is_in_tail(key) {
            return (None, &mut self.tail);
        }
        let is_first = self.chunks.first_key_value().is_some_and(|(bound, _)| key <= *bound);
        let found = if is_first {
            self.chunks.iter_mut().next()
        } else {
            self.chunks.range_mut(key..).next()
        };
        match found {
            Some((bound, chunk)) => (Some(*bound), chunk),
            None => (None, &mut self.tail),
        }
    }

    fn join_next(&mut self, bound: K) {
        let small = self.chunks.remove(&bound).expect("the bound is a chunk's key");
        let (_, next) = self.chunk_mut(bound);
        next.reserve_exact(small.len());
        small.into_iter().rev().for_each(|entry| next.push_front(entry));
        let lower = split_if_full(next);
        self.chunks.extend(lower);
    }
}

impl<K, V> Default for DenseMap<K, V> {
    fn default() -> Self {
        Self { chunks: BTreeMap::new(), tail: Chunk::new(), len: 0 }
    }
}

/// A binary search that first tries both ends, where deliveries and acknowledgements usually are.
fn search<K: Copy + Ord, V>(chunk: &Chunk<K, V>, key: K) -> Result<usize, usize> {
    match (chunk.front(), chunk.back()) {
        (Some((first, _)), _) if key == *first => Ok(0),
        (Some((first, _)), _) if key < *first => Err(0),
        (_, Some((last, _))) if key == *last => Ok(chunk.len() - 1),
        (_, Some((last, _))) if key > *last => Err(chunk.len()),
        _ => chunk.binary_search_by_key(&key, |(key, _)| *key),
    }
}

/// Takes the lower half of a full chunk, and returns that half with its highest key.
fn split_if_full<K: Copy, V>(chunk: &mut Chunk<K, V>) -> Option<(K, Chunk<K, V>)> {
    let half = CHUNK_MAX / 2;
    (chunk.len() >= CHUNK_MAX).then(|| (chunk[half - 1].0, chunk.drain(..half).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dense_map_behaves_like_a_map() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut map, mut model) = (DenseMap::default(), BTreeMap::new());
        for step in 0..24_000 {
            let key = random.u32(..1500);
            // The map grows and shrinks twice, so that chunks split and join.
            if (step / 6000 % 2 == 0) == (random.u8(..20) > 0) {
                map.insert(key, step);
                model.insert(key, step);
            } else {
                assert_eq!(map.remove(key), model.remove(&key));
            }
            let key = random.u32(..1500);
            assert_eq!((map.get(key), map.len()), (model.get(&key), model.len()));
            assert!(map.keys_from(key).take(3).eq(model.range(key..).take(3).map(|(key, _)| *key)));
            assert_eq!(map.first_from(key), model.range(key..).next().map(|(key, it)| (*key, *it)));
            assert_eq!(map.first_key().as_ref(), model.keys().next());
            assert_eq!(map.last_key().as_ref(), model.keys().next_back());
        }
    }

    #[test]
    fn memory_follows_the_number_of_entries() {
        let capacity =
            |set: &DenseSet<u32>| set.chunks.values().map(Chunk::capacity).sum::<usize>();
        let mut set = DenseSet::default();
        (0..10_000).for_each(|key| set.insert(key, ()));
        assert!(capacity(&set) <= set.len());
        (0..10_000).filter(|key| key % 100 > 0).for_each(|key| _ = set.remove(key));
        assert!(capacity(&set) <= 3 * set.len() && set.chunks.len() <= set.len() / CHUNK_MIN);
    }
}
