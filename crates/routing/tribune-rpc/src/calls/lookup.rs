//! The messages of `/rpc/lookup`: a subscription to a lookup that a server resolves.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tribune_core::cache_rule::DataPosition;
use tribune_core::lookup::Lookup;
use tribune_core::prepared_query::PreparedQueryDefinition;
use tribune_core::state::{SliceChanges, SliceCursor};
use tribune_core::{DatacenterName, Index, Topic};

use super::{CallErrorMessage, CallRequest, NodeCall};

/// A request for what the caller lacks of the result of a lookup.
#[derive(Debug, Serialize, Deserialize)]
pub struct LookupRequest {
    /// What to look up. Another datacenter may only execute a prepared query.
    pub lookup: Lookup,
    /// The version that the caller has.
    pub known: Option<LookupVersion>,
    /// What the caller has of each datacenter.
    pub cursors: Vec<(DatacenterName, SliceCursor)>,
    /// The maximum wait for another version, in milliseconds.
    pub wait_ms: u64,
    /// The records of which the caller can [keep](LookupResponse::kept) its copy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held: Vec<HeldLookupPart>,
    /// Whether the result is only displayed, so that no other datacenter must count it as a use of its service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_inspection: bool,
}

/// Records that the caller of a lookup has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLookupPart {
    /// Their datacenter.
    pub datacenter: DatacenterName,
    /// Their service or node.
    pub topic: Topic,
    /// The time since they were last known to be current.
    pub age: Duration,
}

impl CallRequest for LookupRequest {
    const CALL: NodeCall = NodeCall::Lookup;
    type Reply = Result<LookupResponse, CallErrorMessage>;

    fn wait(&self) -> Option<Duration> {
        (self.known.is_some() && self.wait_ms > 0).then(|| Duration::from_millis(self.wait_ms))
    }
}

/// Identifies one result of a lookup. It is equal on all servers that have the same data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LookupVersion {
    /// The index of the last relevant change in the server's datacenter.
    pub index: Index,
    /// The index of the last change to the nodes or coordinates that determine the order.
    pub context: Index,
    /// A hash of everything else, such as the indexes and the reachability of other datacenters.
    pub hash: u64,
}

/// The response to a [`LookupRequest`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct LookupResponse {
    /// The version for the next call.
    pub version: LookupVersion,
    /// The datacenters of the result in order of preference, each with the age of its records if they are stale.
    pub parts: Vec<(DatacenterName, Option<Duration>)>,
    /// The datacenters that could have changed the result but are unreachable.
    pub unreachable: Vec<DatacenterName>,
    /// `None` if the caller has this version.
    pub changes: Option<LookupChanges>,
    /// Orders the result against those of other servers. `None` if it has no order.
    pub position: Option<DataPosition>,
    /// The staleness of the server, in whole seconds rounded up.
    pub staleness_secs: u64,
    /// If not empty, the server has found nothing, and has no copy of these datacenters. The result is then what the
    /// caller [holds](LookupRequest::held) of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<DatacenterName>,
}

/// The content of a new version.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct LookupChanges {
    /// The changes to each part.
    pub slices: Vec<SliceChanges>,
    /// [`outranked_by`](tribune_core::FoundRecords::outranked_by) of each part, or empty if they have none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outranked_by: Vec<usize>,
    /// Whether the rules [hide everything](tribune_core::federation::FederatedRecords::hides_all_like) in all parts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unreadable: bool,
    /// What the caller needs of the prepared query, with its template rendered.
    pub query: Option<PreparedQueryDefinition>,
    /// The names of the services, if those were looked up.
    pub service_names: Vec<String>,
    /// Why the caller may not see the result.
    pub denial: Option<String>,
}
