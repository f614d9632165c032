//! Executes a prepared query that involves other datacenters, from the cache of their services.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::response::Response;
use tribune_api::json;
use tribune_api::prepared_query::QueryExecuteResponse;
use tribune_api::traffic::TRAFFIC_PARAMETER;
use tribune_core::lookup::LookupPlan;
use tribune_core::prepared_query::PreparedQueryDefinition;
use tribune_core::{Authority, DatacenterName, FoldedName, FoundRecords, State, Topic};

use super::execute::{QueryRendering, executing_authority, find_query_for, query_topics, serialization_error};
use crate::error::Error;
use crate::forwarded_call::ForwardedCall;
use crate::read::blocking::mark_provisional;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::read::federated::{AddressPolicy, FederatedResponse, stable_hash, unknown_group_error};
use crate::read::federated_wait::{FederatedEvaluation, LocalDependency, wait_for_content};
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;

/// The outcome of a failover, before its instances are shuffled and limited.
struct FailoverOutcome {
    query: PreparedQueryDefinition,
    rendering: QueryRendering,
    /// The number of other datacenters that were tried.
    failovers: usize,
    federated: FederatedResponse,
    acls: ListFilter,
}

/// Plans the execution of a query, starting from the local records.
pub(super) fn plan_query(
    read: &DatacenterRead,
    query: &PreparedQueryDefinition,
    local: FoundRecords,
) -> Result<LookupPlan, Error> {
    let local = FoundRecords { query: Some(Arc::new(query.clone())), ..local };
    Ok(LookupPlan::for_query(local, read.server.remote_catalogs().as_deref()).map_err(unknown_group_error)?)
}

/// Responds with the instances of the first datacenter that has any. With an index it blocks until the result changes.
pub(super) async fn execute_with_failover(
    read: &DatacenterRead,
    call: &ForwardedCall,
    name: &str,
    state: Arc<State>,
) -> Result<Response, Error> {
    let evaluate = |state, caller| fail_over(read, call, name, state, caller);
    let (FailoverOutcome { query, rendering, failovers, federated, acls }, index) =
        wait_for_content(read, state, evaluate).await?;
    let body = rendering.into_body(read, &query, &acls.caller).await?;
    let body = QueryExecuteResponse { failovers: failovers as u64, ..body };
    let mut response = acls.respond(JsonBody::from(json::to_vec(&body, read.query.layout)?));
    read.dc.insert_read_headers(response.headers_mut(), index, &read.options);
    mark_provisional(response.headers_mut(), federated.shared.entry.key().is_provisional);
    federated.insert_marks(read, response.headers_mut());
    Ok(response)
}

async fn fail_over(
    read: &DatacenterRead,
    call: &ForwardedCall,
    name: &str,
    state: Arc<State>,
    caller: Authority,
) -> Result<FederatedEvaluation<FailoverOutcome>, Error> {
    let query = find_query_for(&state, name, &read.query)?;
    let authority = executing_authority(read, &query, &caller).await?;
    let mut topics = query_topics(&query);
    if read.query.get_non_empty("near").is_some() {
        topics.add_topic(Topic::Coordinates);
    }
    let (own, local) = LocalDependency::on_records(read, topics, state, authority);
    let plan = plan_query(read, &query, own)?;
    let acls = ListFilter::new(&caller);
    let matches = |part: &FoundRecords| {
        // Hidden instances also matter in a datacenter that is passed over because of them.
        acls.note_hidden_instances(part, plan.service.as_str());
        plan.matches(part)
    };
    let records = plan.run(read.remote_instances().as_deref(), &matches).await;
    plan.require_read(read.server.remote_catalogs().as_deref())?;

    let watch = plan.remote_watch(&records, &|part| plan.matches(part));
    let order = &plan.order;
    let found = records.parts.first();
    let position = found.and_then(|found| order.iter().position(|name| *name == found.datacenter));
    let tried = &order[..position.map_or(order.len(), |position| position + 1)];
    // As in Consul, an unknown datacenter does not count.
    let others = read.other_datacenters();
    let peer = query.service.peer.to_lowercase();
    let failovers = tried.iter().filter(|name| others.contains(name) && name.as_str() != peer).count();
    let shown = match (found, DatacenterName::new(peer)) {
        (Some(found), _) => found.clone(),
        // An empty result is reported for the datacenter in which the query starts.
        (None, Ok(datacenter)) => FoundRecords { datacenter, ..plan.without_instances() },
        (None, Err(_)) => plan.without_instances(),
    };
    let policy = AddressPolicy::of(read);
    let addresses = policy.translation_for(&shown.datacenter);
    let node = call.origin.node_in(&shown.datacenter).map(|node| node.folded());
    let rendering = QueryRendering::new(read, call, node, &query, shown, addresses);

    // The hash must not depend on the shuffle, so it covers a rendering with a fixed seed, which all requests share.
    let criteria = serde_json::to_string(&query.service).map_err(serialization_error)?;
    let mut cached = CacheableQuery::new("/v1/query/failover", &criteria, Topic::Service(plan.service.clone()));
    cached.add_parameter("near", rendering.near_node().map_or("", FoldedName::as_str));
    if rendering.has_shares {
        cached.add_parameter(TRAFFIC_PARAMETER, "");
    }
    policy.complete_query(&mut cached);
    let unshuffled = rendering.clone();
    let render = move |_: &[FoundRecords], _: &AtomicBool| unshuffled.render(0, usize::MAX);
    let federated = FederatedResponse::render(read, &cached, records, render).await?;
    let hash = stable_hash((
        federated.content_hash(),
        failovers,
        &query.service.service,
        &query.service.peer,
        query.dns_ttl.as_str(),
    ));
    let entry = Arc::clone(&federated.shared.entry);
    Ok(FederatedEvaluation {
        output: FailoverOutcome { query, rendering, failovers, federated, acls },
        hash,
        entry,
        local,
        watch,
    })
}
