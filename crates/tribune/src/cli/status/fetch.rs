//! Sends the requests of `tribune status` within a time limit, and turns their errors into text.

use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tribune_client::{ApiQuery, Client, Error};

use crate::cli::connection::withheld_from;
use crate::cli::output::error_text;

/// Timeout for one request. Anything slower is effectively down for its clients.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn fetch<T: DeserializeOwned>(
    client: &Client,
    query: ApiQuery<T>,
    datacenter: Option<&str>,
) -> Result<T, String> {
    let query = withheld_from(query, datacenter);
    with_timeout(client.query(&query)).await.map(|response| response.value)
}

/// Limits a request to [`RESPONSE_TIMEOUT`], and converts its error to text.
pub(super) fn with_timeout<T>(
    request: impl Future<Output = Result<T, Error>>,
) -> impl Future<Output = Result<T, String>> {
    // Boxed, because eight of these futures are awaited together.
    let request = Box::pin(request);
    async move {
        match timeout(RESPONSE_TIMEOUT, request).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => {
                Err(error.error_response().map_or_else(|| error_text(&error), |(_, reason)| reason.to_owned()))
            }
            Err(_) => Err(format!("no response within {} s", RESPONSE_TIMEOUT.as_secs())),
        }
    }
}
