//! The client of one provider, and the sign-in in a browser.

use std::sync::Arc;

use openidconnect::core::{CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod};
use openidconnect::{
    AuthType, AuthenticationContextClass, AuthorizationCode, ClientId, ClientSecret, CsrfToken, EndpointMaybeSet,
    EndpointNotSet, EndpointSet, PkceCodeChallenge, RedirectUrl, Scope,
};
use tribune_core::acl::OidcClient;

use super::attempt::{SignInAttempt, SignInFlow, SignInKey};
use super::discovery::{ProviderCache, ProviderDocument};
use super::error::Error;
use super::id_token::ProviderTokens;
use super::transport::ProviderTransport;

/// The scopes with the claims that name a person.
const NAME_SCOPES: [&str; 2] = ["profile", "email"];

/// An openidconnect client with the endpoints of a discovery document.
pub(super) type DiscoveredClient =
    CoreClient<EndpointSet, EndpointNotSet, EndpointNotSet, EndpointNotSet, EndpointMaybeSet, EndpointMaybeSet>;

/// The provider of an auth method, for one step of a sign-in.
pub struct OidcProvider<'a> {
    pub(super) client: &'a OidcClient,
    pub(super) cache: &'a ProviderCache,
    pub(super) document: Arc<ProviderDocument>,
    pub(super) transport: ProviderTransport,
}

impl<'a> OidcProvider<'a> {
    /// Looks up a provider's endpoints, and fetches them if they are not cached.
    pub async fn discover(client: &'a OidcClient, cache: &'a ProviderCache) -> Result<Self, Error> {
        let document = cache.document(client, None).await?;
        Ok(Self { client, cache, document, transport: ProviderTransport { authorities: client.authorities.clone() } })
    }

    /// Returns the provider's page on which a person signs in.
    pub fn auth_url(&self, attempt: &SignInAttempt, key: &SignInKey, client_nonce: &str) -> Result<String, Error> {
        let state = CsrfToken::new(key.seal(attempt, client_nonce));
        let nonce = key.nonce(attempt);
        let client = self.browser_client(attempt)?;
        let mut request = client
            .authorize_url(CoreAuthenticationFlow::AuthorizationCode, move || state, move || nonce)
            .add_scopes(self.scopes())
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&key.code_verifier(attempt)));
        for value in &self.client.acr_values {
            request = request.add_auth_context_value(AuthenticationContextClass::new(value.clone()));
        }
        let (url, _, _) = request.url();
        Ok(url.into())
    }

    /// Exchanges the code that a browser has brought back for an ID token, and verifies that.
    pub async fn redeem_code(
        &self,
        attempt: &SignInAttempt,
        key: &SignInKey,
        code: &str,
    ) -> Result<ProviderTokens, Error> {
        let client = self.browser_client(attempt)?;
        let request = client.exchange_code(AuthorizationCode::new(code.to_owned()));
        let request = request.map_err(|error| Error::Unavailable(error.to_string()))?;
        let response = request.set_pkce_verifier(key.code_verifier(attempt)).request_async(&self.transport).await?;
        self.verify(&response, Some(&key.nonce(attempt))).await
    }

    fn browser_client(&self, attempt: &SignInAttempt) -> Result<DiscoveredClient, Error> {
        let SignInFlow::Browser(redirect_uri) = &attempt.flow else {
            return Err(Error::Refused("the state is that of a sign-in on another device".to_owned()));
        };
        let redirect_uri = RedirectUrl::new(redirect_uri.clone());
        let redirect_uri = redirect_uri.map_err(|error| Error::Refused(format!("invalid redirect URI: {error}")))?;
        Ok(self.protocol_client().set_redirect_uri(redirect_uri))
    }

    pub(super) fn protocol_client(&self) -> DiscoveredClient {
        // Providers must accept HTTP Basic, but some take the secret only in the body, and say so.
        let methods = self.document.token_endpoint_auth_methods_supported();
        let lacks_basic = methods.is_some_and(|methods| !methods.contains(&CoreClientAuthMethod::ClientSecretBasic));
        let id = ClientId::new(self.client.id.clone());
        let secret = ClientSecret::new(self.client.secret.expose_secret().to_owned());
        let client = CoreClient::from_provider_metadata(ProviderDocument::clone(&self.document), id, Some(secret));
        client.set_auth_type(if lacks_basic { AuthType::RequestBody } else { AuthType::BasicAuth })
    }

    /// Returns the scopes to request besides `openid`, which openidconnect adds.
    pub(super) fn scopes(&self) -> Vec<Scope> {
        if !self.client.scopes.is_empty() {
            return self.client.scopes.iter().filter(|name| *name != "openid").cloned().map(Scope::new).collect();
        }
        let supported = self.document.scopes_supported();
        let defaults = NAME_SCOPES.into_iter().map(|name| Scope::new(name.to_owned()));
        defaults.filter(|scope| supported.is_none_or(|supported| supported.contains(scope))).collect()
    }
}
