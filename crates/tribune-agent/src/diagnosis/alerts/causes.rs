//! Adds to the diagnosis what an alert says beyond it: whose service it is, which datacenter has taken over, and whether
//! a problem has ended only because its subject was removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, timeout};
use tribune_api::diagnosis::{ClusterStatus, Problem, ProblemKind as Kind, ProblemSeverity, diagnose_each_subject};
use tribune_core::alert::{AlertStage, OpenAlert};
use tribune_core::check::is_maintenance_check;
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, Resolver};
use tribune_core::membership::{is_failed_host, is_liveness_id};
use tribune_core::prepared_query::QueryOrigin;
use tribune_core::state::{InstanceView, View};
use tribune_core::{Authority, DatacenterName, FoldedName, HealthStatus, State};

use super::lost_services::LostServices;

/// The metadata of a service or a node that names its team.
const OWNER_KEY: &str = "owner";
/// Maximum size of a subject, a summary, a remedy or an owner, which quote names that any client can choose.
pub(super) const TEXT_BYTES_MAX: usize = 600;
/// How long a round waits for other datacenters to confirm their instances. A later round adds what it has missed.
const FAILOVER_TIMEOUT: Duration = Duration::from_millis(1500);

/// What one round has found.
#[derive(Default)]
pub(super) struct AlertFindings<'a> {
    /// The critical ones come first.
    pub(super) causes: Vec<AlertCause>,
    pub(super) dead_servers: BTreeSet<&'a str>,
    /// The services that have an open alert, and have disappeared without this server seeing why.
    pub(super) unexplained_services: BTreeSet<&'a str>,
}

/// A problem with what its alert needs.
pub(super) struct AlertCause {
    pub(super) problem: Problem,
    /// Whether the subject is a service.
    pub(super) is_service: bool,
    /// Whether a healthy deployment causes the same for a moment, so that it is never posted early.
    pub(super) may_be_deployment: bool,
    pub(super) owner: Option<String>,
    /// The sentence that says which datacenter has taken over.
    pub(super) takeover: Option<String>,
    /// The critical checks, if they are the problem.
    pub(super) checks: Vec<CheckName>,
}

/// Identifies a check in the catalog.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CheckName {
    pub(super) node: String,
    pub(super) id: String,
}

impl From<Problem> for AlertCause {
    fn from(problem: Problem) -> Self {
        Self { problem, is_service: false, may_be_deployment: false, owner: None, takeover: None, checks: Vec::new() }
    }
}

pub(super) async fn find_causes<'a>(
    status: &'a ClusterStatus,
    state: &'a State,
    lost_services: &LostServices,
    resolver: &dyn Resolver,
    now: Instant,
) -> AlertFindings<'a> {
    let view = state.view(&Authority::Unrestricted);
    let mut checks: BTreeMap<&String, Vec<CheckName>> = BTreeMap::new();
    for check in status.critical_checks.iter().filter(|check| !is_liveness_id(&check.check_id)) {
        let subject = if check.service.is_empty() { &check.node } else { &check.service };
        checks.entry(subject).or_default().push(CheckName { node: check.node.clone(), id: check.check_id.clone() });
    }

    let mut causes: Vec<AlertCause> = Vec::new();
    for problem in diagnose_each_subject(status, jiff::Timestamp::now()) {
        let subject = &problem.subject;
        let mut cause = AlertCause::from(problem.clone());
        if problem.kind == Kind::ChecksCritical {
            cause.checks = checks.remove(subject).unwrap_or_default();
        }
        match problem.kind {
            Kind::ServicesDown | Kind::ChecksCritical if view.service(subject).is_some() => {
                cause.is_service = true;
                cause.may_be_deployment = problem.kind == Kind::ChecksCritical || !has_failed_host(view, subject);
                cause.owner = service_owner(view, subject);
            }
            Kind::ChecksCritical | Kind::NodesUnreachable => cause.owner = node_owner(view, subject),
            Kind::DatacenterUnreachable => cause.takeover = describe_next_datacenter(subject, status, state),
            _ => {}
        }
        causes.push(cause);
    }
    causes.extend(lost_services.causes(now));
    add_failovers(&mut causes, &status.datacenter, state, resolver).await;

    let down = state.alerts().values().filter(|alert| kind_of(alert) == Kind::ServicesDown);
    let is_unexplained = |name: &&str| !is_in_operation(view, name) && !lost_services.explains(name, now);
    AlertFindings {
        causes,
        dead_servers: status.servers.iter().filter(|it| !it.is_alive).map(|it| it.name.as_str()).collect(),
        unexplained_services: down.map(|alert| alert.subject.as_str()).filter(is_unexplained).collect(),
    }
}

/// Returns whether an alert ends without a recovery, because its subject or its last critical `check` is gone or
/// in maintenance.
pub(super) fn was_removed(alert: &OpenAlert, check: Option<&CheckName>, status: &ClusterStatus, state: &State) -> bool {
    if alert.stage != AlertStage::Resolved {
        return false;
    }
    let view = state.view(&Authority::Unrestricted);
    let subject = &alert.subject;
    match (kind_of(alert), check) {
        (Kind::ServicesDown, _) => !is_in_operation(view, subject),
        (Kind::ChecksCritical, Some(check)) => {
            let check = view.node(&check.node).and_then(|node| node.check(&check.id));
            check.is_none_or(|it| it.check.value.status == HealthStatus::Critical)
        }
        (Kind::ChecksCritical, None) => view.service(subject).is_none() && view.node(subject).is_none(),
        (Kind::NodesUnreachable | Kind::LeaseOverdue, _) => view.node(subject).is_none(),
        (Kind::ServerFailed, _) => status.servers.iter().all(|server| server.name != *subject),
        (Kind::DatacenterUnreachable, _) => {
            status.datacenters.iter().flatten().all(|it| it.name != *subject || it.removed)
        }
        _ => false,
    }
}

/// Returns whether a service has an instance that is not in maintenance, however healthy.
pub(super) fn is_in_operation(view: View<'_>, service: &str) -> bool {
    view.instances(service).any(|instance| !is_in_maintenance(&instance))
}

pub(super) fn is_in_maintenance(instance: &InstanceView<'_>) -> bool {
    instance.checks().any(|it| is_maintenance_check(it.check.value.id.as_str()))
}

fn has_failed_host(view: View<'_>, service: &str) -> bool {
    view.instances(service).any(|instance| instance.node_checks().any(is_failed_host))
}

pub(super) fn kind_of(alert: &OpenAlert) -> Kind {
    serde_json::from_value(alert.kind.as_str().into()).unwrap_or(Kind::Unknown)
}

pub(super) fn severity_of(alert: &OpenAlert) -> ProblemSeverity {
    serde_json::from_value(alert.severity.as_str().into()).unwrap_or(ProblemSeverity::Critical)
}

/// Cuts a text to the limit, less `reserved` bytes.
pub(super) fn shorten(text: &str, reserved: usize) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX.saturating_sub(reserved))].to_owned()
}

/// Returns the owner of a service. If its instances disagree, it is the first in alphabetical order.
pub(super) fn service_owner(view: View<'_>, service: &str) -> Option<String> {
    let owners = view.instances(service).filter_map(|instance| instance.service.value.meta.get(OWNER_KEY));
    owners.filter(|owner| !owner.is_empty()).min().map(|owner| shorten(owner, 0))
}

fn node_owner(view: View<'_>, node: &str) -> Option<String> {
    view.node(node)?.node().value.meta.get(OWNER_KEY).filter(|owner| !owner.is_empty()).map(|owner| shorten(owner, 0))
}

/// Notes for each service that is down which datacenter has taken over, if any.
async fn add_failovers(causes: &mut [AlertCause], own: &str, state: &State, resolver: &dyn Resolver) {
    let queries = &queries_with_failover(state);
    let down = causes.iter_mut().filter(|cause| cause.problem.kind == Kind::ServicesDown);
    let mut lookups = Vec::new();
    for cause in down {
        lookups.push(async move {
            let service = FoldedName::new(&cause.problem.subject);
            let queries = queries.get(&service).map_or(&[][..], Vec::as_slice);
            let lookup = describe_failover(&service, queries, own, resolver);
            cause.takeover = timeout(FAILOVER_TIMEOUT, lookup).await.unwrap_or_default();
        });
    }
    join_all(lookups).await;
}

/// Returns the IDs of the prepared queries that fail over, by their services.
fn queries_with_failover(state: &State) -> BTreeMap<FoldedName, Vec<FoldedName>> {
    let mut queries: BTreeMap<FoldedName, Vec<FoldedName>> = BTreeMap::new();
    for query in state.prepared_queries().map(|query| &query.value).filter(|query| query.service.fails_over()) {
        queries.entry(FoldedName::new(&query.service.service)).or_default().push(FoldedName::new(&query.id));
    }
    queries
}

/// Resolves a service as its clients do: by its plain name, a prepared query or template of that name, or one of
/// `queries`. Returns a sentence if the answer is a healthy instance in another datacenter.
async fn describe_failover(
    service: &FoldedName,
    queries: &[FoldedName],
    own: &str,
    resolver: &dyn Resolver,
) -> Option<String> {
    let mut subjects = vec![LookupSubject::Service(service.clone())];
    for query in [service].into_iter().chain(queries) {
        subjects.push(LookupSubject::Query(query.clone(), QueryOrigin::default()));
    }
    for subject in subjects {
        let lookup = Lookup::new(subject, LookupScope::Default);
        let Ok(records) = resolver.resolve(&lookup, &Authority::Unrestricted).await else { continue };
        // The cached instances of an unreachable datacenter may have failed too.
        let is_other = |name: &DatacenterName| name.as_str() != own && !records.unreachable.contains(name);
        for part in records.parts.iter().filter(|part| is_other(&part.datacenter)) {
            let mut instances = part.state.view(&part.authority).instances(service.as_str());
            if instances.any(|instance| instance.status() != HealthStatus::Critical) {
                return Some(format!("{} has taken over.", part.datacenter));
            }
        }
    }
    None
}

/// Returns a sentence if the default sameness group prefers the `lost` datacenter, and has another one that is reachable.
fn describe_next_datacenter(lost: &str, status: &ClusterStatus, state: &State) -> Option<String> {
    let group = state.default_failover_group()?.value.as_sameness_group()?;
    let own = DatacenterName::new(status.datacenter.as_str()).ok()?;
    // Only the members that the group lists have a fixed order.
    let order = group.failover_order(state, &own, &[]);
    if order.first()?.as_str() != lost {
        return None;
    }
    let datacenters = status.datacenters.as_ref()?;
    let is_usable = |name: &&DatacenterName| {
        datacenters.iter().any(|it| it.name == name.as_str() && !it.removed && !it.drained && !it.is_cut_off())
    };
    let next = order.iter().skip(1).find(is_usable)?;
    Some(format!("{next} has taken over the services that it also runs."))
}
