//! The sign-in on another device (RFC 8628). The client polls the servers, and each poll is one request to the provider.

use std::future::pending;
use std::time::Duration;

use futures::future::BoxFuture;
use openidconnect::core::CoreDeviceAuthorizationResponse;
use openidconnect::{AsyncHttpClient, HttpRequest, HttpResponse};
use serde_json::json;
use tokio::sync::mpsc;

use super::attempt::{SIGN_IN_TIME_MAX, SignInAttempt, SignInFlow};
use super::discovery::web_page;
use super::error::{Error, quoted};
use super::id_token::ProviderTokens;
use super::provider::OidcProvider;
use super::transport::{ProviderTransport, TransportFailure};

/// Minimum time between polls, for a provider that asks for none.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// A provider's response to the start of a sign-in on another device.
pub struct DeviceAuthorization {
    /// What the attempt has to remember.
    pub flow: SignInFlow,
    /// The code that the person enters.
    pub user_code: String,
    /// The page on which they enter it.
    pub page: String,
    /// The same page with the code filled in.
    pub page_with_code: Option<String>,
    /// How long the code lasts.
    pub lifetime: Duration,
    /// The time to wait before each poll.
    pub interval: Duration,
}

/// The outcome of a poll that the provider has not refused.
pub enum DeviceProgress {
    /// The person has not decided yet.
    Pending,
    /// As `Pending`, and the polls are too frequent.
    SlowDown,
    /// The person has signed in.
    Approved(ProviderTokens),
}

/// A transport that reports its failures, which the polling loop of openidconnect would only retry.
struct PollTransport<'a> {
    transport: &'a ProviderTransport,
    outcomes: mpsc::Sender<Result<DeviceProgress, Error>>,
}

impl OidcProvider<'_> {
    /// Asks the provider for a code that a person can enter on another device.
    pub async fn start_device_flow(&self) -> Result<DeviceAuthorization, Error> {
        let endpoint = self.document.additional_metadata().device_authorization_endpoint.clone();
        let endpoint = endpoint.ok_or_else(|| Error::NoDeviceFlow("sign in with a browser".to_owned()))?;
        let client = self.protocol_client().set_device_authorization_url(endpoint);
        let mut request = client.exchange_device_code().add_scopes(self.scopes());
        if !self.client.acr_values.is_empty() {
            request = request.add_extra_param("acr_values", self.client.acr_values.join(" "));
        }
        let response: CoreDeviceAuthorizationResponse = match request.request_async(&self.transport).await {
            Ok(response) => response,
            Err(openidconnect::RequestTokenError::ServerResponse(refusal)) => {
                return Err(Error::NoDeviceFlow(quoted(&refusal)));
            }
            Err(failure) => return Err(failure.into()),
        };

        let page_with_code = response.verification_uri_complete().map(|page| web_page(page.secret()));
        Ok(DeviceAuthorization {
            flow: SignInFlow::Device(response.device_code().secret().clone()),
            user_code: quoted(response.user_code().secret()),
            page: web_page(response.verification_uri().as_str()).map_err(Error::Unavailable)?,
            page_with_code: page_with_code.transpose().map_err(Error::Unavailable)?,
            lifetime: response.expires_in().min(SIGN_IN_TIME_MAX),
            interval: response.interval().clamp(POLL_INTERVAL_MIN, SIGN_IN_TIME_MAX),
        })
    }

    /// Asks the provider once whether the person has signed in.
    pub async fn poll_device_flow(&self, attempt: &SignInAttempt) -> Result<DeviceProgress, Error> {
        let SignInFlow::Device(device_code) = &attempt.flow else {
            return Err(Error::Refused("the state is that of a sign-in in a browser".to_owned()));
        };
        let started = json!({
            "device_code": device_code,
            "user_code": "",
            "verification_uri": self.client.issuer,
            "expires_in": SIGN_IN_TIME_MAX.as_secs(),
            "interval": 0,
        });
        let started: CoreDeviceAuthorizationResponse =
            serde_json::from_value(started).map_err(|error| Error::Unavailable(error.to_string()))?;
        let client = self.protocol_client();
        let request = client.exchange_device_access_token(&started);
        let request = request.map_err(|error| Error::Unavailable(error.to_string()))?;

        // openidconnect polls in a loop, which ends here at its first pause. The interval starts at zero, so a longer
        // pause means `slow_down`, unless the transport has already reported a failure.
        let (outcomes, mut first_outcome) = mpsc::channel(1);
        let transport = PollTransport { transport: &self.transport, outcomes: outcomes.clone() };
        let pause = move |interval: Duration| {
            let progress = if interval.is_zero() { DeviceProgress::Pending } else { DeviceProgress::SlowDown };
            let _has_failed = outcomes.try_send(Ok(progress));
            pending::<()>()
        };
        let response = tokio::select! {
            response = request.request_async(&transport, pause, None) => response?,
            Some(outcome) = first_outcome.recv() => return outcome,
        };
        self.verify(&response, None).await.map(DeviceProgress::Approved)
    }
}

impl<'c> AsyncHttpClient<'c> for PollTransport<'_> {
    type Error = TransportFailure;
    type Future = BoxFuture<'c, Result<HttpResponse, TransportFailure>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            let response = self.transport.send(request).await;
            if let Err(failure) = &response {
                let _has_ended = self.outcomes.try_send(Err(Error::Unavailable(failure.0.clone())));
            }
            response
        })
    }
}
