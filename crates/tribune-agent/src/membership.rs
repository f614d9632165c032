//! Members of the gossip pool: the tags that describe them, and their conversion for the catalog, Raft and the API.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use smol_str::SmolStr;
use tribune_api::agent::{MemberBody as Listed, ZONE_TAG};
use tribune_api::servers::ServerBody;
use tribune_api::timestamp::format_rfc3339;
use tribune_core::autopilot::TIE_BREAKER_TAG;
use tribune_core::membership::{AGENT_META_KEY, Liveness, Member, ServerRegistration, SyncLag, VERSION_META_KEY};
use tribune_core::state::ProvisionalStatus;
use tribune_core::{FeatureLevel, InvalidName, Node, NodeName, SmallMap, Timestamp};
use tribune_gossip::{CLUSTER_TAG, GossipMember as Gossiped, MemberSnapshot, MemberStatus, ROLE_TAG, SERVER_ROLE};
use tribune_net::PeerRole;
use tribune_raft::ServerInfo;

use crate::config::settings::{BootstrapMode, NodeRole, Settings};
use crate::version;

pub(crate) use tribune_api::agent::{AWAITS_LOG, CERTIFICATE_END_TAG, IMPORTED_CA_END_TAG, RECOVERY_TAG};

/// Tag added to listed members, with the reason this node has no connection to them.
pub const REFUSED_TAG: &str = "refused";

/// Tag added to a server that is not federated, when it is listed as a WAN member.
pub const ALONE_TAG: &str = "alone";

/// The value of [`ROLE_TAG`] for client agents.
const CLIENT_ROLE: &str = "node";

/// The tag with the address at which other datacenters reach a server.
const WAN_ADDRESS_TAG: &str = "wan_address";

/// The value of [`RECOVERY_TAG`] while the server waits for the other voters to confirm that the log is current.
pub(crate) const AWAITS_VOTERS: &str = "voters";

/// The tag with the index at which a server's state was last restored, if ever.
pub(crate) const RESTORED_TAG: &str = "restored";

/// The tag that shows whether a member has ACLs enabled: `1` or `0`.
pub(crate) const ACCESS_CONTROL_TAG: &str = "acls";

/// The tag of an agent that stands in front of a Consul agent.
pub const TAKEOVER_TAG: &str = "takeover";

/// The tag of an agent whose configuration has `alerts.webhook`.
pub(crate) const WEBHOOK_TAG: &str = "webhook";

/// The tag with a member's metrics port, if it has one.
pub(crate) const METRICS_PORT_TAG: &str = "metrics_port";

/// The tags with a member's Tribune version and feature level.
const RELEASE: &str = "tribune";
const FEATURE_LEVEL: &str = "feature_level";

/// The tags that determine whether and where a member is called as a server, and its role in Raft.
pub(crate) const ROLE_TAGS: &[&str] =
    &[ROLE_TAG, "port", "read_replica", TIE_BREAKER_TAG, CLUSTER_TAG, FEATURE_LEVEL, WAN_ADDRESS_TAG];

/// The tags for which the leader takes a member's instances out of service.
pub(crate) const HARMFUL_TAGS: &[(&str, &str)] = &[(SyncLag::TAG, SyncLag::Stalled.as_str())];

/// How long after a member's return its tags may still be those of its previous process. They travel separately.
const TAG_DELAY: Duration = Duration::from_secs(1);

/// This node's advertised addresses, with automatically chosen ports resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AdvertisedAddresses {
    /// RPC address within the datacenter. `None` on client agents.
    pub(crate) rpc: Option<SocketAddr>,
    /// LAN gossip address.
    pub(crate) lan: SocketAddr,
    /// Address for other datacenters.
    pub(crate) wan: Option<SocketAddr>,
    /// The local port behind `wan`.
    pub(crate) wan_bind_port: Option<u16>,
    /// The metrics port, at the address of `lan`.
    pub(crate) metrics_port: Option<u16>,
}

impl AdvertisedAddresses {
    /// Returns the default port for join addresses. This is the node's own, because a deployment uses the same on all
    /// nodes.
    pub(crate) fn gossip_port(&self, wan: bool) -> u16 {
        match self.wan_bind_port {
            Some(port) if wan => port,
            _ => self.lan.port(),
        }
    }
}

pub(crate) fn own_node_record(settings: &Settings, id: &str) -> Node {
    let mut meta = settings.identity.meta.clone();
    // Clients filter by it; the whole datacenter is one segment.
    meta.insert(AGENT_META_KEY.to_owned(), String::new());
    meta.insert(VERSION_META_KEY.to_owned(), version::CONSUL.to_owned());
    Node {
        name: settings.identity.name.clone(),
        id: id.into(),
        address: settings.network.advertise.to_string().into(),
        tagged_addresses: to_small_map(&settings.network.tagged_addresses),
        meta: to_small_map(&meta),
        locality: settings.identity.locality.clone().map(Into::into),
    }
}

/// The tags of this node in the pool.
pub(crate) fn gossip_tags(
    settings: &Settings,
    id: &str,
    advertised: &AdvertisedAddresses,
    uses_tls: bool,
) -> BTreeMap<String, String> {
    let mut tags = BTreeMap::new();
    let mut put = |key: &str, value: String| {
        tags.insert(key.to_owned(), value);
    };
    put(ACCESS_CONTROL_TAG, u8::from(settings.acl.enabled).to_string());
    // Nomad finds the version only if a colon follows it.
    put("build", format!("{}:{:.8}", version::CONSUL, version::REVISION));
    put(RELEASE, version::TRIBUNE.to_owned());
    put("dc", settings.datacenter.to_string());
    put("id", id.to_owned());
    put("segment", String::new());
    if let Some(port) = advertised.metrics_port {
        put(METRICS_PORT_TAG, port.to_string());
    }
    if settings.takeover.agent.is_some() {
        put(TAKEOVER_TAG, "1".to_owned());
    }
    if settings.alerts.webhook.is_some() {
        put(WEBHOOK_TAG, "1".to_owned());
    }

    put("vsn", "2".to_owned());
    put("vsn_max", "3".to_owned());
    put("vsn_min", "2".to_owned());
    let NodeRole::Server { bootstrap, votes } = settings.cluster.role else {
        put(ROLE_TAG, CLIENT_ROLE.to_owned());
        return tags;
    };
    put(ROLE_TAG, SERVER_ROLE.to_owned());
    put("raft_vsn", "3".to_owned());
    put(FEATURE_LEVEL, FeatureLevel::CURRENT.to_string());
    put("port", advertised.rpc.map_or(0, |rpc| rpc.port()).to_string());
    if let Some(wan) = advertised.wan {
        put("wan_join_port", wan.port().to_string());
        put(WAN_ADDRESS_TAG, wan.to_string());
    }
    if uses_tls {
        put("use_tls", "1".to_owned());
    }
    if !votes {
        put("read_replica", "1".to_owned());
        put("nonvoter", "1".to_owned());
    }
    if settings.cluster.is_tie_breaker {
        put(TIE_BREAKER_TAG, "1".to_owned());
    }
    if let Some(zone) = settings.identity.zone() {
        put(ZONE_TAG, zone.to_owned());
    }
    match bootstrap {
        BootstrapMode::Single if !settings.is_dev => put("bootstrap", "1".to_owned()),
        BootstrapMode::Expect(count) => put("expect", count.to_string()),
        BootstrapMode::Single | BootstrapMode::JoinExisting => {}
    }
    tags
}

/// Whether a member is a server of its datacenter.
pub(crate) fn is_server(member: &Gossiped) -> bool {
    member.is_server()
}

/// Returns the role of the member whose name or address is among a certificate's `names`. Servers take precedence.
pub(crate) fn role_of_host(members: &MemberSnapshot, names: &[String]) -> Option<PeerRole> {
    let is_named = |member: &&Gossiped| {
        member.status != MemberStatus::Left && tribune_net::names_host(names, &member.name, member.address.ip())
    };
    let role = |member: &Gossiped| if is_server(member) { PeerRole::Server } else { PeerRole::Client };
    members.iter().filter(is_named).map(role).min()
}

/// Returns whether a server should be a voter.
pub(crate) fn is_voter(member: &Gossiped) -> bool {
    !member.tags.contains_key("read_replica")
}

/// Returns whether a server is a tie-breaker.
pub(crate) fn is_tie_breaker(member: &Gossiped) -> bool {
    member.tags.contains_key(TIE_BREAKER_TAG)
}

/// Returns a member's Tribune version.
pub(crate) fn release(member: &Gossiped) -> &str {
    member.tags.get(RELEASE).map_or("", String::as_str)
}

/// Returns a server's feature level, which determines the commands it can apply.
pub(crate) fn feature_level(member: &Gossiped) -> FeatureLevel {
    FeatureLevel::announced(member.tags.get(FEATURE_LEVEL).map(String::as_str))
}

/// Returns the status of a server's provisional catalog, if it announces one.
pub(crate) fn provisional_status(member: &Gossiped) -> Option<ProvisionalStatus> {
    member.tags.get(ProvisionalStatus::TAG)?.parse().ok()
}

/// Returns why the catalog may have outdated check results of a live member.
pub(crate) fn sync_lag(member: &Gossiped) -> Option<SyncLag> {
    if member_liveness(member.status, true) != Liveness::Alive {
        return None;
    }
    let has_just_returned = member.since.elapsed() < TAG_DELAY;
    SyncLag::from_tags(&member.tags).or(has_just_returned.then_some(SyncLag::Pending))
}

/// Returns a server's RPC address.
pub(crate) fn rpc_address(member: &Gossiped) -> Option<SocketAddr> {
    let port: u16 = member.tags.get("port")?.parse().ok()?;
    (port != 0).then(|| SocketAddr::new(member.address.ip(), port))
}

/// Returns a server's WAN address, if it accepts calls from other datacenters.
pub(crate) fn wan_address(member: &Gossiped) -> Option<SocketAddr> {
    member.tags.get(WAN_ADDRESS_TAG)?.parse().ok()
}

/// Returns whether a server announces another WAN address than it did in an earlier copy of its tags.
pub(crate) fn has_changed_wan_address(member: &Gossiped, earlier_tags: &BTreeMap<String, String>) -> bool {
    earlier_tags.get(WAN_ADDRESS_TAG).is_some_and(|earlier| member.tags.get(WAN_ADDRESS_TAG) != Some(earlier))
}

/// Converts a member to its Raft server record.
pub(crate) fn server_info(member: &Gossiped) -> Option<ServerInfo> {
    let name = NodeName::new(member.name.as_str()).ok()?;
    Some(ServerInfo { id: member.id.clone(), name, address: rpc_address(member)? })
}

/// Converts a member to the form that the leader reconciles with the catalog.
pub(crate) fn catalog_member(member: &Gossiped, own: &Node) -> Result<Member, InvalidName> {
    let node = if member.id == own.id.as_str() { own.clone() } else { node_record(member)? };
    Ok(Member {
        node,
        liveness: member_liveness(member.status, true),
        server: is_server(member).then(|| server_registration(member)),
    })
}

/// Converts a gossip status to catalog liveness.
pub(crate) fn member_liveness(status: MemberStatus, is_confirmed: bool) -> Liveness {
    match status {
        MemberStatus::Alive | MemberStatus::Leaving => Liveness::Alive,
        MemberStatus::Failed if is_confirmed => Liveness::Failed,
        MemberStatus::Failed => Liveness::Unconfirmed,
        MemberStatus::Left => Liveness::Left,
    }
}

/// Builds another node's record from its gossip data. The node registers the remaining fields itself.
fn node_record(member: &Gossiped) -> Result<Node, InvalidName> {
    Ok(Node {
        id: member.id.as_str().into(),
        ..Node::new(NodeName::new(member.name.as_str())?, member.address.ip().to_string())
    })
}

/// Returns the Consul version that a member reports, without the revision.
pub(crate) fn consul_version(member: &Gossiped) -> Option<&str> {
    member.tags.get("build")?.split(':').next()
}

fn server_registration(member: &Gossiped) -> ServerRegistration {
    let version = consul_version(member).unwrap_or(version::CONSUL);
    let replica = if is_voter(member) { "false" } else { "true" };
    let meta = [
        ("non_voter", replica),
        ("raft_version", "3"),
        ("read_replica", replica),
        ("serf_protocol_current", "2"),
        ("serf_protocol_max", "5"),
        ("serf_protocol_min", "1"),
        ("version", version),
    ];
    let meta = meta.iter().map(|(key, value)| (SmolStr::new(key), SmolStr::new(value))).collect();
    let port = rpc_address(member).map_or(0, |address| address.port());
    ServerRegistration { port, meta }
}

/// Converts a member to its API representation.
pub(crate) fn api_member(member: &Gossiped) -> Listed {
    Listed {
        name: member.name.clone(),
        addr: member.address.ip().to_string(),
        port: member.address.port(),
        tags: BTreeMap::clone(&member.tags),
        status: member.status as u8,
        protocol_min: 1,
        protocol_max: 5,
        protocol_cur: 2,
        delegate_min: 2,
        delegate_max: 5,
        delegate_cur: 4,
    }
}

/// Describes a server for `/v1/tribune/servers`, without its disk usage.
pub(crate) fn api_server(member: &Gossiped) -> ServerBody {
    let expiry_seconds = member.tags.get(CERTIFICATE_END_TAG).and_then(|text| text.parse::<u64>().ok());
    ServerBody {
        name: member.name.clone(),
        address: rpc_address(member).map(|address| address.to_string()).unwrap_or_default(),
        alive: member.status == MemberStatus::Alive,
        version: release(member).to_owned(),
        certificate_expires: expiry_seconds.map(|seconds| format_rfc3339(Timestamp(seconds.saturating_mul(1000)))),
        disk: None,
    }
}

fn to_small_map(map: &BTreeMap<String, String>) -> SmallMap {
    map.iter().map(|(key, value)| (SmolStr::new(key), SmolStr::new(value))).collect()
}
