//! Configuration of `oidc` auth methods, and who an ID token with a verified signature says that a person is.

use std::time::Duration;

use http::Uri;
use serde_json::Value;
use tribune_core::Timestamp;
use tribune_core::acl::{JwtKeySource, LoginClaims, OidcClient, Person, TokenSecret};

use super::jwt::{InvalidClaims, JwtConfig, audiences_of, describe_config_error, take_texts};
use crate::decode::{DecodeError, ObjectDecoder};

/// The key of the client secret in a configuration.
pub(super) const OIDC_CLIENT_SECRET: &str = "OIDCClientSecret";

/// The lifetime of a person's token if the method sets none: a working day.
pub(super) const PERSON_TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(8 * 60 * 60);

/// Maximum lifetime of a person's token, which outlasts their removal from the provider by up to this time.
pub(super) const PERSON_TOKEN_TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum length of a person's subject and name, in bytes. OpenID Connect limits the subject to this.
const PERSON_NAME_BYTES_MAX: usize = 255;

/// The settings of a `jwt` method that make no sense for ID tokens.
const JWT_ONLY_KEYS: [&str; 5] =
    ["JWKSURL", "JWKSCACert", "JWTValidationPubKeys", "ExpirationLeeway", "NotBeforeLeeway"];

/// Configuration of an `oidc` auth method.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OidcConfig {
    /// What the provider knows the servers as.
    pub client: OidcClient,
    /// The addresses to which a browser may return.
    pub redirect_uris: Vec<String>,
    /// Whether the claims of each sign-in are logged.
    pub logs_claims: bool,
    /// The checks and mappings of claims that it shares with the type `jwt`.
    pub(super) claims: JwtConfig,
}

/// The raw configuration fields that the type `jwt` lacks.
struct OidcFields {
    client_id: String,
    client_secret: String,
    scopes: Vec<String>,
    acr_values: Vec<String>,
    redirect_uris: Vec<String>,
    uses_pkce: Option<bool>,
    logs_claims: Option<bool>,
}

impl OidcFields {
    fn take(fields: &mut ObjectDecoder) -> Result<Self, DecodeError> {
        for key in JWT_ONLY_KEYS {
            fields.refuse_unsupported(&[key], "it applies only to the type jwt")?;
        }
        fields.refuse_unsupported(&["OIDCClientAssertion"], "use OIDCClientSecret")?;
        Ok(Self {
            client_id: fields.take_text(&["OIDCClientID"])?,
            client_secret: fields.take_text(&[OIDC_CLIENT_SECRET])?,
            scopes: take_texts(fields, "OIDCScopes")?,
            acr_values: take_texts(fields, "OIDCACRValues")?,
            redirect_uris: take_texts(fields, "AllowedRedirectURIs")?,
            uses_pkce: fields.take_bool(&["OIDCClientUsePKCE"])?,
            logs_claims: fields.take_bool(&["VerboseOIDCLogging"])?,
        })
    }

    fn validate(&self) -> Result<(), String> {
        if self.client_id.is_empty() {
            return Err(missing("OIDCClientID"));
        }
        if self.client_secret.is_empty() {
            return Err(missing(OIDC_CLIENT_SECRET));
        }
        if self.redirect_uris.is_empty() {
            return Err(missing("AllowedRedirectURIs"));
        }
        if self.uses_pkce == Some(false) {
            return Err("'OIDCClientUsePKCE' cannot be false: every sign-in uses PKCE".to_owned());
        }
        match self.redirect_uris.iter().find(|uri| !is_redirect_uri(uri)) {
            Some(uri) => Err(format!("'AllowedRedirectURIs' needs http or https URLs without * or #, not {uri:?}")),
            None => Ok(()),
        }
    }
}

impl OidcConfig {
    /// Decodes a configuration.
    pub fn decode(config: &Value) -> Result<Self, String> {
        let mut fields = ObjectDecoder::new(config.clone()).map_err(describe_config_error)?;
        let own = OidcFields::take(&mut fields).map_err(describe_config_error)?;
        let mut claims = JwtConfig::decode_rest(fields, &missing("OIDCDiscoveryURL"))?;
        let JwtKeySource::Discovery { issuer, authorities } = claims.keys.clone() else {
            return Err(missing("OIDCDiscoveryURL"));
        };
        own.validate()?;
        if claims.audiences.is_empty() {
            claims.audiences.push(own.client_id.clone());
        }

        let words = |texts: Vec<String>| texts.join(" ").split_whitespace().map(str::to_owned).collect();
        let client = OidcClient {
            issuer,
            authorities,
            id: own.client_id,
            secret: TokenSecret::new(own.client_secret.trim()),
            scopes: words(own.scopes),
            acr_values: words(own.acr_values),
            algorithms: claims.algorithms.clone(),
        };
        Ok(Self { client, redirect_uris: own.redirect_uris, logs_claims: own.logs_claims == Some(true), claims })
    }

    /// Returns whether a claim that the method maps is missing from an ID token. Many providers put groups only in
    /// their userinfo response.
    pub fn lacks_mapped_claim(&self, id_token: &Value) -> bool {
        self.claims.lacks_mapped_claim(id_token)
    }

    /// Returns whether an ID token lacks the best name for a person, which the userinfo response may have.
    pub fn lacks_name(id_token: &Value) -> bool {
        verified_email(id_token).is_none()
    }

    /// Validates the claims of an ID token at `now`, and returns whom it names and their mapped claims. `user_info`
    /// supplies the claims that the token lacks, and is null if the provider was not asked.
    pub fn read_person(
        &self,
        method: &str,
        id_token: &Value,
        user_info: &Value,
        now: Timestamp,
    ) -> Result<(Person, LoginClaims), InvalidClaims> {
        self.claims.check_claims(id_token, now)?;
        self.check_party(id_token)?;
        let accepted = &self.client.acr_values;
        if !accepted.is_empty() && !accepted.iter().any(|value| id_token["acr"] == **value) {
            return Err(InvalidClaims::new("acr claim does not match any of OIDCACRValues"));
        }
        let subject = name_claim(id_token, "sub").ok_or_else(|| InvalidClaims::new("invalid subject claim (sub)"))?;
        if !user_info.is_null() && user_info["sub"] != subject {
            return Err(InvalidClaims::new("the userinfo response is about another subject (sub)"));
        }

        let sources = [id_token, user_info];
        let name = sources.into_iter().find_map(verified_email).or_else(|| user_name(sources)).unwrap_or(subject);
        let person = Person { method: method.into(), subject: subject.into(), name: name.into() };
        Ok((person, self.claims.map_claims(&sources)?))
    }

    /// Rejects a token that was issued to another client, even if this one is among its audiences.
    fn check_party(&self, id_token: &Value) -> Result<(), InvalidClaims> {
        let client = &self.client.id;
        let is_bound = |audience: &String| audience == client || self.claims.audiences.contains(audience);
        match &id_token["azp"] {
            Value::Null if audiences_of(id_token)?.iter().all(is_bound) => Ok(()),
            Value::Null => Err(InvalidClaims::new("aud claim has an audience that is not in BoundAudiences")),
            party if party == client => Ok(()),
            _ => Err(InvalidClaims::new("the token was issued to another client (azp)")),
        }
    }
}

fn missing(key: &str) -> String {
    format!("'{key}' must be set for type \"oidc\"")
}

fn is_redirect_uri(text: &str) -> bool {
    let is_web = |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https"));
    !text.contains(['*', '#']) && text.parse().is_ok_and(is_web)
}

/// Returns a claim if it is a text that can name a person in lists and logs.
fn name_claim<'a>(claims: &'a Value, name: &str) -> Option<&'a str> {
    let text = claims[name].as_str()?;
    let is_usable = !text.trim().is_empty() && text.len() <= PERSON_NAME_BYTES_MAX && !text.contains(char::is_control);
    is_usable.then_some(text)
}

/// Returns whether the provider has verified the email address, if it says so. Some send the flag as a string.
fn is_email_verified(claims: &Value) -> Option<bool> {
    let flag = &claims["email_verified"];
    flag.as_bool().or_else(|| flag.as_str()?.parse().ok())
}

fn verified_email(claims: &Value) -> Option<&str> {
    if is_email_verified(claims)? { name_claim(claims, "email") } else { None }
}

/// Returns the preferred user name, unless it repeats an email address that anyone could have entered.
fn user_name(sources: [&Value; 2]) -> Option<&str> {
    let name = sources.into_iter().find_map(|claims| name_claim(claims, "preferred_username"))?;
    let is_unverified = |claims: &Value| {
        let is_email = claims["email"].as_str().is_some_and(|email| email.eq_ignore_ascii_case(name));
        is_email && is_email_verified(claims) == Some(false)
    };
    if sources.into_iter().any(is_unverified) { None } else { Some(name) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: Timestamp = Timestamp(1_000_000);

    fn merged(mut base: Value, changes: &Value) -> Value {
        base.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        base
    }

    fn config(changes: &Value) -> Result<OidcConfig, String> {
        let base = json!({
            "OIDCDiscoveryURL": "https://p", "OIDCClientID": "c", "OIDCClientSecret": "s",
            "AllowedRedirectURIs": ["http://localhost:8550/back"], "ListClaimMappings": {"groups": "groups"},
        });
        OidcConfig::decode(&merged(base, changes))
    }

    fn read(settings: &Value, claims: &Value, user_info: &Value) -> Result<(Person, LoginClaims), String> {
        let id_token = merged(json!({"iss": "https://p", "aud": "c", "sub": "s1", "iat": 990, "exp": 1100}), claims);
        config(settings).unwrap().read_person("m", &id_token, user_info, NOW).map_err(|error| error.to_string())
    }

    #[test]
    fn invalid_settings_are_rejected_by_name() {
        for (key, value) in [
            ("OIDCDiscoveryURL", json!("")),
            ("OIDCClientID", json!("")),
            ("OIDCClientSecret", json!(null)),
            ("AllowedRedirectURIs", json!([])),
            ("AllowedRedirectURIs", json!(["/back"])),
            ("AllowedRedirectURIs", json!(["https://*.example.com/back"])),
            ("OIDCClientUsePKCE", json!(false)),
            ("OIDCClientAssertion", json!({"KeyAlgorithm": "RS256"})),
            ("JWKSURL", json!("https://p/keys")),
            ("OIDCScope", json!("email")),
        ] {
            let refused = config(&json!({key: value})).unwrap_err();
            assert!(refused.contains(key), "{key}: {refused}");
        }
        // Consul's Go client sends every key.
        let empty = json!({"JWKSURL": "", "JWTValidationPubKeys": null, "ExpirationLeeway": 0, "BoundIssuer": ""});
        assert_eq!(config(&empty), config(&json!({})));
    }

    #[test]
    fn a_token_for_another_party_or_context_is_rejected() {
        let bound = json!({"BoundAudiences": ["api"]});
        let strong = json!({"OIDCACRValues": ["mfa"]});
        for (settings, claims, reason) in [
            (&json!({}), json!({"aud": ["c", "api"], "azp": "c"}), None),
            (&json!({}), json!({"aud": ["c", "api"]}), Some("BoundAudiences")),
            (&json!({}), json!({"aud": ["c", "api"], "azp": "api"}), Some("(azp)")),
            (&bound, json!({"aud": ["c", "api"]}), None),
            (&bound, json!({}), Some("any bound audience")),
            (&strong, json!({"acr": "mfa"}), None),
            (&strong, json!({"acr": "password"}), Some("OIDCACRValues")),
            (&strong, json!({}), Some("OIDCACRValues")),
            (&json!({}), json!({"iat": 800, "exp": 900}), Some("(exp)")),
            (&json!({}), json!({"sub": ""}), Some("(sub)")),
        ] {
            match (read(settings, &claims, &Value::Null), reason) {
                (Ok(_), None) => {}
                (Err(refused), Some(reason)) if refused.contains(reason) => {}
                (outcome, _) => panic!("{settings} {claims}: {outcome:?}"),
            }
        }
    }

    #[test]
    fn user_info_only_adds_claims_about_the_same_subject() {
        let groups = |claims, user_info| read(&json!({}), &claims, &user_info).map(|it| it.1.lists["groups"].clone());
        assert_eq!(groups(json!({}), json!({"sub": "s1", "groups": ["b"]})).unwrap(), ["b"]);
        assert_eq!(groups(json!({"groups": ["a"]}), json!({"sub": "s1", "groups": ["b"]})).unwrap(), ["a"]);
        assert!(groups(json!({}), json!({"sub": "s2", "groups": ["b"]})).unwrap_err().contains("another subject"));
    }

    #[test]
    fn an_unverified_email_never_names_a_person() {
        let email = "user1@example.com";
        for (claims, user_info, expected) in [
            (json!({"email": email, "email_verified": true, "preferred_username": "user1"}), Value::Null, email),
            (json!({"email": email, "email_verified": "true"}), Value::Null, email),
            (json!({}), json!({"sub": "s1", "email": email, "email_verified": true}), email),
            (json!({"email": email, "preferred_username": "user1"}), Value::Null, "user1"),
            (json!({"email": email, "email_verified": false, "preferred_username": email}), Value::Null, "s1"),
            (json!({"email": email}), json!({"sub": "s1", "email_verified": true}), "s1"),
            (json!({"preferred_username": "a\nb"}), Value::Null, "s1"),
            (json!({"preferred_username": "a".repeat(PERSON_NAME_BYTES_MAX + 1)}), Value::Null, "s1"),
        ] {
            assert_eq!(read(&json!({}), &claims, &user_info).unwrap().0.name, expected, "{claims} {user_info}");
        }
    }
}
