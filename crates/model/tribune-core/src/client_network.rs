//! Client identity for per-client limits.

use std::net::IpAddr;

/// Bits of an IPv6 address that a client can choose freely.
const IPV6_HOST_BITS: u32 = 64;

/// Returns the key for per-client limits: the /64 network for IPv6, because a client can use all of it, and the address
/// itself otherwise.
pub fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) if !address.is_loopback() => {
            IpAddr::V6((address.to_bits() >> IPV6_HOST_BITS << IPV6_HOST_BITS).into())
        }
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_clients_are_grouped_by_prefix() {
        for (address, client) in [
            ("10.0.0.1", "10.0.0.1"),
            ("::ffff:10.0.0.1", "10.0.0.1"),
            ("::1", "::1"),
            ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::"),
        ] {
            assert_eq!(client_network(address.parse().unwrap()), client.parse::<IpAddr>().unwrap());
        }
    }
}
