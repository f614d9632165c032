//! The calls with which an agent obtains its credentials. They verify the server, and present a token instead of a
//! certificate.
//!
//! An enrolled host remembers the addresses that its servers have reported, so it needs no gossip to find them, and
//! members that pose as servers cannot delay it. If they all fail, a client host resolves the names in its invitation.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryFutureExt as _};
use http::{HeaderValue, Request, StatusCode};
use rand::seq::SliceRandom as _;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};
use tribune_api::headers::TOKEN;
use tribune_core::acl::TokenSecret;
use tribune_core::{CallError, DatacenterName};
use tribune_fs::PRIVATE_MODE;
use tribune_gossip::{GossipPool, MemberStatus};
use tribune_net::{NodeClient, NodeEndpoint, NodeTransport as _, RESPONSE_BYTES_MAX, collect_body};
use tribune_rpc::NodeCall;

use crate::data_dir::{SERVER_NAMES_FILE, SERVERS_FILE, write_atomically};
use crate::host_port::resolve_host;
use crate::membership;

/// The code with which a server refuses a token that is not that of a host. No other refusal of a call has it.
pub(crate) const NOT_ENROLLED_STATUS: StatusCode = StatusCode::GONE;

/// What operators are told about that refusal.
pub(crate) const NOT_ENROLLED: &str = "this host is no longer enrolled: it was expelled or replaced, has left, or was \
                                       absent for too long. Stop its agent, and run `tribune join` with a new \
                                       invitation. If none of that applies, check acl.tokens.agent";

/// Timeout for a request to one server.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time without a response after which further servers are called as well.
const HEDGE_DELAY: Duration = Duration::from_millis(300);

/// Maximum number of addresses that one call takes from gossip, where any member can claim to be a server.
const GOSSIPED_MAX: usize = 64;

/// Maximum number of addresses that one call takes from a DNS name.
const RESOLVED_MAX: usize = 16;

/// The RPC addresses of the Raft servers, as one of them last reported. Empty unless they have the built-in CA.
pub(crate) struct RememberedServers {
    addresses: ArcSwap<Vec<SocketAddr>>,
    /// The contents of [`SERVER_NAMES_FILE`].
    names: Vec<String>,
    /// Locked while it is written.
    file: tokio::sync::Mutex<Option<PathBuf>>,
}

/// Calls the servers of this datacenter with a token.
#[derive(Clone)]
pub(crate) struct CredentialClient {
    pub(crate) remembered: Arc<RememberedServers>,
    /// Whether the last verdict of a server on the agent's token was [`NOT_ENROLLED_STATUS`].
    pub(crate) has_lost_name: watch::Sender<bool>,
    /// Where `retry_join` suggests that servers are, for a host that has lost its data directory.
    pub(crate) configured: Vec<SocketAddr>,
    pub(crate) datacenter: DatacenterName,
    pub(crate) pool: GossipPool,
    pub(crate) client: NodeClient,
}

impl RememberedServers {
    /// Reads the file. If it is missing or damaged, the next response of a server replaces it.
    pub(crate) fn load(data_dir: Option<&Path>) -> Self {
        let file = data_dir.map(|dir| dir.join(SERVERS_FILE));
        let content = file.as_ref().and_then(|file| std::fs::read(file).ok()).unwrap_or_default();
        let addresses: Vec<SocketAddr> = serde_json::from_slice(&content).unwrap_or_default();
        let names = data_dir.map(read_server_names).unwrap_or_default();
        Self { addresses: ArcSwap::from_pointee(addresses), names, file: tokio::sync::Mutex::new(file) }
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.load().to_vec()
    }

    /// Stores the addresses that a verified server has reported, unless there are none.
    pub(crate) async fn replace(&self, addresses: Vec<SocketAddr>) {
        let locked_file = self.file.lock().await;
        if addresses.is_empty() || addresses == self.addresses() {
            return;
        }
        let content = serde_json::to_vec(&addresses).unwrap_or_default();
        self.addresses.store(Arc::new(addresses));

        let Some(file) = locked_file.clone() else { return };
        if let Ok(Err(error)) = spawn_blocking(move || write_atomically(&file, content, PRIVATE_MODE)).await {
            warn!(%error, "failed to save the addresses of the servers");
        }
    }
}

impl CredentialClient {
    /// Returns the addresses at which a client agent looks for a server, the most trustworthy first.
    pub(crate) fn candidates(&self) -> Vec<SocketAddr> {
        let mut candidates = self.remembered.addresses();
        candidates.shuffle(&mut rand::rng());

        let mut gossiped = self.gossiped_servers();
        if gossiped.len() > GOSSIPED_MAX {
            gossiped.shuffle(&mut rand::rng());
            gossiped.truncate(GOSSIPED_MAX);
        }
        if gossiped.is_empty() && candidates.is_empty() {
            return self.configured.clone();
        }
        gossiped.retain(|address| !candidates.contains(address));
        candidates.extend(gossiped);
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
        let client = &self.client.clone().without_certificate();
        let is_refused = AtomicBool::new(false);
        let send = |address: SocketAddr| {
            let to = NodeEndpoint { address, datacenter: self.datacenter.clone() };
            call_as_host(client, to, request.clone()).inspect_err(|error| {
                is_refused.fetch_or(error.is_denied(), Ordering::Relaxed);
            })
        };
        // Any HTTP client can cause a check of its access, and must not be able to cause lookups.
        let names: &[String] = if call == NodeCall::AgentAccess { &[] } else { &self.remembered.names };
        let response = first_success_or_by_name(servers, names, send).await;
        let is_verdict = response.is_ok() || is_refused.load(Ordering::Relaxed);
        if is_verdict && matches!(call, NodeCall::Certificate | NodeCall::GossipKeys) {
            self.has_lost_name.send_replace(response.is_err());
        }
        rmp_serde::from_slice(&response?).context("failed to decode the response of a server")
    }
}

/// Builds a call that presents a token instead of a certificate.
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

fn read_server_names(data_dir: &Path) -> Vec<String> {
    let file = data_dir.join(SERVER_NAMES_FILE);
    match std::fs::read(&file).and_then(|content| Ok(serde_json::from_slice::<Vec<String>>(&content)?)) {
        Ok(names) => names,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            warn!(%error, file = %file.display(), "failed to read the server names; join again to restore them");
            Vec::new()
        }
    }
}

/// Calls `known`, and if that fails, the other addresses to which `names` resolve now.
async fn first_success_or_by_name<F>(
    known: Vec<SocketAddr>,
    names: &[String],
    send: impl Fn(SocketAddr) -> F,
) -> anyhow::Result<Bytes>
where
    F: Future<Output = Result<Bytes, CallError>>,
{
    let mut failure = match first_success(known.clone(), &send).await {
        Ok(response) => return Ok(response),
        Err(failure) => failure,
    };

    let mut resolved = Vec::new();
    let lookups = join_all(names.iter().map(|name| resolve_host(name, 0))).await;
    for lookup in lookups {
        match lookup {
            Ok(addresses) => resolved.extend(addresses.into_iter().take(RESOLVED_MAX)),
            Err(error) => failure = anyhow!("{failure:#}; {error}"),
        }
    }
    resolved.retain(|address| !known.contains(address));
    if resolved.is_empty() {
        return Err(failure);
    }
    debug!(?resolved, "calling the servers by name because their known addresses have failed");
    first_success(resolved, &send).await.map_err(|error| anyhow!("{failure:#}; by name: {error:#}"))
}

/// Sends hedged requests: after each failure or [`HEDGE_DELAY`], the number of calls in flight doubles.
async fn first_success<F>(servers: Vec<SocketAddr>, send: impl Fn(SocketAddr) -> F) -> anyhow::Result<Bytes>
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
            // The refusal of a real server explains more than the silence of another address.
            Ok(Some(Err(error))) if !matches!(failure, Some(CallError::Refused(_) | CallError::Denied(_))) => {
                failure = Some(error)
            }
            Ok(Some(Err(_))) | Err(_) => {}
            Ok(None) => break,
        }
    }
    let failure = failure.context("no server is known: retry_join must name one")?;
    Err(anyhow!(failure).context("request to a server failed"))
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
    async fn names_are_used_only_after_the_known_addresses_have_failed() {
        let send = |address: SocketAddr| async move {
            match address.port() {
                1 => Err(CallError::NotSent("no route".to_owned())),
                port => Ok(Bytes::from(port.to_string())),
            }
        };
        let names = ["localhost:invalid".to_owned(), "localhost:9".to_owned()];
        assert_eq!(first_success_or_by_name(addresses(2), &names, send).await.unwrap(), "2");
        assert_eq!(first_success_or_by_name(addresses(1), &names, send).await.unwrap(), "9");
        let error = first_success_or_by_name(addresses(1), &names[..1], send).await.unwrap_err().to_string();
        assert!(error.contains("no route") && error.contains("does not resolve"), "{error}");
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
