//! The datacenter on whose behalf a request arrives, and how far it is trusted.
//!
//! One function, `RemoteCaller::catalog_access`, decides whether a datacenter may follow the feed, and whether it may
//! send a token's rules in place of the token.

use std::sync::Arc;

use http::{HeaderName, StatusCode};
use tribune_core::acl::TokenSecret;
use tribune_core::federation::{ClusterId, DatacenterTrust};
use tribune_core::{Authorizer, DatacenterName, State};
use tribune_rpc::ForwardError;

use crate::topology::WanTopology;

/// Set by a relay that restricts the origin of a request.
pub(crate) const RESTRICTED_HEADER: HeaderName = HeaderName::from_static("x-tribune-restricted");

/// The datacenter on whose behalf a request arrives.
#[derive(Clone)]
pub(crate) struct RemoteCaller {
    /// The datacenters that the request has passed, origin first. Never empty; the last is verified by its certificate.
    pub(crate) via: Vec<DatacenterName>,
    topology: Arc<dyn WanTopology>,
}

/// Whether a datacenter may receive the catalog without a token. A restriction still limits it to its exports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CatalogAccess {
    /// It may, because it enforces the same ACLs on its clients.
    SharedAcls,
    /// It may, because anyone may. Its own ACLs mean nothing here, so all its clients may read all that it receives.
    Public,
    /// It may not. Holds the reason and the remedy.
    Denied(&'static str),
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

    /// Decides whether the caller, whose ACLs have `acl_origin`, may follow the feed and read with delegated rules.
    /// `primary` is the configured primary datacenter.
    pub(crate) fn catalog_access(
        &self,
        acl_origin: Option<&ClusterId>,
        log: &State,
        authorizer: &dyn Authorizer,
        primary: &DatacenterName,
    ) -> CatalogAccess {
        if authorizer.default_policy().is_none() {
            return CatalogAccess::Public;
        }
        // A relay sees everything too.
        let reason = if !self.via.iter().all(|datacenter| log.is_admitted(datacenter, Some(primary))) {
            "it or its relay has not been added; run `tribune federation add` in the primary datacenter"
        } else if acl_origin.is_none() || acl_origin != log.federation().acl_origin() {
            "the two have unrelated ACL data, or one has none yet; run `tribune status` in both to see how to resume \
             ACL replication"
        } else {
            return CatalogAccess::SharedAcls;
        };
        // This lets a federation enable ACLs one datacenter at a time.
        match authorizer.cached(&TokenSecret::ANONYMOUS) {
            Some(anonymous) if anonymous.may_read_whole_catalog() => CatalogAccess::Public,
            _ => CatalogAccess::Denied(reason),
        }
    }

    /// Returns whether the caller is restricted now.
    pub(crate) fn is_restricted(&self) -> bool {
        self.trust() == DatacenterTrust::Restricted
    }
}
