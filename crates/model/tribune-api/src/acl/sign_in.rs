//! Request and response bodies of a person's sign-in: `/v1/acl/oidc/…` and `/v1/tribune/sign-in/…`.
//!
//! Those with a nonce, a state or a code do not implement `Debug`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::TokenEntry;
use super::login::decode_login_body;
use crate::decode::{DecodeError, DecodeReason, ObjectDecoder};
use crate::error::ApiError;

/// Maximum size of the metadata of a sign-in as JSON, in bytes. It travels through the provider, in the state.
const SIGN_IN_META_BYTES_MAX: usize = 512;

/// The auth methods with which a person can sign in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct SignInMethods {
    /// The methods of this datacenter and of the primary, by name.
    pub methods: Vec<SignInMethod>,
    /// The reason the methods of the primary datacenter are unknown, if they are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub primary_error: Option<String>,
}

/// What anyone may know about an `oidc` auth method.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct SignInMethod {
    /// The name of the auth method.
    pub name: String,
    /// The name to show, or empty.
    pub display_name: String,
    /// The addresses to which a browser may return.
    #[serde(rename = "RedirectURIs")]
    pub redirect_uris: Vec<String>,
}

/// Starts a sign-in in a browser.
#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct AuthUrlRequest {
    /// The auth method.
    pub auth_method: String,
    /// Where the provider sends the browser afterwards.
    #[serde(rename = "RedirectURI")]
    pub redirect_uri: String,
    /// A random secret of the client, without which nobody can finish this sign-in.
    pub client_nonce: String,
    /// Shown in the description of the token.
    pub meta: BTreeMap<String, String>,
}

/// The provider's page for a sign-in.
#[derive(Clone, Serialize, Deserialize)]
pub struct AuthUrlResponse {
    /// An HTTP or HTTPS URL.
    #[serde(rename = "AuthURL")]
    pub auth_url: String,
}

/// Finishes a sign-in with what the browser has brought back.
#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct OidcCallbackRequest {
    /// The auth method.
    pub auth_method: String,
    /// The parameter `state` of the redirect.
    pub state: String,
    /// The parameter `code` of the redirect.
    pub code: String,
    /// The nonce with which the sign-in started.
    pub client_nonce: String,
}

/// Starts a sign-in that the person approves on another device.
#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DeviceSignInRequest {
    /// The auth method.
    pub auth_method: String,
    /// A random secret of the client, without which nobody can finish this sign-in.
    pub client_nonce: String,
    /// Shown in the description of the token.
    pub meta: BTreeMap<String, String>,
}

/// What the person has to do on another device, and how the client learns the outcome.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DeviceSignIn {
    /// Identifies the sign-in in each poll.
    pub state: String,
    /// The code to enter at the provider.
    pub user_code: String,
    /// The page on which to enter it, an HTTP or HTTPS URL.
    #[serde(rename = "VerificationURI")]
    pub verification_uri: String,
    /// The same page with the code filled in, if the provider has one.
    #[serde(rename = "VerificationURIComplete", default, skip_serializing_if = "Option::is_none")]
    pub verification_uri_complete: Option<String>,
    /// How long the code lasts.
    pub expires_in_seconds: u64,
    /// The time to wait before each poll.
    pub interval_seconds: u64,
}

/// Asks whether the person has approved a sign-in on another device.
#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DevicePollRequest {
    /// The auth method.
    pub auth_method: String,
    /// The state of the [`DeviceSignIn`].
    pub state: String,
    /// The nonce with which the sign-in started.
    pub client_nonce: String,
}

/// The response to a poll.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DevicePoll<T = TokenEntry> {
    /// The new token, or `None` while the provider waits for the person.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<T>,
    /// Whether the provider wants five more seconds between polls from now on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub slow_down: bool,
}

impl AuthUrlRequest {
    /// Decodes a request body.
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        decode_login_body(body, |fields| {
            Ok(Self {
                auth_method: take_required(fields, "AuthMethod")?,
                redirect_uri: take_required(fields, "RedirectURI")?,
                client_nonce: fields.take_text(&["ClientNonce"])?,
                meta: take_meta(fields)?,
            })
        })
    }
}

impl OidcCallbackRequest {
    /// Decodes a request body.
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        decode_login_body(body, |fields| {
            Ok(Self {
                auth_method: take_required(fields, "AuthMethod")?,
                state: take_required(fields, "State")?,
                code: take_required(fields, "Code")?,
                client_nonce: fields.take_text(&["ClientNonce"])?,
            })
        })
    }
}

impl DeviceSignInRequest {
    /// Decodes a request body.
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        decode_login_body(body, |fields| {
            Ok(Self {
                auth_method: take_required(fields, "AuthMethod")?,
                client_nonce: fields.take_text(&["ClientNonce"])?,
                meta: take_meta(fields)?,
            })
        })
    }
}

impl DevicePollRequest {
    /// Decodes a request body.
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        decode_login_body(body, |fields| {
            Ok(Self {
                auth_method: take_required(fields, "AuthMethod")?,
                state: take_required(fields, "State")?,
                client_nonce: fields.take_text(&["ClientNonce"])?,
            })
        })
    }
}

fn take_required(fields: &mut ObjectDecoder, key: &'static str) -> Result<String, DecodeError> {
    let text = fields.take_text(&[key])?;
    if text.is_empty() { Err(malformed(format!("{key} is required"))) } else { Ok(text) }
}

fn take_meta(fields: &mut ObjectDecoder) -> Result<BTreeMap<String, String>, DecodeError> {
    let meta = fields.take_text_map(&["Meta"])?;
    if serde_json::to_vec(&meta).is_ok_and(|json| json.len() <= SIGN_IN_META_BYTES_MAX) {
        return Ok(meta);
    }
    Err(malformed(format!("Meta may have at most {SIGN_IN_META_BYTES_MAX} bytes")))
}

fn malformed(reason: String) -> DecodeError {
    DecodeError::from_reason(DecodeReason::Malformed(reason))
}
