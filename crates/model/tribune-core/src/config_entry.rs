//! Configuration entries for federation and traffic rules. An entry applies to the datacenter it is written in.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::federation::matches_pattern;
use crate::ids::{DatacenterName, FoldedName, Index};
use crate::model::SmallMap;
use crate::state::State;
use crate::traffic::TrafficRule;

/// The member of a sameness group that stands for all other datacenters, and the service name that exports all
/// services.
pub const WILDCARD: &str = "*";
/// The service whose instances are the servers. It never fails over, and a wildcard does not export it.
pub const SERVER_SERVICE: &str = "consul";
/// Maximum number of entries in a datacenter, without traffic rules.
pub const CONFIG_ENTRIES_MAX: usize = 1024;
/// Maximum number of traffic rules in a datacenter: one for each service of the largest catalogs.
pub const TRAFFIC_RULES_MAX: usize = 65_536;

/// A configuration entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigEntry {
    /// The name, unique within its kind regardless of case.
    pub name: SmolStr,
    /// Metadata for operators.
    pub meta: SmallMap,
    /// The kind and its settings.
    pub content: ConfigContent,
}

/// The settings of a configuration entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConfigContent {
    /// `sameness-group`.
    SamenessGroup(SamenessGroup),
    /// `exported-services`.
    ExportedServices(ExportedServices),
    /// `service-traffic`. The name of the entry is that of the service.
    ServiceTraffic(TrafficRule),
}

/// The kind of a configuration entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ConfigKind {
    /// `sameness-group`.
    SamenessGroup,
    /// `exported-services`.
    ExportedServices,
    /// `service-traffic`.
    ServiceTraffic,
}

/// Datacenters in which services with the same name are interchangeable, in failover order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SamenessGroup {
    /// Whether plain DNS names fail over within this group. At most one group may set it.
    pub is_default_for_failover: bool,
    /// Whether the local datacenter is tried first.
    pub includes_local: bool,
    /// Datacenter names in lowercase, or [`WILDCARD`] for all others that are not listed, nearest first.
    pub members: Vec<SmolStr>,
}

/// The services that restricted datacenters may read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ExportedServices(pub Vec<ServiceExport>);

/// One exported service.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ServiceExport {
    /// The service name, or [`WILDCARD`].
    pub service: SmolStr,
    /// Patterns of datacenter names, in which `*` stands for any text.
    pub consumers: Vec<SmolStr>,
}

/// A change to the configuration entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConfigChange {
    /// Stores an entry.
    Put {
        /// The entry.
        entry: ConfigEntry,
        /// The modify index for compare-and-set. Zero requires that the entry does not exist.
        expected: Option<Index>,
    },
    /// Deletes an entry, if it exists.
    Delete {
        /// The kind.
        kind: ConfigKind,
        /// The name.
        name: FoldedName,
        /// The modify index for compare-and-set.
        expected: Option<Index>,
    },
}

/// The reason a change to the configuration entries was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ConfigRefusal {
    /// The compare-and-set index does not match.
    #[error("the configuration entry has changed since it was read")]
    Modified,
    /// Another sameness group is the default for failover.
    #[error("sameness group {0:?} already sets DefaultForFailover, and only one group may set it")]
    DefaultTaken(SmolStr),
    /// The datacenter has [`CONFIG_ENTRIES_MAX`] entries.
    #[error("a datacenter can have at most {CONFIG_ENTRIES_MAX} configuration entries")]
    TooMany,
    /// The datacenter has [`TRAFFIC_RULES_MAX`] traffic rules.
    #[error("a datacenter can have at most {TRAFFIC_RULES_MAX} traffic rules; delete those of retired services")]
    TooManyRules,
}

impl ConfigChange {
    /// Returns the kind of the entry that it changes.
    pub fn kind(&self) -> ConfigKind {
        match self {
            Self::Put { entry, .. } => entry.kind(),
            Self::Delete { kind, .. } => *kind,
        }
    }
}

impl ConfigKind {
    /// Returns the name used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::SamenessGroup => "sameness-group",
            Self::ExportedServices => "exported-services",
            Self::ServiceTraffic => "service-traffic",
        }
    }
}

impl ConfigEntry {
    /// Describes the settings for the history, so that two versions can be compared line by line.
    pub(crate) fn definition_text(&self) -> String {
        let mut lines = match &self.content {
            ConfigContent::SamenessGroup(group) => vec![
                format!("default for failover: {}", group.is_default_for_failover),
                format!("include local: {}", group.includes_local),
                format!("members: {}", group.members.join(", ")),
            ],
            ConfigContent::ExportedServices(exports) => {
                exports.0.iter().map(|export| format!("{}: {}", export.service, export.consumers.join(", "))).collect()
            }
            ConfigContent::ServiceTraffic(rule) => {
                rule.shares.iter().map(|it| format!("{}: {}", it.tag, it.share)).collect()
            }
        };
        if !self.meta.is_empty() {
            // An empty line ends the settings, for those who parse them.
            lines.push(String::new());
            lines.extend(self.meta.iter().map(|(key, value)| format!("meta: {key}={value}")));
        }
        lines.iter().map(|line| line.replace(char::is_control, " ") + "\n").collect()
    }

    /// Returns the entry's kind.
    pub fn kind(&self) -> ConfigKind {
        match self.content {
            ConfigContent::SamenessGroup(_) => ConfigKind::SamenessGroup,
            ConfigContent::ExportedServices(_) => ConfigKind::ExportedServices,
            ConfigContent::ServiceTraffic(_) => ConfigKind::ServiceTraffic,
        }
    }

    /// Returns the settings if the entry is a sameness group.
    pub fn as_sameness_group(&self) -> Option<&SamenessGroup> {
        match &self.content {
            ConfigContent::SamenessGroup(group) => Some(group),
            ConfigContent::ExportedServices(_) | ConfigContent::ServiceTraffic(_) => None,
        }
    }

    /// Returns the settings if the entry is a traffic rule.
    pub fn as_traffic_rule(&self) -> Option<&TrafficRule> {
        match &self.content {
            ConfigContent::ServiceTraffic(rule) => Some(rule),
            ConfigContent::SamenessGroup(_) | ConfigContent::ExportedServices(_) => None,
        }
    }
}

impl SamenessGroup {
    /// Returns whether the local datacenter is tried before all others.
    pub fn starts_with_local(&self, own: &DatacenterName) -> bool {
        self.includes_local || self.members.first().is_some_and(|first| first == own.as_str())
    }

    /// Returns the datacenters in failover order, without duplicates. `others` lists the known remote datacenters,
    /// nearest first; members that were removed from the federation are omitted.
    pub fn failover_order(
        &self,
        state: &State,
        own: &DatacenterName,
        others: &[DatacenterName],
    ) -> Vec<DatacenterName> {
        let is_listed = |name: &DatacenterName| self.members.iter().any(|member| member == name.as_str());
        let mut order: Vec<DatacenterName> = self.includes_local.then(|| own.clone()).into_iter().collect();
        for member in &self.members {
            if member == WILDCARD {
                order.extend(others.iter().filter(|name| !is_listed(name)).cloned());
            } else if let Some(name) = state.federation().failover_target(member).filter(|name| !order.contains(name)) {
                order.push(name);
            }
        }
        order
    }
}

impl ExportedServices {
    /// Returns whether `consumer` may read a service. Names are compared regardless of case.
    pub fn allows(&self, consumer: &DatacenterName, service: &str) -> bool {
        let service = FoldedName::new(service);
        let covers = |export: &&ServiceExport| match export.service.as_str() {
            WILDCARD => service.as_str() != SERVER_SERVICE,
            name => FoldedName::new(name) == service,
        };
        let mut consumers = self.0.iter().filter(covers).flat_map(|export| &export.consumers);
        consumers.any(|pattern| matches_pattern(pattern, consumer.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dc(name: &str) -> DatacenterName {
        DatacenterName::new(name).unwrap()
    }

    #[test]
    fn wildcard_expands_to_unlisted_datacenters_by_distance() {
        let members = ["fra", "unknown", "*", "home", "nyc"].map(SmolStr::new).to_vec();
        let group = SamenessGroup { includes_local: true, members, ..SamenessGroup::default() };
        let order = group.failover_order(&State::default(), &dc("home"), &["nyc", "lon", "fra", "ams"].map(dc));
        assert_eq!(order, ["home", "fra", "unknown", "lon", "ams", "nyc"].map(dc));
    }

    #[test]
    fn a_wildcard_export_omits_the_servers() {
        let export =
            |service: &str, consumer: &str| ServiceExport { service: service.into(), consumers: vec![consumer.into()] };
        let exports = ExportedServices(vec![export("Billing", "shop-*"), export("*", "lab")]);
        assert!(exports.allows(&dc("shop-1"), "billing") && !exports.allows(&dc("shop-1"), "payroll"));
        assert!(exports.allows(&dc("lab"), "payroll") && !exports.allows(&dc("lab"), "Consul"));
    }
}
