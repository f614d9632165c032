//! Queries an agent for `tribune status`. Each request has a time limit, and none sends the token to another
//! datacenter.

use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::time::timeout;
use tribune_api::agent::AgentFacts;
use tribune_api::diagnosis::{
    AclCopy, ClusterStatus, IdleTribuneStatus, QueryFailure, StatusQuery, StatusResponses, StatusSource,
};
use tribune_api::takeover::TakeoverRoute;
use tribune_client::{ApiQuery, Client, Error, agent, operator, status, takeover};

use crate::cli::backup::open_source;
use crate::cli::connection::withheld_from;
use crate::cli::output::{error_text, request_failed};

/// Timeout for one request. Anything slower is effectively down for its clients.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a list of the catalog, from servers that have just responded. A million failing checks take a while.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(60);

/// An agent, and the datacenter to ask it about if that is not its own.
struct AgentSource<'a> {
    client: &'a Client,
    remote: Option<&'a str>,
    /// Whether the datacenter has named its leader. A slow list is then a long one, and no sign of an outage.
    has_leader: bool,
}

/// Queries the agent about `datacenter`, or about its own. Fails only if the agent or that datacenter does not respond.
/// Later failures are recorded in the status.
pub(super) async fn query_status(client: &Client, datacenter: Option<&str>) -> anyhow::Result<ClusterStatus> {
    client.resolve_agents().await;
    let takeover = query_takeover(client).await?;
    let route_only = ClusterStatus { takeover, ..ClusterStatus::default() };
    if route_only.is_proxied() {
        return query_proxy(client, datacenter, route_only).await;
    }

    let mut own = match client.query(&agent::info()).await {
        Ok(own) => own.value,
        Err(error) => return Err(explain_failure(client, &error).await),
    };
    if let Some(reason) = AgentFacts::from_stats(&own.stats).and_then(|facts| facts.lost_enrollment) {
        anyhow::bail!("Error: {reason}.");
    }
    // The agent's own knowledge is a few seconds old, and would miss a backup that the user has just saved.
    own.backup = open_source(&own).and_then(|source| source.status()).ok().or(own.backup);

    let remote = datacenter.filter(|name| !name.eq_ignore_ascii_case(&own.config.datacenter));
    let leader = fetch(client, status::leader(), remote).await;
    if let (Some(name), Err(reason)) = (remote, &leader) {
        anyhow::bail!("Error querying datacenter {name}: {reason}\nTo see its state: tribune federation");
    }
    let known = StatusResponses {
        datacenter: remote.unwrap_or(&own.config.datacenter).to_owned(),
        node: own.config.node_name.clone(),
        is_remote: remote.is_some(),
        has_leader: leader.is_ok_and(|address| !address.is_empty()),
        agent: remote.is_none().then_some(own),
        ..StatusResponses::default()
    };
    let source = AgentSource { client, remote, has_leader: known.has_leader };
    let responses = Box::pin(known.collect(&source)).await;
    let takeover = if remote.is_none() { takeover } else { None };
    Ok(ClusterStatus { takeover, ..responses.into() })
}

/// Completes the status of an agent that passes requests to Consul. One that holds them is not asked.
async fn query_proxy(
    client: &Client,
    datacenter: Option<&str>,
    mut known: ClusterStatus,
) -> anyhow::Result<ClusterStatus> {
    if known.takeover.is_some_and(|route| route.paused) {
        return Ok(known);
    }
    known.has_leader = fetch(client, status::leader(), datacenter).await.is_ok_and(|address| !address.is_empty());
    if datacenter.is_none() {
        known.idle_tribune = Box::pin(query_idle_tribune(client)).await?;
    }
    Ok(known)
}

/// Describes Tribune's own cluster while Consul is in charge. Returns `None` unless the caller is root on an enrolled
/// host, because Consul answers all others.
async fn query_idle_tribune(client: &Client) -> anyhow::Result<Option<IdleTribuneStatus>> {
    let own = fetch(client, agent::info(), None).await;
    let Some(facts) = own.ok().and_then(|own| AgentFacts::from_stats(&own.stats)) else { return Ok(None) };
    if let Some(reason) = facts.lost_enrollment {
        anyhow::bail!("Error: {reason}.");
    }
    let members = fetch(client, agent::members(), None).await.context("Error querying the members")?;
    let autopilot = fetch(client, operator::autopilot_state(), None).await;
    Ok(Some(IdleTribuneStatus::of(&members, autopilot.map_err(|failure| failure.reason))))
}

/// Returns the agent's route if it takes part in a takeover that is not finished.
async fn query_takeover(client: &Client) -> anyhow::Result<Option<TakeoverRoute>> {
    match fetch(client, takeover::route(), None).await {
        // Tribune serves nothing here, for example because Consul is in charge.
        Err(QueryFailure { status: Some(503), reason }) => anyhow::bail!("Error: {reason}."),
        route => Ok(route.ok().filter(|route| !route.finished)),
    }
}

impl StatusSource for AgentSource<'_> {
    async fn fetch(&self, queries: &[StatusQuery]) -> Vec<Result<Box<RawValue>, QueryFailure>> {
        let fetch_one = |query: &StatusQuery| {
            let limit = if self.has_leader && query.reads_catalog() { CATALOG_TIMEOUT } else { RESPONSE_TIMEOUT };
            fetch_within(limit, self.client, status::facts(*query), self.remote)
        };
        join_all(queries.iter().map(fetch_one)).await
    }

    async fn may_read_acls(&self) -> bool {
        with_timeout(RESPONSE_TIMEOUT, self.client.is_allowed("acl", "", "read")).await.unwrap_or(false)
    }

    async fn pause(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }
}

/// Adds the replication error to a denial: a secondary that has never replicated rejects every token.
async fn explain_failure(client: &Client, error: &Error) -> anyhow::Error {
    let failure = request_failed("Error querying agent", error);
    if matches!(error, Error::Refused { status: 403, .. })
        && let Ok(replication) = fetch(client, operator::acl_replication(), None).await
        && let Some(AclCopy { source, error: Some(reason), .. }) = AclCopy::of(replication)
    {
        return anyhow::anyhow!("{failure:#}\nACL replication from {source} is failing: {reason}");
    }
    failure
}

async fn fetch<T: DeserializeOwned>(
    client: &Client,
    query: ApiQuery<T>,
    datacenter: Option<&str>,
) -> Result<T, QueryFailure> {
    fetch_within(RESPONSE_TIMEOUT, client, query, datacenter).await
}

async fn fetch_within<T: DeserializeOwned>(
    limit: Duration,
    client: &Client,
    query: ApiQuery<T>,
    datacenter: Option<&str>,
) -> Result<T, QueryFailure> {
    let query = withheld_from(query, datacenter);
    with_timeout(limit, Box::pin(client.query(&query))).await.map(|response| response.value)
}

async fn with_timeout<T>(limit: Duration, request: impl Future<Output = Result<T, Error>>) -> Result<T, QueryFailure> {
    let Ok(response) = timeout(limit, request).await else {
        let reason = format!("no response within {} s", limit.as_secs());
        return Err(QueryFailure { status: None, reason });
    };
    response.map_err(|error| match error.error_response() {
        Some((status, reason)) => QueryFailure { status: Some(status), reason: reason.to_owned() },
        None => QueryFailure { status: None, reason: error_text(&error) },
    })
}
