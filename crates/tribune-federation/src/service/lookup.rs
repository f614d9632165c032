//! Serves `/rpc/lookup`: a client agent's DNS lookup in other datacenters, from the server's cache.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;
use http::Response;
use tribune_core::federation::FederatedRecords;
use tribune_core::state::{SliceCursor, SliceQuery};
use tribune_core::{Authority, AuthorizeError, CallError, FoundRecords, RemoteLookup};
use tribune_rpc::calls::{LookupRequest, LookupResponse, LookupSubject, encode_message};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;

use super::{RpcService, bounded_response, refuse_caller};

impl RpcService {
    pub(super) async fn handle_lookup(
        &self,
        request: LookupRequest,
        caller: Authority,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let found = match &request.subject {
            LookupSubject::Remote(datacenter, topic) => {
                let found = self.query_executor.read_remote(datacenter, topic, &caller).await;
                found.map(|part| FederatedRecords { parts: vec![part], unreachable: Vec::new() })
            }
            LookupSubject::Search(search) => self.query_executor.search(search, &caller).await,
        };

        let response = match (self.authorizer.renew(&caller).await, found) {
            (Err(error @ AuthorizeError::UnknownToken), _) => return refuse_caller(error),
            (Ok(renewed), Ok(found)) if renewed == caller => build_response(&request, found),
            (_, Err(CallError::Refused(reason) | CallError::Denied(reason))) => LookupResponse::Unknown(reason),
            (_, Err(error)) => LookupResponse::Unavailable(error.reason().to_owned()),
            (_, Ok(_)) => LookupResponse::Unavailable("the caller's permissions have changed: retry".to_owned()),
        };
        bounded_response(encode_message(&response)?)
    }
}

fn build_response(request: &LookupRequest, found: FederatedRecords) -> LookupResponse {
    let FederatedRecords { parts, unreachable } = found;
    let versions: Vec<_> = parts.iter().map(|it| (&it.datacenter, it.version.unwrap_or_else(rand::random))).collect();
    let version = FixedState::default().hash_one(versions);

    let topic = request.subject.topic();
    let nothing = SliceCursor::default();
    let changes_of = |part: &FoundRecords| {
        // Records without a version, such as Consul's, have no history to continue.
        let known = request.cursors.iter().find(|(name, _)| *name == part.datacenter && part.version.is_some());
        let cursor = known.map_or(&nothing, |(_, cursor)| cursor);
        part.state.view(&part.authority).slice_changes(SliceQuery::new(&topic, cursor))
    };
    let is_wanted = request.known != Some(version) || request.cursors.iter().any(|(_, it)| it.wants_checksum);
    let changes = is_wanted.then(|| parts.iter().map(changes_of).collect());
    let parts = parts.into_iter().map(|part| (part.datacenter, part.age)).collect();
    LookupResponse::Found { version, parts, changes, unreachable }
}
