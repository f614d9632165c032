//! Address translation (`translate_wan_addrs`): shows nodes and instances to clients in other datacenters under their
//! WAN-tagged addresses.

use tribune_core::{Node, ServiceInstance, WanAddressUse};

use crate::query_parameters::QueryParameters;

/// Query parameter that requests translated addresses. Consul's clients do not use it: a node that translates its
/// responses sends it to other datacenters.
pub const ADDRESSES_PARAMETER: &str = "addresses";
/// The value of that parameter.
pub const WAN_ADDRESSES: &str = "wan";

/// Selects the addresses in a response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AddressTranslation {
    /// The datacenter-local addresses.
    #[default]
    Off,
    /// The addresses tagged `wan`, where present.
    Wan,
}

impl AddressTranslation {
    /// Returns the translation that a request specifies.
    pub fn from_query(query: &QueryParameters) -> Self {
        if query.get_non_empty(ADDRESSES_PARAMETER) == Some(WAN_ADDRESSES) { Self::Wan } else { Self::Off }
    }

    /// Returns the address of a node.
    pub fn node_address(self, node: &Node) -> &str {
        let tagged = |tag: &str| node.tagged_addresses.get(tag).map(|address| address.as_str());
        self.select(&node.address, tagged)
    }

    /// Returns the address of an instance, or an empty string if it uses its node's address.
    pub fn service_address(self, service: &ServiceInstance) -> &str {
        let tagged = |tag: &str| service.tagged_addresses.get(tag).map(|tagged| tagged.address.as_str());
        self.select(&service.address, tagged)
    }

    /// Returns the port of an instance.
    pub fn service_port(self, service: &ServiceInstance) -> u16 {
        if self == Self::Wan { service.wan_port() } else { service.port }
    }

    fn select<'a>(self, plain: &'a str, tagged: impl Fn(&str) -> Option<&'a str>) -> &'a str {
        if self == Self::Wan { WanAddressUse::Http.select(plain, tagged) } else { plain }
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::{InstanceId, NodeName, ServiceAddress, ServiceName};

    use super::*;

    fn node(tagged: &[(&str, &str)]) -> Node {
        Node {
            tagged_addresses: tagged.iter().map(|(tag, address)| ((*tag).into(), (*address).into())).collect(),
            ..Node::new(NodeName::new("n").unwrap(), "10.0.0.1")
        }
    }

    fn service(tagged: &[(&str, &str, u16)]) -> ServiceInstance {
        let address = |(tag, address, port): &(&str, &str, u16)| {
            ((*tag).into(), ServiceAddress { address: (*address).into(), port: *port })
        };
        ServiceInstance {
            address: "10.9.9.9".into(),
            tagged_addresses: tagged.iter().map(address).collect(),
            port: 80,
            ..ServiceInstance::new(InstanceId::new("s").unwrap(), ServiceName::new("s").unwrap())
        }
    }

    /// The expected values were recorded from the reference Consul version.
    #[test]
    fn node_address_translation_matches_consul() {
        for (tagged, shown) in [
            (&[("wan", "1.0.0.1")][..], "1.0.0.1"),
            (&[("wan_ipv6", "1::6"), ("wan", "1.0.0.1")], "1::6"),
            (&[("wan_ipv4", "1.0.0.4"), ("wan_ipv6", "1::6"), ("wan", "1.0.0.1")], "1::6"),
            (&[("wan_ipv4", "1.0.0.4"), ("wan", "wan.example.org")], "1.0.0.4"),
            (&[("wan", "wan.example.org")], "wan.example.org"),
            (&[], "10.0.0.1"),
            // More useful than the empty string that Consul returns, or than a LAN address.
            (&[("wan", "")], "10.0.0.1"),
            (&[("lan_ipv4", "3.0.0.4")], "10.0.0.1"),
        ] {
            assert_eq!(AddressTranslation::Wan.node_address(&node(tagged)), shown, "{tagged:?}");
            assert_eq!(AddressTranslation::Off.node_address(&node(tagged)), "10.0.0.1");
        }
    }

    #[test]
    fn service_address_translation_matches_consul() {
        for (tagged, shown) in [
            (&[("wan", "2.0.0.1", 1)][..], ("2.0.0.1", 1)),
            (&[("wan_ipv6", "2::6", 6), ("wan", "2.0.0.1", 1)], ("2::6", 1)),
            (&[("wan_ipv4", "2.0.0.4", 4)], ("2.0.0.4", 80)),
            (&[("wan", "2.0.0.1", 0)], ("2.0.0.1", 80)),
            (&[("wan", "", 7)], ("10.9.9.9", 7)),
            (&[], ("10.9.9.9", 80)),
            // Unlike in the reference, the tag that agents add by default does not hide the configured one.
            (&[("wan_ipv4", "10.9.9.9", 80), ("wan", "2.0.0.1", 1)], ("2.0.0.1", 1)),
        ] {
            let service = service(tagged);
            let all =
                |addresses: AddressTranslation| (addresses.service_address(&service), addresses.service_port(&service));
            assert_eq!(all(AddressTranslation::Wan), shown, "{tagged:?}");
            assert_eq!(all(AddressTranslation::Off), ("10.9.9.9", 80));
        }
    }
}
