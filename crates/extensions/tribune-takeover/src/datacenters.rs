//! Requests to other datacenters that still run Consul, through their HTTP API and with the caller's token.
//!
//! A datacenter is reached in this way until its link can replace that, and again after its `undo`. Unless it is
//! *listed* in `takeover.datacenter`, the API is that of the Consul agent on this host.

mod acls;
mod own_consul;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use http::{StatusCode, Uri};
use moka::future::Cache;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tribune_api::headers::RESULTS_FILTERED;
use tribune_api::query_parameters::{PercentEncoded, QueryParameters, is_likely_blocking};
use tribune_api::read_scope::DATACENTER_PARAMETERS;
use tribune_core::acl::TokenSecret;
use tribune_core::{Authority, CallError, DatacenterName, ForeignCatalogs, FoundRecords, State, Topic};
use tribune_net::collect_body;
use tribune_snapshot::consul::{state_from_instances, state_from_node};

use crate::consul_api::{ConsulApi, ConsulFailure, request_token, set_token};
use crate::gate::is_read;
use crate::marker::TakeoverMarker;

pub use acls::{ConsulAclReader, ConsulAclUpdate};
pub use own_consul::OwnConsul;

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

/// Time for which a link must have been ready before it is used. The other servers of both datacenters link and apply
/// the admission a moment later, and would deny requests until then.
const LINK_SETTLE_TIME: Duration = Duration::from_secs(3);

/// Interval at which the links are observed for that purpose.
const LINK_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum time between the first request that fails because of an `undo`, and the refused link that reveals it.
const UNDO_NOTICE_MAX: Duration = Duration::from_secs(3);

/// How far the link to a datacenter can replace its HTTP API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkReadiness {
    /// This server has no state yet.
    Unknown,
    /// The two have never linked, or Consul is in charge of one.
    Absent,
    /// Tribune is in charge of both, but they do not share their ACLs yet.
    AwaitsAcls,
    /// Requests take the link once it has settled, even while it is down.
    Ready,
    /// The datacenter must get no tokens, so requests take the link at once.
    Restricted,
}

type LinkObserver = Box<dyn Fn(&DatacenterName) -> LinkReadiness + Send + Sync>;

/// The datacenters that still run Consul.
pub struct ConsulDatacenters {
    listed: BTreeMap<DatacenterName, ConsulAgents>,
    own_consul: Option<OwnConsul>,
    /// When the link to each datacenter was last seen not to be ready.
    unlinked_at: Mutex<BTreeMap<DatacenterName, Instant>>,
    lookups: Cache<(DatacenterName, Topic, TokenSecret), Arc<State>>,
    links: LinkObserver,
}

/// The agents through which one datacenter is reached.
struct ConsulAgents {
    agents: Vec<ConsulApi>,
    /// The agent to try first: the one after the last that failed.
    preferred: AtomicUsize,
}

impl ConsulAgents {
    fn new(agents: Vec<ConsulApi>) -> Self {
        Self { agents, preferred: AtomicUsize::new(0) }
    }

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
    /// Creates the set from the agents of each listed datacenter.
    pub fn new(listed: impl IntoIterator<Item = (DatacenterName, Vec<ConsulApi>)>) -> Self {
        let weigh = |_: &_, state: &Arc<State>| u32::try_from(state.record_count() + 1).unwrap_or(u32::MAX);
        let lookups = Cache::builder().max_capacity(CACHED_RECORDS_MAX).weigher(weigh).time_to_live(LOOKUP_TTL).build();
        Self {
            listed: listed.into_iter().map(|(name, agents)| (name, ConsulAgents::new(agents))).collect(),
            own_consul: None,
            unlinked_at: Mutex::default(),
            lookups,
            links: Box::new(|_| LinkReadiness::Absent),
        }
    }

    /// Leaves a datacenter to the federation while `links` reports that it is ready. [`Self::observe_links`] must run.
    #[must_use]
    pub fn with_links(self, links: impl Fn(&DatacenterName) -> LinkReadiness + Send + Sync + 'static) -> Self {
        Self { links: Box::new(links), ..self }
    }

    /// Also reaches the datacenters that the Consul agent on this host knows. [`Self::observe_links`] must run.
    #[must_use]
    pub fn with_own_consul(self, own_consul: OwnConsul) -> Self {
        Self { own_consul: Some(own_consul), ..self }
    }

    /// Learns of datacenters, and notes when each link becomes ready, even if no request asks. Calls `await_link` for
    /// those that still need one. Never returns.
    pub async fn observe_links(&self, await_link: impl Fn(&DatacenterName)) {
        let learning = async {
            if let Some(own) = &self.own_consul {
                own.keep_learning().await;
            }
        };
        let observing = async {
            loop {
                for name in self.known() {
                    let uses_api = self.contains(&name);
                    let gauge = metrics::gauge!("tribune.takeover.forwarding", "datacenter" => name.to_string());
                    gauge.set(f64::from(u8::from(uses_api)));
                    if uses_api {
                        await_link(&name);
                    }
                }
                sleep(LINK_POLL_INTERVAL).await;
            }
        };
        tokio::join!(Box::pin(learning), observing);
    }

    /// Asks Consul for its datacenters now. A failure leaves those that are known.
    pub(crate) async fn learn(&self) {
        if let Some(own) = &self.own_consul {
            let _ = own.learn().await;
        }
    }

    /// Returns whether a datacenter runs Consul or may go back to it, however it is reached now.
    pub fn may_run_consul(&self, datacenter: &DatacenterName) -> bool {
        self.agents_of(datacenter).is_ok()
    }

    /// Returns whether a datacenter is not listed, and may be in Consul's federation.
    pub(crate) fn may_be_migrating(&self, datacenter: &DatacenterName) -> bool {
        !self.listed.contains_key(datacenter) && self.own_consul.as_ref().is_some_and(|own| own.may_know(datacenter))
    }

    /// Returns the datacenters in `takeover.datacenter`.
    pub(crate) fn listed(&self) -> Vec<DatacenterName> {
        self.listed.keys().cloned().collect()
    }

    /// Returns the datacenters whose requests go to the Consul agent on this host now.
    pub(crate) fn reached_through_own_consul(&self) -> Vec<DatacenterName> {
        let learned = self.own_consul.iter().flat_map(OwnConsul::names);
        learned.filter(|name| !self.listed.contains_key(name) && self.contains(name)).collect()
    }

    /// Returns the datacenters that are listed, or reached through the Consul agent on this host.
    pub fn names(&self) -> Vec<DatacenterName> {
        [self.listed(), self.reached_through_own_consul()].concat()
    }

    fn known(&self) -> BTreeSet<DatacenterName> {
        self.own_consul.iter().flat_map(OwnConsul::names).chain(self.listed()).collect()
    }

    /// Returns whether a datacenter has gone back to Consul, after a request over its link has failed with `status`.
    pub async fn has_returned(&self, datacenter: &DatacenterName, status: StatusCode) -> bool {
        let until = Instant::now() + UNDO_NOTICE_MAX;
        while !self.contains(datacenter) {
            // Its proxy responds with 503. A partition causes 500, which must not be delayed.
            if status != StatusCode::SERVICE_UNAVAILABLE || Instant::now() >= until {
                return false;
            }
            sleep(LINK_POLL_INTERVAL).await;
        }
        true
    }

    /// Describes how each datacenter is reached now, by name.
    pub fn routes(&self) -> BTreeMap<String, String> {
        let route = |name: &DatacenterName| match (self.contains(name), self.listed.contains_key(name)) {
            (true, true) => "its HTTP API",
            (true, false) => "the idle Consul",
            (false, _) => "a link",
        };
        self.known().iter().map(|name| (name.to_string(), route(name).to_owned())).collect()
    }

    /// Forwards a request to `datacenter`. Call it through [`Self::send_unless_linked`].
    pub fn forward<'a>(&'a self, datacenter: &'a DatacenterName, request: Request) -> BoxFuture<'a, Response> {
        Box::pin(async move {
            metrics::counter!("tribune.takeover.forwarded").increment(1);
            let token = request_token(&request);
            let may_repeat = is_read(request.method());
            let limit =
                if request.uri().query().is_some_and(is_likely_blocking) { BLOCKING_TIMEOUT } else { RESPONSE_TIMEOUT };
            let (mut head, body) = request.into_parts();
            set_token(&mut head.headers, &token);
            head.uri = with_dc(&head.uri, datacenter);
            let is_listed = self.listed.contains_key(datacenter);

            let body = match collect_body(body, BODY_BYTES_MAX, BODY_TIMEOUT).await {
                Ok(body) => body,
                Err(error) => return (error.status(), error.to_string()).into_response(),
            };
            let forwarded = async {
                let request = || Request::from_parts(head.clone(), Body::from(body.clone()));
                let agents = self.agents_of(datacenter)?;
                if is_listed {
                    agents.try_each(may_repeat, limit, |agent| forward_to(agent, request())).await
                } else {
                    agents.try_each(may_repeat, limit, |agent| agent.forward(request())).await
                }
            };
            forwarded.await.unwrap_or_else(|reason| {
                (StatusCode::INTERNAL_SERVER_ERROR, format!("No path to datacenter {datacenter}: {reason}"))
                    .into_response()
            })
        })
    }

    fn agents_of(&self, datacenter: &DatacenterName) -> Result<&ConsulAgents, &'static str> {
        let own = || self.own_consul.as_ref().filter(|own| own.knows(datacenter) != Some(false));
        let agents = self.listed.get(datacenter).or_else(|| Some(&own()?.agents));
        agents.ok_or("Consul does not know it, and it is not listed in takeover.datacenter")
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
        let state: State = convert(response.body())?;
        // Consul does not know the token of a host, or any other that is local here, so such a lookup is anonymous.
        if state.record_count() == 0
            && *token == TokenSecret::ANONYMOUS
            && response.headers().get(RESULTS_FILTERED).is_some_and(|value| value == "true")
        {
            return Err(format!("Consul in {datacenter} hides it from the anonymous token; use a global token"));
        }
        Ok(Arc::new(state))
    }
}

impl ForeignCatalogs for ConsulDatacenters {
    fn contains(&self, datacenter: &DatacenterName) -> bool {
        let is_known = match &self.own_consul {
            Some(own) if !self.listed.contains_key(datacenter) => own.knows(datacenter),
            _ => Some(self.listed.contains_key(datacenter)),
        };
        if is_known == Some(false) {
            return false;
        }
        match (self.links)(datacenter) {
            // A restart must not delay the use of a link, or of the mirror in a partition.
            LinkReadiness::Unknown => true,
            // Until Consul has listed its datacenters, none may be reported as absent.
            LinkReadiness::Absent | LinkReadiness::AwaitsAcls if is_known.is_none() => true,
            LinkReadiness::Absent | LinkReadiness::AwaitsAcls => {
                self.unlinked_at.lock().insert(datacenter.clone(), Instant::now());
                true
            }
            LinkReadiness::Ready => {
                self.unlinked_at.lock().get(datacenter).is_some_and(|at| at.elapsed() < LINK_SETTLE_TIME)
            }
            LinkReadiness::Restricted => false,
        }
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

/// Passes a request to an agent, unless it is a write that an idle Consul would acknowledge and lose. Tribune's proxy
/// never shows the marker of a switch.
async fn forward_to(agent: &ConsulApi, request: Request) -> Result<Response, ConsulFailure> {
    let is_write = !is_read(request.method());
    if is_write && Box::pin(agent.read_stale_marker()).await == Ok(TakeoverMarker::Switched) {
        return Err(idle_consul_failure());
    }
    agent.forward(request).await
}

fn idle_consul_failure() -> ConsulFailure {
    let text = "Tribune is in charge there, and takeover.datacenter names its idle Consul; list the port that its \
                clients use, or join the datacenters";
    ConsulFailure { status: None, is_unsent: true, text: text.to_owned() }
}

/// Names `datacenter` in `?dc` alone, because Consul would look for a cluster peering of the name in `?peer`.
fn with_dc(uri: &Uri, datacenter: &DatacenterName) -> Uri {
    let Ok(mut query) = QueryParameters::parse(uri.query().unwrap_or_default()) else { return uri.clone() };
    if query.get("peer").is_none() && query.get("dc") == Some(datacenter.as_str()) {
        return uri.clone();
    }
    DATACENTER_PARAMETERS.into_iter().for_each(|name| query.remove(name));
    query.push("dc", datacenter.as_str());
    format!("{}?{query}", uri.path()).parse().unwrap_or_else(|_| uri.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_leave_a_link_at_once_and_return_after_it_has_settled() {
        let name = DatacenterName::new("dc2").unwrap();
        let readiness = Arc::new(Mutex::new(LinkReadiness::Unknown));
        let observed = readiness.clone();
        let datacenters = ConsulDatacenters::new([(name.clone(), Vec::new())]).with_links(move |_| *observed.lock());
        let uses_api = |next: LinkReadiness| {
            *readiness.lock() = next;
            datacenters.contains(&name)
        };
        assert!(uses_api(LinkReadiness::Unknown));
        assert!(!uses_api(LinkReadiness::Ready));

        for unready in [LinkReadiness::Absent, LinkReadiness::AwaitsAcls] {
            assert!(uses_api(unready));
            assert!(uses_api(LinkReadiness::Ready));
            tokio::time::advance(LINK_SETTLE_TIME).await;
            assert!(!uses_api(LinkReadiness::Ready));
        }

        assert!(uses_api(LinkReadiness::Absent));
        assert!(!uses_api(LinkReadiness::Restricted));
    }
}
