//! The rules of `http_config` that reject a request whatever its token. The front end applies them.

use std::net::IpAddr;

use http::Method;
use ipnet::IpNet;
use tribune_api::query_parameters::routed_path;
use tribune_http::CrossSiteGuard;

use crate::config::settings::Settings;

const ENDPOINT_BLOCKED: &str = "Endpoint is blocked by agent configuration";
const ACCESS_RESTRICTED: &str = "Access is restricted";

/// Rules for rejecting requests.
#[derive(Debug, Clone, Default)]
pub(crate) struct HttpAccessRules {
    /// Blocked path prefixes (`http_config.block_endpoints`).
    blocked_prefixes: Vec<String>,
    /// Networks from which writes are accepted; empty means all
    /// (`http_config.allow_write_http_from`).
    write_networks: Vec<IpNet>,
    /// Rejects cross-site requests from browsers.
    pub(super) cross_site_guard: CrossSiteGuard,
}

impl HttpAccessRules {
    pub(crate) fn new(settings: &Settings) -> Self {
        let http = &settings.http;
        let zone = &settings.dns.zone;
        let own_names = [settings.identity.name.as_str(), settings.identity.host_name.as_str()];
        let domains = [Some(&zone.domain), zone.alt_domain.as_ref()];
        let domains: Vec<String> = domains.into_iter().flatten().map(ToString::to_string).collect();

        Self {
            blocked_prefixes: http.block_endpoints.clone(),
            write_networks: http.allow_write_from.clone(),
            cross_site_guard: CrossSiteGuard::new(&own_names, &domains, &http.allowed_hosts, &http.response_headers),
        }
    }

    pub(super) fn refusal_reason(&self, method: &Method, path: &str, client: Option<IpAddr>) -> Option<&'static str> {
        if self.blocked_prefixes.is_empty() && self.write_networks.is_empty() {
            return None;
        }
        // The router reads `%61` as `a` too, so it must not bypass the rules.
        let path = routed_path(path);
        if self.blocked_prefixes.iter().any(|prefix| path.starts_with(prefix.as_str())) {
            return Some(ENDPOINT_BLOCKED);
        }

        let only_reads = [Method::GET, Method::HEAD, Method::OPTIONS].contains(method);
        if self.write_networks.is_empty() || only_reads {
            return None;
        }

        match client {
            Some(client) if self.write_networks.iter().any(|net| net.contains(&client.to_canonical())) => None,
            _ => Some(ACCESS_RESTRICTED),
        }
    }
}

#[cfg(test)]
mod tests {
    use tribune_api::ApiRoute;

    use super::*;

    fn check(method: Method, path: &str, client: &str, expected: Option<&str>) {
        let rules = HttpAccessRules {
            blocked_prefixes: vec!["/v1/agent/self".to_owned()],
            write_networks: vec!["10.0.0.0/8".parse().unwrap()],
            ..HttpAccessRules::default()
        };
        assert_eq!(rules.refusal_reason(&method, path, Some(client.parse().unwrap())), expected, "{method} {path}");
    }

    #[test]
    fn blocked_endpoints_are_rejected_in_any_encoding() {
        check(Method::GET, "/v1/agent/self", "10.0.0.1", Some(ENDPOINT_BLOCKED));
        check(Method::GET, "/v1/%61gent/s%65lf", "10.0.0.1", Some(ENDPOINT_BLOCKED));
        check(Method::GET, "/v1/agent/services", "10.0.0.1", None);
    }

    #[test]
    fn agent_local_paths_are_recognized_in_any_encoding() {
        let is_served_by_agent = |path| !ApiRoute::of_path(path).needs_server();
        assert!(
            is_served_by_agent("/v1/agent/self")
                && is_served_by_agent("/v1/%61gent/self")
                && is_served_by_agent("/v1/even%74/list")
        );
        assert!(!is_served_by_agent("/v1/kv/v1/agent/") && !is_served_by_agent("/v1/%zzgent/self"));
        assert!(is_served_by_agent("/rpc/propose") && is_served_by_agent("/") && !is_served_by_agent("/%761/kv/a"));
    }

    #[test]
    fn writes_are_accepted_only_from_allowed_networks() {
        check(Method::PUT, "/v1/agent/service/register", "10.0.0.1", None);
        check(Method::PUT, "/v1/agent/service/register", "::ffff:10.0.0.1", None);
        check(Method::PUT, "/v1/agent/service/register", "192.0.2.1", Some(ACCESS_RESTRICTED));
        check(Method::PUT, "/v1/%61gent/service/register", "192.0.2.1", Some(ACCESS_RESTRICTED));
        check(Method::GET, "/v1/agent/services", "192.0.2.1", None);
        check(Method::PUT, "/v1/catalog/register", "192.0.2.1", Some(ACCESS_RESTRICTED));
    }
}
