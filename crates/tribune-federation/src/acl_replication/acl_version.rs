//! The check before a promotion: whether another datacenter has newer policies, roles or global tokens. All replicas
//! come to match the new primary, so promoting an outdated one brings deleted tokens back.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use http::Response;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use tribune_core::federation::{ClusterId, DatacenterTrust};
use tribune_core::state::AclStamp;
use tribune_core::{Authority, CallError, Catalog, DatacenterName, ReadConsistency, State, Topic};
use tribune_rpc::NodeCall;
use tribune_rpc::calls::{CallRequest, call_server};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;
use tribune_rpc_server::encoded_response;

use super::AclSource;
use crate::forwarder::Forwarder;

/// Maximum wait for the responder's leader. Without one, it reports the state that it has.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(1);
/// Timeout of the call. It outlasts the silence after which a datacenter is unreachable.
const CALL_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum wait for changes that are being replicated from a primary that still runs.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
struct AclFingerprintRequest;

impl CallRequest for AclFingerprintRequest {
    const CALL: NodeCall = NodeCall::AclVersion;
    type Reply = Option<AclFingerprint>;
}

/// Identifies the policies, roles and global tokens of a datacenter without revealing them.
#[derive(Debug, Serialize, Deserialize)]
struct AclFingerprint {
    origin: Option<ClusterId>,
    stamp: AclStamp,
}

impl AclFingerprint {
    fn of(state: &State, own: &DatacenterName, configured: &DatacenterName) -> Self {
        Self { origin: state.federation().acl_origin().cloned(), stamp: state.acl_stamp(own, configured) }
    }

    /// A datacenter of another origin ignores the promotion, and so loses nothing.
    fn lacks_changes_of(&self, other: &Self) -> bool {
        self.origin == other.origin && !self.stamp.covers(&other.stamp)
    }
}

impl AclSource {
    /// Responds with the fingerprint, or with `None` if this server has no state.
    pub(crate) async fn handle_acl_version(&self) -> Result<Response<RemoteBody>, ForwardError> {
        let everything = Authority::Unrestricted;
        let read =
            timeout(LEADER_WAIT_MAX, self.catalog.read(&Topic::Acl, ReadConsistency::Default, &everything)).await;
        let state = read.ok().and_then(Result::ok).or_else(|| self.catalog.cached(&Topic::Acl, &everything));
        let fingerprint = state.map(|state| AclFingerprint::of(&state, &self.own, &self.configured_primary));
        encoded_response(fingerprint)
    }
}

impl Forwarder {
    /// Describes each reachable datacenter that has, or may have, ACL changes that the catalog of `own` lacks.
    /// Only trusted ones are asked, so that no other can block a promotion.
    pub fn find_newer_acls<'a>(
        &'a self,
        own: &'a DatacenterName,
        catalog: &'a dyn Catalog,
    ) -> BoxFuture<'a, Result<Vec<String>, CallError>> {
        Box::pin(async move {
            let Some(primary) = self.topology().acl_primary() else { return Ok(Vec::new()) };
            let mut others = self.topology().nearest();
            others.retain(|other| self.topology().trust(other) == DatacenterTrust::Trusted);
            let calls: Vec<_> = others.iter().map(|other| self.fetch_fingerprint(other)).collect();
            let responses = join_all(calls).await;

            let everything = Authority::Unrestricted;
            let deadline = Instant::now() + CATCH_UP_MAX;
            let mut state = catalog.read(&Topic::Acl, ReadConsistency::Default, &everything).await?;
            loop {
                let seen = state.index_of(&Topic::Federation);
                let local = AclFingerprint::of(&state, own, &primary);
                let mut findings = Vec::new();
                for (other, response) in others.iter().zip(&responses) {
                    match response {
                        Ok(Some(theirs)) if local.lacks_changes_of(theirs) => {
                            findings.push(format!("{other} has newer ACLs"));
                        }
                        Ok(_) => {}
                        Err(reason) => findings.push(format!("{other} may have newer ACLs ({reason})")),
                    }
                }
                let wait = deadline.saturating_duration_since(Instant::now());
                if findings.is_empty() || wait.is_zero() {
                    return Ok(findings);
                }
                state = catalog.wait_for_current(&Topic::Federation, seen, wait, &everything).await?;
            }
        })
    }

    /// Returns `None` for an unreachable datacenter, and the reason if a reachable one has not sent its fingerprint.
    async fn fetch_fingerprint(&self, from: &DatacenterName) -> Result<Option<AclFingerprint>, String> {
        let transport = self.datacenter_transport();
        let authority = Authority::Unrestricted;
        let call = call_server(&*transport, from, &AclFingerprintRequest, &authority);
        match timeout(CALL_TIMEOUT, call).await {
            Ok(Ok((Some(fingerprint), _))) => Ok(Some(fingerprint)),
            Ok(Ok((None, _))) => Err("it has no leader".to_owned()),
            Ok(Err(ForwardError::Unreachable | ForwardError::NotFederated { .. })) => Ok(None),
            _ if !self.topology().route(from).is_ok_and(|route| route.exists()) => Ok(None),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("it did not respond in time".to_owned()),
        }
    }
}
