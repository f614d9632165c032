//! How an `oidc` auth method is registered with its OpenID provider, and where a sign-in may return to.

use super::jwt::JwtAlgorithm;
use super::object::TokenSecret;

/// The auth method type with which people sign in at an OpenID provider.
pub const OIDC_METHOD: &str = "oidc";

/// The beginnings of redirect addresses whose port is free.
const LOOPBACK_ORIGINS: [&str; 3] = ["http://localhost", "http://127.0.0.1", "http://[::1]"];

/// A client of an OpenID provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OidcClient {
    /// The issuer, which is also the provider's URL.
    pub issuer: String,
    /// PEM-encoded CA certificates for the provider. Empty uses the default roots.
    pub authorities: String,
    /// The client ID.
    pub id: String,
    /// The client secret, which never leaves the servers except for the provider.
    pub secret: TokenSecret,
    /// The scopes to request besides `openid`. Empty requests those that name a person.
    pub scopes: Vec<String>,
    /// The authentication context classes, of which a sign-in must have one. Empty accepts any.
    pub acr_values: Vec<String>,
    /// The accepted signature algorithms.
    pub algorithms: Vec<JwtAlgorithm>,
}

/// Returns whether a sign-in may return to `uri`. It must equal a listed address, except for the port of a loopback
/// address, which a program chooses when it starts (RFC 8252, section 7.3).
pub fn is_listed_redirect(listed: &[String], uri: &str) -> bool {
    let loopback = without_loopback_port(uri);
    listed.iter().any(|listed| listed == uri || (loopback.is_some() && without_loopback_port(listed) == loopback))
}

/// Splits a loopback address into what precedes its port and what follows it.
fn without_loopback_port(uri: &str) -> Option<(&str, &str)> {
    let origin = LOOPBACK_ORIGINS.into_iter().find(|origin| uri.starts_with(origin))?;
    let rest = &uri[origin.len()..];
    let (port, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let is_port = |digits: &str| !digits.starts_with('+') && digits.parse::<u16>().is_ok();
    (port.is_empty() || port.strip_prefix(':').is_some_and(is_port)).then_some((origin, path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_port_of_a_loopback_redirect_may_differ() {
        let listed = ["https://ui.example.com/back", "http://localhost:8550/back", "http://[::1]/back"];
        for (uri, expected) in [
            ("https://ui.example.com/back", true),
            ("http://localhost:8550/back", true),
            ("http://localhost:1/back", true),
            ("http://localhost/back", true),
            ("http://[::1]:4000/back", true),
            ("https://ui.example.com:444/back", false),
            ("https://ui.example.com/back/", false),
            ("https://ui.example.com/back?x", false),
            ("https://localhost:8550/back", false),
            ("http://127.0.0.1:8550/back", false),
            ("http://localhost:8550/other", false),
            ("http://localhost.example.com/back", false),
            ("http://localhost:80@example.com/back", false),
            ("http://localhost:70000/back", false),
            ("http://localhost:+1/back", false),
            ("", false),
        ] {
            assert_eq!(is_listed_redirect(&listed.map(str::to_owned), uri), expected, "{uri}");
        }
    }
}
