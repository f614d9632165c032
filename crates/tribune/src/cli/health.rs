//! `tribune health`: the health of all services, or of the instances of one.

mod agent_checks;
mod instances;
mod services;

use std::process::ExitCode;

use anyhow::bail;
use tribune_client::ApiQueryResponse;
use tribune_client::health::ServiceSummary;
use tribune_core::federation::ALL_DATACENTERS;

use super::connection::ScopeArguments;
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

pub(super) fn run(HealthArguments { service, surplus, format, scope }: &HealthArguments) -> CommandResult {
    match surplus.first() {
        Some(flag) if flag.starts_with('-') => bail!("{flag} must come before the service name"),
        Some(_) => bail!("Too many arguments: specify one service, or none to list all"),
        None => {}
    }
    let is_federated = scope.datacenter().is_some_and(|name| name.eq_ignore_ascii_case(ALL_DATACENTERS));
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
