//! A list and a sorted map whose clones share all but the chunks that change.
//!
//! Every Raft entry makes a version of the metadata, so a version must not cost what the whole
//! state does. Both are compared, hashed and serialised as a `Vec` and a `BTreeMap` are.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::borrow::Borrow;
use core::hash::{Hash, Hasher};
use core::ops::{Index, IndexMut};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Entries per chunk. A change copies one chunk and a pointer to every chunk; these costs are about
/// equal at 10,000 entries.
const CHUNK: usize = 64;

/// A list that only grows. Every chunk but the last is full.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ChunkedList<T>(Vec<Arc<Vec<T>>>);

impl<T> Default for ChunkedList<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

#[allow(missing_docs, reason = "as on a Vec")]
impl<T> ChunkedList<T> {
    pub fn len(&self) -> usize {
        self.0
            .last()
            .map_or(0, |last| (self.0.len() - 1) * CHUNK + last.len())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, index: usize) -> Option<&T> {
        self.0.get(index / CHUNK)?.get(index % CHUNK)
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> + Clone {
        self.0.iter().flat_map(|chunk| chunk.iter())
    }

    /// The indexes of the chunks that `old` does not share.
    pub(super) fn indexes_not_shared_with(&self, old: &Self) -> impl Iterator<Item = usize> {
        self.0
            .iter()
            .enumerate()
            .filter(|(at, chunk)| old.0.get(*at).is_none_or(|old| !Arc::ptr_eq(chunk, old)))
            .flat_map(|(at, chunk)| at * CHUNK..at * CHUNK + chunk.len())
    }
}

impl<T> Index<usize> for ChunkedList<T> {
    type Output = T;

    fn index(&self, index: usize) -> &T {
        &self.0[index / CHUNK][index % CHUNK]
    }
}

impl<T: Clone> IndexMut<usize> for ChunkedList<T> {
    fn index_mut(&mut self, index: usize) -> &mut T {
        &mut Arc::make_mut(&mut self.0[index / CHUNK])[index % CHUNK]
    }
}

impl<T: Clone> Extend<T> for ChunkedList<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, items: I) {
        for item in items {
            match self.0.last_mut().filter(|last| last.len() < CHUNK) {
                Some(last) => Arc::make_mut(last).push(item),
                None => self.0.push(Arc::new([item].into())),
            }
        }
    }
}

impl<T: Serialize> Serialize for ChunkedList<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(self.iter())
    }
}

impl<'de, T: Clone + Deserialize<'de>> Deserialize<'de> for ChunkedList<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Vec::deserialize(from).map(Self::from_iter)
    }
}

impl<T: Clone> FromIterator<T> for ChunkedList<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut list = Self::default();
        list.extend(items);
        list
    }
}

/// A sorted map. No chunk is empty.
#[derive(Clone, Debug)]
pub struct ChunkedMap<K, V>(Vec<Arc<Vec<(K, V)>>>);

impl<K, V> Default for ChunkedMap<K, V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

#[allow(missing_docs, reason = "as on a BTreeMap")]
impl<K, V> ChunkedMap<K, V> {
    pub fn len(&self) -> usize {
        self.0.iter().map(|chunk| chunk.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        self.0
            .iter()
            .flat_map(|chunk| chunk.iter())
            .map(|(key, value)| (key, value))
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (chunk, at) = self.find(key);
        at.ok().map(|at| &self.0[chunk][at].1)
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// The entries from `first` on.
    pub fn iter_from<'a, Q: Ord + ?Sized>(
        &'a self,
        first: &Q,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
    {
        let (chunk, Ok(at) | Err(at)) = self.find(first);
        let entries = self.0[chunk..].iter().flat_map(|chunk| chunk.iter());

        entries.skip(at).map(|(key, value)| (key, value))
    }

    /// Whether neither map has changed since one was cloned from the other.
    pub(super) fn is_shared_with(&self, other: &Self) -> bool {
        let chunks = self.0.iter().map(Arc::as_ptr);

        chunks.eq(other.0.iter().map(Arc::as_ptr))
    }

    /// The chunk of a key, and where in it the key is or belongs.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        let chunk = self
            .0
            .partition_point(|chunk| chunk[0].0.borrow() <= key)
            .saturating_sub(1);
        (
            chunk,
            self.0.get(chunk).map_or(Err(0), |entries| {
                entries.binary_search_by(|entry| entry.0.borrow().cmp(key))
            }),
        )
    }
}

#[allow(missing_docs, reason = "as on a BTreeMap")]
impl<K: Clone + Ord, V: Clone> ChunkedMap<K, V> {
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (chunk, at) = self.find(key);
        at.ok()
            .map(|at| &mut Arc::make_mut(&mut self.0[chunk])[at].1)
    }

    pub fn insert(&mut self, key: K, value: V) {
        let (chunk, at) = self.find(&key);
        if self.0.is_empty() {
            self.0.push(Arc::default());
        }
        let entries = Arc::make_mut(&mut self.0[chunk]);
        match at {
            Ok(at) => entries[at].1 = value,
            Err(at) => entries.insert(at, (key, value)),
        }
        if entries.len() == 2 * CHUNK {
            let upper = entries.split_off(CHUNK);
            self.0.insert(chunk + 1, Arc::new(upper));
        }
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (chunk, Ok(at)) = self.find(key) else {
            return None;
        };
        let (_, value) = Arc::make_mut(&mut self.0[chunk]).remove(at);
        if self.0[chunk].is_empty() {
            self.0.remove(chunk);
        }
        Some(value)
    }

    /// The keys that were added or changed since `old`, and then those that were removed.
    pub(super) fn keys_changed_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = K>
    where
        V: PartialEq,
    {
        let changed = self.entries_not_shared_with(old);
        let changed = changed.filter(|(key, value)| old.get(key) != Some(value));
        let removed = old.entries_not_shared_with(self);
        let removed = removed.filter(|(key, _)| !self.contains_key(key));

        changed.chain(removed).map(|(key, _)| key.clone())
    }

    /// The values in the chunks that `old` does not share.
    pub(super) fn values_not_shared_with(&self, old: &Self) -> impl Iterator<Item = &V> {
        self.entries_not_shared_with(old).map(|(_, value)| value)
    }

    fn entries_not_shared_with(&self, old: &Self) -> impl Iterator<Item = &(K, V)> {
        let shares = |at: usize, chunk| old.0.get(at).is_some_and(|old| Arc::ptr_eq(old, chunk));
        self.0
            .iter()
            .enumerate()
            .filter(move |(at, chunk)| {
                !shares(*at, *chunk) && !shares(old.find(&chunk[0].0).0, *chunk)
            })
            .flat_map(|(_, chunk)| chunk.iter())
    }
}

impl<K: Ord, V> Index<&K> for ChunkedMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key is in the map")
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for ChunkedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for ChunkedMap<K, V> {}

impl<K: Hash, V: Hash> Hash for ChunkedMap<K, V> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.len().hash(hasher);
        self.iter().for_each(|entry| entry.hash(hasher));
    }
}

impl<K: Serialize, V: Serialize> Serialize for ChunkedMap<K, V> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.iter())
    }
}

impl<'de, K: Clone + Ord + Deserialize<'de>, V: Clone + Deserialize<'de>> Deserialize<'de>
    for ChunkedMap<K, V>
{
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut map = Self::default();
        for (key, value) in BTreeMap::deserialize(from)? {
            map.insert(key, value);
        }
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Rng;

    #[test]
    fn the_map_is_a_sorted_map_of_which_a_change_copies_little() {
        let mut map = ChunkedMap::default();
        let mut model = BTreeMap::new();
        let mut rng = Rng::new(1);
        for step in 0..12_000 {
            let old = map.clone();
            let key = rng.below(700);
            let before = model.get(&key).copied();
            if step < 3_000 && rng.below(4) > 0 {
                map.insert(key, step);
                model.insert(key, step);
                assert!(map.values_not_shared_with(&old).any(|value| *value == step));
            } else {
                assert_eq!(map.remove(&key), model.remove(&key));
            }
            assert_eq!(old.get(&key).copied(), before);
            assert!(map.iter().eq(&model) && map.len() == model.len());
            assert!(map.values_not_shared_with(&old).count() <= 2 * CHUNK);

            let changed = (before != model.get(&key).copied()).then_some(key);
            assert!(map.keys_changed_since(&old).eq(changed));
            assert_eq!(map.is_shared_with(&old), changed.is_none());
            assert!(map.iter_from(&key).eq(model.range(key..)));
        }
        assert!(map.is_empty());
    }

    #[test]
    fn the_list_is_a_list_of_which_a_change_copies_little() {
        let mut list = ChunkedList::default();
        for len in 1..300 {
            list.extend([len - 1]);
            let mut changed = list.clone();
            changed[len / 2] = 0;
            assert!(
                list.iter().copied().eq(0..len) && list.len() == len && list.get(len).is_none()
            );
            let unshared: Vec<usize> = changed.indexes_not_shared_with(&list).collect();
            assert!(unshared.contains(&(len / 2)) && unshared.len() <= CHUNK);
        }
    }
}
