//! [`SharedMap`]: the persistent tree of `rpds`, with the methods and the encoding of a `BTreeMap`.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, Index};

use archery::ArcTK;
use rpds::RedBlackTreeMapSync;
use rpds::map::red_black_tree_map;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An ordered map whose clones share their entries. A clone takes constant time, and a change logarithmic time.
pub struct SharedMap<K, V>(RedBlackTreeMapSync<K, V>);

/// The entries that have changed, in the order of their keys. `None`: the entry is removed.
pub(in crate::meta) type Changes<K, V> = Vec<(K, Option<V>)>;

impl<K: Ord, V> SharedMap<K, V> {
    /// An empty map.
    pub fn new() -> Self {
        Self(RedBlackTreeMapSync::new_sync())
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.0.size()
    }

    /// Whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Looks up a value.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.0.get(key)
    }

    /// Looks up a value, together with its stored key.
    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        self.0.get_key_value(key)
    }

    /// Whether the map has an entry with this key.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.0.contains_key(key)
    }

    /// The entry with the lowest key.
    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.0.first()
    }

    /// The entry with the highest key.
    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.0.last()
    }

    /// The entries, in the order of their keys.
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter(self.0.iter())
    }

    /// The keys, in order.
    pub fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.iter())
    }

    /// The values, in the order of their keys.
    pub fn values(&self) -> Values<'_, K, V> {
        Values(self.iter())
    }

    /// The entries from a key on, to answer with one page of a list. Each step looks up the next key, because the
    /// tree's own iterator can't be cloned.
    pub fn starting_at<'a>(&'a self, start: Bound<&K>) -> impl Iterator<Item = (&'a K, &'a V)> + Clone + use<'a, K, V> {
        std::iter::successors(self.first_from(start), move |&(key, _)| self.first_from(Bound::Excluded(key)))
    }

    fn first_from(&self, start: Bound<&K>) -> Option<(&K, &V)> {
        self.0.range::<K, (Bound<&K>, Bound<&K>)>((start, Bound::Unbounded)).next()
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Sets an entry, and returns its earlier value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let earlier = self.0.get(&key).cloned();
        self.0.insert_mut(key, value);
        earlier
    }

    /// Removes an entry, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let removed = self.0.get(key).cloned()?;
        self.0.remove_mut(key);
        Some(removed)
    }

    /// Looks up a value to change it. Copies the value if a clone of the map shares it.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.0.get_mut(key)
    }

    /// Like [`SharedMap::get_mut`], but first inserts the default value if the key is missing.
    pub fn get_or_default(&mut self, key: &K) -> &mut V
    where
        V: Default,
    {
        if !self.0.contains_key(key) {
            self.0.insert_mut(key.clone(), V::default());
        }
        self.0.get_mut(key).expect("a missing key was just inserted")
    }

    /// Removes the entries that `keeps` rejects.
    pub fn retain(&mut self, keeps: impl Fn(&K, &V) -> bool) {
        let before = self.clone();
        for (key, value) in &before {
            if !keeps(key, value) {
                self.0.remove_mut(key);
            }
        }
    }
}

impl<K: Ord + Clone, V: Clone + Eq> SharedMap<K, V> {
    /// The entries that differ from those of `old`. Visits all entries, unless the map is an unchanged clone of `old`.
    pub(in crate::meta) fn changes_since(&self, old: &Self) -> Changes<K, V> {
        if self.0.ptr_eq(&old.0) { Vec::new() } else { changes(old.iter(), self.iter()) }
    }
}

/// Compares the entries of two maps, which must come in the order of their keys.
pub(in crate::meta) fn changes<'a, K: Clone + Ord + 'a, V: Clone + Eq + 'a>(
    old: impl Iterator<Item = (&'a K, &'a V)>,
    new: impl Iterator<Item = (&'a K, &'a V)>,
) -> Changes<K, V> {
    let mut changes = Vec::new();
    let mut old = old.peekable();
    for (key, value) in new {
        // Most entries are the same allocation in both maps, and need no comparison of their keys and values.
        if old.next_if(|(other, before)| std::ptr::eq(*other, key) && std::ptr::eq(*before, value)).is_some() {
            continue;
        }
        while let Some((removed, _)) = old.next_if(|(other, _)| *other < key) {
            changes.push((removed.clone(), None));
        }
        if old.next_if(|(other, _)| *other == key).is_none_or(|(_, before)| before != value) {
            changes.push((key.clone(), Some(value.clone())));
        }
    }
    changes.extend(old.map(|(removed, _)| (removed.clone(), None)));
    changes
}

impl<K: Ord, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord, V> Clone for SharedMap<K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0) || (self.len() == other.len() && self.iter().eq(other.iter()))
    }
}

impl<K: Ord, V: Eq> Eq for SharedMap<K, V> {}

impl<K: Ord + fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SharedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        &self.0[key]
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Self(entries.into_iter().collect())
    }
}

impl<K: Ord + Serialize, V: Serialize> Serialize for SharedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de, K: Ord + Deserialize<'de>, V: Deserialize<'de>> Deserialize<'de> for SharedMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(BTreeMap::<K, V>::deserialize(deserializer)?.into_iter().collect())
    }
}

impl<'a, K: Ord, V> IntoIterator for &'a SharedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

/// The entries of a [`SharedMap`].
pub struct Iter<'a, K, V>(red_black_tree_map::Iter<'a, K, V, ArcTK>);

/// The keys of a [`SharedMap`].
pub struct Keys<'a, K, V>(Iter<'a, K, V>);

/// The values of a [`SharedMap`].
pub struct Values<'a, K, V>(Iter<'a, K, V>);

impl<'a, K: Ord, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next()
    }

    // Serde needs the exact size, because the encoding of a map begins with its number of entries.
    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<'a, K: Ord, V> Iterator for Keys<'a, K, V> {
    type Item = &'a K;

    fn next(&mut self) -> Option<&'a K> {
        self.0.next().map(|(key, _)| key)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<'a, K: Ord, V> Iterator for Values<'a, K, V> {
    type Item = &'a V;

    fn next(&mut self) -> Option<&'a V> {
        self.0.next().map(|(_, value)| value)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

    use super::*;
    use crate::codec;

    proptest! {
        #[test]
        fn a_shared_map_has_the_order_and_the_encoding_of_a_btree_map(
            steps in proptest::collection::vec((0u8..20, proptest::option::of(0u8..3)), 0..60),
        ) {
            let mut shared = SharedMap::<u8, u8>::new();
            let mut plain = BTreeMap::<u8, u8>::new();
            for (key, value) in steps {
                let before = shared.clone();
                let earlier = match value {
                    Some(value) => [shared.insert(key, value), plain.insert(key, value)],
                    None => [shared.remove(&key), plain.remove(&key)],
                };
                prop_assert_eq!(earlier[0], earlier[1]);
                prop_assert_eq!(before.get(&key).copied(), earlier[1], "a clone keeps its entries");

                let changed = Vec::from_iter((earlier[1] != value).then_some((key, value)));
                prop_assert_eq!(shared.changes_since(&before), changed);
                prop_assert_eq!(codec::encode(1, &shared), codec::encode(1, &plain));
                prop_assert!(shared.starting_at(Bound::Excluded(&key)).eq(plain.range(key + 1..)));
            }
        }
    }
}
