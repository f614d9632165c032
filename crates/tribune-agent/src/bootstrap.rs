//! How servers without data bootstrap a datacenter together (`bootstrap_expect`).
//!
//! Each waits until as many servers as expected are among the members. The one with the lowest id then asks the
//! others for their vote; a server grants it to one bootstrapper at a time, and to none once it has a datacenter. With
//! the votes of all, the bootstrapper creates the datacenter, and all of them are its voters. So servers that see
//! different members can never bootstrap two datacenters.

use std::sync::Arc;
use std::time::Duration;

use futures::future::ready;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use tribune_core::DatacenterName;
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_net::{NodeClient, NodeEndpoint};
use tribune_raft::{Replica, ServerInfo};

use crate::leader::confirms_identity;
use crate::membership;

/// Asks for this server's vote to bootstrap the datacenter.
pub(crate) const BOOTSTRAP_VOTE_PATH: &str = "/rpc/found";

/// How long a vote binds: longer than a bootstrapper takes to ask everybody.
const VOTE_BINDING_TIME: Duration = Duration::from_secs(10);
/// Time between two checks of the members while there is no datacenter.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a server may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Servers that are called at a time.
const CALLS_MAX: usize = 64;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BootstrapVoteRequest {
    /// Id of the server that wants to bootstrap the datacenter.
    #[serde(rename = "founder")]
    pub(crate) bootstrapper: String,
}

/// The answer. The names in the messages are those of earlier versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BootstrapVote {
    /// Granted: for a while the server will not bootstrap a datacenter with anybody else.
    #[serde(rename = "Given")]
    Granted,
    /// Refused: another server has its vote.
    #[serde(rename = "Bound")]
    GrantedToOther {
        /// Id of that one.
        #[serde(rename = "founder")]
        bootstrapper: String,
    },
    /// Refused: the server has a datacenter already.
    #[serde(rename = "Settled")]
    AlreadyBootstrapped,
}

/// Who has the vote of this server, and since when.
#[derive(Debug, Default)]
pub(crate) struct BootstrapVoter(Mutex<Option<(String, Instant)>>);

impl BootstrapVoter {
    pub(crate) fn answer_request(&self, request: &BootstrapVoteRequest, replica: &Replica) -> BootstrapVote {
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
    pub(crate) own_info: ServerInfo,
    pub(crate) bootstrap_expect: usize,
    pub(crate) replica: Replica,
    pub(crate) pool: GossipPool,
    pub(crate) voter: Arc<BootstrapVoter>,
    pub(crate) rpc_client: NodeClient,
    pub(crate) datacenter: DatacenterName,
}

impl Bootstrapper {
    /// Returns as soon as this server has a datacenter, bootstrapped by itself or by another one.
    pub(crate) async fn wait_for_datacenter(&self) {
        let mut logged_count = 0;
        while !has_datacenter(&self.replica) {
            let servers = self.matching_servers();
            if servers.len() != logged_count {
                logged_count = servers.len();
                info!(
                    expected = self.bootstrap_expect,
                    found = logged_count,
                    "waiting for the servers that bootstrap the datacenter"
                );
            }
            let servers = if servers.len() < self.bootstrap_expect {
                servers
            } else {
                Box::pin(self.verify_servers(servers)).await
            };
            if servers.len() >= self.bootstrap_expect && servers.iter().all(|server| self.own_info.id <= server.id) {
                self.try_bootstrap(&servers).await;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// The living servers that expect the same number, this one included.
    fn matching_servers(&self) -> Vec<ServerInfo> {
        let expected = self.bootstrap_expect.to_string();
        let is_expected = |member: &&GossipMember| {
            member.status == MemberStatus::Alive
                && membership::is_server(member)
                && member.tags.get("expect") == Some(&expected)
        };
        self.pool.members().iter().filter(is_expected).filter_map(membership::server_info).collect()
    }

    /// Those that confirm their id when called. Where gossip is not encrypted anybody can claim to be a server, and
    /// with the lowest id keep the others from bootstrapping.
    async fn verify_servers(&self, servers: Vec<ServerInfo>) -> Vec<ServerInfo> {
        let calls = servers.into_iter().map(async |server| {
            let is_itself = server.id == self.own_info.id
                || confirms_identity(&self.rpc_client, &self.endpoint(&server), &server.id).await;
            is_itself.then_some(server)
        });
        stream::iter(calls).buffer_unordered(CALLS_MAX).filter_map(ready).collect().await
    }

    fn endpoint(&self, server: &ServerInfo) -> NodeEndpoint {
        NodeEndpoint { address: server.address, datacenter: self.datacenter.clone() }
    }

    async fn try_bootstrap(&self, servers: &[ServerInfo]) {
        let begun = Instant::now();
        let request = BootstrapVoteRequest { bootstrapper: self.own_info.id.clone() };
        for server in servers {
            let vote = if server.id == self.own_info.id {
                Ok(self.voter.answer_request(&request, &self.replica))
            } else {
                let deadline = Instant::now() + ANSWER_TIMEOUT;
                self.rpc_client.call(&self.endpoint(server), BOOTSTRAP_VOTE_PATH, &request, deadline).await
            };
            match vote {
                Ok(BootstrapVote::Granted) => {}
                Ok(BootstrapVote::GrantedToOther { bootstrapper }) => {
                    return info!(server = %server.name, %bootstrapper, "a server has voted for another bootstrapper");
                }
                Ok(BootstrapVote::AlreadyBootstrapped) => {
                    return info!(server = %server.name, "a datacenter exists already; waiting to be added to it");
                }
                Err(error) => {
                    return warn!(server = %server.name, %error, "a server does not answer, so the datacenter cannot be bootstrapped yet");
                }
            }
        }
        if begun.elapsed() > VOTE_BINDING_TIME / 2 {
            return warn!("the servers took too long to vote; asking again");
        }
        match self.replica.admin().bootstrap(servers).await {
            Ok(()) => info!(servers = servers.len(), "bootstrapped the datacenter"),
            Err(error) => warn!(%error, "could not bootstrap the datacenter"),
        }
    }
}

/// Whether a server is part of a datacenter.
fn has_datacenter(replica: &Replica) -> bool {
    !replica.cluster().servers.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_word_binds_to_one_founder_at_a_time() {
        let voter = BootstrapVoter::default();
        let begun = Instant::now();
        assert_eq!(voter.grant_vote("a", begun), BootstrapVote::Granted);
        assert_eq!(voter.grant_vote("b", begun), BootstrapVote::GrantedToOther { bootstrapper: "a".to_owned() });
        assert_eq!(voter.grant_vote("a", begun + VOTE_BINDING_TIME / 2), BootstrapVote::Granted);
        assert_eq!(
            voter.grant_vote("b", begun + VOTE_BINDING_TIME),
            BootstrapVote::GrantedToOther { bootstrapper: "a".to_owned() }
        );
        assert_eq!(voter.grant_vote("b", begun + VOTE_BINDING_TIME * 2), BootstrapVote::Granted);
    }
}
