//! The last addresses of agents that have left the catalog. Without them, anyone with the gossip key could make the
//! leader register such a name at another address.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::State;
use super::catalog::StateChange;
use super::tables::NodeRow;
use crate::ids::{FoldedName, Index, NodeName};
use crate::membership::is_agent_record;

/// Maximum number of departed nodes retained; the oldest is evicted first. Only nodes registered with `node:write`
/// count, so gossip alone cannot evict others.
const DEPARTED_NODES_MAX: usize = 8192;

/// The tombstone of an agent's node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DepartedNode {
    /// The address that the agent had registered.
    pub address: SmolStr,
    /// The node ID that the agent had registered.
    pub id: SmolStr,
    /// Index at which the node was removed.
    pub removed: Index,
}

impl State {
    /// The address of the node with this name, or the last one of its agent if the node has been removed.
    pub fn registered_address(&self, name: &FoldedName) -> Option<&str> {
        let current = self.nodes.get(name).map(|row| &row.node.value.address);
        current.or_else(|| Some(&self.departed_nodes.get(name)?.address)).map(SmolStr::as_str)
    }

    /// Returns the enrolled host that had this node ID when its node left the catalog, and needs it to return. This
    /// scans the tombstones, so call it only to register an ID that no node has.
    pub(crate) fn absent_host_with_id(&self, id: &str) -> Option<&NodeName> {
        if id.is_empty() || self.acl.hosts().next().is_none() {
            return None;
        }
        self.departed_nodes
            .iter()
            .filter(|(name, departed)| departed.id.eq_ignore_ascii_case(id) && !self.nodes.contains_key(*name))
            .find_map(|(name, _)| self.acl.host_named(name.as_str()).filter(|host| host.absent_since.is_none()))
            .map(|host| &host.node)
    }
}

impl StateChange<'_> {
    /// Records the address of a removed node. The tombstone survives re-registration of the name, because that may have
    /// been based on gossip alone.
    pub(super) fn remember_departure(&mut self, key: &FoldedName, row: &NodeRow) {
        let node = &row.node.value;
        if !is_agent_record(node) {
            return;
        }
        let departed = &mut self.state.departed_nodes;
        departed.insert(
            key.clone(),
            DepartedNode { address: node.address.clone(), id: node.id.clone(), removed: self.index },
        );
        if departed.len() > DEPARTED_NODES_MAX
            && let Some(oldest) = departed.iter().min_by_key(|(_, node)| node.removed).map(|(key, _)| key.clone())
        {
            departed.remove(&oldest);
        }
    }
}
