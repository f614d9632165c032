//! Bodies of `/v1/tribune/takeover`: the live migration from Consul.

use serde::{Deserialize, Serialize};
use tribune_core::takeover::ActiveRegistry;

use crate::conversion_report::ConversionReport;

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
    /// Whether the operator has asked to stop. The job then fails, unless the switch is already being committed.
    pub canceled: bool,
    /// Whether the job has ended.
    pub done: bool,
    /// Why the job failed, if it did.
    pub error: Option<String>,
}

/// An observation about a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TakeoverFinding {
    /// Whether it prevents a switch.
    pub severity: FindingSeverity,
    /// The observation and what to do about it.
    pub text: String,
}

/// The effect of a finding on a switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FindingSeverity {
    /// None.
    Note,
    /// The switch must be forced.
    Warning,
    /// The switch is impossible.
    Error,
}
