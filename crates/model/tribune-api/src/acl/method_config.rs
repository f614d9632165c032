//! The configuration of an auth method by its type, and the decoding of the `kubernetes` type.

use serde_json::Value;
use tribune_core::acl::{
    AuthMethod, KubernetesCluster, LoginClaims, ServiceAccountClaims, TokenReviewConfig, TokenSecret,
};
use tribune_core::{Filter, FilterError};

use super::jwt::JwtConfig;
use crate::decode::{DecodeError, ObjectDecoder};

/// The auth method type that has Kubernetes review the tokens of service accounts.
pub const KUBERNETES_METHOD: &str = "kubernetes";

const REVIEWER_TOKEN_KEY: &str = "ServiceAccountJWT";
/// Replaces the reviewer's token in responses.
const REDACTED: &str = "hidden";

/// The validated configuration of an auth method.
#[derive(Debug, Clone)]
pub enum AuthMethodConfig {
    /// The type `jwt`.
    Jwt(JwtConfig),
    /// The type `kubernetes`.
    Kubernetes(TokenReviewConfig),
}

impl AuthMethodConfig {
    /// The supported types, sorted.
    pub const TYPES: [&str; 2] = ["jwt", KUBERNETES_METHOD];

    /// Decodes the configuration of a stored method.
    pub fn of_method(method: &AuthMethod) -> Result<Self, String> {
        Self::decode(&method.kind, &serde_json::from_str(&method.config).map_err(|error| error.to_string())?)
    }

    /// Decodes the configuration of a method whose type is one of [`AuthMethodConfig::TYPES`].
    pub fn decode(kind: &str, config: &Value) -> Result<Self, String> {
        match kind {
            KUBERNETES_METHOD => decode_kubernetes(config).map(Self::Kubernetes),
            _ => JwtConfig::decode(config).map(Self::Jwt),
        }
    }

    /// Returns whether a bind name may use a variable, such as `value.user`.
    pub(crate) fn has_variable(&self, name: &str) -> bool {
        match (self, name.split_once('.')) {
            (Self::Jwt(config), Some(("value", name))) => config.has_value(name),
            (Self::Kubernetes(_), Some(("serviceaccount", field))) => {
                ServiceAccountClaims::default().field(field).is_some()
            }
            _ => false,
        }
    }

    /// Checks that a selector refers only to the claims of this type.
    pub(crate) fn validate_selector(&self, selector: &str) -> Result<(), FilterError> {
        match self {
            Self::Jwt(_) => Filter::compile::<LoginClaims>(selector).map(drop),
            Self::Kubernetes(_) => Filter::compile::<ServiceAccountClaims>(selector).map(drop),
        }
    }
}

/// Returns a method's configuration for a response.
pub(super) fn redacted_config(method: &AuthMethod) -> Value {
    // The configuration was serialized from JSON when the method was stored.
    let mut config = serde_json::from_str(&method.config).unwrap_or_default();
    reviewer_tokens(&mut config).for_each(|token| *token = REDACTED.into());
    config
}

/// Restores the reviewer's token in a configuration that a client has read and writes back. The cluster must be the
/// same, because the token could otherwise be read by sending it to another host.
pub(super) fn restore_redacted(config: &mut Value, old: Option<&AuthMethod>) -> Result<(), String> {
    if !reviewer_tokens(config).any(|token| *token == REDACTED) {
        return Ok(());
    }
    let new = decode_kubernetes(config)?.cluster;
    let old = match old.map(AuthMethodConfig::of_method) {
        Some(Ok(AuthMethodConfig::Kubernetes(old))) => old.cluster,
        _ => None,
    };
    let same = old.zip(new).filter(|(old, new)| (&old.host, &old.authorities) == (&new.host, &new.authorities));
    let (old, _) = same.ok_or("Config.ServiceAccountJWT must be given again when Host or CACert changes")?;
    reviewer_tokens(config).for_each(|token| *token = old.token.expose_secret().into());
    Ok(())
}

/// Returns the reviewer's token under every spelling of its key.
fn reviewer_tokens(config: &mut Value) -> impl Iterator<Item = &mut Value> {
    let fields = config.as_object_mut().into_iter().flatten();
    let tokens = fields.filter(|(key, _)| key.eq_ignore_ascii_case(REVIEWER_TOKEN_KEY)).map(|(_, token)| token);
    tokens.filter(|token| token.as_str().is_some_and(|token| !token.is_empty()))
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
    fn rules_may_use_only_the_fields_of_a_service_account() {
        let config = AuthMethodConfig::Kubernetes(TokenReviewConfig::default());
        assert!(config.has_variable("serviceaccount.uid") && !config.has_variable("value.name"));
        assert!(config.validate_selector("serviceaccount.namespace == shop").is_ok());
        assert!(config.validate_selector("serviceaccount.nmae != default").is_err());
    }
}
