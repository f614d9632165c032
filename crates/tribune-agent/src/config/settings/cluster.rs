//! Cluster settings: this node's role in its datacenter and the federation, and its join addresses.

use std::time::Duration;

use tribune_auto_join::JoinSource;
use tribune_gossip::{EncryptionStage, Keyring};

use super::address;
use crate::config::{Config, SecretText};

/// With a shorter reconnect timeout, hosts that are down overnight are forgotten.
const RECONNECT_TIMEOUT_USUAL: Duration = Duration::from_secs(8 * 3600);

const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Outlasts most network faults, without sending traffic to dead hosts for long.
const MASS_FAILURE_TIMEOUT: Duration = Duration::from_secs(180);

/// A node's role and membership settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSettings {
    /// Server or client agent.
    pub role: NodeRole,
    /// Whether this voter leads, and receives the requests of agents, only when no other server can.
    pub is_tie_breaker: bool,
    /// Join settings for the LAN pool.
    pub lan: JoinSettings,
    /// Join settings for other datacenters.
    pub wan: JoinSettings,
    /// How long failed members are retained.
    pub reconnect_timeout: Duration,
    /// Encryption keys for LAN gossip. `None` means plaintext.
    pub gossip_key: Option<Keyring>,
    /// Whether plaintext is still sent or accepted despite the keys.
    pub encryption_stage: EncryptionStage,
    /// Whether the keys are kept in the data directory.
    pub persists_keyring: bool,
    /// Whether instances of other datacenters are shown at their `wan` addresses.
    pub translate_wan_addrs: bool,
    /// Whether to measure round-trip times for network coordinates.
    pub measures_distances: bool,
}

/// A node's role in its datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeRole {
    /// Holds the catalog.
    Server {
        /// How a new datacenter is bootstrapped.
        bootstrap: BootstrapMode,
        /// Whether the server should be a voter.
        votes: bool,
    },
    /// Manages its own host and forwards everything else to the servers.
    Client,
}

/// The behavior of a server that starts without data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootstrapMode {
    /// Bootstraps a datacenter alone.
    Single,
    /// Bootstraps a datacenter with others once this many servers have joined.
    Expect(usize),
    /// Waits to be added to an existing datacenter.
    JoinExisting,
}

/// Settings for joining a datacenter or the federation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinSettings {
    /// Addresses that are retried until one responds.
    pub retry_join: Vec<String>,
    /// Maximum delay between attempts.
    pub retry_interval: Duration,
    /// Number of attempts before the agent gives up. `None` means no limit.
    pub retry_max: Option<u64>,
    /// Whether to rejoin previously known nodes even after leaving.
    pub rejoin_after_leave: bool,
}

impl ClusterSettings {
    /// Whether this node holds the catalog.
    pub fn is_server(&self) -> bool {
        matches!(self.role, NodeRole::Server { .. })
    }

    /// Whether this server bootstraps its datacenter alone.
    pub fn bootstraps_alone(&self) -> bool {
        matches!(self.role, NodeRole::Server { bootstrap: BootstrapMode::Single, .. })
    }

    /// Returns the number of servers that bootstrap the datacenter together, or 0 if this node does not bootstrap.
    pub fn bootstrap_expect(&self) -> usize {
        match self.role {
            NodeRole::Server { bootstrap: BootstrapMode::Expect(count), .. } => count,
            NodeRole::Server { bootstrap: BootstrapMode::Single, .. } => 1,
            _ => 0,
        }
    }
}

pub(super) fn resolve_cluster(config: &mut Config) -> ClusterSettings {
    let description = "rejoin previously known nodes even after this node has left";
    let rejoin = config.get("rejoin_after_leave", false, description);
    let keeps_keyring = !config.get("disable_keyring_file", false, "keep the gossip keys in memory only");
    let description = "do not measure round-trip times for network coordinates";
    let role = resolve_role(config);
    ClusterSettings {
        role,
        is_tie_breaker: resolve_tie_breaker(config, role),
        lan: resolve_joining(config, "", rejoin),
        reconnect_timeout: resolve_reconnect_timeout(config),
        wan: resolve_joining(config, "_wan", rejoin),
        gossip_key: parse_gossip_key(config),
        encryption_stage: resolve_encryption_stage(config),
        persists_keyring: keeps_keyring && !config.is_dev,
        translate_wan_addrs: config.get(
            "translate_wan_addrs",
            false,
            "return the addresses tagged `wan` for nodes and instances of other datacenters",
        ),
        measures_distances: !config.get("disable_coordinates", false, description),
    }
}

pub(super) fn resolve_mass_failure_timeout(config: &mut Config) -> Duration {
    let description =
        "how long a service keeps its last instances when more than half of the members fail; 0s disables this";
    config.get("mass_failure_timeout", MASS_FAILURE_TIMEOUT, description)
}

pub(super) fn resolve_provisional_catalog(config: &mut Config) -> bool {
    let description = "whether a server without a leader lets agents keep DNS and stale reads current";
    config.get("provisional_catalog", true, description)
}

fn resolve_role(config: &mut Config) -> NodeRole {
    let is_server = config.get("server", false, "run as a server") || config.is_dev;
    let alone = config.get("bootstrap", false, "bootstrap a single-server datacenter immediately");
    let description = "bootstrap a datacenter once this many servers have joined; 0 joins an existing one";
    let expected = config.get("bootstrap_expect", 0_usize, description);
    let description = "run as a non-voting server";
    let replica = config.get("read_replica", false, description) | config.get("non_voting_server", false, description);
    if !is_server {
        if alone || expected > 0 {
            let key = if alone { "bootstrap" } else { "bootstrap_expect" };
            config.refuse(key, "is for servers only: set server = true, or remove it");
        }
        return NodeRole::Client;
    }

    let bootstrap = resolve_bootstrap_mode(config, alone, expected);
    if !replica {
        return NodeRole::Server { bootstrap, votes: true };
    }
    if bootstrap == BootstrapMode::Single {
        let key = if config.is_written("read_replica") { "read_replica" } else { "non_voting_server" };
        config.warn(key, "has no effect on a server that bootstraps a datacenter alone: there would be no voter");
        return NodeRole::Server { bootstrap, votes: true };
    }
    // The expected count refers to the other, voting servers.
    NodeRole::Server { bootstrap: BootstrapMode::JoinExisting, votes: false }
}

/// Combines a server's `bootstrap` (`alone`) and `bootstrap_expect` (`expected`).
fn resolve_bootstrap_mode(config: &mut Config, alone: bool, expected: usize) -> BootstrapMode {
    if alone && expected > 1 {
        config.refuse("bootstrap_expect", "and bootstrap are mutually exclusive: keep only bootstrap_expect");
    }
    if expected >= 2 && expected.is_multiple_of(2) {
        let reason =
            format!("is {expected}: an even number of servers tolerates no more failures than one server fewer");
        config.warn("bootstrap_expect", &reason);
    }
    if config.is_dev && expected > 1 {
        config.refuse("bootstrap_expect", "and -dev are mutually exclusive: -dev runs a single-server datacenter");
    }

    if config.is_dev || alone {
        return BootstrapMode::Single;
    }
    match expected {
        0 => BootstrapMode::JoinExisting,
        1 => BootstrapMode::Single,
        several => BootstrapMode::Expect(several),
    }
}

fn resolve_tie_breaker(config: &mut Config, role: NodeRole) -> bool {
    let description = "vote and keep the data, but lead and serve agents only when no other server can";
    let is_tie_breaker = config.get("tie_breaker", false, description);
    if is_tie_breaker && role == NodeRole::Client {
        let reason = "is for servers only: join with a server's invitation or set server = true, or remove it";
        config.refuse("tie_breaker", reason);
    } else if is_tie_breaker && matches!(role, NodeRole::Server { votes: false, .. }) {
        config.refuse("tie_breaker", "needs a vote: remove it, or remove read_replica and non_voting_server");
    }
    is_tie_breaker
}

/// `suffix` is `_wan` for the federation's keys and empty for the LAN pool's.
fn resolve_joining(config: &mut Config, suffix: &str, rejoin_after_leave: bool) -> JoinSettings {
    let [start_join, retry_join, retry_interval, retry_max] =
        ["start_join", "retry_join", "retry_interval", "retry_max"].map(|key| format!("{key}{suffix}"));
    let description = "maximum number of join attempts before the agent exits; 0 means no limit";
    let mut retries = 0;
    config.read_within(&retry_max, -1..=i64::MAX, &mut retries, description);

    let description = "nodes to join, retried until one responds: `host`, `host:port`, `provider=…` or `exec=…`";
    let mut addresses = read_join_list(config, &retry_join, description);
    addresses.extend(read_join_list(config, &start_join, "further nodes for `retry_join` or `retry_join_wan`"));

    let joining = JoinSettings {
        retry_join: addresses,
        retry_interval: config.get(&retry_interval, RETRY_INTERVAL, "maximum delay between join attempts"),
        retry_max: u64::try_from(retries).ok().filter(|max| *max > 0),
        rejoin_after_leave,
    };
    if joining.retry_interval.is_zero() {
        config.refuse(&retry_interval, "must be greater than zero, such as 30s");
    }
    joining
}

fn resolve_reconnect_timeout(config: &mut Config) -> Duration {
    let description =
        "how long a failed member is retained and retried; below 8h, hosts that are down overnight are forgotten";
    let timeout: Duration = config.get("reconnect_timeout", tribune_gossip::RECONNECT_TIMEOUT, description);
    if timeout.is_zero() {
        return tribune_gossip::RECONNECT_TIMEOUT;
    }
    if timeout < RECONNECT_TIMEOUT_USUAL {
        let reason = "is less than 8h: hosts that are down overnight are forgotten and must join again";
        config.warn("reconnect_timeout", reason);
    }
    timeout
}

fn read_join_list(config: &mut Config, key: &str, description: &'static str) -> Vec<String> {
    let entries = address::read_list(config, key, description);
    for reason in entries.iter().filter_map(|entry| JoinSource::parse(entry).err()) {
        config.refuse(key, &format!("has an invalid entry: {reason}"));
    }
    entries
}

fn resolve_encryption_stage(config: &mut Config) -> EncryptionStage {
    let description = "reject plaintext gossip; turn it off only while enabling encryption in a running datacenter";
    let incoming = config.get("encrypt_verify_incoming", true, description);
    let description = "encrypt outgoing gossip; turn it off only while enabling encryption in a running datacenter";
    let outgoing = config.get("encrypt_verify_outgoing", true, description);
    if incoming && !outgoing {
        let reason = "= false has no effect unless encrypt_verify_incoming is false too: other agents with this \
                   configuration would reject the plaintext";
        config.warn("encrypt_verify_outgoing", reason);
    }
    if incoming {
        return EncryptionStage::Enforced;
    }

    let reason = "is false: hosts without the gossip key can join; remove it as soon as all agents encrypt";
    config.warn("encrypt_verify_incoming", reason);
    if outgoing { EncryptionStage::AcceptsPlaintext } else { EncryptionStage::SendsPlaintext }
}

fn parse_gossip_key(config: &mut Config) -> Option<Keyring> {
    let description = "gossip encryption key: 16, 24 or 32 bytes in base64, as generated by `tribune keygen`";
    let SecretText(text) = config.get("encrypt", SecretText::default(), description);
    if text.is_empty() {
        return None;
    }
    Keyring::new(&text)
        .inspect_err(|error| config.refuse("encrypt", &format!("is not a valid gossip key: {error}")))
        .ok()
}
