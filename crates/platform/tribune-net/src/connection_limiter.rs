//! Limits open connections, for each client and in total, and evicts one when the total is reached.
//!
//! ```text
//!   new connection ─▶ client at its limit? ── yes ─▶ rejected
//!                       │ no
//!                     below the total limit? ── yes ─▶ admitted
//!                       │ no
//!                     evict from the largest client: an idle connection, or a busy one if the new client has fewer
//! ```
//!
//! A client's connection is not evicted while it has a [running write](crate::ClientWrite).
//!
//! On a port between nodes, a connection gets there only after its handshake, and the client is whoever the
//! [`CallerPolicy`] says. Handshakes and callers without a certificate each have a separate pool, so they displace no
//! established connection of a node, and an address can be shared by any number of nodes.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tribune_core::fair_share::{ShareHolder, ShareId, ShareTable};

use crate::caller_policy::{CallerBudget, CallerPolicy};
use crate::connection_activity::ConnectionActivity;
use crate::limits::AcceptorLimits;
use crate::memory::MemoryShare;
use crate::refusal_log::report_excess;
use crate::stranger::StrangerConnection;
use crate::tls::identity::PeerIdentity;

/// Maximum number of clients to search for eviction, largest first. Server connections are never evicted, so one client
/// is not enough.
const SEARCHED_CLIENTS_MAX: usize = 16;

/// Maximum number of connections to search for an idle one. The next search resumes after them.
const SEARCHED_CONNECTIONS_MAX: usize = 64;

/// Maximum number of connections above the limits. An evicted one keeps its file descriptor until its task has run.
const CLOSING_CONNECTIONS_MAX: usize = 16;

/// Maximum number of connections without a certificate, on a port that requires one. Each is needed for milliseconds.
const UNCERTIFIED_CONNECTIONS_MAX: usize = 512;
/// Memory budget for all of them together.
const UNCERTIFIED_MEMORY_BYTES_MAX: usize = 16 << 20;
/// Minimum size of the pools for handshakes and for callers without a certificate.
const POOL_CONNECTIONS_MIN: usize = 16;
/// Time for which a connection in these pools is safe from others of its address, so that a crowd makes progress.
pub(crate) const TURN: Duration = Duration::from_secs(1);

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
    limits: AcceptorLimits,
    policy: CallerPolicy,
    handshakes: AdmissionPool,
    uncertified: AdmissionPool,
    admitted: AdmissionPool,
    /// The number of permits. Unlike the pools, it includes the evicted connections that have not closed yet.
    permit_count: watch::Sender<usize>,
}

/// Connections that compete with each other.
struct AdmissionPool {
    total_max: usize,
    memory: Arc<MemoryShare>,
    open: Mutex<ShareTable<AdmittedConnection>>,
}

/// The pool that a connection is in.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AdmissionStage {
    Handshake,
    Uncertified,
    Admitted,
}

struct AdmittedConnection {
    activity: Arc<ConnectionActivity>,
    /// Shared by all connections of the client.
    client_memory: Arc<MemoryShare>,
}

/// A permit for one open connection, released on drop.
pub(crate) struct ConnectionPermit {
    limiter: ConnectionLimiter,
    stage: AdmissionStage,
    id: ShareId,
    pub(crate) activity: Arc<ConnectionActivity>,
    pub(crate) memory: Arc<MemoryShare>,
    /// Set if the client had shown no valid token when it connected.
    pub(crate) stranger: Option<Arc<StrangerConnection>>,
}

impl ConnectionLimiter {
    /// Creates a limiter for ports that clients call.
    pub fn new(limits: &AcceptorLimits) -> Self {
        Self::for_callers(limits, CallerPolicy::Clients)
    }

    /// Creates a limiter that tells callers apart according to `policy`.
    pub fn for_callers(limits: &AcceptorLimits, policy: CallerPolicy) -> Self {
        let pool = |total_max, bytes_max| AdmissionPool {
            total_max,
            memory: MemoryShare::new(bytes_max),
            open: Mutex::default(),
        };
        // The additional pools follow the total, because that is derived from the open file limit.
        let handshakes_max = (limits.connections_max / 4).max(POOL_CONNECTIONS_MIN);
        let uncertified_max = (limits.connections_max / 8).clamp(POOL_CONNECTIONS_MIN, UNCERTIFIED_CONNECTIONS_MAX);
        Self(Arc::new(LimiterState {
            limits: limits.clone(),
            policy,
            handshakes: pool(handshakes_max, 0),
            uncertified: pool(uncertified_max, UNCERTIFIED_MEMORY_BYTES_MAX),
            admitted: pool(limits.connections_max, limits.memory_bytes_max),
            permit_count: watch::Sender::new(0),
        }))
    }

    /// Waits while too many evicted connections are still open. Otherwise a burst could be accepted faster than they
    /// close, and take the file descriptors of the log. A client cannot prolong the wait, because closing an evicted
    /// connection sends and awaits nothing.
    pub(crate) async fn wait_for_evictions(&self) {
        let state = &self.0;
        let mut permits_max = state.admitted.total_max.saturating_add(CLOSING_CONNECTIONS_MAX);
        if !matches!(state.policy, CallerPolicy::Clients) {
            permits_max = permits_max.saturating_add(state.handshakes.total_max + state.uncertified.total_max);
        }
        // This cannot fail, because `self` owns the sender.
        let _is_below = state.permit_count.subscribe().wait_for(|count| *count < permits_max).await.is_ok();
    }

    /// Acquires a permit for a new connection from `client`, or returns the exceeded limit. Call
    /// [`ConnectionPermit::identify`] before serving it.
    pub(crate) fn try_acquire(&self, client: IpAddr) -> Result<ConnectionPermit, ConnectionLimitExceeded> {
        if matches!(self.0.policy, CallerPolicy::Clients) {
            return self.try_acquire_as(client, None);
        }
        self.take_turn(AdmissionStage::Handshake, client, self.address_max(client))
    }

    /// Acquires a permit for a connection whose handshake is over.
    pub(crate) fn try_acquire_as(
        &self,
        client: IpAddr,
        identity: Option<&PeerIdentity>,
    ) -> Result<ConnectionPermit, ConnectionLimitExceeded> {
        let Some(budget) = self.0.policy.budget(client, identity, &self.0.limits) else {
            return self.take_turn(AdmissionStage::Uncertified, client, usize::MAX);
        };
        let pool = &self.0.admitted;
        let mut open = pool.open.lock();
        let count = open.held_by(budget.holder);
        match budget.connections_max {
            None if count >= self.address_max(client) => return Err(ConnectionLimitExceeded::Client),
            Some(connections_max) if count >= connections_max => {
                report_excess(client, identity, "closed one of its connections to admit a new one");
                let found = find_evictable(&mut open, budget.holder, true);
                evict(&mut open, found);
            }
            _ => {}
        }
        if open.total() >= pool.total_max && !evict_one(&mut open, Some(budget.holder)) {
            return Err(ConnectionLimitExceeded::Total);
        }
        Ok(self.insert(AdmissionStage::Admitted, &mut open, &budget))
    }

    /// Evicts an idle connection of the largest client, to free a file descriptor.
    pub(crate) fn evict_idle(&self) {
        for pool in [&self.0.uncertified, &self.0.admitted, &self.0.handshakes] {
            if evict_one(&mut pool.open.lock(), None) {
                return;
            }
        }
    }

    /// Admits a caller that has proven nothing. At a limit, it replaces the oldest connection of the largest address,
    /// busy or not.
    fn take_turn(
        &self,
        stage: AdmissionStage,
        client: IpAddr,
        address_max: usize,
    ) -> Result<ConnectionPermit, ConnectionLimitExceeded> {
        let budget = CallerBudget::of_address(client, UNCERTIFIED_MEMORY_BYTES_MAX / 2);
        let pool = self.pool(stage);
        let mut open = pool.open.lock();
        let count = open.held_by(budget.holder);
        let (loser, exceeded) = if count >= address_max {
            (budget.holder, ConnectionLimitExceeded::Client)
        } else if open.total() >= pool.total_max {
            let largest = open.holders().next().map_or(budget.holder, |(holder, _)| holder);
            (largest, ConnectionLimitExceeded::Total)
        } else {
            return Ok(self.insert(stage, &mut open, &budget));
        };

        let is_larger = open.held_by(loser) > count;
        let oldest = open.entries_of(loser).next();
        let found = oldest.filter(|(_, oldest)| is_larger || oldest.activity.age() >= TURN).map(|(id, _)| id);
        if !evict(&mut open, found) {
            return Err(exceeded);
        }
        Ok(self.insert(stage, &mut open, &budget))
    }

    fn insert(
        &self,
        stage: AdmissionStage,
        open: &mut ShareTable<AdmittedConnection>,
        budget: &CallerBudget,
    ) -> ConnectionPermit {
        let bytes_max = budget.memory_bytes_max;
        let known = open.entries_of(budget.holder).next().map(|(_, other)| Arc::clone(&other.client_memory));
        let client_memory = match known {
            Some(known) => {
                known.set_budget(bytes_max);
                known
            }
            None if budget.is_protected => MemoryShare::new(bytes_max),
            None => self.pool(stage).memory.part(bytes_max),
        };
        let memory = client_memory.part(0);
        let activity = ConnectionActivity::new();
        if budget.is_protected {
            activity.protect_from_eviction();
        }
        let id = open.insert(budget.holder, 1, AdmittedConnection { activity: Arc::clone(&activity), client_memory });
        self.0.permit_count.send_modify(|count| *count += 1);
        ConnectionPermit { limiter: self.clone(), stage, id, activity, memory, stranger: None }
    }

    fn pool(&self, stage: AdmissionStage) -> &AdmissionPool {
        match stage {
            AdmissionStage::Handshake => &self.0.handshakes,
            AdmissionStage::Uncertified => &self.0.uncertified,
            AdmissionStage::Admitted => &self.0.admitted,
        }
    }

    fn address_max(&self, client: IpAddr) -> usize {
        let limits = &self.0.limits;
        let is_limited = limits.loopback_limited || !client.to_canonical().is_loopback();
        match limits.per_client_max {
            Some(max) if is_limited => max,
            _ => usize::MAX,
        }
    }
}

impl ConnectionPermit {
    /// Moves the connection to the budget of the caller that its handshake has established.
    pub(crate) fn identify(
        &mut self,
        client: IpAddr,
        identity: Option<&PeerIdentity>,
    ) -> Result<(), ConnectionLimitExceeded> {
        if self.stage == AdmissionStage::Handshake {
            *self = self.limiter.try_acquire_as(client, identity)?;
        }
        Ok(())
    }

    /// Returns whether the caller lacks the certificate that the port requires.
    pub(crate) fn is_uncertified(&self) -> bool {
        self.stage == AdmissionStage::Uncertified
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limiter.pool(self.stage).open.lock().remove(self.id);
        self.limiter.0.permit_count.send_modify(|count| *count -= 1);
    }
}

/// Evicts a connection of the largest client: an idle one, or any if that client has at least two more than the
/// newcomer. Smaller clients lose none, because a connection also counts as idle just before its first request. A
/// newcomer with a certificate displaces any client without one, and never the reverse.
fn evict_one(open: &mut ShareTable<AdmittedConnection>, newcomer: Option<ShareHolder>) -> bool {
    let own = newcomer.map_or(0, |newcomer| open.held_by(newcomer));
    let largest: Vec<_> = open.holders().take(SEARCHED_CLIENTS_MAX).collect();
    let found = largest.into_iter().find_map(|(client, count)| {
        let Some(newcomer) = newcomer else { return find_evictable(open, client, false) };
        match (newcomer.is_anonymous(), client.is_anonymous()) {
            (false, true) => find_evictable(open, client, true),
            (true, true) | (false, false) if count >= own => find_evictable(open, client, own + 1 < count),
            _ => None,
        }
    });
    evict(open, found)
}

/// Closes the connection that a search has found. Returns `false` if there is none, or it has begun a write.
fn evict(open: &mut ShareTable<AdmittedConnection>, found: Option<ShareId>) -> bool {
    let Some(id) = found else { return false };
    if !open.get_mut(id).is_some_and(|connection| connection.activity.try_evict()) {
        return false;
    }
    open.remove(id);
    true
}

/// Returns the next idle connection of a client, and moves those before it to the back. With `takes_busy`, falls back
/// to a busy one.
fn find_evictable(open: &mut ShareTable<AdmittedConnection>, client: ShareHolder, takes_busy: bool) -> Option<ShareId> {
    let mut first_busy = None;
    for _ in 0..open.held_by(client).min(SEARCHED_CONNECTIONS_MAX) {
        let (id, connection) = open.entries_of(client).next()?;
        if !connection.activity.is_protected() && !connection.activity.is_writing() {
            if connection.activity.is_idle() {
                return Some(id);
            }
            first_busy = first_busy.or(Some(id));
        }
        open.mark_used(id);
    }
    if takes_busy { first_busy } else { None }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use tribune_core::DatacenterName;
    use tribune_core::acl::AclId;

    use super::*;
    use crate::tls::identity::PeerRole;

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
        let open = admission.0.admitted.open.lock();
        assert_eq!([ALICE, LOOPBACK].map(|client| open.held_by(ShareHolder::anonymous(client))), [1, 3]);
    }

    #[test]
    fn accepting_waits_until_evicted_connections_have_closed() {
        let admission = admission(4, 1);
        let mut context = Context::from_waker(Waker::noop());
        let mut permits = Vec::new();
        for _ in 0..4 + CLOSING_CONNECTIONS_MAX {
            assert!(pin!(admission.wait_for_evictions()).poll(&mut context).is_ready());
            permits.push(admission.try_acquire(LOOPBACK).unwrap());
        }

        let mut waiting = pin!(admission.wait_for_evictions());
        assert!(waiting.as_mut().poll(&mut context).is_pending());
        assert!(is_ended(&permits.remove(0)));
        assert!(waiting.poll(&mut context).is_ready());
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
        let open = admission.0.admitted.open.lock();
        assert!(open.total() == 0 && open.holders().count() == 0);
    }

    #[test]
    fn a_connection_with_a_running_write_is_not_evicted() {
        let admission = admission(4, 1);
        let held: Vec<_> = (0..4).map(|_| busy(&admission, LOOPBACK)).collect();
        assert!(held[..3].iter().all(|(permit, _)| permit.activity.begin_write()));
        let _alice = busy(&admission, ALICE);
        assert_eq!(admission.try_acquire(BOB).err(), Some(ConnectionLimitExceeded::Total));
        assert_eq!(held.iter().map(|(permit, _)| is_ended(permit)).collect::<Vec<_>>(), [false, false, false, true]);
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

    fn peer(role: PeerRole, datacenter: &str, host: usize) -> PeerIdentity {
        let host = format!("00000000-0000-0000-0000-{host:012}");
        let host = Some(AclId::new(host.as_str()).unwrap());
        PeerIdentity {
            role,
            datacenter: DatacenterName::new(datacenter).unwrap(),
            host,
            expires: std::time::UNIX_EPOCH,
        }
    }

    fn connect(limiter: &ConnectionLimiter, from: IpAddr, peer: Option<&PeerIdentity>) -> Option<ConnectionPermit> {
        let mut permit = limiter.try_acquire(from).ok()?;
        permit.identify(from, peer).ok()?;
        Some(permit)
    }

    #[tokio::test(start_paused = true)]
    async fn a_thousand_hosts_behind_one_address_take_turns_and_displace_no_node() {
        let policy =
            CallerPolicy::Nodes { datacenter: DatacenterName::new("dc1").unwrap(), requires_certificate: true };
        let limiter = ConnectionLimiter::for_callers(&AcceptorLimits::for_nodes(), policy);
        let host = |number| connect(&limiter, ALICE, Some(&peer(PeerRole::Client, "dc1", number))).unwrap();
        let hosts: Vec<_> = (0..1000).map(host).collect();

        let first: Vec<_> = (0..1000).filter_map(|_| connect(&limiter, ALICE, None)).collect();
        assert_eq!(first.len(), UNCERTIFIED_CONNECTIONS_MAX);
        assert!(connect(&limiter, BOB, Some(&peer(PeerRole::Server, "dc2", 0))).unwrap().is_uncertified());
        assert!(!host(1000).is_uncertified());

        tokio::time::advance(TURN).await;
        let second: Vec<_> = (first.len()..1000).map(|_| connect(&limiter, ALICE, None).unwrap()).collect();
        assert!(!second.iter().chain(&hosts).any(is_ended));
    }

    #[test]
    fn a_datacenter_has_one_budget_at_any_address_and_shares_it_with_no_other() {
        let is_restricted = Arc::new(|name: &DatacenterName| name.as_str() == "shop");
        let limits = AcceptorLimits::for_nodes().for_datacenters();
        let limiter = ConnectionLimiter::for_callers(&limits, CallerPolicy::Datacenters { is_restricted });
        let server =
            |name: &str, from, host| connect(&limiter, from, Some(&peer(PeerRole::Server, name, host))).unwrap();
        let others: Vec<_> = (0..200).map(|number| server(&format!("dc{number}"), ALICE, 0)).collect();
        let shop: Vec<_> = (0..100).map(|number| server("shop", [ALICE, BOB][number % 2], number)).collect();
        assert_eq!(shop.iter().filter(|permit| !is_ended(permit)).count(), 64);
        assert!(!others.iter().any(is_ended));

        let _held = [&shop[99], &others[0]].map(|permit| permit.memory.reserve(500 << 20));
        assert!(!shop[98].memory.has_room(1 << 20));
        assert!(others[0].memory.has_room(1 << 20));
    }
}
