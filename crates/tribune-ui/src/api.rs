//! The questions that pages ask: the agent's own HTTP API, asked without a connection and with the token of whoever
//! looks. A page can therefore show and do nothing that its reader could not.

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
use crate::turns::{PageTurn, ReaderAddress};

/// What these questions call themselves.
pub(crate) const PROGRAM: HeaderValue = HeaderValue::from_static("tribune-ui");
/// How long a page that is followed waits for news. Proxies end silent requests after a minute.
pub(crate) const FOLLOW_WAIT: &str = "50s";
/// How old what is known of another datacenter may be when it cannot be asked: better than nothing.
const STALE_ANSWERS: HeaderValue = HeaderValue::from_static("max-age=1, stale-if-error=604800");
/// What stays readable in a path.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

type AnswerRequest = dyn Fn(Request<Bytes>) -> BoxFuture<'static, Response<Bytes>> + Send + Sync;

/// The HTTP API that pages are made from.
#[derive(Clone)]
pub struct Api(Arc<AnswerRequest>);

impl Api {
    /// The API that answers by `answer`. Requests have a path and no host.
    pub fn new(answer: impl Fn(Request<Bytes>) -> BoxFuture<'static, Response<Bytes>> + Send + Sync + 'static) -> Self {
        Self(Arc::new(answer))
    }
}

impl fmt::Debug for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Api")
    }
}

/// The API as one reader may use it, about one datacenter.
#[derive(Debug, Clone)]
pub(crate) struct ApiSession {
    pub(crate) api: Api,
    pub(crate) token: Option<HeaderValue>,
    /// The session that the token belongs to.
    pub(crate) login: Option<LoginSession>,
    pub(crate) datacenter: String,
    /// Whether that is another one than the agent's.
    pub(crate) is_remote: bool,
    /// Who looks, for whom everything is asked.
    pub(crate) reader: ReaderAddress,
    pub(crate) turn: Arc<PageTurn>,
}

/// An answer and how current it is.
#[derive(Debug)]
pub(crate) struct ApiAnswer<T> {
    pub(crate) value: T,
    /// Changes when the answer may have changed.
    pub(crate) index: u64,
    /// How old it is, where it was kept because the datacenter cannot be reached.
    pub(crate) age: Option<Duration>,
}

/// Why a question has no answer.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{text}")]
pub(crate) struct ApiFailure {
    pub(crate) status: StatusCode,
    pub(crate) text: String,
}

/// A path of the API with its parameters.
#[derive(Debug, Clone)]
pub(crate) struct ApiTarget(String);

impl ApiTarget {
    pub(crate) fn new(route: &str) -> Self {
        Self(route.to_owned())
    }

    /// Adds a name as the last segment.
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

/// A name as it stands in a path or as the value of a parameter.
pub(crate) fn escape(name: &str) -> String {
    utf8_percent_encode(name, ESCAPED).to_string()
}

impl ApiSession {
    /// What any server knows, also without a leader; of a datacenter that cannot be reached, what is known from before.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: ApiTarget) -> Result<ApiAnswer<T>, ApiFailure> {
        self.get_current(path.parameter(if self.is_remote { "cached" } else { "stale" }, "")).await
    }

    /// The answer with every change that was ever confirmed.
    pub(crate) async fn get_current<T: DeserializeOwned>(&self, path: ApiTarget) -> Result<ApiAnswer<T>, ApiFailure> {
        let (headers, body) = self.send(Method::GET, path, Bytes::new()).await?;
        let value = serde_json::from_slice(&body).map_err(|error| ApiFailure {
            status: StatusCode::BAD_GATEWAY,
            text: format!("the answer cannot be read: {error}"),
        })?;
        let number = |name: &str| headers.get(name)?.to_str().ok()?.parse().ok();
        let age = number(AGE.as_str()).map(Duration::from_secs);
        Ok(ApiAnswer { value, index: number("x-consul-index").unwrap_or_default(), age })
    }

    /// The answer as soon as it differs from that at `known`, or what there is after a while.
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

    /// The answer, or nothing where the reader may not see it or there is none.
    pub(crate) async fn get_or_default<T: DeserializeOwned + Default>(&self, path: ApiTarget) -> T {
        match self.get(path).await {
            Ok(answer) => answer.value,
            Err(failure) => {
                tracing::debug!(%failure, "a part of a page is missing");
                T::default()
            }
        }
    }

    /// Whether the datacenter has a leader. An answer that was kept from before does not count.
    pub(crate) async fn ask_leader(&self) -> bool {
        let answer = self.get::<String>(ApiTarget::new("/v1/status/leader")).await;
        answer.is_ok_and(|answer| !answer.value.is_empty() && answer.age.is_none_or(|age| age < Duration::from_secs(2)))
    }

    /// Changes something; returns what was answered.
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

    /// A session can end while its request waits for a body or for a change.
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
