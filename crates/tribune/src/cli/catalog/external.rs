//! `tribune catalog register` and `deregister`: services on nodes without an agent, whose checks the leader runs.
//!
//! Both commands read the node first, and change only one that is marked as external.

use std::time::Duration;

use anyhow::{bail, ensure};
use tribune_client::catalog::{self, DeregistrationBody, NodeService, RegistrationBody};
use tribune_client::health::{self, HealthCheck};
use tribune_core::check::{INTERVAL_MIN, REMOVAL_MIN};
use tribune_core::membership::AGENT_META_KEY;
use tribune_core::{CheckDefinition, FoldedName};

use crate::cli::connection::ScopeArguments;
use crate::cli::debug::parse_duration;
use crate::cli::output::{CommandResult, succeed_with};

/// Registers a service that has no agent, such as a managed database, with a check that the leader runs. Repeating the
/// command replaces the service and its check, and keeps the check's status unless the address or the target is new.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct CatalogRegisterArguments {
    /// IP address or host name of the service.
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    address: String,
    /// Port of the service.
    #[arg(long)]
    port: u16,
    /// A tag. Can be repeated.
    #[arg(long)]
    tag: Vec<String>,
    /// A metadata pair of the service. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = crate::cli::flag::parse_pair)]
    meta: Vec<(String, String)>,
    /// Kind of the check: tcp, tls, udp, http, https, grpc, grpcs, h2 or h2c. It probes the service's address and port,
    /// unless a target follows, as in https://10.20.0.6/health.
    #[arg(long, default_value = "tcp", value_name = "KIND[://TARGET]")]
    check: String,
    /// Time between probes, at least 1s.
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = parse_duration)]
    interval: Duration,
    /// Time after which a probe fails.
    #[arg(long, default_value = "5s", value_name = "DURATION", value_parser = parse_duration)]
    timeout: Duration,
    /// Removes the service once its check has been critical for this long, at least 1m. By default it stays.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    deregister_after: Option<Duration>,
    #[command(flatten)]
    instance: ExternalInstanceArguments,
}

/// Removes a service that has no agent, with its checks.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct CatalogDeregisterArguments {
    /// Also removes the node and its checks, unless it has other services.
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    instance: ExternalInstanceArguments,
}

/// The flags that identify an instance.
#[derive(Debug, clap::Args)]
struct ExternalInstanceArguments {
    /// Name of the node that stands for the service's host. Several services can share one.
    #[arg(long)]
    node: String,
    /// Name of the service, which is also its ID on the node.
    #[arg(long)]
    name: String,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// What the catalog has on the node of an instance.
struct ExternalNodeContents {
    /// The instance's address and port, if it exists. The port is 0 if it has none.
    instance: Option<(String, u16)>,
    /// Includes services that the token may not read.
    has_others: bool,
}

pub(super) fn register(arguments: &CatalogRegisterArguments) -> CommandResult {
    let ExternalInstanceArguments { node, name, scope } = &arguments.instance;
    let mut check = HealthCheck { definition: arguments.check_definition()?, ..HealthCheck::default() };
    check.check_id = format!("service:{name}");
    check.name = format!("Service '{name}' check");
    check.service_id.clone_from(name);

    // A check without a status is critical, so a new instance is not in service before its first probe.
    let stored = arguments.instance.read_node()?;
    if let Some((address, port)) = stored.as_ref().and_then(|stored| stored.instance.as_ref()) {
        let is_same_address = *address == arguments.address && [0, arguments.port].contains(port);
        let probes_same_address = is_same_address && !arguments.check.contains("://");
        let checks = scope.query("Error reading the checks", health::node(node).consistent())?;
        match checks.into_iter().find(|old| is_same_name(&old.check_id, &check.check_id)) {
            Some(old) if old.definition == check.definition => check = old,
            // The output describes the earlier check. The leader writes a new one if the check keeps failing.
            Some(old) if probes_same_address || old.definition.has_target_of(&check.definition) => {
                check.status = old.status;
            }
            // This leaves the health of the instance to the checks that it already has.
            None if is_same_address => check.status = "passing".to_owned(),
            // No probe has reached the new target yet.
            Some(_) | None => {}
        }
    }

    let registration = RegistrationBody {
        datacenter: scope.datacenter().unwrap_or_default().to_owned(),
        node: node.clone(),
        address: arguments.address.clone(),
        node_meta: [("external-node".to_owned(), "true".to_owned())].into(),
        // An existing node may be shared, and leaving it unchanged needs no `node:write`.
        skip_node_update: stored.is_some(),
        service: Some(NodeService {
            service: name.clone(),
            address: arguments.address.clone(),
            port: arguments.port,
            tags: arguments.tag.clone(),
            meta: arguments.meta.iter().cloned().collect(),
            ..NodeService::default()
        }),
        checks: vec![check],
        ..RegistrationBody::default()
    };
    scope.connection.send("Error registering", async |client| client.register_external(&registration).await)?;
    eprintln!("Nobody runs the check unless external_checks.networks on the servers includes its target.");
    succeed_with(format!("Registered service {name} on node {node}. A new instance is in DNS once its check passes.\n"))
}

pub(super) fn deregister(arguments: &CatalogDeregisterArguments) -> CommandResult {
    let ExternalInstanceArguments { node, name, scope } = &arguments.instance;
    let Some(stored) = arguments.instance.read_node()? else { bail!("Error: found no node {node}.") };
    // This is opt-in because no request removes a node only while it is empty: a registration at this moment is lost.
    let removes_node = arguments.prune && !stored.has_others;
    ensure!(stored.instance.is_some() || removes_node, "Error: found no service {name} on node {node}.");
    let body = DeregistrationBody {
        datacenter: scope.datacenter().unwrap_or_default().to_owned(),
        node: node.clone(),
        service_id: if removes_node { String::new() } else { name.clone() },
        check_id: String::new(),
    };
    scope.connection.send("Error deregistering", async |client| client.deregister_external(&body).await)?;
    let fate = if removes_node { "was removed too" } else { "stays registered" };
    succeed_with(format!("Deregistered service {name}. Node {node} {fate}.\n"))
}

impl CatalogRegisterArguments {
    fn check_definition(&self) -> anyhow::Result<CheckDefinition> {
        let host = if self.address.contains(':') { format!("[{}]", self.address) } else { self.address.clone() };
        let own_target = format!("{host}:{}", self.port);
        let (kind, target) = self.check.split_once("://").unwrap_or((&self.check, &own_target));
        let uses_tls = matches!(kind, "tls" | "https" | "grpcs" | "h2");
        ensure!(!target.is_empty(), "Error: -check has no target after {kind}://");
        // The leader would raise a lower value without telling anyone.
        ensure!(self.interval >= INTERVAL_MIN, "Error: -interval must be at least {INTERVAL_MIN:?}");
        let is_removal_too_soon = self.deregister_after.is_some_and(|after| after < REMOVAL_MIN);
        ensure!(!is_removal_too_soon, "Error: -deregister-after must be at least {REMOVAL_MIN:?}");
        let base = CheckDefinition {
            interval: Some(self.interval),
            timeout: Some(self.timeout),
            deregister_critical_service_after: self.deregister_after,
            ..CheckDefinition::default()
        };
        Ok(match kind {
            "tcp" | "tls" => CheckDefinition { tcp: target.into(), tcp_use_tls: uses_tls, ..base },
            "udp" => CheckDefinition { udp: target.into(), ..base },
            "http" | "https" => CheckDefinition { http: format!("{kind}://{target}").into(), ..base },
            "grpc" | "grpcs" => CheckDefinition { grpc: target.into(), grpc_use_tls: uses_tls, ..base },
            "h2" | "h2c" => CheckDefinition { h2ping: target.into(), h2ping_use_tls: uses_tls, ..base },
            _ => bail!("Error: -check must start with tcp, tls, udp, http, https, grpc, grpcs, h2 or h2c"),
        })
    }
}

impl ExternalInstanceArguments {
    /// Returns `None` if there is no such node. Fails if the node or the ID belongs to someone else.
    fn read_node(&self) -> anyhow::Result<Option<ExternalNodeContents>> {
        let Self { node, name, scope } = self;
        let response = scope.query_response("Error reading the node", catalog::node(node).consistent())?;
        ensure!(response.value.is_some() || !response.is_filtered, "Error: the token needs node:read on {node}.");
        // The endpoint also finds a node by its ID.
        let Some(stored) = response.value.filter(|it| is_same_name(&it.node.node, node)) else { return Ok(None) };
        ensure!(!stored.node.meta.contains_key(AGENT_META_KEY), "Error: node {node} belongs to an agent.");
        let is_external = stored.node.meta.get("external-node").is_some_and(|value| value == "true");
        ensure!(is_external, "Error: node {node} lacks the metadata external-node=true, so it is left unchanged.");

        let own = stored.services.values().find(|service| is_same_name(&service.id, name));
        let is_taken = own.is_some_and(|service| !is_same_name(&service.service, name));
        ensure!(!is_taken, "Error: the ID {name} on node {node} belongs to another service.");
        let has_others = response.is_filtered || stored.services.len() > usize::from(own.is_some());
        let instance = own.map(|service| {
            let address = if service.address.is_empty() { &stored.node.address } else { &service.address };
            (address.clone(), service.port)
        });
        Ok(Some(ExternalNodeContents { instance, has_others }))
    }
}

fn is_same_name(one: &str, other: &str) -> bool {
    FoldedName::new(one) == FoldedName::new(other)
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};
    use serde_json::{Value, json};

    use super::*;

    /// Returns the definition as the request has it, without the durations.
    fn definition(flags: &str) -> anyhow::Result<Value> {
        let words = format!("register --node=n --name=db --port=5 {flags}");
        let matches =
            CatalogRegisterArguments::augment_args(Command::new("register")).try_get_matches_from(words.split(' '))?;
        let definition = CatalogRegisterArguments::from_arg_matches(&matches)?.check_definition()?;
        let definition = CheckDefinition { interval: None, timeout: None, ..definition };
        Ok(json!(HealthCheck { definition, ..HealthCheck::default() })["Definition"].take())
    }

    #[test]
    fn every_kind_probes_the_service_or_its_own_target() {
        for (flags, expected) in [
            ("--address=::1", json!({"TCP": "[::1]:5"})),
            ("--address=a --check=tls", json!({"TCP": "a:5", "TCPUseTLS": true})),
            ("--address=a --check=udp://b:53", json!({"UDP": "b:53"})),
            ("--address=a --check=http", json!({"HTTP": "http://a:5"})),
            ("--address=a --check=https://b/up?to=http://c", json!({"HTTP": "https://b/up?to=http://c"})),
            ("--address=a --check=grpc://b:1/orders", json!({"GRPC": "b:1/orders"})),
            ("--address=a --check=grpcs", json!({"GRPC": "a:5", "GRPCUseTLS": true})),
            ("--address=a --check=h2", json!({"H2PING": "a:5", "H2PingUseTLS": true})),
            ("--address=a --check=h2c", json!({"H2PING": "a:5", "H2PingUseTLS": false})),
        ] {
            assert_eq!(definition(flags).unwrap(), expected, "{flags}");
        }
    }

    #[test]
    fn flags_without_an_effect_are_rejected() {
        for flag in ["--check=icmp", "--check=/health", "--check=tcp://", "--interval=1ms", "--deregister-after=1s"] {
            assert!(definition(&format!("--address=a {flag}")).is_err(), "{flag}");
        }
        assert!(definition("--address=").is_err());
    }
}
