//! Tracks which clients query this server for each service, so that operators can see whether a service is still in
//! use.
//!
//! Every service request passes through here. A service's mutex is taken only to add a client.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use moka::sync::Cache;
use parking_lot::Mutex;
use smol_str::SmolStr;
use tribune_api::clients::PROGRAM_BYTES_MAX;
use tribune_core::{Authority, FoldedName, Timestamp};
use tribune_raft::Replica;

/// Maximum number of services tracked. Nonexistent services are ignored, so that made-up names cannot evict real ones.
const SERVICES_MAX: u64 = 65_536;
/// Maximum number of clients tracked per service. A new client evicts the one that has been idle longest.
const CLIENTS_MAX: usize = 32;
/// Minimum time for which a deregistered service stays tracked after its last request, which covers a redeployment.
/// Also the minimum interval between two evictions, each of which visits every service.
const DEREGISTERED_RETENTION: Duration = Duration::from_secs(600);
/// Approximate averaging window of the request rate.
const RATE_SPAN: Duration = Duration::from_secs(30);

/// The clients of all services, as seen by this server.
pub struct ServiceClients {
    services: Cache<FoldedName, Arc<RequestedService>>,
    /// Stands in for `localhost`, which would not tell the servers' hosts apart.
    own_address: IpAddr,
    /// Returns whether a service exists.
    exists: Box<dyn Fn(&FoldedName) -> bool + Send + Sync>,
    /// When deregistered services were last evicted, in milliseconds since the Unix epoch.
    evicted_at: AtomicU64,
}

/// The clients of one service.
#[derive(Debug, Default)]
struct RequestedService {
    clients: ArcSwap<Vec<Arc<ServiceClient>>>,
    /// Held while a client is added.
    adding: Mutex<()>,
}

/// A program on a host that queries a service.
#[derive(Debug)]
pub(crate) struct ServiceClient {
    /// The client's address, or that of the client agent that queries on its behalf.
    pub(crate) address: IpAddr,
    /// The client's self-reported program name.
    pub(crate) program: SmolStr,
    waiting: AtomicU32,
    /// Time of the last request, in milliseconds since the Unix epoch.
    last_request: AtomicU64,
    /// Requests per second at that time, stored as `f64` bits.
    rate: AtomicU64,
}

/// A guard that counts a client's blocking query as in progress until it is dropped.
#[derive(Debug)]
pub(crate) struct WaitingServiceClient(Arc<ServiceClient>);

impl Drop for WaitingServiceClient {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ServiceClient {
    fn new(address: IpAddr, program: &str) -> Self {
        let (waiting, last_request, rate) = Default::default();
        Self { address, program: program.into(), waiting, last_request, rate }
    }

    /// Returns the number of blocking queries in progress.
    pub(crate) fn waiting(&self) -> u32 {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Returns the time of the last request.
    pub(crate) fn last_request(&self) -> Timestamp {
        Timestamp(self.last_request.load(Ordering::Relaxed))
    }

    /// Returns the request rate as an exponentially decaying average over about 30 seconds.
    pub(crate) fn requests_per_second(&self, now: Timestamp) -> f64 {
        let silent = now.duration_since(self.last_request());
        f64::from_bits(self.rate.load(Ordering::Relaxed)) * (-silent.as_secs_f64() / RATE_SPAN.as_secs_f64()).exp()
    }

    /// Counts a blocking query of this client.
    pub(crate) fn wait(self: Arc<Self>) -> WaitingServiceClient {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        WaitingServiceClient(self)
    }

    /// Records requests. One of two concurrent updates may be lost, which is acceptable because the rate is only
    /// informational.
    fn note_requests(&self, count: u32, now: Timestamp) {
        let rate = self.requests_per_second(now) + f64::from(count) / RATE_SPAN.as_secs_f64();
        self.rate.store(rate.to_bits(), Ordering::Relaxed);
        self.last_request.store(now.0, Ordering::Relaxed);
    }
}

impl ServiceClients {
    /// Creates a tracker for the services in this replica's catalog, on the server at `own_address`.
    pub fn new(replica: Replica, own_address: IpAddr) -> Self {
        let exists =
            move |name: &FoldedName| replica.state().view(&Authority::Unrestricted).service(name.as_str()).is_some();
        Self { own_address, ..Self::with_filter(exists) }
    }

    fn with_filter(exists: impl Fn(&FoldedName) -> bool + Send + Sync + 'static) -> Self {
        Self {
            services: Cache::new(SERVICES_MAX),
            own_address: Ipv4Addr::LOCALHOST.into(),
            exists: Box::new(exists),
            evicted_at: AtomicU64::new(0),
        }
    }

    /// Records `count` lookups of a service that did not pass through this server's HTTP API.
    pub fn record_lookups(&self, service: &FoldedName, address: IpAddr, program: &str, count: u32, now: Timestamp) {
        self.record(service, address, program, count, now);
    }

    /// Records `count` requests for a service. Returns the client, unless the service does not exist or has no room for
    /// another client.
    pub(crate) fn record(
        &self,
        service: &FoldedName,
        address: IpAddr,
        program: &str,
        count: u32,
        now: Timestamp,
    ) -> Option<Arc<ServiceClient>> {
        let program = &program[..program.floor_char_boundary(PROGRAM_BYTES_MAX)];
        let address = match address.to_canonical() {
            IpAddr::V4(Ipv4Addr::LOCALHOST) | IpAddr::V6(Ipv6Addr::LOCALHOST) => self.own_address,
            address => address,
        };
        let client = self.services.get(service).or_else(|| self.track(service, now))?.client(address, program)?;
        client.note_requests(count, now);
        Some(client)
    }

    /// Starts to track a service, if it exists.
    fn track(&self, service: &FoldedName, now: Timestamp) -> Option<Arc<RequestedService>> {
        if !(self.exists)(service) {
            return None;
        }
        self.evict_deregistered(now);
        Some(self.services.get_with(service.clone(), Arc::default))
    }

    /// Evicts the services that neither exist nor are requested, unless that was done recently.
    fn evict_deregistered(&self, now: Timestamp) {
        let is_old = |at| now.duration_since(at) >= DEREGISTERED_RETENTION;
        let claim = |at| is_old(Timestamp(at)).then_some(now.0);
        if self.evicted_at.try_update(Ordering::Relaxed, Ordering::Relaxed, claim).is_err() {
            return;
        }

        let is_idle = |client: &Arc<ServiceClient>| client.waiting() == 0 && is_old(client.last_request());
        for (name, service) in &self.services {
            if service.clients.load().iter().all(is_idle) && !(self.exists)(&name) {
                self.services.invalidate(&*name);
            }
        }
    }

    /// Returns the clients of a service.
    pub(crate) fn of(&self, service: &FoldedName) -> Vec<Arc<ServiceClient>> {
        self.services.get(service).map(|entry| entry.clients.load().to_vec()).unwrap_or_default()
    }

    /// Returns all services that have been queried.
    pub(crate) fn services(&self) -> Vec<FoldedName> {
        self.services.iter().map(|(service, _)| service.as_ref().clone()).collect()
    }
}

impl RequestedService {
    /// Returns the matching client, adding it if there is room.
    fn client(&self, address: IpAddr, program: &str) -> Option<Arc<ServiceClient>> {
        let is_same = |client: &&Arc<ServiceClient>| client.address == address && client.program == program;
        if let Some(client) = self.clients.load().iter().find(is_same) {
            return Some(client.clone());
        }
        let _adding = self.adding.lock();
        let mut clients = self.clients.load().to_vec();
        if let Some(client) = clients.iter().find(is_same) {
            return Some(client.clone());
        }

        if clients.len() == CLIENTS_MAX {
            let silent = clients.iter().enumerate().filter(|(_, client)| client.waiting() == 0);
            let (longest, _) = silent.min_by_key(|(_, client)| client.last_request())?;
            clients.swap_remove(longest);
        }
        let client = Arc::new(ServiceClient::new(address, program));
        clients.push(client.clone());
        self.clients.store(Arc::new(clients));
        Some(client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(last: u8) -> IpAddr {
        Ipv4Addr::new(10, 0, 0, last).into()
    }

    #[test]
    fn request_rate_decays() {
        let clients = ServiceClients::with_filter(|_| true);
        let web = FoldedName::new("web");
        let mut now = Timestamp(1_000_000);
        for _ in 0..300 {
            now = now.saturating_add(SECOND);
            clients.record(&web, at(1), "curl", 5, now);
        }
        let rate = |now| clients.of(&web)[0].requests_per_second(now);
        assert!((4.5..5.5).contains(&rate(now)), "{}", rate(now));
        assert!(rate(now.saturating_add(300 * SECOND)) < 0.01);
    }

    #[test]
    fn waiting_client_is_counted_and_never_evicted() {
        let clients = ServiceClients::with_filter(|_| true);
        let web = FoldedName::new("web");
        let waiting = clients.record(&web, at(1), "app", 1, Timestamp(1)).unwrap().wait();
        for last in 2..=200 {
            clients.record(&web, at(last), "app", 1, Timestamp(u64::from(last)));
        }
        let first = || clients.of(&web).into_iter().find(|client| client.address == at(1));
        assert_eq!((clients.of(&web).len(), first().unwrap().waiting()), (CLIENTS_MAX, 1));
        drop(waiting);
        assert_eq!(first().unwrap().waiting(), 0);
    }

    #[test]
    fn a_client_on_this_host_has_the_servers_address() {
        let clients = ServiceClients { own_address: at(9), ..ServiceClients::with_filter(|_| true) };
        let client = clients.record(&FoldedName::new("web"), Ipv4Addr::LOCALHOST.into(), "app", 1, Timestamp(1));
        assert_eq!(client.unwrap().address, at(9));
    }

    #[test]
    fn deregistered_services_are_evicted_unless_they_are_requested() {
        let record = |clients: &ServiceClients, name, now| clients.record(&FoldedName::new(name), at(1), "app", 1, now);
        let start = Timestamp(1);
        let mut clients = ServiceClients::with_filter(|_| true);
        for name in ["idle", "old-idle", "old-polled"] {
            record(&clients, name, start);
        }
        let _waiting = record(&clients, "old-watched", start).unwrap().wait();

        clients.exists = Box::new(|name| !name.as_str().starts_with("old-"));
        record(&clients, "old-polled", start.saturating_add(SECOND));
        record(&clients, "new", start.saturating_add(DEREGISTERED_RETENTION));

        let mut tracked = clients.services();
        tracked.sort();
        assert_eq!(tracked, ["idle", "new", "old-polled", "old-watched"].map(FoldedName::new));
    }

    #[test]
    fn unknown_services_are_not_tracked() {
        let clients = ServiceClients::with_filter(|_| false);
        let invented = FoldedName::new("invented");
        assert!(clients.record(&invented, at(1), "app", 1, Timestamp(1)).is_none());
        assert!(clients.services().is_empty());
    }
}
