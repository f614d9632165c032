//! Check definitions, their validation, and the check kind derived from them.

mod target;

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::OUTPUT_BYTES_DEFAULT;
use super::is_maintenance_check;
use crate::duration::GoDuration;
use crate::ids::{CheckId, InstanceId};
use crate::model::{Check, CheckDefinition, HealthStatus};

/// ID of the check that is critical while its node is in maintenance mode.
pub const NODE_MAINTENANCE: &str = "_node_maintenance";

/// ID prefix of the check that is critical while an instance is in maintenance mode. The instance ID follows.
pub const SERVICE_MAINTENANCE_PREFIX: &str = "_service_maintenance:";

/// Minimum probe interval. Shorter intervals are raised to this to limit the load that a check generates.
pub const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Minimum time before a critical service is deregistered. Shorter values are raised to this so that a brief restart
/// does not remove the service.
pub const REMOVAL_MIN: Duration = Duration::from_secs(60);

/// The definition of a check.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CheckSpec {
    /// The check ID, unique on the node.
    pub id: CheckId,
    /// The human-readable name.
    pub name: SmolStr,
    /// Free-form notes.
    pub notes: Arc<str>,
    /// The instance that the check belongs to; `None` for a node check.
    pub service_id: Option<InstanceId>,
    /// The status until the first result.
    pub status: HealthStatus,
    /// The probe target and parameters.
    pub definition: CheckDefinition,
    /// Consecutive successes required for passing or warning. 0 is treated as 1.
    #[serde(default)]
    pub success_before_passing: u32,
    /// Consecutive failures required for warning. 0 means the same as for critical.
    #[serde(default)]
    pub failures_before_warning: u32,
    /// Consecutive failures required for critical. 0 is treated as 1.
    #[serde(default)]
    pub failures_before_critical: u32,
    /// A successful probe that takes this long or longer counts as a warning.
    #[serde(default)]
    pub slow_warning: Option<Duration>,
    /// A successful probe that takes this long or longer counts as a failure.
    #[serde(default)]
    pub slow_critical: Option<Duration>,
    /// The host resource to measure, for host checks.
    #[serde(default)]
    pub host: Option<HostCheck>,
    /// Whether this is a maintenance check that was requested through the servers. It has no token of its own.
    #[serde(default)]
    pub is_adopted: bool,
    /// The reason the check cannot run, if its definition in a configuration file is invalid. Such a check is critical.
    /// Never persisted.
    #[serde(skip)]
    pub fault: Option<SmolStr>,
}

/// A check of this host's own resources.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HostCheck {
    /// The resource to measure.
    pub resource: HostResource,
    /// Usage in percent at which the status becomes warning. 0 disables it.
    pub warning_percent: u8,
    /// Usage in percent at which the status becomes critical. 0 disables it.
    pub critical_percent: u8,
}

/// A resource of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostResource {
    /// CPU utilization across all CPUs.
    Cpu,
    /// Memory that is not available to new processes.
    Memory,
    /// Space used on the file system that holds this path.
    Disk(SmolStr),
}

/// The mechanism that determines a check's status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CheckKind {
    /// The gRPC health protocol.
    Grpc,
    /// An HTTP request.
    Http,
    /// The service reports its own status within a TTL.
    Ttl,
    /// A TCP connection.
    Tcp,
    /// A UDP datagram.
    Udp,
    /// The state of another service or node.
    Alias,
    /// A command run in a container.
    Docker,
    /// A command.
    Script,
    /// An HTTP/2 ping.
    H2ping,
    /// An operating system service.
    OsService,
    /// A resource of this host.
    Host,
    /// The service or node is in maintenance mode.
    Maintenance,
    /// The definition is invalid, so nothing runs.
    Invalid,
}

/// An invalid check definition. The messages match Consul's where it has an equivalent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCheck {
    /// The check has both an interval and a TTL.
    #[error("Interval and TTL cannot both be specified")]
    IntervalAndTtl,
    /// The check is probed but has no interval.
    #[error("Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks")]
    MissingInterval,
    /// An alias check also has a probe target and an interval.
    #[error("Interval cannot be set for Alias checks")]
    IntervalOnAlias,
    /// An alias check has a TTL.
    #[error("TTL must be not be set for Alias checks")]
    TtlOnAlias,
    /// The check has neither a probe target nor a TTL.
    #[error("TTL must be > 0 for TTL checks")]
    MissingTtl,
    /// `slow_critical` is below `slow_warning`.
    #[error("SlowCritical must not be below SlowWarning")]
    SlowThresholds,
    /// The percentages are out of order, above 100, or both zero.
    #[error(
        "a Host check requires WarningPercent or CriticalPercent between 1 and 100, and WarningPercent must not \
         exceed CriticalPercent"
    )]
    HostThresholds,
}

impl CheckKind {
    /// Returns the name used in check listings.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Grpc => "grpc",
            Self::Http => "http",
            Self::Ttl => "ttl",
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Alias => "alias",
            Self::Docker => "docker",
            Self::Script => "script",
            Self::H2ping => "h2ping",
            Self::OsService => "os_service",
            Self::Host => "host",
            Self::Maintenance => "maintenance",
            Self::Invalid => "invalid",
        }
    }

    /// Returns whether checks of this kind are probed at an interval. The status of other kinds is reported.
    pub fn is_probed(self) -> bool {
        !matches!(self, Self::Ttl | Self::Alias | Self::Maintenance | Self::Invalid)
    }

    /// Returns whether checks of this kind only talk to a network address, so that another host can run them.
    pub fn uses_network(self) -> bool {
        matches!(self, Self::Http | Self::Tcp | Self::Udp | Self::Grpc | Self::H2ping)
    }
}

impl CheckDefinition {
    /// Returns the check type to report in the catalog. Probed kinds require an interval.
    pub fn kind(&self) -> Option<CheckKind> {
        self.kinds().find(|kind| !kind.is_probed() || self.interval.is_some())
    }

    /// Returns the kinds that the fields select, in the order of [`CheckKind`]. The first takes precedence.
    pub(super) fn kinds(&self) -> impl Iterator<Item = CheckKind> {
        let script = !self.script_args.is_empty();
        let kinds = [
            (CheckKind::Grpc, !self.grpc.is_empty()),
            (CheckKind::Http, !self.http.is_empty()),
            (CheckKind::Ttl, self.ttl.is_some()),
            (CheckKind::Tcp, !self.tcp.is_empty()),
            (CheckKind::Udp, !self.udp.is_empty()),
            (CheckKind::Alias, !self.alias_node.is_empty() || !self.alias_service.is_empty()),
            (CheckKind::Docker, script && !self.docker_container_id.is_empty()),
            (CheckKind::Script, script),
            (CheckKind::H2ping, !self.h2ping.is_empty()),
            (CheckKind::OsService, !self.os_service.is_empty()),
        ];
        kinds.into_iter().filter_map(|(kind, is_configured)| is_configured.then_some(kind))
    }
}

impl CheckSpec {
    /// Creates a check with default settings: critical until the first result, which takes effect immediately.
    pub fn new(id: CheckId, name: impl Into<SmolStr>, definition: CheckDefinition) -> Self {
        Self {
            id,
            name: name.into(),
            notes: Arc::default(),
            service_id: None,
            status: HealthStatus::Critical,
            definition,
            success_before_passing: 0,
            failures_before_warning: 0,
            failures_before_critical: 0,
            slow_warning: None,
            slow_critical: None,
            host: None,
            is_adopted: false,
            fault: None,
        }
    }

    /// Validates the definition and returns its kind. Among several probe targets, the first in the order of
    /// [`CheckKind`] wins.
    pub fn kind(&self) -> Result<CheckKind, InvalidCheck> {
        if self.fault.is_some() {
            return Ok(CheckKind::Invalid);
        }

        let probe = self.definition.kinds().find(|kind| kind.is_probed());
        let probe = probe.or(self.host.is_some().then_some(CheckKind::Host));
        let alias = self.definition.kinds().any(|kind| kind == CheckKind::Alias);
        let interval = self.definition.interval.is_some_and(|interval| !interval.is_zero());
        let ttl = self.definition.ttl.is_some_and(|ttl| !ttl.is_zero());
        self.validate_thresholds()?;

        if interval && ttl {
            return Err(InvalidCheck::IntervalAndTtl);
        }
        match probe {
            Some(_) if !interval => Err(InvalidCheck::MissingInterval),
            Some(_) if alias => Err(InvalidCheck::IntervalOnAlias),
            None if alias && ttl => Err(InvalidCheck::TtlOnAlias),
            Some(kind) => Ok(kind),
            None if alias => Ok(CheckKind::Alias),
            None if ttl => Ok(CheckKind::Ttl),
            None if is_maintenance_check(self.id.as_str()) => Ok(CheckKind::Maintenance),
            None => Err(InvalidCheck::MissingTtl),
        }
    }

    /// Builds the catalog record for this check.
    pub fn to_check(&self, kind: CheckKind, status: HealthStatus, output: std::sync::Arc<str>) -> Check {
        Check {
            id: self.id.clone(),
            name: self.name.clone(),
            status,
            notes: self.notes.clone(),
            output,
            service_id: self.service_id.clone(),
            kind: SmolStr::new_static(kind.as_str()),
            definition: None,
            interval: GoDuration::text_of(self.definition.interval),
            timeout: GoDuration::text_of(self.definition.timeout),
        }
    }

    /// Returns the output limit in bytes, given the agent's default `agent_max`.
    pub fn output_bytes_max(&self, agent_max: usize) -> usize {
        match self.definition.output_max_size {
            None | Some(0) => agent_max,
            // A check may lower the agent's limit freely, but raise it only up to the built-in default.
            Some(size) => (size as usize).min(agent_max.max(OUTPUT_BYTES_DEFAULT)),
        }
    }

    /// Returns how long the check may be critical before its service is deregistered, or `None` for no limit.
    pub fn removal_after(&self) -> Option<Duration> {
        let after = self.definition.deregister_critical_service_after?;
        let is_enabled = self.service_id.is_some() && !after.is_zero();
        is_enabled.then_some(after.max(REMOVAL_MIN))
    }

    /// Returns whether this is an alias check that names a target node.
    pub fn watches_other_node(&self) -> bool {
        !self.definition.alias_node.is_empty()
    }

    fn validate_thresholds(&self) -> Result<(), InvalidCheck> {
        if let (Some(warning), Some(critical)) = (self.slow_warning, self.slow_critical)
            && warning > critical
        {
            return Err(InvalidCheck::SlowThresholds);
        }
        let Some(host) = &self.host else { return Ok(()) };
        let warning = host.warning_percent;
        let critical = host.critical_percent;
        let in_order = critical == 0 || warning <= critical;
        let usable = warning <= 100 && critical <= 100 && (warning, critical) != (0, 0);
        if in_order && usable { Ok(()) } else { Err(InvalidCheck::HostThresholds) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(edit: impl FnOnce(&mut CheckSpec)) -> CheckSpec {
        let mut spec = CheckSpec::new(CheckId::new("c").unwrap(), "c", CheckDefinition::default());
        edit(&mut spec);
        spec
    }

    const SECOND: Option<Duration> = Some(Duration::from_secs(1));

    #[test]
    fn check_kind_is_inferred_from_the_definition() {
        let http = spec(|spec| {
            spec.definition.http = "http://localhost".into();
            spec.definition.tcp = "localhost:1".into();
            spec.definition.interval = SECOND;
        });
        assert_eq!(http.kind(), Ok(CheckKind::Http));
        assert_eq!(spec(|spec| spec.definition.ttl = SECOND).kind(), Ok(CheckKind::Ttl));

        let docker = spec(|spec| {
            spec.definition.script_args = ["true".into()].into();
            spec.definition.docker_container_id = "c1".into();
            spec.definition.interval = SECOND;
        });
        assert_eq!(docker.kind(), Ok(CheckKind::Docker));
        let maintenance = spec(|spec| spec.id = CheckId::new(NODE_MAINTENANCE).unwrap());
        assert_eq!(maintenance.kind(), Ok(CheckKind::Maintenance));
    }

    #[test]
    fn invalid_checks_are_rejected() {
        assert_eq!(spec(|_| {}).kind(), Err(InvalidCheck::MissingTtl));
        assert_eq!(spec(|spec| spec.definition.tcp = "a:1".into()).kind(), Err(InvalidCheck::MissingInterval));
        let both = spec(|spec| {
            spec.definition.ttl = SECOND;
            spec.definition.interval = SECOND;
        });
        assert_eq!(both.kind(), Err(InvalidCheck::IntervalAndTtl));

        let alias = spec(|spec| {
            spec.definition.alias_service = "web".into();
            spec.definition.ttl = SECOND;
        });
        assert_eq!(alias.kind(), Err(InvalidCheck::TtlOnAlias));
        let host = HostCheck { resource: HostResource::Cpu, warning_percent: 90, critical_percent: 80 };
        assert_eq!(spec(|spec| spec.host = Some(host)).kind(), Err(InvalidCheck::HostThresholds));
    }

    #[test]
    fn intervals_are_formatted_as_go_durations() {
        let texts = [250, 1_000, 10_000, 90_000, 3_600_000, 1_500].map(|ms| {
            let check = spec(|spec| spec.definition.interval = Some(Duration::from_millis(ms)));
            check.to_check(CheckKind::Http, HealthStatus::Passing, "".into()).interval
        });
        assert_eq!(texts, ["250ms", "1s", "10s", "1m30s", "1h0m0s", "1.5s"]);
    }
}
