//! Finds the copies of a Nacos instance on all nodes, so that a new registration can take over an operator's values.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{ENABLED_KEY, EPHEMERAL_KEY, OPERATOR_KEY, has_departed, is_ephemeral, maintenance_reason};
use crate::acl::{Access, Resource};
use crate::state::InstanceView;
use crate::{
    Authority, CallError, Catalog, FoldedName, HealthStatus, Index, NodeName, ReadConsistency, ServiceName, Topic,
};

/// A request for the copies of some instances of a service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CopiesQuery {
    /// The service.
    pub service: ServiceName,
    /// The IDs of the instances.
    pub ids: BTreeSet<FoldedName>,
    /// Whether a server may respond without a leader.
    pub allows_stale: bool,
}

/// What the catalog has about a Nacos instance on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceCopy {
    /// The node.
    pub node: NodeName,
    /// The instance's ID.
    pub id: FoldedName,
    /// The value of [`OPERATOR_KEY`].
    pub operator_values: Option<String>,
    /// The reason, if the instance is in maintenance mode.
    pub maintenance: Option<String>,
    /// Whether the instance is enabled.
    pub is_enabled: bool,
    /// Whether none of the instance's checks, or of its node's, is critical.
    pub is_served: bool,
    /// Whether the instance is ephemeral.
    pub is_ephemeral: bool,
    /// Whether the instance is kept only for an operator's values.
    pub has_departed: bool,
    /// The index of the instance's last change.
    pub modified: Index,
}

impl CopiesQuery {
    /// Runs the query on a server's catalog. It needs `service:write`, like the registration that it precedes, but not
    /// `node:read`, so that an application without that permission stays drained too.
    pub async fn run(&self, catalog: &dyn Catalog, caller: &Authority) -> Result<Vec<InstanceCopy>, CallError> {
        let may_write = |name: &ServiceName| caller.allows(Resource::Service, name.as_str(), Access::Write);
        let permission = caller.require(Resource::Service, self.service.as_str(), Access::Write);
        permission.map_err(|denied| CallError::Denied(denied.to_string()))?;

        let reader = Authority::unrestricted();
        let topic = Topic::Service(self.service.folded());
        let consistency = if self.allows_stale { ReadConsistency::Stale } else { ReadConsistency::Consistent };
        let state = catalog.read(&topic, consistency, &reader).await?;
        let copies = state.view(&reader).instances(self.service.as_str()).filter(|it| {
            let instance = &it.service.value;
            self.ids.contains(&instance.id.folded())
                && instance.meta.get(EPHEMERAL_KEY).is_some()
                && may_write(&instance.name)
        });
        Ok(copies.map(|it| InstanceCopy::of(&it)).collect())
    }
}

impl InstanceCopy {
    fn of(view: &InstanceView<'_>) -> Self {
        let instance = &view.service.value;
        Self {
            node: view.node.value.name.clone(),
            id: instance.id.folded(),
            operator_values: instance.meta.get(OPERATOR_KEY).map(ToString::to_string),
            maintenance: maintenance_reason(view).map(str::to_owned),
            is_enabled: instance.meta.get(ENABLED_KEY).is_none_or(|value| value != "false"),
            is_served: view.status() != HealthStatus::Critical,
            is_ephemeral: is_ephemeral(instance),
            has_departed: has_departed(instance),
            modified: view.service.modified,
        }
    }
}
