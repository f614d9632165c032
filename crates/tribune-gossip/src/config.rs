//! What a pool is started with.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tribune_core::DatacenterName;

use crate::allowed_networks::AllowedNetworks;
use crate::keyring::Keyring;
use crate::pool::GossipPool;
use crate::rotation::KeyringServers;

/// See [`Config::reconnect_timeout`].
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(72 * 3600);

/// What a pool is started with. [`Config::new`] gives the defaults.
#[derive(Debug, Clone)]
pub struct Config {
    /// The member's name: the node's, or `node.dc` in the pool of all servers.
    pub name: String,
    /// The node's id, a UUID.
    pub id: String,
    /// The datacenter the node belongs to.
    pub datacenter: DatacenterName,
    /// The address the others reach this node under.
    pub address: SocketAddr,
    /// The networks in which members may be. Default: all.
    pub allowed_networks: AllowedNetworks,
    /// The member's tags.
    pub tags: BTreeMap<String, String>,
    /// In the pool of all servers: the pool of this datacenter. A server that claims to be of this datacenter and is no
    /// member of it belongs to another one of the same name, and may not join.
    pub lan_pool: Option<GossipPool>,
    /// Intervals and timeouts. Default: [`GossipTiming::lan`].
    pub timing: GossipTiming,
    /// The keys. Without them nothing is encrypted; with them everything is, and clear text is refused. The pool of all
    /// servers needs none where its transport uses TLS.
    pub keyring: Option<Keyring>,
    /// Where the keys are kept when they change; nowhere by default (`disable_keyring_file`).
    pub keyring_file: Option<PathBuf>,
    /// The servers that must confirm each operation on the keyring. Without them, the default, every member may change it.
    pub keyring_servers: Option<Arc<dyn KeyringServers>>,
    /// Where addresses of members and the clock of user events are kept; nowhere by default.
    pub state_file: Option<PathBuf>,
    /// Whether the members in the state file are joined at the start although this node had left
    /// (`rejoin_after_leave`). Default: false.
    pub rejoin_after_leave: bool,
    /// After what time a failed member is forgotten (`reconnect_timeout`). Default: 72 h.
    pub reconnect_timeout: Duration,
    /// After what time a member that left is forgotten. Default: 24 h.
    pub left_timeout: Duration,
    /// Whether this node probes all members when several fail together. For the few nodes that act on failures.
    /// Default: false.
    pub sweeps: bool,
    /// Whether this node probes a member before it believes that the member has failed or is leaving. For the few nodes
    /// that act on departures. Default: false.
    pub confirms_departures: bool,
    /// The tags that make up the role of a member. While a member answers, they change only when it says so itself.
    /// Default: none.
    pub role_tags: &'static [&'static str],
    /// The generation of this node; it must be higher than before the last restart. Default: milliseconds since 1970.
    pub generation: u64,
    /// The seed of the random numbers. Random by default; a simulation sets it.
    pub seed: u64,
}

impl Config {
    /// The defaults, for a node.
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
            lan_pool: None,
            timing: GossipTiming::lan(),
            keyring: None,
            keyring_file: None,
            keyring_servers: None,
            state_file: None,
            rejoin_after_leave: false,
            reconnect_timeout: RECONNECT_TIMEOUT,
            left_timeout: Duration::from_secs(24 * 3600),
            sweeps: false,
            confirms_departures: false,
            role_tags: &[],
            generation: u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX / 2),
            seed: rand::random(),
        }
    }
}

/// Intervals and timeouts of a pool: Consul's `gossip_lan` and `gossip_wan`, and what goes with them.
#[derive(Debug, Clone, PartialEq)]
pub struct GossipTiming {
    /// Time between two probes (`probe_interval`).
    pub probe_interval: Duration,
    /// How long a direct probe may take before indirect probes are sent (`probe_timeout`); less than
    /// `probe_interval`.
    pub probe_timeout: Duration,
    /// A suspected member has this many probe intervals to refute the suspicion (`suspicion_mult`).
    pub suspicion_mult: u32,
    /// A broadcast is sent this many times the logarithm of the number of members (`retransmit_mult`).
    pub retransmit_mult: u32,
    /// Time between two rounds of gossip, in which broadcasts are sent (`gossip_interval`).
    pub gossip_interval: Duration,
    /// How many members each round goes to (`gossip_nodes`).
    pub gossip_nodes: usize,
    /// Time between two push-pulls with a random member; longer in pools of more than 32.
    pub push_pull_interval: Duration,
    /// Time between two attempts to reconnect to failed members.
    pub reconnect_interval: Duration,
    /// How long a probe over a stream may take.
    pub stream_timeout: Duration,
}

impl GossipTiming {
    /// Inside a datacenter: a failure is known everywhere after 5 to 9 seconds.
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

    /// Between datacenters: a failure is known 25 to 30 seconds after a probe failed, later where this node's own
    /// health is bad; a link that heals is known within 5.
    pub fn wan() -> Self {
        Self {
            probe_interval: Duration::from_secs(5),
            probe_timeout: Duration::from_secs(3),
            suspicion_mult: 6,
            gossip_interval: Duration::from_millis(500),
            gossip_nodes: 4,
            push_pull_interval: Duration::from_secs(60),
            reconnect_interval: Duration::from_secs(3),
            stream_timeout: Duration::from_secs(5),
            ..Self::lan()
        }
    }

    /// On one machine (`-dev`, tests): a failure is known after about 2 seconds.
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

    /// How long a suspected member has to refute the suspicion in a pool of so many. A broadcast needs time that grows
    /// with the logarithm of the number; up to a hundred members the multiplier alone leaves enough of it.
    pub(crate) fn suspicion_timeout(&self, members: usize) -> Duration {
        let scale = ((members.max(1) as f64).log10() - 1.0).max(1.0);
        (self.probe_interval * self.suspicion_mult).mul_f64(scale)
    }

    /// How often each member sends a broadcast in a pool of so many.
    pub(crate) fn retransmit_limit(&self, members: usize) -> u8 {
        let scale = ((members + 1) as f64).log10().ceil().max(1.0);
        (f64::from(self.retransmit_mult) * scale).min(255.0) as u8
    }

    /// The time between two push-pulls in a pool of so many: one step longer per doubling beyond 32.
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
        for timing in [GossipTiming::lan(), GossipTiming::wan(), GossipTiming::local()] {
            assert!(timing.probe_timeout < timing.probe_interval);
            assert!(timing.stream_timeout < timing.suspicion_timeout(2), "a suspicion leaves time for the final probe");
        }
    }

    #[test]
    fn times_grow_slowly_with_the_pool() {
        let lan = GossipTiming::lan();
        let seconds: Vec<f64> = [1, 10, 100, 1000].map(|n| lan.suspicion_timeout(n).as_secs_f64()).into();
        assert_eq!(seconds, [4.0, 4.0, 4.0, 8.0]);
        assert_eq!([1, 9, 50, 200].map(|n| lan.retransmit_limit(n)), [4, 4, 8, 12]);
        assert_eq!(lan.scaled_push_pull_interval(32), Duration::from_secs(30));
        assert_eq!(lan.scaled_push_pull_interval(200), Duration::from_secs(120));
    }
}
