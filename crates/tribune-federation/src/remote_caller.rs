//! The datacenter on whose behalf a request arrives, and how far it is trusted.

use std::sync::Arc;

use http::{HeaderName, StatusCode};
use tribune_core::DatacenterName;
use tribune_core::federation::DatacenterTrust;
use tribune_rpc::ForwardError;

use crate::topology::WanTopology;

/// Set by a relay that restricts the origin of a request.
pub(crate) const RESTRICTED_HEADER: HeaderName = HeaderName::from_static("x-tribune-restricted");

/// The datacenter on whose behalf a request arrives.
pub(crate) struct RemoteCaller {
    /// The datacenters that the request has passed, origin first. Never empty; the last is verified by its certificate.
    pub(crate) via: Vec<DatacenterName>,
    topology: Arc<dyn WanTopology>,
}

impl RemoteCaller {
    /// Parses a via path. Fails if it is empty or has an invalid name.
    pub(crate) fn new(via: &[String], topology: Arc<dyn WanTopology>) -> Result<Self, ForwardError> {
        let invalid = || ForwardError::refused(StatusCode::FORBIDDEN, "the request names an invalid source datacenter");
        if via.is_empty() {
            return Err(invalid());
        }
        let mut names = Vec::new();
        for name in via {
            names.push(DatacenterName::new(name.as_str()).map_err(|_| invalid())?);
        }
        Ok(Self { via: names, topology })
    }

    /// Returns the datacenter that made the request.
    pub(crate) fn origin(&self) -> &DatacenterName {
        &self.via[0]
    }

    /// Returns the current trust in the least trusted datacenter that the request has passed.
    pub(crate) fn trust(&self) -> DatacenterTrust {
        self.via.iter().map(|name| self.topology.trust(name)).min().unwrap_or_default()
    }

    /// Returns whether the caller is restricted now.
    pub(crate) fn is_restricted(&self) -> bool {
        self.trust() == DatacenterTrust::Restricted
    }
}
