//! Blocking queries as a stream of changes.
//!
//! One request is in flight at a time, driven by polling the stream. No task is spawned, and dropping the stream
//! cancels the request. Three rules hold:
//!
//! - The next request blocks on the index of the last response, or on its hash if there is no index. If the index goes
//!   backwards (after a snapshot restore, or when another agent responds), it is reset to zero.
//! - A response identical to the previous one is not reported.
//! - Errors and early responses without a change are followed by exponential backoff. During an outage the delay stays
//!   short, so that the watch resumes promptly.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tracing::debug;
use tribune_api::headers;
use tribune_api::kv::CHANGES_PARAMETER;

use crate::api_query_response::{ApiQueryResponse, ResponseSource};
use crate::client::{Client, decode_response};
use crate::endpoint::RawResponse;
use crate::error::Error;
use crate::kv::KvTreeChanges;
use crate::prefix_copy::PrefixCopy;
use crate::request::ApiRequest;
use crate::retry::RetryPolicy;

/// Maximum random delay before the next request after a change. It prevents a thundering herd of the watchers woken by
/// that change. Changes during the delay are not missed.
const JITTER_MAX: Duration = Duration::from_millis(20);

/// Longest delay between two attempts while the agent or its servers are unavailable, or the token is rejected.
const OUTAGE_DELAY_MAX: Duration = Duration::from_secs(1);

/// A stream of the current value followed by each change. It never ends.
///
/// Errors are yielded so that the caller knows that its value may be stale. The watch keeps retrying with backoff until
/// it is dropped.
///
/// ```no_run
/// # async fn run(client: tribune_client::Client) {
/// use futures::StreamExt;
/// use tribune_client::health;
///
/// let mut changes = client.watch(health::service("web").passing());
/// while let Some(change) = changes.next().await {
///     match change {
///         Ok(answer) => println!("{} instances", answer.value.len()),
///         Err(error) => eprintln!("still using the last response: {error}"),
///     }
/// }
/// # }
/// ```
pub type Watch<T> = BoxStream<'static, Result<ApiQueryResponse<T>, Error>>;

pub(crate) fn start_watch<T: DeserializeOwned + Send + 'static>(client: Client, request: ApiRequest) -> Watch<T> {
    WatchLoop::new(client, request).into_stream(WatchLoop::read_value)
}

/// Starts a watch of the keys under a prefix that reports only their changes.
pub(crate) fn start_tree_watch(client: Client, request: ApiRequest) -> Watch<KvTreeChanges> {
    WatchLoop::new(client, request).into_stream(WatchLoop::read_tree_changes)
}

/// What a watch reports for one request: a change, nothing, or an error.
type WatchReport<T> = Result<Option<ApiQueryResponse<T>>, Error>;

/// Derives the report from the outcome of a request that was sent at some time.
type WatchReader<T> = fn(&mut WatchLoop, Result<RawResponse, Error>, Instant) -> WatchReport<T>;

struct WatchLoop {
    client: Client,
    request: ApiRequest,
    cursor: WatchCursor,
    /// Used only for the keys under a prefix.
    copy: PrefixCopy,
    pacing: WatchPacing,
}

impl WatchLoop {
    fn new(client: Client, request: ApiRequest) -> Self {
        Self {
            client,
            request,
            cursor: WatchCursor::default(),
            copy: PrefixCopy::default(),
            pacing: WatchPacing::First,
        }
    }

    fn into_stream<T: Send + 'static>(self, read: WatchReader<T>) -> Watch<T> {
        let changes = futures::stream::unfold(self, move |mut watch| async move {
            let change = watch.next_change(read).await;
            Some((change, watch))
        });
        changes.boxed()
    }

    /// Sends blocking queries until there is a change or an error to report.
    async fn next_change<T>(&mut self, read: WatchReader<T>) -> Result<ApiQueryResponse<T>, Error> {
        loop {
            let config = self.client.config();
            let delay = self.pacing.next_delay(&config.retry, rand::random());
            // Even an empty sleep lasts until the next tick of the timer.
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            let wait = config.watch_wait;
            let sent_at = Instant::now();
            let outcome = self.client.read_once(&self.next_request(wait)).await;
            match read(self, outcome, sent_at) {
                Ok(Some(response)) => {
                    let is_incremental = !self.copy.cursor.is_empty();
                    self.pacing = if is_incremental { WatchPacing::Incremental } else { WatchPacing::Changed };
                    return Ok(response);
                }
                Ok(None) => self.pacing = self.pacing.after_unchanged(sent_at.elapsed() >= wait / 2),
                Err(error) => {
                    self.pacing = self.pacing.after_error(&error);
                    debug!(%error, "watch request failed, retrying after a delay");
                    return Err(error);
                }
            }
        }
    }

    fn next_request(&self, wait: Duration) -> ApiRequest {
        let cursor = self.request.is_tree.then_some(&self.copy.cursor);
        let request = self.request.clone().with_optional(CHANGES_PARAMETER, cursor);
        match &self.cursor.hash {
            Some(hash) => request.with_hash(hash, wait),
            None => request.with_wait(self.cursor.index, wait),
        }
    }

    /// Reports the whole value if it has changed.
    fn read_value<T: DeserializeOwned>(
        &mut self,
        outcome: Result<RawResponse, Error>,
        sent: Instant,
    ) -> WatchReport<T> {
        let outcome = outcome.and_then(|reply| self.with_whole_body(reply));
        let last_known = self.client.update_fallback(&self.request, &outcome, sent.into_std());
        // An error is reported even if there is a fallback, so that the caller knows of the outage.
        let reply = outcome?;
        let (reply, source) = match last_known {
            Some((newer, age)) => (newer, ResponseSource::LastKnown { age }),
            None => (reply, ResponseSource::Agent),
        };
        let response = decode_response(&reply, source)?;
        let hash = reply.headers.get(headers::CONTENT_HASH).and_then(|hash| hash.to_str().ok());
        self.cursor.hash = hash.map(str::to_owned);
        Ok(self.cursor.advance_to(watched_index(&reply)?, reply.body).then_some(response))
    }

    /// Replaces the changes of a prefix with the list of all its entries.
    fn with_whole_body(&mut self, mut reply: RawResponse) -> Result<RawResponse, Error> {
        if self.request.is_tree {
            self.copy.update(&mut reply)?;
            reply.body = self.copy.to_list().into();
        }
        Ok(reply)
    }

    /// Reports the changes of a prefix, and its first response even if that has no keys.
    fn read_tree_changes(&mut self, outcome: Result<RawResponse, Error>, _: Instant) -> WatchReport<KvTreeChanges> {
        let mut reply = outcome?;
        // This comes first, because an error after the update would keep its changes from the caller.
        let index = watched_index(&reply)?;
        let changes = self.copy.update(&mut reply)?;
        let is_news = self.cursor.body.is_none() || changes != KvTreeChanges::default();
        self.cursor.advance_to(index, Bytes::new());
        Ok(is_news.then(|| ApiQueryResponse::new(changes, &reply.headers, ResponseSource::Agent)))
    }
}

/// Returns the index of a response. It is 0 for one that has a hash instead.
fn watched_index(reply: &RawResponse) -> Result<u64, Error> {
    let index = headers::read_index(&reply.headers).unwrap_or_default().0;
    if index == 0 && !reply.headers.contains_key(headers::CONTENT_HASH) {
        return Err(Error::Malformed {
            address: reply.address.clone(),
            reason: "the response has no index, so this query cannot be watched; poll it instead".into(),
        });
    }
    Ok(index)
}

/// The index or hash of the last response, and its body.
#[derive(Debug, Default)]
struct WatchCursor {
    index: u64,
    hash: Option<String>,
    body: Option<Bytes>,
}

impl WatchCursor {
    /// Records a response; returns whether its contents are new.
    fn advance_to(&mut self, index: u64, body: Bytes) -> bool {
        self.index = if index < self.index { 0 } else { index };
        let is_new = self.body.as_ref() != Some(&body);
        self.body = Some(body);
        is_new
    }
}

/// The pacing of a watch's next request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WatchPacing {
    /// No request was sent yet.
    First,
    /// There was a change.
    Changed,
    /// There was a change, and only that was sent, so that a delay would save little.
    Incremental,
    /// The agent blocked for the requested time, and nothing changed.
    Waited,
    /// Number of consecutive errors or early responses without a change.
    BackingOff(u32),
    /// Like `BackingOff`, but the last error was an outage or a denied permission, either of which can end at any
    /// moment.
    Outage(u32),
}

impl WatchPacing {
    fn after_unchanged(self, waited: bool) -> Self {
        if waited {
            return Self::Waited;
        }
        match self {
            // The outage is over. Its attempts would otherwise lead straight to the longest delay.
            Self::Outage(_) => Self::BackingOff(1),
            _ => Self::BackingOff(self.next_attempt()),
        }
    }

    fn after_error(self, error: &Error) -> Self {
        let is_overloaded = matches!(error.error_response(), Some((429, _)));
        let is_denied = matches!(error.error_response(), Some((403, _)));
        match error {
            Error::Unavailable { .. } if !is_overloaded => Self::Outage(self.next_attempt()),
            _ if is_denied => Self::Outage(self.next_attempt()),
            _ => Self::BackingOff(self.next_attempt()),
        }
    }

    fn next_attempt(self) -> u32 {
        match self {
            Self::BackingOff(times) | Self::Outage(times) => times.saturating_add(1),
            _ => 1,
        }
    }

    fn next_delay(self, policy: &RetryPolicy, random: f64) -> Duration {
        match self {
            Self::First | Self::Incremental | Self::Waited => Duration::ZERO,
            Self::Changed => JITTER_MAX.mul_f64(random),
            Self::BackingOff(times) => policy.backoff_delay(times, random),
            Self::Outage(times) => policy.backoff_delay(times, 1.0).min(OUTAGE_DELAY_MAX).mul_f64(random),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decreasing_index_resets_the_watch() {
        let mut cursor = WatchCursor::default();
        assert!(cursor.advance_to(10, "a".into()));
        assert!(cursor.advance_to(12, "b".into()));
        assert!(!cursor.advance_to(5, "b".into()), "same contents, even though the index moved");
        assert_eq!(cursor.index, 0);
        assert!(!cursor.advance_to(5, "b".into()));
        assert_eq!(cursor.index, 5);
    }

    #[test]
    fn the_backoff_starts_over_after_an_outage() {
        assert_eq!(WatchPacing::Outage(30).after_unchanged(false), WatchPacing::BackingOff(1));
    }

    #[test]
    fn only_an_outage_keeps_the_delay_short() {
        let longest_delay = |status| {
            let last = crate::AttemptFailure::ErrorResponse { status, message: String::new() };
            let error = Error::Unavailable { attempts: 1, last };
            let pacing = (0..20).fold(WatchPacing::First, |pacing, _| pacing.after_error(&error));
            pacing.next_delay(&RetryPolicy::default(), 1.0)
        };
        assert_eq!([500, 429].map(longest_delay), [OUTAGE_DELAY_MAX, RetryPolicy::default().delay_max]);
    }

    #[test]
    fn watch_pacing_prevents_busy_loops() {
        let policy = RetryPolicy::default();
        let mut pace = WatchPacing::First;
        let mut total = Duration::ZERO;
        for _ in 0..20 {
            pace = pace.after_unchanged(false);
            total += pace.next_delay(&policy, 0.5);
        }
        assert!(total > Duration::from_secs(60), "{total:?}");
        assert_eq!(pace.after_unchanged(true).next_delay(&policy, 0.5), Duration::ZERO);
        assert_eq!(WatchPacing::Changed.next_delay(&policy, 1.0), JITTER_MAX);
    }
}
