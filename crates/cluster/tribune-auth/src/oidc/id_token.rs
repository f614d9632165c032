//! Verifies the ID token in a provider's response, and fetches the claims that it lacks.

use std::time::{Instant, SystemTime};

use openidconnect::core::{CoreIdToken, CoreIdTokenVerifier, CoreJwsSigningAlgorithm, CoreTokenResponse};
use openidconnect::http::Request;
use openidconnect::http::header::{ACCEPT, AUTHORIZATION};
use openidconnect::{
    AccessToken, ClaimsVerificationError, ClientId, Nonce, OAuth2TokenResponse, SignatureVerificationError,
    TokenResponse,
};
use serde_json::Value;

use super::discovery::ProviderDocument;
use super::error::{Error, quoted};
use super::provider::OidcProvider;
use crate::guarded_request::error_chain;

/// What a provider has issued for a person.
pub struct ProviderTokens {
    /// The claims of the ID token. Its signature, issuer, audience and nonce are verified, but not its times.
    pub claims: Value,
    access_token: AccessToken,
}

impl OidcProvider<'_> {
    /// Returns the provider's userinfo response, or null if it has no such endpoint. The caller compares the subject.
    pub async fn user_info(&self, tokens: &ProviderTokens) -> Result<Value, Error> {
        let Some(url) = self.document.userinfo_endpoint() else { return Ok(Value::Null) };
        // The request of openidconnect fails on any standard claim of an unusual type, even if nothing maps it.
        let bearer = format!("Bearer {}", tokens.access_token.secret());
        let request = Request::get(url.as_str()).header(AUTHORIZATION, bearer).header(ACCEPT, "application/json");
        let request = request.body(Vec::new()).map_err(|error| Error::Unavailable(error.to_string()))?;
        let response = self.transport.send(request).await.map_err(|failure| Error::Unavailable(failure.0))?;

        let status = response.status();
        match serde_json::from_slice(response.body()) {
            Ok(claims @ Value::Object(_)) if status.is_success() => Ok(claims),
            _ => Err(Error::Refused(format!("the provider's userinfo response ({status}) has no claims in JSON"))),
        }
    }

    /// Verifies the ID token of a response. One from the device flow has no nonce.
    pub(super) async fn verify(
        &self,
        response: &CoreTokenResponse,
        nonce: Option<&Nonce>,
    ) -> Result<ProviderTokens, Error> {
        let refused = |reason: String| Error::Refused(format!("the provider's ID token is invalid: {reason}"));
        let id_token = response.id_token().ok_or_else(|| refused("it is missing".to_owned()))?;
        let mut verdict = self.check_id_token(id_token, &self.document, nonce);
        // The token came straight from the provider, so only a person who can sign in there causes this fetch.
        if verdict.as_ref().is_err_and(may_need_newer_key) {
            let newer = self.cache.document(self.client, Some(Instant::now())).await?;
            verdict = self.check_id_token(id_token, &newer, nonce);
        }
        verdict.map_err(|error| refused(quoted(&error_chain(&error))))?;

        let claims = jsonwebtoken::dangerous::insecure_decode_claims::<Value>(id_token.to_string());
        let claims = claims.map_err(|error| refused(quoted(&error)))?;
        Ok(ProviderTokens { claims, access_token: response.access_token().clone() })
    }

    fn check_id_token(
        &self,
        id_token: &CoreIdToken,
        document: &ProviderDocument,
        nonce: Option<&Nonce>,
    ) -> Result<(), ClaimsVerificationError> {
        let algorithms = self.client.algorithms.iter();
        let algorithms =
            algorithms.filter_map(|it| serde_json::from_value::<CoreJwsSigningAlgorithm>(it.as_str().into()).ok());
        // The verifier of a public client accepts no signature with the client secret. The caller checks the further
        // audiences, and the expiry by the agreed time.
        let id = ClientId::new(self.client.id.clone());
        let verifier = CoreIdTokenVerifier::new_public_client(id, document.issuer().clone(), document.jwks().clone())
            .set_allowed_algs(algorithms)
            .set_other_audience_verifier_fn(|_| true)
            .set_time_fn(|| SystemTime::UNIX_EPOCH.into());
        match nonce {
            Some(nonce) => id_token.claims(&verifier, nonce).map(drop),
            None => id_token.claims(&verifier, |_: Option<&Nonce>| Ok(())).map(drop),
        }
    }
}

/// Returns whether the provider may have rotated its key, under a new ID or the same.
fn may_need_newer_key(error: &ClaimsVerificationError) -> bool {
    use SignatureVerificationError::{CryptoError, NoMatchingKey};
    matches!(error, ClaimsVerificationError::SignatureVerification(NoMatchingKey | CryptoError(_)))
}
