//! Collects a point-in-time view of the cluster from an agent and its servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;
use tokio::time::sleep;
use tribune_agent::backup::BackupStatus;
use tribune_agent::membership::{CERTIFICATE_END_TAG, IMPORTED_CA_END_TAG, RECOVERY_TAG};
use tribune_api::GoDuration;
use tribune_api::acl::ACL_DISABLED;
use tribune_api::agent::ProvisionalSummary;
use tribune_api::failure_cause::{FailureCause, is_maintenance_check, maintenance_reason};
use tribune_api::federation::FederationProblem;
use tribune_api::operator::VitalsBody;
use tribune_client::agent::{self, MemberBody};
use tribune_client::ca::{self, CaStatusBody};
use tribune_client::catalog::{self, NodeBody, NodeLeaseBody};
use tribune_client::federation::DatacenterBody;
use tribune_client::health::{self, HealthCheck};
use tribune_client::operator::{self, AclReplicationBody, AutopilotServer, AutopilotState, GossipKeyStage, ServerBody};
use tribune_client::takeover::{self, TakeoverRoute};
use tribune_client::{Client, Error, invitation, status};
use tribune_core::membership::{AGENT_META_KEY, KEPT_OUTPUT, SyncLag};
use tribune_core::state::LIVENESS_CHECK;
use tribune_core::takeover::{ActiveRegistry, TRIBUNE_IS_IDLE};
use tribune_gossip::MemberStatus;

use super::fetch::{fetch, with_timeout};
use super::idle_consul::{IdleConsulStatus, failing_handbacks};
use crate::cli::backup::open_source;
use crate::cli::federation::query_federation;
use crate::cli::output::request_failed;

/// The smallest number of servers that survives the loss of one.
const FAULT_TOLERANT_SERVERS: usize = 3;

/// Pause before looking again at a node without a liveness check. A new agent may register before the leader has added
/// the check, which it does about once a second.
const MONITORING_PAUSE: Duration = Duration::from_secs(1);

/// Number of such pauses after which the node counts as not monitored.
const MONITORING_PAUSES_MAX: usize = 4;

/// The status of a datacenter, its view of the other datacenters, and its critical checks.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ClusterStatus {
    /// The datacenter that is described.
    pub(super) datacenter: String,
    /// Whether that is not the agent's datacenter. What only gossip or an agent of it knows is then missing.
    pub(super) is_remote: bool,
    /// The queried agent.
    pub(super) node: String,
    /// Whether there is a leader.
    pub(super) has_leader: bool,
    /// Number of additional voters that may fail; `None` without a leader.
    pub(super) failure_tolerance: Option<usize>,
    /// The highest `bootstrap_expect` of the running servers, or zero if it is not known.
    pub(super) expected_servers: usize,
    pub(super) servers: Vec<ServerStatus>,
    /// The datacenters, or `None` if the server runs Consul.
    pub(super) datacenters: Option<Vec<DatacenterBody>>,
    /// The problems that the server found in the federation. The JSON output has them among the other problems.
    #[serde(skip)]
    pub(super) federation_problems: Vec<FederationProblem>,
    /// The critical checks, except those of nodes and instances in maintenance.
    pub(super) critical_checks: Vec<CriticalCheck>,
    pub(super) maintenance: Vec<MaintenanceStatus>,
    /// Failed nodes that the mass-failure guard keeps in service.
    pub(super) kept_nodes: Vec<String>,
    /// Live agents that announce that their check results do not reach the servers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) stalled_nodes: Vec<String>,
    /// The nodes that fail to keep their idle Consul agent current during a migration.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) failing_handbacks: Vec<String>,
    /// Nodes that an agent has registered but that have no liveness check, so that their failure would go unnoticed.
    pub(super) unmonitored_nodes: Vec<String>,
    /// The status of ACL replication from the primary datacenter, or `None` if this datacenter does not replicate.
    pub(super) acl_copy: Option<AclCopy>,
    /// This agent's registrations that ACLs deny, with the reasons.
    #[serde(rename = "BlockedByACLs")]
    pub(super) blocked_by_acls: BTreeMap<String, String>,
    /// Changed keys that a reload of this agent could not apply, with the remedy.
    pub(super) unapplied_keys: BTreeMap<String, String>,
    /// Invalid definitions that this agent skipped, as a map from source location to reason.
    pub(super) left_out: BTreeMap<String, String>,
    /// The failed servers at whose address another datacenter responds, with that address.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) foreign_servers: BTreeMap<String, String>,
    /// This agent's Nacos server, or `None` if it is disabled.
    pub(super) nacos: Option<NacosStatus>,
    /// This agent's xDS server, or `None` if it is disabled.
    pub(super) xds: Option<XdsStatus>,
    /// The leases of nodes without an agent.
    pub(super) leases: Vec<NodeLeaseBody>,
    /// Number of invitations that can still be redeemed, or `None` if it is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) open_invitations: Option<usize>,
    /// Number of enrolled hosts, or `None` if it is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) enrolled_hosts: Option<usize>,
    /// The backups of the queried server, or `None` if its files cannot be read from here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) backup: Option<BackupStatus>,
    /// The last rotation of the built-in CA, or `None` if there is no such CA or it is not known.
    #[serde(rename = "CA", skip_serializing_if = "Option::is_none")]
    pub(super) ca: Option<CaStatusBody>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) gossip_key: Option<GossipKeyStage>,
    /// Where the agent sends requests during a migration from Consul. While that is Consul, nothing else is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) takeover: Option<TakeoverRoute>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) takeover_routes: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) idle_consul: Option<IdleConsulStatus>,
    /// Queries that failed, with the reasons.
    pub(super) unanswered: Vec<String>,
}

/// A server of the datacenter.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ServerStatus {
    pub(super) name: String,
    pub(super) address: String,
    /// `leader`, `voter`, `non-voter`, or empty if unknown.
    pub(super) role: String,
    /// Whether gossip reports it as alive.
    pub(super) is_alive: bool,
    /// Whether Autopilot considers it healthy. Without a leader, whether it is alive.
    pub(super) is_healthy: bool,
    /// The time at which its health last changed.
    pub(super) since: Option<Timestamp>,
    /// Number of log entries by which it trails the leader.
    pub(super) lag: Option<u64>,
    /// Milliseconds since the leader last heard from it.
    pub(super) last_contact_ms: Option<u64>,
    /// The step that the server must complete before it can vote again: `log` or `voters`. `None` if its Raft log is
    /// complete.
    pub(super) recovery_awaits: Option<String>,
    /// Its provisional catalog, if it has one.
    pub(super) provisional: Option<ProvisionalSummary>,
    pub(super) is_read_replica: bool,
    pub(super) vitals: VitalsBody,
    pub(super) version: String,
    pub(super) certificate_ends: Option<Timestamp>,
    #[serde(rename = "ImportedCAEnds", skip_serializing_if = "Option::is_none")]
    pub(super) imported_ca_ends: Option<Timestamp>,
}

/// The status of ACL replication from the primary datacenter.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct AclCopy {
    /// The primary datacenter.
    pub(super) source: String,
    /// The time of the last successful replication, or `None` if there was none.
    pub(super) confirmed: Option<Timestamp>,
    /// The reason replication is currently failing.
    pub(super) error: Option<String>,
}

/// The load of an agent's Nacos server.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NacosStatus {
    /// The HTTP port.
    pub(super) port: u64,
    /// Number of gRPC clients.
    pub(super) connections: u64,
    pub(super) ephemeral_instances: u64,
}

/// The load of an agent's xDS server.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct XdsStatus {
    pub(super) port: u64,
    pub(super) streams: u64,
}

/// A critical check.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CriticalCheck {
    pub(super) node: String,
    #[serde(rename = "CheckID")]
    pub(super) check_id: String,
    pub(super) name: String,
    /// The service it belongs to, or empty.
    pub(super) service: String,
    /// The time it became critical, or `None` if that was before the responding server started.
    pub(super) since: Option<Timestamp>,
    /// The first line of its output.
    pub(super) output: String,
    /// The cause of the failure, followed by what was probed.
    pub(super) cause: String,
}

/// A node or instance in maintenance.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct MaintenanceStatus {
    pub(super) node: String,
    /// The instance, or empty for the whole node.
    #[serde(rename = "ServiceID")]
    pub(super) service_id: String,
    /// See [`CriticalCheck::since`].
    pub(super) since: Option<Timestamp>,
    /// Empty if none was given.
    pub(super) reason: String,
}

impl ClusterStatus {
    /// Queries the agent about `datacenter`, or about its own. Fails only if the agent or that datacenter does not
    /// respond. Later failures are recorded in the status.
    pub(super) async fn query(client: &Client, datacenter: Option<&str>) -> anyhow::Result<Self> {
        let takeover = match fetch(client, takeover::route(), None).await {
            Err(reason) if reason.contains(TRIBUNE_IS_IDLE) => anyhow::bail!("Error: {TRIBUNE_IS_IDLE}."),
            route => route.ok().filter(|route| !route.finished),
        };
        let mut route_only = Self { takeover, ..Self::default() };
        if route_only.is_proxied() {
            route_only.has_leader = takeover.is_some_and(|route| !route.paused)
                && fetch(client, status::leader(), datacenter).await.is_ok_and(|address| !address.is_empty());
            return Ok(route_only);
        }

        let mut own = match client.query(&agent::info()).await {
            Ok(own) => own.value,
            Err(error) => return Err(explain_failure(client, &error).await),
        };
        if let Some(reason) = own.stats.get("enrollment").and_then(|stats| stats.get("lost")) {
            anyhow::bail!("Error: {reason}.");
        }
        if let Some(name) = datacenter.filter(|name| !name.eq_ignore_ascii_case(&own.config.datacenter)) {
            let leader = fetch(client, status::leader(), Some(name)).await.map_err(|reason| {
                anyhow::anyhow!("Error querying datacenter {name}: {reason}\nTo see its state: tribune federation")
            })?;
            let status = Self::query_servers(client, Some(name), async { !leader.is_empty() }).await;
            return Ok(Self { datacenter: name.to_owned(), node: own.config.node_name, ..status });
        }

        let number = |section: &str, name: &str| {
            own.stats.get(section).and_then(|stats| stats.get(name)?.parse().ok()).unwrap_or_default()
        };
        let nacos = own.stats.contains_key("nacos").then(|| NacosStatus {
            port: number("nacos", "port"),
            connections: number("nacos", "connections"),
            ephemeral_instances: number("nacos", "ephemeral_instances"),
        });

        let xds = XdsStatus { port: number("xds", "port"), streams: number("xds", "streams") };
        let xds = own.stats.contains_key("xds").then_some(xds);
        let has_leader = async { fetch(client, status::leader(), None).await.is_ok_and(|address| !address.is_empty()) };
        Ok(Self {
            backup: open_source(&own).and_then(|source| source.status()).ok(),
            blocked_by_acls: own.stats.remove("blocked_by_acls").unwrap_or_default(),
            foreign_servers: own.stats.remove("foreign_servers").unwrap_or_default(),
            unapplied_keys: own.stats.remove("unapplied_keys").unwrap_or_default(),
            left_out: own.stats.remove("left_out").unwrap_or_default(),
            nacos,
            xds,
            takeover,
            takeover_routes: own.stats.remove("takeover_routes").unwrap_or_default(),
            datacenter: own.config.datacenter,
            node: own.config.node_name,
            ..Self::query_servers(client, None, has_leader).await
        })
    }

    /// Returns whether the agent passes requests to Consul, or holds them.
    pub(super) fn is_proxied(&self) -> bool {
        self.takeover.is_some_and(|route| route.paused || route.registry == ActiveRegistry::Consul)
    }

    /// Collects what the servers of the `remote` datacenter, or of the local one, report.
    async fn query_servers(client: &Client, remote: Option<&str>, has_leader: impl Future<Output = bool>) -> Self {
        // An agent knows only the members of its own datacenter.
        let members =
            async { if remote.is_some() { Ok(Vec::new()) } else { fetch(client, agent::members(), None).await } };
        let (has_leader, members, autopilot, federation, checks, kept, since, acl_copy) = tokio::join!(
            has_leader,
            members,
            fetch(client, operator::autopilot_state(), remote),
            with_timeout(query_federation(client, remote)),
            // Use stale reads, so that checks are also shown without a leader.
            fetch(client, health::state("critical").stale(), remote),
            fetch(client, health::state("passing").stale().filter(format!("Output == {KEPT_OUTPUT:?}")), remote),
            fetch(client, operator::status_since(), remote),
            fetch(client, operator::acl_replication(), remote),
        );
        let leases = if has_leader { fetch(client, catalog::leases(), remote).await } else { Ok(Vec::new()) };
        let open_invitations = if has_leader && remote.is_none() { count_open_invitations(client).await } else { None };
        // These need the same permission.
        let hosts = if open_invitations.is_some() { fetch(client, invitation::hosts(), None).await.ok() } else { None };
        let ca = if open_invitations.is_some() { fetch(client, ca::status(), None).await.ok() } else { None };
        let unmonitored = if has_leader { query_unmonitored(client, remote).await } else { Ok(Vec::new()) };
        let mut unanswered = Vec::new();
        let mut members = or_note(members, "the members", &mut unanswered);
        let is_consul = matches!(federation, Ok(None));
        let federation = or_note(federation, "the datacenters", &mut unanswered).unwrap_or_default();
        if let (Ok(report), Ok(critical), Ok(kept)) = (&autopilot, &checks, &kept) {
            members.retain(|member| !is_forgotten(member, report, critical.iter().chain(kept)));
        }
        let mut checks = or_note(checks, "the critical checks", &mut unanswered);
        let kept = or_note(kept, "the nodes kept after a mass failure", &mut unanswered);
        let unmonitored_nodes = or_note(unmonitored, "the nodes that gossip does not monitor", &mut unanswered);

        let has_acls = !acl_copy.as_ref().is_err_and(|reason| reason.contains(ACL_DISABLED));
        let acl_copy = (has_leader && has_acls).then(|| or_note(acl_copy, "ACL replication", &mut unanswered));

        // Autopilot has no state without a leader, and briefly none after an election.
        let autopilot = autopilot.and_then(|report| match report.servers.is_empty() {
            true => Err("the new leader has not checked them yet".to_owned()),
            false => Ok(report),
        });
        // Another datacenter gets no token, so with ACLs it tells only which of its servers are alive.
        let lacks_token = remote.is_some() && autopilot.as_ref().is_err_and(|it| it.contains("Permission denied"));
        let listed = if lacks_token { list_servers(client, remote).await } else { Ok(Vec::new()) };
        let listed = or_note(listed, "the servers", &mut unanswered);
        let autopilot =
            (has_leader && !lacks_token).then(|| or_note(autopilot, "the servers' health", &mut unanswered));
        let autopilot = autopilot.filter(|report| !report.servers.is_empty());
        let removed = autopilot.as_ref().map(|report| removed_servers(&members, report)).unwrap_or_default();
        members.retain(|member| !removed.contains(&member.name));
        checks.retain(|check| !(removed.contains(&check.node) && check.check_id == LIVENESS_CHECK));

        let since = since.unwrap_or_default().into_iter();
        let since = since.filter_map(|it| Some(((it.node, it.check_id), it.since?.parse().ok()?))).collect();
        Self {
            is_remote: remote.is_some(),
            has_leader,
            failure_tolerance: autopilot.as_ref().map(|report| report.failure_tolerance),
            gossip_key: autopilot.as_ref().and_then(|report| report.gossip_key),
            expected_servers: expected_servers(&members),
            servers: if lacks_token { listed } else { server_statuses(&members, autopilot.as_ref()) },
            datacenters: (!is_consul).then_some(federation.datacenters),
            federation_problems: federation.problems,
            maintenance: maintenance(&checks, &since),
            critical_checks: critical_checks(checks, &since),
            kept_nodes: kept.into_iter().map(|check| check.node).collect(),
            stalled_nodes: members.iter().filter(|member| is_stalled(member)).map(|it| it.name.clone()).collect(),
            failing_handbacks: failing_handbacks(members.iter().filter(|member| is_alive(member))),
            unmonitored_nodes,
            acl_copy: acl_copy.and_then(read_acl_copy),
            idle_consul: IdleConsulStatus::of(servers(&members).filter(|server| is_alive(server))),
            // Consul has no leases.
            leases: leases.unwrap_or_default(),
            open_invitations,
            enrolled_hosts: hosts.as_ref().map(Vec::len),
            ca,
            unanswered,
            ..Self::default()
        }
    }
}

/// Returns the servers as the gossip of their datacenter reports them.
async fn list_servers(client: &Client, remote: Option<&str>) -> Result<Vec<ServerStatus>, String> {
    let listed = fetch(client, operator::servers(), remote).await?.servers;
    if listed.is_empty() {
        return Err("Permission denied: the token may not read their nodes".to_owned());
    }
    let describe = |server: ServerBody| ServerStatus {
        name: server.name,
        address: without_port(&server.address),
        is_alive: server.alive,
        is_healthy: server.alive,
        version: server.version,
        ..ServerStatus::default()
    };
    Ok(listed.into_iter().map(describe).collect())
}

fn without_port(address: &str) -> String {
    address.parse().map_or_else(|_| address.to_owned(), |address: SocketAddr| address.ip().to_string())
}

/// Checks the permission first, because a denied request would show up in `tribune acl status`.
async fn count_open_invitations(client: &Client) -> Option<usize> {
    if with_timeout(client.is_allowed("acl", "", "read")).await != Ok(true) {
        return None;
    }
    let invitations = fetch(client, invitation::list(), None).await.ok()?;
    Some(invitations.iter().filter(|invitation| invitation.is_open()).count())
}

/// Returns the nodes of agents that stay without a liveness check.
async fn query_unmonitored(client: &Client, remote: Option<&str>) -> Result<Vec<String>, String> {
    let mut names = fetch_unmonitored(client, remote).await?;
    for _ in 0..MONITORING_PAUSES_MAX {
        if names.is_empty() {
            break;
        }
        sleep(MONITORING_PAUSE).await;
        names = &names & &fetch_unmonitored(client, remote).await?;
    }
    Ok(names.into_iter().collect())
}

async fn fetch_unmonitored(client: &Client, remote: Option<&str>) -> Result<BTreeSet<String>, String> {
    let nodes = fetch(client, catalog::nodes().stale(), remote).await?;
    let liveness = health::state("any").stale().filter(format!("CheckID == {LIVENESS_CHECK:?}"));
    Ok(unmonitored_nodes(nodes, &fetch(client, liveness, remote).await?))
}

fn unmonitored_nodes(nodes: Vec<NodeBody>, liveness: &[HealthCheck]) -> BTreeSet<String> {
    let monitored: BTreeSet<&String> =
        liveness.iter().filter(|it| it.service_id.is_empty()).map(|it| &it.node).collect();
    let agents = nodes.into_iter().filter(|node| node.meta.contains_key(AGENT_META_KEY));
    agents.map(|node| node.node).filter(|name| !monitored.contains(name)).collect()
}

/// Adds the replication error to a denial: a secondary that has never replicated rejects every token.
async fn explain_failure(client: &Client, error: &Error) -> anyhow::Error {
    let failure = request_failed("Error querying agent", error);
    if matches!(error, Error::Refused { status: 403, .. })
        && let Ok(replication) = fetch(client, operator::acl_replication(), None).await
        && let Some(AclCopy { source, error: Some(reason), .. }) = read_acl_copy(replication)
    {
        return anyhow::anyhow!("{failure:#}\nACL replication from {source} is failing: {reason}");
    }
    failure
}

fn read_acl_copy(response: AclReplicationBody) -> Option<AclCopy> {
    // The API represents "never" as the year 1.
    let time = |text: &str| text.parse().ok().filter(|at: &Timestamp| at.as_second() > 0);
    let confirmed = time(&response.last_success);
    let failed = time(&response.last_error);
    let is_failing = failed > confirmed || (confirmed.is_none() && !response.last_error_message.is_empty());
    response.enabled.then(|| AclCopy {
        source: response.source_datacenter,
        confirmed,
        error: is_failing.then_some(response.last_error_message),
    })
}

/// Returns the response, or records the failure and returns the default value.
fn or_note<T: Default>(response: Result<T, String>, description: &str, unanswered: &mut Vec<String>) -> T {
    response.unwrap_or_else(|reason| {
        unanswered.push(format!("{description} ({reason})"));
        T::default()
    })
}

fn tag<'a>(member: &'a MemberBody, name: &str) -> Option<&'a str> {
    member.tags.get(name).map(String::as_str)
}

fn is_alive(member: &MemberBody) -> bool {
    MemberStatus::from_number(member.status) == Some(MemberStatus::Alive)
}

fn is_stalled(member: &MemberBody) -> bool {
    is_alive(member) && SyncLag::from_tags(&member.tags) == Some(SyncLag::Stalled)
}

/// Returns the servers that have not left.
fn servers(members: &[MemberBody]) -> impl Iterator<Item = &MemberBody> {
    let is_present = |member: &&MemberBody| MemberStatus::from_number(member.status) != Some(MemberStatus::Left);
    members.iter().filter(|member| tag(member, "role") == Some("consul")).filter(is_present)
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
        && !failures.any(|check| check.node == member.name && check.check_id == LIVENESS_CHECK)
}

/// Returns the stopped servers that Autopilot has removed from Raft, as it does after scaling down. They still count as
/// failed while the datacenter has fewer voters than its servers expect.
fn removed_servers(members: &[MemberBody], autopilot: &AutopilotState) -> BTreeSet<String> {
    let expected = expected_servers(members);
    let voters = autopilot.servers.values().filter(|it| matches!(it.status.as_str(), "leader" | "voter")).count();
    let is_removed = |server: &&MemberBody| {
        voters >= expected && !is_alive(server) && autopilot.servers.values().all(|it| it.name != server.name)
    };
    servers(members).filter(is_removed).map(|server| server.name.clone()).collect()
}

fn server_statuses(members: &[MemberBody], autopilot: Option<&AutopilotState>) -> Vec<ServerStatus> {
    let reports = || autopilot.into_iter().flat_map(|report| report.servers.values());
    let furthest = reports().find(|it| it.status == "leader").map(|leader| leader.last_index);
    let of_member = |member: &MemberBody| {
        let report = reports().find(|it| it.name == member.name);
        let time_in = |name: &str| Timestamp::from_second(tag(member, name)?.parse().ok()?).ok();
        let mut server = ServerStatus {
            name: member.name.clone(),
            address: member.addr.clone(),
            is_alive: is_alive(member),
            is_healthy: is_alive(member),
            recovery_awaits: tag(member, RECOVERY_TAG).map(str::to_owned),
            provisional: member.provisional_catalog(),
            is_read_replica: tag(member, "read_replica").is_some(),
            version: tag(member, "tribune").or_else(|| tag(member, "build")).unwrap_or_default().to_owned(),
            certificate_ends: time_in(CERTIFICATE_END_TAG),
            imported_ca_ends: time_in(IMPORTED_CA_END_TAG),
            ..ServerStatus::default()
        };
        if let Some(report) = report {
            add_report(&mut server, report, furthest);
        }
        server
    };

    // Autopilot is the only source for another datacenter, and for the members that this agent does not list.
    let of_report = |report: &AutopilotServer| {
        let mut server = ServerStatus {
            name: report.name.clone(),
            address: without_port(&report.address),
            is_alive: report.node_status == MemberStatus::Alive.as_str(),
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
    if report.status != "leader" && server.is_alive {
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
