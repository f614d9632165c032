//! A response that can be shared and cached, and how it is ordered against another one to the same query.

use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_ENCODING;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use tokio::time::Instant;
use tribune_api::delta::DeltaBase;
use tribune_api::headers;
use tribune_core::cache_rule::DataPosition;
use tribune_net::{BODY_STALL_MAX, BodyError, CollectError, RemoteBody, collect_body, is_leaderless};

use crate::forward::delta_receiver::{DIGEST, RebuiltResponse};
use crate::forward::fetcher::{RESPONSE_BYTES_MAX, read_age};
use crate::forward::request::{self, ForwardedRequest};

/// Per-header memory overhead, excluding its text.
const HEADER_BYTES: usize = 160;

/// The headers that tell how current a response is, as opposed to describing its body.
const FRESHNESS_HEADERS: [&str; 5] =
    [headers::KNOWN_LEADER, headers::LAST_CONTACT, headers::EFFECTIVE_CONSISTENCY, headers::AGE, headers::UNREACHABLE];

/// A fully buffered response.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ForwardedResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// The index for the next blocking query.
    pub(crate) index: Option<u64>,
    /// Age of the response on arrival. The sender may have served it from a cache because no server was reachable.
    pub(crate) age: Duration,
    /// The server's name for the body, if it can be the base of a delta.
    pub(crate) digest: Option<HeaderValue>,
    pub(crate) position: Option<DataPosition>,
    /// Whether an earlier position than that of another response can only mean that its server lags.
    pub(crate) may_lag: bool,
    /// Whether the server has refused the request for lack of a leader or of data.
    pub(crate) is_leaderless: bool,
    /// Whether only a delta was transferred.
    pub(crate) is_rebuilt: bool,
    /// The value of [`headers::COPY_GAP`].
    pub(crate) copy_gap: Option<Duration>,
    /// The value of [`headers::SOURCES`].
    pub(crate) sources: Option<HeaderValue>,
    pub(crate) requested_at: Instant,
    pub(crate) received_at: Instant,
}

impl ForwardedResponse {
    /// Buffers a response. Copies its parts, which would otherwise keep the connection's much larger buffers alive.
    pub(crate) async fn collect(
        response: Response<RemoteBody>,
        request: &ForwardedRequest,
        requested_at: Instant,
    ) -> Result<Self, CollectError<BodyError>> {
        let is_leaderless = is_leaderless(&response);
        let (head, body) = response.into_parts();
        let body = collect_body(body, RESPONSE_BYTES_MAX, BODY_STALL_MAX).await?;
        let is_rebuilt = head.extensions.get::<RebuiltResponse>().is_some();
        let body = if is_rebuilt { body } else { Bytes::copy_from_slice(&body) };
        let digest = head.headers.get(DIGEST).map(copy_value);
        let position = headers::read_position(&head.headers);
        let may_lag = may_lag(request, &head.headers);
        let gap_seconds = head.headers.get(headers::COPY_GAP).and_then(|value| value.to_str().ok()?.parse().ok());
        let copy_gap = gap_seconds.map(Duration::from_secs);
        let sources = head.headers.get(headers::SOURCES).map(copy_value);
        let mut headers = request::strip_hop_headers(head.headers);
        for value in headers.values_mut() {
            *value = copy_value(value);
        }
        let index = headers::read_index(&headers).map(|index| index.0);
        let age = read_age(&headers);
        let status = head.status;
        let received_at = Instant::now();
        Ok(Self {
            status,
            headers,
            body,
            index,
            age,
            digest,
            position,
            may_lag,
            is_leaderless,
            is_rebuilt,
            copy_gap,
            sources,
            requested_at,
            received_at,
        })
    }

    /// Returns the body as the base of a delta, if its server has named it.
    pub(super) fn to_delta_base(&self) -> Option<DeltaBase> {
        let digest = self.digest.clone()?;
        Some(DeltaBase { digest, body: self.body.clone(), is_gzip: self.headers.contains_key(CONTENT_ENCODING) })
    }

    /// Returns whether this is a transient error that carries no information about the resource.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.status.is_server_error() || self.status == StatusCode::TOO_MANY_REQUESTS
    }

    /// Returns whether this has older data than a response that arrived before it.
    pub(super) fn is_older_than(&self, known: &Self) -> bool {
        let (Some(position), Some(known_position)) = (&self.position, &known.position) else { return false };
        if !self.may_lag {
            // The two requests may have overtaken each other.
            return self.requested_at < known.received_at && position.precedes(known_position);
        }
        let known_age = self.requested_at.saturating_duration_since(known.received_at);
        position.lags(headers::read_staleness(&self.headers), known_position, known_age)
    }

    /// Returns the `known` response with its present age, if this one is empty only because its server has no copy of
    /// the datacenters that the instances in that are from.
    pub(super) fn fill_gap_with(&self, known: &Self) -> Option<Self> {
        let age = known.age.saturating_add(self.received_at.saturating_duration_since(known.received_at));
        if age >= self.copy_gap? || known.copy_gap.is_some() {
            return None;
        }
        let lacking = self.sources.as_ref()?.to_str().ok()?;
        let mut sources = known.sources.as_ref()?.to_str().ok()?.split(',');
        if !sources.all(|source| lacking.split(',').any(|name| name == source)) {
            return None;
        }
        // Clients take an age of zero as confirmed.
        let mut kept = Self { age: age.max(Duration::from_secs(1)), ..known.in_place_of(self) };
        kept.headers.insert(headers::AGE, HeaderValue::from(kept.age.as_secs()));
        Some(kept)
    }

    /// Returns this response as a replacement for an `older` one. It is at least as current as that says it is.
    pub(super) fn in_place_of(&self, older: &Self) -> Self {
        let mut response = Self { age: older.age, ..self.clone() };
        for name in FRESHNESS_HEADERS {
            match older.headers.get(name) {
                Some(value) => response.headers.insert(name, value.clone()),
                None => response.headers.remove(name),
            };
        }
        response
    }

    /// Returns the memory of the headers and the body, in bytes.
    pub(super) fn size(&self) -> usize {
        let header = |(name, value): (&HeaderName, &HeaderValue)| HEADER_BYTES + name.as_str().len() + value.len();
        self.headers.iter().map(header).sum::<usize>() + self.body.len()
    }
}

fn may_lag(request: &ForwardedRequest, response: &HeaderMap) -> bool {
    if response.contains_key(headers::POSITION) {
        return true;
    }
    // The index of another datacenter also falls when the caller loses rights, which must take effect at once. So it is
    // put down to a lag only during an outage.
    let has_leader = response.get(headers::KNOWN_LEADER).is_none_or(|known| known != "false");
    request.is_stale_discovery() && !(has_leader && request.names_other_datacenter())
}

fn copy_value(value: &HeaderValue) -> HeaderValue {
    let copied = HeaderValue::from_bytes(value.as_bytes());
    copied.unwrap_or_else(|_| HeaderValue::from_static(""))
}
