//! [`MeasuredMap`]: a map that knows the total size of its entries.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::ops::Deref;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::SharedMap;

/// A value whose size counts against a limit.
pub trait Measure<K> {
    /// The size of the entry with this key and value, as its limit counts it.
    fn measure(&self, key: &K) -> u64;
}

/// A [`SharedMap`] with a running total of its entries' sizes. A value can only be replaced, so the total stays right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeasuredMap<K: Ord, V> {
    entries: SharedMap<K, V>,
    bytes: u64,
}

impl<K: Ord + Clone, V: Clone + Measure<K>> MeasuredMap<K, V> {
    /// The size of all entries.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The size of the entry with this key; 0 if there is none.
    pub fn bytes_of<Q: Ord + ?Sized>(&self, key: &Q) -> u64
    where
        K: Borrow<Q>,
    {
        self.entries.get_key_value(key).map_or(0, |(key, value)| value.measure(key))
    }

    /// Whether the running total equals the sum of the entries' sizes. Visits all entries.
    pub(in crate::meta) fn equals_recount(&self) -> bool {
        self.bytes == self.entries.iter().map(|(key, value)| value.measure(key)).sum::<u64>()
    }

    /// Sets an entry, and returns its earlier value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.bytes = self.bytes - self.bytes_of::<K>(&key) + value.measure(&key);
        self.entries.insert(key, value)
    }

    /// Removes an entry, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.bytes -= self.bytes_of(key);
        self.entries.remove(key)
    }

    /// Sets an entry, or with `None` removes it.
    pub fn set(&mut self, key: K, value: Option<V>) {
        match value {
            Some(value) => self.insert(key, value),
            None => self.remove::<K>(&key),
        };
    }

    /// Removes the entries that `keeps` rejects.
    pub fn retain(&mut self, keeps: impl Fn(&K, &V) -> bool) {
        let before = self.entries.clone();
        for (key, value) in &before {
            if !keeps(key, value) {
                self.remove::<K>(key);
            }
        }
    }
}

impl<K: Ord, V> Deref for MeasuredMap<K, V> {
    type Target = SharedMap<K, V>;

    fn deref(&self) -> &SharedMap<K, V> {
        &self.entries
    }
}

impl<K: Ord, V> Default for MeasuredMap<K, V> {
    fn default() -> Self {
        Self { entries: SharedMap::new(), bytes: 0 }
    }
}

impl<K: Ord + Clone, V: Clone + Measure<K>> Extend<(K, V)> for MeasuredMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord + Clone, V: Clone + Measure<K>> From<BTreeMap<K, V>> for MeasuredMap<K, V> {
    fn from(entries: BTreeMap<K, V>) -> Self {
        let mut map = Self::default();
        map.extend(entries);
        map
    }
}

impl<K: Ord + Serialize, V: Serialize> Serialize for MeasuredMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.entries.serialize(serializer)
    }
}

impl<'de, K, V> Deserialize<'de> for MeasuredMap<K, V>
where
    K: Ord + Clone + Deserialize<'de>,
    V: Clone + Measure<K> + Deserialize<'de>,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BTreeMap::<K, V>::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone)]
    struct Size(u64);

    impl Measure<u8> for Size {
        fn measure(&self, _: &u8) -> u64 {
            self.0
        }
    }

    #[test]
    fn a_recount_of_the_sizes_detects_an_entry_that_was_inserted_without_updating_the_total() {
        let mut map = MeasuredMap::<u8, Size>::default();
        map.insert(1, Size(10));
        assert!(map.equals_recount());

        map.entries.insert(2, Size(5));
        assert!(!map.equals_recount());
    }
}
