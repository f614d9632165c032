//! HTTP checks: 2xx passes, 429 warns, everything else is critical.
//!
//! Each probe opens a new connection, because a pooled one would pass even if the server had stopped accepting
//! connections. Only same-host redirects are followed, so that a check cannot be used to reach other hosts.

use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use reqwest::header::{ACCEPT, HOST, HeaderMap, HeaderName, HeaderValue, USER_AGENT};
use reqwest::{Client, ClientBuilder, Method, Response, StatusCode, Url, redirect};
use tokio::time::{Instant, timeout_at};
use tribune_core::check::PROBE_HEADER;
use tribune_core::{CheckDefinition, fill_empty_host};

use super::tls::ProbeTls;
use super::{ProbeResult, error_chain};
use crate::error::Error;

/// Prefix of the headers reserved for node-to-node requests.
const NODE_HEADERS: &str = "x-tribune-";

/// Maximum number of redirects to follow. More are treated as a loop.
const REDIRECTS_MAX: usize = 10;

/// Runs HTTP probes, with one shared client per combination of certificate and redirect policy.
pub(super) struct HttpProbe {
    pub(super) verifying: RedirectClients,
    any_certificate: RedirectClients,
}

pub(super) struct RedirectClients {
    pub(super) redirecting: Client,
    non_redirecting: Client,
}

impl HttpProbe {
    pub(super) fn new(tls: &ProbeTls) -> Result<Self, Error> {
        let pair = |any_certificate| -> Result<RedirectClients, String> {
            let [redirecting, non_redirecting] = [false, true]
                .map(|disable_redirects| build_client(client_builder(tls, any_certificate, disable_redirects)?));
            Ok(RedirectClients { redirecting: redirecting?, non_redirecting: non_redirecting? })
        };
        let verifying = pair(false).map_err(Error::Probes)?;
        Ok(Self { verifying, any_certificate: pair(true).map_err(Error::Probes)? })
    }

    pub(super) async fn probe(
        &self,
        definition: &CheckDefinition,
        tls: &ProbeTls,
        bytes_max: usize,
        time: Duration,
    ) -> ProbeResult {
        let until = Instant::now() + time;
        let method = if definition.method.is_empty() { "GET" } else { definition.method.as_str() };
        let called = format!("HTTP {method} {}", definition.http);
        match timeout_at(until, self.send_request(definition, tls, method)).await {
            Ok(Ok(response)) => evaluate_response(&called, response, bytes_max, until).await,
            Ok(Err(error)) => ProbeResult::critical(format!("{called}: {error}")),
            Err(_) => ProbeResult::silent(time),
        }
    }

    async fn send_request(
        &self,
        definition: &CheckDefinition,
        tls: &ProbeTls,
        method: &str,
    ) -> Result<Response, String> {
        let url = Url::parse(&fill_empty_host(definition.http.expose_secret())).map_err(|error| error.to_string())?;
        let method = Method::from_str(method).map_err(|error| error.to_string())?;
        let headers = request_headers(definition)?;
        let named = url.scheme() == "https" && !definition.tls_server_name.is_empty();
        let request = if named {
            let (client, url, host) = client_for_server_name(definition, tls, &url).await?;
            let request = client.request(method, url);
            if headers.contains_key(HOST) { request } else { request.header(HOST, host) }
        } else {
            self.shared_client(definition).request(method, url)
        };
        let request = request.headers(headers).body(definition.body.to_string());
        request.send().await.map_err(|error| error_chain(&error.without_url()))
    }

    fn shared_client(&self, definition: &CheckDefinition) -> &Client {
        let pair = if definition.tls_skip_verify { &self.any_certificate } else { &self.verifying };
        if definition.disable_redirects { &pair.non_redirecting } else { &pair.redirecting }
    }
}

/// Builds a client that verifies the certificate against `tls_server_name`: the URL uses that name, which resolves to
/// the check's host. Returns the client, the URL, and the original host for the `Host` header.
async fn client_for_server_name(
    definition: &CheckDefinition,
    tls: &ProbeTls,
    url: &Url,
) -> Result<(Client, Url, String), String> {
    let host = url.host_str().ok_or("the URL has no host")?;
    let target = (host.trim_matches(['[', ']']), url.port_or_known_default().unwrap_or(443));
    let addresses = tokio::net::lookup_host(target).await.map_err(|error| error.to_string())?;
    let mut renamed = url.clone();
    renamed.set_host(Some(&definition.tls_server_name)).map_err(|error| error.to_string())?;
    let shown = url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
    let builder = client_builder(tls, definition.tls_skip_verify, definition.disable_redirects)?;
    let addresses: Vec<SocketAddr> = addresses.collect();
    Ok((build_client(builder.resolve_to_addrs(&definition.tls_server_name, &addresses))?, renamed, shown))
}

pub(super) fn client_builder(
    tls: &ProbeTls,
    any_certificate: bool,
    disable_redirects: bool,
) -> Result<ClientBuilder, String> {
    let config = tls.client_config(any_certificate, &[b"h2", b"http/1.1"])?;
    let mut headers = HeaderMap::new();
    headers.insert(USER_AGENT, HeaderValue::from_static("Consul Health Check"));
    headers.insert(ACCEPT, HeaderValue::from_static("text/plain, text/*, */*"));
    headers.insert(PROBE_HEADER, HeaderValue::from_static("1"));
    Ok(Client::builder()
        .redirect(if disable_redirects { redirect::Policy::none() } else { same_host_redirects() })
        .tls_backend_preconfigured(config)
        .default_headers(headers)
        .pool_max_idle_per_host(0)
        .referer(false)
        .no_proxy())
}

pub(super) fn build_client(builder: ClientBuilder) -> Result<Client, String> {
    builder.build().map_err(|error| error_chain(&error))
}

fn same_host_redirects() -> redirect::Policy {
    redirect::Policy::custom(|attempt| {
        let first = attempt.previous().first().and_then(|url| url.host_str());
        if attempt.previous().len() > REDIRECTS_MAX || attempt.url().host_str() != first {
            return attempt.stop();
        }
        attempt.follow()
    })
}

fn request_headers(definition: &CheckDefinition) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    for (name, values) in definition.header.expose_secret().iter() {
        let known = HeaderName::from_str(name).map_err(|error| format!("header {name}: {error}"))?;
        if known.as_str().starts_with(NODE_HEADERS) {
            return Err(format!("header {name}: reserved for node-to-node requests"));
        }
        for value in values {
            let value = HeaderValue::from_str(value).map_err(|error| format!("header {name}: {error}"))?;
            headers.append(known.clone(), value);
        }
    }
    Ok(headers)
}

async fn evaluate_response(called: &str, mut response: Response, bytes_max: usize, until: Instant) -> ProbeResult {
    let status = response.status();
    let mut body: Vec<u8> = Vec::new();
    // Only the status matters. Many simple servers close without a proper TLS or HTTP shutdown, and some stream
    // forever. The rest of a long body is not read; dropping the response closes the connection.
    while body.len() < bytes_max
        && let Ok(Ok(Some(chunk))) = timeout_at(until, response.chunk()).await
    {
        body.extend_from_slice(&chunk);
    }

    body.truncate(bytes_max);
    let mut output = format!("{called}: {status} Output: {}", String::from_utf8_lossy(&body));
    if status.is_redirection() && response.headers().contains_key("location") {
        output.push_str(" (the redirect was not followed)");
    }

    match status {
        StatusCode::TOO_MANY_REQUESTS => ProbeResult::warning(output),
        _ if status.is_success() => ProbeResult::passing(output),
        _ => ProbeResult::critical(output),
    }
}
