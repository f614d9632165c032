//! The calls with which an agent obtains its credentials. They verify the server, and need no certificate.
//!
//! With the built-in CA, the host presents its key. Otherwise it presents its agent's token.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::{HeaderValue, Request, StatusCode};
use rand::seq::SliceRandom as _;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tribune_api::headers::TOKEN;
use tribune_core::acl::TokenSecret;
use tribune_core::{CallError, DatacenterName};
use tribune_gossip::{GossipPool, MemberStatus};
use tribune_net::{HostKey, NodeClient, NodeEndpoint, NodeTransport as _, RESPONSE_BYTES_MAX, collect_body};
use tribune_rpc::NodeCall;

use super::known_servers::KnownServers;
use crate::membership;

/// The code with which a server refuses a key that is not that of a host. No other refusal of a call has it.
pub(crate) const NOT_ENROLLED_STATUS: StatusCode = StatusCode::GONE;

/// What operators are told about that refusal.
pub(crate) const NOT_ENROLLED: &str = "this host is no longer enrolled, so it serves nobody: it was expelled or \
                                       replaced, or its datacenter was rebuilt without it. If a rebuild was not \
                                       intended, erase nothing: stop the new servers, and see \"Going back to the lost \
                                       servers\" in the manual. Otherwise run `tribune reset -force`, and then \
                                       `tribune join` with a new invitation";

/// Timeout for a request to one server.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time without a response after which further servers are called as well.
const HEDGE_DELAY: Duration = Duration::from_millis(300);

/// Maximum number of addresses that one call takes from gossip, where any member can claim to be a server.
const GOSSIPED_MAX: usize = 64;

/// Calls the servers of this datacenter without a certificate.
#[derive(Clone)]
pub(crate) struct CredentialClient {
    pub(crate) known: Arc<KnownServers>,
    /// `None` without the built-in CA.
    pub(crate) host_key: Option<HostKey>,
    /// Whether the last verdict of a server on that key was [`NOT_ENROLLED_STATUS`].
    pub(crate) has_lost_name: watch::Sender<bool>,
    pub(crate) datacenter: DatacenterName,
    pub(crate) pool: GossipPool,
    pub(crate) client: NodeClient,
}

impl CredentialClient {
    /// Returns the addresses at which an agent looks for a server, the most trustworthy first.
    pub(crate) fn candidates(&self) -> Vec<SocketAddr> {
        let mut candidates = self.known.addresses();
        candidates.shuffle(&mut rand::rng());

        let mut gossiped = self.gossiped_servers();
        if gossiped.len() > GOSSIPED_MAX {
            gossiped.shuffle(&mut rand::rng());
            gossiped.truncate(GOSSIPED_MAX);
        }
        for address in gossiped.into_iter().chain(self.known.guesses()) {
            if !candidates.contains(&address) {
                candidates.push(address);
            }
        }
        candidates
    }

    /// Returns the RPC addresses of the live members that claim to be servers.
    pub(crate) fn gossiped_servers(&self) -> Vec<SocketAddr> {
        let members = self.pool.members();
        let alive = members.servers().iter().filter(|server| server.status == MemberStatus::Alive);
        alive.filter_map(membership::rpc_address).collect()
    }

    /// Returns the first successful response of one of `servers`, which are tried in order.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        servers: Vec<SocketAddr>,
        call: NodeCall,
        secret: &TokenSecret,
        body: Vec<u8>,
    ) -> anyhow::Result<T> {
        let request = request_with_token(call, secret, body)?;

        // A client for this call only, so that no connection without a certificate stays open.
        let client = &match &self.host_key {
            // The response has the time of the servers, so this call must work with any clock.
            Some(key) => self.client.clone().with_host_key(key).ignoring_clock(),
            None => self.client.clone().without_certificate(),
        };
        let send = |address| {
            call_as_host(client, NodeEndpoint { address, datacenter: self.datacenter.clone() }, request.clone())
        };
        let response = first_success(servers, send).await;
        let is_verdict = response.as_ref().err().is_none_or(CallError::is_denied);
        if is_verdict && matches!(call, NodeCall::Certificate | NodeCall::GossipKeys) {
            self.has_lost_name.send_replace(response.is_err());
        }
        let response = response.context("request to a server failed")?;
        rmp_serde::from_slice(&response).context("failed to decode the response of a server")
    }
}

/// Builds a call that needs no certificate.
pub(crate) fn request_with_token(
    call: NodeCall,
    secret: &TokenSecret,
    body: Vec<u8>,
) -> anyhow::Result<Request<Bytes>> {
    let mut token = HeaderValue::from_bytes(secret.expose_secret().as_bytes()).context("acl.tokens.agent")?;
    token.set_sensitive(true);
    Ok(Request::post(call.path()).header(TOKEN, token).body(Bytes::from(body))?)
}

/// Sends such a call. The error is [`CallError::Denied`] only if the server responds that the host is not enrolled.
pub(crate) async fn call_as_host(
    client: &NodeClient,
    to: NodeEndpoint,
    call: Request<Bytes>,
) -> Result<Bytes, CallError> {
    let (head, body) = client.send(&to, call, Instant::now() + RESPONSE_TIMEOUT).await?.into_parts();
    let body = collect_body(body, RESPONSE_BYTES_MAX, RESPONSE_TIMEOUT).await;
    decode_response(head.status, body.map_err(|error| CallError::Unknown(error.to_string()))?)
}

fn decode_response(status: StatusCode, body: Bytes) -> Result<Bytes, CallError> {
    match status {
        StatusCode::OK => Ok(body),
        NOT_ENROLLED_STATUS => Err(CallError::Denied(String::from_utf8_lossy(&body).into_owned())),
        _ => Err(CallError::Refused(String::from_utf8_lossy(&body).into_owned())),
    }
}

/// Sends hedged requests: after each failure or [`HEDGE_DELAY`], the number of calls in flight doubles.
pub(crate) async fn first_success<F>(
    servers: Vec<SocketAddr>,
    send: impl Fn(SocketAddr) -> F,
) -> Result<Bytes, CallError>
where
    F: Future<Output = Result<Bytes, CallError>>,
{
    let mut untried = servers.into_iter();
    let mut calls = FuturesUnordered::new();
    let mut failure = None;
    loop {
        for address in untried.by_ref().take(calls.len().max(1)) {
            calls.push(send(address));
        }
        match timeout(HEDGE_DELAY, calls.next()).await {
            Ok(Some(Ok(response))) => return Ok(response),
            // A verdict explains more than a refusal, and that more than the silence of another address.
            Ok(Some(Err(error)))
                if error.is_denied() || !matches!(failure, Some(CallError::Refused(_) | CallError::Denied(_))) =>
            {
                failure = Some(error)
            }
            Ok(Some(Err(_))) | Err(_) => {}
            Ok(None) => break,
        }
    }
    Err(failure.unwrap_or_else(|| CallError::NotSent("no server is known: retry_join must name one".to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(count: u16) -> Vec<SocketAddr> {
        (1..=count).map(|port| SocketAddr::from(([127, 0, 0, 1], port))).collect()
    }

    #[test]
    fn loss_of_enrollment_is_recognized_by_its_code_alone() {
        let is_denied = |status, text| decode_response(status, Bytes::from(text)).unwrap_err().is_denied();
        assert!(is_denied(NOT_ENROLLED_STATUS, "any other wording"));
        assert!(!is_denied(StatusCode::FORBIDDEN, NOT_ENROLLED));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_addresses_do_not_hide_a_server() {
        let send = |address: SocketAddr| async move {
            if address.port() < 64 {
                std::future::pending::<()>().await;
            }
            Ok(Bytes::new())
        };
        timeout(7 * HEDGE_DELAY, first_success(addresses(64), send)).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_refusal_is_reported_instead_of_a_later_connection_failure() {
        let send = |address: SocketAddr| async move {
            match address.port() {
                2 => Err(CallError::Refused("unknown token".to_owned())),
                _ => Err(CallError::NotSent("no route".to_owned())),
            }
        };
        let error = first_success(addresses(3), send).await.unwrap_err();
        assert!(format!("{error:#}").contains("unknown token"), "{error:#}");
    }
}
