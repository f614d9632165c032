//! Query responses: the value, its freshness and its source.

use std::time::Duration;

use http::HeaderMap;
use tribune_api::headers;
use tribune_core::Index;

use crate::error::Error;

/// The response to a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiQueryResponse<T> {
    /// The query result.
    pub value: T,
    /// Raft index of the value (`X-Consul-Index`), or 0 if the endpoint returns none.
    pub index: Index,
    /// Whether the responding server had a known leader.
    pub known_leader: bool,
    /// Time since the responding server's last contact with the leader.
    pub last_contact: Duration,
    /// Age of the value, if it was served from the agent's cache.
    pub cache_age: Option<Duration>,
    /// Whether ACLs removed results. Agents report this only to requests that have a token.
    pub is_filtered: bool,
    /// The datacenters that could have changed the value but were unreachable. Their part is cached or missing.
    pub unreachable: Vec<String>,
    /// Source of the response. Check it before acting on a value that may be stale.
    pub source: ResponseSource,
}

/// The source of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseSource {
    /// A fresh response from an agent.
    Agent,
    /// No agent is reachable. This is the last known response, received `age` ago.
    LastKnown {
        /// Time since the response was received.
        age: Duration,
    },
}

impl<T> ApiQueryResponse<T> {
    /// Returns the value if the response is fresh, and [`Error::Outdated`] otherwise.
    pub fn require_fresh(self) -> Result<T, Error> {
        match self.source {
            ResponseSource::Agent => Ok(self.value),
            ResponseSource::LastKnown { age } => Err(Error::Outdated { age }),
        }
    }

    /// Converts the value, and keeps the metadata.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> ApiQueryResponse<U> {
        let Self { value, index, known_leader, last_contact, cache_age, is_filtered, unreachable, source } = self;
        let value = convert(value);
        ApiQueryResponse { value, index, known_leader, last_contact, cache_age, is_filtered, unreachable, source }
    }

    /// Reads the metadata of `value` from the response headers. Missing or malformed headers yield defaults, because
    /// only some endpoints set them.
    pub(crate) fn new(value: T, head: &HeaderMap, source: ResponseSource) -> Self {
        let text = |name| head.get(name).and_then(|value| value.to_str().ok());
        let number = |name| text(name).and_then(|value| value.parse::<u64>().ok());
        Self {
            value,
            index: Index(number(headers::INDEX).unwrap_or(0)),
            known_leader: text(headers::KNOWN_LEADER) == Some("true"),
            last_contact: Duration::from_millis(number(headers::LAST_CONTACT).unwrap_or(0)),
            cache_age: number(headers::AGE).map(Duration::from_secs),
            is_filtered: text(headers::RESULTS_FILTERED) == Some("true"),
            unreachable: text(headers::UNREACHABLE)
                .into_iter()
                .flat_map(|all| all.split(','))
                .map(str::to_owned)
                .collect(),
            source,
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn only_cached_responses_have_an_age() {
        let response = |head: &HeaderMap| ApiQueryResponse::new((), head, ResponseSource::Agent);
        assert_eq!(response(&HeaderMap::new()).cache_age, None);
        let age = (HeaderName::from_static(headers::AGE), HeaderValue::from_static("7"));
        assert_eq!(response(&HeaderMap::from_iter([age])).cache_age, Some(Duration::from_secs(7)));
    }

    #[test]
    fn incomplete_response_includes_the_reason() {
        let pair = |(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value));
        let head = [(headers::UNREACHABLE, "dc2,dc3"), (headers::RESULTS_FILTERED, "true")].map(pair);
        let response = ApiQueryResponse::new((), &HeaderMap::from_iter(head), ResponseSource::Agent);
        assert!(response.is_filtered && response.unreachable == ["dc2", "dc3"], "{response:?}");
        let response = ApiQueryResponse::new((), &HeaderMap::new(), ResponseSource::Agent);
        assert!(!response.is_filtered && response.unreachable.is_empty(), "{response:?}");
    }
}
