//! The requests for the facts about a datacenter. The caller's [`StatusSource`] performs all I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tribune_core::membership::{AGENT_META_KEY, KEPT_KIND};
use tribune_core::state::LIVENESS_CHECK;

use super::{FailedQuery, QuotaStatus, StatusResponses};
use crate::catalog::NodeBody;
use crate::health::HealthCheck;
use crate::operator::AutopilotState;
use crate::servers::ServersBody;
use crate::summary::{DIGEST_PARAMETER, ServiceDigest};

/// Pause before looking again at a node without a liveness check. A new agent may register before the leader has added
/// the check, which it does about once a second.
const MONITORING_PAUSE: Duration = Duration::from_secs(1);

/// Number of such pauses after which the node counts as not monitored.
const MONITORING_PAUSES_MAX: usize = 4;

/// An agent's HTTP API, directed at one datacenter on behalf of one user.
pub trait StatusSource: Sync {
    /// Sends the queries concurrently, each within a time limit. Returns their bodies in the same order.
    fn fetch(&self, queries: &[StatusQuery]) -> impl Future<Output = Vec<Result<Box<RawValue>, QueryFailure>>> + Send;

    /// Returns whether the user has `acl:read`. A denied request would show up in `tribune acl status`.
    fn may_read_acls(&self) -> impl Future<Output = bool> + Send;

    /// Waits for some time.
    fn pause(&self, duration: Duration) -> impl Future<Output = ()> + Send;
}

/// A `GET` request for facts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StatusQuery {
    /// The path below `/v1/`.
    pub path: &'static str,
    /// What it reads, as the object of a sentence.
    subject: &'static str,
    /// Whether any server may respond, so that it works without a leader.
    pub is_stale: bool,
    /// A parameter that shortens the response, with its value. Consul and version 0.1 may ignore it.
    pub parameter: Option<(&'static str, &'static str)>,
    /// A field, and the value that it must have.
    filter: Option<(&'static str, &'static str)>,
}

/// The reason a query failed.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{reason}")]
pub struct QueryFailure {
    /// The HTTP status, if there was a response.
    pub status: Option<u16>,
    /// The error message.
    pub reason: String,
}

/// The responses that have not been read yet, and the failures among those that have.
#[derive(Default)]
struct FetchedResponses {
    unread: BTreeMap<StatusQuery, Result<Box<RawValue>, QueryFailure>>,
    failures: Vec<FailedQuery>,
}

const MEMBERS: StatusQuery = StatusQuery::new("agent/members", "the members");
const SERVERS: StatusQuery = StatusQuery::new("tribune/servers", "the servers");
const CRITICAL: StatusQuery = StatusQuery::new("health/state/critical", "the critical checks").stale().brief();
const KEPT: StatusQuery =
    StatusQuery::checks("health/state/passing", "the nodes kept after a mass failure", ("Type", KEPT_KIND));
const SERVICES: StatusQuery = StatusQuery::new("tribune/services", "the services").stale().with(DIGEST_PARAMETER, "0");
const TRAFFIC: StatusQuery = StatusQuery::new("tribune/traffic", "the traffic rules").stale();
const SINCE: StatusQuery = StatusQuery::new("tribune/since", "the times of failures");
const ACL_REPLICATION: StatusQuery = StatusQuery::new("acl/replication", "ACL replication");
const KV_REPLICATION: StatusQuery = StatusQuery::new("tribune/kv-replication", "the replicated keys");
const LEASES: StatusQuery = StatusQuery::new("tribune/leases", "the leases");
const STRANDED: StatusQuery = StatusQuery::new("tribune/stranded", "the instances without a token");
const NODES: StatusQuery = StatusQuery::new("catalog/nodes", "the nodes").stale().with("unmonitored", "");
const LIVENESS: StatusQuery =
    StatusQuery::checks("health/state/any", "the nodes that gossip monitors", ("CheckID", LIVENESS_CHECK));
const INVITATIONS: StatusQuery = StatusQuery::new("tribune/invitations", "the invitations");
const HOSTS: StatusQuery = StatusQuery::new("tribune/hosts", "the enrolled hosts");
const STATE_SIZE: StatusQuery = StatusQuery::new("tribune/state-size", "the size of the state").stale();
const CA: StatusQuery = StatusQuery::new("tribune/ca", "the CA");

impl StatusQuery {
    /// The agent's description of itself, which needs `agent:read`.
    pub const AGENT: Self = Self::new("agent/self", "this agent");
    /// The leader's view of the servers, which needs `operator:read`.
    pub const AUTOPILOT: Self = Self::new("operator/autopilot/state", "the servers' health");
    /// The other datacenters, and the problems of the federation.
    pub const FEDERATION: Self = Self::new("tribune/datacenters", "the datacenters");

    const fn new(path: &'static str, subject: &'static str) -> Self {
        Self { path, subject, is_stale: false, parameter: None, filter: None }
    }

    const fn stale(self) -> Self {
        Self { is_stale: true, ..self }
    }

    const fn checks(path: &'static str, subject: &'static str, filter: (&'static str, &'static str)) -> Self {
        Self { filter: Some(filter), ..Self::new(path, subject).stale().brief() }
    }

    /// Cuts the outputs of checks, of which only the start is shown.
    const fn brief(self) -> Self {
        self.with("brief", "")
    }

    const fn with(self, name: &'static str, value: &'static str) -> Self {
        Self { parameter: Some((name, value)), ..self }
    }

    /// Returns whether the time for its response can grow with the catalog.
    pub fn reads_catalog(self) -> bool {
        matches!(self, CRITICAL | KEPT | LIVENESS | SERVICES | TRAFFIC | SINCE | NODES)
    }

    /// Returns the value of the `filter` parameter, if it has one.
    pub fn filter(self) -> Option<String> {
        self.filter.map(|(field, value)| format!("{field} == {value:?}"))
    }
}

impl StatusResponses {
    /// Adds what `source` reports. The caller has set the names, `is_remote` and `has_leader`, and may have set
    /// `agent`. Failures are recorded among the responses.
    pub async fn collect(mut self, source: &impl StatusSource) -> Self {
        let mut fetched = FetchedResponses::default();
        fetched.load(source, &self.choose_queries(source).await).await;

        self.agent = self.agent.or_else(|| fetched.required(StatusQuery::AGENT));
        self.members = fetched.required(MEMBERS).unwrap_or_default();
        // Consul has no such endpoint.
        if !fetched.has_status(StatusQuery::FEDERATION, 404) {
            self.federation = Some(fetched.required(StatusQuery::FEDERATION).unwrap_or_default());
        }
        self.critical = fetched.required(CRITICAL);
        self.kept = fetched.required(KEPT);
        // This status means that ACLs are disabled.
        if !fetched.has_status(ACL_REPLICATION, 401) {
            self.acl_replication = fetched.required(ACL_REPLICATION);
        }
        // Consul has no such endpoint. Any other failure is reported for the critical checks.
        self.services = fetched.optional::<ServiceDigest>(SERVICES).unwrap_or_default().services;
        self.traffic_rules = fetched.optional(TRAFFIC).unwrap_or_default();
        self.since = fetched.optional(SINCE).unwrap_or_default();
        self.leases = fetched.optional(LEASES).unwrap_or_default();
        self.stranded = fetched.optional(STRANDED).unwrap_or_default();
        // A frozen copy is also among the findings.
        self.kv_replication = fetched.optional(KV_REPLICATION).unwrap_or_default();
        self.invitations = fetched.optional(INVITATIONS);
        self.hosts = fetched.optional(HOSTS);
        self.ca = fetched.optional(CA);

        if self.is_remote && fetched.has_status(StatusQuery::AUTOPILOT, 403) {
            // Another datacenter gets no token, so with ACLs it tells only which of its servers are alive.
            fetched.load(source, &[SERVERS]).await;
            let listed: Option<ServersBody> = fetched.required(SERVERS);
            if listed.as_ref().is_some_and(|listed| listed.servers.is_empty()) {
                fetched.note(SERVERS, Some(403), "Permission denied: the token may not read their nodes");
            }
            self.listed_servers = listed.unwrap_or_default().servers;
        } else if self.has_leader {
            self.autopilot = fetched.required(StatusQuery::AUTOPILOT);
            // Autopilot briefly has no state after an election.
            if self.autopilot.take_if(|report: &mut AutopilotState| report.servers.is_empty()).is_some() {
                fetched.note(StatusQuery::AUTOPILOT, None, "the new leader has not checked them yet");
            }
        }

        if self.autopilot.as_ref().and_then(QuotaStatus::of).is_some_and(|quota| quota.is_high()) {
            fetched.load(source, &[STATE_SIZE]).await;
            self.state_size = fetched.required(STATE_SIZE);
        }

        self.unmonitored = fetched.unmonitored_nodes(source).await;
        for _ in 0..MONITORING_PAUSES_MAX {
            if self.unmonitored.is_empty() {
                break;
            }
            source.pause(MONITORING_PAUSE).await;
            fetched.load(source, &[NODES]).await;
            self.unmonitored = &self.unmonitored & &fetched.unmonitored_nodes(source).await;
        }
        Self { unanswered: fetched.failures, ..self }
    }

    async fn choose_queries(&self, source: &impl StatusSource) -> Vec<StatusQuery> {
        let mut queries = vec![StatusQuery::FEDERATION, CRITICAL, KEPT, SERVICES, TRAFFIC, SINCE, KV_REPLICATION];
        if self.has_leader {
            queries.extend([ACL_REPLICATION, LEASES, STRANDED, NODES]);
        }
        if self.has_leader || self.is_remote {
            queries.push(StatusQuery::AUTOPILOT);
        }
        // An agent knows only the members of its own datacenter.
        if !self.is_remote {
            queries.push(MEMBERS);
            queries.extend(self.agent.is_none().then_some(StatusQuery::AGENT));
            if self.has_leader && source.may_read_acls().await {
                queries.extend([INVITATIONS, HOSTS, CA]);
            }
        }
        queries
    }
}

impl FetchedResponses {
    async fn load(&mut self, source: &impl StatusSource, queries: &[StatusQuery]) {
        let responses = source.fetch(queries).await;
        self.unread.extend(queries.iter().copied().zip(responses));
    }

    fn has_status(&self, query: StatusQuery, status: u16) -> bool {
        matches!(self.unread.get(&query), Some(Err(failure)) if failure.status == Some(status))
    }

    /// Returns a response, or records why there is none. A query that was not sent is no failure.
    fn required<T: DeserializeOwned>(&mut self, query: StatusQuery) -> Option<T> {
        match self.unread.remove(&query)?.map(|body| serde_json::from_str(body.get())) {
            Ok(Ok(value)) => return Some(value),
            Ok(Err(error)) => self.note(query, None, &format!("invalid response: {error}")),
            Err(failure) => self.note(query, failure.status, &failure.reason),
        }
        None
    }

    /// Returns a response that not every datacenter has.
    fn optional<T: DeserializeOwned>(&mut self, query: StatusQuery) -> Option<T> {
        serde_json::from_str(self.unread.remove(&query)?.ok()?.get()).ok()
    }

    fn note(&mut self, query: StatusQuery, status: Option<u16>, reason: &str) {
        let is_denied = status == Some(403);
        self.failures.push(FailedQuery { subject: query.subject, reason: reason.to_owned(), is_denied });
    }

    async fn unmonitored_nodes(&mut self, source: &impl StatusSource) -> BTreeSet<String> {
        let nodes: Vec<NodeBody> = self.required(NODES).unwrap_or_default();
        if nodes.is_empty() {
            return BTreeSet::new();
        }
        // A server that ignores `unmonitored` has listed all nodes.
        self.load(source, &[LIVENESS]).await;
        let Some(liveness) = self.required::<Vec<HealthCheck>>(LIVENESS) else { return BTreeSet::new() };
        unmonitored_nodes(nodes, &liveness)
    }
}

fn unmonitored_nodes(nodes: Vec<NodeBody>, liveness: &[HealthCheck]) -> BTreeSet<String> {
    let monitored: BTreeSet<&String> =
        liveness.iter().filter(|it| it.service_id.is_empty()).map(|it| &it.node).collect();
    let agents = nodes.into_iter().filter(|node| node.meta.contains_key(AGENT_META_KEY));
    agents.map(|node| node.node).filter(|name| !monitored.contains(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_agents_need_a_liveness_check() {
        let node = |(name, key): (&str, &str)| NodeBody {
            node: name.into(),
            meta: [(key.to_owned(), String::new())].into(),
            ..NodeBody::default()
        };
        let nodes = [("monitored", AGENT_META_KEY), ("unmonitored", AGENT_META_KEY), ("external", "rack")].map(node);
        let check = |(node, instance): (&str, &str)| HealthCheck {
            node: node.into(),
            service_id: instance.into(),
            ..HealthCheck::default()
        };
        let liveness = [("monitored", ""), ("unmonitored", "web")].map(check);
        assert_eq!(unmonitored_nodes(nodes.into(), &liveness), ["unmonitored".to_owned()].into());
    }
}
