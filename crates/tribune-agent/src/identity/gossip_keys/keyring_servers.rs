//! Keyring requests from a member to the servers of its datacenter. They use TLS, so only the holder of a server
//! certificate can respond.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use tokio::time::Instant;
use tribune_core::DatacenterName;
use tribune_gossip::{GossipMember, KeyringServers, MemberStatus};
use tribune_net::{NodeClient, NodeEndpoint, NodeTransport as _};
use tribune_rpc::NodeCall;

use crate::membership;

/// Timeout for all servers together: half of the time that the sender of an operation waits.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of members to call. Any member can claim to be a server, so those alive the longest come first.
const SERVERS_MAX: usize = 32;

/// Calls the members that claim to be servers.
pub(crate) struct TlsKeyringServers {
    pub(crate) datacenter: DatacenterName,
    pub(crate) client: NodeClient,
}

impl fmt::Debug for TlsKeyringServers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsKeyringServers").field("datacenter", &self.datacenter).finish_non_exhaustive()
    }
}

impl KeyringServers for TlsKeyringServers {
    fn request<'a>(&'a self, members: &'a [GossipMember], request: Bytes) -> BoxFuture<'a, Result<Bytes, String>> {
        Box::pin(async move {
            // To a member with outdated keys all servers seem to have failed.
            let is_candidate =
                |member: &&GossipMember| membership::is_server(member) && member.status != MemberStatus::Left;
            let mut servers: Vec<&GossipMember> = members.iter().filter(is_candidate).collect();
            servers.sort_by_key(|server| (server.status, server.since));

            let deadline = Instant::now() + RESPONSE_TIMEOUT;
            let mut calls = stream::FuturesUnordered::new();
            for address in servers.into_iter().filter_map(membership::rpc_address).take(SERVERS_MAX) {
                let to = NodeEndpoint { address, datacenter: self.datacenter.clone() };
                let request = request.clone();
                calls.push(async move { self.client.post(&to, NodeCall::Keyring.path(), request, deadline).await });
            }

            let mut failure = "no server is known".to_owned();
            while let Some(response) = calls.next().await {
                match response {
                    Ok(response) => return Ok(response),
                    Err(error) => failure = error.reason().to_owned(),
                }
            }
            Err(failure)
        })
    }
}
