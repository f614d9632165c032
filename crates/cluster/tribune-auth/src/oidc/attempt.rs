//! A sign-in between its start and its end. It travels in its `state`, so that any server can finish it, and a flood of
//! starts takes no memory.

use std::collections::BTreeMap;
use std::time::Duration;

use aws_lc_rs::{constant_time, hmac};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use moka::sync::Cache;
use openidconnect::{Nonce, PkceCodeVerifier};
use serde::{Deserialize, Serialize};
use tribune_core::Timestamp;
use tribune_core::acl::{AclId, AuthMethod};

use super::error::Error;

/// Maximum time between the start and the end of a sign-in.
pub(super) const SIGN_IN_TIME_MAX: Duration = Duration::from_secs(10 * 60);

/// Maximum number of finished sign-ins that are remembered until their states expire.
const USED_ATTEMPTS_MAX: u64 = 65_536;

/// A sign-in that has started. The provider and the browser can read it, but not change it.
#[derive(Serialize, Deserialize)]
pub struct SignInAttempt {
    /// A random ID. It becomes the accessor of the token, so that the log admits one token per attempt.
    pub id: AclId,
    /// When it expires, by the agreed time.
    pub expires: Timestamp,
    /// Where the person signs in.
    pub flow: SignInFlow,
    /// For the description of the token.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub meta: BTreeMap<String, String>,
}

/// Where a person signs in.
#[derive(Serialize, Deserialize)]
pub enum SignInFlow {
    /// In a browser, which returns to this address.
    Browser(String),
    /// On another device. This is the provider's device code, which is useless without the client secret.
    Device(String),
}

/// Seals the attempts of one auth method, and derives their secrets. It comes from the method's configuration with its
/// client secret, so all servers have it, and a change of the configuration ends the sign-ins in progress.
pub struct SignInKey(hmac::Key);

/// The attempts for which a provider has vouched. A token's accessor rules out a second one only until its logout.
pub struct UsedAttempts(Cache<AclId, ()>);

impl SignInAttempt {
    /// Starts an attempt at `now`.
    pub fn new(id: AclId, flow: SignInFlow, meta: BTreeMap<String, String>, now: Timestamp) -> Self {
        Self { id, expires: now.saturating_add(SIGN_IN_TIME_MAX), flow, meta }
    }
}

impl SignInKey {
    /// Returns the key of an auth method.
    pub fn of(method: &AuthMethod) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, format!("{} {}", method.name, method.config).as_bytes()))
    }

    /// Returns the state of an attempt, which opens only with the same nonce of the client.
    pub fn seal(&self, attempt: &SignInAttempt, client_nonce: &str) -> String {
        // Serialization fails only for maps with non-string keys, and there are none.
        let content = BASE64_URL_SAFE_NO_PAD.encode(serde_json::to_vec(attempt).unwrap_or_default());
        format!("{content}.{}", self.derive(&["state", &content, client_nonce]))
    }

    /// Returns the attempt in a state, unless it was changed, belongs to another client or has expired.
    pub fn open(&self, state: &str, client_nonce: &str, now: Timestamp) -> Result<SignInAttempt, Error> {
        let unknown = || {
            let reason = "the state is not that of a sign-in that this client has started, or the auth method has \
                          changed since: sign in again";
            Error::Refused(reason.to_owned())
        };
        let (content, tag) = state.split_once('.').ok_or_else(unknown)?;
        let expected = self.derive(&["state", content, client_nonce]);
        constant_time::verify_slices_are_equal(tag.as_bytes(), expected.as_bytes()).map_err(|_| unknown())?;

        let json = BASE64_URL_SAFE_NO_PAD.decode(content).map_err(|_| unknown())?;
        let attempt: SignInAttempt = serde_json::from_slice(&json).map_err(|_| unknown())?;
        if now >= attempt.expires {
            return Err(Error::Refused("the sign-in has expired: sign in again".to_owned()));
        }
        Ok(attempt)
    }

    pub(super) fn nonce(&self, attempt: &SignInAttempt) -> Nonce {
        Nonce::new(self.derive(&["nonce", attempt.id.as_str()]))
    }

    pub(super) fn code_verifier(&self, attempt: &SignInAttempt) -> PkceCodeVerifier {
        PkceCodeVerifier::new(self.derive(&["code verifier", attempt.id.as_str()]))
    }

    /// Returns the MAC of `parts` as 43 characters, which is the least that PKCE allows for a verifier.
    fn derive(&self, parts: &[&str]) -> String {
        let mut context = hmac::Context::with_key(&self.0);
        for part in parts {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part.as_bytes());
        }
        BASE64_URL_SAFE_NO_PAD.encode(context.sign())
    }
}

impl Default for UsedAttempts {
    fn default() -> Self {
        Self(Cache::builder().max_capacity(USED_ATTEMPTS_MAX).time_to_live(SIGN_IN_TIME_MAX).build())
    }
}

impl UsedAttempts {
    /// Returns whether an attempt has been used.
    pub fn contains(&self, attempt: &SignInAttempt) -> bool {
        self.0.contains_key(&attempt.id)
    }

    /// Records an attempt, and returns whether this is its first use.
    pub fn insert(&self, attempt: &SignInAttempt) -> bool {
        self.0.entry_by_ref(&attempt.id).or_insert(()).is_fresh()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(5_000);

    fn key(material: &str) -> SignInKey {
        SignInKey(hmac::Key::new(hmac::HMAC_SHA256, material.as_bytes()))
    }

    fn attempt(number: u8) -> SignInAttempt {
        let flow = SignInFlow::Browser("http://localhost/back".to_owned());
        SignInAttempt::new(AclId::from_bytes([number; 16]), flow, BTreeMap::new(), NOW)
    }

    #[test]
    fn a_state_opens_only_unchanged_for_its_client_and_method() {
        let state = key("a").seal(&attempt(1), "nonce");
        assert_eq!(key("a").open(&state, "nonce", NOW).unwrap().id, attempt(1).id);
        assert!(key("b").open(&state, "nonce", NOW).is_err());
        for nonce in ["", "other", "nonce "] {
            assert!(key("a").open(&state, nonce, NOW).is_err(), "{nonce}");
        }
        for at in 0..state.len() {
            let mut changed = state.clone();
            changed.replace_range(at..=at, if &state[at..=at] == "A" { "B" } else { "A" });
            assert!(key("a").open(&changed, "nonce", NOW).is_err(), "{changed}");
            assert!(key("a").open(&state[..at], "nonce", NOW).is_err(), "{at}");
        }
    }

    #[test]
    fn a_state_expires() {
        let state = key("a").seal(&attempt(1), "");
        let end = NOW.saturating_add(SIGN_IN_TIME_MAX);
        assert!(key("a").open(&state, "", Timestamp(end.0 - 1)).is_ok());
        assert!(key("a").open(&state, "", end).err().unwrap().to_string().contains("expired"));
    }

    #[test]
    fn the_public_nonce_is_not_the_code_verifier() {
        let verifier = |number| key("a").code_verifier(&attempt(number)).into_secret();
        assert_ne!(key("a").nonce(&attempt(1)).secret(), &verifier(1));
        assert_ne!(verifier(1), verifier(2));
    }
}
