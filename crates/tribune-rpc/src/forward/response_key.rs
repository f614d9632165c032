//! The key under which a forwarded response is cached and shared.

use std::fmt::Write;
use std::sync::Arc;

use http::{HeaderValue, header};
use sha2::{Digest, Sha256};
use tribune_api::EntrySettings;
use tribune_api::headers::{self, CacheControl};
use tribune_core::DatacenterName;

use crate::forward::request::ForwardedRequest;

/// Parameters that control how a request is served rather than its content.
const MODE_PARAMETERS: [&str; 4] = ["index", "wait", "cached", "dc"];

/// Room for the inputs of a typical key, in bytes. Every read builds one, even for a cache hit.
const INPUT_BYTES_TYPICAL: usize = 256;

/// Identifies a response. It does not implement `Debug`, because a path or a parameter can contain a secret.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct ForwardCacheKey {
    group: EvictionGroup,
    /// Every input that the response depends on, including the datacenter. It is only compared, never parsed.
    inputs: Arc<str>,
}

/// The responses that evict each other. A full cache evicts from the group that has the most bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum EvictionGroup {
    /// The responses of any datacenter that are never served, but only kept as the base of the next delta.
    DeltaBases,
    /// The responses of one datacenter that may be served.
    Datacenter(DatacenterName),
}

impl ForwardCacheKey {
    /// Builds a key from every input that the response depends on, ignoring the order of differently named parameters.
    /// A change of the token version invalidates that token's entries.
    pub(super) fn of_request(
        datacenter: &DatacenterName,
        token_version: u64,
        forwarded: &ForwardedRequest,
        is_cached: bool,
    ) -> Self {
        let mut pairs: Vec<(&str, &str)> =
            forwarded.query.pairs().filter(|(name, _)| !MODE_PARAMETERS.contains(name)).collect();
        pairs.sort_by_key(|(name, _)| *name);
        let header = |name: &str| forwarded.headers.get(name).map(HeaderValue::as_bytes);
        let text = |bytes: Option<&[u8]>| bytes.map(|bytes| bytes.escape_ascii().to_string());

        // Responses are per token. Hash it, so that keys do not contain its secret.
        let token = Sha256::digest(forwarded.token().expose_secret());
        let encoding = text(header(header::ACCEPT_ENCODING.as_str()));

        // Include the client address only where it matters, so that clients behind a proxy share responses.
        let path = forwarded.target.path();
        let client = forwarded.target.route().depends_on_client_address().then(|| text(header(headers::FORWARDED_FOR)));
        // The origin's node is not needed: all requests of an agent have the same, and other datacenters ignore it.
        let EntrySettings { discovery_max_stale, use_cache, translates_addresses, is_pretty, .. } =
            forwarded.entry_settings();
        let settings = (discovery_max_stale, use_cache, translates_addresses, is_pretty);

        let mut inputs = String::with_capacity(INPUT_BYTES_TYPICAL);
        // Writing to a `String` cannot fail.
        let _ = writeln!(inputs, "{datacenter}\n{path}\n{pairs:?}\n{token:x} {token_version:x}");
        // `is_cached` separates responses that may come from a remote cache from all others.
        let _ = write!(inputs, "{encoding:?}\n{client:?}\n{settings:?}\n{is_cached}");
        Self { group: EvictionGroup::Datacenter(datacenter.clone()), inputs: inputs.into() }
    }

    /// Adds the inputs that matter only if the responding server, instead of this node, applies the client's cache
    /// policy.
    pub(super) fn with_cache_policy(
        self,
        named_datacenter: Option<&str>,
        wants_cached: bool,
        limits: CacheControl,
    ) -> Self {
        let inputs = format!("{}\n{named_datacenter:?} {wants_cached} {limits:?}", self.inputs);
        Self { inputs: inputs.into(), ..self }
    }

    /// Returns the key for keeping the same response as the base of a delta. No request has this key.
    pub(super) fn to_delta_base(&self) -> Self {
        Self { group: EvictionGroup::DeltaBases, inputs: self.inputs.clone() }
    }

    pub(super) fn group(&self) -> &EvictionGroup {
        &self.group
    }

    /// Returns the size of the key on the heap, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.inputs.len()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn key_in(datacenter: &str, name: &str) -> ForwardCacheKey {
        let group = EvictionGroup::Datacenter(DatacenterName::new(datacenter).unwrap());
        ForwardCacheKey { group, inputs: format!("{datacenter} {name}").into() }
    }
}
