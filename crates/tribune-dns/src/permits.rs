//! Fairly shared permits for connections and deferred queries.
//!
//! One client may take all free permits. When none are left, a new request revokes the least recently used permit of
//! the client that holds the most. A greedy client therefore cannot starve others, and many clients behind one address
//! lose only idle permits.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, WaitForCancellationFuture};
use tribune_core::client_network;

/// A bounded number of permits.
#[derive(Debug)]
pub(crate) struct DnsPermits {
    permits_max: usize,
    /// The metric that counts revoked permits.
    counter: &'static str,
    table: Mutex<PermitTable>,
}

#[derive(Debug, Default)]
struct PermitTable {
    count: usize,
    /// A counter incremented on every use of a permit.
    uses: u64,
    /// By client, from the least to the most recently used permit.
    clients: BTreeMap<IpAddr, BTreeMap<u64, CancellationToken>>,
}

/// A permit, released on drop.
#[derive(Debug)]
pub(crate) struct DnsPermit {
    permits: Arc<DnsPermits>,
    client: IpAddr,
    last_use: AtomicU64,
    revoked: CancellationToken,
}

impl DnsPermits {
    pub(crate) fn new(capacity: usize, counter: &'static str) -> Arc<Self> {
        Arc::new(Self { permits_max: capacity, counter, table: Mutex::default() })
    }

    /// A permit for `client`, revoked from the client with the most if none is free.
    pub(crate) fn acquire(self: &Arc<Self>, client: IpAddr) -> DnsPermit {
        let client = client_network(client);
        let revoked = CancellationToken::new();
        let mut table = self.table.lock();
        if table.count >= self.permits_max {
            table.revoke_from_greediest();
            metrics::counter!(self.counter).increment(1);
        }
        let last_use = AtomicU64::new(table.insert(client, revoked.clone()));
        DnsPermit { permits: self.clone(), client, last_use, revoked }
    }
}

impl PermitTable {
    fn insert(&mut self, client: IpAddr, revoked: CancellationToken) -> u64 {
        self.uses += 1;
        self.count += 1;
        self.clients.entry(client).or_default().insert(self.uses, revoked);
        self.uses
    }

    fn remove(&mut self, client: IpAddr, last_use: u64) -> Option<CancellationToken> {
        let held = self.clients.get_mut(&client)?;
        let gone = held.remove(&last_use)?;
        if held.is_empty() {
            self.clients.remove(&client);
        }
        self.count -= 1;
        Some(gone)
    }

    /// Revokes a permit from the client that holds the most. Ties go to the longest-idle permit.
    fn revoke_from_greediest(&mut self) {
        let idlest = |held: &BTreeMap<u64, _>| held.first_key_value().map(|(last_use, _)| *last_use);
        let held = self.clients.iter().filter_map(|(client, held)| Some((held.len(), idlest(held)?, *client)));
        let greediest = held.max_by_key(|(count, last_use, _)| (*count, std::cmp::Reverse(*last_use)));
        if let Some(revoked) = greediest.and_then(|(_, last_use, client)| self.remove(client, last_use)) {
            revoked.cancel();
        }
    }
}

impl DnsPermit {
    /// Marks the permit as used now.
    pub(crate) fn mark_used(&self) {
        let mut table = self.permits.table.lock();
        if let Some(revoked) = table.remove(self.client, self.last_use.load(Ordering::Relaxed)) {
            self.last_use.store(table.insert(self.client, revoked), Ordering::Relaxed);
        }
    }

    /// Waits until the permit is revoked.
    pub(crate) fn revoked(&self) -> WaitForCancellationFuture<'_> {
        self.revoked.cancelled()
    }
}

impl Drop for DnsPermit {
    fn drop(&mut self) {
        self.permits.table.lock().remove(self.client, self.last_use.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    fn is_revoked(permit: &DnsPermit) -> bool {
        permit.revoked.is_cancelled()
    }

    #[test]
    fn eviction_takes_idlest_permit_of_largest_client() {
        let permits = DnsPermits::new(4, "test");
        let take = |client: &str| permits.acquire(client.parse().unwrap());
        let greedy = [take("10.0.0.1"), take("10.0.0.1"), take("10.0.0.1"), take("::ffff:10.0.0.1")];
        greedy[0].mark_used();
        let modest = take("10.0.0.2");
        assert_eq!(greedy.each_ref().map(is_revoked), [false, true, false, false]);
        let more = take("10.0.0.1");
        assert_eq!(greedy.each_ref().map(is_revoked), [false, true, true, false]);
        assert!(!is_revoked(&modest) && !is_revoked(&more));
        drop((greedy, more));
        let others: Vec<_> = (1..=3).map(|network| take(&format!("2001:db8:0:{network}::1"))).collect();
        assert!(!is_revoked(&modest) && !others.iter().any(is_revoked), "permits are free again");
        let _last = take("2001:db8:0:9::1");
        assert!(is_revoked(&modest), "ties evict the longest idle permit");
    }

    #[test]
    fn ipv6_prefix_counts_as_one_client() {
        let permits = DnsPermits::new(3, "test");
        let modest = permits.acquire("2001:db8:0:1::1".parse().unwrap());
        let greedy: Vec<_> = (2..=10).map(|host| permits.acquire(IpAddr::V6(Ipv6Addr::from_bits(host)))).collect();
        assert!(!is_revoked(&modest));
        assert_eq!(greedy.iter().filter(|permit| !is_revoked(permit)).count(), 2);
        drop(greedy);
        assert_eq!(permits.table.lock().count, 1);
    }
}
