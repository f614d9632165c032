//! The WAN link between the datacenters: a TCP proxy on each server's advertised WAN address that forwards to the
//! server. Cutting the link needs no cooperation from the servers: the proxies close all existing and new connections.
//! Both directions are cut, because a datacenter that could still dial out would open a reverse tunnel.
//!
//! Connections from the server's own datacenter, identified by source address, are not affected.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::instance::accept_connections;
use super::plan::DemoPlan;

/// Maximum number of concurrent connections per proxy. Each pair of servers keeps one.
const CONNECTIONS_MAX: usize = 256;
/// Timeout for connecting to a server.
const CONNECT_WAIT: Duration = Duration::from_secs(2);

/// The proxies of all servers. Dropping it closes them.
#[derive(Debug)]
pub(super) struct DemoLink {
    is_cut: watch::Sender<bool>,
    _proxies: JoinSet<()>,
}

/// The proxy of one server.
#[derive(Debug, Clone)]
struct LinkProxy {
    listen_address: SocketAddr,
    target_address: SocketAddr,
    exempt_sources: Vec<IpAddr>,
}

impl DemoLink {
    /// Starts a proxy for every server of the plan.
    pub(super) async fn open(plan: &DemoPlan) -> io::Result<Self> {
        let port = plan.serf_wan_port;
        let proxies = plan.nodes.iter().map(|node| LinkProxy {
            listen_address: (node.wan_address, port).into(),
            target_address: (node.address, port).into(),
            exempt_sources: plan.servers(node.datacenter).map(|peer| peer.address.into()).collect(),
        });
        Self::start_proxies(proxies.collect()).await
    }

    async fn start_proxies(proxies: Vec<LinkProxy>) -> io::Result<Self> {
        let (is_cut, cut) = watch::channel(false);
        let mut tasks = JoinSet::new();
        for proxy in proxies {
            let listener = TcpListener::bind(proxy.listen_address).await?;
            let cut = cut.clone();
            tasks.spawn(accept_connections(listener, CONNECTIONS_MAX, move |stream, from| {
                let cut = (!proxy.exempt_sources.contains(&from.ip())).then(|| cut.clone());
                forward_connection(stream, proxy.target_address, cut)
            }));
        }
        Ok(Self { is_cut, _proxies: tasks })
    }

    pub(super) fn is_cut(&self) -> bool {
        *self.is_cut.borrow()
    }

    /// Closes all connections between the datacenters and rejects new ones until the link is healed.
    pub(super) fn cut(&self) {
        self.is_cut.send_replace(true);
    }

    /// Allows connections again.
    pub(super) fn heal(&self) {
        self.is_cut.send_replace(false);
    }
}

/// Copies bytes in both directions until one side closes or `cut` becomes true.
async fn forward_connection(mut stream: TcpStream, to: SocketAddr, cut: Option<watch::Receiver<bool>>) {
    let broken = async {
        match cut {
            // Dropping the link closes the channel, which also ends the connection.
            Some(mut cut) => drop(cut.wait_for(|is_cut| *is_cut).await),
            None => std::future::pending().await,
        }
    };
    let carried = async {
        let mut server = timeout(CONNECT_WAIT, TcpStream::connect(to)).await??;
        // Disable Nagle's algorithm, which would delay small messages.
        server.set_nodelay(true)?;
        stream.set_nodelay(true)?;
        copy_bidirectional(&mut stream, &mut server).await
    };
    tokio::select! {
        biased;
        () = broken => {}
        // Whatever the outcome, both connections are closed.
        _ = carried => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::instance::DemoInstance;
    use crate::demo::instance::tests::fetch;

    /// At an address where no connection of another test takes ports.
    async fn free() -> SocketAddr {
        TcpListener::bind("127.0.0.78:0").await.unwrap().local_addr().unwrap()
    }

    async fn link(neighbours: Vec<IpAddr>) -> (DemoLink, DemoInstance, SocketAddr) {
        let gate = LinkProxy { listen_address: free().await, target_address: free().await, exempt_sources: neighbours };
        let mut server = DemoInstance::new("web-1", "dc1", gate.target_address);
        server.start().await.unwrap();
        (DemoLink::start_proxies(vec![gate.clone()]).await.unwrap(), server, gate.listen_address)
    }

    #[tokio::test]
    async fn cut_link_blocks_traffic() {
        let (link, _server, gate) = link(Vec::new()).await;
        assert!(fetch(gate).await.starts_with("HTTP/1.1 200"));
        let open = TcpStream::connect(gate).await.unwrap();
        link.cut();
        assert_eq!(fetch(gate).await, "");
        open.readable().await.unwrap();
        assert!(!matches!(open.try_read(&mut [0]), Ok(1..)), "an open connection breaks");
        link.heal();
        assert!(fetch(gate).await.starts_with("HTTP/1.1 200"));
    }

    #[tokio::test]
    async fn cut_link_still_passes_local_traffic() {
        let (link, _server, gate) = link(vec![[127, 0, 0, 1].into()]).await;
        link.cut();
        assert!(link.is_cut());
        assert!(fetch(gate).await.starts_with("HTTP/1.1 200"));
    }
}
