//! An agent's part in the ownership of names: freeing one, and enrolling again with a configured invitation.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::{debug, error, warn};
use tribune_api::invitation::InvitationCode;
use tribune_core::acl::InvitedRole;
use tribune_core::{AgentCommand, Authority, Backoff, CallError, Catalog, NodeName};
use tribune_gossip::GossipPool;
use tribune_net::authorities_hash;
use tribune_raft::Replica;

use super::enrollment_messages::ApplicantClaims;
use super::redemption::{RedemptionError, redeem};
use crate::acl::token_authority::TokenAuthorities;
use crate::config::settings::AgentTokenPurpose;
use crate::identity::credential_client::NOT_ENROLLED;
use crate::identity::security::NodeSecurity;

/// How long a leave waits for the servers to free a name. It must also work without a leader.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between checks of whether the servers have refused this host.
const VERDICT_INTERVAL: Duration = Duration::from_secs(1);

/// The delays before an invitation is presented again to servers that did not respond.
const RETURN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// This agent's claim to its name, and its way to free the names of others.
#[derive(Clone)]
pub(crate) struct HostName {
    pub(crate) node: NodeName,
    pub(crate) invitation: Option<InvitationCode>,
    pub(crate) security: NodeSecurity,
    pub(crate) catalog: Arc<dyn Catalog>,
    /// `None` on a client agent.
    pub(crate) replica: Option<Replica>,
}

impl HostName {
    /// Tells the servers that this host is absent on purpose, if it is enrolled. It keeps its key, and may return.
    pub(crate) async fn release_own_name(&self, authorities: &TokenAuthorities) {
        let node = &self.node;
        if self.security.host_key.is_none() || self.has_lost_name() {
            return;
        }
        let release = async {
            let authority = authorities.of(AgentTokenPurpose::Agent).await;
            self.propose_leave(node, &authority.map_err(|error| CallError::NotSent(error.to_string()))?).await
        };
        // The failure has been logged, and a leave must work without a leader.
        let _outcome = self.await_release(node, Box::pin(release)).await;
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
        self.replica.as_ref().map_or(*self.security.has_lost_name.borrow(), Replica::is_dismissed)
    }

    /// Reports the loss of the enrollment, and leaves gossip, where this agent would keep the name from its successor.
    /// Returns why the agent must restart if the host is enrolled again after that.
    pub(crate) async fn keep_name(&self, pool: &GossipPool) -> String {
        loop {
            sleep(VERDICT_INTERVAL).await;
            if !self.has_lost_name() {
                continue;
            }
            error!(why = NOT_ENROLLED, "the servers refuse this agent");
            self.reclaim_name().await;
            // A new enrollment takes one more call to show.
            let mut verdicts = self.security.has_lost_name.subscribe();
            if verdicts.changed().await.is_ok() && *verdicts.borrow() {
                break;
            }
        }
        pool.leave().await;
        while self.has_lost_name() {
            sleep(VERDICT_INTERVAL).await;
        }
        "this host is enrolled again; the next start rejoins gossip".to_owned()
    }

    /// Presents the configured invitation with this client agent's key, for a host that the servers have forgotten.
    async fn reclaim_name(&self) {
        let Some(code) = &self.invitation else { return };
        let Some(key) = &self.security.host_key else { return };
        if code.role != InvitedRole::Client || self.replica.is_some() {
            return;
        }

        let mut backoff = RETURN_BACKOFF;
        let mut code = code.clone();
        loop {
            // The invitation may name a retired root, and whoever has its key must not receive its secret.
            if let Some(root) = self.security.roots.history().and_then(|history| history.trusted_roots().pop()) {
                code.ca_hash = authorities_hash(&[root]);
            }
            let claims = ApplicantClaims::Host {
                node: self.node.clone(),
                is_server: false,
                token: key.token(),
                is_returning: true,
            };
            let Err(failure) = Box::pin(redeem(&code, claims, Some(key), Duration::ZERO)).await else { return };
            match failure {
                RedemptionError::Unreachable { .. } | RedemptionError::CheckFailed(_) => {
                    debug!(%failure, "cannot check this host's enrollment yet")
                }
                RedemptionError::Foreign { .. } | RedemptionError::Refused(_) => {
                    error!(why = %failure, "the configured invitation cannot enroll this host again");
                    return;
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Only servers have the records, so a client agent goes by whether it is enrolled itself.
    fn may_be_enrolled(&self, node: &NodeName) -> bool {
        match &self.replica {
            Some(replica) => replica.state().acl().host_named(node.as_str()).is_some(),
            None => self.security.host_key.is_some(),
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
        warn!(%node, %error, "the node name of a host that has left may still be reserved");
        Err(format!(
            "{node} has left, but its name may still be reserved ({error}). Repeat this once there is a leader"
        ))
    }
}

#[cfg(test)]
mod tests {
    use tribune_gossip::MemberStatus;

    use super::*;
    use crate::identity::fixtures::TestCredentials;
    use crate::supervisor::fixtures::{LoneLeader, TestLan, eventually, node, status_of, while_running};

    /// Returns the claim of node 2, which is a client agent without an invitation.
    fn client_name(leader: &LoneLeader, credentials: &TestCredentials) -> HostName {
        HostName {
            node: node(2).name,
            invitation: None,
            security: credentials.security.clone(),
            catalog: Arc::new(leader.replica.clone()),
            replica: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_that_is_not_repeated_keeps_the_agent_in_gossip() {
        let leader = LoneLeader::start().await;
        let credentials = TestCredentials::generate();
        let name = client_name(&leader, &credentials);
        let mut lan = TestLan::default();
        let observer = lan.start(1, &[]).await;
        let pool = lan.join(2, &[]).await;
        while_running(name.keep_name(&pool), async {
            for is_refused in [false, true, false, true, false] {
                name.security.has_lost_name.send_replace(is_refused);
                sleep(VERDICT_INTERVAL * 5).await;
                assert_eq!(status_of(&observer, 2), Some(MemberStatus::Alive));
            }
        })
        .await;
        leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_refusal_leaves_gossip_and_a_new_enrollment_ends_the_service() {
        let leader = LoneLeader::start().await;
        let credentials = TestCredentials::generate();
        let name = client_name(&leader, &credentials);
        let mut lan = TestLan::default();
        let observer = lan.start(1, &[]).await;
        let pool = lan.join(2, &[]).await;
        let mut keeping = Box::pin(name.keep_name(&pool));
        while_running(&mut keeping, async {
            for _ in 0..2 {
                name.security.has_lost_name.send_replace(true);
                sleep(VERDICT_INTERVAL * 2).await;
            }
            eventually("the agent leaves", || status_of(&observer, 2) == Some(MemberStatus::Left)).await;
            sleep(VERDICT_INTERVAL * 30).await;
        })
        .await;

        name.security.has_lost_name.send_replace(false);
        let reason = timeout(VERDICT_INTERVAL * 2, keeping).await.unwrap();
        assert!(reason.contains("enrolled again"), "{reason}");
        leader.stop().await;
    }
}
