//! The part specific to a client agent: its uplink to the servers of its datacenter.

mod cluster_affinity;

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;
use tribune_core::DatacenterName;
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_net::{DiscoveredEndpoint, EndpointDiscovery, NodeEndpoint};
use tribune_rpc::{ForwardingConfig, Uplink, UplinkAuthorizerConfig};

use crate::identity::known_servers::KnownServers;
use crate::identity::security::NodeSecurity;
use crate::identity::verified_servers::VerifiedServers;
use crate::membership;
use crate::start_context::StartContext;

use cluster_affinity::ClusterAffinity;

/// Creates a client agent's uplink to the servers discovered through `pool`.
pub(crate) fn create_uplink(context: &StartContext<'_>, pool: &GossipPool, security: &NodeSecurity) -> Uplink {
    let StartContext { settings, request_runtime, .. } = *context;
    // Otherwise the first caller, a task of the consensus runtime, would own the connections, and every request would
    // change threads twice.
    let client = Arc::new(security.uplink_client().with_runtime(request_runtime.clone()));
    let own_datacenter = settings.datacenter.clone();
    let discovery = Arc::new(LanDiscovery {
        pool: pool.clone(),
        verified_servers: security.verified_servers.clone(),
        known_servers: security.known_servers.clone(),
        own_datacenter: own_datacenter.clone(),
        cluster_affinity: ClusterAffinity::default(),
        has_lost_name: security.has_lost_name.subscribe(),
    });

    let config = ForwardingConfig { hold_timeout: settings.raft.rpc_hold_timeout, ..ForwardingConfig::default() };
    let node = settings.identity.name.clone();
    let acl = &settings.acl;
    if !acl.enabled {
        return Uplink::new(own_datacenter, node, client, discovery, config);
    }

    let acl = UplinkAuthorizerConfig {
        default_policy: acl.default_policy,
        down_policy: acl.down_policy,
        token_ttl: acl.token_ttl,
    };
    Uplink::with_access_control(own_datacenter, node, client, discovery, config, acl)
}

/// Finds the servers of this datacenter among those it has verified and the members of its pool.
struct LanDiscovery {
    pool: GossipPool,
    verified_servers: Arc<VerifiedServers>,
    known_servers: Arc<KnownServers>,
    own_datacenter: DatacenterName,
    cluster_affinity: ClusterAffinity,
    has_lost_name: watch::Receiver<bool>,
}

impl EndpointDiscovery for LanDiscovery {
    fn gateways(&self, datacenter: &DatacenterName) -> Vec<DiscoveredEndpoint> {
        if *datacenter != self.own_datacenter {
            return Vec::new();
        }
        let members = self.pool.members();
        let mut servers = self.verified_servers.select(members.servers());
        servers.retain(|server| !self.known_servers.was_left_out(server));
        let is_current =
            |server: &GossipMember| server.status == MemberStatus::Alive && self.known_servers.has_confirmed(server);
        if !servers.iter().any(is_current) {
            // After a rebuild, the lost servers must not be used until the new ones have been verified too.
            let addresses = self.known_servers.addresses();
            let has_address =
                |it: &&GossipMember| membership::rpc_address(it).is_some_and(|at| addresses.contains(&at));
            servers.extend(members.servers().iter().filter(|it| is_current(it)).filter(has_address).cloned());
        }
        // A former server still has a valid certificate, and outdated data. While no confirmed one is alive, the
        // confirmation may be what is outdated.
        if servers.iter().any(is_current) {
            servers.retain(|server| self.known_servers.has_confirmed(server));
        }
        let to_gateway = |member: &GossipMember| {
            let endpoint =
                NodeEndpoint { address: membership::rpc_address(member)?, datacenter: self.own_datacenter.clone() };
            Some(DiscoveredEndpoint {
                name: member.name.clone(),
                endpoint,
                round_trip: member.round_trip,
                responded_at: None,
                has_heartbeat: false,
                is_last_resort: membership::is_tie_breaker(member),
            })
        };
        let servers = self.cluster_affinity.own_servers(servers.iter().collect(), Instant::now());
        servers.into_iter().filter_map(to_gateway).collect()
    }

    fn has_live_gateway(&self, _: &DatacenterName) -> bool {
        self.verified_servers
            .select(self.pool.members().servers())
            .iter()
            .any(|server| server.status == MemberStatus::Alive)
    }

    fn has_provisional_catalog(&self) -> bool {
        let members = self.pool.members();
        let mut alive = members.servers().iter().filter(|server| server.status == MemberStatus::Alive);
        alive.any(|server| membership::provisional_status(server).is_some())
    }

    fn is_dismissed(&self) -> bool {
        *self.has_lost_name.borrow()
    }

    fn fleet_size(&self) -> usize {
        self.pool.members().len()
    }

    fn datacenters(&self) -> Vec<DatacenterName> {
        vec![self.own_datacenter.clone()]
    }
}
