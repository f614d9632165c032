//! Special-purpose networks by the RFC that defines them. go-sockaddr selects addresses by these RFC numbers.

use ipnet::IpNet;

/// Addresses that are not for the public internet, private ones among them. Templates call them private.
pub(super) const SPECIAL_PURPOSE: &str = "6890";

/// Space-separated networks for each RFC. RFC 6890 is the registry; its IPv6 ranges here are wider than in the RFC.
const NETWORKS_BY_RFC: &[(&str, &str)] = &[
    ("919", "255.255.255.255/32"),
    ("1112", "224.0.0.0/4"),
    ("1122", "0.0.0.0/8 127.0.0.0/8"),
    ("1918", "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16"),
    ("2544", "198.18.0.0/15"),
    ("2765", "::ffff:0:0/96"),
    ("2928", "2001::/16"),
    ("3056", "2002::/16"),
    ("3068", "192.88.99.0/24 2002:c058:6301::/120"),
    ("3171", "224.0.0.0/4"),
    (
        "3330",
        "0.0.0.0/8 10.0.0.0/8 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.0.2.0/24 192.88.99.0/24 192.168.0.0/16 \
         198.18.0.0/15 224.0.0.0/4 240.0.0.0/4",
    ),
    ("3849", "2001:db8::/32"),
    ("3927", "169.254.0.0/16"),
    ("4038", "::ffff:0:0/96"),
    ("4193", "fc00::/7"),
    ("4291", "::/96 ::ffff:0:0/96 fe80::/10 fec0::/10 ff00::/8"),
    ("4380", "2001::/32"),
    ("4773", "2001::/23"),
    ("4843", "2001:10::/28"),
    ("5180", "2001:200::/48"),
    ("5735", "192.0.2.0/24 198.18.0.0/15 198.51.100.0/24 203.0.113.0/24"),
    ("5737", "192.0.2.0/24 198.51.100.0/24 203.0.113.0/24"),
    ("6052", "64:ff9b::/96"),
    ("6333", "192.0.0.0/29"),
    ("6598", "100.64.0.0/10"),
    ("6666", "100::/64"),
    (
        SPECIAL_PURPOSE,
        "0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.0.0.0/24 192.0.2.0/24 \
         192.88.99.0/24 192.168.0.0/16 198.18.0.0/15 198.51.100.0/24 203.0.113.0/24 240.0.0.0/4 ::/128 ::1/128 \
         ::ffff:0:0/96 64:ff9b::/96 100::/64 2001::/16 2002::/16 fc00::/7 fe80::/10",
    ),
    ("7335", "192.0.0.0/29"),
];

/// Networks that routers do not forward.
const NOT_FORWARDED: &str = "0.0.0.0/8 127.0.0.0/8 169.254.0.0/16 192.0.0.0/24 192.0.2.0/24 198.51.100.0/24 \
                             203.0.113.0/24 240.0.0.0/4 ::/128 ::1/128 ::ffff:0:0/96 2001:10::/28 2001:db8::/32 \
                             fe80::/10";

/// Returns whether a network lies within those of an RFC, or `None` if the RFC is unknown.
pub(super) fn is_in_rfc(rfc: &str, network: &IpNet) -> Option<bool> {
    let (_, networks) = NETWORKS_BY_RFC.iter().find(|(number, _)| *number == rfc)?;
    Some(is_within(networks, network))
}

/// Returns whether routers forward packets to an address.
pub(super) fn is_forwardable(network: &IpNet) -> bool {
    !is_within(NOT_FORWARDED, network)
}

/// Returns whether one of the space-separated `networks` contains all of `network`.
pub(super) fn is_within(networks: &str, network: &IpNet) -> bool {
    networks.split(' ').filter_map(|text| text.parse().ok()).any(|outer: IpNet| outer.contains(network))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_networks_are_valid_cidr_prefixes() {
        let texts = NETWORKS_BY_RFC.iter().map(|(_, networks)| *networks).chain([NOT_FORWARDED]);
        for text in texts.flat_map(|networks| networks.split(' ')) {
            let network: IpNet = text.parse().unwrap();
            assert_eq!(network, network.trunc());
        }
    }
}
