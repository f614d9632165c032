//! The HTTP client for the Docker daemon and for alert webhooks. HTTP checks do not use it.

use reqwest::header::{HeaderMap, HeaderValue};
use reqwest::{Client, ClientBuilder};
use tribune_core::check::PROBE_HEADER;

use super::error_chain;
use super::tls::ProbeTls;

pub(super) fn client_builder(tls: &ProbeTls) -> Result<ClientBuilder, String> {
    // The client may present the agent's certificate, so the inter-node ports must recognize its requests.
    let mut headers = HeaderMap::new();
    headers.insert(PROBE_HEADER, HeaderValue::from_static("1"));
    Ok(Client::builder()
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
