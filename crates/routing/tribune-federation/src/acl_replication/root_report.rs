//! The report of a datacenter that has rotated its CA. The primary records the new root, and replication carries it to
//! the others, which only say whether it has arrived. The recorded root must have vouched for the new one, so neither a
//! relay nor the holder of a key that was replaced can choose it.

use std::time::Duration;

use futures::future::BoxFuture;
use http::Response;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::debug;
use tribune_core::acl::AclChange;
use tribune_core::federation::DATACENTERS_MAX;
use tribune_core::state::AclTable;
use tribune_core::{Authority, CallError, DatacenterName, LogThrottle, ReadConsistency, Topic};
use tribune_net::CaHistory;
use tribune_rpc::NodeCall;
use tribune_rpc::calls::{CallErrorMessage, CallRequest, call_server, decode_message};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;
use tribune_rpc_server::result_response;

use super::AclSource;
use crate::forwarder::Forwarder;

/// A server examines one new root of each datacenter in this time, because every datacenter has to write a change.
const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(5);

pub(super) type ReplacementThrottle = Mutex<LogThrottle<Instant, DatacenterName>>;

#[derive(Serialize, Deserialize)]
struct RootReport(CaHistory);

impl CallRequest for RootReport {
    const CALL: NodeCall = NodeCall::RootReport;
    type Reply = Result<bool, CallErrorMessage>;
}

/// Returns the change that records the current root of a datacenter, if a recorded one has vouched for it.
pub fn root_replacement(acl: &AclTable, datacenter: &DatacenterName, history: &CaHistory) -> Option<AclChange> {
    let recorded = &acl.admission(datacenter)?.authorities;
    let replaced = recorded.iter().find(|root| **root != history.root && history.descends_from(root))?.clone();
    Some(AclChange::ReplaceAuthority { datacenter: datacenter.clone(), replaced, root: history.root.clone() })
}

impl Forwarder {
    /// Reports this datacenter's CA to another one. Returns whether that trusts no other root for it.
    pub fn report_root<'a>(
        &'a self,
        to: &'a DatacenterName,
        history: &'a CaHistory,
    ) -> BoxFuture<'a, Result<bool, CallError>> {
        Box::pin(async move {
            let transport = self.datacenter_transport();
            let report = RootReport(history.clone());
            let (response, _) = call_server(&*transport, to, &report, &Authority::Unrestricted).await?;
            response.map_err(CallError::from)
        })
    }
}

impl AclSource {
    pub(crate) async fn handle_root_report(
        &self,
        from: &DatacenterName,
        body: &[u8],
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let RootReport(history) = decode_message(body)?;
        result_response(self.record_root(from, &history).await)
    }

    async fn record_root(&self, from: &DatacenterName, history: &CaHistory) -> Result<bool, CallError> {
        let state = self.catalog.read(&Topic::Acl, ReadConsistency::Default, &Authority::Unrestricted).await?;
        let admission = state.acl().admission(from);
        if admission.is_none_or(|admission| admission.authorities.iter().all(|root| *root == history.root)) {
            return Ok(true);
        }

        let is_primary = *state.federation().primary(&self.configured_primary) == self.own;
        if !is_primary {
            return Ok(false);
        }
        let Some(writer) = &self.admission_writer else { return Ok(false) };
        let is_admitted = self.replacement_throttle.lock().admit(from.clone(), Instant::now()).is_some();
        if !is_admitted {
            debug!(dc = %from, "ignoring the new root of a datacenter because it has just reported one");
            return Ok(false);
        }
        match root_replacement(state.acl(), from, history) {
            Some(change) => writer.write_admission(change).await?,
            None => debug!(dc = %from, "ignoring the new root of a datacenter because no recorded one has signed it"),
        }
        // The next report finds out whether the change has been applied.
        Ok(false)
    }
}

pub(super) fn replacement_throttle() -> ReplacementThrottle {
    Mutex::new(LogThrottle::new(REPLACEMENT_INTERVAL, 1, DATACENTERS_MAX))
}
