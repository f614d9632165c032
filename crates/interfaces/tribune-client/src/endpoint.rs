//! A single agent endpoint: its connection pool, its circuit breaker, and the classification of errors for retries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use parking_lot::Mutex;
use reqwest::Url;
use tokio::time::{sleep, timeout};
use tribune_api::error::{
    NO_CLUSTER_LEADER, NO_KNOWN_SERVERS, NO_PATH_TO_DATACENTER, NOT_READY, REMOTE_DC_UNREACHABLE,
};
use tribune_api::in_process::InProcessAgent;

use crate::agent_address::AgentAddress;
use crate::agent_host::AgentHost;
use crate::circuit_breaker::{BreakerPermit, CircuitBreaker};
use crate::config::{ClientTls, Config};
use crate::error::{AttemptFailure, Error};
use crate::request::ApiRequest;
use crate::tls_config;

/// Maximum retained size of an error response body: enough for any message without flooding a log.
const ERROR_TEXT_BYTES_MAX: usize = 4096;

/// How long an idle HTTP/1 connection is reused. Concurrent requests leave spare connections in the pool, which an
/// agent closes after 10 seconds without a first request. A write that crossed that would have an unknown outcome.
const PLAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Messages of a 500 response that mean the agent had no leader or server to forward to, so nothing was applied.
const UNAVAILABLE_TEXTS: [&str; 5] =
    [NO_CLUSTER_LEADER, NO_KNOWN_SERVERS, NOT_READY, REMOTE_DC_UNREACHABLE, NO_PATH_TO_DATACENTER];

/// The connection state for one agent.
#[derive(Debug)]
pub(crate) struct AgentEndpoint {
    /// The address as shown in errors.
    pub(crate) address: String,
    base: Url,
    /// `None` for a Unix socket.
    host: Option<AgentHost>,
    http: reqwest::Client,
    /// Authentication headers sent with every request.
    headers: Mutex<HeaderMap>,
    /// If set, requests go to this agent instead of the address.
    in_process: Option<InProcessAgent>,
    breaker: Mutex<CircuitBreaker>,
    request_timeout: Duration,
    slow_response_max: Duration,
    response_bytes_max: usize,
}

/// A complete response with a success status.
#[derive(Debug, Clone)]
pub(crate) struct RawResponse {
    /// Address of the responding agent.
    pub(crate) address: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// A response body, or as much of it as a limit allows.
struct BoundedBody {
    bytes: Bytes,
    is_whole: bool,
}

/// The error of one attempt, classified by whether it may be retried.
#[derive(Debug)]
pub(crate) enum AttemptError {
    /// Not retryable: every agent would return the same error.
    Final(Error),
    /// The request was definitely not applied.
    NotDone(AttemptFailure),
    /// The request may have been applied.
    OutcomeUnknown(AttemptFailure),
}

impl AgentEndpoint {
    pub(crate) fn new(address: AgentAddress, config: &Config) -> Result<Self, Error> {
        let (mut base, mut builder) = client_builder(&address, &config.tls)?;
        let host = match &address {
            AgentAddress::Tcp(url) => url.host_str().map(AgentHost::new),
            AgentAddress::Unix(_) => None,
        };
        if let Some(host) = &host {
            builder = builder.dns_resolver(Arc::new(host.clone()));
        }
        if let Some(name) = &config.datacenter {
            base.query_pairs_mut().append_pair("dc", name);
        }
        let http = builder
            .connect_timeout(config.connect_timeout)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .tcp_keepalive(Duration::from_secs(15))
            .build()
            .map_err(|error| Error::InvalidConfig(format!("failed to set up TLS: {}", root_cause(&error))))?;
        Ok(Self {
            address: address.to_string(),
            base,
            host,
            http,
            headers: Mutex::new(default_headers(config)?),
            in_process: None,
            breaker: Mutex::new(CircuitBreaker::new(config.breaker.clone())),
            request_timeout: config.request_timeout,
            slow_response_max: config.slow_response_max,
            response_bytes_max: config.response_bytes_max,
        })
    }

    /// Creates an endpoint for an agent in this process.
    pub(crate) fn in_process(agent: InProcessAgent, config: &Config) -> Result<Self, Error> {
        // The address only provides a base URL. No connection is opened.
        let endpoint = Self::new(AgentAddress::local(), config)?;
        Ok(Self { address: "this agent".to_owned(), in_process: Some(agent), ..endpoint })
    }

    /// Sends the token and credentials of `config` from now on.
    pub(crate) fn set_credentials(&self, config: &Config) -> Result<(), Error> {
        *self.headers.lock() = default_headers(config)?;
        Ok(())
    }

    /// Acquires a permit to send one request, or returns how long the circuit breaker stays open.
    pub(crate) fn try_acquire(&self) -> Result<AgentPermit<'_>, Duration> {
        let permit = self.breaker.lock().try_acquire(current_instant())?;
        Ok(AgentPermit { endpoint: self, permit: Some(permit) })
    }

    /// Resolves the agent's host name, unless its addresses are known.
    pub(crate) async fn find_addresses(&self) -> Result<(), AttemptFailure> {
        let Some(host) = &self.host else { return Ok(()) };
        let found = host.find_addresses().await;
        found.map_err(|error| AttemptFailure::Connect { address: self.address.clone(), reason: error.to_string() })
    }

    /// Sends `request` and returns once the response headers have arrived.
    async fn send_for_head(&self, request: &ApiRequest) -> Result<reqwest::Response, AttemptError> {
        self.find_addresses().await.map_err(AttemptError::NotDone)?;
        let started = current_instant();
        let time_max =
            self.request_timeout.saturating_add(request.extra_timeout).saturating_add(self.slow_response_max);
        tokio::select! {
            biased;
            sent = self.send_untimed(request) => sent,
            () = sleep(time_max) => Err(self.timeout_error(time_max)),
            () = Box::pin(self.wait_for_silence(request.extra_timeout)), if !self.slow_response_max.is_zero() => {
                Err(self.timeout_error(Duration::from_secs((current_instant() - started).as_secs())))
            }
        }
    }

    /// Pings the agent after `wait`, and completes once it has not responded for the request timeout.
    async fn wait_for_silence(&self, wait: Duration) {
        // Any status is a sign of life.
        let ping = ApiRequest::get(&["agent", "version"]);
        sleep(wait).await;
        loop {
            sleep(self.request_timeout / 2).await;
            if !matches!(timeout(self.request_timeout / 2, self.send_untimed(&ping)).await, Ok(Ok(_))) {
                return;
            }
        }
    }

    fn timeout_error(&self, after: Duration) -> AttemptError {
        AttemptError::OutcomeUnknown(AttemptFailure::Timeout { address: self.address.clone(), after })
    }

    async fn send_untimed(&self, request: &ApiRequest) -> Result<reqwest::Response, AttemptError> {
        let url = request.to_url(&self.base).map_err(AttemptError::Final)?;
        let mut builder = self.http.request(request.method.clone(), url).headers(self.headers.lock().clone());
        if let Some(body) = &request.body {
            builder = builder.header(http::header::CONTENT_TYPE, "application/json").body(body.clone());
        }
        if let Some(cache_control) = &request.cache_control {
            builder = builder.header(http::header::CACHE_CONTROL, cache_control);
        }
        if let Some(agent) = &self.in_process {
            let request = builder.build().map_err(|error| invalid_request(&error))?;
            return send_in_process(agent, request).await.map_err(|error| invalid_request(&error));
        }

        builder.send().await.map_err(|error| {
            let address = self.address.clone();
            let reason = root_cause(&error);
            if error.is_connect() {
                AttemptError::NotDone(AttemptFailure::Connect { address, reason })
            } else {
                AttemptError::OutcomeUnknown(AttemptFailure::ConnectionLost { address, reason })
            }
        })
    }

    async fn send_for_response(&self, request: &ApiRequest) -> Result<RawResponse, AttemptError> {
        let response = self.send_for_head(request).await?;
        let status = response.status();
        let headers = response.headers().clone();
        let limit = if status.is_success() { self.response_bytes_max } else { ERROR_TEXT_BYTES_MAX };
        let BoundedBody { bytes: body, is_whole } = self.read_body(response, limit).await?;
        if status == StatusCode::NOT_FOUND && request.not_found_is_empty && body.is_empty() {
            return Ok(RawResponse { address: self.address.clone(), headers, body: Bytes::from_static(b"[]") });
        }
        if !status.is_success() {
            return Err(classify_error_response(status, &body));
        }
        if !is_whole {
            return Err(AttemptError::Final(Error::Malformed {
                address: self.address.clone(),
                reason: format!("body is larger than {limit} bytes; narrow the query, or raise `response_bytes_max`"),
            }));
        }
        Ok(RawResponse { address: self.address.clone(), headers, body })
    }

    /// Reads at most `limit` bytes.
    async fn read_body(&self, mut response: reqwest::Response, limit: usize) -> Result<BoundedBody, AttemptError> {
        let mut body = BytesMut::new();
        loop {
            let chunk = timeout(self.request_timeout, response.chunk()).await;
            match chunk.map_err(|_| self.timeout_error(self.request_timeout))? {
                Ok(Some(chunk)) if body.len() + chunk.len() <= limit => body.extend_from_slice(&chunk),
                Ok(Some(chunk)) => {
                    body.extend_from_slice(&chunk[..limit - body.len()]);
                    return Ok(BoundedBody { bytes: body.freeze(), is_whole: false });
                }
                Ok(None) => return Ok(BoundedBody { bytes: body.freeze(), is_whole: true }),
                Err(error) => {
                    let address = self.address.clone();
                    let reason = root_cause(&error);
                    return Err(AttemptError::OutcomeUnknown(AttemptFailure::ConnectionLost { address, reason }));
                }
            }
        }
    }
}

/// Permission to send one request to one agent. Dropped without a result, it counts neither as success nor as failure.
#[derive(Debug)]
pub(crate) struct AgentPermit<'a> {
    endpoint: &'a AgentEndpoint,
    permit: Option<BreakerPermit>,
}

impl AgentPermit<'_> {
    /// Sends `request`, waits for the whole response and reports the result to the circuit breaker.
    pub(crate) async fn send_request(self, request: &ApiRequest) -> Result<RawResponse, AttemptError> {
        let outcome = self.endpoint.send_for_response(request).await;
        self.record_result(outcome.as_ref().err());
        outcome
    }

    /// Sends `request` and returns the response while its body still streams in.
    pub(crate) async fn open_stream(self, request: &ApiRequest) -> Result<reqwest::Response, AttemptError> {
        let outcome = match self.endpoint.send_for_head(request).await {
            Ok(response) if !response.status().is_success() => {
                let status = response.status();
                let body = self.endpoint.read_body(response, ERROR_TEXT_BYTES_MAX).await;
                body.and_then(|body| Err(classify_error_response(status, &body.bytes)))
            }
            outcome => outcome,
        };
        self.record_result(outcome.as_ref().err());
        outcome
    }

    /// Any response shows that the agent works; only lost connections, timeouts and "cannot serve" count as failures.
    fn record_result(mut self, error: Option<&AttemptError>) {
        let Some(permit) = self.permit.take() else { return };
        let mut breaker = self.endpoint.breaker.lock();
        match error {
            Some(AttemptError::NotDone(_)) => breaker.record_failure(permit, current_instant()),
            Some(AttemptError::OutcomeUnknown(failure)) if !matches!(failure, AttemptFailure::ErrorResponse { .. }) => {
                breaker.record_failure(permit, current_instant());
            }
            _ => breaker.record_success(permit),
        }
    }
}

impl Drop for AgentPermit<'_> {
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take() {
            self.endpoint.breaker.lock().release_permit(permit);
        }
    }
}

pub(crate) fn current_instant() -> Instant {
    tokio::time::Instant::now().into_std()
}

async fn send_in_process(agent: &InProcessAgent, request: reqwest::Request) -> Result<reqwest::Response, http::Error> {
    let path = request.url().path();
    let target = request.url().query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    let body = request.body().and_then(reqwest::Body::as_bytes).map(Bytes::copy_from_slice).unwrap_or_default();

    // The headers include the token.
    let mut head = http::Request::builder().method(request.method()).uri(target);
    for (name, value) in request.headers() {
        head = head.header(name, value);
    }

    let pending = agent.send(head, None, body)?;
    Ok(pending.await.into_inner().into())
}

/// Classifies a response whose status is not a success.
fn classify_error_response(status: StatusCode, body: &[u8]) -> AttemptError {
    let message = String::from_utf8_lossy(body).trim().to_owned();
    let cannot_serve = UNAVAILABLE_TEXTS.iter().any(|text| message.contains(text));
    let code = status.as_u16();
    match code {
        429 | 503 => AttemptError::NotDone(AttemptFailure::ErrorResponse { status: code, message }),
        500 if cannot_serve => AttemptError::NotDone(AttemptFailure::ErrorResponse { status: code, message }),
        500.. => AttemptError::OutcomeUnknown(AttemptFailure::ErrorResponse { status: code, message }),
        _ => AttemptError::Final(Error::Refused { status: code, message }),
    }
}

/// Returns the innermost error message. The outer layers report only that sending failed.
fn root_cause(error: &reqwest::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

fn invalid_request(error: &dyn std::error::Error) -> AttemptError {
    AttemptError::Final(Error::InvalidArgument(format!("failed to build request: {error}")))
}

fn default_headers(config: &Config) -> Result<HeaderMap, Error> {
    let mut headers = HeaderMap::new();
    let mut add = |name: HeaderName, value: String| {
        let mut value = HeaderValue::try_from(value)
            .map_err(|_| Error::InvalidConfig(format!("value of header {name} contains invalid characters")))?;
        value.set_sensitive(true);
        headers.insert(name, value);
        Ok(())
    };
    if let Some(token) = &config.token {
        add(HeaderName::from_static(tribune_api::headers::TOKEN), token.expose_secret().to_owned())?;
    }
    if let Some((user, password)) = &config.credentials {
        let pair = base64::Engine::encode(
            &base64::engine::general_purpose::STANDARD,
            format!("{user}:{}", password.expose_secret()),
        );
        add(http::header::AUTHORIZATION, format!("Basic {pair}"))?;
    }
    if let Some(program) = &config.user_agent {
        add(http::header::USER_AGENT, program.clone())?;
    }
    Ok(headers)
}

/// Returns the base URL for requests to `address` and a client builder that connects to it.
fn client_builder(address: &AgentAddress, tls: &ClientTls) -> Result<(Url, reqwest::ClientBuilder), Error> {
    match address {
        AgentAddress::Unix(path) => {
            let base = Url::parse("http://localhost").map_err(|error| Error::InvalidConfig(error.to_string()))?;
            Ok((base, without_tls()?.unix_socket(path.as_path())))
        }
        AgentAddress::Tcp(url) if url.scheme() == "http" => Ok((url.clone(), without_tls()?)),
        AgentAddress::Tcp(url) => with_tls(url, tls),
    }
}

/// Returns a builder for plaintext connections, which does not need the system trust store.
fn without_tls() -> Result<reqwest::ClientBuilder, Error> {
    let config = tls_config::builder()?.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth();
    Ok(reqwest::Client::builder().tls_backend_preconfigured(config).pool_idle_timeout(PLAIN_IDLE_TIMEOUT))
}

fn with_tls(url: &Url, tls: &ClientTls) -> Result<(Url, reqwest::ClientBuilder), Error> {
    let builder = reqwest::Client::builder()
        .tls_backend_preconfigured(tls_config::client_config(tls)?)
        .http2_keep_alive_interval(Duration::from_secs(15))
        .http2_keep_alive_while_idle(true);
    let Some(name) = &tls.server_name else { return Ok((url.clone(), builder)) };
    let mut named = url.clone();
    named
        .set_host(Some(name))
        .map_err(|error| Error::InvalidConfig(format!("TLS server name {name:?} is not a valid hostname: {error}")))?;
    Ok((named, builder))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_responses_are_classified_for_retry() {
        let kind =
            |code, text: &str| match classify_error_response(StatusCode::from_u16(code).unwrap(), text.as_bytes()) {
                AttemptError::Final(_) => "final",
                AttemptError::NotDone(_) => "not done",
                AttemptError::OutcomeUnknown(_) => "unsure",
            };
        assert_eq!(kind(400, "Missing service name"), "final");
        assert_eq!(kind(403, "Permission denied"), "final");
        assert_eq!(kind(301, ""), "final");
        assert_eq!(kind(429, "Your IP is issuing too many concurrent connections"), "not done");
        assert_eq!(kind(500, "rpc error making call: No cluster leader"), "not done");
        assert_eq!(kind(500, "disk full"), "unsure");
        assert_eq!(kind(502, ""), "unsure");
        assert_eq!(kind(503, ""), "not done");
    }
}
