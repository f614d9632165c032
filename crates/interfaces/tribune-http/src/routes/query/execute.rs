//! Executes a prepared query against the records of one datacenter. [`super::failover`] chooses among several.

use std::net::IpAddr;
use std::sync::Arc;

use axum::response::Response;
use serde_json::value::RawValue;
use tokio::time::Instant;
use tribune_api::peering::set_peer_name;
use tribune_api::prepared_query::{QueryDnsOptions, QueryExecuteResponse};
use tribune_api::render::HealthEntryJson;
use tribune_api::traffic::{ShareMarker, TRAFFIC_PARAMETER};
use tribune_api::{AddressTranslation, ApiError, Layout, headers, json};
use tribune_core::acl::TokenSecret;
use tribune_core::prepared_query::{
    NearNode, PreparedQueryDefinition, QueryOrigin, ServiceQuery, keep_best, select_instances,
};
use tribune_core::{
    Authority, FoldedName, FoundRecords, Index, NodeName, State, Topic, WatchedTopics, reauthorize_after,
};

use super::failover::{execute_with_failover, plan_query};
use super::{find_query, query_meta};
use crate::error::Error;
use crate::extract::Query;
use crate::forwarded_call::ForwardedCall;
use crate::read::blocking::mark_provisional;
use crate::read::cacheable_query::is_large;
use crate::read::datacenter_read::DatacenterRead;
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;

/// The instances that a query selects in one datacenter, and how a client is to see them.
#[derive(Clone)]
pub(super) struct QueryRendering {
    records: FoundRecords,
    criteria: ServiceQuery,
    near: Option<NearNode>,
    addresses: AddressTranslation,
    /// The caller, if it may be shown the secrets of checks. Never the query's own token, with which anyone can run it.
    secret_reader: Option<Authority>,
    /// Whether each instance is listed with its part in the traffic rule.
    pub(super) has_shares: bool,
}

impl QueryRendering {
    /// Prepares to render `records`. `node` is the agent that received the request, if it is in their datacenter.
    pub(super) fn new(
        read: &DatacenterRead,
        call: &ForwardedCall,
        node: Option<FoldedName>,
        query: &PreparedQueryDefinition,
        records: FoundRecords,
        addresses: AddressTranslation,
    ) -> Self {
        let near = read.query.get_non_empty("near").unwrap_or(&query.service.near);
        let origin = QueryOrigin { node, client: client_address(call) };
        let near = NearNode::resolve(records.state.view(&records.authority), near, &origin);
        // As in DNS, a query that selects by tag is not steered.
        let has_shares = read.query.has_flag(TRAFFIC_PARAMETER) && query.service.tags.is_empty();
        Self { records, criteria: query.service.clone(), near, addresses, secret_reader: None, has_shares }
    }

    /// Returns the node by whose distance the instances are sorted.
    pub(super) fn near_node(&self) -> Option<&FoldedName> {
        self.near.as_ref().map(|near| &near.node)
    }

    /// Renders at most `limit` instances. `seed` seeds the shuffle.
    pub(super) fn render(&self, seed: u64, limit: usize) -> Result<Vec<u8>, ApiError> {
        let view = self.records.state.view(&self.records.authority).with_secret_reader(self.secret_reader.as_ref());
        let selected = select_instances(view, &self.criteria, self.near.as_ref(), seed);
        let instances = keep_best(selected, &self.criteria, limit).into_iter();
        let datacenter = self.records.datacenter.as_str();
        let addresses = self.addresses;
        let marker = ShareMarker::new(view, &self.criteria.service, self.has_shares);
        json::list_to_vec(
            instances.map(|instance| marker.mark(instance, HealthEntryJson { instance, datacenter, addresses })),
            Layout::Compact,
        )
    }

    /// Returns the body of the response, with the instances shuffled and limited.
    pub(super) async fn into_body(
        mut self,
        read: &DatacenterRead,
        query: &PreparedQueryDefinition,
        caller: &Authority,
    ) -> Result<QueryExecuteResponse, Error> {
        // The caller's rules are those for this datacenter.
        if self.records.datacenter == read.dc.config.name {
            self.secret_reader = Some(caller.clone());
        }
        let seed = read.dc.jitter.next_random();
        let limit = parse_limit(&read.query)?;
        let is_large = is_large(&self.records.state, &Topic::Service(FoldedName::new(&query.service.service)));
        let datacenter = self.records.datacenter.to_string();
        let is_peer = self.records.datacenter != read.dc.config.name && query.service.names_as_peer(&datacenter);
        let render = move || {
            let mut nodes = String::from_utf8(self.render(seed, limit)?).map_err(serialization_error)?;
            if is_peer {
                nodes = set_peer_name(&nodes, &self.records.datacenter);
            }
            RawValue::from_string(nodes).map_err(serialization_error)
        };
        let nodes = if is_large { read.options.client.run_in_pool(render).await? } else { render() };
        Ok(QueryExecuteResponse {
            service: query.service.service.clone(),
            nodes: nodes?,
            dns: QueryDnsOptions { ttl: query.dns_ttl.to_string() },
            peer_name: if is_peer { datacenter.clone() } else { String::new() },
            datacenter: if is_peer { String::new() } else { datacenter },
            failovers: 0,
            meta: query_meta(read),
        })
    }
}

/// Executes a query by ID or name. With an index it blocks, like other reads, until the query or its instances change.
pub(super) async fn execute_query(read: &DatacenterRead, call: ForwardedCall, name: &str) -> Result<Response, Error> {
    parse_limit(&read.query)?;
    let (mut state, mut caller) = read.read_authorized().await?;
    let mut query = find_query_for(&state, name, &read.query)?;
    let mut authority = executing_authority(read, &query, &caller).await?;
    let seen = read.options.index;
    let is_unchanged = seen > Index(0) && query_topics(&query).visible_index(state.view(&authority)) <= seen;
    if is_unchanged && stays_local(read, &state, &query)? {
        authority.require_instance_read(&FoldedName::new(&query.service.service))?;
        drop(state);
        let until = Instant::now() + read.dc.jitter.add_to(read.options.wait);
        let topics = query_topics(&query);
        let _waiting = read.dc.count_waiting();

        // The query may run with a token of its own. A change of either token ends the wait.
        let watch = Box::pin(read.dc.watch(&topics, &read.options, &authority, seen, until));
        let (outcome, renewed) = reauthorize_after(&*read.dc.authorizer, &caller, watch).await?;
        state = match outcome {
            Some(outcome) => outcome?.state,
            None => read.read_state().await?,
        };

        caller = read.dc.current_authority(&state, &renewed).await?;
        query = find_query_for(&state, name, &read.query)?;
        authority = executing_authority(read, &query, &caller).await?;
    }

    if !stays_local(read, &state, &query)? {
        return Box::pin(execute_with_failover(read, &call, name, state)).await;
    }

    authority.require_instance_read(&FoldedName::new(&query.service.service))?;
    let index = query_topics(&query).visible_index(state.view(&authority));
    let node = call.origin.node_in(&read.dc.config.name).map(NodeName::folded);
    let is_provisional = state.is_provisional();
    let records = FoundRecords::new(read.dc.config.name.clone(), state, authority);
    let acls = ListFilter::new(&caller);
    acls.note_hidden_instances(&records, &query.service.service);
    let rendering = QueryRendering::new(read, &call, node, &query, records, read.query.addresses());
    let body = rendering.into_body(read, &query, &caller).await?;
    let mut response = acls.respond(JsonBody::from(json::to_vec(&body, read.query.layout)?));
    read.dc.insert_read_headers(response.headers_mut(), index, &read.options);
    mark_provisional(response.headers_mut(), is_provisional);
    Ok(response)
}

/// Returns whether this is the only datacenter that a query tries.
fn stays_local(read: &DatacenterRead, state: &Arc<State>, query: &PreparedQueryDefinition) -> Result<bool, Error> {
    let local = FoundRecords::new(read.dc.config.name.clone(), Arc::clone(state), read.context.authority.clone());
    Ok(!query.service.fails_over() || plan_query(read, query, local)?.stays_local())
}

/// Returns the authority of the token that is stored in the query, or the caller's if there is none.
pub(super) async fn executing_authority(
    read: &DatacenterRead,
    query: &PreparedQueryDefinition,
    caller: &Authority,
) -> Result<Authority, Error> {
    match query.token.as_str() {
        "" => Ok(caller.clone()),
        token => Ok(read.dc.authorizer.authorize(&TokenSecret::new(token)).await?),
    }
}

/// Returns the client's address, which the agent at which the request entered put in `X-Forwarded-For`.
fn client_address(call: &ForwardedCall) -> Option<IpAddr> {
    headers::parse_forwarded_for(call.headers.get(headers::FORWARDED_FOR)?.as_bytes())
}

/// Finds the named query and applies the request's parameters to it.
pub(super) fn find_query_for(state: &State, name: &str, parameters: &Query) -> Result<PreparedQueryDefinition, Error> {
    let mut query = find_query(state, name)?.value;
    // `?connect` narrows a query that was not written for the mesh.
    query.service.connect |= parameters.parse_switch("connect")?;
    Ok(query)
}

/// Returns the local topics that the result of a query depends on.
pub(super) fn query_topics(query: &PreparedQueryDefinition) -> WatchedTopics {
    let mut topics = WatchedTopics::new(Topic::Queries);
    topics.add_topic(Topic::Service(FoldedName::new(&query.service.service)));
    if !query.service.near.is_empty() {
        topics.add_topic(Topic::Coordinates);
    }
    if query.service.fails_over() {
        // These determine the datacenters to try.
        topics.add_topic(Topic::Config);
        topics.add_topic(Topic::Federation);
    }
    topics
}

fn parse_limit(query: &Query) -> Result<usize, ApiError> {
    let Some(text) = query.get_non_empty("limit") else { return Ok(usize::MAX) };
    let limit: i64 = text
        .parse()
        .map_err(|_| ApiError::server_error(format!("Bad limit: strconv.Atoi: parsing \"{text}\": invalid syntax")))?;
    Ok(usize::try_from(limit).ok().filter(|&limit| limit > 0).unwrap_or(usize::MAX))
}

pub(super) fn serialization_error(error: impl ToString) -> ApiError {
    ApiError::server_error("failed to serialize the response as JSON").with_detail(error)
}
