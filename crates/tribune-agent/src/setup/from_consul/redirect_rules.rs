//! The rules for nftables that put Tribune in front of a running Consul agent. Pure.
//!
//! The rules change no destination address, so each listener stays reachable from where it was. A connection is
//! translated once, so one that is sent to Consul does not come back to Tribune.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::Ipv4Net;

/// The table with all rules.
pub const RULES_TABLE: &str = "tribune_redirect";

/// The source addresses of Tribune's own connections to Consul. It recognizes the clients that bypass it by theirs.
pub const OWN_SOURCES: Ipv4Net = tribune_takeover::OWN_SOURCES;

/// Consul limits the connections from each address, so those of Tribune take turns among this many.
const OWN_SOURCE_COUNT: u8 = 64;

/// The ports on which Tribune serves HTTP, HTTPS and DNS while Consul has the usual ones.
pub(super) const OWN_HTTP_PORT: u16 = 28_500;
pub(super) const OWN_HTTPS_PORT: u16 = 28_501;
pub(super) const OWN_DNS_PORT: u16 = 28_600;

/// The ports through which programs on this host still reach Consul's API and its DNS server.
pub(super) const CONSUL_API_PORT: u16 = 18_500;
pub(super) const CONSUL_DNS_PORT: u16 = 18_600;

/// The ports of one Consul agent that clients use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedirectRules {
    pub(super) http: Option<RedirectedPort>,
    pub(super) https: Option<RedirectedPort>,
    pub(super) dns: Option<RedirectedPort>,
}

/// A port of Consul, and the port of Tribune that receives its clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedirectedPort {
    /// Consul's port.
    pub usual: u16,
    /// Tribune's port.
    pub own: u16,
    /// The addresses on which Consul listens. Empty if it listens on all, because other programs may use the rest.
    pub addresses: Vec<IpAddr>,
}

impl RedirectedPort {
    fn of(listeners: &[SocketAddr], own: u16) -> Option<Self> {
        let mut addresses: Vec<_> = listeners.iter().map(SocketAddr::ip).collect();
        if addresses.iter().any(IpAddr::is_unspecified) {
            addresses.clear();
        }
        Some(Self { usual: listeners.first()?.port(), own, addresses })
    }

    /// Returns the address to which Tribune connects. Its connections get IPv4 source addresses.
    pub(super) fn local_address(&self) -> Option<IpAddr> {
        if self.addresses.is_empty() {
            return Some(Ipv4Addr::LOCALHOST.into());
        }
        self.addresses.iter().copied().filter(IpAddr::is_ipv4).max_by_key(IpAddr::is_loopback)
    }

    fn to_rules(&self, protocols: &str) -> String {
        let action = format!("meta l4proto {protocols} th dport {} dnat to :{}", self.usual, self.own);
        if self.addresses.is_empty() {
            return format!("        {action}\n");
        }
        let family = |address: &IpAddr| if address.is_ipv4() { "ip" } else { "ip6" };
        self.addresses.iter().map(|it| format!("        {} daddr {it} {action}\n", family(it))).collect()
    }
}

impl RedirectRules {
    /// Creates the rules for an agent with these listeners.
    pub fn new(http: &[SocketAddr], https: &[SocketAddr], dns: &[SocketAddr]) -> Self {
        Self {
            http: RedirectedPort::of(http, OWN_HTTP_PORT),
            https: RedirectedPort::of(https, OWN_HTTPS_PORT),
            dns: RedirectedPort::of(dns, OWN_DNS_PORT),
        }
    }

    /// Returns all redirected ports.
    pub fn ports(&self) -> impl Iterator<Item = &RedirectedPort> {
        [&self.http, &self.https, &self.dns].into_iter().flatten()
    }

    /// Returns the port of Consul's DNS server.
    pub fn dns(&self) -> Option<&RedirectedPort> {
        self.dns.as_ref()
    }

    /// Returns the port through which Tribune uses Consul's API.
    pub(super) fn api(&self) -> Option<&RedirectedPort> {
        self.http.as_ref().or(self.https.as_ref())
    }

    /// Returns the rules that only let Tribune reach Consul, and leave all clients alone.
    pub fn way_to_consul(&self) -> String {
        self.to_table("")
    }

    /// Returns all rules.
    pub fn complete(&self) -> String {
        let mut rules = String::new();
        for (port, protocols) in [(&self.http, "tcp"), (&self.https, "tcp"), (&self.dns, "{ tcp, udp }")] {
            rules.extend(port.as_ref().map(|port| port.to_rules(protocols)));
        }
        self.to_table(&rules)
    }

    /// Returns a port for which `ruleset` has a rule that would no longer apply. A filter sees the translated port.
    pub fn find_unmatched_port(&self, ruleset: &str) -> Option<&RedirectedPort> {
        let is_named = |port| other_rules(ruleset).any(|rule| names_port(rule, port));
        self.ports().find(|port| is_named(port.usual) && !is_named(port.own))
    }

    /// Returns a rule of the operator's that sends clients to a port which Tribune has only during the migration.
    pub fn find_rule_to_own_port(ruleset: &str) -> Option<&str> {
        other_rules(ruleset).find(|rule| {
            let translates = rule.contains("dnat") || rule.contains("redirect");
            translates && [OWN_HTTP_PORT, OWN_HTTPS_PORT, OWN_DNS_PORT].iter().any(|port| names_port(rule, *port))
        })
    }

    fn to_table(&self, to_tribune: &str) -> String {
        let mut to_consul = String::new();
        for (port, from, protocols) in
            [(self.api(), CONSUL_API_PORT, "tcp"), (self.dns(), CONSUL_DNS_PORT, "{ tcp, udp }")]
        {
            let Some(port) = port else { continue };
            to_consul += &format!("        meta l4proto {protocols} th dport {from} dnat to :{}\n", port.usual);
        }
        // The addresses are listed because nft 1.1.3 rejects a computed one, and with 1.0.6, `numgen ... offset` loads
        // but its connections time out.
        let sources = OWN_SOURCES.hosts().zip(0..OWN_SOURCE_COUNT);
        let sources: Vec<_> = sources.map(|(address, number)| format!("{number} : {address}")).collect();
        let sources = sources.join(", ");
        format!(
            "# Sends Consul's clients to Tribune. `tribune takeover clean-up` and `tribune reset` remove this file.

# These two lines let the file replace an earlier version of the table in one transaction.
table inet {RULES_TABLE}
delete table inet {RULES_TABLE}

table inet {RULES_TABLE} {{
    chain to_tribune {{
{to_tribune}    }}

    chain to_consul {{
{to_consul}    }}

    # The priority precedes the rules of Docker and iptables (-100). Traffic to other hosts is left alone.
    chain local_clients {{
        type nat hook output priority -110
        fib daddr type local jump to_consul
        fib daddr type local jump to_tribune
    }}

    # Other hosts, and containers on a bridge. They have no way to Consul.
    chain remote_clients {{
        type nat hook prerouting priority -110
        fib daddr type local jump to_tribune
    }}

    chain own_connections {{
        type nat hook postrouting priority 90
        oif lo ip protocol tcp ct original proto-dst {CONSUL_API_PORT} jump own_source
        oif lo ip protocol tcp ct original proto-dst {CONSUL_DNS_PORT} jump own_source
    }}

    chain own_source {{
        snat ip to numgen inc mod {OWN_SOURCE_COUNT} map {{ {sources} }}
    }}
}}
"
        )
    }
}

/// Returns the lines of the output of `nft list ruleset` that are not in Tribune's table.
fn other_rules(ruleset: &str) -> impl Iterator<Item = &str> {
    let mut is_own = false;
    ruleset.lines().map(str::trim).filter(move |line| {
        if line.starts_with("table ") {
            is_own = line.split(' ').any(|word| word == RULES_TABLE);
        }
        !is_own
    })
}

/// Finds a port by itself, in a set, and after an address.
fn names_port(rule: &str, port: u16) -> bool {
    rule.split([' ', ',', '{', '}']).any(|word| word.rsplit(':').next().is_some_and(|end| end.parse() == Ok(port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(http: &str, dns: &str) -> RedirectRules {
        let parse = |text: &str| text.split_whitespace().map(|it| it.parse().unwrap()).collect::<Vec<_>>();
        RedirectRules::new(&parse(http), &[], &parse(dns))
    }

    #[test]
    fn another_program_keeps_the_same_port_on_another_address() {
        let text = rules("0.0.0.0:8500", "127.0.0.1:53 [::1]:53").complete();
        assert!(text.contains("        meta l4proto tcp th dport 8500 dnat to :28500\n"), "{text}");
        assert!(text.contains("ip daddr 127.0.0.1 meta l4proto { tcp, udp } th dport 53 dnat to :28600"), "{text}");
        assert!(text.contains("ip6 daddr ::1 meta") && !text.contains("28501"), "{text}");
    }

    #[test]
    fn a_firewall_must_treat_both_ports_alike() {
        let rules = rules("0.0.0.0:8500", "0.0.0.0:8600");
        for (ruleset, unmatched) in [
            ("tcp dport 22 accept", None),
            ("tcp dport { 22, 8500 } drop", Some(8500)),
            ("tcp dport { 8500, 28500 } drop\nudp dport 53 redirect to :8600", Some(8600)),
            ("udp dport 53 dnat ip to 127.0.0.1:8600", Some(8600)),
            ("udp dport { 8600, 28600 } accept", None),
        ] {
            let ruleset = format!("{}table inet filter {{\n{ruleset}\n}}", rules.complete());
            assert_eq!(rules.find_unmatched_port(&ruleset).map(|port| port.usual), unmatched, "{ruleset}");
        }
    }

    #[test]
    fn only_a_translation_of_the_operator_outlives_the_migration() {
        let own = rules("0.0.0.0:8500", "0.0.0.0:8600").complete();
        let find = |rule: &str| {
            RedirectRules::find_rule_to_own_port(&format!("table ip nat {{\n{rule}\n}}\n{own}")).map(str::to_owned)
        };
        assert_eq!(find("udp dport 28600 accept"), None);
        assert_eq!(find("\tudp dport 53 redirect to :28600").unwrap(), "udp dport 53 redirect to :28600");
    }
}
