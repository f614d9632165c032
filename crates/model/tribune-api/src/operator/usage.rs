//! Body of `/v1/operator/usage`: the size of the catalog.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tribune_core::config_entry::SERVER_SERVICE;
use tribune_core::{Authority, ServiceInstance, State};

const NATIVE: &str = "connect-native";

/// The kinds of mesh instances, which are listed even if their count is zero.
const MESH_KINDS: [&str; 6] =
    ["api-gateway", NATIVE, "connect-proxy", "ingress-gateway", "mesh-gateway", "terminating-gateway"];

/// The numbers of nodes, services and instances, by datacenter.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CatalogUsageBody {
    /// The counts, by the name of the datacenter.
    pub usage: BTreeMap<String, CatalogUsage>,
}

/// The size of one datacenter's catalog.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CatalogUsage {
    /// Distinct service names.
    pub services: usize,
    /// Instances of all kinds.
    pub service_instances: usize,
    /// Mesh instances, by kind.
    pub connect_service_instances: BTreeMap<String, usize>,
    /// Instances other than proxies, gateways and the servers.
    pub billable_service_instances: usize,
    /// Nodes, with or without an agent.
    pub nodes: usize,
}

impl CatalogUsageBody {
    /// Counts the whole catalog, whatever the caller may read of it.
    pub fn new(datacenter: &str, state: &State) -> Self {
        let everything = Authority::unrestricted();
        let view = state.view(&everything);
        let mut usage = CatalogUsage {
            services: view.services().count(),
            connect_service_instances: MESH_KINDS.map(|kind| (kind.to_owned(), 0)).into(),
            nodes: view.nodes().count(),
            ..CatalogUsage::default()
        };
        for instance in view.nodes().flat_map(|node| node.instances()) {
            usage.count_instance(&instance.service.value);
        }
        Self { usage: BTreeMap::from([(datacenter.to_owned(), usage)]) }
    }
}

impl CatalogUsage {
    fn count_instance(&mut self, instance: &ServiceInstance) {
        let kind = instance.mesh.as_ref().map_or("", |role| role.kind.as_str());
        self.service_instances += 1;
        self.billable_service_instances += usize::from(kind.is_empty() && instance.name.as_str() != SERVER_SERVICE);

        let mesh_kind = if instance.connect_native { NATIVE } else { kind };
        if let Some(count) = self.connect_service_instances.get_mut(mesh_kind) {
            *count += 1;
        }
    }
}
