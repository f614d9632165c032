//! Check IDs reserved for the leader and for maintenance mode.

use super::{NODE_MAINTENANCE, SERVICE_MAINTENANCE_PREFIX};
use crate::ids::FoldedName;
use crate::membership::UNREACHABLE_PREFIX;
use crate::state::LIVENESS_CHECK;

/// The meaning of a reserved check id. Ids are looked up without their letter case, so every spelling is reserved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReservedCheck {
    /// The liveness or maintenance check of a node. It needs `node:write` and belongs to no service.
    Node,
    /// A check by which the leader takes an instance out of service. It needs `node:write`.
    Unreachable,
    /// The maintenance check of the instance with this id.
    ServiceMaintenance(FoldedName),
}

/// Returns whether a check with this ID stands for the maintenance mode of a node or instance.
pub fn is_maintenance_check(id: &str) -> bool {
    id == NODE_MAINTENANCE || id.starts_with(SERVICE_MAINTENANCE_PREFIX)
}

impl ReservedCheck {
    /// Returns the meaning of a check id, or `None` for an ordinary id.
    pub fn of(id: &str) -> Option<Self> {
        let id = FoldedName::new(id);
        let id = id.as_str();
        if id.eq_ignore_ascii_case(LIVENESS_CHECK) || id == NODE_MAINTENANCE {
            Some(Self::Node)
        } else if id.starts_with(UNREACHABLE_PREFIX) {
            Some(Self::Unreachable)
        } else {
            id.strip_prefix(SERVICE_MAINTENANCE_PREFIX).map(|id| Self::ServiceMaintenance(FoldedName::new(id)))
        }
    }
}
