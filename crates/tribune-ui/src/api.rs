//! An in-process client for the agent's HTTP API. Every request carries the user's token, so a page cannot show or do
//! anything that the user could not do through the API.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{AGE, CACHE_CONTROL, HeaderMap, USER_AGENT};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use tribune_api::headers::TOKEN;

use crate::login_sessions::LoginSession;
use crate::render_limit::{PageTurn, ReaderAddress};

/// The `User-Agent` of these requests.
pub(crate) const PROGRAM: HeaderValue = HeaderValue::from_static("tribune-ui");
/// Wait time of the blocking queries behind live pages. Proxies close idle requests after a minute.
pub(crate) const FOLLOW_WAIT: &str = "50s";
/// `Cache-Control` value that accepts week-old cached data if a remote datacenter is unreachable.
const STALE_ANSWERS: HeaderValue = HeaderValue::from_static("max-age=1, stale-if-error=604800");
/// Characters that are percent-encoded in URLs.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

type AnswerRequest = dyn Fn(Request<Bytes>) -> BoxFuture<'static, Response<Bytes>> + Send + Sync;

/// The HTTP API from which pages are rendered.
#[derive(Clone)]
pub struct Api(Arc<AnswerRequest>);

impl Api {
    /// Creates an API that handles requests by calling `answer`. Request URIs have a path but no host.
    pub fn new(answer: impl Fn(Request<Bytes>) -> BoxFuture<'static, Response<Bytes>> + Send + Sync + 'static) -> Self {
        Self(Arc::new(answer))
    }
}

impl fmt::Debug for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Api")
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
    pub(crate) turn: Arc<PageTurn>,
}

/// A decoded response and its freshness.
#[derive(Debug)]
pub(crate) struct ApiAnswer<T> {
    pub(crate) value: T,
    /// Changes whenever the response may have changed.
    pub(crate) index: u64,
    /// Age of the response, if it was served from the cache because the datacenter is unreachable.
    pub(crate) age: Option<Duration>,
}

/// A failed API request.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{text}")]
pub(crate) struct ApiFailure {
    pub(crate) status: StatusCode,
    pub(crate) text: String,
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
        self.0.push_str(&escape(name));
        self
    }

    pub(crate) fn parameter(mut self, name: &str, value: &str) -> Self {
        self.0.push(if self.0.contains('?') { '&' } else { '?' });
        self.0.push_str(name);
        if !value.is_empty() {
            self.0.push('=');
            self.0.push_str(&escape(value));
        }
        self
    }
}

/// Percent-encodes `name` for use as a path segment or parameter value.
pub(crate) fn escape(name: &str) -> String {
    utf8_percent_encode(name, ESCAPED).to_string()
}

impl ApiSession {
    /// Performs a stale read, which works without a leader. Returns cached data for an unreachable remote datacenter.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: ApiTarget) -> Result<ApiAnswer<T>, ApiFailure> {
        self.get_current(path.parameter(if self.is_remote { "cached" } else { "stale" }, "")).await
    }

    /// Performs a read that reflects every acknowledged write.
    pub(crate) async fn get_current<T: DeserializeOwned>(&self, path: ApiTarget) -> Result<ApiAnswer<T>, ApiFailure> {
        let (headers, body) = self.send(Method::GET, path, Bytes::new()).await?;
        let value = serde_json::from_slice(&body).map_err(|error| ApiFailure {
            status: StatusCode::BAD_GATEWAY,
            text: format!("failed to decode the API response: {error}"),
        })?;
        let number = |name: &str| headers.get(name)?.to_str().ok()?.parse().ok();
        let age = number(AGE.as_str()).map(Duration::from_secs);
        Ok(ApiAnswer { value, index: number("x-consul-index").unwrap_or_default(), age })
    }

    /// Blocks until the result changes from index `known` or the wait time elapses. Does not block if `known` is
    /// `None`.
    pub(crate) async fn follow<T: DeserializeOwned>(
        &self,
        path: ApiTarget,
        known: Option<&str>,
    ) -> Result<ApiAnswer<T>, ApiFailure> {
        match known {
            Some(index) => {
                let path = path.parameter("index", index).parameter("wait", FOLLOW_WAIT).parameter("stale", "");
                self.turn.pause(self.get_current(path)).await
            }
            None => self.get(path).await,
        }
    }

    /// Returns the result, or the default value if the request fails, for example because access is denied.
    pub(crate) async fn get_or_default<T: DeserializeOwned + Default>(&self, path: ApiTarget) -> T {
        match self.get(path).await {
            Ok(answer) => answer.value,
            Err(failure) => {
                tracing::debug!(%failure, "failed to load part of a UI page");
                T::default()
            }
        }
    }

    /// Returns whether the datacenter has a leader. An old cached response does not count.
    pub(crate) async fn ask_leader(&self) -> bool {
        let answer = self.get::<String>(ApiTarget::new("/v1/status/leader")).await;
        answer.is_ok_and(|answer| !answer.value.is_empty() && answer.age.is_none_or(|age| age < Duration::from_secs(2)))
    }

    /// Sends a `PUT` request and returns the response body.
    pub(crate) async fn put(&self, path: ApiTarget, body: impl Into<Bytes>) -> Result<Bytes, ApiFailure> {
        Ok(self.send(Method::PUT, path, body.into()).await?.1)
    }

    pub(crate) async fn send(
        &self,
        method: Method,
        path: ApiTarget,
        body: Bytes,
    ) -> Result<(HeaderMap, Bytes), ApiFailure> {
        let ApiTarget(target) = path.parameter("dc", &self.datacenter);
        let is_read = method == Method::GET;
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = target.parse().map_err(|error: http::uri::InvalidUri| ApiFailure {
            status: StatusCode::BAD_REQUEST,
            text: error.to_string(),
        })?;
        if let Some(token) = &self.token {
            request.headers_mut().insert(TOKEN, token.clone());
        }
        request.headers_mut().insert(CACHE_CONTROL, STALE_ANSWERS);
        request.headers_mut().insert(USER_AGENT, PROGRAM);
        request.extensions_mut().insert(self.reader);
        self.require_active_login()?;
        let (head, body) = (self.api.0)(request).await.into_parts();
        if is_read {
            self.require_active_login()?;
        }
        if head.status.is_success() {
            return Ok((head.headers, body));
        }
        let text = String::from_utf8_lossy(&body).trim().to_owned();
        let text = if text.is_empty() { head.status.to_string() } else { text };
        Err(ApiFailure { status: head.status, text })
    }

    /// Fails if the login session has ended, which can happen while a request waits for its body or for a change.
    fn require_active_login(&self) -> Result<(), ApiFailure> {
        if self.login.as_ref().is_none_or(LoginSession::is_active) {
            return Ok(());
        }
        Err(ApiFailure { status: StatusCode::FORBIDDEN, text: "the session has ended: log in again".to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_never_leave_their_place_in_a_path() {
        let path = ApiTarget::new("/v1/kv").segment("a/../b?x=1&y #ü").parameter("dc", "a&b").parameter("raw", "");
        assert_eq!(path.0, "/v1/kv/a%2F..%2Fb%3Fx%3D1%26y%20%23%C3%BC?dc=a%26b&raw");
    }
}
