//! The agent's HTTP API on behalf of a user. Every request carries the user's token, so a page cannot show or do
//! anything that the user could not do through the API. The token stays in the agent's datacenter until the user allows
//! another to receive it.

mod patience;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::USER_AGENT;
use http::request::Builder;
use http::{HeaderValue, Method, Request, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tribune_api::headers::RESULTS_FILTERED;
use tribune_api::in_process::{ApiResponse, InProcessAgent, PendingApiResponse};
use tribune_api::kv::KvPair;
use tribune_api::query_parameters::PercentEncoded;
use tribune_api::request_token::WITHHOLD_TOKEN_PARAMETER;

pub(crate) use self::patience::CURRENT_AGE_MAX;
use self::patience::LateRequests;
use crate::login_sessions::LoginSession;
use crate::render_limit::{PagePermit, ReaderAddress};

/// The `User-Agent` of these requests.
pub(crate) const PROGRAM: HeaderValue = HeaderValue::from_static("tribune-ui");
/// Wait time of the blocking queries behind live pages. A lost leader or link wakes no query, so an open page notices
/// it only after this time. `live.js` relies on it to detect an agent that hangs.
pub(crate) const FOLLOW_WAIT: &str = "10s";
/// Pause after a blocking query has failed, so that a live page does not reload in a tight loop.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Boxed, so that the generic methods, which are compiled for each response type, contain little more than decoding.
type ApiFuture<'a, T = ApiResponse> = BoxFuture<'a, Result<T, ApiFailure>>;

/// The HTTP API from which pages are rendered.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    agent: InProcessAgent,
    late: Arc<LateRequests>,
}

impl Api {
    pub(crate) fn new(agent: InProcessAgent) -> Self {
        Self { agent, late: Arc::default() }
    }
}

/// The API scoped to one user and one datacenter.
#[derive(Debug, Clone)]
pub(crate) struct ApiSession {
    pub(crate) api: Api,
    pub(crate) token: Option<HeaderValue>,
    /// The login session that the token belongs to.
    pub(crate) login: Option<LoginSession>,
    pub(crate) datacenter: String,
    /// Whether `datacenter` differs from the agent's.
    pub(crate) is_remote: bool,
    /// The address of the user on whose behalf requests are made.
    pub(crate) reader: ReaderAddress,
    pub(crate) page_permit: Arc<PagePermit>,
    /// Set once the datacenter has left a read unanswered, so that the rest of the page does not wait for it again.
    pub(crate) is_silent: Arc<AtomicBool>,
}

/// A decoded response and its freshness.
#[derive(Debug)]
pub(crate) struct DecodedResponse<T> {
    pub(crate) value: T,
    /// Changes whenever the response may have changed.
    pub(crate) index: u64,
    /// Age of the response, if it was served from the cache.
    pub(crate) age: Option<Duration>,
    /// Whether ACLs have removed entries. The API does not report that to anonymous users.
    pub(crate) is_filtered: bool,
}

impl<T> DecodedResponse<T> {
    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> DecodedResponse<U> {
        DecodedResponse { value: convert(self.value), index: self.index, age: self.age, is_filtered: self.is_filtered }
    }
}

/// A failed API request.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{text}")]
pub(crate) struct ApiFailure {
    pub(crate) status: StatusCode,
    pub(crate) text: String,
}

impl ApiFailure {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into() }
    }
}

/// An API path with its query parameters.
#[derive(Debug, Clone)]
pub(crate) struct ApiTarget(String);

impl ApiTarget {
    pub(crate) fn new(route: &str) -> Self {
        Self(route.to_owned())
    }

    /// Appends `name` as a path segment.
    pub(crate) fn segment(mut self, name: &str) -> Self {
        self.0.push('/');
        self.0.push_str(&PercentEncoded(name).to_string());
        self
    }

    pub(crate) fn parameter(mut self, name: &str, value: &str) -> Self {
        self.0.push(if self.0.contains('?') { '&' } else { '?' });
        self.0.push_str(name);
        if !value.is_empty() {
            self.0.push('=');
            self.0.push_str(&PercentEncoded(value).to_string());
        }
        self
    }
}

impl ApiSession {
    /// Returns the API of the same user in another datacenter. `own` is the agent's datacenter.
    pub(crate) fn in_datacenter(&self, datacenter: &str, own: &str) -> Self {
        Self {
            datacenter: datacenter.to_owned(),
            is_remote: datacenter != own,
            is_silent: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns whether requests keep the token from their datacenter, whose servers could use it in all others.
    pub(crate) fn withholds_token(&self) -> bool {
        self.is_remote && !self.login.as_ref().is_some_and(|login| login.sends_token_to(&self.datacenter))
    }

    /// Performs a stale read, which works without a leader. Returns cached data if a remote datacenter does not respond.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: ApiTarget) -> Result<DecodedResponse<T>, ApiFailure> {
        decode(&self.read_stale(path).await?)
    }

    fn read_stale(&self, path: ApiTarget) -> ApiFuture<'_> {
        let path = path.parameter("stale", "");
        if self.is_remote {
            return Box::pin(self.read_or_use_cache(path));
        }
        self.call(Method::GET, path, Bytes::new())
    }

    /// Performs a read that reflects every acknowledged write.
    pub(crate) async fn get_current<T: DeserializeOwned>(
        &self,
        path: ApiTarget,
    ) -> Result<DecodedResponse<T>, ApiFailure> {
        decode(&self.call(Method::GET, path, Bytes::new()).await?)
    }

    /// Reads the current keys under a prefix. Fails if ACLs hide any, because the rest would pass for all.
    pub(crate) async fn get_all_keys(&self, prefix: &str) -> Result<Vec<KvPair>, ApiFailure> {
        let path = ApiTarget::new("/v1/kv").segment(prefix).parameter("recurse", "");
        let pending = self.start(Request::builder().method(Method::GET), path, Bytes::new())?;
        let response = self.release_permit_if_slow(pending).await;
        if response.has_header(RESULTS_FILTERED) {
            let text = format!("your token is not permitted to read all keys under {prefix:?}");
            return Err(ApiFailure::new(StatusCode::FORBIDDEN, text));
        }
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(Vec::new());
        }
        Ok(decode(&self.accept_read(response)?)?.value)
    }

    /// Like [`Self::get_current`], but falls back to a stale read if there is no leader, and hence no newer write.
    pub(crate) async fn get_latest<T: DeserializeOwned>(
        &self,
        path: ApiTarget,
    ) -> Result<DecodedResponse<T>, ApiFailure> {
        decode(&self.read_latest(path).await?)
    }

    fn read_latest(&self, path: ApiTarget) -> ApiFuture<'_> {
        Box::pin(async move {
            if self.fetch_has_leader().await {
                self.call(Method::GET, path, Bytes::new()).await
            } else {
                self.read_stale(path).await
            }
        })
    }

    /// Blocks until the result changes or `wait` elapses. `known` is a page version, which starts with the index. Does
    /// not block if it is `None`.
    pub(crate) async fn follow<T: DeserializeOwned>(
        &self,
        path: ApiTarget,
        known: Option<&str>,
        wait: &str,
    ) -> Result<DecodedResponse<T>, ApiFailure> {
        decode(&self.read_when_changed(path, known, wait).await?)
    }

    fn read_when_changed<'a>(&'a self, path: ApiTarget, known: Option<&'a str>, wait: &'a str) -> ApiFuture<'a> {
        let index = known.and_then(|version| version.split('/').next());
        Box::pin(async move {
            if let Some(index) = index {
                let blocking = path.clone().parameter("index", index).parameter("wait", wait).parameter("stale", "");
                if let Some(response) = self.wait_for(blocking).await? {
                    return Ok(response);
                }
            }
            self.read_stale(path).await
        })
    }

    /// Runs a blocking query without holding the render permit. Returns `None` if the datacenter is unavailable, so that
    /// the page can fall back to cached data.
    pub(crate) fn wait_for(&self, path: ApiTarget) -> ApiFuture<'_, Option<ApiResponse>> {
        let waiting = async move {
            match self.call(Method::GET, path, Bytes::new()).await {
                Err(failure) if failure.status.is_server_error() => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    Ok(None)
                }
                response => response.map(Some),
            }
        };
        Box::pin(self.page_permit.pause(waiting))
    }

    /// Returns the result, or the default value if the request fails. Only for details whose absence claims nothing.
    pub(crate) async fn get_or_default<T: DeserializeOwned + Default>(&self, path: ApiTarget) -> T {
        match self.get(path).await {
            Ok(response) => response.value,
            Err(failure) => {
                log_omission(&failure);
                T::default()
            }
        }
    }

    /// Returns whether the datacenter has a leader.
    async fn fetch_has_leader(&self) -> bool {
        let response = self.get::<String>(ApiTarget::new("/v1/status/leader")).await;
        response.is_ok_and(|response| !response.value.is_empty())
    }

    /// Sends a `PUT` request and returns the response body.
    pub(crate) async fn put(&self, path: ApiTarget, body: impl Into<Bytes>) -> Result<Bytes, ApiFailure> {
        Ok(self.call(Method::PUT, path, body.into()).await?.into_inner().into_body())
    }

    /// Sends a request with a JSON body and decodes the response.
    pub(crate) async fn send_json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: ApiTarget,
        body: &serde_json::Value,
    ) -> Result<T, ApiFailure> {
        Ok(decode(&self.call(method, path, body.to_string().into()).await?)?.value)
    }

    /// Sends a request. Any status but 2xx is a failure.
    pub(crate) fn call(&self, method: Method, path: ApiTarget, body: Bytes) -> ApiFuture<'_> {
        Box::pin(async move {
            let is_read = method == Method::GET;
            let pending = self.start(Request::builder().method(method), path, body)?;
            let response = self.release_permit_if_slow(pending).await;
            if is_read { self.accept_read(response) } else { require_success(response) }
        })
    }

    fn start(&self, request: Builder, path: ApiTarget, body: Bytes) -> Result<PendingApiResponse, ApiFailure> {
        self.require_active_login()?;

        let mut target = path.parameter("dc", &self.datacenter);
        if self.withholds_token() {
            target = target.parameter(WITHHOLD_TOKEN_PARAMETER, "");
        }
        let request = request.uri(target.0).header(USER_AGENT, PROGRAM).extension(self.reader);
        let pending = self.api.agent.send(request, self.token.clone(), body);
        pending.map_err(|error| ApiFailure::new(StatusCode::BAD_REQUEST, error.to_string()))
    }

    fn accept_read(&self, response: ApiResponse) -> Result<ApiResponse, ApiFailure> {
        self.require_active_login()?;
        require_success(response)
    }

    /// Fails if the login session has ended, which can happen while a request waits for its body or for a change.
    fn require_active_login(&self) -> Result<(), ApiFailure> {
        if self.login.as_ref().is_none_or(LoginSession::is_active) {
            return Ok(());
        }
        Err(ApiFailure::new(StatusCode::FORBIDDEN, "the session has ended: log in again"))
    }
}

fn log_omission(failure: &ApiFailure) {
    tracing::debug!(%failure, "failed to load part of a UI page");
}

fn require_success(response: ApiResponse) -> Result<ApiResponse, ApiFailure> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let text = response.text();
    Err(ApiFailure::new(status, if text.is_empty() { status.to_string() } else { text }))
}

/// Decodes a response. The value may borrow from it.
pub(crate) fn decode<'a, T: Deserialize<'a>>(response: &'a ApiResponse) -> Result<DecodedResponse<T>, ApiFailure> {
    let value = response.decode().map_err(undecodable)?;
    let is_filtered = response.has_header(RESULTS_FILTERED);
    Ok(DecodedResponse { value, index: response.index(), age: response.age(), is_filtered })
}

fn undecodable(error: serde_json::Error) -> ApiFailure {
    ApiFailure::new(StatusCode::BAD_GATEWAY, format!("failed to decode the API response: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_segments_and_parameters_are_escaped() {
        let path = ApiTarget::new("/v1/kv").segment("a/../b?x=1&y #ü").parameter("dc", "a&b").parameter("raw", "");
        assert_eq!(path.0, "/v1/kv/a%2F..%2Fb%3Fx%3D1%26y%20%23%C3%BC?dc=a%26b&raw");
    }
}
