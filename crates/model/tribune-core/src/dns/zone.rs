//! The configuration of the authoritative zone (`dns_config`, `domain`, `alt_domain`).

use std::collections::BTreeMap;

use super::domain_name::DomainName;
use super::record::{DnsRecord, RecordData, RecordOwner, SoaData};
use super::subject::{is_non_terminal, is_reserved};
use crate::ids::{DatacenterName, FoldedName};
use crate::instance_rank::ZonePreference;

/// The zone and its answer settings. TTLs are in seconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Zone {
    /// The domain, `consul.` unless configured (`domain`).
    pub domain: DomainName,
    /// A second domain with the same content (`alt_domain`). Answers use the queried domain.
    pub alt_domain: Option<DomainName>,
    /// The datacenter whose state the answers come from.
    pub datacenter: DatacenterName,
    /// The local node, if it is in that datacenter. Resolves `_agent` in prepared queries.
    pub node: Option<FoldedName>,
    /// Whether instances with warnings are left out (`only_passing`; default no).
    pub only_passing: bool,
    /// The availability zone whose instances are preferred (`prefer_zone`; default none).
    pub preference: Option<ZonePreference>,
    /// Whether instances are ranked even if none has a preference. Set for one datacenter of an answer for `_all` when
    /// an instance in another has one.
    pub always_ranks: bool,
    /// TTL of node answers (`node_ttl`; default 0).
    pub node_ttl: u32,
    /// TTL of service answers (`service_ttl`).
    pub service_ttl: ServiceTtls,
    /// SOA timers (`soa`).
    pub soa: SoaTimes,
    /// Whether the TC bit is set when records were left out (`enable_truncate`; default yes, unlike in Consul).
    pub enable_truncate: bool,
    /// Maximum number of answers over UDP without EDNS (`udp_answer_limit`; default as many as fit, or 3 without
    /// `enable_truncate`).
    pub udp_answer_limit: Option<usize>,
    /// Maximum number of address records in any response (`a_record_limit`; default 0: no limit).
    pub a_record_limit: usize,
    /// Whether node metadata is sent in the additional section (`enable_additional_node_meta_txt`; default yes).
    pub additional_node_meta_txt: bool,
    /// Whether addresses tagged `wan` take precedence. Set for answers about another datacenter when address
    /// translation is enabled (`translate_wan_addrs`; default no).
    pub prefers_wan: bool,
    /// Whether name compression is disabled (`disable_compression`; default no).
    pub disable_compression: bool,
}

/// The SOA timers, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SoaTimes {
    /// Refresh interval for secondaries (default 3600).
    pub refresh: u32,
    /// Retry interval after a failed refresh (default 600).
    pub retry: u32,
    /// Time after which a secondary discards the zone (default 86400).
    pub expire: u32,
    /// How long negative answers may be cached, and the TTL of the record itself (default 0).
    pub min_ttl: u32,
}

impl Default for SoaTimes {
    fn default() -> Self {
        Self { refresh: 3600, retry: 600, expire: 86_400, min_ttl: 0 }
    }
}

/// TTLs by service name: an exact name, else the longest `prefix*`, else 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceTtls {
    exact: BTreeMap<String, u32>,
    /// Longest first.
    prefixes: Vec<(String, u32)>,
}

impl ServiceTtls {
    /// Returns the TTL for `service`, ignoring case.
    pub fn ttl_of(&self, service: &str) -> u32 {
        let name = service.to_lowercase();
        let by_prefix = || self.prefixes.iter().find(|(prefix, _)| name.starts_with(prefix.as_str()));
        self.exact.get(&name).copied().or_else(|| by_prefix().map(|(_, ttl)| *ttl)).unwrap_or(0)
    }
}

impl<S: AsRef<str>> FromIterator<(S, u32)> for ServiceTtls {
    fn from_iter<I: IntoIterator<Item = (S, u32)>>(pairs: I) -> Self {
        let mut ttls = Self::default();
        for (key, ttl) in pairs {
            let key = key.as_ref().to_lowercase();
            match key.strip_suffix('*') {
                Some(prefix) => ttls.prefixes.push((prefix.to_owned(), ttl)),
                None => {
                    ttls.exact.insert(key, ttl);
                }
            }
        }
        ttls.prefixes.sort_by_key(|(prefix, _)| std::cmp::Reverse(prefix.len()));
        ttls
    }
}

impl Zone {
    /// A zone with every setting at its default.
    pub fn new(domain: DomainName, datacenter: DatacenterName) -> Self {
        Self {
            domain,
            alt_domain: None,
            datacenter,
            node: None,
            only_passing: false,
            preference: None,
            always_ranks: false,
            node_ttl: 0,
            service_ttl: ServiceTtls::default(),
            soa: SoaTimes::default(),
            enable_truncate: true,
            udp_answer_limit: None,
            a_record_limit: 0,
            additional_node_meta_txt: true,
            prefers_wan: false,
            disable_compression: false,
        }
    }

    /// Whether `name` is in one of the zone's domains.
    pub fn contains(&self, name: &DomainName) -> bool {
        self.split_name(name).is_some()
    }

    /// The domain that holds `name`, and the labels of `name` to the left of it.
    pub(crate) fn split_name<'a>(&'a self, name: &'a DomainName) -> Option<(&'a DomainName, Vec<&'a [u8]>)> {
        let domains = std::iter::once(&self.domain).chain(&self.alt_domain);
        domains.filter_map(|domain| Some((domain, name.labels_within(domain)?))).min_by_key(|(_, left)| left.len())
    }

    /// Returns whether the form of `name` alone shows that there can be names below it, as for `service.consul`.
    pub(super) fn has_names_below(&self, name: &DomainName) -> bool {
        let mut domains = std::iter::once(&self.domain).chain(&self.alt_domain);
        domains.any(|domain| domain.labels_within(name).is_some())
            || self.split_name(name).is_some_and(|(_, labels)| is_non_terminal(&labels))
    }

    /// Returns the other datacenter that a name such as `dc2.consul` stands for, unless it has names below it anyway.
    pub(super) fn possible_datacenter(&self, name: &DomainName) -> Option<DatacenterName> {
        let (_, labels) = self.split_name(name)?;
        let [label] = labels.as_slice() else { return None };
        let label = str::from_utf8(label).ok()?.to_ascii_lowercase();
        let is_above_domain = self.alt_domain.iter().chain([&self.domain]).any(|it| it.labels_within(name).is_some());
        DatacenterName::new(label)
            .ok()
            .filter(|it| *it != self.datacenter && !is_above_domain && !is_reserved(it.as_str()))
    }

    /// The start of authority of `domain`.
    pub(super) fn soa_record(&self, domain: &DomainName) -> DnsRecord {
        let SoaTimes { refresh, retry, expire, min_ttl } = self.soa;
        let named = |label: &str| domain.subdomain([label.as_bytes()]).unwrap_or_else(|| domain.clone());
        let soa =
            SoaData { primary: named("ns"), mailbox: named("hostmaster"), refresh, retry, expire, minimum: min_ttl };
        DnsRecord { owner: RecordOwner::Name(domain.clone()), ttl: min_ttl, data: RecordData::Soa(Box::new(soa)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_matching_key_gives_the_ttl() {
        let ttls: ServiceTtls = [("Web", 1), ("web*", 2), ("web-api*", 3), ("*", 4)].into_iter().collect();
        for (service, ttl) in [("web", 1), ("WEB", 1), ("web2", 2), ("web-api-v1", 3), ("db", 4)] {
            assert_eq!(ttls.ttl_of(service), ttl, "{service}");
        }
        assert_eq!(ServiceTtls::default().ttl_of("web"), 0);
    }
}
