//! Sets up a host for a new datacenter, or from an invitation. The CLI and a starting agent share this code.
//!
//! ```text
//!   invitation ─▶ fetch the CA, compare its hash ─▶ send the secret ─▶ write files ─▶ agent starts ─▶ certificate
//! ```
//!
//! The host's key never leaves it, and no certificate is stored. A client agent gets its certificate with that key, and a
//! server signs its own. What only a running server can write to the log waits for it in the setup file.

pub mod from_consul;
mod generated_config;
mod host;
mod host_address;
mod host_config;
mod host_files;
mod installed_host;
pub(crate) mod setup_file;

use std::time::Duration;

use tribune_api::invitation::InvitationCode;

use crate::config::ConfigSources;
use crate::config::settings::Settings;
use crate::data_dir::ENROLLMENT_DIR;

pub use crate::config::reset_advice::CONFIG_DIR;
pub use crate::identity::hosts::port_check::own_addresses;
pub use crate::identity::hosts::redemption::RedemptionError;
pub use host::restore::RebuildMode;
pub use host::running_inviter::RunningInviter;
pub use host::{HostOutcome, HostSetup};
pub use host_files::{CA_CERTIFICATE_FILE, FileOwner, MANAGEMENT_TOKEN_FILE};
pub use installed_host::InstalledHost;
pub use setup_file::is_setup_pending;

/// How long a starting agent tries to reach the servers of its invitation. Its supervisor then restarts it.
const STARTUP_PATIENCE: Duration = Duration::from_secs(60);

/// Returns the host to set up before the agent starts, if it has an invitation and no CA yet.
pub fn awaited_enrollment(sources: &ConfigSources) -> Option<(HostSetup, InvitationCode)> {
    // Other keys may be invalid until the enrollment has added its own. Errors are reported by the next read.
    let (settings, _) = Settings::read_keys_only(sources).ok()?;
    if settings.tls.files.is_some() || settings.is_dev {
        return None;
    }
    let code = settings.invitation?;
    let data_dir = settings.data_dir.filter(|dir| !dir.as_os_str().is_empty())?;
    let setup = HostSetup {
        sources: sources.clone(),
        config_dir: std::path::absolute(data_dir.join(ENROLLMENT_DIR)).ok()?,
        data_dir: None,
        default_data_dir: None,
        node: None,
        advertise: None,
        owner: None,
        patience: STARTUP_PATIENCE,
        // Nobody is there to correct anything, and the agent joins as soon as it can.
        verifies: false,
        is_unattended: true,
        follows_other_primary: false,
        is_linked_to_inviter: false,
        running_inviter: None,
    };
    Some((setup, code))
}
