//! Logs leader changes, and the absence of a leader, on every server.

use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use tribune_raft::Replica;

/// Interval between checks for the current leader.
const INTERVAL: Duration = Duration::from_millis(500);

/// Time without a leader before the first warning. An election usually takes less.
const ELECTION_TOLERATED: Duration = Duration::from_secs(5);

/// Interval between repeated warnings.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// Logs leader changes. Never returns.
pub(crate) async fn announce_leaders(replica: Replica) {
    let mut changes = LeaderChanges::new(Instant::now());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let leader = replica.cluster().leader.map(|leader| leader.name.to_string());
        match changes.observe(leader, Instant::now()) {
            Some(Announcement::Elected(payload)) => info!(payload, "New leader elected"),
            Some(Announcement::Missing(time)) => warn!(
                seconds = time.as_secs(),
                "No cluster leader: writes and consistent reads fail until a quorum of servers is available"
            ),
            None => {}
        }
    }
}

/// The leader state that was last logged.
#[derive(Debug)]
struct LeaderChanges {
    leader: Option<String>,
    seen_at: Instant,
    next_warning: Instant,
}

#[derive(Debug, PartialEq, Eq)]
enum Announcement {
    /// The named server has become the leader.
    Elected(String),
    /// There has been no leader for this long.
    Missing(Duration),
}

impl LeaderChanges {
    fn new(now: Instant) -> Self {
        Self { leader: None, seen_at: now, next_warning: now + ELECTION_TOLERATED }
    }

    /// Records the current leader, if any, and returns the announcement to log.
    fn observe(&mut self, leader: Option<String>, now: Instant) -> Option<Announcement> {
        if let Some(name) = leader {
            self.seen_at = now;
            self.next_warning = now + ELECTION_TOLERATED;
            let is_new = self.leader.as_ref() != Some(&name);
            self.leader = Some(name.clone());
            return is_new.then_some(Announcement::Elected(name));
        }
        if now < self.next_warning {
            return None;
        }
        // Announce the next leader even if it is the same server.
        self.leader = None;
        self.next_warning = now + REMINDER_INTERVAL;
        Some(Announcement::Missing(now - self.seen_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_is_announced_once_and_leader_loss_after_a_delay() {
        let started = Instant::now();
        let mut changes = LeaderChanges::new(started);
        let mut observe = |second, leader: &str| {
            let leader = Some(leader.to_owned()).filter(|name| !name.is_empty());
            changes.observe(leader, started + Duration::from_secs(second))
        };
        let elected = |name: &str| Some(Announcement::Elected(name.to_owned()));
        assert_eq!([observe(1, ""), observe(2, "a"), observe(3, "a")], [None, elected("a"), None]);
        assert_eq!([observe(4, ""), observe(5, "a"), observe(6, "b")], [None, None, elected("b")]);
        let missing = |seconds| Some(Announcement::Missing(Duration::from_secs(seconds)));
        assert_eq!([observe(8, ""), observe(12, ""), observe(20, "")], [None, missing(6), None]);
        assert_eq!([observe(72, ""), observe(73, "b")], [missing(66), elected("b")]);
    }
}
