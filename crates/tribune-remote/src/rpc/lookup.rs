//! Serves `/rpc/lookup`: a client agent's DNS lookup in other datacenters, from the server's cache.

use std::hash::BuildHasher;
use std::time::Duration;

use foldhash::quality::FixedState;
use http::Response;
use serde::{Deserialize, Serialize};
use tribune_core::federation::{FederatedRecords, ServiceSearch};
use tribune_core::state::SnapshotRecord;
use tribune_core::{Authority, AuthorizeError, CallError, DatacenterName, FoundRecords, RemoteLookup, Topic};

use super::server::{bounded_response, refuse_caller};
use super::{RpcService, encode_message};
use crate::forward::error::ForwardError;
use crate::forward::response_body::RemoteBody;

/// A request for records, unless they have a known version.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LookupRequest {
    pub(crate) subject: LookupSubject,
    pub(crate) known: Option<u64>,
}

/// What a client agent looks up.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum LookupSubject {
    /// A service or node of one other datacenter.
    Remote(DatacenterName, Topic),
    Search(ServiceSearch),
}

/// The result of a lookup. A failure is not the server's own, so another server would not do better.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LookupResponse {
    Found {
        version: u64,
        /// The datacenters in order of preference, each with the age of its records if they are stale.
        parts: Vec<(DatacenterName, Option<Duration>)>,
        /// The records of each part, or `None` if they have the known version.
        records: Option<Vec<Vec<SnapshotRecord>>>,
        unreachable: Vec<DatacenterName>,
    },
    /// The datacenter or sameness group does not exist.
    Unknown(String),
    Unavailable(String),
}

impl RpcService {
    pub(super) async fn handle_lookup(
        &self,
        request: LookupRequest,
        caller: Authority,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let (topic, found) = match &request.subject {
            LookupSubject::Remote(datacenter, topic) => {
                let found = self.query_executor.read_remote(datacenter, topic, &caller).await;
                (topic.clone(), found.map(|part| FederatedRecords { parts: vec![part], unreachable: Vec::new() }))
            }
            LookupSubject::Search(search) => {
                (Topic::Service(search.service.clone()), self.query_executor.search(search, &caller).await)
            }
        };

        let response = match (self.authorizer.renew(&caller).await, found) {
            (Err(error @ AuthorizeError::UnknownToken), _) => return refuse_caller(error),
            (Ok(renewed), Ok(found)) if renewed == caller => build_response(&topic, found, request.known),
            (_, Err(CallError::Refused(reason) | CallError::Denied(reason))) => LookupResponse::Unknown(reason),
            (_, Err(error)) => LookupResponse::Unavailable(error.reason().to_owned()),
            (_, Ok(_)) => LookupResponse::Unavailable("the caller's permissions have changed: retry".to_owned()),
        };
        bounded_response(encode_message(&response)?)
    }
}

fn build_response(topic: &Topic, found: FederatedRecords, known: Option<u64>) -> LookupResponse {
    let FederatedRecords { parts, unreachable } = found;
    let versions: Vec<_> = parts.iter().map(|it| (&it.datacenter, it.version.unwrap_or_else(rand::random))).collect();
    let version = FixedState::default().hash_one(versions);
    let slice = |part: &FoundRecords| part.state.view(&part.authority).slice(topic);
    let records = (known != Some(version)).then(|| parts.iter().map(slice).collect());
    let parts = parts.into_iter().map(|part| (part.datacenter, part.age)).collect();
    LookupResponse::Found { version, parts, records, unreachable }
}
