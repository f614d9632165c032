//! Cache of the last good responses, used as a fallback when no agent can be reached.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::endpoint::RawResponse;

/// Maximum total size of the cached responses. A client that exceeds it has a few very large responses and most likely
/// needs the newest.
const CACHE_BYTES_MAX: usize = 64 << 20;

/// Keeps the last response to each read; the oldest one is evicted first.
#[derive(Debug)]
pub(crate) struct FallbackCache {
    responses: HashMap<String, (RawResponse, Instant)>,
    responses_max: usize,
    bytes: usize,
}

impl FallbackCache {
    /// Creates a cache for up to `responses_max` responses. 0 disables caching.
    pub(crate) fn new(responses_max: usize) -> Self {
        Self { responses: HashMap::new(), responses_max, bytes: 0 }
    }

    /// Stores a response received at `now`.
    pub(crate) fn insert_response(&mut self, key: String, reply: &RawResponse, now: Instant) {
        if self.responses_max == 0 || reply.body.len() > CACHE_BYTES_MAX {
            return;
        }
        self.remove_response(&key);
        self.bytes += reply.body.len();
        self.responses.insert(key, (reply.clone(), now));
        while self.responses.len() > self.responses_max || self.bytes > CACHE_BYTES_MAX {
            let oldest = self.responses.iter().min_by_key(|(_, (_, at))| *at).map(|(query, _)| query.clone());
            let Some(oldest) = oldest else { break };
            self.remove_response(&oldest);
        }
    }

    /// Returns the last response to a read and its age at `now`.
    pub(crate) fn get_response(&self, key: &str, now: Instant) -> Option<(RawResponse, Duration)> {
        let (reply, at) = self.responses.get(key)?;
        Some((reply.clone(), now.saturating_duration_since(*at)))
    }

    fn remove_response(&mut self, key: &str) {
        if let Some((reply, _)) = self.responses.remove(key) {
            self.bytes -= reply.body.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(bytes: usize) -> RawResponse {
        RawResponse { headers: http::HeaderMap::new(), body: vec![b'x'; bytes].into(), address: String::new() }
    }

    #[test]
    fn oldest_entry_is_evicted() {
        let mut known = FallbackCache::new(2);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (number, query) in ["a", "b", "a", "c"].into_iter().enumerate() {
            known.insert_response(query.into(), &reply(1), at(number as u64));
        }
        assert!(known.get_response("b", at(9)).is_none());
        assert_eq!(known.get_response("a", at(9)).unwrap().1, Duration::from_secs(7));
        assert_eq!(known.get_response("c", at(9)).unwrap().1, Duration::from_secs(6));
        assert_eq!(known.bytes, 2);
    }

    #[test]
    fn cache_size_is_bounded_and_zero_disables_it() {
        let mut known = FallbackCache::new(10);
        let now = Instant::now();
        known.insert_response("huge".into(), &reply(CACHE_BYTES_MAX + 1), now);
        assert!(known.get_response("huge", now).is_none());
        known.insert_response("one".into(), &reply(CACHE_BYTES_MAX - 1), now);
        known.insert_response("two".into(), &reply(10), now + Duration::from_secs(1));
        assert!(known.get_response("one", now).is_none() && known.bytes == 10);
        let mut off = FallbackCache::new(0);
        off.insert_response("a".into(), &reply(1), now);
        assert!(off.get_response("a", now).is_none());
    }
}
