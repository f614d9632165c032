//! Completes the setup of a datacenter once it has a leader: creates its first tokens, and joins its primary.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{error, info, warn};
use tribune_api::acl::{NewTokenIds, builtin_policies, management_token};
use tribune_api::invitation::InvitationCode;
use tribune_core::acl::{
    AclChange, AclId, AclObject, AclRefusal, AclToken, DatacenterAdmission, GLOBAL_MANAGEMENT, HostChange, InvitedRole,
    StoredSecret, TokenSecret,
};
use tribune_core::federation::{FederationChange, InviterNames};
use tribune_core::{Authority, Command, CommandOutcome, CommandRefusal, DatacenterName, NodeName, Timestamp};
use tribune_federation::WanTopology as _;
use tribune_net::TlsCredentials;
use tribune_raft::Replica;
use tribune_takeover::{TakeoverWan as _, announce_to_primary};

use crate::federation::Federation;
use crate::host_port::{named_addresses, resolve_host};
use crate::identity::hosts::enrollment_messages::ApplicantClaims;
use crate::identity::hosts::redemption::{RedemptionError, redeem};
use crate::setup::setup_file::{FirstTokens, InvitingPrimary, PendingSetup};

/// Interval between checks for a setup file, and between attempts to apply it.
const SETUP_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between checks for a leader, and for the policy that it creates.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Number of looks at the link to the primary after which an invitation with another CA may replace it.
const LINK_ATTEMPTS: usize = 2;

/// Delay before a configured invitation is presented again to servers that did not respond.
const REDEMPTION_PAUSE: Duration = Duration::from_secs(5);

/// The service that completes what `init` and `join` have begun on a server.
pub(crate) struct SetupCompletion {
    pub(crate) node: NodeName,
    pub(crate) datacenter: DatacenterName,
    pub(crate) data_dir: Arc<Path>,
    /// `None` in a rehearsal copy, which must contact no other datacenter.
    pub(crate) invitation: Option<InvitationCode>,
    pub(crate) replica: Replica,
    pub(crate) federation: Option<Federation>,
    pub(crate) wan_tls: Option<TlsCredentials>,
}

impl SetupCompletion {
    /// Applies the setup file whenever there is one, and redeems a configured invitation. Never returns.
    pub(crate) async fn run(self) {
        let following = async {
            let mut reported = String::new();
            loop {
                let failure = self.apply_setup_file(&self.replica, &self.data_dir).await.err();
                let reason = failure.map(|error| format!("{error:#}")).unwrap_or_default();
                if !reason.is_empty() && reason != reported {
                    warn!(why = %reason, "failed to complete the setup of this datacenter; retrying");
                }
                reported = reason;
                sleep(SETUP_INTERVAL).await;
            }
        };
        let redeeming = async {
            if let Some(code) = &self.invitation {
                self.redeem_for_datacenter(code, &self.data_dir).await;
            }
        };
        tokio::join!(Box::pin(following), Box::pin(redeeming));
    }

    /// Redeems the invitation of a datacenter that has its own certificates. Repeating that changes nothing.
    async fn redeem_for_datacenter(&self, code: &InvitationCode, data_dir: &Arc<Path>) {
        let (InvitedRole::Datacenter { name, is_restricted }, Some(tls)) = (&code.role, &self.wan_tls) else {
            return;
        };
        let error = loop {
            let authorities = tls.authority_certificates();
            let claims = ApplicantClaims::Datacenter { name: name.clone(), is_restricted: *is_restricted, authorities };
            match redeem(code, claims, None, Duration::ZERO).await {
                Ok(redemption) => {
                    let primary = Some(InvitingPrimary::new(code, redemption.authorities));
                    let setup = PendingSetup { first_tokens: None, primary };
                    let data_dir = Arc::clone(data_dir);
                    let Ok(Err(error)) = spawn_blocking(move || setup.write(&data_dir)).await else { return };
                    break error;
                }
                Err(error @ RedemptionError::Unreachable { .. })
                    if Timestamp::from(tribune_clock::now()) < code.expires =>
                {
                    self.report_join_failure(&error.to_string());
                    sleep(REDEMPTION_PAUSE).await;
                }
                Err(error) => break error.into(),
            }
        };

        // The invitation of a datacenter that has joined long ago is expected to fail.
        while self.replica.confirmed_state().await.is_err() {
            sleep(SETUP_INTERVAL).await;
        }
        if self.replica.state().acl().admission(&code.datacenter).is_none() {
            self.report_join_failure(&format!("{error:#}"));
        }
    }

    /// Shows why this datacenter has not joined, in `tribune status` and once in the log.
    fn report_join_failure(&self, reason: &str) {
        if self.federation.as_ref().is_some_and(|federation| federation.note_join_failure(reason)) {
            warn!(why = %reason, "failed to redeem the datacenter's invitation");
        }
    }

    async fn apply_setup_file(&self, replica: &Replica, data_dir: &Arc<Path>) -> anyhow::Result<()> {
        let dir = Arc::clone(data_dir);
        let setup = spawn_blocking(move || PendingSetup::read(&dir)).await??;
        if setup == PendingSetup::default() {
            return Ok(());
        }
        while !replica.leader_status().known_leader {
            sleep(LEADER_POLL_INTERVAL).await;
        }

        if let Some(primary) = &setup.primary {
            if !primary.is_forced && self.would_replace_running(replica, primary).await? {
                // The file must not wait for the next outage of the real one.
                let refused = primary.authorities.clone();
                edit_setup(data_dir, move |setup| drop(setup.primary.take_if(|it| it.authorities == refused))).await?;
                error!(
                    primary = %primary.name,
                    "ignoring an invitation because the running datacenter of that name has another CA; to replace it, \
                     run `tribune join -wan -force`"
                );
                return Ok(());
            }
            let admission = DatacenterAdmission::with_authorities(primary.name.clone(), primary.authorities.clone());
            // With the built-in policies, the local management token works before the first replication.
            let policies = builtin_policies().into_iter().filter(|it| replica.state().acl().policy(&it.id).is_none());
            put_objects(replica, policies.map(AclObject::Policy).chain([AclObject::Admission(admission)]).collect())
                .await?;
        }
        if let Some(tokens) = &setup.first_tokens {
            self.create_first_tokens(replica, tokens, setup.primary.is_some()).await?;
            return edit_setup(data_dir, |setup| setup.first_tokens = None).await;
        }
        if let Some(primary) = setup.primary {
            let names = match self.federation.as_ref().filter(|federation| federation.awaits_switch()) {
                Some(federation) => {
                    self.reach_primary(federation, &primary).await?;
                    // No link will record the primary's servers before both datacenters have switched.
                    primary.addresses.clone()
                }
                None => {
                    self.join_primary(&primary).await?;
                    named_addresses(&primary.addresses)
                }
            };
            record_inviter(replica, &primary, names).await?;
            info!(primary = %primary.name, "joined the federation");
            return edit_setup(data_dir, move |setup| drop(setup.primary.take_if(|it| *it == primary))).await;
        }
        Ok(())
    }

    /// Returns whether this server has a link to a datacenter of the inviter's name that has none of the inviter's CAs.
    /// `tribune join` cannot check that while the agent is stopped, and an invitation may also be configured.
    async fn would_replace_running(&self, replica: &Replica, inviter: &InvitingPrimary) -> anyhow::Result<bool> {
        let (Some(federation), Some(tls)) = (self.federation.as_ref(), &self.wan_tls) else {
            return Ok(false);
        };
        let state = replica.confirmed_state().await?;
        let mut trusted = tls.authority_certificates();
        trusted.extend(state.acl().admission(&inviter.name).into_iter().flat_map(|it| it.authorities.clone()));
        if inviter.authorities.iter().any(|offered| trusted.contains(offered)) {
            return Ok(false);
        }
        if state.federation().datacenter(&inviter.name).is_none_or(|entry| !entry.is_member()) {
            return Ok(false);
        }

        // A server that has just started may have called before it trusted the recorded CA.
        for _ in 0..LINK_ATTEMPTS {
            if federation.links.stream_endpoint(&inviter.name, false).await.is_ok() {
                return Ok(true);
            }
            federation.links.retry_link(&inviter.name);
            sleep(SETUP_INTERVAL).await;
        }
        Ok(false)
    }

    async fn create_first_tokens(&self, replica: &Replica, tokens: &FirstTokens, is_local: bool) -> anyhow::Result<()> {
        while replica.state().acl().policy(&GLOBAL_MANAGEMENT).is_none() {
            sleep(LEADER_POLL_INTERVAL).await;
        }

        let now = tribune_clock::now().into();
        let accessor = AclId::from_bytes(uuid::Uuid::new_v4().into_bytes());
        let ids = NewTokenIds { accessor, secret: TokenSecret::ANONYMOUS };
        let token = management_token(ids, &format!("Management token of {}", self.datacenter), now);
        let management = AclToken { secret: StoredSecret::Hashed(tokens.management), is_local, ..token };
        let node = self.node.clone();
        let host = HostChange::AddFirstServer {
            node,
            datacenter: self.datacenter.clone(),
            credential: tokens.host.clone(),
            now,
        };

        propose(replica, AclChange::Host(host)).await?;
        if is_local {
            put_objects(replica, vec![AclObject::Token(management)]).await?;
        } else {
            propose(replica, AclChange::Bootstrap { token: management, reset: None }).await?;
        }
        info!("created the management token and this server's token");
        Ok(())
    }

    /// Checks that this datacenter and its primary accept each other's certificates, while Consul is in charge here.
    async fn reach_primary(&self, federation: &Federation, primary: &InvitingPrimary) -> anyhow::Result<()> {
        let wan = federation.takeover_wan(&self.replica);
        let mut resolved = Vec::new();
        for name in &primary.addresses {
            resolved.extend(resolve_host(name, 0).await.unwrap_or_default());
        }
        let mut reason = "the invitation has no address that resolves and is allowed".to_owned();
        for address in wan.addresses(&primary.name, resolved).await {
            match announce_to_primary(&wan, &primary.name, address).await {
                Ok(_) => return Ok(()),
                Err(error) => reason = format!("{address}: {error}"),
            }
        }
        bail!("cannot reach {}: {reason}", primary.name)
    }

    async fn join_primary(&self, primary: &InvitingPrimary) -> anyhow::Result<()> {
        let federation = self.federation.as_ref().context("this server has no WAN port (ports.serf_wan)")?;
        // After a forced join, the link may still be that to the datacenter that it replaces.
        if !primary.is_forced && federation.reachability().get(&primary.name) == Some(&true) {
            return Ok(());
        }
        let mut reason = "the invitation has no address that resolves".to_owned();
        for name in &primary.addresses {
            for address in resolve_host(name, 0).await.unwrap_or_default() {
                match federation.join(address).await {
                    Ok(_) => return Ok(()),
                    Err(error) => reason = format!("{address}: {error}"),
                }
            }
        }
        federation.note_join_failure(&reason);
        bail!("cannot join {}: {reason}", primary.name)
    }
}

/// Rereads the setup file, which `tribune join` may have replaced meanwhile, and changes it.
async fn edit_setup(data_dir: &Arc<Path>, edit: impl FnOnce(&mut PendingSetup) + Send + 'static) -> anyhow::Result<()> {
    let data_dir = Arc::clone(data_dir);
    let editing = spawn_blocking(move || {
        let mut setup = PendingSetup::read(&data_dir)?;
        edit(&mut setup);
        setup.write(&data_dir)
    });
    editing.await?
}

/// Writes the addresses of an invitation to the log, where all present and future servers of this datacenter find them.
async fn record_inviter(replica: &Replica, primary: &InvitingPrimary, names: Vec<String>) -> anyhow::Result<()> {
    if !names.is_empty() {
        let change = FederationChange::SetInviter(InviterNames { datacenter: primary.name.clone(), names });
        replica.propose(&Authority::Unrestricted, Command::from(change)).await?;
    }
    Ok(())
}

async fn put_objects(replica: &Replica, put: Vec<AclObject>) -> anyhow::Result<()> {
    propose(replica, AclChange::Copy { put, removed: Vec::new() }).await
}

async fn propose(replica: &Replica, change: AclChange) -> anyhow::Result<()> {
    match replica.propose(&Authority::Unrestricted, Command::Acl(Box::new(change))).await? {
        // An earlier attempt has succeeded.
        CommandOutcome::Refused(CommandRefusal::Acl(AclRefusal::Bootstrapped(_))) => Ok(()),
        CommandOutcome::Refused(refusal) => bail!("the change was rejected: {refusal:?}"),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::acl::{HostCredential, HostPublicKey, SecretHash};

    use super::*;
    use crate::setup::is_setup_pending;
    use crate::supervisor::fixtures::{LoneLeader, dc, eventually, node, while_running};

    fn completion(leader: &LoneLeader, data_dir: &Path) -> SetupCompletion {
        SetupCompletion {
            node: node(1).name,
            datacenter: dc("dc1"),
            data_dir: data_dir.into(),
            invitation: None,
            replica: leader.replica.clone(),
            federation: None,
            wan_tls: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn first_tokens_wait_for_the_builtin_policies_and_end_the_setup() {
        let leader = LoneLeader::start().await;
        let dir = tempfile::tempdir().unwrap();
        let secret = TokenSecret::new("management");
        let host = HostCredential { key: HostPublicKey(vec![1]), token: SecretHash::of(&TokenSecret::new("host")) };
        let first_tokens = Some(FirstTokens { management: SecretHash::of(&secret), host });
        PendingSetup { first_tokens, primary: None }.write(dir.path()).unwrap();
        while_running(completion(&leader, dir.path()).run(), async {
            sleep(SETUP_INTERVAL * 2).await;
            assert!(leader.replica.state().acl().token_by_secret(&secret).is_none());

            put_objects(&leader.replica, Vec::from(builtin_policies().map(AclObject::Policy))).await.unwrap();
            eventually("the setup file is deleted", || !is_setup_pending(dir.path())).await;
        })
        .await;
        let state = leader.replica.state();
        assert!(state.acl().token_by_secret(&secret).is_some());
        assert!(state.acl().host_named("n1").is_some());
        leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_setup_file_is_applied_and_kept_until_the_primary_is_joined() {
        let leader = LoneLeader::start().await;
        let dir = tempfile::tempdir().unwrap();
        while_running(completion(&leader, dir.path()).run(), async {
            sleep(SETUP_INTERVAL * 2).await;
            let primary = InvitingPrimary {
                name: dc("dc2"),
                authorities: vec![vec![1]],
                addresses: Vec::new(),
                is_forced: false,
            };
            PendingSetup { first_tokens: None, primary: Some(primary) }.write(dir.path()).unwrap();
            eventually("the primary is admitted", || leader.replica.state().acl().admission(&dc("dc2")).is_some())
                .await;

            sleep(SETUP_INTERVAL * 2).await;
            assert!(is_setup_pending(dir.path()), "a server without a WAN port cannot join");
        })
        .await;
        leader.stop().await;
    }
}
