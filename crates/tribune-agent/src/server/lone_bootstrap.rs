//! Bootstrap of a datacenter by one server (`bootstrap`, or `bootstrap_expect = 1`) that knows of other nodes.
//!
//! An empty data directory means a first start or a lost disk. After a lost disk, a new cluster would grant the locks
//! that are held in the existing one. The server therefore asks its join addresses first:
//!
//! | Finding | Then |
//! |---|---|
//! | A member is a server of a cluster | It waits to be added to that cluster. |
//! | An address is silent, rejects the join or does not resolve | It keeps asking, because a cluster may run there. |
//! | An address refuses the connection, so no agent runs there | It bootstraps after [`START_GRACE`]. |
//! | All others respond, and know no cluster | It bootstraps. |

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};
use tribune_gossip::{CLUSTER_TAG, GossipMember, GossipPool, MemberStatus};
use tribune_raft::ServerInfo;

use super::bootstrap::{Bootstrapper, has_datacenter};
use crate::config::settings::Settings;
use crate::host_port::{parse_literal_address, resolve_configured};
use crate::membership;

/// Time that servers get to open their ports, if they were started together with this one.
const START_GRACE: Duration = Duration::from_secs(10);

/// Interval between rounds. Gossip publishes the members that a join has found within it.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// Time after which an address counts as silent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The nodes that may know of an existing cluster.
pub(super) struct LoneBootstrap {
    pool: GossipPool,
    retry_join: Vec<String>,
    /// This node's gossip address. Its port is the default for addresses without one.
    own_address: SocketAddr,
}

/// What asking one join address has shown, from the most to the least conclusive.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum JoinFinding {
    Responded,
    NotRunning,
    /// With the address and the reason.
    Unknown(String),
}

impl LoneBootstrap {
    /// Returns `None` unless this server bootstraps alone and has someone to ask.
    pub(super) fn new(settings: &Settings, pool: &GossipPool, own_address: SocketAddr) -> Option<Self> {
        let mut retry_join = settings.cluster.lan.retry_join.clone();
        retry_join.retain(|entry| parse_literal_address(entry, own_address.port()) != Some(own_address));
        let knows_others = !retry_join.is_empty() || !pool.former_members().is_empty();
        if !knows_others || settings.is_dev || !settings.cluster.bootstraps_alone() {
            return None;
        }
        Some(Self { pool: pool.clone(), retry_join, own_address })
    }

    /// Returns as soon as this server has a datacenter, a new or an existing one.
    pub(super) async fn wait_for_datacenter(&self, bootstrapper: &Bootstrapper) {
        let local = &bootstrapper.local;
        let started = Instant::now();
        let mut logged = None;
        while !has_datacenter(&local.replica) {
            let finding = self.ask_join_addresses().await;
            sleep(ROUND_PAUSE).await;
            let obstacle = self.find_obstacle(finding, started.elapsed(), &local.own_info);
            match &obstacle {
                None => bootstrapper.try_bootstrap(std::slice::from_ref(&local.own_info)).await,
                Some(_) if obstacle == logged || has_datacenter(&local.replica) => {}
                Some(reason) if started.elapsed() < START_GRACE => {
                    info!(reason, "not bootstrapping the datacenter yet")
                }
                Some(reason) => warn!(reason, "not bootstrapping the datacenter yet"),
            }
            logged = obstacle;
        }
    }

    /// Returns why this server must not bootstrap now.
    fn find_obstacle(&self, finding: JoinFinding, waited: Duration, own: &ServerInfo) -> Option<String> {
        let members = self.pool.members();
        // Others remember this server from before it lost its disk, under another ID.
        let is_other = |member: &&GossipMember| {
            !member.name.eq_ignore_ascii_case(own.name.as_str()) && member.address != self.own_address
        };
        for server in members.iter().filter(|member| membership::is_server(member)).filter(is_other) {
            let name = &server.name;
            if server.status != MemberStatus::Left && server.tags.contains_key(CLUSTER_TAG) {
                return Some(format!(
                    "server {name} belongs to a cluster, which adds this server once it has a leader; if that server \
                     is gone for good, start this one once without retry_join"
                ));
            }
            if server.status == MemberStatus::Alive && server.tags.contains_key("bootstrap") && server.id < own.id {
                return Some(format!("server {name} is configured to bootstrap too, and goes first"));
            }
        }

        // Gossip rejoins the members from before the restart by itself.
        let awaits_others = finding == JoinFinding::NotRunning || !self.pool.former_members().is_empty();
        if let JoinFinding::Unknown(reason) = finding {
            return Some(format!(
                "a cluster may already run at a join address: {reason}; start an agent there, or remove the address \
                 from retry_join"
            ));
        }
        if awaits_others && waited < START_GRACE {
            return Some("the other servers may be starting".to_owned());
        }
        None
    }

    /// Joins all addresses, and returns the least conclusive finding.
    async fn ask_join_addresses(&self) -> JoinFinding {
        let findings = join_all(self.retry_join.iter().map(|entry| self.ask_entry(entry))).await;
        findings.into_iter().max().unwrap_or(JoinFinding::Responded)
    }

    async fn ask_entry(&self, entry: &str) -> JoinFinding {
        let addresses = match resolve_configured(entry, self.own_address.port()).await {
            Ok(addresses) => addresses,
            Err(error) => return JoinFinding::Unknown(error.to_string()),
        };
        let failures = self.pool.join(&addresses).await.failures;
        let findings = join_all(failures.iter().map(|(address, reason)| examine_failure(*address, reason))).await;
        // A provider may not list the other hosts yet.
        let otherwise = if addresses.is_empty() { JoinFinding::NotRunning } else { JoinFinding::Responded };
        findings.into_iter().max().unwrap_or(otherwise)
    }
}

/// Tells a host that runs no agent from one that this server cannot talk to.
async fn examine_failure(address: SocketAddr, reason: &str) -> JoinFinding {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => JoinFinding::NotRunning,
        _ => JoinFinding::Unknown(format!("{address}: {reason}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::fixtures::{SERVER_TAGS, TestLan, gossip_address, server_info};

    /// Returns the obstacle of node 1, after node `number` has joined it as a server with the additional `tags`.
    async fn obstacle(number: u8, tags: &[(&str, &str)], finding: JoinFinding, waited: Duration) -> Option<String> {
        let mut lan = TestLan::default();
        let pool = lan.start(1, SERVER_TAGS).await;
        lan.join(number, &[SERVER_TAGS, tags].concat()).await;
        let bootstrap = LoneBootstrap { pool, retry_join: Vec::new(), own_address: gossip_address(1) };
        bootstrap.find_obstacle(finding, waited, &server_info(1))
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_bootstraps_only_if_no_cluster_can_exist() {
        use JoinFinding::{NotRunning, Responded, Unknown};
        let member: &[_] = &[(CLUSTER_TAG, "1")];
        let rival: &[_] = &[("bootstrap", "1")];
        let long = START_GRACE * 100;
        let cases = [
            (2, &[][..], Responded, Duration::ZERO, None),
            (2, &[], NotRunning, START_GRACE / 2, Some("the other servers may be starting")),
            (2, &[], NotRunning, START_GRACE, None),
            (2, &[], Unknown("silent".to_owned()), long, Some("a cluster may already run at a join address")),
            (2, member, Responded, long, Some("server n2 belongs to a cluster")),
            (0, rival, Responded, long, Some("server n0 is configured to bootstrap too")),
            (2, rival, Responded, Duration::ZERO, None),
        ];
        for (number, tags, finding, waited, expected) in cases {
            let found = obstacle(number, tags, finding, waited).await;
            match (&found, expected) {
                (Some(found), Some(expected)) => assert!(found.starts_with(expected), "{found}"),
                _ => assert_eq!(found.as_deref(), expected),
            }
        }
    }
}
