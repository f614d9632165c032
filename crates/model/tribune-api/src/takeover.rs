//! Bodies of `/v1/tribune/takeover`: the live migration from Consul.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::de::value::{Error as NameError, StrDeserializer};
use serde::{Deserialize, Serialize};
use tribune_core::takeover::ActiveRegistry;

use crate::conversion_report::ConversionReport;

/// The gossip tag of an agent that fails to keep the idle Consul agent on its host current.
pub const HANDBACK_FAILING_TAG: &str = "handback_failing";

/// The gossip tag of an agent whose host has clients that reach Consul directly.
pub const BYPASSED_TAG: &str = "consul_bypass";

/// The gossip tag in which a leader names the hosts whose clients still use the idle Consul.
pub const UNCOVERED_HOSTS_TAG: &str = "consul_hosts";

/// The gossip tag of a leader whose idle Consul has other datacenters or peers.
pub const CONSUL_IN_USE_TAG: &str = "consul_in_use";

/// The gossip tag of a leader that fails to keep the idle Consul current.
pub const REFRESH_FAILING_TAG: &str = "refresh_failing";

/// The gossip tag of a leader that has recently found writes in the idle Consul.
pub const LOST_WRITES_TAG: &str = "lost_writes";

/// The gossip tag of an agent that still has its `takeover` block after the migration is finished.
pub const CLEAN_UP_TAG: &str = "clean_up";

/// Where one agent sends its requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TakeoverRoute {
    /// The registry that serves them.
    pub registry: ActiveRegistry,
    /// Whether they are being held.
    pub paused: bool,
    /// Whether the migration is over, so that the agent ignores Consul.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub finished: bool,
}

impl TakeoverRoute {
    /// Returns the route on which `registry` serves requests during a migration.
    pub fn open(registry: ActiveRegistry) -> Self {
        Self { registry, paused: false, finished: false }
    }
}

/// What an operator can have the leader do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TakeoverAction {
    /// Report what `Run` would do.
    Check,
    /// Switch from Consul to Tribune.
    Run,
    /// Switch from Tribune to Consul.
    Undo,
    /// End the migration with Tribune in charge.
    Finish,
}

impl TakeoverAction {
    /// All actions.
    pub const ALL: [Self; 4] = [Self::Check, Self::Run, Self::Undo, Self::Finish];

    /// Returns the registry that must be in charge.
    pub fn starts_from(self) -> ActiveRegistry {
        match self {
            Self::Check | Self::Run => ActiveRegistry::Consul,
            Self::Undo | Self::Finish => ActiveRegistry::Tribune,
        }
    }

    /// Returns the last segment of the action's path.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Run => "run",
            Self::Undo => "undo",
            Self::Finish => "finish",
        }
    }
}

/// One datacenter of a migration, as its leader describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TakeoverSite {
    /// Its name.
    pub datacenter: String,
    /// The name of its primary.
    pub primary: String,
    /// What its log records.
    pub route: TakeoverRoute,
    /// The other datacenters that migrate, and with which it has exchanged CAs through an invitation.
    pub enrolled: Vec<String>,
    /// The datacenters that it reaches only through its own Consul.
    pub unlinked: Vec<String>,
}

/// What a command that spans datacenters tells each job about the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverPlan {
    /// The datacenters in which the command runs the same action. If there are any, the job waits at its barriers.
    pub together: Vec<String>,
    /// The datacenters in which Tribune's agents stand in front of all hosts.
    pub covered: Vec<String>,
}

/// A point at which a job waits for those of other datacenters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TakeoverBarrier {
    /// The job has found no obstacle, and no client has noticed it.
    Prepared,
    /// The other datacenters hold their writes to this one. Only `run` has this barrier.
    Announced,
}

impl TakeoverBarrier {
    /// All barriers.
    pub const ALL: [Self; 2] = [Self::Prepared, Self::Announced];

    /// Returns the value of `?release` that names it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Prepared => "prepared",
            Self::Announced => "announced",
        }
    }
}

/// The progress and result of an action.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TakeoverJob {
    /// A random ID, which is all that is needed to read the job.
    #[serde(rename = "ID")]
    pub id: String,
    /// The steps that have been started.
    pub steps: Vec<String>,
    /// What was or would be copied, once it is known.
    pub conversion: Option<ConversionReport>,
    /// What the operator should know.
    pub findings: Vec<TakeoverFinding>,
    /// The time from the decision to hold requests until the decision to resume them, in milliseconds.
    pub pause_millis: Option<u64>,
    /// The barrier at which the job waits to be released.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_at: Option<TakeoverBarrier>,
    /// Whether the operator has asked to stop. The job then fails, unless the switch is already being committed.
    pub canceled: bool,
    /// Whether the job has ended.
    pub done: bool,
    /// Why the job failed, if it did.
    pub error: Option<String>,
}

impl TakeoverJob {
    /// Returns the risks that the findings warn of.
    pub fn risks(&self) -> BTreeSet<TakeoverRisk> {
        let risk_of = |finding: &TakeoverFinding| match finding.severity {
            FindingSeverity::Warning(risk) => Some(risk),
            FindingSeverity::Note | FindingSeverity::Error => None,
        };
        self.findings.iter().filter_map(risk_of).collect()
    }
}

/// An observation about a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TakeoverFinding {
    /// Whether it prevents a switch.
    #[serde(flatten)]
    pub severity: FindingSeverity,
    /// The observation and what to do about it.
    pub text: String,
}

/// The effect of a finding on a switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "Severity", content = "Risk")]
pub enum FindingSeverity {
    /// None.
    Note,
    /// The operator must accept the risk.
    Warning(TakeoverRisk),
    /// The switch is impossible.
    Error,
}

/// The name of a warning, by which an operator accepts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TakeoverRisk {
    /// Changes to global ACL objects would be reverted, or would not reach a secondary datacenter.
    AclReplication,
    /// Consul has tokens, but Tribune would not enforce them.
    AclsDisabled,
    /// An agent has no token to register its node with.
    AgentToken,
    /// A client writes directly to Consul.
    BypassedProxy,
    /// Other nodes would reject an agent's certificate.
    Certificates,
    /// The status of a health check would change.
    CheckStatus,
    /// The default ACL policies differ.
    DefaultPolicy,
    /// Another site still depends on this Consul.
    DependentSites,
    /// Tribune does not know an agent's DNS token.
    DnsToken,
    /// A Tribune agent is not in Consul's catalog.
    ExtraAgents,
    /// A Tribune agent does not take part in the switch.
    FailedAgents,
    /// The HTTPS certificates of `auto_encrypt` would have another issuer.
    HttpsIssuer,
    /// A Consul agent has no Tribune agent in front of it.
    MissingAgents,
    /// Cluster peerings end, with everything that depends on them.
    Peerings,
    /// Instances or checks would be added, changed or removed.
    Registrations,
    /// The target does not accept some records.
    RejectedRecords,
    /// Hosts of another datacenter may bypass Tribune's agents, so that their writes would be lost.
    RemoteWrites,
    /// Consul's agent may have outdated service files.
    ServiceFiles,
    /// The service mesh is in use, and would stop working.
    ServiceMesh,
    /// The target has no use for some records.
    SkippedRecords,
    /// Other datacenters could no longer be queried.
    UnreachableDatacenters,
    /// The watches of Consul's agent would report outdated data.
    Watches,
}

impl TakeoverRisk {
    /// Returns the command-line flag that accepts this risk.
    pub fn flag(self) -> String {
        format!("-accept={self}")
    }
}

impl fmt::Display for TakeoverRisk {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

impl FromStr for TakeoverRisk {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let parsed = Self::deserialize(StrDeserializer::<NameError>::new(name));
        parsed.map_err(|error| error.to_string().replacen("variant", "risk", 1))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_risk_has_the_same_name_in_flags_and_in_json() {
        let risk = TakeoverRisk::CheckStatus;
        assert_eq!(risk.to_string().parse(), Ok(risk));
        assert!("all".parse::<TakeoverRisk>().unwrap_err().contains("`check-status`"));
        for (severity, body) in [
            (FindingSeverity::Warning(risk), json!({"Severity": "Warning", "Risk": "check-status", "Text": "a"})),
            (FindingSeverity::Note, json!({"Severity": "Note", "Text": "a"})),
        ] {
            let finding = TakeoverFinding { severity, text: "a".to_owned() };
            assert_eq!(json!(finding), body);
            assert_eq!(serde_json::from_value::<TakeoverFinding>(body).unwrap(), finding);
        }
    }
}
