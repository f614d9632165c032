//! Cache of the last good responses, used as a fallback when no agent can be reached. It follows
//! [the rule for every cache](tribune_core::cache_rule); the retries of a request are its wait for the agents.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tribune_api::headers::{KNOWN_LEADER, read_position, read_staleness};
use tribune_core::cache_rule::{OUTAGE_MAX, UNVERIFIED_MAX};

use crate::endpoint::RawResponse;

/// Maximum total size of the cached responses. A client that exceeds it has a few very large responses and most likely
/// needs the newest.
const CACHE_BYTES_MAX: usize = 64 << 20;

/// Keeps the last response to each read; the oldest one is evicted first.
#[derive(Debug)]
pub(crate) struct FallbackCache {
    responses: HashMap<String, LastResponse>,
    responses_max: usize,
    bytes: usize,
}

#[derive(Debug)]
struct LastResponse {
    reply: RawResponse,
    received_at: Instant,
    /// When the first request for it that failed was sent. Another query may well work meanwhile, so each has its own.
    failing_since: Option<Instant>,
}

impl FallbackCache {
    /// Creates a cache for up to `responses_max` responses. 0 disables caching.
    pub(crate) fn new(responses_max: usize) -> Self {
        Self { responses: HashMap::new(), responses_max, bytes: 0 }
    }

    /// Stores a response received at `now`.
    pub(crate) fn insert_response(&mut self, key: String, reply: &RawResponse, now: Instant) {
        // The old response is outdated even if the new one is too large to replace it.
        self.remove_response(&key);
        if self.responses_max == 0 || reply.body.len() > CACHE_BYTES_MAX {
            return;
        }
        self.bytes += reply.body.len();
        self.responses.insert(key, LastResponse { reply: reply.clone(), received_at: now, failing_since: None });
        while self.responses.len() > self.responses_max || self.bytes > CACHE_BYTES_MAX {
            let oldest = self.responses.iter().min_by_key(|(_, last)| last.received_at).map(|(query, _)| query.clone());
            let Some(oldest) = oldest else { break };
            self.remove_response(&oldest);
        }
    }

    /// Returns the last response and its age if `reply` has older data, because an agent could not refresh its own.
    pub(crate) fn newer_response(
        &self,
        key: &str,
        reply: &RawResponse,
        now: Instant,
    ) -> Option<(RawResponse, Duration)> {
        let last = self.responses.get(key)?;
        let age = now.saturating_duration_since(last.received_at);
        // A lower index alone may also come from a restore, or from a loss of rights.
        let is_older = read_staleness(&reply.headers) > age
            && reply.headers.get(KNOWN_LEADER).is_some_and(|known| known == "false")
            && read_position(&reply.headers)?.precedes(&read_position(&last.reply.headers)?);
        if is_older { Some((last.reply.clone(), age)) } else { None }
    }

    /// Records that no agent has served a read that was `sent` then. Returns its last response and that one's age at
    /// `now`, unless it is too old.
    pub(crate) fn fall_back(&mut self, key: &str, sent: Instant, now: Instant) -> Option<(RawResponse, Duration)> {
        let last = self.responses.get_mut(key)?;
        let contact_end = *last.failing_since.get_or_insert(sent);
        let age = now.saturating_duration_since(last.received_at);
        if contact_end.saturating_duration_since(last.received_at) > UNVERIFIED_MAX || age > OUTAGE_MAX {
            return None;
        }
        Some((last.reply.clone(), age))
    }

    pub(crate) fn remove_response(&mut self, key: &str) {
        if let Some(LastResponse { reply, .. }) = self.responses.remove(key) {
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
        assert!(known.fall_back("b", at(9), at(9)).is_none());
        assert_eq!(known.fall_back("a", at(9), at(9)).unwrap().1, Duration::from_secs(7));
        assert_eq!(known.fall_back("c", at(9), at(9)).unwrap().1, Duration::from_secs(6));
        assert_eq!(known.bytes, 2);
    }

    #[test]
    fn cache_size_is_bounded_and_zero_disables_it() {
        let mut known = FallbackCache::new(10);
        let now = Instant::now();
        known.insert_response("huge".into(), &reply(CACHE_BYTES_MAX + 1), now);
        assert!(known.fall_back("huge", now, now).is_none());
        known.insert_response("one".into(), &reply(CACHE_BYTES_MAX - 1), now);
        known.insert_response("two".into(), &reply(10), now + Duration::from_secs(1));
        assert!(known.fall_back("one", now, now).is_none() && known.bytes == 10);
        let mut off = FallbackCache::new(0);
        off.insert_response("a".into(), &reply(1), now);
        assert!(off.fall_back("a", now, now).is_none());
    }

    #[test]
    fn a_response_that_was_recent_when_contact_ended_lasts_for_a_day() {
        let mut known = FallbackCache::new(2);
        let start = Instant::now();
        known.insert_response("frequent".into(), &reply(1), start);
        known.insert_response("rare".into(), &reply(1), start);
        for (query, minutes, is_served) in
            [("frequent", 1, true), ("rare", 11, false), ("frequent", 1439, true), ("frequent", 1441, false)]
        {
            let now = start + Duration::from_secs(60 * minutes);
            assert_eq!(known.fall_back(query, now, now).is_some(), is_served, "{query} after {minutes} minutes");
        }
    }

    #[test]
    fn the_older_fallback_of_another_agent_is_not_used() {
        let at_index = |index: u64, age: u64| {
            let mut reply = reply(1);
            reply.headers.insert("x-consul-index", index.into());
            reply.headers.insert("age", age.into());
            reply.headers.insert(KNOWN_LEADER, (age == 0).to_string().parse().unwrap());
            reply
        };
        let mut known = FallbackCache::new(1);
        let start = Instant::now();
        known.insert_response("a".into(), &at_index(7, 0), start);
        let now = start + Duration::from_secs(10);
        for (index, age, is_older) in [(6, 60, true), (7, 60, false), (6, 5, false), (6, 0, false)] {
            assert_eq!(known.newer_response("a", &at_index(index, age), now).is_some(), is_older, "{index} {age}");
        }
    }
}
