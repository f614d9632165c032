//! The hosts that a server has recently refused because it has no record of them, for `tribune status`.
//!
//! Such a host leaves gossip and is not in the catalog, so nothing else shows that it exists. Its name is only a claim,
//! because anyone who reaches the RPC port can make up a key.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tribune_api::diagnosis::AgentFinding;
use tribune_core::acl::{AclId, HostEnd, HostPublicKey};
use tribune_core::state::AclTable;

/// Maximum number of hosts, which is as many as a message names. Further ones are noted once these are gone.
const HOSTS_MAX: usize = 5;

/// How long a host is reported after its last attempt. A running agent tries again within seconds.
const REPORT_TIME: Duration = Duration::from_secs(300);

/// The refused hosts by name.
#[derive(Default)]
pub(crate) struct RefusedHosts(Mutex<BTreeMap<String, RefusedHost>>);

struct RefusedHost {
    finding: AgentFinding,
    /// The enrolled host that had the name at that time.
    holder: Option<AclId>,
    refused_at: Instant,
}

impl RefusedHosts {
    /// Notes that the host with `key` was refused.
    pub(crate) fn note(&self, node: &str, key: &HostPublicKey, address: IpAddr, acl: &AclTable) {
        // An operator has decided to lock out a host that was expelled or replaced.
        let is_locked_out = acl.former_host(node).is_some_and(|it| it.host.key == *key && it.end != HostEnd::Retired);
        let finding = AgentFinding::HostRefused { node: node.to_owned(), address: address.to_canonical() };
        if is_locked_out || !finding.has_plain_name() {
            return;
        }
        let mut hosts = self.0.lock();
        if hosts.len() < HOSTS_MAX || hosts.contains_key(node) {
            let holder = acl.host_named(node).map(|host| host.id.clone());
            let host = RefusedHost { finding, holder, refused_at: Instant::now() };
            hosts.insert(node.to_owned(), host);
        }
    }

    /// Returns the hosts that are still refused, and forgets those that have given up or enrolled since.
    pub(crate) fn findings(&self, acl: &AclTable) -> Vec<AgentFinding> {
        let mut hosts = self.0.lock();
        hosts.retain(|node, host| {
            host.refused_at.elapsed() < REPORT_TIME && acl.host_named(node).map(|it| &it.id) == host.holder.as_ref()
        });
        hosts.values().map(|host| host.finding.clone()).collect()
    }
}
