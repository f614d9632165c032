//! Protects an agent from web pages open on its host, limiting them to what the configuration allows.
//!
//! With DNS rebinding, a page points its own name at this host and then reads and writes as the same origin. Local
//! clients, and every page that writes, must therefore use one of the agent's own names. With cross-site request
//! forgery, a page of another origin sends requests without seeing the responses. Browsers reveal this in the `Origin`
//! and `Sec-Fetch-Site` headers.

use std::net::{IpAddr, SocketAddrV4};

use http::header::{ACCESS_CONTROL_ALLOW_ORIGIN, HOST, ORIGIN};
use http::uri::{Authority, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri};

/// The domain reserved for loopback (RFC 6761).
const LOCALHOST: &str = "localhost";

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// The names of this agent, and the origins whose pages may use it.
#[derive(Debug, Clone, Default)]
pub struct CrossSiteGuard {
    /// Host names in lower case.
    names: Vec<String>,
    /// The subset of names whose pages may write, on any port (`http_config.allowed_hosts`).
    writers: Vec<String>,
    /// Domains, including their subdomains.
    domains: Vec<String>,
    /// The origin that may read responses (`http_config.response_headers`).
    allowed_origin: Option<HeaderValue>,
}

impl CrossSiteGuard {
    /// Creates the guard of an agent with the host names `own_names` and the DNS domains `domains`. The other arguments
    /// are the settings of the same name in `http_config`.
    pub fn new(
        own_names: &[&str],
        domains: &[String],
        allowed_hosts: &[String],
        response_headers: &[(HeaderName, HeaderValue)],
    ) -> Self {
        let normalize = |name: &str| name.trim_matches('.').to_ascii_lowercase();
        let writers: Vec<String> = allowed_hosts.iter().map(String::as_str).map(normalize).collect();
        let names = writers.iter().cloned().chain(own_names.iter().copied().map(normalize)).collect();
        let domains = domains.iter().map(String::as_str).chain([LOCALHOST]).map(normalize).collect();
        let origin_header = response_headers.iter().find(|(name, _)| *name == ACCESS_CONTROL_ALLOW_ORIGIN);

        Self { names, writers, domains, allowed_origin: origin_header.map(|(_, value)| value.clone()) }
    }

    /// Returns the reason to reject a request, if any. `client` is the peer address of a plaintext connection. Over TLS
    /// it is `None`, because the certificate that the browser verified already proves the name.
    pub fn refusal_reason<B>(&self, request: &Request<B>, client: Option<IpAddr>) -> Option<String> {
        let host = || requested_authority(request.uri(), request.headers());
        let is_local = client.is_some_and(|client| client.to_canonical().is_loopback());
        if is_local
            && !names_ipv4_address(request)
            && let Some(host) = host()
            && let name = host.host()
            && !self.is_own_host(name)
        {
            return Some(format!(
                "{name:?} is not a name of this agent: use localhost, or add the name to http_config.allowed_hosts"
            ));
        }

        let only_reads = [Method::GET, Method::HEAD, Method::OPTIONS].contains(request.method());
        if only_reads {
            if self.allowed_origin.is_some() || !is_cross_site_fetch(request.headers()) {
                return None;
            }
            let reason = "cross-site requests are not allowed: to allow an origin, set Access-Control-Allow-Origin in \
                          http_config.response_headers";
            return Some(reason.to_owned());
        }

        // Browsers name the origin of every write, so one without it is not from a page.
        let origin = request.headers().get(ORIGIN)?;
        if self.may_write(origin, host().as_ref()) {
            return None;
        }
        Some(format!(
            "origin {origin:?} may not write to this agent: to allow it, add its host to http_config.allowed_hosts"
        ))
    }

    fn is_own_host(&self, host: &str) -> bool {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let is_below = |domain: &String| {
            host.strip_suffix(domain.as_str()).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        };
        is_ip_address(&host) || self.names.contains(&host) || self.domains.iter().any(is_below)
    }

    /// Returns whether a page of `origin` may write to an agent that it addresses as `host`. A configured `*` allows
    /// all origins to read, but not to write.
    fn may_write(&self, origin: &HeaderValue, host: Option<&Authority>) -> bool {
        if self.allowed_origin.as_ref().is_some_and(|readers| readers == origin) {
            return true;
        }
        let Some(origin) = origin.to_str().ok().and_then(|text| text.parse::<Uri>().ok()) else {
            return false;
        };
        let Some(page) = origin.authority() else { return false };
        let default_port = if origin.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 };
        let port = |authority: &Authority| authority.port_u16().unwrap_or(default_port);
        let is_same = |host: &Authority| page.host().eq_ignore_ascii_case(host.host()) && port(page) == port(host);
        // With DNS rebinding, the page's own name may temporarily point here.
        host.is_some_and(|host| is_same(host) && self.is_own_host(host.host()))
            || self.writers.iter().any(|name| page.host().eq_ignore_ascii_case(name))
    }
}

/// Returns whether a browser is fetching a subresource for a page of another site. Navigation does not count.
fn is_cross_site_fetch(headers: &HeaderMap) -> bool {
    let says = |name, value| headers.get(name).is_some_and(|sent: &HeaderValue| sent == value);
    says(FETCH_SITE, "cross-site") && !says(FETCH_MODE, "navigate")
}

/// Returns whether the host is an IPv4 address and port, such as `127.0.0.1:8500`, which needs no parsing as a name.
fn names_ipv4_address<B>(request: &Request<B>) -> bool {
    let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    request.uri().authority().is_none() && host.is_some_and(|host| host.parse::<SocketAddrV4>().is_ok())
}

/// Whether a request is addressed to an IP address rather than to a name.
pub fn is_addressed_by_ip(uri: &Uri, headers: &HeaderMap) -> bool {
    requested_authority(uri, headers).is_some_and(|host| is_ip_address(host.host()))
}

fn is_ip_address(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).split('%').next().unwrap_or_default();
    address.parse::<IpAddr>().is_ok()
}

/// The name and port that a request is for.
fn requested_authority(uri: &Uri, headers: &HeaderMap) -> Option<Authority> {
    let written = headers.get(HOST).and_then(|host| host.to_str().ok()?.parse().ok());
    uri.authority().cloned().or(written)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guard() -> CrossSiteGuard {
        CrossSiteGuard {
            names: ["n1", "registry.example"].map(str::to_owned).to_vec(),
            writers: vec!["registry.example".to_owned()],
            domains: ["localhost", "consul"].map(str::to_owned).to_vec(),
            allowed_origin: None,
        }
    }

    fn is_refused(guard: &CrossSiteGuard, client: &str, method: Method, headers: &[(&str, &str)]) -> bool {
        let mut request = Request::builder().method(method).uri("/v1/kv/x");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        guard.refusal_reason(&request.body(()).unwrap(), Some(client.parse().unwrap())).is_some()
    }

    #[test]
    fn dns_rebinding_is_rejected() {
        let check = |host: &str, client: &str, expected: bool| {
            assert_eq!(is_refused(&guard(), client, Method::GET, &[("host", host)]), expected, "{host} {client}");
        };
        for host in ["evil.example:8500", "localhost.evil.example", "n1.evil", "evil.n1", "xn1", "127.0.0.1.x"] {
            check(host, "127.0.0.1", true);
            check(host, "::1", true);
            check(host, "::ffff:127.0.0.1", true);
            // Remote clients may use host names that the agent does not know.
            check(host, "10.0.0.7", false);
        }

        for host in [
            "localhost:8500",
            "LOCALHOST",
            "a.localhost",
            "127.0.0.1:8500",
            "[::1]:8500",
            "10.0.0.1",
            "n1",
            "N1:8500",
            "consul.service.consul",
            "n1.node.dc1.consul.",
            "registry.example:80",
        ] {
            check(host, "127.0.0.1", false);
        }
    }

    #[test]
    fn cross_origin_writes_are_rejected() {
        let check = |method: Method, origin: &str, host: &str, expected: bool| {
            let headers = [("host", host), ("origin", origin)];
            for client in ["127.0.0.1", "10.0.0.7"] {
                assert_eq!(is_refused(&guard(), client, method.clone(), &headers), expected, "{method} {origin}");
            }
        };
        for method in [Method::POST, Method::PUT, Method::DELETE] {
            check(method.clone(), "http://evil.example", "127.0.0.1:8500", true);
            check(method.clone(), "http://127.0.0.1:9000", "127.0.0.1:8500", true);
            check(method.clone(), "null", "127.0.0.1:8500", true);
            // Other programs on the agent's host are different origins.
            check(method.clone(), "http://n1:9000", "n1:8500", true);
            check(method.clone(), "http://n1:8500", "n1:8500", false);
            // DNS rebinding: the attacker's name temporarily resolves to this host.
            check(method.clone(), "http://evil.example:8500", "evil.example:8500", true);
            check(method.clone(), "http://127.0.0.1:8500", "127.0.0.1:8500", false);
            check(method.clone(), "https://registry.example", "127.0.0.1:8500", false);
        }

        check(Method::POST, "https://10.0.0.1", "10.0.0.1", false);
        check(Method::GET, "http://evil.example", "127.0.0.1:8500", false);
    }

    #[test]
    fn cross_site_fetch_is_rejected_but_navigation_is_allowed() {
        let fetch = |site, mode| {
            let headers = [("host", "localhost:8500"), ("sec-fetch-site", site), ("sec-fetch-mode", mode)];
            is_refused(&guard(), "127.0.0.1", Method::GET, &headers)
        };
        assert!(fetch("cross-site", "no-cors") && fetch("cross-site", "cors"));
        assert!(!fetch("cross-site", "navigate") && !fetch("same-origin", "cors") && !fetch("none", "navigate"));
    }

    #[test]
    fn explicitly_allowed_origin_may_write() {
        let of = |readers: &'static str| CrossSiteGuard {
            allowed_origin: Some(HeaderValue::from_static(readers)),
            ..guard()
        };
        let headers = [("host", "127.0.0.1:8500"), ("origin", "http://panel.example")];
        assert!(is_refused(&of("*"), "127.0.0.1", Method::PUT, &headers));
        assert!(!is_refused(&of("http://panel.example"), "127.0.0.1", Method::PUT, &headers));
        assert!(is_refused(&of("http://other.example"), "127.0.0.1", Method::PUT, &headers));
    }
}
