//! Sends the requests of openidconnect under the guards that apply to all URLs of auth methods.

use std::time::Duration;

use futures::future::BoxFuture;
use openidconnect::{AsyncHttpClient, HttpRequest, HttpResponse};

use crate::guarded_request::{guarded_request_within, read_response};

/// Timeout for one request, not counting the lookup of a name. It is below that of the agents that forward a sign-in,
/// so that the person learns that it is the provider that does not respond.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a provider's response, in bytes. Key sets and long lists of groups take tens of kilobytes.
const PROVIDER_RESPONSE_BYTES_MAX: usize = 512 << 10;

/// The HTTP client for one provider.
pub(super) struct ProviderTransport {
    /// PEM-encoded CA certificates. Empty uses the default roots.
    pub(super) authorities: String,
}

/// The reason a request got no response, or one that reports an outage.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub(crate) struct TransportFailure(pub(super) String);

impl ProviderTransport {
    pub(super) async fn send(&self, request: HttpRequest) -> Result<HttpResponse, TransportFailure> {
        let (head, body) = request.into_parts();
        let url = head.uri.to_string();
        let request = guarded_request_within(head.method, &url, &self.authorities, PROVIDER_TIMEOUT).await;
        let request = request.map_err(TransportFailure)?.headers(head.headers).body(body);
        let (status, body) = read_response(request, PROVIDER_RESPONSE_BYTES_MAX).await.map_err(TransportFailure)?;
        if status.is_server_error() {
            return Err(TransportFailure(format!("{url} responded with {status}")));
        }
        // Without a content type, openidconnect takes the body for JSON, which some providers label wrongly.
        let mut response = HttpResponse::new(body);
        *response.status_mut() = status;
        Ok(response)
    }
}

impl<'c> AsyncHttpClient<'c> for ProviderTransport {
    type Error = TransportFailure;
    type Future = BoxFuture<'c, Result<HttpResponse, TransportFailure>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(self.send(request))
    }
}
