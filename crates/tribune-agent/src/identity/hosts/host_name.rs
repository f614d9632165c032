//! An agent's part in the ownership of names: giving one up, and taking its own back with a configured invitation.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, warn};
use tribune_core::acl::{EnrollmentRefusal, InvitedRole};
use tribune_core::{AgentCommand, Authority, Backoff, CallError, Catalog, NodeName};
use tribune_net::authorities_hash;
use tribune_raft::Replica;

use super::enrollment_messages::ApplicantClaims;
use super::redemption::{RedemptionError, redeem};
use crate::acl::token_authority::TokenAuthorities;
use crate::config::reset_advice::reset_command_of;
use crate::config::settings::{AgentTokenPurpose, Settings};
use crate::identity::credential_client::NOT_ENROLLED;
use crate::identity::security::NodeSecurity;

/// How long a leave waits for the servers to free a name. It must also work without a leader.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// The delays before an invitation is presented again to servers that did not respond.
const RETURN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// This agent's claim to its name, and its way to free the names of others.
pub(crate) struct HostName<'a> {
    pub(crate) settings: &'a ArcSwap<Settings>,
    pub(crate) security: &'a NodeSecurity,
    pub(crate) catalog: Arc<dyn Catalog>,
    /// `None` on a client agent.
    pub(crate) replica: Option<&'a Replica>,
}

impl HostName<'_> {
    /// Gives up this host's name and token, if it is enrolled. The error is for the operator.
    pub(crate) async fn release_own_name(&self, authorities: &TokenAuthorities) -> Result<(), String> {
        let node = &self.settings.load().identity.name.clone();
        if !self.may_be_enrolled(node) || self.has_lost_name() {
            return Ok(());
        }
        let release = async {
            let authority = authorities.of(AgentTokenPurpose::Agent).await;
            match self.propose_leave(node, &authority.map_err(|error| CallError::NotSent(error.to_string()))?).await {
                // The agent's token is not that of a host, so it holds no name.
                Err(CallError::Denied(_)) => Ok(()),
                outcome => outcome,
            }
        };
        self.await_release(node, Box::pin(release)).await
    }

    /// Frees the name of a host that `caller` has forced to leave, if it is enrolled.
    pub(crate) async fn release_name(&self, node: &NodeName, caller: &Authority) -> Result<(), String> {
        if !self.may_be_enrolled(node) {
            return Ok(());
        }
        self.await_release(node, self.propose_leave(node, caller)).await
    }

    /// Returns whether the servers have told this agent that it is no longer enrolled.
    pub(crate) fn has_lost_name(&self) -> bool {
        // A server that has a leader still takes part, and one that leads never asks for a new verdict.
        let takes_part = self.replica.is_some_and(|replica| replica.leader_status().known_leader);
        !takes_part && *self.security.has_lost_name.borrow()
    }

    /// Reclaims a client agent's name at startup and after each loss, such as by a long partition.
    pub(crate) async fn keep_name(&self, leave_requested: &CancellationToken) {
        let mut verdicts = self.security.has_lost_name.subscribe();
        self.reclaim_name().await;
        // A refusal until now may have preceded the new enrollment. One that still holds is repeated.
        verdicts.mark_unchanged();
        let mut was_lost = false;
        while verdicts.changed().await.is_ok() && !leave_requested.is_cancelled() {
            let is_lost = self.has_lost_name();
            if is_lost && !was_lost {
                error!(why = NOT_ENROLLED, "the servers refuse this agent");
                self.reclaim_name().await;
            }
            was_lost = is_lost;
        }
    }

    /// Presents the configured invitation with this client agent's current token. If the host has left or was reaped,
    /// that makes the token valid again. Otherwise it changes nothing, so the agent does not wait for it.
    async fn reclaim_name(&self) {
        let settings = self.settings.load_full();
        let Some(code) = &settings.invitation else { return };
        let Some(token) = settings.acl.tokens.get(AgentTokenPurpose::Agent) else { return };
        if code.role != InvitedRole::Client || !settings.tls.trust.awaits_certificate() {
            return;
        }

        let mut backoff = RETURN_BACKOFF;
        let mut code = code.clone();
        loop {
            // The invitation may name a retired root, and whoever has its key must not receive the token.
            if let Some(root) = self.security.roots.history().and_then(|history| history.trusted_roots().pop()) {
                code.ca_hash = authorities_hash(&[root]);
            }
            let claims = ApplicantClaims::Host {
                node: settings.identity.name.clone(),
                is_server: false,
                token: token.clone(),
                previous_token: Some(token.clone()),
            };
            let Err(failure) = Box::pin(redeem(&code, claims, Duration::ZERO)).await else { return };
            match failure {
                RedemptionError::Unreachable { .. } | RedemptionError::CheckFailed(_) => {
                    debug!(%failure, "cannot check this host's enrollment yet")
                }
                // These say nothing about the host, which may well be enrolled.
                RedemptionError::Foreign { .. }
                | RedemptionError::Refused(EnrollmentRefusal::Unknown(_) | EnrollmentRefusal::Expired) => {
                    debug!(%failure, "the configured invitation is obsolete");
                    return;
                }
                RedemptionError::Refused(refusal) => {
                    let reset = reset_command_of(&settings);
                    error!(
                        why = %refusal,
                        "this host is no longer enrolled; run `{reset}` and configure a new invitation"
                    );
                    return;
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Only servers have the records, so a client agent goes by the settings that an enrollment writes.
    fn may_be_enrolled(&self, node: &NodeName) -> bool {
        let settings = self.settings.load();
        match self.replica {
            Some(replica) => replica.state().acl().host_named(node.as_str()).is_some(),
            None => settings.acl.enabled && settings.tls.trust.awaits_certificate(),
        }
    }

    async fn propose_leave(&self, node: &NodeName, authority: &Authority) -> Result<(), CallError> {
        self.catalog.propose(AgentCommand::Leave(node.clone()), authority).await.map(drop)
    }

    /// A failure does not stop the leave: the name stays taken, which is safe. The error is for the operator.
    async fn await_release(
        &self,
        node: &NodeName,
        release: impl Future<Output = Result<(), CallError>>,
    ) -> Result<(), String> {
        let result = timeout(RELEASE_TIMEOUT, release).await;
        let Err(error) = result.unwrap_or_else(|_| Err(CallError::Unknown("no server has responded".to_owned())))
        else {
            debug!(%node, "released the name of a host");
            return Ok(());
        };
        warn!(%node, %error, "the node name of a host that has left may still be reserved; `tribune expel` frees it");

        // Without the built-in CA, a client agent cannot tell whether any host is enrolled.
        if self.replica.is_none() && !self.security.trust.is_enrolled() {
            return Ok(());
        }
        Err(format!(
            "{node} has left, but its name may still be reserved and its token valid ({error}). Once there is a \
             leader, run `tribune expel -keep-invitation {node}`"
        ))
    }
}
