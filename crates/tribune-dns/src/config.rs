//! The settings of the DNS server, and the handle that replaces them while it runs.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use ipnet::IpNet;
use tribune_core::Authority;
use tribune_core::dns::Zone;

/// Settings of the DNS server.
#[derive(Debug, Clone)]
pub struct Config {
    /// The zone and how it is answered for.
    pub zone: Zone,
    /// What DNS clients may see. Nothing that was prepared under another one is given to them.
    pub authority: Authority,
    /// Whether that authority is known. As long as it is not, whatever depends on the catalog fails.
    pub is_authorized: bool,
    /// The servers that are asked about names outside our zone, in this order (`recursors`; default none: such
    /// questions are refused). Our own addresses are left out.
    pub recursors: Vec<SocketAddr>,
    /// Which recursor is asked first (`recursor_strategy`).
    pub recursor_strategy: RecursorStrategy,
    /// How long one recursor may take (`recursor_timeout`; default 2 s).
    pub recursor_timeout: Duration,
    /// The clients that may use recursion; all others are refused, so that nobody can use us in an attack on others.
    /// Default: loopback, private and link-local networks.
    pub recursion_allowed: Vec<IpNet>,
    /// How many answers a network gets over UDP, where addresses may be forged.
    pub rate_limit: DnsRateLimit,
    /// Whether answers about other datacenters give addresses tagged `wan` (`translate_wan_addrs`; default no).
    pub translate_wan_addrs: bool,
    /// Most TCP connections at a time (default 256, a quarter of the files a process may usually have open). Beyond it
    /// the client that has most of them loses the one that is idle for longest.
    pub tcp_connections_max: usize,
    /// How long a TCP connection may be idle (default 10 s).
    pub tcp_idle: Duration,
}

/// Which recursor is asked first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RecursorStrategy {
    /// The first of the list.
    #[default]
    Sequential,
    /// A random one.
    Random,
}

/// Response rate limiting: bounds the answers that forged questions can direct at a victim.
#[derive(Debug, Clone)]
pub struct DnsRateLimit {
    /// Answers per second to one network (default 200; 0 turns the limit off). TCP is not limited: its addresses
    /// cannot be forged.
    pub answers_per_second: u32,
    /// Every how many answers beyond the limit one is sent that only says "ask over TCP", so that a real client
    /// behind a forged address still gets through (default 2; 0 for never).
    pub slip: u32,
    /// Length of an IPv4 network that is counted as one (default 24).
    pub ipv4_prefix: u8,
    /// Length of an IPv6 network that is counted as one (default 56).
    pub ipv6_prefix: u8,
    /// Networks without limit. Default: loopback, private and link-local networks, where forged addresses are
    /// the operator's own to stop and a single resolver may ask for thousands of clients.
    pub exempt: Vec<IpNet>,
}

impl Default for DnsRateLimit {
    fn default() -> Self {
        Self { answers_per_second: 200, slip: 2, ipv4_prefix: 24, ipv6_prefix: 56, exempt: private_networks() }
    }
}

impl Config {
    /// Every setting that has a default at that.
    pub fn new(zone: Zone, authority: Authority) -> Self {
        Self {
            zone,
            authority,
            is_authorized: true,
            recursors: Vec::new(),
            recursor_strategy: RecursorStrategy::default(),
            recursor_timeout: Duration::from_secs(2),
            recursion_allowed: private_networks(),
            rate_limit: DnsRateLimit::default(),
            translate_wan_addrs: false,
            tcp_connections_max: 256,
            tcp_idle: Duration::from_secs(10),
        }
    }

    /// Whether recursors are asked on behalf of `client`.
    pub(crate) fn allows_recursion_for(&self, client: IpAddr) -> bool {
        !self.recursors.is_empty() && any_contains(&self.recursion_allowed, client)
    }
}

/// Whether one of `networks` holds `address`; IPv4 written as IPv6 counts as IPv4.
pub(crate) fn any_contains(networks: &[IpNet], address: IpAddr) -> bool {
    let address = address.to_canonical();
    networks.iter().any(|network| network.contains(&address))
}

/// Loopback, private (RFC 1918, RFC 4193) and link-local networks.
fn private_networks() -> Vec<IpNet> {
    let v4 = |a, b, length| IpNet::new_assert(IpAddr::from([a, b, 0, 0]), length);
    let v6 = |first: u16, last: u16, length| IpNet::new_assert(IpAddr::from([first, 0, 0, 0, 0, 0, 0, last]), length);
    vec![
        v4(127, 0, 8),
        v4(10, 0, 8),
        v4(172, 16, 12),
        v4(192, 168, 16),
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

    /// Replaces the settings; questions that arrive from now on are answered with `config`. Connection limits keep
    /// the values they had at the start, and the authority is the one that [`LiveDnsConfig::authorize`] has set.
    pub fn replace(&self, config: Config) {
        self.0.rcu(|old| Config {
            authority: old.authority.clone(),
            is_authorized: old.is_authorized,
            ..config.clone()
        });
    }

    /// Answers on this authority from now on; without one everything fails that depends on the catalog.
    pub fn authorize(&self, authority: Option<&Authority>) {
        let current = self.0.load();
        // Tokens with the same rights are equal, but other datacenters are sent the secret.
        let is_same = |authority: &Authority| {
            current.is_authorized && current.authority == *authority && current.authority.secret() == authority.secret()
        };
        // What was prepared for clients is dropped with the settings.
        if authority.map_or(!current.is_authorized, is_same) {
            return;
        }
        self.0.rcu(|old| Config {
            authority: authority.unwrap_or(&old.authority).clone(),
            is_authorized: authority.is_some(),
            ..Config::clone(old)
        });
    }

    /// Has every question judged anew from now on: what was prepared for clients is dropped.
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
    fn settings_and_authority_are_replaced_apart() {
        let zone = Zone::new(DomainName::parse("consul.").unwrap(), DatacenterName::new("dc1").unwrap());
        let live = LiveDnsConfig::new(Config::new(zone.clone(), Authority::anonymous()));
        live.authorize(Some(&Authority::unrestricted()));
        let before = live.load();
        live.authorize(Some(&Authority::unrestricted()));
        assert!(Arc::ptr_eq(&before, &live.load()), "what is prepared stays valid");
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
    fn strangers_are_neither_recursed_for_nor_exempt() {
        let inside = private_networks();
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
            assert_eq!(any_contains(&inside, address.parse().unwrap()), expected, "{address}");
        }
    }
}
