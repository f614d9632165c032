//! The configuration of the agent.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use tribune_core::acl::TokenSecret;
use tribune_core::check::OUTPUT_BYTES_DEFAULT;
use tribune_core::{CheckId, CheckKind, CheckSpec, InstanceId, Node, ServiceInstance};

use crate::error::Error;
use crate::probe::ProbeCredentials;
use crate::snapshot::RegistrationOrigin;

/// Configuration of this node's agent.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node record to publish in the catalog.
    pub node: Node,
    /// Storage location for registrations.
    pub store: StoreLocation,
    /// Check execution and sync settings.
    pub checks: CheckSettings,
    /// Whether to log a line when a check turns critical or recovers.
    pub logs_alerts: bool,
    /// Trusted CAs and the client certificate for probes.
    pub probe_credentials: ProbeCredentials,
    /// Whether the sync waits for [`LocalAgent::set_sync_suspended`](crate::LocalAgent::set_sync_suspended). Off by
    /// default.
    pub starts_suspended: bool,
    /// Identifies the current boot of the host, if the system can tell. Check results of another boot are discarded.
    pub boot_id: Option<String>,
}

impl Config {
    /// Returns the default configuration for this node.
    pub fn new(node: Node, store: StoreLocation) -> Self {
        Self {
            node,
            store,
            checks: CheckSettings::default(),
            logs_alerts: false,
            probe_credentials: ProbeCredentials::default(),
            starts_suspended: false,
            boot_id: None,
        }
    }
}

/// Check execution and sync settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckSettings {
    /// The sources that may define script checks.
    pub scripts: ScriptPolicy,
    /// Delay before syncing an output change that has no status change. Zero syncs every change immediately.
    pub update_interval: Duration,
    /// Interval between anti-entropy full syncs, before scaling for datacenter size.
    pub ae_interval: Duration,
    /// Maximum number of bytes of check output to retain.
    pub output_bytes_max: usize,
    /// Whether to omit check output from the catalog and all listings.
    pub discard_output: bool,
}

impl Default for CheckSettings {
    fn default() -> Self {
        Self {
            scripts: ScriptPolicy::Nobody,
            update_interval: Duration::from_secs(300),
            ae_interval: Duration::from_secs(60),
            output_bytes_max: OUTPUT_BYTES_DEFAULT,
            discard_output: false,
        }
    }
}

/// Storage location for an agent's registrations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreLocation {
    /// In memory only; registrations are lost when the process exits.
    Memory,
    /// In `local.redb` in this directory, which must exist.
    Directory(PathBuf),
}

/// The sources that may define script checks. Script checks execute arbitrary code, so they are disabled by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScriptPolicy {
    /// Script checks are disabled.
    Nobody,
    /// Configuration files only.
    Files,
    /// Configuration files and any API client.
    Anyone,
}

impl ScriptPolicy {
    /// Returns the error if the policy forbids this check. Docker checks count as script checks.
    pub(crate) fn refusal(self, kind: CheckKind, origin: RegistrationOrigin) -> Option<Error> {
        let runs_program = matches!(kind, CheckKind::Script | CheckKind::Docker);
        if !runs_program {
            return None;
        }
        match (self, origin) {
            (Self::Anyone, _) | (Self::Files, RegistrationOrigin::File) => None,
            (Self::Nobody, RegistrationOrigin::File) => Some(Error::ScriptsDisabled),
            (Self::Nobody | Self::Files, RegistrationOrigin::Api | RegistrationOrigin::Ephemeral) => {
                Some(Error::RemoteScriptsDisabled)
            }
        }
    }
}

/// Services and checks from configuration files. They are not persisted, because the files are read at every start.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FileDefinitions {
    /// Services, each with its checks.
    pub services: Vec<(ServiceInstance, Vec<CheckSpec>)>,
    /// Node checks, and service checks that reference their service by ID.
    pub checks: Vec<CheckSpec>,
    /// IDs of services with invalid definitions. They are not registered, and existing registrations stay unchanged.
    pub unusable_services: Vec<InstanceId>,
    /// Per-service tokens for catalog writes. Services without one use the token for configuration file registrations.
    pub service_tokens: BTreeMap<InstanceId, TokenSecret>,
    /// Per-check tokens for catalog writes, with the same fallback.
    pub check_tokens: BTreeMap<CheckId, TokenSecret>,
}
