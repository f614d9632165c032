//! Limits the number of watches. An address may take only as many as it leaves free, so no client can take them all.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tribune_core::client_network;

use crate::error::Error;

/// The watches that an agent can still start. Clones share the count.
#[derive(Clone)]
pub(crate) struct WatchQuota(Arc<Mutex<QuotaUsage>>);

struct QuotaUsage {
    free: usize,
    by_client: HashMap<IpAddr, usize>,
}

/// A part of the quota, returned on drop.
pub(crate) struct WatchPermit {
    quota: WatchQuota,
    client: IpAddr,
    cost: usize,
}

impl WatchQuota {
    pub(crate) fn new(watches_max: usize) -> Self {
        Self(Arc::new(Mutex::new(QuotaUsage { free: watches_max, by_client: HashMap::new() })))
    }

    /// Takes as much of the quota as `cost` ordinary watches do.
    pub(crate) fn try_acquire(&self, client: IpAddr, cost: usize) -> Result<WatchPermit, Error> {
        let client = client_network(client);
        let mut usage = self.0.lock();
        if usage.by_client.get(&client).unwrap_or(&0) + cost >= usage.free {
            let reason = "your address has too many watches on this agent; unsubscribe from some, or use another agent";
            return Err(Error::Failed(reason.to_owned()));
        }
        usage.free -= cost;
        *usage.by_client.entry(client).or_default() += cost;
        Ok(WatchPermit { quota: self.clone(), client, cost })
    }
}

impl Drop for WatchPermit {
    fn drop(&mut self) {
        let mut usage = self.quota.0.lock();
        usage.free += self.cost;
        let left = usage.by_client.remove(&self.client).unwrap_or(self.cost) - self.cost;
        if left > 0 {
            usage.by_client.insert(self.client, left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_gets_half_of_the_remaining_quota() {
        let quota = WatchQuota::new(64);
        let take_all =
            |last| std::iter::from_fn(|| quota.try_acquire([10, 0, 0, last].into(), 1).ok()).collect::<Vec<_>>();
        let permits = [1, 2, 3].map(take_all);
        assert_eq!(permits.each_ref().map(Vec::len), [32, 16, 8]);
        drop(permits);
        assert!(quota.0.lock().by_client.is_empty());
        assert_eq!(take_all(3).len(), 32);
    }
}
