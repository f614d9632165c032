//! Attributes unhealthy services to their own checks or to their nodes, so that a full disk is reported once however
//! many services it affects.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use futures::future::join_all;
use tribune_api::catalog::NodeServices;
use tribune_api::health::HealthCheck;
use tribune_api::summary::ServiceSummary;

use crate::api::{ApiFailure, ApiSession, ApiTarget};
use crate::components::Condition;
use crate::health::{FailingSince, HealthCheckExt, read_failing_checks};

/// Maximum number of unhealthy nodes that are shown and queried for their services. The nodes page lists the rest.
const NODES_MAX: usize = 10;
/// Every server registers itself under this name.
pub(super) const SERVERS: &str = "consul";

/// The causes of a datacenter's unhealthy services.
#[derive(Debug, Default)]
pub(super) struct Causes {
    /// The failing service-level checks of each service, keyed by service name.
    pub(super) own: BTreeMap<String, Vec<HealthCheck>>,
    /// Unhealthy nodes, unreachable ones first.
    pub(super) nodes: Vec<UnhealthyNode>,
    /// Number of unhealthy nodes omitted from `nodes`.
    pub(super) nodes_left_out: usize,
    /// The maintenance checks. Other failures of their nodes and instances are expected, and are not causes.
    pub(super) planned: Vec<HealthCheck>,
    pub(super) since: FailingSince,
    /// Why the failing checks are unknown. All lists are then empty.
    pub(super) failure: Option<ApiFailure>,
}

/// A node with a failing node-level check.
#[derive(Debug)]
pub(super) struct UnhealthyNode {
    /// The most significant failing check.
    pub(super) check: HealthCheck,
    /// The services with an instance that would be usable if the node were healthy. Excludes `consul`.
    pub(super) affected: BTreeSet<String>,
    is_server: bool,
}

/// A node's name, and an instance ID or an empty string.
type CheckOwner<'a> = (&'a str, &'a str);

fn owner_of(check: &HealthCheck) -> CheckOwner<'_> {
    (&check.node, &check.service_id)
}

impl Causes {
    pub(super) async fn load(api: &ApiSession) -> Self {
        let (checks, since) = tokio::join!(read_failing_checks(api), FailingSince::load(api));
        let checks = match checks {
            Ok(checks) => checks,
            Err(failure) => return Self { failure: Some(failure), ..Self::default() },
        };
        let (planned, failing): (Vec<_>, Vec<_>) = checks.iter().partition(|check| check.is_maintenance());
        let in_maintenance: HashSet<_> = planned.iter().map(|check| owner_of(check)).collect();
        let is_expected =
            |it: &HealthCheck| in_maintenance.contains(&owner_of(it)) || in_maintenance.contains(&(&it.node, ""));
        let mut own = BTreeMap::<_, Vec<_>>::new();
        let mut nodes = BTreeMap::new();
        for check in failing {
            if check.is_liveness() || check.service_id.is_empty() && !nodes.contains_key(&check.node) {
                nodes.insert(&check.node, check);
            } else if !check.service_id.is_empty() && !is_expected(check) {
                own.entry(check.service_name.clone()).or_default().push(check.clone());
            }
        }

        let mut nodes: Vec<_> = nodes.into_values().collect();
        nodes.sort_by_key(|check| std::cmp::Reverse((!is_expected(check), check.condition(), check.is_liveness())));
        let unusable: HashSet<_> =
            checks.iter().filter(|it| it.condition() != Condition::Warning).map(owner_of).collect();
        let nodes_left_out = nodes.iter().skip(NODES_MAX).filter(|check| !is_expected(check)).count();
        let mut nodes =
            join_all(nodes.into_iter().take(NODES_MAX).map(|it| UnhealthyNode::load(api, it, &unusable))).await;

        nodes.retain(|node| !is_expected(&node.check));
        Self { own, nodes, nodes_left_out, planned: planned.into_iter().cloned().collect(), since, failure: None }
    }

    /// Returns whether an unhealthy service needs its own row: its own checks fail, or no node explains the failure.
    pub(super) fn has_own_failure(&self, service: &ServiceSummary) -> bool {
        let explains =
            |it: &UnhealthyNode| it.affected.contains(&service.name) || it.is_server && service.name == SERVERS;
        self.own.contains_key(&service.name) || self.nodes_left_out == 0 && !self.nodes.iter().any(explains)
    }
}

impl UnhealthyNode {
    /// `unusable` has the instances that a check of their own keeps out of service. The node is not blamed for those.
    async fn load(api: &ApiSession, check: &HealthCheck, unusable: &HashSet<CheckOwner<'_>>) -> Self {
        let path = ApiTarget::new("/v1/catalog/node").segment(&check.node);
        let services = api.get_or_default::<Option<NodeServices>>(path).await.unwrap_or_default().services;
        let is_server = services.values().any(|it| it.service == SERVERS);
        let affected =
            services.iter().filter(|(id, it)| it.service != SERVERS && !unusable.contains(&(&check.node, id)));
        Self { check: check.clone(), affected: affected.map(|(_, it)| it.service.clone()).collect(), is_server }
    }

    pub(super) fn node(&self) -> &str {
        &self.check.node
    }

    pub(super) fn is_gone(&self) -> bool {
        self.check.is_liveness()
    }
}
