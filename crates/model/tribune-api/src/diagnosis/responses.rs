//! Combines what gossip, Autopilot, the catalog and one agent report into the facts about a datacenter.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use jiff::Timestamp;
use tribune_core::autopilot::TIE_BREAKER_TAG;
use tribune_core::membership::{MISSING_NOTES, SyncLag, is_liveness_id};

use super::idle_consul::{IdleConsulStatus, awaiting_clean_up, failing_handbacks};
use super::{
    AclCopy, AgentFinding, ClusterStatus, CriticalCheck, FailedQuery, MaintenanceStatus, QuotaStatus, ServerStatus,
};
use crate::GoDuration;
use crate::acl::StrandedInstance;
use crate::agent::{
    AgentFacts, AgentSelf, CERTIFICATE_END_TAG, DISK_FULL_TAG, IMPORTED_CA_END_TAG, MemberBody, RECOVERY_TAG,
    RELOAD_FAILED_TAG, SHORTAGE_TAG, WAN_BLOCKED_TAG, ZONE_TAG,
};
use crate::ca::CaStatusBody;
use crate::failure_cause::{FailureCause, is_maintenance_check, maintenance_reason};
use crate::federation::FederationBody;
use crate::health::HealthCheck;
use crate::history::StatusSinceBody;
use crate::invitation::{EnrolledHostBody, InvitationBody};
use crate::kv_replication::KvReplicationBody;
use crate::node_lease::NodeLeaseBody;
use crate::operator::{AclReplicationBody, AutopilotRole, AutopilotServer, AutopilotState};
use crate::servers::ServerBody;
use crate::state_size::StateSizeBody;
use crate::summary::ServiceSummary;
use crate::traffic::{TrafficRuleBody, UnsteeredAgents};

/// The smallest number of servers that survives the loss of one.
const FAULT_TOLERANT_SERVERS: usize = 3;

/// The values of [`MemberBody::status`] for a member that is alive, and for one that has left.
const MEMBER_ALIVE: u8 = 1;
const MEMBER_LEFT: u8 = 3;

/// The bodies from which a [`ClusterStatus`] is made. One that was not asked for, or that failed, is empty or `None`.
#[derive(Debug, Default)]
pub struct StatusResponses {
    /// The datacenter that is described.
    pub datacenter: String,
    /// The queried agent.
    pub node: String,
    /// Whether the datacenter is not the agent's.
    pub is_remote: bool,
    /// Whether the datacenter has a leader.
    pub has_leader: bool,
    /// The queried agent's description of itself.
    pub agent: Option<AgentSelf>,
    /// The members of the gossip pool.
    pub members: Vec<MemberBody>,
    /// The leader's view of the servers.
    pub autopilot: Option<AutopilotState>,
    /// What the state consists of, if it approaches its quota.
    pub state_size: Option<StateSizeBody>,
    /// The servers of a remote datacenter that does not show that view.
    pub listed_servers: Vec<ServerBody>,
    /// The datacenters and their problems, or `None` if the server runs Consul.
    pub federation: Option<FederationBody>,
    /// The critical checks.
    pub critical: Option<Vec<HealthCheck>>,
    /// The numbers of instances of each service, or at least of those that are failing.
    pub services: Vec<ServiceSummary>,
    /// The traffic rules.
    pub traffic_rules: Vec<TrafficRuleBody>,
    /// The liveness checks that the mass-failure guard keeps passing.
    pub kept: Option<Vec<HealthCheck>>,
    /// The times at which checks entered their status.
    pub since: Vec<StatusSinceBody>,
    /// The nodes of agents that have no liveness check.
    pub unmonitored: BTreeSet<String>,
    /// The leader's status of ACL replication.
    pub acl_replication: Option<AclReplicationBody>,
    /// The replicated prefixes of keys.
    pub kv_replication: KvReplicationBody,
    /// The leases of nodes without an agent.
    pub leases: Vec<NodeLeaseBody>,
    /// The instances whose token is gone.
    pub stranded: Vec<StrandedInstance>,
    /// The invitations.
    pub invitations: Option<Vec<InvitationBody>>,
    /// The enrolled hosts.
    pub hosts: Option<Vec<EnrolledHostBody>>,
    /// The last rotation of the built-in CA.
    pub ca: Option<CaStatusBody>,
    /// The queries that failed.
    pub unanswered: Vec<FailedQuery>,
}

impl From<StatusResponses> for ClusterStatus {
    fn from(responses: StatusResponses) -> Self {
        let StatusResponses { mut members, autopilot, critical, kept, federation, .. } = responses;
        let hosts = responses.hosts.as_deref();
        let missing_hosts = missing_hosts(hosts.unwrap_or_default(), &members, critical.as_deref().unwrap_or_default());
        // Without the built-in CA, only some hosts are enrolled.
        let enrolled = if responses.ca.is_some() { hosts } else { None };
        let unenrolled_members = enrolled.map(|hosts| unenrolled_members(hosts, &members)).unwrap_or_default();
        members.retain(|member| !unenrolled_members.contains(&member.name));
        let invitations = responses.invitations;
        if let (Some(report), Some(critical), Some(kept)) = (&autopilot, &critical, &kept) {
            members.retain(|member| !is_forgotten(member, report, critical.iter().chain(kept)));
        }
        let removed = autopilot.as_ref().map(|report| removed_servers(&members, report)).unwrap_or_default();
        members.retain(|member| !removed.contains(&member.name));
        let mut checks = critical.unwrap_or_default();
        checks.retain(|check| !(removed.contains(&check.node) && is_liveness_id(&check.check_id)));
        // A host that has failed with locks ends up with two checks that say so.
        let mut failed_hosts = BTreeSet::new();
        checks.retain(|check| !is_liveness_id(&check.check_id) || failed_hosts.insert(check.node.clone()));

        let since = responses.since.into_iter();
        let since = since.filter_map(|it| Some(((it.node, it.check_id), it.since?.parse().ok()?))).collect();
        let mut statuses = server_statuses(&members, autopilot.as_ref());
        statuses.extend(responses.listed_servers.into_iter().map(listed_server));
        // Without the leader's report, a server that this agent does not list may still be in Raft.
        let departed = if autopilot.is_some() { hosts } else { None };
        let departed_servers = departed_servers(departed.unwrap_or_default(), &statuses, &missing_hosts);
        let quota = autopilot.as_ref().and_then(QuotaStatus::of);
        let (datacenters, federation_problems) = federation.map(|body| (body.datacenters, body.problems)).unzip();
        Self {
            datacenter: responses.datacenter,
            node: responses.node,
            is_remote: responses.is_remote,
            has_leader: responses.has_leader,
            failure_tolerance: autopilot.as_ref().map(|report| report.failure_tolerance),
            gossip_key: autopilot.as_ref().and_then(|report| report.gossip_key),
            expected_servers: expected_servers(&members),
            servers: statuses,
            quota: quota.map(|quota| QuotaStatus { contents: responses.state_size, ..quota }),
            unsteered: UnsteeredAgents::find(&members, datacenters.as_deref().unwrap_or_default()),
            traffic_rules: responses.traffic_rules,
            datacenters,
            federation_problems: federation_problems.unwrap_or_default(),
            maintenance: maintenance(&checks, &since),
            critical_checks: critical_checks(checks, &since),
            down_services: responses.services.into_iter().filter(is_down).map(|service| service.name).collect(),
            kept_nodes: kept.into_iter().flatten().map(|check| check.node).collect(),
            stalled_nodes: members.iter().filter(|member| is_stalled(member)).map(|it| it.name.clone()).collect(),
            awaiting_clean_up: awaiting_clean_up(&members),
            failing_handbacks: failing_handbacks(members.iter().filter(|member| is_alive(member))),
            unmonitored_nodes: responses.unmonitored.into_iter().collect(),
            exhausted_nodes: members.iter().filter(|member| is_exhausted(member)).map(|it| it.name.clone()).collect(),
            acl_copy: responses.acl_replication.and_then(AclCopy::of),
            kv_copies: responses.kv_replication.copies,
            findings: findings(&members, responses.agent.as_ref()),
            idle_consul: IdleConsulStatus::of(servers(&members).filter(|server| is_alive(server))),
            leases: responses.leases,
            stranded: responses.stranded,
            open_invitations: invitations.as_ref().map(|all| all.iter().filter(|it| it.is_open()).count()),
            invitations: invitations.unwrap_or_default(),
            enrolled_hosts: hosts.map(|hosts| hosts.iter().filter(|host| !host.absent).count()),
            missing_hosts,
            unenrolled_members,
            departed_servers,
            ca: responses.ca,
            unanswered: responses.unanswered,
            ..responses.agent.map(agent_status).unwrap_or_default()
        }
    }
}

impl AclCopy {
    /// Returns `None` if the datacenter does not replicate.
    pub fn of(response: AclReplicationBody) -> Option<Self> {
        // The API represents "never" as the year 1.
        let time = |text: &str| text.parse().ok().filter(|at: &Timestamp| at.as_second() > 0);
        let confirmed = time(&response.last_success);
        let failed = time(&response.last_error);
        let is_failing = failed > confirmed || (confirmed.is_none() && !response.last_error_message.is_empty());
        let error = is_failing.then_some(response.last_error_message);
        response.enabled.then_some(Self { source: response.source_datacenter, confirmed, error })
    }
}

/// Returns the facts that concern only the queried agent.
fn agent_status(AgentSelf { stats, backup, .. }: AgentSelf) -> ClusterStatus {
    // Consul reports none of them.
    let Some(facts) = AgentFacts::from_stats(&stats) else { return ClusterStatus::default() };
    ClusterStatus {
        backup,
        nacos: facts.nacos,
        xds: facts.xds,
        preferred_zone: facts.preferred_zone,
        alerts: facts.alerts,
        webhook_elsewhere: facts.webhook_elsewhere,
        blocked_node: facts.blocked_node,
        blocked_by_acls: facts.blocked_by_acls,
        foreign_servers: facts.foreign_servers,
        unapplied_keys: facts.unapplied_keys,
        reload_failed: facts.reload_failed,
        left_out: facts.left_out,
        allows_anonymous: facts.allows_anonymous,
        takeover_routes: facts.takeover_routes,
        ..ClusterStatus::default()
    }
}

/// Returns the findings that the running servers announce, and those of the queried agent.
fn findings(members: &[MemberBody], agent: Option<&AgentSelf>) -> BTreeMap<String, Vec<AgentFinding>> {
    let mut findings = BTreeMap::new();
    for server in servers(members).filter(|server| is_alive(server)) {
        let announced = tag(server, AgentFinding::TAG).map(AgentFinding::from_tag);
        findings.insert(server.name.clone(), announced.unwrap_or_default());
    }
    // The agent's own list is newer than its tag, and its other facts have the details of its local problems.
    if let Some(agent) = agent {
        findings.insert(agent.config.node_name.clone(), agent.findings.clone());
    }
    findings.retain(|_, list| !list.is_empty());
    findings
}

/// Returns a server as the gossip of its datacenter reports it.
fn listed_server(server: ServerBody) -> ServerStatus {
    ServerStatus {
        name: server.name,
        address: without_port(&server.address),
        is_alive: server.alive,
        is_healthy: server.alive,
        version: server.version,
        ..ServerStatus::default()
    }
}

fn without_port(address: &str) -> String {
    address.parse().map_or_else(|_| address.to_owned(), |address: SocketAddr| address.ip().to_string())
}

fn tag<'a>(member: &'a MemberBody, name: &str) -> Option<&'a str> {
    member.tags.get(name).map(String::as_str)
}

/// Returns whether gossip reports a member as alive.
pub fn is_alive(member: &MemberBody) -> bool {
    member.status == MEMBER_ALIVE
}

fn is_down(service: &ServiceSummary) -> bool {
    service.critical > 0 && service.passing + service.warning == 0
}

fn is_stalled(member: &MemberBody) -> bool {
    is_alive(member) && SyncLag::from_tags(&member.tags) == Some(SyncLag::Stalled)
}

fn is_exhausted(member: &MemberBody) -> bool {
    is_alive(member) && tag(member, SHORTAGE_TAG).is_some()
}

/// Returns the hosts that should be members, and that gossip does not list in any state.
fn missing_hosts(hosts: &[EnrolledHostBody], members: &[MemberBody], critical: &[HealthCheck]) -> Vec<String> {
    // Gossip forgets a failed host in a power loss, but the catalog does not. It remains an unreachable node.
    let seen_to_fail = critical.iter().filter(|check| is_liveness_id(&check.check_id) && check.notes != MISSING_NOTES);
    let dead: BTreeSet<String> = seen_to_fail.map(|check| check.node.to_lowercase()).collect();
    let listed: BTreeSet<String> = members.iter().map(|member| member.name.to_lowercase()).collect();
    let mut missing = Vec::new();
    for host in hosts.iter().filter(|host| !host.absent) {
        let name = host.node.to_lowercase();
        // A dead server was a fault before, and nothing else may be left to show it.
        let is_expected = host.server || !dead.contains(&name);
        if is_expected && !listed.contains(&name) {
            missing.push(host.node.clone());
        }
    }
    missing
}

/// Returns the live members that are not enrolled.
fn unenrolled_members(hosts: &[EnrolledHostBody], members: &[MemberBody]) -> Vec<String> {
    let enrolled: BTreeSet<String> = hosts.iter().map(|host| host.node.to_lowercase()).collect();
    let others = members.iter().filter(|member| is_alive(member) && !enrolled.contains(&member.name.to_lowercase()));
    others.map(|member| member.name.clone()).collect()
}

/// Returns the enrolled servers that are neither among the `current` ones nor expected to arrive.
fn departed_servers(hosts: &[EnrolledHostBody], current: &[ServerStatus], missing: &[String]) -> Vec<String> {
    let mut departed = Vec::new();
    for host in hosts.iter().filter(|host| host.server) {
        let is_current = current.iter().any(|server| server.name.eq_ignore_ascii_case(&host.node));
        if !is_current && !missing.contains(&host.node) {
            departed.push(host.node.clone());
        }
    }
    departed
}

/// Returns the servers that have not left.
fn servers(members: &[MemberBody]) -> impl Iterator<Item = &MemberBody> {
    members.iter().filter(|member| tag(member, "role") == Some("consul") && member.status != MEMBER_LEFT)
}

/// Servers that joined by invitation announce no number. They are not expected to shrink below a fault-tolerant one.
fn expected_servers(members: &[MemberBody]) -> usize {
    let alive = servers(members).filter(|server| is_alive(server));
    let announced = alive.filter_map(|server| tag(server, "expect")?.parse().ok()).max();
    announced.unwrap_or_else(|| servers(members).count().min(FAULT_TOLERANT_SERVERS))
}

/// Returns whether only gossip remembers a stopped server, such as one from before a restore. The catalog has a
/// liveness check among the `failures` for one that is expected back.
fn is_forgotten<'a>(
    member: &MemberBody,
    autopilot: &AutopilotState,
    mut failures: impl Iterator<Item = &'a HealthCheck>,
) -> bool {
    tag(member, "role") == Some("consul")
        && !is_alive(member)
        && !autopilot.servers.is_empty()
        && autopilot.servers.values().all(|server| server.name != member.name)
        && !failures.any(|check| check.node == member.name && is_liveness_id(&check.check_id))
}

/// Returns the stopped servers that Autopilot has removed from Raft, as it does after scaling down. They still count as
/// failed while the datacenter has fewer voters than its servers expect.
fn removed_servers(members: &[MemberBody], autopilot: &AutopilotState) -> BTreeSet<String> {
    let expected = expected_servers(members);
    let voters = autopilot.servers.values().filter(|it| it.status.is_voter()).count();
    let is_removed = |server: &&MemberBody| {
        voters >= expected && !is_alive(server) && autopilot.servers.values().all(|it| it.name != server.name)
    };
    servers(members).filter(is_removed).map(|server| server.name.clone()).collect()
}

fn server_statuses(members: &[MemberBody], autopilot: Option<&AutopilotState>) -> Vec<ServerStatus> {
    let reports = || autopilot.into_iter().flat_map(|report| report.servers.values());
    let furthest = reports().find(|it| it.status == AutopilotRole::Leader).map(|leader| leader.last_index);
    let of_member = |member: &MemberBody| {
        let report = reports().find(|it| it.name == member.name);
        let time_in = |name: &str| Timestamp::from_second(tag(member, name)?.parse().ok()?).ok();
        let mut server = ServerStatus {
            name: member.name.clone(),
            address: member.addr.clone(),
            is_alive: is_alive(member),
            is_healthy: is_alive(member),
            recovery_awaits: tag(member, RECOVERY_TAG).map(str::to_owned),
            blocked_from: if is_alive(member) { tag(member, WAN_BLOCKED_TAG).map(str::to_owned) } else { None },
            reload_failed: tag(member, RELOAD_FAILED_TAG).is_some(),
            provisional: member.provisional_catalog(),
            is_read_replica: tag(member, "read_replica").is_some(),
            is_tie_breaker: tag(member, TIE_BREAKER_TAG).is_some(),
            zone: tag(member, ZONE_TAG).map(str::to_owned),
            version: tag(member, "tribune").or_else(|| tag(member, "build")).unwrap_or_default().to_owned(),
            certificate_ends: time_in(CERTIFICATE_END_TAG),
            imported_ca_ends: time_in(IMPORTED_CA_END_TAG),
            ..ServerStatus::default()
        };
        if let Some(report) = report {
            add_report(&mut server, report, furthest);
        }
        server.vitals.disk_full |= tag(member, DISK_FULL_TAG).is_some();
        server
    };

    // Autopilot is the only source for another datacenter, and for the members that this agent does not list.
    let of_report = |report: &AutopilotServer| {
        let mut server = ServerStatus {
            name: report.name.clone(),
            address: without_port(&report.address),
            is_alive: report.node_status == "alive",
            version: report.version.clone(),
            ..ServerStatus::default()
        };
        add_report(&mut server, report, furthest);
        server
    };
    let unlisted = reports().filter(|report| servers(members).all(|member| member.name != report.name));
    servers(members).map(of_member).chain(unlisted.map(of_report)).collect()
}

/// Adds Autopilot's data about a server.
fn add_report(server: &mut ServerStatus, report: &AutopilotServer, furthest: Option<u64>) {
    let last_contact: Option<GoDuration> = report.last_contact.parse().ok();
    server.role.clone_from(&report.status);
    server.is_healthy = report.healthy && server.is_alive;
    server.is_read_replica = report.read_replica;
    server.vitals = report.vitals;
    server.since = report.stable_since.parse().ok();
    if report.status != AutopilotRole::Leader && server.is_alive {
        server.lag = furthest.map(|furthest| furthest.saturating_sub(report.last_index));
        server.last_contact_ms = last_contact.and_then(|it| u64::try_from(it.0).ok()).map(|nanos| nanos / 1_000_000);
    }
}

/// The time at which each check entered its status, by node and check ID.
type CheckTimes = BTreeMap<(String, String), Timestamp>;

fn maintenance(critical: &[HealthCheck], since: &CheckTimes) -> Vec<MaintenanceStatus> {
    let describe = |check: &HealthCheck| MaintenanceStatus {
        node: check.node.clone(),
        service_id: check.service_id.clone(),
        since: since.get(&(check.node.clone(), check.check_id.clone())).copied(),
        reason: maintenance_reason(&check.notes).to_owned(),
    };
    critical.iter().filter(|check| is_maintenance_check(&check.check_id)).map(describe).collect()
}

fn critical_checks(mut checks: Vec<HealthCheck>, since: &CheckTimes) -> Vec<CriticalCheck> {
    // Checks are expected to fail while their instance or node is in maintenance.
    let owner = |check: &HealthCheck| (check.node.clone(), check.service_id.clone());
    let planned: BTreeSet<_> = checks.iter().filter(|check| is_maintenance_check(&check.check_id)).map(owner).collect();
    checks.retain(|check| !planned.contains(&owner(check)) && !planned.contains(&(check.node.clone(), String::new())));
    let seen = |check: HealthCheck| CriticalCheck {
        since: since.get(&(check.node.clone(), check.check_id.clone())).copied(),
        output: check.output.lines().find(|line| !line.trim().is_empty()).unwrap_or_default().trim().to_owned(),
        cause: FailureCause::of(&check.output).to_string(),
        node: check.node,
        check_id: check.check_id,
        name: check.name,
        service: check.service_name,
    };
    let mut critical: Vec<CriticalCheck> = checks.into_iter().map(seen).collect();
    // Most recent failures first, because those are the likely reason for running the command.
    critical.sort_by(|a, b| (b.since, &a.node, &a.name).cmp(&(a.since, &b.node, &b.name)));
    critical
}

#[cfg(test)]
mod tests {
    use tribune_core::state::LIVENESS_CHECK;

    use super::*;

    #[test]
    fn a_failed_server_is_forgotten_only_if_raft_and_the_catalog_lack_it() {
        let tags = [("role".to_owned(), "consul".to_owned())].into();
        let failed = MemberBody { name: "old".into(), status: 4, tags, ..MemberBody::default() };
        let raft_of = |name: &str| AutopilotState {
            servers: [("id".into(), AutopilotServer { name: name.into(), ..AutopilotServer::default() })].into(),
            ..AutopilotState::default()
        };
        let liveness = HealthCheck { node: "old".into(), check_id: LIVENESS_CHECK.into(), ..HealthCheck::default() };
        assert!(is_forgotten(&failed, &raft_of("new"), std::iter::empty()));
        assert!(!is_forgotten(&failed, &raft_of("new"), std::iter::once(&liveness)));
        assert!(!is_forgotten(&failed, &raft_of("old"), std::iter::empty()));
        assert!(!is_forgotten(&failed, &AutopilotState::default(), std::iter::empty()));
    }

    #[test]
    fn maintenance_hides_only_the_failures_of_its_node_or_instance() {
        let check = |(node, instance, id): (&str, &str, &str)| HealthCheck {
            node: node.into(),
            service_id: instance.into(),
            check_id: id.into(),
            ..HealthCheck::default()
        };
        let checks = [
            ("a", "", "_node_maintenance"),
            ("a", "web", "of-a-node-in-maintenance"),
            ("b", "web", "_service_maintenance:web"),
            ("b", "web", "of-an-instance-in-maintenance"),
            ("b", "db", "of-another-instance"),
            ("b", "", "of-the-node"),
        ]
        .map(check);
        assert_eq!(maintenance(&checks, &CheckTimes::new()).len(), 2);
        let critical = critical_checks(checks.into(), &CheckTimes::new());
        assert_eq!(critical.iter().map(|it| &it.check_id).collect::<Vec<_>>(), ["of-another-instance", "of-the-node"]);
    }
}
