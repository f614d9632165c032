//! Health check definitions and the state machine that derives a status from results and time.
//!
//! ```text
//!              result / renewal                       N in a row
//!   probe  ───────────────────────▶  CheckMachine  ──────────────▶  CheckChange::Status
//!   clock  ───────────────────────▶                ──────────────▶  CheckEvent::{Probe, Changed, RemoveService}
//!              tick at deadline()
//! ```
//!
//! This module runs no probes and reads no clock: results and the time are passed in.

mod external;
mod maintenance;
mod output;
mod reserved;
mod secrets;
mod spec;
mod state_machine;

/// Header that marks health check requests. Anyone who can register a check controls its target and content, so the
/// inter-node ports reject such requests regardless of the agent's certificate.
pub const PROBE_HEADER: &str = "x-tribune-health-check";

pub use external::{
    EXTERNAL_NODE_KEY, ExternalCheckRules, ExternalMonitor, ExternalProbe, ExternalRound, ExternalSummary,
    ProbeContact, ProbeLane, SecondOpinion, SecondOpinionRequest, UncheckedReason, is_external_node,
    probed_external_checks, writes_check_definition,
};
pub use maintenance::{MaintenanceProgress, MaintenanceRequest};
pub use output::{OUTPUT_BYTES_DEFAULT, truncate_output};
pub use reserved::{ReservedCheck, is_maintenance_check};
pub use spec::{
    CheckKind, CheckSpec, HostCheck, HostResource, INTERVAL_MIN, InvalidCheck, NODE_MAINTENANCE, REMOVAL_MIN,
    SERVICE_MAINTENANCE_PREFIX,
};
pub use state_machine::{CheckChange, CheckEvent, CheckMachine, ProbeObservation};
