//! Who asks this server for a service, for people who wonder whether anybody still needs it.
//!
//! Every request for a service passes here. It takes no lock and no memory once its client is known.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use moka::sync::Cache;
use parking_lot::Mutex;
use smol_str::SmolStr;
use tribune_core::{FoldedName, Timestamp};

/// Services whose clients are known. What does not exist is not noted, so that inventing names pushes nobody out.
const SERVICES_MAX: u64 = 65_536;
/// Clients that are told apart for each service. One more takes the place of the one that was silent for longest.
const CLIENTS_MAX: usize = 32;
/// Longest name of a program that is kept, in bytes.
const PROGRAM_BYTES_MAX: usize = 48;
/// Over how long a rate is a mean, roughly.
const RATE_SPAN: Duration = Duration::from_secs(30);
/// How long a service may be counted without being looked up: the cache forgets those that nobody looks up.
const LOOK_UP_INTERVAL: Duration = Duration::from_secs(1);

/// The clients of all services, as far as they ask this server.
#[derive(Debug)]
pub struct ServiceClients(Cache<FoldedName, Arc<AskedService>>);

/// The clients of one service.
#[derive(Debug, Default)]
pub struct AskedService {
    clients: ArcSwap<Vec<Arc<ServiceClient>>>,
    /// Held while one is added.
    adding: Mutex<()>,
    /// Milliseconds since 1970.
    last_looked_up: AtomicU64,
}

/// A program on a host that asks for a service.
#[derive(Debug)]
pub struct ServiceClient {
    /// Its address, or that of the client agent that asks for it.
    pub address: IpAddr,
    /// What it calls itself.
    pub program: SmolStr,
    waiting: AtomicU32,
    /// Milliseconds since 1970.
    last_asked: AtomicU64,
    /// Requests per second at that time, as the bits of a number.
    rate: AtomicU64,
}

/// Counts a blocking query of a client as under way until it is dropped.
#[derive(Debug)]
pub struct WaitingServiceClient(Arc<ServiceClient>);

impl Drop for WaitingServiceClient {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ServiceClient {
    fn new(address: IpAddr, program: &str) -> Self {
        let (waiting, last_asked, rate) = Default::default();
        Self { address, program: program.into(), waiting, last_asked, rate }
    }

    /// How many of its blocking queries are under way.
    pub fn waiting(&self) -> u32 {
        self.waiting.load(Ordering::Relaxed)
    }

    /// When it last asked.
    pub fn last_asked(&self) -> Timestamp {
        Timestamp(self.last_asked.load(Ordering::Relaxed))
    }

    /// Requests per second, as a mean over the last half minute that fades.
    pub fn requests_per_second(&self, now: Timestamp) -> f64 {
        let silent = now.duration_since(self.last_asked());
        f64::from_bits(self.rate.load(Ordering::Relaxed)) * (-silent.as_secs_f64() / RATE_SPAN.as_secs_f64()).exp()
    }

    /// Counts a blocking query of this client.
    pub fn wait(self: Arc<Self>) -> WaitingServiceClient {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        WaitingServiceClient(self)
    }

    /// Of two that come at the same moment one may be lost: this is for people.
    fn note_requests(&self, count: u32, now: Timestamp) {
        let rate = self.requests_per_second(now) + f64::from(count) / RATE_SPAN.as_secs_f64();
        self.rate.store(rate.to_bits(), Ordering::Relaxed);
        self.last_asked.store(now.0, Ordering::Relaxed);
    }
}

impl Default for ServiceClients {
    fn default() -> Self {
        Self(Cache::new(SERVICES_MAX))
    }
}

impl ServiceClients {
    /// Where requests for a service are noted. `exists` tells whether there is such a service; it is asked only when
    /// nobody has asked for it before.
    pub(crate) fn asked(
        &self,
        service: &FoldedName,
        now: Timestamp,
        exists: impl FnOnce() -> bool,
    ) -> Option<Arc<AskedService>> {
        let asked = self.0.get(service).or_else(|| exists().then(|| self.0.get_with(service.clone(), Arc::default)))?;
        asked.last_looked_up.store(now.0, Ordering::Relaxed);
        Some(asked)
    }

    /// The clients of a service.
    pub fn of(&self, service: &FoldedName) -> Vec<Arc<ServiceClient>> {
        self.0.get(service).map(|asked| asked.clients.load().to_vec()).unwrap_or_default()
    }

    /// All services that anybody has asked for.
    pub fn services(&self) -> Vec<FoldedName> {
        self.0.iter().map(|(service, _)| service.as_ref().clone()).collect()
    }
}

impl AskedService {
    /// Whether requests may still be noted here by whoever has kept this. Otherwise it has to be looked up again.
    pub fn is_current(&self, now: Timestamp) -> bool {
        Duration::from_millis(now.0.abs_diff(self.last_looked_up.load(Ordering::Relaxed))) < LOOK_UP_INTERVAL
    }

    /// Notes that a client has asked so many times, and gives the client if there is room for it.
    pub fn note_requests(
        &self,
        (address, program): (IpAddr, &str),
        count: u32,
        now: Timestamp,
    ) -> Option<Arc<ServiceClient>> {
        let client = self.client(address, &program[..program.floor_char_boundary(PROGRAM_BYTES_MAX)])?;
        client.note_requests(count, now);
        Some(client)
    }

    /// The client of this name, which is added if there is room.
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
            let (longest, _) = silent.min_by_key(|(_, client)| client.last_asked())?;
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
    use std::net::Ipv4Addr;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(last: u8) -> IpAddr {
        Ipv4Addr::new(10, 0, 0, last).into()
    }

    #[test]
    fn a_rate_is_what_was_asked_lately_and_fades() {
        let (clients, web) = (ServiceClients::default(), FoldedName::new("web"));
        let (asked, mut now) = (clients.asked(&web, Timestamp(1), || true).unwrap(), Timestamp(1_000_000));
        for _ in 0..300 {
            now = now.saturating_add(SECOND);
            asked.note_requests((at(1), "curl"), 5, now);
        }
        let rate = |now| clients.of(&web)[0].requests_per_second(now);
        assert!((4.5..5.5).contains(&rate(now)), "{}", rate(now));
        assert!(rate(now.saturating_add(300 * SECOND)) < 0.01);
    }

    #[test]
    fn who_waits_is_counted_until_the_answer_and_never_forgotten() {
        let (clients, web) = (ServiceClients::default(), FoldedName::new("web"));
        let asked = clients.asked(&web, Timestamp(1), || true).unwrap();
        let waiting = asked.note_requests((at(1), "app"), 1, Timestamp(1)).unwrap().wait();
        for last in 2..=200 {
            asked.note_requests((at(last), "app"), 1, Timestamp(u64::from(last)));
        }
        let first = || clients.of(&web).into_iter().find(|client| client.address == at(1));
        assert_eq!((clients.of(&web).len(), first().unwrap().waiting()), (CLIENTS_MAX, 1));
        drop(waiting);
        assert_eq!(first().unwrap().waiting(), 0);
    }

    #[test]
    fn a_service_that_was_forgotten_is_not_counted_in_vain_for_long() {
        let (clients, web) = (ServiceClients::default(), FoldedName::new("web"));
        let (first, later) = (Timestamp(1), Timestamp(1).saturating_add(LOOK_UP_INTERVAL));
        let kept = clients.asked(&web, first, || true).unwrap();
        assert!(kept.is_current(first) && !kept.is_current(later));
        clients.0.invalidate(&web);
        assert!(clients.asked(&web, later, || true).unwrap().is_current(later));
        assert!(!kept.is_current(later));
    }

    #[test]
    fn invented_names_take_no_memory() {
        let clients = ServiceClients::default();
        let invented = FoldedName::new("invented");
        assert!(clients.asked(&invented, Timestamp(1), || false).is_none());
        assert!(clients.services().is_empty());
    }
}
