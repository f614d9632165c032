//! Serves `/rpc/lookup`: what the caller lacks of the result of a lookup, now or after a change.

use std::time::Duration;

use http::{Response, StatusCode};
use tracing::debug;
use tribune_core::acl::{Access, Resource};
use tribune_core::cache_rule::DataPosition;
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, LookupUpdate};
use tribune_core::prepared_query::{PreparedQueryDefinition, QueryOrigin, ServiceQuery};
use tribune_core::state::{SliceChanges, SliceCursor, SliceQuery};
use tribune_core::{Authority, DatacenterName, FoundRecords, State, Topic, UNKNOWN_INDEX_WAIT_MAX};
use tribune_net::mark_behind;
use tribune_rpc::calls::{
    CallErrorMessage, LookupChanges, LookupRequest, LookupResponse, LookupVersion, WAIT_MAX, encode_message,
};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;

use super::RpcService;
use super::slice::LARGE_SLICE_BYTES_MIN;
use crate::resolver::{KnownLookup, LookupFailure, LookupOutcome};
use crate::response::{bounded_response, refuse_caller};

/// Where a lookup comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LookupSender {
    OwnAgent,
    OtherDatacenter,
}

/// A result, and what its caller has and may see of it.
struct LookupDelivery {
    request: LookupRequest,
    update: LookupUpdate,
    version: LookupVersion,
    staleness_secs: u64,
    kept: Vec<DatacenterName>,
    /// Whether the caller gets the criteria of the prepared query, if there is one, and selects the instances itself.
    shares_criteria: bool,
    /// For another datacenter, this one. It gets only the selected instances of any third.
    only_whole_service_of: Option<DatacenterName>,
}

impl RpcService {
    pub(super) async fn handle_lookup(
        &self,
        request: LookupRequest,
        caller: Authority,
        sender: LookupSender,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        if sender == LookupSender::OtherDatacenter && !is_plain_query(&request.lookup) {
            return Err(ForwardError::refused(StatusCode::FORBIDDEN, "another datacenter may only execute a query"));
        }
        let known = request.known.unwrap_or_default().index;
        // An index that this server has not reached comes from a server that is ahead, or from another history. The
        // caller must not sit out a whole wait for it.
        let is_unknown = match self.discovery.cached(&Topic::Queries, &caller) {
            Some(state) => !state.has_reached(known),
            None => false,
        };
        let wait_max = if is_unknown { UNKNOWN_INDEX_WAIT_MAX } else { WAIT_MAX };
        let wait = Duration::from_millis(request.wait_ms).min(wait_max);
        let resolver = if request.is_inspection { &self.resolver.for_inspection() } else { &self.resolver };
        let at_caller = KnownLookup { version: request.known, held: &request.held, cursors: &request.cursors };
        let (outcome, caller) = match resolver.resolve_when_changed(&request.lookup, at_caller, wait, caller).await {
            Ok(resolved) => resolved,
            Err(LookupFailure::QueryToken) => return Err(ForwardError::unknown_query_token()),
            Err(failure) => return refuse_caller(failure.into()),
        };

        let LookupOutcome { update, version, kept, .. } = outcome;
        let shares_criteria = match update.query() {
            Some(query) if request.lookup.scope.is_local(&self.own) => {
                may_share_criteria(query, &request.lookup, &caller)
            }
            // The result of another datacenter's query has only what that datacenter has shared.
            Some(_) | None => true,
        };
        let only_whole_service_of = match sender {
            LookupSender::OwnAgent => None,
            LookupSender::OtherDatacenter => Some(self.own.clone()),
        };
        let staleness_secs = self.staleness_secs();
        let delivery =
            LookupDelivery { request, update, version, staleness_secs, kept, shares_criteria, only_whole_service_of };
        let mut response = delivery.encode().await?;
        if is_unknown && version.index < known {
            debug!(known = known.0, index = version.index.0, "marking a lookup as behind because its caller is ahead");
            mark_behind(&mut response);
        }
        Ok(response)
    }
}

impl LookupDelivery {
    async fn encode(self) -> Result<Response<RemoteBody>, ForwardError> {
        let is_large = self.has_changes() && self.update.records.parts.iter().any(|part| self.is_large(part));
        let encode = move || encode_message(&Ok::<_, CallErrorMessage>(self.into_response()));
        if !is_large {
            return bounded_response(encode()?);
        }
        // Encoding a whole large service would delay the other requests on this thread.
        bounded_response(tokio::task::spawn_blocking(encode).await.unwrap_or(Err(ForwardError::Unreachable))?)
    }

    /// Returns whether the response has records: the result is new, or the caller wants to verify its copy.
    fn has_changes(&self) -> bool {
        self.request.known != Some(self.version) || self.request.cursors.iter().any(|(_, cursor)| cursor.wants_checksum)
    }

    fn topic(&self) -> Option<Topic> {
        self.request.lookup.subject.topic(self.update.query().map(|query| &**query))
    }

    /// Returns the position from which a part continues, or `None` if it is sent as the instances that a query selects.
    fn cursor(&self, part: &FoundRecords) -> Option<SliceCursor> {
        if !self.shares_criteria {
            return None;
        }
        if let Some(own) = &self.only_whole_service_of
            && *own != part.datacenter
        {
            return None;
        }
        match self.request.cursors.iter().find(|(name, _)| *name == part.datacenter) {
            Some((_, cursor)) if part.version.is_some() => Some(cursor.clone()),
            // The caller lacks this part, or it has no version, like Consul's records, and so no history to continue.
            _ => Some(SliceCursor::default()),
        }
    }

    fn is_large(&self, part: &FoundRecords) -> bool {
        let Some(topic) = self.topic() else { return false };
        let view = part.state.view(&part.authority);
        if let Some(cursor) = self.cursor(part)
            && view.reads_only_changes(SliceQuery::new(&topic, &cursor))
        {
            return false;
        }
        part.state.estimated_bytes(&topic, LARGE_SLICE_BYTES_MIN) >= LARGE_SLICE_BYTES_MIN
    }

    fn changes_of(&self, part: &FoundRecords) -> SliceChanges {
        let view = part.state.view(&part.authority);
        let mut changes = match (self.topic(), self.cursor(part), &part.query) {
            // Records without a history get no position, or a real state might later continue from it.
            (Some(topic), Some(_), _) if part.version.is_none() => SliceChanges::whole(view.slice(&topic)),
            (Some(topic), Some(cursor), _) => view.slice_changes(SliceQuery::new(&topic, &cursor)),
            // The caller may not follow the whole service, so it gets only what the query selects.
            (_, _, Some(query)) => SliceChanges::whole(view.prepared_query_slice(&query.service, &self.origin())),
            // The query does not exist.
            _ => SliceChanges::whole(State::default().view(&part.authority).slice(&Topic::Queries)),
        };
        // Only DNS and xDS make lookups, in every version.
        match self.request.lookup.subject.topic(None) {
            Some(topic) => changes.retain_routing_data(&topic),
            None => changes.remove_check_details(),
        }
        changes
    }

    fn origin(&self) -> QueryOrigin {
        match &self.request.lookup.subject {
            LookupSubject::Query(_, origin) => origin.clone(),
            _ => QueryOrigin::default(),
        }
    }

    fn changes(&self) -> LookupChanges {
        LookupChanges {
            slices: self.update.records.parts.iter().map(|part| self.changes_of(part)).collect(),
            outranked_by: self.update.records.parts.iter().filter_map(|part| part.outranked_by).collect(),
            is_unreadable: self.update.records.hides_all_like(&self.topic().unwrap_or(Topic::Queries)),
            query: self.update.query().map(|query| shown_definition(query, self.shares_criteria)),
            service_names: self.update.service_names.iter().map(ToString::to_string).collect(),
            denial: self.update.denial.clone(),
        }
    }

    fn into_response(self) -> LookupResponse {
        let changes = if self.has_changes() { Some(self.changes()) } else { None };
        let topic = self.topic();
        let Self { update: LookupUpdate { records, .. }, version, staleness_secs, kept, .. } = self;
        let position = topic.and_then(|topic| DataPosition::of_records(&records.parts, &topic, version.index));
        let parts = records.parts.into_iter().map(|part| (part.datacenter, part.age)).collect();
        LookupResponse { version, parts, unreachable: records.unreachable, changes, position, staleness_secs, kept }
    }
}

fn is_plain_query(lookup: &Lookup) -> bool {
    matches!(lookup.subject, LookupSubject::Query(..)) && lookup.scope == LookupScope::Default && !lookup.with_fallbacks
}

/// Returns whether a caller may follow the whole service of a query. With its own token, a query shows only what it
/// selects. Its criteria require `query:read`, which executing it does not, and its order needs coordinates.
fn may_share_criteria(query: &PreparedQueryDefinition, lookup: &Lookup, caller: &Authority) -> bool {
    let is_unsorted = query.service.near.is_empty() || lookup.with_fallbacks;
    let Authority::Token(token) = caller else { return is_unsorted };
    let is_readable = query.is_unnamed() || token.rights.allows(Resource::Query, &query.name, Access::Read);
    is_unsorted && is_readable && query.token.is_empty()
}

/// Returns the fields of a query that a caller needs to order the instances and, if it does so itself, to select them.
fn shown_definition(query: &PreparedQueryDefinition, with_criteria: bool) -> PreparedQueryDefinition {
    let ServiceQuery { service, near, ignore_check_ids, only_passing, tags, node_meta, service_meta, connect, .. } =
        query.service.clone();
    let mut service = ServiceQuery { service, near, ignore_check_ids, ..ServiceQuery::default() };
    if with_criteria {
        service = ServiceQuery { only_passing, tags, node_meta, service_meta, connect, ..service };
    }
    PreparedQueryDefinition {
        service,
        dns_ttl: query.dns_ttl.clone(),
        dns_ttl_span: query.dns_ttl_span,
        ..PreparedQueryDefinition::default()
    }
}
