//! The messages of `/rpc/lookup`: a client agent's DNS lookup in other datacenters.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tribune_core::federation::ServiceSearch;
use tribune_core::state::{SliceChanges, SliceCursor};
use tribune_core::{DatacenterName, Topic};

use super::{CallRequest, NodeCall};

/// A request for records, unless they have a known version.
#[derive(Debug, Serialize, Deserialize)]
pub struct LookupRequest {
    /// What to look up.
    pub subject: LookupSubject,
    /// The version that the caller has.
    pub known: Option<u64>,
    /// What the caller has of each datacenter.
    pub cursors: Vec<(DatacenterName, SliceCursor)>,
}

impl CallRequest for LookupRequest {
    const CALL: NodeCall = NodeCall::Lookup;
    type Reply = LookupResponse;
}

/// What a client agent looks up.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LookupSubject {
    /// A service or node of one other datacenter.
    Remote(DatacenterName, Topic),
    /// A service in several datacenters.
    Search(ServiceSearch),
}

impl LookupSubject {
    /// Returns the topic of the records.
    pub fn topic(&self) -> Topic {
        match self {
            Self::Remote(_, topic) => topic.clone(),
            Self::Search(search) => Topic::Service(search.service.clone()),
        }
    }
}

/// The result of a lookup. A failure is not the server's own, so another server would not do better.
#[derive(Debug, Serialize, Deserialize)]
pub enum LookupResponse {
    /// The lookup succeeded.
    Found {
        /// The version of the records.
        version: u64,
        /// The datacenters in order of preference, each with the age of its records if they are stale.
        parts: Vec<(DatacenterName, Option<Duration>)>,
        /// The changes to each part, or `None` if they have the known version.
        changes: Option<Vec<SliceChanges>>,
        /// The datacenters that could not be read.
        unreachable: Vec<DatacenterName>,
    },
    /// The datacenter or sameness group does not exist.
    Unknown(String),
    /// The records cannot be read at present.
    Unavailable(String),
}
