//! Services and checks defined in configuration files. No instance is served without a check that its author wrote:
//!
//! - An invalid check becomes critical with the reason.
//! - An invalid service is skipped, together with its checks.
//! - A check that cannot be registered at all, such as one with a mistyped `service_id`, makes the configuration
//!   invalid, because any instance could be the one that lacks it.
//!
//! The first two are reported in the log and by `tribune status`, because reporting them through a node check would
//! also fail the node's other services. `tribune validate` rejects all three.

use std::collections::BTreeMap;

use serde_json::Value;
use tribune_api::agent::{AgentCheckDefinition, DefinitionOrigin, ServiceDefinition};
use tribune_api::convert::{ServiceSpec, status_from_text};
use tribune_api::hcl::{ConfigNode, Diagnostic, SourceLocation, nearest_name};
use tribune_core::acl::TokenSecret;
use tribune_core::{CheckId, CheckSpec, FoldedName, InstanceId};
use tribune_local::FileDefinitions;

use super::Settings;
use crate::config::{Config, ConfigError, ConfigSources, DefinitionKind};

/// The consequences of an invalid definition. A reload does not remove one that is already running.
const LEFT_OUT: &str = "; it is skipped, unless it is already registered";
const CRITICAL: &str = "; this check is critical, unless it is already running";

/// The definitions in some files, in the form that the API's decoder reads.
#[derive(Debug)]
pub struct WrittenDefinitions {
    /// The services.
    pub services: Vec<ConfigNode>,
    /// The checks that are outside a service.
    pub checks: Vec<ConfigNode>,
    /// The warnings about skipped files.
    pub warnings: Vec<Diagnostic>,
}

/// Collects valid definitions, and remembers where each ID was defined.
#[derive(Default)]
struct DefinitionCollector {
    definitions: FileDefinitions,
    services: BTreeMap<FoldedName, SourceLocation>,
    checks: BTreeMap<FoldedName, (CheckSpec, SourceLocation)>,
}

/// Returns the definitions without decoding them. Other settings are ignored.
pub fn read_written_definitions(sources: &ConfigSources) -> Result<WrittenDefinitions, ConfigError> {
    let mut config = sources.read();
    let warnings = config.take_warnings();
    // A key is known only if it is read.
    Settings::resolve(&mut config);
    config.check_keys()?;
    let (services, mut errors) = config.read_definitions(DefinitionKind::Service);
    let (checks, check_errors) = config.read_definitions(DefinitionKind::Check);
    errors.extend(check_errors);
    errors.extend(services.iter().flat_map(find_misplaced_checks));
    if errors.is_empty() { Ok(WrittenDefinitions { services, checks, warnings }) } else { Err(ConfigError(errors)) }
}

pub(super) fn read_definitions(config: &mut Config) -> FileDefinitions {
    let mut collector = DefinitionCollector::default();
    for node in read_nodes(config, DefinitionKind::Service) {
        for Diagnostic { text, .. } in find_misplaced_checks(&node) {
            config.refuse_node(&node, text);
        }
        match read_service(config, &node) {
            Ok(service) => collector.add_service(config, &node, service),
            Err(reason) => {
                let written = node.to_json();
                collector.definitions.unusable_services.extend(InstanceId::new(id_of(&written)).ok());
                config.leave_out(node.diagnostic(format!("service {:?}: {reason}", name_of(&written))), LEFT_OUT);
            }
        }
    }
    for node in read_nodes(config, DefinitionKind::Check) {
        let named = format!("check {:?}", name_of(&node.to_json()));
        if let Err(reason) = collector.add_check(config, &node, &named) {
            config.refuse_node(&node, format!("{named}: {reason}"));
        }
    }
    collector.definitions
}

impl DefinitionCollector {
    fn add_service(&mut self, config: &mut Config, node: &ConfigNode, mut service: ServiceSpec) {
        let id = &service.instance.id;
        if let Some(earlier) = self.services.insert(id.folded(), node.location.clone()) {
            let text = format!(
                "service {:?} is also defined at {earlier}, and this later definition wins; remove one of them, or give \
                 each its own id",
                id.as_str()
            );
            config.warn_of_node(node, text);
            // The new definition may replace the checks of the one that it replaces.
            self.checks.retain(|_, (check, _)| check.service_id.as_ref().map(InstanceId::folded) != Some(id.folded()));
        }
        for check in &service.checks {
            if let Err(reason) = self.reserve_check_id(node, check) {
                config.refuse_node(node, format!("service {:?}: {reason}", id.as_str()));
            }
        }
        if !service.token.is_empty() {
            self.definitions.service_tokens.insert(id.clone(), TokenSecret::new(service.token.as_str()));
        }

        let sidecar = service.sidecar.take();
        self.definitions.services.push((service.instance, service.checks));
        let Some(sidecar) = sidecar else { return };
        let text = format!(
            "the sidecar proxy {:?} is registered, but Tribune has no service mesh to configure it; its checks are \
             critical until it listens",
            sidecar.instance.name.as_str()
        );
        config.warn_of_node(node, text);
        self.add_service(config, node, *sidecar);
    }

    /// Adds a check that is outside a service. Fails if it cannot be registered, not even as critical.
    fn add_check(&mut self, config: &mut Config, node: &ConfigNode, named: &str) -> Result<(), String> {
        let check = AgentCheckDefinition::decode(node.to_json(), DefinitionOrigin::AgentFile);
        let check = find_fault(config, node, named, with_name(check.map_err(|error| error.to_string())?));
        let token = check.token.clone();
        let check = CheckSpec::try_from(check).map_err(|error| error.to_string())?;
        if let Some(service) = &check.service_id {
            self.require_service(service)?;
        }
        self.reserve_check_id(node, &check)?;
        if !token.is_empty() {
            self.definitions.check_tokens.insert(check.id.clone(), TokenSecret::new(token));
        }
        self.definitions.checks.push(check);
        Ok(())
    }

    /// Fails unless the files define the service. One from the API would lose the check when it is deregistered, and
    /// return without it.
    fn require_service(&self, id: &InstanceId) -> Result<(), String> {
        let is_unusable = self.definitions.unusable_services.iter().any(|other| other.folded() == id.folded());
        if is_unusable || self.services.contains_key(&id.folded()) {
            return Ok(());
        }
        let defined = self.definitions.services.iter().map(|(instance, _)| instance.id.as_str());
        let advice = match nearest_name(id.as_str(), defined) {
            Some(near) => format!("did you mean {near:?}?"),
            None => "correct it, or if the service is registered through the API, register its check there".to_owned(),
        };
        Err(format!("service_id {:?} is not the ID of a service in the configuration; {advice}", id.as_str()))
    }

    /// Fails if a different check has the same ID, because only one of the two would run.
    fn reserve_check_id(&mut self, node: &ConfigNode, check: &CheckSpec) -> Result<(), String> {
        match self.checks.insert(check.id.folded(), (check.clone(), node.location.clone())) {
            Some((other, location)) if other != *check => Err(format!(
                "the check at {location} also has the ID {:?}; remove one of them, or give each its own id",
                check.id.as_str()
            )),
            _ => Ok(()),
        }
    }
}

/// Returns an error for each check inside a service whose `service_id` names another, which would not get the check.
fn find_misplaced_checks(service: &ConfigNode) -> Vec<Diagnostic> {
    let written = service.to_json();
    let id = id_of(&written);
    let mut errors = Vec::new();
    for owner in [service.find("check.service_id"), service.find("checks.service_id")].concat() {
        if let Some(other) = owner.to_json().as_str()
            && !other.is_empty()
            && !other.eq_ignore_ascii_case(id)
        {
            errors.push(owner.diagnostic(format!(
                "a check inside the service {id:?} has the service_id {other:?}; remove that field, or move the check"
            )));
        }
    }
    errors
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
        check.failures_before_warning = 0;
    }
    if !check.probe.shell.is_empty() && !check.probe.docker_container_id.is_empty() {
        let text = "as in Consul, args runs without the shell; to use one, write args = [\"sh\", \"-c\", \"…\"]";
        config.warn_of_node(node, format!("{named}: {text}"));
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
        config.leave_out(node.diagnostic(format!("{named}: {}", check.fault)), CRITICAL);
    }
    check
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

fn report_invalid(config: &mut Config, node: &ConfigNode, fault: &str, effect: &'static str) {
    config.report_invalid_definition(node.diagnostic(fault.to_owned()), effect);
}

/// Returns the ID of a service, which defaults to its name.
fn id_of(written: &Value) -> &str {
    written["id"].as_str().filter(|id| !id.is_empty()).or(written["name"].as_str()).unwrap_or_default()
}

fn name_of(written: &Value) -> &str {
    written["name"].as_str().or(written["id"].as_str()).unwrap_or("without a name")
}
