//! The node-local agent: its registered services and checks, the probes, and the anti-entropy sync with the catalog.
//!
//! A node is authoritative for its own services. They are persisted in a small database (`store`) and published as an
//! immutable [`AgentSnapshot`] for lock-free reads. Only `registry` modifies them. `check_runner` probes them, and
//! `sync` writes them to the catalog, which it accesses only through [`tribune_core::Catalog`].
//!
//! ```text
//!   register ─▶ registry ─▶ store (durable)              ┐ both awaited
//!                   │    ─▶ sync ─▶ Catalog              ┘ before the response
//!                   ├─▶ AgentSnapshot published
//!                   └─▶ check_runner: timers ─▶ probe ─▶ registry ─▶ sync (status at once, output later)
//! ```
//!
//! No check passes on a result from before a reboot, and an instance enters the catalog together with its checks.

mod config;
mod error;

mod sync_authorizer;

mod snapshot;

mod clock;

mod jitter;

mod registry;

mod store;

mod child_environment;
mod owned_child;
mod program;

mod probe;

mod agent_state;

mod denied_registrations;

mod sync;

mod check_runner;

mod agent;

mod import;

pub use agent::{LocalAgent, LocalAgentTasks, SyncPause};
pub use agent_state::AgentStats;
pub use child_environment::{GOSSIP_KEY_VARIABLE, LOCAL_CONFIG_VARIABLE, withhold_secrets};
pub use config::{CheckSettings, Config, FileDefinitions, ScriptPolicy, StoreLocation};
pub use denied_registrations::node_subject;
pub use error::Error;
pub use import::{FIRST_RESULT_WAIT, ImportedRegistrations, ImportedTtlResult};
pub use owned_child::OwnedChild;
pub use probe::{ExternalProber, ProbeCertificate, ProbeCredentials, TrustedAuthorities, has_recent_shortage};
pub use program::run_program;
pub use registry::{DRAIN_MARKER, is_drain};
pub use snapshot::{AgentSnapshot, RegisteredCheck, RegisteredService, RegistrationOrigin};
pub use sync::{EXPIRY_MARK_PREFIX, ProvisionalTargets, SYNC_STALL_TIMEOUT, SyncProgress};
pub use sync_authorizer::{OwnAuthority, SyncAuthorizer, SyncToken};
