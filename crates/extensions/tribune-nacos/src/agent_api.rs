//! Calls the agent's HTTP API with a Nacos client's token, and resolves that token.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::USER_AGENT;
use http::{Method, Request, StatusCode};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};
use tribune_api::in_process::{ApiResponse, InProcessAgent};
use tribune_api::request_token::token_header_value;
use tribune_core::acl::{Access, Resource, TokenSecret};
use tribune_core::fair_share::ShareHolder;
use tribune_core::{Authority, Authorizer, TokenSource};
use tribune_net::{ClientAddress, ClientConnection, ShareFull};

use crate::error::Error;
use crate::host::NacosHost;

/// How long a read waits for a leader before it accepts stale data. Clients time out after three seconds.
const LEADER_WAIT: Duration = Duration::from_secs(1);

/// Pause between attempts to read from the leader.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Maximum length of a token that is looked up.
const TOKEN_BYTES_MAX: usize = 512;

/// The sender of a request.
#[derive(Debug, Clone)]
pub(crate) struct NacosCaller {
    /// `None` stands for the agent's default token.
    pub(crate) token: Option<TokenSecret>,
    pub(crate) address: IpAddr,
    pub(crate) connection: ClientConnection,
}

impl NacosCaller {
    /// Returns who is charged for this caller, given its resolved token. Anyone can use the agent's default token, so
    /// it counts as none.
    pub(crate) fn holder(&self, authority: Option<&Authority>) -> ShareHolder {
        match authority {
            Some(authority) if self.token.is_some() => ShareHolder::new(self.address, authority),
            _ => ShareHolder::anonymous(self.address),
        }
    }
}

/// The agent's HTTP API. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AgentApi {
    pub(crate) host: Arc<dyn NacosHost>,
    agent: InProcessAgent,
    authorizer: Arc<dyn Authorizer>,
}

impl AgentApi {
    pub(crate) fn new(host: Arc<dyn NacosHost>, agent: InProcessAgent, authorizer: Arc<dyn Authorizer>) -> Self {
        Self { host, agent, authorizer }
    }

    pub(crate) fn has_access_control(&self) -> bool {
        self.authorizer.default_policy().is_some()
    }

    /// Converts the token of a request. Without ACLs it is ignored, so that all clients share their watches.
    pub(crate) fn parse_token(&self, text: &str) -> Result<Option<TokenSecret>, Error> {
        if text.is_empty() || !self.has_access_control() {
            return Ok(None);
        }
        if text.len() > TOKEN_BYTES_MAX || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(tribune_core::AuthorizeError::UnknownToken.into());
        }
        Ok(Some(TokenSecret::new(text)))
    }

    pub(crate) async fn authorize(&self, token: Option<&TokenSecret>) -> Result<Authority, Error> {
        let secret = token.cloned().or_else(|| self.host.default_token()).unwrap_or(TokenSecret::ANONYMOUS);
        if let Some(authority) = self.authorizer.cached(&secret) {
            return Ok(authority);
        }
        let authority = self.authorizer.authorize(&secret).await?;
        // The down policy allows everything or nothing. Clients would take a denial as final.
        if authority.source() == Some(&TokenSource::DownPolicy)
            && !authority.allows(Resource::Service, "", Access::Read)
        {
            return Err(Error::Failed("no server could resolve the token; try again".to_owned()));
        }
        Ok(authority)
    }

    /// Lifts the limits for strangers if a caller has a valid token, which the listener cannot find in a body.
    pub(crate) async fn recognize(&self, caller: &NacosCaller) {
        let strangers = self.host.strangers();
        if caller.token.is_some()
            && !strangers.is_known(caller.address)
            && let Ok(authority) = self.authorize(caller.token.as_ref()).await
            && !caller.holder(Some(&authority)).is_anonymous()
        {
            strangers.recognize(caller.address);
        }
    }

    /// Returns who is charged for a caller, without waiting for its token to be resolved.
    pub(crate) fn cached_holder(&self, caller: &NacosCaller) -> ShareHolder {
        caller.holder(caller.token.as_ref().and_then(|token| self.authorizer.last_known(token)).as_ref())
    }

    /// Runs a read under a permit of the agent's fair share, which does not know the client behind `get`.
    pub(crate) async fn read_within_share<T>(
        &self,
        caller: &NacosCaller,
        read: BoxFuture<'_, Result<T, Error>>,
    ) -> Result<T, Error> {
        let share = self.host.share();
        let holder = match &caller.token {
            Some(token) if share.is_crowded() => caller.holder(Some(&self.authorize(Some(token)).await?)),
            _ => self.cached_holder(caller),
        };
        let permit = share.acquire(holder, 1)?;
        tokio::select! {
            result = read => result,
            () = permit.evicted() => Err(ShareFull.into()),
        }
    }

    pub(crate) async fn get(&self, target: &str, token: Option<&TokenSecret>) -> Result<ApiResponse, Error> {
        self.send(Request::get(target), token, Bytes::new()).await
    }

    /// Like `get`, for a read on behalf of subscribers, which another datacenter counts as a use of the service.
    pub(crate) async fn get_for_subscribers(
        &self,
        target: &str,
        token: Option<&TokenSecret>,
    ) -> Result<ApiResponse, Error> {
        self.send(Request::get(target).header(USER_AGENT, "Nacos"), token, Bytes::new()).await
    }

    /// Reads `path` with all acknowledged writes if there is a leader, and otherwise as a stale read.
    pub(crate) async fn get_latest(&self, path: &str, token: Option<&TokenSecret>) -> Result<ApiResponse, Error> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let read = |allows_stale: bool| {
            let target = format!("{path}{separator}{}", if allows_stale { "stale" } else { "consistent" });
            async move { self.get(&target, token).await }
        };
        self.read_latest(read).await
    }

    /// Like `get_latest`, for any read. Its argument says whether it may return stale data.
    pub(crate) async fn read_latest<T, F>(&self, read: impl Fn(bool) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let from_leader = async {
            loop {
                match read(false).await {
                    Err(Error::Failed(_)) => sleep(RETRY_PAUSE).await,
                    settled => return settled,
                }
            }
        };
        match timeout(LEADER_WAIT, from_leader).await {
            Ok(settled) => settled,
            Err(_) => read(true).await,
        }
    }

    pub(crate) async fn write(
        &self,
        method: Method,
        target: &str,
        caller: &NacosCaller,
        body: Bytes,
    ) -> Result<ApiResponse, Error> {
        let request = Request::builder().method(method).uri(target).extension(ClientAddress(caller.address));
        self.send(request, caller.token.as_ref(), body).await
    }

    /// Sends a request. Any status but 200 and 404 is an error.
    async fn send(
        &self,
        request: http::request::Builder,
        token: Option<&TokenSecret>,
        body: Bytes,
    ) -> Result<ApiResponse, Error> {
        let token = token.map(|token| token_header_value(token.expose_secret()));
        let pending = self.agent.send(request, token, body).map_err(|error| Error::Invalid(error.to_string()))?;
        let response = pending.await;

        let reason = || response.text().lines().next().unwrap_or_default().to_owned();
        match response.status() {
            StatusCode::OK | StatusCode::NOT_FOUND => Ok(response),
            StatusCode::FORBIDDEN => Err(Error::Denied(reason())),
            StatusCode::CONFLICT => Err(transaction_error(&response)),
            StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE => Err(Error::Invalid(reason())),
            status if status.is_redirection() => {
                Err(Error::Invalid("this name is not a valid URL path; remove slashes and dot segments".into()))
            }
            _ => Err(Error::Failed(reason())),
        }
    }
}

/// Returns why a transaction was rolled back. The API reports denials with the same status as conflicts.
fn transaction_error(response: &ApiResponse) -> Error {
    let body: serde_json::Value = response.decode().unwrap_or_default();
    match body["Errors"][0]["What"].as_str() {
        Some(reason) if reason.starts_with("Permission denied") => Error::Denied(reason.to_owned()),
        Some(reason) => Error::Conflict(reason.to_owned()),
        None => Error::Failed(response.text()),
    }
}

/// Decodes a response, unless it has status 404.
pub(crate) fn decode<T: DeserializeOwned>(response: &ApiResponse) -> Result<T, Error> {
    if response.status() == StatusCode::NOT_FOUND {
        return Err(Error::NotFound(response.text()));
    }
    response.decode().map_err(undecodable)
}

pub(crate) fn undecodable(error: serde_json::Error) -> Error {
    Error::Failed(format!("failed to decode the response of the agent's API: {error}"))
}
