//! Requests to other datacenters that still run Consul, through their HTTP API and with the caller's token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use http::{StatusCode, Uri};
use moka::future::Cache;
use tokio::time::timeout;
use tribune_api::query_parameters::{PercentEncoded, QueryParameters, is_likely_blocking};
use tribune_api::read_scope::DATACENTER_PARAMETERS;
use tribune_core::acl::TokenSecret;
use tribune_core::{Authority, CallError, DatacenterName, ForeignCatalogs, FoundRecords, State, Topic};
use tribune_net::collect_body;
use tribune_snapshot::consul::{state_from_instances, state_from_node};

use crate::consul_api::{ConsulApi, ConsulFailure, request_token, set_token};
use crate::gate::is_read;

/// Limits on a request body, which is buffered so that another address can be tried. Snapshots are not forwarded.
const BODY_BYTES_MAX: usize = 8 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for the response to a request that does not block. Consul holds one for 7 s during an election.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for the response to a blocking query: Consul's longest wait with its jitter, and a margin.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(660);

/// Timeout of a DNS lookup at one address. A resolver gives up after 5 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the result of a DNS lookup is reused, so that a flood of queries does not become one of requests.
const LOOKUP_TTL: Duration = Duration::from_secs(1);

/// Maximum number of catalog records in those results.
const CACHED_RECORDS_MAX: u64 = 100_000;

/// The datacenters that still run Consul.
pub struct ConsulDatacenters {
    datacenters: BTreeMap<DatacenterName, ConsulAgents>,
    lookups: Cache<(DatacenterName, Topic, TokenSecret), Arc<State>>,
}

/// The agents through which one datacenter is reached.
struct ConsulAgents {
    agents: Vec<ConsulApi>,
    /// The agent to try first: the one after the last that failed.
    preferred: AtomicUsize,
}

impl ConsulAgents {
    /// Calls `send` for one agent after the other, until there is a response or it may have had an effect.
    async fn try_each<'a, T, F>(
        &'a self,
        may_repeat: bool,
        limit: Duration,
        send: impl Fn(&'a ConsulApi) -> F,
    ) -> Result<T, String>
    where
        F: Future<Output = Result<T, ConsulFailure>>,
    {
        let first = self.preferred.load(Ordering::Relaxed);
        let mut last = String::new();
        for at in (first..self.agents.len()).chain(0..first) {
            let is_unsent;
            (is_unsent, last) = match timeout(limit, send(&self.agents[at])).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(failure)) if failure.status.is_some_and(|status| status.is_client_error()) => {
                    return Err(failure.text);
                }
                Ok(Err(failure)) => (failure.is_unsent, failure.text),
                Err(_) => (false, format!("no response from Consul within {} s", limit.as_secs())),
            };
            self.preferred.store((at + 1) % self.agents.len(), Ordering::Relaxed);
            if !is_unsent && !may_repeat {
                return Err(format!("{last}; the request may still take effect"));
            }
        }
        Err(last)
    }
}

impl ConsulDatacenters {
    /// Creates the set from the agents of each datacenter.
    pub fn new(datacenters: impl IntoIterator<Item = (DatacenterName, Vec<ConsulApi>)>) -> Self {
        let entry = |(name, agents)| (name, ConsulAgents { agents, preferred: AtomicUsize::new(0) });
        let weigh = |_: &_, state: &Arc<State>| u32::try_from(state.record_count() + 1).unwrap_or(u32::MAX);
        let lookups = Cache::builder().max_capacity(CACHED_RECORDS_MAX).weigher(weigh).time_to_live(LOOKUP_TTL).build();
        Self { datacenters: datacenters.into_iter().map(entry).collect(), lookups }
    }

    /// Forwards a request that names `datacenter` in `?dc=`.
    pub fn forward<'a>(&'a self, datacenter: &'a DatacenterName, request: Request) -> BoxFuture<'a, Response> {
        Box::pin(async move {
            metrics::counter!("tribune.takeover.forwarded").increment(1);
            let token = request_token(&request);
            let may_repeat = is_read(request.method());
            let limit =
                if request.uri().query().is_some_and(is_likely_blocking) { BLOCKING_TIMEOUT } else { RESPONSE_TIMEOUT };
            let (mut head, body) = request.into_parts();
            set_token(&mut head.headers, &token);
            if let Some(uri) = with_dc_for_peer(&head.uri, datacenter) {
                head.uri = uri;
            }

            let body = match collect_body(body, BODY_BYTES_MAX, BODY_TIMEOUT).await {
                Ok(body) => body,
                Err(error) => return (error.status(), error.to_string()).into_response(),
            };
            let forwarded = async {
                let request = || Request::from_parts(head.clone(), Body::from(body.clone()));
                self.agents_of(datacenter)?.try_each(may_repeat, limit, |agent| agent.forward(request())).await
            };
            forwarded.await.unwrap_or_else(|reason| {
                (StatusCode::INTERNAL_SERVER_ERROR, format!("No path to datacenter {datacenter}: {reason}"))
                    .into_response()
            })
        })
    }

    fn agents_of(&self, datacenter: &DatacenterName) -> Result<&ConsulAgents, String> {
        self.datacenters.get(datacenter).ok_or_else(|| "it is not listed in takeover.datacenter".to_owned())
    }

    async fn look_up(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        token: &TokenSecret,
    ) -> Result<Arc<State>, String> {
        let (path, name, convert): (_, _, fn(&[u8]) -> _) = match topic {
            Topic::Service(name) => ("health/service", name, state_from_instances),
            Topic::Node(name) => ("catalog/node", name, state_from_node),
            _ => return Err("only services and nodes can be looked up".to_owned()),
        };
        metrics::counter!("tribune.takeover.forwarded").increment(1);
        let target = format!("/v1/{path}/{}?stale&dc={datacenter}", PercentEncoded(name.as_str()));
        let response =
            self.agents_of(datacenter)?.try_each(true, LOOKUP_TIMEOUT, |agent| agent.get(&target, token)).await?;
        convert(response.body()).map(Arc::new)
    }
}

impl ForeignCatalogs for ConsulDatacenters {
    fn contains(&self, datacenter: &DatacenterName) -> bool {
        self.datacenters.contains_key(datacenter)
    }

    fn read<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        topic: &'a Topic,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>> {
        Box::pin(async move {
            let token = caller.secret().cloned().unwrap_or(TokenSecret::ANONYMOUS);
            let key = (datacenter.clone(), topic.clone(), token.clone());
            let state = self.lookups.try_get_with(key, Box::pin(self.look_up(datacenter, topic, &token))).await;
            let state = state.map_err(|reason| CallError::NotSent(reason.to_string()))?;
            // Consul has filtered the records by the token.
            Ok(FoundRecords::new(datacenter.clone(), state, Authority::unrestricted()))
        })
    }
}

/// Replaces `?peer` with `?dc`, because Consul would look for a cluster peering. Returns `None` without a `?peer`.
fn with_dc_for_peer(uri: &Uri, datacenter: &DatacenterName) -> Option<Uri> {
    let mut query = QueryParameters::parse(uri.query()?).ok().filter(|query| query.has_flag("peer"))?;
    DATACENTER_PARAMETERS.into_iter().for_each(|name| query.remove(name));
    query.push("dc", datacenter.as_str());
    format!("{}?{query}", uri.path()).parse().ok()
}
