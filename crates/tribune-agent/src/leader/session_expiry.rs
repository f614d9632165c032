//! Session leases, timed by the leader. It expires sessions that are not renewed, and ends the lock delays of keys
//! whose holders have ended.
//!
//! Any server forwards renewals to the leader, and they write nothing to the log. Only expirations are proposed. The
//! leader derives the set of leases from the state, so a leader change loses nothing, and a lease that is new to it
//! starts with its full duration. Before serving the first renewal, it commits an entry that claims the leases. This
//! fences off in-flight expirations from an earlier leader.
//!
//! Leases elapse only while a quorum responds. A leader that loses its quorum remains the leader, but no client can
//! renew, and a proposed expiration would stay in its log until the quorum returns. It therefore proposes none, and
//! restarts all leases once the quorum is back.
//!
//! ```text
//!   leader ─▶ claim the leases ─▶ follow state ─▶ wait for a change or a deadline ─┐
//!                                    ▲                                             │
//!                                    └──────────── propose expirations ◀───────────┘
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{debug, warn};
use tribune_core::lease::{ExpiredLeases, LeaseTimers, SessionRenewal};
use tribune_core::{Command, CommandOutcome, Index, ReadConsistency, SessionChange, SessionId, State, Topic};
use tribune_raft::faults::Fault;
use tribune_raft::{LeaderDuty, LeaderService, LeaderTerm, Replica};

use super::node_expiry::NodeLeases;

/// Longest time between two checks of the state while there are no leases.
const ROUND_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum time between quorum checks while there are leases.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time without a quorum after which all leases restart. A shorter gap is harmless: a session lasts twice its TTL,
/// which leaves ten seconds for a late renewal even at the usual minimum TTL.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(3);

/// Delay before retrying a failed proposal.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Maximum time that a renewal waits for a new leader to claim the leases, or for an expiration to commit. Forwarding
/// servers wait longer than this for the response.
const LEASES_WAIT_MAX: Duration = Duration::from_secs(5);

/// Maximum number of leases ended by one command. Thousands may expire together, especially after a failover.
const EXPIRED_MAX: usize = 512;

/// The datacenter's leases, tracked while this server is the leader.
pub(crate) struct SessionLeases {
    replica: Replica,
    /// Origin of the monotonic clock that times the leases.
    clock_start: Instant,
    /// `None` while this server does not track the leases. The lock is held only for a few lookups.
    leases: Mutex<Option<LeaseTimers>>,
    /// Wakes renewals that arrived before this server claimed the leases, even if it then loses leadership.
    leases_started: Notify,
    /// The leases of nodes, which share the leader's service with those of sessions.
    nodes: NodeLeases,
}

impl SessionLeases {
    /// Registers with `replica` as the service that handles renewals while this server is the leader.
    pub(crate) fn new(replica: Replica) -> Arc<Self> {
        let clock_start = Instant::now();
        let leases = Mutex::new(None);
        let leases_started = Notify::new();
        let nodes = NodeLeases::new(replica.clone());
        let sessions = Arc::new(Self { replica, clock_start, leases, leases_started, nodes });
        sessions.replica.set_leader_service(sessions.clone());
        sessions
    }

    /// Tracks the leases as the leader of `term`.
    async fn measure_leases(&self, term: &LeaderTerm) {
        while !self.propose_change(term, SessionChange::KeepLeases { term: term.number() }).await {
            sleep(RETRY_PAUSE).await;
        }
        self.leases.lock().get_or_insert_default();
        self.leases_started.notify_waiters();

        let mut confirmed_at = Instant::now();
        loop {
            // Succeeds only while a quorum responds.
            let Ok(state) = self.replica.read(ReadConsistency::Default).await else {
                sleep(RETRY_PAUSE).await;
                continue;
            };
            let silence = std::mem::replace(&mut confirmed_at, Instant::now()).elapsed();
            let expired = self.update_leases(&state, silence);
            if expired.is_empty() {
                self.wait_for_deadline(state.index()).await;
            } else {
                self.end_expired(term, expired).await;
                // Expire again any lease still in the state by then: the write failed, or a restore brought it back.
                let again = self.elapsed_time() + RETRY_PAUSE;
                self.with_leases(|leases| leases.retry_expired(again));
            }
        }
    }

    /// Discards the leases, which become stale once another leader handles renewals.
    fn drop_leases(&self) {
        if !Fault::SessionTimesKept.is_planted() {
            *self.leases.lock() = None;
        }
        self.leases_started.notify_waiters();
    }

    /// Updates the leases from the state and returns the expired ones. `silence` is the time since a quorum last
    /// responded.
    fn update_leases(&self, state: &State, silence: Duration) -> ExpiredLeases {
        let now = self.elapsed_time();
        self.with_leases(|leases| {
            if silence > QUORUM_SILENCE_MAX {
                leases.restart_all(now);
            }
            leases.follow_state(state, now);
            leases.take_expired(now, EXPIRED_MAX)
        })
        .unwrap_or_default()
    }

    /// Proposes the expirations.
    async fn end_expired(&self, term: &LeaderTerm, expired: ExpiredLeases) {
        let ExpiredLeases { sessions, lock_delays: delays } = expired;
        if !sessions.is_empty() {
            let count = sessions.len();
            let started = Instant::now();
            debug!(sessions = count, "session TTLs expired");

            self.propose_change(term, SessionChange::Expire { term: term.number(), sessions }).await;
            metrics::histogram!("session_ttl.invalidate").record_many(started.elapsed().as_secs_f64() * 1e3, count);
        }
        if !delays.is_empty() {
            self.propose_change(term, SessionChange::EndDelays(delays)).await;
        }
    }

    /// Proposes a change; returns whether it was accepted.
    async fn propose_change(&self, term: &LeaderTerm, change: SessionChange) -> bool {
        let command = Command::Session(Box::new(change));
        match term.propose(command).await {
            Ok(CommandOutcome::Refused(refusal)) => {
                warn!(?refusal, "session lease change was rejected");
                false
            }
            Ok(_) => true,
            Err(error) => {
                warn!(%error, "failed to write session lease change");
                false
            }
        }
    }

    /// Waits until the leases in the state change or one expires. A renewal can only postpone the deadline.
    async fn wait_for_deadline(&self, seen: Index) {
        let deadline = self.with_leases(|leases| leases.next_deadline()).flatten();
        let until = match deadline {
            Some(deadline) => (Instant::now() + QUORUM_CHECK_INTERVAL).min(self.clock_start + deadline),
            None => Instant::now() + ROUND_INTERVAL,
        };
        self.replica.changed(&Topic::Leases, seen, until).await;
    }

    fn with_leases<T>(&self, work: impl FnOnce(&mut LeaseTimers) -> T) -> Option<T> {
        self.leases.lock().as_mut().map(work)
    }

    fn elapsed_time(&self) -> Duration {
        self.clock_start.elapsed()
    }

    /// Restarts the lease of a session. A quorum has confirmed since the request arrived that this server leads, so any
    /// successor starts its own lease later than that.
    ///
    /// A session that has expired is reported as gone only once that is committed: it survives if this leader fails
    /// first.
    async fn renew_session(&self, id: &SessionId) -> Result<SessionRenewal, String> {
        let deadline = Instant::now() + LEASES_WAIT_MAX;
        loop {
            let leases_started = self.leases_started.notified();
            let mut seen = Index(0);
            let renewal = self.with_leases(|leases| {
                let state = self.replica.state();
                let now = self.elapsed_time();
                seen = state.index();
                leases.follow_state(&state, now);
                leases.renew_session(id, now)
            });
            let is_waiting = match renewal {
                Some(SessionRenewal::TooLate) => {
                    self.replica.changed(&Topic::Leases, seen, deadline).await.index_of(&Topic::Leases) > seen
                }
                Some(renewal) => return Ok(renewal),
                None => self.replica.cluster().is_leader && timeout_at(deadline, leases_started).await.is_ok(),
            };
            if !is_waiting || Instant::now() >= deadline {
                return Err("the leader could not renew the session; try again".to_owned());
            }
        }
    }
}

impl LeaderDuty for SessionLeases {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            tokio::join!(self.measure_leases(term), self.nodes.run(term));
        })
    }

    fn step_down(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.drop_leases() })
    }
}

impl LeaderService for SessionLeases {
    fn handle(&self, body: Bytes) -> BoxFuture<'_, Result<Bytes, String>> {
        Box::pin(async move {
            match SessionRenewal::decode_request(&body) {
                Some(id) => {
                    let started = Instant::now();
                    let renewal = self.renew_session(&id).await;
                    metrics::histogram!("session.renew").record(started.elapsed().as_secs_f64() * 1e3);
                    renewal.map(|renewal| Bytes::from_static(renewal.as_str().as_bytes()))
                }
                None => {
                    let request = serde_json::from_slice(&body).or(Err("this server does not support the request"))?;
                    serde_json::to_vec(&self.nodes.handle(&request)).map(Bytes::from).map_err(|error| error.to_string())
                }
            }
        })
    }
}

#[cfg(test)]
mod fail_over;

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;
    use tribune_core::{Authority, KvChange, KvKey, KvPut, KvPutMode, Node, NodeName, Registration, Session};
    use tribune_raft::{Config, ReplicaStorage, ServerInfo};

    use super::*;
    use crate::leader::spawn_duty;

    const TEST_TIMEOUT: Duration = Duration::from_secs(60);
    const TTL: Duration = Duration::from_secs(2);

    struct TestDatacenter {
        replica: Replica,
        sessions: Arc<SessionLeases>,
        stop: CancellationToken,
    }

    impl TestDatacenter {
        /// A single leader with session timers and one registered node.
        async fn start() -> Self {
            let name = NodeName::new("n").unwrap();
            let server = ServerInfo { id: "s".into(), name: name.clone(), address: ([127, 0, 0, 1], 1).into() };
            let config = Config { bootstrap: true, ..Config::new(ReplicaStorage::Memory, server) };
            let replica = Replica::start(config).await.unwrap();
            let datacenter =
                Self { sessions: SessionLeases::new(replica.clone()), replica, stop: CancellationToken::new() };
            let node = Node::new(name, "1.1.1.1");
            assert!(datacenter.propose(Command::from(Registration::new(node))).await.is_change());
            datacenter
        }

        async fn propose(&self, command: Command) -> CommandOutcome {
            self.replica.propose(&Authority::unrestricted(), command).await.unwrap()
        }

        async fn create(&self, number: u8, ttl: Option<Duration>, lock_delay: Duration) -> SessionId {
            let id = SessionId::new(&format!("00000000-0000-0000-0000-00000000000{number}")).unwrap();
            let session = Session { lock_delay, ttl, ..Session::new(id.clone(), NodeName::new("n").unwrap()) };
            let create = Command::Session(Box::new(SessionChange::Create(session)));
            assert!(self.propose(create).await.is_change());
            id
        }

        async fn acquire(&self, session: &SessionId) -> bool {
            let key = KvKey::new("lock").unwrap();
            let mode = KvPutMode::Acquire(session.clone());
            let put = KvPut { key, value: Default::default(), flags: 0, mode };
            self.propose(Command::Kv(Box::new(KvChange::Put(put)))).await.is_change()
        }

        fn session_exists(&self, session: &SessionId) -> bool {
            self.replica.state().view(&Authority::unrestricted()).session(session).is_some()
        }

        async fn renew(&self, session: &SessionId) -> Result<Bytes, tribune_raft::Error> {
            self.replica.call_leader(SessionRenewal::encode_request(session).into()).await
        }

        async fn end(self, task: tokio::task::JoinHandle<()>) {
            self.stop.cancel();
            task.await.unwrap();
            self.replica.shutdown().await;
        }
    }

    async fn eventually(description: &str, mut condition: impl AsyncFnMut() -> bool) {
        let started = Instant::now();
        while !condition().await {
            assert!(started.elapsed() < TEST_TIMEOUT, "{description}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn session_expires_once_renewals_stop() {
        let datacenter = TestDatacenter::start().await;
        let task = spawn_duty(&datacenter.replica, datacenter.sessions.clone(), &datacenter.stop);
        let id = datacenter.create(1, Some(TTL), Duration::ZERO).await;
        eventually("the leader keeps the leases", async || datacenter.renew(&id).await.is_ok()).await;

        // Taken from the state, because Raft's metrics may not show an acknowledged write yet.
        let written = datacenter.replica.state().index();
        let started = Instant::now();
        // When the last renewal was sent: the server counts from a little later.
        let mut renewed = started;
        while started.elapsed() < TTL * 2 {
            renewed = Instant::now();
            let response = datacenter.renew(&id).await.unwrap();
            assert_eq!(SessionRenewal::from_bytes(&response), Some(SessionRenewal::Renewed));
            sleep(Duration::from_millis(50)).await;
        }
        assert!(datacenter.session_exists(&id));
        assert_eq!(datacenter.replica.state().index(), written, "a renewal writes nothing");
        eventually("the session ends", async || !datacenter.session_exists(&id)).await;
        assert!(renewed.elapsed() >= TTL * 2, "it ended before its time");
        assert_eq!(SessionRenewal::from_bytes(&datacenter.renew(&id).await.unwrap()), Some(SessionRenewal::Unknown));
        datacenter.end(task).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn lock_delay_expires() {
        let datacenter = TestDatacenter::start().await;
        let task = spawn_duty(&datacenter.replica, datacenter.sessions.clone(), &datacenter.stop);
        let delay = Duration::from_millis(300);
        let one = datacenter.create(1, None, delay).await;
        let two = datacenter.create(2, None, delay).await;
        assert!(datacenter.acquire(&one).await);
        let started = Instant::now();
        datacenter.propose(Command::Session(Box::new(SessionChange::Destroy(one)))).await;
        eventually("the key can be had again", async || datacenter.acquire(&two).await).await;
        assert!(started.elapsed() >= delay, "it could be had too early");
        datacenter.end(task).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn renewal_fails_without_running_session_timers() {
        let datacenter = TestDatacenter::start().await;
        let id = datacenter.create(1, Some(TTL), Duration::ZERO).await;
        assert!(datacenter.renew(&id).await.is_err());
        datacenter.replica.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn renewal_waits_for_session_timers_to_start() {
        let datacenter = TestDatacenter::start().await;
        let id = datacenter.create(1, Some(TTL), Duration::ZERO).await;
        let sessions = datacenter.sessions.clone();
        let stop = datacenter.stop.clone();
        let task = tokio::spawn(async move {
            // Let the renewal arrive first, which is the case under test.
            sleep(Duration::from_millis(100)).await;
            sessions.replica.run_duty(&*sessions, &stop).await;
        });
        let response = datacenter.renew(&id).await.unwrap();
        assert_eq!(SessionRenewal::from_bytes(&response), Some(SessionRenewal::Renewed));
        datacenter.end(task).await;
    }
}
