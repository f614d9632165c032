//! The DNS server's configuration and a handle for replacing it at runtime.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use hickory_server::server::Request;
use ipnet::IpNet;
use tribune_core::Authority;
use tribune_core::dns::{DnsClientLimits, Zone};

use crate::query::transport_of;
use crate::rate_limit::LimitedDnsClient;

/// Settings of the DNS server.
#[derive(Debug, Clone)]
pub struct Config {
    /// The zone and its answer settings.
    pub zone: Zone,
    /// The authority of DNS clients. Answers cached under another authority are never served.
    pub authority: Authority,
    /// On a client agent, the rules of the token that `authority` only names.
    pub resolved_authority: Option<Authority>,
    /// Whether the authority has been resolved. Until then, queries that depend on the catalog fail.
    pub is_authorized: bool,
    /// The server that answers all queries instead of this one, during a migration.
    pub proxy_target: Option<SocketAddr>,
    /// Whether queries that depend on the catalog fail, because it is unknown whether that server should answer them.
    pub is_suspended: bool,
    /// The upstream servers for names outside the zone, in order (`recursors`; default none, which answers such queries
    /// with REFUSED). The server's own addresses are ignored.
    pub recursors: Vec<SocketAddr>,
    /// The strategy for choosing the first recursor (`recursor_strategy`).
    pub recursor_strategy: RecursorStrategy,
    /// The timeout per recursor (`recursor_timeout`; default 2 s).
    pub recursor_timeout: Duration,
    /// The networks in which the operator prevents spoofing and controls all hosts (`trusted_networks`; default
    /// [`private_networks`]). Only their clients get recursion, datagrams of any size, and answers at any rate.
    pub trusted_networks: Vec<IpNet>,
    /// Where the server notes a client that the rate limit affects.
    pub limited_client: Arc<LimitedDnsClient>,
    /// Where it notes a client that gets no recursion because it is not trusted.
    pub refused_client: Arc<LimitedDnsClient>,
    /// The per-network response limit for UDP, where source addresses can be spoofed.
    pub rate_limit: DnsRateLimit,
    /// Whether answers about other datacenters give addresses tagged `wan` (`translate_wan_addrs`; default no).
    pub translate_wan_addrs: bool,
    /// Maximum staleness of the records of a lagging server or a cache. Older ones are not served (`max_stale`; default
    /// none, which serves whatever is cached).
    pub max_stale: Option<Duration>,
    /// Maximum number of concurrent TCP connections (default 256, a quarter of the usual file descriptor limit). At the
    /// limit, the client with the most connections loses its longest-idle one.
    pub tcp_connections_max: usize,
    /// How long a TCP connection may be idle (default 10 s).
    pub tcp_idle: Duration,
}

/// The strategy for choosing the first recursor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RecursorStrategy {
    /// The first of the list.
    #[default]
    Sequential,
    /// A random one.
    Random,
}

/// Response rate limiting, which bounds the traffic that spoofed queries can direct at a victim.
#[derive(Debug, Clone)]
pub struct DnsRateLimit {
    /// Answers per second to one network (default 200; 0 disables the limit). TCP is not limited, because its source
    /// addresses cannot be spoofed.
    pub answers_per_second: u32,
    /// Every Nth response over the limit is sent truncated instead of dropped, so that a real client at a spoofed
    /// address can retry over TCP (default 2; 0 disables this).
    pub slip: u32,
    /// Prefix length for grouping IPv4 clients (default 24).
    pub ipv4_prefix: u8,
    /// Prefix length for grouping IPv6 clients (default 56).
    pub ipv6_prefix: u8,
}

impl Default for DnsRateLimit {
    fn default() -> Self {
        Self { answers_per_second: 200, slip: 2, ipv4_prefix: 24, ipv6_prefix: 56 }
    }
}

impl Config {
    /// Creates a configuration with default settings.
    pub fn new(zone: Zone, authority: Authority) -> Self {
        Self {
            zone,
            authority,
            resolved_authority: None,
            is_authorized: true,
            proxy_target: None,
            is_suspended: false,
            recursors: Vec::new(),
            recursor_strategy: RecursorStrategy::default(),
            recursor_timeout: Duration::from_secs(2),
            trusted_networks: private_networks(),
            limited_client: Arc::default(),
            refused_client: Arc::default(),
            rate_limit: DnsRateLimit::default(),
            translate_wan_addrs: false,
            max_stale: None,
            tcp_connections_max: 256,
            tcp_idle: Duration::from_secs(10),
        }
    }

    /// Returns the authority of DNS clients with its rules, as far as this node knows them.
    pub(crate) fn known_authority(&self) -> &Authority {
        self.resolved_authority.as_ref().unwrap_or(&self.authority)
    }

    pub(crate) fn may_read_catalog(&self) -> bool {
        self.is_authorized && !self.is_suspended
    }

    /// Returns the size limits of the response to `request`.
    pub(crate) fn client_limits(&self, request: &Request) -> DnsClientLimits {
        DnsClientLimits {
            transport: transport_of(request),
            offered_bytes: request.max_payload(),
            is_trusted: self.trusts(request.src().ip()),
        }
    }

    /// Returns whether recursion is available to `client`.
    pub(crate) fn allows_recursion_for(&self, client: IpAddr) -> bool {
        !self.recursors.is_empty() && self.trusts(client)
    }

    /// Returns whether a client is in a trusted network. IPv4-mapped IPv6 addresses count as IPv4.
    pub(crate) fn trusts(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        self.trusted_networks.iter().any(|network| network.contains(&client))
    }
}

/// Loopback, private (RFC 1918, RFC 4193), shared (RFC 6598, common for pods and VPNs) and link-local networks.
pub fn private_networks() -> Vec<IpNet> {
    let v4 = |a, b, length| IpNet::new_assert(IpAddr::from([a, b, 0, 0]), length);
    let v6 = |first: u16, last: u16, length| IpNet::new_assert(IpAddr::from([first, 0, 0, 0, 0, 0, 0, last]), length);
    vec![
        v4(127, 0, 8),
        v4(10, 0, 8),
        v4(172, 16, 12),
        v4(192, 168, 16),
        v4(100, 64, 10),
        v4(169, 254, 16),
        v6(0, 1, 128),
        v6(0xfc00, 0, 7),
        v6(0xfe80, 0, 10),
    ]
}

/// The current settings; replaced as a whole when the configuration is reloaded. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LiveDnsConfig(Arc<ArcSwap<Config>>);

impl LiveDnsConfig {
    /// Starts with `config`.
    pub fn new(config: Config) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(config)))
    }

    /// Replaces the configuration for subsequent queries. Connection limits keep their startup values, and the
    /// authority remains the one set by [`LiveDnsConfig::authorize`].
    pub fn replace(&self, config: Config) {
        self.0.rcu(|old| Config {
            authority: old.authority.clone(),
            resolved_authority: old.resolved_authority.clone(),
            is_authorized: old.is_authorized,
            proxy_target: old.proxy_target,
            is_suspended: old.is_suspended,
            ..config.clone()
        });
    }

    /// Sets the authority for subsequent queries. With `None`, queries that depend on the catalog fail.
    pub fn authorize(&self, authority: Option<&Authority>) {
        let current = self.0.load();
        // Tokens with the same rights are equal, but other datacenters are sent the secret.
        let is_same = |authority: &Authority| {
            current.is_authorized && current.authority == *authority && current.authority.secret() == authority.secret()
        };
        // Replacing the configuration invalidates the cached answers.
        if authority.map_or(!current.is_authorized, is_same) {
            return;
        }
        self.0.rcu(|old| Config {
            authority: authority.unwrap_or(&old.authority).clone(),
            is_authorized: authority.is_some(),
            ..Config::clone(old)
        });
    }

    /// Passes subsequent queries to `target`, or with `None` answers them here.
    pub fn set_proxy_target(&self, target: Option<SocketAddr>) {
        self.0.rcu(|old| Config { proxy_target: target, is_suspended: false, ..Config::clone(old) });
    }

    /// Fails the queries that depend on the catalog until [`Self::set_proxy_target`] is called.
    pub fn suspend(&self) {
        self.0.rcu(|old| Config { proxy_target: None, is_suspended: true, ..Config::clone(old) });
    }

    /// Sets [`Config::resolved_authority`].
    pub fn set_resolved_authority(&self, resolved: Option<&Authority>) {
        let current = self.0.load();
        let known = current.resolved_authority.as_ref();
        // Replacing the configuration invalidates the cached answers.
        if known != resolved || known.and_then(Authority::secret) != resolved.and_then(Authority::secret) {
            self.0.rcu(|old| Config { resolved_authority: resolved.cloned(), ..Config::clone(old) });
        }
    }

    /// Invalidates all cached answers, so that subsequent queries are authorized again.
    pub fn renew(&self) {
        self.0.rcu(|old| Config::clone(old));
    }

    pub(crate) fn load(&self) -> Arc<Config> {
        self.0.load_full()
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::acl::{DefaultPolicy, Rights, TokenSecret};
    use tribune_core::dns::DomainName;
    use tribune_core::{DatacenterName, TokenAuthority};

    use super::*;

    #[test]
    fn settings_and_authority_update_independently() {
        let zone = Zone::new(DomainName::parse("consul.").unwrap(), DatacenterName::new("dc1").unwrap());
        let live = LiveDnsConfig::new(Config::new(zone.clone(), Authority::anonymous()));
        live.authorize(Some(&Authority::unrestricted()));
        let before = live.load();
        live.authorize(Some(&Authority::unrestricted()));
        assert!(Arc::ptr_eq(&before, &live.load()), "cached answers stay valid");
        live.replace(Config { translate_wan_addrs: true, ..Config::new(zone, Authority::anonymous()) });
        assert!(live.load().translate_wan_addrs && live.load().authority == Authority::unrestricted());
        live.authorize(None);
        assert!(!live.load().is_authorized);
        live.authorize(Some(&Authority::unrestricted()));
        assert!(live.load().is_authorized);
    }

    #[test]
    fn a_new_token_with_the_same_rights_replaces_the_old_one() {
        let rights = Arc::new(Rights::new(DefaultPolicy::Deny, []));
        let [old, new] = ["old", "new"].map(TokenSecret::new);
        let authority = |secret| Authority::Token(Arc::new(TokenAuthority::configured(secret, rights.clone())));
        let zone = Zone::new(DomainName::parse("consul.").unwrap(), DatacenterName::new("dc1").unwrap());
        let live = LiveDnsConfig::new(Config::new(zone, authority(old)));
        live.authorize(Some(&authority(new.clone())));
        assert_eq!(live.load().authority.secret(), Some(&new));
    }

    #[test]
    fn private_networks_exclude_public_addresses() {
        let zone = Zone::new(DomainName::parse("consul.").unwrap(), DatacenterName::new("dc1").unwrap());
        let config = Config::new(zone, Authority::anonymous());
        for (address, expected) in [
            ("127.0.0.1", true),
            ("10.255.0.1", true),
            ("172.31.0.1", true),
            ("172.32.0.1", false),
            ("192.168.3.4", true),
            ("::ffff:192.168.3.4", true),
            ("8.8.8.8", false),
            ("::1", true),
            ("fd00::1", true),
            ("2001:db8::1", false),
        ] {
            assert_eq!(config.trusts(address.parse().unwrap()), expected, "{address}");
        }
    }
}
