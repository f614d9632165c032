//! Firewall rules between loopback addresses, which need root.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, ensure};

/// A rule that drops the packets to one port of some addresses while it exists.
pub struct BlockedPort {
    table: String,
}

impl BlockedPort {
    /// Blocks TCP from `sources`, or from everywhere if there are none. The targets must have the same port.
    pub fn new(sources: &[Ipv4Addr], targets: &[SocketAddr]) -> Result<Self> {
        Self::for_protocol("tcp", sources, targets)
    }

    /// Like `new`, for UDP.
    pub fn udp(sources: &[Ipv4Addr], targets: &[SocketAddr]) -> Result<Self> {
        Self::for_protocol("udp", sources, targets)
    }

    fn for_protocol(protocol: &str, sources: &[Ipv4Addr], targets: &[SocketAddr]) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let table = format!("table ip tribune_test_{}_{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let port = targets.first().context("no target")?.port();
        // The port expires from the set, so that a test that is killed leaves nothing blocked.
        let set = format!("type inet_service; flags timeout; elements = {{ {port} timeout 10m }}");

        let targets: Vec<String> = targets.iter().map(|target| target.ip().to_string()).collect();
        let mut rule = format!("ip daddr {{ {} }} {protocol} dport @ports drop", targets.join(", "));
        if !sources.is_empty() {
            let sources: Vec<String> = sources.iter().map(ToString::to_string).collect();
            rule = format!("ip saddr {{ {} }} {rule}", sources.join(", "));
        }
        let chain = format!("type filter hook input priority 0; {rule}");
        let script = format!("{table} {{ set ports {{ {set}; }}; chain input {{ {chain}; }}; }}");
        let output = Command::new("nft").arg(script).output().context("failed to run nft")?;
        ensure!(output.status.success(), "nft: {}", String::from_utf8_lossy(&output.stderr));
        Ok(Self { table })
    }
}

impl Drop for BlockedPort {
    fn drop(&mut self) {
        // A panic here would hide that of a failed test.
        let _ = Command::new("nft").arg(format!("delete {}", self.table)).status();
    }
}
