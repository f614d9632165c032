//! The servers of a datacenter as each other's proxies, so that one without WAN access fails no request, and the tag
//! with which `tribune status` names it.

use std::time::Duration;

use tokio::time::sleep;
use tribune_api::agent::WAN_BLOCKED_TAG;
use tribune_net::{EndpointDiscovery as _, NodeEndpoint, ProxyPolicy, SiblingProxies};

use super::Federation;
use crate::identity::security::NodeSecurity;
use crate::local_server::LocalServer;
use crate::server::ServerAgent;

/// Interval at which the tag is updated.
const TAG_INTERVAL: Duration = Duration::from_secs(1);

impl Federation {
    /// Returns the policy that lets the other servers connect to those of other datacenters, and to nothing else.
    pub(crate) fn proxy_policy(&self, security: &NodeSecurity) -> ProxyPolicy {
        let links = self.links.clone();
        let own = self.own_datacenter.clone();
        let is_allowed = move |target: &NodeEndpoint| {
            target.datacenter != own && links.gateways(&target.datacenter).iter().any(|it| it.endpoint == *target)
        };
        let datacenter = self.own_datacenter.clone();
        ProxyPolicy { datacenter, is_allowed: Box::new(is_allowed), source_address: security.wan_source }
    }

    /// Announces the first datacenter that this server reaches only through another. Never returns.
    pub(crate) async fn announce_blocked_datacenter(self, server: LocalServer) {
        let mut announced = None;
        loop {
            sleep(TAG_INTERVAL).await;
            let blocked = self.proxies.blocked_datacenters().pop_first();
            if blocked != announced {
                server.announce_tag(WAN_BLOCKED_TAG, blocked.as_ref().map(ToString::to_string)).await;
                announced = blocked;
            }
        }
    }
}

/// Returns the other servers in the Raft configuration as proxies.
pub(super) fn sibling_proxies(server: &ServerAgent) -> SiblingProxies {
    let servers = server.siblings();
    let others = move || {
        let others = (servers.list)().into_iter().filter(|other| other.name != servers.own_name);
        others.map(|other| other.endpoint).collect()
    };
    SiblingProxies::new(server.local.rpc_client.clone(), others)
}
