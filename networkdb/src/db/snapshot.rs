//! The entries of a mirror at one moment.

use std::borrow::Borrow;
use std::ops::{Index, RangeBounds};
use std::sync::Arc;

use imbl::OrdMap;

use super::Entry;
use crate::id::Key;

/// The entries of a [`Mirror`](super::Mirror) at one moment, sorted by key. It is read like a `BTreeMap`.
///
/// A snapshot shares its memory with the mirror, apart from the entries that have changed since. So keeping one does
/// not slow down writes.
#[derive(Debug)]
pub struct Snapshot<T>(pub(super) OrdMap<Key, Arc<Entry<T>>>);

impl<T> Snapshot<T> {
    /// Returns the entry under a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&Arc<Entry<T>>>
    where
        Key: Borrow<Q>,
    {
        self.0.get(key)
    }

    /// Returns true if there is an entry under a key.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        Key: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if there is no entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the keys with their entries.
    pub fn iter(
        &self,
    ) -> impl DoubleEndedIterator<Item = (&Key, &Arc<Entry<T>>)> + ExactSizeIterator + Clone {
        self.0.iter()
    }

    /// Returns the keys.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &Key> + ExactSizeIterator + Clone {
        self.0.iter().map(|(key, _)| key)
    }

    /// Returns the entries.
    pub fn values(
        &self,
    ) -> impl DoubleEndedIterator<Item = &Arc<Entry<T>>> + ExactSizeIterator + Clone {
        self.0.iter().map(|(_, entry)| entry)
    }

    /// Returns the keys between two bounds, with their entries.
    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(
        &self,
        keys: R,
    ) -> impl DoubleEndedIterator<Item = (&Key, &Arc<Entry<T>>)>
    where
        Key: Borrow<Q>,
    {
        self.0.range::<R, Q>(keys)
    }
}

impl<T> Default for Snapshot<T> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<T> Clone for Snapshot<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T, Q: Ord + ?Sized> Index<&Q> for Snapshot<T>
where
    Key: Borrow<Q>,
{
    type Output = Arc<Entry<T>>;

    /// Returns the entry under a key. Panics if there is none.
    fn index(&self, key: &Q) -> &Self::Output {
        self.get(key).expect("no entry under the key")
    }
}

impl<'a, T> IntoIterator for &'a Snapshot<T> {
    type Item = (&'a Key, &'a Arc<Entry<T>>);
    type IntoIter = Box<dyn Iterator<Item = Self::Item> + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.0.iter())
    }
}
