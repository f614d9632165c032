//! The role of this node in its datacenter and in the federation, and whom it joins.

use std::time::Duration;

use tribune_gossip::Keyring;

use super::address;
use crate::config::{Config, SecretText};

/// Who remembers members that failed for less than this forgets hosts over a night.
const RECONNECT_TIMEOUT_USUAL: Duration = Duration::from_secs(8 * 3600);

const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Outlasts most network faults, without sending traffic to dead hosts for long.
const MASS_FAILURE_TIMEOUT: Duration = Duration::from_secs(180);

/// How this node takes part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSettings {
    /// Server or client agent.
    pub role: NodeRole,
    /// Members of its own datacenter that it joins.
    pub lan: JoinSettings,
    /// Servers of other datacenters that it joins.
    pub wan: JoinSettings,
    /// What encrypts the gossip in the datacenter; `None` leaves it readable.
    pub gossip_key: Option<Keyring>,
    /// Whether the keys are kept in the data directory.
    pub persists_keyring: bool,
    /// Whether instances of other datacenters are shown at their `wan` addresses.
    pub translate_wan_addrs: bool,
    /// Whether it measures round trip times, for network coordinates.
    pub measures_distances: bool,
}

/// What a node is in its datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeRole {
    /// Holds the catalog.
    Server {
        /// How a new datacenter is bootstrapped.
        bootstrap: BootstrapMode,
        /// Whether it is to have a vote.
        votes: bool,
    },
    /// Manages its own host and asks the servers for everything else.
    Client,
}

/// What a server without data does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootstrapMode {
    /// It bootstraps a datacenter by itself.
    Single,
    /// It bootstraps one with others, as soon as so many servers have joined.
    Expect(usize),
    /// It waits until it is added to an existing one.
    JoinExisting,
}

/// Whom a node joins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinSettings {
    /// `host` or `host:port`, tried once at the start.
    pub start_join: Vec<String>,
    /// The same, tried until one answers.
    pub retry_join: Vec<String>,
    /// Time between attempts.
    pub retry_interval: Duration,
    /// Attempts after which the agent gives up; `None` for never.
    pub retry_max: Option<u64>,
    /// Whether nodes known from before are joined even after this node has left.
    pub rejoin_after_leave: bool,
    /// How long members that failed are remembered.
    pub reconnect_timeout: Duration,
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

    /// How many servers bootstrap the datacenter together; 0 when none are waited for.
    pub fn bootstrap_expect(&self) -> usize {
        match self.role {
            NodeRole::Server { bootstrap: BootstrapMode::Expect(count), .. } => count,
            NodeRole::Server { bootstrap: BootstrapMode::Single, .. } => 1,
            _ => 0,
        }
    }
}

pub(super) fn resolve_cluster(config: &mut Config) -> ClusterSettings {
    let about = "join the nodes known from before even after this node has left";
    let rejoin = config.get("rejoin_after_leave", false, about);
    let keeps_keyring = !config.get("disable_keyring_file", false, "keep the gossip keys in memory only");
    let about = "do not measure the round trip times that network coordinates come from";
    ClusterSettings {
        role: resolve_role(config),
        lan: resolve_joining(config, "", rejoin),
        wan: resolve_joining(config, "_wan", rejoin),
        gossip_key: parse_gossip_key(config),
        persists_keyring: keeps_keyring && !config.is_dev,
        translate_wan_addrs: config.get(
            "translate_wan_addrs",
            false,
            "answer with the addresses tagged `wan` for nodes and instances of other datacenters",
        ),
        measures_distances: !config.get("disable_coordinates", false, about),
    }
}

pub(super) fn resolve_mass_failure_timeout(config: &mut Config) -> Duration {
    let about = "how long a service keeps its last instances when more than half of the members fail; 0s disables this";
    config.get("mass_failure_timeout", MASS_FAILURE_TIMEOUT, about)
}

fn resolve_role(config: &mut Config) -> NodeRole {
    let is_server = config.get("server", false, "be a server") || config.is_dev;
    let alone = config.get("bootstrap", false, "bootstrap a datacenter of one server at once");
    let about = "bootstrap a datacenter when so many servers have joined; 0 joins an existing one";
    let expected = config.get("bootstrap_expect", 0_usize, about);
    let about = "be a server without a Raft vote";
    let replica = config.get("read_replica", false, about) | config.get("non_voting_server", false, about);
    if !is_server {
        if alone || expected > 0 {
            let key = if alone { "bootstrap" } else { "bootstrap_expect" };
            config.refuse(key, "is for servers: set server = true too, or take it out");
        }
        return NodeRole::Client;
    }
    if alone && expected > 1 {
        config.refuse("bootstrap_expect", "and bootstrap exclude each other: keep bootstrap_expect alone");
    }
    if expected >= 2 && expected.is_multiple_of(2) {
        let why = format!("is {expected}: an even number of servers survives no more failures than one less");
        config.warn("bootstrap_expect", &why);
    }
    if config.is_dev && expected > 1 {
        config.refuse("bootstrap_expect", "and -dev exclude each other: -dev makes a datacenter of one server");
    }
    let bootstrap = match expected {
        _ if config.is_dev || alone => BootstrapMode::Single,
        0 => BootstrapMode::JoinExisting,
        1 => BootstrapMode::Single,
        several => BootstrapMode::Expect(several),
    };
    match bootstrap {
        _ if !replica => NodeRole::Server { bootstrap, votes: true },
        BootstrapMode::Single => {
            let key = if config.is_written("read_replica") { "read_replica" } else { "non_voting_server" };
            config.warn(key, "has no effect on a server that bootstraps a datacenter alone: nobody else could vote");
            NodeRole::Server { bootstrap, votes: true }
        }
        // Those that are expected are the others, which vote.
        _ => NodeRole::Server { bootstrap: BootstrapMode::JoinExisting, votes: false },
    }
}

/// The keys of the pool between datacenters end in `_wan`, which is the `suffix` then.
fn resolve_joining(config: &mut Config, suffix: &str, rejoin_after_leave: bool) -> JoinSettings {
    let [start_join, retry_join, retry_interval, retry_max, reconnect_timeout] =
        ["start_join", "retry_join", "retry_interval", "retry_max", "reconnect_timeout"]
            .map(|key| format!("{key}{suffix}"));
    let about = "attempts to join after which the agent gives up and ends; 0 means never";
    let mut retries = 0;
    config.read_within(&retry_max, -1..=i64::MAX, &mut retries, about);
    let mut joining = JoinSettings {
        start_join: address::read_list(config, &start_join, "nodes to join once at the start: `host` or `host:port`"),
        retry_join: address::read_list(config, &retry_join, "nodes to join, tried again until one answers"),
        retry_interval: config.get(&retry_interval, RETRY_INTERVAL, "longest time between two attempts to join"),
        retry_max: u64::try_from(retries).ok().filter(|max| *max > 0),
        rejoin_after_leave,
        reconnect_timeout: config.get(
            &reconnect_timeout,
            tribune_gossip::RECONNECT_TIMEOUT,
            "how long a member that failed is remembered and tried again; less than 8h forgets hosts over a night",
        ),
    };
    if joining.retry_interval.is_zero() {
        config.refuse(&retry_interval, "must be longer than nothing, such as 30s");
    }
    if joining.reconnect_timeout.is_zero() {
        joining.reconnect_timeout = tribune_gossip::RECONNECT_TIMEOUT;
    } else if joining.reconnect_timeout < RECONNECT_TIMEOUT_USUAL {
        let why = "is less than 8h: hosts that are down over a night are forgotten, and have to join again";
        config.warn(&reconnect_timeout, why);
    }
    joining
}

fn parse_gossip_key(config: &mut Config) -> Option<Keyring> {
    let about = "key that encrypts the gossip: 16, 24 or 32 bytes in base64, as `tribune keygen` makes them";
    let SecretText(text) = config.get("encrypt", SecretText::default(), about);
    if text.is_empty() {
        return None;
    }
    Keyring::new(&text).inspect_err(|error| config.refuse("encrypt", &format!("is no key for gossip: {error}"))).ok()
}
