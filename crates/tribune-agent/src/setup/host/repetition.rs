//! Decides whether a `join` on a host that is already set up has anything to do.
//!
//! The servers decide, because the host's files do not show that it was expelled, or is missing from a backup.

use std::time::Duration;

use anyhow::bail;
use tribune_api::invitation::InvitationCode;
use tribune_core::acl::{EnrollmentRefusal, InvitedRole};
use tribune_net::HostKey;

use super::{HostSetup, knows_ca_of, read_authorities};
use crate::config::reset_advice::reset_command;
use crate::config::settings::Settings;
use crate::data_dir::host_file::HostKeyFile;
use crate::identity::hosts::enrollment_messages::ApplicantClaims;
use crate::identity::hosts::redemption::{RedemptionError, confirm_enrollment};
use crate::identity::known_servers::KnownServers;
use crate::setup::host_config::invitation_origin;

/// What a host has joined as.
struct JoinedIdentity {
    claims: ApplicantClaims,
    /// `None` for a datacenter.
    key: Option<HostKey>,
}

impl HostSetup {
    /// Returns whether this host already has what the invitation grants. Fails if it has not, and must not use it.
    pub(super) async fn has_joined(&self, code: &InvitationCode, current: &Settings) -> anyhow::Result<bool> {
        let is_used_here = self.was_set_up_by(&invitation_origin(&code.id))?;
        let Some(JoinedIdentity { claims, key }) = self.joined_identity(code, current)? else {
            return Ok(is_used_here);
        };
        // The primary does not know whether this datacenter trusts its CA, which a new invitation also repairs.
        if key.is_none() && !is_used_here && !self.is_linked_to_inviter {
            return Ok(false);
        }

        // A new invitation is also how a client host finds servers that have all moved.
        let needs_server = code.role == InvitedRole::Client && !is_used_here;
        let known_servers = if needs_server { KnownServers::load(current).addresses() } else { Vec::new() };
        let patience = if is_used_here { Duration::ZERO } else { self.patience };
        match Box::pin(confirm_enrollment(code, claims, key.as_ref(), known_servers, patience)).await {
            Ok(()) => Ok(true),
            Err(RedemptionError::Refused(EnrollmentRefusal::Invalid(reason))) if code.role == InvitedRole::Server => {
                let reset = reset_command(&self.config_dir, None);
                bail!(
                    "{reason}. Nothing was changed. Only if those servers have the data that you want to keep, erase \
                     this one with `{reset} -force`, and join with a new invitation"
                )
            }
            // Rerunning the first command must not undo an expulsion.
            Err(RedemptionError::Refused(EnrollmentRefusal::Invalid(reason))) if is_used_here => {
                bail!("{reason}. To add it again, use a new invitation")
            }
            // An old invitation may be forgotten, or name only former servers. The agent's membership is checked later.
            Err(_) if is_used_here => Ok(true),
            Err(RedemptionError::Refused(EnrollmentRefusal::Invalid(_))) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns `None` if the invitation or the flags describe another host than this one.
    fn joined_identity(&self, code: &InvitationCode, current: &Settings) -> anyhow::Result<Option<JoinedIdentity>> {
        let is_server = current.cluster.is_server();
        if let InvitedRole::Datacenter { name, is_restricted } = &code.role {
            if !is_server || current.datacenter != *name {
                return Ok(None);
            }
            let authorities = read_authorities(current)?;
            let claims = ApplicantClaims::Datacenter { name: name.clone(), is_restricted: *is_restricted, authorities };
            return Ok(Some(JoinedIdentity { claims, key: None }));
        }

        // A host whose key is damaged gets a new one. So does a clone that is given another name.
        let Ok(Some(host)) = HostKeyFile::read(&self.files(current)?.data_dir) else { return Ok(None) };
        let name = self.node.as_deref().unwrap_or(current.identity.name.as_str());
        let has_role = current.datacenter == code.datacenter && is_server == (code.role == InvitedRole::Server);
        if name != host.node.as_str() || !has_role || !knows_ca_of(current, code)? {
            return Ok(None);
        }
        let claims = ApplicantClaims::Host { node: host.node, is_server, token: host.key.token(), is_returning: false };
        Ok(Some(JoinedIdentity { claims, key: Some(host.key) }))
    }
}
