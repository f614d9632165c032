//! The one diagnosis of a datacenter, which `tribune status`, the web UI, the problems gauge and the alerts all show.
//!
//! ```text
//!   collect (any StatusSource) ─╮
//!                               ├─▶ StatusResponses ─▶ ClusterStatus ─▶ diagnose ─▶ Vec<Problem>
//!   a server's own state ───────╯
//! ```
//!
//! The CLI and the UI collect the facts with their user's token, so they show nothing that the user may not read. No
//! step needs a leader. The rules for links between datacenters are in `federation/problems.rs`, because only a server
//! has their facts. Their results arrive here among the responses.

mod agent_finding;
mod cluster_status;
mod collect;
mod idle_consul;
mod idle_tribune;
mod problem;
mod quota_status;
mod responses;
mod rules;
mod wording;

pub use agent_finding::AgentFinding;
pub use cluster_status::{
    AclCopy, AlertStatus, BackupShortfall, BackupStatus, ClusterStatus, CriticalCheck, FailedQuery, MaintenanceStatus,
    NacosStatus, ServerStatus, XdsStatus,
};
pub use collect::{QueryFailure, StatusQuery, StatusSource};
pub use idle_consul::IdleConsulStatus;
pub use idle_tribune::IdleTribuneStatus;
pub use problem::{Problem, ProblemKind, ProblemSeverity};
pub use quota_status::QuotaStatus;
pub use responses::{StatusResponses, is_alive};
pub use rules::{DISK_HUNG_MS, LEASE_IDLE_SECONDS_MAX, RUN_BACKUP_JOB, diagnose, diagnose_each_subject};
pub(crate) use wording::format_time;
pub use wording::{format_age, list_names};
