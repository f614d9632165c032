//! What recent requests for the cache amounted to, so that one which comes again, byte for byte, need not be taken apart
//! to find its answer. Whether that answer may still be given is not decided here.

use std::collections::HashMap;
use std::sync::Arc;

use http::{Method, Request};
use http_body::Body;
use parking_lot::RwLock;
use tribune_api::headers::CacheControl;
use tribune_api::{EntrySettings, OriginAgent};
use tribune_core::DatacenterName;
use tribune_core::acl::TokenSecret;

/// Requests that are known; one more, and all are forgotten. Only a few hundred answers are kept fresh.
const READS_MAX: usize = 2048;

/// Longest request that is known, in bytes: with their number this bounds their memory.
const FINGERPRINT_BYTES_MAX: usize = 768;

/// The URL and the headers of a read, and the settings of the agent at which it entered. No header is left out, so none
/// can be that changes the answer. It may hold a secret.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct RequestFingerprint(Vec<u8>, Option<EntrySettings>);

/// What a request for the cache amounts to.
pub(crate) struct CachedRead {
    pub(crate) datacenter: DatacenterName,
    /// Where its answer is in the cache, for as long as its token has this version.
    pub(crate) key: Arc<str>,
    pub(crate) token: TokenSecret,
    pub(crate) token_version: u64,
    pub(crate) control: CacheControl,
}

/// The recent requests for the cache.
#[derive(Default)]
pub(crate) struct RepeatedReads(RwLock<HashMap<RequestFingerprint, Arc<CachedRead>>>);

impl RequestFingerprint {
    /// That of a request which is sent to this datacenter, if it may be for the cache and is short enough.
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
            // No part can hold a line feed.
            bytes.extend_from_slice(part);
            bytes.push(b'\n');
        }
        Some(Self(bytes, request.extensions().get::<Arc<OriginAgent>>().map(|origin| origin.settings)))
    }
}

impl RepeatedReads {
    /// What this request amounted to when it came before.
    pub(crate) fn get(&self, request: &RequestFingerprint) -> Option<Arc<CachedRead>> {
        self.0.read().get(request).cloned()
    }

    /// Notes what a request amounts to.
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
