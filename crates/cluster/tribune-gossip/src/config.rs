//! Configuration and timing presets of a gossip pool.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tribune_core::DatacenterName;

use crate::allowed_networks::AllowedNetworks;
use crate::crypto::EncryptionStage;
use crate::keyring::Keyring;
use crate::rotation::KeyringServers;

/// See [`Config::reconnect_timeout`].
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(72 * 3600);

/// Configuration of a gossip pool. [`Config::new`] returns the defaults.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node name.
    pub name: String,
    /// The node's id, a UUID.
    pub id: String,
    /// The datacenter the node belongs to.
    pub datacenter: DatacenterName,
    /// The address advertised to other members.
    pub address: SocketAddr,
    /// The networks that members may use. Default: all.
    pub allowed_networks: AllowedNetworks,
    /// The member's tags.
    pub tags: BTreeMap<String, String>,
    /// Intervals and timeouts. Default: [`GossipTiming::lan`].
    pub timing: GossipTiming,
    /// The gossip encryption keys. If set, all traffic is encrypted and plaintext is rejected.
    pub keyring: Option<Keyring>,
    /// Allows plaintext while encryption is being enabled. Default: [`EncryptionStage::Enforced`].
    pub encryption_stage: EncryptionStage,
    /// File to which keyring changes are persisted (see `disable_keyring_file`). Default: none.
    pub keyring_file: Option<PathBuf>,
    /// The servers that must confirm each keyring operation. Default: none, so any member may change the keyring.
    pub keyring_servers: Option<Arc<dyn KeyringServers>>,
    /// File that stores member addresses and the user event clock. Default: none.
    pub state_file: Option<PathBuf>,
    /// Whether to rejoin the members in the state file at startup even if this node had left (`rejoin_after_leave`).
    /// Default: false.
    pub rejoin_after_leave: bool,
    /// Time after which a failed member is reaped (`reconnect_timeout`). Default: 72 h.
    pub reconnect_timeout: Duration,
    /// Time after which a member that left is reaped. Default: 24 h.
    pub left_timeout: Duration,
    /// Whether to probe all members when several fail together. Intended for the few nodes that act on failures.
    /// Default: false.
    pub sweeps: bool,
    /// Maximum number of concurrent probes over streams, each of which needs a file descriptor. Up to it, the limit
    /// grows with the pool, from 128. Default: no maximum.
    pub probes_max: usize,
    /// Whether to probe a member before accepting a report that it has failed or is leaving. Intended for the few nodes
    /// that act on departures, which also give a new member time to fetch their key. Default: false.
    pub confirms_departures: bool,
    /// Whether to probe members for others that get no response, and to pass their suspicions on. A node between two
    /// networks should not, or each would take the other's members for alive after the link between them has failed.
    /// Default: true.
    pub relays_probes: bool,
    /// The tags that define a member's role. While a member is reachable, changes to them require its confirmation.
    /// Default: none.
    pub role_tags: &'static [&'static str],
    /// Tags with values that harm a member. Gaining one requires its confirmation too. Default: none.
    pub harmful_tags: &'static [(&'static str, &'static str)],
    /// The generation of this node. Must increase across restarts. Default: milliseconds since the Unix epoch.
    pub generation: u64,
    /// The RNG seed. Random by default; simulations set it.
    pub seed: u64,
}

impl Config {
    /// Returns the default configuration for a node.
    pub fn new(
        name: impl Into<String>,
        id: impl Into<String>,
        datacenter: DatacenterName,
        address: SocketAddr,
    ) -> Self {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self {
            name: name.into(),
            id: id.into(),
            datacenter,
            address,
            allowed_networks: AllowedNetworks::default(),
            tags: BTreeMap::new(),
            timing: GossipTiming::lan(),
            keyring: None,
            encryption_stage: EncryptionStage::default(),
            keyring_file: None,
            keyring_servers: None,
            state_file: None,
            rejoin_after_leave: false,
            reconnect_timeout: RECONNECT_TIMEOUT,
            left_timeout: Duration::from_secs(24 * 3600),
            sweeps: false,
            probes_max: usize::MAX,
            confirms_departures: false,
            relays_probes: true,
            role_tags: &[],
            harmful_tags: &[],
            generation: u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX / 2),
            seed: rand::random(),
        }
    }
}

/// Intervals and timeouts of a pool: Consul's `gossip_lan`, plus related settings.
#[derive(Debug, Clone, PartialEq)]
pub struct GossipTiming {
    /// Time between two probes (`probe_interval`).
    pub probe_interval: Duration,
    /// Timeout of a direct probe, after which indirect probes are sent (`probe_timeout`). Must be less than
    /// `probe_interval`.
    pub probe_timeout: Duration,
    /// A suspected member has this many probe intervals to refute the suspicion (`suspicion_mult`).
    pub suspicion_mult: u32,
    /// A broadcast is sent this many times the logarithm of the number of members (`retransmit_mult`).
    pub retransmit_mult: u32,
    /// Time between two rounds of gossip, in which broadcasts are sent (`gossip_interval`).
    pub gossip_interval: Duration,
    /// Number of members contacted in each gossip round (`gossip_nodes`).
    pub gossip_nodes: usize,
    /// Time between two push-pulls with a random member. Scaled up in pools of more than 32 members.
    pub push_pull_interval: Duration,
    /// Time between two attempts to reconnect to failed members.
    pub reconnect_interval: Duration,
    /// Timeout of a probe over a stream.
    pub stream_timeout: Duration,
}

impl GossipTiming {
    /// Returns the LAN preset. All members detect a failure within 5 to 9 seconds.
    pub fn lan() -> Self {
        Self {
            probe_interval: Duration::from_secs(1),
            probe_timeout: Duration::from_millis(500),
            suspicion_mult: 4,
            retransmit_mult: 4,
            gossip_interval: Duration::from_millis(200),
            gossip_nodes: 3,
            push_pull_interval: Duration::from_secs(30),
            reconnect_interval: Duration::from_secs(10),
            stream_timeout: Duration::from_secs(1),
        }
    }

    /// Returns the single-machine preset (`-dev`, tests). A failure is detected in about 2 seconds.
    pub fn local() -> Self {
        Self {
            probe_interval: Duration::from_millis(200),
            probe_timeout: Duration::from_millis(100),
            suspicion_mult: 6,
            gossip_interval: Duration::from_millis(50),
            push_pull_interval: Duration::from_secs(5),
            reconnect_interval: Duration::from_secs(1),
            ..Self::lan()
        }
    }

    /// Returns the time a suspect has to refute the suspicion. Scales with the logarithm of the pool size, as broadcast
    /// latency does; up to 100 members, the multiplier alone is sufficient.
    pub(crate) fn suspicion_timeout(&self, members: usize) -> Duration {
        let scale = ((members.max(1) as f64).log10() - 1.0).max(1.0);
        (self.probe_interval * self.suspicion_mult).mul_f64(scale)
    }

    /// Returns how many times each member transmits a broadcast in a pool of this size.
    pub(crate) fn retransmit_limit(&self, members: usize) -> u8 {
        let scale = ((members + 1) as f64).log10().ceil().max(1.0);
        (f64::from(self.retransmit_mult) * scale).min(255.0) as u8
    }

    /// Returns the push-pull interval for a pool of this size, adding one base interval per doubling beyond 32 members.
    pub(crate) fn scaled_push_pull_interval(&self, members: usize) -> Duration {
        let doublings = (members.max(1) as f64 / 32.0).log2().ceil().max(0.0);
        self.push_pull_interval.mul_f64(1.0 + doublings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_profiles_are_consistent() {
        for timing in [GossipTiming::lan(), GossipTiming::local()] {
            assert!(timing.probe_timeout < timing.probe_interval);
            assert!(timing.stream_timeout < timing.suspicion_timeout(2), "a suspicion leaves time for the final probe");
        }
    }

    #[test]
    fn timeouts_scale_logarithmically_with_pool_size() {
        let lan = GossipTiming::lan();
        let seconds: Vec<f64> = [1, 10, 100, 1000].map(|n| lan.suspicion_timeout(n).as_secs_f64()).into();
        assert_eq!(seconds, [4.0, 4.0, 4.0, 8.0]);
        assert_eq!([1, 9, 50, 200].map(|n| lan.retransmit_limit(n)), [4, 4, 8, 12]);
        assert_eq!(lan.scaled_push_pull_interval(32), Duration::from_secs(30));
        assert_eq!(lan.scaled_push_pull_interval(200), Duration::from_secs(120));
    }
}
