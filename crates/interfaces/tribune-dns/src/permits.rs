//! Fairly shared permits for connections and deferred queries.
//!
//! One client may take all free permits. When none are left, a new request revokes the least recently used permit of
//! the client that holds the most. A greedy client therefore cannot starve others, and many clients behind one address
//! lose only idle permits.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, WaitForCancellationFuture};
use tribune_core::fair_share::{ShareHolder, ShareId, ShareTable};

/// A bounded number of permits.
#[derive(Debug)]
pub(crate) struct DnsPermits {
    permits_max: usize,
    /// The metric that counts revoked permits.
    counter: &'static str,
    table: Mutex<ShareTable<CancellationToken>>,
}

/// A permit, released on drop.
#[derive(Debug)]
pub(crate) struct DnsPermit {
    permits: Arc<DnsPermits>,
    id: ShareId,
    revoked: CancellationToken,
}

impl DnsPermits {
    pub(crate) fn new(capacity: usize, counter: &'static str) -> Arc<Self> {
        Arc::new(Self { permits_max: capacity, counter, table: Mutex::default() })
    }

    /// A permit for `client`, revoked from the client with the most if none is free.
    pub(crate) fn acquire(self: &Arc<Self>, client: IpAddr) -> DnsPermit {
        let revoked = CancellationToken::new();
        let mut table = self.table.lock();
        if table.total() >= self.permits_max
            && let Some(evicted) = table.evict()
        {
            evicted.cancel();
            metrics::counter!(self.counter).increment(1);
        }
        let id = table.insert(ShareHolder::anonymous(client), 1, revoked.clone());
        DnsPermit { permits: self.clone(), id, revoked }
    }
}

impl DnsPermit {
    /// Marks the permit as used now.
    pub(crate) fn mark_used(&self) {
        self.permits.table.lock().mark_used(self.id);
    }

    /// Waits until the permit is revoked.
    pub(crate) fn revoked(&self) -> WaitForCancellationFuture<'_> {
        self.revoked.cancelled()
    }
}

impl Drop for DnsPermit {
    fn drop(&mut self) {
        self.permits.table.lock().remove(self.id);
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
        assert_eq!(permits.table.lock().total(), 1);
    }
}
