//! Sidecar proxies, which are registered together with their service. Omitted fields get Consul's defaults.

use std::sync::Arc;
use std::time::Duration;

use tribune_core::{CONNECT_PROXY, CheckDefinition, InstanceId};

use super::ServiceSpec;
use crate::agent::{AgentCheckDefinition, ServiceDefinition};
use crate::error::ApiError;
use crate::mesh::ProxyBody;

/// The address at which a service and its proxy reach each other.
const OWN_HOST: &str = "127.0.0.1";

/// Builds the sidecar of the instance `id`, which `owner` defines.
pub(super) fn sidecar_spec(
    mut sidecar: ServiceDefinition,
    owner: &ServiceDefinition,
    id: &InstanceId,
) -> Result<ServiceSpec, ApiError> {
    if !sidecar.id.is_empty() {
        let text = "A SidecarService cannot specify an ID as this is managed by the agent";
        return Err(ApiError::bad_request(text));
    }
    if sidecar.sidecar.is_some() {
        return Err(ApiError::bad_request("A SidecarService cannot have a nested SidecarService"));
    }
    if !["", CONNECT_PROXY].contains(&sidecar.kind.as_str()) {
        return Err(ApiError::bad_request("The Kind of a SidecarService must be connect-proxy"));
    }

    sidecar.id = format!("{id}-sidecar-proxy");
    sidecar.kind = CONNECT_PROXY.to_owned();
    set_if_empty(&mut sidecar.name, || format!("{}-sidecar-proxy", owner.name));
    set_if_empty(&mut sidecar.address, || owner.address.clone());
    set_if_empty(&mut sidecar.token, || owner.token.clone());
    if sidecar.tags.is_empty() {
        sidecar.tags.clone_from(&owner.tags);
    }
    if sidecar.meta.is_empty() {
        sidecar.meta.clone_from(&owner.meta);
    }
    if sidecar.locality.is_none() {
        sidecar.locality.clone_from(&owner.locality);
    }

    let proxy = sidecar.proxy.get_or_insert_default();
    set_if_empty(&mut proxy.destination_service_name, || owner.name.clone());
    set_if_empty(&mut proxy.destination_service_id, || id.to_string());
    set_local_service(proxy, owner);

    if sidecar.checks.is_empty() {
        sidecar.checks = default_checks(sidecar.port, id).into();
    }

    let mut spec = ServiceSpec::from_definition(sidecar)?;
    if let Some(role) = &mut spec.instance.mesh {
        Arc::make_mut(role).is_sidecar = true;
    }
    Ok(spec)
}

/// Points the proxy at its owner's socket or default port, unless it already has a target.
fn set_local_service(proxy: &mut ProxyBody, owner: &ServiceDefinition) {
    if proxy.local_service_port == 0 {
        set_if_empty(&mut proxy.local_service_socket_path, || owner.socket_path.clone());
    }
    if !proxy.local_service_socket_path.is_empty() {
        return;
    }

    set_if_empty(&mut proxy.local_service_address, || OWN_HOST.to_owned());
    if proxy.local_service_port == 0 {
        let default = owner.ports.iter().find(|it| it.default).or(owner.ports.first());
        proxy.local_service_port = default.map_or(owner.port, |it| it.port);
    }
}

/// Returns the default checks: the proxy's port is listening, and the service behind it is healthy.
fn default_checks(port: u16, id: &InstanceId) -> [AgentCheckDefinition; 2] {
    let listening = CheckDefinition {
        tcp: format!("{OWN_HOST}:{port}").into(),
        interval: Some(Duration::from_secs(10)),
        ..CheckDefinition::default()
    };
    let aliasing = CheckDefinition { alias_service: id.as_str().into(), ..CheckDefinition::default() };
    let check = |name: String, probe| AgentCheckDefinition { name, probe, ..AgentCheckDefinition::default() };
    [
        check("Connect Sidecar Listening".to_owned(), listening),
        check(format!("Connect Sidecar Aliasing {id}"), aliasing),
    ]
}

fn set_if_empty(text: &mut String, value: impl FnOnce() -> String) {
    if text.is_empty() {
        *text = value();
    }
}
