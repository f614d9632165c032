//! Identifies an enrolled host by the token that its call presents, and tells it where to call next.

use std::net::SocketAddr;

use axum::extract::Request;
use tribune_api::headers::TOKEN;
use tribune_core::State;
use tribune_core::acl::{EnrolledHost, TokenSecret};
use tribune_gossip::GossipPool;
use tribune_raft::Replica;

use crate::identity::credential_client::{NOT_ENROLLED, NOT_ENROLLED_STATUS};
use crate::membership;
use crate::rpc_message::RpcRefusal;

/// Returns the token of a call, or else the anonymous one.
pub(crate) fn presented_token(request: &Request) -> TokenSecret {
    match request.headers().get(TOKEN).filter(|secret| !secret.is_empty()) {
        Some(secret) => TokenSecret::new(String::from_utf8_lossy(secret.as_bytes()).into_owned()),
        None => TokenSecret::ANONYMOUS,
    }
}

/// Returns the host that enrolled with this token. No other token stands in for it, whatever its permissions.
pub(crate) fn require_host<'a>(state: &'a State, secret: &TokenSecret) -> Result<&'a EnrolledHost, RpcRefusal> {
    let host = state.acl().token_by_secret(secret).and_then(|token| state.acl().host(&token.accessor));
    host.ok_or_else(|| (NOT_ENROLLED_STATUS, format!("Permission denied: {NOT_ENROLLED}")))
}

/// Returns the RPC addresses that a host should remember: those in Raft, because any member can claim to be a server.
pub(crate) fn raft_addresses(replica: &Replica) -> Vec<SocketAddr> {
    replica.cluster().servers.iter().map(|member| member.server.address).collect()
}

/// Returns the gossip addresses of the same servers.
pub(crate) fn gossip_addresses(replica: &Replica, pool: &GossipPool) -> Vec<SocketAddr> {
    let cluster = replica.cluster();
    let members = pool.members();
    let is_in_raft = |server| cluster.servers.iter().any(|member| member.server == server);
    let servers = members.servers().iter().filter(|member| membership::server_info(member).is_some_and(is_in_raft));
    servers.map(|member| member.address).collect()
}
