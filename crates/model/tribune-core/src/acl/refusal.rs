//! Per-token counts of denied requests, including those that a default-deny policy would have denied.

use smol_str::SmolStr;

use super::object::AclId;
use super::permission::Access;
use super::rule::Resource;
use crate::time::Timestamp;

/// The number of times that one token lacked one kind of permission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusalCount {
    /// The token; `None` for requests without one.
    pub accessor: Option<AclId>,
    /// The resource type.
    pub resource: Resource,
    /// The requested access.
    pub access: Access,
    /// Whether access was allowed anyway, solely by the default policy.
    pub is_dry_run: bool,
    /// A sample of the resource names. An empty name stands for an unfiltered listing.
    pub names: Vec<SmolStr>,
    /// The number of occurrences.
    pub count: u64,
    /// The time of the last occurrence.
    pub last: Timestamp,
}
