//! The checks before a change of the primary. All replicas come to match the new one, so choosing an outdated
//! datacenter brings deleted tokens back. They guard against mistakes, and an operator can override them.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use http::Response;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use tribune_core::federation::{ClusterId, DatacenterTrust, WanServerStatus};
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
    primary: DatacenterName,
    origin: Option<ClusterId>,
    stamp: AclStamp,
}

impl AclFingerprint {
    fn of(state: &State, own: &DatacenterName, configured: &DatacenterName) -> Self {
        Self {
            primary: state.federation().primary(configured).clone(),
            origin: state.federation().acl_origin().cloned(),
            stamp: state.acl_stamp(own, configured),
        }
    }

    /// Only the replicas of one primary count, so that neither a former nor a self-appointed one blocks a promotion.
    /// Any other datacenter protects its changes when it is asked to follow.
    fn lacks_changes_of(&self, other: &Self) -> bool {
        self.primary == other.primary && self.origin == other.origin && !self.stamp.covers(&other.stamp)
    }

    /// Returns the reason not to follow the datacenter `name`, whose fingerprint is `theirs`.
    fn objection_to_following(&self, name: &DatacenterName, theirs: &Self) -> Option<String> {
        if theirs.primary != *name {
            Some(format!("{name} is not a primary (first run `tribune federation primary {name}` there)"))
        } else if self.origin.is_some() && self.origin != theirs.origin {
            Some(format!("the ACLs of {name} come from another cluster"))
        } else if !theirs.stamp.covers(&self.stamp) {
            Some(format!("{name} lacks ACL changes that would be lost, which could revive deleted tokens"))
        } else {
            None
        }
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
    /// Describes the reasons not to make `chosen` the primary of `own`, which has this catalog.
    pub fn find_objections_to_primary<'a>(
        &'a self,
        chosen: &'a DatacenterName,
        own: &'a DatacenterName,
        catalog: &'a dyn Catalog,
    ) -> BoxFuture<'a, Result<Vec<String>, CallError>> {
        Box::pin(async move {
            let Some(configured) = self.topology().acl_primary() else { return Ok(Vec::new()) };
            if chosen == own {
                return self.find_newer_acls(own, &configured, catalog).await;
            }
            let trust = self.topology().trust(chosen);
            if trust != DatacenterTrust::Trusted {
                return Ok(vec![format!("{chosen} is {trust}")]);
            }

            let response = self.fetch_fingerprint(chosen).await;
            let state = catalog.read(&Topic::Acl, ReadConsistency::Default, &Authority::Unrestricted).await?;
            let objection = match response {
                Ok(Some(theirs)) => {
                    AclFingerprint::of(&state, own, &configured).objection_to_following(chosen, &theirs)
                }
                // Only a trusted datacenter gets a fingerprint, and the others must be able to follow too.
                _ if state.trust(own, Some(&configured)) != DatacenterTrust::Trusted => None,
                Ok(None) => Some(format!("{chosen} is unreachable")),
                Err(reason) => Some(format!("the ACLs of {chosen} cannot be compared ({reason})")),
            };
            Ok(objection.into_iter().collect())
        })
    }

    /// Describes each reachable datacenter that has, or may have, ACL changes that the catalog of `own` lacks.
    /// Only trusted ones are asked, so that no other can block a promotion.
    fn find_newer_acls<'a>(
        &'a self,
        own: &'a DatacenterName,
        configured: &'a DatacenterName,
        catalog: &'a dyn Catalog,
    ) -> BoxFuture<'a, Result<Vec<String>, CallError>> {
        Box::pin(async move {
            let mut others = self.topology().nearest();
            others.retain(|other| self.topology().trust(other) == DatacenterTrust::Trusted);
            let calls: Vec<_> = others.iter().map(|other| self.fetch_fingerprint(other)).collect();
            let responses = join_all(calls).await;

            let everything = Authority::Unrestricted;
            let deadline = Instant::now() + CATCH_UP_MAX;
            let mut state = catalog.read(&Topic::Acl, ReadConsistency::Default, &everything).await?;
            loop {
                let seen = state.index_of(&Topic::Federation);
                let local = AclFingerprint::of(&state, own, configured);
                let mut findings = Vec::new();
                for (other, response) in others.iter().zip(&responses) {
                    match response {
                        Ok(Some(theirs)) if local.lacks_changes_of(theirs) => {
                            findings.push(format!("{other} has newer ACLs"));
                        }
                        Ok(_) => {}
                        Err(_) if names_another_primary(&state, other, &local.primary) => {}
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

/// Returns whether the directory shows that a running server of `datacenter` does not follow `primary`.
fn names_another_primary(state: &State, datacenter: &DatacenterName, primary: &DatacenterName) -> bool {
    let Some(entry) = state.federation().datacenter(datacenter) else { return false };
    let mut running = entry.servers.values().filter(|server| server.status == WanServerStatus::Alive);
    running.any(|server| server.primary.as_ref().is_some_and(|named| named != primary))
}
