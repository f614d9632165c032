//! Decides when an enrolled host has been absent for so long that its node is removed and its name is free.
//!
//! Anyone with the gossip key can have the node of a stopped host removed, so that alone frees no name. The leader
//! must have seen the host absent for the whole timeout. It measures that on its monotonic clock, and its successor
//! starts over, so no wrong date can shorten it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::acl::{AclId, EnrolledHost};
use crate::ids::FoldedName;
use crate::model::HealthStatus;
use crate::state::{LIVENESS_CHECK, View};

/// Since when one leader has seen each host absent.
#[derive(Debug)]
pub struct HostAbsences {
    timeout: Duration,
    since: BTreeMap<AclId, Duration>,
}

impl HostAbsences {
    /// Creates the timers of a new leader, which reaps a host after an absence of `timeout`.
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, since: BTreeMap::new() }
    }

    /// Notes which hosts are absent at `now`, and returns those to reap. `kept` must include the servers in the Raft
    /// configuration, because the quorum may come to depend on them.
    pub fn observe(&mut self, view: View<'_>, kept: &[FoldedName], now: Duration) -> Vec<AclId> {
        let before = std::mem::take(&mut self.since);
        let mut due = Vec::new();
        let kept: BTreeSet<_> = kept.iter().collect();
        for host in view.state().acl().hosts().filter(|host| !kept.contains(&host.node.folded())) {
            if view.state().is_host_absent(host) || !is_missing(host, view) {
                continue;
            }
            let since = before.get(&host.id).copied().unwrap_or(now);
            self.since.insert(host.id.clone(), since);
            if now.saturating_sub(since) >= self.timeout {
                due.push(host.id.clone());
            }
        }
        due
    }
}

fn is_missing(host: &EnrolledHost, view: View<'_>) -> bool {
    let Some(node) = view.node(host.node.as_str()) else { return true };
    node.check(LIVENESS_CHECK).is_none_or(|liveness| liveness.check.value.status == HealthStatus::Critical)
}
