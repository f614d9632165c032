//! Attributes unhealthy services to their own checks or to their nodes, so that a full disk is reported once however
//! many services it affects.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use futures::future::join_all;
use jiff::Timestamp;
use serde::Deserialize;
use tribune_api::summary::ServiceSummary;

use crate::api::{ApiSession, ApiTarget};
use crate::components::Condition;
use crate::health::{CheckEntry, FailingSince, ServiceEntry, null_is_empty};
use crate::services::condition_of;

/// Maximum number of unhealthy nodes that are shown and queried for their services. The nodes page lists the rest.
const NODES_MAX: usize = 10;
/// Every server registers itself under this name.
const SERVERS: &str = "consul";

/// The causes of a datacenter's unhealthy services.
#[derive(Debug, Default)]
pub(super) struct Causes {
    /// The worst service-level check of each service, keyed by service name.
    pub(super) own: BTreeMap<String, CheckEntry>,
    /// Unhealthy nodes, unreachable ones first.
    pub(super) nodes: Vec<UnhealthyNode>,
    /// Number of unhealthy nodes omitted from `nodes`.
    pub(super) nodes_left_out: usize,
}

/// A node with a failing node-level check.
#[derive(Debug)]
pub(super) struct UnhealthyNode {
    /// The most significant failing check.
    pub(super) check: CheckEntry,
    pub(super) since: Option<Timestamp>,
    /// Names of the services on the node.
    pub(super) services: BTreeSet<String>,
}

/// The services in a catalog node response.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ServicesOnNode {
    #[serde(deserialize_with = "null_is_empty")]
    services: HashMap<String, ServiceEntry>,
}

impl Causes {
    pub(super) async fn load(api: &ApiSession) -> Self {
        let state = |status| api.get_or_default::<Vec<CheckEntry>>(ApiTarget::new("/v1/health/state").segment(status));
        let (critical, warning, since) = tokio::join!(state("critical"), state("warning"), FailingSince::load(api));
        let (own, checks) = sort_out(critical.into_iter().chain(warning));
        let nodes_left_out = checks.len().saturating_sub(NODES_MAX);
        let nodes = checks.into_iter().take(NODES_MAX).map(|check| UnhealthyNode::load(api, since.of(&check), check));
        Self { own, nodes: join_all(nodes).await, nodes_left_out }
    }

    /// Returns whether an unhealthy service needs its own row: its own checks fail, or no node explains the failure.
    pub(super) fn is_own_trouble(&self, service: &ServiceSummary) -> bool {
        let is_explained =
            self.nodes_left_out > 0 || self.nodes.iter().any(|node| node.services.contains(&service.name));
        self.own.contains_key(&service.name) || !is_explained
    }

    /// Returns the severity of the service's own checks, falling back to its overall status.
    pub(super) fn urgency_of(&self, service: &ServiceSummary) -> Condition {
        self.own.get(&service.name).map_or_else(|| condition_of(service), CheckEntry::urgency)
    }
}

impl UnhealthyNode {
    async fn load(api: &ApiSession, since: Option<Timestamp>, check: CheckEntry) -> Self {
        let path = ApiTarget::new("/v1/catalog/node").segment(&check.node);
        let found = api.get_or_default::<Option<ServicesOnNode>>(path).await.unwrap_or_default();
        let services = found.services.into_values().map(|service| service.service).collect();
        Self { check, since, services }
    }

    pub(super) fn node(&self) -> &str {
        &self.check.node
    }

    pub(super) fn is_gone(&self) -> bool {
        self.check.is_liveness()
    }

    /// Returns the affected services. Excludes `consul`, because failed servers are reported separately.
    pub(super) fn affected(&self) -> Vec<&str> {
        self.services.iter().map(String::as_str).filter(|service| *service != SERVERS).collect()
    }

    pub(super) fn is_server(&self) -> bool {
        self.services.contains(SERVERS)
    }
}

/// Returns the worst check of each service and the most significant check of each unhealthy node, critical nodes first.
fn sort_out(checks: impl Iterator<Item = CheckEntry>) -> (BTreeMap<String, CheckEntry>, Vec<CheckEntry>) {
    let mut own: BTreeMap<String, CheckEntry> = BTreeMap::new();
    let mut nodes: BTreeMap<String, CheckEntry> = BTreeMap::new();
    for check in checks {
        if !check.service_id.is_empty() {
            let known = own.get(&check.service_name);
            if known.is_none_or(|known| known.urgency() < check.urgency()) {
                own.insert(check.service_name.clone(), check);
            }
        } else if check.is_liveness() || !nodes.contains_key(&check.node) {
            nodes.insert(check.node.clone(), check);
        }
    }
    let mut nodes: Vec<_> = nodes.into_values().collect();
    nodes.sort_by_key(|check| std::cmp::Reverse((check.urgency(), check.is_liveness())));
    (own, nodes)
}
