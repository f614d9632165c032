//! The entries of the response cache that still exist, whether or not it has evicted them. Owns none of them.
//!
//! A blocking query holds its entry for minutes without a lookup, so the cache evicts it. The next lookup must find
//! that entry again, because a new one would lack the body that the next delta is based on.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::read::response_cache::{ResponseCacheEntry, ResponseKey};

/// The existing entries by key. Locked only after a cache miss and when an entry is dropped.
#[derive(Clone, Default)]
pub(crate) struct LiveEntries(Arc<Mutex<HashMap<ResponseKey, Weak<ResponseCacheEntry>>>>);

impl LiveEntries {
    /// Returns the entry for a key, creating it if none exists.
    pub(crate) fn get_or_create(&self, key: ResponseKey) -> Arc<ResponseCacheEntry> {
        let mut entries = self.0.lock();
        if let Some(entry) = entries.get(&key).and_then(Weak::upgrade) {
            return entry;
        }
        let entry = Arc::new(ResponseCacheEntry::new(key.clone(), self.clone()));
        entries.insert(key, Arc::downgrade(&entry));
        entry
    }

    /// Removes the key of a dropped entry, unless it already has a successor.
    pub(crate) fn release(&self, key: &ResponseKey) {
        let mut entries = self.0.lock();
        if entries.get(key).is_some_and(|entry| entry.strong_count() == 0) {
            entries.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::Authority;

    use super::*;

    #[test]
    fn an_entry_is_listed_until_it_is_dropped() {
        let live = LiveEntries::default();
        let key = ResponseKey { authority: Authority::anonymous(), query: "query".to_owned(), is_provisional: false };
        let entry = live.get_or_create(key.clone());
        assert!(Arc::ptr_eq(&entry, &live.get_or_create(key)));
        drop(entry);
        assert!(live.0.lock().is_empty());
    }
}
