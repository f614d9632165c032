//! HTTP checks: 2xx passes, 429 warns, everything else is critical.
//!
//! Redirects are followed to any host. The checked service chooses their target, so another host gets an anonymous
//! `GET` or `HEAD`, and only its status is reported. Otherwise the service could pass on the check's credentials, or
//! use the agent to read and write where only the agent can connect, such as its own API or a cloud's metadata service.

mod exchange;
mod url;

use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, StatusCode};
use tracing::debug;
use tribune_core::CheckDefinition;

use super::dial::{self, Dialer};
use super::tls::ProbeTls;
use super::{ProbeResult, error_chain};
use exchange::{ProbeRequest, ProbeResponse, exchange_http1, exchange_http2};
use url::ProbeUrl;

/// Prefix of the headers reserved for node-to-node requests.
const NODE_HEADERS: &str = "x-tribune-";

/// Maximum number of redirects to follow. More are treated as a loop.
const REDIRECTS_MAX: usize = 10;

/// Headers that any host may receive. Every other header could be a credential.
const PUBLIC_HEADERS: &[&str] = &["accept", "accept-encoding", "accept-language", "user-agent"];

/// Headers that are bound to the host name of the check.
const LOGIN_HEADERS: &[&str] = &["authorization", "cookie", "proxy-authorization"];

/// One run of an HTTP check. What a redirect removes from the request stays removed, even if another one leads back.
struct HttpProbe<'a> {
    definition: &'a CheckDefinition,
    dialer: &'a Dialer,
    tls: ProbeTls,
    /// The URL of the check itself.
    origin: ProbeUrl,
    has_left_host: bool,
    request: ProbeRequest<'a>,
    response: ProbeResponse,
}

pub(super) async fn probe(
    definition: &CheckDefinition,
    dialer: &Dialer,
    tls: &ProbeTls,
    bytes_max: usize,
    time: Duration,
) -> ProbeResult {
    let method = if definition.method.is_empty() { "GET" } else { definition.method.as_str() };
    let called = format!("HTTP {method} {}", definition.http);
    let request = match first_request(definition, method, bytes_max) {
        Ok(request) => request,
        Err(error) => return ProbeResult::critical(format!("{called}: {error}")),
    };
    let origin = request.url.clone();
    let mut probe = HttpProbe {
        definition,
        dialer,
        tls: tls.clone(),
        origin,
        has_left_host: false,
        request,
        response: ProbeResponse::default(),
    };
    let ended = dialer.run_within(time, Box::pin(probe.follow_redirects())).await;

    let address = &probe.request.url.address;
    let detour = if *address == probe.origin.address { String::new() } else { format!("redirected to {address}: ") };

    // Only the status matters. Many simple servers close without a proper TLS or HTTP shutdown, and some never end.
    match (probe.response.status, ended) {
        (Some(status), _) => evaluate_response(&called, status, &probe.describe_body()),
        (None, Some(Err(error))) => ProbeResult::critical(format!("{called}: {detour}{error}")),
        (None, _) => ProbeResult::critical(format!("{detour}{}", ProbeResult::silent(time).output)),
    }
}

impl HttpProbe<'_> {
    async fn follow_redirects(&mut self) -> Result<(), String> {
        for _ in 0..=REDIRECTS_MAX {
            let sent = self.send_request().await;
            let location = match self.response.redirect() {
                Some(location) if !self.definition.disable_redirects => location,
                _ => return sent,
            };
            let redirect = std::mem::take(&mut self.response);
            if !matches!(redirect.status, Some(StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT)) {
                self.make_read_only();
            }
            self.request.url = self.request.url.join(&location).map_err(|error| format!("bad redirect: {error}"))?;
        }
        Err(format!("stopped after {REDIRECTS_MAX} redirects"))
    }

    async fn send_request(&mut self) -> Result<(), String> {
        let stream = self.dialer.connect(&self.request.url.address).await.map_err(|error| error.to_string())?;
        self.withhold_credentials(stream.peer_addr().ok());

        let url = &self.request.url;
        let exchanged = if url.is_https {
            let stream = self.tls.connect(stream, self.definition, &url.address, &[b"h2", b"http/1.1"]).await?;
            let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2".as_slice());
            if is_http2 {
                exchange_http2(stream, &self.request, &mut self.response).await
            } else {
                exchange_http1(stream, &self.request, &mut self.response).await
            }
        } else {
            exchange_http1(Box::new(stream), &self.request, &mut self.response).await
        };
        exchanged.map_err(|error| error_chain(&error))
    }

    /// Removes what the server at `peer` may not receive. The connection decides, because a second lookup could differ.
    fn withhold_credentials(&mut self, peer: Option<SocketAddr>) {
        let url = &self.request.url;
        let is_same_name = url.host().eq_ignore_ascii_case(self.origin.host());
        let is_downgrade = self.origin.is_https && !url.is_https;
        if !is_same_name {
            self.request.headers.retain(|(name, _)| !is_listed(LOGIN_HEADERS, name));
        }
        // Without TLS, whoever is on the path can read the request or pose as the host.
        let is_checked_host = is_same_name || peer.is_some_and(|peer| self.is_checked_server(peer));
        if is_checked_host && !is_downgrade {
            return;
        }

        debug!(address = %url.address, is_downgrade, "following a redirect without the check's credentials");
        self.make_read_only();
        self.request.headers.retain(|(name, _)| is_listed(PUBLIC_HEADERS, name));
        self.has_left_host = true;
        self.tls = self.tls.without_certificate();
    }

    /// Returns whether the check's URL has the IP address and port of `peer`. If its `Host` header selects a virtual
    /// host there, then other names are other hosts.
    fn is_checked_server(&self, peer: SocketAddr) -> bool {
        let (virtual_host, _) = dial::split_host_port(&self.origin.authority);
        self.origin.address.parse::<SocketAddr>() == Ok(peer)
            && is_listed(&[self.origin.host(), self.request.url.host()], virtual_host)
    }

    fn make_read_only(&mut self) {
        if self.request.method != Method::HEAD {
            self.request.method = Method::GET;
        }
        self.request.body = "";
        // A server that is told to expect JSON may reject an empty body.
        self.request.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("content-type"));
    }

    fn describe_body(&self) -> String {
        if self.response.redirect().is_some() {
            return "(the redirect was not followed)".to_owned();
        }
        if self.has_left_host {
            return format!("(redirected to {} without credentials)", self.request.url.address);
        }
        String::from_utf8_lossy(&self.response.body).into_owned()
    }
}

fn first_request<'a>(
    definition: &'a CheckDefinition,
    method: &str,
    output_bytes_max: usize,
) -> Result<ProbeRequest<'a>, String> {
    let mut url = ProbeUrl::parse(definition.http.expose_secret())?;
    let method = Method::from_str(method).map_err(|error| error.to_string())?;
    let mut headers = Vec::new();
    for (name, values) in definition.header.expose_secret().iter() {
        let known = HeaderName::from_str(name).map_err(|error| format!("header {name}: {error}"))?;
        if known.as_str().starts_with(NODE_HEADERS) {
            return Err(format!("header {name}: reserved for node-to-node requests"));
        }
        for (position, value) in values.iter().enumerate() {
            HeaderValue::from_str(value).map_err(|error| format!("header {name}: {error}"))?;
            match known.as_str() {
                "host" if position == 0 && !value.is_empty() => url.authority = value.to_string(),
                // With false framing, the body could pose as a second request that is not marked as a probe.
                "host" | "content-length" | "transfer-encoding" => {}
                // With HTTP/2, hyper removes the headers that this one lists, which could include that mark.
                "connection" => {}
                _ => headers.push((name.as_str(), value.trim())),
            }
        }
    }
    Ok(ProbeRequest { method, url, headers, body: &definition.body, output_bytes_max })
}

fn is_listed(names: &[&str], name: &str) -> bool {
    names.iter().any(|listed| listed.eq_ignore_ascii_case(name))
}

fn evaluate_response(called: &str, status: StatusCode, body: &str) -> ProbeResult {
    let output = format!("{called}: {status} Output: {body}");
    match status {
        StatusCode::TOO_MANY_REQUESTS => ProbeResult::warning(output),
        _ if status.is_success() => ProbeResult::passing(output),
        _ => ProbeResult::critical(output),
    }
}

#[cfg(test)]
mod tests {
    use smol_str::SmolStr;
    use tribune_core::check::PROBE_HEADER;

    use super::*;

    #[test]
    fn a_check_cannot_remove_the_probe_header() {
        let headers = [("Connection", PROBE_HEADER), ("Content-Length", "0"), ("X-Key", "k")];
        let headers = headers.map(|(name, value)| (SmolStr::from(name), vec![SmolStr::from(value)].into_boxed_slice()));
        let header = headers.into_iter().collect();
        let definition = CheckDefinition { http: "https://web/".into(), header, ..CheckDefinition::default() };
        assert_eq!(first_request(&definition, "GET", 0).unwrap().headers, [("X-Key", "k")]);
    }
}
