//! The grammar of names inside the zone, such as `v1.web.service.dc2.consul`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use smol_str::SmolStr;

use super::record::RecordType;
use crate::federation::{ALL_DATACENTERS, SearchScope};
use crate::ids::FoldedName;
use crate::lookup::LookupScope;
use crate::state::Topic;

/// The subject of a question.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DnsSubject {
    /// The zone itself.
    Apex,
    /// The healthy instances of a service.
    Service {
        /// The name being looked up, in the letter case of the question.
        name: SmolStr,
        /// Only instances that carry this tag.
        tag: Option<SmolStr>,
        /// Only Connect-native instances.
        connect: bool,
        /// Only instances that have a port with this name, which replaces their default port.
        port: Option<SmolStr>,
    },
    /// A node by name or by a prefix of its id.
    Node(SmolStr),
    /// An address encoded in the name.
    Address(IpAddr),
    /// A prepared query by id or name.
    Query(SmolStr),
    /// Well-formed, but of a kind that this registry does not support: ingress gateways, virtual addresses, workloads.
    Unsupported,
}

impl DnsSubject {
    /// The topic whose slice answers questions about the subject; none when no record is needed.
    pub fn topic(&self) -> Option<Topic> {
        match self {
            Self::Service { name, .. } => Some(Topic::Service(FoldedName::new(name))),
            Self::Node(name) => Some(Topic::Node(FoldedName::new(name))),
            Self::Apex | Self::Address(_) | Self::Query(_) | Self::Unsupported => None,
        }
    }
}

/// A subject and where it is to be looked up in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocatedSubject {
    /// The subject.
    pub subject: DnsSubject,
    /// The location that the question names.
    pub location: LookupScope,
}

fn parse_datacenter_label(label: &str) -> LookupScope {
    if label.eq_ignore_ascii_case(ALL_DATACENTERS) {
        LookupScope::Search(SearchScope::All)
    } else {
        LookupScope::Datacenter(label.to_ascii_lowercase().into())
    }
}

/// Parses the labels to the left of the zone; `None` when they have no known form.
///
/// The rightmost keyword decides. An RFC 2782 name may leave it out, as may any SRV question with a label that begins
/// with `_`.
pub(crate) fn parse_subject(labels: &[&[u8]], kind: RecordType) -> Option<LocatedSubject> {
    let labels: Vec<&str> = labels.iter().map(|label| std::str::from_utf8(label)).collect::<Result<_, _>>().ok()?;
    if labels.is_empty() {
        return Some(LocatedSubject { subject: DnsSubject::Apex, location: LookupScope::Default });
    }

    let prefixed = labels.iter().take_while(|label| label.starts_with('_')).count();
    let is_rfc_2782 = prefixed == 2 || (prefixed == 3 && labels[2].eq_ignore_ascii_case(ALL_DATACENTERS));
    for (at, label) in labels.iter().enumerate().rev() {
        let keyword = label.to_ascii_lowercase();
        if is_port_name(&labels, at) {
            continue;
        }
        if let Some(subject) = parse_keyword(&keyword, &labels[..at]) {
            return locate_subject(subject?, &labels[at + 1..]);
        }
        // As the second label, `_all` is the tag of an RFC 2782 name.
        let is_location = at > 1 && keyword == ALL_DATACENTERS;
        let may_omit_keyword = kind == RecordType::SRV || (is_rfc_2782 && at == 1);
        if may_omit_keyword && label.starts_with('_') && !is_location {
            return locate_subject(parse_service(&labels[..=at], false)?, &labels[at + 1..]);
        }
    }
    None
}

/// Returns whether the labels are the end of a name that lacks only its subject, or more: `_tcp.service`,
/// `service.dc2`, `dc2`. Any datacenter qualifies, because `.addr` names resolve in all of them.
pub(super) fn is_non_terminal(labels: &[&[u8]]) -> bool {
    let folded: Vec<String> = labels.iter().map(|label| String::from_utf8_lossy(label).to_ascii_lowercase()).collect();
    let labels: Vec<&str> = folded.iter().map(String::as_str).collect();
    let after_keyword = match labels.as_slice() {
        [tag, "service" | "connect" | "query", after @ ..] if tag.starts_with('_') => after,
        [tag, after @ ..] if tag.starts_with('_') => after,
        ["service" | "connect" | "node" | "query" | "addr", after @ ..] => after,
        all => all,
    };
    // The labels may start in the middle of a pair. Every key accepts this value.
    let completed: Vec<&str> = std::iter::once("default").chain(labels.iter().copied()).collect();
    may_follow_keyword(after_keyword) || may_follow_keyword(&labels) || may_follow_keyword(&completed)
}

/// Returns whether lowercase labels are an optional named port and a location.
fn may_follow_keyword(labels: &[&str]) -> bool {
    let location = match labels {
        [_, "port", location @ ..] => location,
        location => location,
    };
    match location {
        [label] => *label == ALL_DATACENTERS || !(is_keyword(label) || label.starts_with('_')),
        pairs => parse_location(pairs).is_some(),
    }
}

/// Returns whether a lowercase label selects the kind of subject, so that it cannot be read as a datacenter.
pub(super) fn is_keyword(label: &str) -> bool {
    parse_keyword(label, &[]).is_some()
}

/// Returns whether a lowercase label can end a name without being a datacenter.
pub(super) fn is_reserved(label: &str) -> bool {
    is_keyword(label) || label.starts_with('_') || ["dc", "peer", "sg", "ap", "ns", "port"].contains(&label)
}

/// Returns whether a label is the `<port>` of `<name>.service.<port>.port`, where it may be spelled like a keyword.
fn is_port_name(labels: &[&str], at: usize) -> bool {
    let is = |at: usize, word| labels.get(at).is_some_and(|label| label.eq_ignore_ascii_case(word));
    at > 1 && is(at - 1, "service") && is(at + 1, "port")
}

/// Applies the labels after the keyword: `<port>.port` for a service, and then the location.
fn locate_subject(mut subject: DnsSubject, mut after: &[&str]) -> Option<LocatedSubject> {
    if let (DnsSubject::Service { port, .. }, [name, keyword, rest @ ..]) = (&mut subject, after)
        && keyword.eq_ignore_ascii_case("port")
    {
        *port = Some((*name).into());
        after = rest;
    }
    Some(LocatedSubject { subject, location: parse_location(after)? })
}

/// Returns `None` if `keyword` is not a keyword, and `Some(None)` if the preceding labels are invalid for it.
fn parse_keyword(keyword: &str, before: &[&str]) -> Option<Option<DnsSubject>> {
    let is_protocol = matches!(before, [label] if is_protocol_label(label));
    Some(match keyword {
        // The parent of RFC 2782 names must not depend on a lookup, which can fail while theirs are cached.
        "service" | "connect" | "query" if is_protocol => None,
        "service" => parse_service(before, false),
        "connect" => parse_service(before, true),
        "node" => (!before.is_empty()).then(|| DnsSubject::Node(before.join(".").into())),
        "addr" => parse_address(before),
        "query" => parse_prepared_query(before),
        "ingress" | "virtual" | "workload" => (!before.is_empty()).then_some(DnsSubject::Unsupported),
        _ => return None,
    })
}

fn parse_service(before: &[&str], connect: bool) -> Option<DnsSubject> {
    if let [name, tag] = before
        && let (Some(name), Some(tag)) = (name.strip_prefix('_'), tag.strip_prefix('_'))
    {
        let transport = tag.eq_ignore_ascii_case("tcp") || tag.eq_ignore_ascii_case("udp");
        let tag = (!transport).then(|| tag.into());
        return (!name.is_empty()).then(|| DnsSubject::Service { name: name.into(), tag, connect, port: None });
    }
    let (name, tags) = before.split_last()?;
    let tag = (!tags.is_empty()).then(|| tags.join(".").into());
    Some(DnsSubject::Service { name: (*name).into(), tag, connect, port: None })
}

/// Parses a query name, which may contain dots, also in the form of RFC 2782: `_a.b._tcp`, with any protocol.
fn parse_prepared_query(before: &[&str]) -> Option<DnsSubject> {
    let (last, others) = before.split_last()?;
    if last.starts_with('_')
        && let Some(name) = others.join(".").strip_prefix('_')
    {
        return (!name.is_empty()).then(|| DnsSubject::Query(name.into()));
    }
    Some(DnsSubject::Query(before.join(".").into()))
}

fn is_protocol_label(label: &str) -> bool {
    label.eq_ignore_ascii_case("_tcp") || label.eq_ignore_ascii_case("_udp")
}

fn parse_address(before: &[&str]) -> Option<DnsSubject> {
    let [hex] = before else { return None };
    let ip = match hex.len() {
        8 => IpAddr::V4(Ipv4Addr::from_bits(u128_from_hex(hex)?.try_into().ok()?)),
        32 => IpAddr::V6(Ipv6Addr::from_bits(u128_from_hex(hex)?)),
        _ => return None,
    };
    Some(DnsSubject::Address(ip))
}

/// Like `from_str_radix`, without accepting a sign.
fn u128_from_hex(hex: &str) -> Option<u128> {
    if !hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    u128::from_str_radix(hex, 16).ok()
}

/// Parses an empty suffix, `<dc>`, or pairs such as `<dc>.dc` and `<group>.sg`. The only partition and namespace is
/// `default`, and a peer is a datacenter.
fn parse_location(after: &[&str]) -> Option<LookupScope> {
    match after {
        [dc] => return Some(parse_datacenter_label(dc)),
        _ if after.len() % 2 == 1 => return None,
        _ => {}
    }

    let mut location = LookupScope::Default;
    for pair in after.chunks(2) {
        let value = pair[0];
        let key = pair[1].to_ascii_lowercase();
        let is_first = location == LookupScope::Default;
        match key.as_str() {
            "dc" | "peer" if is_first => location = parse_datacenter_label(value),
            "sg" if is_first => location = LookupScope::Search(SearchScope::Group(FoldedName::new(value))),
            "ap" | "ns" if value.eq_ignore_ascii_case("default") => {}
            _ => return None,
        }
    }
    Some(location)
}

/// The address that a PTR question under `arpa.` is about.
pub(super) fn parse_reverse_labels(labels: &[&[u8]]) -> Option<IpAddr> {
    let labels: Vec<&str> = labels.iter().map(|label| std::str::from_utf8(label)).collect::<Result<_, _>>().ok()?;
    let (family, digits) = labels.split_last()?;
    match family.to_ascii_lowercase().as_str() {
        "in-addr" => {
            let octets: [&str; 4] = digits.try_into().ok()?;
            let mut bytes = [0; 4];
            for (byte, text) in bytes.iter_mut().zip(octets.iter().rev()) {
                *byte = text.parse().ok()?;
            }
            Some(IpAddr::V4(bytes.into()))
        }
        "ip6" if digits.len() == 32 => {
            if digits.iter().any(|digit| digit.len() != 1) {
                return None;
            }
            let hex: String = digits.iter().rev().copied().collect();
            let bits = u128_from_hex(&hex)?;
            Some(IpAddr::V6(Ipv6Addr::from_bits(bits)))
        }
        _ => None,
    }
}

/// Returns whether the labels under `arpa.` are those of an address or of a network.
pub(super) fn is_reverse_prefix(labels: &[&[u8]]) -> bool {
    let Some((family, digits)) = labels.split_last() else { return true };
    let length: usize = if family.eq_ignore_ascii_case(b"ip6") { 32 } else { 4 };
    let mut padded: Vec<&[u8]> = vec![b"0".as_slice(); length.saturating_sub(digits.len())];
    padded.extend_from_slice(labels);
    parse_reverse_labels(&padded).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_text(text: &str, kind: RecordType) -> Option<LocatedSubject> {
        let labels: Vec<&[u8]> = text.split('.').filter(|label| !label.is_empty()).map(str::as_bytes).collect();
        parse_subject(&labels, kind)
    }

    fn service(name: &str, tag: Option<&str>) -> DnsSubject {
        DnsSubject::Service { name: name.into(), tag: tag.map(Into::into), connect: false, port: None }
    }

    fn dc2() -> LookupScope {
        LookupScope::Datacenter("dc2".into())
    }

    #[test]
    fn a_name_may_select_a_sameness_group_or_all_datacenters() {
        let europe = || LookupScope::Search(SearchScope::Group(FoldedName::new("europe")));
        let all = || LookupScope::Search(SearchScope::All);
        for (text, tag, location) in [
            ("v1.web.service.Europe.SG", Some("v1"), europe()),
            ("_web._tcp.service.europe.sg.default.ns", None, europe()),
            ("_web._tcp.europe.sg", None, europe()),
            ("web.service._ALL", None, all()),
            ("web.service._all.dc", None, all()),
            ("_web._tcp._all", None, all()),
            ("_web._all.service._all", Some("all"), all()),
            ("_web._all.dc2", Some("all"), dc2()),
            ("web.service.sg", None, LookupScope::Datacenter("sg".into())),
        ] {
            let expected = LocatedSubject { subject: service("web", tag), location };
            assert_eq!(read_text(text, RecordType::SRV), Some(expected), "{text}");
        }
        assert_eq!(read_text("web.service.europe.sg.dc2.dc", RecordType::A), None);
    }

    #[test]
    fn all_name_forms_are_parsed() {
        let here = |text: &str, subject: DnsSubject| {
            let expected = LocatedSubject { subject, location: LookupScope::Default };
            assert_eq!(read_text(text, RecordType::A), Some(expected), "{text}");
        };
        here("", DnsSubject::Apex);
        here("web.service", service("web", None));
        here("v1.web.SERVICE", service("web", Some("v1")));
        here("a.b.web.service", service("web", Some("a.b")));
        here("_web._tcp.service", service("web", None));
        here("_web._udp.service", service("web", None));
        here("_web._v1.service", service("web", Some("v1")));
        here("db1.node", DnsSubject::Node("db1".into()));
        here("a.node.node", DnsSubject::Node("a.node".into()));
        here("7f000001.addr", DnsSubject::Address([127, 0, 0, 1].into()));
        here("x.query", DnsSubject::Query("x".into()));
        here("a.b.QUERY", DnsSubject::Query("a.b".into()));
        here("_x._TCP.query", DnsSubject::Query("x".into()));
        here("_a.b._tcp.query", DnsSubject::Query("a.b".into()));
        here("_a._b.c._udp.query", DnsSubject::Query("a._b.c".into()));
        here("_a._foo.query", DnsSubject::Query("a".into()));
        here("a.b._tcp.query", DnsSubject::Query("a.b._tcp".into()));
        here("x.virtual", DnsSubject::Unsupported);
    }

    #[test]
    fn the_datacenter_follows_the_keyword() {
        for text in [
            "web.service.DC2",
            "web.service.dc2.dc",
            "web.service.dc2.peer",
            "web.service.default.ns.DC2.Peer.default.ap",
            "web.service.default.ns.dc2.dc.default.ap",
        ] {
            let expected = LocatedSubject { subject: service("web", None), location: dc2() };
            assert_eq!(read_text(text, RecordType::A), Some(expected), "{text}");
        }
        for text in ["web.service.a.b", "web.service.p1.peer.dc2.dc", "web.service.other.ns", "web.service.a.b.c"] {
            assert_eq!(read_text(text, RecordType::A), None, "{text}");
        }
    }

    #[test]
    fn rfc_2782_names_may_omit_the_keyword() {
        assert_eq!(read_text("_web._tcp", RecordType::SRV).unwrap().subject, service("web", None));
        assert_eq!(read_text("_web._tcp.dc2", RecordType::SRV).unwrap().location, dc2());
        for text in ["_web._tcp", "_web._tcp._all"] {
            assert_eq!(read_text(text, RecordType::A), read_text(text, RecordType::SRV), "{text}");
        }
    }

    #[test]
    fn unrecognized_names_are_rejected() {
        for text in [
            "service",
            "node",
            "addr",
            "query",
            "web",
            "7f0001.addr",
            "7f00000g.addr",
            "+f000001.addr",
            "a.7f000001.addr",
        ] {
            assert_eq!(read_text(text, RecordType::A), None, "{text}");
        }
    }

    #[test]
    fn reverse_names_become_addresses() {
        let of = |text: &str| parse_reverse_labels(&text.split('.').map(str::as_bytes).collect::<Vec<_>>());
        assert_eq!(of("5.1.1.10.in-addr"), Some([10, 1, 1, 5].into()));
        assert_eq!(of("256.1.1.10.in-addr"), None);
        assert_eq!(of("1.1.10.in-addr"), None);
        let v6 = format!("1.{}8.b.d.0.1.0.0.2.ip6", "0.".repeat(23));
        assert_eq!(of(&v6), Some("2001:db8::1".parse::<IpAddr>().unwrap()));
    }
}
