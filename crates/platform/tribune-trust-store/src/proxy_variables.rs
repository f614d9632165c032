//! Chooses the proxy for a request to an outside service, from `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`.
//!
//! Health checks and the calls between Tribune's own programs always connect directly, so they do not use this.

use std::net::IpAddr;

use http::Uri;
use http::uri::Scheme;
use hyper_util::client::proxy::matcher::Matcher;

/// The addresses that mean something else at a proxy: loopback, and the link-local ones of cloud metadata services,
/// whose responses are credentials.
const ALWAYS_DIRECT: &str = "localhost,127.0.0.0/8,::1,::ffff:127.0.0.0/104,\
     169.254.0.0/16,::ffff:169.254.0.0/112,fe80::/10,fd00:ec2::/32";

/// The proxy variables of a process. It has no `Debug`, because the URL of a proxy may contain a password.
#[derive(Clone)]
pub struct ProxyVariables {
    http: String,
    https: String,
    direct: String,
}

impl ProxyVariables {
    /// Reads the environment of this process.
    pub fn of_process() -> Self {
        Self::read(|name| std::env::var(name).ok())
    }

    /// Reads the variables through `variable`. An upper-case name wins over a lower-case one, unless it is empty.
    pub fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let first_of = |names: &[&str]| names.iter().filter_map(|name| variable(name)).find(|value| !value.is_empty());
        let proxy_in = |names: &[&str]| match first_of(names) {
            Some(proxy) if proxy.contains("://") => proxy,
            Some(address) => format!("http://{address}"),
            None => String::new(),
        };
        let mut direct = first_of(&["NO_PROXY", "no_proxy"]).unwrap_or_default();
        // The matcher applies `*` only to names.
        if direct.split(',').any(|entry| entry.trim() == "*") {
            direct.push_str(",0.0.0.0/0,::/0");
        }
        Self {
            http: proxy_in(&["HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"]),
            https: proxy_in(&["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"]),
            direct: format!("{ALWAYS_DIRECT},{direct}"),
        }
    }

    /// Returns the URL of the proxy for `url`, with its credentials, or `None` for a direct connection.
    pub fn proxy_for(&self, url: &str) -> Option<&str> {
        let uri: Uri = url.parse().ok()?;
        let proxy = if uri.scheme() == Some(&Scheme::HTTPS) { &self.https } else { &self.http };
        Matcher::builder().all(proxy).no(&self.direct).build_lossy().intercept(&uri)?;
        Some(proxy)
    }

    /// Returns whether a request to `url` starts with the lookup of a name: that of its proxy, or else its own.
    pub fn needs_lookup(&self, url: &str) -> bool {
        let Ok(first_hop) = self.proxy_for(url).unwrap_or(url).parse::<Uri>() else { return true };
        first_hop.host().unwrap_or_default().trim_matches(['[', ']']).parse::<IpAddr>().is_err()
    }
}

impl From<ProxyVariables> for reqwest::Proxy {
    /// Decides for each request and redirect. A client that is given this reads no variable itself.
    fn from(variables: ProxyVariables) -> Self {
        Self::custom(move |url| variables.proxy_for(url.as_str()).map(str::to_owned))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROXY: &str = "http://user:password@proxy.test:3128";

    fn read(variables: &[(&str, &str)]) -> ProxyVariables {
        ProxyVariables::read(|name| variables.iter().find(|(set, _)| *set == name).map(|(_, it)| (*it).to_owned()))
    }

    #[test]
    fn each_scheme_has_its_variable_in_either_case() {
        for (variables, for_https, for_http) in [
            (&[][..], None, None),
            (&[("HTTPS_PROXY", PROXY)], Some(PROXY), None),
            (&[("http_proxy", PROXY)], None, Some(PROXY)),
            (&[("HTTPS_PROXY", ""), ("https_proxy", PROXY)], Some(PROXY), None),
            (&[("ALL_PROXY", PROXY), ("HTTP_PROXY", "other.test:80")], Some(PROXY), Some("http://other.test:80")),
        ] {
            let proxies = read(variables);
            assert_eq!(proxies.proxy_for("https://hooks.test/a"), for_https, "{variables:?}");
            assert_eq!(proxies.proxy_for("http://hooks.test/a"), for_http, "{variables:?}");
        }
    }

    #[test]
    fn loopback_metadata_and_listed_hosts_are_direct() {
        let proxies = read(&[("ALL_PROXY", PROXY), ("no_proxy", "corp.test, 10.0.0.0/8,")]);
        for host in ["localhost", "127.0.0.2", "[::1]", "169.254.169.254", "[fd00:ec2::254]", "a.corp.test", "10.1.2.3"]
        {
            assert_eq!(proxies.proxy_for(&format!("http://{host}:80/")), None, "{host}");
        }
        for host in ["mycorp.test", "localhost.test", "192.0.2.1"] {
            assert_eq!(proxies.proxy_for(&format!("http://{host}:80/")), Some(PROXY), "{host}");
        }
        let proxies = read(&[("ALL_PROXY", PROXY), ("NO_PROXY", "*")]);
        assert_eq!([proxies.proxy_for("https://a.test"), proxies.proxy_for("https://192.0.2.1")], [None, None]);
    }

    #[test]
    fn only_the_first_hop_is_looked_up() {
        assert!(read(&[]).needs_lookup("https://a.test") && !read(&[]).needs_lookup("https://[2001:db8::1]:8443"));
        assert!(read(&[("ALL_PROXY", PROXY)]).needs_lookup("https://192.0.2.1"));
        assert!(!read(&[("ALL_PROXY", "192.0.2.1:3128")]).needs_lookup("https://a.test"));
    }
}
