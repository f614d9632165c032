//! Handler for `/v1/tribune/callers`: the hosts of all datacenters that have looked up a service.
//!
//! Each datacenter records the lookups that enter at its own agents, and decides who may read them. One that does not
//! tell is named as a gap, and so is never taken for one without callers. The exception is one that can have got the
//! service only from another datacenter, which records that read.

use std::time::{Duration, SystemTime};

use axum::Router;
use axum::response::Response;
use futures::future::join_all;
use http::StatusCode;
use tribune_api::callers::{CALLER_RETENTION, CallerGapBody, CallersBody, CountingDatacenterBody};
use tribune_api::query_parameters::PercentEncoded;
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::duration::GoDuration;
use tribune_core::federation::{DatacenterTrust, FederationStatus, LinkState};
use tribune_core::{DatacenterName, FoldedName, NAME_BYTES_MAX, Timestamp};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::forwarded_call::ForwardedCall;
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;
use crate::routing::get;
use crate::server_context::ServerContext;

/// Default and maximum time for which the other datacenters are awaited. The other servers get half of it.
const CALLERS_WAIT_MAX: Duration = Duration::from_secs(8);

/// How late a datacenter may tell the one that has a service that it has read it from its cache.
const RELAYED_READ_DELAY: Duration = Duration::from_mins(10);

/// The reason of the gap that a flood of random names causes. The services of other datacenters are such names, too.
pub const DROPPED_UNKNOWN_NAMES: &str = "has dropped lookups of names that it does not have, after too many at";

/// Maximum length of another datacenter's error that a gap quotes.
const QUOTED_CHARACTERS_MAX: usize = 300;

/// Stands for the name of a node that the token may not read. Its row stays, because it is a caller.
const HIDDEN_NODE: &str = "(hidden)";

/// What is asked of each datacenter.
struct CallersQuestion {
    service: FoldedName,
    timeout: Duration,
    call: ForwardedCall,
}

/// A datacenter, and why it is not asked, if it is not.
struct CountingDatacenter {
    name: DatacenterName,
    obstacle: Option<&'static str>,
    /// Whether it can use only exported services, and can report its reads of them.
    reports_reads: bool,
}

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/callers", get(list_callers))
}

async fn list_callers(
    context: Authorized<ServerContext>,
    query: Query,
    mut call: ForwardedCall,
) -> Result<Response, Error> {
    let service = query.get_non_empty("service").filter(|name| name.len() <= NAME_BYTES_MAX);
    let service = FoldedName::new(service.ok_or_else(|| ApiError::bad_request("Missing or overlong service name"))?);
    context.authority.require(Resource::Service, service.as_str(), Access::Read)?;
    let period = parse_period(&query, "since")?;
    if period.is_some_and(|period| period > CALLER_RETENTION) {
        return Err(ApiError::bad_request("Invalid since: callers are kept for 35 days").into());
    }
    let start = period.map(|period| Timestamp::from(SystemTime::now()).saturating_sub(period));
    let timeout = parse_period(&query, "timeout")?.unwrap_or(CALLERS_WAIT_MAX).min(CALLERS_WAIT_MAX);

    let status = context.server.federation_status(false).await;
    let mut datacenters = list_datacenters(&context, &status);
    let only = query.get_non_empty("only");
    if let Some(only) = only {
        datacenters.retain(|datacenter| datacenter.name.as_str().eq_ignore_ascii_case(only));
        if datacenters.is_empty() {
            return Err(ApiError::bad_request(format!("Unknown datacenter {only:?}")).into());
        }
    }

    let restricted: Vec<_> = datacenters.extract_if(.., |it| it.reports_reads && only.is_none()).collect();

    call.show_token(&context.authority);
    let question = CallersQuestion { service, timeout, call };
    let mut parts = join_all(datacenters.iter().map(|datacenter| ask(&context, datacenter, &question))).await;
    if only.is_none() && status.join_failure.is_some() {
        let gap = CallerGapBody::ongoing("has not joined the datacenters in retry_join_wan", Vec::new());
        parts[0].datacenters.iter_mut().for_each(|own| own.gaps.push(gap.clone()));
    }
    let mut body = CallersBody::combine(question.service.as_str(), parts, start);
    rely_on_relayed_reads(&mut body, &restricted);

    // The token may have changed during the wait.
    let caller = context.dc.authorizer.renew(&context.authority).await?;
    caller.require(Resource::Node, "", Access::Read)?;
    caller.require(Resource::Service, question.service.as_str(), Access::Read)?;
    let acls = ListFilter::new(&caller);
    hide_nodes(&mut body, &acls);
    Ok(acls.respond(JsonBody::from(json::to_vec(&body, query.layout)?)))
}

/// Covers the datacenters that cannot tell their callers by their reads, which the one with the service has recorded.
/// This follows [`CallersBody::combine`], which drops those reads for a datacenter without gaps.
fn rely_on_relayed_reads(body: &mut CallersBody, restricted: &[CountingDatacenter]) {
    let mut is_relied_on = !restricted.is_empty();
    if body.datacenters.iter().any(|datacenter| datacenter.has_service) {
        for datacenter in &mut body.datacenters {
            is_relied_on |= datacenter.gaps.iter().any(|gap| gap.reason == DROPPED_UNKNOWN_NAMES);
            datacenter.gaps.retain(|gap| gap.reason != DROPPED_UNKNOWN_NAMES);
        }
    }
    for datacenter in restricted {
        body.datacenters.push(CountingDatacenterBody { name: datacenter.name.to_string(), ..Default::default() });
    }
    if is_relied_on {
        body.complete = body.datacenters.iter().all(|datacenter| datacenter.gaps.is_empty());
        body.delay_seconds = RELAYED_READ_DELAY.as_secs();
    }
}

fn parse_period(query: &Query, name: &str) -> Result<Option<Duration>, ApiError> {
    let Some(text) = query.get_non_empty(name) else { return Ok(None) };
    let period = text.parse::<GoDuration>().ok().and_then(GoDuration::to_positive_duration);
    let invalid = || ApiError::bad_request(format!("Invalid {name}: expected a positive duration, such as 24h"));
    period.map(Some).ok_or_else(invalid)
}

/// Returns this datacenter, and then all others.
fn list_datacenters(context: &ServerContext, status: &FederationStatus) -> Vec<CountingDatacenter> {
    let mut all =
        vec![CountingDatacenter { name: context.dc.config.name.clone(), obstacle: None, reports_reads: false }];
    // A removed datacenter has no servers.
    for other in status.datacenters.iter().filter(|it| it.state != LinkState::Local && !it.entry.servers.is_empty()) {
        let is_restricted = other.trust == DatacenterTrust::Restricted;
        let is_reachable = !matches!(other.state, LinkState::Unreachable | LinkState::Rejected);
        let obstacle = if !is_reachable {
            Some("could not be asked: it is unreachable")
        } else if is_restricted {
            // The question would tell it the names of services that are not exported.
            Some("is restricted, so it was not asked")
        } else {
            None
        };
        let reports_reads = is_restricted && is_reachable;
        all.push(CountingDatacenter { name: other.entry.name.clone(), obstacle, reports_reads });
    }
    for name in &context.server.consul_datacenters() {
        if all.iter().all(|known| known.name != *name) {
            let obstacle = Some("runs Consul, which does not record callers");
            all.push(CountingDatacenter { name: name.clone(), obstacle, reports_reads: false });
        }
    }
    all
}

/// Returns the part of one datacenter.
async fn ask(context: &ServerContext, datacenter: &CountingDatacenter, question: &CallersQuestion) -> CallersBody {
    let CallersQuestion { service, timeout, call } = question;
    let name = &datacenter.name;
    if let Some(obstacle) = datacenter.obstacle {
        return CallersBody::unanswered(name.as_str(), obstacle);
    }
    if *name == context.dc.config.name {
        return context.server.list_callers(service, *timeout / 2).await;
    }

    let service = PercentEncoded(service.as_str());
    let milliseconds = timeout.as_millis().max(1);
    let path_and_query = format!("{}?service={service}&only={name}&timeout={milliseconds}ms", call.path_and_query);
    let asking = context.server.forward_to_datacenter(name, ForwardedCall { path_and_query, ..call.clone() });
    let reason = match tokio::time::timeout(*timeout, asking).await {
        Ok(Ok(response)) => match read_part(name, response.status(), response.body()) {
            Ok(part) => return part,
            Err(reason) => reason,
        },
        Ok(Err(error)) => format!("could not be asked: {error}"),
        Err(_) => format!("could not be asked: no response within {timeout:?}"),
    };
    CallersBody::unanswered(name.as_str(), reason)
}

/// Returns the part in a response of another datacenter, or why it has none.
fn read_part(name: &DatacenterName, status: StatusCode, body: &[u8]) -> Result<CallersBody, String> {
    let quote = || String::from_utf8_lossy(body.trim_ascii()).chars().take(QUOTED_CHARACTERS_MAX).collect::<String>();
    match status {
        StatusCode::OK => {}
        StatusCode::FORBIDDEN => return Err(format!("refused: {}", quote())),
        StatusCode::NOT_FOUND => return Err("runs Tribune 0.1 or Consul, which do not record callers".to_owned()),
        _ => return Err(format!("could not be asked: {status}: {}", quote())),
    }
    let part: CallersBody = serde_json::from_slice(body).unwrap_or_default();
    // It must not vouch for any other datacenter, or leave itself out.
    if !matches!(&part.datacenters[..], [only] if only.name == name.as_str()) {
        return Err("sent an invalid response".to_owned());
    }
    Ok(part)
}

fn hide_nodes(body: &mut CallersBody, acls: &ListFilter) {
    let is_hidden = |node: &str| !node.is_empty() && !acls.may_read(Resource::Node, node);
    for caller in &mut body.callers {
        if is_hidden(&caller.node) {
            HIDDEN_NODE.clone_into(&mut caller.node);
            caller.address.clear();
        }
    }
    let agents = body.callers.iter_mut().map(|caller| &mut caller.agent);
    let in_gaps = body.datacenters.iter_mut().flat_map(|it| &mut it.gaps).flat_map(|gap| &mut gap.nodes);
    for node in agents.chain(in_gaps).filter(|node| is_hidden(node)) {
        HIDDEN_NODE.clone_into(node);
    }
}
