//! Keeps `join -wan` from replacing a primary that is running with another cluster of the same name, such as a test
//! installation. This datacenter would be cut off from the real one, and never learn of its revocations.

use anyhow::bail;
use tribune_api::invitation::InvitationCode;
use tribune_net::{authorities_from_pem, authorities_hash};

use super::{HostSetup, knows_ca_of};
use crate::config::settings::Settings;

/// A datacenter that this host's server reaches under the name in an invitation.
#[derive(Debug, Clone)]
pub struct RunningInviter {
    /// The roots of its CA as PEM, or none if it has not told them.
    pub roots: Vec<String>,
}

impl HostSetup {
    /// Fails if a datacenter with the inviter's name is running, unless the invitation is known to be its own.
    pub fn require_same_inviter(&self, code: &InvitationCode, current: &Settings) -> anyhow::Result<()> {
        let Some(running) = &self.running_inviter else { return Ok(()) };
        let mut roots = running.roots.iter().filter_map(|root| authorities_from_pem(root));
        // With an external PKI, both have the CA in their `ca_file`.
        if roots.any(|root| authorities_hash(&root) == code.ca_hash) || knows_ca_of(current, code)? {
            return Ok(());
        }
        bail!(
            "{own} is connected to a running {inviter}, and the invitation does not have the CA that this one reports, \
             so nothing was changed. Create the invitation on a server of the real {inviter}. To cut {own} off from \
             the running one and trust the invitation's CA instead, add -force",
            own = current.datacenter,
            inviter = code.datacenter
        )
    }
}
