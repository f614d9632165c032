//! `tribune health`: the health of all services, or of the instances of one.

mod agent_checks;
mod agent_place;
mod instances;
mod services;
mod wait;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::builder::NonEmptyStringValueParser;
use tribune_client::ApiQueryResponse;
use tribune_client::health::ServiceSummary;
use tribune_core::federation::ALL_DATACENTERS;

pub(super) use self::agent_place::{read_agent_node, refuse_unknown_datacenter};
use self::wait::AwaitedInstances;
use super::connection::ScopeArguments;
use super::flag::parse_duration_with_days;
use super::output::{CommandResult, OutputFormat};

/// Shows the health of all services, or the instances of one service with the cause of each failure. Exits with 0
/// if no instance fails, 2 if one does or a datacenter is unreachable, 3 if a service has critical instances and no
/// usable one, and 1 on an error. Maintenance is not a failure.
#[derive(Debug, clap::Args)]
pub(super) struct HealthArguments {
    /// The service whose instances to list. With -datacenter=_all, those of all datacenters are listed.
    #[arg(value_name = "SERVICE")]
    service: Option<String>,
    /// Accepted only to explain the mistake.
    #[arg(hide = true)]
    surplus: Vec<String>,
    /// Waits up to this long until every instance of the service is served, or those of -node and -instance. Exits
    /// with 0 once they are, and otherwise with 2, or with 3 if none of the service is. An instance that is not
    /// registered yet counts only if it is selected, or if the service has no other.
    #[arg(long, value_name = "DURATION", value_parser = parse_positive_duration)]
    wait: Option<Duration>,
    /// Makes -wait consider only the instances on this node. _agent stands for the agent's.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    node: Option<String>,
    /// Makes -wait consider only the instances with this ID.
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    instance: Option<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// The state of a service as a whole, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ServiceVerdict {
    /// An instance is critical, and none is passing or warning.
    Down,
    /// An instance is warning or critical, but the service is usable.
    Degraded,
    /// All instances are in maintenance.
    Maintenance,
    Healthy,
    /// The token may read the service, but none of its nodes.
    Unknown,
}

impl ServiceVerdict {
    fn of(&ServiceSummary { passing, warning, critical, maintenance, .. }: &ServiceSummary) -> Self {
        match (passing, warning, critical) {
            (0, 0, 1..) => Self::Down,
            (0, 0, 0) if maintenance > 0 => Self::Maintenance,
            (0, 0, 0) => Self::Unknown,
            (_, 0, 0) => Self::Healthy,
            _ => Self::Degraded,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Down => "down",
            Self::Degraded => "degraded",
            Self::Maintenance => "maintenance",
            Self::Healthy => "healthy",
            Self::Unknown => "unknown",
        }
    }

    fn exit_code(self) -> ExitCode {
        match self {
            Self::Down => ExitCode::from(3),
            Self::Degraded => ExitCode::from(2),
            Self::Maintenance | Self::Healthy => ExitCode::SUCCESS,
            Self::Unknown => ExitCode::FAILURE,
        }
    }
}

/// Returns whether a response is current. Otherwise the services are known to be neither healthy nor down.
///
/// Fails for a cached response about the agent's own datacenter: the agent is cut off from the servers, and its own
/// checks say more than the last state of the catalog.
fn check_current<T>(response: &ApiQueryResponse<T>, scope: &ScopeArguments) -> anyhow::Result<bool> {
    if response.cache_age.is_some() && scope.datacenter().is_none() {
        bail!("The current health is unknown, because no server has confirmed it.");
    }
    Ok(response.cache_age.is_none() && response.unreachable.is_empty())
}

/// Parses the value of a flag that is a duration above zero.
pub(super) fn parse_positive_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_duration_with_days(text).ok().and_then(|duration| duration.to_positive_duration());
    duration.ok_or_else(|| "expected a positive duration with a unit, such as 30s, 5m or 24h".to_owned())
}

pub(super) fn run(arguments: &HealthArguments) -> CommandResult {
    let HealthArguments { service, surplus, wait, node, instance, format, scope } = arguments;
    match surplus.first() {
        Some(flag) if flag.starts_with('-') => bail!("{flag} must come before the service name"),
        Some(_) => bail!("Too many arguments: specify one service, or none to list all"),
        None => {}
    }
    let is_federated = scope.datacenter().is_some_and(|name| name.eq_ignore_ascii_case(ALL_DATACENTERS));
    if let Some(limit) = wait {
        let Some(service) = service else { bail!("-wait requires a service: tribune health -wait=1m SERVICE") };
        ensure!(!is_federated, "-wait follows one datacenter: name it in place of _all");
        let awaited = AwaitedInstances { service, node: node.clone(), id: instance.as_deref() };
        return wait::wait_until_served(awaited, *limit, format, scope);
    }
    ensure!(node.is_none() && instance.is_none(), "-node and -instance may only be provided with -wait");
    let verdict = match service {
        Some(service) => instances::show(service, is_federated, format, scope),
        None if is_federated => bail!("-datacenter=_all requires a service: tribune health -datacenter=_all SERVICE"),
        None => services::show(format, scope),
    };
    match verdict {
        Ok(verdict) => Ok(verdict.exit_code()),
        Err(error) if scope.datacenter().is_some() => Err(error),
        Err(error) => Err(agent_checks::append_to(error, service.as_deref(), &scope.connection)),
    }
}
