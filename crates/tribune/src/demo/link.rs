//! The WAN link between the datacenters: a TCP proxy on each server's advertised WAN address that forwards to the
//! server. Cutting the link needs no cooperation from the servers: the proxies close all existing and new connections.
//! Both directions are cut, because a datacenter that could still dial out would open a reverse tunnel.
//!
//! Servers of one datacenter use the proxies only to tell each other that they leave, so a cut does not divide them.

use std::io;
use std::net::SocketAddr;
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
}

impl DemoLink {
    /// Starts a proxy for every server of the plan.
    pub(super) async fn open(plan: &DemoPlan) -> io::Result<Self> {
        let proxies = plan.nodes.iter().map(|node| LinkProxy { listen_address: node.link, target_address: node.wan });
        Self::start_proxies(proxies.collect()).await
    }

    async fn start_proxies(proxies: Vec<LinkProxy>) -> io::Result<Self> {
        let (is_cut, cut) = watch::channel(false);
        let mut tasks = JoinSet::new();
        for proxy in proxies {
            let listener = TcpListener::bind(proxy.listen_address).await?;
            let cut = cut.clone();
            tasks.spawn(accept_connections(listener, CONNECTIONS_MAX, move |stream| {
                forward_connection(stream, proxy.target_address, cut.clone())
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
async fn forward_connection(mut stream: TcpStream, to: SocketAddr, mut cut: watch::Receiver<bool>) {
    let carried = async {
        let mut server = timeout(CONNECT_WAIT, TcpStream::connect(to)).await??;
        // Disable Nagle's algorithm, which would delay small messages.
        server.set_nodelay(true)?;
        stream.set_nodelay(true)?;
        copy_bidirectional(&mut stream, &mut server).await
    };
    tokio::select! {
        biased;
        // Dropping the link closes the channel, which also ends the connection.
        () = async { drop(cut.wait_for(|is_cut| *is_cut).await) } => {}
        // Whatever the outcome, both connections are closed.
        _ = carried => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::instance::DemoInstance;
    use crate::demo::instance::tests::{fetch, unused_address};

    #[tokio::test]
    async fn cut_link_blocks_traffic() {
        let gate = unused_address();
        let proxy = LinkProxy { listen_address: gate, target_address: unused_address() };
        let mut server = DemoInstance::new("web-1", "dc1", proxy.target_address);
        server.start().await.unwrap();
        let link = DemoLink::start_proxies(vec![proxy]).await.unwrap();
        assert!(fetch(gate).await.starts_with("HTTP/1.1 200"));
        let open = TcpStream::connect(gate).await.unwrap();
        link.cut();
        assert_eq!(fetch(gate).await, "");
        open.readable().await.unwrap();
        assert!(!matches!(open.try_read(&mut [0]), Ok(1..)), "an open connection breaks");
        link.heal();
        assert!(fetch(gate).await.starts_with("HTTP/1.1 200"));
    }
}
