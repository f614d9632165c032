//! The primary datacenter sends its ACL objects to the secondaries that it has admitted. Secrets are sent only as hashes,
//! whatever the caller claims. Only the gateway between datacenters answers this call: see [`NodeCall::AclCopy`].

use std::sync::Arc;
use std::time::Duration;

use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};
use tribune_core::acl::{AclChange, GLOBAL_MANAGEMENT};
use tribune_core::state::AclTable;
use tribune_core::{Authority, CallError, DatacenterName, Index, ReadConsistency, State, Timestamp, Topic};

use super::admission::forbidden;
use super::{CallErrorMessage, RpcService, WAIT_MAX, call_server, decode_message, result_response};
use crate::forward::error::ForwardError;
use crate::forward::request::{ForwardedRequest, RequestKind};
use crate::forward::response_body::RemoteBody;
use crate::forward::target::NodeCall;
use crate::wan::acl_digests::{self, AclBucket, AclDigests, RedactedTokens};
use crate::wan::forwarder::Forwarder;

/// Encoded bytes after which an answer has no further bucket; the rest is asked for at once.
const OBJECT_BYTES_MAX: usize = 4 << 20;

/// Asks the primary datacenter for what differs from a copy.
#[derive(Debug, Serialize, Deserialize)]
pub struct AclCopyRequest {
    /// Up to which change of the primary datacenter the copy was the same: the answer comes when there is a newer one.
    /// Zero has everything compared at once.
    pub known: Index,
    /// From which bucket on: zero, or what the answer before this one said.
    pub first: u16,
    /// What the copy consists of.
    pub digests: AclDigests,
    /// How long to wait for something newer.
    pub wait_ms: u64,
    /// Whether the caller can store hashed secrets. Older versions cannot and omit this field; they are refused.
    #[serde(default)]
    pub accepts_hashes: bool,
}

impl AclCopyRequest {
    /// How it is sent.
    pub(super) fn kind(&self) -> RequestKind {
        match self.known {
            Index(0) => RequestKind::Read,
            _ => RequestKind::Watch(Duration::from_millis(self.wait_ms).min(WAIT_MAX)),
        }
    }
}

/// What differs between the primary datacenter and a copy.
#[derive(Debug, Serialize, Deserialize)]
pub struct AclUpdate {
    /// The index of the primary datacenter's objects.
    pub index: Index,
    /// The bucket from which there is more to ask for.
    pub next: Option<u16>,
    differing: Vec<AclBucket>,
}

impl AclUpdate {
    /// What has to be written here, one proposal after the other.
    pub fn changes(&self, here: &AclTable, now: Timestamp) -> Result<Vec<AclChange>, RedactedTokens> {
        acl_digests::changes_to_copy(&self.differing, here, now)
    }
}

impl Forwarder {
    /// Asks the primary datacenter, on the authority of the replication token if there is one.
    pub async fn fetch_acl_update(
        &self,
        primary: &DatacenterName,
        question: &AclCopyRequest,
        authority: &Authority,
    ) -> Result<AclUpdate, CallError> {
        let (transport, kind) = (self.datacenter_transport(), question.kind());
        let called = call_server(&*transport, primary, NodeCall::AclCopy, question, kind, authority).await?;
        let (answer, _): (Result<AclUpdate, CallErrorMessage>, _) = called;
        answer.map_err(CallError::from)
    }
}

impl RpcService {
    /// Answers a server of another datacenter, if that datacenter is admitted or presents a replication token.
    pub(crate) async fn answer_acl_copy(
        &self,
        forwarded: &ForwardedRequest,
        via: &[String],
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let own = &self.own;
        if let Some(primary) = &self.primary {
            let text = format!("datacenter {own} copies access control from {primary}: set primary_datacenter to that");
            return Err(forbidden(text));
        }
        if !self.has_access_control() {
            return Err(forbidden(format!("datacenter {own} has no access control: set acl.enabled on its servers")));
        }
        // Only the last hop is verified against a certificate.
        let Some(from) = via.first().filter(|_| via.len() == 1).and_then(|name| DatacenterName::new(name).ok()) else {
            return Err(forbidden(format!(
                "ACLs are not replicated through a relay: restore the direct link to {own}"
            )));
        };
        let question: AclCopyRequest = decode_message(&forwarded.body)?;
        let read = self.read_acl(&from, forwarded, &question).await.inspect_err(|refusal| {
            metrics::counter!("tribune.acl.replication_refused", "datacenter" => from.to_string()).increment(1);
            tracing::debug!(datacenter = %from, %refusal, "refused ACL replication");
        });
        match read? {
            Ok(state) => {
                let comparing = tokio::task::spawn_blocking(move || compare(&question, &state));
                result_response(Ok(comparing.await.map_err(|_| ForwardError::Unreachable)?))
            }
            Err(error) => result_response(Err::<(), _>(error)),
        }
    }

    /// Returns a state that is as new as the leader's, because a server that lags would bring back what was removed. The outer
    /// error is a refusal, the inner one is temporary.
    async fn read_acl(
        &self,
        from: &DatacenterName,
        forwarded: &ForwardedRequest,
        question: &AclCopyRequest,
    ) -> Result<Result<Arc<State>, CallError>, ForwardError> {
        let (topic, everything) = (Topic::Acl, Authority::unrestricted());
        let mut read = self.catalog.read(&topic, ReadConsistency::Default, &everything).await;
        let mut may_wait = question.known > Index(0);
        // Runs twice if the call waits, so that the caller is authorized again afterwards.
        loop {
            let Ok(state) = read else { return Ok(read) };
            if state.acl().policy(&GLOBAL_MANAGEMENT).is_none() {
                // An empty copy would lock everybody out.
                let text = format!("datacenter {} is only setting up its access control", self.own);
                return Err(ForwardError::refused(StatusCode::SERVICE_UNAVAILABLE, text));
            }
            match self.authorize_replication(from, forwarded, state.acl()).await? {
                Ok(admission) => self.record_admission(admission, state.acl()).await,
                Err(error) => return Ok(Err(error)),
            }
            if !question.accepts_hashes {
                return Err(forbidden(format!(
                    "this version stores token secrets in plaintext and receives no more ACL changes, including \
                     revocations: upgrade the servers of {from}"
                )));
            }
            if !std::mem::take(&mut may_wait) || state.index_of(&topic) > question.known {
                return Ok(Ok(state));
            }
            drop(state);
            let wait = Duration::from_millis(question.wait_ms).min(WAIT_MAX);
            read = self.catalog.wait_for_current(&topic, question.known, wait, &everything).await;
        }
    }
}

fn compare(question: &AclCopyRequest, state: &State) -> AclUpdate {
    let (index, acl) = (state.index_of(&Topic::Acl), state.acl());
    if index == question.known {
        return AclUpdate { index, next: None, differing: Vec::new() };
    }
    let known = (&question.digests, question.first);
    let (differing, next) = AclDigests::new(acl).differing_buckets(known, acl, OBJECT_BYTES_MAX);
    AclUpdate { index, next, differing }
}
