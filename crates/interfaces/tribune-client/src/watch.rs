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

use crate::api_query_response::{ApiQueryResponse, ResponseSource};
use crate::client::{Client, decode_response};
use crate::endpoint::{AttemptError, RawResponse};
use crate::error::Error;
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
    let watch = WatchLoop { client, request, cursor: WatchCursor::default(), pacing: WatchPacing::default() };
    let changes = futures::stream::unfold(watch, |mut watch| async move {
        let change = watch.next_change().await;
        Some((change, watch))
    });
    changes.boxed()
}

struct WatchLoop {
    client: Client,
    request: ApiRequest,
    cursor: WatchCursor,
    pacing: WatchPacing,
}

impl WatchLoop {
    /// Sends blocking queries until there is a change or an error to report.
    async fn next_change<T: DeserializeOwned>(&mut self) -> Result<ApiQueryResponse<T>, Error> {
        loop {
            let config = self.client.config();
            tokio::time::sleep(self.pacing.next_delay(&config.retry, rand::random())).await;
            let wait = config.watch_wait;
            let sent_at = Instant::now();
            let request = self.request.clone();
            let request = match &self.cursor.hash {
                Some(hash) => request.with_hash(hash, wait),
                None => request.with_wait(self.cursor.index, wait),
            };
            let outcome = match self.client.try_each_agent(&request).await {
                Ok(reply) => Ok(reply),
                Err(AttemptError::Final(error)) => Err(error),
                Err(AttemptError::NotDone(last) | AttemptError::OutcomeUnknown(last)) => {
                    Err(Error::Unavailable { attempts: 1, last })
                }
            };
            let last_known = self.client.update_fallback(&self.request, &outcome, sent_at.into_std());
            // An error is reported even if there is a fallback, so that the caller knows of the outage.
            let seen = outcome.and_then(|reply| match last_known {
                Some((newer, age)) => self.decode_change(newer, ResponseSource::LastKnown { age }),
                None => self.decode_change(reply, ResponseSource::Agent),
            });
            match seen {
                Ok(Some(response)) => {
                    self.pacing = WatchPacing::Changed;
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

    fn decode_change<T: DeserializeOwned>(
        &mut self,
        reply: RawResponse,
        source: ResponseSource,
    ) -> Result<Option<ApiQueryResponse<T>>, Error> {
        let response = decode_response(&reply, source)?;
        let hash = reply.headers.get(headers::CONTENT_HASH).and_then(|hash| hash.to_str().ok());
        self.cursor.hash = hash.map(str::to_owned);
        if response.index.0 == 0 && hash.is_none() {
            return Err(Error::Malformed {
                address: reply.address,
                reason: "the response has no index, so this query cannot be watched; poll it instead".into(),
            });
        }
        Ok(self.cursor.advance_to(response.index.0, reply.body).then_some(response))
    }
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum WatchPacing {
    /// No request was sent yet.
    #[default]
    First,
    /// There was a change.
    Changed,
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
            Self::First | Self::Waited => Duration::ZERO,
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
