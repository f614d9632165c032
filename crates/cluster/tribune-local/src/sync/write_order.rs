//! Keeps the catalog writes for one instance in order. Those for different instances stay concurrent.
//!
//! A server without a leader holds a write for seconds. A later one can reach the leader through another server
//! meanwhile, and the held one would then take every reader back to the earlier registration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, timeout_at};

use crate::registry::RegistryKey;
use crate::snapshot::AgentSnapshot;

/// Maximum wait for earlier writes. In an outage, each of them would otherwise add a hold timeout to an API call.
const TURN_WAIT_MAX: Duration = Duration::from_secs(7);

/// A lock for each instance or node check that is being written.
#[derive(Default)]
pub(crate) struct WriteOrder(parking_lot::Mutex<BTreeMap<RegistryKey, Weak<Mutex<()>>>>);

impl WriteOrder {
    /// Waits until the earlier writes for these keys have ended, or returns `None` after [`TURN_WAIT_MAX`]. Later ones
    /// wait until the guards are dropped.
    pub(super) async fn wait_for_turn(
        &self,
        keys: &BTreeSet<RegistryKey>,
        snapshot: &AgentSnapshot,
    ) -> Option<Vec<OwnedMutexGuard<()>>> {
        let until = Instant::now() + TURN_WAIT_MAX;
        let mut guards = Vec::new();
        // All callers lock in the order of the keys, so they cannot deadlock.
        for lock in self.locks_of(keys.iter().map(|key| owner_of(key, snapshot)).collect()) {
            guards.push(timeout_at(until, lock.lock_owned()).await.ok()?);
        }
        Some(guards)
    }

    fn locks_of(&self, owners: BTreeSet<RegistryKey>) -> Vec<Arc<Mutex<()>>> {
        let mut table = self.0.lock();
        table.retain(|_, lock| lock.strong_count() > 0);
        let mut locks = Vec::new();
        for owner in owners {
            let entry = table.entry(owner).or_default();
            let lock = entry.upgrade().unwrap_or_default();
            *entry = Arc::downgrade(&lock);
            locks.push(lock);
        }
        locks
    }
}

/// Returns the key of the instance for one of its checks, because the instance's command writes those too.
fn owner_of(key: &RegistryKey, snapshot: &AgentSnapshot) -> RegistryKey {
    if let RegistryKey::Check(id) = key
        && let Some(service) = snapshot.checks.get(id).and_then(|check| check.spec.service_id.as_ref())
    {
        return RegistryKey::Service(service.folded());
    }
    key.clone()
}
