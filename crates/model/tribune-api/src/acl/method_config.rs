//! The configuration of an auth method by its type, and the decoding of the `kubernetes` type.

use serde_json::Value;
use tribune_core::acl::{
    AuthMethod, KubernetesCluster, LoginClaims, OIDC_METHOD, ServiceAccountClaims, TokenReviewConfig, TokenSecret,
};
use tribune_core::{Filter, FilterError};

use super::jwt::JwtConfig;
use super::oidc::{OIDC_CLIENT_SECRET, OidcConfig};
use crate::decode::{DecodeError, ObjectDecoder};

/// The auth method type that has Kubernetes review the tokens of service accounts.
pub const KUBERNETES_METHOD: &str = "kubernetes";

const REVIEWER_TOKEN_KEY: &str = "ServiceAccountJWT";
/// Replaces a secret in responses.
const REDACTED: &str = "hidden";

/// The secrets in the configurations of auth methods, which servers never show.
pub const METHOD_SECRETS: [MethodSecret; 2] = [
    MethodSecret { key: REVIEWER_TOKEN_KEY, recipient: ["Host", "CACert"] },
    MethodSecret { key: OIDC_CLIENT_SECRET, recipient: ["OIDCDiscoveryURL", "OIDCDiscoveryCACert"] },
];

/// A secret in the configuration of an auth method.
#[derive(Debug, Clone, Copy)]
pub struct MethodSecret {
    /// Its key.
    pub key: &'static str,
    /// The keys that say where it is sent. An update that changes one cannot keep the secret, because it could
    /// otherwise be read by sending it to another host.
    pub recipient: [&'static str; 2],
}

impl MethodSecret {
    /// Returns whether two configurations send the secret to the same host.
    pub fn has_same_recipient(&self, new: &Value, old: &Value) -> bool {
        self.recipient.iter().all(|key| config_text(new, key) == config_text(old, key))
    }

    /// Returns the secret under every spelling of its key.
    fn values_in(self, config: &mut Value) -> impl Iterator<Item = &mut Value> {
        let fields = config.as_object_mut().into_iter().flatten();
        let values = fields.filter(move |(key, _)| key.eq_ignore_ascii_case(self.key)).map(|(_, value)| value);
        values.filter(|value| value.as_str().is_some_and(|text| !text.is_empty()))
    }
}

/// The validated configuration of an auth method.
#[derive(Debug, Clone)]
pub enum AuthMethodConfig {
    /// The type `jwt`.
    Jwt(JwtConfig),
    /// The type `kubernetes`.
    Kubernetes(TokenReviewConfig),
    /// The type `oidc`.
    Oidc(Box<OidcConfig>),
}

impl AuthMethodConfig {
    /// The supported types, sorted.
    pub const TYPES: [&str; 3] = ["jwt", KUBERNETES_METHOD, OIDC_METHOD];

    /// Decodes the configuration of a stored method.
    pub fn of_method(method: &AuthMethod) -> Result<Self, String> {
        Self::decode(&method.kind, &serde_json::from_str(&method.config).map_err(|error| error.to_string())?)
    }

    /// Decodes the configuration of a method whose type is one of [`AuthMethodConfig::TYPES`].
    pub fn decode(kind: &str, config: &Value) -> Result<Self, String> {
        match kind {
            KUBERNETES_METHOD => decode_kubernetes(config).map(Self::Kubernetes),
            OIDC_METHOD => OidcConfig::decode(config).map(Box::new).map(Self::Oidc),
            _ => JwtConfig::decode(config).map(Self::Jwt),
        }
    }

    /// Returns whether a bind name may use a variable, such as `value.user`.
    pub(crate) fn has_variable(&self, name: &str) -> bool {
        match (self, name.split_once('.')) {
            (Self::Jwt(config), Some(("value", name))) => config.has_value(name),
            (Self::Oidc(config), Some(("value", name))) => config.claims.has_value(name),
            (Self::Kubernetes(_), Some(("serviceaccount", field))) => {
                ServiceAccountClaims::default().field(field).is_some()
            }
            _ => false,
        }
    }

    /// Checks that a selector refers only to the claims of this type.
    pub(crate) fn validate_selector(&self, selector: &str) -> Result<(), FilterError> {
        match self {
            Self::Jwt(_) | Self::Oidc(_) => Filter::compile::<LoginClaims>(selector).map(drop),
            Self::Kubernetes(_) => Filter::compile::<ServiceAccountClaims>(selector).map(drop),
        }
    }
}

/// Returns a method's configuration for a response.
pub(super) fn redacted_config(method: &AuthMethod) -> Value {
    // The configuration was serialized from JSON when the method was stored.
    let mut config = serde_json::from_str(&method.config).unwrap_or_default();
    for secret in METHOD_SECRETS {
        secret.values_in(&mut config).for_each(|value| *value = REDACTED.into());
    }
    config
}

/// Restores the secret in a configuration that a client has read and writes back.
pub(super) fn restore_redacted(config: &mut Value, old: Option<&AuthMethod>) -> Result<(), String> {
    let old: Value = old.and_then(|old| serde_json::from_str(&old.config).ok()).unwrap_or_default();
    for secret in METHOD_SECRETS {
        if !secret.values_in(config).any(|value| *value == REDACTED) {
            continue;
        }
        let MethodSecret { key, recipient: [host, authorities] } = secret;
        let stored = config_text(&old, key).unwrap_or_default();
        if stored.is_empty() || !secret.has_same_recipient(config, &old) {
            return Err(format!("Config.{key} must be given again when {host} or {authorities} changes"));
        }
        secret.values_in(config).for_each(|value| *value = stored.as_str().into());
    }
    Ok(())
}

/// Returns a text of a configuration as its decoder reads it, or `None` if that fails.
fn config_text(config: &Value, key: &'static str) -> Option<String> {
    ObjectDecoder::new(config.clone()).ok()?.take_text(&[key]).ok()
}

fn decode_kubernetes(config: &Value) -> Result<TokenReviewConfig, String> {
    const KEYS: [&str; 3] = ["Host", "CACert", REVIEWER_TOKEN_KEY];
    let decode = || -> Result<_, DecodeError> {
        let mut fields = ObjectDecoder::new(config.clone())?;
        let [host, authorities, token] = KEYS.map(|key| fields.take_text(&[key]));
        let read = ([host?, authorities?, token?], fields.take_texts(&["Audiences"])?);
        fields.finish(read)
    };
    let (given, audiences) = decode().map_err(|error| format!("error decoding config: {error}"))?;
    if given.iter().all(String::is_empty) {
        return Ok(TokenReviewConfig { cluster: None, audiences });
    }

    if let Some((key, _)) = KEYS.iter().zip(&given).find(|(_, value)| value.is_empty()) {
        return Err(format!("Config.{key} is required"));
    }

    let [host, authorities, token] = given;
    let cluster = KubernetesCluster { host, authorities, token: TokenSecret::new(token.trim()) };
    Ok(TokenReviewConfig { cluster: Some(cluster), audiences })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::acl::AuthMethodBody;

    fn store(config: &Value, old: Option<&AuthMethod>) -> Result<AuthMethod, String> {
        let body = json!({"Type": "kubernetes", "Config": config}).to_string();
        let stored = AuthMethodBody::decode(body.as_bytes()).unwrap().into_method("k", old);
        stored.map(|(method, _)| method).map_err(|error| error.message)
    }

    #[test]
    fn partial_cluster_config_is_rejected() {
        assert!(store(&Value::Null, None).is_ok() && store(&json!({"Audiences": ["a"]}), None).is_ok());
        assert_eq!(store(&json!({"CACert": "c"}), None).unwrap_err(), "Invalid Auth Method: Config.Host is required");
        assert!(store(&json!({"Audience": "a"}), None).unwrap_err().contains("Audience"));
    }

    #[test]
    fn the_reviewer_token_is_redacted_and_kept_only_for_the_same_cluster() {
        let old = store(&json!({"Host": "https://a", "CACert": "c", "serviceaccountjwt": "secret"}), None).unwrap();
        let mut read = redacted_config(&old);
        assert!(!read.to_string().contains("secret"));
        assert_eq!(store(&read, Some(&old)), Ok(old.clone()));
        read["Host"] = "https://b".into();
        assert!(store(&read, Some(&old)).unwrap_err().contains("must be given again"));
    }

    #[test]
    fn the_client_secret_is_redacted_and_kept_only_for_the_same_provider() {
        let store = |config: &Value, old| {
            let body = json!({"Type": "oidc", "Config": config}).to_string();
            AuthMethodBody::decode(body.as_bytes()).unwrap().into_method("o", old).map(|(method, _)| method)
        };
        let config = json!({
            "OIDCDiscoveryURL": "https://a", "OIDCClientID": "c", "oidcclientsecret": "hunter2",
            "AllowedRedirectURIs": ["http://localhost/back"],
        });
        let old = store(&config, None).unwrap();
        let read = redacted_config(&old);
        assert!(!read.to_string().contains("hunter2"));
        assert_eq!(store(&read, Some(&old)).unwrap(), old);
        assert!(store(&read, None).is_err());
        for key in ["OIDCDiscoveryURL", "OIDCDiscoveryCACert"] {
            let mut changed = read.clone();
            changed[key] = "https://b".into();
            assert!(store(&changed, Some(&old)).unwrap_err().message.contains("must be given again"), "{key}");
        }
    }

    #[test]
    fn rules_may_use_only_the_fields_of_a_service_account() {
        let config = AuthMethodConfig::Kubernetes(TokenReviewConfig::default());
        assert!(config.has_variable("serviceaccount.uid") && !config.has_variable("value.name"));
        assert!(config.validate_selector("serviceaccount.namespace == shop").is_ok());
        assert!(config.validate_selector("serviceaccount.nmae != default").is_err());
    }
}
