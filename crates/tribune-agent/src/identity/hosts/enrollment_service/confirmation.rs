//! Answers a `join` on a host or in a datacenter that has joined before.
//!
//! The response has no credentials, so the invitation need not be open: it only shows that the caller may ask.

use std::net::{IpAddr, SocketAddr};

use tracing::{debug, info};
use tribune_core::acl::{AclChange, Applicant, EnrollmentRefusal, HostPublicKey, InvitationStatus};
use tribune_core::{Authority, ChangeAuthor, Command, State};

use super::{EnrollmentPort, EnrollmentService, to_enrollment};
use crate::identity::hosts::enrollment_messages::{ConfirmationRequest, EnrollmentResponse};

const UNKNOWN_HOST: &str = "the servers of the invitation do not accept this host: it was expelled or replaced, or \
                            they were rebuilt without it";
const UNKNOWN_SITE: &str = "the servers of the invitation do not accept this datacenter: it was removed or replaced, \
                            or they were rebuilt without it";

impl EnrollmentService {
    pub(super) async fn confirm(
        &self,
        request: ConfirmationRequest,
        key: Option<HostPublicKey>,
        port: EnrollmentPort,
        source: Option<IpAddr>,
    ) -> EnrollmentResponse {
        let checked = to_enrollment(request.enrollment, key, &self.settings.datacenter).and_then(|enrollment| {
            port.check_applicant(&enrollment.applicant)?;
            match self.replica.state().check_enrollment(&enrollment) {
                Err(refusal @ (EnrollmentRefusal::Unknown(_) | EnrollmentRefusal::Altered)) => Err(refusal),
                _ => Ok(enrollment),
            }
        });
        let enrollment = match checked {
            Ok(enrollment) => enrollment,
            Err(refusal) => return Ok(Err(refusal)),
        };

        // This server may have missed an expulsion.
        let state = self.replica.confirmed_state().await.map_err(|error| error.to_string())?;
        let applicant = &enrollment.applicant;
        let name = applicant.name();
        if !state.accepts(applicant) {
            debug!(name, "a repeated join is from a host or datacenter that is no longer a member");
            let reason = if matches!(applicant, Applicant::Host(_)) { UNKNOWN_HOST } else { UNKNOWN_SITE };
            return Ok(Err(EnrollmentRefusal::Invalid(reason.to_owned())));
        }
        let invitation = state.acl().invitation(&enrollment.invitation);
        let Some(open) = invitation.filter(|it| it.status(enrollment.now) == InvitationStatus::Open) else {
            return Ok(Ok(None));
        };
        if let Some(reason) = self.need_for_invitation(&state, applicant, &request.known_servers) {
            debug!(name, reason, "a member must use its invitation");
            return Ok(Err(EnrollmentRefusal::Invalid(reason.to_owned())));
        }

        // An invitation with more uses is meant for other hosts too.
        if open.uses_max == 1 {
            let author = ChangeAuthor { address: source, ..ChangeAuthor::default() };
            let command = Command::Acl(Box::new(AclChange::RevokeInvitation(open.id.clone())));
            let revoked = self.replica.propose_by(Some(author), &Authority::Unrestricted, command).await;
            revoked.map_err(|error| error.to_string())?;
            info!(name, invitation = %open.id, "revoked an invitation whose applicant is already a member");
        }
        Ok(Ok(None))
    }

    /// Returns what using an open invitation would change for a member, if anything.
    fn need_for_invitation(&self, state: &State, applicant: &Applicant, known: &[SocketAddr]) -> Option<&'static str> {
        match applicant {
            Applicant::Host(_) => {
                let knows_server = self.replica.cluster().servers.iter().any(|it| known.contains(&it.server.address));
                (!known.is_empty() && !knows_server).then_some("this host knows none of the current servers")
            }
            Applicant::Datacenter(site) => {
                if site.is_restricted && !state.federation().restrictions().covers(&site.name) {
                    return Some("this datacenter is not restricted yet");
                }
                (!self.reaches(&site.name)).then_some("this datacenter is unreachable")
            }
        }
    }
}
