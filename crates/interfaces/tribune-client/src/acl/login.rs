//! Login, which exchanges a third-party credential for a token, and logout, which deletes that token.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use http::Method;
use jiff::Timestamp;
use serde::Serialize;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use tribune_core::Backoff;

use super::{TokenEntry, own_token};
use crate::client::Client;
use crate::config::SecretString;
use crate::error::Error;
use crate::request::ApiRequest;

/// Interval between checks that the token of a login still exists.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Initial and maximum backoff after a failed login.
const LOGIN_PAUSE_MIN: Duration = Duration::from_millis(500);
const LOGIN_PAUSE_MAX: Duration = Duration::from_secs(10);

/// Parameters of a login.
#[derive(Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct LoginRequest {
    /// The auth method.
    pub auth_method: String,
    /// The credential, such as a JWT.
    pub bearer_token: String,
    /// Shown in the description of the token.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub meta: BTreeMap<String, String>,
}

impl std::fmt::Debug for LoginRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoginRequest").field("auth_method", &self.auth_method).finish_non_exhaustive()
    }
}

impl Client {
    /// Exchanges the credential for a token.
    pub async fn log_in(&self, login: &LoginRequest, datacenter: Option<&str>) -> Result<TokenEntry, Error> {
        let request = ApiRequest::new(Method::POST, &["acl", "login"]).with_json(login)?;
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }

    /// Keeps this client and its clones logged in for as long as it is polled. Logs in again after two thirds of a
    /// token's lifetime, and within ten seconds after it is deleted. Failures are logged and retried.
    ///
    /// `credential` is called for each login, and `on_token` receives each new secret.
    pub async fn stay_logged_in<F: Future<Output = std::io::Result<LoginRequest>>>(
        &self,
        credential: impl Fn() -> F,
        on_token: impl Fn(&str),
    ) -> Infallible {
        let mut backoff = Backoff::new(LOGIN_PAUSE_MIN, LOGIN_PAUSE_MAX);
        loop {
            let login = async {
                let request = credential().await.map_err(|error| Error::InvalidConfig(error.to_string()))?;
                let token = self.log_in(&request, None).await?;
                self.set_token(SecretString::new(token.secret_id.as_deref().unwrap_or_default())).map(|()| token)
            };
            match login.await {
                Ok(token) => {
                    info!(method = token.auth_method, accessor = token.accessor_id, "logged in");
                    on_token(token.secret_id.as_deref().unwrap_or_default());
                    backoff.reset();
                    let renewal = lifetime(&token).map_or(Duration::MAX, |lifetime| lifetime * 2 / 3);
                    let _elapsed = timeout(renewal.max(TOKEN_CHECK_INTERVAL), self.wait_until_token_is_gone()).await;
                }
                Err(error) => {
                    warn!(%error, again_in = ?backoff.delay(), "failed to log in");
                    sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    async fn wait_until_token_is_gone(&self) {
        loop {
            sleep(TOKEN_CHECK_INTERVAL).await;
            if matches!(self.query(&own_token().stale()).await, Err(Error::Refused { status: 403, .. })) {
                return;
            }
        }
    }

    /// Deletes this client's token, which must have been created by a login.
    pub async fn log_out(&self, datacenter: Option<&str>) -> Result<(), Error> {
        self.send_change(&ApiRequest::new(Method::POST, &["acl", "logout"]).in_datacenter(datacenter)).await
    }
}

/// Returns the lifetime of a token by the server's clock, or `None` if it does not expire.
fn lifetime(token: &TokenEntry) -> Option<Duration> {
    let parse = |time: &Option<String>| time.as_ref()?.parse::<Timestamp>().ok();
    parse(&token.expiration_time)?.duration_since(parse(&token.create_time)?).try_into().ok()
}
