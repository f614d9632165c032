//! Tracks the RPC addresses of the datacenter's other servers.
//!
//! Gossip is more current than the log, whose entry may be years old. But unencrypted gossip is unauthenticated, so any
//! member can advertise another address in a server's name. An address is therefore used for as long as the server
//! responds there, and otherwise the next known address is tried.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use parking_lot::Mutex;
use tribune_gossip::{GossipPool, MemberStatus};
use tribune_raft::ServerInfo;

use crate::membership;

/// Maximum number of addresses tried when several members claim to be the same server.
const CLAIMED_ADDRESSES_MAX: usize = 8;

/// The addresses of all servers. Holds no state for servers that were never called.
pub(crate) struct ServerAddresses {
    pool: GossipPool,
    calls: Mutex<BTreeMap<String, CallHistory>>,
}

/// The results of calls to one server.
#[derive(Default, Clone, Copy)]
struct CallHistory {
    /// The address at which the server last responded.
    responding_address: Option<SocketAddr>,
    /// Number of consecutive failed calls since then.
    failed: usize,
}

impl ServerAddresses {
    pub(crate) fn new(pool: GossipPool) -> Self {
        Self { pool, calls: Mutex::default() }
    }

    /// The address for the next call to a server.
    pub(crate) fn next_address(&self, server: &ServerInfo) -> SocketAddr {
        let calls = self.calls.lock();
        let CallHistory { responding_address, failed } = calls.get(&server.id).copied().unwrap_or_default();
        if let (Some(responding_address), 0) = (responding_address, failed) {
            return responding_address;
        }
        let members = self.pool.members();
        let claimed = members.iter().filter(|member| member.id == server.id && member.status == MemberStatus::Alive);
        let mut claimed = claimed.filter_map(membership::rpc_address);
        // The address that worked before is tried early, however many claim to be the server.
        let first = claimed.next().into_iter().chain(responding_address).chain([server.address]);
        let known: Vec<SocketAddr> = first.chain(claimed.take(CLAIMED_ADDRESSES_MAX)).collect();
        known[failed % known.len()]
    }

    /// Returns a server's current name and address, if the last call to it succeeded.
    pub(crate) fn verified_info(&self, server: &ServerInfo) -> Option<ServerInfo> {
        let responding_address =
            self.calls.lock().get(&server.id).filter(|history| history.failed == 0)?.responding_address?;
        let members = self.pool.members();
        let alive = members.iter().filter(|member| member.id == server.id && member.status == MemberStatus::Alive);
        choose_member(server, responding_address, alive.filter_map(membership::server_info).collect())
    }

    /// Records whether a server was reached at this address.
    pub(crate) fn record_call(&self, server: &ServerInfo, address: SocketAddr, is_reached: bool) {
        let mut calls = self.calls.lock();
        let history = calls.entry(server.id.clone()).or_default();
        if is_reached {
            *history = CallHistory { responding_address: Some(address), failed: 0 };
        } else {
            history.failed += 1;
        }
    }
}

/// Selects the real server among the live members with its ID. Any member can advertise that ID and address under
/// another name, so the server is renamed only if no member has its old name.
fn choose_member(
    server: &ServerInfo,
    responding_address: SocketAddr,
    claimants: Vec<ServerInfo>,
) -> Option<ServerInfo> {
    let keeps_name = claimants.iter().any(|claimant| claimant.name == server.name);
    claimants
        .into_iter()
        .find(|claimant| claimant.address == responding_address && (claimant.name == server.name || !keeps_name))
}

#[cfg(test)]
mod tests {
    use tribune_core::NodeName;

    use super::*;
    use crate::supervisor::fixtures::{SERVER_TAGS, TestLan, server_info};

    #[test]
    fn a_living_server_is_not_renamed_by_a_member_with_its_id_and_address() {
        let address = "10.0.0.2:8300".parse().unwrap();
        let named = |name| ServerInfo { id: "id".to_owned(), name: NodeName::new(name).unwrap(), address };
        assert_eq!(choose_member(&named("s2"), address, vec![named("aaa"), named("s2")]), Some(named("s2")));
        assert_eq!(choose_member(&named("s2"), address, vec![named("renamed")]), Some(named("renamed")));
    }

    #[tokio::test(start_paused = true)]
    async fn calls_stay_at_a_responding_address_and_move_on_after_a_failure() {
        let mut lan = TestLan::default();
        let addresses = ServerAddresses::new(lan.start(1, SERVER_TAGS).await);
        lan.join(2, SERVER_TAGS).await;
        let gossiped = server_info(2).address;
        let logged = server_info(9).address;
        let server = ServerInfo { address: logged, ..server_info(2) };
        let call = |is_reached| {
            let address = addresses.next_address(&server);
            addresses.record_call(&server, address, is_reached);
            address
        };
        assert_eq!([false, true, true].map(call), [gossiped, logged, logged]);
        assert_eq!(addresses.verified_info(&server), None, "the server has not responded at the gossiped address");

        addresses.record_call(&server, gossiped, true);
        assert_eq!(addresses.verified_info(&server), Some(server_info(2)));
        addresses.record_call(&server, gossiped, false);
        assert_eq!(addresses.verified_info(&server), None);
    }
}
