//! The HTTP client for the Docker daemon and for alert webhooks. HTTP checks do not use it.

use reqwest::header::{HeaderMap, HeaderValue};
use reqwest::{Client, ClientBuilder, StatusCode, redirect};
use tribune_core::check::PROBE_HEADER;

use super::error_chain;
use super::tls::ProbeTls;

/// Maximum number of redirects to follow. More are treated as a loop.
const REDIRECTS_MAX: usize = 10;

pub(super) fn client_builder(tls: &ProbeTls) -> Result<ClientBuilder, String> {
    // The client may present the agent's certificate, so the inter-node ports must recognize its requests.
    let mut headers = HeaderMap::new();
    headers.insert(PROBE_HEADER, HeaderValue::from_static("1"));
    Ok(Client::builder()
        .redirect(same_host_redirects())
        .tls_backend_preconfigured(tls.client_config(false, &[b"h2", b"http/1.1"])?)
        .user_agent("Consul Health Check")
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
        // Any other redirect turns a POST into a GET, whose success would pass for a delivery.
        let keeps_body = matches!(attempt.status(), StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT);
        if !keeps_body || attempt.previous().len() > REDIRECTS_MAX || attempt.url().host_str() != first {
            return attempt.stop();
        }
        attempt.follow()
    })
}
