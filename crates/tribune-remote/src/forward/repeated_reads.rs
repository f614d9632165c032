//! A cache of parsed `?cached` requests, so that a byte-identical request finds its response without parsing. Freshness
//! of the response is checked elsewhere.

use std::collections::HashMap;
use std::sync::Arc;

use http::{Method, Request};
use http_body::Body;
use parking_lot::RwLock;
use tribune_api::headers::CacheControl;
use tribune_api::{EntrySettings, OriginAgent};
use tribune_core::DatacenterName;
use tribune_core::acl::TokenSecret;

/// Maximum number of entries. The cache is cleared when full; only a few hundred responses are refreshed anyway.
const READS_MAX: usize = 2048;

/// Maximum fingerprint size in bytes. Together with the entry limit, it bounds memory use.
const FINGERPRINT_BYTES_MAX: usize = 768;

/// A read's URL, all of its headers, and the settings of the agent that received it. Including every header ensures
/// that none that affects the response is missed. May contain a secret.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct RequestFingerprint(Vec<u8>, Option<EntrySettings>);

/// A parsed `?cached` request.
pub(crate) struct CachedRead {
    pub(crate) datacenter: DatacenterName,
    /// The response's cache key, valid while the token has this version.
    pub(crate) key: Arc<str>,
    pub(crate) token: TokenSecret,
    pub(crate) token_version: u64,
    pub(crate) control: CacheControl,
}

/// Recently parsed `?cached` requests, by fingerprint.
#[derive(Default)]
pub(crate) struct RepeatedReads(RwLock<HashMap<RequestFingerprint, Arc<CachedRead>>>);

impl RequestFingerprint {
    /// Returns the fingerprint of a request for this datacenter, if the request may be cacheable and is short enough.
    pub(crate) fn of(datacenter: &DatacenterName, request: &Request<impl Body>) -> Option<Self> {
        let url = request.uri().path_and_query()?.as_str();
        if request.method() != Method::GET || !request.body().is_end_stream() || !url.contains("cached") {
            return None;
        }
        let headers = request.headers().iter().flat_map(|(name, value)| [name.as_ref(), value.as_bytes()]);
        let mut bytes = Vec::with_capacity(FINGERPRINT_BYTES_MAX);
        for part in [datacenter.as_str().as_bytes(), url.as_bytes()].into_iter().chain(headers) {
            if bytes.len() + part.len() >= FINGERPRINT_BYTES_MAX {
                return None;
            }
            // No part can contain a line feed.
            bytes.extend_from_slice(part);
            bytes.push(b'\n');
        }
        Some(Self(bytes, request.extensions().get::<Arc<OriginAgent>>().map(|origin| origin.settings)))
    }
}

impl RepeatedReads {
    /// Returns the parsed form of a previously seen request.
    pub(crate) fn get(&self, request: &RequestFingerprint) -> Option<Arc<CachedRead>> {
        self.0.read().get(request).cloned()
    }

    /// Stores the parsed form of a request.
    pub(crate) fn insert(&self, request: RequestFingerprint, read: CachedRead) {
        let mut reads = self.0.write();
        if reads.len() >= READS_MAX {
            reads.clear();
        }
        reads.insert(request, Arc::new(read));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::request::Builder;
    use http_body_util::Full;

    use super::*;

    const URL: &str = "/v1/catalog/nodes?cached";

    fn fingerprint(datacenter: &str, request: Builder, body: &'static str) -> Option<RequestFingerprint> {
        let request = request.body(Full::new(Bytes::from(body))).unwrap();
        RequestFingerprint::of(&DatacenterName::new(datacenter).unwrap(), &request)
    }

    #[test]
    fn requests_that_differ_in_anything_are_told_apart() {
        let all = [
            fingerprint("dc2", Request::get(URL), ""),
            fingerprint("dc3", Request::get(URL), ""),
            fingerprint("dc2", Request::get(format!("{URL}&stale")), ""),
            fingerprint("dc2", Request::get(URL).header("a", "bc"), ""),
            fingerprint("dc2", Request::get(URL).header("ab", "c"), ""),
            fingerprint("dc2", Request::get(URL).header("a", "bc").header("a", ""), ""),
        ];
        for (at, one) in all.iter().enumerate() {
            assert!(one.is_some() && !all[..at].contains(one), "{at}");
        }
        assert!(all[0] == fingerprint("dc2", Request::get(URL), ""));
    }

    #[test]
    fn only_short_reads_for_the_cache_have_a_fingerprint() {
        assert!(fingerprint("dc2", Request::put(URL), "").is_none());
        assert!(fingerprint("dc2", Request::get(URL), "body").is_none());
        assert!(fingerprint("dc2", Request::get("/v1/catalog/nodes"), "").is_none());
        assert!(fingerprint("dc2", Request::get(URL).header("a", "x".repeat(FINGERPRINT_BYTES_MAX)), "").is_none());
    }

    #[test]
    fn ever_new_requests_take_no_more_memory() {
        let reads = RepeatedReads::default();
        for number in 0..=READS_MAX {
            let request = || fingerprint("dc2", Request::get(URL).header("a", number), "").unwrap();
            let (key, token, control) = ("key".into(), TokenSecret::ANONYMOUS, CacheControl::default());
            let datacenter = DatacenterName::new("dc2").unwrap();
            reads.insert(request(), CachedRead { datacenter, key, token, token_version: 0, control });
            assert!(reads.get(&request()).is_some() && reads.0.read().len() <= READS_MAX);
        }
    }
}
