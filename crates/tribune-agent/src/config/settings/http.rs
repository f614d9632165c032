//! HTTP settings, and connection limits for clients and other nodes.

use std::time::Duration;

use http::{HeaderName, HeaderValue};
use ipnet::IpNet;
use tribune_api::EntrySettings;
use tribune_api::GoDuration;
use tribune_api::session::TTL_MAX;
use tribune_core::DatacenterName;
use tribune_http::{CONFIGURED_BYTES_MAX, DatacenterApiConfig};
use tribune_net::AcceptorLimits;

use super::naming;
use super::network::read_networks;
use crate::config::{Config, TextMap};

/// The error for a client that exceeds its connection limit.
const TOO_MANY_CONNECTIONS: &str = "Your IP is issuing too many concurrent connections, please rate limit your \
                 calls: close some, reuse connections, or raise limits.http_max_conns_per_client";

/// HTTP access rules and response headers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpSettings {
    /// Blocked path prefixes.
    pub block_endpoints: Vec<String>,
    /// Headers added to every response.
    pub response_headers: Vec<(HeaderName, HeaderValue)>,
    /// Networks from which writes are accepted; empty means all.
    pub allow_write_from: Vec<IpNet>,
    /// Names accepted in `Host` besides this node's own.
    pub allowed_hosts: Vec<String>,
}

pub(super) fn resolve_http(config: &mut Config) -> HttpSettings {
    let description = "path prefixes that are rejected with 403";
    let mut block_endpoints: Vec<String> = config.get("http_config.block_endpoints", Vec::new(), description);
    // An empty prefix would block everything.
    block_endpoints.retain(|prefix| !prefix.is_empty());
    let description = "networks from which the HTTP API accepts writes; empty means all";
    HttpSettings {
        block_endpoints,
        response_headers: parse_response_headers(config),
        allow_write_from: read_networks(config, "http_config.allow_write_http_from", description),
        allowed_hosts: check_allowed_hosts(config),
    }
}

fn parse_response_headers(config: &mut Config) -> Vec<(HeaderName, HeaderValue)> {
    const KEY: &str = "http_config.response_headers";
    config.rename("http_api_response_headers", KEY, std::convert::identity);
    let mut headers = Vec::new();
    for (name, value) in config.get(KEY, TextMap::new(), "headers added to every response") {
        match (HeaderName::try_from(&name), HeaderValue::try_from(&value)) {
            (Ok(name), Ok(value)) => headers.push((name, value)),
            _ => config.refuse(KEY, &format!("must contain valid HTTP headers, not {name:?} = {value:?}")),
        }
    }
    headers
}

fn check_allowed_hosts(config: &mut Config) -> Vec<String> {
    const KEY: &str = "http_config.allowed_hosts";
    let description =
        "additional `Host` names that local clients and web pages may use, such as one forwarded by a local proxy";
    let hosts = config.get(KEY, Vec::new(), description);
    if let Some(name) = hosts.iter().find(|name| naming::parse_domain(name).is_err()) {
        config.refuse(KEY, &format!("must contain hostnames without scheme or port, not {name:?}"));
    }
    hosts
}

/// Resolves the settings of the datacenter-level API endpoints.
pub(super) fn resolve_api(config: &mut Config, datacenter: &DatacenterName) -> DatacenterApiConfig {
    let mut api = DatacenterApiConfig::new(datacenter.clone(), 0);
    config.read("max_query_time", &mut api.waits.max, "maximum wait time of a blocking query");
    api.waits.default = api.waits.default.min(api.waits.max);
    config.read("default_query_time", &mut api.waits.default, "default wait time of a blocking query");
    if api.waits.max.is_zero() {
        config.refuse("max_query_time", "must be greater than zero");
    }
    if api.waits.default > api.waits.max {
        let max = GoDuration::from(api.waits.max);
        config.refuse("default_query_time", &format!("must not be longer than max_query_time, which is {max}"));
    }

    config.read("session_ttl_min", &mut api.session_ttl_min, "minimum session TTL");
    if api.session_ttl_min > TTL_MAX {
        config.refuse("session_ttl_min", "must not be longer than 24h, the maximum session TTL");
    }
    api
}

/// The settings that apply to the requests that enter at this agent, wherever they are handled.
pub(super) fn resolve_entry(config: &mut Config) -> EntrySettings {
    let mut entry = EntrySettings::default();
    config.read("http_config.use_cache", &mut entry.use_cache, "whether `?cached` reads may be served from the cache");
    let description =
        "maximum staleness of catalog and health reads without a consistency mode; 0s reads from the leader";
    config.read("discovery_max_stale", &mut entry.discovery_max_stale, description);
    entry.discovery_max_stale = entry.discovery_max_stale.filter(|stale| !stale.is_zero());

    let description = "maximum size of a value, in bytes; every server keeps all values in memory";
    read_bytes_max(config, "limits.kv_max_value_size", &mut entry.value_bytes_max, description);
    let description = "maximum size of a transaction body, in bytes; never less than `kv_max_value_size`";
    read_bytes_max(config, "limits.txn_max_req_len", &mut entry.txn_bytes_max, description);
    entry.txn_bytes_max = entry.txn_bytes_max.max(entry.value_bytes_max);
    entry
}

fn read_bytes_max(config: &mut Config, key: &str, bytes: &mut usize, description: &'static str) {
    config.read(key, bytes, description);
    if *bytes > CONFIGURED_BYTES_MAX {
        config.refuse(key, &format!("must be at most {CONFIGURED_BYTES_MAX}, not {bytes}"));
    }
}

/// Resolves the connection limits for clients and for other nodes.
pub(super) fn resolve_connections(config: &mut Config) -> [AcceptorLimits; 2] {
    let mut for_clients = AcceptorLimits::new(TOO_MANY_CONNECTIONS);
    limit_headers(config, &mut for_clients);
    let description = "how long a client may take to send the headers of a request";
    read_timeout(config, "http_config.read_header_timeout", &mut for_clients.header_timeout, description);
    let description = "time without a request after which a client's connection is closed";
    read_timeout(config, "http_config.idle_timeout", &mut for_clients.idle_timeout, description);

    [
        (for_clients, "http_max_conns_per_client", "https_handshake_timeout"),
        (AcceptorLimits::for_nodes(), "rpc_max_conns_per_client", "rpc_handshake_timeout"),
    ]
    .map(|(mut limits, connections, handshake)| {
        let connections = format!("limits.{connections}");
        let handshake = format!("limits.{handshake}");
        let mut per_client_max = limits.per_client_max.and_then(|max| i64::try_from(max).ok()).unwrap_or(0);
        config.read_within(
            &connections,
            -1..=i64::MAX,
            &mut per_client_max,
            "maximum connections per client address; 0 means no limit",
        );
        limits.per_client_max = usize::try_from(per_client_max).ok().filter(|max| *max > 0);

        // The default does not apply to loopback addresses, because local proxies and sidecars carry the requests of
        // many clients.
        limits.loopback_limited = config.is_written(&connections);
        read_timeout(config, &handshake, &mut limits.handshake_timeout, "TLS handshake timeout");
        limits
    })
}

/// Reads a timeout that cannot be turned off, so zero keeps the default.
pub(super) fn read_timeout(config: &mut Config, key: &str, timeout: &mut Duration, description: &'static str) {
    let written = config.get(key, *timeout, description);
    if written.is_zero() {
        config.warn(key, &format!("cannot be turned off; using {}", GoDuration::from(*timeout)));
    } else {
        *timeout = written;
    }
}

fn limit_headers(config: &mut Config, limits: &mut AcceptorLimits) {
    const KEY: &str = "http_config.max_header_bytes";
    /// The smallest read buffer that hyper accepts.
    const BYTES_MIN: usize = 8192;
    let mut written = 0_i64;
    config.read_within(
        KEY,
        -1..=i64::MAX,
        &mut written,
        "lowers the size limit for request headers; 0 keeps the default",
    );
    match usize::try_from(written).unwrap_or_default() {
        0 => {}
        1..BYTES_MIN => config.refuse(KEY, &format!("must be at least {BYTES_MIN}")),
        bytes => {
            if bytes > limits.header_bytes_max {
                config.warn(KEY, &format!("cannot raise the limit above {}", limits.header_bytes_max));
            }
            limits.header_bytes_max = limits.header_bytes_max.min(bytes);
            limits.http2_header_bytes_max = limits.http2_header_bytes_max.min(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::Settings;
    use crate::config::{ConfigSource, ConfigSources};

    #[test]
    fn size_limits_above_the_rpc_maximum_are_rejected() {
        let resolve = |text: String| {
            let files = vec![ConfigSource::Fragment(text)];
            let read = Settings::read(&ConfigSources { files, is_dev: true, ..ConfigSources::default() });
            read.map(|(settings, _)| settings.entry)
        };
        for key in ["kv_max_value_size", "txn_max_req_len"] {
            let set = |bytes: usize| resolve(format!("node_name = \"one\" limits {{ {key} = {bytes} }}"));
            assert_eq!(set(CONFIGURED_BYTES_MAX).unwrap().txn_bytes_max, CONFIGURED_BYTES_MAX);
            let refused = set(CONFIGURED_BYTES_MAX + 1).unwrap_err().to_string();
            assert!(refused.contains(&format!("limits.{key} must be at most 8388608")), "{refused}");
        }
    }
}
