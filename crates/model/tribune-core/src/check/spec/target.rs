//! What the status of a check is about. A status is carried over to a new definition only if that stays the same.

use sha2::{Digest as _, Sha256};

use super::{CheckSpec, HostResource};
use crate::model::{CheckDefinition, ServiceInstance};

impl CheckSpec {
    /// Returns a digest of what this check examines, if it belongs to `instance` or else to the node. The digest is
    /// saved with the status, so the way that it is computed cannot change.
    pub fn target_digest(&self, instance: Option<&ServiceInstance>) -> u64 {
        let mut hasher = hash_definition(&self.definition);
        match self.host.as_ref().map(|host| &host.resource) {
            None => {}
            Some(HostResource::Cpu) => hash_field(&mut hasher, "host", "cpu"),
            Some(HostResource::Memory) => hash_field(&mut hasher, "host", "memory"),
            Some(HostResource::Disk(path)) => hash_field(&mut hasher, "disk", path),
        }
        // A TTL check probes nothing. Its status is what the instance at this address has reported.
        if self.definition.ttl.is_some_and(|ttl| !ttl.is_zero())
            && let Some(instance) = instance
        {
            hash_field(&mut hasher, "instance", instance.id.folded().as_str());
            hash_field(&mut hasher, "address", &instance.address);
            hash_field(&mut hasher, "port", &instance.port.to_string());
            hash_field(&mut hasher, "socket", &instance.socket_path);
        }
        u64::from_be_bytes(hasher.finalize().first_chunk().copied().unwrap_or_default())
    }
}

impl CheckDefinition {
    /// Returns whether both definitions examine the same target.
    pub fn has_target_of(&self, other: &Self) -> bool {
        hash_definition(self).finalize() == hash_definition(other).finalize()
    }
}

/// Leaves out how the target is examined, such as the interval and the headers.
fn hash_definition(definition: &CheckDefinition) -> Sha256 {
    let mut hasher = Sha256::new();
    hash_field(&mut hasher, "http", definition.http.expose_secret());
    hash_field(&mut hasher, "tcp", &definition.tcp);
    hash_field(&mut hasher, "udp", &definition.udp);
    hash_field(&mut hasher, "grpc", &definition.grpc);
    hash_field(&mut hasher, "h2ping", &definition.h2ping);
    hash_field(&mut hasher, "os_service", &definition.os_service);
    hash_field(&mut hasher, "container", &definition.docker_container_id);
    hash_field(&mut hasher, "alias_node", &definition.alias_node);
    hash_field(&mut hasher, "alias_service", &definition.alias_service);
    for argument in &definition.script_args {
        hash_field(&mut hasher, "argument", argument);
    }
    hasher
}

/// Skips an empty value, so that a field can be added without changing the saved digests.
fn hash_field(hasher: &mut Sha256, name: &str, value: &str) {
    if !value.is_empty() {
        hasher.update(format!("{name} {} {value}", value.len()));
    }
}
