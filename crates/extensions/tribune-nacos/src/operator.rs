//! What an operator has set on an instance. It overrides the application's values and outlasts its registrations.
//!
//! The values are part of the instance's metadata in the catalog, so they need no permission, storage or cleanup of
//! their own. A failover leaves copies of an instance on several nodes, and a revision tells which is the latest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tribune_core::ephemeral::{InstanceCopy, OPERATOR_KEY};
use tribune_core::{CheckKind, InstanceId};
use tribune_local::AgentSnapshot;

use crate::error::Error;
use crate::instance::NacosInstance;

/// Maximum size of an operator's metadata as JSON, so that the copies of a full batch fit into one response.
const OPERATOR_METADATA_BYTES_MAX: usize = 8 * 1024;

/// An operator's values for one instance.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OperatorValues {
    /// Rises with each change and each move to another agent. Zero if nothing is stored.
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) weight: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) enabled: Option<bool>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) metadata: BTreeMap<String, String>,
    /// The reason, if the instance is in maintenance mode. It is stored as a check.
    #[serde(skip)]
    pub(crate) maintenance: Option<String>,
}

/// Orders the copies of an instance. Maintenance mode breaks a tie, because enabling it does not raise the revision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct OperatorRank {
    revision: u64,
    pub(crate) is_in_maintenance: bool,
}

/// What the metadata of an update does to the operator's earlier metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MetadataEdit {
    Replace,
    Add,
    Remove,
}

impl OperatorValues {
    /// Decodes the value of [`OPERATOR_KEY`]. Consul clients can write any text there, which counts as no values.
    pub(crate) fn decode(json: Option<&str>, maintenance: Option<&str>) -> Self {
        let stored: Option<Self> = json.and_then(|json| serde_json::from_str(json).ok());
        Self { maintenance: maintenance.map(str::to_owned), ..stored.unwrap_or_default() }
    }

    /// Returns the value for [`OPERATOR_KEY`], if there is anything to store.
    pub(crate) fn encode(&self) -> Option<String> {
        (self.revision > 0).then(|| serde_json::json!(self).to_string())
    }

    /// Returns the values of an instance on this agent, which are empty if there is no such instance.
    pub(crate) fn on_agent(snapshot: &AgentSnapshot, id: &InstanceId) -> Self {
        let json = snapshot.service(id.as_str()).and_then(|it| it.instance.meta.get(OPERATOR_KEY));
        let maintenance = snapshot.checks_of(id.as_str()).find(|check| check.kind == CheckKind::Maintenance);
        Self::decode(json.map(|json| json.as_str()), maintenance.map(|check| &*check.spec.notes))
    }

    pub(crate) fn rank(&self) -> OperatorRank {
        OperatorRank { revision: self.revision, is_in_maintenance: self.maintenance.is_some() }
    }

    /// Returns the values of the latest copy if it outranks these, and otherwise these.
    pub(crate) fn or_inherited<'a>(self, copies: impl Iterator<Item = &'a InstanceCopy>) -> Self {
        let decoded =
            copies.map(|it| (Self::decode(it.operator_values.as_deref(), it.maintenance.as_deref()), it.modified));
        match decoded.max_by_key(|(values, modified)| (values.rank(), *modified)) {
            Some((latest, _)) if latest.rank() > self.rank() => latest.next_revision(),
            Some(_) | None => self,
        }
    }

    /// Applies an update. The fields that it omits keep their values.
    pub(crate) fn updated(&self, update: &NacosInstance, edit: MetadataEdit) -> Result<Self, Error> {
        if edit != MetadataEdit::Remove {
            update.check_priority()?;
        }
        let mut new = self.clone();
        new.weight = update.weight.or(self.weight);
        new.enabled = update.enabled.or(self.enabled);
        if let Some(metadata) = &update.metadata {
            let entries = metadata.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?)));
            match edit {
                MetadataEdit::Replace => new.metadata = entries.collect(),
                MetadataEdit::Add => new.metadata.extend(entries),
                MetadataEdit::Remove => new.metadata.retain(|key, _| !metadata.contains_key(key)),
            }
        }

        if serde_json::json!(new.metadata).to_string().len() > OPERATOR_METADATA_BYTES_MAX {
            let limit = OPERATOR_METADATA_BYTES_MAX;
            return Err(Error::Invalid(format!("updates can set at most {limit} bytes of metadata on an instance")));
        }
        Ok(if new == *self { new } else { new.next_revision() })
    }

    fn next_revision(self) -> Self {
        Self { revision: self.revision.saturating_add(1), ..self }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tribune_core::{FoldedName, Index, NodeName};

    use super::*;

    fn update(values: &OperatorValues, fields: Value) -> Result<OperatorValues, Error> {
        values.updated(&serde_json::from_value(fields).unwrap(), MetadataEdit::Replace)
    }

    /// Returns what a new agent inherits from copies that were written in this order.
    fn inherit(copies: &[&OperatorValues]) -> OperatorValues {
        let copies = copies.iter().zip(1..).map(|(values, index)| InstanceCopy {
            node: NodeName::new("n").unwrap(),
            id: FoldedName::new("web"),
            operator_values: values.encode(),
            maintenance: values.maintenance.clone(),
            is_enabled: true,
            is_served: true,
            is_ephemeral: true,
            has_departed: false,
            modified: Index(index),
        });
        OperatorValues::default().or_inherited(copies.collect::<Vec<_>>().iter())
    }

    #[test]
    fn the_latest_values_win_in_any_order_of_writes() {
        let untouched = OperatorValues::default();
        assert_eq!(inherit(&[&untouched]).encode(), None);
        let drained = update(&untouched, json!({"enabled": false})).unwrap();
        let moved = inherit(&[&drained, &untouched]);
        assert_eq!(moved.enabled, Some(false));
        let enabled = update(&moved, json!({"enabled": true})).unwrap();
        assert_eq!(inherit(&[&enabled, &drained]).enabled, Some(true));
    }

    #[test]
    fn maintenance_that_ended_after_a_move_does_not_return() {
        let first = OperatorValues::decode(None, Some("disk"));
        let moved = inherit(&[&first, &OperatorValues::default()]);
        assert_eq!(moved.maintenance.as_deref(), Some("disk"));
        assert_eq!(inherit(&[&OperatorValues { maintenance: None, ..moved }, &first]).maintenance, None);
    }

    #[test]
    fn an_update_keeps_the_fields_that_it_omits() {
        let first = update(&OperatorValues::default(), json!({"weight": 3, "metadata": {"a": "b"}})).unwrap();
        let second = update(&first, json!({"enabled": false})).unwrap();
        assert_eq!(second, OperatorValues { revision: 2, enabled: Some(false), ..first });
        assert_eq!(update(&second, json!({"weight": 3})).unwrap(), second);
        assert!(update(&second, json!({"metadata": {"a": "x".repeat(OPERATOR_METADATA_BYTES_MAX)}})).is_err());
    }
}
