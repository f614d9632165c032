//! The tokens in requests for `auto_encrypt` certificates while Consul is in charge. Tribune then has none, or
//! outdated ones, so Consul judges them.

use std::time::Duration;

use http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::timeout;
use tracing::debug;
use tribune_api::takeover::TakeoverRoute;
use tribune_core::acl::TokenSecret;
use tribune_core::takeover::ActiveRegistry;

use super::TakeoverParticipant;

/// How long Consul may take. The agent that wants a certificate waits five seconds.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(4);

impl TakeoverParticipant {
    /// Asks Consul whether a token has write access to `name`. `resource` is the keyword of a rule, such as `node`.
    ///
    /// # Errors
    ///
    /// Fails if Consul gives no verdict, or is not known to be in charge.
    pub async fn may_write_in_consul(&self, secret: &TokenSecret, resource: &str, name: &str) -> Result<bool, String> {
        let question = json!([{"Resource": resource, "Segment": name, "Access": "write"}]).to_string();
        let call = self.config.consul.call(Method::POST, "/v1/internal/acl/authorize", Some(secret), question);
        let response = timeout(VERDICT_TIMEOUT, call).await.map_err(|_| "Consul did not check the token in time")?;
        if self.route() != TakeoverRoute::open(ActiveRegistry::Consul) {
            return Err("the registry in charge may be changing".to_owned());
        }
        match response {
            Ok(response) => {
                let verdicts: Value = serde_json::from_slice(response.body()).unwrap_or_default();
                verdicts[0]["Allow"].as_bool().ok_or_else(|| "Consul sent no verdict on the token".to_owned())
            }
            Err(failure) => match failure.status {
                Some(StatusCode::UNAUTHORIZED) if failure.text.ends_with("ACL support disabled") => Ok(true),
                Some(StatusCode::FORBIDDEN) if failure.text.contains("ACL not found") => Ok(false),
                _ => Err(failure.text),
            },
        }
    }

    /// Adopts a token that was set through the proxy, because the old one may no longer renew the certificates.
    pub(super) async fn follow_agent_tokens(&self) {
        if self.route() == TakeoverRoute::open(ActiveRegistry::Consul)
            && let Err(error) = self.config.host.adopt_tokens().await
        {
            debug!(error, "failed to adopt the tokens of Consul's agent");
        }
    }
}
