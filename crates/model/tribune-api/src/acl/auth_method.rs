//! Request and response bodies for auth methods, and their validation.

use std::time::Duration;

use serde_json::Value;
use tribune_core::Versioned;
use tribune_core::acl::{AclObject, AuthMethod, TokenLocality};

use super::method_config::{AuthMethodConfig, redacted_config, restore_redacted};
use super::oidc::{PERSON_TOKEN_TTL_DEFAULT, PERSON_TOKEN_TTL_MAX};
use super::{AuthMethodEntry, NAME_CHARS, decode_acl_body};
use crate::decode::ObjectDecoder;
use crate::duration::GoDuration;
use crate::error::ApiError;

/// Maximum length of an auth method name, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// Minimum token TTL. Shorter-lived tokens would often expire before they are used.
const TOKEN_TTL_MIN: Duration = Duration::from_secs(60);

/// Request body that creates or updates an auth method.
#[derive(Debug, Clone, Default)]
pub struct AuthMethodBody {
    name: String,
    kind: String,
    display_name: String,
    description: String,
    token_ttl: Option<Duration>,
    token_locality: String,
    config: Value,
}

impl AuthMethodBody {
    /// Decodes a request body.
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        decode_acl_body("AuthMethod", body, |fields: &mut ObjectDecoder| {
            Ok(Self {
                name: fields.take_text(&["Name"])?,
                kind: fields.take_text(&["Type"])?,
                display_name: fields.take_text(&["DisplayName"])?,
                description: fields.take_text(&["Description"])?,
                token_ttl: fields.take_duration_if_set(&["MaxTokenTTL"])?,
                token_locality: fields.take_text(&["TokenLocality"])?,
                config: fields.take_value(&["Config"])?.unwrap_or_default(),
            })
        })
    }

    /// Returns the auth method name from the path, or from the body if the path has none. Fails if they differ.
    pub fn name_for(&self, of_path: &str) -> Result<String, ApiError> {
        if of_path.is_empty() || self.name.is_empty() || self.name == of_path {
            return Ok(if of_path.is_empty() { &self.name } else { of_path }.to_owned());
        }
        Err(ApiError::bad_request("AuthMethod Name in URL and payload do not match"))
    }

    /// Validates the body and returns the auth method with its configuration. `old` is the method it replaces.
    pub fn into_method(
        mut self,
        name: &str,
        old: Option<&AuthMethod>,
    ) -> Result<(AuthMethod, AuthMethodConfig), ApiError> {
        let is_name_char = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        if name.is_empty() {
            return Err(invalid("no Name is set"));
        }
        if name.len() > NAME_BYTES_MAX || !name.bytes().all(is_name_char) {
            return Err(invalid(&format!("invalid Name. {NAME_CHARS}")));
        }

        let kind = match old {
            Some(old) if self.kind.is_empty() => old.kind.as_str(),
            Some(old) if self.kind != old.kind => {
                return Err(ApiError::server_error("the Type field of an Auth Method is immutable"));
            }
            _ => &self.kind,
        };
        if !AuthMethodConfig::TYPES.contains(&kind) {
            return Err(invalid(&format!("Type should be one of: [{}]", AuthMethodConfig::TYPES.join(" "))));
        }

        let token_locality = match self.token_locality.as_str() {
            "" => None,
            "local" => Some(TokenLocality::Local),
            "global" => Some(TokenLocality::Global),
            _ => return Err(invalid("TokenLocality should be one of 'local' or 'global'")),
        };
        if let Some(ttl) = self.token_ttl.filter(|ttl| *ttl < TOKEN_TTL_MIN) {
            let ttl = GoDuration::from(ttl);
            let least = GoDuration::from(TOKEN_TTL_MIN);
            return Err(ApiError::server_error(format!("MaxTokenTTL {ttl} cannot be less than {least}")));
        }

        restore_redacted(&mut self.config, old).map_err(|reason| invalid(&reason))?;
        let config = AuthMethodConfig::decode(kind, &self.config).map_err(|reason| invalid(&reason))?;
        let mut method = AuthMethod {
            name: name.into(),
            kind: kind.into(),
            display_name: self.display_name,
            description: self.description,
            token_ttl: self.token_ttl.unwrap_or_default(),
            token_locality,
            config: self.config.to_string(),
            origin: Default::default(),
        };
        if method.is_oidc() {
            settle_tokens_of_people(&mut method)?;
        }
        Ok((method, config))
    }
}

/// Makes the tokens of people short-lived, and by default global. The defaults are stored, so that a read shows them.
fn settle_tokens_of_people(method: &mut AuthMethod) -> Result<(), ApiError> {
    if method.token_ttl > PERSON_TOKEN_TTL_MAX {
        let ttl = GoDuration::from(method.token_ttl);
        let most = GoDuration::from(PERSON_TOKEN_TTL_MAX);
        return Err(ApiError::server_error(format!("MaxTokenTTL {ttl} cannot be more than {most} for type \"oidc\"")));
    }
    if method.token_ttl.is_zero() {
        method.token_ttl = PERSON_TOKEN_TTL_DEFAULT;
    }
    method.token_locality.get_or_insert(TokenLocality::Global);
    Ok(())
}

/// Returns the error for an invalid auth method.
fn invalid(reason: &str) -> ApiError {
    ApiError::server_error(format!("Invalid Auth Method: {reason}"))
}

impl AuthMethodEntry {
    /// Returns `None` if the object is not an auth method. Lists omit the configuration.
    pub fn from_stored(stored: &Versioned<AclObject>, with_config: bool) -> Option<Self> {
        let AclObject::AuthMethod(method) = &stored.value else { return None };
        Some(Self {
            max_token_ttl: (!method.token_ttl.is_zero()).then(|| GoDuration::from(method.token_ttl).to_string()),
            name: method.name.to_string(),
            method_type: method.kind.to_string(),
            display_name: method.display_name.clone(),
            description: method.description.clone(),
            token_locality: method.token_locality.map_or("", TokenLocality::as_str).to_owned(),
            config: with_config.then(|| serde_json::from_value(redacted_config(method)).unwrap_or_default()),
            create_index: stored.created.0,
            modify_index: stored.modified.0,
        })
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::acl::AclChange;
    use tribune_core::{Command, FeatureLevel, Index};

    use super::*;
    use crate::json::{self, Layout};

    const CONFIG: &str = r#"{"ClaimMappings":{"name":"user"},"JWTValidationPubKeys":["k"]}"#;

    fn method(body: &str, old: Option<&AuthMethod>) -> Result<AuthMethod, String> {
        let read = || {
            let body = AuthMethodBody::decode(body.replace("CONFIG", CONFIG).as_bytes())?;
            let name = body.name_for(old.map_or("", |old| &old.name))?;
            Ok(body.into_method(&name, old)?.0)
        };
        read().map_err(|error: ApiError| format!("{} {}", error.status, error.message))
    }

    #[test]
    fn auth_method_round_trips() {
        let text = r#"{"MaxTokenTTL":"5m0s","Name":"j","Type":"jwt","DisplayName":"D","TokenLocality":"local","Config":CONFIG}"#;
        let method = method(text, None).unwrap();
        let stored = Versioned { value: AclObject::AuthMethod(method), created: Index(3), modified: Index(4) };
        let render = |with_config| {
            let shown = AuthMethodEntry::from_stored(&stored, with_config).unwrap();
            String::from_utf8(json::to_vec(&shown, Layout::Compact).unwrap()).unwrap()
        };
        let indexes = r#","CreateIndex":3,"ModifyIndex":4}"#;
        assert_eq!(render(true), format!("{}{indexes}", text.strip_suffix('}').unwrap().replace("CONFIG", CONFIG)));
        assert_eq!(render(false), format!("{}{indexes}", text.strip_suffix(r#","Config":CONFIG}"#).unwrap()));
        let again = render(true).replace(r#""Type":"jwt""#, r#""Hash":"x""#);
        let AclObject::AuthMethod(old) = &stored.value else { unreachable!() };
        assert_eq!(self::method(&again, Some(old)), Ok(old.clone()));
    }

    #[test]
    fn tokens_of_people_are_short_lived_and_global_and_need_a_feature_level() {
        let config = r#"{"OIDCDiscoveryURL":"https://p","OIDCClientID":"c","OIDCClientSecret":"s",
            "AllowedRedirectURIs":["http://localhost/back"]}"#;
        let oidc = |fields: &str| method(&format!(r#"{{{fields}"Name":"o","Type":"oidc","Config":{config}}}"#), None);
        let plain = oidc("").unwrap();
        assert_eq!((plain.token_ttl, plain.token_locality), (PERSON_TOKEN_TTL_DEFAULT, Some(TokenLocality::Global)));
        let set = oidc(r#""MaxTokenTTL":"24h","TokenLocality":"local","#).unwrap();
        assert_eq!((set.token_ttl, set.token_locality), (PERSON_TOKEN_TTL_MAX, Some(TokenLocality::Local)));
        assert!(oidc(r#""MaxTokenTTL":"25h","#).unwrap_err().contains("cannot be more than 24h"));

        let level = |method| {
            let change = AclChange::Put { object: AclObject::AuthMethod(method), is_new: true };
            Command::Acl(Box::new(change)).feature_level()
        };
        assert_eq!(level(plain), FeatureLevel::PEOPLE);
        assert_eq!(level(method(r#"{"Name":"j","Type":"jwt","Config":CONFIG}"#, None).unwrap()), FeatureLevel::FIRST);
    }

    #[test]
    fn invalid_auth_methods_return_consul_errors() {
        for (body, expected) in [
            ("{}", "500 Invalid Auth Method: no Name is set"),
            ("null", "500 Invalid Auth Method: no Name is set"),
            (r#"{"Name":"a b"}"#, "500 Invalid Auth Method: invalid Name. Only alphanumeric characters"),
            (r#"{"Name":"j"}"#, "500 Invalid Auth Method: Type should be one of: [jwt kubernetes oidc]"),
            (
                r#"{"Name":"j","Type":"aws-iam"}"#,
                "500 Invalid Auth Method: Type should be one of: [jwt kubernetes oidc]",
            ),
            (r#"{"Name":"j","Type":"jwt"}"#, "500 Invalid Auth Method: exactly one of 'JWTValidationPubKeys', "),
            (
                r#"{"Name":"j","Type":"jwt","TokenLocality":"x"}"#,
                "500 Invalid Auth Method: TokenLocality should be one",
            ),
            (r#"{"Name":"j","Type":"jwt","MaxTokenTTL":"30s"}"#, "500 MaxTokenTTL 30s cannot be less than 1m0s"),
            (r#"{"X":1}"#, "400 AuthMethod decoding failed: json: unknown field \"X\""),
            ("", "400 AuthMethod decoding failed: EOF"),
        ] {
            let refused = method(body, None).unwrap_err();
            assert!(refused.starts_with(expected), "{body}: {refused}");
        }

        let old = method(r#"{"Name":"j","Type":"jwt","Config":CONFIG}"#, None).unwrap();
        let refused = method(r#"{"Name":"x"}"#, Some(&old));
        assert_eq!(refused, Err("400 AuthMethod Name in URL and payload do not match".to_owned()));
        let refused = method(r#"{"Type":"kubernetes"}"#, Some(&old));
        assert_eq!(refused, Err("500 the Type field of an Auth Method is immutable".to_owned()));
    }
}
