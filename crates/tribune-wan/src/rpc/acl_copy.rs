//! The primary datacenter gives the objects of access control to the others, secrets included. Only the gateway between
//! datacenters answers this, to servers: see [`NodeCall::AclCopy`].

use std::sync::Arc;
use std::time::Duration;

use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};
use tribune_core::acl::{Access, AclChange, GLOBAL_MANAGEMENT, Resource, TokenSecret};
use tribune_core::state::AclTable;
use tribune_core::{
    Authority, AuthorizeError, CallError, DatacenterName, Index, ReadConsistency, State, Timestamp, Topic,
};

use super::{CallErrorMessage, RpcService, WAIT_MAX, call_server, decode_message, result_response};
use crate::acl_buckets::{self, AclBucket, AclDigests, RedactedTokens};
use crate::forward_error::ForwardError;
use crate::forwarded_request::{ForwardedRequest, RequestKind};
use crate::forwarder::Forwarder;
use crate::remote_body::RemoteBody;
use crate::target::NodeCall;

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
        acl_buckets::changes_to_copy(&self.differing, here, now)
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
    /// Answers a server of another datacenter. Its certificate is enough; a token that it shows nevertheless must allow
    /// to write access control, for whoever has these secrets can do anything.
    pub(crate) async fn answer_acl_copy(
        &self,
        forwarded: &ForwardedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let forbidden = |text: String| ForwardError::refused(StatusCode::FORBIDDEN, text);
        let own = &self.own;
        if let Some(primary) = &self.primary {
            let text = format!("datacenter {own} copies access control from {primary}: set primary_datacenter to that");
            return Err(forbidden(text));
        }
        if !self.has_access_control() {
            return Err(forbidden(format!("datacenter {own} has no access control: set acl.enabled on its servers")));
        }
        let token = forwarded.token();
        if token != TokenSecret::ANONYMOUS {
            match self.authorizer.authorize(&token).await {
                Ok(caller) => {
                    caller.require(Resource::Acl, "", Access::Write).map_err(|it| forbidden(it.to_string()))?
                }
                Err(AuthorizeError::Call(error)) => return result_response(Err::<(), _>(error)),
                Err(error) => return Err(forbidden(format!("the replication token is unknown in {own}: {error}"))),
            }
        }
        let question: AclCopyRequest = decode_message(&forwarded.body)?;
        match self.read_acl(&question).await {
            Ok(state) if state.acl().policy(&GLOBAL_MANAGEMENT).is_none() => {
                // An empty copy would lock everybody out.
                let text = format!("datacenter {own} is only setting up its access control");
                Err(ForwardError::refused(StatusCode::SERVICE_UNAVAILABLE, text))
            }
            Ok(state) => {
                let comparing = tokio::task::spawn_blocking(move || compare(&question, &state));
                result_response(Ok(comparing.await.map_err(|_| ForwardError::Unreachable)?))
            }
            Err(error) => result_response(Err::<(), _>(error)),
        }
    }

    /// As new as the leader's state: a server that lags would bring back what was removed.
    async fn read_acl(&self, question: &AclCopyRequest) -> Result<Arc<State>, CallError> {
        let (topic, everything) = (Topic::Acl, Authority::unrestricted());
        let state = self.catalog.read(&topic, ReadConsistency::Default, &everything).await?;
        if question.known == Index(0) || state.index_of(&topic) > question.known {
            return Ok(state);
        }
        drop(state);
        let wait = Duration::from_millis(question.wait_ms).min(WAIT_MAX);
        self.catalog.wait_for_current(&topic, question.known, wait, &everything).await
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
