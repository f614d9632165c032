//! A [`LocalServer`] for the tests of services. It has no other server to call.

use std::sync::Arc;

use tribune_net::NodeClient;
use tribune_raft::Replica;

use super::LocalServer;
use super::server_addresses::ServerAddresses;
use crate::supervisor::fixtures::{SERVER_TAGS, TestLan, dc, server_info};

/// Starts the gossip pool of node 1, and combines it with that node's replica.
pub(crate) async fn start_local_server(replica: &Replica, lan: &mut TestLan) -> LocalServer {
    let pool = lan.start(1, SERVER_TAGS).await;
    LocalServer {
        replica: replica.clone(),
        addresses: Arc::new(ServerAddresses::new(pool.clone())),
        pool,
        rpc_client: NodeClient::plain(),
        datacenter: dc("dc1"),
        own_info: server_info(1),
    }
}
