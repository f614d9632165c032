//! The sign-in of a person at an OpenID provider, in a browser or on another device.

use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tribune_api::acl::AuthUrlResponse;

use super::{
    AuthUrlRequest, DevicePoll, DevicePollRequest, DeviceSignIn, DeviceSignInRequest, OidcCallbackRequest,
    SignInMethods, TokenEntry,
};
use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

impl Client {
    /// Lists the auth methods with which a person can sign in. Needs no token.
    pub async fn sign_in_methods(&self, datacenter: Option<&str>) -> Result<SignInMethods, Error> {
        let request = ApiRequest::get(&["tribune", "sign-in", "methods"]).in_datacenter(datacenter);
        Ok(self.query(&ApiQuery::new(request)).await?.value)
    }

    /// Returns the URL at which the person signs in with a browser.
    pub async fn start_sign_in(&self, request: &AuthUrlRequest, datacenter: Option<&str>) -> Result<String, Error> {
        let response: AuthUrlResponse = self.post_step(&["acl", "oidc", "auth-url"], request, datacenter).await?;
        Ok(response.auth_url)
    }

    /// Exchanges what the browser has brought back for a token.
    pub async fn finish_sign_in(
        &self,
        request: &OidcCallbackRequest,
        datacenter: Option<&str>,
    ) -> Result<TokenEntry, Error> {
        self.post_step(&["acl", "oidc", "callback"], request, datacenter).await
    }

    /// Starts a sign-in on another device. Returns `None` if the provider offers no device flow.
    pub async fn start_device_sign_in(
        &self,
        request: &DeviceSignInRequest,
        datacenter: Option<&str>,
    ) -> Result<Option<DeviceSignIn>, Error> {
        match self.post_step(&["tribune", "sign-in", "device"], request, datacenter).await {
            Err(Error::Refused { status: 409, .. }) => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// Asks once whether the person has approved a sign-in on another device.
    pub async fn poll_device_sign_in(
        &self,
        request: &DevicePollRequest,
        datacenter: Option<&str>,
    ) -> Result<DevicePoll, Error> {
        self.post_step(&["tribune", "sign-in", "device", "poll"], request, datacenter).await
    }

    async fn post_step<T: DeserializeOwned>(
        &self,
        path: &[&str],
        body: &impl Serialize,
        datacenter: Option<&str>,
    ) -> Result<T, Error> {
        let request = ApiRequest::new(Method::POST, path).with_json(body)?;
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }
}
