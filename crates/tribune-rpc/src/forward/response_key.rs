//! The key under which a forwarded response is cached and shared.

use std::sync::Arc;

use http::{HeaderValue, header};
use sha2::{Digest, Sha256};
use tribune_api::{EntrySettings, headers};
use tribune_core::DatacenterName;

use crate::forward::request::ForwardedRequest;

/// Parameters that control how a request is served rather than its content.
const MODE_PARAMETERS: [&str; 4] = ["index", "wait", "cached", "dc"];

/// Builds a key from every input that the response depends on, ignoring the order of differently named parameters. A
/// change of the token version invalidates that token's entries.
pub(super) fn cache_key(
    datacenter: &DatacenterName,
    token_version: u64,
    forwarded: &ForwardedRequest,
    is_cached: bool,
) -> Arc<str> {
    let mut pairs: Vec<(&str, &str)> =
        forwarded.query.pairs().filter(|(name, _)| !MODE_PARAMETERS.contains(name)).collect();
    pairs.sort_by_key(|(name, _)| *name);
    let header = |name: &str| forwarded.headers.get(name).map(HeaderValue::as_bytes);
    let text = |bytes: Option<&[u8]>| bytes.map(|bytes| bytes.escape_ascii().to_string());

    // Responses are per token. Hash it, so that keys contain no secrets.
    let token = Sha256::digest(forwarded.token().expose_secret());
    let encoding = text(header(header::ACCEPT_ENCODING.as_str()));

    // Include the client address only where it matters, so that clients behind a proxy share responses.
    let path = forwarded.target.path();
    let client = headers::depends_on_client_address(path).then(|| text(header(headers::FORWARDED_FOR)));
    // The origin's node is not needed: it is the same for all requests of an agent, and other datacenters ignore it.
    let EntrySettings { discovery_max_stale, use_cache, translates_addresses, is_pretty, .. } =
        forwarded.entry_settings();
    let settings = (discovery_max_stale, use_cache, translates_addresses, is_pretty);

    // `is_cached` separates responses that may come from a remote cache from all others.
    let caller = format!("{token:x} {token_version:x}");
    format!("{datacenter}\n{path}\n{pairs:?}\n{caller}\n{encoding:?}\n{client:?}\n{settings:?}\n{is_cached}").into()
}
