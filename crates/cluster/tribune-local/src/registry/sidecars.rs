//! Service mesh sidecar proxies that are registered together with a service.

use std::collections::BTreeSet;

use smol_str::format_smolstr;
use tribune_core::{CheckKind, CheckSpec, FoldedName, ServiceInstance};

use super::LocalRegistry;

/// Inclusive range of automatically assigned sidecar ports, as in Consul.
const SIDECAR_PORTS: [u16; 2] = [21000, 21255];

impl LocalRegistry {
    /// Assigns a sidecar without a port its previous port, or the first free one, and points its checks at it.
    pub(crate) fn assign_sidecar_port(&self, instance: &mut ServiceInstance, checks: &mut [(CheckSpec, CheckKind)]) {
        if instance.port != 0 || !is_sidecar(instance) {
            return;
        }
        let known =
            self.view.services.get(&instance.id.folded()).map(|old| old.instance.port).filter(|port| *port != 0);
        let taken: BTreeSet<u16> = self.view.services().map(|service| service.instance.port).collect();
        let [first, last] = SIDECAR_PORTS;
        let free = || (first..=last).find(|port| !taken.contains(port));
        let Some(port) = known.or_else(free) else { return };
        instance.port = port;
        for (check, _) in checks {
            if let Some(host) = check.definition.tcp.strip_suffix(":0") {
                check.definition.tcp = format_smolstr!("{host}:{port}");
            }
        }
    }

    /// Returns the sidecar that was registered with a service.
    pub(crate) fn sidecar_of(&self, service: &FoldedName) -> Option<FoldedName> {
        let key = FoldedName::new(&format_smolstr!("{service}-sidecar-proxy"));
        self.view.services.get(&key).is_some_and(|found| is_sidecar(&found.instance)).then_some(key)
    }
}

fn is_sidecar(instance: &ServiceInstance) -> bool {
    instance.mesh.as_ref().is_some_and(|role| role.is_sidecar)
}
