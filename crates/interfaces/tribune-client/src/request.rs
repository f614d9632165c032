//! One HTTP request as a value: path, parameters, body, and whether it may be retried freely.

use std::time::Duration;

use bytes::Bytes;
use http::Method;
use reqwest::Url;
use serde::Serialize;

use crate::error::Error;
use crate::snapshot::ArchiveSource;

/// A request to any agent.
#[derive(Debug, Clone)]
pub(crate) struct ApiRequest {
    pub(crate) method: Method,
    segments: Vec<String>,
    parameters: Vec<(&'static str, String)>,
    pub(crate) body: Option<ApiRequestBody>,
    /// The `Cache-Control` header value.
    pub(crate) cache_control: Option<String>,
    /// Time added to the request timeout to cover the wait of a blocking query.
    pub(crate) extra_timeout: Duration,
    /// Whether "not found" stands for an empty list.
    pub(crate) not_found_is_empty: bool,
    /// Whether this lists the entries under a prefix, so that a watch can ask for only those that have changed.
    pub(crate) is_tree: bool,
    /// Whether the path may end in a slash.
    is_key: bool,
}

/// The body of a request, which can be sent more than once.
#[derive(Debug, Clone)]
pub(crate) enum ApiRequestBody {
    Whole(Bytes),
    Archive(ArchiveSource),
}

impl From<ApiRequestBody> for reqwest::Body {
    fn from(body: ApiRequestBody) -> Self {
        match body {
            ApiRequestBody::Whole(bytes) => bytes.into(),
            ApiRequestBody::Archive(source) => Self::wrap_stream(source.into_chunks()),
        }
    }
}

impl ApiRequest {
    /// Creates a GET request for the path `segments` under `/v1/`.
    pub(crate) fn get(segments: &[&str]) -> Self {
        Self::new(Method::GET, segments)
    }

    /// Creates a PUT request for the path `segments` under `/v1/`.
    pub(crate) fn put(segments: &[&str]) -> Self {
        Self::new(Method::PUT, segments)
    }

    /// Creates a request for a key or key prefix. Slashes in the key are not escaped and separate path segments.
    pub(crate) fn for_key(method: Method, key: &str) -> Self {
        let segments: Vec<&str> = std::iter::once("kv").chain(key.split('/')).collect();
        Self { is_key: true, ..Self::new(method, &segments) }
    }

    /// Creates a request for the path `segments` under `/v1/`.
    pub(crate) fn new(method: Method, segments: &[&str]) -> Self {
        Self {
            method,
            segments: segments.iter().map(|&segment| segment.to_owned()).collect(),
            parameters: Vec::new(),
            body: None,
            cache_control: None,
            extra_timeout: Duration::ZERO,
            not_found_is_empty: false,
            is_tree: false,
            is_key: false,
        }
    }

    /// Treats "not found" as an empty list.
    pub(crate) fn allow_not_found(self) -> Self {
        Self { not_found_is_empty: true, ..self }
    }

    /// Adds `?name=value`.
    pub(crate) fn with_parameter(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.parameters.push((name, value.into()));
        self
    }

    /// Adds `?name=value` if there is a value.
    pub(crate) fn with_optional(self, name: &'static str, value: Option<impl Into<String>>) -> Self {
        value.into_iter().fold(self, |request, value| request.with_parameter(name, value))
    }

    /// Targets a datacenter. `None` and the empty name mean the agent's own.
    pub(crate) fn in_datacenter(self, name: Option<&str>) -> Self {
        self.with_optional("dc", name.filter(|name| !name.is_empty()))
    }

    /// Sends `body` as JSON.
    pub(crate) fn with_json(mut self, body: &impl Serialize) -> Result<Self, Error> {
        let bytes = serde_json::to_vec(body)
            .map_err(|error| Error::InvalidArgument(format!("failed to serialize request body as JSON: {error}")))?;
        self.body = Some(ApiRequestBody::Whole(bytes.into()));
        Ok(self)
    }

    /// Sends these bytes as they are.
    pub(crate) fn with_body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = Some(ApiRequestBody::Whole(body.into()));
        self
    }

    /// Blocks for up to `wait` until a change after `index`. The server may add up to 1/16 as jitter.
    pub(crate) fn with_wait(mut self, index: u64, wait: Duration) -> Self {
        if index > 0 {
            self.extra_timeout = wait + wait / 16;
            self = self
                .with_parameter("index", index.to_string())
                .with_parameter("wait", format!("{}ms", wait.as_millis()));
        }
        self
    }

    /// Blocks for up to `wait` until the response's hash differs from `hash`. For endpoints without an index.
    pub(crate) fn with_hash(mut self, hash: &str, wait: Duration) -> Self {
        self.extra_timeout = wait + wait / 16;
        self.with_parameter("hash", hash).with_parameter("wait", format!("{}ms", wait.as_millis()))
    }

    /// Reads can always be retried. A write is retried only if it was definitely not applied.
    pub(crate) fn is_read(&self) -> bool {
        self.method == Method::GET
    }

    /// Returns the full URL relative to `base`. Rejects names that cannot be a URL path segment.
    pub(crate) fn to_url(&self, base: &Url) -> Result<Url, Error> {
        let mut url = base.clone();
        let names = &self.segments[..self.segments.len() - usize::from(self.is_key && self.ends_in_slash())];
        if let Some(bad) = names.iter().find(|name| matches!(name.as_str(), "" | "." | "..")) {
            return Err(Error::InvalidArgument(format!("{bad:?} is not a valid name")));
        }
        url.path_segments_mut()
            .map_err(|()| Error::InvalidConfig("the agent address cannot have a path".into()))?
            .pop_if_empty()
            .push("v1")
            .extend(&self.segments);
        if self.parameters.iter().any(|(name, _)| *name == "dc") {
            // The query of `base` names the client's default datacenter.
            url.set_query(None);
        }
        if !self.parameters.is_empty() {
            url.query_pairs_mut().extend_pairs(&self.parameters);
        }
        Ok(url)
    }

    fn ends_in_slash(&self) -> bool {
        self.segments.last().is_some_and(String::is_empty)
    }

    /// Returns a key that is equal for equivalent reads, regardless of the agent that serves them.
    pub(crate) fn cache_key(&self) -> String {
        let mut text = self.segments.join("/");
        for (name, value) in &self.parameters {
            text.push(if text.contains('\n') { '&' } else { '\n' });
            text.push_str(name);
            text.push('=');
            text.push_str(value);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(request: &ApiRequest) -> Result<String, Error> {
        request.to_url(&Url::parse("http://h:1").unwrap()).map(String::from)
    }

    #[test]
    fn names_and_parameters_are_escaped() {
        let request = ApiRequest::get(&["health", "service", "a/b %2f?x"]).with_parameter("filter", "Node == \"a&b\"");
        assert_eq!(
            url(&request).unwrap(),
            "http://h:1/v1/health/service/a%2Fb%20%252f%3Fx?filter=Node+%3D%3D+%22a%26b%22"
        );
    }

    #[test]
    fn keys_keep_their_slashes() {
        let key = |key| url(&ApiRequest::for_key(Method::GET, key));
        assert_eq!(key("a b/c?d/").unwrap(), "http://h:1/v1/kv/a%20b/c%3Fd/");
        assert_eq!(key("").unwrap(), "http://h:1/v1/kv/");
        for bad in ["/a", "a//b", "a/../b", "a/.", "//"] {
            assert!(matches!(key(bad), Err(Error::InvalidArgument(_))), "{bad}");
        }
    }

    #[test]
    fn names_that_would_change_the_path_are_refused() {
        for name in ["", ".", ".."] {
            assert!(matches!(url(&ApiRequest::get(&["catalog", "node", name])), Err(Error::InvalidArgument(_))));
        }
    }

    #[test]
    fn query_with_index_zero_does_not_block() {
        let wait = Duration::from_secs(16);
        assert_eq!(ApiRequest::get(&["a"]).with_wait(0, wait).extra_timeout, Duration::ZERO);
        let later = ApiRequest::get(&["a"]).with_wait(7, wait);
        assert_eq!(later.extra_timeout, Duration::from_secs(17));
        assert_eq!(url(&later).unwrap(), "http://h:1/v1/a?index=7&wait=16000ms");
    }
}
