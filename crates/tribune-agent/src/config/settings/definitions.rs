//! Services and checks defined in configuration files. An invalid definition affects neither the others nor the agent:
//! a check becomes critical with the reason, and a service is skipped. Both are reported in the log and by `tribune
//! status`, because reporting them through a node check would also fail the node's other services. `tribune validate`
//! rejects invalid definitions.

use serde_json::Value;
use tribune_api::agent::{AgentCheckDefinition, DefinitionOrigin, ServiceDefinition};
use tribune_api::convert::{ServiceSpec, status_from_text};
use tribune_core::acl::TokenSecret;
use tribune_core::{CheckId, CheckSpec, InstanceId};
use tribune_local::FileDefinitions;

use super::Settings;
use crate::config::{Config, ConfigError, ConfigSources, DefinitionKind};
use tribune_api::hcl::ConfigNode;

/// The consequences of an invalid definition. A reload does not remove one that is already running.
const LEFT_OUT: &str = "; it is skipped, unless it is already registered";
const CRITICAL: &str = "; this check is critical, unless it is already running";

pub(super) fn read_definitions(config: &mut Config) -> FileDefinitions {
    let mut definitions = FileDefinitions::default();
    for node in read_nodes(config, DefinitionKind::Service) {
        match read_service(config, &node) {
            Ok(service) => add_service(config, &node, service, &mut definitions),
            Err(reason) => {
                let written = node.to_json();
                let id = written["id"].as_str().or(written["name"].as_str()).map(InstanceId::new);
                definitions.unusable_services.extend(id.and_then(Result::ok));
                config.leave_out(node.diagnostic(format!("service {:?}: {reason}", name_of(&written))), LEFT_OUT);
            }
        }
    }
    for node in read_nodes(config, DefinitionKind::Check) {
        let written = node.to_json();
        let named = format!("check {:?}", name_of(&written));
        let read = AgentCheckDefinition::decode(written, DefinitionOrigin::AgentFile);
        let read = read.map(|check| find_fault(config, &node, &named, with_name(check)));
        let token = read.as_ref().map(|check| check.token.clone()).unwrap_or_default();
        match read.map_err(|error| error.to_string()).and_then(|it| CheckSpec::try_from(it).map_err(|e| e.to_string()))
        {
            Ok(check) => {
                if !token.is_empty() {
                    definitions.check_tokens.insert(check.id.clone(), TokenSecret::new(token));
                }
                definitions.checks.push(check);
            }
            Err(reason) => config.leave_out(node.diagnostic(format!("{named}: {reason}")), LEFT_OUT),
        }
    }
    definitions
}

/// Returns the raw definitions, and reports unparsable parts at their source location.
fn read_nodes(config: &mut Config, kind: DefinitionKind) -> Vec<ConfigNode> {
    let (nodes, errors) = config.read_definitions(kind);
    for error in errors {
        config.report_invalid_definition(error, "");
    }
    nodes
}

fn read_service(config: &mut Config, node: &ConfigNode) -> Result<ServiceSpec, String> {
    let mut written = node.to_json();
    let named = format!("service {:?}", name_of(&written));
    // Consul accepts such a port, although it cannot be reached.
    if let Some(port) = written["port"].as_i64().filter(|port| u16::try_from(*port).is_err()) {
        written["port"] = Value::from(0);
        report_invalid(config, node, &format!("{named}: invalid port {port}"), "; it is registered without a port");
    }
    let read = ServiceDefinition::decode(written, DefinitionOrigin::AgentFile);
    let mut service = read.map_err(|error| error.to_string())?;
    for holder in std::iter::once(&mut service.checks).chain(service.sidecar.as_mut().map(|it| &mut it.checks)) {
        let checks = std::mem::take(holder).into_iter();
        holder.extend(checks.map(|check| find_fault(config, node, &named, check)));
    }
    ServiceSpec::try_from(service).map_err(|error| error.to_string())
}

/// Marks a check that cannot be run. An invalid status is ignored, as in Consul.
fn find_fault(
    config: &mut Config,
    node: &ConfigNode,
    named: &str,
    mut check: AgentCheckDefinition,
) -> AgentCheckDefinition {
    if !check.status.is_empty() && status_from_text(&check.status).is_none() {
        let reason = format!("{named}: invalid status {:?}: use passing, warning or critical", check.status);
        report_invalid(config, node, &reason, "; the check starts as critical");
        check.status.clear();
    }

    if check.failures_before_warning > check.failures_before_critical {
        let reason = format!("{named}: failures_before_warning must not be higher than failures_before_critical");
        report_invalid(config, node, &reason, "; the check turns critical without a warning");
    }
    // Within a service a check needs neither a name nor an id.
    let alone = AgentCheckDefinition { name: "check".to_owned(), ..check.clone() };
    if check.fault.is_empty()
        && let Err(error) = CheckSpec::try_from(alone)
    {
        check.fault = error.to_string();
    }
    if !check.fault.is_empty() {
        if CheckId::new(&check.id).is_err() {
            check.id.clear();
        }
        report_invalid(config, node, &format!("{named}: {}", check.fault), CRITICAL);
    }
    check
}

fn add_service(config: &mut Config, node: &ConfigNode, mut service: ServiceSpec, definitions: &mut FileDefinitions) {
    let sidecar = service.sidecar.take();
    for spec in std::iter::once(&service).chain(sidecar.as_deref()).filter(|spec| !spec.token.is_empty()) {
        definitions.service_tokens.insert(spec.instance.id.clone(), TokenSecret::new(spec.token.as_str()));
    }

    definitions.services.push((service.instance, service.checks));
    let Some(sidecar) = sidecar else { return };
    let text = format!(
        "the sidecar proxy {:?} is registered, but Tribune has no service mesh to configure it; its checks are \
         critical until it listens",
        sidecar.instance.name.as_str()
    );
    config.warn_of_node(node, text);
    definitions.services.push((sidecar.instance, sidecar.checks));
}

/// Fills in a missing name. In files a check may have only an ID, and an alias check needs neither.
fn with_name(mut check: AgentCheckDefinition) -> AgentCheckDefinition {
    let probe = &check.probe;
    if check.name.is_empty() && check.id.is_empty() && !(probe.alias_node.is_empty() && probe.alias_service.is_empty())
    {
        check.id = format!("alias:{}:{}", probe.alias_node, probe.alias_service);
    }
    if check.name.is_empty() {
        check.name.clone_from(&check.id);
    }
    check
}

/// Returns the service definitions in the form that the API's decoder reads. Other settings are ignored.
pub fn read_services(sources: &ConfigSources) -> Result<Vec<Value>, ConfigError> {
    let mut config = sources.read();
    // A key is known only if it is read.
    Settings::resolve(&mut config);
    config.check_keys()?;
    let (services, errors) = config.read_definitions(DefinitionKind::Service);
    if errors.is_empty() { Ok(services.iter().map(ConfigNode::to_json).collect()) } else { Err(ConfigError(errors)) }
}

fn report_invalid(config: &mut Config, node: &ConfigNode, fault: &str, effect: &'static str) {
    config.report_invalid_definition(node.diagnostic(fault.to_owned()), effect);
}

fn name_of(written: &Value) -> &str {
    written["name"].as_str().or(written["id"].as_str()).unwrap_or("without a name")
}
