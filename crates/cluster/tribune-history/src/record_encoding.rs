//! The bytes of a record: a positional part that version 0.1 reads, and then any additions, with named fields.
//!
//! Version 0.1 stops decoding after the first part, so it opens these files after a rollback. The additions also hold
//! the changes that it must not show, because it would apply the wrong permission to them.

use std::sync::Arc;

use rmp_serde::encode;
use serde::{Deserialize, Serialize};
use tribune_core::{AuthoringPerson, Change, ChangeAuthor, FieldChange, SettingKind};

use crate::record::{EntryChanges, HistoryRecord};

/// What the positional part of a record cannot hold. Positions count all changes of the record.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct RecordAdditions {
    #[serde(skip_serializing_if = "Option::is_none")]
    person: Option<Box<AuthoringPerson>>,
    /// The changed fields of nodes and instances.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    fields: Vec<(usize, Vec<FieldChange>)>,
    /// The changes of prepared queries, in ascending order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    changes: Vec<(usize, Change)>,
}

impl HistoryRecord {
    /// Appends the record to `out`.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) -> Result<(), encode::Error> {
        let Self::Changes(entry) = self else { return encode::write(out, self) };
        let additions = RecordAdditions::of(entry);
        if additions == RecordAdditions::default() {
            return encode::write(out, self);
        }
        let changes = entry.changes.iter().filter(|change| !is_query(change)).cloned().collect();
        let author = entry.author.as_deref().map(|author| Arc::new(ChangeAuthor { person: None, ..author.clone() }));
        encode::write(out, &Self::Changes(EntryChanges { changes, author, ..*entry }))?;
        encode::write_named(out, &additions)
    }

    /// Decodes a record whose checksum has been verified.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = rmp_serde::Deserializer::from_read_ref(bytes);
        let mut record = Self::deserialize(&mut input).ok()?;
        // Most records end here.
        if let Self::Changes(entry) = &mut record
            && let Ok(additions) = RecordAdditions::deserialize(&mut input)
        {
            additions.add_to(entry);
        }
        Some(record)
    }
}

impl RecordAdditions {
    fn of(entry: &EntryChanges) -> Self {
        let person = entry.author.as_ref().and_then(|author| author.person.clone());
        let mut additions = Self { person, ..Self::default() };
        for (position, change) in entry.changes.iter().enumerate() {
            if is_query(change) {
                additions.changes.push((position, change.clone()));
            } else if !change.fields().is_empty() {
                additions.fields.push((position, change.fields().to_vec()));
            }
        }
        additions
    }

    fn add_to(self, entry: &mut EntryChanges) {
        if let Some(author) = &mut entry.author {
            Arc::make_mut(author).person = self.person;
        }
        for (position, change) in self.changes {
            entry.changes.insert(position.min(entry.changes.len()), change);
        }
        for (position, stored) in self.fields {
            if let Some(Change::Node { fields, .. } | Change::Instance { fields, .. }) = entry.changes.get_mut(position)
            {
                *fields = stored;
            }
        }
    }
}

/// Version 0.1 shows every setting to an operator, who may not be allowed to read a prepared query.
fn is_query(change: &Change) -> bool {
    let Change::Config { object, .. } = change else { return false };
    matches!(SettingKind::parse(object), Some(SettingKind::Query | SettingKind::UnnamedQuery))
}

#[cfg(test)]
mod tests {
    use tribune_core::acl::Person;
    use tribune_core::{Index, NodeName, RecordChange, Timestamp};

    use super::*;
    use crate::cursor::HistoryCursor;

    fn record(changes: Vec<Change>, person: Option<Box<AuthoringPerson>>) -> HistoryRecord {
        let author = Some(Arc::new(ChangeAuthor { description: "ci".into(), person, ..ChangeAuthor::default() }));
        let from = HistoryCursor { index: Index(7), ordinal: 0 };
        HistoryRecord::Changes(EntryChanges { from, is_last: true, time: Timestamp(9), changes, author })
    }

    fn encoded(record: &HistoryRecord) -> Vec<u8> {
        let mut bytes = Vec::new();
        record.encode(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn the_first_version_reads_a_record_without_its_additions() {
        let what = RecordChange::Changed;
        let node = |fields| Change::Node { node: NodeName::new("n").unwrap(), what, address: "a".into(), fields };
        let query = Change::Config { object: "query".into(), name: "q".into(), what, value: None, previous: None };
        let field = FieldChange { field: "meta rack".into(), from: "1".into(), to: "2".into() };
        let person = Person { method: "company".into(), subject: "1".into(), name: "user1@example.com".into() };
        let person = Box::new(AuthoringPerson { person, is_descendant: true });
        let full = record(vec![query.clone(), node(vec![field]), query], Some(person));
        assert_eq!(HistoryRecord::decode(&encoded(&full)), Some(full.clone()));

        let plain = record(vec![node(Vec::new())], None);
        let of_first_version =
            b"\x81\xa7Changes\x95\x92\x07\x00\xc3\x09\x91\x81\xa4Node\x93\xa1n\xa7Changed\xa1a\x94\xc0\xa2ci\xc0\xc0";
        assert_eq!(encoded(&plain), of_first_version);
        assert_eq!(HistoryRecord::decode(of_first_version), Some(plain.clone()));
        assert!(encoded(&full).starts_with(of_first_version));
        // This is how the first version decodes a record.
        assert_eq!(rmp_serde::from_slice::<HistoryRecord>(&encoded(&full)).unwrap(), plain);
    }
}
