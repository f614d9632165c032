//! A table that knows the total size of its records, so that the size of the state costs no scan.

use std::borrow::Borrow;
use std::ops::Deref;

use super::record_footprint::RecordFootprint;
use super::tables::PersistentMap;

/// A [`PersistentMap`] with the sum of the sizes of its values. It has no method that could change a value unnoticed.
#[derive(Debug, Clone)]
pub(super) struct MeasuredMap<K: Ord, V> {
    map: PersistentMap<K, V>,
    bytes: u64,
}

impl<K: Ord + Clone, V: RecordFootprint + Clone> MeasuredMap<K, V> {
    /// Returns the size of all values.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.bytes += value.footprint_bytes();
        let old = self.map.insert(key, value)?;
        self.bytes -= old.footprint_bytes();
        Some(old)
    }

    pub(super) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let old = self.map.remove(key)?;
        self.bytes -= old.footprint_bytes();
        Some(old)
    }

    /// Changes a value in place. Returns `None` if there is none.
    pub(super) fn edit<T>(&mut self, key: &K, edit: impl FnOnce(&mut V) -> T) -> Option<T> {
        let value = self.map.get_mut(key)?;
        self.bytes -= value.footprint_bytes();
        let result = edit(value);
        self.bytes += value.footprint_bytes();
        Some(result)
    }
}

impl<K: Ord, V> Default for MeasuredMap<K, V> {
    fn default() -> Self {
        Self { map: PersistentMap::new(), bytes: 0 }
    }
}

impl<K: Ord, V: PartialEq> PartialEq for MeasuredMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes && self.map == other.map
    }
}

impl<K: Ord, V> Deref for MeasuredMap<K, V> {
    type Target = PersistentMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.map
    }
}

impl<'a, K: Ord, V> IntoIterator for &'a MeasuredMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = <&'a PersistentMap<K, V> as IntoIterator>::IntoIter;

    fn into_iter(self) -> Self::IntoIter {
        self.map.iter()
    }
}
