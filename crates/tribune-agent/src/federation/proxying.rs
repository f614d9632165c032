//! The servers of a datacenter as each other's proxies, so that one without WAN access fails no request, and the tag
//! with which `tribune status` names it.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::sleep;
use tribune_api::agent::WAN_BLOCKED_TAG;
use tribune_core::DatacenterName;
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
        keep_blocked_tag(&server, || self.proxies.blocked_datacenters()).await;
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

async fn keep_blocked_tag(server: &LocalServer, blocked_datacenters: impl Fn() -> BTreeSet<DatacenterName>) {
    let mut announced = None;
    loop {
        sleep(TAG_INTERVAL).await;
        let blocked = blocked_datacenters().pop_first();
        if blocked != announced {
            server.announce_tag(WAN_BLOCKED_TAG, blocked.as_ref().map(ToString::to_string)).await;
            announced = blocked;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::local_server::fixtures::start_local_server;
    use crate::supervisor::fixtures::{LoneLeader, TestLan, dc, tag_of, while_running};

    #[tokio::test(start_paused = true)]
    async fn the_tag_names_the_first_blocked_datacenter_while_there_is_one() {
        let leader = LoneLeader::start().await;
        let mut lan = TestLan::default();
        let server = start_local_server(&leader.replica, &mut lan).await;
        let blocked = Cell::new("");
        while_running(keep_blocked_tag(&server, || blocked.get().split_whitespace().map(dc).collect()), async {
            for (names, expected) in [("", None), ("dc3 dc2", Some("dc2")), ("dc3", Some("dc3")), ("", None)] {
                blocked.set(names);
                sleep(TAG_INTERVAL * 2).await;
                assert_eq!(tag_of(&server.pool, 1, WAN_BLOCKED_TAG).as_deref(), expected);
            }
        })
        .await;
        leader.stop().await;
    }
}
