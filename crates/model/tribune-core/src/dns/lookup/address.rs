//! The addresses and names under which nodes and instances appear in answers.
//!
//! The catalog accepts any text in these fields, while a resolver may reject a whole answer for one name that is not a
//! host name. Every registered value therefore passes through this module before it becomes a name in a record.

use std::net::IpAddr;

use smol_str::SmolStr;

use super::DnsLookup;
use crate::dns::answer_draft::UnusableRegistration;
use crate::dns::domain_name::{DomainName, NAME_WIRE_BYTES_MAX, is_host_label};
use crate::dns::record::RecordType;
use crate::dns::subject::is_keyword;
use crate::model::{Node, ServiceInstance};
use crate::state::InstanceView;
use crate::wan_address::WanAddressUse;

/// The address of a node or instance.
pub(super) enum RegisteredAddress {
    Ip(IpAddr),
    Host(DomainName),
    /// The start of any other text, such as a URL.
    Invalid(SmolStr),
}

impl<'a> DnsLookup<'a> {
    /// Returns the instance's address, falling back to the node's if it has none or if its address is the queried name
    /// itself.
    pub(super) fn instance_address(self, instance: &InstanceView<'a>) -> Option<RegisteredAddress> {
        let node = &instance.node.value;
        let service = &instance.service.value;
        let tagged = |tag: &str| service.tagged_addresses.get(tag).map(|address| address.address.as_str());
        let own = self.preferred_address(&service.address, tagged);
        let of_node =
            || self.preferred_address(&node.address, |tag| node.tagged_addresses.get(tag).map(SmolStr::as_str));
        self.parse_address(own).or_else(|| self.parse_address(of_node()))
    }

    /// The address tagged for the address family of the question, else the plain one.
    pub(super) fn preferred_address<'t>(self, plain: &'t str, tagged: impl Fn(&str) -> Option<&'t str>) -> &'t str {
        let (lan_tag, wan_use) = match self.question.record_type {
            RecordType::A => (Some("lan_ipv4"), WanAddressUse::Ipv4Record),
            RecordType::AAAA => (Some("lan_ipv6"), WanAddressUse::Ipv6Record),
            _ => (None, WanAddressUse::AnyRecord),
        };
        if self.zone.prefers_wan {
            return wan_use.select(plain, tagged);
        }
        let is_valid = |address: &&str| parse_ip(address).is_some() || DomainName::parse_host(address).is_some();
        lan_tag.and_then(tagged).filter(is_valid).unwrap_or(plain)
    }

    /// The address of a node for clients of this zone.
    pub(super) fn node_address_for_client(self, node: &Node) -> &str {
        let wan = |tag: &str| node.tagged_addresses.get(tag).map(SmolStr::as_str);
        if self.zone.prefers_wan { self.preferred_address(&node.address, wan) } else { &node.address }
    }

    /// Address and port of an instance for clients of this zone; the address is empty when it is its node's.
    pub(super) fn service_address_for_client(self, service: &ServiceInstance) -> (&str, u16) {
        if !self.zone.prefers_wan {
            return (&service.address, service.port);
        }
        let tagged = |tag: &str| service.tagged_addresses.get(tag).map(|address| address.address.as_str());
        (self.preferred_address(&service.address, tagged), service.wan_port())
    }

    /// Returns `None` if the address is empty or is the queried name itself.
    pub(super) fn parse_address(self, address: &str) -> Option<RegisteredAddress> {
        if address.is_empty() {
            return None;
        }
        if let Some(ip) = parse_ip(address) {
            return Some(RegisteredAddress::Ip(ip));
        }
        match DomainName::parse_host(address) {
            Some(host) if host.eq_ignore_case(&self.question.name) => None,
            Some(host) => Some(RegisteredAddress::Host(host)),
            None => Some(RegisteredAddress::Invalid(address.chars().take(NAME_WIRE_BYTES_MAX).collect())),
        }
    }

    /// Returns a name like `0a010105.addr.dc1.consul.`, without the datacenter if that cannot be part of it.
    pub(super) fn address_name(self, ip: IpAddr) -> Option<DomainName> {
        let hex = match ip {
            IpAddr::V4(ip) => format!("{:08x}", ip.to_bits()),
            IpAddr::V6(ip) => format!("{:032x}", ip.to_bits()),
        };
        self.host_name([hex.as_str(), "addr"]).or_else(|| self.domain.subdomain([hex.as_bytes(), b"addr"]))
    }

    /// Returns a name like `db1.node.dc1.consul.`, if that is a valid host name.
    pub(super) fn node_name(self, node: &Node) -> Option<DomainName> {
        self.host_name(node.name.as_str().split('.').chain(["node"]))
    }

    /// Appends the datacenter and the domain to `labels`. Returns `None` unless that is a host name that resolves.
    pub(super) fn host_name<'l>(self, labels: impl IntoIterator<Item = &'l str>) -> Option<DomainName> {
        let datacenter = self.zone.datacenter.as_str();
        let mut all: Vec<&[u8]> = Vec::new();
        for label in labels {
            all.push(label.as_bytes());
        }
        all.push(datacenter.as_bytes());
        if is_keyword(datacenter) || !all.iter().copied().all(is_host_label) {
            return None;
        }
        self.domain.subdomain(all)
    }

    pub(super) fn unusable_node(self, node: &Node, address: Option<SmolStr>) -> UnusableRegistration {
        let datacenter = self.zone.datacenter.clone();
        UnusableRegistration { datacenter, node: node.name.clone(), instance: None, address }
    }

    pub(super) fn unusable_instance(self, found: &InstanceView<'_>, address: Option<SmolStr>) -> UnusableRegistration {
        let instance = Some(found.service.value.id.clone());
        UnusableRegistration { instance, ..self.unusable_node(&found.node.value, address) }
    }
}

/// Parses an IP address. An IPv4-mapped one is served in A records, as in Consul.
pub(super) fn parse_ip(address: &str) -> Option<IpAddr> {
    address.parse().ok().map(|ip: IpAddr| ip.to_canonical())
}
