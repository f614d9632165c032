//! Signature verification for JSON Web Tokens. Validating the claims is left to the caller.
//!
//! ```text
//!   JwtVerifier::verify ─▶ SignedToken ─▶ known key? ─ yes ─▶ verify the signature ─▶ claims
//!                                            └─ no ─▶ KeyFetcher ─▶ JSON Web Key Set
//! ```
//!
//! Keys are fetched from an operator-configured URL, and any login attempt can trigger a fetch. Fetches are therefore
//! rate-limited, single-flight, and restricted in time, size and address, and they never read files.
//!
//! jsonwebtoken decodes JSON Web Keys and claims, and verifies signatures. It picks its cryptography by Cargo feature,
//! and panics unless exactly one is enabled, so `rust_crypto` must stay off. It has no ES512.

mod key;
mod signed_token;

mod key_fetcher;
mod verifier;

pub use key_fetcher::KeysUnavailable;
pub use verifier::{Error, JwtVerifier};
