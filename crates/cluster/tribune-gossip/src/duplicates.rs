//! Remembers the agents that have run at two addresses at once with one name and ID, as after a machine was cloned.
//!
//! The two are indistinguishable, so whichever runs alone gets the name, and the other is refused. Only an operator can
//! tell which is the original. Any member can cause such a record, so it must never grant anything.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;
use tribune_core::FoldedName;

use crate::pool::GossipPool;

/// Maximum number of names that are remembered. The one with the oldest refusal is evicted first.
const NAMES_MAX: usize = 64;

/// How long a refused agent counts as running. An enrolled one tries to join about every 12 seconds.
const ATTEMPT_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// How long a name is reported after it has passed to the agent that came second. The first may only be rebooting.
const TAKEOVER_NOTICE: Duration = Duration::from_secs(3600);

/// Two agents with the same name and ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DuplicateAgents {
    /// Their name.
    pub name: String,
    /// The gossip address of the one that had the name when they first met.
    pub first: SocketAddr,
    /// The gossip address of the other.
    pub second: SocketAddr,
    /// When one of them was last refused.
    refused: Instant,
}

/// The duplicates that this node has refused.
#[derive(Debug, Default)]
pub(crate) struct DuplicateTable {
    by_name: BTreeMap<FoldedName, DuplicateAgents>,
}

impl DuplicateAgents {
    /// Returns whether one of the two is still being refused.
    pub fn are_both_running(&self) -> bool {
        self.refused.elapsed() < ATTEMPT_INTERVAL_MAX
    }
}

impl DuplicateTable {
    /// Notes that the agent at `claimant` was refused, because the one at `holder` is alive.
    pub(crate) fn record(&mut self, name: &str, holder: SocketAddr, claimant: SocketAddr, now: Instant) {
        let folded = FoldedName::new(name);
        let mut agents = DuplicateAgents { name: name.to_owned(), first: holder, second: claimant, refused: now };
        // The two change places when the first returns after the second has taken the name.
        if self.by_name.get(&folded).is_some_and(|known| known.first == claimant && known.second == holder) {
            std::mem::swap(&mut agents.first, &mut agents.second);
        }
        self.by_name.insert(folded, agents);

        if self.by_name.len() > NAMES_MAX
            && let Some((oldest, _)) = self.by_name.iter().min_by_key(|(_, agents)| agents.refused)
        {
            let oldest = oldest.clone();
            self.by_name.remove(&oldest);
        }
    }
}

impl GossipPool {
    /// Returns the duplicates that are both running, or of which the second has recently taken the name.
    pub fn duplicates(&self) -> Vec<DuplicateAgents> {
        let members = self.members();
        let table = self.shared.duplicates.lock();
        let mut current = Vec::new();
        for agents in table.by_name.values() {
            let is_taken = members.get(&agents.name).is_some_and(|member| member.address == agents.second);
            if agents.are_both_running() || (is_taken && agents.refused.elapsed() < TAKEOVER_NOTICE) {
                current.push(agents.clone());
            }
        }
        current
    }

    /// Forgets the duplicates with this name if one of them was at `address`, where it will not start again.
    pub fn forget_duplicate(&self, name: &str, address: IpAddr) {
        let name = FoldedName::new(name);
        let mut table = self.shared.duplicates.lock();
        table.by_name.retain(|key, agents| *key != name || ![agents.first.ip(), agents.second.ip()].contains(&address));
    }
}
