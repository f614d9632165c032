//! Lease timers for session TTLs and lock delays. The caller passes in the time as a monotonic offset from a fixed
//! point.
//!
//! Only the leader runs timers. It derives them from the state, so that it misses none, and starts each newly seen
//! lease at its full length, because a new leader does not know the last renewal time. It restarts all leases after a
//! loss of quorum, during which no client could renew. A lease may therefore outlast its length but never expires
//! early, regardless of leader changes and clocks.
//!
//! ```text
//!   in the state ──follow_state──▶ running ──take_expired──▶ ending ──follow_state, no longer in the state──▶ gone
//!                                    ▲  │                      │
//!                                    └──┘ renew, restart       └─ retry_expired: the proposal failed
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::Index;
use crate::kv::KvKey;
use crate::session::{LOCK_DELAY_MAX, SessionId};
use crate::state::State;

/// A time-limited lease.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Lease {
    /// A session with a time to live.
    Session(SessionId),
    /// The lock delay of a key, during which it cannot be locked because its holder's session ended.
    LockDelay(KvKey),
}

/// The start index and length of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseSpan {
    /// The index at which it began. Distinguishes it from an earlier lease with the same name.
    pub since: Index,
    /// The minimum duration.
    pub length: Duration,
}

/// The timers of all leases.
#[derive(Debug, Clone, Default)]
pub struct LeaseTimers {
    /// The leases in the last observed state. Cloning the table is O(1).
    known: imbl::OrdMap<Lease, LeaseSpan>,
    /// The log position of that state.
    known_at: Index,
    /// The index of that state's last restore.
    restored_at: Index,
    running: BTreeMap<Lease, Duration>,
    deadlines: BTreeSet<(Duration, Lease)>,
    /// Leases that have expired and are still in the state.
    ending: BTreeSet<Lease>,
}

/// Leases that have expired.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExpiredLeases {
    /// Sessions that were not renewed.
    pub sessions: Vec<SessionId>,
    /// Keys that may be locked again, with the index at which their delay began.
    pub lock_delays: Vec<(KvKey, Index)>,
}

impl ExpiredLeases {
    /// Whether nothing has expired.
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty() && self.lock_delays.is_empty()
    }
}

/// The outcome of renewing a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionRenewal {
    /// The TTL was restarted.
    Renewed,
    /// The session has already expired and is being ended.
    TooLate,
    /// There is no such session with a TTL.
    Unknown,
}

impl LeaseTimers {
    /// Starts timers for new leases and drops those of removed ones. The cost is proportional to the difference from
    /// the previous state. Older states are ignored. A restore restarts all leases, because their holders may have been
    /// renewing them elsewhere.
    pub fn follow_state(&mut self, state: &State, now: Duration) {
        if state.index() < self.known_at {
            return;
        }

        self.known_at = state.index();
        let table = state.lease_table().clone();
        let seen = std::mem::replace(&mut self.known, table.clone());
        for difference in seen.diff(&table) {
            match difference {
                imbl::ordmap::DiffItem::Add(lease, span) => self.start_timer(lease, *span, now),
                imbl::ordmap::DiffItem::Update { new: (lease, span), .. } => {
                    self.forget_lease(lease);
                    self.start_timer(lease, *span, now);
                }
                imbl::ordmap::DiffItem::Remove(lease, _) => self.forget_lease(lease),
            }
        }

        if std::mem::replace(&mut self.restored_at, state.restored().at) != state.restored().at {
            self.restart_all(now);
        }
    }

    /// Restarts the TTL of a session.
    pub fn renew_session(&mut self, id: &SessionId, now: Duration) -> SessionRenewal {
        let lease = Lease::Session(id.clone());
        if self.ending.contains(&lease) {
            return SessionRenewal::TooLate;
        }
        let Some(span) = self.known.get(&lease).copied() else { return SessionRenewal::Unknown };
        self.stop_timer(&lease);
        self.start_timer(&lease, span, now);
        SessionRenewal::Renewed
    }

    /// Takes up to `count` expired leases, most overdue first.
    pub fn take_expired(&mut self, now: Duration, count: usize) -> ExpiredLeases {
        let mut expired = ExpiredLeases::default();
        for _ in 0..count {
            let Some((deadline, lease)) = self.deadlines.first().cloned() else { break };
            if deadline > now {
                break;
            }
            self.stop_timer(&lease);
            match &lease {
                Lease::Session(id) => expired.sessions.push(id.clone()),
                Lease::LockDelay(key) => {
                    expired.lock_delays.extend(self.known.get(&lease).map(|span| (key.clone(), span.since)));
                }
            }
            self.ending.insert(lease);
        }
        expired
    }

    /// Reschedules all expired leases that are still in the state to expire again at `at`. An expired lease is never
    /// renewed, because its holder may have been notified of the loss.
    pub fn retry_expired(&mut self, at: Duration) {
        for lease in &self.ending {
            if !self.running.contains_key(lease) {
                self.running.insert(lease.clone(), at);
                self.deadlines.insert((at, lease.clone()));
            }
        }
    }

    /// Restarts all unexpired leases after a period in which renewal was impossible. Expired leases stay expired,
    /// because their expiry may already be in the log.
    pub fn restart_all(&mut self, now: Duration) {
        let running: Vec<Lease> = self.running.keys().filter(|lease| !self.ending.contains(*lease)).cloned().collect();
        for lease in running {
            self.stop_timer(&lease);
            if let Some(span) = self.known.get(&lease).copied() {
                self.start_timer(&lease, span, now);
            }
        }
    }

    /// Returns the time at which the next lease expires.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    fn start_timer(&mut self, lease: &Lease, span: LeaseSpan, now: Duration) {
        let deadline = now.saturating_add(full_length(lease, span));
        self.running.insert(lease.clone(), deadline);
        self.deadlines.insert((deadline, lease.clone()));
    }

    fn stop_timer(&mut self, lease: &Lease) {
        if let Some(deadline) = self.running.remove(lease) {
            self.deadlines.remove(&(deadline, lease.clone()));
        }
    }

    fn forget_lease(&mut self, lease: &Lease) {
        self.stop_timer(lease);
        self.ending.remove(lease);
    }
}

/// Returns the effective lease length. A session lives for twice its TTL, as in Consul, and clients rely on that:
/// Patroni sets the TTL to half the time after which it steps down as primary.
fn full_length(lease: &Lease, span: LeaseSpan) -> Duration {
    match lease {
        Lease::Session(_) => span.length.saturating_mul(2),
        // A restored snapshot may hold longer delays.
        Lease::LockDelay(_) => span.length.min(LOCK_DELAY_MAX),
    }
}

/// The text encoding of renewal requests to the leader and their responses.
impl SessionRenewal {
    /// The request to renew this session.
    pub fn encode_request(id: &SessionId) -> Vec<u8> {
        format!("{RENEW}{id}").into_bytes()
    }

    /// The session to renew, if this is a request for a renewal.
    pub fn decode_request(request: &[u8]) -> Option<SessionId> {
        SessionId::new(std::str::from_utf8(request).ok()?.strip_prefix(RENEW)?).ok()
    }

    /// Returns the response in wire format.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Renewed => "renewed",
            Self::TooLate => "too late",
            Self::Unknown => "unknown",
        }
    }

    /// Parses a response.
    pub fn from_bytes(word: &[u8]) -> Option<Self> {
        [Self::Renewed, Self::TooLate, Self::Unknown].into_iter().find(|one| one.as_str().as_bytes() == word)
    }
}

const RENEW: &str = "renew session ";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Registration};
    use crate::ids::NodeName;
    use crate::model::Node;
    use crate::session::{Session, SessionChange};

    const SECOND: Duration = Duration::from_secs(1);
    const EPSILON: Duration = Duration::from_nanos(1);

    fn id(number: u64) -> SessionId {
        SessionId::new(&format!("00000000-0000-0000-0000-{number:012}")).unwrap()
    }

    fn session(number: u64, ttl: u64) -> Session {
        Session {
            ttl: (ttl > 0).then_some(SECOND * ttl as u32),
            ..Session::new(id(number), NodeName::new("n").unwrap())
        }
    }

    struct Datacenter(State);

    impl Datacenter {
        fn new(sessions: &[Session]) -> Self {
            let node = Node::new(NodeName::new("n").unwrap(), "1.1.1.1");
            let mut state = State::default();
            state.apply(Index(1), &Command::from(Registration::new(node)));
            let mut datacenter = Self(state);
            sessions.iter().for_each(|session| datacenter.change(SessionChange::Create(session.clone())));
            datacenter
        }

        fn change(&mut self, change: SessionChange) {
            let next = Index(self.0.index().0 + 1);
            self.0.apply(next, &Command::Session(Box::new(change)));
        }
    }

    #[test]
    fn a_restore_restarts_the_leases_that_it_keeps() {
        let Datacenter(old) = Datacenter::new(&[session(1, 10)]);
        let mut timers = LeaseTimers::default();
        timers.follow_state(&old, Duration::ZERO);
        let mut restored = State::from_records(old.records().map(|record| record.rebased_to(Index(9)))).unwrap();
        restored.take_over_from(&old, crate::state::RestoreMark { at: Index(9), ..Default::default() });
        timers.follow_state(&restored, SECOND * 15);
        assert_eq!(timers.next_deadline(), Some(SECOND * 35));
    }

    #[test]
    fn session_expires_after_twice_its_ttl() {
        let datacenter = Datacenter::new(&[session(1, 10), session(2, 20), session(3, 0)]);
        let mut leases = LeaseTimers::default();
        leases.follow_state(&datacenter.0, SECOND * 100);
        assert_eq!(leases.known.len(), 2);
        assert!(leases.take_expired(SECOND * 120 - EPSILON, 9).is_empty());
        assert_eq!(leases.take_expired(SECOND * 120, 9).sessions, [id(1)]);
        assert!(leases.take_expired(SECOND * 140 - EPSILON, 9).is_empty());
        assert_eq!(leases.take_expired(SECOND * 140, 9).sessions, [id(2)]);
        assert_eq!(leases.next_deadline(), None);
    }

    #[test]
    fn renewal_resets_the_ttl_unless_expired() {
        let mut datacenter = Datacenter::new(&[session(1, 10)]);
        let mut leases = LeaseTimers::default();
        leases.follow_state(&datacenter.0, Duration::ZERO);
        assert_eq!(leases.renew_session(&id(1), SECOND * 19), SessionRenewal::Renewed);
        assert_eq!(leases.renew_session(&id(2), SECOND * 19), SessionRenewal::Unknown);

        // Following the same state again restarts no timer.
        leases.follow_state(&datacenter.0, SECOND * 20);
        assert_eq!(leases.next_deadline(), Some(SECOND * 39));
        assert_eq!(leases.take_expired(SECOND * 39, 9).sessions, [id(1)]);
        assert_eq!(leases.renew_session(&id(1), SECOND * 39), SessionRenewal::TooLate);

        // If the expiry fails to commit, it is proposed again and the session still cannot be renewed.
        leases.retry_expired(SECOND * 40);
        assert_eq!(leases.renew_session(&id(1), SECOND * 40), SessionRenewal::TooLate);
        assert_eq!(leases.take_expired(SECOND * 40, 9).sessions, [id(1)]);
        datacenter.change(SessionChange::Destroy(id(1)));
        leases.follow_state(&datacenter.0, SECOND * 41);
        assert_eq!((leases.renew_session(&id(1), SECOND * 41), leases.known.len()), (SessionRenewal::Unknown, 0));
    }

    #[test]
    fn leader_change_resets_all_ttls() {
        let datacenter = Datacenter::new(&[session(1, 10)]);
        let mut old = LeaseTimers::default();
        let mut new = LeaseTimers::default();
        old.follow_state(&datacenter.0, Duration::ZERO);
        new.follow_state(&datacenter.0, SECOND * 19);
        assert_eq!(old.next_deadline(), Some(SECOND * 20));
        assert_eq!(new.next_deadline(), Some(SECOND * 39));
    }

    #[test]
    fn restart_resets_only_unexpired_ttls() {
        let datacenter = Datacenter::new(&[session(1, 10), session(2, 20)]);
        let mut leases = LeaseTimers::default();
        leases.follow_state(&datacenter.0, Duration::ZERO);
        assert_eq!(leases.take_expired(SECOND * 20, 9).sessions, [id(1)]);
        leases.restart_all(SECOND * 39);
        assert_eq!(leases.renew_session(&id(1), SECOND * 39), SessionRenewal::TooLate);
        assert!(leases.take_expired(SECOND * 79 - EPSILON, 9).is_empty());
        assert_eq!(leases.take_expired(SECOND * 79, 9).sessions, [id(2)]);
        // An uncommitted expiry is also proposed again after a restart.
        leases.retry_expired(SECOND * 80);
        leases.restart_all(SECOND * 80);
        assert_eq!(leases.take_expired(SECOND * 80, 9).sessions, [id(1), id(2)]);
    }

    #[test]
    fn expirations_are_batched() {
        let sessions: Vec<_> = (1..=5).map(|number| session(number, 10)).collect();
        let datacenter = Datacenter::new(&sessions);
        let mut leases = LeaseTimers::default();
        leases.follow_state(&datacenter.0, Duration::ZERO);
        let counts: Vec<_> = (0..4).map(|_| leases.take_expired(SECOND * 60, 2).sessions.len()).collect();
        assert_eq!(counts, [2, 2, 1, 0]);
    }

    #[test]
    fn renewal_messages_round_trip() {
        assert_eq!(SessionRenewal::decode_request(&SessionRenewal::encode_request(&id(7))), Some(id(7)));
        assert_eq!(SessionRenewal::decode_request(b"renew session x"), None);
        assert_eq!(SessionRenewal::decode_request(&[0xff]), None);
        for renewal in [SessionRenewal::Renewed, SessionRenewal::TooLate, SessionRenewal::Unknown] {
            assert_eq!(SessionRenewal::from_bytes(renewal.as_str().as_bytes()), Some(renewal));
        }
        assert_eq!(SessionRenewal::from_bytes(b"?"), None);
    }
}
