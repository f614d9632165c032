//! The last addresses of agents that have left the catalog. Without them, anyone with the gossip key could make the
//! leader register such a name at another address.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::State;
use super::catalog::StateChange;
use super::tables::NodeRow;
use crate::ids::{FoldedName, Index};
use crate::membership::is_agent_record;

/// Maximum number of departed nodes retained; the oldest is evicted first. Only nodes registered with `node:write`
/// count, so gossip alone cannot evict others.
const DEPARTED_NODES_MAX: usize = 8192;

/// The tombstone of an agent's node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DepartedNode {
    /// The address that the agent had registered.
    pub address: SmolStr,
    /// Index at which the node was removed.
    pub removed: Index,
}

impl State {
    /// The address of the node with this name, or the last one of its agent if the node has been removed.
    pub fn registered_address(&self, name: &FoldedName) -> Option<&str> {
        let current = self.nodes.get(name).map(|row| &row.node.value.address);
        current.or_else(|| Some(&self.departed_nodes.get(name)?.address)).map(SmolStr::as_str)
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
        departed.insert(key.clone(), DepartedNode { address: node.address.clone(), removed: self.index });
        if departed.len() > DEPARTED_NODES_MAX
            && let Some(oldest) = departed.iter().min_by_key(|(_, node)| node.removed).map(|(key, _)| key.clone())
        {
            departed.remove(&oldest);
        }
    }
}
