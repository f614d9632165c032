//! The other datacenters as clients written for cluster peering read them: `/v1/peerings` and `PeerName`.

use serde::{Deserialize, Serialize};
use tribune_core::DatacenterName;

/// The error for an attempt to create or delete a peering.
pub const PEERING_IS_READ_ONLY: &str = "Peerings cannot be created or deleted, because Tribune lists its federated \
    datacenters as peers. To add one, run `tribune invite -datacenter=NAME -restricted` in the primary datacenter, and \
    `tribune join -wan` with that invitation in the new one. To remove one: `tribune federation remove NAME`";

/// The field that follows `PeerName` in every node, instance and check.
const NEXT_FIELD: &str = "\"CreateIndex\":";

/// Another datacenter, described as a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PeeringBody {
    /// The ID of the cluster that owns the name. Empty until one has claimed it.
    #[serde(rename = "ID")]
    pub id: String,
    /// The datacenter name.
    pub name: String,
    /// `ACTIVE`, `FAILING`, or `PENDING` until a cluster has claimed the name.
    pub state: String,
    /// The services that each side may read of the other.
    pub stream_status: PeeringStreamStatus,
    /// The same as `modify_index`.
    pub create_index: u64,
    /// The index of the last change to any member of the federation.
    pub modify_index: u64,
    /// What the peer calls itself.
    pub remote: PeeringRemote,
}

/// The services of a peering, as far as the caller may see them. An empty list is `None`, as in Consul.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PeeringStreamStatus {
    /// The peer's services that this datacenter knows.
    pub imported_services: Option<Vec<String>>,
    /// The local services that the peer may read.
    pub exported_services: Option<Vec<String>>,
}

/// The location of a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PeeringRemote {
    /// Always empty.
    pub partition: String,
    /// The datacenter name.
    pub datacenter: String,
}

/// Sets `PeerName` in every node, instance and check of a rendered catalog or health response.
///
/// A record is recognized by its numeric `CreateIndex`, because a key of that name in metadata has a string as its
/// value. Unlike parsing, this keeps the layout, and builds no tree from what another datacenter has sent.
pub fn set_peer_name(json: &str, peer: &DatacenterName) -> String {
    let name = serde_json::Value::from(peer.as_str()).to_string();
    let mut named = String::with_capacity(json.len() + json.len() / 8);
    let mut rest = json;
    while let Some((before, after)) = rest.split_once(NEXT_FIELD) {
        let (fields, indent) = before.split_at(before.trim_end().len());
        if fields.ends_with(',') && after.trim_start().starts_with(|c: char| c.is_ascii_digit()) {
            let key = if indent.is_empty() { "\"PeerName\":" } else { "\"PeerName\": " };
            // An instance has the field even if it is empty.
            let without_empty = fields.strip_suffix("\"\",").and_then(|fields| fields.strip_suffix(key));
            named.extend([without_empty.unwrap_or(before), key, name.as_str(), ",", indent]);
        } else {
            named.push_str(before);
        }
        named.push_str(NEXT_FIELD);
        rest = after;
    }
    named.push_str(rest);
    named
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(json: &str) -> String {
        set_peer_name(json, &DatacenterName::new("hq").unwrap())
    }

    #[test]
    fn each_record_gets_one_peer_name_in_its_layout() {
        let compact = r#"[{"A":1,"PeerName":"hq","CreateIndex":1},{"A":"","PeerName":"hq","CreateIndex":2}]"#;
        assert_eq!(named(&compact.replace("hq", "")), compact);
        assert_eq!(named(&compact.replace(r#""PeerName":"hq","#, "")), compact);

        let pretty = "{\n  \"A\": 1,\n  \"PeerName\": \"hq\",\n  \"CreateIndex\": 1\n}\n";
        assert_eq!(named(&pretty.replace("hq", "")), pretty);
        assert_eq!(named(&pretty.replace("  \"PeerName\": \"hq\",\n", "")), pretty);
    }

    #[test]
    fn text_that_resembles_a_record_is_unchanged() {
        for json in
            [r#"{"A":"","CreateIndex":"1"}"#, r#"{"Output":",\"CreateIndex\":1"}"#, r#"{"a":[],"CreateIndex":[]}"#]
        {
            assert_eq!(named(json), json);
        }
    }
}
