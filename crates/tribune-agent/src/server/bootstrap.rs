//! Automatic bootstrap of a datacenter by servers without data (`bootstrap_expect`).
//!
//! Each server waits until the expected number of servers are members. The one with the lowest ID then requests a vote
//! from each of the others. A server grants its vote to one bootstrapper at a time, and to none once it belongs to a
//! datacenter. With all votes, the bootstrapper creates the datacenter with all of them as voters. Servers that see
//! different members therefore never bootstrap two datacenters.

use std::sync::Arc;
use std::time::Duration;

use futures::future::ready;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use tribune_core::NodeName;
use tribune_gossip::{CLUSTER_TAG, GossipMember, MemberStatus};
use tribune_net::NodeEndpoint;
use tribune_raft::{Replica, ServerInfo};
use tribune_rpc::NodeCall;

use crate::identity::server_proof::confirms_identity;
use crate::local_server::LocalServer;
use crate::membership;

/// How long a vote is binding. Longer than a bootstrapper takes to collect all votes.
const VOTE_BINDING_TIME: Duration = Duration::from_secs(10);
/// Interval between membership checks until the datacenter is bootstrapped.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for a vote request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of concurrent calls to other servers.
const CALLS_MAX: usize = 64;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BootstrapVoteRequest {
    /// Id of the server that wants to bootstrap the datacenter.
    pub(crate) bootstrapper: String,
}

/// The response to a vote request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BootstrapVote {
    /// Granted. While the vote is binding, the server rejects other bootstrappers.
    Granted,
    /// Rejected because the server has voted for another bootstrapper.
    GrantedToOther {
        /// ID of that bootstrapper.
        bootstrapper: String,
    },
    /// Rejected because the server already belongs to a datacenter.
    AlreadyBootstrapped,
}

/// The holder of this server's vote and the time it was granted.
#[derive(Debug, Default)]
pub(crate) struct BootstrapVoter(Mutex<Option<(String, Instant)>>);

impl BootstrapVoter {
    pub(crate) fn handle_request(&self, request: &BootstrapVoteRequest, replica: &Replica) -> BootstrapVote {
        if has_datacenter(replica) {
            return BootstrapVote::AlreadyBootstrapped;
        }
        self.grant_vote(&request.bootstrapper, Instant::now())
    }

    fn grant_vote(&self, bootstrapper: &str, now: Instant) -> BootstrapVote {
        let mut given = self.0.lock();
        match &*given {
            Some((other, at)) if other != bootstrapper && now.duration_since(*at) < VOTE_BINDING_TIME => {
                BootstrapVote::GrantedToOther { bootstrapper: other.clone() }
            }
            _ => {
                *given = Some((bootstrapper.to_owned(), now));
                BootstrapVote::Granted
            }
        }
    }
}

/// Bootstraps the datacenter of a server, or waits until another one has.
pub(crate) struct Bootstrapper {
    pub(crate) local: LocalServer,
    pub(crate) bootstrap_expect: usize,
    pub(crate) voter: Arc<BootstrapVoter>,
}

impl Bootstrapper {
    /// Returns as soon as this server has a datacenter, bootstrapped by itself or by another one.
    pub(crate) async fn wait_for_datacenter(&self) {
        let mut logged_count = 0;
        while !has_datacenter(&self.local.replica) {
            let servers = self.matching_servers();
            if servers.len() != logged_count {
                logged_count = servers.len();
                info!(
                    expected = self.bootstrap_expect,
                    found = logged_count,
                    "waiting for enough servers to bootstrap the datacenter"
                );
            }

            let servers = if servers.len() < self.bootstrap_expect {
                servers
            } else {
                Box::pin(self.verify_servers(servers)).await
            };
            if servers.len() >= self.bootstrap_expect
                && servers.iter().all(|server| self.local.own_info.id <= server.id)
            {
                self.try_bootstrap(&servers).await;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns the live servers with the same `bootstrap_expect`, including this one.
    fn matching_servers(&self) -> Vec<ServerInfo> {
        let expected = self.bootstrap_expect.to_string();
        let is_expected = |member: &&GossipMember| {
            member.status == MemberStatus::Alive
                && membership::is_server(member)
                && member.tags.get("expect") == Some(&expected)
        };
        self.local.pool.members().iter().filter(is_expected).filter_map(membership::server_info).collect()
    }

    /// Returns the servers that confirm their ID over RPC. Without gossip encryption, any node could claim to be a
    /// server with the lowest ID and block the bootstrap.
    async fn verify_servers(&self, servers: Vec<ServerInfo>) -> Vec<ServerInfo> {
        let calls = servers.into_iter().map(async |server| {
            let is_itself = server.id == self.local.own_info.id
                || confirms_identity(&self.local.rpc_client, &self.endpoint(&server), &server.id).await;
            is_itself.then_some(server)
        });
        stream::iter(calls).buffer_unordered(CALLS_MAX).filter_map(ready).collect().await
    }

    fn endpoint(&self, server: &ServerInfo) -> NodeEndpoint {
        NodeEndpoint { address: server.address, datacenter: self.local.datacenter.clone() }
    }

    /// Returns the name of a live server outside `servers` that belongs to a datacenter. Its `bootstrap_expect` can
    /// differ, as when a single server gets company.
    async fn find_bootstrapped_outsider(&self, servers: &[ServerInfo]) -> Option<NodeName> {
        let members = self.local.pool.members();
        let has_cluster = |it: &&GossipMember| it.status == MemberStatus::Alive && it.tags.contains_key(CLUSTER_TAG);
        let mut outsiders: Vec<_> = members.iter().filter(has_cluster).filter_map(membership::server_info).collect();
        outsiders.retain(|outsider| servers.iter().all(|server| server.id != outsider.id));
        self.verify_servers(outsiders).await.pop().map(|server| server.name)
    }

    /// Bootstraps the datacenter with these voters, unless one of them objects or the datacenter exists.
    pub(super) async fn try_bootstrap(&self, servers: &[ServerInfo]) {
        if let Some(server) = Box::pin(self.find_bootstrapped_outsider(servers)).await {
            return info!(%server, "datacenter is already bootstrapped; waiting to be added to it");
        }
        let started = Instant::now();
        let request = BootstrapVoteRequest { bootstrapper: self.local.own_info.id.clone() };
        for server in servers {
            let vote = if server.id == self.local.own_info.id {
                Ok(self.voter.handle_request(&request, &self.local.replica))
            } else {
                let deadline = Instant::now() + RESPONSE_TIMEOUT;
                self.local
                    .rpc_client
                    .call(&self.endpoint(server), NodeCall::BootstrapVote.path(), &request, deadline)
                    .await
            };
            match vote {
                Ok(BootstrapVote::Granted) => {}
                Ok(BootstrapVote::GrantedToOther { bootstrapper }) => {
                    return info!(server = %server.name, %bootstrapper, "a server has voted for another bootstrapper");
                }
                Ok(BootstrapVote::AlreadyBootstrapped) => {
                    return info!(server = %server.name, "datacenter is already bootstrapped; waiting to be added to it");
                }
                Err(error) => {
                    return warn!(server = %server.name, %error, "bootstrap vote request failed; cannot bootstrap the datacenter yet");
                }
            }
        }

        if started.elapsed() > VOTE_BINDING_TIME / 2 {
            return warn!("bootstrap vote took too long; retrying");
        }
        match self.local.replica.admin().bootstrap(servers, rand::random()).await {
            Ok(()) => info!(servers = servers.len(), "bootstrapped the datacenter"),
            Err(error) => warn!(%error, "failed to bootstrap the datacenter"),
        }
    }
}

/// Whether a server is part of a datacenter.
pub(super) fn has_datacenter(replica: &Replica) -> bool {
    !replica.cluster().servers.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_server::fixtures::start_local_server;
    use crate::supervisor::fixtures::{TestLan, start_empty_replica, while_running};

    #[tokio::test(start_paused = true)]
    async fn a_bootstrap_waits_for_the_expected_servers_and_for_a_vote_given_to_another() {
        let replica = start_empty_replica().await;
        let mut lan = TestLan::default();
        let local = start_local_server(&replica, &mut lan).await;
        let voter = Arc::new(BootstrapVoter::default());
        let expecting =
            |bootstrap_expect| Bootstrapper { local: local.clone(), bootstrap_expect, voter: voter.clone() };

        local.announce_tag("expect", Some("2".to_owned())).await;
        while_running(expecting(2).wait_for_datacenter(), sleep(VOTE_BINDING_TIME * 3)).await;

        local.announce_tag("expect", Some("1".to_owned())).await;
        assert_eq!(voter.grant_vote("other", Instant::now()), BootstrapVote::Granted);
        while_running(expecting(1).wait_for_datacenter(), sleep(VOTE_BINDING_TIME / 2)).await;
        Box::pin(tokio::time::timeout(VOTE_BINDING_TIME, expecting(1).wait_for_datacenter())).await.unwrap();
        assert_eq!(replica.cluster().servers.len(), 1);
        Box::pin(replica.kill()).await;
    }

    #[tokio::test]
    async fn bootstrap_vote_is_granted_to_one_server_at_a_time() {
        let voter = BootstrapVoter::default();
        let started = Instant::now();
        assert_eq!(voter.grant_vote("a", started), BootstrapVote::Granted);
        assert_eq!(voter.grant_vote("b", started), BootstrapVote::GrantedToOther { bootstrapper: "a".to_owned() });
        assert_eq!(voter.grant_vote("a", started + VOTE_BINDING_TIME / 2), BootstrapVote::Granted);
        assert_eq!(
            voter.grant_vote("b", started + VOTE_BINDING_TIME),
            BootstrapVote::GrantedToOther { bootstrapper: "a".to_owned() }
        );
        assert_eq!(voter.grant_vote("b", started + VOTE_BINDING_TIME * 2), BootstrapVote::Granted);
    }
}
