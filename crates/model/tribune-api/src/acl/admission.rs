//! Body of `/v1/tribune/acl/datacenters`: the datacenters that the primary has admitted.

use serde::{Deserialize, Serialize};
use tribune_core::acl::DatacenterAdmission;

/// An admitted datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AdmissionBody {
    /// Datacenter name.
    pub datacenter: String,
    /// Accessor ID of the datacenter's replication token; absent if it was admitted by name.
    #[serde(rename = "AccessorID", skip_serializing_if = "Option::is_none")]
    pub accessor_id: Option<String>,
}

impl From<&DatacenterAdmission> for AdmissionBody {
    fn from(admission: &DatacenterAdmission) -> Self {
        let accessor_id = admission.token.as_ref().map(ToString::to_string);
        Self { datacenter: admission.datacenter.to_string(), accessor_id }
    }
}
