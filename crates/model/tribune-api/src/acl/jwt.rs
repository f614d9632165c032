//! Configuration of JWT auth methods, and validation and mapping of the claims of a token with a verified signature.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use smol_str::SmolStr;
use tribune_core::Timestamp;
use tribune_core::acl::{JwtAlgorithm, JwtKeySource, LoginClaims};

use crate::decode::{DecodeError, DecodeReason, ObjectDecoder, decode_text, decode_texts};
use crate::duration::GoDuration;

/// Assumed lifetime of a token that lacks an expiration or start time. In seconds, like all leeways here.
const LIFETIME_SECONDS: i64 = 150;

/// Default tolerance for clock skew between the token issuer and the servers.
const CLOCK_SKEW_SECONDS: i64 = 60;

/// Consul's error for a configuration without a source of keys, or with several.
const NEEDS_ONE_SOURCE: &str =
    "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' must be set for type \"jwt\"";

/// Configuration of a JWT auth method: the tokens it accepts and the claims it maps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtConfig {
    /// Source of the verification keys.
    pub keys: JwtKeySource,
    /// Accepted signature algorithms.
    pub algorithms: Vec<JwtAlgorithm>,
    issuer: String,
    pub(super) audiences: Vec<String>,
    /// Maps from claim to the name of a single value, and from claim to the name of a list.
    value_claims: BTreeMap<String, String>,
    list_claims: BTreeMap<String, String>,
    expiration_leeway: i64,
    not_before_leeway: i64,
    clock_skew: i64,
}

/// The reason a token's claims were rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidClaims(String);

impl InvalidClaims {
    pub(super) fn new(reason: &str) -> Self {
        Self(format!("error validating claims: {reason}"))
    }
}

impl JwtConfig {
    /// Decodes a configuration. Errors use Consul's wording.
    pub fn decode(config: &Value) -> Result<Self, String> {
        let fields = ObjectDecoder::new(config.clone()).map_err(describe_config_error)?;
        Self::decode_rest(fields, NEEDS_ONE_SOURCE)
    }

    /// Decodes all fields that are left. `needs_source` is the error if they do not name exactly one source of keys.
    pub(super) fn decode_rest(fields: ObjectDecoder, needs_source: &str) -> Result<Self, String> {
        let fields = ConfigFields::decode(fields).map_err(describe_config_error)?;
        let keys = fields.key_source()?.ok_or(needs_source)?;

        let algorithms = match fields.algorithms.as_slice() {
            [] => vec![JwtAlgorithm::Rs256],
            names => names.iter().map(|name| parse_algorithm(name)).collect::<Result<_, _>>()?,
        };

        check_names("ClaimMappings", &fields.value_claims)?;
        check_names("ListClaimMappings", &fields.list_claims)?;
        Ok(Self {
            keys,
            algorithms,
            issuer: fields.issuer,
            audiences: fields.audiences,
            value_claims: fields.value_claims,
            list_claims: fields.list_claims,
            expiration_leeway: leeway_seconds(fields.expiration_leeway, LIFETIME_SECONDS),
            not_before_leeway: leeway_seconds(fields.not_before_leeway, LIFETIME_SECONDS),
            clock_skew: leeway_seconds(fields.clock_skew, CLOCK_SKEW_SECONDS),
        })
    }

    /// Returns whether a claim is mapped to a single value with this name.
    pub fn has_value(&self, name: &str) -> bool {
        self.value_claims.values().any(|known| known == name)
    }

    /// Validates a token's times, issuer and audience at `now`, and returns its mapped claims.
    pub fn read_claims(&self, claims: &Value, now: Timestamp) -> Result<LoginClaims, InvalidClaims> {
        self.check_claims(claims, now)?;
        self.map_claims(&[claims])
    }

    /// Returns whether a claim that the configuration maps is missing.
    pub(super) fn lacks_mapped_claim(&self, claims: &Value) -> bool {
        self.value_claims.keys().chain(self.list_claims.keys()).any(|claim| find_claim(claims, claim).is_none())
    }

    pub(super) fn check_claims(&self, claims: &Value, now: Timestamp) -> Result<(), InvalidClaims> {
        self.check_times(claims, i64::try_from(now.0 / 1000).unwrap_or(i64::MAX))?;
        let refuse = |reason: &str| Err(InvalidClaims::new(reason));
        let issuer = claims.get("iss").and_then(Value::as_str).unwrap_or_default();
        let is_of_provider = match &self.keys {
            JwtKeySource::Discovery { issuer: provider, .. } => issuer == provider,
            JwtKeySource::Given(_) | JwtKeySource::KeySet { .. } => true,
        };
        if !is_of_provider || !self.issuer.is_empty() && issuer != self.issuer {
            return refuse("invalid issuer claim (iss)");
        }

        let audiences = audiences_of(claims)?;
        if self.audiences.is_empty() && !audiences.is_empty() {
            return refuse("audience claim found in JWT but no audiences are bound");
        }
        if !self.audiences.is_empty() && !audiences.iter().any(|named| self.audiences.iter().any(|it| it == named)) {
            return refuse("aud claim does not match any bound audience");
        }
        Ok(())
    }

    /// Checks `iat`, `nbf` and `exp`. A missing start or end time is derived from the other one and the leeway.
    fn check_times(&self, claims: &Value, now: i64) -> Result<(), InvalidClaims> {
        let [issued, not_before, expires] = ["iat", "nbf", "exp"].map(|name| time_claim(claims, name));
        let issued = issued?;
        let not_before = not_before?;
        let expires = expires?;
        let begin = not_before.max(issued);
        let refusal = || InvalidClaims("no issue time, notbefore, or expiration time encoded in token".to_owned());
        let end = expires.or(begin.map(|begin| begin.saturating_add(self.expiration_leeway))).ok_or_else(refusal)?;
        let begin = not_before.or(issued).unwrap_or(end.saturating_sub(self.not_before_leeway));
        let refuse = |reason: &str| Err(InvalidClaims::new(reason));
        if now.saturating_add(self.clock_skew) < begin {
            return refuse("token not valid yet (nbf)");
        }

        if now.saturating_sub(self.clock_skew) > end {
            return refuse("token is expired (exp)");
        }
        if issued.is_some_and(|issued| now.saturating_add(self.clock_skew) < issued) {
            return refuse("token issued in the future (iat)");
        }
        Ok(())
    }

    /// Maps each claim from the first of `sources` that has it.
    pub(super) fn map_claims(&self, sources: &[&Value]) -> Result<LoginClaims, InvalidClaims> {
        let find = |claim: &str| sources.iter().find_map(|claims| find_claim(claims, claim));
        let mut read = LoginClaims::default();
        for (claim, name) in &self.value_claims {
            if let Some(value) = find(claim) {
                let refusal =
                    || InvalidClaims(format!("error converting claim '{claim}' to string: not a scalar value"));
                read.values.insert(name.into(), scalar_text(value).ok_or_else(refusal)?);
            }
        }

        for (claim, name) in &self.list_claims {
            if let Some(value) = find(claim) {
                let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
                let texts = items.iter().map(|item| scalar_text(item).map(SmolStr::from)).collect::<Option<_>>();
                let refusal = || InvalidClaims(format!("{claim:?} list claim could not be converted to string list"));
                read.lists.insert(name.into(), texts.ok_or_else(refusal)?);
            }
        }
        Ok(read)
    }
}

/// The raw configuration fields.
struct ConfigFields {
    public_keys: Vec<String>,
    key_set: (String, String),
    discovery: (String, String),
    algorithms: Vec<String>,
    issuer: String,
    audiences: Vec<String>,
    value_claims: BTreeMap<String, String>,
    list_claims: BTreeMap<String, String>,
    expiration_leeway: GoDuration,
    not_before_leeway: GoDuration,
    clock_skew: GoDuration,
}

impl ConfigFields {
    fn decode(mut fields: ObjectDecoder) -> Result<Self, DecodeError> {
        let read = Self {
            public_keys: take_texts(&mut fields, "JWTValidationPubKeys")?,
            key_set: (fields.take_text(&["JWKSURL"])?, fields.take_text(&["JWKSCACert"])?),
            discovery: (fields.take_text(&["OIDCDiscoveryURL"])?, fields.take_text(&["OIDCDiscoveryCACert"])?),
            algorithms: take_texts(&mut fields, "JWTSupportedAlgs")?,
            issuer: fields.take_text(&["BoundIssuer"])?,
            audiences: take_texts(&mut fields, "BoundAudiences")?,
            value_claims: fields.take_text_map(&["ClaimMappings"])?,
            list_claims: fields.take_text_map(&["ListClaimMappings"])?,
            expiration_leeway: fields.take_go_duration(&["ExpirationLeeway"])?.unwrap_or_default(),
            not_before_leeway: fields.take_go_duration(&["NotBeforeLeeway"])?.unwrap_or_default(),
            clock_skew: fields.take_go_duration(&["ClockSkewLeeway"])?.unwrap_or_default(),
        };
        fields.finish(read)
    }

    fn key_source(&self) -> Result<Option<JwtKeySource>, String> {
        for ((url, authorities), name, of) in
            [(&self.key_set, "JWKSCACert", "JWKSURL"), (&self.discovery, "OIDCDiscoveryCACert", "OIDCDiscoveryURL")]
        {
            if url.is_empty() && !authorities.is_empty() {
                return Err(format!("'{name}' should not be set unless '{of}' is set"));
            }
        }
        match (self.public_keys.as_slice(), &self.key_set, &self.discovery) {
            ([_, ..], (none, _), (neither, _)) if none.is_empty() && neither.is_empty() => {
                Ok(Some(JwtKeySource::Given(self.public_keys.clone())))
            }
            ([], (url, authorities), (none, _)) if !url.is_empty() && none.is_empty() => {
                Ok(Some(JwtKeySource::KeySet { url: url.clone(), authorities: authorities.clone() }))
            }
            ([], (none, _), (issuer, authorities)) if none.is_empty() && !issuer.is_empty() => {
                Ok(Some(JwtKeySource::Discovery { issuer: issuer.clone(), authorities: authorities.clone() }))
            }
            _ => Ok(None),
        }
    }
}

/// Words a decoding error as Consul does.
pub(super) fn describe_config_error(error: DecodeError) -> String {
    let reason = match &error.reason {
        DecodeReason::UnknownField { name, .. } => format!("'' has invalid keys: {name}"),
        _ => error.to_string(),
    };
    format!("error decoding config: {reason}")
}

/// Takes a list of strings, or a single string in its place.
pub(super) fn take_texts(fields: &mut ObjectDecoder, key: &'static str) -> Result<Vec<String>, DecodeError> {
    let texts = fields.take_nested(&[key], |value| match value {
        Value::String(text) if text.is_empty() => Ok(Vec::new()),
        Value::String(text) => Ok(vec![text]),
        other => decode_texts(other),
    });
    Ok(texts?.unwrap_or_default())
}

fn parse_algorithm(name: &str) -> Result<JwtAlgorithm, String> {
    JwtAlgorithm::parse(name).ok_or_else(|| match name {
        "ES512" => "Invalid supported algorithm: ES512 is not supported here, use ES256 or ES384".to_owned(),
        _ => format!("Invalid supported algorithm: {name}"),
    })
}

fn check_names(field: &str, mappings: &BTreeMap<String, String>) -> Result<(), String> {
    let mut names = BTreeSet::new();
    let repeated = mappings.values().find(|name| !names.insert(*name));
    repeated.map_or(Ok(()), |name| Err(format!("{field} contains multiple mappings for key {name:?}")))
}

/// Zero selects the default; a negative value disables the leeway.
fn leeway_seconds(set: GoDuration, default: i64) -> i64 {
    if set.0 == 0 { default } else { set.0.max(0) / 1_000_000_000 }
}

/// Returns a time claim in seconds. Zero counts as absent, as in Go.
fn time_claim(claims: &Value, name: &str) -> Result<Option<i64>, InvalidClaims> {
    match claims.get(name) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Number(number)) => {
            let seconds = number.as_i64().or_else(|| number.as_f64().map(|float| float as i64));
            Ok(seconds.filter(|seconds| *seconds != 0))
        }
        Some(_) => Err(InvalidClaims(format!("error validating claims: {name} is not a timestamp"))),
    }
}

pub(super) fn audiences_of(claims: &Value) -> Result<Vec<String>, InvalidClaims> {
    match claims.get("aud").cloned() {
        None | Some(Value::Null) => Ok(Vec::new()),
        Some(Value::Array(items)) => items.into_iter().map(decode_text).collect(),
        Some(one) => decode_text(one).map(|one| vec![one]),
    }
    .map_err(|_| InvalidClaims("error validating claims: aud is not a list of strings".to_owned()))
}

/// Looks up a claim by name, or by JSON pointer if it starts with a slash.
fn find_claim<'a>(claims: &'a Value, claim: &str) -> Option<&'a Value> {
    let found = if claim.starts_with('/') { claims.pointer(claim) } else { claims.get(claim) };
    found.filter(|value| !value.is_null())
}

fn scalar_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: i64 = 1_800_000_000;

    fn config(fields: Value) -> Result<JwtConfig, String> {
        let mut config = json!({"JWTValidationPubKeys": ["k"]});
        config.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        JwtConfig::decode(&config)
    }

    fn read(fields: Value, claims: Value) -> Result<LoginClaims, String> {
        let now = Timestamp(u64::try_from(NOW).unwrap() * 1000);
        config(fields).unwrap().read_claims(&claims, now).map_err(|error| error.to_string())
    }

    #[test]
    fn invalid_configs_return_consul_errors() {
        for (fields, expected) in [
            (json!({"X": 1}), "error decoding config: '' has invalid keys: X"),
            (json!({"BoundAudiences": [1]}), "error decoding config: "),
            (json!({"JWKSURL": "http://x"}), "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL'"),
            (json!({"JWTValidationPubKeys": []}), "exactly one of "),
            (json!({"JWTValidationPubKeys": [], "JWKSURL": "a", "OIDCDiscoveryURL": "b"}), "exactly one of "),
            (json!({"OIDCDiscoveryCACert": "x"}), "'OIDCDiscoveryCACert' should not be set unless 'OIDCDiscoveryURL'"),
            (json!({"JWTSupportedAlgs": ["HS256"]}), "Invalid supported algorithm: HS256"),
            (json!({"JWTSupportedAlgs": ["RS256", "none"]}), "Invalid supported algorithm: none"),
            (json!({"JWTSupportedAlgs": "ES512"}), "Invalid supported algorithm: ES512"),
            (json!({"ClaimMappings": {"a": "x", "b": "x"}}), "ClaimMappings contains multiple mappings for key \"x\""),
        ] {
            let refused = config(fields.clone()).unwrap_err();
            assert!(refused.starts_with(expected), "{fields}: {refused}");
        }

        let alone = JwtConfig::decode(&json!({"jwksurl": "https://x", "JWKSCACert": "pem"})).unwrap();
        assert_eq!(alone.keys, JwtKeySource::KeySet { url: "https://x".into(), authorities: "pem".into() });
        assert_eq!(alone.algorithms, [JwtAlgorithm::Rs256]);
    }

    #[test]
    fn token_validity_period_is_enforced() {
        let early = "token not valid yet (nbf)";
        let late = "token is expired (exp)";
        let future = "token issued in the future";
        let none = json!({"ClockSkewLeeway": -1, "NotBeforeLeeway": -1, "ExpirationLeeway": -1});
        for (config, claims, expected) in [
            (json!({}), json!({"iat": NOW - 10, "exp": NOW + 300}), ""),
            (json!({}), json!({"iat": NOW - 1000, "exp": NOW - 30}), ""),
            (json!({}), json!({"iat": NOW - 1000, "exp": NOW - 100}), late),
            (json!({}), json!({"iat": NOW, "exp": -5}), late),
            (json!({}), json!({"iat": NOW, "exp": (NOW + 300) as f64 + 0.5}), ""),
            (json!({}), json!({"nbf": NOW + 500, "exp": NOW + 900}), early),
            (json!({}), json!({"iat": NOW + 30, "exp": NOW + 300}), ""),
            (json!({}), json!({"iat": NOW + 100, "nbf": NOW - 10, "exp": NOW + 300}), future),
            (json!({}), json!({"exp": NOW + 300}), early),
            (json!({}), json!({"exp": NOW + 100}), ""),
            (json!({}), json!({"iat": NOW - 100}), ""),
            (json!({}), json!({"iat": NOW - 1000}), late),
            (json!({"ExpirationLeeway": 1_000_000_000_000_i64}), json!({"iat": NOW - 900}), ""),
            (json!({"ExpirationLeeway": "1000s"}), json!({"iat": NOW - 900}), ""),
            (none.clone(), json!({"iat": NOW - 1000, "exp": NOW - 1}), late),
            (none.clone(), json!({"exp": NOW + 30}), early),
            (none, json!({"iat": NOW - 1}), late),
            (json!({}), json!({}), "no issue time, notbefore, or expiration time encoded in token"),
            (json!({}), json!({"exp": 0, "iat": null}), "no issue time, notbefore, or expiration time"),
            (json!({}), json!({"exp": "9999999999"}), "exp is not a timestamp"),
            (json!({}), json!({"exp": i64::MAX, "iat": i64::MIN}), ""),
            (json!({}), json!([NOW]), "no issue time"),
        ] {
            let found = read(config, claims.clone()).err().unwrap_or_default();
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{claims}: {found}");
        }
    }

    #[test]
    fn wrong_issuer_or_audience_is_rejected() {
        let bound = json!({"BoundIssuer": "iss", "BoundAudiences": ["a", "b"]});
        for (config, claims, expected) in [
            (bound.clone(), json!({"iss": "iss", "aud": "a"}), ""),
            (bound.clone(), json!({"iss": "iss", "aud": ["x", "b"]}), ""),
            (bound.clone(), json!({"iss": "iss", "aud": "x"}), "aud claim does not match any bound audience"),
            (bound.clone(), json!({"iss": "iss"}), "aud claim does not match any bound audience"),
            (bound.clone(), json!({"iss": "iss", "aud": {"a": "a"}}), "aud is not a list"),
            (bound.clone(), json!({"iss": "ISS", "aud": "a"}), "invalid issuer claim (iss)"),
            (bound, json!({"aud": "a"}), "invalid issuer claim (iss)"),
            (json!({}), json!({"aud": "a"}), "audience claim found in JWT but no audiences are bound"),
            (json!({}), json!({"aud": []}), ""),
            (
                json!({"JWTValidationPubKeys": [], "OIDCDiscoveryURL": "https://p"}),
                json!({"iss": "https://q"}),
                "invalid issuer claim (iss)",
            ),
        ] {
            let mut claims = claims;
            claims["iat"] = NOW.into();
            let found = read(config, claims.clone()).err().unwrap_or_default();
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{claims}: {found}");
        }
    }

    #[test]
    fn claim_mappings_are_applied() {
        let mappings = json!({
            "ClaimMappings": {"name": "user", "/a/b": "flag", "n": "number", "none": "none"},
            "ListClaimMappings": {"groups": "groups", "name": "names"},
        });
        let claims = json!({"iat": NOW, "name": "Ann", "a": {"b": true}, "n": 5, "groups": [1, "eng"], "other": "x"});
        let read_claims = read(mappings.clone(), claims).unwrap();
        let values = [("flag", "true"), ("number", "5"), ("user", "Ann")];
        assert_eq!(read_claims.values, values.map(|(name, text)| (name.into(), text.to_owned())).into());
        let lists = [("groups", vec!["1".into(), "eng".into()]), ("names", vec!["Ann".into()])];
        assert_eq!(read_claims.lists, lists.map(|(name, list)| (name.into(), list)).into());
        for claims in [json!({"iat": NOW, "name": ["x"]}), json!({"iat": NOW, "groups": {"a": 1}})] {
            assert!(read(mappings.clone(), claims).is_err());
        }
    }
}
