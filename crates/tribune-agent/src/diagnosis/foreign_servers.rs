//! Notices a second datacenter of the same name at the address of a failed server, which `tribune init` creates on a
//! reinstalled host. That host remembers nothing, so only the real datacenter can tell.
//!
//! The response cannot be authenticated. It therefore changes only the advice to the operator, and no secret is sent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::warn;
use tribune_core::DatacenterName;
use tribune_gossip::{GossipPool, MemberStatus};
use tribune_net::NodeEndpoint;
use tribune_raft::Replica;
use tribune_rpc::NodeCall;

use crate::identity::hosts::enrollment_messages::OfferedAuthorities;
use crate::identity::security::NodeSecurity;
use crate::membership::rpc_address;

/// The pauses between two rounds. Client agents are many, so they ask less often.
const SERVER_PAUSE: Duration = Duration::from_secs(3);
const CLIENT_PAUSE: Duration = Duration::from_secs(60);

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of calls per round, because any member can claim to be a server.
const CALLS_MAX: usize = 8;

/// The service that calls the addresses of failed servers, on a host with the built-in CA.
pub(crate) struct ForeignServerSearch {
    pub(crate) datacenter: DatacenterName,
    pub(crate) lan_pool: GossipPool,
    /// `None` on a client agent.
    pub(crate) replica: Option<Replica>,
    pub(crate) security: NodeSecurity,
    /// The IP addresses at which another datacenter responds, by the name of the failed server.
    pub(crate) found: watch::Sender<BTreeMap<String, String>>,
}

impl ForeignServerSearch {
    /// Never returns.
    pub(crate) async fn run(self) {
        loop {
            sleep(if self.replica.is_some() { SERVER_PAUSE } else { CLIENT_PAUSE }).await;
            let mut found = BTreeMap::new();
            for (server, address) in self.failed_servers().into_iter().take(CALLS_MAX) {
                if !Box::pin(self.has_unrelated_ca(address)).await {
                    continue;
                }
                if !self.found.borrow().contains_key(&server) {
                    warn!(%server, %address, "a failed server now runs another datacenter; see `tribune status`");
                }
                found.insert(server, address.ip().to_string());
            }
            self.found.send_replace(found);
        }
    }

    /// Returns the RPC addresses of the failed servers by name.
    fn failed_servers(&self) -> BTreeMap<String, SocketAddr> {
        let mut failed = BTreeMap::new();
        let members = self.lan_pool.members();
        if let Some(replica) = &self.replica {
            // After a restart, only Raft remembers a server that failed earlier.
            for peer in &replica.cluster().servers {
                if members.get(peer.server.name.as_str()).is_none() {
                    failed.insert(peer.server.name.to_string(), peer.server.address);
                }
            }
        }
        for member in members.servers().iter().filter(|member| member.status == MemberStatus::Failed) {
            if let Some(address) = rpc_address(member) {
                failed.insert(member.name.clone(), address);
            }
        }
        failed
    }

    /// Compares all generations of both CAs, because either side may only have missed a rotation.
    async fn has_unrelated_ca(&self, address: SocketAddr) -> bool {
        let security = &self.security;
        let Some(tls) = security.rpc.clone() else { return false };
        let own = security.roots.history().map_or_else(|| tls.authority_certificates(), |history| history.roots());
        let client = security.client_trusting(tls).unverified();
        let to = NodeEndpoint { address, datacenter: self.datacenter.clone() };
        let offered: Result<OfferedAuthorities, _> =
            client.call(&to, NodeCall::Authorities.path(), &(), Instant::now() + RESPONSE_TIMEOUT).await;
        let Ok(OfferedAuthorities { certificates: roots, .. }) = offered else { return false };
        are_unrelated(&roots, &own)
    }
}

/// Returns whether a server has offered roots, and none of them is one of `own`.
fn are_unrelated(offered: &[Vec<u8>], own: &[Vec<u8>]) -> bool {
    !offered.is_empty() && !offered.iter().any(|root| own.contains(root))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::fixtures::TestCredentials;
    use crate::supervisor::fixtures::{
        LoneLeader, SERVER_TAGS, TestLan, dc, eventually, server_info, status_of, while_running,
    };

    fn search_in(pool: &GossipPool, replica: Option<Replica>, credentials: &TestCredentials) -> ForeignServerSearch {
        ForeignServerSearch {
            datacenter: dc("dc1"),
            lan_pool: pool.clone(),
            replica,
            security: credentials.security.clone(),
            found: watch::Sender::new(BTreeMap::new()),
        }
    }

    #[test]
    fn a_ca_is_foreign_only_if_it_shares_no_generation() {
        let own = [vec![2], vec![1]];
        assert!(are_unrelated(&[vec![8], vec![9]], &own));
        assert!(!are_unrelated(&[vec![3], vec![2]], &own));
        assert!(!are_unrelated(&[vec![1]], &own));
        assert!(!are_unrelated(&[], &own));
    }

    #[tokio::test(start_paused = true)]
    async fn live_servers_and_failed_clients_are_no_candidates() {
        let mut lan = TestLan::default();
        let pool = lan.start(1, SERVER_TAGS).await;
        lan.join(2, SERVER_TAGS).await;
        lan.join(3, &[("port", "8300")]).await;
        for number in [2, 3] {
            lan.crash(number);
            eventually("gossip detects the failure", || status_of(&pool, number) == Some(MemberStatus::Failed)).await;
        }
        let failed = search_in(&pool, None, &TestCredentials::generate()).failed_servers();
        assert_eq!(failed, BTreeMap::from([("n2".to_owned(), server_info(2).address)]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_raft_server_that_gossip_lacks_is_a_candidate() {
        let leader = LoneLeader::start().await;
        let mut lan = TestLan::default();
        let pool = lan.start(2, SERVER_TAGS).await;
        let failed = search_in(&pool, Some(leader.replica.clone()), &TestCredentials::generate()).failed_servers();
        assert_eq!(failed, BTreeMap::from([("n1".to_owned(), server_info(1).address)]));
        leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_finding_ends_with_the_next_round_which_comes_later_on_a_client() {
        let leader = LoneLeader::start().await;
        let credentials = TestCredentials::generate();
        let mut lan = TestLan::default();
        let pool = lan.start(1, SERVER_TAGS).await;
        for (replica, pause) in [(Some(leader.replica.clone()), SERVER_PAUSE), (None, CLIENT_PAUSE)] {
            let search = search_in(&pool, replica, &credentials);
            search.found.send_replace(BTreeMap::from([("n2".to_owned(), "127.0.0.2".to_owned())]));
            let found = search.found.subscribe();
            while_running(search.run(), async {
                sleep(pause * 3 / 4).await;
                assert_eq!(found.borrow().len(), 1);
                sleep(pause / 2).await;
                assert!(found.borrow().is_empty());
            })
            .await;
        }
        leader.stop().await;
    }
}
