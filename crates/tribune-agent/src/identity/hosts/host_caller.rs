//! Identifies an enrolled host by the key that its connection has presented, and tells it where to call next.

use std::net::SocketAddr;

use axum::extract::Request;
use http::StatusCode;
use tribune_core::State;
use tribune_core::acl::{EnrolledHost, HostPublicKey};
use tribune_gossip::GossipPool;
use tribune_raft::Replica;

use crate::identity::credential_client::{NOT_ENROLLED, NOT_ENROLLED_STATUS};
use crate::membership;
use crate::rpc_message::RpcRefusal;

/// Returns the key that the caller has proven to hold. No token stands in for it, whatever its permissions.
pub(crate) fn presented_key(request: &Request) -> Result<HostPublicKey, RpcRefusal> {
    let refusal =
        || (StatusCode::FORBIDDEN, "Permission denied: this call needs the key of an enrolled host".to_owned());
    request.extensions().get().cloned().ok_or_else(refusal)
}

/// Returns the host with this key. It needs no leader if this server has the record. A host is refused only on a
/// state that a quorum has confirmed, because this server may lag.
pub(crate) async fn find_host(replica: &Replica, key: &HostPublicKey) -> Result<EnrolledHost, RpcRefusal> {
    match replica.state().acl().host_with_key(key) {
        Some(host) if !replica.is_dismissed() => Ok(host.clone()),
        _ => confirm_host(replica, key).await,
    }
}

/// Like [`find_host`], but knows of every expulsion that was acknowledged before the call.
pub(crate) async fn confirm_host(replica: &Replica, key: &HostPublicKey) -> Result<EnrolledHost, RpcRefusal> {
    let confirmed = Box::pin(replica.confirmed_state()).await;
    let state: &State = &*confirmed.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
    let host = state.acl().host_with_key(key).cloned();
    host.ok_or_else(|| (NOT_ENROLLED_STATUS, format!("Permission denied: {NOT_ENROLLED}")))
}

/// Returns the gossip addresses of the servers in Raft.
pub(crate) fn gossip_addresses(replica: &Replica, pool: &GossipPool) -> Vec<SocketAddr> {
    let cluster = replica.cluster();
    let members = pool.members();
    let is_in_raft = |server| cluster.servers.iter().any(|member| member.server == server);
    let servers = members.servers().iter().filter(|member| membership::server_info(member).is_some_and(is_in_raft));
    servers.map(|member| member.address).collect()
}
