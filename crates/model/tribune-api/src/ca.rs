//! The body of `/v1/tribune/ca`, which describes the rotation of a datacenter's built-in CA.

use serde::{Deserialize, Serialize};

use crate::diagnosis::list_names;

/// The progress of the last rotation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CaStatusBody {
    /// The number of rotations that have been started.
    pub generation: u32,
    /// Whether the servers still trust an old root.
    pub rotating: bool,
    /// During a rotation, the hosts that have not renewed. After it, those that may still trust an old root.
    pub outdated_hosts: Vec<OutdatedPeer>,
    /// The datacenters that may still trust an old root.
    pub outdated_datacenters: Vec<OutdatedPeer>,
}

/// A host or a datacenter that has not confirmed a rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct OutdatedPeer {
    /// Its name.
    pub name: String,
    /// Whether it is online, and so is expected to confirm soon.
    pub reachable: bool,
}

impl CaStatusBody {
    /// Names the selected hosts and datacenters that have not confirmed the rotation, if there are any.
    pub fn describe_outdated(&self, is_selected: fn(&OutdatedPeer) -> bool) -> Option<String> {
        // Other datacenters are told only after the retirement.
        let datacenters = self.outdated_datacenters.iter().filter(|peer| !self.rotating && is_selected(peer));
        let hosts = self.outdated_hosts.iter().filter(|peer| is_selected(peer));
        let mut names: Vec<_> = datacenters.map(|peer| format!("datacenter {}", peer.name)).collect();
        names.extend(hosts.map(|peer| peer.name.clone()));
        (!names.is_empty()).then(|| list_names(names))
    }
}
