//! The key under which a forwarded response is cached and shared.

use std::sync::Arc;

use http::{HeaderValue, header};
use sha2::{Digest, Sha256};
use tribune_api::EntrySettings;
use tribune_api::headers;
use tribune_core::DatacenterName;

use crate::forward::request::{ForwardedRequest, HoldPolicy};

/// Parameters that control how a request is served rather than its content.
const MODE_PARAMETERS: [&str; 7] = ["index", "wait", "cached", "stale", "max_stale", "leader", "consistent"];
/// Room for the inputs of most requests.
const TYPICAL_KEY_BYTES: usize = 256;

/// Identifies one query of one caller, whether it blocks or not and whatever its consistency mode, so that all of these
/// leave their response in one entry. It does not implement `Debug`, because a path or a parameter can contain a secret.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct ForwardCacheKey {
    datacenter: DatacenterName,
    /// Every input that the response depends on, including the datacenter. It is only compared, never parsed.
    inputs: Arc<[u8]>,
}

/// Identifies the requests that can share a call: those for one query that are also served in the same way.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct SharedFetchKey {
    query: ForwardCacheKey,
    /// The [`MODE_PARAMETERS`] and the `Cache-Control` header.
    mode: Vec<u8>,
    /// A read that has a fallback must not join a call that is held for longer.
    hold: HoldPolicy,
}

impl ForwardCacheKey {
    /// Builds a key from every input that the response depends on, ignoring the order of differently named parameters.
    /// A change of the token version invalidates that token's entries.
    pub(super) fn of_request(
        datacenter: &DatacenterName,
        token_version: Option<u64>,
        forwarded: &ForwardedRequest,
        is_cached: bool,
    ) -> Self {
        let is_input = |name: &str| name != "dc" && !MODE_PARAMETERS.contains(&name);
        let mut pairs: Vec<(&str, &str)> = forwarded.query.pairs().filter(|(name, _)| is_input(name)).collect();
        pairs.sort_by_key(|(name, _)| *name);

        // Responses are per token. Hash it, so that keys do not contain its secret.
        let token = Sha256::digest(forwarded.token().expose_secret());
        // Include the client address only where it matters, so that clients behind a proxy share responses.
        let depends_on_client = forwarded.target.route().depends_on_client_address();
        let client = if depends_on_client { forwarded.headers.get(headers::FORWARDED_FOR) } else { None };
        // The origin's node is not needed: all requests of an agent have the same, and other datacenters ignore it.
        let EntrySettings { discovery_max_stale, use_cache, translates_addresses, is_pretty, .. } =
            forwarded.entry_settings();

        let mut inputs = Vec::with_capacity(TYPICAL_KEY_BYTES);
        inputs.extend_from_slice(&token);
        inputs.extend_from_slice(&token_version.unwrap_or(u64::MAX).to_le_bytes());
        // `is_cached` separates responses that may come from a remote cache from all others.
        inputs.extend([use_cache, translates_addresses, is_pretty, is_cached].map(u8::from));
        // The union of all datacenters is read in the local one.
        inputs.push(forwarded.query.names_all_datacenters().into());
        inputs.extend_from_slice(&discovery_max_stale.map_or(u128::MAX, |limit| limit.as_nanos()).to_le_bytes());
        push_field(&mut inputs, Some(datacenter.as_str().as_bytes()));
        push_field(&mut inputs, Some(forwarded.target.path().as_bytes()));
        push_field(&mut inputs, forwarded.headers.get(header::ACCEPT_ENCODING).map(HeaderValue::as_bytes));
        push_field(&mut inputs, client.map(HeaderValue::as_bytes));
        for (name, value) in pairs {
            push_field(&mut inputs, Some(name.as_bytes()));
            push_field(&mut inputs, Some(value.as_bytes()));
        }
        Self { datacenter: datacenter.clone(), inputs: inputs.into() }
    }

    /// Returns the key of the call that fetches this query for `forwarded`.
    pub(super) fn to_fetch_key(&self, forwarded: &ForwardedRequest, hold: HoldPolicy) -> SharedFetchKey {
        let mut mode = Vec::with_capacity(TYPICAL_KEY_BYTES / 2);
        for name in MODE_PARAMETERS {
            push_field(&mut mode, forwarded.query.get(name).map(str::as_bytes));
        }
        push_field(&mut mode, forwarded.headers.get(header::CACHE_CONTROL).map(HeaderValue::as_bytes));
        SharedFetchKey { query: self.clone(), mode, hold }
    }

    pub(super) fn datacenter(&self) -> &DatacenterName {
        &self.datacenter
    }

    /// Returns the size of the key on the heap, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.inputs.len()
    }
}

/// Appends a field behind its length, so that no content can pass for the next field.
fn push_field(inputs: &mut Vec<u8>, field: Option<&[u8]>) {
    inputs.extend_from_slice(&field.map_or(usize::MAX, <[u8]>::len).to_le_bytes());
    inputs.extend_from_slice(field.unwrap_or_default());
}

#[cfg(test)]
pub(super) mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::calls::NodeCall;
    use crate::forward::query::ForwardedQuery;
    use crate::forward::request::RequestKind;

    pub(crate) fn key_in(datacenter: &str, name: &str) -> ForwardCacheKey {
        let inputs = format!("{datacenter} {name}").into_bytes().into();
        ForwardCacheKey { datacenter: DatacenterName::new(datacenter).unwrap(), inputs }
    }

    #[test]
    fn only_the_order_of_different_parameters_is_ignored() {
        let key = |query: &str| {
            let mut request = ForwardedRequest::node_call(NodeCall::Lookup, Bytes::new(), RequestKind::Read);
            request.query = ForwardedQuery::parse(query).unwrap();
            ForwardCacheKey::of_request(&DatacenterName::new("dc1").unwrap(), Some(0), &request, false)
        };
        assert!(key("a=1&b=2") == key("b=2&a=1"));
        for (one, other) in [("a=bc", "ab=c"), ("a=1&b=2", "a=1b2"), ("a=1&a=2", "a=2&a=1"), ("", "a")] {
            assert!(key(one) != key(other), "{one} and {other}");
        }
    }
}
