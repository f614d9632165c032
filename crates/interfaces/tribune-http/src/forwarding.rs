//! Request forwarding to the leader or to the datacenter named in the request body.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response};
use serde::de::DeserializeOwned;
use tracing::debug;
use tribune_api::ApiError;
use tribune_api::error::{NO_CLUSTER_LEADER, NO_PATH_TO_DATACENTER};
use tribune_core::DatacenterName;
use tribune_net::is_leaderless;

use crate::agent_operations::OperationError;
use crate::error::Error;
use crate::extract::{Authorized, Query};
use crate::forwarded_call::{FOR_LEADER, ForwardedCall, VIA};
use crate::server_context::ServerContext;

/// Marks a request that was forwarded to the primary datacenter. Prevents a loop between two datacenters that each
/// consider the other the primary. It is a query parameter because gateways strip internal headers.
pub(crate) const FOR_PRIMARY: &str = "for-primary";

/// Makes a server respond from its own data without querying other servers.
const LOCAL_ONLY: &str = "local-only";

/// Makes `/v1/acl/replication` compare the replica with the primary before it responds.
pub(crate) const SYNC_REPLICA: &str = "sync";

/// Time after which a forwarded ACL write stops waiting for its replication. It is below the timeout of an agent that
/// has forwarded the write, which would report an error.
const REPLICATION_WAIT_MAX: Duration = Duration::from_secs(8);

/// Timeout for the other servers in a query that a page waits for, so that a paused server does not hold it up.
pub(crate) const INTERACTIVE_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Prefix of errors from forwarded calls.
pub(crate) const CALL_FAILED: &str = "rpc error making call: ";

impl Authorized<ServerContext> {
    /// Forwards a call to the leader, unless this server is the leader. The leader's response ends the request as
    /// [`Error::Forwarded`]. Waits for a leader up to the hold timeout, or until the caller's permissions change.
    pub(crate) async fn forward_unless_leader(&self, query: &Query, call: ForwardedCall) -> Result<(), Error> {
        let replica = &self.dc.replica;
        let deadline = tokio::time::Instant::now() + replica.hold_timeout();
        loop {
            let leaderless = match self.try_forward_unless_leader(query, call.clone()).await {
                Err(error) if has_found_no_leader(&error) => error,
                outcome => return outcome,
            };
            if let Err(error) = replica.wait_to_retry(deadline).await {
                debug!(%error, "giving up on forwarding the request to a leader");
                return Err(leaderless);
            }
            // This server may be the leader by now, and would act on the permissions from before the wait.
            if self.dc.authorizer.renew(&self.authority).await? != self.authority {
                debug!("not retrying the request because the caller's permissions have changed");
                return Err(leaderless);
            }
            debug!("retrying the request because it reached no leader");
        }
    }

    /// Forwards a write of ACL data that all datacenters share to the primary datacenter, unless that is this one. The
    /// response from there ends the request as [`Error::Forwarded`], once the write has been replicated to this server.
    pub(crate) async fn forward_unless_primary(&self, call: ForwardedCall) -> Result<(), Error> {
        let sync = ForwardedCall {
            method: Method::GET,
            path_and_query: format!("/v1/acl/replication?{SYNC_REPLICA}"),
            headers: HeaderMap::from_iter([(HeaderName::from_static(FOR_LEADER), HeaderValue::from_static("1"))]),
            body: Bytes::new(),
            ..call.clone()
        };

        let deadline = tokio::time::Instant::now() + REPLICATION_WAIT_MAX;
        let forwarded = self.forward_read_unless_primary(call).await;
        if matches!(&forwarded, Err(Error::Forwarded(response)) if response.status().is_success()) {
            // The write has succeeded even if it arrives later.
            if tokio::time::timeout_at(deadline, Box::pin(self.wait_for_replication(sync, deadline))).await.is_err() {
                debug!("responding before the write has been replicated because the wait timed out");
            }
        }
        forwarded
    }

    /// Has the leader compare its replica with the primary, and waits until this server has applied the result.
    async fn wait_for_replication(&self, sync: ForwardedCall, deadline: tokio::time::Instant) {
        loop {
            let is_done = if self.server.is_leader() {
                self.server.sync_acl_replica().await
            } else {
                match self.server.forward_to_leader(sync.clone()).await {
                    Ok(response) => !response.status().is_server_error(),
                    Err(_) => false,
                }
            };
            if is_done && self.dc.replica.confirmed_state().await.is_ok() {
                return;
            }
            if let Err(error) = self.dc.replica.wait_to_retry(deadline).await {
                debug!(%error, "responding before the write has been replicated because no leader confirmed it");
                return;
            }
        }
    }

    /// Like [`Self::forward_unless_primary`], but does not wait for replication. For reads.
    pub(crate) async fn forward_read_unless_primary(&self, mut call: ForwardedCall) -> Result<(), Error> {
        let own = &self.dc.config.name;
        let primary = &self.primary_datacenter();
        if own != primary && call.received_query.has_flag(FOR_PRIMARY) {
            let from =
                String::from_utf8_lossy(call.headers.get(VIA).map_or(b"another datacenter", HeaderValue::as_bytes));
            let text = format!(
                "{CALL_FAILED}{from} forwarded this request to {own}, whose primary datacenter is {primary}: \
                 the primary must be the same everywhere; `tribune status` shows how to change it"
            );
            return Err(ApiError::server_error(text).into());
        }

        call.show_token(&self.authority);
        call.add_flag(FOR_PRIMARY);
        self.forward_unless_local(primary.as_str(), call).await
    }

    /// Sends the request to every other server in this datacenter, each of which responds from its own data. Returns
    /// each server's name with its decoded response or an error.
    pub(crate) async fn query_other_servers<T: DeserializeOwned>(
        &self,
        query: &Query,
        mut call: ForwardedCall,
        timeout: Duration,
    ) -> Vec<(String, Result<T, String>)> {
        if query.has_flag(LOCAL_ONLY) {
            return Vec::new();
        }
        call.path_and_query = format!("{}?{LOCAL_ONLY}&{}", call.path_and_query, **query);
        call.show_token(&self.authority);
        let read = |response: Response<Bytes>| {
            serde_json::from_slice(response.body()).map_err(|_| format!("server responded with {}", response.status()))
        };
        let responses = self.server.query_other_servers(call, timeout).await.into_iter();
        responses
            .map(|(server, response)| (server, response.map_err(|error| error.to_string()).and_then(read)))
            .collect()
    }
}

impl ServerContext {
    /// Forwards a write to the named datacenter, unless that is this one or the name is empty. The remote response ends
    /// the request as [`Error::Forwarded`].
    pub(crate) async fn forward_unless_local(&self, named: &str, mut call: ForwardedCall) -> Result<(), Error> {
        if named.is_empty() || named.eq_ignore_ascii_case(self.dc.name()) {
            return Ok(());
        }
        let datacenter =
            DatacenterName::new(named.to_lowercase()).map_err(|_| ApiError::server_error(NO_PATH_TO_DATACENTER))?;
        if call.received_query.is_pretty() {
            call.add_flag("pretty");
        }
        debug!(dc = %datacenter, "forwarding the request because another datacenter owns its data");
        let response = self.server.forward_to_datacenter(&datacenter, call).await?;
        Err(Error::Forwarded(Box::new(name_forwarded_error(response))))
    }

    /// Makes one attempt of `forward_unless_leader`. For status routes, which report a missing leader at once, and
    /// for routes that have already waited for a leader.
    pub(crate) async fn try_forward_unless_leader(&self, query: &Query, mut call: ForwardedCall) -> Result<(), Error> {
        if self.server.is_leader() {
            return Ok(());
        }
        // Two servers that each consider the other the leader must not pass a request back and forth.
        if call.headers.contains_key(FOR_LEADER) {
            debug!("not forwarding the request again because its sender took this server for the leader");
            return Err(ApiError::server_error(NO_CLUSTER_LEADER).into());
        }

        debug!("forwarding the request because only the leader can serve it");
        call.headers.insert(FOR_LEADER, HeaderValue::from_static("1"));
        let query = query.to_string();
        if !query.is_empty() {
            call.path_and_query = format!("{}?{query}", call.path_and_query);
        }
        Err(Error::Forwarded(Box::new(self.server.forward_to_leader(call).await?)))
    }
}

/// Returns whether a call reached no leader, or a server that marked it as not processed. It has then had no effect.
fn has_found_no_leader(error: &Error) -> bool {
    match error {
        Error::Operation(OperationError::NoLeader(_)) => true,
        Error::Forwarded(response) => is_leaderless(response),
        _ => false,
    }
}

/// Prefixes an error to show that it comes from another datacenter.
fn name_forwarded_error(response: Response<Bytes>) -> Response<Bytes> {
    let is_error = response.status().is_client_error() || response.status().is_server_error();
    if !is_error || response.body().starts_with(CALL_FAILED.as_bytes()) {
        return response;
    }
    response.map(|body| [CALL_FAILED.as_bytes(), &body].concat().into())
}
