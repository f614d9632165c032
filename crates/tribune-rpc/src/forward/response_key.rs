//! The key under which a forwarded response is cached and shared.

use std::sync::Arc;

use http::{HeaderValue, header};
use sha2::{Digest, Sha256};
use tribune_api::EntrySettings;
use tribune_api::headers::{self, CacheControl};
use tribune_core::DatacenterName;

use crate::forward::request::ForwardedRequest;

/// Parameters that control how a request is served rather than its content.
const MODE_PARAMETERS: [&str; 4] = ["index", "wait", "cached", "dc"];
/// Room for the inputs of most requests.
const TYPICAL_KEY_BYTES: usize = 256;

/// Identifies a response. It does not implement `Debug`, because a path or a parameter can contain a secret.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct ForwardCacheKey {
    group: EvictionGroup,
    /// Every input that the response depends on, including the datacenter. It is only compared, never parsed.
    inputs: Arc<[u8]>,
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
        inputs.extend_from_slice(&token_version.to_le_bytes());
        // `is_cached` separates responses that may come from a remote cache from all others.
        inputs.extend([use_cache, translates_addresses, is_pretty, is_cached].map(u8::from));
        inputs.extend_from_slice(&discovery_max_stale.map_or(u128::MAX, |limit| limit.as_nanos()).to_le_bytes());
        push_field(&mut inputs, Some(datacenter.as_str().as_bytes()));
        push_field(&mut inputs, Some(forwarded.target.path().as_bytes()));
        push_field(&mut inputs, forwarded.headers.get(header::ACCEPT_ENCODING).map(HeaderValue::as_bytes));
        push_field(&mut inputs, client.map(HeaderValue::as_bytes));
        for (name, value) in pairs {
            push_field(&mut inputs, Some(name.as_bytes()));
            push_field(&mut inputs, Some(value.as_bytes()));
        }
        // This ends the parameters, so that none can be mistaken for a cache policy.
        push_field(&mut inputs, None);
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
        let policy = format!("{named_datacenter:?} {wants_cached} {limits:?}");
        let inputs: Vec<u8> = [&*self.inputs, policy.as_bytes()].concat();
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
        let group = EvictionGroup::Datacenter(DatacenterName::new(datacenter).unwrap());
        ForwardCacheKey { group, inputs: format!("{datacenter} {name}").into_bytes().into() }
    }

    #[test]
    fn only_the_order_of_different_parameters_is_ignored() {
        let key = |query: &str| {
            let mut request = ForwardedRequest::node_call(NodeCall::Lookup, Bytes::new(), RequestKind::Read);
            request.query = ForwardedQuery::parse(query).unwrap();
            ForwardCacheKey::of_request(&DatacenterName::new("dc1").unwrap(), 0, &request, false)
        };
        assert!(key("a=1&b=2") == key("b=2&a=1"));
        for (one, other) in [("a=bc", "ab=c"), ("a=1&b=2", "a=1b2"), ("a=1&a=2", "a=2&a=1"), ("", "a")] {
            assert!(key(one) != key(other), "{one} and {other}");
        }
    }
}
