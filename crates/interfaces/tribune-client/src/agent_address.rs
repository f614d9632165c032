//! The address of an agent: plain HTTP, HTTPS, or a Unix socket.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use reqwest::Url;
use tribune_core::fill_empty_host;

use crate::error::Error;

/// The address of one agent's HTTP API.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum AgentAddress {
    /// `http://host:port` or `https://host:port`. The port defaults to the scheme's (80 or 443). A path is the prefix
    /// under which a reverse proxy serves the API.
    Tcp(Url),
    /// `unix:///path/to/socket`.
    Unix(PathBuf),
}

impl AgentAddress {
    /// Returns the default address of a local agent.
    pub fn local() -> Self {
        Self::from_str("http://127.0.0.1:8500").unwrap_or_else(|_| Self::Unix(PathBuf::new()))
    }
}

impl FromStr for AgentAddress {
    type Err = Error;

    /// Parses `host:port`, `http://host:port`, `https://host:port` or `unix:///path`.
    fn from_str(text: &str) -> Result<Self, Error> {
        let refuse = |reason: &str| {
            Error::InvalidConfig(format!(
                "agent address {text:?} {reason}; use host:port, http://host:port, https://host:port or unix:///path"
            ))
        };
        if let Some(path) = text.strip_prefix("unix://") {
            return match path {
                "" => Err(refuse("has no socket path")),
                path => Ok(Self::Unix(PathBuf::from(path))),
            };
        }

        let full = if text.contains("://") { text.to_owned() } else { format!("http://{text}") };
        let url = Url::parse(&fill_empty_host(&full)).map_err(|error| refuse(&format!("is invalid ({error})")))?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err(refuse(&format!("has the unknown scheme {:?}", url.scheme())));
        }
        if url.path().trim_end_matches('/').ends_with("/v1") || url.query().is_some() || url.fragment().is_some() {
            return Err(refuse("must not end in /v1, a query or a fragment"));
        }
        if !url.username().is_empty() || url.password().is_some() {
            return Err(refuse("contains a username or password, which would appear in logs"));
        }
        Ok(Self::Tcp(url))
    }
}

impl fmt::Display for AgentAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(url) => f.write_str(url.as_str().trim_end_matches('/')),
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(input: &str, expected: &str) {
        assert_eq!(input.parse::<AgentAddress>().unwrap().to_string(), expected);
    }

    #[test]
    fn all_supported_address_forms_are_parsed() {
        check("127.0.0.1:8500", "http://127.0.0.1:8500");
        check("agent.example:8500", "http://agent.example:8500");
        check("[::1]:8500", "http://[::1]:8500");
        check("https://agent.example", "https://agent.example");
        check("http://localhost:8500/", "http://localhost:8500");
        check(":8500", "http://127.0.0.1:8500");
        check("https://proxy.example/consul/", "https://proxy.example/consul");
        check("unix:///run/tribune.sock", "unix:///run/tribune.sock");
    }

    #[test]
    fn address_path_prefixes_every_request() {
        for (base, path) in [("http://h", "/v1/kv/a"), ("http://h/x", "/x/v1/kv/a"), ("http://h/x/", "/x/v1/kv/a")] {
            let url = crate::kv::get("a").request.to_url(&base.parse().unwrap()).unwrap();
            assert_eq!(url.path(), path);
        }
    }

    #[test]
    fn invalid_address_error_lists_the_supported_forms() {
        for bad in ["", "unix://", "ftp://h:1", "http://h:99999", "http://h:1/v1", "http://u:p@h:1"] {
            let error = bad.parse::<AgentAddress>().unwrap_err().to_string();
            assert!(error.contains("use host:port"), "{bad:?}: {error}");
        }
    }
}
