//! TXT records for the metadata of a node.

use super::record::{DnsRecord, RecordData, RecordOwner};
use crate::membership::{AGENT_META_KEY, VERSION_META_KEY};
use crate::model::Node;

/// Returns the records for a TXT question: one per entry, except for the empty one that every agent adds.
pub(super) fn txt_records(node: &Node, ttl: u32) -> impl Iterator<Item = DnsRecord> {
    let entries = node.meta.iter().filter(|(key, value)| key.as_str() != AGENT_META_KEY || !value.is_empty());
    entries.map(move |(key, value)| txt_record(RecordOwner::Question, ttl, key, value))
}

/// Returns the records for the additional section. Entries without a value are omitted, because some parsers reject
/// them, and so is the version that every agent adds.
pub(super) fn unrequested_txt_records(node: &Node, owner: RecordOwner, ttl: u32) -> impl Iterator<Item = DnsRecord> {
    let entries = node.meta.iter().filter(|(key, value)| !value.is_empty() && key.as_str() != VERSION_META_KEY);
    entries.map(move |(key, value)| txt_record(owner.clone(), ttl, key, value))
}

fn txt_record(owner: RecordOwner, ttl: u32, key: &str, value: &str) -> DnsRecord {
    DnsRecord { owner, ttl, data: RecordData::Txt(metadata_text(key, value).into_boxed_str()) }
}

/// Formats `key=value` with RFC 1464 quoting. Keys that start with `rfc1035-` yield only the value.
fn metadata_text(key: &str, value: &str) -> String {
    if key.as_bytes().get(..8).is_some_and(|start| start.eq_ignore_ascii_case(b"rfc1035-")) {
        return value.to_owned();
    }

    let inner = key.trim_matches([' ', '\t']);
    let leading = key.len() - key.trim_start_matches([' ', '\t']).len();
    let mut text = String::with_capacity(key.len() + value.len() + 1);
    for (at, letter) in key.char_indices() {
        let blank_at_edge = at < leading || at >= leading + inner.len();
        if matches!(letter, '`' | '=') || blank_at_edge {
            text.push('`');
        }
        text.push(letter);
    }

    text.push('=');
    text.push_str(&value.replace('`', "``"));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_metadata_of_an_agent_adds_no_records() {
        let meta = [(AGENT_META_KEY.into(), "".into()), (VERSION_META_KEY.into(), "1.21.4".into())];
        let node =
            Node { meta: meta.into_iter().collect(), ..Node::new(crate::NodeName::new("one").unwrap(), "10.0.0.1") };
        assert_eq!(unrequested_txt_records(&node, RecordOwner::Question, 0).count(), 0);
        assert_eq!(txt_records(&node, 0).count(), 1);
    }

    #[test]
    fn metadata_is_quoted_per_rfc_1464() {
        for (key, value, text) in [
            ("k", "v", "k=v"),
            ("a=b", "c=d", "a`=b=c=d"),
            ("a`b", "c`d", "a``b=c``d"),
            (" k\t", "v", "` k`\t=v"),
            ("RFC1035-any", "raw=`", "raw=`"),
            ("empty", "", "empty="),
            ("  ", "v", "` ` =v"),
        ] {
            assert_eq!(metadata_text(key, value), text);
        }
    }
}
