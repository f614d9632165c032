//! DNS server settings.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use tribune_api::hcl::ConfigNode;
use tribune_core::dns::{DomainName, Zone};
use tribune_core::instance_rank::ZonePreference;
use tribune_core::{Authority, DatacenterName};
use tribune_dns::{RecursorStrategy, private_networks};

use super::http::read_timeout;
use super::{address, naming};
use crate::config::Config;
use crate::host_port::{parse_literal_address, split_host_port};

const DNS_PORT: u16 = 53;

/// Returns the DNS settings and, if any recursor is a hostname that must be resolved, all recursors as configured.
pub(super) fn resolve_dns(
    config: &mut Config,
    datacenter: &DatacenterName,
    translate_wan_addrs: bool,
) -> (tribune_dns::Config, Vec<String>) {
    let mut dns = tribune_dns::Config::new(resolve_zone(config, datacenter), Authority::anonymous());
    dns.translate_wan_addrs = translate_wan_addrs;
    read_timeout(
        config,
        "dns_config.recursor_timeout",
        &mut dns.recursor_timeout,
        "timeout for a query to one recursor",
    );
    let description = "maximum staleness of answers from a lagging server or from a cache; by default, only \
                       `federation.max_stale` applies";
    config.read("dns_config.max_stale", &mut dns.max_stale, description);

    let description = "order in which recursors are tried: `sequential` or `random`";
    let strategy = config.get("dns_config.recursor_strategy", "sequential".to_owned(), description);
    dns.recursor_strategy = match strategy.as_str() {
        "sequential" => RecursorStrategy::Sequential,
        "random" => RecursorStrategy::Random,
        _ => {
            let reason = format!("must be \"sequential\" or \"random\", not {strategy:?}");
            config.refuse("dns_config.recursor_strategy", &reason);
            RecursorStrategy::default()
        }
    };
    dns.trusted_networks = read_trusted_networks(config);
    let named = parse_recursors(config, &mut dns.recursors);
    // On port 53, the agent would forward every query to itself.
    if let Some(address) = dns.recursors.iter().find(|it| it.ip().is_unspecified() || it.port() == 0) {
        config.fail_validation("recursors", &format!("must contain the addresses of DNS servers, not {address}"));
    }
    (dns, named)
}

/// Returns the preference for the agent's own `zone`, if it is enabled.
pub(super) fn resolve_zone_preference(config: &mut Config, zone: Option<&str>) -> Option<ZonePreference> {
    const KEY: &str = "dns_config.prefer_zone";
    const MINIMUM_KEY: &str = "dns_config.prefer_zone_min_instances";
    let is_enabled = config.get(KEY, false, "answer with the instances in this agent's zone while it has healthy ones");
    let mut instances_min = 1;
    let description = "fewest healthy instances that this agent's zone needs to be preferred";
    config.read_within(MINIMUM_KEY, 1..=i64::from(u16::MAX), &mut instances_min, description);

    if !is_enabled {
        if instances_min > 1 {
            config.fail_validation(MINIMUM_KEY, "has no effect without dns_config.prefer_zone = true");
        }
        return None;
    }
    if zone.is_none() {
        config.refuse(KEY, "needs the zone of this agent: set locality.zone or node_meta.zone");
    }
    Some(ZonePreference { zone: zone?.into(), instances_min })
}

fn read_trusted_networks(config: &mut Config) -> Vec<IpNet> {
    const KEY: &str = "dns_config.trusted_networks";
    let description = "networks whose DNS clients get recursion, large datagrams and no rate limit, besides loopback: \
                       addresses, CIDR blocks, or `private` for all private ones";
    let mut networks = private_networks();
    networks.retain(|network| network.addr().is_loopback());
    for text in config.get(KEY, vec!["private".to_owned()], description) {
        match text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)) {
            Ok(network) => networks.push(network),
            Err(_) if text == "private" => networks.extend(private_networks()),
            Err(_) => config
                .refuse(KEY, &format!("must contain \"private\" or networks such as \"203.0.113.0/24\", not {text:?}")),
        }
    }
    networks
}

fn resolve_zone(config: &mut Config, datacenter: &DatacenterName) -> Zone {
    let domain = config.get("domain", "consul.".to_owned(), "DNS domain");
    let alt_domain = config.get("alt_domain", String::new(), "alternate DNS domain");
    let mut zone = Zone::new(parse_domain(config, "domain", &domain), datacenter.clone());
    zone.alt_domain = (!alt_domain.is_empty()).then(|| parse_domain(config, "alt_domain", &alt_domain));
    // The longer domain wins, so `web.service.consul` would be looked up as `web` in `service.consul`.
    let within = zone.alt_domain.as_ref().and_then(|alt| alt.labels_within(&zone.domain)).unwrap_or_default();
    let lookups = ["service", "connect", "node", "query", "addr", datacenter.as_str()];
    if within.first().is_some_and(|label| lookups.iter().any(|it| label.eq_ignore_ascii_case(it.as_bytes()))) {
        config.fail_validation("alt_domain", &format!("hides the names below {alt_domain}: choose another domain"));
    }

    let description = "TTL of node records";
    zone.node_ttl = seconds(config.get("dns_config.node_ttl", Duration::ZERO, description));
    let description = "TTL of service records: by name, by `prefix*`, or `*`";
    let ttls: BTreeMap<String, Duration> = config.get("dns_config.service_ttl", BTreeMap::new(), description);
    zone.service_ttl = ttls.into_iter().map(|(name, ttl)| (name, seconds(ttl))).collect();
    config.read("dns_config.only_passing", &mut zone.only_passing, "exclude instances with warnings");

    let description = "set the TC bit in truncated answers so that clients retry over TCP";
    config.read("dns_config.enable_truncate", &mut zone.enable_truncate, description);
    config.read(
        "dns_config.udp_answer_limit",
        &mut zone.udp_answer_limit,
        "maximum number of answers over UDP without EDNS; by default as many as fit, or 3 without `enable_truncate`",
    );
    config.read(
        "dns_config.a_record_limit",
        &mut zone.a_record_limit,
        "maximum number of A or AAAA answers; 0 means no limit",
    );

    let description = "add node metadata as TXT records";
    config.read("dns_config.enable_additional_node_meta_txt", &mut zone.additional_node_meta_txt, description);
    config.read("dns_config.disable_compression", &mut zone.disable_compression, "do not compress names");

    let soa = [
        ("dns_config.soa.expire", &mut zone.soa.expire, "seconds after which a secondary gives up"),
        ("dns_config.soa.min_ttl", &mut zone.soa.min_ttl, "TTL of negative answers, in seconds"),
        ("dns_config.soa.refresh", &mut zone.soa.refresh, "seconds after which a secondary checks for changes"),
        ("dns_config.soa.retry", &mut zone.soa.retry, "seconds after which a secondary retries"),
    ];
    for (key, value, description) in soa {
        config.read_within(key, 0..=i64::from(u32::MAX), value, description);
    }
    zone
}

fn seconds(span: Duration) -> u32 {
    u32::try_from(span.as_secs()).unwrap_or(u32::MAX)
}

fn parse_domain(config: &mut Config, key: &str, text: &str) -> DomainName {
    let domain = naming::parse_domain(text).unwrap_or_else(|reason| {
        config.refuse(key, &reason);
        ".".to_owned()
    });
    DomainName::parse(&domain).unwrap_or_else(|| unreachable!("{domain} is short enough for a name"))
}

fn parse_recursors(config: &mut Config, recursors: &mut Vec<SocketAddr>) -> Vec<String> {
    config.rename("recursor", "recursors", ConfigNode::into_list);
    let description =
        "upstream DNS servers for names outside the domain: `ip` or `ip:port`; hostnames are resolved at startup";
    let written = address::read_list(config, "recursors", description);
    let words = written.iter().flat_map(|item| item.split_whitespace());

    // `domain` is the service name of the port.
    let numbered = |word: &str| word.strip_suffix(":domain").map_or(word.into(), |host| format!("{host}:{DNS_PORT}"));
    let written: Vec<String> = words.map(numbered).collect();
    let mut has_names = false;
    for text in &written {
        match parse_literal_address(text, DNS_PORT) {
            Some(address) if recursors.contains(&address) => {}
            Some(address) => recursors.push(address),
            None if is_host_name(text) || has_zone(text) => has_names = true,
            None => {
                let reason = format!("must contain addresses such as \"8.8.8.8\" or \"8.8.8.8:53\", not {text:?}");
                config.refuse("recursors", &reason);
            }
        }
    }
    if has_names { written } else { Vec::new() }
}

/// Returns whether `text` is an IPv6 address with the name of an interface, which is resolved like a hostname.
fn has_zone(text: &str) -> bool {
    split_host_port(text).0.split_once('%').is_some_and(|(ip, _)| ip.parse::<Ipv6Addr>().is_ok())
}

/// Returns whether `text` is a hostname with an optional port, rather than a malformed IP address.
fn is_host_name(text: &str) -> bool {
    let (host, port) = text.split_once(':').unwrap_or((text, "53"));
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_".contains(&c));
    let is_number = |label: &str| label.bytes().all(|c| c.is_ascii_digit());
    let host = host.strip_suffix('.').unwrap_or(host);
    port.parse::<u16>().is_ok() && host.split('.').all(is_label) && !host.rsplit('.').next().is_some_and(is_number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigSource, ConfigSources};

    fn parse(list: &str) -> (Vec<String>, Vec<String>) {
        let files = vec![ConfigSource::Fragment(format!("recursors = [{list:?}]"))];
        let mut addresses = Vec::new();
        let names = parse_recursors(&mut ConfigSources { files, ..ConfigSources::default() }.read(), &mut addresses);
        (addresses.iter().map(ToString::to_string).collect(), names)
    }

    #[test]
    fn recursors_are_read_in_every_spelling() {
        let (addresses, names) = parse(":54 8.8.8.8:domain [::1] ::2 [::3]:54 ::ffff:1.1.1.1");
        assert_eq!(addresses, ["127.0.0.1:54", "8.8.8.8:53", "[::1]:53", "[::2]:53", "[::3]:54", "1.1.1.1:53"]);
        assert!(names.is_empty());
        assert_eq!(parse("[fe80::1%eth0]:53 dns.example:domain").1, ["[fe80::1%eth0]:53", "dns.example:53"]);
    }
}
