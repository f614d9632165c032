//! Names and values of the HTTP headers that Consul clients use.
//!
//! Names are lowercase, as the `http` crate requires. A server that sends title-case headers restores Consul's
//! capitalization on the wire.

use std::net::IpAddr;
use std::time::Duration;

use http::HeaderMap;
use tribune_core::cache_rule::DataPosition;
use tribune_core::{Index, ReadConsistency};

use crate::error::ApiError;

/// The index of a response; never 0.
pub const INDEX: &str = "x-consul-index";
/// Whether the responding server knows a leader.
pub const KNOWN_LEADER: &str = "x-consul-knownleader";
/// Milliseconds since the responding server's last contact with the leader; 0 on the leader.
pub const LAST_CONTACT: &str = "x-consul-lastcontact";
/// The consistency mode of the response.
pub const EFFECTIVE_CONSISTENCY: &str = "x-consul-effective-consistency";
/// Hash of an agent's service, for hash-based blocking queries.
pub const CONTENT_HASH: &str = "x-consul-contenthash";
/// The status that determined a local health response.
pub const REASON: &str = "x-consul-reason";
/// `HIT` or `MISS`.
pub const CACHE: &str = "x-cache";
/// Age of a cached response in whole seconds.
pub const AGE: &str = "age";
/// The datacenters that could have changed a response but were unreachable, separated by commas.
pub const UNREACHABLE: &str = "x-tribune-unreachable";
/// `true` if the response comes from the provisional catalog of a server without a leader.
pub const PROVISIONAL: &str = "x-tribune-provisional";
/// Marks the response to a force-leave that had no effect, because the member is alive.
pub const MEMBER_ALIVE: &str = "x-tribune-member-alive";
/// The node on which an agent has registered a service.
pub const REGISTERED_NODE: &str = "x-tribune-node";
/// The datacenters that a change of the gossip keyring did not cover, separated by commas.
pub const SKIPPED_DATACENTERS: &str = "x-tribune-skipped-datacenters";
/// The default ACL policy: `allow` or `deny`.
pub const DEFAULT_ACL_POLICY: &str = "x-consul-default-acl-policy";
/// `true` if ACLs removed results that the caller's token may not read.
pub const RESULTS_FILTERED: &str = "x-consul-results-filtered-by-acls";
/// A caller's token.
pub const TOKEN: &str = "x-consul-token";
/// The client's address, followed by those of proxies: the meaning of `near=_ip`.
pub const FORWARDED_FOR: &str = "x-forwarded-for";
/// Set on all responses of an agent that translates the addresses of other datacenters.
pub const TRANSLATE_ADDRESSES: &str = "x-consul-translate-addresses";
/// Lists lint warnings about the rules of a stored policy.
pub const POLICY_WARNINGS: &str = "x-tribune-policy-warnings";
/// Between nodes: the [`DIGEST`] of the body that a client agent or another datacenter has, or 0.
pub const DELTA_BASE: &str = "x-tribune-delta-base";
/// Between nodes: the digest of the whole, uncompressed body, in response to [`DELTA_BASE`].
pub const DIGEST: &str = "x-tribune-digest";
/// Between nodes: marks a body as a [delta](crate::delta), which is empty if nothing has changed. The value is the
/// encoding for the client: `gzip` or `identity`.
pub const DELTA: &str = "x-tribune-delta";
/// Between nodes: the [`DataPosition`] of a response that involves other datacenters. Its [`INDEX`] does not tell which
/// of two servers has the newer data.
pub const POSITION: &str = "x-tribune-position";
/// Between nodes: the server has found nothing, and has no copy of a datacenter that the read covers. A client agent
/// may serve its own last response if that is younger than this many seconds.
pub const COPY_GAP: &str = "x-tribune-copy-gap";
/// Between nodes: the datacenters whose instances a response has, separated by commas. With [`COPY_GAP`], those that
/// the server has no copy of.
pub const SOURCES: &str = "x-tribune-sources";
/// Between datacenters: the server that has forwarded a read inflates a compressed response for its client.
pub const INFLATES: &str = "x-tribune-inflates";
/// Between datacenters: marks a body as compressed with gzip in response to [`INFLATES`], and states its plain length.
pub const INFLATED_LENGTH: &str = "x-tribune-inflated-length";

/// Returns the [`INFLATED_LENGTH`] of a response. An invalid one exceeds every limit.
pub fn read_inflated_length(headers: &HeaderMap) -> Option<u64> {
    let length = headers.get(INFLATED_LENGTH)?.to_str().unwrap_or_default();
    Some(length.parse().unwrap_or(u64::MAX))
}

/// Returns the position of a response's data. That of a provisional catalog has none, because each counts by itself.
pub fn read_position(headers: &HeaderMap) -> Option<DataPosition> {
    match headers.get(POSITION) {
        Some(position) => DataPosition::parse(position.to_str().ok()?),
        None if headers.contains_key(PROVISIONAL) => None,
        None => read_index(headers).map(DataPosition::of_index),
    }
}

/// Returns how old a response says that its data may be, by its [`LAST_CONTACT`] and [`AGE`].
pub fn read_staleness(headers: &HeaderMap) -> Duration {
    let number = |name| headers.get(name).and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0);
    Duration::from_millis(number(LAST_CONTACT)).max(Duration::from_secs(number(AGE)))
}

/// Returns the [`INDEX`] of a response, if it has a valid one.
pub fn read_index(headers: &HeaderMap) -> Option<Index> {
    headers.get(INDEX)?.to_str().ok()?.parse().ok().map(Index)
}

/// Returns the client's address from the value of [`FORWARDED_FOR`].
pub fn parse_forwarded_for(value: &[u8]) -> Option<IpAddr> {
    let addresses = std::str::from_utf8(value).ok()?;
    addresses.split(',').next()?.trim().parse().ok()
}

/// Returns the `X-Consul-Effective-Consistency` value for a consistency mode.
pub fn consistency_name(consistency: ReadConsistency) -> &'static str {
    match consistency {
        ReadConsistency::Default => "leader",
        ReadConsistency::Consistent => "consistent",
        ReadConsistency::Stale => "stale",
    }
}

/// The cache directives of a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CacheControl {
    /// Maximum age of a cached response.
    pub max_age: Option<Duration>,
    /// Whether a cached response must be revalidated.
    pub must_revalidate: bool,
    /// Maximum age of a cached response when a newer one cannot be fetched.
    pub stale_if_error: Option<Duration>,
}

impl CacheControl {
    /// Parses a `Cache-Control` request header. Unsupported directives are ignored.
    pub fn parse(header: &str) -> Result<Self, ApiError> {
        let seconds = |text: &str| match text.trim().parse() {
            Ok(seconds) => Ok(Some(Duration::from_secs(seconds))),
            Err(_) => Err(ApiError::bad_request("Invalid Cache-Control header.")),
        };

        let mut control = Self::default();
        for directive in header.split(',') {
            let (name, value) = directive.split_once('=').unwrap_or((directive, ""));
            match name.trim().to_ascii_lowercase().as_str() {
                "max-age" => control.max_age = seconds(value)?,
                "stale-if-error" => control.stale_if_error = seconds(value)?,
                "must-revalidate" => control.must_revalidate = true,
                _ => {}
            }
        }
        Ok(control)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_control_takes_seconds() {
        let control = CacheControl::parse("max-age=30, must-revalidate,stale-if-error=5").unwrap();
        assert_eq!(control.max_age, Some(Duration::from_secs(30)));
        assert!(control.must_revalidate);
        assert_eq!(CacheControl::parse("max-age=x").unwrap_err().message, "Invalid Cache-Control header.");
        assert_eq!(CacheControl::parse("no-cache"), Ok(CacheControl::default()));
    }
}
