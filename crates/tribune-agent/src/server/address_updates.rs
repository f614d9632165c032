//! Writes the current name and address of each server into the Raft membership.
//!
//! Gossip alone changes nothing: an address is written only after the server has responded there.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::sleep;
use tracing::{debug, info};
use tribune_raft::{ClusterServer, LeaderDuty, LeaderTerm, ServerInfo};

use crate::local_server::LocalServer;

/// Time between two comparisons of the Raft membership with the addresses in use.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The leader's duty that keeps the entries of the servers current.
pub(crate) struct AddressUpdates(pub(crate) LocalServer);

impl LeaderDuty for AddressUpdates {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut has_written_own_entry = false;
            loop {
                sleep(CHECK_INTERVAL).await;
                // One per round: the membership may change meanwhile, and a removed server must not be added again.
                let Some(current) = self.next_update(has_written_own_entry) else { continue };
                match term.admin().add_learner(current.clone()).await {
                    Ok(()) if current.id == self.0.own_info.id => has_written_own_entry = true,
                    Ok(()) => {
                        info!(server = %current.name, address = %current.address, "updated a server's Raft address")
                    }
                    Err(error) => debug!(server = %current.name, %error, "failed to update a server's Raft address"),
                }
            }
        })
    }
}

impl AddressUpdates {
    /// Returns the new entry of the first server that needs one.
    fn next_update(&self, has_written_own_entry: bool) -> Option<ServerInfo> {
        let LocalServer { replica, own_info, addresses, .. } = &self.0;
        for ClusterServer { server, .. } in &replica.cluster().servers {
            // The view shows this server as it is now, whatever its entry says, so that is written once per term.
            let current = if server.id != own_info.id {
                addresses.verified_info(server).filter(|current| current != server)
            } else if has_written_own_entry {
                None
            } else {
                Some(own_info.clone())
            };
            let Some(current) = current else { continue };

            // An expulsion finds an enrolled server by its name, so it must not get another one.
            let is_renamed = current.name != server.name;
            if !is_renamed || replica.state().acl().last_host_named(server.name.as_str()).is_none() {
                return Some(current);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_server::fixtures::start_local_server;
    use crate::supervisor::fixtures::{LoneLeader, SERVER_TAGS, TestLan, eventually, server_info, while_running};

    #[tokio::test(start_paused = true)]
    async fn a_gossiped_address_is_written_once_the_server_has_responded_there() {
        let leader = LoneLeader::start().await;
        let mut lan = TestLan::default();
        let duty = AddressUpdates(start_local_server(&leader.replica, &mut lan).await);
        let logged = ServerInfo { address: server_info(9).address, ..server_info(2) };
        leader.term.admin().add_learner(logged.clone()).await.unwrap();
        lan.join(2, SERVER_TAGS).await;

        let has_entry = |entry: &ServerInfo| leader.replica.cluster().servers.iter().any(|it| it.server == *entry);
        let scenario = async {
            sleep(CHECK_INTERVAL * 10).await;
            assert!(has_entry(&logged));
            duty.0.addresses.record_call(&logged, server_info(2).address, true);
            eventually("the address is written", || has_entry(&server_info(2))).await;
        };
        while_running(duty.lead(&leader.term), scenario).await;
        leader.stop().await;
    }
}
