//! Sign-in at an OpenID provider, in a browser (the code flow with PKCE) or on another device (RFC 8628).
//!
//! ```text
//!   SignInAttempt ─ seal ─▶ state ─▶ the person signs in ─▶ state, code ─ open ─▶ SignInAttempt
//!                                                           OidcProvider ─▶ ID token ─▶ claims
//! ```
//!
//! Anyone may start a sign-in, so servers keep nothing about one until the provider has vouched for a person.
//!
//! openidconnect speaks the protocol, and verifies the signature, issuer, audience and nonce of an ID token. The times
//! and all other claims are left to the caller, as for the type `jwt`.

mod attempt;
mod device_flow;
mod discovery;
mod error;
mod id_token;
mod provider;
mod transport;

pub use attempt::{SignInAttempt, SignInFlow, SignInKey, UsedAttempts};
pub use device_flow::{DeviceAuthorization, DeviceProgress};
pub use discovery::ProviderCache;
pub use error::Error;
pub use id_token::ProviderTokens;
pub use provider::OidcProvider;
