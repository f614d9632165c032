//! The URL of an HTTP check or of a redirect.
//!
//! `reqwest::Url` follows the rules of browsers, which reject hosts that Consul accepts, such as `:80`, `web.1` and
//! `[fe80::1%25eth0]`, and which rewrite the path.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use reqwest::Url;

use crate::probe::dial::split_host_port;

// Unlike `PercentEncoded`, these keep delimiters and existing escapes, because they apply to a finished URL.
const QUERY_ESCAPES: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>');
const PATH_ESCAPES: &AsciiSet = &QUERY_ESCAPES.add(b'\\').add(b'^').add(b'`').add(b'{').add(b'|').add(b'}');

/// An HTTP or HTTPS URL. No field can break out of its line in a request.
#[derive(Clone)]
pub(super) struct ProbeUrl {
    pub(super) is_https: bool,
    /// The `Authorization` header for the user and password in the URL.
    pub(super) authorization: Option<String>,
    /// The host and optional port for the `Host` header.
    pub(super) authority: String,
    /// The `host:port` to connect to.
    pub(super) address: String,
    pub(super) path_and_query: String,
}

impl ProbeUrl {
    /// Parses an absolute URL. Errors do not quote it, because it may contain secrets.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let (scheme, rest) = text.trim().split_once("://").unwrap_or_default();
        let is_https = scheme.eq_ignore_ascii_case("https");
        if !is_https && !scheme.eq_ignore_ascii_case("http") {
            return Err("the URL must start with http:// or https://");
        }

        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (login, authority) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (host, port) = split_host_port(authority);
        let host = if authority.is_empty() { None } else { ascii_host(host) };
        let host = host.ok_or("the URL has no valid host")?;
        let number: u16 = match port {
            "" if is_https => 443,
            "" => 80,
            _ => port.parse().map_err(|_| "the URL has an invalid port")?,
        };

        // The zone of an IPv6 address has no meaning on another host.
        let name = host.split('%').next().unwrap_or_default();
        let bracketed = |host: &str| if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        Ok(Self {
            is_https,
            authorization: (!login.is_empty()).then(|| basic_authorization(login)),
            authority: if port.is_empty() { bracketed(name) } else { format!("{}:{number}", bracketed(name)) },
            address: format!("{}:{number}", bracketed(&host)),
            path_and_query: escape_target(path),
        })
    }

    /// Resolves a `Location` header. Only one without a host keeps `authorization` and `authority`.
    pub(super) fn join(&self, location: &str) -> Result<Self, &'static str> {
        if location.starts_with("//") {
            return Self::parse(&format!("{}:{location}", if self.is_https { "https" } else { "http" }));
        }
        let has_scheme = location.split(['/', '?', '#']).next().is_some_and(|first| first.contains(':'));
        if has_scheme {
            return Self::parse(location);
        }

        // Only the path and the query of the result are used.
        let base = Url::parse(&format!("relative://host{}", self.path_and_query));
        // Browsers, and so this parser, take a backslash for a slash.
        let location = location.replace('\\', "%5C");
        let joined = base.and_then(|base| base.join(&location)).map_err(|_| "the URL has an invalid path")?;
        let query = joined.query().map(|query| format!("?{query}")).unwrap_or_default();
        Ok(Self { path_and_query: escape_target(&format!("{}{query}", joined.path())), ..self.clone() })
    }

    pub(super) fn host(&self) -> &str {
        split_host_port(&self.address).0
    }
}

/// Decodes a host, and converts an internationalized name to Punycode.
fn ascii_host(host: &str) -> Option<String> {
    let host = percent_decode_str(host).decode_utf8().ok()?;
    if !host.is_ascii() {
        return Url::parse(&format!("http://{host}")).ok()?.host_str().map(str::to_owned);
    }
    let is_valid = host.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.then(|| host.into_owned())
}

fn basic_authorization(login: &str) -> String {
    let mut decoded: Vec<u8> = percent_decode_str(login).collect();
    if !login.contains(':') {
        decoded.push(b':');
    }
    format!("Basic {}", STANDARD.encode(decoded))
}

/// Turns the part of a URL after its authority into a request target.
fn escape_target(text: &str) -> String {
    let text = text.split('#').next().unwrap_or_default();
    let (path, query) = text.split_at(text.find('?').unwrap_or(text.len()));
    let path = if path.is_empty() { "/" } else { path };
    format!("{}{}", utf8_percent_encode(path, PATH_ESCAPES), utf8_percent_encode(query, QUERY_ESCAPES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_yield_address_host_target_and_login() {
        let base = ProbeUrl::parse("https://u@web/a/b?c").unwrap();
        for (location, expected) in [
            ("HTTP://web.1?a#b", "web.1:80 web.1 /?a"),
            ("http://:81/a/../%2e", "127.0.0.1:81 127.0.0.1:81 /a/../%2e"),
            ("http://[fe80::1%25eth0]/", "[fe80::1%eth0]:80 [fe80::1] /"),
            ("http://bücher.test/a |é?'|\r\nx", "xn--bcher-kva.test:80 xn--bcher-kva.test /a%20%7C%C3%A9?'|%0D%0Ax"),
            ("http://u%40:p@x@db:/", "db:80 db / Basic dUA6cEB4"),
            ("//db/x", "db:443 db /x"),
            ("../x?to=http://db", "web:443 web /x?to=http://db Basic dTo="),
            ("?d", "web:443 web /a/b?d Basic dTo="),
            ("/\\db", "web:443 web /%5Cdb Basic dTo="),
        ] {
            let url = base.join(location).unwrap();
            let parts = [url.address, url.authority, url.path_and_query, url.authorization.unwrap_or_default()];
            assert_eq!(parts.join(" ").trim_end(), expected);
        }
        for invalid in ["web:80", "unix:///run/socket", "http:///a", "http://a%0d%0ab/", "http://web:65536/"] {
            assert!(base.join(invalid).is_err(), "{invalid}");
        }
    }
}
