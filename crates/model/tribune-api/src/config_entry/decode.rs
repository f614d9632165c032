//! Decoding and validation of configuration entries. Keys are accepted in CamelCase and snake_case, and a single block
//! in place of a list.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use smol_str::SmolStr;
use tribune_core::config_entry::{
    ConfigContent, ConfigEntry, ConfigKind, ExportedServices, SamenessGroup, ServiceExport, WILDCARD,
};
use tribune_core::traffic::{TRAFFIC_TAGS_MAX, TagShare, TrafficRule};
use tribune_core::{FoldedName, ServiceName, SmallMap};

use crate::convert::{META_PAIRS_MAX, to_pairs, validate_meta};
use crate::decode::{DecodeError, DecodeReason, ObjectDecoder};

/// Maximum length of a group's name in bytes. The name is a DNS label.
const GROUP_NAME_BYTES_MAX: usize = 63;
/// Maximum length of a `Peer` in bytes: twice a DNS label, which leaves room for wildcards.
const PEER_BYTES_MAX: usize = 128;
/// Maximum number of members in a group. A lookup may try each; the wildcard covers larger federations.
const MEMBERS_MAX: usize = 128;
/// Maximum number of exports. Each read by a restricted datacenter scans them.
const EXPORTS_MAX: usize = 1024;
/// Maximum number of consumers of one export. Patterns cover larger federations.
const CONSUMERS_MAX: usize = 128;
/// Maximum length of a tag in a traffic rule in bytes: that of a DNS name.
const TRAFFIC_TAG_BYTES_MAX: usize = 255;

/// The only partition, and the required name of the `exported-services` entry.
const DEFAULT: &str = "default";

pub(super) fn decode_entry(kind: ConfigKind, value: Value) -> Result<ConfigEntry, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    // Clients may send back an entry they have read; its indexes are ignored.
    object.skip_fields(&["Kind", "CreateIndex", "create_index", "ModifyIndex", "modify_index", "Hash"])?;
    object.refuse_enterprise()?;
    let name = object.take_text(&["Name"])?;
    let meta = take_meta(&mut object)?;
    let content = match kind {
        ConfigKind::SamenessGroup => ConfigContent::SamenessGroup(decode_group(object)?),
        ConfigKind::ExportedServices => ConfigContent::ExportedServices(decode_exports(object)?),
        ConfigKind::ServiceTraffic => ConfigContent::ServiceTraffic(decode_traffic(object)?),
    };
    validate_name(kind, &name)?;
    Ok(ConfigEntry { name: name.into(), meta, content })
}

fn validate_name(kind: ConfigKind, name: &str) -> Result<(), DecodeError> {
    match kind {
        ConfigKind::SamenessGroup if !is_label(name, GROUP_NAME_BYTES_MAX) => Err(invalid(format!(
            "Name of a sameness group must be 1 to {GROUP_NAME_BYTES_MAX} letters, digits, _ and -, not {name:?}"
        ))),
        ConfigKind::ExportedServices if name != DEFAULT => {
            Err(invalid(format!("exported-services Name must be {DEFAULT:?}")))
        }
        ConfigKind::ServiceTraffic if name.contains(WILDCARD) => {
            Err(invalid(format!("Name of a traffic rule must be one service, not the pattern {name:?}")))
        }
        ConfigKind::ServiceTraffic => match ServiceName::new(name) {
            Ok(_) => Ok(()),
            Err(reason) => Err(invalid(format!("Name of a traffic rule must be that of a service: {reason}"))),
        },
        _ => Ok(()),
    }
}

fn take_meta(object: &mut ObjectDecoder) -> Result<SmallMap, DecodeError> {
    let decode_pairs = |value| {
        let pairs = serde_json::from_value::<BTreeMap<String, String>>(value);
        pairs.map_err(|_| invalid("Meta must be a map of strings"))
    };
    let meta: BTreeMap<_, _> = object.take_blocks(&["Meta"], true, decode_pairs)?.into_iter().flatten().collect();
    check_count("Meta", meta.len(), META_PAIRS_MAX)?;
    validate_meta(&meta).map_err(|reason| invalid(format!("Invalid Meta: {reason}")))?;
    Ok(to_pairs(meta))
}

fn decode_group(mut object: ObjectDecoder) -> Result<SamenessGroup, DecodeError> {
    let is_default_for_failover = object.take_bool(&["DefaultForFailover", "default_for_failover"])?.unwrap_or(false);
    let includes_local = object.take_bool(&["IncludeLocal", "include_local"])?.unwrap_or(false);
    let listed = object.take_blocks(&["Members"], true, decode_member)?;
    object.finish(())?;
    check_count("Members", listed.len(), MEMBERS_MAX)?;
    if listed.is_empty() && !includes_local {
        return Err(invalid("a sameness group must have Members or set IncludeLocal"));
    }

    if listed.iter().skip(1).any(Option::is_none) {
        return Err(invalid(
            "Members: only the first member may be the local Partition; elsewhere, name this datacenter as a Peer",
        ));
    }
    let includes_local = includes_local || listed.first().is_some_and(Option::is_none);
    let members: Vec<SmolStr> = listed.into_iter().flatten().collect();
    refuse_duplicates("Members", members.iter())?;
    Ok(SamenessGroup { is_default_for_failover, includes_local, members })
}

/// Decodes a member of a group. `None` is the default partition, which means the local datacenter.
fn decode_member(value: Value) -> Result<Option<SmolStr>, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let peer = object.take_text(&["Peer"])?;
    let partition = object.take_text(&["Partition"])?;
    object.finish(())?;

    match (peer.as_str(), partition.as_str()) {
        ("", DEFAULT) => Ok(None),
        (peer, "" | DEFAULT) if peer == WILDCARD || is_label(peer, PEER_BYTES_MAX) => {
            Ok(Some(peer.to_ascii_lowercase().into()))
        }
        (peer, "" | DEFAULT) => Err(invalid(format!(
            "Members: Peer must be \"*\" or a datacenter name of 1 to {PEER_BYTES_MAX} letters, digits, _ and -, not \
             {peer:?}"
        ))),
        _ => Err(invalid("Members: Partitions are a Consul Enterprise feature; name a datacenter as a Peer")),
    }
}

fn decode_exports(mut object: ObjectDecoder) -> Result<ExportedServices, DecodeError> {
    let exports = object.take_blocks(&["Services"], true, decode_export)?;
    object.finish(())?;
    check_count("Services", exports.len(), EXPORTS_MAX)?;
    refuse_duplicates("Services", exports.iter().map(|export| &export.service))?;
    Ok(ExportedServices(exports))
}

fn decode_export(value: Value) -> Result<ServiceExport, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    object.refuse_enterprise()?;
    let service = object.take_text(&["Name"])?;
    let consumers = object.take_blocks(&["Consumers"], true, decode_consumer)?;
    object.finish(())?;
    ServiceName::new(service.as_str()).map_err(|reason| invalid(format!("Services: invalid Name: {reason}")))?;
    if service != WILDCARD && service.contains(WILDCARD) {
        return Err(invalid(format!("Services: Name must be one service or \"*\", not the pattern {service:?}")));
    }

    if consumers.is_empty() {
        return Err(invalid(format!("Services: {service:?} must have at least one consumer")));
    }

    check_count("Consumers", consumers.len(), CONSUMERS_MAX)?;
    Ok(ServiceExport { service: service.into(), consumers })
}

fn decode_consumer(value: Value) -> Result<SmolStr, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    object.refuse_enterprise()?;
    let hint = "services cannot be exported to a sameness group; list its datacenters as Peer consumers";
    object.refuse_unsupported(&["SamenessGroup", "sameness_group"], hint)?;
    let peer = object.take_text(&["Peer", "PeerName", "peer_name"])?;
    object.finish(())?;
    if !is_label(&peer.replace(WILDCARD, "-"), PEER_BYTES_MAX) {
        return Err(invalid(format!(
            "Consumers: Peer must be a datacenter name or pattern of 1 to {PEER_BYTES_MAX} letters, digits, _, - and \
             *, not {peer:?}"
        )));
    }
    Ok(peer.to_ascii_lowercase().into())
}

fn decode_traffic(mut object: ObjectDecoder) -> Result<TrafficRule, DecodeError> {
    let shares = object.take_blocks(&["Shares"], true, decode_share)?;
    object.finish(())?;
    check_count("Shares", shares.len(), TRAFFIC_TAGS_MAX)?;
    refuse_duplicates("Shares", shares.iter().map(|it| &it.tag))?;
    if shares.iter().all(|it| it.share == 0) {
        return Err(invalid("Shares must give at least one tag a share above 0; to stop steering, delete the rule"));
    }
    Ok(TrafficRule { shares })
}

fn decode_share(value: Value) -> Result<TagShare, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let tag = object.take_text(&["Tag"])?;
    let share = object.take_integer(&["Share"], 0..=i64::from(u16::MAX))?;
    object.finish(())?;
    if !(1..=TRAFFIC_TAG_BYTES_MAX).contains(&tag.len()) || tag.contains(char::is_control) {
        return Err(invalid(format!(
            "Shares: each item needs a Tag of 1 to {TRAFFIC_TAG_BYTES_MAX} bytes without control characters"
        )));
    }
    // A forgotten share must not take a tag out of service.
    match share.and_then(|share| u16::try_from(share).ok()) {
        Some(share) => Ok(TagShare { tag: tag.into(), share }),
        None => Err(invalid(format!("Shares: {tag:?} needs a Share, or Share = 0 to be a standby"))),
    }
}

/// Returns whether `text` has 1 to `bytes_max` letters, digits, underscores and hyphens.
fn is_label(text: &str, bytes_max: usize) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    (1..=bytes_max).contains(&text.len()) && text.bytes().all(is_allowed)
}

fn check_count(key: &str, count: usize, max: usize) -> Result<(), DecodeError> {
    if count > max { Err(invalid(format!("{key} has {count} items: the limit is {max}"))) } else { Ok(()) }
}

fn refuse_duplicates<'a>(key: &str, mut names: impl Iterator<Item = &'a SmolStr>) -> Result<(), DecodeError> {
    let mut seen = BTreeSet::new();
    let duplicate = names.find(|name| !seen.insert(FoldedName::new(name)));
    duplicate.map_or(Ok(()), |name| Err(invalid(format!("{key} lists {name:?} more than once"))))
}

fn invalid(rule: impl Into<String>) -> DecodeError {
    DecodeError::from_reason(DecodeReason::Invalid(rule.into()))
}

#[cfg(test)]
mod tests {
    use tribune_core::{Index, Versioned};

    use super::*;
    use crate::config_entry::{ConfigEntryDocument, ConfigEntryJson};
    use crate::error::ApiError;
    use crate::hcl::{self, ConfigFormat};

    const GROUP: &str = r#"Kind = "sameness-group" Name = "europe""#;
    const EXPORTS: &str = r#"Kind = "exported-services" Name = "default""#;
    const TRAFFIC: &str = r#"Kind = "service-traffic" Name = "web""#;

    fn decode(header: &str, rest: &str) -> Result<ConfigEntry, ApiError> {
        let node = hcl::parse(&format!("{header} {rest}"), "test", ConfigFormat::Hcl).unwrap();
        ConfigEntryDocument::from_node(&node).into_entry()
    }

    /// Checks that every spelling renders as `expected`, and that this decodes to the same entry.
    fn check(header: &str, spellings: &[&str], expected: &str) {
        for spelling in spellings {
            let stored = Versioned { value: decode(header, spelling).unwrap(), created: Index(3), modified: Index(5) };
            let rendered = serde_json::to_string(&ConfigEntryJson::from(&stored)).unwrap();
            assert_eq!(rendered, expected.replace([' ', '\n'], ""), "{spelling}");
            assert_eq!(ConfigEntryDocument::from_body(rendered.as_bytes()).unwrap().into_entry(), Ok(stored.value));
        }
    }

    #[test]
    fn all_spellings_of_a_group_are_equal() {
        let spellings = [
            r#"DefaultForFailover = true IncludeLocal = true Members = [{Peer = "FRA"}, {Peer = "*"}] Meta {a = "b"}"#,
            r#"default_for_failover = true include_local = true members { peer = "fra" } members { peer = "*" }
               meta = [{ a = "b" }] partition = "default""#,
            r#"DefaultForFailover = true Members = [{Partition = "default"}, {Peer = "fra"}, {Peer = "*"}]
               Meta = { a = "b" }"#,
        ];
        let expected = r#"{"Kind":"sameness-group","Name":"europe","DefaultForFailover":true,"IncludeLocal":true,
            "Members":[{"Peer":"fra"},{"Peer":"*"}],"Meta":{"a":"b"},"CreateIndex":3,"ModifyIndex":5}"#;
        check(GROUP, &spellings, expected);
    }

    #[test]
    fn all_spellings_of_exports_are_equal() {
        let spellings = [
            r#"Services = [{ Name = "billing", Consumers = [{ Peer = "Shop-*" }, { Peer = "lab" }] }]"#,
            r#"services { name = "billing" namespace = "" consumers { peer = "shop-*" } consumers { peer = "lab" } }"#,
        ];
        let expected = r#"{"Kind":"exported-services","Name":"default","Services":[{"Name":"billing",
            "Consumers":[{"Peer":"shop-*"},{"Peer":"lab"}]}],"CreateIndex":3,"ModifyIndex":5}"#;
        check(EXPORTS, &spellings, expected);

        let empty = r#"{"Kind":"exported-services","Name":"default","CreateIndex":3,"ModifyIndex":5}"#;
        check(EXPORTS, &["", "Services = []"], empty);
    }

    #[test]
    fn all_spellings_of_a_traffic_rule_are_equal() {
        let spellings = [
            r#"Shares = [{ Tag = "green", Share = 0 }, { Tag = "Blue", Share = 90 }]"#,
            r#"shares { tag = "green" share = 0 } shares { tag = "Blue" share = 90 }"#,
        ];
        let expected = r#"{"Kind":"service-traffic","Name":"web","Shares":[{"Tag":"green","Share":0},
            {"Tag":"Blue","Share":90}],"CreateIndex":3,"ModifyIndex":5}"#;
        check(TRAFFIC, &spellings, expected);
    }

    #[test]
    fn invalid_entries_are_rejected_with_the_reason() {
        let too_many = r#"Members { Peer = "a" }"#.repeat(MEMBERS_MAX + 1);
        let too_many_tags = r#"Shares { Tag = "a" Share = 1 }"#.repeat(TRAFFIC_TAGS_MAX + 1);
        for (header, rest, expected) in [
            (TRAFFIC, "", "at least one tag a share above 0"),
            (TRAFFIC, r#"Shares { Tag = "a" Share = 0 }"#, "at least one tag a share above 0"),
            (TRAFFIC, r#"Shares { Tag = "a" }"#, "needs a Share"),
            (TRAFFIC, "Shares { Share = 1 }", "needs a Tag"),
            (TRAFFIC, r#"Shares { Tag = "a" Share = -1 }"#, "65535"),
            (TRAFFIC, r#"Shares { Tag = "a" Share = 65536 }"#, "65535"),
            (TRAFFIC, r#"Shares { Tag = "a" Share = 0.5 }"#, "int"),
            (TRAFFIC, r#"Shares { Tag = "a" Weight = 1 }"#, "unknown field \"Weight\""),
            (TRAFFIC, r#"Shares = [{ Tag = "a", Share = 1 }, { Tag = "A", Share = 1 }]"#, "more than once"),
            (TRAFFIC, too_many_tags.as_str(), "the limit is 32"),
            (TRAFFIC, r#"Name = "" Shares { Tag = "a" Share = 1 }"#, "must be that of a service"),
            (TRAFFIC, r#"Name = "web*" Shares { Tag = "a" Share = 1 }"#, "not the pattern"),
            ("", r#"Name = "a""#, "does not contain a kind/Kind key"),
            ("", r#"Kind = "group""#, "invalid config entry kind: group"),
            (GROUP, r#"Name = "a.b" IncludeLocal = true"#, "Name of a sameness group must be"),
            (GROUP, "", "must have Members or set IncludeLocal"),
            (GROUP, r#"Member { Peer = "a" }"#, "unknown field \"Member\""),
            (GROUP, r#"Members { Peer = "shop-*" }"#, "Peer must be \"*\" or a datacenter name"),
            (GROUP, "Members {}", "Peer must be"),
            (GROUP, r#"Members = [{ Peer = "a" }, { Peer = "A" }]"#, "lists \"a\" more than once"),
            (GROUP, r#"Members = [{ Peer = "a" }, { Partition = "default" }]"#, "only the first member"),
            (GROUP, r#"Members { Partition = "team" }"#, "Partitions are a Consul Enterprise feature"),
            (GROUP, too_many.as_str(), "the limit is 128"),
            (EXPORTS, r#"Name = "other""#, "Name must be \"default\""),
            (EXPORTS, r#"Namespace = "team""#, "Namespaces are a Consul Enterprise feature"),
            (EXPORTS, r#"Services { Name = "a" }"#, "at least one consumer"),
            (EXPORTS, r#"Services { Consumers { Peer = "b" } }"#, "invalid Name"),
            (EXPORTS, r#"Services { Name = "a*" Consumers { Peer = "b" } }"#, "not the pattern"),
            (EXPORTS, r#"Services { Name = "a" Consumers { SamenessGroup = "b" } }"#, "exported to a sameness group"),
        ] {
            let error = decode(header, rest).unwrap_err();
            assert!(error.status == 400 && error.message.contains(expected), "{rest}: {error}");
        }
        assert_eq!(decode("", r#"Kind = "proxy-defaults""#).unwrap_err().status, 501);
    }
}
