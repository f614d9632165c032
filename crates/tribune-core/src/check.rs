//! Health checks: what one is, and how results and the passing of time turn into its status.
//!
//! ```text
//!              result / renewal                       N in a row
//!   probe  ───────────────────────▶  CheckMachine  ──────────────▶  CheckChange::Status
//!   clock  ───────────────────────▶                ──────────────▶  CheckEvent::{Probe, Changed, RemoveService}
//!              tick at deadline()
//! ```
//!
//! Nothing here probes anything and nothing knows what time it is: both come in as arguments.

mod machine;
mod output;
mod reserved;
mod spec;

/// Marks requests that health checks make. Whoever may register a check chooses where it goes and what it says, so no
/// port between nodes answers one, whatever certificate the agent shows for it.
pub const PROBE_HEADER: &str = "x-tribune-health-check";

pub use machine::{CheckChange, CheckEvent, CheckMachine, ProbeObservation};
pub use output::{OUTPUT_BYTES_DEFAULT, truncate_output};
pub use reserved::ReservedCheck;
pub use spec::{
    CheckKind, CheckSpec, HostCheck, HostResource, INTERVAL_MIN, InvalidCheck, NODE_MAINTENANCE,
    SERVICE_MAINTENANCE_PREFIX,
};
