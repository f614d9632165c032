//! The address under which clients in other datacenters reach a node or an instance (`translate_wan_addrs`).

use crate::model::ServiceInstance;

/// The reader of a translated address, which determines the precedence of the tags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WanAddressUse {
    /// An A record.
    Ipv4Record,
    /// An AAAA record.
    Ipv6Record,
    /// A DNS answer that accepts either family, such as the target of an SRV record.
    AnyRecord,
    /// An HTTP response.
    Http,
}

impl WanAddressUse {
    /// Returns the WAN address among the `tagged` ones, or `plain` if there is none.
    ///
    /// A tag that repeats the plain address is skipped. Agents fill in such tags by default, and they must not hide an
    /// address that was configured under another tag.
    pub fn select<'a>(self, plain: &'a str, tagged: impl Fn(&str) -> Option<&'a str>) -> &'a str {
        let tags: &[&str] = match self {
            Self::Ipv4Record => &["wan_ipv4", "wan"],
            Self::Ipv6Record => &["wan_ipv6", "wan"],
            Self::AnyRecord => &["wan", "wan_ipv4", "wan_ipv6"],
            Self::Http => &["wan_ipv6", "wan_ipv4", "wan"],
        };
        let mut addresses = tags.iter().filter_map(|tag| tagged(tag));
        addresses.find(|address| !address.is_empty() && *address != plain).unwrap_or(plain)
    }
}

impl ServiceInstance {
    /// Returns the port for clients in other datacenters. As in Consul, only the `wan` tag overrides it, even if the
    /// address comes from the tag of an IP family.
    pub fn wan_port(&self) -> u16 {
        self.tagged_addresses.get("wan").map(|tagged| tagged.port).filter(|port| *port > 0).unwrap_or(self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_tags_do_not_hide_a_configured_address() {
        let plain = "10.2.0.6";
        let public = "198.51.100.6";
        for (wan, wan_ipv4, expected) in [(public, plain, public), (plain, public, public), (plain, plain, plain)] {
            let tags = [("wan", wan), ("wan_ipv4", wan_ipv4)];
            let tagged = |tag: &str| tags.iter().find(|(name, _)| *name == tag).map(|(_, address)| *address);
            for reader in [WanAddressUse::Ipv4Record, WanAddressUse::AnyRecord, WanAddressUse::Http] {
                assert_eq!(reader.select(plain, tagged), expected, "{reader:?} {tags:?}");
            }
        }
    }
}
