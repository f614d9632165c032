//! The addresses to which a server connects for external checks.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// Addresses that lead to the server itself, to its link or to a cloud's metadata service, all of which trust a caller
/// for where it is. A wide range such as `0.0.0.0/0` does not allow them.
const PROTECTED_RANGES: [IpNet; 16] = [
    // Connecting to 0.0.0.0 reaches this host.
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16),
    // Multicast and broadcast reach the link and this host.
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::BROADCAST), 32),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
    // `::`, `::1`, and the deprecated form that embeds an IPv4 address.
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 96),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10),
    // Metadata services that are not link-local: those of AWS, Google and Oracle over IPv6, and of Alibaba and Azure.
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0)), 32),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)), 128),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)), 128),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)), 32),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)), 32),
    // A NAT64 gateway forwards these to any IPv4 address (RFC 6052 and RFC 8215), whatever the IPv4 ranges allow.
    // The first match counts, so the forms of loopback and link-local addresses come before the whole prefix.
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0x7f00, 0)), 104),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0xa9fe, 0)), 112),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0, 0)), 47),
];

/// The ranges of `external_checks.networks`.
pub(super) struct ProbeNetworks(pub(super) Vec<IpNet>);

impl ProbeNetworks {
    /// Returns whether a range contains the address. For a protected address, it must lie within the protected range.
    pub(super) fn allows(&self, address: IpAddr) -> bool {
        // An IPv6 socket reaches IPv4 hosts through `::ffff:a.b.c.d`.
        let address = address.to_canonical();
        let protected = PROTECTED_RANGES.iter().find(|range| range.contains(&address));
        let is_specific = |network: &IpNet| protected.is_none_or(|range| range.contains(network));
        self.0.iter().any(|network| network.contains(&address) && is_specific(network))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(networks: &str, address: &str) -> bool {
        let networks = networks.split(' ').map(|network| network.parse().unwrap()).collect();
        ProbeNetworks(networks).allows(address.parse().unwrap())
    }

    #[test]
    fn wide_ranges_leave_out_protected_addresses() {
        let everything = "0.0.0.0/0 ::/0 126.0.0.0/7 127.0.0.1/1 169.0.0.0/8 fc00::/7 100.64.0.0/10";
        let protected = "127.0.0.1 127.9.9.9 0.0.0.0 169.254.169.254 224.0.0.1 255.255.255.255 :: ::1 ::127.0.0.1 \
                         ::ffff:127.0.0.1 ::ffff:169.254.169.254 fe80::1 ff02::1 fd00:ec2::254 100.100.100.200 \
                         168.63.129.16 fd20:ce::254 fd00:c1::a9fe:a9fe 64:ff9b::169.254.169.254 64:ff9b:1::10.1.2.3";
        for address in protected.split(' ') {
            assert!(!allows(everything, address), "{address}");
        }
        for address in ["10.1.2.3", "::ffff:10.1.2.3", "2001:db8::1", "fd00::1"] {
            assert!(allows(everything, address), "{address}");
        }
    }

    #[test]
    fn a_range_allows_only_its_own_addresses() {
        assert!(allows("127.0.0.0/8", "127.0.0.1") && allows("127.0.0.2/32", "127.0.0.2") && allows("::1/128", "::1"));
        assert!(allows("169.254.10.0/24", "169.254.10.1"));
        assert!(allows("64:ff9b::10.20.0.0/112", "64:ff9b::10.20.0.1"));
        assert!(!allows("64:ff9b::/96", "64:ff9b::169.254.169.254") && !allows("64:ff9b::/96", "64:ff9b::127.0.0.1"));
        assert!(!allows("169.254.10.0/24 0.0.0.0/0", "169.254.169.254"));
        assert!(!allows("127.0.0.2/32", "127.0.0.1") && !allows("127.0.0.0/8", "0.0.0.0"));
        assert!(!allows("10.20.0.0/16", "10.21.0.1") && !allows("::/0", "::ffff:10.1.2.3"));
    }
}
