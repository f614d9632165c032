//! Limits open connections, for each client and in total, and evicts one when the total is reached.
//!
//! ```text
//!   new connection ─▶ client at its limit? ── yes ─▶ rejected
//!                       │ no
//!                     below the total limit? ── yes ─▶ admitted
//!                       │ no
//!                     evict from the largest client: an idle connection, or a busy one if the new client has fewer
//! ```

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tribune_core::fair_share::{ShareHolder, ShareId, ShareTable};

use crate::connection_activity::ConnectionActivity;
use crate::limits::AcceptorLimits;
use crate::memory::MemoryShare;

/// Maximum number of clients to search for eviction, largest first. Server connections are never evicted, so one client
/// is not enough.
const SEARCHED_CLIENTS_MAX: usize = 16;

/// Maximum number of connections to search for an idle one. The next search resumes after them.
const SEARCHED_CONNECTIONS_MAX: usize = 64;

/// The limit that a new connection exceeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionLimitExceeded {
    /// The client has reached the per-client limit.
    Client,
    /// The total limit is reached, and no other client has more connections than this one.
    Total,
}

impl fmt::Display for ConnectionLimitExceeded {
    /// Describes the limit and its remedy for the operator.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Client => {
                "the client has reached its connection limit; reuse connections, or raise \
                 limits.http_max_conns_per_client (limits.rpc_max_conns_per_client for nodes)"
            }
            Self::Total => "this port has reached the connection limit derived from the open file limit",
        })
    }
}

/// Limits the connections of one or more listeners. Consulted once per connection, never per request. Clones share the
/// counts.
#[derive(Clone)]
pub struct ConnectionLimiter(Arc<LimiterState>);

struct LimiterState {
    total_max: usize,
    per_client_max: Option<usize>,
    loopback_limited: bool,
    memory: Arc<MemoryShare>,
    memory_per_client_max: usize,
    open: Mutex<ShareTable<AdmittedConnection>>,
}

struct AdmittedConnection {
    activity: Arc<ConnectionActivity>,
    /// Shared by all connections of the client.
    client_memory: Arc<MemoryShare>,
}

/// A permit for one open connection, released on drop.
pub(crate) struct ConnectionPermit {
    limiter: ConnectionLimiter,
    id: ShareId,
    pub(crate) activity: Arc<ConnectionActivity>,
    pub(crate) memory: Arc<MemoryShare>,
}

impl ConnectionLimiter {
    /// Creates a limiter with these limits.
    pub fn new(limits: &AcceptorLimits) -> Self {
        Self(Arc::new(LimiterState {
            total_max: limits.connections_max,
            per_client_max: limits.per_client_max,
            loopback_limited: limits.loopback_limited,
            memory: MemoryShare::new(limits.memory_bytes_max),
            memory_per_client_max: limits.memory_per_client_bytes_max,
            open: Mutex::default(),
        }))
    }

    /// Acquires a permit for a new connection from `client`, or returns the exceeded limit.
    pub(crate) fn try_acquire(&self, client: IpAddr) -> Result<ConnectionPermit, ConnectionLimitExceeded> {
        let limiter = &self.0;
        let limit = limiter.per_client_max.filter(|_| limiter.loopback_limited || !client.to_canonical().is_loopback());
        let client = ShareHolder::anonymous(client);
        let mut open = limiter.open.lock();
        let count = open.held_by(client);
        if limit.is_some_and(|limit| count >= limit) {
            return Err(ConnectionLimitExceeded::Client);
        }
        if open.total() >= limiter.total_max && !evict_one(&mut open, Some(count)) {
            return Err(ConnectionLimitExceeded::Total);
        }

        let known = open.entries_of(client).next().map(|(_, it)| Arc::clone(&it.client_memory));
        let client_memory = known.unwrap_or_else(|| limiter.memory.part(limiter.memory_per_client_max));
        let memory = client_memory.part(0);
        let activity = ConnectionActivity::new();
        let id = open.insert(client, 1, AdmittedConnection { activity: Arc::clone(&activity), client_memory });
        Ok(ConnectionPermit { limiter: self.clone(), id, activity, memory })
    }

    /// Evicts an idle connection of the largest client, to free a file descriptor.
    pub(crate) fn evict_idle(&self) {
        evict_one(&mut self.0.open.lock(), None);
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limiter.0.open.lock().remove(self.id);
    }
}

/// Evicts a connection of the largest client: an idle one, or any if that client has at least two more than the
/// newcomer. Smaller clients lose none, because a connection also counts as idle just before its first request.
fn evict_one(open: &mut ShareTable<AdmittedConnection>, newcomer: Option<usize>) -> bool {
    let largest = open.holders().take(SEARCHED_CLIENTS_MAX);
    let largest: Vec<_> = largest.take_while(|(_, count)| *count >= newcomer.unwrap_or(0)).collect();
    let found = largest.into_iter().find_map(|(client, count)| {
        find_evictable(open, client, newcomer.is_some_and(|newcomer| newcomer + 1 < count))
    });
    let Some(evicted) = found.and_then(|id| open.remove(id)) else { return false };
    evicted.activity.request_close();
    true
}

/// Returns the next idle connection of a client, and moves those before it to the back. With `takes_busy`, falls back
/// to a busy one.
fn find_evictable(open: &mut ShareTable<AdmittedConnection>, client: ShareHolder, takes_busy: bool) -> Option<ShareId> {
    let mut first_busy = None;
    for _ in 0..open.held_by(client).min(SEARCHED_CONNECTIONS_MAX) {
        let (id, connection) = open.entries_of(client).next()?;
        if !connection.activity.is_protected() {
            if connection.activity.is_idle() {
                return Some(id);
            }
            first_busy = first_busy.or(Some(id));
        }
        open.mark_used(id);
    }
    first_busy.filter(|_| takes_busy)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    const ALICE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const BOB: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));
    const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn admission(connections_max: usize, per_client_max: usize) -> ConnectionLimiter {
        let per_client_max = Some(per_client_max);
        ConnectionLimiter::new(&AcceptorLimits { connections_max, per_client_max, ..AcceptorLimits::new("") })
    }

    fn busy(
        admission: &ConnectionLimiter,
        client: IpAddr,
    ) -> (ConnectionPermit, crate::request_counter::CountedRequest) {
        let permit = admission.try_acquire(client).unwrap();
        let request = permit.activity.start_request();
        (permit, request)
    }

    fn is_ended(permit: &ConnectionPermit) -> bool {
        pin!(permit.activity.wait_for_close()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn per_client_limit_is_enforced_and_released() {
        let admission = admission(10, 2);
        let first = admission.try_acquire(ALICE).unwrap();
        let _second = admission.try_acquire(ALICE).unwrap();
        assert_eq!(admission.try_acquire(ALICE).err(), Some(ConnectionLimitExceeded::Client));
        assert_eq!(
            admission.try_acquire("::ffff:10.0.0.1".parse().unwrap()).err(),
            Some(ConnectionLimitExceeded::Client)
        );
        let _other = admission.try_acquire(BOB).unwrap();
        drop(first);
        assert!(admission.try_acquire(ALICE).is_ok());
    }

    #[test]
    fn eviction_takes_oldest_idle_connection_of_largest_client() {
        let admission = admission(4, 1);
        let working = busy(&admission, LOOPBACK);
        let idle: Vec<_> = (0..3).map(|_| admission.try_acquire(LOOPBACK).unwrap()).collect();
        let _other = admission.try_acquire(ALICE).unwrap();
        let _own = admission.try_acquire(LOOPBACK).unwrap();
        assert_eq!(idle.iter().map(is_ended).collect::<Vec<_>>(), [true, true, false]);
        assert!(!is_ended(&working.0));
        let open = admission.0.open.lock();
        assert_eq!([ALICE, LOOPBACK].map(|client| open.held_by(ShareHolder::anonymous(client))), [1, 3]);
    }

    #[test]
    fn busy_connections_are_evicted_only_for_smaller_clients() {
        let admission = admission(3, 1);
        let held: Vec<_> = (0..3).map(|_| busy(&admission, LOOPBACK)).collect();
        assert_eq!(admission.try_acquire(LOOPBACK).err(), Some(ConnectionLimitExceeded::Total));
        let _alice = busy(&admission, ALICE);
        assert_eq!(held.iter().filter(|(permit, _)| is_ended(permit)).count(), 1);
        let _bob = busy(&admission, BOB);
        assert_eq!(admission.try_acquire("10.0.0.3".parse().unwrap()).err(), Some(ConnectionLimitExceeded::Total));
        drop((held, _alice, _bob));
        let open = admission.0.open.lock();
        assert!(open.total() == 0 && open.holders().count() == 0);
    }

    #[test]
    fn a_larger_client_cannot_evict_a_connection_before_its_first_request() {
        let admission = admission(4, 10);
        let _held: Vec<_> = (0..3).map(|_| busy(&admission, ALICE)).collect();
        let fresh = admission.try_acquire(BOB).unwrap();
        assert_eq!(admission.try_acquire(ALICE).err(), Some(ConnectionLimitExceeded::Total));
        assert!(!is_ended(&fresh));
    }

    #[test]
    fn eviction_scan_resumes_at_last_position() {
        let admission = admission(SEARCHED_CONNECTIONS_MAX * 2, 1);
        let _working: Vec<_> = (1..SEARCHED_CONNECTIONS_MAX * 2).map(|_| busy(&admission, LOOPBACK)).collect();
        let idle = admission.try_acquire(LOOPBACK).unwrap();
        assert_eq!(admission.try_acquire(LOOPBACK).err(), Some(ConnectionLimitExceeded::Total));
        assert!(admission.try_acquire(LOOPBACK).is_ok() && is_ended(&idle));
    }
}
