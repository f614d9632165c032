//! Strings that may contain secrets. `Display` and `Debug` mask them, and `expose_secret` returns the real value. They
//! are serialized unmasked, on disk and between nodes.

use std::fmt;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::model::SmallMap;

/// The placeholder for a secret in human-readable output.
pub const MASK: &str = "***";

/// Suffixes of the header and parameter names that hold secrets.
const SECRET_NAMES: [&str; 12] = [
    "authorization",
    "auth",
    "cookie",
    "token",
    "secret",
    "password",
    "passwd",
    "pwd",
    "key",
    "signature",
    "sig",
    "credential",
];

/// A URL. Its password and the parameters with secret names are masked.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretUrl(SmolStr);

/// Headers of a request. The values of those with secret names are masked.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretHeaders(SmallMap<Box<[SmolStr]>>);

impl SecretUrl {
    /// Returns the URL with its secrets unmasked.
    pub fn expose_secret(&self) -> &str {
        &self.0
    }

    /// Returns whether the URL is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<&str> for SecretUrl {
    fn from(url: &str) -> Self {
        Self(url.into())
    }
}

impl From<String> for SecretUrl {
    fn from(url: String) -> Self {
        Self(url.into())
    }
}

impl fmt::Display for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, rest) = self.0.split_once("://").unwrap_or(("", self.0.as_str()));
        if !scheme.is_empty() {
            write!(f, "{scheme}://")?;
        }

        let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        match authority.rsplit_once('@') {
            // Without a password the user name may be a token.
            Some((user, host)) => match user.split_once(':') {
                Some((name, _)) => write!(f, "{name}:{MASK}@{host}")?,
                None => write!(f, "{MASK}@{host}")?,
            },
            None => f.write_str(authority)?,
        }

        let Some((path, query)) = rest.split_once('?') else { return f.write_str(rest) };
        f.write_str(path)?;
        for (at, pair) in query.split('&').enumerate() {
            f.write_str(if at == 0 { "?" } else { "&" })?;
            match pair.split_once('=') {
                Some((name, _)) if is_secret(name) => write!(f, "{name}={MASK}")?,
                _ => f.write_str(pair)?,
            }
        }
        Ok(())
    }
}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

impl SecretHeaders {
    /// The headers with their secrets.
    pub fn expose_secret(&self) -> &SmallMap<Box<[SmolStr]>> {
        &self.0
    }

    /// Returns the headers with secret values masked.
    pub fn masked_headers(&self) -> impl Iterator<Item = (&str, Vec<&str>)> {
        self.0.iter().map(|(name, values)| {
            let shown = |value| if is_secret(name) { MASK } else { value };
            (name.as_str(), values.iter().map(|value| shown(value.as_str())).collect())
        })
    }
}

impl FromIterator<(SmolStr, Box<[SmolStr]>)> for SecretHeaders {
    fn from_iter<I: IntoIterator<Item = (SmolStr, Box<[SmolStr]>)>>(headers: I) -> Self {
        Self(headers.into_iter().collect())
    }
}

impl fmt::Debug for SecretHeaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.masked_headers()).finish()
    }
}

fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|ending| name.ends_with(ending))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_secrets_are_redacted() {
        for (url, shown) in [
            ("http://u:PW@127.0.0.1:2/", "http://u:***@127.0.0.1:2/"),
            ("https://u:a@b:c@host?x=1", "https://u:***@host?x=1"),
            ("https://ghp_PW@host/a", "https://***@host/a"),
            (
                "http://h/a?page=1&api_key=PW&X-Amz-Signature=PW&TOKEN=PW=&flag",
                "http://h/a?page=1&api_key=***&X-Amz-Signature=***&TOKEN=***&flag",
            ),
            ("http://10.0.0.1:80/user@example.org?a=b@c", "http://10.0.0.1:80/user@example.org?a=b@c"),
            ("not a url", "not a url"),
            ("", ""),
        ] {
            let secret = SecretUrl::from(url);
            assert_eq!(secret.to_string(), shown);
            assert_eq!(secret.expose_secret(), url);
            assert!(!format!("{secret:?}").contains("PW"));
        }
    }

    #[test]
    fn header_secrets_are_redacted() {
        let value = |text: &str| -> Box<[SmolStr]> { [text.into()].into() };
        let named = ["Authorization", "X-Consul-Token", "Cookie", "X-API-Key"].map(|name| (name, "PW"));
        let headers = named.into_iter().chain([("Accept", "text/html")]);
        let headers: SecretHeaders = headers.map(|(name, text)| (name.into(), value(text))).collect();
        let shown = format!("{headers:?}");
        assert!(!shown.contains("PW") && shown.contains("text/html"), "{shown}");
    }
}
