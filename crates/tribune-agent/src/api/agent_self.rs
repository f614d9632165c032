//! The data behind `/v1/agent/self` and `info`: the effective configuration and per-component statistics, without
//! secrets.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::Arc;
use std::time::SystemTime;

use tokio::sync::watch;
use tribune_api::agent::{AgentFacts, AgentSelf, AgentSelfConfig, CoordinateBody, MemberBody, StatsSection};
use tribune_api::diagnosis::{AgentFinding, BackupStatus, NacosStatus, XdsStatus};
use tribune_core::Node as Record;
use tribune_core::acl::DefaultPolicy;
use tribune_core::acl::TokenSecret;
use tribune_core::check::ExternalSummary;
use tribune_core::coordinate::Coordinate;
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_local::{LocalAgent, SyncToken, node_subject};
use tribune_raft::ClusterView;
use tribune_takeover::ConsulDatacenters;
use tribune_xds::XdsServer;

use super::debug_config::{debug_config, go_duration};
use crate::acl::agent_tokens::AgentTokenStore;
use crate::callers::CallerLog;
use crate::config::settings::{AgentTokenPurpose, Settings};
use crate::diagnosis::alerts::channel::AlertChannel;
use crate::federation::Federation;
use crate::federation::kv_replication::status::KvCopyStatus;
use crate::identity::credential_client::NOT_ENROLLED;
use crate::identity::hosts::host_name::HostName;
use crate::identity::hosts::refused_hosts::RefusedHosts;
use crate::identity::security::NodeSecurity;
use crate::listeners::sockets::ServedAddresses;
use crate::live_settings::{LiveSettings, ReloadHandle};
use crate::membership::AdvertisedAddresses;
use crate::protocols::nacos::NacosFrontend;
use crate::role::RunningRole;
use crate::server::external_checks::rounds::external_findings;
use crate::{membership, version};

/// The handles that `/v1/agent/self` reads. It reports on every part of the agent, and changes none.
pub(crate) struct AgentDescriber {
    pub(crate) settings: Arc<LiveSettings>,
    pub(crate) record: Record,
    pub(crate) advertised: AdvertisedAddresses,
    pub(crate) served: ServedAddresses,
    pub(crate) role: RunningRole,
    pub(crate) lan_pool: GossipPool,
    pub(crate) local_agent: LocalAgent,
    pub(crate) security: NodeSecurity,
    pub(crate) callers: Arc<CallerLog>,
    pub(crate) tokens: Arc<AgentTokenStore>,
    pub(crate) host_name: HostName,
    pub(crate) refused_hosts: Arc<RefusedHosts>,
    pub(crate) nacos: Option<NacosFrontend>,
    pub(crate) xds: Option<Arc<XdsServer>>,
    pub(crate) consul_datacenters: Option<Arc<ConsulDatacenters>>,
    pub(crate) reloads: ReloadHandle,
    pub(crate) alerts: AlertChannel,
    /// `None` on a client agent.
    pub(crate) kv_copies: Option<KvCopyStatus>,
    pub(crate) backup: watch::Receiver<Option<BackupStatus>>,
    pub(crate) external_checks: watch::Receiver<ExternalSummary>,
    pub(crate) foreign_servers: watch::Receiver<BTreeMap<String, String>>,
}

/// Returns the member with this ID as the API lists it.
pub(super) fn own_member(pool: &GossipPool, id: &str) -> MemberBody {
    pool.members().iter().find(|member| member.id == id).map(membership::api_member).unwrap_or_default()
}

pub(super) fn describe_agent(node: &AgentDescriber) -> AgentSelf {
    let record = &node.record;
    let settings = node.settings.load();
    AgentSelf {
        config: AgentSelfConfig {
            datacenter: settings.datacenter.to_string(),
            primary_datacenter: node.role.primary_datacenter(&settings.primary_datacenter).to_string(),
            node_name: record.name.to_string(),
            node_id: record.id.to_string(),
            revision: version::REVISION.to_owned(),
            server: settings.cluster.is_server(),
            version: version::CONSUL.to_owned(),
            build_date: String::new(),
        },
        debug_config: debug_config(node, &settings),
        coord: Some(CoordinateBody::from(&node_coordinate(node, record))),
        member: own_member(&node.lan_pool, &record.id),
        stats: agent_stats(node, &settings),
        meta: membership::own_node_record(&settings, &record.id)
            .meta
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect(),
        backup: node.backup.borrow().clone(),
        findings: agent_findings(node, &settings),
    }
}

/// Returns what only this agent has noticed. The last entries are the first that a server omits from its tag.
fn agent_findings(node: &AgentDescriber, settings: &Settings) -> Vec<AgentFinding> {
    let mut findings = Vec::new();
    // The remedy is for enrolled hosts. Other agents share no key, and their log has the conflict.
    if node.security.trust.is_enrolled() {
        findings.extend(node.lan_pool.duplicates().into_iter().map(|agents| AgentFinding::HostCloned {
            are_both_running: agents.are_both_running(),
            first: agents.first.ip(),
            second: agents.second.ip(),
            node: agents.name,
        }));
    }
    findings.extend(settings.dns.limited_client.address().map(|client| AgentFinding::DnsClientLimited { client }));
    findings.extend(settings.dns.refused_client.address().map(|client| AgentFinding::RecursionRefused { client }));
    findings.extend(external_findings(&node.external_checks.borrow()));
    if let Some(copies) = &node.kv_copies {
        findings.extend(copies.describe_kv_copies().iter().filter_map(AgentFinding::of_kv_copy));
    }
    if let RunningRole::Server(server, _) = &node.role {
        findings.extend(node.refused_hosts.findings(server.replica.state().acl()));
    }
    findings.extend(node.callers.findings());
    findings
}

/// Returns the node's network coordinate: on a server the one in the catalog, and otherwise the measured one.
fn node_coordinate(node: &AgentDescriber, record: &Record) -> Coordinate {
    let known = node.role.replica().and_then(|it| it.state().coordinate(record.name.folded().as_str()).cloned());
    known.or_else(|| node.lan_pool.coordinate()).unwrap_or_else(Coordinate::unknown)
}

fn agent_stats(node: &AgentDescriber, settings: &Settings) -> BTreeMap<String, StatsSection> {
    let build = [
        ("prerelease", String::new()),
        ("revision", version::REVISION.to_owned()),
        ("version", version::CONSUL.to_owned()),
    ];
    let mut stats = BTreeMap::from([
        agent_section(node),
        named_section("build", build),
        runtime_section(),
        pool_section("serf_lan", node.lan_pool.members().iter(), node.lan_pool.is_encrypted()),
    ]);
    stats.extend(node.security.certificate_expiry().map(certificate_section));
    agent_facts(node, settings).add_to(&mut stats);
    match &node.role {
        RunningRole::Server(server, federation) => {
            let cluster = server.replica.cluster();
            let known = federation.as_ref().map_or(1, |it| it.forwarder.datacenters().len());
            stats.extend([server_section(settings, &cluster, known), raft_section(&cluster, node.record.id.as_str())]);
            stats.extend(federation.as_ref().map(|it| pool_section("serf_wan", it.members().iter(), false)));
            stats.extend(federation.as_deref().into_iter().flat_map(link_sections));
        }
        RunningRole::Client(uplink) => {
            let known = node.lan_pool.members().servers().len();
            let last_contact =
                uplink.last_contact().map_or("never".to_owned(), |contact| go_duration(contact.elapsed()));
            let entries =
                [("known_servers", known.to_string()), ("last_answer", last_contact), ("server", "false".to_owned())];
            stats.extend([named_section("consul", entries)]);
        }
    }
    stats
}

fn agent_facts(node: &AgentDescriber, settings: &Settings) -> AgentFacts {
    let refusals = node.security.refusals.current();
    let foreign_servers = node.foreign_servers.borrow().clone();
    let mut blocked = node.local_agent.denied_registrations();
    let blocked_node = blocked.remove_entry(&node_subject(&node.record.name));
    AgentFacts {
        version: version::TRIBUNE.to_owned(),
        nacos: nacos_status(node),
        xds: xds_status(node),
        preferred_zone: settings.dns.zone.preference.as_ref().map(|preference| preference.zone.to_string()),
        alerts: node.alerts.alert_status(),
        webhook_elsewhere: node.alerts.webhook_elsewhere(),
        lost_enrollment: node.host_name.has_lost_name().then(|| NOT_ENROLLED.to_owned()),
        reload_failed: node.reloads.has_failed(),
        allows_anonymous: settings.tls.trust.is_enrolled() && settings.acl.default_policy == DefaultPolicy::Allow,
        refused_connections: refusals.into_iter().map(|(address, reason)| (address.to_string(), reason)).collect(),
        foreign_servers,
        blocked_node: blocked_node.into_iter().collect(),
        blocked_by_acls: blocked,
        left_out: left_out_definitions(settings),
        takeover_routes: node.consul_datacenters.as_ref().map(|it| it.routes()).unwrap_or_default(),
        unapplied_keys: settings.unapplied.clone(),
        without_token: services_without_token(node, settings),
    }
}

fn pool_section<'a>(
    name: &str,
    members: impl Iterator<Item = &'a GossipMember>,
    has_keyring: bool,
) -> (String, StatsSection) {
    let statuses: Vec<MemberStatus> = members.map(|member| member.status).collect();
    let count = |status| statuses.iter().filter(|it| **it == status).count().to_string();
    let entries = [
        ("encrypted", has_keyring.to_string()),
        ("failed", count(MemberStatus::Failed)),
        ("left", count(MemberStatus::Left)),
        ("members", statuses.len().to_string()),
    ];
    named_section(name, entries)
}

/// Lists the definitions that were skipped as invalid, by location, with the reason.
pub(crate) fn left_out_definitions(settings: &Settings) -> StatsSection {
    settings.left_out.iter().map(|fault| (fault.location.to_string(), fault.text.clone())).collect()
}

/// Lists the names of the services that are synced to the catalog without a token, keyed by ID.
fn services_without_token(node: &AgentDescriber, settings: &Settings) -> StatsSection {
    if !settings.acl.enabled {
        return StatsSection::new();
    }
    let tokens = node.tokens.load();
    let has_none = |token: SyncToken| match token {
        SyncToken::Client(Some(_)) => false,
        SyncToken::Client(None) => tokens.get(AgentTokenPurpose::Default).is_none(),
        SyncToken::File => tokens.for_use(AgentTokenPurpose::ConfigFileServiceRegistration) == TokenSecret::ANONYMOUS,
        SyncToken::Agent => tokens.for_use(AgentTokenPurpose::Agent) == TokenSecret::ANONYMOUS,
    };
    let snapshot = node.local_agent.snapshot();
    let without = snapshot.services().filter(|service| has_none(service.sync_token()));
    without.map(|service| (service.instance.id.to_string(), service.instance.name.to_string())).collect()
}

/// The state of the links to each other datacenter.
fn link_sections(federation: &Federation) -> Vec<(String, StatsSection)> {
    let others = federation.link_statistics();
    let sections = others.iter().map(|link| {
        let last = link.last_answer.map_or("never".to_owned(), |last| go_duration(last.elapsed()));
        let entries = [
            ("gateways", link.gateways.to_string()),
            ("gateways_up", link.gateways_up.to_string()),
            ("last_answer", last),
            ("round_trip", link.round_trip.map_or_else(String::new, go_duration)),
        ];
        named_section(&format!("wan_link_{}", link.datacenter), entries)
    });
    sections.collect()
}

/// Reports the expiry of the certificate presented to other nodes.
fn certificate_section(expires_at: SystemTime) -> (String, StatsSection) {
    let left = expires_at.duration_since(tribune_clock::now()).unwrap_or_default();
    let expires_at = expires_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let entries =
        [("expires_in_seconds", left.as_secs().to_string()), ("expires_unix", expires_at.as_secs().to_string())];
    named_section("tls", entries)
}

fn nacos_status(node: &AgentDescriber) -> Option<NacosStatus> {
    let stats = node.nacos.as_ref()?.server.stats();
    Some(NacosStatus {
        port: node.served.nacos.first().map_or(0, |address| address.port().into()),
        connections: stats.connections as u64,
        ephemeral_instances: stats.ephemeral_instances as u64,
        watches: stats.watches as u64,
    })
}

fn xds_status(node: &AgentDescriber) -> Option<XdsStatus> {
    let stats = node.xds.as_ref()?.stats();
    let port = node.served.xds.first().map_or(0, |address| address.port().into());
    Some(XdsStatus { port, streams: stats.streams as u64, watches: stats.watches as u64 })
}

fn agent_section(node: &AgentDescriber) -> (String, StatsSection) {
    let local = node.local_agent.stats();
    let entries = [
        ("check_monitors", local.check_monitors.to_string()),
        ("check_ttls", local.check_ttls.to_string()),
        ("checks", local.checks.to_string()),
        ("services", local.services.to_string()),
    ];
    named_section("agent", entries)
}

fn server_section(settings: &Settings, cluster: &ClusterView, datacenters: usize) -> (String, StatsSection) {
    let leader = cluster.leader.as_ref().map(|leader| leader.address.to_string());
    let entries = [
        ("acl", if settings.acl.enabled { "enabled" } else { "disabled" }.to_owned()),
        ("bootstrap", settings.cluster.bootstraps_alone().to_string()),
        ("known_datacenters", datacenters.to_string()),
        ("leader", cluster.is_leader.to_string()),
        ("leader_addr", leader.unwrap_or_default()),
        ("server", "true".to_owned()),
    ];
    named_section("consul", entries)
}

fn raft_section(cluster: &ClusterView, own_id: &str) -> (String, StatsSection) {
    // As in Consul, the peers of a voter are the other voters, and a non-voter has none.
    let voters = || cluster.servers.iter().filter(|it| it.voter);
    let peers = if voters().any(|it| it.server.id == own_id) { voters().count() - 1 } else { 0 };
    let state = if cluster.is_leader { "Leader" } else { "Follower" };
    let diverged: Vec<&str> = cluster.diverged.iter().map(|server| server.name.as_str()).collect();
    let members = cluster.servers.iter().map(|it| {
        let suffrage = if it.voter { "Voter" } else { "Nonvoter" };
        format!("{{Suffrage:{suffrage} ID:{} Address:{}}}", it.server.id, it.server.address)
    });
    let entries = [
        ("applied_index", cluster.applied.to_string()),
        ("commit_index", cluster.commit.to_string()),
        ("diverged_servers", diverged.join(" ")),
        ("last_contact", cluster.last_contact.map_or("never".to_owned(), go_duration)),
        ("last_log_index", cluster.last_log.to_string()),
        ("last_snapshot_index", cluster.snapshot.to_string()),
        ("latest_configuration", format!("[{}]", members.collect::<Vec<_>>().join(" "))),
        ("num_peers", peers.to_string()),
        ("protocol_version", "3".to_owned()),
        ("state", state.to_owned()),
        ("term", cluster.term.to_string()),
    ];
    named_section("raft", entries)
}

fn runtime_section() -> (String, StatsSection) {
    let usage = tribune_os::ProcessUsage::now();
    let measured = |value: Option<u64>| value.map_or("unknown".to_owned(), |value| value.to_string());
    let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
    let entries = [
        ("arch", std::env::consts::ARCH.to_owned()),
        ("cpu_count", processors.to_string()),
        ("open_files", measured(usage.open_files)),
        ("os", std::env::consts::OS.to_owned()),
        ("resident_bytes", measured(usage.resident_bytes)),
        ("threads", measured(usage.threads)),
    ];
    named_section("runtime", entries)
}

fn named_section<const N: usize>(name: &str, entries: [(&str, String); N]) -> (String, StatsSection) {
    (name.to_owned(), entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
}
