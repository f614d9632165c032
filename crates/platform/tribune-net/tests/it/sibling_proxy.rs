//! Tests for connections through another server of the same datacenter.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tribune_net::ca::{CertificateAndKey, CertificateHolder};
use tribune_net::{
    ClientAuth, NodeClient, NodeClientConfig, NodeEndpoint, ProxyPolicy, SiblingProxies, TlsCredentials,
};

use crate::node::{Node, acceptor, eventually, fetch};
use crate::pki::{self, ca, dc};

/// The source address of the server that the firewall keeps out.
const BLOCKED: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 9));

/// A server of dc2 behind a firewall, and a server of dc1 that the firewall admits.
struct FirewalledSite {
    ca: CertificateAndKey,
    remote: Node,
    sibling: Node,
    is_open: Arc<AtomicBool>,
}

impl FirewalledSite {
    async fn start(is_allowed: bool) -> Self {
        let ca = ca();
        let is_open = Arc::new(AtomicBool::new(false));
        let firewall = Arc::clone(&is_open);
        let remote = acceptor().await.with_client_filter(move |ip| ip != BLOCKED || firewall.load(Ordering::Relaxed));
        let remote = Node::start(remote.with_tls(pki::server(&ca, "dc2"), ClientAuth::Server(None)).unwrap());
        let policy =
            ProxyPolicy { datacenter: dc("dc1"), is_allowed: Box::new(move |_| is_allowed), source_address: None };
        let sibling = acceptor().await.with_proxy(Some(policy));
        let sibling = Node::start(sibling.with_tls(pki::server(&ca, "dc1"), ClientAuth::Optional).unwrap());
        Self { ca, remote, sibling, is_open }
    }

    /// Returns a blocked client that presents `own` to the sibling, and a server's certificate to dc2.
    fn client(&self, own: TlsCredentials) -> (NodeClient, Arc<SiblingProxies>) {
        let sibling = self.sibling.endpoint("dc1");
        let proxies = Arc::new(SiblingProxies::new(NodeClient::tls(own, true), move || vec![sibling.clone()]));
        let config = NodeClientConfig { source_address: Some(BLOCKED), ..NodeClientConfig::for_wan() };
        let client = NodeClient::tls(pki::server(&self.ca, "dc1"), true).with_config(config);
        (client.with_proxies(Arc::clone(&proxies)), proxies)
    }

    fn target(&self) -> NodeEndpoint {
        self.remote.endpoint("dc2")
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn a_blocked_server_uses_its_sibling_until_the_firewall_opens() {
    let site = FirewalledSite::start(true).await;
    let (client, proxies) = site.client(pki::server(&site.ca, "dc1"));
    assert_eq!(fetch(&client, &site.target(), "/who").await.unwrap(), "server dc1");
    eventually("it counts as blocked", || proxies.blocked_datacenters().contains(&dc("dc2"))).await;

    site.is_open.store(true, Ordering::Relaxed);
    eventually("it no longer does", || proxies.blocked_datacenters().is_empty()).await;
    let target = site.target();
    site.sibling.kill().await;
    assert_eq!(fetch(&client, &target, "/who").await.unwrap(), "server dc1");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn a_proxy_serves_only_its_own_servers_and_known_targets() {
    let site = FirewalledSite::start(true).await;
    let client_agent = pki::tls(&site.ca, &pki::issued(&site.ca, CertificateHolder::Client, "dc1"));
    for own in [client_agent, pki::server(&site.ca, "dc3")] {
        assert!(fetch(&site.client(own).0, &site.target(), "/who").await.is_err());
    }

    let site = FirewalledSite::start(false).await;
    let (client, _) = site.client(pki::server(&site.ca, "dc1"));
    assert!(fetch(&client, &site.target(), "/who").await.unwrap_err().is_unprocessed());
}
