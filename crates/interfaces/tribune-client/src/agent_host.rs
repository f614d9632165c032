//! Finds the addresses of an agent's host, so that a slow name server does not use up the timeouts of a request.
//!
//! The first lookup precedes those timeouts. Each new connection makes another, and takes the last known addresses if
//! that is slow. Its result is then kept for the next connection.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::debug;
use tribune_core::NAME_LOOKUP_TIMEOUT;

/// How long a connection waits for a lookup before it takes the last known addresses.
const REFRESH_WAIT: Duration = Duration::from_millis(500);

/// The host of an agent, with its last known addresses. Clones share them.
#[derive(Debug, Clone)]
pub struct AgentHost {
    name: String,
    last_known: Arc<Mutex<Vec<SocketAddr>>>,
}

impl AgentHost {
    /// Takes the host of a URL, which may be an IP address.
    pub fn new(host: &str) -> Self {
        let name = host.trim_matches(['[', ']']).to_owned();
        let literal = name.parse::<IpAddr>().into_iter().map(|ip| SocketAddr::new(ip, 0));
        Self { last_known: Arc::new(Mutex::new(literal.collect())), name }
    }

    /// Returns the addresses for a new connection, with port 0. If the caller gives up, the next one gets the result.
    pub async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        if self.last_known.lock().is_empty() {
            self.find_addresses().await?;
        } else if let Ok(found) = timeout(REFRESH_WAIT, self.look_up()).await {
            found?;
        } else {
            debug!(host = self.name, "using the last known addresses because the lookup is slow");
        }
        Ok(self.last_known.lock().clone())
    }

    /// Looks up the addresses, unless some are known.
    pub(crate) async fn find_addresses(&self) -> io::Result<()> {
        if self.last_known.lock().is_empty() {
            timeout(NAME_LOOKUP_TIMEOUT, self.look_up()).await??;
        }
        Ok(())
    }

    /// Updates the addresses. The lookup goes on if the future is dropped.
    async fn look_up(&self) -> io::Result<()> {
        let host = self.clone();
        let lookup = spawn_blocking(move || -> io::Result<()> {
            let found = (host.name.as_str(), 0).to_socket_addrs()?;
            *host.last_known.lock() = found.collect();
            Ok(())
        });
        lookup.await?
    }
}

impl Resolve for AgentHost {
    /// Ignores the name in the URL, which may be the one in the agent's certificate instead.
    fn resolve(&self, _: Name) -> Resolving {
        let host = self.clone();
        Box::pin(async move { Ok(Box::new(host.addresses().await?.into_iter()) as Addrs) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_lookup_yields_the_last_known_addresses_and_then_replaces_them() {
        // The lookup waits behind a task that occupies the only blocking thread.
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let _occupant = runtime.spawn_blocking(move || released.recv());
        let host = AgentHost::new("localhost");
        let former: SocketAddr = "192.0.2.1:0".parse().unwrap();
        host.last_known.lock().push(former);
        assert_eq!(runtime.block_on(host.addresses()).unwrap(), [former]);

        drop(release);
        runtime.block_on(runtime.spawn_blocking(|| ())).unwrap();
        assert!(host.last_known.lock().iter().all(|address| address.ip().is_loopback()));
    }
}
