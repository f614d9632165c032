//! Whether a JSON Web Token is genuine. What it says, and whether that is believed, is for others to judge.
//!
//! ```text
//!   JwtVerifier::verify ─▶ SignedToken ─▶ a key that is known? ─▶ claims
//!                                            └─ no: KeyFetcher ─▶ JSON Web Key Set
//! ```
//!
//! Keys are fetched from where an operator says, on behalf of anybody who tries to log in. So it is done seldom, for all
//! who wait at once, within limits of time, size and address, and never from a file.

mod key;
mod signed_token;

mod key_fetcher;
mod verifier;

pub use key_fetcher::KeysUnavailable;
pub use verifier::{Error, JwtVerifier};
