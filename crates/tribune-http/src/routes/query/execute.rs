//! Executes a prepared query locally and, if that finds no instance, fails over to other datacenters in order.

use std::net::IpAddr;
use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use http::header::AUTHORIZATION;
use serde_json::value::RawValue;
use tokio::time::Instant;
use tracing::warn;
use tribune_api::address_translation::{ADDRESSES_PARAMETER, WAN_ADDRESSES};
use tribune_api::prepared_query::{PreparedQueryJson, QueryDnsOptions, QueryExecuteResponse, decode_prepared_query};
use tribune_api::render::HealthEntryJson;
use tribune_api::{AddressTranslation, ApiError, Layout, headers, json};
use tribune_core::acl::TokenSecret;
use tribune_core::prepared_query::{
    NearNode, PreparedQueryDefinition, QueryOrigin, failover_datacenters, select_instances,
};
use tribune_core::{Authority, FoldedName, Index, NodeName, State, Topic, WatchedTopics, reauthorize_after};

use super::{REMOTE_EXECUTE_PATH, find_query, query_meta};
use crate::error::Error;
use crate::extract::Query;
use crate::forwarded_call::ForwardedCall;
use crate::read::cacheable_query::is_large;
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;

/// Executes a query by ID or name. With an index it blocks, like other reads, until the query or the local instances
/// change.
pub(super) async fn execute_query(
    read: &DatacenterRead,
    mut call: ForwardedCall,
    name: &str,
) -> Result<Response, Error> {
    let limit = parse_limit(&read.query)?;
    let (mut state, mut caller) = read.read_authorized().await?;
    let mut query = find_query_for(&state, name, &read.query)?;
    let mut authority = executing_authority(read, &query, &caller).await?;
    let seen = read.options.index;
    if seen > Index(0) && query_topics(&query).visible_index(state.view(&authority)) <= seen {
        drop(state);
        let until = Instant::now() + read.dc.jitter.add_to(read.options.wait);
        let (topics, _waiting) = (query_topics(&query), read.dc.count_waiting());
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
    let index = query_topics(&query).visible_index(state.view(&authority));
    let node = call.origin.node_in(&read.dc.config.name).map(NodeName::folded);
    let origin = QueryOrigin { node, client: client_address(&call) };
    let mut answer = execute_locally(read, &origin, state, &query, &authority).await?;
    if answer.is_empty() {
        call.headers.remove(AUTHORIZATION);
        call.headers.remove(headers::TOKEN);
        call.show_token(&authority);
        answer = ask_other_datacenters(read, &call, &query, limit, answer).await;
    }
    let mut response = JsonBody::from(json::to_vec(&answer, read.query.layout)?).into_response();
    read.dc.insert_read_headers(response.headers_mut(), index, &read.options);
    Ok(response)
}

/// Returns the authority of the token that is stored in the query, or the caller's if there is none.
async fn executing_authority(
    read: &DatacenterRead,
    query: &PreparedQueryDefinition,
    caller: &Authority,
) -> Result<Authority, Error> {
    match query.token.as_str() {
        "" => Ok(caller.clone()),
        token => Ok(read.dc.authorizer.authorize(&TokenSecret::new(token)).await?),
    }
}

/// Executes the query in this datacenter.
async fn execute_locally(
    read: &DatacenterRead,
    origin: &QueryOrigin,
    state: Arc<State>,
    query: &PreparedQueryDefinition,
    authority: &Authority,
) -> Result<QueryExecuteResponse, Error> {
    let (authority, limit) = (authority.clone(), parse_limit(&read.query)?);
    let near = read.query.get_non_empty("near").unwrap_or(&query.service.near);
    let near = NearNode::resolve(state.view(&authority), near, origin);
    let is_large = is_large(&state, &Topic::Service(FoldedName::new(&query.service.service)));
    let (service, datacenter) = (query.service.clone(), read.dc.config.name.clone());
    let (seed, addresses) = (read.dc.jitter.next_random(), read.query.addresses());
    let render = move || {
        let mut instances = select_instances(state.view(&authority), &service, near.as_ref(), seed);
        instances.truncate(limit);
        let datacenter = datacenter.as_str();
        let entries = instances.iter().map(|&instance| HealthEntryJson { instance, datacenter, addresses });
        to_raw_json(json::list_to_vec(entries, Layout::Compact)?)
    };
    let nodes = if is_large { read.options.client.run_in_pool(render).await? } else { render() };
    Ok(QueryExecuteResponse {
        service: query.service.service.clone(),
        nodes: nodes?,
        dns: QueryDnsOptions { ttl: query.dns_ttl.to_string() },
        datacenter: read.dc.name().to_owned(),
        failovers: 0,
        meta: query_meta(read),
    })
}

/// Returns the client's address, which the agent at which the request entered put in `X-Forwarded-For`.
fn client_address(call: &ForwardedCall) -> Option<IpAddr> {
    headers::parse_forwarded_for(call.headers.get(headers::FORWARDED_FOR)?.as_bytes())
}

/// Fails over to the other datacenters: returns the first result with instances, else the empty one of this datacenter.
/// A datacenter that cannot be reached, or is known to have no healthy instance, is skipped.
async fn ask_other_datacenters(
    read: &DatacenterRead,
    call: &ForwardedCall,
    query: &PreparedQueryDefinition,
    limit: usize,
    empty: QueryExecuteResponse,
) -> QueryExecuteResponse {
    let known = read.server.datacenter_distances();
    let mut failovers = 0;
    for datacenter in failover_datacenters(&query.service, &read.dc.config.name, &known) {
        failovers += 1;
        if !query.service.may_return_critical()
            && read.server.has_no_healthy_instance(&datacenter, &query.service.service)
        {
            continue;
        }
        // The token travels in the header, which is withheld from a datacenter that may not see it.
        let remote_query = PreparedQueryDefinition { token: "".into(), ..query.clone() };
        let Ok(body) = serde_json::to_vec(&PreparedQueryJson::from(&remote_query)) else { break };
        let addresses =
            if datacenter == call.origin.datacenter { AddressTranslation::Off } else { read.query.addresses() };
        let path_and_query = format!("{REMOTE_EXECUTE_PATH}{}", forwarded_parameters(addresses, limit));
        // A GET changes nothing, so it may be retried on another server when no response comes.
        let forwarded = ForwardedCall { path_and_query, body: body.into(), ..call.clone() };
        let asked = read.server.forward_to_datacenter(&datacenter, forwarded).await;
        let answer = asked.map_err(|error| error.to_string()).and_then(|answered| {
            if !answered.status().is_success() {
                return Err(format!("datacenter responded with {}", answered.status()));
            }
            serde_json::from_slice::<QueryExecuteResponse>(answered.body()).map_err(|error| error.to_string())
        });
        match answer {
            Ok(answer) if !answer.is_empty() => {
                return QueryExecuteResponse {
                    failovers,
                    datacenter: datacenter.to_string(),
                    meta: empty.meta,
                    ..answer
                };
            }
            Ok(_) => {}
            Err(error) => {
                warn!(%datacenter, service = query.service.service, error, "prepared query failover failed");
            }
        }
    }
    QueryExecuteResponse { failovers, ..empty }
}

/// Executes a query of another datacenter, whose server sent it in the body. It never fails over from here.
pub(super) async fn execute_remote_query(read: DatacenterRead, call: ForwardedCall) -> Result<JsonBody, Error> {
    let query = decode_prepared_query(&call.body)?;
    let origin = QueryOrigin { node: None, client: client_address(&call) };
    let (state, caller) = read.read_authorized().await?;
    let answer = execute_locally(&read, &origin, state, &query, &caller).await?;
    Ok(json::to_vec(&answer, read.query.layout)?.into())
}

/// Finds the named query and applies the request's parameters to it.
fn find_query_for(state: &State, name: &str, parameters: &Query) -> Result<PreparedQueryDefinition, Error> {
    let mut query = find_query(state, name)?.value;
    // `?connect` narrows a query that was not written for the mesh.
    query.service.connect |= parameters.has_flag("connect");
    Ok(query)
}

fn query_topics(query: &PreparedQueryDefinition) -> WatchedTopics {
    let mut topics = WatchedTopics::new(Topic::Queries);
    topics.add_topic(Topic::Service(FoldedName::new(&query.service.service)));
    if !query.service.near.is_empty() {
        topics.add_topic(Topic::Coordinates);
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

fn to_raw_json(json: Vec<u8>) -> Result<Box<RawValue>, ApiError> {
    let text = String::from_utf8(json).map_err(serialization_error)?;
    RawValue::from_string(text).map_err(serialization_error)
}

fn serialization_error(error: impl ToString) -> ApiError {
    ApiError::server_error("failed to serialize the response as JSON").with_detail(error)
}

/// Builds the query string for the remote datacenter: the limit, and WAN addresses if the client needs them.
fn forwarded_parameters(addresses: AddressTranslation, limit: usize) -> String {
    let limited = (limit != usize::MAX).then(|| format!("limit={limit}"));
    let for_others = (addresses == AddressTranslation::Wan).then(|| format!("{ADDRESSES_PARAMETER}={WAN_ADDRESSES}"));
    let parameters: Vec<String> = limited.into_iter().chain(for_others).collect();
    if parameters.is_empty() { String::new() } else { format!("?{}", parameters.join("&")) }
}
