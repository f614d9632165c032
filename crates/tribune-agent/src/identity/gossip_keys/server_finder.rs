//! Decides when an enrolled host doubts its list of servers, and when it searches `retry_join` for them. It performs no
//! I/O; `sync.rs` does.

use std::time::Duration;

use tokio::time::Instant;

/// What one host has seen of its servers.
pub(super) struct ServerFinder {
    retry_interval: Duration,
    /// When the last search ended.
    searched: Option<Instant>,
    /// The live servers before the last fetch, or at the last comparison since.
    seen: Vec<LiveServer>,
}

/// A live member that claims to be a server.
pub(super) struct LiveServer {
    pub(super) id: String,
    /// Whether the leader has confirmed the claim.
    pub(super) is_confirmed: bool,
}

/// Why the confirmed servers may be out of date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServerDoubt {
    NoneAlive,
    Unconfirmed,
    /// A server that returns may have been replaced meanwhile, or have another address.
    Returned,
}

impl ServerFinder {
    pub(super) fn new(retry_interval: Duration) -> Self {
        Self { retry_interval, searched: None, seen: Vec::new() }
    }

    /// Returns whether a failed fetch may start a search. An entry may call a cloud provider, which must not happen
    /// more often than for gossip.
    pub(super) fn may_search(&self, now: Instant) -> bool {
        self.searched.is_none_or(|at| now.duration_since(at) >= self.retry_interval)
    }

    pub(super) fn note_search(&mut self, now: Instant) {
        self.searched = Some(now);
    }

    /// Notes the servers that are alive when a fetch starts. Its response may not cover one that appears later.
    pub(super) fn note_fetch(&mut self, live: Vec<LiveServer>) {
        self.seen = live;
    }

    /// Compares the live servers with the previous ones, and returns the reason to fetch again, if there is one.
    pub(super) fn compare(&mut self, live: Vec<LiveServer>) -> Option<ServerDoubt> {
        let before = std::mem::replace(&mut self.seen, live);
        if self.seen.is_empty() {
            Some(ServerDoubt::NoneAlive)
        } else if self.seen.iter().any(|server| !server.is_confirmed) {
            Some(ServerDoubt::Unconfirmed)
        } else if self.seen.iter().any(|server| before.iter().all(|earlier| earlier.id != server.id)) {
            Some(ServerDoubt::Returned)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(30);

    /// Parses IDs. An unconfirmed server has a `?` behind its ID.
    fn servers(text: &str) -> Vec<LiveServer> {
        let server =
            |id: &str| LiveServer { id: id.trim_end_matches('?').to_owned(), is_confirmed: !id.ends_with('?') };
        text.split_whitespace().map(server).collect()
    }

    #[test]
    fn searches_are_one_retry_interval_apart() {
        let start = Instant::now();
        let mut finder = ServerFinder::new(INTERVAL);
        assert!(finder.may_search(start));
        finder.note_search(start);
        assert!(!finder.may_search(start + INTERVAL / 2));
        assert!(finder.may_search(start + INTERVAL));
    }

    #[test]
    fn absent_unconfirmed_and_returned_servers_raise_a_doubt() {
        let mut finder = ServerFinder::new(INTERVAL);
        finder.note_fetch(servers("a b?"));
        let steps = [
            ("a b", None),
            ("a", None),
            ("a b", Some(ServerDoubt::Returned)),
            ("a b?", Some(ServerDoubt::Unconfirmed)),
            ("", Some(ServerDoubt::NoneAlive)),
        ];
        for (live, expected) in steps {
            assert_eq!(finder.compare(servers(live)), expected, "{live}");
        }
    }
}
